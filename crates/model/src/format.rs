//! Defines each key of a pipeline, policy or resource file once, on the field that stores it.
//!
//! ```text
//! #[derive(Serialize, Deserialize, FileKeys)]
//! #[keys(what = "a webhook gate", schema = "WebhookGate")]
//! pub struct WebhookGate {
//!     /// URL that receives the request.
//!     #[key(Rule::Web)]
//!     pub url: String,
//!     /// Maximum time to wait for the response.
//!     #[key(REQUEST_DURATION, default = TimeSpan::from_secs(10))]
//!     pub timeout: TimeSpan,
//! }
//! ```
//!
//! From this, `FileKeys` derives the reader, the printer, the JSON Schema and input substitution.
//! The first paragraph of the doc comment appears in editors and in `docs/reference/keys.md`, followed by
//! the default unless the paragraph has its own `Default:`.
//!
//! Each new field or variant also needs `#[since(Feature::X)]`; see [`crate::feature::UsesFeatures`].
//!
//! # `#[key(...)]` on a field or variant
//!
//! The first argument is the [`ValueFormat`]. It is implied for `bool`, for derived types and for
//! lists of them. Keys of type `Option`, `Vec`, `BTreeMap` and `bool` are optional.
//!
//! | option | meaning |
//! | --- | --- |
//! | `name = "for"` | The key's name, if it is not the field's name in camel case. |
//! | `alias = "most"` | An earlier name of the key. It is read, but not printed. |
//! | `default`, `default = x` | The value of an absent key. |
//! | `required`, `required_if = x` | Requires a key that would be optional. |
//! | `only_if = x` | The key is unknown unless the condition holds. |
//! | `omit`, `omit = x` | Does not print the default, or the given value. |
//! | `short` | The value can replace its map, so input errors use the map's path. |
//! | `extend = json` | Additional JSON Schema keywords. |
//! | `read`, `print`, `visit = f` | Replaces that method of the format. `f(x)` also passes `x`. |
//! | `schema = json` | With `read` and `print`, replaces the format of a value without inputs. |
//! | `flatten`, `flatten = T` | Adds the keys of the field's type, or of `T`, to this map. |
//! | `skip` | Not a key. No file has such a variant; a field is the default, or the result of `read` on the map. |
//!
//! Keys are read in field order. Expressions that run while reading can use `map`, the
//! [`MapReader`], and earlier fields, which are `None` if their value was invalid.
//!
//! # `#[keys(...)]` on a type, or on a variant with named fields
//!
//! [`MapInfo`] documents `what`, `schema`, `extend`, `order`, `nullable`, `hint` and `if_text`.
//!
//! | option | meaning |
//! | --- | --- |
//! | `one_of = &["a", "b"]` | Exactly one of these keys must be present. |
//! | `check = f` | Calls `f(reader, node, &value)` if all keys are valid. |
//! | `check = f(a, b)` | Calls `f(reader, node, &a, &b)` if these fields are valid. |
//! | `stores = T` | The keys are stored as a `T` of another shape. |
//! | `wraps = field` | With `stores`: flattens a `T` and supplies the fields that `T` skips. |
//!
//! With `stores` but without `wraps`, write `from_stored(&T) -> Self` and `into_stored(self) ->
//! Option<T>`. The conversion must lose nothing, and may fail only for keys that a check rejects.

mod collections;
mod map;
mod scalars;
mod schema;

pub(crate) use collections::*;
pub(crate) use map::*;
pub(crate) use oast_model_derive::{FileKeys, FileKeyword};
pub(crate) use scalars::*;
pub(crate) use schema::*;
pub(crate) use serde_json::{Value as JsonValue, json};

pub(crate) use crate::document::reader::shorten_for_message;
pub(crate) use crate::document::rules::TextRule;
pub(crate) use crate::document::{DiagnosticCode, DocumentReader, YamlNode};
pub(crate) use crate::feature::{Feature, UsesFeatures};

/// Receives each text that can contain inputs, with its path and the rule that it must follow.
pub(crate) type TextVisitor<'v> = dyn FnMut(&str, TextRule, &mut String) + 'v;

/// Reads a value, or reports why it is invalid.
pub(crate) type ReadFn<T> = fn(&mut DocumentReader, &YamlNode) -> Option<T>;

/// How a value of type `T` is written in a file.
pub(crate) trait ValueFormat<T> {
    /// Reads the value. Returns `None` only after it has reported an error.
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<T>;

    /// Returns the value as the file has it. Null leaves the key out.
    fn print(&self, value: &T) -> JsonValue;

    /// Returns the JSON Schema of the value.
    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue;

    /// Visits each text in the value that can contain inputs.
    fn visit(&self, _value: &mut T, _path: &str, _visitor: &mut TextVisitor<'_>) {}
}

/// A format whose reader is replaced, usually to add a check.
pub(crate) struct ReadWith<F, T>(pub F, pub ReadFn<T>);

impl<T, F: ValueFormat<T>> ValueFormat<T> for ReadWith<F, T> {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<T> {
        self.1(reader, node)
    }

    fn print(&self, value: &T) -> JsonValue {
        self.0.print(value)
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        self.0.schema(definitions)
    }

    fn visit(&self, value: &mut T, path: &str, visitor: &mut TextVisitor<'_>) {
        self.0.visit(value, path, visitor);
    }
}

/// Appends a key to a path such as `bake.steps[2]`.
pub(crate) fn child_path(path: &str, key: &str) -> String {
    match path {
        "" => key.to_owned(),
        _ => format!("{path}.{key}"),
    }
}
