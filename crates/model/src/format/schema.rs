//! Builds JSON Schemas in draft 7, which editors support best.
//!
//! A choice is an object with optional keys and a limit on their number. Editors report false
//! errors for `anyOf`, so the schemas do not use it.

use serde_json::Map;

use super::{JsonValue, json};

/// The named schemas that a document refers to.
#[derive(Default)]
pub(crate) struct SchemaDefinitions {
    named: Map<String, JsonValue>,
    /// Inlines all maps, and describes names, durations and texts as plain strings.
    is_inlined: bool,
}

impl SchemaDefinitions {
    /// Starts a schema that has no named definitions.
    pub(crate) fn inlined() -> Self {
        Self {
            is_inlined: true,
            ..Self::default()
        }
    }

    /// Defines a named schema and returns a reference to it.
    ///
    /// Editors show the innermost description. It therefore stays outside the definition, where a
    /// key can replace it. Draft 7 ignores the siblings of `$ref`, hence the `allOf`.
    pub(crate) fn define(&mut self, name: &str, description: &str, schema: JsonValue) -> JsonValue {
        if self.is_inlined {
            return with_description(description, schema);
        }
        self.named.insert(name.to_owned(), schema);
        let target = format!("#/definitions/{name}");
        json!({ "description": description, "allOf": [{ "$ref": target }] })
    }

    /// Like [`Self::define`], for a scalar.
    pub(crate) fn scalar(&mut self, name: &str, description: &str, schema: JsonValue) -> JsonValue {
        match self.is_inlined {
            true => of_type("string"),
            false => self.define(name, description, schema),
        }
    }

    /// Completes the schema of a file of the given kind.
    pub(crate) fn into_document(self, kind: &str, root: JsonValue) -> JsonValue {
        let header = json!({
            "$schema": "http://json-schema.org/draft-07/schema#",
            "title": format!("Oast {kind}"),
        });
        let mut document = with_keywords(header, root);
        if !self.named.is_empty() {
            document["definitions"] = self.named.into();
        }
        document["$id"] = format!("urn:oast:schema:{kind}:v1").into();
        document
    }
}

/// Collects the schemas of a map's keys.
pub(crate) struct MapSchema<'d> {
    pub(crate) definitions: &'d mut SchemaDefinitions,
    pub(crate) properties: Map<String, JsonValue>,
    pub(super) required: Vec<&'static str>,
}

impl<'d> MapSchema<'d> {
    pub(crate) fn new(definitions: &'d mut SchemaDefinitions) -> Self {
        Self {
            definitions,
            properties: Map::new(),
            required: Vec::new(),
        }
    }

    /// Adds a key. Its description replaces that of its format.
    pub(crate) fn key(&mut self, key: &'static str, text: &str, required: bool, schema: JsonValue) {
        self.properties
            .insert(key.to_owned(), with_description(text, schema));
        if required {
            self.required.push(key);
        }
    }

    /// Describes another name of a key that is already described.
    pub(crate) fn alias(&mut self, key: &str, alias: &str) {
        let mut schema = self.properties[key].clone();
        schema["description"] = format!("Another name for `{key}`.").into();
        schema["deprecated"] = true.into();
        self.properties.insert(alias.to_owned(), schema);
    }

    /// Appends a scalar default to the description of a key.
    pub(crate) fn describe_default(&mut self, key: &str, default: JsonValue) {
        let default = match default {
            JsonValue::String(text) if !text.is_empty() => text,
            JsonValue::Bool(_) | JsonValue::Number(_) => default.to_string(),
            _ => return,
        };
        if let JsonValue::String(text) = &mut self.properties[key]["description"] {
            *text = format!("{text} Default: `{default}`.");
        }
    }
}

/// Sets the description of a schema, as its first keyword.
pub(super) fn with_description(text: &str, mut schema: JsonValue) -> JsonValue {
    if let JsonValue::Object(keywords) = &mut schema {
        keywords.shift_insert(0, "description".to_owned(), text.into());
    }
    schema
}

/// Adds the keywords of `extra` to a schema, replacing those that it already has.
pub(crate) fn with_keywords(mut schema: JsonValue, extra: JsonValue) -> JsonValue {
    if let (JsonValue::Object(schema), JsonValue::Object(extra)) = (&mut schema, extra) {
        schema.extend(extra);
    }
    schema
}

/// Returns the schema of any value of a JSON type.
pub(crate) fn of_type(name: &str) -> JsonValue {
    json!({ "type": name })
}

/// Returns the schema of a string that matches a regular expression.
pub(crate) fn pattern_schema(pattern: &str) -> JsonValue {
    json!({ "type": "string", "pattern": pattern })
}

/// Returns the schema of an integer within inclusive limits.
pub(crate) fn integer_between(min: u32, max: u32) -> JsonValue {
    json!({ "type": "integer", "minimum": min, "maximum": max })
}

/// Returns the keywords that limit the number of keys in a map.
pub(crate) fn key_count(min: usize, max: usize) -> JsonValue {
    json!({ "minProperties": min, "maxProperties": max })
}
