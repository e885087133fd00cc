//! The template functions whose result depends only on their arguments.
//!
//! `guid` and `uniqueString` have Azure's form and are stable, but do not have Azure's values.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

pub(super) fn call(function: &str, arguments: &[Value]) -> Result<Value, String> {
    use Value::{Array, Bool, Null, Object, String as Text};
    Ok(match (function, arguments) {
        ("add", [a, b]) => json!(size(a)? + size(b)?),
        ("and", [Bool(a), Bool(b)]) => json!(*a && *b),
        ("base64", [Text(text)]) => json!(STANDARD.encode(text)),
        ("concat", [Array(_), ..]) => Array(elements(arguments)?),
        ("concat", [Text(_), ..]) => json!(texts(arguments)?.concat()),
        ("contains", [Array(items), item]) => json!(items.contains(item)),
        ("createArray", items) => json!(items),
        ("createObject", pairs) if pairs.len().is_multiple_of(2) => {
            let mut object = Map::new();
            for pair in pairs.chunks(2) {
                object.insert(text(&pair[0])?.to_owned(), pair[1].clone());
            }
            Object(object)
        }
        ("empty", [value]) => json!(length(value)? == 0),
        ("equals", [a, b]) => json!(a == b),
        ("fail", [Text(why)]) => return Err(why.clone()),
        ("format", [Text(pattern), values @ ..]) => json!(fill(pattern, values)?),
        ("guid", [_, ..]) => json!(guid(&texts(arguments)?.join("-"))),
        ("join", [Array(items), Text(separator)]) => json!(texts(items)?.join(separator.as_str())),
        ("last", [Array(items)]) => items.last().cloned().unwrap_or_default(),
        ("length", [value]) => json!(length(value)?),
        ("mod", [a, b]) => json!(size(a)?.checked_rem(size(b)?).ok_or("division by zero")?),
        ("not", [Bool(holds)]) => json!(!holds),
        ("null", []) => Null,
        ("replace", [Text(text), Text(old), Text(new)]) => json!(text.replace(old.as_str(), new)),
        ("split", [Text(text), Text(separator)]) => text.split(separator.as_str()).collect(),
        ("string", [value]) => json!(display(value)),
        ("substring", [Text(text), start, count]) => {
            let range = size(start)?..size(start)? + size(count)?;
            json!(text.get(range).ok_or("substring() is out of range")?)
        }
        ("toLower", [Text(text)]) => json!(text.to_lowercase()),
        ("union", [Array(_), _, ..]) => {
            let mut distinct = Vec::new();
            for item in elements(arguments)? {
                if !distinct.contains(&item) {
                    distinct.push(item);
                }
            }
            Array(distinct)
        }
        ("union", [_, _, ..]) if arguments.iter().all(Value::is_object) => {
            let mut merged = json!({});
            for object in arguments {
                crate::wire::json::merge(&mut merged, object);
            }
            merged
        }
        ("uniqueString", [_, ..]) => json!(hash(&texts(arguments)?.join("-"))[..13]),
        _ => {
            let count = arguments.len();
            return Err(format!(
                "{function}() with these {count} arguments is not simulated"
            ));
        }
    })
}

/// The ID of a resource of the type `NAMESPACE/A/B` and the name `a/b` below a scope.
pub(crate) fn resource_id(scope: &str, kind: &str, name: &str) -> Result<String, String> {
    let (namespace, types) = kind.split_once('/').unwrap_or((kind, ""));
    if types.is_empty() || types.split('/').count() != name.split('/').count() {
        return Err(format!("{name} does not have one name per part of {kind}"));
    }
    let mut id = format!("{scope}/providers/{namespace}");
    for (kind, name) in types.split('/').zip(name.split('/')) {
        id.extend(["/", kind, "/", name]);
    }
    Ok(id)
}

/// A GUID that is the same for the same text.
pub(crate) fn guid(seed: &str) -> String {
    let hex = hash(seed);
    let parts = [0..8, 8..12, 12..16, 16..20, 20..32];
    parts.map(|range| &hex[range]).join("-")
}

fn hash(seed: &str) -> String {
    let digest = Sha256::digest(seed.as_bytes());
    let pairs: Vec<String> = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    pairs.concat()
}

fn fill(pattern: &str, values: &[Value]) -> Result<String, String> {
    let mut parts = pattern.split('{');
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let found = part.split_once('}').and_then(|(index, rest)| {
            let value = values.get(index.parse::<usize>().ok()?)?;
            Some((value, rest))
        });
        let (value, rest) = found.ok_or_else(|| format!("a placeholder of {pattern} is wrong"))?;
        filled.push_str(&display(value));
        filled.push_str(rest);
    }
    Ok(filled)
}

fn display(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Bool(true) => "True".to_owned(),
        Value::Bool(false) => "False".to_owned(),
        other => other.to_string(),
    }
}

fn length(value: &Value) -> Result<usize, String> {
    match value {
        Value::String(text) => Ok(text.chars().count()),
        Value::Array(items) => Ok(items.len()),
        Value::Object(members) => Ok(members.len()),
        other => Err(format!("{other} has no length")),
    }
}

/// The elements of several arrays, in order.
fn elements(arrays: &[Value]) -> Result<Vec<Value>, String> {
    let mut all = Vec::new();
    for array in arrays {
        all.extend_from_slice(array.as_array().ok_or("an array is expected")?);
    }
    Ok(all)
}

pub(super) fn text(value: &Value) -> Result<&str, String> {
    let text = value.as_str();
    text.ok_or_else(|| format!("{value} is not a string"))
}

pub(super) fn texts(values: &[Value]) -> Result<Vec<&str>, String> {
    values.iter().map(text).collect()
}

pub(super) fn flag(value: &Value) -> Result<bool, String> {
    let flag = value.as_bool();
    flag.ok_or_else(|| format!("{value} is not true or false"))
}

pub(super) fn size(value: &Value) -> Result<usize, String> {
    let size = value.as_u64().and_then(|size| usize::try_from(size).ok());
    size.ok_or_else(|| format!("{value} is not a natural number"))
}
