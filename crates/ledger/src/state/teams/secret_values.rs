//! Encrypted secret values, by scope, name and version.
//!
//! A value belongs to exactly one version, so no reader gets another version than the secret's
//! record names. A record without a value was set below cluster version 4: its value is still in a
//! file, until a member imports it.

use oast_model::names::{FleetName, SecretName, TeamName};
use oast_model::principal::{AccessVerb, Principal};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::secrets::{self, SecretLimits};
use crate::state::fleets::fleet_secrets;
use crate::state::{
    ApplyContext, Ciphertext, CommandRejection, CommandReply, Ledger, SecretRecord,
};
use crate::table::RecordTable;

/// Maximum bytes of ciphertext per team. Every member holds them in memory.
pub(crate) const TEAM_BYTES_MAX: usize = 64 << 20;

/// The owner of a secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretScope {
    /// A team, for its steps and repositories.
    Team(TeamName),
    /// A fleet of this team, for its instances.
    Fleet(TeamName, FleetName),
}

impl SecretScope {
    /// The team that manages the secret.
    pub fn team(&self) -> &TeamName {
        let (SecretScope::Team(team) | SecretScope::Fleet(team, _)) = self;
        team
    }

    /// The fleet that owns the secret.
    pub fn fleet(&self) -> Option<&FleetName> {
        match self {
            SecretScope::Team(_) => None,
            SecretScope::Fleet(_, fleet) => Some(fleet),
        }
    }

    /// Names a secret in the audit log.
    pub fn describe(&self, name: &SecretName) -> String {
        // Stored text: replicas of all versions must produce the same bytes.
        match self.fleet() {
            None => format!("secret {name}"),
            Some(fleet) => format!("secret {name} of fleet {fleet}"),
        }
    }
}

/// Identifies one value of a secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretVersionId {
    /// The owner.
    pub scope: SecretScope,
    /// The secret's name.
    pub name: SecretName,
    /// The value's version.
    pub version: u64,
}

impl SecretVersionId {
    /// A version of a team's secret.
    pub fn of_team(team: &TeamName, name: &SecretName, version: u64) -> SecretVersionId {
        SecretVersionId {
            scope: SecretScope::Team(team.clone()),
            name: name.clone(),
            version,
        }
    }
}

/// A secret's new value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreSecret {
    /// The owner.
    pub scope: SecretScope,
    /// The secret's name.
    pub name: SecretName,
    /// The value.
    pub value: Ciphertext,
    /// As in [`crate::state::Command::SetSecret`].
    pub branches: Option<Vec<String>>,
    /// As in [`crate::state::Command::SetSecret`].
    pub pipelines: Option<Vec<String>>,
    /// Whether pull requests get it; absent: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull_requests: Option<bool>,
    /// The key vault that the value comes from.
    pub origin: Option<VaultOrigin>,
}

impl StoreSecret {
    /// The team that manages the secret.
    pub fn team(&self) -> &TeamName {
        self.scope.team()
    }
}

/// The key vault that a secret follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VaultOrigin {
    /// The vault's host.
    pub vault: String,
    /// When the value expires.
    pub expires_at: Option<Timestamp>,
    /// For a fleet's secret, the URL of this version of the value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
}

/// The result of the last reported synchronization with a key vault.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VaultStatus {
    /// When the vault was last listed successfully.
    pub synced_at: Option<Timestamp>,
    /// Why it cannot be listed now.
    pub error: Option<String>,
    /// Names in the vault that are not mirrored, each with the cause. The list may be cut short.
    pub skipped: Vec<(String, String)>,
    /// The number of such names.
    pub skipped_count: u64,
}

/// A change that members make without a user's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretUpkeep {
    /// Stores the ciphertext of a secret's current version, after an import or a re-encryption.
    Attach {
        /// The version.
        id: SecretVersionId,
        /// Its value.
        value: Ciphertext,
        /// Whether it may replace ciphertext that the version already has.
        replace: bool,
    },
    /// Records the origin of a value that has not changed.
    Follow {
        /// The owning team.
        team: TeamName,
        /// The secret's name.
        name: SecretName,
        /// The vault.
        origin: VaultOrigin,
    },
    /// Deletes a secret that its vault no longer offers, even if a repository uses it.
    Withdraw {
        /// The owning team.
        team: TeamName,
        /// The secret's name.
        name: SecretName,
    },
    /// Records the state of a key vault.
    Report {
        /// The team that the vault supplies.
        team: TeamName,
        /// The vault's host.
        vault: String,
        /// Absent if the vault is no longer configured.
        status: Option<VaultStatus>,
    },
    /// Stores the first, a re-encrypted or a new key for tickets.
    SetInstanceAuthority {
        /// The key.
        authority: crate::state::InstanceAuthority,
        /// The ciphertext that it replaces. Nothing changes if another member was faster.
        previous: Option<Ciphertext>,
    },
}

impl Ledger {
    /// The encrypted values. A team's secret has only its current version, and a fleet's also
    /// those that are in use.
    pub fn secret_values(&self) -> &RecordTable<SecretVersionId, Ciphertext> {
        &self.secret_values
    }

    /// The encrypted value of a secret's current version, if the ledger holds it.
    pub fn secret_value(&self, team: &TeamName, name: &SecretName) -> Option<&Ciphertext> {
        let record = self.secrets.get(&(team.clone(), name.clone()))?;
        let id = SecretVersionId::of_team(team, name, record.version);
        self.secret_values.get(&id)
    }

    /// The secrets whose values are still in files.
    pub fn secrets_in_files(
        &self,
    ) -> impl Iterator<Item = (&TeamName, &SecretName, &SecretRecord)> {
        let all = self.secrets.iter();
        all.map(|((team, name), record)| (team, name, record))
            .filter(|(team, name, _)| self.secret_value(team, name).is_none())
    }

    /// The state of each key vault, by team and host.
    pub fn vaults(&self) -> &RecordTable<(TeamName, String), VaultStatus> {
        &self.vaults
    }
}

/// Stores a secret's next version with its value.
pub(crate) fn store_secret(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    secret: StoreSecret,
) -> Result<CommandReply, CommandRejection> {
    let key = (secret.team().clone(), secret.name.clone());
    ledger.check_access(who, AccessVerb::Manage, Some(&key.0))?;
    ledger.check_encryption_key(&secret.value)?;
    let all = ledger.secret_values.iter();
    let others = all.filter(|(id, _)| id.scope == secret.scope && id.name != secret.name);
    let used: usize = others.map(|(_, value)| value.data.len()).sum();
    if used + secret.value.data.len() > TEAM_BYTES_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a team's encrypted secrets can use at most {} MiB: delete some",
            TEAM_BYTES_MAX >> 20
        )));
    }
    if let Some(fleet) = secret.scope.fleet().cloned() {
        return fleet_secrets::store_secret(ledger, cx, who, &fleet, secret);
    }
    let limits = SecretLimits {
        branches: secret.branches,
        pipelines: secret.pipelines,
        pull_requests: secret.pull_requests,
    };
    let version = secrets::record_next_version(ledger, cx, who, key.clone(), limits)?;
    if let Some(origin) = secret.origin {
        set_vault_origin(ledger, &key, origin);
    }
    ledger.adopt_encryption_key(&secret.value);
    let id = SecretVersionId::of_team(&key.0, &key.1, version);
    ledger.secret_values.insert(id, secret.value);
    Ok(CommandReply::Revision(version))
}

fn set_vault_origin(
    ledger: &mut Ledger,
    key: &(TeamName, SecretName),
    origin: VaultOrigin,
) -> bool {
    let Some(record) = ledger.secrets.get_mut(key) else {
        return false;
    };
    record.vault = Some(origin.vault);
    record.expires_at = origin.expires_at;
    true
}

/// Applies a member's change. One whose object has gone or moved on changes nothing.
pub(crate) fn apply_upkeep(
    ledger: &mut Ledger,
    upkeep: SecretUpkeep,
) -> Result<CommandReply, CommandRejection> {
    let is_changed = match upkeep {
        SecretUpkeep::Attach { id, value, replace } => {
            ledger.check_encryption_key(&value)?;
            let is_current = match &id.scope {
                SecretScope::Team(team) => {
                    let record = ledger.secrets.get(&(team.clone(), id.name.clone()));
                    record.is_some_and(|record| record.version == id.version)
                }
                SecretScope::Fleet(..) => ledger.secret_values.contains(&id),
            };
            let is_wanted = is_current && (replace || !ledger.secret_values.contains(&id));
            if is_wanted {
                ledger.adopt_encryption_key(&value);
                ledger.secret_values.insert(id, value);
            }
            is_wanted
        }
        SecretUpkeep::SetInstanceAuthority {
            authority,
            previous,
        } => crate::state::fleets::instance_access::set_authority(ledger, authority, previous)?,
        SecretUpkeep::Follow { team, name, origin } => {
            set_vault_origin(ledger, &(team, name), origin)
        }
        SecretUpkeep::Withdraw { team, name } => {
            secrets::remove_with_value(ledger, (team, name), true)
        }
        SecretUpkeep::Report {
            team,
            vault,
            status: Some(status),
        } => {
            ledger.vaults.insert((team, vault), status);
            true
        }
        SecretUpkeep::Report { team, vault, .. } => ledger.vaults.remove(&(team, vault)).is_some(),
    };
    Ok(match is_changed {
        true => CommandReply::Done,
        false => CommandReply::Unchanged,
    })
}
