//! Enforces a fleet's rollout policy.
//!
//! ```text
//! run, channel move, user --> request --verdict--> refused
//!                                |  '------------> queued --verdict again--> dropped
//!                                '--> begin (the policy's terms) <--'
//! ```
//!
//! [`super::rollout_start`] asks for a verdict whenever a rollout could start, so a queued request
//! meets the policy of the moment at which it starts. A rollout keeps its terms until it ends.

mod changes;
mod sources;
mod track;

use std::collections::BTreeSet;

use oast_model::admission::{PolicyObjection, UnmetRule};
use oast_model::audit::AuditRecord;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::names::FleetName;
use oast_model::pipeline::{ApprovalTime, OnFailure, RolloutGate, RolloutStrategy};
use oast_model::resource::{FleetPolicy, FleetSpec, PrecedingFleet};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::hook::{HookTime, RolloutHook};
use super::moves::MoveKind;
use super::rollout_start::unmatched_wave;
use crate::state::{
    ApplyContext, CommandRejection, FleetRecord, Ledger, OperatorStamp, Rollout, RolloutPhase,
    RolloutRequest, ScopedKind, SettingsIntent,
};
pub(crate) use changes::{describe_change, flatten_settings};
pub use track::FleetTrackRecord;
pub(crate) use track::{record_health, record_success};

/// What a fleet's policy says about a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyVerdict {
    /// The rollout may start.
    Admit,
    /// The preceding fleet is still proving the version.
    Wait(PolicyWait),
    /// Waiting does not help.
    Refuse(PolicyObjection),
}

/// Why a queued request cannot start yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyWait {
    /// The rule that is not met yet.
    pub objection: PolicyObjection,
    /// When it is met, if that depends only on time.
    pub until: Option<Timestamp>,
}

impl std::fmt::Display for PolicyWait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} waits", self.objection.version)?;
        if let Some(until) = self.until {
            write!(f, " until {until}")?;
        }
        write!(f, ": {}", self.objection.rule)
    }
}

/// How a fleet's policy bears on one rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyUse {
    /// The fleet has no policy, or the rollout is a rollback or repair.
    #[default]
    Unbound,
    /// The policy applies, and only an administrator can skip its soaks and gates.
    Enforced,
    /// An administrator set the policy aside.
    Overridden(OperatorStamp),
}

/// The settings with which a rollout runs.
pub(super) struct RolloutTerms {
    pub(crate) strategy: RolloutStrategy,
    pub(crate) gates: Vec<RolloutGate>,
    pub(crate) on_failure: OnFailure,
    pub(crate) policy: PolicyUse,
}

impl FleetRecord {
    /// The fleet's own rollout policy.
    pub fn policy(&self) -> Option<&FleetPolicy> {
        self.spec.rollout.as_deref()
    }

    /// Whether the fleet remembers this version as a good one.
    pub(super) fn has_run(&self, version: &VersionRef) -> bool {
        let well = self.well.iter().map(|well| &well.version);
        let mut run_versions = self.good.iter().chain(&self.previous_good).chain(well);
        run_versions.any(|run_versions| run_versions == version)
    }

    /// A request without a run, which reuses the settings of the fleet's last pipeline.
    pub fn manual_request(&self, version: VersionRef, requested_by: &str) -> RolloutRequest {
        RolloutRequest {
            run: None,
            strategy: self.strategy.clone(),
            gates: self.gates.clone(),
            on_failure: match self.has_run(&version) {
                true => OnFailure::Rollback,
                false => self.on_failure,
            },
            version,
            requested_by: requested_by.to_owned(),
            overridden: None,
            settings: SettingsIntent::Automatic,
        }
    }

    fn policy_use(&self, request: &RolloutRequest, kind: MoveKind) -> PolicyUse {
        match &request.overridden {
            _ if self.policy().is_none() => PolicyUse::Unbound,
            Some(stamp) => PolicyUse::Overridden(stamp.clone()),
            None if !kind.rules().policy => PolicyUse::Unbound,
            None => PolicyUse::Enforced,
        }
    }

    /// Combines a request with the policy. The policy's strategy applies even to exempt rollouts,
    /// because it says how many instances must stay in service.
    fn terms_for(&self, request: &RolloutRequest, kind: MoveKind) -> RolloutTerms {
        let mut terms = RolloutTerms {
            strategy: request.strategy.clone(),
            gates: request.gates.clone(),
            on_failure: request.on_failure,
            policy: self.policy_use(request, kind),
        };
        let Some(policy) = self.policy() else {
            return terms;
        };
        terms.strategy = policy.strategy.clone();
        if terms.policy != PolicyUse::Unbound {
            terms.on_failure = policy.on_failure;
        }
        if terms.policy == PolicyUse::Enforced {
            terms.gates.retain(|gate| !policy.gates.contains(gate));
            terms.gates.splice(..0, policy.gates.iter().cloned());
            if self.total() == 0 {
                advance_approvals(&mut terms.gates);
            }
        }
        terms
    }

    /// Lets the policy's strategy bound repairs, unless a rollout still runs with its own.
    pub(crate) fn adopt_policy_strategy(&mut self) {
        if let (Some(policy), None) = (&self.spec.rollout, self.active) {
            self.strategy = policy.strategy.clone();
        }
    }
}

impl Ledger {
    /// The terms of the rollout that a request would start now.
    pub(super) fn terms_of(&self, fleet: &FleetRecord, request: &RolloutRequest) -> RolloutTerms {
        let kind = self.move_of(fleet, request);
        let mut terms = fleet.terms_for(request, kind);
        if !self.has(Feature::MoveKinds) {
            return terms;
        }
        if !kind.rules().gates {
            terms.gates.clear();
        }
        let choice = self.choose_settings(fleet, request);
        let hooks = choice.map(|choice| self.hooks_for(fleet, request, &choice.summary));
        let is_final = |hook: &RolloutHook| hook.is_irreversible && hook.time == HookTime::Before;
        let is_early = |gate: &RolloutGate| matches!(gate, RolloutGate::Approval(gate) if gate.when == ApprovalTime::Before);
        // A pipeline's early approval, which may be weaker, does not stand in for the policy's.
        let own = fleet
            .policy()
            .filter(|_| terms.policy == PolicyUse::Enforced)
            .map(|policy| &policy.gates);
        let own = own.filter(|gates| {
            gates
                .iter()
                .any(|gate| matches!(gate, RolloutGate::Approval(_)))
        });
        if hooks.is_ok_and(|hooks| hooks.iter().any(is_final))
            && !own.unwrap_or(&terms.gates).iter().any(is_early)
        {
            advance_approvals(&mut terms.gates);
        }
        terms
    }

    /// The fleet with the strategy and gates that this request would get, for a preview.
    pub fn previewing(&self, fleet: &FleetRecord, request: &RolloutRequest) -> FleetRecord {
        let terms = self.terms_of(fleet, request);
        FleetRecord {
            strategy: terms.strategy,
            gates: terms.gates,
            ..fleet.clone()
        }
    }

    /// Judges a request by the fleet's policy.
    pub fn policy_verdict(
        &self,
        fleet: &FleetRecord,
        request: &RolloutRequest,
        now: Timestamp,
    ) -> PolicyVerdict {
        let (Some(policy), PolicyUse::Enforced) = (
            fleet.policy(),
            fleet.policy_use(request, self.move_of(fleet, request)),
        ) else {
            return PolicyVerdict::Admit;
        };
        // `sources` and `after` judge a version, and the fleet keeps its version.
        if request.settings.is_change() {
            return PolicyVerdict::Admit;
        }
        let objection = |rule: UnmetRule| PolicyObjection {
            fleet: fleet.spec.name.clone(),
            version: request.version.clone(),
            rule,
        };
        if let Some(rule) = self.unmet_source(&fleet.spec, policy, &request.version) {
            return PolicyVerdict::Refuse(objection(rule));
        }
        let Some(after) = &policy.after else {
            return PolicyVerdict::Admit;
        };
        let on = after.fleet.clone();
        let Some(preceding) = self.preceding_fleet(&fleet.spec) else {
            return PolicyVerdict::Refuse(objection(UnmetRule::MissingFleet { on }));
        };
        let wait = |rule: UnmetRule, until: Option<Timestamp>| {
            let objection = objection(rule);
            PolicyVerdict::Wait(PolicyWait { objection, until })
        };
        let version = &request.version;
        let is_coming = self.is_coming_to(preceding, request);
        if self.has_rejected(preceding, version) {
            return match is_coming {
                true => wait(UnmetRule::RollingOut { on }, None),
                false => PolicyVerdict::Refuse(objection(UnmetRule::Rejected { on })),
            };
        }
        let rejects = |other: &&FleetRecord| self.has_rejected(other, version);
        if self.has(Feature::MoveKinds)
            && let Some(other) = self
                .fleets_before(&preceding.spec)
                .into_iter()
                .find(rejects)
        {
            let on = other.spec.name.bare();
            return PolicyVerdict::Refuse(objection(UnmetRule::Rejected { on }));
        }
        let required = after.duration;
        let ran = preceding.time_on(version, now);
        if ran.is_some_and(|ran| ran >= required.duration()) {
            return PolicyVerdict::Admit;
        }
        match (preceding.running_since(version), ran) {
            (Some(_), _) if !preceding.track.is_counting() => {
                wait(UnmetRule::Unhealthy { on, required }, None)
            }
            (Some(since), _) => {
                let until = since + preceding.track.lost_time(now) + required.duration();
                wait(UnmetRule::TooShort { on, required }, Some(until))
            }
            (None, _) if is_coming => wait(UnmetRule::RollingOut { on }, None),
            (None, Some(_)) => {
                PolicyVerdict::Refuse(objection(UnmetRule::TooShort { on, required }))
            }
            (None, None) => PolicyVerdict::Refuse(objection(UnmetRule::NotRun { on })),
        }
    }

    /// Why the fleet's queued request must stay queued although no rollout is active.
    pub fn policy_wait(&self, fleet: &FleetRecord, now: Timestamp) -> Option<PolicyWait> {
        match self.policy_verdict(fleet, fleet.requested.as_ref()?, now) {
            PolicyVerdict::Wait(wait) => Some(wait),
            PolicyVerdict::Admit | PolicyVerdict::Refuse(_) => None,
        }
    }

    /// Why a rollout that has not changed an instance yet must end: the preceding fleet rejected its
    /// version while it waited, as for an approval or a window.
    pub fn withdrawn_proof(&self, rollout: &Rollout) -> Option<PolicyObjection> {
        let is_untouched = rollout.phase == RolloutPhase::Planned && rollout.batches.is_empty();
        if !is_untouched || rollout.policy != PolicyUse::Enforced || rollout.changes_only_settings()
        {
            return None;
        }
        let preceding = self.preceding_fleet(&self.fleets.get(&rollout.fleet)?.spec)?;
        let is_rejected = self.has_rejected(preceding, &rollout.to);
        is_rejected.then(|| PolicyObjection {
            fleet: rollout.fleet.clone(),
            version: rollout.to.clone(),
            rule: UnmetRule::Rejected {
                on: preceding.spec.name.bare(),
            },
        })
    }

    /// The fleet that `after` names. It is looked up at each use, because another team may take
    /// the name of a deleted fleet.
    pub fn preceding_fleet(&self, spec: &FleetSpec) -> Option<&FleetRecord> {
        let key = self.preceding_key(spec)?;
        let fleet_record = self.fleets.get(key.as_str());
        fleet_record
            .filter(|fleet_record| fleet_record.spec.team == spec.team && !fleet_record.deleting)
    }

    /// The fleets whose `after` names this one.
    pub fn following_fleets(&self, name: &str) -> Vec<&FleetRecord> {
        let follows = |fleet: &&FleetRecord| {
            let preceding = self.preceding_fleet(&fleet.spec);
            !fleet.deleting && preceding.is_some_and(|other| other.spec.name.as_str() == name)
        };
        let fleets = self.fleets.iter().map(|(_, fleet)| fleet);
        fleets.filter(follows).collect()
    }

    fn preceding_key(&self, spec: &FleetSpec) -> Option<String> {
        let PrecedingFleet { fleet, .. } = spec.rollout.as_ref()?.after.as_ref()?;
        Some(self.key_for(ScopedKind::Fleet, &spec.team, fleet.as_str()))
    }

    /// The fleets that come before this one, the nearest first.
    pub(crate) fn fleets_before<'a>(&'a self, spec: &FleetSpec) -> Vec<&'a FleetRecord> {
        let mut visited: BTreeSet<&FleetName> = BTreeSet::new();
        let next = |fleet: &&'a FleetRecord| self.preceding_fleet(&fleet.spec);
        let chain = std::iter::successors(self.preceding_fleet(spec), next);
        let chain = chain.take_while(|fleet| visited.insert(&fleet.spec.name));
        chain.collect()
    }

    /// Whether a fleet is rolling out the request's version, or is about to.
    fn is_coming_to(&self, fleet: &FleetRecord, request: &RolloutRequest) -> bool {
        let version = Some(&request.version);
        let active = fleet.active.and_then(|id| self.rollouts.get(&id));
        let active = active.filter(|active| Some(&active.to) == version);
        let queued = fleet.requested.as_ref().map(|queued| &queued.version);
        // The fleets of a parallel group get their requests one after the other.
        let run = request.run.and_then(|run| self.runs.get(&run));
        active.is_some_and(|active| active.wanted() == version)
            || queued == version
            || run.is_some_and(|run| run.is_rolling_out_to(&fleet.spec.name))
    }

    /// Rejects a policy that no rollout could meet.
    pub(crate) fn check_policy(&self, spec: &FleetSpec) -> Result<(), CommandRejection> {
        let Some(policy) = &spec.rollout else {
            return Ok(());
        };
        if let Some(problem) = unmatched_wave(spec, &policy.strategy) {
            return Err(problem.into());
        }
        let before = self.fleets_before(spec);
        let mut chain = std::iter::once(spec).chain(before.iter().map(|fleet| &fleet.spec));
        let name = spec.name.as_str();
        match chain.find(|other| self.preceding_key(other).as_deref() == Some(name)) {
            None => Ok(()),
            Some(other) => Err(CommandRejection::Forbidden(format!(
                "fleet `{name}` would wait for itself, because fleet `{}` comes after it: remove one `after`",
                other.name
            ))),
        }
    }
}

/// Records in the audit log that a policy refused the request of a run or a channel move, or
/// dropped a queued one. A user's own request fails as a whole, and the API records that.
pub(crate) fn audit_refusal(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    request: &RolloutRequest,
    rejection: &CommandRejection,
) {
    let CommandRejection::Policy(objection) = rejection else {
        return;
    };
    let fleet = ledger.fleets.get(&objection.fleet);
    let run = request.run.and_then(|run| ledger.runs.get(&run));
    // Stored text: replicas of all versions must produce the same bytes.
    let record = AuditRecord {
        who: run
            .map_or(&request.requested_by, |run| &run.started_by)
            .clone(),
        what: "requested a rollout".to_owned(),
        object: format!("fleet {} to {}", objection.fleet, objection.version),
        team: fleet.map(|fleet| fleet.spec.team.clone()),
        reason: request
            .run
            .map(|run| format!("run {run}"))
            .unwrap_or_default(),
        refused: objection.to_string(),
        ..AuditRecord::default()
    };
    ledger.push_audit(cx, record);
}

/// Makes approvals that would follow the first batch due at once. Otherwise an irreversible hook would
/// run unapproved, or in a rollout without batches a scale-out would deploy the version.
pub(super) fn advance_approvals(gates: &mut [RolloutGate]) {
    for gate in gates {
        if let RolloutGate::Approval(approval) = gate {
            approval.when = ApprovalTime::Before;
        }
    }
}
