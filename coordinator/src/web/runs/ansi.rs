//! Converts ANSI colours to CSS classes. The page script implements the same rules.

use std::fmt::Write as _;

use maud::Html;
use oast_model::terminal::{self, LinePiece};

/// The style of a span of text.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct TextStyle {
    bold: bool,
    dim: bool,
    italic: bool,
    underlined: bool,
    /// One of the sixteen colours.
    front: Option<u8>,
    back: Option<u8>,
}

/// Renders a line with its colours.
pub(crate) fn render_coloured_line(text: &[u8]) -> Html {
    let text = String::from_utf8_lossy(text);
    let mut out = String::with_capacity(text.len() + 16);
    for_each_span(&text, |look, part| {
        let class = look.class();
        if !class.is_empty() {
            let _ = write!(out, "<span class=\"{class}\">");
        }
        for letter in part.chars() {
            match letter {
                '<' => out.push_str("&lt;"),
                '>' => out.push_str("&gt;"),
                '&' => out.push_str("&amp;"),
                '"' => out.push_str("&quot;"),
                letter => out.push(letter),
            }
        }
        if !class.is_empty() {
            out.push_str("</span>");
        }
    });
    Html::from_already_escaped(out)
}

/// The line without its colours.
pub(super) fn strip_colours(text: &[u8]) -> String {
    terminal::plain_text(&String::from_utf8_lossy(text))
}

/// Splits a line wherever its style changes.
fn for_each_span(text: &str, mut with: impl FnMut(TextStyle, &str)) {
    let mut look = TextStyle::default();
    for piece in terminal::split_pieces(text) {
        match piece {
            LinePiece::Text(text) => with(look, text),
            LinePiece::Look(codes) => look.change(codes),
        }
    }
}

impl TextStyle {
    fn change(&mut self, codes: &str) {
        let mut codes = codes
            .split([';', ':'])
            .map(|code| code.parse().unwrap_or(0));
        while let Some(code) = codes.next() {
            match code {
                0 => *self = TextStyle::default(),
                1 => self.bold = true,
                2 => self.dim = true,
                3 => self.italic = true,
                4 => self.underlined = true,
                22 => (self.bold, self.dim) = (false, false),
                23 => self.italic = false,
                24 => self.underlined = false,
                30..=37 => self.front = Some((code - 30) as u8),
                40..=47 => self.back = Some((code - 40) as u8),
                90..=97 => self.front = Some((code - 82) as u8),
                100..=107 => self.back = Some((code - 92) as u8),
                38 => self.front = nearest_basic_colour(&mut codes),
                48 => self.back = nearest_basic_colour(&mut codes),
                39 => self.front = None,
                49 => self.back = None,
                _ => {}
            }
        }
    }

    fn class(self) -> String {
        let mut class = String::new();
        for (has, name) in [
            (self.bold, "bold "),
            (self.dim, "dim "),
            (self.italic, "italic "),
            (self.underlined, "under "),
        ] {
            if has {
                class.push_str(name);
            }
        }
        for (colour, name) in [(self.front, 'f'), (self.back, 'b')] {
            if let Some(colour) = colour {
                let _ = write!(class, "{name}{colour} ");
            }
        }
        class.truncate(class.trim_end().len());
        class
    }
}

/// Maps a 256-colour or true-colour code to the nearest of the sixteen colours.
fn nearest_basic_colour(codes: &mut impl Iterator<Item = u16>) -> Option<u8> {
    let near = |red: u16, green: u16, blue: u16| {
        let most = red.max(green).max(blue);
        // A component far weaker than the strongest one does not affect the hue.
        let has = |part: u16| u8::from(part > 40 && part * 3 > most * 2);
        let hue = has(red) | has(green) << 1 | has(blue) << 2;
        Some(if most > 190 { hue | 8 } else { hue })
    };
    match codes.next()? {
        2 => near(codes.next()?, codes.next()?, codes.next()?),
        5 => match codes.next()? {
            code @ 0..16 => Some(code as u8),
            code @ 16..232 => {
                let level = |part: u16| [0, 95, 135, 175, 215, 255][usize::from(part % 6)];
                let code = code - 16;
                near(level(code / 36), level(code / 6), level(code))
            }
            code => {
                let grey = (code.min(255) - 232) * 10 + 8;
                near(grey, grey, grey)
            }
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_become_classes_and_text_stays_text() {
        let shown = |text: &str| render_coloured_line(text.as_bytes()).into_string();
        assert_eq!(
            shown("\x1b[1;32mok\x1b[0m <b> & done"),
            "<span class=\"bold f2\">ok</span> &lt;b&gt; &amp; done"
        );
        assert_eq!(shown("\x1b[38;5;196mx"), "<span class=\"f9\">x</span>");
        assert_eq!(
            shown("\x1b[38;2;30;200;40mx"),
            "<span class=\"f10\">x</span>"
        );
        assert_eq!(shown("\x1b[48;5;4mx"), "<span class=\"b4\">x</span>");
        assert_eq!(shown("\x1b[2K10%\r\x1b[2K20%\r"), "20%");
    }

    #[test]
    fn plain_text_has_neither_colours_nor_control_characters() {
        assert_eq!(strip_colours(b"\x1b[1;32mok\x1b[0m\tdone\r"), "ok\tdone");
        assert_eq!(strip_colours(b"a\x07b\x1b"), "ab");
        assert_eq!(strip_colours(b"a\x1b[31"), "a");
        assert_eq!(strip_colours(b"\xff"), "\u{fffd}");
    }
}
