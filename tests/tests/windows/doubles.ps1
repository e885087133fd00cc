# The parts of Windows that PowerShell on Linux lacks. They refuse what Microsoft's reference says that Windows refuses.
# Sites and services are real processes. Their configuration is in system.json, which a boot keeps and an image copies.

$global:Machine = $env:OAST_TEST_MACHINE
$global:System = Get-Content -Raw "$Machine/system.json" | ConvertFrom-Json -AsHashtable -DateKind String

function global:Save-System { $System | ConvertTo-Json -Depth 10 | Set-Content "$Machine/system.json" }

function global:Test-Process([string] $Name) {
    $file = "$Machine/run/$Name.pid"
    if (-not (Test-Path $file)) { return $false }
    try { [IO.File]::ReadAllText("/proc/$(Get-Content $file)/stat") -notmatch '\) Z ' } catch { $false }
}

function global:Start-Detached([string] $Name, [string] $Directory, [string] $Line, $Variables) {
    $start = [Diagnostics.ProcessStartInfo]::new('/bin/sh')
    '-c', "setsid $Line </dev/null >>'$Machine/run/$Name.log' 2>&1 & echo `$! >'$Machine/run/$Name.pid'" |
        ForEach-Object { $start.ArgumentList.Add($_) }
    $start.WorkingDirectory = $Directory
    # A service does not inherit the variables of the script that starts it.
    $start.Environment.Clear()
    'PATH', 'DOTNET_ROOT', 'ASPNETCORE_URLS' | ForEach-Object { $start.Environment[$_] = [Environment]::GetEnvironmentVariable($_) }
    foreach ($variable in $Variables.GetEnumerator()) { $start.Environment[$variable.Key] = $variable.Value }
    if ($Variables['OAST_FILES']) { $start.Environment['OAST_FILES'] = Convert-Path $Variables['OAST_FILES'] }
    [Diagnostics.Process]::Start($start).WaitForExit()
}

function global:Stop-Detached([string] $Name, [string] $Signal) {
    if (Test-Process $Name) { /bin/sh -c "kill -$Signal -$(Get-Content "$Machine/run/$Name.pid")" }
}

# Disks: learn.microsoft.com/powershell/module/storage/get-disk

function global:Get-Disk {
    [pscustomobject] @{ Number = 0; PartitionStyle = 'GPT'; Size = 127GB }
    $data = [IO.FileInfo] "$Machine/run/\\.\PhysicalDrive2"
    if ($data.Exists) { [pscustomobject] @{ Number = 2; PartitionStyle = 'RAW'; Size = $data.Length } }
}

# Access lists: learn.microsoft.com/windows/win32/secauthz/security-descriptor-string-format

function global:New-Object {
    if ($args[0] -ne 'Security.Principal.NTAccount') { return , (Microsoft.PowerShell.Utility\New-Object @args) }
    $domain, $name = $args[1].Split('\')
    $isKnown = ($domain -eq 'IIS APPPOOL' -and $System.Pools[$name]) -or ($domain -eq 'NT SERVICE' -and $System.Services[$name])
    [pscustomobject] @{ Sid = $isKnown ? "<$($args[1])>" : $null } | Add-Member -PassThru ScriptMethod Translate {
        $this.Sid ?? $(throw 'Some or all identity references could not be translated.')
    }
}

function global:Get-Acl([Parameter(Mandatory)] [string] $Path) {
    if ($Path -like 'HKLM:*') { $null = Get-ItemProperty $Path } else { $null = Get-Item $Path }
    [pscustomobject] @{ Sddl = '' } | Add-Member -PassThru ScriptMethod SetSecurityDescriptorSddlForm {
        param($Sddl, $Sections)
        if ($Sections -ne 'Access' -or $Sddl -cnotmatch '^D:P?(\(A;(OI)?(CI)?;(FA|FR|KA|KR);;;(SY|BA|<[^>]+>)\))+$') { throw "invalid: $Sddl" }
        $this.Sddl = $Sddl
    }
}

function global:Set-Acl([Parameter(Mandatory)] [string] $Path, [Parameter(Mandatory)] $AclObject) {
    $System.Lists[$Path] = $AclObject.Sddl
    Save-System
}

# The firewall: learn.microsoft.com/powershell/module/netsecurity/new-netfirewallrule

function global:Get-NetFirewallRule([Parameter(Mandatory)] [string] $Name) { $System.Firewall[$Name] ?? (Write-Error "no rule $Name") }

function global:New-NetFirewallRule(
    [string] $Name, [Parameter(Mandatory)] [string] $DisplayName, [ValidateSet('Inbound', 'Outbound')] $Direction,
    [ValidateSet('Allow', 'Block')] $Action, [string] $Protocol, [ValidateRange(1, 65535)] [int] $LocalPort) {
    if ($System.Firewall[$Name]) { throw 'Cannot create a file when that file already exists.' }
    $System.Firewall[$Name] = "$Direction $Action $Protocol $LocalPort"
    Save-System
}

# The service manager: learn.microsoft.com/windows/win32/services/database-of-installed-services, and the pages of
# sc.exe and of each cmdlet.

function global:Get-ItemProperty([Parameter(Mandatory)] [string] $Path) {
    if ($Path -eq 'HKLM:\SOFTWARE\Microsoft\Windows\CurrentVersion\Setup\State') { return @{ ImageState = Get-Content "$Machine/state" } }
    $service = $System.Services[$Path -replace '^HKLM:\\SYSTEM\\CurrentControlSet\\Services\\']
    $service ?? $(throw "Cannot find path '$Path' because it does not exist.")
}

function global:New-ItemProperty([string] $Path, [string] $Name, [ValidateSet('MultiString')] $PropertyType, $Value, [switch] $Force) {
    $service = Get-ItemProperty $Path
    if ($service[$Name] -and -not $Force) { throw 'The property already exists.' }
    # An empty string ends a REG_MULTI_SZ.
    if ($Value -isnot [string[]] -or $Value -contains '') { throw 'not a REG_MULTI_SZ' }
    # Every user can read a service's key until it has a list of its own.
    if (-not $System.Lists[$Path]) { throw "the test refuses to store variables in the open key $Path" }
    $service[$Name] = $Value
    Save-System
}

function global:Get-Service([Parameter(Mandatory)] [string] $Name) {
    if ($Name -eq 'RdAgent' -or ($Name -eq 'W3SVC' -and $System.Sites.Count)) { return @{ Status = 'Running' } }
    if (-not $System.Services[$Name]) { return Write-Error "Cannot find any service with service name '$Name'." }
    @{ Status = (Test-Process $Name) ? 'Running' : 'Stopped' }
}

# learn.microsoft.com/windows/win32/cimwin32prov/win32-service, and win32-process
function global:Get-CimInstance([Parameter(Mandatory)] [ValidateSet('Win32_Service', 'Win32_Process')] $ClassName, [string] $Filter) {
    if ($Filter -ne ($ClassName -eq 'Win32_Process' ? "Name = 'services.exe'" : '')) { throw 'Invalid query' }
    if ($Filter) { return [pscustomobject] @{ CreationDate = [IO.File]::GetLastWriteTime("$Machine/run/boot") } }
    foreach ($name in $System.Services.Keys) {
        $file = "$Machine/run/$name.pid"
        $state, $id, $code = (Test-Process $name) ? ('Running', (Get-Content $file), 0) : ('Stopped', 0, ((Test-Path $file) ? 1067 : 1077))
        [pscustomobject] @{ Name = $name; State = $state; ProcessId = [uint32] $id; ExitCode = [uint32] $code; ServiceSpecificExitCode = 0 }
    }
}

function global:New-Service(
    [Parameter(Mandatory)] [ValidatePattern('^[^/\\]+$')] [string] $Name, [Parameter(Mandatory)] [string] $BinaryPathName,
    [ValidateSet('Automatic', 'Manual', 'Disabled')] $StartupType = 'Automatic') {
    if ($System.Services[$Name]) { throw 'The specified service already exists' }
    $System.Services[$Name] = @{ ImagePath = $BinaryPathName; Start = $StartupType; ObjectName = 'LocalSystem' }
    Save-System
}

function global:Set-Service([Parameter(Mandatory)] [string] $Name, [ValidateSet('Automatic', 'Manual', 'Disabled')] $StartupType) {
    $null = Get-Service $Name
    $System.Services[$Name].Start = $StartupType
    Save-System
}

function global:Start-Service([Parameter(Mandatory)] [string] $Name) {
    if ((Get-Service $Name).Status -eq 'Running') { return }
    $service = $System.Services[$Name]
    if ($service.Start -eq 'Disabled') { throw 'The service cannot be started because it is disabled.' }
    if ($service.ImagePath -notmatch '^"?/') { throw 'The system cannot find the file specified.' }
    $variables = @{}
    $service.Environment | Where-Object { $_ } | ForEach-Object { $key, $value = $_.Split('=', 2); $variables[$key] = $value }
    # The path may be from the machine that baked the image.
    $line = $service.ImagePath -replace '(?<=^"?)/[^"]*/oast-windows-\w+', $Machine
    Start-Detached $Name (Convert-Path C:\Windows\System32) $line $variables
}

function global:Stop-Service([Parameter(Mandatory)] [string] $Name, [switch] $Force, [switch] $NoWait) {
    $null = Get-Service $Name
    Stop-Detached $Name TERM
}

function global:sc.exe([string] $Verb, [string] $Name) {
    $service, $global:LASTEXITCODE = $System.Services[$Name], 0
    if (-not $service) { $global:LASTEXITCODE = 1060; return }
    # An option ends with `=`, and its value is the next argument.
    switch -Regex ("$Verb|$($args -join '|')") {
        '^config\|obj=\|NT SERVICE\\(.*)$' { if ($Matches[1] -eq $Name) { $service.ObjectName = $args[1] } else { $global:LASTEXITCODE = 1057 } }
        '^failure\|reset=\|\d+\|actions=\|(restart/\d+/?){1,3}$' { $service.Recovery = $args[3] }
        '^failureflag\|[01]$' { }
        default { $global:LASTEXITCODE = 1639 }
    }
    Save-System
}

function global:taskkill.exe {
    switch -Regex ($args -join '|') {
        '^/F\|/T\|/PID\|(\d+)$' { [Diagnostics.Process]::GetProcessById($Matches[1]).Kill($true) }
        '^/F\|/T\|/FI\|SERVICES eq (.+)$' { Stop-Detached $Matches[1] KILL }
        default { throw "Invalid argument/option - $args" }
    }
}

# IIS: learn.microsoft.com/dotnet/api/microsoft.web.administration, and
# learn.microsoft.com/iis/configuration/system.applicationhost/applicationpools/add/environmentvariables

function global:Install-WindowsFeature([Parameter(Mandatory)] [ValidateSet('Web-Server')] [string] $Name) {
    $null = New-Item -ItemType Directory -Force C:\inetpub\wwwroot
    $System.Sites['Default Web Site'] = @{ Pool = 'DefaultAppPool'; AutoStart = $true }
    $System.Pools['DefaultAppPool'] = @{ AutoStart = $true; Variables = @{}; ShutdownSeconds = 90 }
    Save-System
    Import-Iis
}

# A pool and a site are started if they have a file. The worker process needs both, and runs what web.config names.
function global:Set-IisState([string] $Name, [bool] $IsStarted) {
    if ($IsStarted) { Set-Content "$Machine/run/$Name.started" '' } else { Remove-Item "$Machine/run/$Name.started" -ErrorAction Ignore }
    foreach ($site in $System.Sites.GetEnumerator()) {
        $pool = $site.Value.Pool
        if ((Test-Path "$Machine/run/$($site.Key).started", "$Machine/run/$pool.started") -contains $false) {
            Stop-Detached $pool TERM
        } elseif (-not (Test-Process $pool) -and (Test-Path C:\inetpub\wwwroot\web.config)) {
            $module = ([xml] (Get-Content -Raw C:\inetpub\wwwroot\web.config)).SelectSingleNode('//aspNetCore')
            $line = "$($module.processPath) $($module.arguments)".Replace('\', '/')
            Start-Detached $pool (Convert-Path C:\inetpub\wwwroot) $line $System.Pools[$pool].Variables
        }
    }
}

function global:Add-IisState($Object) {
    $Object | Add-Member ScriptProperty State { (Test-Path "$Machine/run/$($this.Name).started") ? 'Started' : 'Stopped' }
    $Object | Add-Member ScriptMethod Start { Set-IisState $this.Name $true }
    $Object | Add-Member -PassThru ScriptMethod Stop {
        if ($this.State -eq 'Stopped') { throw 'The object is already stopped.' }
        Set-IisState $this.Name $false
    }
}

function global:New-IisPool([string] $Name, $Stored) {
    $variables = [Collections.ArrayList] @($Stored.Variables.GetEnumerator() | ForEach-Object { @{ name = $_.Key; value = $_.Value } })
    Add-Member -InputObject $variables ScriptMethod CreateElement { $args[0] -ceq 'add' ? @{} : $(throw "no element $args") }
    $pool = [pscustomobject] @{
        Name = $Name; AutoStart = $Stored.AutoStart; Variables = $variables
        ProcessModel = [pscustomobject] @{ ShutdownTimeLimit = [timespan]::FromSeconds($Stored.ShutdownSeconds) }
    }
    $pool | Add-Member ScriptMethod GetCollection { $args[0] -ceq 'environmentVariables' ? (, $this.Variables) : $(throw "no collection $args") }
    Add-IisState $pool
}

function global:New-IisManager {
    $sites = $System.Sites.GetEnumerator() | ForEach-Object {
        Add-IisState ([pscustomobject] @{ Name = $_.Key; ServerAutoStart = $_.Value.AutoStart; Applications = @(@{ ApplicationPoolName = $_.Value.Pool }) })
    }
    $pools = $System.Pools.GetEnumerator() | ForEach-Object { New-IisPool $_.Key $_.Value }
    [pscustomobject] @{ Sites = @($sites); ApplicationPools = @($pools); IsCommitted = $false } | Add-Member -PassThru ScriptMethod CommitChanges {
        if ($this.IsCommitted) { throw 'The configuration object is read only, because it has been committed.' }
        $this.IsCommitted = $true
        $this.Sites | ForEach-Object { $System.Sites[$_.Name].AutoStart = $_.ServerAutoStart }
        foreach ($pool in $this.ApplicationPools) {
            $variables = @{}
            # `name` is the collection's unique key, and XML has no other control characters.
            $pool.Variables | ForEach-Object { $variables.Add($_['name'], [Xml.XmlConvert]::VerifyXmlChars($_['value'])) }
            $seconds = $pool.ProcessModel.ShutdownTimeLimit.TotalSeconds
            $System.Pools[$pool.Name] = @{ AutoStart = $pool.AutoStart; Variables = $variables; ShutdownSeconds = $seconds }
        }
        Save-System
    }
}

# The module IISAdministration comes with the role. It keeps one server manager until that is reset.
function global:Import-Iis {
    function global:Get-IISServerManager { ($global:IisManager ??= New-IisManager) }
    function global:Reset-IISServerManager([Parameter(Mandatory)] [ValidateSet($false)] [bool] $Confirm) { $global:IisManager = $null }
}

# What Windows starts by itself.
function global:Start-Machine {
    Set-Content "$Machine/run/boot" ''
    $System.Services.GetEnumerator() | Where-Object { $_.Value.Start -eq 'Automatic' } | ForEach-Object { Start-Service $_.Key }
    foreach ($part in $System.Pools, $System.Sites) {
        $part.GetEnumerator() | Where-Object { $_.Value.AutoStart } | ForEach-Object { Set-IisState $_.Key $true }
    }
}

if ($System.Sites.Count) { Import-Iis }
