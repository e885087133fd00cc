# The step of `app`: creates its Windows services, keeps all services from starting without settings, and describes
# them for later scripts.
param([string] $Directory, [object[]] $Services, [object[]] $Commands)

# The service manager searches neither a working directory nor PATH.
function Resolve-CommandLine($Service) {
    $null = $Service.Command.Trim() -match '(?s)^(?:"([^"]*)"|(\S*))(.*)$'
    $name, $rest = "$($Matches[1])$($Matches[2])", $Matches[3]
    $candidates = if ($name -match '^[A-Za-z]:') { $name } else { "$Directory\$name", $name }
    $found = $candidates | ForEach-Object { Get-Command -CommandType Application -ErrorAction Ignore -Name $_ } | Select-Object -First 1
    if (-not $found) {
        throw "the service $($Service.Name) runs $name, which is neither in $Directory nor on PATH; a path with spaces needs double quotes"
    }
    "`"$($found.Path)`"$rest"
}

if (-not (Test-Path -LiteralPath $Directory -PathType Container)) {
    throw "app.workdir is $Directory, which the image does not have: copy the application there"
}
$null = New-Item -ItemType Directory -Force -Path $OastHome
Set-Readers $OastHome
foreach ($service in $Services) {
    if ($service.Site) {
        $iis = Open-Site $service
        foreach ($pool in $iis.Pools) { $pool.ProcessModel.ShutdownTimeLimit = [timespan]::FromSeconds($service.StopSeconds) }
        $iis.Manager.CommitChanges()
    } else {
        if ($service.Command) {
            $null = New-Service -Name $service.Unit -BinaryPathName (Resolve-CommandLine $service) -StartupType Disabled
            Invoke-ServiceControl config $service.Unit obj= "NT SERVICE\$($service.Unit)"
        } elseif (-not (Get-Service -Name $service.Unit -ErrorAction Ignore)) {
            throw "the image has no Windows service $($service.Unit): install it in a step, or use ``command``"
        }
        Invoke-ServiceControl failure $service.Unit reset= 60 actions= restart/1000/restart/1000/restart/10000
        Invoke-ServiceControl failureflag $service.Unit 1
    }
    Set-AutoStart $service $false
}
Save-Object $OastApp @{ Directory = $Directory; Services = $Services; Commands = $Commands }
exit 0
