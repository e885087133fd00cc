//! Reads a command line as a shell would, for a container that has none.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

/// Splits one simple command into its words. It may have quotes, `$NAME` and `${NAME}`. Returns
/// `None` for a line that needs more of a shell.
pub(super) fn split_simple_command(
    line: &str,
    variables: &BTreeMap<String, String>,
) -> Option<Vec<String>> {
    let line = line.trim();
    let line = line.strip_prefix("exec ").unwrap_or(line);
    if line.split_whitespace().next()?.contains('=') {
        return None;
    }
    let mut chars = line.chars().peekable();
    let (mut words, mut word) = (Vec::new(), None::<String>);
    let mut is_quoted = false;
    while let Some(next) = chars.next() {
        let mut text = String::new();
        match next {
            '"' => is_quoted = !is_quoted,
            '\\' => match chars.next()? {
                '\n' => continue,
                plain if is_quoted && !"$`\"\\".contains(plain) => text.extend(['\\', plain]),
                escaped => text.push(escaped),
            },
            '$' => {
                let name = variable_name(&mut chars)?;
                let value = variables.get(&name).map_or("", String::as_str);
                if !is_quoted {
                    for c in value.chars() {
                        match c {
                            ' ' | '\t' | '\n' => words.extend(word.take()),
                            c => word.get_or_insert_default().push(c),
                        }
                    }
                    continue;
                }
                text.push_str(value);
            }
            '`' => return None,
            c if is_quoted => text.push(c),
            '\'' => loop {
                match chars.next()? {
                    '\'' => break,
                    c => text.push(c),
                }
            },
            ' ' | '\t' => {
                words.extend(word.take());
                continue;
            }
            '#' | '~' if word.is_none() => return None,
            c if "\n;&|<>()*?[".contains(c) => return None,
            c => text.push(c),
        }
        word.get_or_insert_default().push_str(&text);
    }
    words.extend(word);
    (!is_quoted).then_some(words)
}

/// Reads what follows a `$`.
fn variable_name(chars: &mut Peekable<Chars<'_>>) -> Option<String> {
    let has_braces = chars.next_if_eq(&'{').is_some();
    let is_part = |c: &char| c.is_ascii_alphanumeric() || *c == '_';
    let name: String = std::iter::from_fn(|| chars.next_if(is_part)).collect();
    let is_closed = !has_braces || chars.next() == Some('}');
    (is_closed && name.starts_with(|c: char| !c.is_ascii_digit())).then_some(name)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_simple_command_has_the_words_that_a_shell_finds() {
        let variables = [("PORT", "80"), ("FLAGS", " -a  -b")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let variables = BTreeMap::from(variables);
        for line in [
            "/till  serve --port=$PORT :${PORT}0",
            r#"till '' "" 'a "b" $PORT' "it's $PORT" a\ b "\$ \x \\" a#b"#,
            r#"till x$FLAGS "$FLAGS" $UNSET "$UNSET" '*;' "|""#,
            "till \\\n  migrate",
        ] {
            let mut shell = Command::new("/bin/sh");
            shell.args(["-c", &format!("printf '%s\\n' {line}")]);
            let printed = shell.envs(&variables).output().unwrap().stdout;
            let printed = String::from_utf8(printed).unwrap();
            let words = split_simple_command(&format!("exec {line}"), &variables).unwrap();
            assert_eq!(words, Vec::from_iter(printed.lines()), "{line}");
        }
        for line in [
            "",
            "a; b",
            "a\nb",
            "a > b",
            "a *",
            "a $(b)",
            "a `b`",
            "A=1 a",
            "a 'b",
            "a \"b",
            "a ${B:-c}",
            "a $1",
            "a ~",
        ] {
            assert_eq!(split_simple_command(line, &variables), None, "{line}");
        }
    }
}
