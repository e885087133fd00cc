//! The value of `RUN --mount`.

use std::collections::BTreeMap;

use oast_model::document::reader::shorten_for_message;

use super::flags::parse_boolean;
use crate::error::{InstructionResult, instruction_error, suggestion_hint};

/// Every type of mount, with its options besides `type`, `target`, `ro` and `rw`.
const KINDS: [(&str, MountKind, &str); 5] = [
    ("bind", MountKind::Bind, "from source"),
    (
        "cache",
        MountKind::Cache,
        "from gid id mode sharing source uid",
    ),
    (
        "secret",
        MountKind::Secret,
        "env gid id mode required source uid",
    ),
    ("ssh", MountKind::Ssh, "gid id mode required uid"),
    ("tmpfs", MountKind::Tmpfs, "size"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MountKind {
    Bind,
    Cache,
    Secret,
    Ssh,
    Tmpfs,
}

/// One mount, with its options under their usual names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MountOptions {
    pub kind: MountKind,
    options: BTreeMap<String, String>,
}

impl MountOptions {
    pub(super) fn parse(text: &str) -> InstructionResult<MountOptions> {
        let mut options = BTreeMap::new();
        for field in split_fields(text) {
            let (spelling, value) = match field.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (field.as_str(), None),
            };
            let lowercase = spelling.to_ascii_lowercase();
            let name = match lowercase.as_str() {
                "src" => "source",
                "dst" | "destination" => "target",
                "readonly" => "ro",
                "readwrite" => "rw",
                other => other,
            };
            let is_switch = matches!(name, "ro" | "rw" | "required");
            let Some(value) = value.or_else(|| is_switch.then_some("true")) else {
                let message = format!(
                    "the mount option `{}` requires a value",
                    shorten_for_message(spelling)
                );
                return instruction_error(message, "use `NAME=value`, with commas between options");
            };
            options.insert(name.to_owned(), value.to_owned());
        }
        let spelling = options.remove("type");
        let spelling = spelling.as_deref().unwrap_or("bind");
        let mut kinds = KINDS.into_iter();
        let Some((_, kind, own)) = kinds.find(|(name, ..)| name.eq_ignore_ascii_case(spelling))
        else {
            let message = format!(
                "`{}` is not a valid mount type",
                shorten_for_message(spelling)
            );
            return instruction_error(
                message,
                suggestion_hint(spelling, &KINDS.map(|(name, ..)| name)),
            );
        };
        let known_options: Vec<&str> = own.split(' ').chain(["target", "ro", "rw"]).collect();
        if let Some(name) = options
            .keys()
            .find(|name| !known_options.contains(&name.as_str()))
        {
            let message = format!(
                "a {spelling} mount does not support the option `{}`",
                shorten_for_message(name)
            );
            return instruction_error(message, suggestion_hint(name, &known_options));
        }
        Ok(MountOptions { kind, options })
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    /// The `from` and the `source` of a bind mount; both are empty by default.
    pub(super) fn input(&self) -> (&str, &str) {
        let option = |name: &str| self.get(name).unwrap_or_default();
        (option("from"), option("source"))
    }

    /// The id of a secret mount. Secrets are granted before the bake, so it has no variables.
    pub(crate) fn secret_id(&self) -> InstructionResult<&str> {
        let file_name = || self.get("target")?.rsplit('/').next();
        let id = self.get("id").or_else(|| self.get("source"));
        match id.or_else(file_name) {
            Some(id) if id.contains('$') => instruction_error(
                format!(
                    "the secret ID `{}` cannot contain a variable",
                    shorten_for_message(id)
                ),
                "use a fixed ID, and choose the secret in `dockerfile.secrets`",
            ),
            Some(id) if !id.is_empty() => Ok(id),
            _ => instruction_error("the secret mount requires an ID", "add `id=NAME`"),
        }
    }

    /// Whether a missing secret is an error.
    pub(crate) fn is_required(&self) -> InstructionResult<bool> {
        parse_boolean("required", self.get("required").unwrap_or("false"))
    }
}

/// Splits at the commas outside double quotes.
fn split_fields(text: &str) -> Vec<String> {
    let (mut fields, mut field, mut is_quoted) = (Vec::new(), String::new(), false);
    for next in text.chars() {
        match next {
            '"' => is_quoted = !is_quoted,
            ',' if !is_quoted => fields.push(std::mem::take(&mut field)),
            _ => field.push(next),
        }
    }
    fields.push(field);
    fields
}
