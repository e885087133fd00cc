//! The retention policy, as pure functions. The leader reads the history, finds expired records
//! here, and proposes [`crate::state::Command::PruneHistory`].
//!
//! A run or rollout is pruned when it exceeds the age limit, or when it is among the oldest of a
//! team over its count limit. Records that an image version or fleet refers to are always kept
//! ([`Ledger::referenced_by`]), as are cached layers used by newer versions. The audit log is
//! pruned in whole signed sections ([`old_audits`]). A record that waits for its export is kept for
//! [`crate::state::EXPORT_HOLD`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_model::digest::Digest;
use oast_model::ids::Seq;
use oast_model::names::TeamName;
use oast_model::resource::RetentionPolicy;
use oast_model::time::Timestamp;

use crate::state::{AUDIT, Command, FORGET_MAX, Ledger, PRUNE_MAX, PrunedRecord, RUN};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A history record as the leader found it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryCandidate {
    /// Its number in the store.
    pub number: u64,
    /// [`RUN`] or [`crate::state::ROLLOUT`].
    pub kind: u8,
    /// The sequence in its id.
    pub id: Seq,
    /// The owning team.
    pub team: TeamName,
    /// When it ended.
    pub at: Timestamp,
}

/// One pass through the history, starting at the oldest record.
#[derive(Clone, Debug, Default)]
pub struct RetentionSweep {
    /// For each team and record kind, how many of the next records exceed the count limit: the
    /// excess at the start of the sweep, minus the records seen since. Records that are kept
    /// because they are referenced also count, or newer ones would be pruned instead. Work that
    /// ends during the sweep is left to the next one.
    excess: BTreeMap<(TeamName, u8), u64>,
}

impl RetentionSweep {
    /// Starts a sweep at the oldest record.
    pub fn begin(ledger: &Ledger, farm: &RetentionPolicy) -> RetentionSweep {
        let mut excess = BTreeMap::new();
        for (team, finished) in ledger.finished().iter() {
            let most = u64::from(effective_policy(ledger, team, farm).runs);
            let counts = [
                (RUN, finished.runs),
                (crate::state::ROLLOUT, finished.rollouts),
            ];
            for (kind, count) in counts {
                if count > most {
                    excess.insert((team.clone(), kind), count - most);
                }
            }
        }
        RetentionSweep { excess }
    }

    /// Selects which of the next records to prune, at most one command's worth. Also returns how
    /// many records were examined.
    pub fn select_expired(
        &mut self,
        ledger: &Ledger,
        farm: &RetentionPolicy,
        records: &[HistoryCandidate],
        now: Timestamp,
    ) -> (Vec<PrunedRecord>, usize) {
        let mut pruned = Vec::new();
        for (looked, record) in records.iter().enumerate() {
            if pruned.len() == PRUNE_MAX {
                return (pruned, looked);
            }
            let key = (record.team.clone(), record.kind);
            let excess = self.excess.get_mut(&key).filter(|excess| **excess > 0);
            let surplus = excess.map(|excess| *excess -= 1).is_some();
            let days = effective_policy(ledger, &record.team, farm).days;
            let age = now.since(record.at);
            if !(surplus || age > DAY * days)
                || ledger.referenced_by(record.kind, record.id).is_some()
                || ledger.is_held_for_export(record.number, record.kind, age)
            {
                continue;
            }
            pruned.push(PrunedRecord {
                number: record.number,
                kind: record.kind,
                id: record.id,
                team: record.team.clone(),
            });
        }
        (pruned, records.len())
    }
}

/// Cached layers that were built before the cutoff and that no version published since then uses.
/// At most one command's worth.
pub fn unused_layers(ledger: &Ledger, keep: Duration, now: Timestamp) -> Vec<Digest> {
    let is_old = |at: Timestamp| now.since(at) > keep;
    let versions = ledger.versions().iter().map(|(_, version)| version);
    let young = versions.filter(|version| !is_old(version.published_at));
    let used: BTreeSet<Digest> = young
        .flat_map(|version| version.image.source_layers().copied())
        .collect();
    let layers = ledger.layers().iter();
    layers
        .filter(|(_, layer)| is_old(layer.made_at) && !used.contains(&layer.manifest))
        .map(|(key, _)| *key)
        .take(FORGET_MAX)
        .collect()
}

/// Cached layers that were built before the cutoff and that no version uses, so that forgetting
/// them frees space. At most one command's worth.
pub fn unpublished_layers(ledger: &Ledger, keep: Duration, now: Timestamp) -> Vec<Digest> {
    let versions = ledger.versions().iter();
    let used: BTreeSet<Digest> = versions
        .flat_map(|(_, version)| version.image.layers.iter().copied())
        .collect();
    let layers = ledger.layers().iter();
    layers
        .filter(|(_, layer)| now.since(layer.made_at) > keep && !used.contains(&layer.manifest))
        .map(|(key, _)| *key)
        .take(FORGET_MAX)
        .collect()
}

/// When the oldest running attempt or push that uses the store began. It may rely on artifacts that
/// it found or stored since then and has not reported yet.
pub fn oldest_store_user(ledger: &Ledger) -> Option<Timestamp> {
    let leases = ledger.leases().iter();
    let tasks = leases.filter_map(|(_, lease)| ledger.tasks().get(&lease.task));
    tasks
        .filter(|task| task.kind.policy().needs_store)
        .filter_map(|task| Some(task.attempts.last()?.granted_at))
        .chain(ledger.oldest_hosted_write())
        .min()
}

/// An audit record as the leader found it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditCandidate {
    /// Its number in the store.
    pub number: u64,
    /// Its number in the audit log.
    pub id: u64,
    /// When it was written.
    pub at: Timestamp,
    /// Whether it signs the preceding records.
    pub signs: bool,
}

/// The command that prunes the next audit records older than `days`, at most one command's worth.
/// `records` are the oldest remaining ones. A section ends with its signature, and is pruned when
/// that signature is old enough.
pub fn old_audits(
    ledger: &Ledger,
    days: u32,
    records: &[AuditCandidate],
    now: Timestamp,
) -> Option<Command> {
    let head = ledger.farm().audit?;
    let stored_records = records.iter().filter(|record| record.id > head.removed);
    let stored_records: Vec<&AuditCandidate> = stored_records.collect();
    let is_old = |record: &&AuditCandidate| {
        let age = now.since(record.at);
        let is_held = ledger.is_held_for_export(record.number, AUDIT, age);
        record.id < head.sealed && age > DAY * days && !is_held
    };
    let old = stored_records.partition_point(is_old);
    let signed = stored_records[..old]
        .iter()
        .rposition(|record| record.signs)?;
    let expired_records = &stored_records[..(signed + 1).min(PRUNE_MAX)];
    Some(Command::TrimAudit {
        records: expired_records.iter().map(|record| record.number).collect(),
        last: expired_records.last()?.id,
    })
}

/// The team's own policy, else the farm's.
fn effective_policy(ledger: &Ledger, team: &TeamName, farm: &RetentionPolicy) -> RetentionPolicy {
    let own = ledger
        .teams()
        .get(ledger.current_team(team))
        .and_then(|team| team.spec.retention);
    own.unwrap_or(*farm)
}
