//! A restored farm changes no instance, runs no command and removes no version before the operator's
//! decision. A fleet that was kept changes only through a rollout. No version number is issued again.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::state::{FleetRecord, Ledger, RestoreDecision};
use oast_model::fleet::VersionRef;
use oast_model::ids::RunId;
use oast_model::names::FleetName;

use super::Wrong;

/// What a decision means for one fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FleetVerdict {
    /// Its instances run what the restored state has.
    Matched,
    /// They differ, and stay.
    Kept,
    /// They return to the restored state.
    Enforced,
}

/// The operator's decisions, and every version that the farm has ever had.
#[derive(Debug, Default)]
pub struct Restores {
    undecided: BTreeSet<FleetName>,
    /// The fleets that were kept, until one of their rollouts succeeds.
    kept: BTreeSet<FleetName>,
    /// The restored versions, until the decision for the whole farm.
    held: Vec<VersionRef>,
    issued: BTreeMap<VersionRef, RunId>,
}

impl Restores {
    /// The farm starts again from this state.
    pub fn begin(&mut self, restored: &Ledger) {
        self.undecided = restored.fleets().keys().cloned().collect();
        self.held = restored.versions().keys().cloned().collect();
    }

    /// Records an accepted decision, and returns what it means for each fleet that it covers.
    pub fn decide(
        &mut self,
        decision: &RestoreDecision,
        ledger: &Ledger,
    ) -> Vec<(FleetName, FleetVerdict)> {
        let is_named = |fleet: &&FleetName| decision.fleet.as_ref().is_none_or(|one| one == *fleet);
        let may_change = |_: &&FleetName| decision.fleet.is_some() || !decision.enforces;
        let open = (self.undecided.iter()).chain(self.kept.iter().filter(may_change));
        let has_release = |fleet: &FleetName| {
            ledger
                .fleets()
                .get(fleet)
                .is_none_or(FleetRecord::can_be_enforced)
        };
        let verdict = |fleet: &FleetName| match decision.matching.contains_key(fleet) {
            _ if decision.enforces && has_release(fleet) => FleetVerdict::Enforced,
            true => FleetVerdict::Matched,
            false => FleetVerdict::Kept,
        };
        let verdicts: Vec<(FleetName, FleetVerdict)> = open
            .filter(is_named)
            .map(|fleet| (fleet.clone(), verdict(fleet)))
            .collect();
        for (fleet, verdict) in &verdicts {
            self.undecided.remove(fleet);
            match verdict {
                FleetVerdict::Kept => self.kept.insert(fleet.clone()),
                _ => self.kept.remove(fleet),
            };
        }
        if decision.fleet.is_none() {
            self.held.clear();
        }
        verdicts
    }

    /// A rollout has succeeded, so the farm knows again what the fleet runs.
    pub fn end_kept_state(&mut self, fleet: &FleetName) {
        self.kept.remove(fleet);
    }

    /// Checks the state after a command.
    pub fn check_versions(&mut self, ledger: &Ledger) -> Wrong {
        for (version, record) in ledger.versions().iter() {
            let first = *self.issued.entry(version.clone()).or_insert(record.run);
            if first != record.run {
                return Some(format!("{first} and {} both made {version}", record.run));
            }
        }
        let mut held = self.held.iter();
        let gone = held.find(|version| !ledger.versions().contains(*version))?;
        Some(format!("{gone} was removed before the decision"))
    }

    /// Checks something that a worker does to a fleet.
    pub fn check_decided(&self, fleet: &FleetName, operation: &str) -> Wrong {
        let is_open = self.undecided.contains(fleet);
        is_open.then(|| format!("{operation} changed {fleet} before the decision"))
    }

    /// Checks a batch that has begun.
    pub fn check_batch(&self, ledger: &Ledger, fleet: &FleetName) -> Wrong {
        let is_resting = ledger.fleets().get(fleet)?.active.is_none();
        let is_wrong = is_resting && self.kept.contains(fleet);
        is_wrong.then(|| format!("a batch outside a rollout changes {fleet}, which was kept"))
    }
}
