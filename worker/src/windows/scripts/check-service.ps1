# The `systemdUnit` check of a boot test.
param([string] $Name)

$service = Get-Service -Name $Name -ErrorAction Ignore
if (-not $service) { throw 'there is no such service' }
if ($service.Status -ne 'Running') { throw "$($service.Status)".ToLowerInvariant() }
