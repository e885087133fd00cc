//! Selects the changes that begin a new phase, and holds them until they are exported.

use std::collections::{BTreeMap, VecDeque};

use oast_ledger::state::ExportState;
use oast_model::ids::Seq;
use oast_model::time::Timestamp;
use oast_proto::v1;
use oast_proto::v1::change::What;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::api::OpenActivity;

/// Bytes that may wait, which is about 100,000 phases. Collecting pauses above it, and the changes
/// that leave the feed meanwhile are a gap.
pub(super) const WAITING_BYTES: usize = 32 << 20;

/// Something that waits for its export.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::export) enum WaitingPhase {
    /// An encoded [`v1::Change`], and when this member noticed it.
    Change(Vec<u8>, Timestamp),
    /// This member may have missed phases here.
    Gap,
}

impl WaitingPhase {
    fn bytes(&self) -> usize {
        match self {
            WaitingPhase::Change(bytes, _) => bytes.len(),
            WaitingPhase::Gap => 0,
        }
    }
}

/// What follows a position.
#[derive(Debug)]
pub(in crate::export) struct PhaseBatch {
    pub(in crate::export) phases: Vec<WaitingPhase>,
    /// The last command that it covers.
    pub(in crate::export) changes: Seq,
    /// Whether the feed had any change, also one within a phase.
    pub(in crate::export) has_changes: bool,
}

/// The phases of one export. A member stores it in a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PhaseQueue {
    /// [`ExportState::started`].
    started: Seq,
    /// The last command that was examined, and the last that had changed anything by then.
    collected: Seq,
    last_change: Seq,
    /// The newest phase of each open run and rollout, and of each fleet.
    phases: BTreeMap<String, String>,
    /// In the order of their commands.
    waiting: VecDeque<(Seq, WaitingPhase)>,
    bytes: usize,
}

impl PhaseQueue {
    /// Drops what is exported. Returns the command after which to collect, unless it is full.
    pub(super) fn follow(&mut self, export: &ExportState) -> Option<Seq> {
        let position = export.progress.changes;
        if self.started != export.started {
            *self = PhaseQueue {
                started: export.started,
                collected: position,
                ..PhaseQueue::default()
            };
        }
        let exported = self.waiting.partition_point(|(seq, _)| *seq <= position);
        let exported = self.waiting.drain(..exported);
        let freed: usize = exported.map(|(_, phase)| phase.bytes()).sum();
        self.bytes = self.bytes.saturating_sub(freed);
        // Another member has exported these, so it is no gap if this one has missed them.
        if self.collected < position {
            self.collected = position;
            self.phases.clear();
        }
        (self.bytes <= WAITING_BYTES).then_some(self.collected)
    }

    /// Adds the activity up to the command `last`. Returns whether there was any.
    pub(super) fn extend(&mut self, mut activity: OpenActivity, last: Seq, now: Timestamp) -> bool {
        let has_changes = activity.gap_until.is_some()
            || !activity.changes.is_empty()
            || !activity.ended.is_empty();
        if activity.gap_until.is_some() {
            // The ends of some work may be among the missed changes.
            self.phases.clear();
        }
        activity.changes.sort_by_key(|change| change.seq);
        for change in activity.changes {
            self.push(change, now);
        }
        if let Some(seq) = activity.gap_until {
            let place = self.waiting.partition_point(|(other, _)| *other <= seq);
            self.waiting.insert(place, (seq, WaitingPhase::Gap));
        }
        for id in &activity.ended {
            self.phases.remove(id);
        }
        // A restarted member may apply commands again that it had examined before.
        self.collected = self.collected.max(last);
        if has_changes {
            self.last_change = self.collected;
        }
        has_changes
    }

    fn push(&mut self, mut change: v1::Change, now: Timestamp) {
        // Tasks and batches are large, and are exported from the history.
        let (name, phase) = match &mut change.what {
            Some(What::Run(run)) => {
                run.tasks.clear();
                (run.id.clone(), Some(run.phase.clone()))
            }
            Some(What::Rollout(rollout)) => {
                rollout.batches.clear();
                (rollout.id.clone(), Some(rollout.phase.clone()))
            }
            Some(What::Fleet(fleet)) => {
                let phase = format!("{} {}", fleet.target, fleet.good);
                (format!("fleet {}", fleet.name), Some(phase))
            }
            Some(What::DeletedFleet(name)) => (format!("fleet {name}"), None),
            None => return,
        };
        match phase {
            Some(phase) if self.phases.get(&name) == Some(&phase) => return,
            Some(phase) => self.phases.insert(name, phase),
            None => self.phases.remove(&name),
        };
        let phase = WaitingPhase::Change(change.encode_to_vec(), now);
        self.bytes += phase.bytes();
        self.waiting.push_back((Seq::from_u64(change.seq), phase));
    }

    /// The phases after this export's position.
    pub(super) fn after(&self, export: &ExportState) -> PhaseBatch {
        let position = export.progress.changes;
        if self.started != export.started {
            return PhaseBatch {
                phases: Vec::new(),
                changes: position,
                has_changes: false,
            };
        }
        let later = self.waiting.iter().filter(|(seq, _)| *seq > position);
        PhaseBatch {
            phases: later.map(|(_, phase)| phase.clone()).collect(),
            changes: self.collected.max(position),
            has_changes: self.last_change > position,
        }
    }
}
