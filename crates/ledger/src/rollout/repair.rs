//! Plans the batches that belong to no rollout: lost, unhealthy, drifted and surplus instances.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use oast_model::fleet::instances::{has_set_of, instance_names, unavailable};
use oast_model::fleet::{InstanceState, InstanceView, VersionRef};
use oast_model::names::InstanceName;
use oast_model::resource::DriftPolicy;
use oast_model::task::BatchAction;

use super::plan::{
    PROGRESS_DEADLINE, PlannerDecision, PlannerInput, combine_decisions, wait_decision,
};
use super::undeclared::hold_undeclared;
use super::unhealthy::{HealthDecision, HealthSituation, is_unhealthy};
use crate::state::{BatchTerms, BeginBatch, Rollout, RolloutPhase};

/// Whether an instance is healthy and up to date but out of rotation.
pub(super) fn is_left_drained(instance_view: &InstanceView, good: &VersionRef) -> bool {
    let well = instance_view.state == InstanceState::Running && instance_view.healthy;
    well && !instance_view.in_rotation && instance_view.version.as_ref() == Some(good)
}

/// The declared instances that match and may be repaired now, in the fleet's order.
fn declared_where(
    situation: &PlannerInput<'_>,
    matches: impl Fn(&InstanceView) -> bool,
) -> Vec<InstanceName> {
    let found: BTreeSet<&InstanceName> = situation
        .seen
        .instances
        .iter()
        .filter(|view| matches(view) && situation.may_repair(&view.name))
        .map(|view| &view.name)
        .collect();
    // Building the names is the costly part, and usually none is needed.
    instance_names(&situation.fleet.spec)
        .filter(|name| found.contains(name))
        .take(found.len())
        .collect()
}

/// Instances that are missing, stopped or without a release, with the action that restores them.
fn lost_instances<'a>(
    situation: &'a PlannerInput<'_>,
    good: &'a VersionRef,
) -> impl Iterator<Item = (InstanceName, BatchAction)> + 'a {
    let lost = move |name: &InstanceName| match situation.seen.instance(name) {
        None => Some(BatchAction::Deploy(good.clone())),
        Some(seen) if matches!(seen.state, InstanceState::Stopped | InstanceState::Failed) => {
            let to = situation.rollout.map(Rollout::new_release);
            let mut target_releases = situation.fleet.good_release().into_iter().chain(to);
            match target_releases.any(|release| situation.fleet.runs(seen, &release)) {
                true => Some(BatchAction::Restart),
                false => Some(BatchAction::Deploy(good.clone())),
            }
        }
        // The batch delivers the release, and replaces the instance only if it runs another version.
        Some(seen) if seen.lacks_release() => Some(BatchAction::Deploy(good.clone())),
        Some(_) => None,
    };
    instance_names(&situation.fleet.spec)
        .filter(|name| situation.may_repair(name))
        .filter_map(move |name| lost(&name).map(|action| (name, action)))
}

/// Repairs during a soak or a wait for users. Lost and newly requested instances get the known good
/// version, and the rollout updates them later.
pub(super) fn repair_during_rollout(
    situation: &PlannerInput<'_>,
    rollout: &Rollout,
    batch: &[InstanceName],
) -> Option<PlannerDecision> {
    let good = situation.fleet.good.as_ref()?;
    if !situation.version_2
        || rollout.phase == RolloutPhase::RollingBack
        || rollout.has_outdated_old_version()
    {
        return None;
    }
    let mut beside = lost_instances(situation, good).filter(|(name, _)| !batch.contains(name));
    let Some((name, action)) = beside.next() else {
        // An unhealthy instance of the new version is the rollout's business, and evidence if it
        // has paused. A replacement would also end the standby of a blue-green switch.
        let release = situation.fleet.releases.good.of(good);
        let is_eligible = |instance_view: &InstanceView| {
            let is_old =
                situation.fleet.runs(instance_view, &release) && !rollout.strategy.blue_green;
            (is_old || rollout.is_restart()) && !batch.contains(&instance_view.name)
        };
        let decision = replace_unhealthy(situation, good, is_eligible);
        return decision.filter(|decision| matches!(decision, PlannerDecision::Begin(_)));
    };
    let same = beside.filter(|(_, other)| *other == action);
    let instances = std::iter::once(name).chain(same.map(|(name, _)| name));
    Some(repair_decision(situation, instances.collect(), action))
}

/// Creates the instances of a scale-out on the good release before the next batch would give them the
/// unproven one. Instances that cannot be created hold the rollout up until its progress deadline.
pub(super) fn create_added_instances(
    situation: &PlannerInput<'_>,
    rollout: &Rollout,
) -> Option<PlannerDecision> {
    let limit = rollout.strategy.progress_deadline;
    let until = situation.fleet.scaling.grew_at()? + limit.unwrap_or(PROGRESS_DEADLINE).duration();
    let is_due = situation.now < until && !situation.revoked && !rollout.has_outdated_old_version();
    let good = situation.fleet.good.as_ref().filter(|_| is_due)?;
    let observed_instances = situation
        .seen
        .instances
        .iter()
        .map(|observed_instances| &observed_instances.name);
    let known_instances: BTreeSet<_> = observed_instances.chain(situation.in_repair).collect();
    let names = instance_names(&situation.fleet.spec);
    let missing: Vec<InstanceName> = names
        .filter(|name| !known_instances.contains(name))
        .collect();
    (!missing.is_empty() && rollout.phase != RolloutPhase::RollingBack)
        .then(|| repair_decision(situation, missing, BatchAction::Deploy(good.clone())))
}

/// Plans repairs without a rollout, in order: restore missing, stopped or drained instances, replace
/// unhealthy ones, move drifted ones to the good version, then delete surplus ones.
pub(super) fn plan_repair(situation: &PlannerInput<'_>) -> PlannerDecision {
    let fleet = situation.fleet;
    if fleet.restore.is_some() {
        return wait_decision(
            "it is not repaired or scaled, and runs no jobs, until a rollout succeeds",
        );
    }
    let Some(good) = &fleet.good else {
        // A first rollout that failed may have left instances.
        return plan_removal(situation, 0);
    };
    if let Some(repair) = restore_instances(situation, good) {
        return repair;
    }
    if let Some(hold @ PlannerDecision::Begin(_)) = hold_undeclared(situation, None) {
        return hold;
    }
    match replace_unhealthy(situation, good, |_| true) {
        Some(replacement @ PlannerDecision::Begin(_)) => replacement,
        Some(waiting) => combine_decisions(plan_drift_repair(situation, good), waiting),
        None => plan_drift_repair(situation, good),
    }
}

/// Replaces the eligible instances that stay unhealthy, or says why they wait.
fn replace_unhealthy(
    situation: &PlannerInput<'_>,
    good: &VersionRef,
    is_eligible: impl Fn(&InstanceView) -> bool,
) -> Option<PlannerDecision> {
    let health = HealthSituation {
        input: situation.replacement?,
        fleet: situation.fleet,
        seen: situation.seen,
        in_repair: situation.in_repair,
        now: situation.now,
        since: situation.since,
        revoked: situation.revoked,
        is_frozen: situation.frozen.is_some(),
    };
    Some(match health.decide(is_eligible)? {
        HealthDecision::Wait(reason, until) => PlannerDecision::Wait { reason, until },
        HealthDecision::Replace(replaces) => {
            let instances = replaces.keys().cloned().collect();
            let mut batch = repair_batch(situation, instances, BatchAction::Deploy(good.clone()));
            batch.terms.replaces = replaces;
            PlannerDecision::Begin(batch)
        }
    })
}

/// Restores missing, stopped or drained instances; `None` if there are none.
fn restore_instances(situation: &PlannerInput<'_>, good: &VersionRef) -> Option<PlannerDecision> {
    // A cancelled batch drained it, or a drain call arrived late. Nothing else would return it to
    // service.
    let drained = declared_where(situation, |view| is_left_drained(view, good))
        .into_iter()
        .map(|name| (name, BatchAction::Deploy(good.clone())));
    let broken: Vec<(InstanceName, BatchAction)> =
        lost_instances(situation, good).chain(drained).collect();
    let (_, action) = broken.first().cloned()?;
    let instances = broken
        .into_iter()
        .filter(|(_, other)| *other == action)
        .map(|(name, _)| name)
        .collect();
    Some(repair_decision(situation, instances, action))
}

/// Moves drifted instances to the good version, within the budget because they may be serving.
/// Drift comes from a set that was smaller during a rollout, from protection, from a failed
/// rollback, or from changes outside the farm.
fn plan_drift_repair(situation: &PlannerInput<'_>, good: &VersionRef) -> PlannerDecision {
    let fleet = situation.fleet;
    let mut foreign = declared_where(situation, |view| {
        view.state == InstanceState::Running && view.protected.is_none() && fleet.has_drifted(view)
    });
    let Some(total) = NonZeroU32::new(fleet.total()) else {
        return plan_removal(situation, 0);
    };
    let budget = fleet.strategy.max_unavailable.of(total);
    if foreign.is_empty() {
        return plan_removal(situation, total.get() - budget);
    }
    // Drift that is only reported lasts, and must not keep a scale-in from taking effect.
    if fleet.spec.scale.is_some()
        && let removal @ PlannerDecision::Begin(_) = plan_removal(situation, total.get() - budget)
    {
        return removal;
    }
    let names: Vec<String> = foreign.iter().map(ToString::to_string).collect();
    let release = fleet.releases.good.of(good);
    let message = format!("{} does not run {release}", names.join(", "));
    if situation.revoked {
        return wait_decision(format!(
            "{message}, which is revoked: roll out another version"
        ));
    }
    if fleet.spec.drift == DriftPolicy::Report {
        return wait_decision(message);
    }
    let out = unavailable(&fleet.spec, situation.seen);
    let beside = situation
        .in_repair
        .iter()
        .filter(|name| !out.contains(name));
    let used_budget = out.len() + beside.count();
    let free = (budget as usize).saturating_sub(used_budget);
    let size = fleet.strategy.batch.of(total).max(1) as usize;
    let (idle, serving): (Vec<_>, Vec<_>) = foreign.drain(..).partition(|name| out.contains(name));
    if budget == 0 && idle.is_empty() && situation.version_2 {
        // Replacing them needs surge instances, which only a rollout creates. That would also
        // erase unhealthy instances, whatever `replaceAfter` says.
        let unhealthy = declared_where(situation, |view| {
            is_unhealthy(view) && view.protected.is_none()
        });
        if let Some(name) = unhealthy.first() {
            return wait_decision(format!("{message}; waiting for {name} to become healthy"));
        }
        return PlannerDecision::Start(fleet.spec.name.clone(), Some(good.clone()));
    }
    let room = size.saturating_sub(idle.len()).min(free);
    let instances: Vec<InstanceName> = idle
        .into_iter()
        .take(size)
        .chain(serving.into_iter().take(room))
        .collect();
    if instances.is_empty() {
        return wait_decision(format!(
            "{message}; at most {budget} instances may be out of service"
        ));
    }
    repair_decision(situation, instances, BatchAction::Deploy(good.clone()))
}

/// Deletes surplus instances left by a surge or a scale-in, provided that enough others serve.
fn plan_removal(situation: &PlannerInput<'_>, least: u32) -> PlannerDecision {
    if !situation.version_2 {
        return PlannerDecision::Rest;
    }
    let own: BTreeSet<InstanceName> = instance_names(&situation.fleet.spec).collect();
    // Instances that other work is deleting or replacing may still serve, but not for long.
    let observed_instances = situation.seen.instances.iter();
    let observed_instances = observed_instances
        .filter(|observed_instances| !situation.in_repair.contains(&observed_instances.name));
    let serve = observed_instances
        .clone()
        .filter(|observed_instances| observed_instances.available())
        .count();
    let mut free = serve.saturating_sub(least as usize);
    // The observation may be older than the removal of a set, which only a user deletes.
    let extra = observed_instances
        .filter(|view| !own.contains(&view.name) && has_set_of(&situation.fleet.spec, &view.name));
    let mut names = Vec::new();
    for extra in extra {
        if extra.available() {
            if free == 0 {
                continue;
            }
            free -= 1;
        }
        names.push(extra.name.clone());
    }
    match names.is_empty() {
        true => PlannerDecision::Rest,
        false => repair_decision(situation, names, BatchAction::Remove),
    }
}

pub(super) fn repair_decision(
    situation: &PlannerInput<'_>,
    instances: Vec<InstanceName>,
    action: BatchAction,
) -> PlannerDecision {
    PlannerDecision::Begin(repair_batch(situation, instances, action))
}

pub(super) fn repair_batch(
    situation: &PlannerInput<'_>,
    instances: Vec<InstanceName>,
    action: BatchAction,
) -> BeginBatch {
    let fleet = situation.fleet;
    let mut terms = BatchTerms::default();
    if let BatchAction::Deploy(good) = &action {
        let good = fleet.releases.good.of(good);
        let instance_names: BTreeSet<&InstanceName> = instances.iter().collect();
        let is_outdated = |view: &&InstanceView| {
            let is_free = instance_names.contains(&view.name) && view.protected.is_none();
            is_free && fleet.releases.has_other_settings(view, &good)
        };
        let outdated = situation.seen.instances.iter().filter(is_outdated);
        terms.replaces = outdated
            .map(|view| (view.name.clone(), view.replaced))
            .collect();
    }
    BeginBatch {
        fleet: fleet.spec.name.clone(),
        generation: fleet.generation,
        rollout: None,
        instances,
        action,
        unavailable: unavailable(&fleet.spec, situation.seen),
        terms,
    }
}
