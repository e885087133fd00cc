//! Reads checked values from a tree and collects every problem on the way.
//!
//! Every method reports a problem where it occurs and returns `None`. The caller continues with the
//! next key and fails only at the end, so one pass finds all problems.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::str::FromStr;

use super::diagnostic::{Diagnostic, DiagnosticCode, DiagnosticSeverity, TextSpan};
use super::node::{YamlKey, YamlNode, YamlValue};
use super::suggest;
use super::yaml::{self, ParsedYaml};
use crate::document::expression::{self, InputScope};
use crate::document::rules::{TextRule, find_lookalike, in_curly_quotes};
use crate::names;
use crate::units::{ByteSize, CountOrPercent, TimeSpan, UnitError, parse_bool};

/// Maximum problems reported per file.
pub const PROBLEMS_MAX: usize = 200;

/// The current path in a document and the problems found so far.
#[derive(Debug)]
pub struct DocumentReader {
    file: String,
    /// The file's text, used to locate positions within a value.
    source: String,
    problems: Vec<Diagnostic>,
    path: Vec<PathSegment>,
    /// The file is truncated, so a missing key is not conclusive.
    cut_short: bool,
    /// The inputs that texts may name.
    pub(crate) scope: InputScope,
    /// The valid name of the resource whose `spec` is being read.
    pub(crate) resource_name: Option<String>,
    /// The team that the document belongs to, as written.
    team: Option<String>,
    earlier: EarlierItems,
}

/// Values from the earlier items of the innermost list, for checks that compare items.
#[derive(Debug, Default)]
struct EarlierItems {
    texts: BTreeSet<String>,
    amount: Option<CountOrPercent>,
}

#[derive(Debug)]
enum PathSegment {
    Key(String),
    Index(usize),
}

impl DocumentReader {
    /// Parses the text and creates a reader that starts with its syntax problems.
    pub fn open(file: &str, text: &str) -> (Self, Vec<YamlNode>) {
        let ParsedYaml {
            documents,
            problems,
            cut_short,
        } = yaml::parse(file, text);
        let reader = Self {
            file: file.to_owned(),
            source: text.to_owned(),
            problems,
            path: Vec::new(),
            cut_short,
            scope: InputScope::default(),
            resource_name: None,
            team: None,
            earlier: EarlierItems::default(),
        };
        (reader, documents)
    }

    /// Every problem, in the order of the file.
    pub fn finish(mut self) -> Vec<Diagnostic> {
        if self.cut_short {
            let absences = [DiagnosticCode::MissingKey, DiagnosticCode::NoChoice];
            self.problems.retain(|it| !absences.contains(&it.code));
        }
        self.problems.sort_by_key(|p| (p.place.offset, p.code));
        self.problems.truncate(PROBLEMS_MAX);
        self.problems
    }

    /// Whether an error was reported, in which case no value may be returned.
    pub fn failed(&self) -> bool {
        self.problems
            .iter()
            .any(|p| p.severity == DiagnosticSeverity::Error)
    }

    /// Adds an error without a hint.
    pub fn error(&mut self, code: DiagnosticCode, place: TextSpan, message: impl Into<String>) {
        self.report(DiagnosticSeverity::Error, code, place, message.into(), None);
    }

    /// Adds an error with a hint.
    pub fn error_hint(
        &mut self,
        code: DiagnosticCode,
        place: TextSpan,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        self.report(
            DiagnosticSeverity::Error,
            code,
            place,
            message.into(),
            Some(hint.into()),
        );
    }

    /// Adds a warning.
    pub fn warn(
        &mut self,
        code: DiagnosticCode,
        place: TextSpan,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        self.report(
            DiagnosticSeverity::Warning,
            code,
            place,
            message.into(),
            Some(hint.into()),
        );
    }

    fn report(
        &mut self,
        severity: DiagnosticSeverity,
        code: DiagnosticCode,
        place: TextSpan,
        message: String,
        hint: Option<String>,
    ) {
        // Collect up to twice the limit, so that the earliest problems by position can be kept.
        if self.problems.len() < 2 * PROBLEMS_MAX {
            let (file, path) = (self.file.clone(), self.path());
            self.problems.push(Diagnostic {
                code,
                severity,
                file,
                place,
                path,
                message,
                hint,
            });
        }
    }

    /// The current path, such as `bake.steps[2].run`.
    pub fn path(&self) -> String {
        let mut path = String::new();
        for segment in &self.path {
            match segment {
                PathSegment::Key(key) if path.is_empty() => path.push_str(key),
                PathSegment::Key(key) => {
                    path.push('.');
                    path.push_str(key);
                }
                // Writing to a String cannot fail.
                PathSegment::Index(index) => drop(write!(path, "[{index}]")),
            }
        }
        path
    }

    /// Adds a key to the path.
    pub(crate) fn enter(&mut self, key: &str) {
        self.path.push(PathSegment::Key(key.to_owned()));
    }

    /// Removes the last key or index from the path.
    pub(crate) fn leave(&mut self) {
        self.path.pop();
    }

    /// Reads a list item by item. Returns `None` if the node is not a list or an item is invalid.
    pub fn list<T>(
        &mut self,
        node: &YamlNode,
        mut read: impl FnMut(&mut Self, &YamlNode) -> Option<T>,
    ) -> Option<Vec<T>> {
        let items = self.items(node)?;
        let outer = std::mem::take(&mut self.earlier);
        let mut values = Vec::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            self.path.push(PathSegment::Index(index));
            if let Some(value) = read(self, item) {
                values.push(value);
            }
            self.leave();
        }
        self.earlier = outer;
        (values.len() == items.len()).then_some(values)
    }

    /// Whether an earlier item of the current list has passed the same text to this method.
    pub(crate) fn is_repeated(&mut self, text: &str) -> bool {
        !self.earlier.texts.insert(text.to_owned())
    }

    /// Records the amount of the current list item and returns that of the previous item.
    pub(crate) fn previous_amount(&mut self, amount: CountOrPercent) -> Option<CountOrPercent> {
        self.earlier.amount.replace(amount)
    }

    fn items<'n>(&mut self, node: &'n YamlNode) -> Option<&'n [YamlNode]> {
        let YamlValue::List(items) = &node.value else {
            let hint = match &node.value {
                YamlValue::Scalar { text, .. } if !node.is_null() => format!("write [{text}]"),
                _ => "start each item with `- `".to_owned(),
            };
            let message = format!("expected a list, found {}", node.kind());
            self.error_hint(DiagnosticCode::WrongType, node.place, message, hint);
            return None;
        };
        Some(items)
    }

    /// A map whose keys are names chosen by the user.
    pub fn table<T>(
        &mut self,
        node: &YamlNode,
        what: &str,
        mut read: impl FnMut(&mut Self, &YamlKey, &YamlNode) -> Option<T>,
    ) -> Option<BTreeMap<String, T>> {
        let YamlValue::Map(entries) = &node.value else {
            let message = format!(
                "{what} must be a map of names and values, found {}",
                node.kind()
            );
            self.error(DiagnosticCode::WrongType, node.place, message);
            return None;
        };
        let mut values = BTreeMap::new();
        let mut is_valid = true;
        for (key, value) in entries {
            self.enter(&key.text);
            match read(self, key, value) {
                Some(value) => drop(values.insert(key.text.clone(), value)),
                None => is_valid = false,
            }
            self.leave();
        }
        is_valid.then_some(values)
    }

    /// Reads any scalar as a string. It may contain input references.
    pub fn text(&mut self, node: &YamlNode) -> Option<String> {
        let text = self.scalar(node, "a string")?;
        expression::check_input_references(self, node, text);
        if in_curly_quotes(text) {
            let message = "the curly quotes are part of this string";
            let hint = "to delimit the string, use straight quotes (`\"`) or no quotes";
            self.warn(DiagnosticCode::Text, node.place, message, hint);
        }
        Some(text.to_owned())
    }

    /// Reads a string with a validation rule. If it contains inputs, it is validated after
    /// substitution.
    pub fn ruled(&mut self, node: &YamlNode, rule: TextRule) -> Option<String> {
        let text = self.text(node)?;
        if expression::needs_substitution(&text) {
            return Some(text);
        }
        match rule.validate(&text) {
            Ok(()) => {
                self.warn_if_suspicious(node, &text, rule);
                Some(text)
            }
            Err(wrong) => {
                let message = format!(
                    "`{}` {wrong}",
                    shorten_for_message(&without_credentials(&text))
                );
                self.error(rule.code(), node.place, message);
                None
            }
        }
    }

    /// Warns about a text that is valid but probably not what the user intended.
    fn warn_if_suspicious(&mut self, node: &YamlNode, text: &str, rule: TextRule) {
        match rule {
            TextRule::Command | TextRule::Query if !in_curly_quotes(text) => {
                let Some((at, intended_text)) = find_lookalike(text) else {
                    return;
                };
                let Some(c) = text[at..].chars().next() else {
                    return;
                };
                let message = format!(
                    "found {c:?} (U+{:04X}) where {intended_text} was probably intended",
                    u32::from(c)
                );
                let hint = "text from a web page or word processor often contains such characters";
                let place = self.place_within(node, text, at);
                self.warn(DiagnosticCode::Text, place, message, hint);
            }
            TextRule::Source if text.contains('*') => {
                let message = format!(
                    "`{}` is treated as a name, not a pattern",
                    shorten_for_message(text)
                );
                self.warn(
                    DiagnosticCode::Path,
                    node.place,
                    message,
                    "specify the exact file or directory",
                );
            }
            TextRule::Source | TextRule::SourceGlob if text.contains('\\') => {
                let message = format!(
                    "`{}` is a single name that contains a backslash",
                    shorten_for_message(text)
                );
                let hint = format!("write `{}`", shorten_for_message(&text.replace('\\', "/")));
                self.warn(DiagnosticCode::Path, node.place, message, hint);
            }
            _ => {}
        }
    }

    /// The position of a value's character in the file. Falls back to the value's position if the
    /// character is written as an escape.
    fn place_within(&self, node: &YamlNode, text: &str, at: usize) -> TextSpan {
        let character = text[at..].chars().next().unwrap_or_default();
        let before = text[..at].matches(character).count();
        let start = node.place.offset;
        let source = self.source.get(start..).unwrap_or_default();
        match source.match_indices(character).nth(before) {
            Some((found, _)) => {
                yaml::span_at_offset(&self.source, start + found, character.len_utf8())
            }
            None => node.place,
        }
    }

    /// A text that must be the same for every run.
    pub fn fixed<'n>(&mut self, node: &'n YamlNode, what: &str) -> Option<&'n str> {
        let text = self.scalar(node, what)?;
        if expression::needs_substitution(text) {
            let message = format!("{what} cannot depend on an input");
            let hint = "it must be known before a run starts; inputs can be used in commands, env, paths, packages and addresses";
            self.error_hint(DiagnosticCode::InputNotHere, node.place, message, hint);
            return None;
        }
        Some(text)
    }

    fn scalar<'n>(&mut self, node: &'n YamlNode, what: &str) -> Option<&'n str> {
        let text = node.scalar();
        if text.is_none() {
            self.wrong_type(node, what);
        }
        text
    }

    /// `true` or `false`.
    pub fn boolean(&mut self, node: &YamlNode) -> Option<bool> {
        let text = self.scalar(node, "true or false")?;
        let boolean = parse_bool(text);
        if boolean.is_none() {
            let message = format!(
                "expected true or false, found `{}`",
                shorten_for_message(text)
            );
            self.error(DiagnosticCode::WrongType, node.place, message);
        }
        boolean
    }

    /// A whole number within limits, both included.
    pub fn number(&mut self, node: &YamlNode, what: &str, least: u32, most: u32) -> Option<u32> {
        let text = self.fixed(node, what)?;
        let digits = text.strip_prefix('-').unwrap_or(text);
        if digits.len() > 18 && digits.bytes().all(|b| b.is_ascii_digit()) {
            let message = format!(
                "{what} must be between {least} and {most}, found {}",
                shorten_for_message(text)
            );
            self.error(DiagnosticCode::OutOfRange, node.place, message);
            return None;
        }
        let Ok(number) = text.parse::<i64>() else {
            let message = format!(
                "{what} must be a whole number, found `{}`",
                shorten_for_message(text)
            );
            self.error(DiagnosticCode::WrongType, node.place, message);
            return None;
        };
        match u32::try_from(number) {
            Ok(number) if (least..=most).contains(&number) => Some(number),
            _ => {
                let message = format!("{what} must be between {least} and {most}, found {number}");
                self.error(DiagnosticCode::OutOfRange, node.place, message);
                None
            }
        }
    }

    /// A name of some kind.
    pub fn name<'n>(&mut self, node: &'n YamlNode, what: &str) -> Option<&'n str> {
        let text = self.fixed(node, what)?;
        self.checked_name(node, what, text)
    }

    /// Sets the team of the document that is read next, from the map that has its `team` key.
    pub(crate) fn enter_team(&mut self, map: Option<&YamlNode>) {
        let team = map.and_then(|map| map.get("team")?.scalar());
        self.team = team.map(str::to_owned);
    }

    /// The name of one of the document's team's objects, written as `NAME` or `TEAM/NAME`.
    pub fn scoped_name<'n>(&mut self, node: &'n YamlNode, what: &str) -> Option<&'n str> {
        let text = self.fixed(node, what)?;
        let name = self.without_team(node, text)?;
        self.checked_name(node, what, name)
    }

    /// Like [`Self::scoped_name`], but another team's `TEAM/NAME` is accepted and keeps its team.
    pub(crate) fn input_name<'n>(&mut self, node: &'n YamlNode, what: &str) -> Option<&'n str> {
        let text = self.fixed(node, what)?;
        let (Some(team), name) = names::scoped::split_team(text) else {
            return self.checked_name(node, what, text);
        };
        if self.team.as_deref() == Some(team) {
            return self.checked_name(node, what, name);
        }
        self.checked_name(node, "a team name", team)?;
        self.checked_name(node, what, name).map(|_| text)
    }

    /// Removes the team from `TEAM/NAME`, and rejects any but the document's own.
    pub(crate) fn without_team<'t>(&mut self, node: &YamlNode, text: &'t str) -> Option<&'t str> {
        let (Some(team), name) = names::scoped::split_team(text) else {
            return Some(text);
        };
        if self.team.as_deref() == Some(team) {
            return Some(name);
        }
        if names::scoped::check_scoped(text).is_err() {
            // The caller reports it as an invalid name.
            return Some(text);
        }
        let message =
            format!("`{text}` refers to team `{team}`, which this file does not belong to");
        let hint = format!("a file can refer only to its own team's resources: use `{name}`");
        self.error_hint(DiagnosticCode::Name, node.place, message, hint);
        None
    }

    fn checked_name<'t>(&mut self, node: &YamlNode, what: &str, text: &'t str) -> Option<&'t str> {
        match names::check(text) {
            Ok(()) => Some(text),
            Err(error) => {
                let message = format!("`{}` is not {what}: {error}", shorten_for_message(text));
                match suggest_valid_name(text) {
                    Some(better) => {
                        self.error_hint(
                            DiagnosticCode::Name,
                            node.place,
                            message,
                            format!("did you mean `{better}`?"),
                        );
                    }
                    None => self.error(DiagnosticCode::Name, node.place, message),
                }
                None
            }
        }
    }

    /// A duration within inclusive limits.
    pub fn span(
        &mut self,
        node: &YamlNode,
        what: &str,
        least: TimeSpan,
        most: TimeSpan,
    ) -> Option<TimeSpan> {
        let text = self.fixed(node, what)?;
        let span: TimeSpan = self.unit(node, DiagnosticCode::Duration, text)?;
        if (least..=most).contains(&span) {
            return Some(span);
        }
        let message = format!("{what} must be between {least} and {most}, found {span}");
        self.error(DiagnosticCode::OutOfRange, node.place, message);
        None
    }

    /// A number of bytes.
    pub fn size(&mut self, node: &YamlNode, what: &str) -> Option<ByteSize> {
        let text = self.fixed(node, what)?;
        self.unit(node, DiagnosticCode::Size, text)
    }

    /// A count or percentage.
    pub fn amount(&mut self, node: &YamlNode, what: &str) -> Option<CountOrPercent> {
        let text = self.fixed(node, what)?;
        self.unit(node, DiagnosticCode::Amount, text)
    }

    fn unit<T: FromStr<Err = UnitError>>(
        &mut self,
        node: &YamlNode,
        code: DiagnosticCode,
        text: &str,
    ) -> Option<T> {
        let error = match text.parse() {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        let message = format!("`{}` cannot be read: {error}", shorten_for_message(text));
        self.error(code, node.place, message);
        None
    }

    /// Reads one of a few words and returns its index.
    pub fn choice(&mut self, node: &YamlNode, what: &str, words: &[&str]) -> Option<usize> {
        let text = self.fixed(node, what)?;
        if let Some(index) = words.iter().position(|word| *word == text) {
            return Some(index);
        }
        let message = format!("`{}` is not {what}", shorten_for_message(text));
        let hint = match suggest::nearest_match(text, words.iter().copied()) {
            Some(word) => format!("did you mean `{word}`?"),
            None => format!("use one of: {}", words.join(", ")),
        };
        self.error_hint(DiagnosticCode::UnknownValue, node.place, message, hint);
        None
    }

    /// Reports that something else was expected.
    pub fn wrong_type(&mut self, node: &YamlNode, expected: &str) {
        let message = format!("expected {expected}, found {}", node.kind());
        self.error(DiagnosticCode::WrongType, node.place, message);
    }
}

/// A text that is safe to show in a message of one line.
pub fn shorten_for_message(text: &str) -> String {
    const SHOWN: usize = 60;
    let line: String = text
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .take(SHOWN)
        .collect();
    if text.chars().count() > SHOWN {
        format!("{line}...")
    } else {
        line
    }
}

/// A URL without its user info, because diagnostics are stored and widely visible.
fn without_credentials(text: &str) -> String {
    match text
        .split_once("://")
        .and_then(|(scheme, rest)| Some((scheme, rest.split_once('@')?)))
    {
        Some((scheme, (_, host))) => format!("{scheme}://***@{host}"),
        None => text.to_owned(),
    }
}

/// Suggests a valid name by converting to lower case and replacing invalid characters with hyphens.
pub fn suggest_valid_name(text: &str) -> Option<String> {
    if !text.is_ascii() {
        return None;
    }
    let lower: String = text
        .chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() {
                c.to_ascii_lowercase()
            } else {
                '-'
            }
        })
        .collect();
    let name = lower.trim_matches('-');
    (names::check(name).is_ok() && name != text).then(|| name.to_owned())
}
