//! Bodies and expressions.

use super::text;
use super::{ExprKind, HclAttribute, HclBlock, HclBody, HclExpr, HclSpan};
use crate::problem::{ErrorReported, TemplateProblem, TemplateProblems};

/// Maximum nesting depth of brackets, blocks and strings.
pub const NESTING_MAX: u16 = 48;
/// After this many errors, the file is assumed not to be HCL.
const MISTAKES_MAX: usize = 20;

/// Reads a text from its start to its end.
#[derive(Debug)]
pub struct HclParser<'a> {
    pub(super) text: &'a str,
    pub(super) at: usize,
    file: u16,
    depth: u16,
    /// Whether newlines are ordinary whitespace, as within parentheses.
    pub(super) across: bool,
    mistakes: usize,
    pub(super) problems: &'a mut TemplateProblems,
}

impl<'a> HclParser<'a> {
    /// Creates a parser for file number `file`.
    pub fn new(text: &'a str, file: u16, problems: &'a mut TemplateProblems) -> Self {
        // Skip the byte order mark that Windows editors write.
        let at = if text.starts_with('\u{feff}') { 3 } else { 0 };
        Self {
            text,
            at,
            file,
            depth: 0,
            across: false,
            mistakes: 0,
            problems,
        }
    }

    /// Reads a whole file.
    pub fn file(mut self) -> HclBody {
        self.body(None)
    }

    /// Reads a text that is one expression, such as the value of a variable on a command line.
    pub fn expression_alone(mut self) -> Result<HclExpr, ErrorReported> {
        self.across = true;
        let value = self.expression()?;
        self.skip_whitespace();
        if self.at < self.text.len() {
            return Err(self.unexpected("the end of the value"));
        }
        Ok(value)
    }

    /// Reads a text that is a template, such as a file that `templatefile` fills in.
    pub fn template_alone(mut self) -> Result<HclExpr, ErrorReported> {
        let start = self.at;
        let parts = text::parse_template(&mut self)?;
        self.finish_expr(ExprKind::Template(parts), start)
    }

    pub(super) fn span(&self, start: usize) -> HclSpan {
        let at = |byte: usize| u32::try_from(byte).unwrap_or(u32::MAX);
        HclSpan {
            file: self.file,
            start: at(start),
            end: at(self.at),
        }
    }

    pub(super) fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    pub(super) fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    pub(super) fn take(&mut self, token: &str) -> bool {
        let is_match = self.text.as_bytes()[self.at..].starts_with(token.as_bytes());
        if is_match {
            self.at += token.len();
        }
        is_match
    }

    /// Reports a syntax error that starts at byte `start`.
    pub(super) fn syntax_error(
        &mut self,
        start: usize,
        message: impl Into<String>,
    ) -> ErrorReported {
        self.syntax_error_with_hint(start, message, None)
    }

    pub(super) fn syntax_error_with_hint(
        &mut self,
        start: usize,
        message: impl Into<String>,
        hint: Option<&str>,
    ) -> ErrorReported {
        self.mistakes += 1;
        let mut problem = TemplateProblem::syntax(self.span(start), message);
        problem.hint = hint.map(str::to_owned);
        self.problems.push(problem);
        ErrorReported
    }

    pub(super) fn unexpected(&mut self, expected: &str) -> ErrorReported {
        let start = self.at;
        let actual = match self.rest().chars().next() {
            None => "the file ends".to_owned(),
            Some('\n' | '\r') => "the line ends".to_owned(),
            Some(c) => {
                self.at += c.len_utf8();
                format!("found `{}`", c.escape_debug())
            }
        };
        let error_reported = self.syntax_error(start, format!("expected {expected}, but {actual}"));
        self.at = start;
        error_reported
    }

    /// Skips whitespace and comments, and newlines where they are insignificant.
    pub(super) fn skip_whitespace(&mut self) {
        loop {
            match self.peek() {
                Some(b' ' | b'\t' | b'\r') => self.at += 1,
                Some(b'\n') if self.across => self.at += 1,
                Some(b'#') => self.skip_line(),
                Some(b'/') if self.rest().starts_with("//") => self.skip_line(),
                Some(b'/') if self.rest().starts_with("/*") => match self.rest().find("*/") {
                    Some(length) => self.at += length + 2,
                    None => self.at = self.text.len(),
                },
                _ => return,
            }
        }
    }

    fn skip_line(&mut self) {
        self.at = self
            .rest()
            .find('\n')
            .map_or(self.text.len(), |length| self.at + length);
    }

    /// Skips everything that separates items of a body.
    pub(super) fn skip_separators(&mut self) {
        let across = std::mem::replace(&mut self.across, true);
        self.skip_whitespace();
        self.across = across;
    }

    /// Runs `read` one nesting level deeper. `across` sets whether newlines are ignored.
    pub(super) fn within<T>(
        &mut self,
        across: bool,
        read: impl FnOnce(&mut Self) -> Result<T, ErrorReported>,
    ) -> Result<T, ErrorReported> {
        if self.depth >= NESTING_MAX {
            let message = format!("this is nested more than {NESTING_MAX} levels deep");
            return Err(self.syntax_error(self.at, message));
        }
        self.depth += 1;
        let before = std::mem::replace(&mut self.across, across);
        let result = read(self);
        self.across = before;
        self.depth -= 1;
        result
    }

    pub(super) fn identifier(&mut self) -> Option<&'a str> {
        let rest = self.rest();
        let is_first = |c: char| c.is_alphabetic() || c == '_';
        if !rest.starts_with(is_first) {
            return None;
        }
        let length = rest
            .find(|c: char| !(c.is_alphanumeric() || c == '_' || c == '-'))
            .unwrap_or(rest.len());
        self.at += length;
        Some(&rest[..length])
    }

    /// Reads items until the closing brace of the block that began at `open`, or the end of the
    /// file.
    fn body(&mut self, open: Option<usize>) -> HclBody {
        let mut body = HclBody::default();
        loop {
            self.skip_separators();
            match (self.peek(), open) {
                (None, None) => return body,
                (None, Some(open)) => {
                    let end = std::mem::replace(&mut self.at, open + 1);
                    self.syntax_error(open, "this block is not closed: `}` is missing");
                    self.at = end;
                    return body;
                }
                (Some(b'}'), Some(_)) => {
                    self.at += 1;
                    return body;
                }
                _ => {}
            }
            if self.item(&mut body).is_err() {
                if self.mistakes >= MISTAKES_MAX {
                    self.at = self.text.len();
                    return body;
                }
                self.recover();
            }
        }
    }

    /// Skips to the end of the item that contains an error.
    fn recover(&mut self) {
        let mut open = 0_u32;
        for (place, byte) in self.rest().bytes().enumerate() {
            match byte {
                b'{' | b'[' | b'(' => open += 1,
                b'}' | b']' | b')' if open == 0 => {
                    // Stop at the block's closing brace. Skip any other bracket, or the parser
                    // would make no progress.
                    self.at += if byte == b'}' { place } else { place + 1 };
                    return;
                }
                b'}' | b']' | b')' => open -= 1,
                b'\n' if open == 0 => {
                    self.at += place + 1;
                    return;
                }
                _ => {}
            }
        }
        self.at = self.text.len();
    }

    /// `name = value` or `kind "label" { ... }`
    fn item(&mut self, body: &mut HclBody) -> Result<(), ErrorReported> {
        let start = self.at;
        let Some(name) = self.identifier() else {
            if self.peek() == Some(b'}') {
                self.at += 1;
                return Err(self.syntax_error(start, "this `}` has no matching `{`"));
            }
            return Err(self.unexpected("an argument or block name"));
        };
        let span = self.span(start);
        self.skip_whitespace();
        if self.peek() == Some(b'=') && !self.rest().starts_with("==") {
            self.at += 1;
            self.skip_whitespace();
            let value = self.expression()?;
            self.expect_line_end()?;
            if body.attribute(name).is_some() {
                self.mistakes += 1;
                let message = format!("`{name}` is set twice");
                self.problems
                    .push(TemplateProblem::duplicate(span, message));
                return Ok(());
            }
            body.attributes.push(HclAttribute {
                name: name.to_owned(),
                span,
                value,
            });
            return Ok(());
        }
        let mut labels = Vec::new();
        while self.peek() != Some(b'{') {
            let start = self.at;
            let label = match self.peek() {
                Some(b'"') => text::parse_label(self)?,
                _ => match self.identifier() {
                    Some(label) => label.to_owned(),
                    None => return Err(self.unexpected("`=` or `{`")),
                },
            };
            labels.push((label, self.span(start)));
            self.skip_whitespace();
        }
        let span = self.span(start);
        let open = self.at;
        self.at += 1;
        let inner = self.within(false, |parser| Ok(parser.body(Some(open))))?;
        let kind = name.to_owned();
        body.blocks.push(HclBlock {
            kind,
            labels,
            body: inner,
            span,
        });
        Ok(())
    }

    /// An attribute must end at a newline or a closing brace.
    fn expect_line_end(&mut self) -> Result<(), ErrorReported> {
        self.skip_whitespace();
        match self.peek() {
            None | Some(b'\n' | b'}') => Ok(()),
            Some(b',') => {
                let start = self.at;
                self.at += 1;
                let hint = "put each argument of a block on its own line, without commas";
                Err(self.syntax_error_with_hint(start, "a comma is not allowed here", Some(hint)))
            }
            Some(_) => Err(self.unexpected("the end of the line after this value")),
        }
    }
}
