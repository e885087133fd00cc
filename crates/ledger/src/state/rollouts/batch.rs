//! Rollout batches and repairs: started by the leader, executed under a lease, then evaluated.
//!
//! ```text
//! Running -> Soaking -> Passed
//!      \_______\_________\___-> Failed
//! ```
//!
//! This module enforces the invariants for every proposer: a matching generation, at most one
//! active batch, and one unavailability budget shared by rollouts and repairs.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::time::Duration;

use oast_model::azure::route::CopyRoute;
use oast_model::feature::Feature;
use oast_model::fleet::instances::{instance_names, spare_names, spares_max};
use oast_model::fleet::{GateOutcome, GateReading};
use oast_model::ids::{RolloutId, TaskId};
use oast_model::names::{FleetName, InstanceName};
use oast_model::pipeline::{OnFailure, RolloutGate};
use oast_model::priority::{BATCH_PRIORITY, ROLLBACK_PRIORITY};
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::release::SettingsRevision;
use oast_model::task::{BatchAction, BatchOrder, Task, TaskKind, TaskOwner, TaskPhase, WorkOutput};

use super::fault::{self, BatchFault};
use super::moves::MoveKind;
use super::rollout::{fail, finish, without_barring};
use super::rollout_control::revocation_reason;
use super::{hook, trial};
use crate::state::fleets::{profiles, repair_history, replacement, revisions};
use crate::state::images::replica;
use crate::state::workers::lease;
use crate::state::{
    ApplyContext, BatchKind, BatchPhase, BeginBatch, CommandRejection, CommandReply, FleetRecord,
    Ledger, Rollout, RolloutBatch, RolloutPhase,
};

/// The leader's verdict on a soaked batch.
pub(crate) struct BatchVerdict {
    pub(crate) open: bool,
    pub(crate) reason: EndReason,
    pub(crate) readings: Vec<GateReading>,
    pub(crate) undecided: bool,
}

/// Starts a planned batch if the invariants allow it.
pub(crate) fn begin_batch(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    begin: BeginBatch,
) -> Result<CommandReply, CommandRejection> {
    let name = begin.fleet.clone();
    let not_found = || CommandRejection::NotFound {
        kind: "fleet".into(),
        name: name.to_string(),
    };
    let fleet = ledger.fleets.get(&name).ok_or_else(not_found)?;
    if fleet.generation != begin.generation {
        return Err(CommandRejection::WrongState(format!(
            "fleet `{name}` is at generation {}, but the batch was planned for {}",
            fleet.generation, begin.generation
        )));
    }
    fleet.check_decided()?;
    check_instances(ledger, fleet, &begin)?;
    check_budget(ledger, fleet, &begin)?;
    check_terms(ledger, fleet, begin.rollout, &begin.terms.windows)?;
    if let Some(id) = begin.rollout {
        hook::check_done(ledger, id, hook::HookTime::Before)?;
    }
    let route = replica::route_of_batch(ledger, fleet, &begin)?;
    let team = fleet.spec.team.clone();
    let revision = revision_of_batch(ledger, fleet, &begin);
    let task = TaskId {
        seq: cx.seq,
        ordinal: 0,
    };
    let (owner, batch, priority) = match begin.rollout {
        Some(id) => {
            let place = open_batch(ledger, cx, id, &begin, task, route)?;
            fault::compare_with_untouched(ledger, id, &begin.unavailable);
            let has_streaks = |fleet: &FleetRecord| !fleet.repair_history.instances.is_empty();
            if ledger.fleets.get(&name).is_some_and(has_streaks) {
                let fleet = ledger.fleets.get_mut(&name).expect("found above");
                let streaks = &mut fleet.repair_history.instances;
                streaks.retain(|instance, _| !begin.instances.contains(instance));
            }
            // A move to a known good version must not wait behind rollouts of new versions.
            let rolling_back = ledger.rollouts.get(&id).is_some_and(|rollout| {
                rollout.phase == RolloutPhase::RollingBack
                    || rollout.move_kind() == MoveKind::Return
            });
            let priority = if rolling_back {
                ROLLBACK_PRIORITY
            } else {
                BATCH_PRIORITY
            };
            (TaskOwner::Rollout(id), Some(place), priority)
        }
        None => {
            check_repair(ledger, fleet, &begin)?;
            let fleet = ledger.fleets.get_mut(&name).expect("found above");
            fleet.repairs.push(task);
            fleet.changed = cx.seq;
            (TaskOwner::Fleet(name.clone()), None, BATCH_PRIORITY)
        }
    };
    let needs = replacement::worker_features(ledger, &begin);
    let order = BatchOrder {
        fleet: name,
        generation: begin.generation,
        instances: begin.instances,
        action: begin.action,
        batch,
        held: begin.terms.held,
        replaces: begin.terms.replaces,
        revision,
    };
    revisions::begin_delivery(ledger, &order);
    profiles::assign_checks(ledger, cx, &order);
    let record = Task {
        id: task,
        owner,
        team,
        kind: TaskKind::Batch(order),
        phase: TaskPhase::Ready { not_before: cx.now },
        created_at: cx.now,
        ended_at: None,
        priority,
        attempts: Vec::new(),
        steps: Vec::new(),
        reason: None,
        needs,
        pins: Default::default(),
    };
    lease::add_task(ledger, record);
    Ok(CommandReply::Task(task))
}

/// The settings that a batch delivers: those that its rollout wants now, or for a repair the good
/// ones, whatever the fleet declares.
fn revision_of_batch(ledger: &Ledger, fleet: &FleetRecord, begin: &BeginBatch) -> SettingsRevision {
    let rollout = begin.rollout.and_then(|id| ledger.rollouts.get(&id));
    match (&begin.action, rollout.and_then(Rollout::wanted_release)) {
        (BatchAction::Deploy(_), Some(wanted)) => wanted.revision,
        (BatchAction::Deploy(_), None) => fleet.releases.good,
        _ => SettingsRevision::NONE,
    }
}

/// Whether a batch puts instances of a paused rollout on standby.
fn holds_failed(ledger: &Ledger, begin: &BeginBatch) -> bool {
    let active = ledger
        .fleets
        .get(&begin.fleet)
        .and_then(|fleet| ledger.rollouts.get(&fleet.active?));
    (begin.rollout, &begin.action) == (None, &BatchAction::Hold)
        && active.is_some_and(|open| open.kind.is_some() && open.phase == RolloutPhase::Paused)
}

/// Whether a batch is meant for instances that the fleet does not declare.
fn retires_instances(ledger: &Ledger, begin: &BeginBatch) -> bool {
    let holds = begin.action == BatchAction::Hold
        && begin.rollout.is_none()
        && !holds_failed(ledger, begin);
    begin.action == BatchAction::Remove || (holds && ledger.has(Feature::UndeclaredSets))
}

fn check_instances(
    ledger: &Ledger,
    fleet: &FleetRecord,
    begin: &BeginBatch,
) -> Result<(), CommandRejection> {
    let mut known_instances: BTreeSet<InstanceName> = instance_names(&fleet.spec).collect();
    if begin.rollout.is_some() || holds_failed(ledger, begin) {
        known_instances.extend(spare_names(&fleet.spec, &fleet.strategy));
    }
    let is_teardown = fleet.deleting && begin.action == BatchAction::Remove;
    if begin.instances.is_empty() && !is_teardown {
        return Err(CommandRejection::WrongState(
            "a batch needs an instance".into(),
        ));
    }
    let busy = in_flight(ledger, fleet);
    for instance in &begin.instances {
        if retires_instances(ledger, begin) {
            if known_instances.contains(instance) {
                return Err(CommandRejection::Forbidden(format!(
                    "instance `{instance}` belongs to fleet `{}`",
                    begin.fleet
                )));
            }
        } else if !known_instances.contains(instance) {
            return Err(CommandRejection::NotFound {
                kind: "instance".into(),
                name: instance.to_string(),
            });
        }
        if busy.contains(instance) {
            return Err(CommandRejection::WrongState(format!(
                "instance `{instance}` is already in a batch"
            )));
        }
    }
    Ok(())
}

/// Instances that a worker may be changing. A soaking batch is not in flight: its instances serve.
fn in_flight(ledger: &Ledger, fleet: &FleetRecord) -> BTreeSet<InstanceName> {
    let batch = fleet
        .active
        .and_then(|id| ledger.rollouts.get(&id))
        .and_then(Rollout::open_batch)
        .filter(|batch| batch.phase == BatchPhase::Running)
        .map(|batch| batch.instances.clone())
        .unwrap_or_default();
    batch
        .into_iter()
        .chain(ledger.busy_instances(fleet))
        .collect()
}

/// Enforces the unavailability budget that rollouts and repairs share.
fn check_budget(
    ledger: &Ledger,
    fleet: &FleetRecord,
    begin: &BeginBatch,
) -> Result<(), CommandRejection> {
    if retires_instances(ledger, begin) {
        // These instances exceed the fleet's declared size.
        return Ok(());
    }
    let Some(total) = NonZeroU32::new(fleet.total()) else {
        return Err(CommandRejection::WrongState(format!(
            "fleet `{}` has no instances",
            begin.fleet
        )));
    };
    // Each serving surge instance replaces one regular instance.
    let spares = spares_max(&fleet.strategy, total);
    let limit = fleet.strategy.max_unavailable.of(total) + spares.min(begin.terms.spare);
    let extra: BTreeSet<InstanceName> = match spares {
        0 => BTreeSet::new(),
        _ => spare_names(&fleet.spec, &fleet.strategy)
            .into_iter()
            .collect(),
    };
    let mut out: BTreeSet<InstanceName> = begin.unavailable.iter().cloned().collect();
    let own = || begin.instances.iter().filter(|name| !extra.contains(*name));
    // Instances that are already out of service do not use the budget. They are replaced first.
    let newly_out_count = own().filter(|instance| !out.contains(*instance)).count();
    out.extend(in_flight(ledger, fleet));
    out.extend(own().cloned());
    out.retain(|name| !extra.contains(name));
    let count = u32::try_from(out.len()).unwrap_or(u32::MAX);
    if newly_out_count > 0 && count > limit {
        return Err(CommandRejection::Forbidden(format!(
            "{count} instances of fleet `{}` would be out of service, but the limit is {limit}",
            begin.fleet
        )));
    }
    Ok(())
}

/// Checks what blocks a rollout's batch or hook, but never a rollback: a freeze, a revocation, missing
/// approvals or a closed window.
pub(super) fn check_terms(
    ledger: &Ledger,
    fleet: &FleetRecord,
    rollout: Option<RolloutId>,
    readings: &[GateReading],
) -> Result<(), CommandRejection> {
    let open = rollout.and_then(|id| ledger.rollouts.get(&id));
    let Some(rollout) = open.filter(|rollout| rollout.phase != RolloutPhase::RollingBack) else {
        return Ok(());
    };
    if let Some(problem) = revocation_reason(ledger, &rollout.to) {
        return Err(problem.into());
    }
    trial::check_not_rejected(ledger, rollout.id)?;
    if rollout.ignores_pauses() {
        return Ok(());
    }
    if let Some(frozen) = ledger
        .frozen(&fleet.spec.name)
        .filter(|_| rollout.move_kind().rules().freeze)
    {
        return Err(CommandRejection::Forbidden(format!("frozen {frozen}")));
    }
    if let Some(pause) = rollout.paused_by() {
        return Err(CommandRejection::Forbidden(format!("paused {pause}")));
    }
    if rollout.awaits_approval() {
        return Err(CommandRejection::Forbidden(format!(
            "rollout {} is not approved",
            rollout.id
        )));
    }
    let windows = rollout.gates.iter().zip(0_u16..);
    let mut windows = windows.filter(|(gate, _)| matches!(gate, RolloutGate::Window(_)));
    let open = |place: u16| {
        let mut readings = readings.iter();
        readings.any(|reading| reading.gate == place && reading.outcome == GateOutcome::Open)
    };
    if windows.any(|(_, place)| !open(place)) {
        return Err(CommandRejection::Forbidden("no window is open".into()));
    }
    Ok(())
}

fn check_repair(
    ledger: &Ledger,
    fleet: &FleetRecord,
    begin: &BeginBatch,
) -> Result<(), CommandRejection> {
    // The fleet's record must outlive all of its other tasks.
    if fleet.deleting && fleet.has_tasks() {
        return Err(CommandRejection::WrongState(format!(
            "fleet `{}` is being deleted and still has a task",
            begin.fleet
        )));
    }
    if let Some(obstacle) = fleet.restore_obstacle()
        && fleet.active.is_none()
        && !fleet.deleting
    {
        return Err(CommandRejection::WrongState(obstacle.to_string()));
    }
    // A later batch may have restored its instances, which would then leave service outside the budget.
    let last = fleet
        .active
        .and_then(|id| ledger.rollouts.get(&id)?.batches.last());
    if last
        .zip(begin.terms.planned_at)
        .is_some_and(|(batch, planned_at)| batch.task.seq > planned_at)
    {
        return Err(CommandRejection::WrongState(format!(
            "fleet `{}` has begun a batch since the repair was planned",
            begin.fleet
        )));
    }
    match &begin.action {
        BatchAction::Restart => Ok(()),
        BatchAction::Hold if ledger.has(Feature::UndeclaredSets) => Ok(()),
        BatchAction::Remove if fleet.active.is_none() => Ok(()),
        // During a rollout, instances lost outside its batch are restored to the known good
        // version.
        BatchAction::Deploy(version)
            if fleet.active.is_none()
                || ledger.has(Feature::RolloutSteering) && fleet.good.as_ref() == Some(version) =>
        {
            if fleet.good.as_ref() == Some(version) {
                Ok(())
            } else {
                Err(CommandRejection::Forbidden(format!(
                    "a repair must deploy the stable version of fleet `{}`, not {version}",
                    begin.fleet
                )))
            }
        }
        BatchAction::Deploy(_) | BatchAction::Hold | BatchAction::Remove => {
            Err(CommandRejection::WrongState(format!(
                "fleet `{}` has an open rollout, which will repair it",
                begin.fleet
            )))
        }
    }
}

/// Records the batch on its rollout. The first batch moves it from Planned to Canary.
fn open_batch(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    begin: &BeginBatch,
    task: TaskId,
    route: Option<CopyRoute>,
) -> Result<u32, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: "open rollout".into(),
        name: id.to_string(),
    };
    let rollout = ledger.rollouts.get_mut(&id).ok_or_else(not_found)?;
    if rollout.open_batch().is_some() {
        return Err(CommandRejection::WrongState(format!(
            "rollout {id} has an open batch"
        )));
    }
    let version = match (&begin.action, rollout.wanted()) {
        (BatchAction::Deploy(version), _) | (BatchAction::Hold, Some(version)) => version.clone(),
        _ => {
            return Err(CommandRejection::WrongState(
                "a rollout's batch must deploy a version".into(),
            ));
        }
    };
    if rollout.wanted() != Some(&version) {
        return Err(CommandRejection::Forbidden(format!(
            "rollout {id} is not currently deploying {version}"
        )));
    }
    let kind = match rollout.phase {
        RolloutPhase::Planned => {
            rollout.phase = RolloutPhase::Canary;
            BatchKind::Canary
        }
        // Rolling => Canary, for the next step of a canary.
        RolloutPhase::Rolling if begin.terms.canary => {
            rollout.phase = RolloutPhase::Canary;
            BatchKind::Canary
        }
        RolloutPhase::Rolling if begin.action == BatchAction::Hold => BatchKind::Switch,
        RolloutPhase::Rolling => BatchKind::Rolling,
        RolloutPhase::RollingBack => BatchKind::Rollback,
        phase => {
            return Err(CommandRejection::WrongState(
                format!("rollout {id} is {phase:?}").to_lowercase(),
            ));
        }
    };
    rollout.batches.push(RolloutBatch {
        kind,
        instances: begin.instances.clone(),
        version,
        task,
        phase: BatchPhase::Running,
        began_at: cx.now,
        readings: Vec::new(),
        soak: begin.terms.soak,
        interruption: None,
        route,
        passed_at: None,
        confirmed_at: None,
    });
    rollout.changed = cx.seq;
    Ok(u32::try_from(rollout.batches.len() - 1).unwrap_or(u32::MAX))
}

/// Handles a batch that a worker finished, whether or not all its instances serve.
pub(crate) fn batch_done(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    task: TaskId,
    output: WorkOutput,
) {
    let WorkOutput::Batch(output) = output else {
        let reason = ReasonCode::UnexpectedBatchResult.into();
        batch_failed(ledger, cx, id, task, reason);
        return;
    };
    revisions::end_delivery(ledger, task, &output);
    let Some(rollout) = ledger.rollouts.get_mut(&id) else {
        return;
    };
    for instance in &output.instances {
        // The first batch that touches an instance records its previous version.
        rollout
            .before
            .entry(instance.name.clone())
            .or_insert_with(|| instance.before.clone());
    }
    let shut = output
        .readings
        .iter()
        .find(|reading| reading.outcome == GateOutcome::Shut);
    let bad = output.instances.iter().find(|instance| !instance.good);
    let failure = match (shut, bad) {
        (Some(shut), _) => Some(ReasonCode::GateFailed {
            measured: shut.measured.clone(),
        }),
        (None, Some(bad)) => Some(ReasonCode::InstanceFailed {
            instance: bad.name.clone(),
            message: bad.note.clone(),
        }),
        (None, None) => None,
    };
    let Some(batch) = rollout.batches.iter_mut().find(|batch| batch.task == task) else {
        return;
    };
    batch.readings = stored_readings(cx, output.readings);
    if let Some(reason) = failure {
        let fault = BatchFault::of_report(&output.instances, &batch.readings);
        fault::record_fault(ledger, id, fault);
        batch_failed(ledger, cx, id, task, reason.into());
        return;
    }
    // Running to Soaking. A rollback does not soak, but its result must still be observed.
    batch.phase = BatchPhase::Soaking { since: cx.now };
    rollout.changed = cx.seq;
}

/// Members of earlier cluster versions drop the numbers, so all members must.
fn stored_readings(cx: &ApplyContext, mut readings: Vec<GateReading>) -> Vec<GateReading> {
    if !cx.has_codes {
        readings
            .iter_mut()
            .for_each(|reading| reading.values = None);
    }
    readings
}

/// The instances that a rollout has updated, and that no batch of its rollback has covered.
fn unreached_instances(rollout: &Rollout) -> BTreeSet<&InstanceName> {
    let mut names = BTreeSet::new();
    for batch in &rollout.batches {
        match batch.kind {
            BatchKind::Canary | BatchKind::Rolling => names.extend(&batch.instances),
            BatchKind::Rollback => {
                for name in &batch.instances {
                    names.remove(name);
                }
            }
            // It only takes instances of the old release out of service.
            BatchKind::Switch => {}
        }
    }
    names
}

/// Handles a failed batch by rolling back or pausing.
pub(crate) fn batch_failed(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    task: TaskId,
    reason: EndReason,
) {
    let reason = cx.stored(reason);
    if replica::fall_back(ledger, cx, id, task, &reason) {
        return;
    }
    let stops_repeats = ledger.has(Feature::InstanceReplacement);
    let lists_unreached = ledger.has(Feature::MoveKinds);
    let Some(rollout) = ledger.rollouts.get_mut(&id) else {
        return;
    };
    let is_repeat = rollout.is_repeat() && rollout.on_failure == OnFailure::Rollback;
    let Some(batch) = rollout.batches.iter_mut().find(|batch| batch.task == task) else {
        return;
    };
    batch.phase = BatchPhase::Failed {
        reason: reason.clone(),
    };
    rollout.changed = cx.seq;
    match rollout.phase {
        // The rollback failed too, so record the pending cleanup.
        RolloutPhase::RollingBack => {
            let mut debt: Vec<String> = batch
                .instances
                .iter()
                .map(|name| format!("{name}: {}", reason.stable_text()))
                .collect();
            if lists_unreached {
                let release = rollout.new_release();
                let names = unreached_instances(rollout).into_iter();
                debt.extend(names.map(|name| format!("{name} was given {release}")));
            }
            finish(ledger, cx, id, RolloutPhase::Failed, debt);
        }
        // The fleet has no other version to return to, so the other instances stay as they are.
        _ if stops_repeats && is_repeat => {
            rollout.reason = Some(reason);
            finish(ledger, cx, id, RolloutPhase::Failed, Vec::new());
        }
        _ => fail(ledger, cx, id, reason),
    }
}

/// Handles an infrastructure error. The fleet rolls back, but the version is not barred.
pub(crate) fn batch_errored(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    task: TaskId,
    reason: EndReason,
) {
    fault::record_fault(ledger, id, BatchFault::Infrastructure);
    without_barring(ledger, id, |ledger| {
        batch_failed(ledger, cx, id, task, reason)
    });
}

/// Applies the leader's verdict on a soaked batch.
pub(crate) fn apply_verdict(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    place: u32,
    verdict: BatchVerdict,
) -> Result<CommandReply, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: "open rollout".into(),
        name: id.to_string(),
    };
    let rollout = ledger.rollouts.get_mut(&id).ok_or_else(not_found)?;
    let has_passed = rollout
        .batches
        .get(place as usize)
        .is_some_and(|batch| batch.phase == BatchPhase::Passed);
    if has_passed && !verdict.open && !verdict.undecided && rollout.is_on_trial() {
        trial::fail_passed_batch(ledger, cx, id, place, verdict);
        return Ok(CommandReply::Done);
    }
    let promoted = rollout.is_promoted(place);
    let soak = rollout.strategy.soak;
    let Some(batch) = rollout
        .batches
        .get_mut(usize::try_from(place).unwrap_or(usize::MAX))
    else {
        return Err(CommandRejection::NotFound {
            kind: "batch".into(),
            name: place.to_string(),
        });
    };
    if !matches!(batch.phase, BatchPhase::Soaking { .. }) {
        return Err(CommandRejection::WrongState(format!(
            "batch {place} of rollout {id} is not soaking"
        )));
    }
    let soak = match batch.kind {
        BatchKind::Rollback => Duration::ZERO,
        _ if promoted => Duration::ZERO,
        _ => batch.soak.unwrap_or(soak).duration(),
    };
    if verdict.open && cx.now.since(batch.soak_start().unwrap_or(cx.now)) < soak {
        return Err(CommandRejection::WrongState(format!(
            "batch {place} of rollout {id} is still soaking"
        )));
    }
    if verdict.open
        && !promoted
        && verdict
            .readings
            .iter()
            .any(|r| r.outcome != GateOutcome::Open)
    {
        return Err(CommandRejection::Forbidden(format!(
            "a gate of rollout {id} has not passed"
        )));
    }
    batch.readings = stored_readings(cx, verdict.readings);
    rollout.changed = cx.seq;
    if verdict.open {
        // Soaking => Passed; Canary => Rolling
        batch.phase = BatchPhase::Passed;
        batch.passed_at = rollout.kind.map(|_| cx.now);
        if rollout.phase == RolloutPhase::Canary {
            rollout.phase = RolloutPhase::Rolling;
        }
    } else {
        let task = batch.task;
        let fault = match verdict.undecided {
            true => BatchFault::GateUndecided,
            false => BatchFault::of_readings(&batch.readings),
        };
        fault::record_fault(ledger, id, fault);
        batch_failed(ledger, cx, id, task, verdict.reason);
    }
    Ok(CommandReply::Done)
}

/// Ends a repair, successful or not. The next observation decides what follows.
pub(crate) fn repair_done(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    task: TaskId,
    output: Option<&WorkOutput>,
) {
    replacement::record_result(ledger, cx, task, output);
    repair_history::record_repair(ledger, cx, task, output);
    if let Some(WorkOutput::Batch(output)) = output {
        revisions::end_delivery(ledger, task, output);
    }
    if let Some(fleet) = ledger.fleets.get_mut(name) {
        fleet.repairs.retain(|repair| *repair != task);
        if fleet.repairs.is_empty() {
            fleet.scaling.growing_from = None;
        }
    }
    ledger.tasks.remove(&task);
    revisions::collect_unused(ledger, name);
}
