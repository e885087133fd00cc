# Functions for the services of `app`. A service is a table with `Name`, and either the IIS site `Site` or the Windows
# service `Unit`.

# Only SYSTEM and administrators can read this directory, except for the files of the settings.
$OastHome = 'C:\ProgramData\Oast'
$OastApp = "$OastHome\app.xml"
$OastRelease = "$OastHome\release.xml"
$OastStarted = "$OastHome\started.xml"

function Wait-Until([scriptblock] $Condition, [double] $Seconds) {
    $watch = [Diagnostics.Stopwatch]::StartNew()
    while (-not (& $Condition)) {
        if ($watch.Elapsed.TotalSeconds -gt $Seconds) { return $false }
        Start-Sleep -Milliseconds 200
    }
    $true
}

# Waits until no other script holds this file. It is released when the process ends, however it ends.
function Open-Lock([string] $Path) {
    while ($true) {
        try { return [IO.File]::Open((Resolve-NativePath $Path), 'OpenOrCreate', 'ReadWrite', 'None') }
        catch [IO.DirectoryNotFoundException] { throw }
        catch [IO.IOException] { Start-Sleep -Milliseconds 200 }
    }
}

# The file is complete or absent, even after a power loss.
function Write-Durably([string] $Path, [byte[]] $Bytes) {
    $target = Resolve-NativePath $Path
    $stream = [IO.File]::Create("$target.new")
    try {
        $stream.Write($Bytes, 0, $Bytes.Length)
        $stream.Flush($true)
    } finally { $stream.Dispose() }
    [IO.File]::Delete($target)
    [IO.File]::Move("$target.new", $target)
}

function Save-Object([string] $Path, $Value) {
    Write-Durably $Path ([Text.Encoding]::UTF8.GetBytes([Management.Automation.PSSerializer]::Serialize($Value, 5)))
}

function Read-Object([string] $Path) {
    [Management.Automation.PSSerializer]::Deserialize([IO.File]::ReadAllText((Resolve-NativePath $Path)))
}

# Replaces the access list of a directory or registry key: SYSTEM and administrators have all rights, and these
# accounts may read.
function Set-Readers([string] $Path, [string[]] $Accounts = @()) {
    $all, $read = if ($Path -like 'HKLM:*') { 'CI;KA', 'CI;KR' } else { 'OICI;FA', 'OICI;FR' }
    $rules = "D:P(A;$all;;;SY)(A;$all;;;BA)"
    foreach ($account in $Accounts) {
        $sid = (New-Object Security.Principal.NTAccount $account).Translate([Security.Principal.SecurityIdentifier])
        $rules += "(A;$read;;;$sid)"
    }
    $list = Get-Acl -Path $Path
    $list.SetSecurityDescriptorSddlForm($rules, 'Access')
    Set-Acl -Path $Path -AclObject $list
}

function Invoke-ServiceControl {
    $output = sc.exe @args
    if ($LASTEXITCODE -ne 0) { throw "sc.exe $args failed: $output" }
}

function Get-ServiceKey($Service) {
    "HKLM:\SYSTEM\CurrentControlSet\Services\$($Service.Unit)"
}

# A site with its pools. They belong to a new server manager, because a commit makes the earlier objects read-only.
function Open-Site($Service) {
    if (-not (Get-Command Get-IISServerManager -ErrorAction Ignore)) {
        throw "the service $($Service.Name) requires IIS: add the step ``run: Install-WindowsFeature Web-Server``"
    }
    Reset-IISServerManager -Confirm:$false
    $manager = Get-IISServerManager
    $site = $manager.Sites | Where-Object { $_.Name -eq $Service.Site }
    if (-not $site) {
        $names = ($manager.Sites | ForEach-Object { $_.Name }) -join ', '
        throw "IIS has no site $($Service.Site), but only these: $names; create it in a step, or correct ``site``"
    }
    $names = @($site.Applications | ForEach-Object { $_.ApplicationPoolName })
    @{ Manager = $manager; Site = $site; Pools = @($manager.ApplicationPools | Where-Object { $_.Name -in $names }) }
}

# The accounts that must be able to read a service's settings. Each worker process has its pool's, whatever its user.
function Get-ServiceAccounts($Service) {
    if ($Service.Site) { return (Open-Site $Service).Pools | ForEach-Object { "IIS APPPOOL\$($_.Name)" } }
    $account = (Get-ItemProperty -Path (Get-ServiceKey $Service)).ObjectName -replace '^\.\\'
    if ($account -ne 'LocalSystem') { $account }
}

function Test-Running($Service) {
    if (-not $Service.Site) { return (Get-Service -Name $Service.Unit).Status -eq 'Running' }
    $iis = Open-Site $Service
    -not (@($iis.Site) + $iis.Pools | Where-Object { $_.State -ne 'Started' })
}

# Decides whether the service starts at a boot.
function Set-AutoStart($Service, [bool] $Starts) {
    if (-not $Service.Site) {
        Set-Service -Name $Service.Unit -StartupType $(if ($Starts) { 'Automatic' } else { 'Disabled' })
        return
    }
    $iis = Open-Site $Service
    $iis.Site.ServerAutoStart = $Starts
    foreach ($pool in $iis.Pools) { $pool.AutoStart = $Starts }
    $iis.Manager.CommitChanges()
}

function Start-AppService($Service) {
    Set-AutoStart $Service $true
    if (-not $Service.Site) {
        try { Start-Service -Name $Service.Unit -WarningAction Ignore }
        catch {
            throw "the service $($Service.Name) did not start: $($_.Exception.GetBaseException().Message) Its program must run as a Windows service"
        }
        return
    }
    Start-Service -Name W3SVC -WarningAction Ignore
    $iis = Open-Site $Service
    foreach ($part in $iis.Pools + $iis.Site) {
        if ($part.State -ne 'Started') { $null = $part.Start() }
    }
    if (-not (Wait-Until { Test-Running $Service } 30)) { throw "the site $($Service.Site) did not start" }
}

function Stop-AppService($Service) {
    Set-AutoStart $Service $false
    if (-not $Service.Site) {
        Stop-Service -Name $Service.Unit -Force -NoWait
        if (-not (Wait-Until { (Get-Service -Name $Service.Unit).Status -eq 'Stopped' } $Service.StopSeconds)) {
            $null = taskkill.exe /F /T /FI "SERVICES eq $($Service.Unit)"
        }
        return
    }
    # IIS itself ends a worker process that exceeds the pool's limit.
    $iis = Open-Site $Service
    foreach ($part in @($iis.Site) + $iis.Pools) {
        if ($part.State -eq 'Started') { $null = $part.Stop() }
    }
    $null = Wait-Until { -not ($iis.Pools | Where-Object { $_.State -ne 'Stopped' }) } ($Service.StopSeconds + 5)
}

# The service manager's process identifies a boot. The time of the boot itself moves when the clock is set.
function Get-Boot {
    @(Get-CimInstance -ClassName Win32_Process -Filter "Name = 'services.exe'")[0].CreationDate.ToUniversalTime().Ticks
}

# A service's state, its process, and the cause if it has stopped. IIS replaces the processes of a site by itself.
function Get-ServiceState($Service) {
    if ($Service.Site) {
        if (Test-Running $Service) { return @{ State = 'active'; ProcessId = 1 } }
        return @{ State = 'failed'; ProcessId = 0; Cause = 'its site or pool has stopped' }
    }
    $found = Get-CimInstance -ClassName Win32_Service | Where-Object { $_.Name -eq $Service.Unit }
    if ($found.State -eq 'Running') { return @{ State = 'active'; ProcessId = $found.ProcessId } }
    # 1077 is ERROR_SERVICE_NEVER_STARTED.
    if ($found.State -eq 'Start Pending' -or $found.ExitCode -eq 1077) { return @{ State = 'starting'; ProcessId = $found.ProcessId } }
    $cause = switch ($found.ExitCode) {
        1066 { "exit code $($found.ServiceSpecificExitCode)" }
        1067 { 'crashed' }
        default { "exit code $_" }
    }
    @{ State = 'failed'; ProcessId = 0; Cause = $cause }
}

# Returns a record for each service that should run. Another process than at the last look counts as an exit.
function Update-StartedServices {
    $started, $boot = (Read-Object $OastStarted), (Get-Boot)
    $records = @(foreach ($last in $started.Records) {
        $record = if ($started.Boot -eq $boot) { $last } else { @{ Service = $last.Service; Exits = 0 } }
        $now = Get-ServiceState $record.Service
        if ($record.ProcessId -and $record.ProcessId -ne $now.ProcessId) {
            $record.Exits += 1
            $record.ExitedAt, $record.Cause = [datetime]::UtcNow.Ticks, 'restarted by Windows'
        }
        if ($now.Cause) { $record.Cause = $now.Cause }
        $record.State, $record.ProcessId = $now.State, $now.ProcessId
        $record
    })
    Save-Object $OastStarted @{ Boot = $boot; Records = $records }
    $records
}

# Runs exactly the selected services that belong to the mode, now and after a boot.
function Set-Mode([string] $Mode, [string[]] $Selected = @()) {
    $services = @((Read-Object $OastApp).Services)
    $wanted = @($services | Where-Object { $_.Name -in $Selected -and ($Mode -eq 'Serving' -or ($Mode -eq 'Standby' -and $_.Standby)) })
    $names = @($wanted | ForEach-Object { $_.Name })
    # Sites may share a pool, so those that run come last.
    $services | Where-Object { $_.Name -notin $names } | ForEach-Object { Stop-AppService $_ }
    Save-Object $OastStarted @{ Boot = 0; Records = @($wanted | ForEach-Object { @{ Service = $_ } }) }
    $wanted | ForEach-Object { Start-AppService $_ }
    # A service that cannot use its settings usually exits at once.
    $seconds = if ($wanted | Where-Object { $_.Unit }) { 5 } else { 0 }
    $watch = [Diagnostics.Stopwatch]::StartNew()
    while ($true) {
        foreach ($record in Update-StartedServices | Where-Object { $_.Exits -or $_.State -eq 'failed' }) {
            throw "the service $($record.Service.Name) exited after it had started ($($record.Cause)); with ``azure.logs``, see ``oast logs``"
        }
        if ($watch.Elapsed.TotalSeconds -ge $seconds) { break }
        Start-Sleep -Seconds 1
    }
}
