//! Reduces terminal output to the text that would remain visible.
//!
//! The web UI and the CLI use the same rules, so a log reads the same in both. The page script
//! (`log.js`) has a copy of them.

/// A piece of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinePiece<'t> {
    /// Text without terminal control characters. Tabs count as text.
    Text(&'t str),
    /// A change of colour or weight: the codes between `ESC [` and `m`.
    Look(&'t str),
}

/// Splits a line into its pieces. For an overwritten line, such as a progress bar, only the last
/// state remains. Everything except text and colours is dropped.
pub fn split_pieces(line: &str) -> LinePieces<'_> {
    let line = line.trim_end_matches('\r');
    LinePieces {
        rest: line.rsplit('\r').next().unwrap_or(line),
    }
}

/// The line's text alone.
pub fn plain_text(line: &str) -> String {
    let text = split_pieces(line).filter_map(|piece| match piece {
        LinePiece::Text(text) => Some(text),
        LinePiece::Look(_) => None,
    });
    text.collect()
}

/// A message or a user's words without colours, and with every other control character as an escape, so
/// that nothing hides a word. Line breaks and tabs stay.
pub fn visible_text(text: &str) -> String {
    let mut visible = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(letter) = rest.chars().next() {
        rest = &rest[letter.len_utf8()..];
        // Compilers follow each colour with `ESC [ K`.
        let codes = rest.strip_prefix('[').filter(|_| letter == '\u{1b}');
        let end = codes.map(|codes| codes.trim_start_matches(|code| matches!(code, '0'..=';')));
        match end.and_then(|end| end.strip_prefix(['m', 'K'])) {
            Some(after_colour) => rest = after_colour,
            None if letter == '\r' && rest.starts_with('\n') => {}
            None if letter != '\n' && is_control_char(letter) => {
                visible.extend(letter.escape_default())
            }
            None => visible.push(letter),
        }
    }
    visible
}

/// See [`split_pieces`].
#[derive(Clone, Debug)]
pub struct LinePieces<'t> {
    rest: &'t str,
}

impl<'t> Iterator for LinePieces<'t> {
    type Item = LinePiece<'t>;

    fn next(&mut self) -> Option<LinePiece<'t>> {
        loop {
            let end = self.rest.find(is_control_char).unwrap_or(self.rest.len());
            if end > 0 {
                let (text, rest) = self.rest.split_at(end);
                self.rest = rest;
                return Some(LinePiece::Text(text));
            }
            let (look, rest) = parse_control_sequence(self.rest)?;
            self.rest = rest;
            if let Some(codes) = look {
                return Some(LinePiece::Look(codes));
            }
        }
    }
}

/// Whether `letter` is a control character or a bidirectional override.
fn is_control_char(letter: char) -> bool {
    let turns = matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    turns || (letter.is_control() && letter != '\t')
}

/// Parses the control sequence at the start. Returns its codes if it sets a colour, and the
/// remaining text. An unterminated sequence hides the rest.
fn parse_control_sequence(text: &str) -> Option<(Option<&str>, &str)> {
    let mut letters = text.chars();
    let first = letters.next()?;
    let rest = letters.as_str();
    // Each sequence that starts with ESC also has a single-character form.
    let (kind, inner) = match first {
        '\u{1b}' => match letters.next() {
            Some(kind) => (kind, letters.as_str()),
            None => return Some((None, "")),
        },
        '\u{9b}' => ('[', rest),
        '\u{9d}' => (']', rest),
        '\u{90}' | '\u{98}' | '\u{9e}' | '\u{9f}' => ('P', rest),
        _ => return Some((None, rest)),
    };
    match kind {
        '[' => {
            let end = inner.find(|letter: char| ('@'..='~').contains(&letter));
            let Some(end) = end else {
                return Some((None, ""));
            };
            let (codes, after) = (&inner[..end], &inner[end + 1..]);
            let is_parameter =
                |letter: char| letter.is_ascii_digit() || letter == ';' || letter == ':';
            let look = inner[end..].starts_with('m') && codes.chars().all(is_parameter);
            Some((look.then_some(codes), after))
        }
        // A title, a link or a terminal command: skip to its terminator.
        ']' | 'P' | 'X' | '^' | '_' => {
            let ends = ["\u{7}", "\u{1b}\\", "\u{9c}"].into_iter();
            let ends = ends.filter_map(|mark| Some((inner.find(mark)?, mark.len())));
            let after = ends.min().map_or("", |(at, length)| &inner[at + length..]);
            Some((None, after))
        }
        // A character set selection, which ends with the letter that names the set.
        ' '..='/' => {
            let end = inner.find(|letter: char| ('0'..='~').contains(&letter));
            Some((None, end.map_or("", |end| &inner[end + 1..])))
        }
        '0'..='~' => Some((None, inner)),
        _ => Some((None, rest)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_overwritten_by_a_carriage_return_is_dropped() {
        assert_eq!(plain_text("progress 10%\rprogress 100%\r"), "progress 100%");
        assert_eq!(plain_text("\u{1b}[2K10%\r\u{1b}[2K20%"), "20%");
        assert_eq!(plain_text("\r"), "");
    }

    #[test]
    fn titles_links_and_control_sequences_are_stripped() {
        for (line, text) in [
            ("\u{1b}]0;title\u{7} x", " x"),
            (
                "\u{1b}]8;;https://example.org\u{1b}\\link\u{1b}]8;;\u{1b}\\",
                "link",
            ),
            ("\u{1b}[2J\u{1b}[H y", " y"),
            ("\u{1b}(Bz\u{1b}c", "z"),
            ("\u{9b}31mred\u{9b}m", "red"),
            ("a\u{7}b\u{1b}", "ab"),
            ("a\u{1b}[31", "a"),
            ("one\ttwo\u{202e}", "one\ttwo"),
        ] {
            assert_eq!(plain_text(line), text, "{line:?}");
        }
    }

    #[test]
    fn no_control_character_hides_a_users_words() {
        for (typed, shown) in [
            ("safe\u{1b}] but untested", r"safe\u{1b}] but untested"),
            (
                "not\rsafe\u{8}\u{202e}\u{9b}2J",
                r"not\rsafe\u{8}\u{202e}\u{9b}2J",
            ),
            ("\u{1b}[1;8m\u{1b}[Ké\u{1b}[m\tone\r\ntwo", "é\tone\ntwo"),
        ] {
            assert_eq!(visible_text(typed), shown);
        }
    }

    #[test]
    fn colour_codes_are_split_into_separate_pieces() {
        let found: Vec<LinePiece<'_>> = split_pieces("a\u{1b}[1;31mb\u{1b}[m\u{1b}[?25l").collect();
        let wanted = [
            LinePiece::Text("a"),
            LinePiece::Look("1;31"),
            LinePiece::Text("b"),
            LinePiece::Look(""),
        ];
        assert_eq!(found, wanted);
    }
}
