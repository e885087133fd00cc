//! The format of a map with known keys. The code that `FileKeys` derives calls into this module.

use std::marker::PhantomData;

use serde_json::Map;

use super::schema::with_description;
use super::*;
use crate::document::{YamlKey, YamlValue, suggest};

/// A group of keys: a whole map, or a part that is flattened into one. Always derived.
pub(crate) trait FileKeys {
    /// The type that stores the values; `Self` unless `stores` is given.
    type Stored;

    fn read_keys(map: &mut MapReader<'_>) -> Option<Self::Stored>;
    fn print_keys(value: &Self::Stored, map: &mut MapPrinter);
    fn describe_keys(map: &mut MapSchema<'_>);
    fn visit_keys(value: &mut Self::Stored, path: &str, visitor: &mut TextVisitor<'_>);
}

/// The format of a map with the keys of `K`, available as `K::FORMAT`.
pub(crate) struct MapFormat<K>(&'static MapInfo, PhantomData<K>);

impl<K> MapFormat<K> {
    pub(crate) const fn new(info: &'static MapInfo) -> Self {
        Self(info, PhantomData)
    }
}

impl<K: FileKeys> ValueFormat<K::Stored> for MapFormat<K> {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<K::Stored> {
        self.0.read(reader, node, K::read_keys)
    }

    fn print(&self, value: &K::Stored) -> JsonValue {
        self.0.print(&|map| K::print_keys(value, map))
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        self.0.schema(definitions, K::describe_keys)
    }

    fn visit(&self, value: &mut K::Stored, path: &str, visitor: &mut TextVisitor<'_>) {
        K::visit_keys(value, path, visitor);
    }
}

/// The options of `#[keys(...)]` that apply to the map as a whole.
pub(crate) struct MapInfo {
    /// What messages call the map, such as "a gate". Types that are only flattened leave it out.
    pub what: &'static str,
    /// The first paragraph of the type's doc comment.
    pub description: &'static str,
    /// The public name of the map's definition in the JSON Schema. Without one it is inlined.
    pub schema: Option<&'static str>,
    /// Additional JSON Schema keywords.
    pub extend: Option<fn() -> JsonValue>,
    /// Keys that are printed first, separated by spaces. The others follow in field order, which
    /// cannot change because it determines the stored bytes.
    pub order: &'static str,
    /// Whether an empty value means `{}`.
    pub nullable: bool,
    /// Each `hint`: unknown keys separated by spaces, or `*` for any, and the advice for them.
    pub hints: &'static [(&'static str, &'static str)],
    /// Code, message and hint for a text in place of the map. `$TEXT` in the hint is that text.
    pub if_text: Option<(DiagnosticCode, &'static str, &'static str)>,
}

impl MapInfo {
    pub(crate) fn read<T>(
        &self,
        reader: &mut DocumentReader,
        node: &YamlNode,
        read_keys: fn(&mut MapReader<'_>) -> Option<T>,
    ) -> Option<T> {
        let mut map = self.open(reader, node)?;
        let value = read_keys(&mut map);
        map.finish(self);
        value
    }

    fn open<'r>(
        &self,
        reader: &'r mut DocumentReader,
        node: &'r YamlNode,
    ) -> Option<MapReader<'r>> {
        if let (Some(text), Some((code, message, hint))) = (node.scalar(), self.if_text) {
            let hint = hint.replace("$TEXT", &shorten_for_message(text));
            reader.error_hint(code, node.place, message, hint);
            return None;
        }
        let what = self.what;
        let entries = match &node.value {
            YamlValue::Map(entries) => entries.as_slice(),
            _ if self.nullable && node.is_null() => &[],
            _ => {
                let message = format!(
                    "{what} must be a map of keys and values, found {}",
                    node.kind()
                );
                reader.error(DiagnosticCode::WrongType, node.place, message);
                return None;
            }
        };
        Some(MapReader {
            reader,
            node,
            what,
            chosen: None,
            choices: &[],
            entries,
            known: Vec::new(),
            missing: Vec::new(),
        })
    }

    pub(crate) fn print(&self, print_keys: &dyn Fn(&mut MapPrinter)) -> JsonValue {
        let mut map = MapPrinter(Map::new());
        print_keys(&mut map);
        self.ordered(map.0)
    }

    pub(crate) fn schema(
        &self,
        definitions: &mut SchemaDefinitions,
        describe_keys: fn(&mut MapSchema<'_>),
    ) -> JsonValue {
        let mut map = MapSchema::new(definitions);
        describe_keys(&mut map);
        let mut schema = match self.nullable {
            true => json!({ "type": ["object", "null"] }),
            false => of_type("object"),
        };
        if !map.properties.is_empty() {
            schema["properties"] = self.ordered(map.properties);
        }
        schema["additionalProperties"] = false.into();
        if !map.required.is_empty() {
            schema["required"] = map.required.into();
        }
        if let Some(extra) = self.extend {
            schema = with_keywords(schema, extra());
        }
        match self.schema {
            Some(name) => definitions.define(name, self.description, schema),
            None => with_description(self.description, schema),
        }
    }

    fn ordered(&self, mut entries: Map<String, JsonValue>) -> JsonValue {
        for key in self.order.rsplit(' ') {
            if let Some(value) = entries.shift_remove(key) {
                entries.shift_insert(0, key.to_owned(), value);
            }
        }
        entries.into()
    }

    fn hint(&self, key: &str) -> Option<&'static str> {
        let applies = |keys: &str| keys == "*" || keys.split(' ').any(|listed| listed == key);
        let hint_entry = self.hints.iter().find(|(keys, _)| applies(keys));
        hint_entry.map(|(_, hint)| *hint)
    }
}

/// Collects the printed keys of a map.
pub(crate) struct MapPrinter(Map<String, JsonValue>);

impl MapPrinter {
    pub(crate) fn key(&mut self, key: &str, value: JsonValue) {
        if !value.is_null() {
            self.0.insert(key.to_owned(), value);
        }
    }
}

/// Hands out the entries of a map by key, then reports the unknown and the missing keys.
pub(crate) struct MapReader<'r> {
    pub reader: &'r mut DocumentReader,
    pub node: &'r YamlNode,
    pub what: &'static str,
    /// The key that [`Self::one_of`] found.
    pub chosen: Option<&'static str>,
    choices: &'static [&'static str],
    entries: &'r [(YamlKey, YamlNode)],
    known: Vec<&'static str>,
    missing: Vec<&'static str>,
}

impl<'r> MapReader<'r> {
    /// Whether the map has the key, valid or not.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.node.get(key).is_some()
    }

    /// Returns a key's value and adds the key to the reader's path, until `DocumentReader::leave`.
    pub(crate) fn enter(&mut self, key: &'static str) -> Option<&'r YamlNode> {
        if !self.choices.contains(&key) {
            self.known.push(key);
        } else if self.chosen != Some(key) {
            return None;
        }
        let value = self.node.get(key)?;
        self.reader.enter(key);
        Some(value)
    }

    /// Like [`Self::enter`], for a key with two names.
    pub(crate) fn enter_either(
        &mut self,
        key: &'static str,
        alias: &'static str,
    ) -> Option<&'r YamlNode> {
        let Some(value) = self.node.get(alias) else {
            return self.enter(key);
        };
        if self.has(key) {
            let message = format!("`{alias}` is an alias for `{key}`, which is also set");
            let (code, hint) = (DiagnosticCode::Contradiction, format!("remove `{alias}`"));
            self.reader.error_hint(code, value.place, message, hint);
        }
        self.known.push(key);
        self.enter(alias)
    }

    /// Records that a required key is absent. It is reported unless it turns out to be misspelled.
    pub(crate) fn missing(&mut self, key: &'static str) {
        self.missing.push(key);
    }

    /// Chooses the first of `keys` in the file. Later ones are reported and not read.
    pub(crate) fn one_of(&mut self, keys: &'static [&'static str]) -> Option<&'static str> {
        self.known.extend(keys);
        self.choices = keys;
        for (written, _) in self.entries {
            let Some(key) = keys.iter().find(|key| **key == written.text) else {
                continue;
            };
            let first = *self.chosen.get_or_insert(key);
            if first != *key {
                let message = format!(
                    "{} can have only one kind: `{first}` cannot be combined with `{key}`",
                    self.what
                );
                let hint = "start a new item with `- `";
                self.reader.error_hint(
                    DiagnosticCode::SeveralChoices,
                    written.place,
                    message,
                    hint,
                );
            }
        }
        self.chosen
    }

    /// Whether the map needs one of several keys and has none.
    pub(crate) fn lacks_choice(&self) -> bool {
        !self.choices.is_empty() && self.chosen.is_none()
    }

    fn finish(mut self, info: &MapInfo) {
        let mut has_unknown = false;
        for (key, _) in self.entries {
            if self.known.contains(&key.text.as_str()) {
                continue;
            }
            has_unknown = true;
            let message = format!(
                "{} does not support the key `{}`",
                self.what,
                shorten_for_message(&key.text)
            );
            let nearest = suggest::nearest_match(&key.text, self.known.iter().copied());
            // A key that the hint names is not reported as missing, too.
            let hint = match (info.hint(&key.text), nearest) {
                (Some(hint), _) => {
                    self.missing
                        .retain(|key| !hint.starts_with(&format!("use `{key}` instead")));
                    hint.to_owned()
                }
                (None, _) if key.text == "<<" => {
                    "merge keys are not part of YAML 1.2: list the keys explicitly".to_owned()
                }
                (None, Some(word)) => {
                    self.missing.retain(|key| *key != word);
                    format!("did you mean `{word}`?")
                }
                (None, None) => format!("the valid keys are {}", quoted_list(&self.known)),
            };
            self.reader
                .error_hint(DiagnosticCode::UnknownKey, key.place, message, hint);
        }
        for key in &self.missing {
            let message = format!("{} needs the key `{key}`", self.what);
            self.reader
                .error(DiagnosticCode::MissingKey, self.node.place, message);
        }
        // An unknown key was probably meant as the choice, and has been reported.
        if self.lacks_choice() && !has_unknown {
            let message = format!(
                "{} needs one of the keys {}",
                self.what,
                quoted_list(self.choices)
            );
            self.reader
                .error(DiagnosticCode::NoChoice, self.node.place, message);
        }
    }
}

fn quoted_list(keys: &[&str]) -> String {
    keys.iter()
        .map(|key| format!("`{key}`"))
        .collect::<Vec<_>>()
        .join(", ")
}
