# Starts a program on a Windows instance with its fleet's settings. See docs/operations/compatibility.md.
param(
    [Parameter(Mandatory)] [string] $Program,
    # An existing folder for `settings.files`. Let only the program's user read it.
    [string] $Files,
    [string] $Metadata = 'http://169.254.169.254'
)
$ErrorActionPreference = 'Stop'

# The network, the identity and its roles may all need a moment after the first boot.
function Get-Resource([string] $Url, [hashtable] $Headers) {
    for ($attempt = 1; ; $attempt++) {
        try { return Invoke-RestMethod -Uri $Url -Headers $Headers -TimeoutSec 10 }
        catch { if ($attempt -ge 30) { throw }; Start-Sleep -Seconds 2 }
    }
}

function Get-Value($Setting) {
    if ($Setting -is [string]) { return $Setting }
    # https://shop.vault.azure.net/... needs a token for https://vault.azure.net.
    $audience = 'https://' + ([uri] $Setting.keyVault).Host.Split('.', 2)[1]
    $query = "api-version=2018-02-01&resource=$audience&msi_res_id=$($settings.identity)"
    $token = (Get-Resource "$Metadata/metadata/identity/oauth2/token?$query" @{ Metadata = 'true' }).access_token
    (Get-Resource "$($Setting.keyVault)?api-version=7.4" @{ Authorization = "Bearer $token" }).value
}

$query = 'api-version=2021-01-01&format=text'
$encoded = Get-Resource "$Metadata/metadata/instance/compute/userData?$query" @{ Metadata = 'true' }
$line = [Text.Encoding]::UTF8.GetString([Convert]::FromBase64String($encoded)).TrimEnd().Split("`n")[-1]
if ($line -notmatch '^# oast-settings: (.*)$') { throw 'The user data has no settings.' }
$settings = $Matches[1] | ConvertFrom-Json

foreach ($variable in $settings.env.PSObject.Properties) {
    [Environment]::SetEnvironmentVariable($variable.Name, (Get-Value $variable.Value))
}
foreach ($file in $settings.files.PSObject.Properties) {
    [IO.File]::WriteAllText((Join-Path $Files $file.Name), (Get-Value $file.Value))
}
& $Program
exit $LASTEXITCODE
