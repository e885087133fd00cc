//! A YAML value with its source position.

use super::diagnostic::TextSpan;

/// A value and its position.
#[derive(Debug, Clone, PartialEq)]
pub struct YamlNode {
    /// The value.
    pub value: YamlValue,
    /// Its start, and the length to highlight for the user.
    pub place: TextSpan,
}

/// An untyped YAML value.
#[derive(Debug, Clone, PartialEq)]
pub enum YamlValue {
    /// A string, number, boolean or null. The type that the reader expects decides which.
    Scalar {
        /// The text, unquoted and unescaped.
        text: String,
        /// Neither quoted nor a block, so it may be a number, a boolean or null.
        plain: bool,
    },
    /// `- item`
    List(Vec<YamlNode>),
    /// `key: value`, in the order of the file, keys unique.
    Map(Vec<(YamlKey, YamlNode)>),
    /// `!!binary`: the base64 text as written. It occurs only in files that Python programs read.
    Binary(String),
}

/// The key of a map's entry.
#[derive(Debug, Clone, PartialEq)]
pub struct YamlKey {
    /// The text, unquoted and unescaped.
    pub text: String,
    /// Its position.
    pub place: TextSpan,
}

impl YamlNode {
    /// Whether this is YAML's null: an empty value, `~` or `null`.
    pub fn is_null(&self) -> bool {
        matches!(&self.value, YamlValue::Scalar { text, plain: true } if matches!(text.as_str(), "" | "~" | "null" | "Null" | "NULL"))
    }

    /// The text of a non-null scalar.
    pub fn scalar(&self) -> Option<&str> {
        match &self.value {
            YamlValue::Scalar { text, .. } if !self.is_null() => Some(text),
            _ => None,
        }
    }

    /// The value under `key`, when this is a map that has it.
    pub fn get(&self, key: &str) -> Option<&YamlNode> {
        match &self.value {
            YamlValue::Map(entries) => entries
                .iter()
                .find(|(k, _)| k.text == key)
                .map(|(_, node)| node),
            _ => None,
        }
    }

    /// Returns the place of the value under `key`, or of this node if it has no such key.
    pub fn place_of(&self, key: &str) -> TextSpan {
        self.get(key).unwrap_or(self).place
    }

    /// The kind of value in words, for "expected a map, found a list".
    pub fn kind(&self) -> &'static str {
        match &self.value {
            YamlValue::Scalar { .. } if self.is_null() => "nothing",
            YamlValue::Scalar { plain: true, text } if text.parse::<i64>().is_ok() => "a number",
            YamlValue::Scalar { plain: true, text }
                if matches!(text.as_str(), "true" | "false") =>
            {
                "a boolean"
            }
            YamlValue::Scalar { .. } => "a string",
            YamlValue::List(_) => "a list",
            YamlValue::Map(_) => "a map",
            YamlValue::Binary(_) => "binary data",
        }
    }
}
