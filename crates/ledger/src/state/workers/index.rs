//! Indexes derived from the tables, so that no query scans all tasks or leases.
//!
//! ```text
//! command -> tables (changed keys are tracked) -> TaskIndex::follow: updates those entries
//! load    -> tables                            -> TaskIndex::of: builds all entries
//! ```
//!
//! The index is neither stored nor part of the digest. Incremental updates and a full rebuild must
//! agree, which a property test checks with random commands. Like the tables, the index shares
//! structure with its clones, so views include it at no cost.
//!
//! A waiting task is in one of three places: *ready* in the lane of its band, class and team;
//! *later*, by time, when it backs off after an error; or *held* behind its concurrency group. A
//! task moves from later to ready when a command's time has passed: the index itself has no clock,
//! so readers with a newer time check the front of *later* as well ([`TaskIndex::due`]).

mod group;

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use oast_model::class::TaskClass;
use oast_model::fleet::VersionRef;
use oast_model::ids::{LeaseToken, RunId, Seq, TaskId};
use oast_model::names::{TeamName, WorkerName};
use oast_model::priority::PriorityBand;
use oast_model::task::{KINDS, Task, TaskOwner, TaskPhase, WorkKind};
use oast_model::time::Timestamp;

use crate::state::{Lease, Ledger};
use group::ConcurrencyGroups;
pub use group::{ConcurrencyGroup, GroupKey};

/// Maximum tasks moved from *later* to *ready* per command, which bounds its duration.
const MOVED_MAX: usize = 256;

type TurnBounds<T> = (Bound<T>, Bound<T>);

/// A queue of ready tasks that differ only in their order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueLane {
    /// The tasks' class.
    pub class: TaskClass,
    /// The owning team.
    pub team: TeamName,
}

/// A task's queue position within its team and band. Older work goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueOrder {
    /// The sequence at which the run or rollout started.
    pub age: Seq,
    /// The task.
    pub task: TaskId,
}

/// The queue state of a waiting task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueuePosition {
    /// It can be leased.
    Ready,
    /// It can be leased from this time on.
    Later(Timestamp),
    /// Another run holds its concurrency group or is building its input image.
    Held,
}

/// A waiting task in the index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueEntry {
    /// Its band.
    pub band: PriorityBand,
    /// Its lane.
    pub lane: Arc<QueueLane>,
    /// Its position in the lane.
    pub turn: QueueOrder,
    /// Its queue state.
    pub at: QueuePosition,
}

/// The leases that a team holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TeamUsage {
    /// Leases by kind, excluding the repair band.
    pub kinds: [u32; KINDS],
    /// Leases for repairs and rollbacks.
    pub repair: u32,
}

impl TeamUsage {
    /// Leases that count against share and quota.
    pub fn counted(&self) -> u32 {
        self.kinds.iter().sum()
    }

    /// Adds a lease.
    pub fn add(&mut self, band: PriorityBand, kind: WorkKind) {
        *self.slot(band, kind) += 1;
    }

    fn take(&mut self, band: PriorityBand, kind: WorkKind) {
        let slot = self.slot(band, kind);
        *slot = slot.checked_sub(1).expect("a lease is counted once");
    }

    fn slot(&mut self, band: PriorityBand, kind: WorkKind) -> &mut u32 {
        if band.counts_against_quota() {
            &mut self.kinds[kind.index()]
        } else {
            &mut self.repair
        }
    }
}

/// The properties by which a lease is counted.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CountedLease {
    worker: WorkerName,
    incarnation: u64,
    team: TeamName,
    kind: WorkKind,
    band: PriorityBand,
}

/// Indexes derived from the tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskIndex {
    /// The latest command time. Tasks that were ready by then are in their lanes.
    watermark: Timestamp,
    ready: [OrdMap<Arc<QueueLane>, OrdSet<QueueOrder>>; PriorityBand::ALL.len()],
    later: OrdSet<(Timestamp, TaskId)>,
    places: OrdMap<TaskId, QueueEntry>,
    holdings: OrdMap<LeaseToken, CountedLease>,
    held: OrdMap<WorkerName, OrdMap<u64, OrdSet<LeaseToken>>>,
    usage: OrdMap<TeamName, TeamUsage>,
    groups: ConcurrencyGroups,
    /// Runs that published an image version.
    published: OrdSet<RunId>,
}

/// The keys of the changed records.
#[derive(Debug, Default)]
pub(crate) struct TouchedKeys {
    pub(crate) tasks: BTreeSet<TaskId>,
    pub(crate) leases: BTreeSet<LeaseToken>,
    pub(crate) runs: BTreeSet<RunId>,
    pub(crate) versions: BTreeSet<VersionRef>,
}

/// Queries.
impl TaskIndex {
    /// The lanes of a band that have a ready task, with their tasks in queue order.
    pub fn lanes(
        &self,
        band: PriorityBand,
    ) -> impl Iterator<Item = (&Arc<QueueLane>, &OrdSet<QueueOrder>)> {
        self.ready[band as usize].iter()
    }

    /// The first `limit` tasks that are still in *later* but due at `now`.
    pub fn due(&self, now: Timestamp, limit: usize) -> impl Iterator<Item = &QueueEntry> {
        self.later
            .iter()
            .take_while(move |(at, _)| *at <= now)
            .take(limit)
            .filter_map(|(_, task)| self.places.get(task))
    }

    /// The next time after `now` at which a waiting task becomes ready.
    pub fn next_ready(&self, now: Timestamp) -> Option<Timestamp> {
        let last = TaskId {
            seq: Seq::from_u64(u64::MAX),
            ordinal: u16::MAX,
        };
        let after: TurnBounds<(Timestamp, TaskId)> =
            (Bound::Excluded((now, last)), Bound::Unbounded);
        let next = self.later.range::<_, (Timestamp, TaskId)>(after).next();
        next.map(|(at, _)| *at)
    }

    /// The index entry of a waiting task.
    pub fn place(&self, task: TaskId) -> Option<&QueueEntry> {
        self.places.get(&task)
    }

    /// The number of waiting tasks.
    pub fn waiting(&self) -> usize {
        self.places.len()
    }

    /// The leases that a team holds.
    pub fn usage(&self, team: &TeamName) -> TeamUsage {
        self.usage.get(team).copied().unwrap_or_default()
    }

    /// The newest lease of a team that counts against its quota. Scans all leases.
    pub(super) fn newest_counted(&self, team: &TeamName) -> Option<LeaseToken> {
        let counted =
            |holding: &CountedLease| holding.team == *team && holding.band.counts_against_quota();
        self.holdings
            .iter()
            .rev()
            .find(|(_, holding)| counted(holding))
            .map(|(token, _)| *token)
    }

    /// The teams that hold leases.
    pub fn usages(&self) -> impl Iterator<Item = (&TeamName, &TeamUsage)> {
        self.usage.iter()
    }

    /// Live leases of one worker incarnation, oldest first.
    pub fn leases_of(
        &self,
        worker: &WorkerName,
        incarnation: u64,
    ) -> impl Iterator<Item = LeaseToken> {
        let tokens = self.held.get(worker).and_then(|all| all.get(&incarnation));
        tokens.into_iter().flat_map(|tokens| tokens.iter().copied())
    }

    /// Number of live leases of one worker incarnation.
    pub fn load_of(&self, worker: &WorkerName, incarnation: u64) -> usize {
        self.held
            .get(worker)
            .and_then(|all| all.get(&incarnation))
            .map_or(0, OrdSet::len)
    }

    /// Worker incarnations with their live leases.
    pub fn holders(&self) -> impl Iterator<Item = (&WorkerName, u64, &OrdSet<LeaseToken>)> {
        self.held.iter().flat_map(|(worker, all)| {
            all.iter()
                .map(move |(incarnation, tokens)| (worker, *incarnation, tokens))
        })
    }

    /// A worker's live leases across all incarnations.
    pub(super) fn leases_of_all(&self, worker: &WorkerName) -> Vec<LeaseToken> {
        let all = self.held.get(worker);
        let mut tokens: Vec<LeaseToken> = all
            .into_iter()
            .flat_map(|all| all.iter())
            .flat_map(|(_, tokens)| tokens.iter().copied())
            .collect();
        tokens.sort_unstable();
        tokens
    }

    /// Records that a run's version was deleted.
    pub(crate) fn mark_unpublished(&mut self, run: RunId) {
        self.published.remove(&run);
    }

    /// Whether a run published an image version.
    pub fn published(&self, run: RunId) -> bool {
        self.published.contains(&run)
    }

    /// A concurrency group in which a run is open.
    pub fn group(&self, key: &GroupKey) -> Option<&ConcurrencyGroup> {
        self.groups.get(key)
    }

    /// The concurrency group that an open run is in.
    pub fn group_of(&self, run: RunId) -> Option<&GroupKey> {
        self.groups.of_run(run)
    }

    /// Whether a run's concurrency group allows one of its tasks to be leased now.
    pub fn admitted(&self, run: RunId) -> bool {
        self.groups.admitted(run)
    }
}

/// Index maintenance.
impl TaskIndex {
    /// The index of a loaded ledger.
    pub(crate) fn of(ledger: &Ledger, watermark: Timestamp) -> TaskIndex {
        let mut index = TaskIndex {
            watermark,
            ..TaskIndex::default()
        };
        let touched = TouchedKeys {
            tasks: ledger.tasks.keys().copied().collect(),
            leases: ledger.leases.keys().copied().collect(),
            runs: ledger.runs.keys().copied().collect(),
            versions: ledger.versions.keys().cloned().collect(),
        };
        index.follow(ledger, touched, watermark);
        index
    }

    /// A time no later than that of the newest command, derived from the timestamps in the records.
    pub(crate) fn watermark_of(ledger: &Ledger) -> Timestamp {
        let tasks = ledger.tasks.iter().map(|(_, task)| {
            let attempt = task.attempts.last();
            let granted = attempt.map_or(task.created_at, |attempt| attempt.granted_at);
            let ended_at = attempt
                .and_then(|attempt| attempt.ended.as_ref())
                .map_or(granted, |(at, _)| *at);
            task.created_at.max(granted).max(ended_at)
        });
        tasks.max().unwrap_or_default()
    }

    /// The same index with every due task in its lane, for comparison.
    pub(crate) fn settled(&self) -> TaskIndex {
        let mut index = self.clone();
        index.advance(usize::MAX);
        index
    }

    pub(crate) fn watermark(&self) -> Timestamp {
        self.watermark
    }

    /// Updates the index after a command at `now`.
    pub(crate) fn follow(&mut self, ledger: &Ledger, mut touched: TouchedKeys, now: Timestamp) {
        // Deletions are reported separately, through `mark_unpublished`.
        let versions = touched.versions.iter();
        self.published.extend(
            versions
                .filter_map(|version| ledger.versions.get(version))
                .map(|version| version.run),
        );
        for token in &touched.leases {
            self.count_lease(ledger, *token);
        }
        let mut regrouped = BTreeSet::new();
        for run in &touched.runs {
            self.groups.follow(ledger, *run, &mut regrouped);
        }
        for key in regrouped {
            for run in self.groups.admit(&key) {
                if let Some(run) = ledger.runs.get(&run) {
                    touched.tasks.extend(run.tasks.iter().copied());
                }
            }
        }
        self.watermark = self.watermark.max(now);
        for task in touched.tasks {
            self.dequeue_task(task);
            if let Some(task) = ledger.tasks.get(&task) {
                self.enqueue_task(ledger, task);
            }
        }
        self.advance(MOVED_MAX);
    }

    /// Moves due tasks into their lanes.
    pub(crate) fn advance(&mut self, limit: usize) {
        for _ in 0..limit {
            let Some((at, task)) = self.later.get_min().copied() else {
                return;
            };
            if at > self.watermark {
                return;
            }
            self.later.remove(&(at, task));
            let place = self
                .places
                .get_mut(&task)
                .expect("a delayed task has an index entry");
            place.at = QueuePosition::Ready;
            let place = place.clone();
            self.enter_lane(place.band, place.lane, place.turn);
        }
    }

    fn enqueue_task(&mut self, ledger: &Ledger, task: &Task) {
        let TaskPhase::Ready { not_before } = task.phase else {
            return;
        };
        let band = PriorityBand::of(task);
        let age = match &task.owner {
            TaskOwner::Run(run) => run.0,
            TaskOwner::Rollout(rollout) => rollout.0,
            TaskOwner::Fleet(_)
            | TaskOwner::DeletedVersion(_)
            | TaskOwner::Rescan(_)
            | TaskOwner::Command(_) => task.id.seq,
        };
        let turn = QueueOrder { age, task: task.id };
        let lane = QueueLane {
            class: ledger.task_class(task),
            team: task.team.clone(),
        };
        let lane_entry = self.ready[band as usize].get_key_value(&lane);
        let lane = lane_entry.map_or_else(
            || Arc::new(lane.clone()),
            |(lane_entry, _)| Arc::clone(lane_entry),
        );
        let is_held = match task.owner {
            TaskOwner::Run(run) => {
                let waits = ledger.runs.get(&run).is_some_and(|run| run.after.is_some());
                waits || !self.groups.admitted(run)
            }
            _ => false,
        };
        let at = if is_held || ledger.is_held_by_restore(task) {
            QueuePosition::Held
        } else if not_before > self.watermark {
            self.later.insert((not_before, task.id));
            QueuePosition::Later(not_before)
        } else {
            self.enter_lane(band, Arc::clone(&lane), turn);
            QueuePosition::Ready
        };
        let place = QueueEntry {
            band,
            lane,
            turn,
            at,
        };
        self.places.insert(task.id, place);
    }

    fn enter_lane(&mut self, band: PriorityBand, lane: Arc<QueueLane>, turn: QueueOrder) {
        let lanes = &mut self.ready[band as usize];
        match lanes.get_mut(&lane) {
            Some(turns) => drop(turns.insert(turn)),
            None => drop(lanes.insert(lane, OrdSet::unit(turn))),
        }
    }

    fn dequeue_task(&mut self, task: TaskId) {
        // Removing an absent key is just as expensive, and most touched tasks are new.
        if !self.places.contains_key(&task) {
            return;
        }
        let Some(place) = self.places.remove(&task) else {
            return;
        };
        match place.at {
            QueuePosition::Held => {}
            QueuePosition::Later(at) => {
                self.later.remove(&(at, task));
            }
            QueuePosition::Ready => {
                let lanes = &mut self.ready[place.band as usize];
                let turns = lanes.get_mut(&place.lane).expect("a ready task has a lane");
                turns.remove(&place.turn);
                if turns.is_empty() {
                    lanes.remove(&place.lane);
                }
            }
        }
    }

    fn count_lease(&mut self, ledger: &Ledger, token: LeaseToken) {
        if let Some(old) = self.holdings.remove(&token) {
            self.uncount_lease(token, &old);
        }
        let Some(Lease {
            task,
            worker,
            incarnation,
            ..
        }) = ledger.leases.get(&token)
        else {
            return;
        };
        let task = ledger.tasks.get(task).expect("a live lease has a task");
        let holding = CountedLease {
            worker: worker.clone(),
            incarnation: *incarnation,
            team: task.team.clone(),
            kind: task.kind.work(),
            band: PriorityBand::of(task),
        };
        let starts = self.held.entry(holding.worker.clone()).or_default();
        starts.entry(holding.incarnation).or_default().insert(token);
        let usage = self.usage.entry(holding.team.clone()).or_default();
        usage.add(holding.band, holding.kind);
        self.holdings.insert(token, holding);
    }

    fn uncount_lease(&mut self, token: LeaseToken, old: &CountedLease) {
        let starts = self.held.get_mut(&old.worker).expect("it was counted");
        let tokens = starts.get_mut(&old.incarnation).expect("it was counted");
        tokens.remove(&token);
        if tokens.is_empty() {
            starts.remove(&old.incarnation);
        }
        if starts.is_empty() {
            self.held.remove(&old.worker);
        }
        let usage = self.usage.get_mut(&old.team).expect("it was counted");
        usage.take(old.band, old.kind);
        if *usage == TeamUsage::default() {
            self.usage.remove(&old.team);
        }
    }
}
