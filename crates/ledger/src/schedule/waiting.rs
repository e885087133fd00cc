//! Explains to users why a task has no worker.

use std::fmt;

use oast_model::feature::FeatureSet;
use oast_model::ids::{RunId, TaskId};
use oast_model::names::{ImageName, RegionName, TeamName};
use oast_model::priority::PriorityBand;
use oast_model::site::PlacementRule;
use oast_model::task::{Task, TaskOwner, TaskPhase};
use oast_model::time::Timestamp;

use super::share::{FairQueue, TeamShares};
use super::slots::SlotPool;
use super::{PendingGrants, SchedulableWorker, SchedulingRules};
use crate::state::{Ledger, QueuePosition};

/// Queue positions are counted up to this limit, and reported as "more than" beyond it.
pub const COUNTED_MAX: usize = 100;

/// Why a task has no worker yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// The task is backing off after an infrastructure error.
    Backoff {
        /// When the next attempt may start.
        until: Timestamp,
        /// The attempts so far.
        attempts: usize,
        /// Why the last one ended.
        cause: Option<String>,
    },
    /// Another run holds its concurrency group, or is ahead of it in the group.
    Group {
        /// The group.
        group: String,
        /// The run.
        run: Option<RunId>,
    },
    /// Another run has to publish first.
    Maker {
        /// The run.
        run: RunId,
        /// The image that it builds; `None` until its pipeline is read.
        image: Option<ImageName>,
    },
    /// A later run for the same channel has overtaken its bake, and publishes first.
    Overtaken(RunId),
    /// The team has reached its quota.
    Quota {
        /// The team.
        team: TeamName,
        /// The slots that it holds.
        held: u32,
        /// Its own slots.
        slots: u32,
        /// The additional slots that it may borrow.
        borrow: u32,
    },
    /// No worker is connected.
    NoWorker,
    /// No connected worker can do it.
    NoCapable(String),
    /// The workers that could do it are of a version without these features.
    Outdated(FeatureSet),
    /// There are capable workers, but none in the region.
    NoRegion(RegionName),
    /// There are capable workers, but none meets the placement of its team and pipeline.
    Placement(PlacementRule),
    /// Every capable worker is reserved for other teams.
    Reserved(TeamName),
    /// The free slots are reserved for repairs and rollbacks.
    Reserve(u32),
    /// Every worker that can do it is busy.
    Busy {
        /// The number of capable workers.
        workers: usize,
        /// The work ahead of the task.
        queue: QueueAhead,
    },
    /// Its machine steps wait for a worker that boots images, although others could do the rest.
    Boot(QueueAhead),
    /// It waits for a worker without another task that keeps losing its workers.
    Suspect,
    /// It was open in a restored state, and an operator decides whether it continues.
    Restored,
    /// It will be granted at once.
    Next,
}

/// The work queued ahead of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueAhead {
    /// The task's band.
    pub band: PriorityBand,
    /// Teams whose share is due earlier.
    pub teams: usize,
    /// Tasks of the same team, counted up to [`COUNTED_MAX`].
    pub own: usize,
}

impl fmt::Display for QueueAhead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let more = if self.own >= COUNTED_MAX {
            "or more "
        } else {
            ""
        };
        let tasks = if self.own == 1 { "task" } else { "tasks" };
        let teams = if self.teams == 1 { "team" } else { "teams" };
        match (self.teams, self.own) {
            (0, 0) => write!(
                f,
                "this task is next in the queue at {} priority",
                self.band
            ),
            (0, own) => write!(
                f,
                "queued behind {own} {more}{tasks} from its team at {} priority",
                self.band
            ),
            (count, 0) => write!(
                f,
                "at {} priority, fair sharing puts {count} other {teams} first",
                self.band
            ),
            (count, own) => write!(
                f,
                "queued behind {own} {more}{tasks} from its team at {} priority, where fair \
                 sharing puts {count} other {teams} first",
                self.band
            ),
        }
    }
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WaitReason::Backoff {
                until,
                attempts,
                cause,
            } => {
                write!(f, "attempt {} starts at {until}", attempts + 1)?;
                cause
                    .iter()
                    .try_for_each(|cause| write!(f, ", after an error: {cause}"))
            }
            WaitReason::Group {
                group,
                run: Some(run),
            } => write!(f, "run {run} holds the concurrency group `{group}`"),
            WaitReason::Group { group, run: None } => {
                write!(f, "waiting for the concurrency group `{group}`")
            }
            WaitReason::Maker {
                run,
                image: Some(image),
            } => write!(
                f,
                "waiting for run {run}, which builds the required image `{image}`"
            ),
            WaitReason::Maker { run, image: None } => write!(
                f,
                "waiting for run {run}, which may build a required image: \
                 that run's pipeline has not been read yet"
            ),
            WaitReason::Overtaken(run) => write!(
                f,
                "waiting for run {run}, which is newer and baked faster, to publish first"
            ),
            WaitReason::Quota {
                team,
                held,
                slots,
                borrow,
            } => write!(
                f,
                "team `{team}` is using {held} slots; its quota is {slots}, and it may borrow \
                 {borrow}"
            ),
            WaitReason::NoWorker => f.write_str("no worker is connected"),
            WaitReason::NoCapable(what) => write!(f, "no connected worker can {what}"),
            WaitReason::Outdated(missing) => write!(
                f,
                "no eligible connected worker supports {missing}: upgrade one (`oast worker list` shows their versions)"
            ),
            WaitReason::NoRegion(region) => {
                write!(f, "no eligible connected worker is in region `{region}`")
            }
            WaitReason::Placement(rule) => write!(
                f,
                "its placement requires {rule}, but no eligible connected worker matches"
            ),
            WaitReason::Reserved(team) => write!(
                f,
                "every eligible worker is reserved for teams other than `{team}`"
            ),
            WaitReason::Reserve(1) => {
                f.write_str("the only free slot is reserved for repairs and rollbacks")
            }
            WaitReason::Reserve(count) => {
                write!(
                    f,
                    "the {count} free slots are reserved for repairs and rollbacks"
                )
            }
            WaitReason::Busy { workers: 1, queue } => {
                write!(f, "the only eligible worker is busy; {queue}")
            }
            WaitReason::Busy { workers, queue } => {
                write!(f, "all {workers} eligible workers are busy; {queue}")
            }
            WaitReason::Boot(queue) => write!(
                f,
                "its machine steps need a worker that can boot images, and all such workers are \
                 busy (run `oast doctor` on the other workers to see why they cannot boot \
                 images); {queue}"
            ),
            WaitReason::Suspect => f.write_str(
                "its last attempts lost their workers, so it waits for one without other work \
                 that could be the cause",
            ),
            WaitReason::Restored => {
                f.write_str("the farm was restored, so it waits for `oast operator reconcile`")
            }
            WaitReason::Next => f.write_str("is about to start"),
        }
    }
}

/// Why a task waits whatever the workers do, so that any member can tell.
pub fn stored_wait(ledger: &Ledger, task: &Task, now: Timestamp) -> Option<WaitReason> {
    let TaskPhase::Ready { not_before } = task.phase else {
        return None;
    };
    if ledger.is_held_by_restore(task) {
        return Some(WaitReason::Restored);
    }
    let last = task
        .attempts
        .last()
        .and_then(|attempt| attempt.ended.as_ref());
    (not_before > now).then(|| WaitReason::Backoff {
        until: not_before,
        attempts: task.attempts.len(),
        cause: last.map(|(_, reason)| reason.to_string()),
    })
}

/// Why a ready task has no worker.
pub fn wait_reason(
    ledger: &Ledger,
    task: &Task,
    sessions: &[SchedulableWorker],
    rules: &SchedulingRules,
    now: Timestamp,
) -> WaitReason {
    if let Some(reason) = stored_wait(ledger, task, now) {
        return reason;
    }
    let index = ledger.index();
    let Some(place) = index.place(task.id) else {
        // The task was leased or ended in the meantime.
        return WaitReason::Next;
    };
    if place.at == QueuePosition::Held {
        return hold_reason(ledger, task);
    }
    let band = place.band;
    let team = &place.lane.team;
    let quota = ledger
        .teams()
        .get(team)
        .and_then(|team| team.spec.slot_quota());
    let used = index.usage(team).counted();
    if let Some(quota) = quota
        && band.counts_against_quota()
        && used >= quota.limit()
    {
        return WaitReason::Quota {
            team: team.clone(),
            held: used,
            slots: quota.slots,
            borrow: quota.borrow,
        };
    }
    let overlay = PendingGrants::default();
    let floor = SlotPool::of(ledger, &overlay, sessions, rules);
    if floor.is_empty() {
        return WaitReason::NoWorker;
    }
    let class = &place.lane.class;
    let (workers, free) = floor.capable_workers(class, team);
    if workers == 0 {
        if let Some(missing) = floor.missing_features(class, team) {
            return WaitReason::Outdated(missing);
        }
        let anywhere = oast_model::class::TaskClass {
            region: None,
            ..class.clone()
        };
        let unplaced = oast_model::class::TaskClass {
            placement: PlacementRule::ANYWHERE,
            ..anywhere.clone()
        };
        return match &class.region {
            _ if floor.has_capable_worker(class) => WaitReason::Reserved(team.clone()),
            Some(region) if floor.capable_workers(&anywhere, team).0 > 0 => {
                WaitReason::NoRegion(region.clone())
            }
            _ if !class.placement.is_anywhere() && floor.has_capable_worker(&unplaced) => {
                WaitReason::Placement(class.placement.clone())
            }
            _ => WaitReason::NoCapable(class.to_string()),
        };
    }
    if floor.has_room(class, team, band) {
        return match class.is_suspect {
            true => WaitReason::Suspect,
            false => WaitReason::Next,
        };
    }
    if free > 0 {
        return WaitReason::Reserve(free);
    }
    let mut teams = TeamShares::of(ledger, &overlay);
    let mut contest = FairQueue::without_limits(ledger, &overlay, &mut teams, band, now);
    contest.rank_lanes(&floor, &mut teams);
    let queue = QueueAhead {
        band,
        teams: contest.teams_before(&place.lane),
        own: contest.own_before(team, place.turn, COUNTED_MAX),
    };
    match floor.skips_worker_without_boot(class, team) {
        true => WaitReason::Boot(queue),
        false => WaitReason::Busy { workers, queue },
    }
}

/// Whether a waiting task has a placement that none of these workers can serve. Unlike
/// [`wait_reason`], this is cheap enough for every row of a list.
pub fn is_unplaceable(ledger: &Ledger, task: TaskId, sessions: &[SchedulableWorker]) -> bool {
    ledger.index().place(task).is_some_and(|place| {
        let lane = &place.lane;
        let serves = |session: &SchedulableWorker| {
            !session.cordoned
                && session.can(&lane.class)
                && ledger.is_open_to(session.worker.as_str(), &lane.team)
        };
        !lane.class.placement.is_anywhere() && !sessions.iter().any(serves)
    })
}

fn hold_reason(ledger: &Ledger, task: &Task) -> WaitReason {
    let TaskOwner::Run(run) = task.owner else {
        return WaitReason::Next;
    };
    if let Some(own) = ledger.runs().get(&run)
        && let Some(maker) = own.after
    {
        if !own.awaits_inputs() {
            return WaitReason::Overtaken(maker);
        }
        let maker_run = ledger.runs().get(&maker);
        let maker_run = maker_run.and_then(|maker_run| maker_run.pipeline.as_ref());
        return WaitReason::Maker {
            run: maker,
            image: maker_run.map(|maker_run| maker_run.publish.image.clone()),
        };
    }
    let index = ledger.index();
    let key = index.group_of(run);
    let before = key
        .and_then(|key| index.group(key))
        .and_then(|group| group.before(run));
    WaitReason::Group {
        group: key.map(|key| key.group.clone()).unwrap_or_default(),
        run: before,
    }
}
