# The end of a boot test: all services of `app` still run, and none has exited.

foreach ($record in Update-StartedServices) {
    if ($record.Exits) { throw "the service $($record.Service.Name) has exited ($($record.Cause))" }
    if ($record.State -ne 'active') { throw "the service $($record.Service.Name) is not running" }
}
