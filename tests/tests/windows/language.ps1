# Prints each syntax error in these files, and each use of what Windows PowerShell 5.1 lacks, as Microsoft's
# "Differences between Windows PowerShell 5.1 and PowerShell 7.x" lists it.
$laterNodes = 'TernaryExpressionAst', 'PipelineChainAst'
$laterTokens = 'QuestionQuestion', 'QuestionQuestionEquals', 'QuestionDot', 'QuestionLBracket', 'Clean'
$laterNames = 'AsHashtable|AsByteStream|Parallel|AdditionalChildPath|DateKind|SkipHttpErrorCheck|LeafBase|Stable|' +
    'IsWindows|IsLinux|PSNativeCommand\w+|ArgumentList\.Add|Latin1|FromHexString|ToHexString|AesGcm|Remove-Service|utf8NoBOM'
foreach ($file in $args) {
    $tokens, $errors = $null
    $tree = [Management.Automation.Language.Parser]::ParseFile($file, [ref] $tokens, [ref] $errors)
    $code = $tokens | Where-Object Kind -ne Comment
    $found = @($errors) + $tree.FindAll({ $args[0].GetType().Name -in $laterNodes -or $args[0].Background }, $true) +
        @($code | Where-Object { $_.Kind -in $laterTokens -or $_.Text -match "\b($laterNames)\b" }) +
        @($code | Where-Object { $_.Kind -eq 'StringExpandable' -and $_.Text -cmatch '(?<!`)(``)*`(e|u\{)' })
    $found | ForEach-Object { "$($_.Extent.File):$($_.Extent.StartLineNumber): $($_.Extent.Text)" }
}
