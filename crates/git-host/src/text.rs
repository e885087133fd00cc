//! Fits text from commits and logs into a host's fields, so that it stays text.

use std::fmt::Write as _;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The characters that are escaped in a path segment or query value.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
/// Marks the place at which text was cut.
const ELLIPSIS: &str = "...";
/// The longest run of backticks that a code block keeps.
const BACKTICKS_MAX: usize = 2;

/// Percent-encodes a path segment or query value.
pub(crate) fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

pub(crate) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Whether `text` is a full SHA-1 or SHA-256 commit id.
pub(crate) fn is_commit_id(text: &str) -> bool {
    let is_hex = text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_hex && matches!(text.len(), 40 | 64)
}

/// Control characters, and those that reorder the text around them.
fn is_invisible(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// One line of at most `max` characters. GitHub rejects characters beyond U+FFFF in such fields,
/// and other hosts count them twice.
pub(crate) fn truncate_to_line(text: &str, max: usize) -> String {
    let visible = text.chars().map(|c| match c {
        c if is_invisible(c) => ' ',
        c if c.len_utf16() > 1 => char::REPLACEMENT_CHARACTER,
        c => c,
    });
    let text: String = visible.collect();
    let text = text.trim();
    if text.chars().count() <= max {
        return text.to_owned();
    }
    let prefix = text.chars().take(max.saturating_sub(ELLIPSIS.len()));
    prefix.chain(ELLIPSIS.chars()).collect()
}

/// The first lines of `text`, in at most `max` bytes.
pub(crate) fn first_lines(text: &str, max: usize) -> String {
    let text = text.replace(|c: char| is_invisible(c) && c != '\n' && c != '\t', "");
    if text.len() <= max {
        return text;
    }
    let end = text.floor_char_boundary(max.saturating_sub(ELLIPSIS.len()));
    format!("{}{ELLIPSIS}", &text[..end])
}

/// A Markdown code block of at most `max` bytes, with the end of `text`. Escaping alone would
/// leave mentions and links active.
pub(crate) fn code_block(text: &str, max: usize) -> String {
    let (open, close) = ("```text\n", "\n```");
    let (mut safe, mut backticks) = (String::new(), 0);
    for c in first_lines(text, usize::MAX).trim_end().chars() {
        backticks = if c == '`' { backticks + 1 } else { 0 };
        // A longer run could close the block.
        safe.push(if backticks > BACKTICKS_MAX { '\'' } else { c });
    }
    let room = max.saturating_sub(open.len() + close.len());
    let start = safe.ceil_char_boundary(safe.len().saturating_sub(room));
    format!("{open}{}{close}", &safe[start..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_no_control_characters_and_fits_its_limit() {
        assert_eq!(
            truncate_to_line("a\r\nb\u{202e}c\u{1f680}\n", 20),
            "a  b c\u{fffd}"
        );
        assert_eq!(truncate_to_line("äöüäöü", 6), "äöüäöü");
        assert_eq!(truncate_to_line("äöüäöüä", 6), "äöü...");
    }

    #[test]
    fn text_cannot_close_its_code_block() {
        let block = code_block("one\n````\n@ann [x](y)\n", 100);
        assert_eq!(block, "```text\none\n``''\n@ann [x](y)\n```");
        assert_eq!(code_block("äää end", 17), "```text\n end\n```");
    }
}
