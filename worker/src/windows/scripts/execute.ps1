# Runs a command of `app` or a program at most once, however often this script runs, and prints a part of its result.
#
# The result is a gzip stream of the line `END CODE LENGTH`, that many bytes of standard output, and standard error.
# Azure keeps only 4 KiB of a script's output and shows it to every reader, so it is printed in sealed parts.
param(
    [string] $Operation,
    [string] $Name,
    [string] $Program,
    [string] $CommandLine,
    # In Base64.
    [string] $StandardInput,
    # The text of run.ps1.
    [string] $Runner,
    [int] $Seconds,
    [bool] $MayStart,
    [int] $Offset,
    [int] $PartBytes,
    [int] $ResultBytes,
    [int] $NoRelease,
    [int] $Interrupted
)

# One character for each byte, so that any output passes unchanged.
$bytewise = [Text.Encoding]::GetEncoding(28591)

function New-CommandStart([string] $Folder) {
    $app = Read-Object $OastApp
    Set-Location -LiteralPath $app.Directory
    $release.Variables | ForEach-Object { [Environment]::SetEnvironmentVariable($_.Name, $_.Value) }
    if ($Name) {
        $command = $app.Commands | Where-Object { $_.Name -ceq $Name }
        if (-not $command) { throw "the image has no command $Name" }
        $runnerPath, $commandPath = (Join-Path $Folder 'run.ps1'), (Join-Path $Folder 'command.ps1')
        [IO.File]::WriteAllText($runnerPath, $Runner, [Text.Encoding]::UTF8)
        [IO.File]::WriteAllText($commandPath, $command.Text, [Text.Encoding]::UTF8)
        $Program = 'powershell.exe'
        $CommandLine = "-NoProfile -NonInteractive -ExecutionPolicy Bypass -File `"$runnerPath`" -OastScript `"$commandPath`""
    }
    $found = Get-Command -CommandType Application -ErrorAction Ignore -Name ([Management.Automation.WildcardPattern]::Escape($Program))
    if (-not $found) { throw "the program $Program was not found" }
    $start = New-Object Diagnostics.ProcessStartInfo @($found)[0].Path, $CommandLine
    $start.UseShellExecute = $false
    $start.WorkingDirectory = (Get-Location).ProviderPath
    $start.RedirectStandardInput = $start.RedirectStandardOutput = $start.RedirectStandardError = $true
    $start
}

function Invoke-CommandProcess([string] $Folder) {
    # The command shares this console. A script without one keeps the system's code page.
    try { [Console]::InputEncoding = [Console]::OutputEncoding = New-Object Text.UTF8Encoding $false } catch [IO.IOException] { }
    try { $process = [Diagnostics.Process]::Start((New-CommandStart $Folder)) }
    catch { return @{ End = 'not-started 0'; Texts = '', $bytewise.GetString([Text.Encoding]::UTF8.GetBytes($_.Exception.Message)) } }
    $watch = [Diagnostics.Stopwatch]::StartNew()
    $buffers = (New-Object IO.MemoryStream), (New-Object IO.MemoryStream)
    [Threading.Tasks.Task[]] $copies = $process.StandardOutput.BaseStream.CopyToAsync($buffers[0]),
        $process.StandardError.BaseStream.CopyToAsync($buffers[1])
    $bytes = [Convert]::FromBase64String($StandardInput)
    # A command may end without reading its input.
    try {
        if ($process.StandardInput.BaseStream.WriteAsync($bytes, 0, $bytes.Length).Wait($Seconds * 1000)) { $process.StandardInput.Close() }
    } catch [AggregateException], [IO.IOException] { }
    if ($process.WaitForExit([Math]::Max(0, $Seconds * 1000 - [int] $watch.ElapsedMilliseconds))) {
        $end = "exited $($process.ExitCode)"
    } else {
        $null = taskkill.exe /F /T /PID $process.Id
        $end = 'timed-out 0'
    }
    # A process that the command has left behind may keep the pipes open.
    $null = [Threading.Tasks.Task]::WaitAll($copies, 5000)
    @{ End = $end; Texts = @($buffers | ForEach-Object { $bytewise.GetString($_.ToArray()) }) }
}

function Hide-Secrets([string] $Text) {
    foreach ($mask in $release.Masks) { $Text = $Text.Replace($bytewise.GetString([Text.Encoding]::UTF8.GetBytes($mask)), '***') }
    $Text
}

function Limit-Text([string] $Text, [int] $Half) {
    $omitted = $Text.Length - 2 * $Half
    if ($omitted -le 0) { return $Text }
    $Text.Substring(0, $Half) + "`n[$omitted bytes of output are left out]`n" + $Text.Substring($Text.Length - $Half)
}

function Compress-Result([string] $End, [string[]] $Texts) {
    for ($half = 16MB; ; $half = [int] ($half * 0.75)) {
        $output, $errors = (Limit-Text $Texts[0] $half), (Limit-Text $Texts[1] $half)
        $bytes = $bytewise.GetBytes("$End $($output.Length)`n$output$errors")
        $packed = New-Object IO.MemoryStream
        $gzip = New-Object IO.Compression.GZipStream $packed, ([IO.Compression.CompressionMode]::Compress)
        $gzip.Write($bytes, 0, $bytes.Length)
        $gzip.Dispose()
        if ($packed.ToArray().Length -le $ResultBytes) { return , $packed.ToArray() }
        $half = [Math]::Min($half, [Math]::Max($Texts[0].Length, $Texts[1].Length) / 2)
    }
}

if (-not (Test-Path -LiteralPath $OastRelease)) { exit $NoRelease }
$release = Read-Object $OastRelease
$folder = (New-Item -ItemType Directory -Force -Path "$OastHome\commands\$Operation").FullName
$started, $resultPath = (Join-Path $folder 'started'), (Join-Path $folder 'result')
$lock = Open-Lock (Join-Path $folder 'lock')
try {
    if ($MayStart -and -not [IO.File]::Exists($started)) {
        Write-Durably $started @(1)
        $ran = Invoke-CommandProcess $folder
        $texts = $ran.Texts | ForEach-Object { Hide-Secrets $_ }
        Write-Durably $resultPath (Compress-Result $ran.End $texts)
    }
    if (-not [IO.File]::Exists($resultPath)) { exit $Interrupted }
    $result = [IO.File]::ReadAllBytes($resultPath)
} finally { $lock.Dispose() }
$part = New-Object byte[] ([Math]::Min($PartBytes, $result.Length - $Offset))
[Array]::Copy($result, $Offset, $part, 0, $part.Length)
"$($result.Length) $(Protect-Bytes $part)"
exit 0
