//! The command lines that Windows' service manager can start. It passes them to no shell.

use super::path::has_drive;

const SCRIPT_EXTENSIONS: [&str; 8] = ["ps1", "bat", "cmd", "vbs", "js", "py", "sh", "jar"];
/// The service manager ends these, because they never report to it.
const SHELLS: [&str; 5] = ["cmd", "powershell", "pwsh", "cscript", "wscript"];
/// Quotes of shells and word processors, which Windows takes as part of a word.
const OTHER_QUOTES: [char; 4] = ['\'', '“', '„', '‘'];
const QUOTE_THE_PATH: &str = r#"use both kinds of quotes, as in '"C:\Program Files\a.exe" --fast'"#;

/// What is wrong, and the fix.
type CommandFault = (&'static str, &'static str);

/// A word of a command line, as Windows' programs split it.
#[derive(Default)]
struct CommandWord {
    /// The word as written, with its quotes.
    text: String,
    /// Its characters outside quotes.
    unquoted: String,
    /// Whether it ends inside quotes.
    is_open: bool,
}

/// Why a command line cannot run as a service, and the fix.
pub fn service_command_fault(line: &str) -> Option<CommandFault> {
    let line = without_expressions(line.trim());
    if line.contains(char::is_control) {
        return Some((
            "a service's command must be one line without tabs",
            r"write one line, in single quotes: YAML reads \t and \n in double ones as a tab and a line break",
        ));
    }
    let words = split_words(&line);
    let (program, arguments) = words.split_first()?;
    let is_assignment = program.text.contains('=') && !program.text.contains(['\\', '/']);
    if is_assignment || ["&", r#""""#].contains(&program.text.as_str()) {
        return Some((
            "a service's command must start with its program",
            "remove what is before it; variables belong in the fleet's `settings.env`",
        ));
    }
    if words.iter().any(has_shell_operator) {
        return Some((
            "no shell reads a service's command, so its program would get `&&`, `|` or `>` as an argument",
            "give each program a service, and let it write its own log; put an argument that is meant in double quotes",
        ));
    }
    if words.iter().any(|word| word.is_open) && !program.text.starts_with(['\\', '`']) {
        return Some((
            "a double quote in a service's command is not closed",
            r#"close it; before a closing quote, write `\` twice, as in "C:\a b\\""#,
        ));
    }
    program_fault(program, arguments).or_else(|| arguments.iter().find_map(argument_fault))
}

fn program_fault(program: &CommandWord, arguments: &[CommandWord]) -> Option<CommandFault> {
    let text = program.text.to_ascii_lowercase();
    let quoted = text
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    let path = quoted.unwrap_or(&text);
    let name = path.rsplit(['\\', '/']).next().unwrap_or_default();
    let (stem, extension) = name.rsplit_once('.').unwrap_or((name, ""));
    let is_misquoted = path.contains('"') || path.starts_with(OTHER_QUOTES);
    Some(if is_misquoted || path.contains(".exe ") {
        (
            "a program's path takes one pair of straight double quotes, around it alone",
            QUOTE_THE_PATH,
        )
    } else if path.starts_with(['%', '$']) {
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
        (
            "a library is not a program",
            r"write `dotnet` before its full path, as in 'dotnet C:\app\Worker.dll'",
        )
    } else if quoted.is_none() && extension != "exe" && continues_path(path, arguments) {
        ("a program's path ends at its first space", QUOTE_THE_PATH)
    } else if stem == "dotnet" && has_relative_library(arguments) {
        (
            "Windows starts a service in System32, where `dotnet` does not find this library",
            r#"write its full path, as in 'dotnet "C:\My App\Worker.dll"'"#,
        )
    } else {
        return None;
    })
}

fn argument_fault(word: &CommandWord) -> Option<CommandFault> {
    let unquoted = &word.unquoted;
    let why = "no shell expands a variable in a service's command";
    if word.text.to_ascii_lowercase().contains("$env:") {
        let fix = "write out the value, or let the program read the variable";
        return Some((why, fix));
    }
    let has_variable = unquoted.starts_with('$')
        || ["=$", "${", "$("]
            .iter()
            .any(|start| unquoted.contains(start));
    if has_variable {
        return Some((
            why,
            "write out the value, or let the program read the variable; put a `$` that is meant in double quotes",
        ));
    }
    word.text.starts_with(OTHER_QUOTES).then_some((
        "only straight double quotes keep an argument together on Windows",
        r#"use them, as in 'a.exe --config "C:\a b\c.json"'"#,
    ))
}

/// Puts a word that could start a full path in place of each `${{ }}`, whose value is not known yet.
fn without_expressions(line: &str) -> String {
    let mut parts = line.split("${{");
    let start = parts.next().unwrap_or_default().to_owned();
    parts.fold(start, |line, part| {
        let rest = part.split_once("}}").map_or(part, |(_, rest)| rest);
        format!("{line}x:{rest}")
    })
}

/// Spaces between double quotes separate nothing, and `\"` is no quote.
fn split_words(line: &str) -> Vec<CommandWord> {
    let (mut words, mut word) = (Vec::new(), CommandWord::default());
    let mut is_escaped = false;
    for character in line.chars() {
        match character {
            ' ' if !word.is_open => words.push(std::mem::take(&mut word)),
            '"' if !is_escaped => {
                word.is_open = !word.is_open;
                word.text.push(character);
            }
            _ => {
                word.text.push(character);
                word.unquoted.extend((!word.is_open).then_some(character));
            }
        }
        is_escaped = character == '\\' && !is_escaped;
    }
    words.push(word);
    words.retain(|word| !word.text.is_empty());
    words
}

/// Whether an unquoted path seems to go on after a space.
fn continues_path(start: &str, arguments: &[CommandWord]) -> bool {
    let is_part = |text: &String| !text.starts_with(['-', '/', '"', '.']) && !has_drive(text);
    let texts = arguments.iter().map(|word| word.text.to_ascii_lowercase());
    texts.take_while(is_part).any(|part| {
        let (is_program, has_folder) = (part.ends_with(".exe"), part.contains('\\'));
        match has_drive(start) {
            true => is_program || has_folder,
            false => is_program && has_folder,
        }
    })
}

fn has_relative_library(arguments: &[CommandWord]) -> bool {
    let mut paths = arguments.iter().map(|word| word.text.trim_matches('"'));
    let library = paths.find(|path| path.to_ascii_lowercase().ends_with(".dll"));
    library.is_some_and(|path| !path.contains(':') && !path.starts_with(['%', '\\', '/']))
}

fn has_shell_operator(word: &CommandWord) -> bool {
    let unquoted = &word.unquoted;
    // A connection string may end with `;`.
    let ends_command = word.text.ends_with(';') && !word.text.contains('=');
    ends_command
        || word.text == "`"
        || word.text.trim_start_matches(['1', '2']).starts_with('&')
        || unquoted.contains(['|', '<', '>'])
        || unquoted.contains("&&")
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

    #[test]
    fn a_line_that_needs_a_shell_or_a_working_directory_is_refused() {
        for (line, expected) in [
            ("a.exe\nb.exe", "one line"),
            (r"C:\Program Files\a\run.bat", "first space"),
            (r"C:\app\v1.2 beta\w.exe", "first space"),
            (r"C:\Program Files\a\w --x", "first space"),
            (r"My App\w.exe", "first space"),
            (r#"\"C:\a\w.exe\" web"#, "one pair"),
            (r#"""C:\a\w.exe" web -c "C:\a\b"""#, "one pair"),
            (r#"`"C:\a b\w.exe`" -c"#, "one pair"),
            (r#""C:\a b\w.exe --x""#, "one pair"),
            (r"'C:\a b\w.exe' --x", "one pair"),
            (r"“C:\a b\w.exe” --x", "one pair"),
            (r#"& "C:\a b\w.exe""#, "start with its program"),
            ("PORT=80 w.exe", "start with its program"),
            (r#""C:\a b\w.exe -x"#, "not closed"),
            (r#"w.exe -c "C:\a b\" -d"#, "not closed"),
            (r"w.exe -c 'C:\a b\c'", "only straight double"),
            (r"w.exe -c “C:\a b\c”", "only straight double"),
            (r"${env:JAVA_HOME}\java.exe", "start with a variable"),
            (r#"w.exe -d "$env:PROGRAMDATA\w""#, "expands"),
            ("w.exe -p $PORT", "expands"),
            ("w.exe --port=${PORT}", "expands"),
            ("w.exe --name=$(hostname)", "expands"),
            ("a.exe run; b.exe", "no shell"),
            ("a.exe ` -x", "no shell"),
            (r#""" --fast"#, "start with its program"),
            ("app.py", "a script"),
            ("cscript run.vbs", "a script"),
            ("dotnet Worker.dll", "System32"),
            (r"dotnet C:\My App\Worker.dll", "System32"),
        ] {
            let fault = service_command_fault(line).map(|(why, _)| why);
            assert!(
                fault.is_some_and(|why| why.contains(expected)),
                "{line}: {fault:?}"
            );
        }
    }

    #[test]
    fn a_hint_offers_double_quotes_only_where_they_are_accepted() {
        for argument in ["$PORT", "$env:PORT"] {
            let (_, hint) = service_command_fault(&format!("w.exe {argument}")).unwrap();
            let quoted = service_command_fault(&format!(r#"w.exe "{argument}""#));
            assert_eq!(hint.contains("double quotes"), quoted.is_none(), "{hint}");
        }
    }

    #[test]
    fn a_line_that_windows_can_start_is_accepted() {
        for line in [
            "",
            r#""C:\Program Files (x86)\O'Neil\w.exe" --x"#,
            r#"dotnet "C:\My App\Worker.dll" --plugin a.dll"#,
            r"C:\tools\consul agent -config-dir C:\conf",
            r"consul.exe agent conf\a.hcl",
            r#"w.exe -c "C:\a b\\" --json "{\"a\": \"b > c\"}""#,
            r#"w.exe -sMSSQL$EXPRESS --format "${HOST}" "'a'""#,
            "w.exe --db Server=a;Database=b; -x",
            r"w.exe --data %ProgramData%\w",
            "${{ inputs.program }} --port=${{ inputs.port }}",
        ] {
            assert_eq!(service_command_fault(line), None, "{line}");
        }
    }
}
