//! Derived data used only by apply: request id expiry, active runs per team, and the images that
//! they produce.
//!
//! Like [`super::TaskIndex`], it is derived from the tables. The index is shared with every view
//! and pays for copy-on-write. Readers never need this data, so it uses plain maps and is omitted
//! from ledger clones.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::ids::RunId;
use oast_model::names::TeamName;

use super::request::RequestAges;
use super::runs::dependency::DependencyIndex;
use super::{Ledger, Run};
use crate::table::RecordTable;

/// See the module's documentation.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DerivedIndexes {
    /// False until it has been built from the tables.
    whole: bool,
    /// Remembered requests by age.
    pub(super) ages: RequestAges,
    /// Open runs by the images that they build and the runs that they wait for.
    pub(super) marks: DependencyIndex,
    open: BTreeMap<RunId, TeamName>,
    teams: BTreeMap<TeamName, usize>,
}

impl Clone for DerivedIndexes {
    /// Returns an empty value; the clone's first command rebuilds it.
    fn clone(&self) -> DerivedIndexes {
        DerivedIndexes::default()
    }
}

impl DerivedIndexes {
    pub(super) fn of(ledger: &Ledger) -> DerivedIndexes {
        let mut indexes = DerivedIndexes {
            whole: true,
            ages: RequestAges::of(&ledger.requests),
            ..DerivedIndexes::default()
        };
        let runs = ledger.runs.keys().copied().collect();
        indexes.follow(&ledger.runs, &runs);
        indexes
    }

    /// Only what decides whether a command is accepted. The rest determines its effects on other
    /// runs and requests, which a dry run discards, and is slow to build.
    pub(super) fn for_dry_run(ledger: &Ledger) -> DerivedIndexes {
        let mut indexes = DerivedIndexes::default();
        for (_, run) in ledger.runs.iter() {
            *indexes.teams.entry(run.team.clone()).or_default() += 1;
        }
        indexes
    }

    pub(super) fn is_built(&self) -> bool {
        self.whole
    }

    /// Updates the data for the runs that a command changed.
    pub(super) fn follow(&mut self, runs: &RecordTable<RunId, Run>, touched: &BTreeSet<RunId>) {
        for id in touched {
            self.update_run(runs, *id);
        }
    }

    fn update_run(&mut self, runs: &RecordTable<RunId, Run>, id: RunId) {
        self.marks.follow(id, runs.get(&id));
        let team = runs.get(&id).map(|run| &run.team);
        if self.open.get(&id) == team {
            return;
        }
        if let Some(before) = self.open.remove(&id) {
            let count = self.teams.get_mut(&before).expect("it was counted");
            *count -= 1;
            if *count == 0 {
                self.teams.remove(&before);
            }
        }
        if let Some(team) = team {
            self.open.insert(id, team.clone());
            *self.teams.entry(team.clone()).or_default() += 1;
        }
    }

    /// How many open runs a team has.
    pub(super) fn runs_of(&self, team: &TeamName) -> usize {
        self.teams.get(team).copied().unwrap_or(0)
    }
}
