//! Starts the jobs of fleets. Each schedule's next time is cached until the job changes, so a turn
//! only compares timestamps.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_ledger::state::{Command, CommandStart, JobState, Ledger};
use oast_model::names::FleetName;
use oast_model::time::Timestamp;

use super::{LeaderReconciler, ProposalKey, TURN_MAX};

/// The next due time of each fleet's jobs, with the state from which it was computed.
pub(super) type JobTimes = BTreeMap<FleetName, BTreeMap<String, (JobState, Option<Timestamp>)>>;

impl LeaderReconciler {
    /// Proposes the jobs that are due, and returns the time until the next one.
    pub(super) fn start_jobs(&mut self, view: &Ledger, wall: Timestamp) -> Duration {
        let mut rest = TURN_MAX;
        let mut earlier = std::mem::take(&mut self.jobs);
        let fleets = view.fleets().iter();
        for (name, fleet) in fleets.filter(|(_, fleet)| !fleet.commands.jobs.is_empty()) {
            let mut times = earlier.remove(name).unwrap_or_default();
            times.retain(|command, (state, _)| fleet.commands.jobs.get(command) == Some(&*state));
            for (command, state) in &fleet.commands.jobs {
                let entry = times.entry(command.clone());
                match entry.or_insert_with(|| (state.clone(), state.next_due())).1 {
                    // Avoid a busy loop when the clock is just short of the due time.
                    Some(due) if due > wall => {
                        rest = rest.min(due.since(wall) + Duration::from_millis(1));
                    }
                    Some(_) if fleet.job_obstacle(command).is_none() => {
                        let start = CommandStart::Job {
                            command: command.clone(),
                            since: state.since,
                            now: wall,
                        };
                        let key = ProposalKey::Job(name.clone(), command.clone());
                        let fleet = name.clone();
                        self.propose(key, Command::StartCommand { fleet, start });
                    }
                    _ => {}
                }
            }
            self.jobs.insert(name.clone(), times);
        }
        rest
    }
}
