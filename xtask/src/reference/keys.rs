//! Generates the reference of pipeline, resource and policy keys from the committed JSON Schemas.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::workspace::CargoWorkspace;

const INTRODUCTION: &str = "\
# Pipeline, resource and policy keys

This page lists every key of the YAML files. `cargo xtask reference` generates it from the schemas in `docs/schema/`.
In a heading, `[]` is an item of a list and `*` is an entry of a map.

| Type | Meaning |
| --- | --- |
| text | A string. In a pipeline, it can contain `${{ inputs.NAME }}`. |
| string | A string that cannot contain inputs. |
| name | Up to 63 lowercase letters, digits and hyphens. It starts with a letter and does not end with a hyphen. |
| duration | A number with a unit, such as `250ms`, `30s` or `1h30m`. |
| size | A number with a binary unit, such as `512MiB` or `4GiB`. |
| amount | A number of instances such as `2`, or a percentage such as `25%`. |
";

pub fn render_page(workspace: &CargoWorkspace) -> Result<String> {
    let mut writer = SectionWriter::default();
    let mut page = INTRODUCTION.to_owned();
    for title in ["Pipeline", "Resource", "Policy"] {
        let path = format!("docs/schema/{}.v1.json", title.to_lowercase());
        let text = fs::read_to_string(workspace.root.join(&path)).context(path.clone())?;
        let schema: Value = serde_json::from_str(&text).context(path)?;
        writer.definitions = schema["definitions"].clone();
        page += &writer.section(&format!("## {title}"), "", &schema);
        for rule in schema["allOf"].as_array().into_iter().flatten() {
            let kind = str_or_empty(&rule["if"]["properties"]["kind"]["const"]);
            let spec = &rule["then"]["properties"]["spec"];
            page += &writer.section(&format!("## {kind} `spec`"), "spec", spec);
        }
    }
    Ok(page)
}

#[derive(Default)]
struct SectionWriter {
    definitions: Value,
    /// The path under which each named definition is documented. Later uses link to it.
    documented: BTreeMap<String, String>,
}

impl SectionWriter {
    /// Returns the table of a map's keys, followed by the sections of the maps inside it.
    fn section(&mut self, heading: &str, path: &str, schema: &Value) -> String {
        let mut text = format!("\n{heading}\n\n");
        if let Some(description) = schema["description"].as_str()
            && !heading.starts_with("###")
        {
            let _ = writeln!(text, "{description}\n");
        }
        if schema["maxProperties"] == 1 {
            text += "Set exactly one of these keys.\n\n";
        }
        text += "| Key | Type | Description |\n| --- | --- | --- |\n";
        let mut nested = String::new();
        for (key, value) in schema["properties"].as_object().into_iter().flatten() {
            if value["deprecated"] == true {
                continue;
            }
            let path = format!("{path}.{key}");
            let kind = self.type_name(path.trim_start_matches('.'), value, &mut nested);
            let required = match string_list(&schema["required"]).contains(&key.as_str()) {
                true => " (required)",
                false => "",
            };
            let description = str_or_empty(&value["description"]).replace('|', "\\|");
            let _ = writeln!(text, "| `{key}`{required} | {kind} | {description} |");
        }
        text + &nested
    }

    /// Describes the type of a value, and appends the sections that it needs to `nested`.
    fn type_name(&mut self, path: &str, schema: &Value, nested: &mut String) -> String {
        let name = str_or_empty(&schema["allOf"][0]["$ref"]).strip_prefix("#/definitions/");
        let schema = match name {
            Some("Length") => return "duration".to_owned(),
            Some("ScopedName") => return "name".to_owned(),
            Some(name @ ("Text" | "Name" | "Size" | "Amount")) => return name.to_lowercase(),
            Some(name) => &self.definitions[name].clone(),
            None => schema,
        };
        let types = string_list(&schema["type"]);
        if schema["properties"].is_object() {
            let mut target = path.to_owned();
            if let Some(name) = name {
                let first = self.documented.entry(name.to_owned()).or_insert(target);
                target = first.clone();
            }
            if target == path {
                *nested += &self.section(&format!("### `{path}`"), path, schema);
            }
            let anchor = target.to_lowercase().replace(['.', '[', ']', '*'], "");
            return match types[..] {
                ["string", "object"] => format!("string or [object](#{anchor})"),
                ["string", ..] => format!("text or [object](#{anchor})"),
                ["array", ..] => format!("list or [object](#{anchor})"),
                _ => format!("[object](#{anchor})"),
            };
        }
        let words = [string_list(&schema["enum"]), string_list(&schema["const"])].concat();
        let entries = &schema["additionalProperties"];
        match types[..] {
            _ if !words.is_empty() => format!("`{}`", words.join("`, `")),
            ["array"] => {
                let item = self.type_name(&format!("{path}[]"), &schema["items"], nested);
                format!("list of {item}")
            }
            ["object"] if entries.is_object() => {
                let entry = self.type_name(&format!("{path}.*"), entries, nested);
                format!("map of {entry}")
            }
            ["integer"] => format!("{} to {}", schema["minimum"], schema["maximum"]),
            ["boolean", "string"] => "boolean".to_owned(),
            [] | ["object", ..] => "object".to_owned(),
            _ => types.join(" or "),
        }
    }
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns a string as a list of one, or the strings in a list.
fn string_list(value: &Value) -> Vec<&str> {
    match value {
        Value::Array(items) => items.iter().map(str_or_empty).collect(),
        other => Vec::from_iter(other.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_shared_map_is_documented_once_and_linked_from_each_use() {
        let port = json!({ "description": "a | b", "type": "integer", "minimum": 1, "maximum": 9 });
        let check = json!({ "properties": { "port": port }, "required": ["port"] });
        let mut writer = SectionWriter {
            definitions: json!({ "TcpCheck": check }),
            ..SectionWriter::default()
        };
        let shared = json!({ "allOf": [{ "$ref": "#/definitions/TcpCheck" }] });
        let keys = json!({ "openPorts": { "type": "array", "items": shared }, "closed": shared });
        let text = writer.section("## File", "", &json!({ "properties": keys }));
        let rows: Vec<_> = text.lines().filter(|line| line.contains('`')).collect();
        let expected = [
            "| `openPorts` | list of [object](#openports) |  |",
            "| `closed` | [object](#openports) |  |",
            "### `openPorts[]`",
            "| `port` (required) | 1 to 9 | a \\| b |",
        ];
        assert_eq!(rows, expected);
    }
}
