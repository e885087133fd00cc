//! Moves finished work from the live state to the history, and prunes the history.
//!
//! ```text
//! ended -> history record (immutable, numbered by the store) -> pruned: its hash remains
//! ```
//!
//! The ledger itself keeps only a rolling hash of the history and per-team counts. The leader reads
//! the history to find expired records ([`crate::retention`]). This module decides whether they may
//! be pruned: records that an image version or fleet refers to are kept. Records are identified by
//! store number, which matches on all members because they append the same records in the same
//! order. Audit records are pruned separately ([`super::audit`]).

use oast_model::digest::Digest;
use oast_model::ids::{RolloutId, RunId, Seq};
use oast_model::names::TeamName;
use serde::{Deserialize, Serialize};

use crate::state::{ApplyContext, CommandRejection, CommandReply, HistoryRecord, Ledger};

/// Kind of a finished run's record.
pub const RUN: u8 = b'r';
/// Kind of a finished rollout's record.
pub const ROLLOUT: u8 = b'o';
/// The tag in the rolling hash for pruned records.
const PRUNED: u8 = b'p';
/// Maximum records pruned per command. Each is read and rewritten, so this bounds the command's
/// duration.
pub const PRUNE_MAX: usize = 256;

/// One team's history counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamHistory {
    /// Runs.
    #[serde(default)]
    pub runs: u64,
    /// Rollouts.
    #[serde(default)]
    pub rollouts: u64,
}

impl TeamHistory {
    fn slot(&mut self, kind: u8) -> &mut u64 {
        if kind == RUN {
            &mut self.runs
        } else {
            &mut self.rollouts
        }
    }
}

/// Identifies a history record to prune.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrunedRecord {
    /// Its number in the store.
    pub number: u64,
    /// [`RUN`] or [`ROLLOUT`].
    pub kind: u8,
    /// The sequence in its id.
    pub id: Seq,
    /// The owning team.
    pub team: TeamName,
}

impl Ledger {
    /// Appends a record to the history.
    pub(crate) fn push_history(
        &mut self,
        cx: &ApplyContext,
        kind: u8,
        id: Seq,
        team: &TeamName,
        bytes: Vec<u8>,
    ) {
        self.advance_history_hash(kind, &bytes);
        self.farm_mut().history_seq = cx.seq;
        self.count_finished(team, kind, |count| count + 1);
        self.history.push(HistoryRecord {
            seq: cx.seq,
            kind,
            id,
            bytes,
        });
    }

    /// Advances the history's rolling hash.
    pub(super) fn advance_history_hash(&mut self, kind: u8, bytes: &[u8]) {
        let farm = self.farm_mut();
        let mut hasher = blake3::Hasher::new();
        if let Some(before) = farm.history {
            hasher.update(before.as_bytes());
        }
        hasher.update(&[kind]);
        hasher.update(bytes);
        farm.history = Some(Digest::from_bytes(*hasher.finalize().as_bytes()));
    }

    /// Prunes a record, keeping its hash.
    pub(super) fn prune_record(&mut self, number: u64, kind: u8, id: Seq) {
        let mut name = number.to_be_bytes().to_vec();
        name.push(kind);
        name.extend(id.as_u64().to_be_bytes());
        self.advance_history_hash(PRUNED, &name);
        self.count_unexported(number, kind);
        self.pruned.push(number);
    }

    fn count_finished(&mut self, team: &TeamName, kind: u8, change: impl Fn(u64) -> u64) {
        let mut count = self.finished.get(team).copied().unwrap_or_default();
        let slot = count.slot(kind);
        *slot = change(*slot);
        self.finished.insert(team.clone(), count);
    }

    /// What still refers to a finished run or rollout, if anything does.
    pub fn referenced_by(&self, kind: u8, id: Seq) -> Option<String> {
        if kind == RUN {
            let run = RunId(id);
            if self.runs.contains(&run) {
                return Some("it is open".into());
            }
            if self.index.published(run) {
                return Some("it produced an image version".into());
            }
            let rollout = self.rollouts.iter().find(|(_, r)| r.run == Some(run));
            if let Some((rollout, _)) = rollout {
                return Some(format!("rollout {rollout} is deploying its version"));
            }
            let fleet = self.fleets.iter().find(|(_, fleet)| {
                let target = fleet.target.as_ref().and_then(|target| target.run);
                let requested = fleet.requested.as_ref().and_then(|asked| asked.run);
                [target, requested].contains(&Some(run))
            });
            return fleet.map(|(name, _)| format!("fleet `{name}` is due to run its version"));
        }
        let rollout = RolloutId(id);
        if self.rollouts.contains(&rollout) {
            return Some("it is open".into());
        }
        // The last rollout records any pending cleanup.
        let last = |last: Option<(RolloutId, _)>| last.is_some_and(|(last, _)| last == rollout);
        let mut fleets = self.fleets.iter();
        fleets
            .find(|(_, fleet)| last(fleet.last))
            .map(|(name, _)| format!("it is the latest rollout of fleet `{name}`"))
    }
}

/// Prunes records atomically.
pub(crate) fn prune_records(
    ledger: &mut Ledger,
    records: Vec<PrunedRecord>,
) -> Result<CommandReply, CommandRejection> {
    if records.len() > PRUNE_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "one command can prune at most {PRUNE_MAX} records"
        )));
    }
    if !records.is_sorted_by(|a, b| a.number < b.number) {
        return Err(CommandRejection::WrongState(
            "records must be pruned in ascending order, without duplicates".into(),
        ));
    }
    for record in &records {
        if ![RUN, ROLLOUT].contains(&record.kind) {
            return Err(CommandRejection::NotFound {
                kind: "kind of history record".into(),
                name: record.kind.to_string(),
            });
        }
        if record.id >= ledger.seq() {
            return Err(CommandRejection::NotFound {
                kind: "finished run or rollout".into(),
                name: record.id.to_string(),
            });
        }
        if let Some(why) = ledger.referenced_by(record.kind, record.id) {
            return Err(CommandRejection::Forbidden(format!(
                "history record {} is kept: {why}",
                record.number
            )));
        }
    }
    if records.is_empty() {
        return Ok(CommandReply::Unchanged);
    }
    for record in records {
        ledger.prune_record(record.number, record.kind, record.id);
        ledger.count_finished(&record.team, record.kind, |count| count.saturating_sub(1));
        if ledger.finished.get(&record.team) == Some(&TeamHistory::default()) {
            ledger.finished.remove(&record.team);
        }
    }
    Ok(CommandReply::Done)
}
