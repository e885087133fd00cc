# A `copy` step. With a URL, `From` is only the name of the file.
param([string] $From, [string] $To, [string] $Url, [string] $Sha256)

function Copy-Tree([string] $Source, [string] $Target) {
    $null = [IO.Directory]::CreateDirectory($Target)
    foreach ($file in [IO.Directory]::GetFiles($Source)) {
        [IO.File]::Copy($file, [IO.Path]::Combine($Target, [IO.Path]::GetFileName($file)), $true)
    }
    foreach ($directory in [IO.Directory]::GetDirectories($Source)) {
        Copy-Tree $directory ([IO.Path]::Combine($Target, [IO.Path]::GetFileName($directory)))
    }
}

$source = if ($Url) { Join-Path $env:TEMP 'oast-download' } else { Resolve-NativePath $From }
$target = Resolve-NativePath $To
try {
    if ($Url) {
        # Zero leaves the choice to the system. Any other default is too old for most servers.
        if ([int] [Net.ServicePointManager]::SecurityProtocol -ne 0) {
            [Net.ServicePointManager]::SecurityProtocol = [Net.ServicePointManager]::SecurityProtocol -bor [Net.SecurityProtocolType]::Tls12
        }
        Invoke-WebRequest -UseBasicParsing -Uri $Url -OutFile $source
        $actual = (Get-FileHash -LiteralPath $source -Algorithm SHA256).Hash.ToLowerInvariant()
        if ($actual -ne $Sha256) { throw "the download has the SHA-256 $actual, not $Sha256" }
    }
    if ([IO.Directory]::Exists($source)) {
        Copy-Tree $source $target
    } else {
        if ($To.EndsWith('\') -or [IO.Directory]::Exists($target)) {
            $target = [IO.Path]::Combine($target, $From.Split('\')[-1])
        }
        $null = [IO.Directory]::CreateDirectory([IO.Path]::GetDirectoryName($target))
        [IO.File]::Copy($source, $target, $true)
    }
} finally {
    if ($Url) { [IO.File]::Delete($source) }
}
