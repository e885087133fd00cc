//! Contains the panics of the planner and the scaler, and keeps them for the fleet's status.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_daemon::panic::{PanicScope, contain_panic};
use oast_model::names::FleetName;
use oast_model::time::Timestamp;

/// The pause before a decision that panicked is tried again.
const PANIC_PAUSE: Duration = Duration::from_secs(10);

/// The fleets for which one kind of decision last panicked, with the cause and the next try.
#[derive(Debug, Default)]
pub(super) struct FailedDecisions(BTreeMap<FleetName, (String, Timestamp)>);

impl FailedDecisions {
    /// The decision, unless it panics or did so recently.
    pub(super) fn contain<T>(
        &mut self,
        fleet: &FleetName,
        now: Timestamp,
        decide: impl FnOnce() -> T,
    ) -> Option<T> {
        if self.0.get(fleet).is_some_and(|(_, until)| now < *until) {
            return None;
        }
        let decision = contain_panic(PanicScope::Plan, &format_args!("fleet {fleet}"), decide);
        match &decision {
            Ok(_) => self.0.remove(fleet),
            Err(panic) => self
                .0
                .insert(fleet.clone(), (panic.to_string(), now + PANIC_PAUSE)),
        };
        decision.ok()
    }

    pub(super) fn cause(&self, fleet: &FleetName) -> Option<&str> {
        self.0.get(fleet).map(|(cause, _)| cause.as_str())
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&FleetName) -> bool) {
        self.0.retain(|fleet, _| is_kept(fleet));
    }
}
