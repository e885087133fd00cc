//! Classifies a rollout by the fleet's history, and says which rules apply to each class.

use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{FleetRecord, Ledger, Rollout, RolloutRequest, RolloutSettings, SettingsIntent};

/// What a rollout does to its fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveKind {
    /// It brings a release that is untried here, or that a rollback left or passed over.
    Forward,
    /// It restores an earlier good release.
    Return,
    /// It gives instances the good release again.
    Repair,
}

/// What applies to a move, besides the strategy and a user's pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MoveRules {
    /// The fleet's hooks run.
    pub hooks: bool,
    /// The fleet's policy applies: `after`, `sources` and its own gates.
    pub policy: bool,
    /// The pipeline's gates apply, with its approvals and windows.
    pub gates: bool,
    /// A freeze stops it.
    pub freeze: bool,
}

impl MoveKind {
    /// The rules that rollouts and their plans share.
    pub const fn rules(self) -> MoveRules {
        let [hooks, policy, gates, freeze] = match self {
            MoveKind::Forward => [true, true, true, true],
            MoveKind::Repair => [false, false, true, true],
            MoveKind::Return => [false, false, false, false],
        };
        MoveRules {
            hooks,
            policy,
            gates,
            freeze,
        }
    }
}

impl Rollout {
    /// Its class. One that began below cluster version 5 has only flags.
    pub fn move_kind(&self) -> MoveKind {
        match self.kind {
            Some(kind) => kind,
            None if self.back || self.urgent => MoveKind::Return,
            None if self.is_repeat() => MoveKind::Repair,
            None => MoveKind::Forward,
        }
    }

    /// Whether not even a pause stops it. That is so only below cluster version 5.
    pub(crate) fn ignores_pauses(&self) -> bool {
        self.back && self.kind.is_none()
    }
}

impl Ledger {
    /// Whether this is the fleet's good version, or an earlier one that no rollback passed over.
    pub fn can_return_to(&self, fleet: &FleetRecord, version: &VersionRef) -> bool {
        let is_passed = fleet
            .well
            .iter()
            .any(|well| well.passed && well.version == *version);
        fleet.good.as_ref() == Some(version)
            || (fleet.has_run(version) && !(is_passed && self.has(Feature::MoveKinds)))
    }

    /// The class of the rollout that a request would start now.
    pub fn move_of(&self, fleet: &FleetRecord, request: &RolloutRequest) -> MoveKind {
        let is_untried = request.run.is_some() || request.settings.is_change();
        if is_untried || !self.can_return_to(fleet, &request.version) {
            return MoveKind::Forward;
        }
        let is_good = fleet.good.as_ref() == Some(&request.version);
        match is_good && request.settings != SettingsIntent::Restored {
            true => MoveKind::Repair,
            false => MoveKind::Return,
        }
    }

    /// Whether a request returns to what ran so recently that it needs neither canary nor soak.
    pub fn is_recent_return(
        &self,
        fleet: &FleetRecord,
        request: &RolloutRequest,
        settings: &RolloutSettings,
        now: Timestamp,
    ) -> bool {
        let returns = match self.has(Feature::MoveKinds) {
            true => self.move_of(fleet, request) == MoveKind::Return,
            false => request.run.is_none(),
        };
        returns && fleet.is_way_back(&request.version, settings, now)
    }
}
