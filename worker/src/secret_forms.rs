//! The byte strings by which a secret is recognized: its value, its parts and their usual encodings.
//!
//! Logs and layers use different sets. A needless mask costs little, so logs mask every part. A false
//! match in a layer fails a bake, so layers are searched only for parts that are clearly confidential.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use memchr::memmem::Finder;
use oast_model::pipeline::rules::looks_secret;
use serde_json::Value;

/// The replacement text for secrets.
const MASK: &[u8] = b"***";
/// Shorter lines are not masked, because that would fill logs with asterisks and protect nothing.
const MASKED_MIN: usize = 4;
/// Shorter texts occur by chance, so they are neither encoded nor searched for in layers.
pub const DISTINCTIVE_MIN: usize = 8;
/// The line lengths of `openssl base64` and `base64`.
const BASE64_WIDTHS: [usize; 2] = [64, 76];

/// Texts to search for. Never printed.
#[derive(Default)]
pub struct SecretForms(Vec<Finder<'static>>);

impl fmt::Debug for SecretForms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} forms", self.0.len())
    }
}

impl SecretForms {
    /// The forms to mask in output, which is processed line by line.
    pub fn for_logs<'s>(values: impl Iterator<Item = &'s str>) -> SecretForms {
        let mut forms = BTreeSet::new();
        for value in values {
            let lines = value.lines().map(str::trim);
            forms.extend(lines.map(str::to_owned));
            let fields = embedded_fields(value).into_iter().map(|field| field.text);
            let fields = fields.filter(|text| text.len() >= DISTINCTIVE_MIN);
            for part in confidential_parts(value).into_iter().chain(fields) {
                forms.extend(part.lines().map(|line| line.trim().to_owned()));
                forms.extend(encoded_forms(&part));
            }
            forms.extend(wrapped_base64(value));
        }
        forms.retain(|form| form.len() >= MASKED_MIN && !form.contains('\n'));
        SecretForms::of(forms)
    }

    /// The forms whose presence in a file shows that it contains the secret.
    pub fn for_files(value: &str) -> SecretForms {
        let mut forms = BTreeSet::new();
        for part in confidential_parts(value) {
            forms.extend(encoded_forms(&part));
            forms.extend(private_key_line(&part));
            forms.insert(part);
        }
        // Later lines may encode only a public part, but `base64` writes the first one in any case.
        if !value.trim().contains('\n') {
            forms.extend(wrapped_base64(value).into_iter().take(1));
        }
        forms.retain(|form| form.len() >= DISTINCTIVE_MIN);
        SecretForms::of(forms)
    }

    fn of(forms: BTreeSet<String>) -> SecretForms {
        let finders = forms.iter().map(|form| Finder::new(form).into_owned());
        SecretForms(finders.collect())
    }

    /// The forms themselves, for a search that runs elsewhere.
    pub fn texts(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(Finder::needle)
    }

    /// The length of the longest form; 0 if there is none.
    pub fn longest(&self) -> usize {
        self.texts().map(<[u8]>::len).max().unwrap_or(0)
    }

    /// Whether `bytes` contain any form.
    pub fn occur_in(&self, bytes: &[u8]) -> bool {
        self.0.iter().any(|form| form.find(bytes).is_some())
    }

    /// The text with a mask in place of every form.
    pub fn mask(&self, text: &[u8]) -> Vec<u8> {
        let (mut masked, mut from) = (Vec::with_capacity(text.len()), 0);
        for range in self.ranges(text) {
            masked.extend_from_slice(&text[from..range.start]);
            masked.extend_from_slice(MASK);
            from = range.end;
        }
        masked.extend_from_slice(&text[from..]);
        masked
    }

    /// Where to split the beginning of a long line, near `preferred_position`, without cutting through a form.
    /// `None` if more of the line is needed to tell.
    pub fn split_point(&self, text: &[u8], preferred_position: usize) -> Option<usize> {
        if text.len() < preferred_position + self.longest() {
            return None;
        }
        let mut ranges = self.ranges(text).into_iter();
        let across =
            ranges.find(|range| range.start < preferred_position && preferred_position < range.end);
        Some(match across {
            None => preferred_position,
            Some(range) if range.start > 0 => range.start,
            Some(range) => range.end,
        })
    }

    /// The parts of `text` that forms cover, in order. Overlapping matches are joined.
    fn ranges(&self, text: &[u8]) -> Vec<Range<usize>> {
        let mut matches = Vec::new();
        for form in &self.0 {
            let length = form.needle().len();
            matches.extend(form.find_iter(text).map(|at| at..at + length));
        }
        matches.sort_by_key(|range| range.start);
        let mut joined: Vec<Range<usize>> = Vec::new();
        for range in matches {
            match joined.last_mut() {
                Some(last) if range.start < last.end => last.end = last.end.max(range.end),
                _ => joined.push(range),
            }
        }
        joined
    }
}

/// A named part of a structured secret.
struct SecretField {
    name: String,
    text: String,
}

/// The whole value, its passwords, and the fields whose names show that they are confidential.
fn confidential_parts(value: &str) -> BTreeSet<String> {
    let value = value.trim();
    let mut parts = BTreeSet::from([value.to_owned()]);
    parts.extend(embedded_password(value));
    for field in embedded_fields(value) {
        parts.extend(url_password(&field.text));
        let name = field.name.to_ascii_lowercase();
        let is_confidential = looks_secret(&name)
            || ["key", "auth", "pwd", "pass"]
                .iter()
                .any(|word| name.ends_with(word));
        // `token_uri` and `private_key_id` describe a secret without being one.
        let is_reference = [
            "uri", "url", "id", "endpoint", "type", "name", "file", "path",
        ]
        .iter()
        .any(|word| name.ends_with(word));
        if is_confidential && !is_reference {
            parts.insert(field.text.trim().to_owned());
        }
    }
    parts
}

/// The password of `USER:PASSWORD` or of a URL.
fn embedded_password(value: &str) -> Option<String> {
    if value.contains("://") {
        return url_password(value);
    }
    let (user, password) = value.split_once(':')?;
    let is_login = !value.contains('\n') && !user.contains([' ', '"', '{', '=']);
    is_login.then(|| password.to_owned())
}

fn url_password(text: &str) -> Option<String> {
    let (_, rest) = text.split_once("://")?;
    let (login, _) = rest.split(['/', '\n']).next()?.rsplit_once('@')?;
    Some(login.split_once(':')?.1.to_owned())
}

/// The strings of a JSON document, or the values of `NAME=VALUE` lines and connection strings.
fn embedded_fields(value: &str) -> Vec<SecretField> {
    let mut fields = Vec::new();
    if let Ok(document @ (Value::Object(_) | Value::Array(_))) = serde_json::from_str(value) {
        json_fields("", &document, &mut fields);
        return fields;
    }
    for assignment in value.split(['\n', ';']) {
        if let Some((name, text)) = assignment.split_once('=') {
            fields.push(SecretField {
                name: name.trim().to_owned(),
                text: text.trim().trim_matches(['"', '\'']).to_owned(),
            });
        }
    }
    fields
}

fn json_fields(name: &str, value: &Value, fields: &mut Vec<SecretField>) {
    match value {
        Value::String(text) => fields.push(SecretField {
            name: name.to_owned(),
            text: text.clone(),
        }),
        Value::Array(items) => items
            .iter()
            .for_each(|item| json_fields(name, item, fields)),
        Value::Object(map) => map
            .iter()
            .for_each(|(name, item)| json_fields(name, item, fields)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// A line from the middle of a PEM private key. Its first lines can be equal for all keys of a type.
fn private_key_line(text: &str) -> Option<String> {
    let (_, rest) = text.split_once("PRIVATE KEY-----")?;
    let (body, _) = rest.split_once("-----END")?;
    let lines: Vec<&str> = body.split_whitespace().collect();
    let line = lines.get(lines.len().saturating_sub(1) * 2 / 3)?;
    Some((*line).to_owned())
}

/// The text as base64, hexadecimal, URL, JSON and shell would write it.
fn encoded_forms(text: &str) -> Vec<String> {
    if text.len() < DISTINCTIVE_MIN {
        return Vec::new();
    }
    let mut all = vec![STANDARD.encode(text), STANDARD.encode(format!("{text}\n"))];
    // Inside a longer text, it starts at one of three offsets and shares its outer characters.
    for (offset, shared) in [(0, 0), (1, 2), (2, 3)] {
        let encoded = STANDARD.encode([&[0; 2][..offset], text.as_bytes()].concat());
        all.push(encoded[shared..(offset + text.len()) * 8 / 6].to_owned());
    }
    let url_safe = all
        .iter()
        .map(|form| form.replace('+', "-").replace('/', "_"));
    all.extend(url_safe.collect::<Vec<String>>());
    let hex = text
        .bytes()
        .fold(String::new(), |hex, byte| hex + &format!("{byte:02x}"));
    all.extend([hex.to_ascii_uppercase(), hex]);
    let form: String = url::form_urlencoded::byte_serialize(text.as_bytes()).collect();
    let component = form
        .replace('+', "%20")
        .replace('*', "%2A")
        .replace("%7E", "~");
    all.extend([form, component]);
    let json = Value::from(text).to_string();
    all.push(json[1..json.len() - 1].to_owned());
    all.push(text.replace('\'', r"'\''"));
    all
}

/// The lines that base64 tools print for a value that is too long for one.
fn wrapped_base64(value: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for text in [value.to_owned(), format!("{value}\n")] {
        let encoded = STANDARD.encode(text);
        for width in BASE64_WIDTHS {
            let chunks = encoded.as_bytes().chunks(width);
            let chunks = chunks.filter(|_| encoded.len() > width);
            lines.extend(chunks.map(|line| String::from_utf8_lossy(line).into_owned()));
        }
    }
    lines.retain(|line| line.len() >= DISTINCTIVE_MIN);
    lines
}

#[cfg(test)]
mod tests;
