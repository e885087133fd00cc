# Removes the VM's identity. Sysprep can hang, so this reports its last output instead of waiting forever.
param([int] $Seconds = 1200)

$end = (Get-Date).AddSeconds($Seconds)
while ((Get-Service RdAgent).Status -ne 'Running') {
    if ((Get-Date) -gt $end) { throw 'the service RdAgent of the VM agent is not running' }
    Start-Sleep 5
}
Remove-Item -LiteralPath "$env:SystemRoot\Panther" -Recurse -Force -ErrorAction Ignore
& "$env:SystemRoot\System32\Sysprep\Sysprep.exe" /oobe /generalize /mode:vm /quiet /quit
while (($state = (Get-ItemProperty 'HKLM:\SOFTWARE\Microsoft\Windows\CurrentVersion\Setup\State').ImageState) -ne 'IMAGE_STATE_GENERALIZE_RESEAL_TO_OOBE') {
    if ((Get-Date) -gt $end) {
        Get-Content -LiteralPath "$env:SystemRoot\System32\Sysprep\Panther\setuperr.log" -Tail 20 -ErrorAction Ignore
        throw "Sysprep stays at $state"
    }
    Start-Sleep 5
}
exit 0
