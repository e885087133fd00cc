//! A fleet's `settings` and `services`: what its instances receive before their services start.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::document::{YamlKey, YamlValue, rules};
use crate::format::*;
use crate::names::SecretName;

/// The maximum number of variables.
const VARIABLES_MAX: usize = 200;
/// The maximum number of files.
const FILES_MAX: usize = 50;
/// The maximum number of services in `services`.
const SERVICES_MAX: usize = 64;
/// The longest name of a variable or file, as in `app.needs`.
const NAME_MAX: usize = 128;
/// The largest plain value. Linux starts no program with a variable of twice this size.
const VALUE_MAX: usize = 64 << 10;
/// The most bytes in all plain values. Each kept revision and each batch holds a copy.
const PLAIN_MAX: usize = 256 << 10;
/// The longest variable on Windows.
const WINDOWS_VALUE_MAX: usize = 32_767;
/// The most bytes in all values of a Windows fleet. They travel in one script.
const WINDOWS_TOTAL_MAX: usize = 64 << 10;
/// The variables that Oast sets begin with this.
const RESERVED_PREFIX: &str = "OAST_";

/// Variables and files that each instance receives before its services start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`settings`",
    check = check_sizes(env, files),
    hint("secrets", "use `NAME: { secret: SECRET }` inside `env` or `files`"),
    hint("environment variables", "use `env` instead"),
)]
pub struct FleetSettings {
    /// Environment variables of the services and commands. A value is a text, which arrives as it
    /// is written, or `{ secret: NAME }` for a secret of this fleet.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`env`", SETTING_VALUE, check_variable))]
    #[since(Feature::Releases)]
    pub env: BTreeMap<String, SettingValue>,
    /// Files in `/run/oast/files`, by name. The content is a text or `{ secret: NAME }`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`files`", SETTING_VALUE, check_file_name))]
    #[since(Feature::Releases)]
    pub files: BTreeMap<String, SettingValue>,
}

/// The value of a variable, or the content of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingValue {
    /// A plain text, which everybody who can view the fleet can read.
    Text(String),
    /// A secret of the fleet.
    Secret(SecretName),
}

crate::feature::uses_no_features!(SettingValue);

impl SettingValue {
    /// The secret that it names.
    pub fn secret(&self) -> Option<&SecretName> {
        match self {
            SettingValue::Text(_) => None,
            SettingValue::Secret(name) => Some(name),
        }
    }

    /// Whether systemd accepts this text in an environment file.
    pub fn fits_variable(text: &str) -> bool {
        let is_noncharacter =
            |code: u32| (0xfdd0..=0xfdef).contains(&code) || code & 0xfffe == 0xfffe;
        !text.chars().any(|c| c == '\0' || is_noncharacter(c.into()))
    }

    fn plain_size(&self) -> usize {
        match self {
            SettingValue::Text(text) => text.len(),
            SettingValue::Secret(_) => 0,
        }
    }
}

impl FleetSettings {
    /// Why a Windows instance cannot receive these settings, whose secrets have this size.
    pub fn windows_obstacle(&self, secret_bytes: usize) -> Option<String> {
        let mut names = BTreeSet::new();
        let mut variables = self.env.keys();
        if let Some(name) = variables.find(|name| !names.insert(name.to_ascii_uppercase())) {
            return Some(format!(
                "the variable `{name}` differs from another only in case: rename one"
            ));
        }
        let is_reserved = |name: &&String| name.to_ascii_uppercase().starts_with(RESERVED_PREFIX);
        if let Some(name) = self.env.keys().find(is_reserved) {
            return Some(format!(
                "Oast sets the variables that begin with {RESERVED_PREFIX} in any case: rename `{name}`"
            ));
        }
        if let Err(why) = crate::windows::check_tree(self.files.keys().map(String::as_str)) {
            return Some(format!("{why}: rename the file"));
        }
        let mut variables = self.env.iter();
        if let Some((name, _)) = variables.find(|(_, one)| one.plain_size() > WINDOWS_VALUE_MAX) {
            return Some(format!(
                "`{name}` is longer than {WINDOWS_VALUE_MAX} bytes: move it to `settings.files`"
            ));
        }
        let bytes = secret_bytes + self.values().map(SettingValue::plain_size).sum::<usize>();
        (bytes > WINDOWS_TOTAL_MAX).then(|| {
            format!(
                "with their secrets, they exceed {} KiB: put large files into the image",
                WINDOWS_TOTAL_MAX >> 10
            )
        })
    }

    /// Whether there is no variable and no file.
    pub fn is_empty(&self) -> bool {
        self.env.is_empty() && self.files.is_empty()
    }

    /// The values of all variables and files.
    pub fn values(&self) -> impl Iterator<Item = &SettingValue> {
        self.env.values().chain(self.files.values())
    }

    /// The secrets that variables and files name.
    pub fn secrets(&self) -> BTreeSet<&SecretName> {
        self.values().filter_map(SettingValue::secret).collect()
    }

    /// Whether a variable or file has this name.
    pub fn has(&self, name: &str) -> bool {
        self.env.contains_key(name) || self.files.contains_key(name)
    }
}

const SETTING_VALUE: CustomFormat<SettingValue> = CustomFormat {
    read: read_value,
    print: |value| match value {
        SettingValue::Text(text) => text.as_str().into(),
        SettingValue::Secret(name) => json!({ "secret": name.as_str() }),
    },
    schema: |_| {
        json!({
            "type": ["string", "number", "boolean", "object"],
            "properties": {
                "secret": {
                    "description": "Name of a secret of this fleet. Set its value with `oast secret set NAME --fleet FLEET`.",
                    "type": "string",
                    "pattern": NAME_PATTERN,
                },
            },
            "additionalProperties": false,
            "required": ["secret"],
        })
    },
};

/// Reads a scalar as it is written: no number, truth value or input is interpreted.
fn read_value(reader: &mut DocumentReader, node: &YamlNode) -> Option<SettingValue> {
    if let Some(text) = node.scalar() {
        if text.len() > VALUE_MAX {
            let (most, actual) = (VALUE_MAX >> 10, text.len());
            let message = format!("a setting can be at most {most} KiB, found {actual} bytes");
            let hint = "put large files in the image";
            reader.error_hint(DiagnosticCode::OutOfRange, node.place, message, hint);
            return None;
        }
        return Some(SettingValue::Text(text.to_owned()));
    }
    let is_reference = matches!(&node.value, YamlValue::Map(entries) if entries.len() == 1);
    if let Some(name) = node.get("secret").filter(|_| is_reference) {
        reader.enter("secret");
        let name: Option<SecretName> = SECRET_NAME.read(reader, name);
        reader.leave();
        return name.map(SettingValue::Secret);
    }
    let actual = node.kind();
    let message = format!("a setting must be a string or `{{ secret: NAME }}`, found {actual}");
    let hint = match node.is_null() {
        true => "use \"\" for an empty string, and put `null` and `~` in quotes",
        false => "put a string that begins with `{` or `[` in quotes",
    };
    reader.error_hint(DiagnosticCode::WrongType, node.place, message, hint);
    None
}

impl FleetSettings {
    /// Checks a variable that does not come from a fleet's file.
    ///
    /// # Errors
    /// Why no fleet can have it, as a predicate for its name. It never quotes the value.
    pub fn check_variable(name: &str, value: &str) -> Result<(), String> {
        rules::check_variable_name(name)?;
        if name.starts_with(RESERVED_PREFIX) {
            Err(format!(
                "begins with `{RESERVED_PREFIX}`, which is reserved for Oast"
            ))
        } else if value.len() > VALUE_MAX {
            Err(format!("has a value of more than {VALUE_MAX} bytes"))
        } else if !SettingValue::fits_variable(value) {
            Err("has a value with NUL or a Unicode noncharacter".to_owned())
        } else {
            Ok(())
        }
    }
}

fn check_variable(reader: &mut DocumentReader, key: &YamlKey, value: &YamlNode) {
    let name = &key.text;
    if let Err(wrong) = rules::check_variable_name(name) {
        let message = format!("`{}` {wrong}", shorten_for_message(name));
        reader.error(DiagnosticCode::Text, key.place, message);
    } else if name.len() > NAME_MAX {
        let message = format!("a variable's name can have at most {NAME_MAX} characters");
        reader.error(DiagnosticCode::OutOfRange, key.place, message);
    } else if name.starts_with(RESERVED_PREFIX) {
        let message = format!("variables that begin with `{RESERVED_PREFIX}` are set by Oast");
        let hint = "choose another name";
        reader.error_hint(DiagnosticCode::Name, key.place, message, hint);
    }
    let text = value.scalar().unwrap_or_default();
    if !SettingValue::fits_variable(text) {
        let message = "a variable cannot contain NUL or Unicode noncharacters";
        let hint = "put the value in `files`";
        reader.error_hint(DiagnosticCode::Text, value.place, message, hint);
    } else if has_password(text) || (rules::looks_secret(name) && looks_like_key(text)) {
        let message = format!(
            "everyone who can view the fleet can read the value of `{}`",
            shorten_for_message(name)
        );
        let hint =
            "if it is secret, use `{ secret: NAME }` and run `oast secret set NAME --fleet FLEET`";
        reader.warn(DiagnosticCode::Secret, value.place, message, hint);
    }
}

/// Whether the text is a URL with a password.
fn has_password(text: &str) -> bool {
    let rest = text.split_once("://").map_or("", |(_, rest)| rest);
    let authority = rest.split('/').next().unwrap_or_default();
    let login = authority.rsplit_once('@').map(|(login, _)| login);
    login.is_some_and(|login| login.contains(':'))
}

/// Excludes the paths, switches and durations of names such as `PASSWORD_FILE` and `TOKEN_TTL`.
fn looks_like_key(text: &str) -> bool {
    text.len() > 5 && !text.starts_with('/')
}

fn check_file_name(reader: &mut DocumentReader, key: &YamlKey, _: &YamlNode) {
    let name = key.text.as_str();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if matches!(name, "" | "." | "..") || name.len() > NAME_MAX || !name.bytes().all(is_allowed) {
        let message = format!(
            "`{}` is not a valid file name: use up to {NAME_MAX} letters, digits, `.`, `_` and `-`",
            shorten_for_message(name)
        );
        let hint = "all files are in /run/oast/files; link to them from the image if they are needed elsewhere";
        reader.error_hint(DiagnosticCode::Path, key.place, message, hint);
    }
}

fn check_sizes(
    reader: &mut DocumentReader,
    node: &YamlNode,
    env: &BTreeMap<String, SettingValue>,
    files: &BTreeMap<String, SettingValue>,
) {
    for (key, found, most) in [
        ("env", env.len(), VARIABLES_MAX),
        ("files", files.len(), FILES_MAX),
    ] {
        if found > most {
            let message = format!("`{key}` can have at most {most} entries, found {found}");
            reader.error(DiagnosticCode::OutOfRange, node.place_of(key), message);
        }
    }
    let values = env.values().chain(files.values());
    let size: usize = values.map(SettingValue::plain_size).sum();
    if size > PLAIN_MAX {
        let most = PLAIN_MAX >> 10;
        let message =
            format!("non-secret settings can total at most {most} KiB, found {size} bytes");
        let hint = "put large files in the image";
        reader.error_hint(DiagnosticCode::OutOfRange, node.place, message, hint);
    }
}

/// The format of `services`. The list is sorted, because its order has no meaning.
pub(super) const SERVICE_NAMES: CustomFormat<Vec<String>> = CustomFormat {
    read: read_services,
    print: |names| names.as_slice().into(),
    schema: |definitions| {
        let items = name_schema(definitions);
        json!({ "type": "array", "items": items, "minItems": 1, "maxItems": SERVICES_MAX })
    },
};

fn read_services(reader: &mut DocumentReader, node: &YamlNode) -> Option<Vec<String>> {
    let mut names = reader.list(node, |reader, item| {
        let name = reader.name(item, "a service's name")?;
        if reader.is_repeated(name) {
            let message = format!("the service `{name}` is listed twice");
            reader.error(DiagnosticCode::Contradiction, item.place, message);
        }
        Some(name.to_owned())
    })?;
    if names.is_empty() || names.len() > SERVICES_MAX {
        let service_count = names.len();
        let message =
            format!("`services` must list 1 to {SERVICES_MAX} services, found {service_count}");
        let hint = "omit `services` to run all of them";
        reader.error_hint(DiagnosticCode::OutOfRange, node.place, message, hint);
    }
    names.sort();
    Some(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::CheckedDocument;
    use crate::resource::{FleetSpec, Resource, file, parse_resources};

    fn read(keys: &str) -> CheckedDocument<Vec<Resource>> {
        let text = format!(
            "apiVersion: oast/v1\nkind: Fleet\nname: shop\nspec:\n  team: demo\n  provider: local\n  \
             sets: [{{ name: a, count: 1 }}]\n  channel: {{ image: shop, channel: stable }}\n{keys}\n"
        );
        parse_resources("farm.yaml", &text)
    }

    fn fleet(checked: CheckedDocument<Vec<Resource>>) -> FleetSpec {
        assert_eq!(checked.problems, []);
        match checked.value.and_then(|mut all| all.pop()) {
            Some(Resource::Fleet(fleet)) => fleet,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn values_stay_as_they_are_written_and_survive_printing() {
        let keys = r#"  services: [web, queue]
  settings:
    env: { PORT: 0300, DEBUG: no, RATE: 1.10, EMPTY: "", DB: { secret: db }, RAW: "${{ inputs.x }} %h 'a' \"b\"\n" }
    files: { app.conf: "a = 1\n\nb = 2\n" }"#;
        let read_once = fleet(read(keys));
        for (name, text) in [
            ("PORT", "0300"),
            ("DEBUG", "no"),
            ("RATE", "1.10"),
            ("EMPTY", ""),
            ("RAW", "${{ inputs.x }} %h 'a' \"b\"\n"),
        ] {
            assert_eq!(
                read_once.settings.env[name],
                SettingValue::Text(text.into())
            );
        }
        assert_eq!(read_once.settings.secrets().len(), 1);
        assert_eq!(read_once.services, ["queue", "web"]);
        let printed = file::to_yaml(&Resource::Fleet(read_once.clone()));
        assert_eq!(fleet(parse_resources("farm.yaml", &printed)), read_once);
    }

    #[test]
    fn mistakes_are_reported_with_their_cause() {
        let large = "x".repeat(VALUE_MAX);
        let many: Vec<String> = (0..=VARIABLES_MAX).map(|n| format!("V{n}: a")).collect();
        let five: Vec<String> = (0..5).map(|n| format!("f{n}: {large}")).collect();
        for (settings, expected) in [
            ("env: { 1A: x }".to_owned(), "is not a valid variable name"),
            ("env: { OAST_FLEET: x }".to_owned(), "are set by Oast"),
            ("env: { A: null }".to_owned(), "found nothing"),
            ("env: { A: [1] }".to_owned(), "found a list"),
            ("env: { A: { secret: a, b: c } }".to_owned(), "found a map"),
            ("env: { A: { secret: A_B } }".to_owned(), "a secret name"),
            ("env: { A: \"a\\0\" }".to_owned(), "NUL"),
            (
                "files: { /etc/a: x }".to_owned(),
                "is not a valid file name",
            ),
            (
                "files: { \"..\": x }".to_owned(),
                "is not a valid file name",
            ),
            (format!("env: {{ A: {large}x }}"), "at most 64 KiB"),
            (format!("env: {{ {} }}", many.join(", ")), "200 entries"),
            (format!("files: {{ {} }}", five.join(", ")), "256 KiB"),
        ] {
            let checked = read(&format!("  settings: {{ {settings} }}"));
            let messages: Vec<&str> = checked.problems.iter().map(|p| &*p.message).collect();
            assert!(checked.value.is_none(), "{expected}");
            assert!(messages.concat().contains(expected), "{messages:?}");
        }
        assert!(read("  services: []").value.is_none());
        assert!(read("  services: [web, web]").value.is_none());
    }

    #[test]
    fn a_plain_password_is_a_warning_that_does_not_repeat_it() {
        for variable in ["DB: \"postgres://app:walnut9@db/a\"", "API_KEY: walnut9"] {
            let checked = read(&format!("  settings: {{ env: {{ {variable} }} }}"));
            assert!(checked.value.is_some());
            assert_eq!(checked.problems.len(), 1, "{variable}");
            assert!(!format!("{:?}", checked.problems).contains("walnut9"));
        }
        let harmless = "PASSWORD_FILE: /run/oast/files/db, DB: \"postgres://app@db:5432/a\"";
        fleet(read(&format!("  settings: {{ env: {{ {harmless} }} }}")));
    }
}
