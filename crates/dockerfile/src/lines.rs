//! Splits a Dockerfile into instructions: directives, comments, continued lines and heredocs.

use oast_model::document::reader::shorten_for_message;

use crate::error::{DockerfileError, InstructionError, InstructionResult, instruction_error};
use crate::words::{first_word, json_list, quoted_words, unquote_word};

/// The repositories of the frontends whose language this crate reads.
const FRONTENDS: [&str; 2] = ["docker/dockerfile", "docker/dockerfile-upstream"];

/// One instruction, with its continued lines joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogicalLine {
    /// Its first line, starting at 1.
    pub line: u32,
    pub text: String,
    /// The content of each heredoc that the text opens.
    pub heredocs: Vec<String>,
}

/// A word such as `<<EOF`, which opens a heredoc.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HeredocMarker {
    /// The line that ends the content.
    pub name: String,
    /// Whether it is written `<<-`.
    pub strips_tabs: bool,
    /// Whether the name is quoted, which turns variables off.
    pub is_quoted: bool,
}

impl HeredocMarker {
    /// Reads one of [`heredoc_words`].
    pub(crate) fn parse(word: &str) -> Option<HeredocMarker> {
        let redirection = word.trim_start_matches(|next: char| next.is_ascii_digit());
        let rest = redirection.strip_prefix("<<")?;
        let marker_text = rest.strip_prefix('-').unwrap_or(rest).trim_start();
        let name = unquote_word(marker_text, '\\');
        (!name.is_empty() && !name.contains('<')).then(|| HeredocMarker {
            name,
            strips_tabs: rest.starts_with('-'),
            is_quoted: marker_text.contains(['"', '\'']),
        })
    }

    /// The content without the tabs that `<<-` removes.
    pub(crate) fn stripped(&self, content: &str) -> String {
        let lines = content.split_inclusive('\n');
        lines.map(|line| self.strip(line)).collect()
    }

    fn strip<'a>(&self, line: &'a str) -> &'a str {
        match self.strips_tabs {
            true => line.trim_start_matches('\t'),
            false => line,
        }
    }
}

/// The words of a text, with `<< EOF` as one.
pub(crate) fn heredoc_words(text: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    for word in quoted_words(text, '\\') {
        match words.last_mut() {
            Some(last) if last.trim_start_matches(|c: char| c.is_ascii_digit()) == "<<" => {
                last.push(' ');
                last.push_str(word);
            }
            _ => words.push(word.to_owned()),
        }
    }
    words
}

/// The heredocs that an instruction opens.
pub(crate) fn heredoc_markers(text: &str) -> Vec<HeredocMarker> {
    let (mut keyword, mut rest) = first_word(text);
    if keyword.eq_ignore_ascii_case("ONBUILD") {
        (keyword, rest) = first_word(rest);
    }
    let mut candidate = ["RUN", "COPY", "ADD"].iter();
    let takes_heredocs = candidate.any(|candidate| candidate.eq_ignore_ascii_case(keyword));
    if !takes_heredocs || matches!(json_list(rest), Ok(Some(_))) {
        return Vec::new();
    }
    let words = heredoc_words(rest);
    let markers = words.iter().filter_map(|word| HeredocMarker::parse(word));
    markers.collect()
}

/// Returns the escape character and the instructions of a file.
pub(crate) fn split_instructions(
    file: &str,
    text: &str,
) -> Result<(char, Vec<LogicalLine>), DockerfileError> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let numbered = || (1u32..).zip(text.split_inclusive('\n'));
    if let Some((line, _)) = numbered().find(|(_, text)| text.contains('\0')) {
        let error = InstructionError::new(
            "the line contains a NUL character",
            "save the file as UTF-8",
        );
        return Err(error.at(file, line));
    }
    let mut escape = '\\';
    let mut seen_directives = Vec::new();
    for (line, text) in numbered() {
        let Some((name, value)) = parse_directive(text) else {
            break;
        };
        apply_directive(name, value, &mut seen_directives, &mut escape)
            .map_err(|e| e.at(file, line))?;
    }
    let (mut lines, mut instructions) = (numbered(), Vec::new());
    while let Some((line, first)) = lines.find(|(_, text)| has_content(text)) {
        let mut text = String::new();
        let mut current = Some(first.trim_start());
        while let Some(part) = current {
            let (part, continues) = without_continuation(part, escape);
            text.push_str(part);
            let next = continues.then(|| lines.find(|(_, text)| has_content(text)));
            current = next.flatten().map(|(_, text)| text);
        }
        let mut heredocs = Vec::new();
        for marker in heredoc_markers(&text) {
            let content = read_heredoc(&marker, &mut lines);
            heredocs.push(content.map_err(|error| error.at(file, line))?);
        }
        instructions.push(LogicalLine {
            line,
            text: text.trim().to_owned(),
            heredocs,
        });
    }
    Ok((escape, instructions))
}

/// Whether a line is neither empty nor a comment.
fn has_content(line: &str) -> bool {
    let line = line.trim_start();
    !line.is_empty() && !line.starts_with('#')
}

/// A line without its end, and whether the next line continues it.
fn without_continuation(line: &str, escape: char) -> (&str, bool) {
    let line = line.trim_end_matches(['\r', '\n']);
    match line.trim_end_matches([' ', '\t']).strip_suffix(escape) {
        Some(before) if !before.ends_with(escape) => (before, true),
        _ => (line, false),
    }
}

fn read_heredoc<'a>(
    marker: &HeredocMarker,
    lines: &mut impl Iterator<Item = (u32, &'a str)>,
) -> InstructionResult<String> {
    let mut content = String::new();
    for (_, line) in lines {
        if marker.strip(line).trim_end_matches(['\r', '\n']) == marker.name {
            return Ok(content);
        }
        content.push_str(line);
    }
    let name = shorten_for_message(&marker.name);
    instruction_error(
        format!("the heredoc `{name}` is not terminated"),
        format!("add a line that contains only `{name}`"),
    )
}

/// The name and value of a line such as `# escape=\`. Any other name makes it a comment.
fn parse_directive(line: &str) -> Option<(&'static str, &str)> {
    let (name, value) = line.trim().strip_prefix('#')?.split_once('=')?;
    let mut candidate = ["syntax", "escape", "check"].into_iter();
    let name = candidate.find(|candidate| candidate.eq_ignore_ascii_case(name.trim()))?;
    Some((name, value.trim()))
}

fn apply_directive(
    name: &'static str,
    value: &str,
    seen_directives: &mut Vec<&'static str>,
    escape: &mut char,
) -> InstructionResult<()> {
    if seen_directives.contains(&name) {
        return instruction_error(
            format!("the directive `{name}` is specified more than once"),
            "specify it only once",
        );
    }
    seen_directives.push(name);
    match (name, value) {
        ("escape", "\\") => *escape = '\\',
        ("escape", "`") => *escape = '`',
        ("escape", _) => {
            let message = format!(
                "`{}` is not a valid escape character",
                shorten_for_message(value)
            );
            return instruction_error(message, "use a backslash or a backtick");
        }
        ("syntax", _) if !is_standard_frontend(value) => {
            let message = format!(
                "the frontend `{}` is not supported",
                shorten_for_message(value)
            );
            return instruction_error(message, "use the `docker/dockerfile:1` syntax");
        }
        // `check` configures Docker's linter, which does not change an image.
        _ => {}
    }
    Ok(())
}

/// Whether an image is Docker's frontend, in any version and from any mirror.
fn is_standard_frontend(image: &str) -> bool {
    FRONTENDS.iter().any(|frontend| {
        image.rsplit_once(frontend).is_some_and(|(host, version)| {
            (host.is_empty() || host.ends_with('/'))
                && (version.is_empty() || version.starts_with([':', '@']))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(file: &str) -> Vec<String> {
        let (_, lines) = split_instructions("Dockerfile", file).unwrap();
        let describe = |one: &LogicalLine| format!("{} {} {:?}", one.line, one.text, one.heredocs);
        lines.iter().map(describe).collect()
    }

    #[test]
    fn continued_lines_skip_comments_and_empty_lines() {
        let file = "\u{feff}# note \\\r\n  RUN a \\ \r\n# why\r\n\r\n  b # c\r\nRUN d\\\\\nRUN e\\";
        let expected = ["2 RUN a   b # c []", "6 RUN d\\\\ []", "7 RUN e []"];
        assert_eq!(texts(file), expected);
    }

    #[test]
    fn directives_count_only_at_the_top() {
        let file = "# syntax = docker.io/docker/dockerfile:1.7-labs\n#ESCAPE=`\nRUN a`\nb\\\n";
        assert_eq!(texts(file), ["3 RUN ab\\ []"]);
        assert_eq!(texts("# note\n# escape=`\nRUN a\\\nb"), ["3 RUN ab []"]);
    }

    #[test]
    fn heredocs_keep_their_lines() {
        let file = "RUN <<A cat && cat <<-'B' >b\n# one \\\n\nA\n\ttwo\n\tB\nRUN cat << C\nC\n";
        let expected = [
            r##"1 RUN <<A cat && cat <<-'B' >b ["# one \\\n\n", "\ttwo\n"]"##,
            r#"7 RUN cat << C [""]"#,
        ];
        assert_eq!(texts(file), expected);
    }

    #[test]
    fn other_uses_of_angle_brackets_open_no_heredoc() {
        for text in [
            "RUN echo '<<A' \"a <<B\"",
            "RUN cat <<<text",
            "RUN cat <<< text",
            "RUN echo $((1<<2))",
            "RUN [\"echo\", \" <<A\"]",
            "CMD cat <<A",
        ] {
            assert_eq!(heredoc_markers(text), [], "{text}");
        }
    }
}
