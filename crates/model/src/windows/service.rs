//! The command lines that Windows' service manager can start. It passes them to no shell.

/// Why a command line cannot run as a service, and the fix.
pub fn service_command_fault(line: &str) -> Option<(&'static str, &'static str)> {
    let line = line.trim();
    let words = split_words(line);
    let program = words.first()?.trim_matches('"').to_ascii_lowercase();
    let extension = program.rsplit_once('.').unwrap_or_default().1;
    Some(if line.contains(char::is_control) {
        (
            "a service's command must be one line without tabs",
            r"put it in single quotes: YAML reads \t in double ones as a tab",
        )
    } else if program.starts_with('%') {
        (
            "a service's command cannot start with a variable",
            r#"write out the path, as in '"C:\Program Files\a.exe" --fast'"#,
        )
    } else if ["ps1", "bat", "cmd", "vbs"].contains(&extension) {
        (
            "a script cannot be a Windows service",
            "name a program that implements a service, or make the script one of `app.commands`",
        )
    } else if extension == "dll" {
        ("a library is not a program", "write `dotnet` before it")
    } else if words.iter().any(|word| is_shell_operator(word)) {
        (
            "no shell reads a service's command, so its program would get `&&`, `|` or `>` as an argument",
            "give each program a service of its own; if the argument is meant, put it in double quotes",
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

fn is_shell_operator(word: &str) -> bool {
    let word = word.trim_start_matches(['1', '2']);
    word == ";" || word.starts_with(['&', '|', '<', '>'])
}
