//! The change log for watches: recent changes to runs, rollouts and fleets, in log order.
//!
//! Every member appends to this bounded log during apply and publishes it with the state. Each
//! change has a sequence number and a name. The newest also hold the object's state at that time
//! (shared with the ledger), within a byte budget, because a run with hundreds of steps has
//! hundreds of large states.
//!
//! An older change resolves to the object's current state if it is that object's last change, and
//! is otherwise superseded by a later one. A client that resumes far behind therefore still sees
//! every final state, and sees nothing twice.
//!
//! The change log starts at [`ChangeFeed::floor`], where the member's state was opened or replaced by a
//! snapshot. Cloning is cheap, because every published view contains one.

use std::sync::Arc;

use imbl::{OrdMap, Vector};
use oast_ledger::state::{AppliedCommand, CommandReply, FleetRecord, Ledger, Rollout, Run};
use oast_model::ids::{RolloutId, RunId, Seq};
use oast_model::names::{FleetName, TeamName};
use oast_model::task::Task;

/// Maximum number of retained changes.
const CHANGES_MAX: usize = 65_536;
/// Maximum number of changes that retain their object's state.
const STATES_MAX: usize = 4096;
/// Approximate limit on the total size of those states.
const STATES_BYTES: usize = 24 << 20;
/// Estimated size of a record, and of each step, instance or batch in it, excluding shared data.
const RECORD_BYTES: usize = 2048;
const PART_BYTES: usize = 192;

/// The object that changed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangedObject {
    /// A run.
    Run(RunId),
    /// A rollout.
    Rollout(RolloutId),
    /// A fleet.
    Fleet(FleetName),
}

/// An object's state at the time of a change.
#[derive(Clone, Debug)]
pub enum ObjectState {
    /// An active run with its tasks.
    Run(Arc<Run>, Vec<Arc<Task>>),
    /// An active rollout with its tasks.
    Rollout(Arc<Rollout>, Vec<Arc<Task>>),
    /// A fleet.
    Fleet(Arc<FleetRecord>),
    /// The team's fleet was deleted.
    Deleted(TeamName),
}

impl ObjectState {
    /// Estimated size of the unshared data.
    fn bytes(&self) -> usize {
        let steps =
            |tasks: &[Arc<Task>]| -> usize { tasks.iter().map(|task| 1 + task.steps.len()).sum() };
        let parts: usize = match self {
            ObjectState::Run(_, tasks) => steps(tasks),
            ObjectState::Rollout(rollout, tasks) => {
                let batches = rollout.batches.iter();
                let instances: usize = batches.map(|batch| batch.instances.len()).sum();
                rollout.before.len() + instances + steps(tasks)
            }
            ObjectState::Fleet(_) | ObjectState::Deleted(_) => 1,
        };
        RECORD_BYTES + parts * PART_BYTES
    }
}

/// One change.
#[derive(Clone, Debug)]
pub struct ObjectChange {
    /// The command's sequence number.
    pub seq: Seq,
    /// The object that it changed.
    pub what: ChangedObject,
    /// Absent for an older change, and for a change that moved the object to the history.
    pub state: Option<ObjectState>,
}

/// The newest changes.
#[derive(Clone, Debug)]
pub struct ChangeFeed {
    floor: Seq,
    /// The changes are behind `Arc`s, because a vector that is shared with a view copies its last
    /// chunk on every update.
    changes: Vector<Arc<ObjectChange>>,
    /// The newest change of each object that is in `changes`.
    latest: OrdMap<ChangedObject, Seq>,
    /// The index of the first change that has its state, and the approximate total size of the
    /// states.
    first: usize,
    bytes: usize,
}

impl ChangeFeed {
    /// Creates a feed of the changes after `floor`.
    #[must_use]
    pub fn new(floor: Seq) -> ChangeFeed {
        ChangeFeed {
            floor,
            changes: Vector::new(),
            latest: OrdMap::new(),
            first: 0,
            bytes: 0,
        }
    }

    /// The feed contains every change after this sequence number.
    #[must_use]
    pub fn floor(&self) -> Seq {
        self.floor
    }

    /// Every change after this sequence number still has its state.
    #[must_use]
    pub fn states_floor(&self) -> Seq {
        let stripped = self.first.checked_sub(1);
        let stripped = stripped.and_then(|place| self.changes.get(place));
        stripped.map_or(self.floor, |change| change.seq)
    }

    /// Records a command's changes. `deleted` is a fleet that the command may have deleted.
    pub fn record_command(
        &mut self,
        ledger: &Ledger,
        applied: &AppliedCommand,
        deleted: Option<(FleetName, TeamName)>,
    ) {
        let AppliedCommand { seq, touched, .. } = applied;
        // A command that did nothing may still have opened a record for writing.
        let effective = !matches!(applied.result, Err(_) | Ok(CommandReply::Unchanged));
        let task = |id| ledger.tasks().get_shared(&id);
        for id in &touched.rollouts {
            let state = match ledger.rollouts().get_shared(id) {
                Some(rollout) if !effective && rollout.changed != *seq => continue,
                Some(rollout) => {
                    let batches = rollout.batches.iter();
                    let tasks = batches.filter_map(|batch| task(batch.task)).collect();
                    Some(ObjectState::Rollout(rollout, tasks))
                }
                None => None,
            };
            self.push(*seq, ChangedObject::Rollout(*id), state);
        }
        for name in &touched.fleets {
            if let Some(fleet) = ledger.fleets().get_shared(name)
                && (effective || fleet.changed == *seq)
            {
                self.push(
                    *seq,
                    ChangedObject::Fleet(name.clone()),
                    Some(ObjectState::Fleet(fleet)),
                );
            }
        }
        for id in &touched.runs {
            let state = match ledger.runs().get_shared(id) {
                Some(run) if run.changed != *seq => continue,
                Some(run) => {
                    let tasks = run.tasks.iter().copied().filter_map(task).collect();
                    Some(ObjectState::Run(run, tasks))
                }
                None => None,
            };
            self.push(*seq, ChangedObject::Run(*id), state);
        }
        if let Some((name, team)) = deleted.filter(|(name, _)| !ledger.fleets().contains(name)) {
            self.push(
                *seq,
                ChangedObject::Fleet(name),
                Some(ObjectState::Deleted(team)),
            );
        }
    }

    fn push(&mut self, seq: Seq, what: ChangedObject, state: Option<ObjectState>) {
        // One command changes an object at most once.
        if self.latest.insert(what.clone(), seq) == Some(seq) {
            return;
        }
        self.bytes += state.as_ref().map_or(0, ObjectState::bytes);
        self.changes
            .push_back(Arc::new(ObjectChange { seq, what, state }));
        // The newest one always has its state.
        while self.first + 1 < self.changes.len()
            && (self.changes.len() - self.first > STATES_MAX || self.bytes > STATES_BYTES)
        {
            self.strip();
        }
        if self.changes.len() > CHANGES_MAX
            && let Some(old) = self.changes.pop_front()
        {
            self.first -= 1;
            self.floor = old.seq;
            if self.latest.get(&old.what) == Some(&old.seq) {
                self.latest.remove(&old.what);
            }
        }
    }

    /// Drops the state of the oldest change that has one.
    fn strip(&mut self) {
        let place = self.first;
        self.first += 1;
        let Some(old) = self.changes.get_mut(place) else {
            return;
        };
        let Some(state) = &old.state else {
            return;
        };
        self.bytes -= state.bytes();
        // This is the only record of the deleted fleet's team.
        if !matches!(state, ObjectState::Deleted(_)) {
            *old = Arc::new(ObjectChange {
                seq: old.seq,
                what: old.what.clone(),
                state: None,
            });
        }
    }

    /// Changes after `seq`, oldest first. The result has gaps if `seq` is below the floor.
    pub fn after(&self, seq: Seq) -> impl Iterator<Item = &ObjectChange> {
        let first = self.changes.binary_search_by(|change| {
            if change.seq <= seq {
                std::cmp::Ordering::Less
            } else {
                std::cmp::Ordering::Greater
            }
        });
        let first = first.unwrap_or_else(|place| place);
        (first..self.changes.len())
            .filter_map(|place| self.changes.get(place).map(|change| &**change))
    }

    /// Whether the feed has no later change of the same object.
    #[must_use]
    pub fn is_latest(&self, change: &ObjectChange) -> bool {
        self.latest.get(&change.what) == Some(&change.seq)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use oast_ledger::state::{Command, CommandRequest, SubmitRun};
    use oast_model::digest::Digest;
    use oast_model::principal::Principal;
    use oast_model::resource::{Resource, TeamSpec};
    use oast_model::task::{RunOrigin, StepPhase, StepRecord};
    use oast_model::time::Timestamp;

    use super::*;

    fn run(number: u64) -> ChangedObject {
        ChangedObject::Run(RunId(Seq::from_u64(number)))
    }

    fn fill(feed: &mut ChangeFeed, seqs: std::ops::RangeInclusive<u64>, objects: u64) {
        for seq in seqs {
            let what = run(seq % objects);
            let deleted = ObjectState::Deleted(TeamName::new("t").unwrap());
            // Any state will do to see whether it is kept; this one always is.
            let state = (seq % 2 == 0).then_some(deleted);
            feed.push(Seq::from_u64(seq), what, state);
        }
    }

    #[test]
    fn changes_are_listed_after_any_position_and_the_oldest_are_evicted_first() {
        let mut feed = ChangeFeed::new(Seq::from_u64(4));
        fill(&mut feed, 5..=20, 3);
        let seqs = |feed: &ChangeFeed, after: u64| -> Vec<u64> {
            let found = feed.after(Seq::from_u64(after));
            found.map(|change| change.seq.as_u64()).collect()
        };
        assert_eq!(feed.floor(), Seq::from_u64(4));
        assert_eq!(seqs(&feed, 4), (5..=20).collect::<Vec<_>>());
        assert_eq!(seqs(&feed, 18), [19, 20]);
        assert_eq!(seqs(&feed, 20), [0_u64; 0]);
        let latest = feed
            .after(Seq::ZERO)
            .filter(|change| feed.is_latest(change));
        assert_eq!(
            latest.map(|c| c.seq.as_u64()).collect::<Vec<_>>(),
            [18, 19, 20]
        );

        let most = CHANGES_MAX as u64;
        fill(&mut feed, 21..=20 + most, 1000);
        assert_eq!(feed.floor(), Seq::from_u64(20));
        assert_eq!(feed.changes.len(), CHANGES_MAX);
        assert_eq!(feed.latest.len(), 1000);
    }

    /// An open run whose task has so many steps.
    fn long_run(steps: usize) -> ObjectState {
        let mut ledger = Ledger::new();
        let team = TeamName::new("t").unwrap();
        let submit = SubmitRun {
            team: team.clone(),
            repository: None,
            origin: RunOrigin::Upload {
                tree: Digest::of(b"tree"),
                commit: None,
                dirty: false,
            },
            path: "oast.yaml".into(),
            cause: String::new(),
            inputs: BTreeMap::new(),
            priority: None,
            no_cache: false,
            trace: None,
        };
        let init = Command::InitFarm {
            name: "farm".into(),
            admin: "a".into(),
            worker: "w".into(),
        };
        let team = Command::ApplyResource {
            resource: Box::new(Resource::Team(TeamSpec::new(team))),
            expected: None,
        };
        for command in [init, team, Command::SubmitRun(submit)] {
            let request = CommandRequest {
                principal: Principal::farm(),
                request_id: None,
                command,
            };
            let applied = ledger.apply(Timestamp::from_millis(1), request);
            applied.result.expect("the farm may");
        }
        let id = *ledger.runs().keys().next().expect("it is open");
        let run = ledger.runs().get_shared(&id).expect("there");
        let mut task = ledger.tasks().get(&run.tasks[0]).expect("there").clone();
        let step = StepRecord {
            title: "run make".into(),
            phase: StepPhase::Pending,
            stage: None,
            started_at: None,
            reads: None,
        };
        task.steps = vec![step; steps];
        ObjectState::Run(run, vec![Arc::new(task)])
    }

    #[test]
    fn large_run_states_are_kept_within_a_budget_and_small_ones_are_all_kept() {
        let kept = |feed: &ChangeFeed| {
            let changes = feed.after(Seq::ZERO);
            changes.filter(|change| change.state.is_some()).count()
        };
        for (steps, least, most) in [(5, STATES_MAX, STATES_MAX), (400, 100, 400)] {
            let mut feed = ChangeFeed::new(Seq::ZERO);
            let state = long_run(steps);
            for seq in 1..=8000 {
                feed.push(Seq::from_u64(seq), run(seq % 10), Some(state.clone()));
            }
            assert!(
                (least..=most).contains(&kept(&feed)),
                "{} of {steps}",
                kept(&feed)
            );
            assert_eq!(feed.after(Seq::ZERO).count(), 8000);
        }
        let mut feed = ChangeFeed::new(Seq::ZERO);
        feed.push(Seq::from_u64(1), run(1), Some(long_run(200_000)));
        assert_eq!(kept(&feed), 1, "the newest is always there");
    }

    #[test]
    fn one_command_changes_an_object_once() {
        let mut feed = ChangeFeed::new(Seq::ZERO);
        feed.push(Seq::from_u64(1), run(7), None);
        feed.push(Seq::from_u64(1), run(7), None);
        feed.push(Seq::from_u64(1), run(8), None);
        assert_eq!(feed.after(Seq::ZERO).count(), 2);
    }
}
