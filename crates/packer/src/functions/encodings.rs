//! JSON, YAML, CSV, base64, digests.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use oast_model::document::{DiagnosticSeverity, YamlNode, yaml};
use ring::digest;

use super::{CallArguments, Result};
use crate::value::{HclNumber, HclValue};

pub(super) fn base64encode(args: &CallArguments<'_>) -> Result {
    Ok(HclValue::Text(STANDARD.encode(args.text(0)?.as_bytes())))
}

pub(super) fn base64decode(args: &CallArguments<'_>) -> Result {
    let text = args.text(0)?;
    let bytes = STANDARD
        .decode(text.as_bytes())
        .map_err(|_| "it is not valid base64".to_owned())?;
    let text = String::from_utf8(bytes);
    text.map(HclValue::Text)
        .map_err(|_| "the result is not UTF-8 text".to_owned())
}

fn hex_text(bytes: &[u8]) -> HclValue {
    let mut text = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        let _ = write!(text, "{byte:02x}");
    }
    HclValue::Text(text)
}

pub(super) fn md5(args: &CallArguments<'_>) -> Result {
    Ok(hex_text(&Md5::digest(args.text(0)?.as_bytes())))
}

fn hex_digest(args: &CallArguments<'_>, algorithm: &'static digest::Algorithm) -> Result {
    let text = args.text(0)?;
    Ok(hex_text(
        digest::digest(algorithm, text.as_bytes()).as_ref(),
    ))
}

pub(super) fn sha1(args: &CallArguments<'_>) -> Result {
    hex_digest(args, &digest::SHA1_FOR_LEGACY_USE_ONLY)
}

pub(super) fn sha256(args: &CallArguments<'_>) -> Result {
    hex_digest(args, &digest::SHA256)
}

pub(super) fn sha512(args: &CallArguments<'_>) -> Result {
    hex_digest(args, &digest::SHA512)
}

/// The UUID of a name in a namespace: `dns`, `url`, `oid`, `x500`, or a UUID.
pub(super) fn uuidv5(args: &CallArguments<'_>) -> Result {
    let space = args.text(0)?;
    let namespace = match space.as_ref() {
        "dns" => "6ba7b8109dad11d180b400c04fd430c8",
        "url" => "6ba7b8119dad11d180b400c04fd430c8",
        "oid" => "6ba7b8129dad11d180b400c04fd430c8",
        "x500" => "6ba7b8149dad11d180b400c04fd430c8",
        other => other,
    };
    let digits: String = namespace.chars().filter(|c| *c != '-').collect();
    let number = (digits.len() == 32)
        .then(|| u128::from_str_radix(&digits, 16).ok())
        .flatten();
    let number = number.ok_or_else(|| format!("{space:?} is not a valid UUID namespace"))?;
    let mut bytes = number.to_be_bytes().to_vec();
    bytes.extend_from_slice(args.text(1)?.as_bytes());
    let hash = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, &bytes);
    let mut id = [0_u8; 16];
    id.copy_from_slice(&hash.as_ref()[..16]);
    id[6] = (id[6] & 0x0f) | 0x50;
    id[8] = (id[8] & 0x3f) | 0x80;
    let HclValue::Text(text) = hex_text(&id) else {
        return Err("no text".to_owned());
    };
    let parts = [
        &text[..8],
        &text[8..12],
        &text[12..16],
        &text[16..20],
        &text[20..],
    ];
    Ok(HclValue::Text(parts.join("-")))
}

pub(super) fn urlencode(args: &CallArguments<'_>) -> Result {
    let mut text = String::new();
    for byte in args.text(0)?.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                text.push(byte as char)
            }
            b' ' => text.push('+'),
            other => {
                let _ = write!(text, "%{other:02X}");
            }
        }
    }
    Ok(HclValue::Text(text))
}

pub(super) fn jsonencode(args: &CallArguments<'_>) -> Result {
    let text = args.0[0].to_json().to_string();
    // Escape as Go does, so that the JSON can be embedded in HTML.
    let text = text
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026");
    Ok(HclValue::Text(text))
}

pub(super) fn jsondecode(args: &CallArguments<'_>) -> Result {
    let json = serde_json::from_str(&args.text(0)?);
    json.map(|json| HclValue::from_json(&json))
        .map_err(|err| format!("it is not valid JSON: {err}"))
}

pub(super) fn yamldecode(args: &CallArguments<'_>) -> Result {
    fn value(node: &YamlNode) -> HclValue {
        use oast_model::document::YamlValue;
        match &node.value {
            _ if node.is_null() => HclValue::Null,
            YamlValue::Scalar { text, plain: true } => match text.as_str() {
                "true" | "True" | "TRUE" => HclValue::Bool(true),
                "false" | "False" | "FALSE" => HclValue::Bool(false),
                text => {
                    HclNumber::parse(text).map_or_else(|| HclValue::from(text), HclValue::Number)
                }
            },
            YamlValue::Scalar { text, .. } => HclValue::from(text.as_str()),
            YamlValue::Binary(text) => HclValue::from(text.as_str()),
            YamlValue::List(items) => HclValue::List(items.iter().map(value).collect()),
            YamlValue::Map(items) => {
                let items = items
                    .iter()
                    .map(|(key, node)| (key.text.clone(), value(node)));
                HclValue::Object(items.collect())
            }
        }
    }
    let text = args.text(0)?;
    let parsed = yaml::parse("yamldecode", &text);
    let wrong = parsed
        .problems
        .iter()
        .find(|problem| problem.severity == DiagnosticSeverity::Error);
    if let Some(problem) = wrong {
        return Err(format!(
            "it is not valid YAML: line {}: {}",
            problem.place.line, problem.message
        ));
    }
    match parsed.documents.as_slice() {
        [only] => Ok(value(only)),
        [] => Ok(HclValue::Null),
        _ => Err("it contains more than one document".to_owned()),
    }
}

pub(super) fn yamlencode(args: &CallArguments<'_>) -> Result {
    fn write(value: &HclValue, depth: usize, text: &mut String) {
        let blanks = "  ".repeat(depth);
        match value {
            HclValue::List(items) if !items.is_empty() => {
                for item in items {
                    let mut inner = String::new();
                    write(item, depth + 1, &mut inner);
                    // The first line of an item follows its dash.
                    let inner = inner
                        .strip_prefix(&"  ".repeat(depth + 1))
                        .unwrap_or(&inner);
                    let _ = write!(text, "{blanks}- {inner}");
                }
            }
            HclValue::Object(items) if !items.is_empty() => {
                for (key, item) in items {
                    let _ = write!(text, "{blanks}{}:", serde_json::json!(key));
                    let scalar = match item {
                        HclValue::List(items) => items.is_empty(),
                        HclValue::Object(items) => items.is_empty(),
                        _ => true,
                    };
                    text.push(if scalar { ' ' } else { '\n' });
                    write(
                        item,
                        if scalar {
                            0
                        } else {
                            depth + usize::from(matches!(item, HclValue::Object(_)))
                        },
                        text,
                    );
                }
            }
            scalar => {
                let _ = writeln!(text, "{blanks}{}", scalar.to_json());
            }
        }
    }
    let mut text = String::new();
    write(&args.0[0], 0, &mut text);
    Ok(HclValue::Text(text))
}

/// Parses each row as an object, with the first row as the keys.
pub(super) fn csvdecode(args: &CallArguments<'_>) -> Result {
    let text = args.text(0)?;
    let mut rows = parse_csv_rows(&text)?.into_iter();
    let names = rows
        .next()
        .ok_or_else(|| "the header line is missing".to_owned())?;
    let object = |row: Vec<String>| {
        if row.len() != names.len() {
            return Err(format!(
                "a line has {} fields instead of {}",
                row.len(),
                names.len()
            ));
        }
        let fields = names
            .iter()
            .cloned()
            .zip(row.into_iter().map(HclValue::Text));
        Ok(HclValue::Object(fields.collect::<BTreeMap<_, _>>()))
    };
    rows.map(object)
        .collect::<Result<Vec<_>>>()
        .map(HclValue::List)
}

fn parse_csv_rows(text: &str) -> Result<Vec<Vec<String>>> {
    let mut rows = Vec::new();
    let mut row = Vec::new();
    let mut field = String::new();
    let mut signs = text.chars().filter(|c| *c != '\r').peekable();
    while let Some(c) = signs.next() {
        match c {
            '"' if field.is_empty() => loop {
                match signs.next() {
                    Some('"') if signs.next_if_eq(&'"').is_some() => field.push('"'),
                    Some('"') => break,
                    Some(c) => field.push(c),
                    None => return Err("a quote is not closed".to_owned()),
                }
            },
            ',' => row.push(std::mem::take(&mut field)),
            '\n' => {
                if !row.is_empty() || !field.is_empty() {
                    row.push(std::mem::take(&mut field));
                    rows.push(std::mem::take(&mut row));
                }
            }
            c => field.push(c),
        }
    }
    if !row.is_empty() || !field.is_empty() {
        row.push(field);
        rows.push(row);
    }
    Ok(rows)
}
