//! Pending grants: proposed by the leader but not yet applied.
//!
//! ```text
//! schedule -> LeaseGrant --assume--> counted as held --settle(applied)--> the ledger counts it
//!                                                    --settle(refused)--> discarded
//! ```
//!
//! The teams' virtual times are kept here too. They live in the leader's memory. A new leader
//! resets them, which costs no team more than a fraction of one slot.

use std::collections::BTreeMap;

use oast_model::ids::TaskId;
use oast_model::names::TeamName;
use oast_model::priority::PriorityBand;

use super::{FreeSlot, LeaseGrant};

/// The virtual time of one grant at weight 1. It is divisible by every weight up to 20, because
/// rounding errors over many grants would favour some teams.
pub(super) const STRIDE: u64 = 232_792_560 << 4;
/// Number of teams' virtual times above which obsolete ones are dropped.
const KEPT_MAX: usize = 1024;

/// The effect of a grant on its band's virtual time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VirtualTimeStep {
    /// The band's time when the grant was decided.
    pub(super) clock: u64,
    /// The team's time before the grant.
    pub(super) start: u64,
    /// The increase of the team's time.
    pub(super) charge: u64,
}

/// Virtual times of one band.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct VirtualTimes {
    clock: u64,
    teams: BTreeMap<TeamName, u64>,
}

/// One member's proposed grants and virtual times. Every proposal gets a result, even one from an
/// earlier term, so nothing needs to be cleared when leadership changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingGrants {
    assumed: BTreeMap<TaskId, LeaseGrant>,
    /// Slots reserved by submissions, by reservation number.
    promised: BTreeMap<u64, FreeSlot>,
    promises: u64,
    times: [VirtualTimes; PriorityBand::ALL.len()],
}

impl PendingGrants {
    /// Counts a grant that is being proposed.
    pub fn assume(&mut self, grant: LeaseGrant) {
        let times = &mut self.times[grant.band as usize];
        times.clock = times.clock.max(grant.pace.clock);
        let time = times.teams.entry(grant.team.clone()).or_default();
        *time = (*time).max(grant.pace.start) + grant.pace.charge;
        if times.teams.len() > KEPT_MAX {
            let clock = times.clock;
            times.teams.retain(|_, time| *time > clock);
        }
        self.assumed.insert(grant.task, grant);
    }

    /// Resolves a pending grant, which was either applied, or rejected or lost.
    pub fn settle(&mut self, task: TaskId, applied: bool) {
        let Some(grant) = self.assumed.remove(&task) else {
            return;
        };
        if applied {
            return;
        }
        let times = &mut self.times[grant.band as usize];
        if let Some(time) = times.teams.get_mut(&grant.team) {
            *time = time.saturating_sub(grant.pace.charge);
        }
    }

    /// Reserves a slot for a submission. It counts as held until [`PendingGrants::release_slot`].
    pub fn reserve_slot(&mut self, vacancy: FreeSlot) -> u64 {
        self.promises += 1;
        self.promised.insert(self.promises, vacancy);
        self.promises
    }

    /// Releases a reservation once the submission has its result. The ledger counts the slot if it
    /// was used.
    pub fn release_slot(&mut self, promise: u64) {
        self.promised.remove(&promise);
    }

    /// The slots that are currently reserved.
    pub(super) fn promised(&self) -> impl Iterator<Item = &FreeSlot> {
        self.promised.values()
    }

    /// Whether a grant of this task is pending.
    pub fn contains(&self, task: TaskId) -> bool {
        self.assumed.contains_key(&task)
    }

    /// Pending grants by task.
    pub fn grants(&self) -> impl Iterator<Item = &LeaseGrant> {
        self.assumed.values()
    }

    /// Number of pending grants.
    pub fn len(&self) -> usize {
        self.assumed.len()
    }

    /// Whether no grant is pending.
    pub fn is_empty(&self) -> bool {
        self.assumed.is_empty()
    }

    /// A team's virtual time. A team that was idle rejoins level with the others.
    pub(super) fn time(&self, band: PriorityBand, team: &TeamName) -> u64 {
        let times = &self.times[band as usize];
        let own = times.teams.get(team).copied().unwrap_or(0);
        own.max(times.clock)
    }
}
