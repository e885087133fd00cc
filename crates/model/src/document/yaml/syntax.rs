//! Turns syntax errors of the parser into diagnostics with a fix.

use granit_parser::{ErrorKind, ScanError};

use super::{TreeBuilder, YamlDialect, blank_name, is_blank, is_odd_blank};
use crate::document::diagnostic::DiagnosticCode;

/// The characters with which YAML allows no unquoted string to start.
const RESERVED_STARTS: [char; 3] = ['%', '@', '`'];

/// Finds a character that looks like a space after the colon of a line's key, or after the dash of a
/// list item. YAML then reads the line as one text.
pub(super) fn odd_separator(line: &str) -> Option<usize> {
    let rest = line.trim_start_matches([' ', '-']);
    let after =
        match rest.starts_with(is_odd_blank) && line[..line.len() - rest.len()].ends_with('-') {
            true => rest,
            false => {
                let is_key = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '.');
                rest.trim_start_matches(is_key).strip_prefix(':')?
            }
        };
    after
        .starts_with(is_odd_blank)
        .then(|| line.len() - after.len())
}

impl TreeBuilder<'_> {
    pub(super) fn tab(&mut self, offset: usize) {
        let (message, hint) = match self.dialect {
            YamlDialect::Farm => (
                "tabs cannot be used for indentation".to_owned(),
                "YAML requires spaces for indentation: replace each tab with two spaces",
            ),
            other => (
                format!(
                    "a tab is not allowed here: {} cannot read the file",
                    other.program()
                ),
                "replace each tab with spaces",
            ),
        };
        let place = self.at(offset, 1);
        self.error(DiagnosticCode::Tab, place, message, Some(hint.to_owned()));
    }

    /// Reports a character that looks like a space but is not one.
    pub(super) fn odd_blank(&mut self, offset: usize) {
        let Some(c) = self.text[offset..].chars().next() else {
            return;
        };
        self.is_misread = true;
        if c == '\u{feff}' {
            let message = format!("{} (U+FEFF) appears inside a document", blank_name(c));
            let hint = "delete it: it is usually left over from concatenating files";
            let place = self.at(offset, c.len_utf8());
            return self.error(DiagnosticCode::Tab, place, message, Some(hint.to_owned()));
        }
        let line_start = self.text[..offset]
            .rfind(['\n', '\r'])
            .map_or(0, |at| at + 1);
        let purpose = match self.text[line_start..offset].chars().all(is_blank) {
            true => "be used for indentation",
            false => "replace a space",
        };
        let message = format!(
            "{} (U+{:04X}) cannot {purpose}",
            blank_name(c),
            u32::from(c)
        );
        let hint = "replace it with spaces: text from a web page or word processor often contains \
            such characters";
        let place = self.at(offset, c.len_utf8());
        self.error(DiagnosticCode::Tab, place, message, Some(hint.to_owned()));
    }

    pub(super) fn syntax(&mut self, error: &ScanError) {
        let marker = error.marker();
        let offset = marker.byte_offset().unwrap_or(0);
        let place = self.place(offset, offset, marker.line(), marker.col());
        let (line_start, line_text) = self.line(marker.line());
        let is_tab = matches!(
            error.kind(),
            ErrorKind::TabNotAllowed
                | ErrorKind::TabInBlockIndentation
                | ErrorKind::TabInIndentation
                | ErrorKind::TabAtBlockScalarStart
                | ErrorKind::TabInPlainScalar
        );
        // The parser often detects a mistake one line late.
        let before = self.line(marker.line().saturating_sub(1));
        for (start, line) in [(line_start, line_text), before] {
            let indent = line.len() - line.trim_start_matches(is_blank).len();
            if let Some(odd) = line[..indent].find(is_odd_blank) {
                return self.odd_blank(start + odd);
            }
            let searched = if is_tab { line } else { &line[..indent] };
            if let Some(tab) = searched.find('\t') {
                return self.tab(start + tab);
            }
        }
        for (start, line) in [before, (line_start, line_text)] {
            if let Some(odd) = odd_separator(line) {
                return self.odd_blank(start + odd);
            }
        }
        // For a scalar that continues on the next line, the parser reports only its start.
        if is_tab && let Some(tab) = self.text[place.offset..].find('\t') {
            return self.tab(place.offset + tab);
        }
        let rest = self.text.get(place.offset..).unwrap_or_default();
        let hint = match error.kind() {
            ErrorKind::UnknownAnchor => {
                Some("a string that starts with `*` must be quoted: \"*...\"".to_owned())
            }
            ErrorKind::UnknownQuotedScalarEscape | ErrorKind::InvalidQuotedScalarHexEscape => {
                let hint =
                    r"in double quotes, `\` starts an escape: put the string in single quotes";
                Some(hint.to_owned())
            }
            _ if rest.starts_with(RESERVED_STARTS)
                || line_text.trim_start().starts_with(RESERVED_STARTS)
                || line_text.contains(": @") =>
            {
                Some("a string that starts with this character must be quoted".to_owned())
            }
            _ if line_text.matches(": ").count() > 1 && !line_text.contains('{') => {
                Some("a string that contains `: ` must be quoted".to_owned())
            }
            _ => None,
        };
        let code = if matches!(error.kind(), ErrorKind::UnknownAnchor) {
            DiagnosticCode::Alias
        } else {
            DiagnosticCode::Syntax
        };
        self.error(
            code,
            place,
            format!("this is not valid YAML: {}", error.info()),
            hint,
        );
    }
}
