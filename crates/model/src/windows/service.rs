//! The command lines that Windows' service manager can start. It passes them to no shell.

use super::path::has_drive;

const SCRIPT_EXTENSIONS: [&str; 4] = ["ps1", "bat", "cmd", "vbs"];
/// The service manager ends these, because they never report to it.
const SHELLS: [&str; 3] = ["cmd", "powershell", "pwsh"];

/// Why a command line cannot run as a service, and the fix.
pub fn service_command_fault(line: &str) -> Option<(&'static str, &'static str)> {
    let line = line.trim();
    let words = split_words(line);
    let program = words.first()?.trim_matches('"').to_ascii_lowercase();
    let name = program.rsplit(['\\', '/']).next().unwrap_or_default();
    let (stem, extension) = name.rsplit_once('.').unwrap_or((name, ""));
    Some(if line.contains(char::is_control) {
        (
            "a service's command must be one line without tabs",
            r"put it in single quotes: YAML reads \t in double ones as a tab",
        )
    } else if program.starts_with('%') || program.starts_with("$env:") {
        (
            "a service's command cannot start with a variable",
            r#"write out the path, as in '"C:\Program Files\a.exe" --fast'"#,
        )
    } else if SCRIPT_EXTENSIONS.contains(&extension) || SHELLS.contains(&stem) {
        (
            "a script cannot be a Windows service",
            "name a program that implements a service, or make the script one of `app.commands`",
        )
    } else if extension == "dll" {
        ("a library is not a program", "write `dotnet` before it")
    } else if extension.is_empty() && continues_path(&words) {
        (
            "a program's path ends at its first space",
            r#"use both kinds of quotes, as in '"C:\Program Files\a.exe" --fast'"#,
        )
    } else if words.iter().any(|word| has_shell_operator(word)) {
        (
            "no shell reads a service's command, so its program would get `&&`, `|` or `>` as an argument",
            "give each program a service, and let it write its own log; quote an argument that is meant",
        )
    } else {
        return None;
    })
}

/// The words with their quotes. Spaces between double quotes separate nothing.
fn split_words(line: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let words = line.split(|character: char| {
        is_quoted ^= character == '"';
        character == ' ' && !is_quoted
    });
    words.filter(|word| !word.is_empty()).collect()
}

/// Whether an unquoted path seems to go on to a program's name after a space.
fn continues_path(words: &[&str]) -> bool {
    let is_part = |word: &&&str| !word.starts_with(['-', '/', '"']) && !has_drive(word);
    let mut parts = words[1..].iter().take_while(is_part);
    has_drive(words[0]) && parts.any(|word| word.to_ascii_lowercase().ends_with(".exe"))
}

fn has_shell_operator(word: &str) -> bool {
    let mut unquoted = word.split('"').step_by(2);
    word == ";"
        || word.trim_start_matches(['1', '2']).starts_with('&')
        || unquoted.any(|part| part.contains(['|', '<', '>']) || part.contains("&&"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operator_is_found_anywhere_outside_quotes() {
        for line in [
            "a.exe>log",
            "a.exe --x<in",
            "a.exe|b.exe",
            r#""C:\a b.exe">log"#,
        ] {
            let fault = service_command_fault(line).map(|(why, _)| why);
            assert!(
                fault.is_some_and(|why| why.starts_with("no shell")),
                "{line}"
            );
        }
        for line in [r#"a.exe --filter="a|b""#, r#"a.exe "b > c" d&e"#] {
            assert_eq!(service_command_fault(line), None, "{line}");
        }
    }
}
