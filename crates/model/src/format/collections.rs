//! Formats of lists, and of maps whose keys the user chooses.

use std::collections::BTreeMap;

use super::*;
use crate::document::YamlKey;

/// A list of items in one format.
pub(crate) struct ListOf<F>(pub F);

impl<T, F: ValueFormat<T>> ValueFormat<Vec<T>> for ListOf<F> {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<Vec<T>> {
        reader.list(node, |reader, item| self.0.read(reader, item))
    }

    fn print(&self, items: &Vec<T>) -> JsonValue {
        let mut printed = Vec::new();
        for item in items {
            printed.push(self.0.print(item));
        }
        JsonValue::Array(printed)
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        container_schema("array", "items", self.0.schema(definitions))
    }

    fn visit(&self, items: &mut Vec<T>, path: &str, visitor: &mut TextVisitor<'_>) {
        for (index, item) in items.iter_mut().enumerate() {
            self.0.visit(item, &format!("{path}[{index}]"), visitor);
        }
    }
}

impl<F> ListOf<F> {
    /// Limits the length. `message` reports a longer list; `$MAX` in it stands for the limit.
    pub(crate) const fn at_most(self, max: usize, message: &'static str) -> BoundedList<F> {
        BoundedList {
            list: self,
            max,
            message,
        }
    }
}

/// A list with a maximum length.
pub(crate) struct BoundedList<F> {
    list: ListOf<F>,
    max: usize,
    message: &'static str,
}

impl<T, F: ValueFormat<T>> ValueFormat<Vec<T>> for BoundedList<F> {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<Vec<T>> {
        let items = self.list.read(reader, node)?;
        if items.len() > self.max {
            let message = self.message.replace("$MAX", &self.max.to_string());
            reader.error(DiagnosticCode::OutOfRange, node.place, message);
        }
        Some(items)
    }

    fn print(&self, items: &Vec<T>) -> JsonValue {
        self.list.print(items)
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        let mut schema = self.list.schema(definitions);
        schema["maxItems"] = self.max.into();
        schema
    }

    fn visit(&self, items: &mut Vec<T>, path: &str, visitor: &mut TextVisitor<'_>) {
        self.list.visit(items, path, visitor);
    }
}

/// A map whose keys the user chooses: what messages call it, the format of its values, and a
/// function that checks the key of each entry.
pub(crate) struct TableOf<F>(
    pub &'static str,
    pub F,
    pub fn(&mut DocumentReader, &YamlKey, &YamlNode),
);

/// Accepts every key of a [`TableOf`].
pub(crate) fn any_key(_: &mut DocumentReader, _: &YamlKey, _: &YamlNode) {}

impl<T, F: ValueFormat<T>> ValueFormat<BTreeMap<String, T>> for TableOf<F> {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<BTreeMap<String, T>> {
        reader.table(node, self.0, |reader, key, value| {
            self.2(reader, key, value);
            self.1.read(reader, value)
        })
    }

    fn print(&self, table: &BTreeMap<String, T>) -> JsonValue {
        let mut printed = serde_json::Map::new();
        for (key, value) in table {
            printed.insert(key.clone(), self.1.print(value));
        }
        printed.into()
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        container_schema("object", "additionalProperties", self.1.schema(definitions))
    }

    fn visit(&self, table: &mut BTreeMap<String, T>, path: &str, visitor: &mut TextVisitor<'_>) {
        for (key, value) in table {
            self.1.visit(value, &child_path(path, key), visitor);
        }
    }
}

fn container_schema(kind: &str, keyword: &str, content: JsonValue) -> JsonValue {
    let mut schema = of_type(kind);
    schema[keyword] = content;
    schema
}
