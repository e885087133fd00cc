//! Withholds the watch of a fleet whose watchers keep dying.
//!
//! A worker has died if it returns with another incarnation and had not said that it was leaving. All
//! its fleets are then suspects, so each death withholds only one: the one that was handed out or
//! changed last. The pause grows with each relapse. A new declaration or rollout ends it.
//!
//! A task can be the cause instead. To tell them apart, a worker first survives with its suspect watches for
//! twice the task's longest lost attempt. If it dies with the task, that counts only against the task.
//! If it dies before, one fleet is set aside until the task has run, or another death clears it.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_ledger::schedule::LeaseGrant;
use oast_ledger::state::{FleetRecord, Ledger};
use oast_model::ids::TaskId;
use oast_model::names::{FleetName, WorkerName};
use tracing::error;

use super::term_state::ConnectedWorker;

/// Deaths of its watchers from which a fleet can be withheld.
const DEATHS_MIN: u32 = 3;
/// The first pause. Each further one is four times as long.
const FIRST_PAUSE: Duration = Duration::from_secs(15);
const PAUSE_MAX: Duration = Duration::from_secs(60 * 60);
/// The least time for which a watcher that died gets no suspect task. It outlasts the first pause.
const PROBATION: Duration = Duration::from_secs(20);
/// A fleet that is watched this long without a death is no suspect.
const MEMORY: Duration = Duration::from_secs(15 * 60);

#[derive(Debug, Default)]
struct SuspectFleet {
    /// The fleet's revision and generation.
    content: (u64, u64),
    deaths: u32,
    last_death: Duration,
    pause: Duration,
    withheld_until: Duration,
    /// The longest probation of a task that has waited. It is remembered for that much longer.
    probation: Duration,
    /// The worker that must now survive without it, so that a suspect task can run.
    set_aside_for: Option<(WorkerName, TaskId)>,
    /// Deaths went on while it was set aside for this task. Until that ends, no task waits for it.
    cleared_by: Option<TaskId>,
}

impl SuspectFleet {
    fn watched_since(&self) -> Duration {
        self.last_death.max(self.withheld_until)
    }

    /// Leaves only the ordinary pause.
    fn end_set_aside(&mut self, now: Duration) {
        self.set_aside_for = None;
        self.withheld_until = now.max(self.last_death + self.pause);
    }
}

/// The suspects of one term.
#[derive(Debug, Default)]
pub(super) struct WatchQuarantine {
    /// The incarnation and fleets of each worker whose session broke.
    lost: BTreeMap<WorkerName, (u64, Vec<FleetName>)>,
    /// The deaths that the next turn counts.
    deaths: Vec<(WorkerName, Vec<FleetName>)>,
    suspects: BTreeMap<FleetName, SuspectFleet>,
    /// When each worker's probation ends.
    probations: BTreeMap<WorkerName, Duration>,
    /// The suspect task that each worker got since it last died.
    task_holders: BTreeMap<WorkerName, TaskId>,
    /// The suspect task that waits for each worker whose death would point at a fleet, with its probation.
    awaited: BTreeMap<WorkerName, (TaskId, Duration)>,
    now: Duration,
}

fn content_of(fleet: &FleetRecord) -> (u64, u64) {
    (fleet.revision, fleet.generation)
}

impl WatchQuarantine {
    pub(super) fn record_disconnect(
        &mut self,
        worker: WorkerName,
        incarnation: u64,
        fleets: Vec<FleetName>,
    ) {
        self.lost.insert(worker, (incarnation, fleets));
    }

    pub(super) fn record_connect(&mut self, worker: &WorkerName, incarnation: u64) {
        let lost = self.lost.remove(worker);
        if let Some((_, fleets)) = lost.filter(|(earlier, _)| *earlier != incarnation) {
            self.deaths.push((worker.clone(), fleets));
        }
    }

    /// Forgets the fleets that are no longer suspects, and counts new deaths.
    pub(super) fn review(&mut self, view: &Ledger, now: Duration) {
        self.now = now;
        self.probations.retain(|_, until| now < *until);
        self.suspects.retain(|name, suspect| {
            view.fleets().get(name).map(content_of) == Some(suspect.content)
                && now < suspect.watched_since() + suspect.probation + MEMORY
        });
        for (worker, fleets) in std::mem::take(&mut self.deaths) {
            self.count_death(view, &worker, &fleets);
        }
        self.follow_tasks(view);
    }

    fn count_death(&mut self, view: &Ledger, worker: &WorkerName, fleets: &[FleetName]) {
        let now = self.now;
        let awaited = self.awaited.remove(worker);
        if !fleets.is_empty() {
            self.probations.insert(worker.clone(), now + PROBATION);
        }
        let had_suspects = fleets.iter().any(|name| self.suspects.contains_key(name));
        for (name, suspect) in &mut self.suspects {
            if let Some((spared, task)) = &suspect.set_aside_for
                && (spared == worker || had_suspects)
                && !fleets.contains(name)
            {
                suspect.cleared_by = Some(*task);
                suspect.end_set_aside(now);
            }
        }
        if self.task_holders.remove(worker).is_some() {
            // They stay suspects, since one may have survived its probation by chance.
            for (_, suspect) in self
                .suspects
                .iter_mut()
                .filter(|(name, _)| fleets.contains(name))
            {
                suspect.last_death = now;
                if suspect.pause <= FIRST_PAUSE {
                    (suspect.deaths, suspect.pause) = (0, Duration::ZERO);
                }
            }
            return;
        }
        // It died before it heard of the pause.
        if fleets.iter().any(|name| self.is_withheld(name)) {
            return;
        }
        // Workers die without any watch too, so the next pauses are short again.
        if fleets.is_empty() {
            self.suspects
                .values_mut()
                .for_each(|suspect| suspect.pause = Duration::ZERO);
        }
        let mut likeliest = None;
        for fleet in fleets.iter().filter_map(|name| view.fleets().get(name)) {
            let suspect = self.suspects.entry(fleet.spec.name.clone()).or_default();
            (suspect.content, suspect.last_death) = (content_of(fleet), now);
            suspect.deaths += 1;
            let rank = (
                awaited.is_some() && suspect.cleared_by.is_none(),
                suspect.withheld_until,
                fleet.active.is_some(),
                fleet.changed,
            );
            likeliest =
                likeliest.max((suspect.deaths >= DEATHS_MIN).then_some((rank, &fleet.spec.name)));
        }
        if let Some((_, fleet)) = likeliest
            && let Some(suspect) = self.suspects.get_mut(fleet)
        {
            suspect.pause = (suspect.pause * 4).clamp(FIRST_PAUSE, PAUSE_MAX);
            let mut pause = suspect.pause;
            if let Some((task, probation)) = awaited.filter(|_| suspect.cleared_by.is_none()) {
                // After its probation, the task has as long again to get a slot.
                pause = pause.max(probation * 2);
                suspect.set_aside_for = Some((worker.clone(), task));
            }
            suspect.withheld_until = now + pause;
            error!(%fleet, %worker, deaths = suspect.deaths, ?pause, "Workers keep dying while they watch a fleet; withholding it.");
        }
    }

    /// Forgets who was awaited, except the workers that may have died since.
    pub(super) fn begin_round<'a>(&mut self, workers: impl Iterator<Item = &'a ConnectedWorker>) {
        for connected in workers {
            self.awaited.remove(&connected.session.worker);
        }
    }

    /// The workers that must survive longer before they get a suspect task.
    pub(super) fn bar_workers<'a>(
        &mut self,
        view: &Ledger,
        task: TaskId,
        workers: impl Iterator<Item = &'a ConnectedWorker>,
    ) -> Vec<WorkerName> {
        let probation = PROBATION.max(view.longest_lost_attempt(task) * 2);
        for suspect in self.suspects.values_mut() {
            suspect.probation = suspect.probation.max(probation);
        }
        let mut barred = Vec::new();
        for connected in workers {
            let worker = &connected.session.worker;
            let mut suspects = connected
                .watching
                .iter()
                .filter_map(|watch| self.suspects.get(&watch.fleet.name));
            if self.probations.contains_key(worker)
                || suspects.clone().any(|one| {
                    one.cleared_by.is_none() && self.now < one.watched_since() + probation
                })
            {
                barred.push(worker.clone());
                // Another task explains only as many deaths again, and is then a suspect itself.
                if suspects.any(|one| one.deaths >= 2 * DEATHS_MIN)
                    || view
                        .leases()
                        .iter()
                        .all(|(_, lease)| lease.worker != *worker)
                {
                    self.awaited.insert(worker.clone(), (task, probation));
                }
            }
        }
        barred
    }

    /// Notes that a worker gets a suspect task.
    pub(super) fn record_grant(&mut self, grant: &LeaseGrant) {
        self.task_holders.insert(grant.worker.clone(), grant.task);
    }

    /// Keeps a fleet set aside while its task runs on the spared worker, and no longer.
    fn follow_tasks(&mut self, view: &Ledger) {
        self.task_holders
            .retain(|_, task| view.is_suspect_task(*task));
        for suspect in self.suspects.values_mut() {
            suspect
                .cleared_by
                .take_if(|task| !view.is_suspect_task(*task));
            let Some((spared, task)) = &suspect.set_aside_for else {
                continue;
            };
            match view.leases().iter().find(|(_, lease)| lease.task == *task) {
                Some((_, lease)) if lease.worker == *spared => {
                    suspect.withheld_until = suspect.withheld_until.max(self.now + PROBATION);
                }
                None if view.is_suspect_task(*task) && self.now < suspect.withheld_until => {}
                _ => suspect.end_set_aside(self.now),
            }
        }
    }

    /// Whether a suspect fleet would share this worker with a suspect task.
    pub(super) fn mixes_suspects(&self, fleet: &FleetName, worker: &WorkerName) -> bool {
        self.task_holders.contains_key(worker) && self.suspects.contains_key(fleet)
    }

    pub(super) fn is_withheld(&self, fleet: &FleetName) -> bool {
        self.suspects
            .get(fleet)
            .is_some_and(|suspect| self.now < suspect.withheld_until)
    }

    /// Says why a fleet is withheld, if it is.
    pub(super) fn describe(&self, fleet: &FleetName) -> Option<String> {
        let suspect = self
            .suspects
            .get(fleet)
            .filter(|_| self.is_withheld(fleet))?;
        let left = suspect.withheld_until - self.now;
        let span = match suspect.set_aside_for {
            Some(_) => "at least until the task that they interrupted has had its turn".to_owned(),
            None => format!("for another {} s", left.as_millis().div_ceil(1_000)),
        };
        Some(format!(
            "{} workers died while they watched this fleet, so none watches it {span}: see their \
             logs; a rollback or a change of the fleet ends the pause",
            suspect.deaths
        ))
    }
}
