//! The settings of Windows instances whose image declares no services. They read them from user data.
//!
//! Anyone who may read a VM can read its user data, so a secret appears only as the URL of its
//! version in Key Vault.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::names::SecretName;
use crate::release::ReleaseSettings;
use crate::resource::{AzureInstances, FleetSettings, SettingValue};

/// Starts the last line of user data, which holds [`settings_document`].
pub const SETTINGS_LINE: &str = "# oast-settings: ";
/// Room for the guest daemon's identity document, or else for the variables that Oast sets.
const RESERVED: usize = 1 << 10;

/// A release as one line of JSON. It is ASCII, which every version of PowerShell reads correctly.
pub fn settings_document(release: &ReleaseSettings, azure: &AzureInstances) -> String {
    let reference = |name: &SecretName| release.references.get(name).cloned();
    let mut document = settings_json(&release.settings, azure, reference);
    for (name, value) in release.own_variables() {
        document["env"][name] = json!(value);
    }
    ascii_json(&document)
}

/// The most bytes of user data that an instance can need. `settings` is `None` if its version has
/// the guest daemon.
pub fn user_data_size(
    azure: &AzureInstances,
    settings: Option<&FleetSettings>,
    reference: impl Fn(&SecretName) -> Option<String>,
) -> usize {
    let own = azure.options.vm.user_data.as_ref().map_or(0, String::len);
    let document = settings.map(|settings| ascii_json(&settings_json(settings, azure, reference)));
    own + document.map_or(0, |document| document.len()) + RESERVED
}

fn settings_json(
    settings: &FleetSettings,
    azure: &AzureInstances,
    reference: impl Fn(&SecretName) -> Option<String>,
) -> Value {
    let section = |values: &BTreeMap<String, SettingValue>| {
        let entries = values.iter().map(|(key, value)| match value {
            SettingValue::Text(text) => (key.clone(), json!(text)),
            SettingValue::Secret(name) => (key.clone(), json!({ "keyVault": reference(name) })),
        });
        Value::Object(entries.collect())
    };
    json!({
        "identity": azure.identity,
        "env": section(&settings.env),
        "files": section(&settings.files),
    })
}

fn ascii_json(document: &Value) -> String {
    let mut line = String::new();
    for unit in document.to_string().encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ ..0x7f) => line.push(char::from(byte)),
            _ => line.extend([format!("\\u{unit:04x}")]),
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_arrive_unchanged_in_one_line_and_secrets_as_references() {
        let awkward = "007\n\"$HOME\" %h \\ ü \u{2028} 🍺";
        let url = "https://shop.vault.azure.net/secrets/db/0a1b";
        let db: SecretName = "db".parse().unwrap();
        let release = ReleaseSettings {
            release: "shop:3+2".parse().unwrap(),
            fleet: "shop-prod".parse().unwrap(),
            commit: None,
            settings: FleetSettings {
                env: [("DB".to_owned(), SettingValue::Secret(db.clone()))].into(),
                files: [("note".to_owned(), SettingValue::Text(awkward.to_owned()))].into(),
            },
            services: Vec::new(),
            secrets: BTreeMap::new(),
            references: [(db, url.to_owned())].into(),
        };
        let azure = json!({"size": "", "subnet": "", "identity": "/id", "userData": "own"});
        let azure: AzureInstances = serde_json::from_value(azure).unwrap();
        let line = settings_document(&release, &azure);
        assert!(line.is_ascii() && !line.contains('\n'), "{line}");
        let document: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(document["files"], json!({ "note": awkward }));
        assert_eq!(document["env"]["DB"], json!({ "keyVault": url }));
        assert_eq!(document["env"]["OAST_RELEASE"], "shop:3+2");
        assert_eq!(document["identity"], "/id");

        let bound = user_data_size(&azure, Some(&release.settings), |_| Some(url.to_owned()));
        assert!(bound >= format!("own\n{SETTINGS_LINE}{line}\n").len());
    }
}
