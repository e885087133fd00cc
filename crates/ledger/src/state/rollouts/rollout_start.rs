//! Starts rollouts, on request of a run, a channel move or a user.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use oast_model::codec;
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RolloutId, RunId};
use oast_model::names::FleetName;
use oast_model::pipeline::{OnFailure, RolloutGate, RolloutStrategy};
use oast_model::principal::{AccessVerb, Principal, PrincipalKind};
use oast_model::reason::{EndReason, ReasonCode, released};
use oast_model::resource::{FleetSpec, ProviderKind};
use oast_model::task::EndStatus;
use serde::{Deserialize, Serialize};

use super::moves::MoveKind;
use super::policy::{self, PolicyVerdict, PolicyWait};
use super::rollout_control::{OperatorStamp, revocation_reason};
use super::{release_choice, rollback};
use crate::state::runs::run;
use crate::state::sources::commit_order::CommitStanding;
use crate::state::{
    ApplyContext, CommandRejection, CommandReply, FleetRecord, FleetTarget, Ledger, Rollout,
    RolloutHooks, RolloutPhase, RolloutRequest, Run, RunStage, StageKind, StageState,
};

/// How long after a version was replaced the fleet can roll back to it without soaking.
pub const WAY_BACK: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Number of past good versions that a fleet remembers.
pub(crate) const WELL_MAX: usize = 10;
/// Length of the digest prefix in a plan id.
const PLAN_LETTERS: usize = 12;

/// The inputs of a plan. The plan stays valid until one of them changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanId {
    /// The revision of the fleet's declaration.
    pub revision: u64,
    /// The generation of the fleet's target.
    pub generation: u64,
    /// Digest of the version's content, the policy and the versions of the fleet's secrets.
    pub content: String,
}

impl PlanId {
    /// The current plan id for this version, or `None` if the version does not exist.
    pub fn of(ledger: &Ledger, fleet: &FleetRecord, version: &VersionRef) -> Option<PlanId> {
        let image = &ledger.versions().get(version)?.image;
        let content = (version, image.disk, &fleet.strategy, &fleet.gates);
        let mut content = codec::encode(&content);
        // `revision` covers the declared settings, and `generation` the running ones.
        for (name, secret) in fleet.secrets() {
            content.extend(codec::encode(&(name, secret.record.version)));
        }
        let mut content = Digest::of(&content).to_string();
        content.truncate(PLAN_LETTERS);
        Some(PlanId {
            revision: fleet.revision,
            generation: fleet.generation,
            content,
        })
    }

    /// Describes what changed since the plan was made.
    fn describe_change(&self, now: &PlanId, fleet: &FleetRecord) -> Option<&'static str> {
        if self.revision != now.revision {
            // Stored text: replicas of all versions must produce the same bytes.
            return Some("the fleet was applied again");
        }
        if self.generation != now.generation {
            return Some("the fleet was rolled out or rolled back");
        }
        (self.content != now.content).then_some(match fleet.secrets().next() {
            None => "it was made for another version or policy",
            Some(_) => "a secret was set, or it was made for another version or policy",
        })
    }
}

impl fmt::Display for PlanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{}-{}-{}", self.revision, self.generation, self.content)
    }
}

/// An invalid plan id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a plan: `oast rollout plan` prints its id")]
pub struct ParsePlanError(String);

impl FromStr for PlanId {
    type Err = ParsePlanError;

    fn from_str(text: &str) -> Result<PlanId, ParsePlanError> {
        let error = || ParsePlanError(text.to_owned());
        let mut parts = text.strip_prefix('p').ok_or_else(error)?.splitn(3, '-');
        let mut part = || parts.next().ok_or_else(error);
        Ok(PlanId {
            revision: part()?.parse().map_err(|_| error())?,
            generation: part()?.parse().map_err(|_| error())?,
            content: part()?.to_owned(),
        })
    }
}

/// Why a run failed, if the only cause is that newer versions took its place on its fleets.
pub(crate) fn superseded_reason<'r>(ledger: &Ledger, run: &'r Run) -> Option<&'r EndReason> {
    let stages = run.stages.iter();
    let mut failed = stages.filter(|stage| stage.state == StageState::Failed);
    let names_newer = |reason: &EndReason| match reason.code().as_deref() {
        Some(ReasonCode::RequestReplaced | ReasonCode::RequestOvertaken { .. }) => true,
        _ => !ledger.has(Feature::ReasonCodes) && released::reads_as_overtaken(reason),
    };
    let is_superseded = |stage: &RunStage| {
        stage.rollout.is_none()
            && matches!(stage.kind, StageKind::Rollout(_))
            && stage.reason.as_ref().is_some_and(names_newer)
    };
    let first = failed.next().filter(|stage| is_superseded(stage))?;
    let is_only_cause = run.ending == Some(EndStatus::Failed) && failed.all(is_superseded);
    first.reason.as_ref().filter(|_| is_only_cause)
}

/// Starts a rollout, or queues the request until the active one has ended and the policy admits it.
pub(crate) fn request_rollout(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    rollout_request: RolloutRequest,
) -> Result<Option<RolloutId>, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: "fleet".into(),
        name: name.to_string(),
    };
    // Another team may have taken the fleet's key since the run read its pipeline.
    let fleet = match ledger.versions.get(&rollout_request.version) {
        Some(version) => ledger.fleet_named_by(&version.team, name),
        None => ledger.fleets.get(name),
    };
    let fleet = fleet.ok_or_else(not_found)?;
    check_not_barred(fleet, &rollout_request.version)?;
    if rollout_request
        .run
        .is_some_and(|run| is_overtaken(ledger, fleet, run))
    {
        let (version, fleet) = (rollout_request.version, name.clone());
        return Err(ReasonCode::RequestOvertaken { version, fleet }.into());
    }
    if let Some(problem) = request_mismatches(ledger, fleet, &rollout_request)
        .into_iter()
        .next()
    {
        return Err(problem.into());
    }
    let may_start = can_start_now(ledger, cx, fleet, &rollout_request)?;
    // The leader's repair is no newer wish than a request that waits for the policy.
    let is_repair = rollout_request.run.is_none()
        && rollout_request.requested_by == Principal::farm().name
        && fleet.good.as_ref() == Some(&rollout_request.version);
    if !may_start {
        replace_queued(ledger, cx, name, Some(rollout_request));
        return Ok(None);
    }
    let id = begin_rollout(ledger, cx, name, rollout_request);
    // Otherwise the older request would start next, and undo this rollout.
    if ledger.has(Feature::OrderedRollouts) && !is_repair {
        replace_queued(ledger, cx, name, None);
    }
    Ok(Some(id))
}

/// Whether a later run has asked for the fleet, with a commit that is not older.
pub(crate) fn is_overtaken(ledger: &Ledger, fleet: &FleetRecord, run: RunId) -> bool {
    let queued = fleet
        .requested
        .as_ref()
        .map(|queued| (queued.run, &queued.version));
    let target = fleet
        .target
        .as_ref()
        .map(|target| (target.run, &target.version));
    // A revoked version still serves after a failed rollout, but is no target.
    let target = target.or_else(|| {
        let good = ledger.versions.get(fleet.good.as_ref()?)?;
        ledger
            .has(Feature::CommitHistory)
            .then_some((Some(good.run), &good.version))
    });
    queued.into_iter().chain(target).any(|(other, version)| {
        other > Some(run) && ledger.standing_of(run, version) != CommitStanding::Ahead
    })
}

/// Every way in which a request's version, gates and waves do not fit the fleet. A refusal stores the
/// first, so their order is fixed.
pub(crate) fn request_mismatches(
    ledger: &Ledger,
    fleet: &FleetRecord,
    request: &RolloutRequest,
) -> Vec<ReasonCode> {
    let mut problems = Vec::new();
    if ledger.has(Feature::RolloutPreconditions) {
        problems.extend(ledger.rollout_blocker(fleet, &request.version));
    }
    if ledger.has(Feature::InstanceLogs) && request.run.is_some() {
        let problem = fleet.spec.unmeasurable_gate(&request.gates);
        problems.extend(problem.map(ReasonCode::rejected));
    }
    problems.extend(unmeasured_version(ledger, fleet, request).map(ReasonCode::rejected));
    // Manual rollouts use the last run's policy, which may be older than the fleet's declaration.
    if ledger.has(Feature::WaveChecks) && request.run.is_some() && fleet.policy().is_none() {
        problems.extend(unmatched_wave(&fleet.spec, &request.strategy));
    }
    problems
}

/// Why a run's version gives the gate `compare: {}` nothing to measure.
fn unmeasured_version(
    ledger: &Ledger,
    fleet: &FleetRecord,
    rollout_request: &RolloutRequest,
) -> Option<String> {
    let own = fleet.policy().into_iter().flat_map(|policy| &policy.gates);
    let is_compared = own
        .chain(&rollout_request.gates)
        .any(|gate| matches!(gate, RolloutGate::Compare(gate) if gate.is_built_in));
    (is_compared && rollout_request.run.is_some() && !ledger.has_daemon(&rollout_request.version)).then(|| {
        if ledger.has_windows_app(&rollout_request.version) {
            return format!(
                "the gate `compare` of fleet `{}` needs the guest daemon, but {} runs Windows: use `logErrors`, or give the gate `errors` and `requests`",
                fleet.spec.name, rollout_request.version
            );
        }
        format!(
            "the gate `compare` of fleet `{}` measures services, but {} has none: add `app.services` to the pipeline, or give the gate `errors` and `requests`",
            fleet.spec.name, rollout_request.version
        )
    })
}

fn check_not_barred(fleet: &FleetRecord, version: &VersionRef) -> Result<(), CommandRejection> {
    match fleet.barred.contains(version) {
        false => Ok(()),
        true => Err(CommandRejection::from(ReasonCode::VersionBlocked {
            version: version.clone(),
            fleet: fleet.spec.name.clone(),
        })),
    }
}

/// Whether a request starts now or must wait. Every rollout passes here before it starts.
fn can_start_now(
    ledger: &Ledger,
    cx: &ApplyContext,
    fleet: &FleetRecord,
    rollout_request: &RolloutRequest,
) -> Result<bool, CommandRejection> {
    ledger.choose_settings(fleet, rollout_request)?;
    ledger.check_commands(fleet, rollout_request)?;
    if let Some(run) = rollout_request
        .run
        .filter(|_| ledger.has(Feature::CommitHistory))
    {
        // The fleet may have moved, or run a hook, while the request was queued.
        let version = rollout_request.version.clone();
        if let Some(reason) = ledger.reason_to_skip(run, &version, fleet) {
            return Err(reason.into());
        }
        if let Some(hook) = ledger.crossed_hook(fleet, &version) {
            let (fleet, hook) = (fleet.spec.name.clone(), hook.command);
            return Err(ReasonCode::BehindHook {
                version,
                fleet,
                hook,
            }
            .into());
        }
    }
    // A command has one sequence number, so it can create only one rollout id. The leader starts
    // the other rollouts later.
    let is_id_taken =
        ledger.has(Feature::OneRolloutPerCommand) && ledger.rollouts.contains(&RolloutId(cx.seq));
    match ledger.policy_verdict(fleet, rollout_request, cx.now) {
        PolicyVerdict::Admit => {
            Ok(fleet.active.is_none() && !is_id_taken && !fleet.awaits_decision())
        }
        PolicyVerdict::Wait(_) => Ok(false),
        PolicyVerdict::Refuse(objection) => Err(CommandRejection::Policy(Box::new(objection))),
    }
}

/// Sets a fleet's queued request, and tells the run of the one that it replaces.
pub(super) fn replace_queued(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    next: Option<RolloutRequest>,
) {
    let fleet = ledger.fleets.get_mut(name);
    let fleet = fleet.expect("the caller found the fleet");
    let replaced = std::mem::replace(&mut fleet.requested, next);
    fleet.track.dropped = None;
    fleet.changed = cx.seq;
    if let Some(run) = replaced.and_then(|request| request.run) {
        let reason = ReasonCode::RequestReplaced.into();
        run::end_rollout_stage(ledger, cx, run, name, Err(reason));
    }
}

/// Starts what has waited for a fleet: its queued request, or else settings that were applied during
/// a rollout. Returns None if nothing changed.
pub(super) fn start_queued(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
) -> Option<CommandReply> {
    let of_request = start_request(ledger, cx, name);
    release_choice::start_pending(ledger, cx, name).or(of_request)
}

/// Starts a fleet's queued request, leaves it queued, or drops it because it is no longer
/// acceptable. Returns None if nothing changed.
fn start_request(ledger: &mut Ledger, cx: &ApplyContext, name: &FleetName) -> Option<CommandReply> {
    let fleet = ledger.fleets.get(name)?;
    let rollout_request = fleet
        .requested
        .as_ref()
        .filter(|_| fleet.active.is_none())?;
    // The rollout that has just ended may have barred the same version.
    let usable = match ledger.has(Feature::FleetPolicies) {
        true => check_not_barred(fleet, &rollout_request.version),
        false => Ok(()),
    };
    let refusal = match usable.and_then(|()| can_start_now(ledger, cx, fleet, rollout_request)) {
        Ok(false) => return None,
        Ok(true) => None,
        Err(rejection) => Some(rejection),
    };
    let fleet = ledger.fleets.get_mut(name)?;
    let rollout_request = fleet.requested.take()?;
    let Some(rejection) = refusal else {
        let id = begin_rollout(ledger, cx, name, rollout_request);
        return Some(CommandReply::Rollout(Some(id)));
    };
    let reason = cx.stored(rejection.clone());
    fleet.track.dropped = Some(reason.clone());
    fleet.changed = cx.seq;
    policy::audit_refusal(ledger, cx, &rollout_request, &rejection);
    if let Some(run) = rollout_request.run {
        run::end_rollout_stage(ledger, cx, run, name, Err(reason));
    }
    Some(CommandReply::Done)
}

/// Reports a wave that can never run because it refers to something the fleet does not have.
pub(super) fn unmatched_wave(fleet: &FleetSpec, strategy: &RolloutStrategy) -> Option<ReasonCode> {
    let list = |names: BTreeSet<String>| match names.is_empty() {
        true => "none".to_owned(),
        false => names.into_iter().collect::<Vec<_>>().join(", "),
    };
    let sets: BTreeSet<String> = fleet.sets.iter().map(|set| set.name.to_string()).collect();
    let regions = fleet.sets.iter().filter_map(|set| set.region.as_ref());
    let regions: BTreeSet<String> = regions.map(ToString::to_string).collect();
    let lost = |kind: &str, name: String, known_names: &BTreeSet<String>| {
        (!known_names.contains(&name)).then(|| ReasonCode::UnmatchedWave {
            kind: kind.to_owned(),
            name,
            fleet: fleet.name.clone(),
            known: list(known_names.clone()),
        })
    };
    strategy.waves.iter().find_map(|wave| {
        let mut wave_names = wave.sets.iter().map(ToString::to_string);
        let set = wave_names.find_map(|name| lost("set", name, &sets));
        let mut wave_names = wave.regions.iter().map(ToString::to_string);
        set.or_else(|| wave_names.find_map(|name| lost("region", name, &regions)))
    })
}

/// Creates the rollout of a request that [`can_start_now`] has let through, or of a restart, which no
/// policy excludes.
pub(crate) fn begin_rollout(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    rollout_request: RolloutRequest,
) -> RolloutId {
    let id = RolloutId(cx.seq);
    let remembers = ledger.has(Feature::RolloutSteering);
    let keeps_on_failure = ledger.has(Feature::FleetPolicies) && rollout_request.run.is_some();
    let fleet = ledger.fleets.get(name).expect("the caller found the fleet");
    let terms = ledger.terms_of(fleet, &rollout_request);
    let kind = ledger
        .has(Feature::MoveKinds)
        .then(|| ledger.move_of(fleet, &rollout_request));
    let settings = release_choice::record_choice(ledger, name, &rollout_request);
    let avoided = settings
        .avoids
        .map(|rollout| ReasonCode::LastGoodSettings { rollout }.into());
    let fleet_record = ledger.fleets.get(name);
    let replica =
        fleet_record.and_then(|fleet| ledger.replica_wait(&fleet.spec, &rollout_request.version));
    let back = fleet_record
        .is_some_and(|fleet| ledger.is_recent_return(fleet, &rollout_request, &settings, cx.now));
    let mut authors = BTreeSet::new();
    let is_reviewed = terms
        .gates
        .iter()
        .any(|gate| matches!(gate, RolloutGate::Approval(gate) if gate.by_others));
    if let Some(fleet) = fleet_record.filter(|_| is_reviewed) {
        authors = ledger.added_authors(fleet, &rollout_request.version);
        if !ledger
            .revision(name, settings.from)
            .has_same_keys(ledger.revision(name, settings.to))
        {
            authors.extend(fleet.releases.edited_by.iter().cloned());
        }
    }
    let inherited =
        fleet_record.and_then(|fleet| ledger.inherited_hook(fleet, &rollout_request.version));
    let hooks = fleet_record.map(|fleet| ledger.hooks_for(fleet, &rollout_request, &settings));
    let fleet = ledger
        .fleets
        .get_mut(name)
        .expect("the caller found the fleet");
    let replaces_strategy =
        ![&terms.strategy, &RolloutStrategy::default()].contains(&&rollout_request.strategy);
    let replaces_action =
        ![terms.on_failure, OnFailure::default()].contains(&rollout_request.on_failure);
    fleet.generation += 1;
    // Other settings leave the version with the run that brought it.
    let previous = fleet
        .target
        .as_ref()
        .filter(|_| rollout_request.settings.is_change());
    fleet.target = Some(FleetTarget {
        version: rollout_request.version.clone(),
        run: previous.map_or(rollout_request.run, |target| target.run),
    });
    fleet.active = Some(id);
    fleet.strategy = terms.strategy.clone();
    if keeps_on_failure {
        fleet.on_failure = rollout_request.on_failure;
    }
    if remembers {
        fleet.gates.clone_from(&rollout_request.gates);
    }
    fleet.changed = cx.seq;
    let rollout = Rollout {
        id,
        fleet: name.clone(),
        team: fleet.spec.team.clone(),
        run: rollout_request.run,
        from: fleet.good.clone(),
        to: rollout_request.version,
        generation: fleet.generation,
        strategy: terms.strategy,
        gates: terms.gates,
        on_failure: terms.on_failure,
        phase: RolloutPhase::Planned,
        batches: Vec::new(),
        before: BTreeMap::new(),
        requested_by: rollout_request.requested_by,
        began_at: cx.now,
        ended_at: None,
        reason: None,
        debt: Vec::new(),
        changed: cx.seq,
        said: Vec::new(),
        back,
        rollback: false,
        skipped: Vec::new(),
        restarts: BTreeSet::new(),
        policy: terms.policy,
        urgent: false,
        authors,
        follows_restore: fleet.restore.is_some(),
        kind,
        fault: None,
        replica,
        settings,
        hooks: RolloutHooks {
            list: hooks.unwrap_or_default(),
            inherited,
            ..RolloutHooks::default()
        },
    };
    if let Some(run) = rollout_request
        .run
        .and_then(|run| ledger.runs.get_mut(&run))
    {
        run.rollouts.push(id);
        run.changed = cx.seq;
        if let Some(stage) = run.stage_of(name) {
            stage.rollout = Some(id);
            let is_replaced = replaces_strategy || replaces_action;
            let replaced = is_replaced.then(|| ReasonCode::PolicyReplacesSettings.into());
            stage.reason = avoided.or(replaced);
        }
    }
    ledger.rollouts.insert(id, rollout);
    id
}

/// Options of a manually started rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByHand {
    /// Proceeds even if the version was rolled back on this fleet before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub again: bool,
    /// Proceeds only if this plan is still valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanId>,
    /// Set by the leader to start the fleet's queued request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub requested: bool,
    /// The user rejects the fleet's current version. Since cluster version 3.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rollback: bool,
    /// The user's reason for a rollback. Since cluster version 4.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Why a team administrator sets the fleet's policy aside. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub override_reason: Option<String>,
}

/// Checks that the user may set the fleet's policy aside.
fn check_override(
    ledger: &Ledger,
    cx: &ApplyContext,
    who: &Principal,
    fleet: &FleetRecord,
    reason: &str,
) -> Result<OperatorStamp, CommandRejection> {
    ledger.check_access(who, AccessVerb::Override, Some(&fleet.spec.team))?;
    if fleet.policy().is_none() {
        return Err(CommandRejection::WrongState(format!(
            "fleet `{}` has no rollout policy to override",
            fleet.spec.name
        )));
    }
    if reason.trim().is_empty() {
        return Err(CommandRejection::Forbidden(
            "an override needs a reason for the audit log".into(),
        ));
    }
    Ok(OperatorStamp {
        by: who.name.clone(),
        reason: reason.to_owned(),
        at: cx.now,
    })
}

/// Starts a fleet's queued request once no rollout is active.
fn begin_requested(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    name: &FleetName,
) -> Result<CommandReply, CommandRejection> {
    ledger.require_leader(who)?;
    start_queued(ledger, cx, name).ok_or_else(|| {
        CommandRejection::WrongState(format!("fleet `{name}` has nothing to roll out"))
    })
}

/// Starts a rollout on a user's request.
pub(crate) fn begin_manual(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    name: &FleetName,
    version: Option<VersionRef>,
    by_hand: &ByHand,
) -> Result<CommandReply, CommandRejection> {
    if by_hand.requested {
        return begin_requested(ledger, cx, who, name);
    }
    let not_found = || CommandRejection::NotFound {
        kind: "fleet".into(),
        name: name.to_string(),
    };
    let fleet = ledger.fleets.get(name).ok_or_else(not_found)?;
    ledger.check_access(who, AccessVerb::Rollout, Some(&fleet.spec.team))?;
    fleet.check_decided()?;
    if let Some(obstacle) = fleet.restore_obstacle().filter(|_| version.is_none()) {
        return Err(CommandRejection::WrongState(format!(
            "{obstacle}: name the version to roll back to"
        )));
    }
    let rollback =
        ledger.has(Feature::ExplicitRollbacks) && (by_hand.rollback || version.is_none());
    let interrupts = rollback && ledger.has(Feature::ImmediateRollbacks);
    let version = version
        .or_else(|| match interrupts {
            true => ledger.rollback_target(fleet),
            false => ledger.earlier_good_version(fleet),
        })
        .ok_or_else(|| {
            CommandRejection::WrongState(format!(
                "fleet `{name}` has no earlier stable version to roll back to"
            ))
        })?;
    let version_record =
        ledger
            .versions
            .get(&version)
            .ok_or_else(|| CommandRejection::NotFound {
                kind: "image version".into(),
                name: version.to_string(),
            })?;
    if version_record.team != fleet.spec.team {
        return Err(CommandRejection::Forbidden(format!(
            "{version} belongs to {}",
            ledger.other_team(&version_record.team)
        )));
    }
    let active = fleet.active;
    let fixed = ledger
        .rollout_to_fix(fleet, &version)
        .filter(|_| !interrupts && who.kind != PrincipalKind::Farm);
    if active.is_some() && !interrupts && fixed.is_none() {
        let blocker = ledger
            .rollout_blocker(fleet, &version)
            .filter(|_| ledger.has(Feature::InstanceProfiles));
        return Err(CommandRejection::WrongState(match blocker {
            Some(problem) => problem.to_string(),
            None => format!("fleet `{name}` has an open rollout: abort it first"),
        }));
    }
    if let Some(plan) = &by_hand.plan
        && let Some(now) = PlanId::of(ledger, fleet, &version)
        && let Some(moved) = plan.describe_change(&now, fleet)
    {
        return Err(CommandRejection::WrongState(format!(
            "plan {plan} is out of date: {moved}; plan again"
        )));
    }
    let reason = cx.stored(match fixed {
        Some(_) => ReasonCode::ReplacedByFix {
            version: version.clone(),
            by: who.name.clone(),
        },
        None => rollback::rollback_reason(who, &version, &by_hand.reason),
    });
    if let Some(id) = active
        && rollback::redirect_rollout(ledger, cx, id, &version, &reason)
    {
        return Ok(CommandReply::Rollout(Some(id)));
    }
    if let Some(active) = active.and_then(|id| ledger.rollouts.get(&id)) {
        rollback::check_target(active, &version)?;
    }
    let fleet = ledger.fleets.get(name).expect("found above");
    let mut rollout_request = match who.kind {
        // The leader repairs drift, which must bring the good release.
        PrincipalKind::Farm => fleet.manual_request(version.clone(), &who.name),
        _ => ledger.user_request(fleet, version.clone(), &who.name, rollback, by_hand.again),
    };
    ledger.choose_settings(fleet, &rollout_request)?;
    ledger.check_commands(fleet, &rollout_request)?;
    if let Some(reason) = &by_hand.override_reason {
        rollout_request.overridden = Some(check_override(ledger, cx, who, fleet, reason)?);
    }
    // A user expects a rollout or an error, so this request is never queued.
    match ledger.policy_verdict(fleet, &rollout_request, cx.now) {
        PolicyVerdict::Admit => {}
        PolicyVerdict::Wait(PolicyWait { objection, .. }) | PolicyVerdict::Refuse(objection) => {
            return Err(CommandRejection::Policy(Box::new(objection)));
        }
    }
    // A move to a newer version rejects nothing, whatever the command is called.
    let is_advance = ledger.has(Feature::MoveKinds)
        && ledger.move_of(fleet, &rollout_request) == MoveKind::Forward
        && fleet
            .good
            .as_ref()
            .is_none_or(|good| !ledger.is_older(&version, good));
    let is_queued = fixed.is_some()
        && rollout_request.overridden.is_none()
        && ledger.queued_fix(fleet, &version).is_some();
    if by_hand.again && fleet.barred.contains(&version) {
        if let Some(problem) = ledger.rollout_blocker(fleet, &version) {
            return Err(problem.into());
        }
        let fleet = ledger.fleets.get_mut(name).expect("found above");
        fleet.barred.remove(&version);
    }
    if is_queued
        && let Some(queued) = &mut ledger.fleets.get_mut(name).expect("found above").requested
    {
        queued.requested_by.clone_from(&who.name);
    }
    let mut rollout_id = match is_queued {
        true => None,
        false => request_rollout(ledger, cx, name, rollout_request)?,
    };
    if let Some(id) = active {
        rollback::supersede_rollout(ledger, cx, id, &reason);
        rollout_id = ledger.fleets.get(name).and_then(|fleet| fleet.active);
    }
    if let Some(id) = rollout_id.filter(|_| interrupts && !is_advance) {
        rollback::mark_as_rollback(ledger, id, reason);
    }
    if let Some(rollout) = rollout_id.and_then(|id| ledger.rollouts.get_mut(&id)) {
        rollout.rollback = rollback && !is_advance;
    }
    Ok(CommandReply::Rollout(rollout_id))
}

impl Ledger {
    /// Explains why a fleet cannot move to a version now; None if it can.
    pub fn rollout_blocker(&self, fleet: &FleetRecord, version: &VersionRef) -> Option<ReasonCode> {
        if let Some(problem) = fleet
            .deletion_notice()
            .map(ReasonCode::rejected)
            .or_else(|| revocation_reason(self, version))
        {
            return Some(problem);
        }
        let record = self.versions.get(version)?;
        if record.image.azure.is_some() && fleet.spec.provider == ProviderKind::Local {
            return Some(ReasonCode::AzureOnly {
                version: version.clone(),
                fleet: fleet.spec.name.clone(),
            });
        }
        // A return brings its own port and check.
        let has_profile =
            fleet.releases.first_profile.is_some() && self.can_return_to(fleet, version);
        if let Some(problem) = self
            .health_mismatch(&fleet.spec, version)
            .filter(|_| !has_profile)
        {
            return Some(problem);
        }
        let wait = self.replica_wait(&fleet.spec, version);
        if wait.is_some_and(|wait| wait.is_lost) {
            return record.missing_replica();
        }
        let published = &record.regions;
        let missing = fleet.spec.sets.iter().filter_map(|set| set.region.as_ref());
        let missing = missing
            .filter(|region| !published.is_empty() && !published.contains(region))
            .map(ToString::to_string)
            .collect::<BTreeSet<_>>();
        if !missing.is_empty() {
            let regions: Vec<String> = missing.into_iter().collect();
            return Some(ReasonCode::MissingRegions {
                version: version.clone(),
                regions: regions.join(", "),
                fleet: fleet.spec.name.clone(),
            });
        }
        let good = fleet.good.as_ref()?;
        (!self.versions.contains(good)).then(|| ReasonCode::StableVersionGone {
            version: good.clone(),
            fleet: fleet.spec.name.clone(),
        })
    }
}
