# The `file` check of a boot test.
param([string] $Path, [string] $Contains)

if (-not (Test-Path -LiteralPath $Path)) { throw 'does not exist' }
if ($Contains) {
    # A service may have the file open.
    $reader = New-Object IO.StreamReader ([IO.File]::Open((Resolve-NativePath $Path), 'Open', 'Read', 'ReadWrite'))
    if (-not $reader.ReadToEnd().Contains($Contains)) { throw 'does not contain the expected text' }
}
