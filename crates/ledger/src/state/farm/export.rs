//! How far the leader has exported the farm's records (docs/design/integrations.md#the-export).
//!
//! The records themselves are the history and the members' change feed, so the ledger holds only a
//! position for each destination.

use std::time::Duration;

use oast_model::export::ExportTarget;
use oast_model::ids::Seq;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{AUDIT, ApplyContext, CommandRejection, CommandReply, Ledger};

/// The age up to which a record that waits for its export is kept beyond its retention. Without a
/// limit, a destination that never returns would fill the members' disks.
pub const EXPORT_HOLD: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// What the leader reports. No number ever falls, so a repeated or late report changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportProgress {
    /// The number of the last history record that was exported.
    pub history: u64,
    /// The last command whose changes of open work and fleets were exported.
    pub changes: Seq,
    /// Requests that the destination rejected as invalid.
    pub rejected: u64,
    /// Runs whose log could not be read.
    pub unreadable: u64,
    /// How often the leader no longer had every change after `changes`.
    pub gaps: u64,
}

/// The export to one destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportState {
    /// The command that started it.
    pub started: Seq,
    /// When that was.
    pub started_at: Timestamp,
    /// The length of the history at that time.
    pub earlier: u64,
    /// How far it is.
    pub progress: ExportProgress,
    /// History records that were pruned before their export.
    pub pruned: u64,
}

impl ExportState {
    /// Whether this history record is still to be exported. Of the records from before the start,
    /// only the audit log is, because its chain is verified from its first record.
    pub fn awaits(&self, number: u64, kind: u8) -> bool {
        number > self.progress.history && (number > self.earlier || kind == AUDIT)
    }

    /// What the destination will never get, by cause.
    pub fn losses(&self) -> [(&'static str, u64); 4] {
        [
            ("pruned", self.pruned),
            ("rejected", self.progress.rejected),
            ("unreadable", self.progress.unreadable),
            ("gap", self.progress.gaps),
        ]
    }
}

/// The content of [`crate::state::Command::ChangeExport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExportChange {
    /// The leader begins to export. Ignored if the destination has a position.
    Start {
        /// The length of the history, which only the members' stores know.
        history: u64,
        /// The command at which it had that length.
        changes: Seq,
    },
    /// The destination has answered for further records.
    Advance {
        /// [`ExportState::started`], so that a report cannot move a later export.
        started: Seq,
        /// The new position.
        progress: ExportProgress,
    },
    /// An administrator drops the position, and with it the records that wait.
    Forget,
}

pub(crate) fn change_export(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    target: ExportTarget,
    change: ExportChange,
) -> Result<CommandReply, CommandRejection> {
    match change {
        ExportChange::Forget => ledger.check_access(who, AccessVerb::Manage, None)?,
        _ => ledger.require_leader(who)?,
    }
    let export_record = ledger.export(target);
    let state = match (change, export_record) {
        (ExportChange::Forget, _) => None,
        (ExportChange::Start { .. }, Some(_)) => export_record,
        (ExportChange::Start { history, changes }, None) => Some(ExportState {
            started: cx.seq,
            started_at: cx.now,
            earlier: history,
            progress: ExportProgress {
                history: match target {
                    ExportTarget::LogAnalytics => 0,
                    ExportTarget::Traces => history,
                },
                changes,
                ..ExportProgress::default()
            },
            pruned: 0,
        }),
        (ExportChange::Advance { started, progress }, Some(export_record))
            if export_record.started == started =>
        {
            let old = export_record.progress;
            let progress = ExportProgress {
                history: old.history.max(progress.history),
                changes: old.changes.max(progress.changes),
                rejected: old.rejected.max(progress.rejected),
                unreadable: old.unreadable.max(progress.unreadable),
                gaps: old.gaps.max(progress.gaps),
            };
            Some(ExportState {
                progress,
                ..export_record
            })
        }
        (ExportChange::Advance { .. }, _) => {
            let why = format!("the export to {target} was forgotten");
            return Err(CommandRejection::WrongState(why));
        }
    };
    if state == export_record {
        return Ok(CommandReply::Unchanged);
    }
    let exports = &mut ledger.farm_mut().exports;
    match state {
        Some(state) => exports.insert(target, state),
        None => exports.remove(&target),
    };
    Ok(CommandReply::Done)
}

impl Ledger {
    /// The export to a destination, if a leader has started it.
    pub fn export(&self, target: ExportTarget) -> Option<ExportState> {
        self.farm().exports.get(&target).copied()
    }

    /// Whether retention must keep a history record of this age for an export.
    pub fn is_held_for_export(&self, number: u64, kind: u8, age: Duration) -> bool {
        let mut exports = self.farm().exports.values();
        age <= EXPORT_HOLD && exports.any(|export| export.awaits(number, kind))
    }

    /// Counts a pruned record as lost for each export that awaits it.
    pub(super) fn count_unexported(&mut self, number: u64, kind: u8) {
        for export in self.farm_mut().exports.values_mut() {
            export.pruned += u64::from(export.awaits(number, kind));
        }
    }
}
