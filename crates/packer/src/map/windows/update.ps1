# One round of the `windows-update` provisioner. `Filter` decides on the update in `$_`.
param([string] $Search, [int] $Limit, [scriptblock] $Filter)

$session = New-Object -ComObject Microsoft.Update.Session
$wanted = New-Object -ComObject Microsoft.Update.UpdateColl
foreach ($update in $session.CreateUpdateSearcher().Search($Search).Updates) {
    if ($wanted.Count -ge $Limit -or -not ($update | ForEach-Object $Filter)) { continue }
    if (-not $update.EulaAccepted) { $update.AcceptEula() }
    $null = $wanted.Add($update)
    $update.Title
}
if ($wanted.Count -eq 0) { return 'no updates' }
$downloader = $session.CreateUpdateDownloader()
$downloader.Updates = $wanted
$null = $downloader.Download()
$installer = $session.CreateUpdateInstaller()
$installer.Updates = $wanted
# With 3, some updates have failed. The next round finds them again.
$result = $installer.Install().ResultCode
if ($result -gt 3) { throw "installing ended with $result" }
