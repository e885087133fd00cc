//! Mirrors secrets from a key vault. The leader copies them into the farm, so steps receive them as
//! usual and runs continue while the vault is unavailable.
//!
//! ```text
//! every few minutes: list the vault -> withdraw what it no longer offers
//!                                   -> read and set what is new or changed -> report the status
//! ```
//!
//! Each secret is handled on its own: one that fails is reported and stops no other.

mod fleets;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_daemon::task::TaskPolicy;
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{
    Command, CommandReply, CommandRequest, Ledger, SecretRecord, SecretUpkeep, VaultOrigin,
    VaultStatus,
};
use oast_model::audit::AuditRecord;
use oast_model::feature::Feature;
use oast_model::names::{FleetName, SecretName, TeamName};
use oast_model::principal::Principal;
use oast_model::time::Timestamp;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::{SecretError, SecretStore, SecretUpdate};
use crate::config::KeyVault;

/// Precedes the host in the author of a mirrored secret.
pub(super) const AUTHOR_PREFIX: &str = "key vault ";
/// The delay before the first sync after a start or a leader change.
const FIRST: Duration = Duration::from_secs(2);
/// Interval at which an unchanged status is written again, for its time.
const REPORT_EVERY: Duration = Duration::from_secs(600);
/// Maximum skipped secrets that a status names.
const SKIPPED_MAX: usize = 100;
/// Maximum bytes of a cause in a status.
const CAUSE_MAX: usize = 500;

/// An external secret store.
#[tonic::async_trait]
pub trait SecretSource: Debug + Send + Sync {
    /// The enabled secrets.
    async fn list(&self) -> Result<Vec<VaultEntry>, String>;
    /// Reads a secret's value, and the URL of that version.
    async fn value(&self, name: &str) -> Result<(Secret<String>, String), String>;
}

/// A secret as its vault lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VaultEntry {
    /// Its name in the vault, which ignores case.
    pub name: String,
    /// A number that changes with its value.
    pub updated: u64,
    /// The start of its validity.
    pub not_before: Option<Timestamp>,
    /// The end of its validity.
    pub expires_at: Option<Timestamp>,
    /// Its tags, which can assign it to a fleet.
    pub tags: BTreeMap<String, String>,
}

impl VaultEntry {
    /// Its name in the farm, or why it is not mirrored.
    fn usable_name(&self, now: Timestamp) -> Result<SecretName, String> {
        if let Some(end) = self.expires_at.filter(|end| *end <= now) {
            return Err(format!("it expired at {end}"));
        }
        if let Some(start) = self.not_before.filter(|start| *start > now) {
            return Err(format!("it is not valid before {start}"));
        }
        let name = SecretName::new(self.name_in_farm().to_lowercase());
        name.map_err(|why| format!("its name cannot be used ({why}): store it under another name"))
    }
}

/// A vault and the team whose secrets it holds.
#[derive(Clone, Debug)]
pub struct TeamVault {
    team: TeamName,
    team_id: Option<u64>,
    host: String,
    every: Duration,
    source: Arc<dyn SecretSource>,
}

impl TeamVault {
    /// Creates a vault from its configuration and its client.
    pub fn new(config: &KeyVault, source: Arc<dyn SecretSource>) -> TeamVault {
        let address = config.url.trim_end_matches('/');
        let host = address.split_once("://").map_or(address, |(_, host)| host);
        TeamVault {
            team: config.team.clone(),
            team_id: config.team_id,
            host: host.to_owned(),
            every: config.every.duration(),
            source,
        }
    }

    /// Checks that the configured team exists, and is not a successor of the same name.
    fn check_team(&self, view: &Ledger) -> Result<(), String> {
        match view.teams().contains(&self.team) {
            true => view.check_team_id(&self.team, self.team_id, "key_vaults"),
            false => Err(format!("there is no team `{}`", self.team)),
        }
    }

    /// The author recorded for secrets from this vault.
    fn author(&self) -> String {
        format!("{AUTHOR_PREFIX}{}", self.host)
    }

    /// Whether a secret follows this vault, even if a user has set it since.
    fn supplies(&self, record: &SecretRecord) -> bool {
        record.vault.as_ref() == Some(&self.host) || record.set_by == self.author()
    }
}

/// Starts one task per vault, and one that removes the status of vaults that are not configured.
pub fn spawn_vault_tasks(
    secrets: &SecretStore,
    vaults: Vec<TeamVault>,
    shutdown: &CancellationToken,
) {
    let configured = vaults.iter();
    let configured = configured.map(|vault| (vault.team.clone(), vault.host.clone()));
    let pruning = prune_statuses(secrets.clone(), configured.collect(), shutdown.clone());
    let tasks = &secrets.tasks;
    tasks.spawn("prune-vaults", TaskPolicy::SERVICE, pruning);
    for vault in vaults {
        let syncing = VaultSync::new(secrets.clone(), vault).run(shutdown.clone());
        tasks.spawn("copy-secrets", TaskPolicy::SERVICE, syncing);
    }
}

async fn prune_statuses(
    secrets: SecretStore,
    configured: BTreeSet<(TeamName, String)>,
    shutdown: CancellationToken,
) {
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            () = secrets.farm.clock().sleep(FIRST) => {}
        }
        let view = secrets.farm.view();
        let is_configured = |(team, host): &(TeamName, String)| {
            let mut vaults = configured.iter();
            vaults.any(|vault| view.current_team(&vault.0) == team && vault.1 == *host)
        };
        let stale = view.vaults().keys().find(|key| !is_configured(key));
        if let Some((team, vault)) = stale.cloned()
            && secrets.farm.leading().is_some()
        {
            let status = None;
            let removal = SecretUpkeep::Report {
                team,
                vault,
                status,
            };
            if let Err(error) = secrets.maintain(removal).await {
                debug!(%error, "Failed to clear a removed key vault's status.");
            }
        }
    }
}

/// The leader's synchronization with one vault.
#[derive(Debug)]
struct VaultSync {
    secrets: SecretStore,
    vault: TeamVault,
    /// The entries whose values this leader has copied.
    copied: BTreeMap<SecretName, VaultEntry>,
    /// The same for the secrets of fleets.
    copied_to_fleets: BTreeMap<(FleetName, SecretName), VaultEntry>,
    /// The skipped secrets of the last sync, which are not logged again.
    skipped: BTreeMap<String, String>,
    /// The last time that this leader listed the vault.
    synced_at: Option<Timestamp>,
}

impl VaultSync {
    fn new(secrets: SecretStore, vault: TeamVault) -> VaultSync {
        VaultSync {
            secrets,
            vault,
            copied: BTreeMap::new(),
            copied_to_fleets: BTreeMap::new(),
            skipped: BTreeMap::new(),
            synced_at: None,
        }
    }

    async fn run(mut self, shutdown: CancellationToken) {
        let farm = self.secrets.farm.clone();
        let mut pause = FIRST;
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = farm.clock().sleep(pause) => {}
            }
            if farm.leading().is_none() || !farm.view().has(Feature::KeyVaultSecrets) {
                // Another member may change the secrets in the meantime.
                self.copied.clear();
                self.copied_to_fleets.clear();
                pause = FIRST;
                continue;
            }
            pause = self.vault.every;
            self.sync(farm.clock().wall()).await;
        }
    }

    async fn sync(&mut self, now: Timestamp) {
        self.secrets.farm.view().follow_rename(&mut self.vault.team);
        let checked = self.vault.check_team(&self.secrets.farm.view());
        let listing = match checked {
            Ok(()) => self.vault.source.list().await,
            Err(why) => {
                // The status must not show a successor the names of the secrets.
                self.skipped.clear();
                Err(why)
            }
        };
        let vault = self.vault.host.clone();
        let error = match listing {
            Ok(entries) => {
                let (of_fleets, of_team) = entries.into_iter().partition(VaultEntry::is_for_fleet);
                let mut skipped = self.mirror(of_team, now).await;
                skipped.extend(self.mirror_fleets(of_fleets, now).await);
                for (secret, why) in &skipped {
                    if self.skipped.get(secret) != Some(why) {
                        warn!(%vault, %secret, %why, "A key vault secret could not be mirrored.");
                    }
                }
                self.skipped = skipped;
                self.synced_at = Some(now);
                None
            }
            Err(why) => {
                warn!(
                    %vault, %why,
                    "Failed to copy secrets; steps will receive the last known values."
                );
                Some(truncate_cause(why))
            }
        };
        if let Err(error) = self.report(error).await {
            warn!(
                %vault, error = %error_chain(&error),
                "Failed to record the status of a key vault."
            );
        }
    }

    /// Makes the team's secrets follow the list. Returns the names that do not, with the cause.
    async fn mirror(
        &mut self,
        entries: Vec<VaultEntry>,
        now: Timestamp,
    ) -> BTreeMap<String, String> {
        let mut skipped = BTreeMap::new();
        let mut offered = BTreeMap::new();
        for entry in entries {
            match entry.usable_name(now) {
                Ok(name) => drop(offered.insert(name, entry)),
                Err(why) => drop(skipped.insert(entry.name, why)),
            }
        }
        // Withdrawals come first, so that slow reads do not delay them.
        self.copied.retain(|name, _| offered.contains_key(name));
        let view = self.secrets.farm.view();
        let mut withdrawn = Vec::new();
        for ((team, name), record) in view.secrets().iter() {
            let is_ours = *team == self.vault.team && self.vault.supplies(record);
            if is_ours && !offered.contains_key(name) {
                withdrawn.push((name, record));
            }
        }
        for (name, record) in withdrawn {
            if let Err(err) = self.withdraw(name, record).await {
                let why = format!("its copy could not be removed: {}", error_chain(&err));
                skipped.insert(name.to_string(), why);
            }
        }
        for (name, entry) in offered {
            match self.copy(&name, &entry).await {
                Ok(()) => drop(self.copied.insert(name, entry)),
                Err(why) => drop(skipped.insert(entry.name, why)),
            }
        }
        skipped
    }

    async fn copy(&self, name: &SecretName, entry: &VaultEntry) -> Result<(), String> {
        let describe = |err: SecretError| error_chain(&err).to_string();
        let (view, team) = (self.secrets.farm.view(), &self.vault.team);
        let record = view.secrets().get(&(team.clone(), name.clone()));
        let is_replicated = view.has(Feature::ReplicatedSecrets);
        let origin = VaultOrigin {
            vault: self.vault.host.clone(),
            expires_at: entry.expires_at,
            reference: None,
        };
        let follow = || SecretUpkeep::Follow {
            team: team.clone(),
            name: name.clone(),
            origin: origin.clone(),
        };
        let is_outdated = |record: &SecretRecord| {
            record.vault.as_ref() != Some(&origin.vault) || record.expires_at != origin.expires_at
        };
        let needs_origin = is_replicated && record.is_some_and(is_outdated);
        let is_from_vault = record.is_some_and(|record| record.set_by == self.vault.author());
        let has_value = !is_replicated || view.secret_value(team, name).is_some();
        let is_unchanged = self.copied.get(name) == Some(entry);
        if is_from_vault && has_value && is_unchanged && !needs_origin {
            return Ok(());
        }
        // An earlier expiry applies even if the value cannot be read.
        let ends_earlier = |record: &SecretRecord| match (entry.expires_at, record.expires_at) {
            (Some(new), Some(old)) => new < old,
            (new, _) => new.is_some(),
        };
        if is_replicated && is_from_vault && record.is_some_and(ends_earlier) {
            let write_result = self.secrets.maintain(follow()).await;
            write_result.map_err(|err| err.to_string())?;
        }
        let (value, _) = self.vault.source.value(&entry.name).await?;
        // The team may have been replaced while the vault answered.
        self.vault.check_team(&self.secrets.farm.view())?;
        let value = Secret::new(value.expose().as_bytes().to_vec());
        let key = (team.clone(), name.clone());
        let reading = move |secrets: &SecretStore| secrets.get(&key.0, &key.1);
        // A value that cannot be read is set again, if this member can encrypt.
        let stored_value = match is_replicated && has_value {
            true => reading(&self.secrets),
            false => self.secrets.blocking("read-secret", reading).await,
        };
        let is_same =
            matches!(stored_value, Ok(Some(stored_value)) if stored_value.matches(value.expose()));
        if is_from_vault && is_same {
            if needs_origin {
                let write_result = self.secrets.maintain(follow()).await;
                write_result.map_err(|err| err.to_string())?;
            }
            return Ok(());
        }
        let update = SecretUpdate {
            team: team.clone(),
            name: name.clone(),
            value,
            branches: None,
            pipelines: None,
            pull_requests: None,
            origin: Some(origin.clone()),
        };
        let (command, prepared) = self.secrets.prepare(update).await.map_err(describe)?;
        let reply = self.change("set", name, command).await.map_err(describe)?;
        let finished = self.secrets.finish(prepared, &reply).await;
        finished.map_err(describe)
    }

    async fn withdraw(&self, name: &SecretName, record: &SecretRecord) -> Result<(), SecretError> {
        let view = self.secrets.farm.view();
        let team = self.vault.team.clone();
        let (of, called) = (team.clone(), name.clone());
        if view.has(Feature::ReplicatedSecrets) {
            let upkeep = SecretUpkeep::Withdraw { team, name: called };
            let command = Command::MaintainSecrets(Box::new(upkeep));
            self.change("deleted", name, command).await?;
        } else if !record.is_limited() && view.repository_with(&team, name).is_none() {
            let command = Command::DeleteSecret { team, name: called };
            self.change("deleted", name, command).await?;
        } else {
            // The older ledger would refuse the deletion or forget the limits, so only the value
            // is removed.
            debug!(%team, secret = %name, "A withdrawn secret remains listed without a value.");
        }
        self.secrets.remove_file(of, name.clone()).await
    }

    /// Writes a command in the vault's name, and records it in the audit log.
    async fn change(
        &self,
        what: &str,
        name: impl std::fmt::Display,
        command: Command,
    ) -> Result<CommandReply, SecretError> {
        let (by, team) = (self.vault.author(), &self.vault.team);
        let request = CommandRequest {
            principal: Principal {
                name: by.clone(),
                ..Principal::farm()
            },
            request_id: Some(random::request_id()),
            command,
        };
        let write_result = self.secrets.farm.write(&request).await?;
        info!(%by, %team, secret = %name, "A secret was {what}.");
        self.secrets.notes.add(AuditRecord {
            who: by,
            what: what.to_owned(),
            object: format!("secret {name}"),
            team: Some(team.clone()),
            ..AuditRecord::default()
        });
        Ok(write_result.answer)
    }

    /// Records the status if it has changed or grown old. Causes are not compared, because they can
    /// contain a request id.
    async fn report(&self, error: Option<String>) -> Result<(), SecretError> {
        let view = self.secrets.farm.view();
        if !view.has(Feature::ReplicatedSecrets) {
            return Ok(());
        }
        let key = (self.vault.team.clone(), self.vault.host.clone());
        let before = view.vaults().get(&key);
        let skipped = self.skipped.iter().take(SKIPPED_MAX);
        let status = VaultStatus {
            synced_at: self.synced_at.max(before.and_then(|known| known.synced_at)),
            error,
            skipped: skipped
                .map(|(name, why)| (name.clone(), truncate_cause(why.clone())))
                .collect(),
            skipped_count: self.skipped.len() as u64,
        };
        if before.is_some_and(|before| is_current(before, &status)) {
            return Ok(());
        }
        let report = SecretUpkeep::Report {
            team: key.0,
            vault: key.1,
            status: Some(status),
        };
        self.secrets.maintain(report).await?;
        Ok(())
    }
}

/// Whether the recorded status still describes the present one.
fn is_current(recorded: &VaultStatus, present: &VaultStatus) -> bool {
    let names = |status: &VaultStatus| -> Vec<String> {
        let skipped = status.skipped.iter();
        skipped.map(|(name, _)| name.clone()).collect()
    };
    let time = |status: &VaultStatus| status.synced_at.unwrap_or_default();
    recorded.error.is_some() == present.error.is_some()
        && recorded.skipped_count == present.skipped_count
        && names(recorded) == names(present)
        && time(present).since(time(recorded)) < REPORT_EVERY
}

fn truncate_cause(mut cause: String) -> String {
    cause.truncate(cause.floor_char_boundary(CAUSE_MAX));
    cause
}
