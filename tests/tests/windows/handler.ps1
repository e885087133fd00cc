# Takes the place of the Run Command handler: runs a script with its protected parameter, and stores its exit code,
# which Linux would cut to eight bits.
param([string] $Script, [string] $OastKey, [switch] $Boot)
$ErrorActionPreference = 'Stop'

$null = New-PSDrive -Name C -PSProvider FileSystem -Root "$env:OAST_TEST_MACHINE/c" -Scope Global
& "$PSScriptRoot/doubles.ps1"
Set-Location C:\Windows\System32
if ($Boot) { Start-Machine }
$ErrorActionPreference = 'Continue'
& $Script -OastKey $OastKey
$code = $? ? 0 : $LASTEXITCODE
Set-Content "$Script.exit" $code
