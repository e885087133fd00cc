# Runs a command, a script or a program, and exits with its exit code.
#
# Neither Windows PowerShell nor cmd stops when a program fails, so a check is inserted after each statement. A
# program whose exit code the text reads gets none. This file also runs without the prelude, as the process of a command of `app`.
param(
    [string] $OastCommand,
    [string] $OastScript,
    [string[]] $OastArguments = @(),
    [string] $OastProgram,
    # The arguments of a program or a batch file.
    [string] $OastCommandLine,
    [string] $OastShell = 'powershell',
    [object[]] $OastVariables = @(),
    [string] $OastDirectory,
    [int[]] $OastExitCodes = @(0),
    [bool] $OastChecked = $true
)
$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'

# A byte order mark decides. Without one, a file is UTF-8 if it can be, and otherwise in the system's code page.
function Read-OastText([string] $Path) {
    try {
        [IO.File]::ReadAllText($Path, (New-Object Text.UTF8Encoding $false, $true))
    } catch [Text.DecoderFallbackException] {
        [IO.File]::ReadAllText($Path, [Text.Encoding]::GetEncoding(0))
    }
}

# Whether a pipeline is a statement whose failure nothing else could notice.
function Test-OastStatement($Statement) {
    if ($Statement.Parent.GetType().Name -notin 'NamedBlockAst', 'StatementBlockAst') { return $false }
    for ($node = $Statement.Parent; $node; $node = $node.Parent) {
        $kind = $node.GetType().Name
        if ($kind -in 'SubExpressionAst', 'ArrayExpressionAst', 'DataStatementAst', 'TypeDefinitionAst') { return $false }
        if ($kind -ne 'ScriptBlockExpressionAst') { continue }
        # Other commands may treat a block as a condition or as text.
        $command = $node.Parent
        if ($command.GetType().Name -ne 'CommandAst') { return $false }
        $isCalled = [object]::ReferenceEquals($command.CommandElements[0], $node)
        if (-not $isCalled -and $command.GetCommandName() -notin 'ForEach-Object', 'foreach', '%') { return $false }
    }
    $true
}

function Test-OastRead($Node) {
    $Node.GetType().Name -eq 'VariableExpressionAst' -and $Node.VariablePath.UserPath -match '^\?$|LASTEXITCODE$'
}

# The places that read an exit code or may start a program, in the order of the text.
function Find-OastUses($Tree) {
    $functions = $Tree.FindAll({ param($node) $node.GetType().Name -eq 'FunctionDefinitionAst' }, $true)
    $readers = @($functions | Where-Object { $_.Find({ param($node) Test-OastRead $node }, $true) } | ForEach-Object { $_.Name })
    $cmdlets = '^(({0}|ForEach|Where|Sort|Tee)-\w+|echo|sleep|cd|[%?])$' -f ((Get-Verb | ForEach-Object { $_.Verb }) -join '|')
    $uses = foreach ($found in $Tree.FindAll({ param($node) $node.GetType().Name -eq 'CommandAst' -or (Test-OastRead $node) }, $true)) {
        $reads = (Test-OastRead $found) -or $found.GetCommandName() -in $readers
        if ($reads -or "$($found.GetCommandName())" -notmatch $cmdlets) { @{ At = $found.Extent.StartOffset; Reads = $reads } }
    }
    $uses | Sort-Object { $_.At }
}

# Whether the text reads an exit code in a statement, or between it and the next program.
function Test-OastHandled($Statement, [object[]] $Uses) {
    foreach ($use in $Uses) {
        if ($use.At -ge $Statement.Extent.EndOffset) { return $use.Reads }
        if ($use.At -ge $Statement.Extent.StartOffset -and $use.Reads) { return $true }
    }
    $false
}

# PowerShell passes a word such as %ProgramFiles% on as it is, and the command usually succeeds with it.
function Write-OastVariableWarnings($Tree) {
    foreach ($command in $Tree.FindAll({ param($node) $node.GetType().Name -eq 'CommandAst' }, $true)) {
        if ($command.Extent.Text -match '--%|\bcmd\b') { continue }
        foreach ($word in $command.CommandElements) {
            if ($word.Extent.Text -notmatch '^"?%([A-Za-z_]\w+)%') { continue }
            $warning = 'warning: line {0}: PowerShell does not expand %{1}%: write $env:{1}' -f $word.Extent.StartLineNumber, $Matches[1]
            [Console]::Error.WriteLine($warning)
        }
    }
}

# The statement that fails for an exit code which is not accepted.
function Format-OastCheck($Statement, [string] $Condition) {
    $check = 'if ({0}$global:LASTEXITCODE -notin {1}) {{ $oastCode = $global:LASTEXITCODE; $global:LASTEXITCODE = 0; ' +
        'throw [Runtime.InteropServices.ExternalException]::new("line {2}: a program ended with exit code $oastCode", $oastCode) }}'
    $check -f $Condition, ($OastExitCodes -join ', '), $Statement.Extent.StartLineNumber
}

# Whether a command may run another script. That counts as a success even if its last program has failed.
function Test-OastScriptCall($Command) {
    $name = $Command.GetCommandName()
    if ($name) { return $name -match '\.ps1$|^(Invoke-Expression|iex|Invoke-Command|icm)$' }
    $Command.CommandElements[0].GetType().Name -ne 'ScriptBlockExpressionAst'
}

function Add-OastChecks([string] $Text) {
    $errors = $null
    $tree = [Management.Automation.Language.Parser]::ParseInput($Text, [ref] $null, [ref] $errors)
    if ($errors) { return $Text }
    Write-OastVariableWarnings $tree
    $uses = @(Find-OastUses $tree)
    $starts = @($uses | ForEach-Object { $_.At })
    $functions = @($tree.FindAll({ param($node) $node.GetType().Name -eq 'FunctionDefinitionAst' }, $true) | ForEach-Object { $_.Name })
    $insertions = New-Object Collections.ArrayList
    foreach ($pipeline in $tree.FindAll({ param($node) $node.GetType().Name -eq 'PipelineAst' }, $true)) {
        $isAssigned = $pipeline.Parent.GetType().Name -eq 'AssignmentStatementAst'
        $statement = if ($isAssigned) { $pipeline.Parent } else { $pipeline }
        $commands = @($pipeline.PipelineElements | Where-Object { $_.GetType().Name -eq 'CommandAst' })
        if (-not $commands -or -not (Test-OastStatement $statement)) { continue }
        # A later program of the pipeline replaces the exit code before the text could read it, so a filter checks it.
        $programs = @($commands | Where-Object { $_.Extent.StartOffset -in $starts -and $_.GetCommandName() -notin $functions })
        foreach ($program in $programs | Select-Object -SkipLast 1) {
            $filter = " | & { process { , `$_ } end { $(Format-OastCheck $statement '') } }"
            $null = $insertions.Add(@{ At = $program.Extent.EndOffset; Text = $filter })
        }
        $isHandled = Test-OastHandled $statement $uses
        if ($programs.Count -gt 1 -or -not $isHandled) {
            $null = $insertions.Add(@{ At = $statement.Extent.StartOffset; Text = '$global:LASTEXITCODE = 0; ' })
        }
        if ($isHandled) { continue }
        $condition = if ($commands | Where-Object { Test-OastScriptCall $_ }) { '' } else { '-not $? -and ' }
        $check = Format-OastCheck $statement $condition
        # PowerShell waits for a program that has no console, such as an installer, only if it is in a pipeline.
        $isProgram = $commands[-1].GetCommandName() -match '\.exe$|^msiexec$' -and -not $commands[-1].Redirections
        $wait = if ($isProgram -and -not $isAssigned) { ' | ForEach-Object { $_ }' } else { '' }
        # After `--%`, the rest of the line belongs to the program.
        $after = if ($statement.Extent.Text.Contains('--%')) { "$wait`n$check" } else { "$wait; $check" }
        $null = $insertions.Add(@{ At = $statement.Extent.EndOffset; Text = $after })
    }
    $checked = New-Object Text.StringBuilder $Text
    foreach ($insertion in $insertions | Sort-Object { $_.At } -Descending) { $null = $checked.Insert($insertion.At, $insertion.Text) }
    $checked.ToString()
}

function Add-OastBatchChecks([string] $Text) {
    if ($Text -match 'errorlevel') {
        [Console]::Error.WriteLine('warning: these commands read errorlevel, so only their last exit code is checked')
        return $Text
    }
    $check = '@' + (($OastExitCodes | ForEach-Object { "if not %errorlevel%==$_ " }) -join '') + 'exit /b %errorlevel%'
    $depth = 0
    $lines = foreach ($line in $Text -split '\r?\n') {
        $line
        # A block in parentheses is one command.
        if ($line -match '^\s*\)') { $depth-- }
        if ($line -match '\(\s*$') { $depth++ }
        if ($depth -le 0 -and $line -notmatch '^\s*$|^\s*:|\^$') { $check }
    }
    $lines -join "`n"
}

function Invoke-OastProgram([string] $Name, [string] $CommandLine) {
    $found = Get-Command -CommandType Application -ErrorAction Ignore -Name ([Management.Automation.WildcardPattern]::Escape($Name))
    if (-not $found) { throw "the program $Name was not found" }
    $start = New-Object Diagnostics.ProcessStartInfo @($found)[0].Path, $CommandLine
    $start.UseShellExecute = $false
    $start.WorkingDirectory = (Get-Location).ProviderPath
    $process = [Diagnostics.Process]::Start($start)
    $process.WaitForExit()
    $global:LASTEXITCODE = $process.ExitCode
}

$global:LASTEXITCODE = 0
$oastFile = $null
try {
    $OastVariables | ForEach-Object { [Environment]::SetEnvironmentVariable($_.Name, $_.Value) }
    if ($OastDirectory) {
        $null = [IO.Directory]::CreateDirectory($ExecutionContext.SessionState.Path.GetUnresolvedProviderPathFromPSPath($OastDirectory))
        Set-Location -LiteralPath $OastDirectory
    }
    if ($OastProgram) {
        Invoke-OastProgram $OastProgram $OastCommandLine
        exit $global:LASTEXITCODE
    }
    $oastExtension = if ($OastShell -eq 'cmd') { '.cmd' } else { '.ps1' }
    $oastText = $OastCommand
    $oastFile = Join-Path $env:TEMP "oast-$([guid]::NewGuid())$oastExtension"
    if ($OastScript) {
        # The copy is beside the script, which may read the files around it.
        $oastFile = $null
        $OastScript = Convert-Path -LiteralPath $OastScript
        $oastText = Read-OastText $OastScript
        $oastFile = if ($OastScript -like "*$oastExtension") { $OastScript } else { $OastScript + $oastExtension }
    }
    if ($OastShell -eq 'cmd') {
        if ($OastChecked) { $oastText = Add-OastBatchChecks $oastText }
        if ($oastText -match '[^\x00-\x7f]') { $oastText = "@chcp 65001 >nul`n$oastText" }
        [IO.File]::WriteAllText($oastFile, ("@echo off`n$oastText`n" -replace '\r?\n', "`r`n"))
        Invoke-OastProgram 'cmd.exe' "/d /s /c `"`"$oastFile`" $OastCommandLine`""
        exit $global:LASTEXITCODE
    }
    if ($OastChecked) { $oastText = Add-OastChecks $oastText }
    [IO.File]::WriteAllText($oastFile, $oastText, [Text.Encoding]::UTF8)
    # As with `powershell -File`, an argument such as -Name is a parameter's name, and any other is text.
    $oastWords = for ($oastIndex = 0; $oastIndex -lt $OastArguments.Count; $oastIndex++) {
        if ($OastArguments[$oastIndex] -cmatch '^-[A-Za-z][A-Za-z0-9]*\z') { $OastArguments[$oastIndex] } else { "`$OastArguments[$oastIndex]" }
    }
    & ([scriptblock]::Create("& `$oastFile $oastWords")) | Out-Default
    exit $global:LASTEXITCODE
} catch {
    $failure = $_.Exception
    if ($failure.GetType().Name -eq 'ExternalException') {
        [Console]::Error.WriteLine($failure.Message)
        exit $failure.ErrorCode
    }
    $place = if ($oastFile -and $_.InvocationInfo.ScriptName -eq $oastFile) { "line $($_.InvocationInfo.ScriptLineNumber): " }
    [Console]::Error.WriteLine("$place$($failure.Message)")
    exit 1
} finally {
    if ($oastFile) { [IO.File]::Delete($oastFile) }
}
