//! A daemon's configuration: one TOML file and a few environment variables.
//!
//! Parsing is a pure function of the file's text and an [`EnvLookup`], so a test can pass a map.
//! Every configuration struct follows the same conventions:
//!
//! - `#[serde(deny_unknown_fields, default)]`, so that a misspelled key is an error;
//! - durations and sizes as [`TimeSpan`] and [`ByteSize`] (`"30s"`, `"4GiB"`), never bare integers;
//! - each field's documentation gives its meaning, unit, default and limits;
//! - [`Validate`] also checks relations between fields, and reports every problem at once.
//!
//! An error names the file, the line and the column, or the environment variable.

use std::fmt;
use std::path::{Path, PathBuf};

use oast_types::text;
use oast_types::units::parse_bool;
pub use oast_types::units::{ByteSize, TimeSpan};
use serde::de::DeserializeOwned;
use toml::{Table, Value};

/// Where environment variables come from: the process, or a test's map.
pub type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The process environment. Variables that are not UTF-8 count as unset.
#[must_use]
#[expect(
    clippy::disallowed_methods,
    reason = "this module is where the environment is read"
)]
pub fn process_env(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// An environment variable that stands for one field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EnvKey {
    /// The variable, e.g. `OAST_LOG`.
    pub var: &'static str,
    /// The field it overrides, with dots between tables, e.g. `log.filter`.
    pub field: &'static str,
    /// How its text is read.
    pub kind: EnvKind,
}

/// How the text of an environment variable becomes a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EnvKind {
    /// As it stands: strings, paths, addresses, durations, sizes.
    Text,
    /// As the right side of a TOML line: numbers, booleans, lists.
    Toml,
    /// Texts with commas between them, or a list as in TOML.
    List,
}

/// The variables every daemon understands.
pub const COMMON_ENV: [EnvKey; 1] = [EnvKey {
    var: "OAST_LOG",
    field: "log.filter",
    kind: EnvKind::Text,
}];

/// Checks what the types cannot: limits and relations between fields.
pub trait Validate {
    /// Adds every problem it finds.
    fn validate(&self, problems: &mut ConfigProblems);
}

/// What [`Validate`] found, each with the field it is about.
#[derive(Debug, Default)]
pub struct ConfigProblems(Vec<String>);

impl ConfigProblems {
    /// Records the problem `why` for `field` unless `holds` is true.
    pub fn require(&mut self, holds: bool, field: &str, why: impl fmt::Display) {
        if !holds {
            self.0.push(format!("{field}: {why}"));
        }
    }
}

/// The configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read configuration file {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        #[source]
        err: std::io::Error,
    },
    /// The text is not what the daemon expects. `place` is `file:line:column` where known.
    #[error("{place}: {}", without_urls(message))]
    Parse {
        /// Where.
        place: String,
        /// What.
        message: String,
    },
    /// A variable cannot be read as its kind.
    #[error(
        "environment variable {var}={:?} for {field}: {message}",
        without_urls(text)
    )]
    Env {
        /// The variable.
        var: &'static str,
        /// The field it stands for.
        field: &'static str,
        /// Its text.
        text: String,
        /// What is wrong with it.
        message: String,
    },
    /// Everything parsed but it does not make sense together.
    #[error("{place}: {}", problems.join("; "))]
    Invalid {
        /// The file, or words for "no file".
        place: String,
        /// Each problem with its field.
        problems: Vec<String>,
    },
}

/// Masks the URLs in a quoted value, also those without a scheme: any part may be a credential.
fn without_urls(text: &str) -> String {
    let ends_word = |c: char| c.is_whitespace() || "\"`".contains(c);
    let mask = |piece: &str| {
        let word = piece.trim_end_matches(ends_word);
        let is_url = word
            .split_once(['/', '@', '?'])
            .is_some_and(|(start, rest)| {
                start.contains(char::is_alphanumeric) && rest.contains(char::is_alphanumeric)
            });
        match is_url {
            true => format!("URL{}", &piece[word.len()..]),
            false => piece.to_owned(),
        }
    };
    text.split_inclusive(ends_word).map(mask).collect()
}

/// For reading a file before its kind is known.
impl Validate for Table {
    fn validate(&self, _: &mut ConfigProblems) {}
}

impl ConfigError {
    /// Whether starting again fails the same way. An unreadable file may be on a late mount.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        match self {
            ConfigError::Read { err, .. } => err.kind() == std::io::ErrorKind::InvalidData,
            ConfigError::Parse { .. } | ConfigError::Env { .. } | ConfigError::Invalid { .. } => {
                true
            }
        }
    }
}

/// Reads the file at `path`, if one is given, and applies the environment overrides.
///
/// # Errors
/// See [`ConfigError`]. Each variant names the location.
pub fn load<T: DeserializeOwned + Validate>(
    path: Option<&Path>,
    keys: &[EnvKey],
    env: EnvLookup<'_>,
) -> Result<T, ConfigError> {
    let Some(path) = path else {
        return parse_config("", "defaults", keys, env);
    };
    let unread = |err| ConfigError::Read {
        path: path.to_owned(),
        err,
    };
    let bytes = std::fs::read(path).map_err(unread)?;
    let text = text::decode(bytes)
        .map_err(|why| unread(std::io::Error::new(std::io::ErrorKind::InvalidData, why)))?;
    parse_config(&text, &path.display().to_string(), keys, env)
}

/// The pure part of [`load`]. Error messages refer to `text` as `name`.
///
/// # Errors
/// As for [`load`], except for read errors.
pub fn parse_config<T: DeserializeOwned + Validate>(
    text: &str,
    name: &str,
    keys: &[EnvKey],
    env: EnvLookup<'_>,
) -> Result<T, ConfigError> {
    // TOML has no line end of CR alone, which the documented encodings include.
    let text = &text.replace("\r\n", "\n").replace('\r', "\n");
    let alone = toml::from_str::<T>(text);
    let overrides: Vec<(EnvKey, String)> = keys
        .iter()
        .filter_map(|key| Some((*key, env(key.var)?)))
        .collect();
    let value = if overrides.is_empty() {
        alone.map_err(|err| error_with_position(&err, text, name))?
    } else {
        let mut table: Table = text
            .parse()
            .map_err(|err| error_with_position(&err, text, name))?;
        for (key, given) in &overrides {
            apply_override(&mut table, key, given)?;
        }
        table.try_into::<T>().map_err(|merged| {
            // Spans are lost in the merged table. If the file alone fails in the same way, report
            // its location; otherwise a variable caused the error.
            match alone {
                Err(err) if err.message() == merged.message() => {
                    error_with_position(&err, text, name)
                }
                _ => ConfigError::Parse {
                    place: format!("{name} with {}", format_variable_names(&overrides)),
                    message: merged.message().to_owned(),
                },
            }
        })?
    };
    let mut problems = ConfigProblems::default();
    value.validate(&mut problems);
    if problems.0.is_empty() {
        return Ok(value);
    }
    let place = match overrides.as_slice() {
        [] => name.to_owned(),
        some => format!("{name} with {}", format_variable_names(some)),
    };
    Err(ConfigError::Invalid {
        place,
        problems: problems.0,
    })
}

fn format_variable_names(overrides: &[(EnvKey, String)]) -> String {
    let names: Vec<&str> = overrides.iter().map(|(key, _)| key.var).collect();
    names.join(", ")
}

/// Writes one variable's value into the table, creating intermediate tables as needed.
fn apply_override(table: &mut Table, key: &EnvKey, override_text: &str) -> Result<(), ConfigError> {
    let wrong = |message: String| ConfigError::Env {
        var: key.var,
        field: key.field,
        text: override_text.to_owned(),
        message,
    };
    let value = match key.kind {
        EnvKind::Text => Value::String(override_text.to_owned()),
        EnvKind::List if !override_text.trim_start().starts_with('[') => {
            let items = override_text.split(',').map(str::trim);
            let items = items.filter(|item| !item.is_empty());
            Value::Array(items.map(|item| Value::String(item.to_owned())).collect())
        }
        EnvKind::Toml | EnvKind::List => {
            let line = format!("v = {override_text}");
            let expected = r#"write a TOML value, such as true, false, 4, "text" or ["a", "b"]"#;
            let mut parsed: Table = line.parse().map_err(|_| wrong(expected.to_owned()))?;
            parsed
                .remove("v")
                .ok_or_else(|| wrong("more than one value".to_owned()))?
        }
    };
    let mut here = table;
    let mut path = key.field.split('.').peekable();
    while let Some(part) = path.next() {
        if path.peek().is_none() {
            here.insert(part.to_owned(), value);
            return Ok(());
        }
        let next = here
            .entry(part)
            .or_insert_with(|| Value::Table(Table::new()));
        here = next
            .as_table_mut()
            .ok_or_else(|| wrong(format!("{part} is not a table")))?;
    }
    Ok(())
}

/// Turns the parser's byte range into `file:line:column`.
fn error_with_position(err: &toml::de::Error, text: &str, name: &str) -> ConfigError {
    let place = match err.span() {
        Some(span) => {
            let before = &text[..text.floor_char_boundary(span.start)];
            let line = before.matches('\n').count() + 1;
            let start = before.rfind('\n').map_or(0, |at| at + 1);
            let column = before[start..].chars().count() + 1;
            format!("{name}:{line}:{column}")
        }
        None => name.to_owned(),
    };
    let line = err.span().and_then(|span| {
        let start = text[..text.floor_char_boundary(span.start)]
            .rfind('\n')
            .map_or(0, |at| at + 1);
        text[start..].lines().next()
    });
    ConfigError::Parse {
        place,
        message: line
            .and_then(missing_quotes_hint)
            .or_else(|| needlessly_quoted(err, text))
            .unwrap_or_else(|| err.message().trim().to_owned()),
    }
}

/// Explains a number or boolean in quotes, which TOML reads as a string.
fn needlessly_quoted(err: &toml::de::Error, text: &str) -> Option<String> {
    let source_text = text.get(err.span()?)?;
    let value = source_text.trim_matches(['"', '\'']).trim();
    let expected = err.message().strip_prefix("invalid type: string")?;
    let suggestion = match expected.contains("expected a boolean") {
        true => parse_bool(value)?.to_string(),
        false => {
            let is_number = [
                "expected u",
                "expected i",
                "expected f",
                "expected a nonzero",
            ]
            .iter()
            .any(|kind| expected.contains(kind));
            (is_number && value.parse::<f64>().is_ok()).then(|| value.to_owned())?
        }
    };
    Some(format!(
        "{source_text} is a string: use {suggestion} without quotes"
    ))
}

/// Explains a value that TOML cannot parse because it lacks quotes. The parser treats it as a
/// number or date.
fn missing_quotes_hint(line: &str) -> Option<String> {
    let (_, value) = line.split_once('=')?;
    let value = value.split(" #").next()?.trim();
    let is_read = format!("v = {value}").parse::<Table>().is_ok();
    if is_read || value.is_empty() || value.starts_with(['"', '\'', '[', '{']) {
        return None;
    }
    let suggestion = match parse_bool(value) {
        Some(suggestion) => suggestion.to_string(),
        None => {
            let is_quote = |c: char| matches!(c, '\u{2018}'..='\u{201f}' | '"' | '\'');
            format!("{:?}", value.trim_matches(is_quote))
        }
    };
    Some(format!(
        "`{value}` is not a valid TOML value: use {suggestion}"
    ))
}

#[cfg(test)]
mod tests;
