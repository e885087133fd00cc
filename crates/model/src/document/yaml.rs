//! YAML text to [`YamlNode`]s, within limits.
//!
//! granit-parser supplies events with positions. This module adds checks for duplicate keys,
//! non-string keys, alias expansion and file size.
//!
//! Files meant for other programs follow those programs' rules ([`YamlDialect`]): input that PyYAML
//! rejects is an error here too, never a truncated document.

mod syntax;

use std::collections::BTreeMap;

use granit_parser::{Event, Parser, ScalarStyle, Tag};

use super::diagnostic::{Diagnostic, DiagnosticCode, DiagnosticSeverity, TextSpan};
use super::node::{YamlKey, YamlNode, YamlValue};

/// The largest file that is read.
pub const FILE_BYTES_MAX: usize = 4 << 20;
/// Maximum values per file, after expanding aliases.
pub const NODES_MAX: usize = 400_000;
/// The deepest nesting.
pub const DEPTH_MAX: usize = 64;
/// Maximum problems reported per pass.
const PROBLEMS_MAX: usize = 100;
/// Tags of YAML itself, such as `!!str`.
const YAML: &str = "tag:yaml.org,2002:";

/// Selects the rules to apply where programs read YAML differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum YamlDialect {
    /// The farm's own files: YAML 1.2, with duplicate keys as errors.
    #[default]
    Farm,
    /// cloud-init and Ubuntu's installer, which use PyYAML: one document, merge keys, `!!binary`,
    /// no tabs between the parts of a line, and the last duplicate key wins.
    CloudInit,
    /// Ansible: the same rules as cloud-init, plus its own tags.
    Ansible,
}

impl YamlDialect {
    fn is_python(self) -> bool {
        self != Self::Farm
    }

    const fn program(self) -> &'static str {
        match self {
            Self::Farm => "the farm",
            Self::CloudInit => "cloud-init",
            Self::Ansible => "Ansible",
        }
    }
}

/// The documents of a text.
#[derive(Debug)]
pub struct ParsedYaml {
    /// In order; empty ones are left out.
    pub documents: Vec<YamlNode>,
    /// The YAML-level problems of the text.
    pub problems: Vec<Diagnostic>,
    /// Parsing stopped early, so the end of the last document may be missing.
    pub cut_short: bool,
}

/// Parses one of the farm's own files. Never fails: it returns the readable documents and the
/// problems.
pub fn parse(file: &str, text: &str) -> ParsedYaml {
    parse_as(file, text, YamlDialect::Farm)
}

/// Parses a text as the dialect's program would. If any problem is an error, that program rejects
/// the whole text.
pub fn parse_as(file: &str, text: &str, dialect: YamlDialect) -> ParsedYaml {
    let mut builder = TreeBuilder {
        file,
        text,
        dialect,
        documents: Vec::new(),
        problems: Vec::new(),
        open: Vec::new(),
        anchors: BTreeMap::new(),
        nodes: 0,
        quoted: Vec::new(),
        is_misread: false,
    };
    let cut_short = builder.read().is_err();
    if builder.is_misread {
        builder.documents.clear();
    } else if cut_short {
        builder.close_all();
    }
    ParsedYaml {
        documents: builder.documents,
        problems: builder.problems,
        cut_short,
    }
}

/// Parsing stops because a fatal problem has been reported.
struct ParseStop;

/// A collection whose end has not been seen.
struct OpenCollection {
    anchor: usize,
    place: TextSpan,
    value: YamlValue,
    /// The key that waits for its value, in a map.
    key: Option<YamlKey>,
    /// Whether that key is the merge key `<<`.
    is_merge: bool,
    /// The keys of a map so far, with their entry indices.
    seen: BTreeMap<String, usize>,
    /// The values to merge into a map.
    merged: Vec<YamlNode>,
}

struct TreeBuilder<'t> {
    file: &'t str,
    text: &'t str,
    dialect: YamlDialect,
    documents: Vec<YamlNode>,
    problems: Vec<Diagnostic>,
    open: Vec<OpenCollection>,
    anchors: BTreeMap<usize, (YamlNode, usize)>,
    nodes: usize,
    /// The byte ranges of quoted and block scalars, in which a tab is ordinary content.
    quoted: Vec<(usize, usize)>,
    /// The parsed structure differs from what the user sees, so further diagnostics would mislead.
    is_misread: bool,
}

impl<'t> TreeBuilder<'t> {
    fn read(&mut self) -> Result<(), ParseStop> {
        if self.text.len() > FILE_BYTES_MAX {
            let message = format!("the file is larger than {FILE_BYTES_MAX} bytes");
            self.error(DiagnosticCode::TooLarge, start_span(), message, None);
            return Err(ParseStop);
        }
        if self.dialect.is_python() {
            self.check_printable()?;
        }
        let text = self.text;
        let options = granit_parser::options! {
            block_scalar_eof_without_line_feed: self.dialect.is_python(),
        };
        let mut documents = 0;
        for event in Parser::new_from_str_with_options(text, options) {
            let (event, span) = match event {
                Ok(event) => event,
                Err(error) => {
                    self.syntax(&error);
                    return Err(ParseStop);
                }
            };
            let range = span.byte_range().unwrap_or(0..0);
            let place = self.place(range.start, range.end, span.start.line(), span.start.col());
            match event {
                Event::Scalar {
                    value,
                    style,
                    anchor_id: anchor,
                    tag,
                    ..
                } => {
                    let plain = matches!(style, ScalarStyle::Plain { .. });
                    if plain {
                        self.check_separator(&value, place)?;
                    }
                    if !plain && self.dialect.is_python() {
                        self.quoted.push((range.start, range.end));
                    }
                    let value = self.scalar(value.into_owned(), plain, tag.as_deref(), place)?;
                    let node = YamlNode { value, place };
                    self.count(1, place)?;
                    self.remember(anchor, &node)?;
                    self.put(node)?;
                }
                Event::SequenceStart {
                    anchor_id: anchor,
                    tag,
                    ..
                } => {
                    self.check_collection_tag(tag.as_deref(), place)?;
                    self.begin(anchor, place, YamlValue::List(Vec::new()))?;
                }
                Event::MappingStart {
                    anchor_id: anchor,
                    tag,
                    ..
                } => {
                    self.check_collection_tag(tag.as_deref(), place)?;
                    self.begin(anchor, place, YamlValue::Map(Vec::new()))?;
                }
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => self.end()?,
                Event::Alias {
                    anchor_id: anchor, ..
                } => {
                    // Count before copying, because only the limit bounds the size of the copies.
                    let Some(size) = self.anchors.get(&anchor).map(|(_, size)| *size) else {
                        let message =
                            "an alias cannot appear inside the value that it refers to".to_owned();
                        self.error(DiagnosticCode::Alias, place, message, None);
                        return Err(ParseStop);
                    };
                    self.count(size, place)?;
                    let node = self.anchors[&anchor].0.clone();
                    self.put(node)?;
                }
                Event::DocumentStart { .. } => {
                    documents += 1;
                    if documents == 2 && self.dialect.is_python() {
                        let message = format!(
                            "a second document begins here, and {} accepts only one document",
                            self.dialect.program()
                        );
                        let hint = "remove the `---` line".to_owned();
                        self.error(DiagnosticCode::Documents, place, message, Some(hint));
                        return Err(ParseStop);
                    }
                }
                Event::DocumentEnd { .. } => self.anchors.clear(),
                _ => {}
            }
        }
        match self.dialect {
            YamlDialect::Farm => Ok(()),
            YamlDialect::CloudInit | YamlDialect::Ansible => self.check_tabs(),
        }
    }

    /// Rejects `key:` with a no-break space where a map or its key belongs. The parser reads it as a
    /// text, and the resulting errors would not name the cause.
    fn check_separator(&mut self, text: &str, place: TextSpan) -> Result<(), ParseStop> {
        let is_key = |parent: &OpenCollection| {
            matches!(parent.value, YamlValue::Map(_)) && parent.key.is_none()
        };
        let position = syntax::odd_separator(text).filter(|_| self.open.last().is_none_or(is_key));
        match position {
            Some(at) if self.text[place.offset..].starts_with(&text[..at]) => {
                self.odd_blank(place.offset + at);
                Err(ParseStop)
            }
            _ => {
                self.warn_of_separator(text, place);
                Ok(())
            }
        }
    }

    /// Warns of such a text where it is valid, but starts a line or an item like a key.
    fn warn_of_separator(&mut self, text: &str, place: TextSpan) {
        let Some(at) = syntax::odd_separator(text) else {
            return;
        };
        let before = self.text[..place.offset].trim_end_matches([' ', '-']);
        let odd = text[at..].chars().next();
        if let Some(odd) = odd.filter(|_| before.ends_with(['\n', '\r'])) {
            let message = format!(
                "this line is read as one string, because it has {} (U+{:04X}) instead of a space",
                blank_name(odd),
                u32::from(odd)
            );
            let hint = Some("replace it with a space, or quote the string".to_owned());
            self.report(
                DiagnosticSeverity::Warning,
                DiagnosticCode::Tab,
                place,
                message,
                hint,
            );
        }
    }

    /// Rejects control characters, which PyYAML accepts nowhere.
    fn check_printable(&mut self) -> Result<(), ParseStop> {
        let is_wrong = |c: &char| {
            (c.is_control() && !matches!(c, '\t' | '\n' | '\r' | '\u{85}'))
                || matches!(c, '\u{fffe}' | '\u{ffff}')
        };
        let invalid_char = self.text.char_indices().find(|(_, c)| is_wrong(c));
        let Some((offset, c)) = invalid_char else {
            return Ok(());
        };
        let message = format!(
            "the character U+{:04X} is not allowed in YAML",
            u32::from(c)
        );
        self.error(
            DiagnosticCode::Syntax,
            self.at(offset, c.len_utf8()),
            message,
            None,
        );
        Err(ParseStop)
    }

    /// PyYAML does not treat tabs as whitespace; they are valid only in quotes, blocks and
    /// comments.
    fn check_tabs(&mut self) -> Result<(), ParseStop> {
        match stray_tab(self.text.as_bytes(), &self.quoted) {
            Some(at) => {
                self.tab(at);
                Err(ParseStop)
            }
            None => Ok(()),
        }
    }

    /// A scalar with its tag.
    fn scalar(
        &mut self,
        text: String,
        plain: bool,
        tag: Option<&Tag>,
        place: TextSpan,
    ) -> Result<YamlValue, ParseStop> {
        let Some(tag) = tag else {
            return Ok(YamlValue::Scalar { text, plain });
        };
        let name = tag.suffix_in_namespace(YAML);
        let plain = match (name.as_deref(), self.dialect) {
            (Some("binary"), YamlDialect::CloudInit | YamlDialect::Ansible) => {
                return Ok(YamlValue::Binary(text));
            }
            (Some("str"), _) => false,
            (Some("int" | "float" | "bool" | "null"), _) => true,
            (Some("timestamp"), YamlDialect::CloudInit | YamlDialect::Ansible) => true,
            _ => {
                self.check_custom_tag(tag, place)?;
                plain
            }
        };
        Ok(YamlValue::Scalar { text, plain })
    }

    /// Checks the tag of a list or map. It adds no information, but the dialect's program may not
    /// know it.
    fn check_collection_tag(
        &mut self,
        tag: Option<&Tag>,
        place: TextSpan,
    ) -> Result<(), ParseStop> {
        let Some(tag) = tag else {
            return Ok(());
        };
        match tag.suffix_in_namespace(YAML).as_deref() {
            Some("map" | "seq" | "omap" | "pairs" | "set") => Ok(()),
            _ => self.check_custom_tag(tag, place),
        }
    }

    /// Checks a tag that is not one of YAML's own.
    fn check_custom_tag(&mut self, tag: &Tag, place: TextSpan) -> Result<(), ParseStop> {
        let tag_text = tag.original();
        let own: &[&str] = match self.dialect {
            YamlDialect::Ansible => &["!", "!unsafe", "!vault", "!vault-encrypted"],
            YamlDialect::CloudInit | YamlDialect::Farm => &["!"],
        };
        let is_known = own.contains(&tag_text.as_str());
        if is_known {
            return Ok(());
        }
        let message = format!(
            "{} does not support the tag `{}`",
            self.dialect.program(),
            super::reader::shorten_for_message(&tag_text)
        );
        if self.dialect.is_python() {
            self.error(DiagnosticCode::Syntax, place, message, None);
            return Err(ParseStop);
        }
        let hint = "remove it: the value is read as written".to_owned();
        self.report(
            DiagnosticSeverity::Warning,
            DiagnosticCode::Syntax,
            place,
            message,
            Some(hint),
        );
        Ok(())
    }

    fn begin(&mut self, anchor: usize, place: TextSpan, value: YamlValue) -> Result<(), ParseStop> {
        self.count(1, place)?;
        if self.open.len() == DEPTH_MAX {
            let message = format!("values are nested more than {DEPTH_MAX} levels deep");
            self.error(DiagnosticCode::TooLarge, place, message, None);
            return Err(ParseStop);
        }
        self.open.push(OpenCollection {
            anchor,
            place,
            value,
            key: None,
            is_merge: false,
            seen: BTreeMap::new(),
            merged: Vec::new(),
        });
        Ok(())
    }

    fn end(&mut self) -> Result<(), ParseStop> {
        let Some(mut open) = self.open.pop() else {
            return Ok(());
        };
        if !open.merged.is_empty() {
            let merged = std::mem::take(&mut open.merged);
            self.merge(&mut open.value, merged)?;
        }
        let node = YamlNode {
            value: open.value,
            place: open.place,
        };
        self.remember(open.anchor, &node)?;
        self.put(node)
    }

    /// Applies `<<` merges. The map's own keys take precedence, followed by the merged maps in list
    /// order.
    fn merge(&mut self, value: &mut YamlValue, merged: Vec<YamlNode>) -> Result<(), ParseStop> {
        let YamlValue::Map(own) = value else {
            return Ok(());
        };
        let mut merged_entries = Vec::new();
        for node in merged {
            let maps = match node.value {
                YamlValue::List(items) => items.into_iter().rev().collect(),
                value => vec![YamlNode { value, ..node }],
            };
            for map in maps {
                let YamlValue::Map(entries) = map.value else {
                    let message = format!("`<<` can merge only maps, found {}", map.kind());
                    self.error(DiagnosticCode::Syntax, map.place, message, None);
                    return Err(ParseStop);
                };
                merged_entries.extend(entries);
            }
        }
        let mut index_by_key: BTreeMap<String, usize> = BTreeMap::new();
        let mut all: Vec<(YamlKey, YamlNode)> = Vec::new();
        for (key, node) in merged_entries.into_iter().chain(std::mem::take(own)) {
            match index_by_key.get(&key.text) {
                Some(at) => all[*at] = (key, node),
                None => {
                    index_by_key.insert(key.text.clone(), all.len());
                    all.push((key, node));
                }
            }
        }
        *own = all;
        Ok(())
    }

    /// Adds a finished value to its parent.
    fn put(&mut self, node: YamlNode) -> Result<(), ParseStop> {
        let Some(parent) = self.open.last_mut() else {
            if !node.is_null() {
                self.documents.push(node);
            }
            return Ok(());
        };
        let entries = match &mut parent.value {
            YamlValue::List(items) => {
                items.push(node);
                return Ok(());
            }
            YamlValue::Map(entries) => entries,
            YamlValue::Scalar { .. } | YamlValue::Binary(_) => {
                unreachable!("a scalar is never open")
            }
        };
        let Some(key) = parent.key.take() else {
            return self.key(node);
        };
        if std::mem::take(&mut parent.is_merge) {
            parent.merged.push(node);
            return Ok(());
        }
        let Some(first) = parent.seen.get(&key.text).copied() else {
            parent.seen.insert(key.text.clone(), entries.len());
            entries.push((key, node));
            return Ok(());
        };
        let line = entries[first].0.place.line;
        let message = format!("the key `{}` appears twice", key.text);
        let place = key.place;
        if self.dialect.is_python() {
            entries[first] = (key, node);
            let hint = format!(
                "{} uses this value, not the one on line {line}: remove one of them",
                self.dialect.program()
            );
            self.report(
                DiagnosticSeverity::Warning,
                DiagnosticCode::DuplicateKey,
                place,
                message,
                Some(hint),
            );
        } else {
            let hint = format!("it was first set on line {line}: remove one of them");
            self.error(DiagnosticCode::DuplicateKey, place, message, Some(hint));
        }
        Ok(())
    }

    /// Uses a finished value as the key of the next value.
    fn key(&mut self, node: YamlNode) -> Result<(), ParseStop> {
        let YamlValue::Scalar { text, plain } = node.value else {
            let at = node.place.offset;
            // Two braces are a map within a map.
            let is_template = self.text[..at].ends_with('{') && self.text[at..].starts_with('{');
            let hint = is_template
                .then(|| "a string that begins with `{{` must be quoted: \"{{ ... }}\"".to_owned());
            let message = "a key must be a string".to_owned();
            self.error(DiagnosticCode::Syntax, node.place, message, hint);
            return Err(ParseStop);
        };
        if plain && text.starts_with(is_odd_blank) {
            self.odd_blank(node.place.offset);
            return Err(ParseStop);
        }
        if let Some(parent) = self.open.last_mut() {
            parent.is_merge = plain && text == "<<" && self.dialect.is_python();
            parent.key = Some(YamlKey {
                text,
                place: node.place,
            });
        }
        Ok(())
    }

    /// Ends every open collection, so that the part that was read can be checked.
    fn close_all(&mut self) {
        while let Some(mut open) = self.open.pop() {
            // Drop a key whose value was not read.
            open.key = None;
            let node = YamlNode {
                value: open.value,
                place: open.place,
            };
            if self.put(node).is_err() {
                self.open.clear();
            }
        }
    }

    /// Keeps a copy for aliases. Copies count towards the value limit, because nested anchors would
    /// otherwise multiply.
    fn remember(&mut self, anchor: usize, node: &YamlNode) -> Result<(), ParseStop> {
        if anchor != 0 {
            let size = count_nodes(node);
            self.count(size, node.place)?;
            self.anchors.insert(anchor, (node.clone(), size));
        }
        Ok(())
    }

    fn count(&mut self, nodes: usize, place: TextSpan) -> Result<(), ParseStop> {
        self.nodes += nodes;
        if self.nodes > NODES_MAX {
            let message =
                format!("the file has more than {NODES_MAX} values after expanding aliases");
            self.error(DiagnosticCode::TooLarge, place, message, None);
            return Err(ParseStop);
        }
        Ok(())
    }

    fn place(&self, start: usize, end: usize, line: usize, column: usize) -> TextSpan {
        let rest = self.text.get(start..end.max(start)).unwrap_or_default();
        let first_line = rest
            .split(['\n', '\r'])
            .next()
            .unwrap_or_default()
            .trim_end();
        TextSpan {
            offset: start.min(self.text.len()),
            line,
            column: column + 1,
            length: first_line.len(),
        }
    }

    /// The position of a byte.
    fn at(&self, offset: usize, length: usize) -> TextSpan {
        span_at_offset(self.text, offset, length)
    }

    /// The offset and text of a line.
    fn line(&self, number: usize) -> (usize, &'t str) {
        let text: &'t str = self.text;
        let bytes = text.as_bytes();
        let is_end = |at: &usize| match bytes[*at] {
            b'\n' => true,
            b'\r' => bytes.get(at + 1) != Some(&b'\n'),
            _ => false,
        };
        let start = match number.checked_sub(2) {
            None => 0,
            Some(before) => (0..bytes.len())
                .filter(is_end)
                .nth(before)
                .map_or(text.len(), |at| at + 1),
        };
        let rest = &text[start..];
        let end = rest.find(['\n', '\r']).unwrap_or(rest.len());
        (start, &rest[..end])
    }

    fn error(
        &mut self,
        code: DiagnosticCode,
        place: TextSpan,
        message: String,
        hint: Option<String>,
    ) {
        self.report(DiagnosticSeverity::Error, code, place, message, hint);
    }

    fn report(
        &mut self,
        severity: DiagnosticSeverity,
        code: DiagnosticCode,
        place: TextSpan,
        message: String,
        hint: Option<String>,
    ) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(Diagnostic {
                code,
                severity,
                file: self.file.to_owned(),
                place,
                path: String::new(),
                message,
                hint,
            });
        }
    }
}

/// The first tab outside comments and the `quoted` ranges, which must be in file order.
fn stray_tab(bytes: &[u8], quoted: &[(usize, usize)]) -> Option<usize> {
    let mut quoted = quoted.iter().peekable();
    let mut at = 0;
    while let Some(byte) = bytes.get(at) {
        if let Some((_, end)) = quoted.next_if(|(start, _)| at >= *start) {
            at = at.max(*end);
            continue;
        }
        let is_comment =
            *byte == b'#' && (at == 0 || matches!(bytes[at - 1], b' ' | b'\t' | b'\n' | b'\r'));
        if is_comment {
            let rest = &bytes[at..];
            let end = rest.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            at += end.unwrap_or(rest.len());
        } else if *byte == b'\t' {
            return Some(at);
        } else {
            at += 1;
        }
    }
    None
}

fn start_span() -> TextSpan {
    TextSpan {
        line: 1,
        column: 1,
        ..TextSpan::default()
    }
}

/// The position of a byte in a text.
pub(super) fn span_at_offset(text: &str, offset: usize, length: usize) -> TextSpan {
    let before = &text[..offset];
    let is_end = |(at, byte): &(usize, u8)| match byte {
        b'\n' => true,
        b'\r' => text.as_bytes().get(at + 1) != Some(&b'\n'),
        _ => false,
    };
    let line_start = before.rfind(['\n', '\r']).map_or(0, |end| end + 1);
    TextSpan {
        offset,
        line: before.bytes().enumerate().filter(is_end).count() + 1,
        column: before[line_start..].chars().count() + 1,
        length,
    }
}

/// A character that is invisible or looks like a space, but that YAML treats as content.
pub(crate) fn is_odd_blank(c: char) -> bool {
    let is_hidden = matches!(c, '\u{200b}'..='\u{200d}' | '\u{2060}' | '\u{feff}');
    (c.is_whitespace() && !c.is_ascii() && !matches!(c, '\u{85}' | '\u{2028}' | '\u{2029}'))
        || is_hidden
}

fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t') || is_odd_blank(c)
}

/// Describes such a character for messages.
pub(crate) const fn blank_name(c: char) -> &'static str {
    match c {
        '\u{a0}' | '\u{202f}' => "a no-break space",
        '\u{200b}'..='\u{200d}' | '\u{2060}' => "an invisible character",
        '\u{feff}' => "a byte order mark",
        _ => "a wide or narrow space",
    }
}

fn count_nodes(node: &YamlNode) -> usize {
    match &node.value {
        YamlValue::Scalar { .. } | YamlValue::Binary(_) => 1,
        YamlValue::List(items) => 1 + items.iter().map(count_nodes).sum::<usize>(),
        YamlValue::Map(entries) => {
            1 + entries
                .iter()
                .map(|(_, value)| 1 + count_nodes(value))
                .sum::<usize>()
        }
    }
}

#[cfg(test)]
mod tests;
