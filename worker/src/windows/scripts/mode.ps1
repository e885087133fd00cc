# Runs the services of a mode. An instance without a release runs none.
param([string] $Mode)

if (Test-Path -LiteralPath $OastRelease) {
    $lock = Open-Lock "$OastHome\lock"
    try { Set-Mode $Mode (Read-Object $OastRelease).Selected } finally { $lock.Dispose() }
}
exit 0
