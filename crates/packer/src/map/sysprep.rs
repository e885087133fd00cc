//! Detects Sysprep in PowerShell scripts. The farm runs it after the last step, because a reboot
//! after Sysprep would set the VM up as a new machine.

/// Commands that only read, print or wait.
const QUIET: [&str; 13] = [
    "echo",
    "format-list",
    "format-table",
    "new-timespan",
    "out-host",
    "out-null",
    "select",
    "select-object",
    "sleep",
    "start-sleep",
    "test-path",
    "where",
    "where-object",
];
/// Keywords that precede a condition, a block or a value.
const KEYWORDS: [&str; 17] = [
    "break", "catch", "continue", "do", "else", "elseif", "exit", "finally", "for", "foreach",
    "if", "in", "return", "throw", "try", "until", "while",
];
/// Methods that change nothing.
const METHODS: [&str; 6] = [
    "addhours",
    "addminutes",
    "addseconds",
    "contains",
    "tostring",
    "trim",
];

/// A script's lines without Sysprep and the waits for it, or `None` if it does not run Sysprep. The
/// error is a line whose effect the farm would not reproduce.
pub fn strip_sysprep<'a>(lines: &[&'a str]) -> Result<Option<Vec<&'a str>>, &'a str> {
    let Some(at) = lines.iter().position(|line| runs_sysprep(line)) else {
        return Ok(None);
    };
    let (before, after) = (&lines[..at], &lines[at + 1..]);
    if let Some(other) = after.iter().find(|line| !is_read_only(line)) {
        return Err(other.trim());
    }
    if lines[at].to_lowercase().contains("/unattend") {
        return Err(lines[at].trim());
    }
    if before.iter().all(|line| is_read_only(line)) {
        return Ok(Some(Vec::new()));
    }
    let count = |sign| {
        before
            .iter()
            .map(|line| line.matches(sign).count())
            .sum::<usize>()
    };
    Ok(Some(match count('{') == count('}') {
        true => before.to_vec(),
        // The call is inside a block, whose end must be kept.
        false => [before, &["exit 0"], after].concat(),
    }))
}

fn runs_sysprep(line: &str) -> bool {
    let line = line.trim().to_lowercase();
    let is_run = line.contains("sysprep.exe") && line.contains("/generalize");
    is_run && !line.starts_with('#') && !line.starts_with("write-")
}

/// Whether a line has no side effects on the VM. In doubt, it is assumed to have some.
fn is_read_only(line: &str) -> bool {
    let line = line.trim().to_lowercase();
    line.starts_with('#') || line.split([';', '{', '}', '|']).all(is_read_only_part)
}

fn is_read_only_part(part: &str) -> bool {
    let part = part.trim_matches([' ', '\t', ',', '@', '(', ')', '!']);
    if part.starts_with(['&', '.'])
        || calls_mutating_method(part)
        || part.split(is_separator).any(is_mutating_command)
    {
        return false;
    }
    let length = part.find(is_separator).unwrap_or(part.len());
    let (word, rest) = part.split_at(length);
    let is_command = word.starts_with(|c: char| c.is_ascii_alphabetic());
    if KEYWORDS.contains(&word) {
        return is_read_only_part(rest);
    }
    match rest.trim_start().strip_prefix('=') {
        // A property of an object that is printed.
        Some(value) if is_command => is_read_only_part(value),
        _ if is_command => is_harmless(word),
        // An assignment or an expression.
        _ => part
            .split_once('=')
            .is_none_or(|(_, value)| is_read_only_part(value)),
    }
}

fn is_separator(c: char) -> bool {
    !(c.is_ascii_alphanumeric() || c == '-' || c == '_')
}

fn is_harmless(command: &str) -> bool {
    command.starts_with("get-") || command.starts_with("write-") || QUIET.contains(&command)
}

/// Whether a word is a PowerShell command that may have side effects, such as `remove-item`.
fn is_mutating_command(word: &str) -> bool {
    let is_command = word.split_once('-').is_some_and(|(verb, noun)| {
        !verb.is_empty() && noun.starts_with(|c: char| c.is_ascii_alphabetic())
    });
    is_command && !is_harmless(word)
}

/// Whether the part calls a method that may have side effects.
fn calls_mutating_method(part: &str) -> bool {
    part.match_indices('(').any(|(at, _)| {
        let before = &part[..at];
        let name = before.rsplit(is_separator).next().unwrap_or_default();
        let is_method = before[..before.len() - name.len()].ends_with(['.', ':']);
        is_method && !name.is_empty() && !METHODS.contains(&name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "& $env:SystemRoot\\System32\\Sysprep\\Sysprep.exe /oobe /generalize /quit";

    #[test]
    fn sysprep_is_removed_together_with_its_wait_loops() {
        let wait = "while ($true) { $s = (Get-ItemProperty $key).ImageState; Start-Sleep 5 }";
        let agent = "while ((Get-Service RdAgent).Status -ne 'Running') { Start-Sleep 5 }";
        assert_eq!(strip_sysprep(&["Get-Date"]), Ok(None));
        assert_eq!(strip_sysprep(&[agent, RUN, wait]), Ok(Some(vec![])));
        let kept = Ok(Some(vec!["choco install git"]));
        assert_eq!(
            strip_sysprep(&["choco install git", RUN, "break", "}"]),
            kept
        );
        let started = "$p = Start-Process $dir/Sysprep.exe -ArgumentList '/generalize' -Wait";
        let ends = [
            "if ($p.ExitCode -ne 0) { throw ('Sysprep: ' + $p.ExitCode) }",
            "$deadline = (Get-Date).AddMinutes(15)",
            "Get-WmiObject Win32_LogicalDisk | Select-Object DeviceID, @{L='GB';E={$_.Size /1GB}}",
        ];
        assert_eq!(
            strip_sysprep(&[&[started], &ends[..]].concat()),
            Ok(Some(vec![]))
        );
    }

    #[test]
    fn sysprep_inside_a_block_is_replaced_by_an_exit() {
        let lines = [
            "choco install git",
            "if ($azure) {",
            RUN,
            "}",
            "Write-Host done",
        ];
        let kept = [
            "choco install git",
            "if ($azure) {",
            "exit 0",
            "}",
            "Write-Host done",
        ];
        assert_eq!(strip_sysprep(&lines), Ok(Some(kept.to_vec())));
    }

    #[test]
    fn commands_with_side_effects_after_sysprep_are_reported() {
        for other in [
            "del x",
            "& other.exe",
            "Remove-Item x",
            "$x = (Remove-Item x)",
            "$config.Save('x')",
            "[IO.File]::Delete('x')",
            "if ($true) { shutdown /s }",
        ] {
            assert_eq!(strip_sysprep(&[RUN, other]), Err(other));
        }
        let own = "sysprep.exe /generalize /unattend:C:/own.xml";
        assert_eq!(strip_sysprep(&[own]), Err(own));
    }
}
