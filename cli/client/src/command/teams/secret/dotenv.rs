//! Parses `.env` files. Errors quote nothing, because any part of a malformed file may be secret.

use oast_daemon::secret::Secret;
use oast_model::resource::FleetSettings;

/// One assignment.
#[derive(Debug)]
pub(super) struct DotenvVariable {
    pub(super) line: usize,
    pub(super) name: String,
    pub(super) value: Secret<String>,
    /// Whether a shell, and some libraries, would expand a part of the value.
    pub(super) has_reference: bool,
}

/// The assignments in their order. The error begins with the line.
pub(super) fn parse_dotenv(text: &str) -> Result<Vec<DotenvVariable>, String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let (mut rest, mut line, mut variables) = (text.as_str(), 1, Vec::new());
    while !rest.is_empty() {
        let (first, mut next) = split_line(rest);
        if !is_blank(first) {
            let variable;
            (variable, next) =
                parse_assignment(rest, line).map_err(|why| format!("line {line}: {why}"))?;
            variables.push(variable);
        }
        line += rest[..rest.len() - next.len()].matches('\n').count();
        rest = next;
    }
    Ok(variables)
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

fn is_blank(line: &str) -> bool {
    line.trim_start().chars().next().is_none_or(|c| c == '#')
}

/// The assignment at the start of a text, and the lines after it.
fn parse_assignment(text: &str, line: usize) -> Result<(DotenvVariable, &str), String> {
    let parts = text
        .split_once('=')
        .filter(|(name, _)| !name.contains('\n'));
    let (name, after) =
        parts.ok_or("expected NAME=VALUE; put a value of several lines in quotes")?;
    let name = match name.trim().split_once([' ', '\t']) {
        Some(("export", name)) => name.trim(),
        _ => name.trim(),
    };
    let start = after.trim_start_matches([' ', '\t']);
    let quote = start.chars().next().filter(|c| "\"'`".contains(*c));
    let (value, rest) = if let Some(quote) = quote {
        let (value, rest) =
            parse_quoted(&start[1..], quote).ok_or("the closing quote is missing")?;
        let (tail, rest) = split_line(rest);
        if !is_blank(tail) {
            return Err(
                "text follows the closing quote; put the whole value in one pair of quotes"
                    .to_owned(),
            );
        }
        (value, rest)
    } else {
        let (value, rest) = split_line(after);
        let comment = [" #", "\t#"]
            .into_iter()
            .filter_map(|sign| value.find(sign))
            .min();
        (
            value[..comment.unwrap_or(value.len())].trim().to_owned(),
            rest,
        )
    };
    FleetSettings::check_variable(name, &value).map_err(|why| format!("the name {why}"))?;
    let starts_name =
        |part: &str| part.starts_with(|c: char| c.is_ascii_uppercase() || "{(".contains(c));
    let variable = DotenvVariable {
        line,
        name: name.to_owned(),
        has_reference: quote != Some('\'') && value.split('$').skip(1).any(starts_name),
        value: Secret::new(value),
    };
    Ok((variable, rest))
}

/// The value up to the closing quote, and the text after that.
fn parse_quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let (mut value, mut characters) = (String::new(), text.chars());
    loop {
        match characters.next()? {
            c if c == quote => return Some((value, characters.as_str())),
            '\\' if quote == '"' => match characters.next()? {
                'n' => value.push('\n'),
                'r' => value.push('\r'),
                't' => value.push('\t'),
                c @ ('"' | '\\' | '$') => value.push(c),
                c => value.extend(['\\', c]),
            },
            c => value.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_quotes_comments_and_several_lines_are_read() {
        let text = "# a comment\n\nexport A=b=c#d # e\n  B = 'x \\n $Y' # f\nC=\"1\n# 2\\n\\\"\\d\"\nD= # none\nexported=${A}/x";
        for text in [text.to_owned(), text.replace('\n', "\r\n")] {
            let variables = parse_dotenv(&text).unwrap();
            let found = variables.iter().map(|it| {
                (
                    it.line,
                    &*it.name,
                    it.value.expose().as_str(),
                    it.has_reference,
                )
            });
            let expected = [
                (3, "A", "b=c#d", false),
                (4, "B", "x \\n $Y", false),
                (5, "C", "1\n# 2\n\"\\d", false),
                (7, "D", "", false),
                (8, "exported", "${A}/x", true),
            ];
            assert_eq!(found.collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn an_error_names_the_line_and_quotes_nothing() {
        for (text, cause) in [
            ("sesame\nB=1", "expected NAME=VALUE"),
            ("B=\"sesame\\\"", "closing quote is missing"),
            ("B='open'sesame", "text follows"),
            ("sesame/x==", "not a valid variable name"),
            ("OAST_B=sesame", "reserved"),
            ("B=sesame\0", "NUL"),
            (&format!("B={}", "sesame".repeat(11_000)), "more than"),
        ] {
            let error = parse_dotenv(&format!("A=1\n{text}")).unwrap_err();
            assert!(
                error.starts_with("line 2: ") && error.contains(cause),
                "{error}"
            );
            assert!(!error.contains("sesame"), "{error}");
        }
    }
}
