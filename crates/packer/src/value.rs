//! Values of expressions, and their types.
//!
//! An unknown value is also a value: a [`DeferredValue`] records what it depends on. An expression
//! that references `build.ID` or an unset variable can therefore be parsed, displayed and
//! propagated. A secret cannot be printed, because its value is never present.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::json;

/// A value.
#[derive(Debug, Clone, PartialEq)]
pub enum HclValue {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number.
    Number(HclNumber),
    /// A string.
    Text(String),
    /// Ordered items. A set is sorted and has no duplicates.
    List(Vec<HclValue>),
    /// Values by name.
    Object(BTreeMap<String, HclValue>),
    /// Not known yet.
    Later(DeferredValue),
}

/// A number, stored as an integer whenever possible.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum HclNumber {
    /// An integer.
    Whole(i64),
    /// Any other number. Never an integer within the range of `Whole`, NaN or infinite.
    Broken(f64),
}

/// A string with placeholders, or a value of any type that is a single placeholder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeferredValue {
    /// Alternating literal text and placeholders, with at least one placeholder.
    pub pieces: Vec<DeferredPiece>,
}

/// A part of a value that is not known yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeferredPiece {
    /// Literal text.
    Text(String),
    /// The referenced value, unchanged.
    Gap(DeferredReference),
    /// A value derived from the referenced one.
    Made(DeferredReference),
}

/// The reference that a deferred value depends on, as written in the template: `var.token`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeferredReference {
    /// A variable or local that is secret.
    Secret(String),
    /// A variable that has no value.
    Variable(String),
    /// A value that only a running machine has, such as `build.ID`.
    Machine(String),
    /// A value that only a plugin can provide, such as `data.http.version`.
    Plugin(String),
    /// A file that exists only on the user's machine, such as `file("~/.ssh/id_rsa.pub")`.
    Outside(String),
}

impl DeferredReference {
    /// The reference as written in the template.
    pub fn reference(&self) -> &str {
        match self {
            Self::Secret(path)
            | Self::Variable(path)
            | Self::Machine(path)
            | Self::Plugin(path)
            | Self::Outside(path) => path,
        }
    }
}

impl DeferredValue {
    /// Creates a value that is a single placeholder.
    pub fn of(wait: DeferredReference) -> Self {
        Self {
            pieces: vec![DeferredPiece::Gap(wait)],
        }
    }

    /// Returns a deferred value derived from this one.
    pub fn derived(&self) -> Self {
        Self {
            pieces: vec![DeferredPiece::Made(self.first_dependency().clone())],
        }
    }

    /// The first reference that this value depends on.
    pub fn first_dependency(&self) -> &DeferredReference {
        let waits = self.pieces.iter().find_map(|piece| match piece {
            DeferredPiece::Text(_) => None,
            DeferredPiece::Gap(wait) | DeferredPiece::Made(wait) => Some(wait),
        });
        waits.expect("a value that is not known waits for something")
    }
}

impl fmt::Display for DeferredValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pieces.iter().try_for_each(|piece| match piece {
            DeferredPiece::Text(text) => f.write_str(text),
            DeferredPiece::Gap(wait) => write!(f, "${{{}}}", wait.reference()),
            DeferredPiece::Made(wait) => write!(f, "${{...{}...}}", wait.reference()),
        })
    }
}

/// The largest integer that a float represents without loss of precision.
const EXACT: f64 = 9_007_199_254_740_992.0;

impl HclNumber {
    /// Parses a string such as `-1.5e3`. Returns `None` if it is not a number or is too large.
    pub fn parse(text: &str) -> Option<Self> {
        if let Ok(whole) = text.parse::<i64>() {
            return Some(Self::Whole(whole));
        }
        let numeral = |c: char| matches!(c, '0'..='9' | '.' | 'e' | 'E' | '+' | '-');
        if !text.starts_with(|c: char| c.is_ascii_digit() || c == '-') || !text.chars().all(numeral)
        {
            return None;
        }
        Self::from_float(text.parse().ok()?)
    }

    /// Converts a float. Returns `None` for infinities and NaN.
    pub fn from_float(float: f64) -> Option<Self> {
        if float.fract() == 0.0 && float.abs() <= EXACT {
            #[expect(
                clippy::cast_possible_truncation,
                reason = "a whole number in this range is exact"
            )]
            return Some(Self::Whole(float as i64));
        }
        float.is_finite().then_some(Self::Broken(float))
    }

    /// The nearest float.
    #[expect(clippy::cast_precision_loss, reason = "the nearest one is wanted")]
    pub const fn float(self) -> f64 {
        match self {
            Self::Whole(whole) => whole as f64,
            Self::Broken(float) => float,
        }
    }

    /// Returns the number as an integer, if it is one.
    pub const fn as_integer(self) -> Option<i64> {
        match self {
            Self::Whole(whole) => Some(whole),
            Self::Broken(_) => None,
        }
    }
}

impl fmt::Display for HclNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Whole(whole) => write!(f, "{whole}"),
            Self::Broken(float) => write!(f, "{float}"),
        }
    }
}

impl From<&str> for HclValue {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for HclValue {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<bool> for HclValue {
    fn from(truth: bool) -> Self {
        Self::Bool(truth)
    }
}

impl From<i64> for HclValue {
    fn from(whole: i64) -> Self {
        Self::Number(HclNumber::Whole(whole))
    }
}

impl HclValue {
    /// The type in words, for messages such as "expected a string, found a list".
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "a boolean",
            Self::Number(_) => "a number",
            Self::Text(_) => "a string",
            Self::List(_) => "a list",
            Self::Object(_) => "an object",
            Self::Later(_) => "a value that is not known yet",
        }
    }

    /// Converts a string, number or boolean to a string.
    pub fn to_text(&self) -> Option<String> {
        match self {
            Self::Text(text) => Some(text.clone()),
            Self::Number(number) => Some(number.to_string()),
            Self::Bool(truth) => Some(truth.to_string()),
            _ => None,
        }
    }

    /// Finds a deferred value in this value or any nested one.
    pub fn find_deferred(&self) -> Option<&DeferredValue> {
        match self {
            Self::Later(later) => Some(later),
            Self::List(items) => items.iter().find_map(Self::find_deferred),
            Self::Object(items) => items.values().find_map(Self::find_deferred),
            _ => None,
        }
    }

    /// Approximate size in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Text(text) => 32 + text.len(),
            Self::List(items) => 32 + items.iter().map(Self::size).sum::<usize>(),
            Self::Object(items) => {
                let sizes = items
                    .iter()
                    .map(|(key, value)| 64 + key.len() + value.size());
                32 + sizes.sum::<usize>()
            }
            Self::Later(later) => 64 + 64 * later.pieces.len(),
            _ => 32,
        }
    }

    /// Converts to JSON. Deferred values become `${var.x}`.
    pub fn to_json(&self) -> serde_json::Value {
        match self {
            Self::Null => serde_json::Value::Null,
            Self::Bool(truth) => json!(truth),
            Self::Number(HclNumber::Whole(whole)) => json!(whole),
            Self::Number(HclNumber::Broken(float)) => json!(float),
            Self::Text(text) => json!(text),
            Self::List(items) => items.iter().map(Self::to_json).collect(),
            Self::Object(items) => items
                .iter()
                .map(|(key, value)| (key.clone(), value.to_json()))
                .collect(),
            Self::Later(later) => json!(later.to_string()),
        }
    }

    /// Converts a JSON value.
    pub fn from_json(json: &serde_json::Value) -> Self {
        match json {
            serde_json::Value::Null => Self::Null,
            serde_json::Value::Bool(truth) => Self::Bool(*truth),
            serde_json::Value::Number(number) => {
                HclNumber::parse(&number.to_string()).map_or(Self::Null, Self::Number)
            }
            serde_json::Value::String(text) => Self::Text(text.clone()),
            serde_json::Value::Array(items) => {
                Self::List(items.iter().map(Self::from_json).collect())
            }
            serde_json::Value::Object(items) => Self::Object(
                items
                    .iter()
                    .map(|(key, value)| (key.clone(), Self::from_json(value)))
                    .collect(),
            ),
        }
    }

    /// A stable order over all values, for sets.
    pub fn order(&self, other: &Self) -> std::cmp::Ordering {
        match (self, other) {
            (Self::Text(a), Self::Text(b)) => a.cmp(b),
            (Self::Number(a), Self::Number(b)) => a.float().total_cmp(&b.float()),
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            _ => self.to_json().to_string().cmp(&other.to_json().to_string()),
        }
    }
}

/// Formats the value as Packer's console does.
impl fmt::Display for HclValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::Later(later) => later.fmt(f),
            other => write_indented(other, f, 0),
        }
    }
}

fn write_indented(value: &HclValue, f: &mut fmt::Formatter<'_>, depth: usize) -> fmt::Result {
    let inner = "  ".repeat(depth + 1);
    let outer = "  ".repeat(depth);
    match value {
        HclValue::Null => f.write_str("null"),
        HclValue::Bool(truth) => write!(f, "{truth}"),
        HclValue::Number(number) => write!(f, "{number}"),
        HclValue::Text(text) => write!(f, "{}", json!(text)),
        HclValue::Later(later) => write!(f, "{}", json!(later.to_string())),
        HclValue::List(items) if items.is_empty() => f.write_str("[]"),
        HclValue::Object(items) if items.is_empty() => f.write_str("{}"),
        HclValue::List(items) => {
            f.write_str("[\n")?;
            for item in items {
                f.write_str(&inner)?;
                write_indented(item, f, depth + 1)?;
                f.write_str(",\n")?;
            }
            write!(f, "{outer}]")
        }
        HclValue::Object(items) => {
            f.write_str("{\n")?;
            for (key, item) in items {
                write!(f, "{inner}{} = ", json!(key))?;
                write_indented(item, f, depth + 1)?;
                f.write_str("\n")?;
            }
            write!(f, "{outer}}}")
        }
    }
}

/// The type constraint of a variable.
#[derive(Debug, Clone, PartialEq)]
pub enum HclType {
    /// Any value.
    Any,
    /// `string`
    Text,
    /// `number`
    Number,
    /// `bool`
    Bool,
    /// `list(...)`
    List(Box<HclType>),
    /// `set(...)`
    Set(Box<HclType>),
    /// `map(...)`
    Map(Box<HclType>),
    /// `tuple([...])`
    Tuple(Vec<HclType>),
    /// `object({...})`
    Object(BTreeMap<String, ObjectMember>),
}

/// An attribute of an object type.
#[derive(Debug, Clone, PartialEq)]
pub struct ObjectMember {
    /// Its type.
    pub kind: HclType,
    /// The default value, or `None` if the attribute is required.
    pub default: Option<HclValue>,
}

impl fmt::Display for HclType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Text => f.write_str("string"),
            Self::Number => f.write_str("number"),
            Self::Bool => f.write_str("bool"),
            Self::List(of) => write!(f, "list({of})"),
            Self::Set(of) => write!(f, "set({of})"),
            Self::Map(of) => write!(f, "map({of})"),
            Self::Tuple(of) => {
                let of: Vec<String> = of.iter().map(ToString::to_string).collect();
                write!(f, "tuple([{}])", of.join(", "))
            }
            Self::Object(members) => {
                let member = |(name, member): (&String, &ObjectMember)| match member.default {
                    None => format!("{name} = {}", member.kind),
                    Some(_) => format!("{name} = optional({})", member.kind),
                };
                let members: Vec<String> = members.iter().map(member).collect();
                write!(f, "object({{{}}})", members.join(", "))
            }
        }
    }
}

impl HclType {
    /// Converts the value to this type, or explains why it cannot be converted.
    pub fn convert(&self, value: HclValue) -> Result<HclValue, String> {
        if matches!(value, HclValue::Null | HclValue::Later(_)) {
            return Ok(value);
        }
        let wrong = |value: &HclValue| Err(format!("expected {self}, found {}", value.kind()));
        match (self, value) {
            (Self::Any, value) => Ok(value),
            (Self::Text, value) => match value.to_text() {
                Some(text) => Ok(HclValue::Text(text)),
                None => wrong(&value),
            },
            (Self::Number, value @ HclValue::Number(_))
            | (Self::Bool, value @ HclValue::Bool(_)) => Ok(value),
            (Self::Number, HclValue::Text(text)) => HclNumber::parse(&text)
                .map(HclValue::Number)
                .ok_or_else(|| format!("expected a number, found {text:?}")),
            (Self::Bool, HclValue::Text(text)) => match text.as_str() {
                "true" | "1" => Ok(HclValue::Bool(true)),
                "false" | "0" => Ok(HclValue::Bool(false)),
                _ => Err(format!("expected true or false, found {text:?}")),
            },
            (Self::List(of) | Self::Set(of), HclValue::List(items)) => {
                let items = items.into_iter().map(|item| of.convert(item));
                let mut items = items.collect::<Result<Vec<HclValue>, String>>()?;
                if **of == Self::Any {
                    unify_types(items.iter_mut());
                }
                if matches!(self, Self::Set(_)) {
                    sort_and_dedup(&mut items);
                }
                Ok(HclValue::List(items))
            }
            (Self::Map(of), HclValue::Object(items)) => {
                let items = items.into_iter();
                let items = items.map(|(key, item)| Ok((key, of.convert(item)?)));
                let mut items = items.collect::<Result<BTreeMap<String, HclValue>, String>>()?;
                if **of == Self::Any {
                    unify_types(items.values_mut());
                }
                Ok(HclValue::Object(items))
            }
            (Self::Tuple(types), HclValue::List(items)) => {
                if types.len() != items.len() {
                    return Err(format!(
                        "expected {} items, found {}",
                        types.len(),
                        items.len()
                    ));
                }
                let items = types.iter().zip(items).map(|(of, item)| of.convert(item));
                items
                    .collect::<Result<Vec<HclValue>, String>>()
                    .map(HclValue::List)
            }
            (Self::Object(members), HclValue::Object(mut items)) => {
                let mut object = BTreeMap::new();
                for (name, member) in members {
                    let item = match (items.remove(name), &member.default) {
                        (Some(HclValue::Null) | None, Some(default)) => default.clone(),
                        (Some(item), _) => item,
                        (None, None) => return Err(format!("`{name}` is missing")),
                    };
                    let item = member.kind.convert(item);
                    let item = item.map_err(|why| format!("`{name}`: {why}"))?;
                    object.insert(name.clone(), item);
                }
                Ok(HclValue::Object(object))
            }
            (_, value) => wrong(&value),
        }
    }
}

/// Sorts the items and removes duplicates.
pub fn sort_and_dedup(items: &mut Vec<HclValue>) {
    items.sort_by(HclValue::order);
    items.dedup();
}

/// Converts all items to strings if strings are mixed with numbers or booleans.
fn unify_types<'a>(items: impl Iterator<Item = &'a mut HclValue>) {
    let items: Vec<&mut HclValue> = items.collect();
    let kinds: BTreeSet<&str> = items.iter().map(|item| item.kind()).collect();
    if kinds.len() < 2 || !kinds.contains("a string") {
        return;
    }
    for item in items {
        if let Some(text) = item.to_text() {
            *item = HclValue::Text(text);
        }
    }
}
