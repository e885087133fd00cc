# Gives an instance its release, once in its life, and runs the services of a mode. Everything is stored where Windows
# itself reads it, so a boot needs no script.
param(
    [string] $Id,
    [object[]] $Variables,
    [string] $FilesDirectory,
    [object[]] $Files,
    [string[]] $Masks,
    [string[]] $Selected,
    [int[]] $Ports,
    [string] $Mode,
    [int] $OtherRelease
)

function Set-PoolVariables($Service, [object[]] $Wanted) {
    $iis = Open-Site $Service
    foreach ($pool in $iis.Pools) {
        $collection = $pool.GetCollection('environmentVariables')
        foreach ($variable in $Wanted) {
            foreach ($old in @($collection | Where-Object { $_['name'] -eq $variable.Name })) { $collection.Remove($old) }
            $element = $collection.CreateElement('add')
            $element['name'] = [string] $variable.Name
            $element['value'] = [string] $variable.Value
            $null = $collection.Add($element)
        }
    }
    $iis.Manager.CommitChanges()
    # IIS stores them as XML, and expands %NAME% in some attributes.
    foreach ($pool in (Open-Site $Service).Pools) {
        $stored = @{}
        foreach ($element in $pool.GetCollection('environmentVariables')) { $stored[$element['name']] = $element['value'] }
        foreach ($variable in $Wanted | Where-Object { -not [string]::Equals($stored[$_.Name], $_.Value) }) {
            throw "IIS does not keep the value of $($variable.Name) unchanged: move it to settings.files"
        }
    }
}

function Set-ServiceVariables($Service, [object[]] $Wanted) {
    $key = Get-ServiceKey $Service
    # By default, all users can read a service's key.
    Set-Readers $key @(Get-ServiceAccounts $Service)
    $names = @($Wanted | ForEach-Object { $_.Name })
    $own = @((Get-ItemProperty -Path $key).Environment | Where-Object { $_ -and $_.Split('=')[0] -notin $names })
    [string[]] $lines = $own + @($Wanted | ForEach-Object { "$($_.Name)=$($_.Value)" })
    $null = New-ItemProperty -Path $key -Name Environment -PropertyType MultiString -Value $lines -Force
}

$lock = Open-Lock "$OastHome\lock"
try {
    if (-not (Test-Path -LiteralPath $OastRelease)) {
        $services = @((Read-Object $OastApp).Services | Where-Object { $_.Name -in $Selected })
        $null = New-Item -ItemType Directory -Force -Path $FilesDirectory
        Set-Readers $FilesDirectory @($services | ForEach-Object { Get-ServiceAccounts $_ })
        foreach ($file in $Files) { Write-Durably "$FilesDirectory\$($file.Name)" ([Text.Encoding]::UTF8.GetBytes($file.Value)) }
        foreach ($service in $services) {
            $wanted = $Variables + @{ Name = 'OAST_SERVICE'; Value = $service.Name }
            if ($service.Site) { Set-PoolVariables $service $wanted } else { Set-ServiceVariables $service $wanted }
        }
        foreach ($port in $Ports | Where-Object { -not (Get-NetFirewallRule -Name "oast-$_" -ErrorAction Ignore) }) {
            $null = New-NetFirewallRule -Name "oast-$port" -DisplayName "Oast: port $port" -Direction Inbound -Action Allow -Protocol TCP -LocalPort $port
        }
        Save-Object $OastRelease @{ Id = $Id; Variables = $Variables; Masks = $Masks; Selected = $Selected }
    }
    if ((Read-Object $OastRelease).Id -cne $Id) { exit $OtherRelease }
    Set-Mode $Mode $Selected
} finally { $lock.Dispose() }
exit 0
