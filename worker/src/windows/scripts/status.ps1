# Prints the instance's release, and a line for each service that should run: its name, its state, its exits in this
# boot, the milliseconds since the last one was noticed, and how it ended.
param([int] $NoRelease)

$lock = Open-Lock "$OastHome\lock"
try {
    if (-not (Test-Path -LiteralPath $OastStarted)) { exit $NoRelease }
    (Read-Object $OastRelease).Id
    foreach ($record in Update-StartedServices) {
        $age = if ($record.Exits) { [long] [Math]::Max(0.0, ([datetime]::UtcNow.Ticks - $record.ExitedAt) / 10000) } else { 0 }
        "$($record.Service.Name) $($record.State) $($record.Exits) $age $($record.Cause)"
    }
} finally { $lock.Dispose() }
exit 0
