//! Detects due cron schedules and updated base images. Each schedule's next time is cached until
//! the schedule changes, so a turn only compares timestamps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use oast_ledger::state::{CronState, Ledger};
use oast_model::names::{PipelineName, TeamName};
use oast_model::pipeline::cron;
use oast_model::time::Timestamp;

/// The team and pipeline that a schedule belongs to.
type CronKey = (TeamName, PipelineName);

#[derive(Debug)]
struct KnownCron {
    state: Arc<CronState>,
    /// The next due time of each expression since the schedule last fired.
    next: Vec<Timestamp>,
}

impl KnownCron {
    fn of(state: Arc<CronState>) -> KnownCron {
        let next = state.crons.iter();
        let next = next.filter_map(|cron| next_after(cron, state.fired));
        KnownCron {
            next: next.collect(),
            state,
        }
    }
}

/// Cached next times of the farm's cron schedules.
#[derive(Debug, Default)]
pub(super) struct CronTriggers(BTreeMap<CronKey, KnownCron>);

impl CronTriggers {
    /// Returns the due schedules and the time until the next one.
    pub(super) fn due(
        &mut self,
        view: &Ledger,
        wall: Timestamp,
    ) -> (Vec<CronKey>, Option<Duration>) {
        let crons = view.crons();
        self.0.retain(|key, _| crons.contains(key));
        let mut due = Vec::new();
        let mut rest: Option<Duration> = None;
        for key in crons.keys() {
            let Some(state) = crons.get_shared(key) else {
                continue;
            };
            let schedule = match self.0.get(key) {
                Some(schedule) if Arc::ptr_eq(&schedule.state, &state) => schedule,
                _ => {
                    self.0.insert(key.clone(), KnownCron::of(state));
                    &self.0[key]
                }
            };
            for first in &schedule.next {
                if *first > wall {
                    // Avoid a busy loop when the clock is just short of the due time.
                    let left = first.since(wall) + Duration::from_millis(1);
                    rest = Some(rest.map_or(left, |rest| rest.min(left)));
                }
            }
            let moved = view.changed_input(&schedule.state).is_some();
            if moved || schedule.next.iter().any(|first| *first <= wall) {
                due.push(key.clone());
            }
        }
        (due, rest)
    }

    /// The latest due time of a schedule up to `wall`, which stands in for all missed ones. A new
    /// base version is due immediately.
    pub(super) fn newest(
        &self,
        view: &Ledger,
        key: &CronKey,
        wall: Timestamp,
    ) -> Option<Timestamp> {
        let state = &self.0.get(key)?.state;
        if view.changed_input(state).is_some() {
            return Some(wall);
        }
        let newest = state.crons.iter().filter_map(|cron| {
            let after = |time| next_after(cron, time).filter(|later| *later <= wall);
            std::iter::successors(after(state.fired), |time| after(*time)).last()
        });
        newest.max()
    }
}

/// An expression from a newer version that cannot be parsed here never fires.
fn next_after((text, zone): &(String, String), after: Timestamp) -> Option<Timestamp> {
    let schedule: cron::CronSchedule = text.parse().ok()?;
    schedule.next_after(after, &cron::find_time_zone(zone)?)
}

#[cfg(test)]
mod tests {
    use oast_ledger::state::SubmitRun;
    use oast_model::codec;
    use oast_model::digest::Digest;
    use oast_model::task::RunOrigin;

    use super::*;

    const MINUTE: u64 = 60_000;

    fn at(minutes: u64) -> Timestamp {
        Timestamp::from_millis(minutes * MINUTE)
    }

    fn keyed() -> CronKey {
        let team = "shop".parse().expect("a good name");
        (team, "web".parse().expect("a good name"))
    }

    /// A ledger with one calendar, as it is loaded from a store.
    fn ledger(crons: &[&str], fired: Timestamp) -> Ledger {
        let state = CronState {
            crons: crons
                .iter()
                .map(|cron| ((*cron).to_owned(), "UTC".to_owned()))
                .collect(),
            submit: SubmitRun {
                team: keyed().0,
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
            },
            fired,
            base: None,
            copies: Vec::new(),
            of_default: false,
        };
        let mut ledger = Ledger::for_loading();
        let mut key = vec![ledger.crons().tag()];
        key.extend(codec::encode(&keyed()));
        ledger.load(&key, &codec::encode(&state)).expect("a record");
        ledger.finish_loading();
        ledger
    }

    #[test]
    fn a_schedule_is_due_at_its_time_and_missed_times_are_merged_into_one() {
        let ledger = ledger(&["*/10 * * * *", "5 * * * *"], at(1));
        let mut calendars = CronTriggers::default();
        let (due, rest) = calendars.due(&ledger, at(2));
        assert_eq!(due, []);
        assert_eq!(rest, Some(Duration::from_millis(3 * MINUTE + 1)));
        let (due, _) = calendars.due(&ledger, at(5));
        assert_eq!(due, [keyed()]);
        assert_eq!(calendars.newest(&ledger, &keyed(), at(5)), Some(at(5)));
        let (due, rest) = calendars.due(&ledger, at(34));
        assert_eq!(due, [keyed()]);
        assert_eq!(calendars.newest(&ledger, &keyed(), at(34)), Some(at(30)));
        assert_eq!(rest, None, "both have come");
    }

    #[test]
    fn a_schedule_is_reevaluated_after_it_fires_or_changes() {
        let mut calendars = CronTriggers::default();
        let before = ledger(&["*/10 * * * *"], at(1));
        assert_eq!(calendars.due(&before, at(10)).0.len(), 1);
        let fired = ledger(&["*/10 * * * *"], at(10));
        assert_eq!(calendars.due(&fired, at(11)).0, []);
        let changed = ledger(&["11 * * * *"], at(10));
        assert_eq!(calendars.due(&changed, at(11)).0.len(), 1);
        let unknown = ledger(&["every full moon"], at(10));
        assert_eq!(calendars.due(&unknown, at(1000)), (Vec::new(), None));
        assert_eq!(
            calendars.due(&Ledger::new(), at(1000)),
            (Vec::new(), None),
            "there is none any more"
        );
    }
}
