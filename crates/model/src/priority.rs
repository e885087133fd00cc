//! The strict bands in which tasks are scheduled.
//!
//! ```text
//! repair > rollout > interactive > normal > batch
//! ```
//!
//! A band is served before every lower one, and teams share capacity within a band (see
//! [`oast_ledger::schedule`]). The two highest bands are reserved for the farm and cannot be requested.

use std::fmt;

pub use crate::pipeline::{ParsePriorityError, Priority};
use crate::task::{Task, TaskOwner};

/// Priority number of a batch that deploys a version.
pub const BATCH_PRIORITY: u8 = 180;
/// Priority number of a rollback batch.
pub const ROLLBACK_PRIORITY: u8 = 220;

/// A strict class of tasks; a lower one gets a worker only when no higher one can use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PriorityBand {
    /// Rollbacks and repairs. They are exempt from quotas and have reserved slots.
    Repair,
    /// A fleet goes forward.
    Rollout,
    /// A run for which somebody waits.
    Interactive,
    /// Any other run.
    Normal,
    /// A run that has time.
    Batch,
}

impl PriorityBand {
    /// All bands, in the order in which they are served.
    pub const ALL: [PriorityBand; 5] = [
        PriorityBand::Repair,
        PriorityBand::Rollout,
        PriorityBand::Interactive,
        PriorityBand::Normal,
        PriorityBand::Batch,
    ];

    /// The band of a task.
    pub fn of(task: &Task) -> PriorityBand {
        match task.owner {
            TaskOwner::Fleet(_) => PriorityBand::Repair,
            TaskOwner::Rollout(_) if task.priority >= ROLLBACK_PRIORITY => PriorityBand::Repair,
            TaskOwner::Rollout(_) => PriorityBand::Rollout,
            TaskOwner::Command(_) if task.priority >= BATCH_PRIORITY => PriorityBand::Rollout,
            TaskOwner::Command(_) => PriorityBand::Normal,
            TaskOwner::Run(_) if task.priority >= Priority::Interactive.number() => {
                PriorityBand::Interactive
            }
            TaskOwner::Run(_) if task.priority >= Priority::Normal.number() => PriorityBand::Normal,
            TaskOwner::Run(_) | TaskOwner::DeletedVersion(_) | TaskOwner::Rescan(_) => {
                PriorityBand::Batch
            }
        }
    }

    /// The display name.
    pub const fn as_str(self) -> &'static str {
        match self {
            PriorityBand::Repair => "repair",
            PriorityBand::Rollout => "rollout",
            PriorityBand::Interactive => "interactive",
            PriorityBand::Normal => "normal",
            PriorityBand::Batch => "batch",
        }
    }

    /// Whether its leases count against the team's share and quota.
    pub const fn counts_against_quota(self) -> bool {
        !matches!(self, PriorityBand::Repair)
    }
}

impl fmt::Display for PriorityBand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
