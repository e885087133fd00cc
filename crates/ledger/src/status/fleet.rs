//! The status of a fleet and of its instances.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::fleet::{InstanceState, InstanceView, ObservedFleet, VersionRef};
use oast_model::task::CommandEnd;
use oast_model::time::Timestamp;

use super::progress::of_rollout_phase;
use super::{StatusLevel, StatusSummary};
use crate::rollout::{ExaminedFleet, describe_obstacles, instance_names};
use crate::state::{
    FaultReport, FleetFault, FleetRecord, FleetRestore, Ledger, Rollout, RolloutPhase,
};

/// Whether an instance serves, and if not, why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum InstanceCondition {
    /// Running, healthy and in rotation.
    Serving,
    /// Healthy, but out of rotation.
    Drained,
    /// Running, but its health check fails.
    Unhealthy,
    /// Being created or replaced.
    Creating,
    /// Exited or crashed.
    Stopped,
    /// Could not be created.
    Failed,
    /// Declared, but the provider does not have it.
    Missing,
}

impl InstanceCondition {
    /// The condition of an instance that exists.
    pub fn of(instance: &InstanceView) -> InstanceCondition {
        match instance.state {
            InstanceState::Running if instance.available() => InstanceCondition::Serving,
            InstanceState::Running if instance.healthy => InstanceCondition::Drained,
            InstanceState::Running => InstanceCondition::Unhealthy,
            InstanceState::Creating => InstanceCondition::Creating,
            InstanceState::Stopped => InstanceCondition::Stopped,
            InstanceState::Failed => InstanceCondition::Failed,
        }
    }

    /// The name in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            InstanceCondition::Serving => "serving",
            InstanceCondition::Drained => "drained",
            InstanceCondition::Unhealthy => "unhealthy",
            InstanceCondition::Creating => "creating",
            InstanceCondition::Stopped => "stopped",
            InstanceCondition::Failed => "failed",
            InstanceCondition::Missing => "missing",
        }
    }
}

/// The status of a fleet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FleetStatus {
    /// Its most severe condition, with the reasons of all conditions.
    pub summary: StatusSummary,
    /// The status of its active rollout, or else of its last one.
    pub rollout: Option<StatusSummary>,
    /// The number of instances in each condition; None while they are not observed.
    pub instances: Option<BTreeMap<InstanceCondition, u32>>,
    /// The revoked versions that it runs or is meant to run.
    pub revoked: BTreeSet<VersionRef>,
}

impl FleetStatus {
    /// Adds a fault that only the leader knows of.
    pub fn degrade(&mut self, reason: String) {
        let fault = StatusSummary::new("degraded", StatusLevel::Warning, reason);
        if let Some(summary) = StatusSummary::most_severe(vec![self.summary.clone(), fault]) {
            self.summary = summary;
        }
    }

    /// The number of instances that are known to serve.
    pub fn serving(&self) -> u32 {
        let counts = self.instances.as_ref();
        let serving = counts.and_then(|counts| counts.get(&InstanceCondition::Serving));
        serving.copied().unwrap_or(0)
    }
}

/// The status of a fleet, given the provider's observation and the active rollout with its status.
pub fn of_fleet(
    ledger: &Ledger,
    fleet: &FleetRecord,
    observation: Option<&ObservedFleet>,
    active: Option<(&Rollout, StatusSummary)>,
    now: Timestamp,
) -> FleetStatus {
    let provider_error = observation.and_then(|observation| observation.error.as_deref());
    let observation = observation.filter(|observation| observation.error.is_none());
    let revoked = revoked_versions(ledger, fleet, observation);
    // After an abort without a rollback, only an observation tells what runs.
    let is_known = fleet.target.is_some() || observation.is_some();
    // Among conditions of the same level, the earlier one names the state.
    let mut conditions: Vec<StatusSummary> = revoked
        .iter()
        .filter(|_| is_known)
        .map(|version| {
            let may_run = observation.is_none_or(|seen| {
                let mut all = seen.instances.iter().chain(&seen.undeclared);
                all.any(|one| one.version.as_ref() == Some(version))
            });
            let reason = match may_run {
                true => format!("runs the revoked version {version}"),
                false => format!("its target {version} is revoked"),
            };
            StatusSummary::new("revoked", StatusLevel::Critical, reason)
        })
        .collect();
    conditions.extend(fleet.restore.map(restore_condition));
    conditions.extend(match &active {
        Some((rollout, status)) => Some(active_condition(rollout, status)),
        None => last_condition(fleet),
    });
    if let (None, Some(good)) = (&fleet.target, fleet.known_good())
        && is_revoked(ledger, good)
        && !(is_known && revoked.contains(good))
    {
        let reason = format!("its stable version {good} is revoked");
        conditions.push(StatusSummary::new("revoked", StatusLevel::Critical, reason));
    }
    let is_deployed = fleet.target.is_some() || fleet.good.is_some();
    let rollout = active.as_ref().map(|(rollout, _)| *rollout);
    match observation {
        Some(seen) => conditions.extend(instance_conditions(&ExaminedFleet {
            fleet,
            rollout,
            seen,
            now,
        })),
        None if is_deployed => {
            let reason = match provider_error {
                Some(_) => "its provider is not responding",
                None => "the state of its instances is unknown",
            };
            conditions.push(StatusSummary::new("unknown", StatusLevel::Warning, reason));
        }
        None => {}
    }
    conditions.extend(job_conditions(fleet));
    conditions.extend(
        observation
            .and_then(describe_obstacles)
            .map(|reason| StatusSummary::new("misconfigured", StatusLevel::Warning, reason)),
    );
    if observation.is_some_and(|observation| !observation.undeclared.is_empty()) {
        conditions.push(StatusSummary::new(
            "drifted",
            StatusLevel::Warning,
            "a removed set still has instances",
        ));
    }
    if let Some(frozen) = ledger.frozen(&fleet.spec.name)
        && conditions.iter().all(|other| other.state != "frozen")
    {
        let reason = format!("frozen {frozen}");
        conditions.push(StatusSummary::new("frozen", StatusLevel::Notice, reason));
    }
    if fleet.deleting {
        // Its instances are meant to disappear.
        conditions.retain(|condition| ["revoked", "unknown"].contains(&condition.state));
        let reason = "its scale sets are being removed";
        conditions.push(StatusSummary::new("deleting", StatusLevel::Active, reason));
    }
    let summary = StatusSummary::most_severe(conditions).unwrap_or_else(|| match is_deployed {
        true => StatusSummary::new("healthy", StatusLevel::Ok, ""),
        false => StatusSummary::new("undeployed", StatusLevel::Inactive, ""),
    });
    let last = fleet
        .last
        .map(|(_, phase)| of_rollout_phase(phase, String::new()));
    FleetStatus {
        summary,
        rollout: active.map(|(_, status)| status).or(last),
        instances: observation.map(|observation| count_instances(fleet, observation)),
        revoked,
    }
}

fn revoked_versions(
    ledger: &Ledger,
    fleet: &FleetRecord,
    observation: Option<&ObservedFleet>,
) -> BTreeSet<VersionRef> {
    let mut versions: BTreeSet<&VersionRef> = match observation {
        Some(observation) => observation
            .instances
            .iter()
            .chain(&observation.undeclared)
            .filter_map(|one| one.version.as_ref())
            .collect(),
        // Instances may run the stable version until a rollout has replaced all of them.
        None => fleet.good.iter().collect(),
    };
    // Nothing moves an idle fleet to the target of a restored backup.
    if fleet.restore.is_none() || fleet.active.is_some() {
        versions.extend(fleet.target.as_ref().map(|target| &target.version));
    }
    versions.retain(|version| is_revoked(ledger, version));
    versions.into_iter().cloned().collect()
}

fn is_revoked(ledger: &Ledger, version: &VersionRef) -> bool {
    let record = ledger.versions().get(version);
    record.is_some_and(|record| record.revoked.is_some())
}

fn active_condition(rollout: &Rollout, status: &StatusSummary) -> StatusSummary {
    let id = rollout.id;
    match status.level {
        StatusLevel::Active => {
            let reason = match rollout.restarts.is_empty() {
                true => format!("{id} is deploying {}", rollout.new_release()),
                false => format!("{id} is restarting instances"),
            };
            StatusSummary::new("rolling_out", status.level, reason)
        }
        level => StatusSummary::new(status.state, level, format!("{id}: {}", status.reason)),
    }
}

fn restore_condition(restore: FleetRestore) -> StatusSummary {
    let (state, reason) = match restore {
        FleetRestore::Undecided => ("restored", "waits for `oast operator reconcile`"),
        FleetRestore::Kept { .. } => (
            "kept",
            "not managed since the restore: roll out a version, or repeat `oast operator reconcile`",
        ),
    };
    StatusSummary::new(state, StatusLevel::Warning, reason)
}

fn last_condition(fleet: &FleetRecord) -> Option<StatusSummary> {
    let (state, level, reason) = match fleet.last? {
        (id, RolloutPhase::Failed) => ("failed", StatusLevel::Critical, format!("{id} failed")),
        // The fleet serves as it did before, and the run reports the failure.
        (id, RolloutPhase::RolledBack) => (
            "rolled_back",
            StatusLevel::Notice,
            format!("{id} was rolled back"),
        ),
        _ => return None,
    };
    Some(StatusSummary::new(state, level, reason))
}

fn job_conditions(fleet: &FleetRecord) -> impl Iterator<Item = StatusSummary> + '_ {
    fleet.commands.jobs.keys().filter_map(|job| {
        let (_, end) = fleet.job_result(job)?;
        let failure =
            || StatusSummary::new("failing", StatusLevel::Warning, format!("job {job} {end}"));
        (*end != CommandEnd::Succeeded).then(failure)
    })
}

fn fault_condition(examination: &ExaminedFleet<'_>, report: &FaultReport) -> StatusSummary {
    let FleetFault::OutOfService { serving, .. } = report.fault else {
        return StatusSummary::new(
            report.fault.state(),
            StatusLevel::Warning,
            report.to_string(),
        );
    };
    // Each instance shows its own cause.
    let reason = report.fault.to_string();
    let before = examination.fleet.scaling.growing_from;
    let is_growing = before.is_some_and(|before| examination.accounted_for() >= before as usize);
    match serving {
        _ if is_growing => StatusSummary::new("scaling", StatusLevel::Active, reason),
        0 => StatusSummary::new(report.fault.state(), StatusLevel::Critical, reason),
        _ => StatusSummary::new(report.fault.state(), StatusLevel::Warning, reason),
    }
}

fn instance_conditions(examination: &ExaminedFleet<'_>) -> Vec<StatusSummary> {
    let ExaminedFleet {
        fleet,
        rollout,
        seen: observation,
        ..
    } = *examination;
    let Some(good) = fleet.good_release() else {
        return Vec::new();
    };
    let total = usize::try_from(fleet.total()).unwrap_or(usize::MAX);
    let faults = examination.faults();
    let faults = faults.iter().map(|it| fault_condition(examination, it));
    let mut conditions: Vec<StatusSummary> = faults.collect();
    let is_other =
        |one: &&InstanceView| one.available() && (one.version.is_none() || fleet.has_drifted(one));
    let others = observation.instances.iter().filter(is_other).count();
    if rollout.is_none() && others > 0 {
        let all = total.max(observation.instances.len());
        let reason = format!("{others} of {all} instances not on {good}");
        conditions.push(StatusSummary::new("drifted", StatusLevel::Warning, reason));
    }
    if let Some(missing) = examination.missing_figures() {
        let level = match missing.is_expected {
            true => StatusLevel::Active,
            false => StatusLevel::Warning,
        };
        conditions.push(StatusSummary::new("unknown", level, missing.reason));
    }
    if let Some(reason) = examination.unproven_recovery() {
        conditions.push(StatusSummary::new("unknown", StatusLevel::Warning, reason));
    }
    conditions
}

fn count_instances(
    fleet: &FleetRecord,
    observation: &ObservedFleet,
) -> BTreeMap<InstanceCondition, u32> {
    let existing: BTreeSet<_> = observation.instances.iter().map(|one| &one.name).collect();
    let missing = instance_names(&fleet.spec).filter(|name| !existing.contains(name));
    let conditions = observation
        .instances
        .iter()
        .chain(&observation.undeclared)
        .map(InstanceCondition::of);
    let mut counts = BTreeMap::new();
    for condition in conditions.chain(missing.map(|_| InstanceCondition::Missing)) {
        *counts.entry(condition).or_default() += 1;
    }
    counts
}
