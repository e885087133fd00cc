//! Chooses the line that says why a program failed: for services, hooks, jobs, health commands and
//! boot tests.

use crate::severity::{has_server_error_status, is_error, stated_level};

/// The journal's priority of a line whose writer gave none.
const DEFAULT_PRIORITY: u8 = 6;
/// How launchers, supervisors and web frameworks report that the real program has failed.
const ECHOES: [&str; 23] = [
    "Exception on /",
    "Internal Server Error: /",
    "Exception in ASGI application",
    "] Error handling request",
    "npm error",
    "npm ERR!",
    "ELIFECYCLE",
    "error Command failed",
    "info Visit https://yarnpkg",
    "Node.js v",
    "make: ***",
    "] Worker (pid:",
    "] Shutting down: Master",
    "Worker failed to boot",
    "App failed to load",
    "Application startup failed",
    "note: run with `RUST_BACKTRACE",
    "(See full trace",
    "Tasks: TOP",
    "bundler: failed to load command",
    "exit status ",
    ": Main process exited",
    ": Failed with result",
];
/// How shells and small tools end a diagnostic, which has no level.
const DIAGNOSTICS: [&str; 8] = [
    ": not found",
    ": command not found",
    ": No such file or directory",
    ": Permission denied",
    ": unbound variable",
    ": parameter not set",
    ": parameter null or not set",
    ": Exec format error",
];
/// Lower-case words of trouble. They count only if no line is marked as an error.
const COMPLAINTS: [&str; 9] = [
    "failed",
    "cannot ",
    "can't ",
    "could not ",
    "unable to ",
    "refused",
    "denied",
    "missing",
    "syntax error",
];

/// The line that most likely says why the program with this output failed.
pub fn error_line(output: &str) -> Option<String> {
    journal_error_line([(DEFAULT_PRIORITY, output)])
}

/// [`error_line`] for messages with their priorities. It is the last exception or error, or else the
/// last complaint, or else the last line. Stack frames and the echoes of launchers are passed over.
pub fn journal_error_line<'a>(messages: impl IntoIterator<Item = (u8, &'a str)>) -> Option<String> {
    let (priorities, lines): (Vec<u8>, Vec<String>) = messages
        .into_iter()
        .flat_map(|(priority, text)| {
            text.split(['\n', '\r'])
                .map(move |line| (priority, strip_terminal_codes(line)))
        })
        .filter(|(_, line)| !line.trim().is_empty())
        .unzip();
    let own = (0..lines.len()).rev().filter(|at| !is_echo(&lines[*at]));
    let last = |is_candidate: &dyn Fn(usize) -> bool| own.clone().find(|at| is_candidate(*at));
    let at = last(&|at| is_announced(&lines[..at], &lines[at]))
        .max(last(&|at| is_marked(priorities[at], &lines[at])))
        .or_else(|| last(&|at| is_complaint(&lines[at])))
        // A launcher that started nothing has its own reason, such as an unknown script.
        .or_else(|| {
            lines
                .iter()
                .position(|line| line.contains("Missing script"))
        })
        .or_else(|| last(&|_| true))
        .or_else(|| lines.len().checked_sub(1))?;
    Some(with_continuation(&lines[at], &lines[at + 1..]))
}

/// Removes colors, titles and links.
fn strip_terminal_codes(line: &str) -> String {
    let mut parts = line.trim_end().split('\u{1b}');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = match part.chars().next() {
            Some('[') => part.split_once(|c: char| c.is_ascii_alphabetic()),
            // This ends with a bell, or with the next escape and a backslash.
            Some(']') => part.split_once('\u{7}'),
            _ => part.split_once(|_: char| true),
        };
        text.push_str(rest.map_or("", |(_, rest)| rest));
    }
    text
}

/// Whether a line only repeats that something has failed, as a launcher or an access log does.
pub fn is_echo(line: &str) -> bool {
    let is_echo = |echo: &&str| match echo.strip_suffix(' ') {
        // Go programs also end their own messages with a child's `exit status 1`.
        Some(_) => line.starts_with(echo),
        None => line.contains(echo),
    };
    has_server_error_status(line) || ECHOES.iter().any(is_echo)
}

fn is_indented(line: &str) -> bool {
    line.starts_with([' ', '\t'])
}

/// Part of a stack trace, whose source code and names can look like an error.
fn is_frame(line: &str) -> bool {
    let is_php = line
        .strip_prefix('#')
        .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let is_ruby = line.contains(":in ") && line.ends_with('\'') && !line.contains("': ");
    is_indented(line) || is_php || is_ruby
}

/// Whether the lines before it say that this one is the error, whatever its text is.
fn is_announced(before: &[String], line: &str) -> bool {
    let mut frames = before.iter().rev().take_while(|it| is_indented(it));
    let ends_python_stack = !is_indented(line) && frames.any(|it| it.starts_with("  File \""));
    let previous = before.last().map_or("", |it| it.trim());
    let is_symfony = previous.starts_with("In ") && previous.contains(".php line ");
    let is_laravel =
        previous.contains('\\') && previous.ends_with("Exception") && !previous.contains(' ');
    let is_spring = previous == "Description:";
    ends_python_stack || is_symfony || is_laravel || is_spring
}

fn is_marked(priority: u8, line: &str) -> bool {
    if is_frame(line) {
        return line.trim_start().starts_with("ERROR  ");
    }
    let is_diagnostic = || DIAGNOSTICS.iter().any(|it| line.ends_with(it));
    is_error(priority, line.as_bytes())
        || stated_level(line).is_none() && (is_diagnostic() || has_class_name(line))
}

/// `shop.models.DoesNotExist: ...`, `PG::ConnectionBad: ...` and Ruby's `a.rb:1:in 'f': ... (Name)`.
fn has_class_name(line: &str) -> bool {
    let is_qualified = |name: &str| {
        let last = name.rsplit_once(['.', ':']).map_or("", |(_, last)| last);
        last.starts_with(char::is_uppercase)
            && last.contains(char::is_lowercase)
            && name
                .chars()
                .all(|c| c.is_alphanumeric() || "._:".contains(c))
    };
    line.split_once(": ")
        .is_some_and(|(name, _)| is_qualified(name))
        || line.contains(":in ") && line.contains("': ")
}

fn is_complaint(line: &str) -> bool {
    let text = line.to_lowercase();
    !is_frame(line)
        && stated_level(line).is_none()
        && !text.contains(" 0 failed")
        && COMPLAINTS.iter().any(|it| text.contains(it))
}

/// Adds what belongs to the line: the message after a colon, as in a Rust panic, or the last of an
/// indented list of causes.
fn with_continuation(line: &str, after: &[String]) -> String {
    let mut text = line.trim().to_owned();
    if let [heading, causes @ ..] = after
        && heading == "Caused by:"
        && let Some(root) = causes.iter().take_while(|it| is_indented(it)).last()
    {
        let root = root.trim();
        let numbered = root.split_once(": ");
        let numbered = numbered.filter(|(number, _)| number.parse::<u8>().is_ok());
        return format!("{text}: {}", numbered.map_or(root, |(_, root)| root));
    }
    for next in after.iter().take(2) {
        if text.ends_with(':') {
            text.push(' ');
            text.push_str(next.trim());
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Outputs, separated by `---`. `=> ` marks the line to choose, and `== ` gives a text that is
    /// composed of several.
    const ENDINGS: &str = include_str!("../testdata/endings.txt");

    #[test]
    fn typical_endings_yield_the_applications_own_error() {
        for ending in ENDINGS.split("---\n") {
            let expected = ending.lines().find_map(|line| {
                line.strip_prefix("=> ")
                    .or_else(|| line.strip_prefix("== "))
            });
            let output = ending.lines().filter(|line| !line.starts_with("== "));
            let output = output.map(|line| line.strip_prefix("=> ").unwrap_or(line));
            let chosen = error_line(&Vec::from_iter(output).join("\n"));
            assert_eq!(chosen.as_deref(), expected.map(str::trim), "{ending}");
        }
    }

    #[test]
    fn priorities_count_and_colors_do_not() {
        let messages = [(3, "no licence\n  for this host"), (6, "bye")];
        assert_eq!(journal_error_line(messages).unwrap(), "no licence");
        let colored = "10%\r\u{1b}[1;31mKeyError\u{1b}[0m: 'A'\r\n\u{1b}[2m  x.error: 1\n";
        assert_eq!(error_line(colored).unwrap(), "KeyError: 'A'");
        assert_eq!(error_line("ERROR lost\rall fine").unwrap(), "ERROR lost");
        assert_eq!(error_line(" \n\n"), None);
    }
}
