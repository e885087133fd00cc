# The start of every script that a Windows VM receives. The key of its sealed values is a protected parameter of the
# Run Command, which Azure never returns.
param([string] $OastKey)
$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'

trap {
    [Console]::Error.WriteLine($_.Exception.Message)
    exit 1
}

# .NET does not know PowerShell's current directory.
function Resolve-NativePath([string] $Path) {
    $ExecutionContext.SessionState.Path.GetUnresolvedProviderPathFromPSPath($Path)
}

function New-Cipher {
    $cipher = [Security.Cryptography.Aes]::Create()
    $cipher.Key = [byte[]] @([regex]::Matches($OastKey.Substring(1), '..') | ForEach-Object { [Convert]::ToByte($_.Value, 16) })
    $cipher
}

# A sealed value is the initialization vector and the ciphertext of AES-256 in CBC mode, in Base64.
function Unprotect-Text([string] $Sealed) {
    $bytes = [Convert]::FromBase64String($Sealed)
    $cipher = New-Cipher
    $cipher.IV = [byte[]] $bytes[0..15]
    [Text.Encoding]::UTF8.GetString($cipher.CreateDecryptor().TransformFinalBlock($bytes, 16, $bytes.Length - 16))
}

function Protect-Bytes([byte[]] $Bytes) {
    $cipher = New-Cipher
    [Convert]::ToBase64String([byte[]] ($cipher.IV + $cipher.CreateEncryptor().TransformFinalBlock($Bytes, 0, $Bytes.Length)))
}
