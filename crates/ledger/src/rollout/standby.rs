//! Puts the instances of a failed batch on standby while their rollout is paused. They stay for
//! inspection, but answer no users and consume no queue.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use oast_model::fleet::instances::{instance_names, spare_names};
use oast_model::fleet::{GateOutcome, GuestReport, InstanceState, InstanceView};
use oast_model::names::InstanceName;
use oast_model::task::BatchAction;

use super::plan::{PlannerDecision, PlannerInput};
use super::repair::{is_left_drained, repair_batch, repair_decision};
use super::selection::unproven_instances;
use crate::state::{BatchFault, MoveKind, Rollout, RolloutPhase};

/// The next batch of a paused rollout, if it needs one.
pub(super) fn plan_pause(
    situation: &PlannerInput<'_>,
    rollout: &Rollout,
) -> Option<PlannerDecision> {
    let is_due = rollout.phase == RolloutPhase::Paused
        && rollout.kind == Some(MoveKind::Forward)
        && situation.in_repair.is_empty();
    is_due.then(|| admit_drained(situation, rollout).or_else(|| hold_failed(situation, rollout)))?
}

/// Returns the old instances to service that an interrupted batch has drained.
fn admit_drained(situation: &PlannerInput<'_>, rollout: &Rollout) -> Option<PlannerDecision> {
    let PlannerInput { fleet, seen, .. } = *situation;
    let good = fleet
        .good_release()
        .filter(|good| !rollout.strategy.blue_green && *good != rollout.new_release())?;
    let unproven = unproven_instances(rollout);
    let is_drained =
        |view: &InstanceView| is_left_drained(view, &good.version) && fleet.runs(view, &good);
    let names: Vec<InstanceName> = instance_names(&fleet.spec)
        .filter(|name| unproven.contains(name) && seen.instance(name).is_some_and(is_drained))
        .collect();
    (!names.is_empty())
        .then(|| repair_decision(situation, names, BatchAction::Deploy(good.version)))
}

/// Puts the failed instances on standby, as far as the budget allows and another instance serves.
fn hold_failed(situation: &PlannerInput<'_>, rollout: &Rollout) -> Option<PlannerDecision> {
    let PlannerInput { fleet, seen, .. } = *situation;
    // After an irreversible hook, the old instances are no better.
    let is_due = !rollout.has_outdated_old_version()
        && matches!(
            rollout.fault,
            Some(BatchFault::GateFailed | BatchFault::Unhealthy)
        );
    let total = NonZeroU32::new(fleet.total()).filter(|_| is_due)?;
    let (unproven, release) = (unproven_instances(rollout), rollout.new_release());
    let spares = spare_names(&fleet.spec, &rollout.strategy);
    let own: BTreeSet<InstanceName> = instance_names(&fleet.spec)
        .chain(spares.iter().cloned())
        .collect();
    let running = || {
        seen.instances
            .iter()
            .filter(|view| own.contains(&view.name) && view.state == InstanceState::Running)
    };
    let serving = running().filter(|view| view.available()).count();
    let least = total
        .get()
        .saturating_sub(rollout.strategy.max_unavailable.of(total));
    let (mut in_service, mut others): (Vec<&InstanceView>, Vec<&InstanceView>) = running()
        .filter(|view| {
            unproven.contains(&view.name) && fleet.runs(view, &release) && view.protected.is_none()
        })
        .partition(|view| view.available());
    in_service.sort_by_cached_key(|view| rank_of_blame(rollout, view));
    in_service.truncate(serving.saturating_sub(least.max(1) as usize));
    let runs_services = |report: &GuestReport| {
        !report.standby && report.unreachable.is_none() && !report.services.is_empty()
    };
    others.retain(|view| serving > 0 && view.guest.as_ref().is_some_and(runs_services));
    let names: Vec<InstanceName> = in_service
        .iter()
        .chain(&others)
        .map(|view| view.name.clone())
        .collect();
    let stands_in = |view: &InstanceView| {
        view.available() && spares.contains(&view.name) && !names.contains(&view.name)
    };
    let spare = running().map(|view| u32::from(stands_in(view))).sum();
    (!names.is_empty()).then(|| {
        let mut batch = repair_batch(situation, names, BatchAction::Hold);
        batch.terms.spare = spare;
        PlannerDecision::Begin(batch)
    })
}

/// Lowest for an instance that failed itself, and then by batch: a late failure also ends the open one.
fn rank_of_blame(rollout: &Rollout, view: &InstanceView) -> (bool, Option<usize>) {
    let place = rollout
        .batches
        .iter()
        .rposition(|batch| batch.instances.contains(&view.name));
    let mut readings = place
        .iter()
        .flat_map(|place| &rollout.batches[*place].readings);
    let mut services = view.guest.iter().flat_map(|report| &report.services);
    let has_failed = readings
        .any(|one| one.outcome == GateOutcome::Shut && one.instance.as_ref() == Some(&view.name))
        || services.any(|service| service.restarts > 0);
    (!has_failed, place)
}
