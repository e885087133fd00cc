//! Replaces instances with new ones of the same version: automatically, or in a restart.
//!
//! An automatic replacement is a repair. A restart is a rollout from the fleet's good version to the
//! same version, so it has the budget, surge, waves and controls of any rollout. The planner's part
//! is in [`crate::rollout`]; see also `docs/design/rollouts.md#unhealthy-instances`.

use std::collections::BTreeSet;
use std::time::Duration;

use oast_model::feature::{Feature, FeatureSet};
use oast_model::fleet::VersionRef;
use oast_model::fleet::instances::{has_set_of, instance_names};
use oast_model::ids::TaskId;
use oast_model::names::{FleetName, InstanceName};
use oast_model::pipeline::OnFailure;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::task::{BatchAction, WorkOutput};
use oast_model::time::Timestamp;
use oast_model::units::TimeSpan;
use serde::{Deserialize, Serialize};

use crate::backoff::RetrySchedule;
use crate::state::rollouts::rollout_start::begin_rollout;
use crate::state::{
    ApplyContext, BatchPhase, BeginBatch, CommandRejection, CommandReply, FleetRecord, Ledger,
    Rollout, RolloutPhase,
};

/// The longest pause between replacements that do not help, unless `replaceAfter` is longer.
const BACKOFF_MAX: Duration = Duration::from_secs(60 * 60);
/// A failure after so long belongs to another incident.
const FAILURE_MEMORY: Duration = Duration::from_secs(6 * 60 * 60);

/// An automatic replacement after which its instances were still unhealthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedReplacement {
    /// Those instances, and those of the failures before it.
    pub instances: BTreeSet<InstanceName>,
    /// When it ended.
    pub at: Timestamp,
    /// The number of failures in a row, including this one.
    pub failures: u32,
}

impl FailedReplacement {
    /// When the next replacement may start. The pause doubles with each failure.
    pub fn retry_at(&self, replace_after: TimeSpan) -> Timestamp {
        let first = replace_after.duration();
        let longest = BACKOFF_MAX.max(first);
        self.at + RetrySchedule { first, longest }.pause_after(self.failures.saturating_add(1))
    }
}

impl Rollout {
    /// Whether `oast fleet restart` started it.
    pub fn is_restart(&self) -> bool {
        !self.restarts.is_empty()
    }

    /// Whether it rolls out the release that the fleet already had.
    pub fn is_repeat(&self) -> bool {
        !self.changes_version() && !self.changes_settings()
    }

    /// The instances that a restart has yet to replace.
    pub fn pending_restarts(&self) -> BTreeSet<&InstanceName> {
        if self.phase == RolloutPhase::RollingBack {
            return BTreeSet::new();
        }
        let mut pending: BTreeSet<&InstanceName> = self.restarts.iter().collect();
        for batch in &self.batches {
            if batch.phase == BatchPhase::Passed {
                for name in &batch.instances {
                    pending.remove(name);
                }
            }
        }
        pending
    }

    /// Whether it may change this instance. A restart changes only the instances that it names, and
    /// after an abort only those that it has touched.
    pub fn covers(&self, name: &InstanceName) -> bool {
        match self.phase {
            _ if !self.is_restart() => true,
            RolloutPhase::RollingBack => {
                let mut batches = self.batches.iter();
                batches.any(|batch| batch.instances.contains(name))
            }
            _ => self.restarts.contains(name),
        }
    }
}

impl Ledger {
    /// The version that a restart of this fleet would use.
    ///
    /// # Errors
    /// Why the fleet cannot be restarted now.
    pub fn restart_version(&self, fleet: &FleetRecord) -> Result<VersionRef, CommandRejection> {
        let name = &fleet.spec.name;
        let refuse = |why: String| Err(CommandRejection::WrongState(why));
        if !self.has(Feature::InstanceReplacement) {
            return refuse("a restart requires cluster version 4: upgrade every member".into());
        }
        if let Some(obstacle) = fleet.restore_obstacle() {
            return refuse(obstacle.to_string());
        }
        // With `after`, a request can stay queued for days.
        let may_wait = fleet.policy().is_some_and(|policy| policy.after.is_some());
        if fleet.active.is_some() || (fleet.requested.is_some() && !may_wait) {
            return refuse(format!(
                "fleet `{name}` has an open rollout: wait for it, or abort it"
            ));
        }
        let Some(good) = fleet.good.as_ref().filter(|_| fleet.total() > 0) else {
            return refuse(format!(
                "fleet `{name}` has no instances of a stable version to restart"
            ));
        };
        if let Some(frozen) = self.frozen(name) {
            return refuse(format!("fleet `{name}` is frozen {frozen}"));
        }
        match self.rollout_blocker(fleet, good) {
            Some(problem) => Err(problem.into()),
            None => Ok(good.clone()),
        }
    }
}

/// Starts a restart of these instances, or of all if none is named. If secrets have new versions,
/// restarting all is an ordinary rollout of a new release.
pub(crate) fn restart_instances(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    name: &FleetName,
    instances: BTreeSet<InstanceName>,
) -> Result<CommandReply, CommandRejection> {
    let not_found = |kind: &str, name: &str| CommandRejection::NotFound {
        kind: kind.to_owned(),
        name: name.to_owned(),
    };
    let fleet = ledger.fleets.get(name);
    let fleet = fleet.ok_or_else(|| not_found("fleet", name.as_str()))?;
    ledger.check_access(who, AccessVerb::Rollout, Some(&fleet.spec.team))?;
    let version = ledger.restart_version(fleet)?;
    let all: BTreeSet<InstanceName> = instance_names(&fleet.spec).collect();
    if let Some(unknown) = instances.difference(&all).next() {
        return Err(not_found("instance", unknown.as_str()));
    }
    if instances.is_empty()
        && let Some(rotation) = ledger.rotation_request(fleet, &who.name)
    {
        ledger.choose_settings(fleet, &rotation)?;
        let id = begin_rollout(ledger, cx, name, rotation);
        return Ok(CommandReply::Rollout(Some(id)));
    }
    let target = fleet.target.clone();
    let rollout_request = fleet.manual_request(version, &who.name);
    let id = begin_rollout(ledger, cx, name, rollout_request);
    // The version has passed its gates, and still belongs to the run that brought it.
    let rollout = ledger.rollouts.get_mut(&id).expect("just begun");
    rollout.gates.clear();
    rollout.back = false;
    rollout.on_failure = OnFailure::Rollback;
    rollout.restarts = if instances.is_empty() { all } else { instances };
    // An abort leaves no target if the stable version is revoked at that time.
    if target.is_some() || !ledger.has(Feature::MoveKinds) {
        ledger.fleets.get_mut(name).expect("found above").target = target;
    }
    Ok(CommandReply::Rollout(Some(id)))
}

/// The features that a batch's worker needs for its replacements. An earlier worker only waits for
/// such an instance, which is good enough for a rollout and must not hold up a rollback.
pub(crate) fn worker_features(ledger: &Ledger, batch: &BeginBatch) -> FeatureSet {
    let is_undeclared = |name: &InstanceName| {
        ledger
            .fleets
            .get(&batch.fleet)
            .is_some_and(|fleet| !has_set_of(&fleet.spec, name))
    };
    if batch.action == BatchAction::Hold && batch.instances.iter().any(is_undeclared) {
        return FeatureSet::from_iter([Feature::UndeclaredSets]);
    }
    let rollout = batch.rollout.and_then(|id| ledger.rollouts.get(&id));
    // An older worker would give the new check to the old instances too.
    if rollout
        .is_some_and(|open| open.phase != RolloutPhase::RollingBack && ledger.changes_profile(open))
    {
        return FeatureSet::from_iter([Feature::InstanceProfiles]);
    }
    let is_purpose = rollout.is_none_or(|rollout| !rollout.pending_restarts().is_empty());
    match is_purpose && !batch.terms.replaces.is_empty() {
        true => FeatureSet::from_iter([Feature::InstanceReplacement]),
        false => FeatureSet::EMPTY,
    }
}

/// Remembers whether a repair that replaced unhealthy instances has helped.
pub(crate) fn record_result(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    task: TaskId,
    output: Option<&WorkOutput>,
) {
    let order = ledger.tasks.get(&task).and_then(|task| task.kind.batch());
    let Some(order) = order.filter(|order| !order.replaces.is_empty()) else {
        return;
    };
    let tried: BTreeSet<InstanceName> = order.replaces.keys().cloned().collect();
    let mut instances = tried.clone();
    if let Some(WorkOutput::Batch(output)) = output {
        for cured in output.instances.iter().filter(|instance| instance.good) {
            instances.remove(&cured.name);
        }
    }
    let name = order.fleet.clone();
    let Some(fleet) = ledger.fleets.get_mut(&name) else {
        return;
    };
    let earlier = fleet.failed_replacement.take();
    let earlier = earlier.filter(|earlier| cx.now.since(earlier.at) < FAILURE_MEMORY);
    if instances.is_empty() {
        return;
    }
    let mut failures = 1;
    if let Some(earlier) = earlier {
        failures = earlier.failures.saturating_add(1);
        // Otherwise two incurable instances would take turns without a pause.
        let others = earlier.instances.into_iter();
        instances.extend(others.filter(|name| !tried.contains(name)));
    }
    fleet.failed_replacement = Some(FailedReplacement {
        instances,
        at: cx.now,
        failures,
    });
}
