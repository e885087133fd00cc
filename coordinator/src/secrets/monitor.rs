//! Reports a member's problems with keys and secrets: in its log, readiness text and metrics, and
//! to `oast doctor`.
//!
//! Such a member stays ready, because rollbacks and reads need neither secrets nor signatures.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::PoisonError;
use std::time::Duration;

use oast_daemon::health::ComponentHealth;
use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_ledger::state::Ledger;
use oast_model::feature::Feature;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::migration::needs_import;
use super::{SecretError, SecretStore, secret_label};
use crate::operations::space::best_successor;

/// Interval between checks.
const LOOK: Duration = Duration::from_secs(1);
/// Interval after which a warning or a transfer of leadership is repeated. If no member has the
/// key, more frequent transfers would only disturb rollouts.
const AGAIN: Duration = Duration::from_secs(600);
/// The file in the data directory with the id of the farm's encryption key.
const KEY_ID_FILE: &str = "encryption-key-id";

/// What is wrong with a member's keys and secrets. Each sentence includes its fix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretFindings {
    /// The member cannot decrypt something.
    pub encryption_key: Option<String>,
    /// The member cannot use or import the directory.
    pub files: Option<String>,
    /// What works but should be changed.
    pub warnings: Vec<String>,
}

impl SecretFindings {
    /// What does not work.
    pub fn problems(&self) -> Vec<String> {
        let all = self.encryption_key.iter().chain(&self.files);
        all.cloned().collect()
    }
}

/// The id of the farm's encryption key, as the member with this data directory last saw it.
pub fn last_seen_key(data_dir: &Path) -> Option<String> {
    let id = std::fs::read_to_string(data_dir.join(KEY_ID_FILE)).ok()?;
    Some(id.trim().to_owned()).filter(|id| !id.is_empty())
}

impl SecretStore {
    fn missing_farm_key<'v>(&self, view: &'v Ledger) -> Option<&'v String> {
        let key = view.keyring().encryption_key.as_ref();
        key.filter(|key| !self.keys.has(key))
    }

    /// Compares this member's keys with the ledger. Reads no file.
    pub fn findings(&self, view: &Ledger) -> SecretFindings {
        let mut findings = SecretFindings::default();
        if !view.has(Feature::ReplicatedSecrets) || needs_import(view) {
            let problem = self.folder_problem.lock();
            findings.files = problem.unwrap_or_else(PoisonError::into_inner).clone();
        }
        if let Some(key) = self.missing_farm_key(view) {
            findings.encryption_key = Some(SecretError::NoEncryptionKey(key.clone()).to_string());
            return findings;
        }
        let preferred = self.keys.preferred();
        let farm_key = view.keyring().encryption_key.as_ref();
        let mut uses_old_key = farm_key.is_some_and(|key| *key != preferred);
        for (id, value) in view.secret_values().iter() {
            if self.keys.has(&value.key) {
                uses_old_key |= value.key != preferred;
            } else if findings.encryption_key.is_none() {
                let secret = secret_label(id);
                findings.encryption_key = Some(format!(
                    "this member lacks key {}, which encrypted {secret}: list the key's file in \
                     `old_secrets_key_files`, or set the secret again",
                    value.key
                ));
            }
        }
        if let Some(authority) = &view.keyring().instance_authority {
            let key = &authority.private_key.key;
            uses_old_key |= self.keys.has(key) && *key != preferred;
            if !self.keys.has(key) && findings.encryption_key.is_none() {
                findings.encryption_key = Some(format!(
                    "this member lacks key {key}, which encrypted the instance authority: list \
                     the key's file in `old_secrets_key_files`, and run `oast operator keys \
                     reencrypt`"
                ));
            }
        }
        if uses_old_key {
            findings.warnings.push(
                "the farm still uses an encryption key that differs from this member's \
                 `secrets_key_file`: once all members have that file, run `oast operator keys \
                 reencrypt`, and keep the previous key until then"
                    .to_owned(),
            );
        }
        let has_key = view.keyring().private_key.is_some();
        let configured = self.configured_key.as_ref();
        if has_key && configured.is_some_and(|key| !key.is_recorded(view)) {
            findings.warnings.push(
                "`signing_key_file` differs from the farm's signing key: to adopt it, run `oast \
                 operator keys rotate`"
                    .to_owned(),
            );
        }
        findings
    }

    /// Publishes the findings until shutdown.
    pub async fn monitor(
        self,
        data_dir: PathBuf,
        health: ComponentHealth,
        metrics: MetricsRegistry,
        shutdown: CancellationToken,
    ) {
        let clock = self.farm.clock().clone();
        let problems = metrics.gauges(Metric::SecretProblems);
        let vault_problems = metrics.gauges(Metric::VaultProblems);
        let mut vault_teams: BTreeSet<String> = BTreeSet::new();
        let mut logged = SecretFindings::default();
        let (mut next_warning, mut next_transfer) = (Duration::ZERO, Duration::ZERO);
        let mut saved_key = None;
        loop {
            let (view, now) = (self.farm.view(), clock.monotonic());
            let findings = self.findings(&view);
            match findings.problems().as_slice() {
                [] => health.ready(),
                all => health.degraded(all.join("; ")),
            }
            let kinds = [
                ("encryption_key", &findings.encryption_key),
                ("files", &findings.files),
            ];
            for (kind, problem) in kinds {
                problems.with(&[kind]).set(u64::from(problem.is_some()));
            }
            // Only the leader reports the farm's state, and a removed vault returns to 0.
            let counts = match self.farm.leading() {
                Some(_) => count_vault_problems(&view),
                None => BTreeMap::new(),
            };
            vault_teams.extend(counts.keys().cloned());
            for team in &vault_teams {
                let (failing, skipped) = counts.get(team).copied().unwrap_or_default();
                vault_problems.with(&[team, "sync"]).set(failing);
                vault_problems.with(&[team, "skipped"]).set(skipped);
            }
            if findings != logged || now >= next_warning {
                log_secret_findings(&findings, &logged);
                (logged, next_warning) = (findings, now + AGAIN);
            }
            if self.missing_farm_key(&view).is_some() && now >= next_transfer && self.step_down() {
                next_transfer = now + AGAIN;
            }
            let key = view.keyring().encryption_key.clone();
            if let Some(id) = key.filter(|key| Some(key) != saved_key.as_ref()) {
                let (path, text) = (data_dir.join(KEY_ID_FILE), id.clone());
                let saving = move || std::fs::write(path, text);
                match self.tasks.blocking("save-key-id", saving).await {
                    Ok(Ok(())) => saved_key = Some(id),
                    _ => debug!("Failed to save the ID of the encryption key."),
                }
            }
            drop(view);
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = clock.sleep(LOOK) => {}
            }
        }
    }

    /// Transfers leadership, because the leader delivers secrets and signs. Returns whether it
    /// tried.
    fn step_down(&self) -> bool {
        let status = self.farm.status().borrow().clone();
        let handle = self.farm.handle();
        let Some(successor) = best_successor(&status, |member| handle.has_room(member)) else {
            return false;
        };
        warn!(
            successor,
            "The encryption key is missing; transferring leadership."
        );
        handle.transfer_leadership(successor);
        true
    }
}

/// For each team with a key vault: the vaults that cannot be listed, and the skipped secrets.
fn count_vault_problems(view: &Ledger) -> BTreeMap<String, (u64, u64)> {
    let mut counts: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    for ((team, _), status) in view.vaults().iter() {
        let (failing, skipped) = counts.entry(team.to_string()).or_default();
        *failing += u64::from(status.error.is_some());
        *skipped += status.skipped_count;
    }
    counts
}

fn log_secret_findings(findings: &SecretFindings, before: &SecretFindings) {
    let problems = findings.problems();
    if problems.is_empty() && !before.problems().is_empty() {
        info!("Secrets and the signing key can be used again.");
    }
    for why in problems {
        warn!(%why, "Secrets or the signing key cannot be used.");
    }
    for why in &findings.warnings {
        warn!(%why, "A key setting needs attention.");
    }
}
