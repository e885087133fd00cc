//! `execute_command`: the user and interpreter that run a script.
//!
//! A step with a login passes the command to a shell, as Packer does ([`super::launcher`]). This
//! module finds the user, interpreter and variables in it, for the other steps and for those with
//! secrets.

use std::collections::BTreeMap;

/// The placeholder for the script's path.
pub const PATH: &str = "/oast-path";
/// The placeholder for the variables.
pub const VARIABLES: &str = "OAST_VARS=1";
/// The placeholder for the file with the variables.
pub const FILE: &str = "/oast-variables";
/// Script interpreters that are not shells.
const OTHERS: [&str; 5] = ["pwsh", "python3", "python", "perl", "ruby"];
/// Maximum nesting depth of commands.
const DEPTH_MAX: usize = 4;

/// How a script is run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExecuteCommand {
    /// The interpreter with its options; `None` if the script names its own.
    pub interpreter: Option<String>,
    /// The script's arguments.
    pub arguments: Vec<String>,
    /// The user that runs it, if not root.
    pub user: Option<String>,
    /// Variables that the command sets itself.
    pub env: BTreeMap<String, String>,
}

/// Quotes a text as one shell word.
pub fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// Parses a command, or explains which part is unsupported.
pub fn parse_command(command: &str) -> Result<ExecuteCommand, String> {
    let mut execution = ExecuteCommand::default();
    if parse_nested_command(command, &mut execution, 0)? {
        return Ok(execution);
    }
    Err("it never runs the script (`{{ .Path }}`)".to_owned())
}

/// Parses a nested command and returns whether it runs the script.
fn parse_nested_command(
    command: &str,
    execution: &mut ExecuteCommand,
    depth: usize,
) -> Result<bool, String> {
    if depth > DEPTH_MAX {
        return Err("commands are nested too deeply".to_owned());
    }
    let mut has_script = false;
    for single in split_commands(command)? {
        let mut stages = single.split(|token| *token == ShellToken::Pipe);
        let last = stages.next_back().unwrap_or_default();
        for stage in stages {
            // Skip a password piped to sudo, which needs none here.
            let first = stage
                .iter()
                .find(|token| !matches!(token, ShellToken::Word(word) if word == VARIABLES));
            if !matches!(first, Some(ShellToken::Word(word)) if matches!(word.as_str(), "echo" | "printf" | "yes"))
            {
                return Err("only `echo` is allowed before `|`".to_owned());
            }
        }
        let words: Vec<&str> = last
            .iter()
            .filter_map(|token| match token {
                ShellToken::Word(word) => Some(word.as_str()),
                _ => None,
            })
            .collect();
        match words.as_slice() {
            []
            | ["chmod", ..]
            | ["sudo", "chmod", ..]
            | ["sync"]
            | ["sleep", _]
            | ["." | "source", FILE] => {}
            words if has_script => return Err(format!("`{}` comes after the script", words[0])),
            words => has_script = parse_simple_command(words, execution, depth)?,
        }
    }
    Ok(has_script)
}

fn parse_simple_command(
    words: &[&str],
    execution: &mut ExecuteCommand,
    depth: usize,
) -> Result<bool, String> {
    let mut words = words.iter().copied().peekable();
    while let Some(word) = words.next() {
        match word {
            VARIABLES | "env" | "exec" | "nohup" | "--" => {}
            "sudo" | "doas" => {
                execution.user = None;
                while let Some(option) = words.next_if(|word| word.starts_with('-')) {
                    match option {
                        "-u" | "--user" => match words.next() {
                            Some("root") => {}
                            Some(user) => execution.user = Some(user.to_owned()),
                            None => return Err("`sudo -u` requires a user name".to_owned()),
                        },
                        "-p" | "-g" | "-h" | "-C" => drop(words.next()),
                        _ => {}
                    }
                }
            }
            // Root already has the permissions of every group.
            "su" | "sg" => {
                let mut inner = None;
                if word == "sg" {
                    words.next();
                }
                while let Some(word) = words.next() {
                    match word {
                        "-c" | "--command" | "-lc" => inner = words.next(),
                        "-" | "-l" | "root" | "--login" => {}
                        user if !user.starts_with('-') => execution.user = Some(user.to_owned()),
                        option => return Err(format!("`su {option}` is not supported")),
                    }
                }
                let inner = inner.ok_or("`su` requires `-c`")?;
                return parse_nested_command(inner, execution, depth + 1);
            }
            PATH => {
                execution.arguments = words.map(str::to_owned).collect();
                let redirected = execution
                    .arguments
                    .iter()
                    .find(|word| word.contains(['<', '>', '$']));
                return match redirected {
                    Some(word) => Err(format!("`{word}` after the script is not supported")),
                    None => Ok(true),
                };
            }
            shell if is_shell(shell) => {
                let mut program = shell_program(shell);
                while let Some(option) = words.next_if(|word| word.starts_with(['-', '+'])) {
                    let short = option
                        .strip_prefix('-')
                        .filter(|short| !short.starts_with('-'));
                    if short.is_some_and(|short| short.ends_with('c')) {
                        let inner = words.next().ok_or("`-c` requires a command")?;
                        return parse_nested_command(inner, execution, depth + 1);
                    }
                    // A login shell would get a different environment, but there is no login here.
                    if !matches!(option, "-l" | "--login" | "-i") {
                        program = format!("{program} {option}");
                    }
                    if short.is_some_and(|short| short.ends_with('o')) {
                        program = format!("{program} {}", words.next().unwrap_or_default());
                    }
                }
                execution.interpreter = Some(program);
                if words.peek() != Some(&PATH) {
                    return Err(format!("`{shell}` does not run `{{{{ .Path }}}}`"));
                }
            }
            other if OTHERS.contains(&program_name(other)) => {
                let mut program = shell_program(other);
                while let Some(option) = words.next_if(|word| word.starts_with('-')) {
                    program = format!("{program} {option}");
                }
                execution.interpreter = Some(program);
                if words.peek() != Some(&PATH) {
                    return Err(format!("`{other}` does not run `{{{{ .Path }}}}`"));
                }
            }
            assignment if is_assignment(assignment) => {
                let (name, value) = assignment.split_once('=').unwrap_or((assignment, ""));
                if value.contains(['$', '`']) {
                    return Err(format!("`{assignment}` can be evaluated only by a shell"));
                }
                execution.env.insert(name.to_owned(), value.to_owned());
            }
            other => return Err(format!("`{other}` is not supported")),
        }
    }
    Ok(false)
}

fn program_name(word: &str) -> &str {
    word.rsplit('/').next().unwrap_or(word)
}

fn is_shell(word: &str) -> bool {
    let name = program_name(word);
    matches!(name, "sh" | "bash" | "dash" | "ksh" | "zsh" | "ash")
}

fn shell_program(shell: &str) -> String {
    match shell {
        path if path.starts_with('/') => path.to_owned(),
        "sh" | "bash" | "dash" => format!("/bin/{shell}"),
        other => format!("/usr/bin/env {other}"),
    }
}

fn is_assignment(word: &str) -> bool {
    let name = word.split_once('=').map_or("", |(name, _)| name);
    let first = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    first && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ShellToken {
    Word(String),
    Pipe,
}

/// The words of each command, as a shell would see them.
fn split_commands(text: &str) -> Result<Vec<Vec<ShellToken>>, String> {
    let mut all = vec![Vec::new()];
    let mut word: Option<String> = None;
    let mut signs = text.chars().peekable();
    let end = |word: &mut Option<String>, all: &mut Vec<Vec<ShellToken>>| {
        if let (Some(word), Some(last)) = (word.take(), all.last_mut()) {
            last.push(ShellToken::Word(word));
        }
    };
    while let Some(c) = signs.next() {
        match c {
            ' ' | '\t' => end(&mut word, &mut all),
            ';' | '\n' => {
                end(&mut word, &mut all);
                all.push(Vec::new());
            }
            '&' if signs.next_if_eq(&'&').is_some() => {
                end(&mut word, &mut all);
                all.push(Vec::new());
            }
            '|' if signs.peek() != Some(&'|') => {
                end(&mut word, &mut all);
                if let Some(last) = all.last_mut() {
                    last.push(ShellToken::Pipe);
                }
            }
            '&' | '|' | '(' | ')' => return Err(format!("`{c}` is not supported")),
            '\'' => {
                let word = word.get_or_insert_default();
                loop {
                    match signs.next() {
                        Some('\'') => break,
                        Some(c) => word.push(c),
                        None => return Err("a quote is not closed".to_owned()),
                    }
                }
            }
            '"' => {
                let word = word.get_or_insert_default();
                loop {
                    match signs.next() {
                        Some('"') => break,
                        Some('\\') => word.extend(signs.next()),
                        Some(c) => word.push(c),
                        None => return Err("a quote is not closed".to_owned()),
                    }
                }
            }
            '\\' => word.get_or_insert_default().extend(signs.next()),
            c => word.get_or_insert_default().push(c),
        }
    }
    end(&mut word, &mut all);
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(command: &str) -> Result<ExecuteCommand, String> {
        let text = command
            .replace("{{.Path}}", PATH)
            .replace("{{.Vars}}", VARIABLES)
            .replace("{{.EnvVarFile}}", FILE);
        parse_command(&text)
    }

    #[test]
    fn common_execute_commands_are_parsed() {
        let bash = |options: &str| Some(format!("/bin/bash{options}"));
        for (command, interpreter) in [
            ("chmod +x {{.Path}}; {{.Vars}} {{.Path}}", None),
            (
                "chmod +x {{.Path}}; {{.Vars}} sudo -E sh '{{.Path}}'",
                Some("/bin/sh".to_owned()),
            ),
            ("sudo sh -c '{{.Vars}} {{.Path}}'", None),
            ("echo 'packer' | sudo -S env {{.Vars}} {{.Path}}", None),
            ("echo 'p' | {{.Vars}} sudo -S -E bash '{{.Path}}'", bash("")),
            (
                "{{.Vars}} sudo -E -S bash -eux -o pipefail {{.Path}}",
                bash(" -eux -o pipefail"),
            ),
            (
                "sudo env {{ .Vars }} {{.Path}}"
                    .replace("{{ .Vars }}", "{{.Vars}}")
                    .as_str(),
                None,
            ),
            ("chmod +x {{.Path}}; . {{.EnvVarFile}} && {{.Path}}", None),
            ("su - root -c \"bash {{.Path}}\"", bash("")),
            ("{{.Vars}} echo pw | sudo -S bash {{.Path}}", bash("")),
        ] {
            let found = of(command).map(|execution| execution.interpreter);
            assert_eq!(found, Ok(interpreter), "{command}");
        }
        let program = of("sudo sh -c '{{.Vars}} pwsh -f {{.Path}}'").unwrap();
        assert_eq!(program.interpreter.as_deref(), Some("/usr/bin/env pwsh -f"));
        let other = of("sudo -u app HOME=/srv {{.Path}} --fast").unwrap();
        assert_eq!(other.user.as_deref(), Some("app"));
        assert_eq!(other.env["HOME"], "/srv");
        assert_eq!(other.arguments, ["--fast"]);
    }

    #[test]
    fn unsupported_execute_commands_are_refused() {
        for command in [
            "",
            "true",
            "docker exec c {{.Path}}",
            "{{.Path}} > /var/log/x",
            "{{.Path}} | tee log",
            "{{.Path}}; rm -rf /opt",
            "bash -x",
            "A=$(id) {{.Path}}",
            "sh -c 'sh -c \"sh -c \\\"x\\\"\"'",
        ] {
            assert!(of(command).is_err(), "{command}: {:?}", of(command));
        }
    }
}
