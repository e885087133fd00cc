//! Releases: a version together with a revision of a fleet's settings.
//!
//! The ledger and work orders hold plain values and the version numbers of secrets. The leader adds
//! the secrets' values to a lease, and the worker combines both with [`ReleaseSettings::resolve`].
//! See `docs/design/rollouts.md#releases`.

pub mod user_data;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::azure::USER_DATA_MAX;
use crate::fleet::VersionRef;
pub use crate::fleet::{ParseReleaseError, ReleaseRef, SettingsRevision};
use crate::ids::RolloutId;
use crate::names::{FleetName, SecretName, scoped};
use crate::resource::{FleetSettings, SettingValue};

/// The most bytes of secrets in one release. They travel in one message.
pub const RELEASE_SECRETS_MAX: usize = 1 << 20;

/// Everything that an instance of a release receives, except the values of secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseSettings {
    /// The release.
    pub release: ReleaseRef,
    /// The fleet that owns the settings.
    pub fleet: FleetName,
    /// The commit that the version was built from.
    pub commit: Option<String>,
    /// The variables and files.
    pub settings: FleetSettings,
    /// The services to run: those that the fleet selects, or else all of the version.
    pub services: Vec<String>,
    /// The version of each secret whose value comes with the lease.
    pub secrets: BTreeMap<SecretName, u64>,
    /// For a version without services and commands, the versioned Key Vault URL that replaces each
    /// secret's value.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub references: BTreeMap<SecretName, String>,
}

/// A release's variables and files with all their values.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ResolvedSettings {
    /// The variables, including those that Oast sets.
    pub env: BTreeMap<String, String>,
    /// The files by name.
    pub files: BTreeMap<String, String>,
    /// The variables whose values are secret.
    pub secret_env: BTreeSet<String>,
    /// The files whose content is secret.
    pub secret_files: BTreeSet<String>,
}

impl fmt::Debug for ResolvedSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResolvedSettings")
            .field("env", &self.env.keys())
            .field("files", &self.files.keys())
            .finish_non_exhaustive()
    }
}

/// A lease lacks the value of a secret that its release names.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the leader sent no value for secret `{name}` of fleet `{fleet}`: see `oast doctor`")]
pub struct MissingSecret {
    /// The fleet.
    pub fleet: FleetName,
    /// The secret.
    pub name: SecretName,
}

impl ReleaseSettings {
    /// Fills in the secret values of a lease, which are filed under the secrets' names.
    ///
    /// # Errors
    /// [`MissingSecret`]. An instance must not start with a part of its settings.
    pub fn resolve(
        &self,
        values: &BTreeMap<String, String>,
    ) -> Result<ResolvedSettings, MissingSecret> {
        let mut resolved = ResolvedSettings::default();
        let ResolvedSettings {
            env,
            files,
            secret_env,
            secret_files,
        } = &mut resolved;
        for (declared, filled, hidden) in [
            (&self.settings.env, env, secret_env),
            (&self.settings.files, files, secret_files),
        ] {
            for (key, value) in declared {
                let text = match value {
                    SettingValue::Text(text) => text,
                    SettingValue::Secret(name) => match self.references.get(name) {
                        Some(reference) => reference,
                        None => {
                            hidden.insert(key.clone());
                            values.get(name.as_str()).ok_or_else(|| MissingSecret {
                                fleet: self.fleet.clone(),
                                name: name.clone(),
                            })?
                        }
                    },
                };
                filled.insert(key.clone(), text.clone());
            }
        }
        let own = self.own_variables();
        let own = own.map(|(name, value)| (name.to_owned(), value));
        resolved.env.extend(own);
        Ok(resolved)
    }

    /// The variables that Oast sets.
    pub(crate) fn own_variables(&self) -> [(&'static str, String); 4] {
        // A key includes its team only if another team took the name first.
        let bare = |key: String| scoped::strip_team(&key).to_owned();
        [
            ("OAST_FLEET", bare(self.fleet.to_string())),
            ("OAST_VERSION", bare(self.release.version.to_string())),
            ("OAST_RELEASE", bare(self.release.to_string())),
            ("OAST_COMMIT", self.commit.clone().unwrap_or_default()),
        ]
    }
}

/// One difference between two settings revisions. It holds no values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingChange {
    /// A new key, such as `env.LOG`.
    Added(String),
    /// A key with another value.
    Changed(String),
    /// A key that is gone.
    Removed(String),
    /// A secret, with its old and its new version.
    Rotated(SecretName, u64, u64),
}

impl fmt::Display for SettingChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingChange::Added(key) => write!(f, "adds {key}"),
            SettingChange::Changed(key) => write!(f, "changes {key}"),
            SettingChange::Removed(key) => write!(f, "removes {key}"),
            SettingChange::Rotated(name, old, new) => {
                write!(f, "moves secret {name} from version {old} to {new}")
            }
        }
    }
}

/// Why a fleet's settings do not fit a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsProblem {
    /// The fleet.
    pub fleet: FleetName,
    /// The version.
    pub version: VersionRef,
    /// The cause.
    pub cause: SettingsMismatch,
}

/// The cause of a [`SettingsProblem`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingsMismatch {
    /// The version's instances cannot receive settings.
    NoApp,
    /// These entries of `app.needs` are not set.
    Missing(Vec<String>),
    /// These secrets have no value.
    UnknownSecrets(Vec<SecretName>),
    /// The fleet selects a service that the version lacks.
    UnknownService {
        /// The selected service.
        name: String,
        /// The version's services.
        known: Vec<String>,
    },
    /// The version has no guest daemon, and this secret does not come from a key vault.
    StoredSecret(SecretName),
    /// The secrets exceed [`RELEASE_SECRETS_MAX`].
    TooLarge,
    /// The same settings failed in this rollout.
    Blocked(RolloutId),
    /// An Azure instance would need this many bytes of user data.
    UserData(usize),
    /// Windows cannot hold the settings, for this reason.
    Windows(String),
}

impl fmt::Display for SettingsProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SettingsProblem {
            fleet,
            version,
            cause,
        } = self;
        match cause {
            SettingsMismatch::NoApp => write!(
                f,
                "fleet `{fleet}` has `settings` or `services`, but {version} has no services to receive them: add `app` to its pipeline, and use `oast apply --hold` to keep settings for the next version"
            ),
            SettingsMismatch::Missing(names) => write!(
                f,
                "{version} needs {}, which fleet `{fleet}` does not set: add the names listed in `app.needs` to `settings.env` or `settings.files`",
                quoted_list(names)
            ),
            SettingsMismatch::UnknownSecrets(names) => {
                let name = match names.as_slice() {
                    [name] => name.as_str(),
                    _ => "NAME",
                };
                write!(
                    f,
                    "fleet `{fleet}` has no secret {}: run `oast secret set {name} --fleet {fleet}`",
                    quoted_list(names)
                )
            }
            SettingsMismatch::UnknownService { name, known } => write!(
                f,
                "fleet `{fleet}` selects the service `{name}`, which {version} does not have; it has {}: correct `services`, or use `oast apply --hold` to keep it for the next version",
                quoted_list(known)
            ),
            SettingsMismatch::StoredSecret(name) => write!(
                f,
                "{version} has no services, so its instances cannot receive the value of secret `{name}`: declare `app.services`, or store it in the team's key vault with the tag `oast-fleet={fleet}` so that they receive its URL instead"
            ),
            SettingsMismatch::TooLarge => write!(
                f,
                "the secrets in the settings of fleet `{fleet}` exceed {} MiB: use fewer or smaller ones",
                RELEASE_SECRETS_MAX >> 20
            ),
            SettingsMismatch::UserData(size) => write!(
                f,
                "instances of {version} in fleet `{fleet}` would need up to {size} bytes of user data, but Azure allows only {USER_DATA_MAX}: shorten `azure.userData`, or the `settings` of a Windows fleet"
            ),
            SettingsMismatch::Windows(why) => write!(
                f,
                "{version} runs Windows, where the settings of fleet `{fleet}` do not fit: {why}"
            ),
            SettingsMismatch::Blocked(rollout) => write!(
                f,
                "these settings were rejected on fleet `{fleet}` in {rollout} and are blocked there: change them, or try them again with `oast rollout start {fleet} {version} --again`"
            ),
        }
    }
}

pub(crate) fn quoted_list<T: fmt::Display>(names: &[T]) -> String {
    let names: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
    match names.is_empty() {
        true => "none".to_owned(),
        false => names.join(", "),
    }
}
