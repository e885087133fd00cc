//! Selects the fleets that a turn examines.
//!
//! A turn follows every change of the ledger, and planning a fleet reads all its instances. If each
//! turn planned every fleet, every team's tasks would wait for the instances of the whole farm.
//! Fleets that need nothing therefore take turns, until their record or observation changes. Any other
//! cause, such as a revoked version, is noticed within about [`TURN_MAX`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use oast_ledger::state::{FleetRecord, Ledger};
use oast_model::ids::Seq;
use oast_model::names::FleetName;

use super::TURN_MAX;
use crate::leader::term_state::TermState;

/// The number of resting fleets that a turn examines. A farm with no more examines all in every turn.
pub(super) const RESTING_PER_TURN: usize = 16;

/// The fleets that needed nothing when they were last planned.
#[derive(Debug, Default)]
pub(super) struct RestingFleets {
    /// The last change of each one's record at that time.
    changed: BTreeMap<FleetName, Seq>,
    /// The last one that took its turn.
    cursor: Option<FleetName>,
    /// When the last group took its turn.
    rotated_at: Option<Duration>,
}

/// Whether no work is in progress or requested.
fn is_idle(fleet: &FleetRecord) -> bool {
    fleet.active.is_none()
        && fleet.requested.is_none()
        && fleet.repairs.is_empty()
        && fleet.holdovers.is_empty()
}

impl RestingFleets {
    /// Records that the planner found nothing to do.
    pub(super) fn rest(&mut self, fleet: &FleetRecord) {
        if is_idle(fleet) {
            self.changed.insert(fleet.spec.name.clone(), fleet.changed);
        }
    }

    /// Has the next turn examine a fleet.
    pub(super) fn wake(&mut self, fleet: &FleetName) {
        self.changed.remove(fleet);
    }

    /// The fleets to examine now, and how soon the next turn must follow so that all get theirs.
    pub(super) fn due<'v>(
        &mut self,
        view: &'v Ledger,
        state: &TermState,
        now: Duration,
    ) -> (BTreeSet<&'v FleetName>, Duration) {
        self.changed.retain(|name, changed| {
            let fleet = view.fleets().get(name);
            fleet.is_some_and(|fleet| fleet.changed == *changed && is_idle(fleet))
                && state.observation(name).is_some()
        });
        let turns = self.changed.len().div_ceil(RESTING_PER_TURN).max(1);
        let interval = TURN_MAX / u32::try_from(turns).unwrap_or(u32::MAX);
        // A busy farm has more turns, which must not multiply the work for its resting fleets.
        let mut waited = self
            .rotated_at
            .map_or(interval, |at| now.saturating_sub(at));
        if turns == 1 || waited >= interval {
            self.wake_next_group();
            (self.rotated_at, waited) = (Some(now), Duration::ZERO);
        }
        let due = view.fleets().keys();
        let due = due.filter(|name| !self.changed.contains_key(*name));
        (due.collect(), interval.saturating_sub(waited))
    }

    fn wake_next_group(&mut self) {
        let after = self.cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.changed.range((after, Bound::Unbounded));
        let next = later.map(|(name, _)| name).chain(self.changed.keys());
        let count = RESTING_PER_TURN.min(self.changed.len());
        let next: Vec<FleetName> = next.take(count).cloned().collect();
        for name in next {
            self.wake(&name);
            self.cursor = Some(name);
        }
    }
}
