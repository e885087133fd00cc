//! A JSON parser that keeps source positions.

use super::HclSpan;
use super::parser::NESTING_MAX;
use crate::problem::TemplateProblem;

/// A value and its position.
#[derive(Debug, Clone, PartialEq)]
pub struct JsonNode {
    /// Its kind.
    pub kind: JsonKind,
    /// Its location.
    pub span: HclSpan,
}

/// The kind of a JSON value.
#[derive(Debug, Clone, PartialEq)]
pub enum JsonKind {
    /// `null`
    Null,
    /// `true`, `false`
    Bool(bool),
    /// A number as it is written.
    Number(String),
    /// An unescaped string.
    Text(String),
    /// `[...]`
    List(Vec<JsonNode>),
    /// `{...}` in the order of the file.
    Map(Vec<(String, HclSpan, JsonNode)>),
}

impl JsonNode {
    /// The items of a list; empty for other values.
    pub fn items(&self) -> &[JsonNode] {
        match &self.kind {
            JsonKind::List(items) => items,
            _ => &[],
        }
    }

    /// The entries of an object; empty for other values.
    pub fn entries(&self) -> &[(String, HclSpan, JsonNode)] {
        match &self.kind {
            JsonKind::Map(entries) => entries,
            _ => &[],
        }
    }

    /// The value of a key. For a duplicate key the last one wins, as in Packer.
    pub fn get(&self, name: &str) -> Option<&JsonNode> {
        let entry = self.entries().iter().rev().find(|(key, ..)| key == name);
        entry.map(|(.., value)| value)
    }

    /// The text, if the value is a string.
    pub fn text(&self) -> Option<&str> {
        match &self.kind {
            JsonKind::Text(text) => Some(text),
            _ => None,
        }
    }
}

/// Parses a whole text, or returns its first error.
pub fn parse(text: &str, file: u16) -> Result<JsonNode, Box<TemplateProblem>> {
    let at = if text.starts_with('\u{feff}') { 3 } else { 0 };
    let mut reader = JsonReader {
        text,
        at,
        file,
        depth: 0,
    };
    let value = reader.value()?;
    reader.skip_whitespace();
    if reader.at < text.len() {
        return reader.syntax_error("unexpected content after the end of the JSON value");
    }
    Ok(value)
}

struct JsonReader<'a> {
    text: &'a str,
    at: usize,
    file: u16,
    depth: u16,
}

type JsonResult<T> = Result<T, Box<TemplateProblem>>;

impl JsonReader<'_> {
    fn span(&self, start: usize) -> HclSpan {
        let at = |byte: usize| u32::try_from(byte).unwrap_or(u32::MAX);
        HclSpan {
            file: self.file,
            start: at(start),
            end: at(self.at),
        }
    }

    fn syntax_error<T>(&self, message: &str) -> JsonResult<T> {
        Err(Box::new(TemplateProblem::syntax(
            self.span(self.at),
            message,
        )))
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    fn skip_whitespace(&mut self) {
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.peek() {
            self.at += 1;
        }
    }

    fn take(&mut self, byte: u8) -> bool {
        self.skip_whitespace();
        let is_match = self.peek() == Some(byte);
        self.at += usize::from(is_match);
        is_match
    }

    fn value(&mut self) -> JsonResult<JsonNode> {
        self.skip_whitespace();
        let start = self.at;
        let kind = match self.peek() {
            Some(b'"') => JsonKind::Text(self.string()?),
            Some(b'[' | b'{') => {
                if self.depth >= NESTING_MAX {
                    return self.syntax_error("this value is nested too deeply");
                }
                self.depth += 1;
                self.at += 1;
                let kind = if self.text.as_bytes()[start] == b'[' {
                    self.list()
                } else {
                    self.map()
                };
                self.depth -= 1;
                kind?
            }
            Some(b'-' | b'0'..=b'9') => {
                while let Some(b'-' | b'+' | b'.' | b'0'..=b'9' | b'e' | b'E') = self.peek() {
                    self.at += 1;
                }
                JsonKind::Number(self.text[start..self.at].to_owned())
            }
            _ => {
                let words = [
                    ("true", JsonKind::Bool(true)),
                    ("false", JsonKind::Bool(false)),
                    ("null", JsonKind::Null),
                ];
                let rest = &self.text[start..];
                let entry = words.into_iter().find(|(word, _)| rest.starts_with(word));
                let Some((word, kind)) = entry else {
                    return self.syntax_error("a value is expected here");
                };
                self.at += word.len();
                kind
            }
        };
        Ok(JsonNode {
            kind,
            span: self.span(start),
        })
    }

    fn list(&mut self) -> JsonResult<JsonKind> {
        let mut items = Vec::new();
        if self.take(b']') {
            return Ok(JsonKind::List(items));
        }
        loop {
            items.push(self.value()?);
            if self.take(b']') {
                return Ok(JsonKind::List(items));
            }
            if !self.take(b',') {
                return self.syntax_error("`,` or `]` is expected here");
            }
        }
    }

    fn map(&mut self) -> JsonResult<JsonKind> {
        let mut entries = Vec::new();
        if self.take(b'}') {
            return Ok(JsonKind::Map(entries));
        }
        loop {
            self.skip_whitespace();
            let start = self.at;
            if self.peek() != Some(b'"') {
                return self.syntax_error("a name in double quotes is expected here");
            }
            let name = self.string()?;
            let span = self.span(start);
            if !self.take(b':') {
                return self.syntax_error("`:` is expected here");
            }
            entries.push((name, span, self.value()?));
            if self.take(b'}') {
                return Ok(JsonKind::Map(entries));
            }
            if !self.take(b',') {
                return self.syntax_error("`,` or `}` is expected here");
            }
        }
    }

    fn string(&mut self) -> JsonResult<String> {
        self.at += 1;
        let mut text = String::new();
        loop {
            let rest = &self.text[self.at..];
            let plain = rest.find(['"', '\\', '\n']).unwrap_or(rest.len());
            text.push_str(&rest[..plain]);
            self.at += plain;
            match self.peek() {
                Some(b'"') => {
                    self.at += 1;
                    return Ok(text);
                }
                Some(b'\\') => {
                    self.at += 1;
                    text.push(self.escape()?);
                }
                _ => return self.syntax_error("this string is not closed: `\"` is missing"),
            }
        }
    }

    fn escape(&mut self) -> JsonResult<char> {
        let sign = self.peek();
        let plain = match sign {
            Some(b'"') => '"',
            Some(b'\\') => '\\',
            Some(b'/') => '/',
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            Some(b'u') => {
                self.at += 1;
                let first = self.unit()?;
                if !(0xd800..0xdc00).contains(&first) || !self.text[self.at..].starts_with("\\u") {
                    return Ok(char::from_u32(first).unwrap_or(char::REPLACEMENT_CHARACTER));
                }
                self.at += 2;
                let second = self.unit()?;
                let both = 0x10000 + ((first - 0xd800) << 10) + (second & 0x3ff);
                return Ok(char::from_u32(both).unwrap_or(char::REPLACEMENT_CHARACTER));
            }
            _ => return self.syntax_error("this escape sequence is not valid JSON"),
        };
        self.at += 1;
        Ok(plain)
    }

    fn unit(&mut self) -> JsonResult<u32> {
        let digits = self.text.get(self.at..self.at + 4);
        let unit = digits.and_then(|digits| u32::from_str_radix(digits, 16).ok());
        let Some(unit) = unit else {
            return self.syntax_error("`\\u` must be followed by four hexadecimal digits");
        };
        self.at += 4;
        Ok(unit)
    }
}
