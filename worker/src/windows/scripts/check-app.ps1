# The end of a boot test: all services of `app` still run.

foreach ($service in (Read-Object $OastApp).Services) {
    if (-not (Test-Running $service)) { throw "the service $($service.Name) is not running" }
}
