//! Parses quoted strings and heredocs, with their `${...}` and `%{...}` sequences.
//!
//! Packer parses a template into a sequence of pieces, trims those next to a `~`, strips the common
//! indentation of a `<<-` heredoc, and only then nests the bodies of `if` and `for`. This order
//! determines which whitespace remains, so it is the same here: a heredoc has one text piece per
//! line, and `~` trims no further than the end of its own line.

use super::parser::{HclParser, NESTING_MAX};
use super::{HclExpr, StringPart};
use crate::problem::ErrorReported;

/// A template piece, before `if` and `for` bodies are nested.
enum TextPiece {
    Text(String),
    Value(HclExpr),
    If(HclExpr, usize),
    Else(usize),
    EndIf(usize),
    For(Option<String>, String, HclExpr, usize),
    EndFor(usize),
}

/// The terminator of a sequence of pieces.
#[derive(Clone, Copy, PartialEq)]
enum DirectiveEnd<'a> {
    Quote,
    /// A line that contains only this marker.
    Marker(&'a str),
    File,
}

/// Parses a block label: a quoted string without interpolations.
pub(super) fn parse_label(parser: &mut HclParser<'_>) -> Result<String, ErrorReported> {
    let start = parser.at;
    let parts = parse_quoted_string(parser)?;
    match parts.as_slice() {
        [] => Ok(String::new()),
        [StringPart::Text(text)] => Ok(text.clone()),
        _ => Err(parser.syntax_error(start, "a label must be a literal string, without `${...}`")),
    }
}

/// `"..."`
pub(super) fn parse_quoted_string(
    parser: &mut HclParser<'_>,
) -> Result<Vec<StringPart>, ErrorReported> {
    parser.at += 1;
    let pieces = parser.within(false, |parser| parse_pieces(parser, DirectiveEnd::Quote))?;
    parser.at += 1;
    nest_directives(parser, pieces)
}

/// Parses the whole input as a template.
pub(super) fn parse_template(parser: &mut HclParser<'_>) -> Result<Vec<StringPart>, ErrorReported> {
    let pieces = parse_pieces(parser, DirectiveEnd::File)?;
    nest_directives(parser, pieces)
}

/// `<<MARKER` and `<<-MARKER`
pub(super) fn parse_heredoc(parser: &mut HclParser<'_>) -> Result<Vec<StringPart>, ErrorReported> {
    let start = parser.at;
    parser.at += 2;
    let flush = parser.take("-");
    let Some(marker) = parser.identifier() else {
        return Err(
            parser.syntax_error(start, "`<<` must be followed by a marker, such as `<<EOT`")
        );
    };
    while parser.take(" ") || parser.take("\t") {}
    let line_ends = parser.take("\n") || parser.take("\r\n");
    if !line_ends {
        return Err(parser.syntax_error(start, "nothing can follow the heredoc marker on its line"));
    }
    let mut pieces = parser.within(false, |parser| {
        parse_pieces(parser, DirectiveEnd::Marker(marker))
    })?;
    // Stop after the marker; the newline belongs to the enclosing construct.
    let blanks = parser.rest().len() - parser.rest().trim_start().len();
    parser.at += blanks + marker.len();
    if flush {
        unindent_heredoc(&mut pieces);
    }
    nest_directives(parser, pieces)
}

/// Parses pieces up to the terminator, without consuming it.
fn parse_pieces(
    parser: &mut HclParser<'_>,
    end: DirectiveEnd<'_>,
) -> Result<Vec<TextPiece>, ErrorReported> {
    let start = parser.at;
    let mut pieces = Vec::new();
    let mut text = String::new();
    // A `~}` trims the whitespace that follows it, up to the end of the piece.
    let mut trim = false;
    let mut line_begins = true;
    loop {
        if line_begins
            && let DirectiveEnd::Marker(marker) = end
            && is_heredoc_end(parser.rest(), marker)
        {
            flush_text(&mut pieces, &mut text, &mut trim);
            return Ok(pieces);
        }
        line_begins = false;
        let rest = parser.rest();
        let Some(c) = rest.chars().next() else {
            flush_text(&mut pieces, &mut text, &mut trim);
            let what = match end {
                DirectiveEnd::File => return Ok(pieces),
                DirectiveEnd::Quote => "this string is not closed: `\"` is missing".to_owned(),
                DirectiveEnd::Marker(marker) => {
                    format!(
                        "this heredoc is not closed: expected a line that contains only `{marker}`"
                    )
                }
            };
            parser.at = (start + 1).min(parser.text.len());
            while !parser.text.is_char_boundary(parser.at) {
                parser.at += 1;
            }
            let error_reported = parser.syntax_error(start, what);
            parser.at = parser.text.len();
            return Err(error_reported);
        };
        match c {
            '"' if end == DirectiveEnd::Quote => {
                flush_text(&mut pieces, &mut text, &mut trim);
                return Ok(pieces);
            }
            '\n' if end == DirectiveEnd::Quote => {
                let hint = "use `\\n` or a heredoc (`<<EOT`)";
                let message = "a quoted string cannot span lines";
                return Err(parser.syntax_error_with_hint(start, message, Some(hint)));
            }
            '\\' if end == DirectiveEnd::Quote => parse_escape(parser, &mut text)?,
            '$' | '%' => {
                let mut doubled = [0; 3];
                doubled[0] = c as u8;
                doubled[1] = c as u8;
                doubled[2] = b'{';
                if rest.as_bytes().starts_with(&doubled) {
                    parser.at += 3;
                    text.push(c);
                    text.push('{');
                } else if rest.as_bytes().get(1) == Some(&b'{') {
                    let open = parser.at;
                    parser.at += 2;
                    let left = parser.take("~");
                    let literal = !text.is_empty() || trim;
                    flush_text(&mut pieces, &mut text, &mut trim);
                    if left
                        && literal
                        && let Some(TextPiece::Text(before)) = pieces.last_mut()
                    {
                        before.truncate(before.trim_end().len());
                    }
                    let piece = parser.within(true, |parser| parse_sequence(parser, c, open))?;
                    trim = parser.take("~");
                    parser.skip_whitespace();
                    if !parser.take("}") {
                        let hint = "use `$${` for a literal `${`";
                        let message = "`}` is missing after this value";
                        return Err(parser.syntax_error_with_hint(open, message, Some(hint)));
                    }
                    pieces.push(piece);
                } else {
                    parser.at += 1;
                    text.push(c);
                }
            }
            '\n' => {
                parser.at += 1;
                text.push('\n');
                if matches!(end, DirectiveEnd::Marker(_)) {
                    flush_text(&mut pieces, &mut text, &mut trim);
                    line_begins = true;
                }
            }
            // Treat CRLF as LF.
            '\r' if rest.as_bytes().get(1) == Some(&b'\n') => parser.at += 1,
            c => {
                parser.at += c.len_utf8();
                text.push(c);
            }
        }
    }
}

/// Whether the line that starts here contains only the heredoc's marker.
fn is_heredoc_end(rest: &str, marker: &str) -> bool {
    let line = rest.split('\n').next().unwrap_or(rest);
    line.trim() == marker
}

/// Appends the collected text to `pieces`.
fn flush_text(pieces: &mut Vec<TextPiece>, text: &mut String, trim: &mut bool) {
    let trimmed = std::mem::take(trim);
    if text.is_empty() {
        return;
    }
    let mut text = std::mem::take(text);
    if trimmed {
        text = text.trim_start().to_owned();
    }
    pieces.push(TextPiece::Text(text));
}

/// Parses the contents of a `${...}` or `%{...}` sequence.
fn parse_sequence(
    parser: &mut HclParser<'_>,
    sign: char,
    open: usize,
) -> Result<TextPiece, ErrorReported> {
    parser.skip_whitespace();
    if sign == '$' {
        let value = parser.expression()?;
        parser.skip_whitespace();
        return Ok(TextPiece::Value(value));
    }
    let word = parser.identifier();
    let piece = match word {
        Some("if") => {
            parser.skip_whitespace();
            TextPiece::If(parser.expression()?, open)
        }
        Some("else") => TextPiece::Else(open),
        Some("endif") => TextPiece::EndIf(open),
        Some("for") => {
            let (key, value, items) = parser.for_head()?;
            TextPiece::For(key, value, items, open)
        }
        Some("endfor") => TextPiece::EndFor(open),
        _ => {
            let hint = "use `%%{` for a literal `%{`";
            let message = "`%{` must be followed by if, else, endif, for or endfor";
            return Err(parser.syntax_error_with_hint(open, message, Some(hint)));
        }
    };
    parser.skip_whitespace();
    Ok(piece)
}

fn parse_escape(parser: &mut HclParser<'_>, text: &mut String) -> Result<(), ErrorReported> {
    let start = parser.at;
    let sign = parser.rest().chars().nth(1);
    parser.at += 1 + sign.map_or(0, char::len_utf8);
    let plain = match sign {
        Some('n') => '\n',
        Some('r') => '\r',
        Some('t') => '\t',
        Some('"') => '"',
        Some('\\') => '\\',
        Some(length @ ('u' | 'U')) => {
            let digits = if length == 'u' { 4 } else { 8 };
            let code = parser
                .rest()
                .get(..digits)
                .and_then(|digits| u32::from_str_radix(digits, 16).ok())
                .and_then(char::from_u32);
            let Some(code) = code else {
                return Err(parser.syntax_error(
                    start,
                    format!("`\\{length}` must be followed by {digits} hexadecimal digits"),
                ));
            };
            parser.at += digits;
            code
        }
        _ => {
            let hint = "use `\\\\` for a literal backslash";
            let message = "unknown escape sequence";
            return Err(parser.syntax_error_with_hint(start, message, Some(hint)));
        }
    };
    text.push(plain);
    Ok(())
}

/// Strips the common indentation of a `<<-` heredoc.
fn unindent_heredoc(pieces: &mut [TextPiece]) {
    let mut least = usize::MAX;
    let mut begins = true;
    let mut first_of_line = Vec::new();
    for (place, piece) in pieces.iter().enumerate() {
        let text = match piece {
            TextPiece::Text(text) => Some(text),
            _ => None,
        };
        if std::mem::take(&mut begins) {
            match text {
                // Whitespace-only lines do not count.
                Some(text) if text.trim_start().is_empty() && text.ends_with('\n') => {}
                Some(text) => {
                    let blanks = text.chars().take_while(|c| c.is_whitespace()).count();
                    least = least.min(blanks);
                    first_of_line.push(place);
                }
                None => least = 0,
            }
        }
        begins = text.is_some_and(|text| text.ends_with('\n'));
    }
    for place in first_of_line {
        if let TextPiece::Text(text) = &mut pieces[place] {
            *text = text.chars().skip(least).collect();
        }
    }
}

/// Nests the enclosed pieces under their `if` and `for` directives.
fn nest_directives(
    parser: &mut HclParser<'_>,
    pieces: Vec<TextPiece>,
) -> Result<Vec<StringPart>, ErrorReported> {
    enum OpenDirective {
        If(HclExpr, Option<Vec<StringPart>>, usize),
        For(Option<String>, String, HclExpr, usize),
    }
    let mut stack: Vec<(OpenDirective, Vec<StringPart>)> = Vec::new();
    let mut parts: Vec<StringPart> = Vec::new();
    for piece in pieces {
        if stack.len() > usize::from(NESTING_MAX)
            && let TextPiece::If(_, at) | TextPiece::For(.., at) = &piece
        {
            return Err(parser.syntax_error(*at, "`if` and `for` are nested too deeply"));
        }
        match piece {
            TextPiece::Text(text) => match parts.last_mut() {
                Some(StringPart::Text(before)) => before.push_str(&text),
                _ => parts.push(StringPart::Text(text)),
            },
            TextPiece::Value(value) => parts.push(StringPart::Value(value)),
            TextPiece::If(condition, at) => {
                stack.push((
                    OpenDirective::If(condition, None, at),
                    std::mem::take(&mut parts),
                ));
            }
            TextPiece::For(key, value, items, at) => {
                let open = OpenDirective::For(key, value, items, at);
                stack.push((open, std::mem::take(&mut parts)));
            }
            TextPiece::Else(at) => match stack.last_mut() {
                Some((OpenDirective::If(_, then @ None, _), _)) => {
                    *then = Some(std::mem::take(&mut parts))
                }
                _ => return Err(parser.syntax_error(at, "this `else` has no matching `if`")),
            },
            TextPiece::EndIf(at) => match stack.pop() {
                Some((OpenDirective::If(condition, then, _), before)) => {
                    let last = std::mem::replace(&mut parts, before);
                    let (then, otherwise) = match then {
                        Some(then) => (then, last),
                        None => (last, Vec::new()),
                    };
                    parts.push(StringPart::If(condition, then, otherwise));
                }
                _ => return Err(parser.syntax_error(at, "this `endif` has no matching `if`")),
            },
            TextPiece::EndFor(at) => match stack.pop() {
                Some((OpenDirective::For(key, value, items, _), before)) => {
                    let each = std::mem::replace(&mut parts, before);
                    parts.push(StringPart::For(key, value, items, each));
                }
                _ => return Err(parser.syntax_error(at, "this `endfor` has no matching `for`")),
            },
        }
    }
    match stack.pop() {
        None => Ok(parts),
        Some((OpenDirective::If(_, _, at), _)) => {
            Err(parser.syntax_error(at, "this `if` has no matching `endif`"))
        }
        Some((OpenDirective::For(.., at), _)) => {
            Err(parser.syntax_error(at, "this `for` has no matching `endfor`"))
        }
    }
}
