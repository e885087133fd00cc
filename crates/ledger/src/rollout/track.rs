//! A rollout as one line of stops, from its build to the last fleet, and the effect of approving or
//! rejecting it. The web UI and the CLI draw the same stops.
//!
//! ```text
//! build -> earlier fleets -> [approval] -> hooks -> canary -> [approval] -> batches -> hooks -> later fleets
//! ```

use std::collections::BTreeSet;

use oast_model::ids::{RolloutId, RunId};
use oast_model::names::FleetName;
use oast_model::pipeline::{ApprovalTime, RolloutGate};
use oast_model::reason::FleetOutcome;
use oast_model::task::CommandEnd;
use oast_model::time::Timestamp;

use super::remaining::RemainingWork;
use super::waits::RolloutWait;
use crate::state::{
    BatchKind, BatchPhase, HookState, HookTime, Rollout, RolloutBatch, RolloutControl, RolloutPhase,
};

/// More regular batches in a row than this share one stop.
const SEPARATE_MAX: usize = 2;

/// How far a stop is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopState {
    /// It succeeded.
    Done,
    /// It is in progress.
    Active,
    /// It waits for a user, a window or another rollout.
    Waiting,
    /// It failed or was rejected.
    Failed,
    /// It lies ahead.
    Ahead,
    /// It was left out, or will not be reached.
    Skipped,
}

impl StopState {
    /// The name in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            StopState::Done => "done",
            StopState::Active => "running",
            StopState::Waiting => "waiting",
            StopState::Failed => "failed",
            StopState::Ahead => "pending",
            StopState::Skipped => "skipped",
        }
    }
}

/// One stop of a track.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackStop {
    /// Such as `Canary` or `Batches 2 to 4`.
    pub title: String,
    /// How far it is.
    pub state: StopState,
    /// Such as `3 instances`.
    pub detail: String,
    /// When its soak ends.
    pub until: Option<Timestamp>,
    /// The run, for the build.
    pub run: Option<RunId>,
    /// The rollout, for another fleet.
    pub rollout: Option<RolloutId>,
}

impl TrackStop {
    fn new(title: impl Into<String>, state: StopState, detail: impl Into<String>) -> TrackStop {
        TrackStop {
            title: title.into(),
            state,
            detail: detail.into(),
            until: None,
            run: None,
            rollout: None,
        }
    }

    /// The stop of a fleet that gets the version before or after the rollout's own.
    pub fn of_fleet(
        fleet: &FleetName,
        outcome: FleetOutcome,
        rollout: Option<RolloutId>,
    ) -> TrackStop {
        let (state, detail) = match outcome {
            FleetOutcome::Pending => (StopState::Ahead, "fleet"),
            FleetOutcome::Waiting => (StopState::Waiting, "queued"),
            FleetOutcome::RollingOut => (StopState::Active, "rolling out"),
            FleetOutcome::Succeeded => (StopState::Done, "deployed"),
            FleetOutcome::Failed => (StopState::Failed, "not deployed"),
            FleetOutcome::Skipped => (StopState::Skipped, "not deployed"),
        };
        TrackStop {
            rollout,
            ..TrackStop::new(fleet.as_str(), state, detail)
        }
    }
}

/// What a track is drawn from.
#[derive(Debug)]
pub struct TrackInput<'a> {
    /// The rollout.
    pub rollout: &'a Rollout,
    /// The run that built its version, if the viewer may see it.
    pub built_by: Option<RunId>,
    /// The fleets before its own.
    pub earlier: Vec<TrackStop>,
    /// The fleets after its own.
    pub later: Vec<TrackStop>,
    /// `None` if it is unknown.
    pub remaining: Option<&'a RemainingWork>,
    /// What it waits for.
    pub wait: Option<&'a RolloutWait>,
}

/// A past or future batch. Consecutive ones can be merged.
#[derive(Clone, Copy, Debug)]
struct BatchSpan {
    /// The numbers of its first and last batch, from 1.
    numbers: (usize, usize),
    kind: BatchKind,
    state: StopState,
    instances: usize,
}

/// The stops of a rollout, in order.
pub fn track_stops(input: TrackInput<'_>) -> Vec<TrackStop> {
    let rollout = input.rollout;
    let unreached = match is_advancing(rollout) {
        true => StopState::Ahead,
        false => StopState::Skipped,
    };
    let mut stops = vec![TrackStop {
        run: input.built_by,
        ..TrackStop::new("Build", StopState::Done, rollout.to.to_string())
    }];
    stops.extend(input.earlier);
    stops.extend(approval_stop(rollout, ApprovalTime::Before, unreached));
    stops.extend(hook_stops(rollout, HookTime::Before, unreached));

    let spans = batch_spans(rollout, input.remaining);
    let is_decisive = |span: &BatchSpan| span.state != StopState::Failed;
    let forward = spans
        .iter()
        .take_while(|span| span.kind != BatchKind::Rollback);
    let forward = forward.count();
    // The approval follows the first batch that does not fail.
    let approval = spans[..forward].iter().position(is_decisive);
    let (first, rest) = spans.split_at(approval.map_or(forward, |place| place + 1));
    let to_stop = |span: &BatchSpan| batch_stop(span, input.wait);
    stops.extend(first.iter().map(to_stop));
    stops.extend(approval_stop(rollout, ApprovalTime::After, unreached));
    stops.extend(merge_spans(rest).iter().map(to_stop));
    if rollout.ended_at.is_none() && input.remaining.is_none_or(|work| work.is_partial) {
        stops.push(TrackStop::new("Further batches", StopState::Ahead, ""));
    }
    stops.extend(hook_stops(rollout, HookTime::After, unreached));
    mark_blocked_stop(&mut stops, input.wait);
    stops.extend(input.later);
    stops
}

fn is_advancing(rollout: &Rollout) -> bool {
    rollout.ended_at.is_none() && rollout.phase != RolloutPhase::RollingBack
}

/// Marks the next stop as waiting, if something other than a stop holds the rollout up.
fn mark_blocked_stop(stops: &mut [TrackStop], wait: Option<&RolloutWait>) {
    let detail = match wait {
        Some(RolloutWait::Failure(_) | RolloutWait::Held(_)) => "paused",
        Some(RolloutWait::Frozen(_)) => "frozen",
        Some(RolloutWait::Window(_)) => "outside its window",
        Some(RolloutWait::Provider(_) | RolloutWait::Misconfigured(_) | RolloutWait::Restored) => {
            "blocked"
        }
        Some(RolloutWait::Replica(_)) => "awaiting the replica",
        _ => return,
    };
    if let Some(next) = stops.iter_mut().find(|stop| stop.state == StopState::Ahead) {
        next.state = StopState::Waiting;
        detail.clone_into(&mut next.detail);
    }
}

fn approval_stop(rollout: &Rollout, time: ApprovalTime, unreached: StopState) -> Option<TrackStop> {
    let needed_at = |time: ApprovalTime| {
        let people = rollout.gates.iter().filter_map(|gate| match gate {
            RolloutGate::Approval(approval) if approval.when == time => Some(approval.people),
            _ => None,
        });
        people.max().map(|people| people as usize)
    };
    let needed = needed_at(time).filter(|_| !rollout.back)?;
    let has_both =
        needed_at(ApprovalTime::Before).is_some() && needed_at(ApprovalTime::After).is_some();
    let approvals = rollout.said.iter().filter(|said| {
        let is_early = said.batches == 0;
        said.what == RolloutControl::Approve
            && (!has_both || is_early == (time == ApprovalTime::Before))
    });
    let approvers: BTreeSet<&str> = approvals.map(|said| said.signed.by.as_str()).collect();
    let is_passed = |batch: &RolloutBatch| batch.phase == BatchPhase::Passed;
    let mut forward = rollout.batches.iter();
    let is_due = time == ApprovalTime::Before
        || forward.any(|batch| batch.kind != BatchKind::Rollback && is_passed(batch));
    let count = format!("{} of {needed}", approvers.len());
    let (state, detail) = if approvers.len() >= needed {
        let names: Vec<&str> = approvers.into_iter().collect();
        (StopState::Done, format!("by {}", names.join(", ")))
    } else if !is_due {
        (unreached, count)
    } else if unreached == StopState::Ahead {
        (StopState::Waiting, count)
    } else {
        (StopState::Failed, "not approved".to_owned())
    };
    Some(TrackStop::new("Approval", state, detail))
}

fn hook_stops(rollout: &Rollout, time: HookTime, unreached: StopState) -> Vec<TrackStop> {
    let hooks = rollout.hooks.list.iter().filter(|hook| hook.time == time);
    let stops = hooks.map(|hook| {
        let state = match &hook.state {
            HookState::Pending => unreached,
            HookState::Active => StopState::Active,
            HookState::Ended(CommandEnd::Succeeded) => StopState::Done,
            HookState::Ended(_) => StopState::Failed,
            HookState::Skipped => StopState::Skipped,
        };
        TrackStop::new(hook.command.as_str(), state, "hook")
    });
    stops.collect()
}

fn batch_spans(rollout: &Rollout, remaining: Option<&RemainingWork>) -> Vec<BatchSpan> {
    let started = rollout.batches.iter().map(|batch| {
        let state = match batch.phase {
            BatchPhase::Running | BatchPhase::Soaking { .. } => StopState::Active,
            BatchPhase::Passed => StopState::Done,
            BatchPhase::Failed { .. } => StopState::Failed,
        };
        (batch.kind, batch.instances.len(), state)
    });
    let ahead = remaining.into_iter().flat_map(|work| &work.batches);
    let ahead = ahead.map(|(kind, size)| (*kind, *size, StopState::Ahead));
    let all = started.chain(ahead).zip(1..);
    all.map(|((kind, instances, state), number)| BatchSpan {
        numbers: (number, number),
        kind: if (rollout.back || rollout.is_restart()) && kind == BatchKind::Canary {
            BatchKind::Rolling
        } else {
            kind
        },
        state,
        instances,
    })
    .collect()
}

/// Merges long series of equal batches, so that a track fits on a screen.
fn merge_spans(spans: &[BatchSpan]) -> Vec<BatchSpan> {
    let is_alike = |a: &BatchSpan, b: &BatchSpan| a.kind == b.kind && a.state == b.state;
    let mut merged = Vec::new();
    for series in spans.chunk_by(is_alike) {
        match series {
            [first, .., last] if series.len() > SEPARATE_MAX => merged.push(BatchSpan {
                numbers: (first.numbers.0, last.numbers.1),
                instances: series.iter().map(|span| span.instances).sum(),
                ..*first
            }),
            _ => merged.extend_from_slice(series),
        }
    }
    merged
}

fn batch_stop(span: &BatchSpan, wait: Option<&RolloutWait>) -> TrackStop {
    let title = match (span.kind, span.numbers) {
        (BatchKind::Rollback, _) => "Rollback".to_owned(),
        (BatchKind::Switch, _) => "Switch".to_owned(),
        (_, (first, last)) if first < last => format!("Batches {first} to {last}"),
        (BatchKind::Canary, _) => "Canary".to_owned(),
        (BatchKind::Rolling, (number, _)) => format!("Batch {number}"),
    };
    let mut stop = TrackStop::new(title, span.state, count_instances(span.instances));
    match wait.filter(|_| span.state == StopState::Active) {
        Some(RolloutWait::Soak(end)) => stop.until = Some(*end),
        Some(RolloutWait::Gate(_)) => stop.detail.push_str(", awaiting gates"),
        _ => {}
    }
    stop
}

fn count_instances(count: usize) -> String {
    match count {
        1 => "1 instance".to_owned(),
        count => format!("{count} instances"),
    }
}

/// What one more approval does; `None` unless the rollout lacks one.
pub fn approval_effect(rollout: &Rollout, remaining: Option<&RemainingWork>) -> Option<String> {
    let missing = rollout
        .required_approvals()
        .checked_sub(rollout.approvals().len() + 1)
        .filter(|_| is_advancing(rollout) && !rollout.back)?;
    let (release, fleet) = (rollout.new_release(), &rollout.fleet);
    let target = match (remaining.map(|work| work.instances), &rollout.batches[..]) {
        (None, []) | (Some(0), _) => fleet.to_string(),
        (None, _) => format!("the rest of {fleet}"),
        (Some(count), []) => format!("{} of {fleet}", count_instances(count)),
        (Some(1), _) => format!("the remaining instance of {fleet}"),
        (Some(count), _) => format!("the remaining {count} instances of {fleet}"),
    };
    let condition = match missing {
        0 if rollout.awaits_approval() => String::new(),
        0 => " once the first batch has passed".to_owned(),
        1 => " after 1 more approval".to_owned(),
        more => format!(" after {more} more approvals"),
    };
    Some(format!("Deploys {release} to {target}{condition}."))
}

/// What aborting the rollout does. `can_return` is false if its previous version is revoked.
pub fn rejection_effect(rollout: &Rollout, can_return: bool) -> String {
    let changed = rollout.batches.iter().flat_map(|batch| &batch.instances);
    let changed = changed.collect::<BTreeSet<_>>().len();
    let (release, instances) = (rollout.new_release(), count_instances(changed));
    let effect = match (changed, rollout.old_release().filter(|_| can_return)) {
        (_, Some(old)) if rollout.hooks.inherited.is_some() => {
            format!("Rolls the instances of this rollout and of the one before back to {old}")
        }
        (0, _) => "Ends the rollout without changing any instances".to_owned(),
        (_, Some(old)) => format!("Rolls {instances} back to {old}"),
        (_, None) => format!("Ends the rollout, leaves {instances} on {release}"),
    };
    let effect = match rollout.blocks_when_aborted() {
        true => format!("{effect} and blocks {release} on {}.", rollout.fleet),
        false => format!("{effect}."),
    };
    match rollout
        .irreversible_hook()
        .or_else(|| rollout.hooks.inherited.clone())
        .zip(rollout.from.as_ref())
    {
        Some((hook, from)) if rollout.changes_version() => {
            format!("{effect} Warning: {}.", hook.warning(from))
        }
        _ => effect,
    }
}
