//! Leases: a worker's right to one attempt, granted and ended by commands only.
//!
//! The fencing token is the grant's sequence number. Every report carries it, and a report under an
//! ended lease changes nothing.

use oast_model::feature::Feature;
use oast_model::ids::{LeaseToken, RunId, TaskId};
use oast_model::names::{TeamName, WorkerName};
use oast_model::principal::Principal;
use oast_model::priority::PriorityBand;
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::shared::SharedValue;
use oast_model::task::{
    AttemptOutcome, AttemptRecord, EndStatus, LeaseClass, StepPhase, Task, TaskKind, TaskOwner,
    TaskPhase, TaskReport,
};
use serde::{Deserialize, Serialize};

use super::{removed, reserved, sites, suspects};
use crate::state::fleets::{execution, teardown};
use crate::state::images::{ancestry, rescan, unpublish};
use crate::state::rollouts::{batch, unreleased};
use crate::state::runs::{cache, revoke, run, step_order};
use crate::state::sources::reference;
use crate::state::teams::metering;
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger};

/// A live lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The task.
    pub task: TaskId,
    /// The worker that holds it.
    pub worker: WorkerName,
    /// The worker's incarnation.
    pub incarnation: u64,
    /// Determines what the holder may do without a quorum.
    pub class: LeaseClass,
}

/// Leases a ready task.
pub(crate) fn grant(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: TaskId,
    worker: WorkerName,
    incarnation: u64,
) -> Result<CommandReply, CommandRejection> {
    if ledger
        .workers
        .get(&worker)
        .is_none_or(|newest| *newest != incarnation)
    {
        return Err(CommandRejection::WrongState(format!(
            "incarnation {incarnation} of worker `{worker}` is not the latest one"
        )));
    }
    if let Some(refusal) = removed::worker_rejection(ledger, &worker) {
        return Err(refusal);
    }
    let task = ledger
        .tasks
        .get(&id)
        .ok_or_else(|| CommandRejection::NotFound {
            kind: "task".into(),
            name: id.to_string(),
        })?;
    match task.phase {
        TaskPhase::Ready { not_before } if not_before <= cx.now => {}
        TaskPhase::Ready { .. } => {
            return Err(CommandRejection::WrongState(format!(
                "task {id} is backing off after an error"
            )));
        }
        TaskPhase::Leased { token } => {
            return Err(CommandRejection::WrongState(format!(
                "task {id} is leased under {token}"
            )));
        }
        TaskPhase::Ended { .. } => {
            return Err(CommandRejection::WrongState(format!("task {id} has ended")));
        }
    }
    if ledger.is_held_by_restore(task) {
        return Err(CommandRejection::WrongState(format!(
            "task {id} waits for the decision after a restore"
        )));
    }
    reserved::check_reservation(ledger, &worker, &task.team)?;
    sites::check_placement(ledger, &worker, task)?;
    check_quota(ledger, task)?;
    check_group(ledger, task)?;
    let class = task.kind.policy().lease;
    let task = ledger.tasks.get_mut(&id).expect("found above");
    // Ready => Leased
    task.phase = TaskPhase::Leased { token: cx.seq };
    task.attempts.push(AttemptRecord {
        token: cx.seq,
        worker: worker.clone(),
        incarnation,
        granted_at: cx.now,
        ended: None,
        errored: false,
        retry_after: None,
    });
    let owner = task.owner.clone();
    ledger.leases.insert(
        cx.seq,
        Lease {
            task: id,
            worker,
            incarnation,
            class,
        },
    );
    ancestry::bind_steps(ledger, id);
    touch_owner(ledger, cx, &owner);
    Ok(CommandReply::Lease(cx.seq))
}

/// Checks that the team's quota allows another lease.
fn check_quota(ledger: &Ledger, task: &Task) -> Result<(), CommandRejection> {
    let quota = ledger
        .teams
        .get(&task.team)
        .and_then(|team| team.spec.slot_quota());
    let Some(quota) = quota.filter(|_| PriorityBand::of(task).counts_against_quota()) else {
        return Ok(());
    };
    let held_slots = ledger.index.usage(&task.team).counted();
    if held_slots >= quota.limit() {
        return Err(CommandRejection::Exhausted(format!(
            "team `{}` holds {held_slots} slots; its quota is {} and {} borrowed",
            task.team, quota.slots, quota.borrow
        )));
    }
    Ok(())
}

/// Checks that the concurrency group of the task's run has capacity.
fn check_group(ledger: &Ledger, task: &Task) -> Result<(), CommandRejection> {
    let TaskOwner::Run(run) = task.owner else {
        return Ok(());
    };
    if let Some(after) = ledger.runs.get(&run).and_then(|run| run.after) {
        return Err(CommandRejection::WrongState(format!(
            "run {run} waits for run {after}, which builds an image that it needs"
        )));
    }
    if ledger.index.admitted(run) {
        return Ok(());
    }
    let group = ledger.index.group_of(run).map(|key| key.group.as_str());
    Err(CommandRejection::WrongState(format!(
        "run {run} is waiting for the concurrency group `{}`",
        group.unwrap_or_default()
    )))
}

impl Ledger {
    /// Teams that hold more than their quota allowed when their newest lease was granted. Always
    /// empty: an invariant for tests and simulations.
    pub fn quota_violations(&self) -> Vec<TeamName> {
        let teams = self.teams.iter();
        teams
            .filter(|(name, team)| {
                let Some(quota) = team.spec.slot_quota() else {
                    return false;
                };
                // A lowered quota applies only to later grants.
                let bound = self
                    .index
                    .newest_counted(name)
                    .is_some_and(|newest| Some(newest) > team.quota_since);
                bound && self.index.usage(name).counted() > quota.limit()
            })
            .map(|(name, _)| name.clone())
            .collect()
    }
}

/// Expires a lease whose holder is unresponsive, or clears one that was ended but never released.
pub(crate) fn expire(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    token: LeaseToken,
    reason: EndReason,
) -> Result<CommandReply, CommandRejection> {
    let Some(lease) = ledger.leases.get(&token).cloned() else {
        return unreleased::release_lease(ledger, cx, token);
    };
    end_lease(ledger, cx, token, reason.clone());
    requeue_or_give_up(ledger, cx, lease.task, reason);
    Ok(CommandReply::Done)
}

/// Releases the leases that a restarted worker's earlier incarnations held.
pub(crate) fn begin_incarnation(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    worker: WorkerName,
    incarnation: u64,
) -> Result<CommandReply, CommandRejection> {
    if let Some(refusal) = removed::worker_rejection(ledger, &worker) {
        return Err(refusal);
    }
    if ledger.workers.get(&worker) == Some(&incarnation) {
        return Ok(CommandReply::Unchanged);
    }
    let old = ledger.index.leases_of_all(&worker);
    ledger.sites.remove(&worker);
    ledger.workers.insert(worker, incarnation);
    for token in old {
        expire(ledger, cx, token, ReasonCode::WorkerRestarted.into())?;
    }
    Ok(CommandReply::Done)
}

/// Applies a worker's report if its lease is still live.
pub(crate) fn apply_report(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    token: LeaseToken,
    report: TaskReport,
) -> Result<CommandReply, CommandRejection> {
    let lease = ledger
        .leases
        .get(&token)
        .cloned()
        .ok_or(CommandRejection::StaleToken { token })?;
    if who.name != lease.worker.as_str() {
        return Err(CommandRejection::StaleToken { token });
    }
    match report {
        TaskReport::StepStarted { step } => step_started(ledger, cx, token, lease.task, step),
        TaskReport::StepAbandoned { step } => {
            Ok(step_abandoned(ledger, cx, token, lease.task, step))
        }
        TaskReport::StepFinished {
            step,
            layer,
            cached,
            took_ms,
        } => {
            let mut layer = layer;
            if !ledger.has(Feature::LayerParents) {
                // Version 1 members drop this field, so all members must drop it until the version
                // rises.
                layer.below = None;
            }
            if ledger.has(Feature::CacheSections) {
                layer = cache::verified_layer(ledger, &lease, usize::from(step), (layer, cached));
            }
            if let Some(refusal) = revoke::layer_rejection(ledger, &layer) {
                return Ok(reject_revoked_layer(
                    ledger,
                    cx,
                    token,
                    &lease,
                    refusal.into(),
                ));
            }
            let phase = StepPhase::Done {
                token,
                layer: SharedValue::new(layer),
                cached,
                took_ms,
            };
            step_finished(ledger, cx, &lease, step, phase)
        }
        TaskReport::ImagesResolved(pins) => {
            crate::state::runs::image_pins::record_pins(ledger, lease.task, pins)
        }
        TaskReport::Finished(outcome) => {
            finish_attempt(ledger, cx, token, lease.task, outcome);
            Ok(CommandReply::Done)
        }
    }
}

fn step_started(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    token: LeaseToken,
    id: TaskId,
    step: u16,
) -> Result<CommandReply, CommandRejection> {
    let task = ledger.tasks.get_mut(&id).expect("a live lease has a task");
    let started_at = task.has_stages().then_some(cx.now);
    let Some(record) = task.steps.get_mut(usize::from(step)) else {
        return Err(CommandRejection::NotFound {
            kind: "step".into(),
            name: step.to_string(),
        });
    };
    match record.phase {
        // Pending | Stopped => Running. A finished step never starts again.
        StepPhase::Pending | StepPhase::Running { .. } | StepPhase::Stopped { .. } => {
            record.phase = StepPhase::Running {
                token,
                since: cx.now,
            };
            record.started_at = started_at;
        }
        StepPhase::Done { .. } => {
            return Err(CommandRejection::WrongState(format!(
                "step {step} of task {id} is finished"
            )));
        }
    }
    let owner = task.owner.clone();
    touch_owner(ledger, cx, &owner);
    Ok(CommandReply::Done)
}

/// Keeps a step that was stopped for another stage's failure from being shown as failed.
fn step_abandoned(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    token: LeaseToken,
    id: TaskId,
    step: u16,
) -> CommandReply {
    let task = ledger.tasks.get(&id).expect("a live lease has a task");
    let phase = task.steps.get(usize::from(step)).map(|step| &step.phase);
    let is_running = matches!(phase, Some(StepPhase::Running { token: own, .. }) if *own == token);
    // The worker may have been stopped between a step's end and its report.
    if !is_running || !ledger.has(Feature::BuildStages) {
        return CommandReply::Unchanged;
    }
    let task = ledger.tasks.get_mut(&id).expect("a live lease has a task");
    // Running => Pending
    task.steps[usize::from(step)].phase = StepPhase::Pending;
    let owner = task.owner.clone();
    touch_owner(ledger, cx, &owner);
    CommandReply::Done
}

/// Handles a report of a revoked layer, which the worker either rebuilt identically or reused
/// unknowingly. Later steps would build on it, so the attempt ends and a new one starts below it.
/// Returns [`CommandReply::Unchanged`], because the step is not finished.
fn reject_revoked_layer(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    token: LeaseToken,
    lease: &Lease,
    reason: EndReason,
) -> CommandReply {
    end_lease(ledger, cx, token, reason.clone());
    let task = ledger.tasks.get_mut(&lease.task);
    let task = task.expect("a live lease has a task");
    if let Some(attempt) = task.attempts.last_mut() {
        attempt.errored = true;
    }
    requeue_or_give_up(ledger, cx, lease.task, reason);
    CommandReply::Unchanged
}

fn step_finished(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    lease: &Lease,
    step: u16,
    phase: StepPhase,
) -> Result<CommandReply, CommandRejection> {
    let id = lease.task;
    let task = ledger.tasks.get(&id).expect("a live lease has a task");
    let number = usize::from(step);
    let mut next = step_order::next_in_chain(&task.steps, number);
    if next == number
        && let Some(bake) = step_order::recipe_of(ledger, task)
        && let Some(earlier) = step_order::unfinished_prerequisite(bake, &task.steps, number)
    {
        next = step_order::next_in_chain(&task.steps, earlier);
    }
    if number != next || next >= task.steps.len() {
        return Err(CommandRejection::WrongState(format!(
            "step {step} of task {id} cannot finish now: step {next} is next"
        )));
    }
    let owner = task.owner.clone();
    let reporter = Some(&lease.worker);
    if let (StepPhase::Done { layer, .. }, TaskOwner::Run(run)) = (&phase, &owner)
        && let Some(index) =
            cache::admission_index(ledger, *run, reporter, &task.steps, number, layer)
    {
        ledger.layers.insert(index, (**layer).clone());
    }
    // Running => Done
    let task = ledger.tasks.get_mut(&id).expect("a live lease has a task");
    if task.has_stages() && !matches!(task.steps[number].phase, StepPhase::Running { .. }) {
        task.steps[number].started_at = Some(cx.now);
    }
    task.steps[number].phase = phase;
    touch_owner(ledger, cx, &owner);
    Ok(CommandReply::Done)
}

fn finish_attempt(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    token: LeaseToken,
    id: TaskId,
    outcome: AttemptOutcome,
) {
    match outcome {
        AttemptOutcome::Released => {
            end_lease(ledger, cx, token, ReasonCode::AttemptReleased);
            requeue_or_give_up(ledger, cx, id, ReasonCode::TaskReleased.into());
        }
        AttemptOutcome::Outdated { missing } => {
            let reason = EndReason::from(ReasonCode::OutdatedWorker { missing });
            end_lease(ledger, cx, token, reason.clone());
            let task = ledger.tasks.get_mut(&id).expect("a live lease has a task");
            task.needs = task.needs.union(missing);
            requeue_or_give_up(ledger, cx, id, reason);
        }
        AttemptOutcome::Errored {
            reason,
            is_permanent,
            is_outage,
            retry_after,
        } => {
            let task = ledger.tasks.get(&id).expect("a live lease has a task");
            let waits = is_outage && ledger.waits_out_outages(task);
            let reason = EndReason::from(match waits {
                true => ReasonCode::ServiceUnavailable { message: reason },
                false => ReasonCode::WorkErrored { message: reason },
            });
            end_lease(ledger, cx, token, reason.clone());
            let task = ledger.tasks.get_mut(&id).expect("a live lease has a task");
            if let Some(attempt) = task.attempts.last_mut() {
                attempt.errored = true;
                attempt.retry_after = retry_after.filter(|_| waits);
            }
            match is_permanent && ledger.has(Feature::PermanentErrors) {
                true => give_up(ledger, cx, id, EndStatus::Errored, reason, Vec::new()),
                false => requeue_or_give_up(ledger, cx, id, reason),
            }
        }
        AttemptOutcome::Succeeded(output) => {
            end_lease(ledger, cx, token, ReasonCode::Succeeded);
            let owner = close_task(ledger, cx, id, EndStatus::Succeeded, None);
            match owner {
                TaskOwner::Run(run) => run::task_succeeded(ledger, cx, run, id, *output),
                TaskOwner::Rollout(rollout) => {
                    batch::batch_done(ledger, cx, rollout, id, *output);
                }
                TaskOwner::Fleet(fleet) => {
                    teardown::task_succeeded(ledger, &fleet, id);
                    batch::repair_done(ledger, cx, &fleet, id, Some(&output));
                }
                TaskOwner::Command(fleet) => {
                    execution::task_ended(ledger, cx, &fleet, id, Ok(*output));
                }
                TaskOwner::Rescan(version) => rescan::finish(ledger, cx, &version, Ok(*output)),
                TaskOwner::DeletedVersion(_) => {
                    ledger.tasks.remove(&id);
                }
            }
        }
        AttemptOutcome::Failed {
            reason,
            details,
            no_file,
            commit,
        } => {
            let reason = EndReason::from(ReasonCode::WorkFailed { message: reason });
            end_lease(ledger, cx, token, reason.clone());
            if let Some(commit) = commit.filter(|_| ledger.has(Feature::FailedCommits))
                && let Some(run) = source_run(ledger, id)
                && let Some(run) = ledger.runs.get_mut(&run)
            {
                run.subject = Some(commit.subject);
                run.author = Some(commit.author);
            }
            if no_file && let Some(run) = source_run(ledger, id) {
                reference::on_missing_file(ledger, run);
            }
            give_up(ledger, cx, id, EndStatus::Failed, reason, details);
        }
        AttemptOutcome::Skipped { reason, starts } => {
            let reason = EndReason::from(ReasonCode::WorkSkipped { message: reason });
            end_lease(ledger, cx, token, reason.clone());
            if let Some(starts) = starts
                && let Some(run) = source_run(ledger, id)
            {
                reference::define_triggers(ledger, cx, run, &starts, false);
                if let Some((image, mut problems)) = starts.ineffective
                    && !problems.is_empty()
                    && run::is_new_pipeline(ledger, run, &image)
                {
                    let message = problems.remove(0);
                    let reason = ReasonCode::Rejected { message }.into();
                    return give_up(ledger, cx, id, EndStatus::Failed, reason, problems);
                }
            }
            give_up(ledger, cx, id, EndStatus::Skipped, reason, Vec::new());
        }
    }
}

/// The run whose commit the task read, in cluster versions where that commit defines automatic
/// triggers.
fn source_run(ledger: &Ledger, id: TaskId) -> Option<RunId> {
    let task = ledger.tasks.get(&id)?;
    match task.owner {
        TaskOwner::Run(run)
            if ledger.has(Feature::DeclaredSchedules) && task.kind == TaskKind::Source =>
        {
            Some(run)
        }
        _ => None,
    }
}

/// Removes the lease and records the attempt's outcome.
fn end_lease(ledger: &mut Ledger, cx: &ApplyContext, token: LeaseToken, how: impl Into<EndReason>) {
    let Some(lease) = ledger.leases.remove(&token) else {
        return;
    };
    metering::count_lease(ledger, cx, &lease);
    let tells_stopped = ledger.has(Feature::StoppedAttempts);
    let Some(task) = ledger.tasks.get_mut(&lease.task) else {
        return;
    };
    if let Some(attempt) = task
        .attempts
        .iter_mut()
        .find(|attempt| attempt.token == token)
    {
        attempt.ended = Some((cx.now, cx.stored(how)));
    }
    for step in &mut task.steps {
        if let StepPhase::Running {
            token: running,
            since,
        } = step.phase
            && running == token
        {
            // Running => Pending | Stopped: restarts from its parent layer under a higher token.
            let took = cx.now.since(since).as_millis();
            step.phase = match tells_stopped {
                true => StepPhase::Stopped {
                    token,
                    took_ms: u64::try_from(took).unwrap_or(u64::MAX),
                },
                false => StepPhase::Pending,
            };
        }
    }
}

/// Leased => Ready, or Ended after too many attempts.
fn requeue_or_give_up(ledger: &mut Ledger, cx: &ApplyContext, id: TaskId, reason: EndReason) {
    let task = ledger.tasks.get(&id).expect("a live lease has a task");
    if let Some(cause) = suspects::fatal_losses(task) {
        return give_up(ledger, cx, id, EndStatus::Errored, cause.into(), Vec::new());
    }
    let Some(wait) = ledger.pause_before_retry(task, cx.now) else {
        let (attempts, cause) = (task.attempts.len(), Box::new(reason));
        let reason = ReasonCode::TooManyAttempts { attempts, cause }.into();
        return give_up(ledger, cx, id, EndStatus::Errored, reason, Vec::new());
    };
    let task = ledger.tasks.get_mut(&id).expect("found above");
    task.phase = TaskPhase::Ready {
        not_before: cx.now + wait,
    };
    let owner = task.owner.clone();
    touch_owner(ledger, cx, &owner);
}

fn give_up(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: TaskId,
    ending: EndStatus,
    reason: EndReason,
    details: Vec<String>,
) {
    match close_task(ledger, cx, id, ending, Some(reason.clone())) {
        TaskOwner::Run(run) => run::conclude(ledger, cx, run, ending, reason, details),
        TaskOwner::Rollout(rollout) if ending == EndStatus::Errored => {
            batch::batch_errored(ledger, cx, rollout, id, reason);
        }
        TaskOwner::Rollout(rollout) => {
            batch::batch_failed(ledger, cx, rollout, id, reason);
        }
        TaskOwner::Fleet(fleet) => batch::repair_done(ledger, cx, &fleet, id, None),
        TaskOwner::Rescan(version) => {
            rescan::finish(ledger, cx, &version, Err(reason.stable_text()))
        }
        TaskOwner::DeletedVersion(_) => unpublish::retry_later(ledger, cx, id),
        TaskOwner::Command(fleet) => execution::task_ended(ledger, cx, &fleet, id, Err(reason)),
    }
}

fn close_task(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: TaskId,
    ending: EndStatus,
    reason: Option<EndReason>,
) -> TaskOwner {
    let task = ledger.tasks.get_mut(&id).expect("a live lease has a task");
    // Leased | Ready => Ended
    task.phase = TaskPhase::Ended { ending };
    task.ended_at = Some(cx.now);
    task.reason = reason.map(|reason| cx.stored(reason));
    task.owner.clone()
}

/// Ends a task that its owner no longer needs, together with its lease.
pub(crate) fn abandon_task(ledger: &mut Ledger, cx: &ApplyContext, id: TaskId, reason: EndReason) {
    let Some(task) = ledger.tasks.get(&id) else {
        return;
    };
    if task.ended() {
        return;
    }
    let kind = task.kind.clone();
    if let Some(token) = task.token()
        && let Some(lease) = ledger.leases.get(&token).cloned()
    {
        end_lease(ledger, cx, token, reason.clone());
        if let Some(order) = kind.batch() {
            let holder = (token, lease.worker.clone(), lease.incarnation);
            unreleased::block_instances(ledger, cx, order, holder);
        }
    }
    close_task(ledger, cx, id, EndStatus::Cancelled, Some(reason));
}

/// Marks the task's owner as changed, so that watches notice.
pub(crate) fn touch_owner(ledger: &mut Ledger, cx: &ApplyContext, owner: &TaskOwner) {
    match owner {
        TaskOwner::Run(run) => touch_run(ledger, cx, *run),
        TaskOwner::Rollout(id) => {
            let mut run = None;
            if let Some(rollout) = ledger.rollouts.get_mut(id) {
                rollout.changed = cx.seq;
                run = rollout.run;
            }
            if let Some(run) = run {
                touch_run(ledger, cx, run);
            }
        }
        TaskOwner::Fleet(name) | TaskOwner::Command(name) => {
            if let Some(fleet) = ledger.fleets.get_mut(name) {
                fleet.changed = cx.seq;
            }
        }
        TaskOwner::DeletedVersion(_) | TaskOwner::Rescan(_) => {}
    }
}

fn touch_run(ledger: &mut Ledger, cx: &ApplyContext, id: RunId) {
    if let Some(run) = ledger.runs.get_mut(&id) {
        run.changed = cx.seq;
    }
}

/// Adds a task that is ready at once.
pub(crate) fn add_task(ledger: &mut Ledger, task: Task) {
    ledger.tasks.insert(task.id, task);
}
