//! Withholds the watch of a fleet whose watchers keep dying.
//!
//! A worker has died if it returns with another incarnation and had not said that it was leaving. All
//! its fleets are then suspects, so each death withholds only one: the one that was handed out or
//! changed last. The pause grows with each relapse. A new declaration or rollout ends it.
//!
//! A task can be the cause instead. To tell them apart, a worker first survives a while with its
//! watches before it gets a suspect task. Its next death then counts only against that task.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_ledger::state::{FleetRecord, Ledger};
use oast_model::names::{FleetName, WorkerName};
use tracing::error;

/// Deaths of its watchers from which a fleet can be withheld.
const DEATHS_MIN: u32 = 3;
/// The first pause. Each further one is four times as long.
const FIRST_PAUSE: Duration = Duration::from_secs(15);
const PAUSE_MAX: Duration = Duration::from_secs(60 * 60);
/// How long a watcher that died gets no suspect task. It outlasts the first pause.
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
    /// The workers that got a suspect task since they last died.
    task_holders: BTreeSet<WorkerName>,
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

    /// Forgets the fleets that are cleared, and counts new deaths.
    pub(super) fn review(&mut self, view: &Ledger, now: Duration) {
        self.now = now;
        self.probations.retain(|_, until| now < *until);
        self.suspects.retain(|name, suspect| {
            view.fleets().get(name).map(content_of) == Some(suspect.content)
                && now < suspect.last_death.max(suspect.withheld_until) + MEMORY
        });
        for (worker, fleets) in std::mem::take(&mut self.deaths) {
            if !fleets.is_empty() {
                self.probations.insert(worker.clone(), now + PROBATION);
            }
            if self.task_holders.remove(&worker) {
                self.suspects
                    .retain(|name, suspect| suspect.pause > FIRST_PAUSE || !fleets.contains(name));
                continue;
            }
            // It died before it heard of the pause.
            if fleets.iter().any(|name| self.is_withheld(name)) {
                continue;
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
                    suspect.withheld_until,
                    fleet.active.is_some(),
                    fleet.changed,
                );
                likeliest = likeliest
                    .max((suspect.deaths >= DEATHS_MIN).then_some((rank, &fleet.spec.name)));
            }
            if let Some((_, fleet)) = likeliest
                && let Some(suspect) = self.suspects.get_mut(fleet)
            {
                suspect.pause = (suspect.pause * 4).clamp(FIRST_PAUSE, PAUSE_MAX);
                suspect.withheld_until = now + suspect.pause;
                error!(%fleet, %worker, deaths = suspect.deaths, pause = ?suspect.pause, "Workers keep dying while they watch a fleet; withholding it.");
            }
        }
    }

    /// Whether a worker may take a suspect task now. If so, it is assumed to take it.
    pub(super) fn admit_suspect_task(&mut self, worker: &WorkerName) -> bool {
        let is_admitted = !self.probations.contains_key(worker);
        if is_admitted {
            self.task_holders.insert(worker.clone());
        }
        is_admitted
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
        Some(format!(
            "{} workers died while they watched this fleet, so none watches it for another {} s: see their \
             logs; a rollback or a change of the fleet ends the pause",
            suspect.deaths,
            (suspect.withheld_until - self.now)
                .as_millis()
                .div_ceil(1_000)
        ))
    }
}
