# Runs a step with the files of the commit, and removes them before the disk is snapshotted.
param([string] $FilesDirectory, [scriptblock] $Step)

& {
    # The disk has no file system: it starts with the archive, which has its own end marker.
    $disk = Get-Disk | Where-Object { $_.PartitionStyle -eq 'RAW' } | Sort-Object Number | Select-Object -First 1
    if (-not $disk) { throw 'the VM has no disk with the files of the commit: a step must not initialize it' }
    if (-not (Get-Command tar.exe -ErrorAction Ignore)) {
        throw 'files of the commit require tar.exe: start from Windows Server 2019 or later'
    }
    $path = Join-Path $env:TEMP 'oast.tar'
    $raw = [IO.File]::Open("\\.\PhysicalDrive$($disk.Number)", 'Open', 'Read', 'ReadWrite')
    $archive = [IO.File]::Create($path)
    try {
        $buffer = New-Object byte[] 1MB
        for ($left = $disk.Size; $left -gt 0; $left -= $count) {
            $count = $raw.Read($buffer, 0, [Math]::Min([long] $buffer.Length, [long] $left))
            if ($count -eq 0) { break }
            $archive.Write($buffer, 0, $count)
        }
        $archive.Dispose()
        $null = New-Item -ItemType Directory -Force -Path $FilesDirectory
        tar.exe -xmf $path --options hdrcharset=UTF-8 -C (Resolve-NativePath $FilesDirectory)
        if ($LASTEXITCODE -ne 0) { throw "cannot unpack the files of the commit: tar.exe ended with exit code $LASTEXITCODE" }
    } finally {
        $archive.Dispose()
        $raw.Dispose()
        Remove-Item -LiteralPath $path
    }
}
try {
    & $Step
} finally {
    Set-Location C:\
    Remove-Item -LiteralPath $FilesDirectory -Recurse -Force -ErrorAction Continue
}
