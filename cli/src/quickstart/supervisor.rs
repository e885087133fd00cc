//! Supervises the farm's processes and restarts any that exit, except those that the demo kills and
//! restarts itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Delay before a process's first restart.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum restart delay. A process that keeps exiting may recover, for example once disk space is
/// freed.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A process that has run for this long counts as stable.
const STEADY: Duration = Duration::from_secs(60);

/// Processes currently under the demo's control.
#[derive(Clone, Debug, Default)]
pub struct HeldProcesses(Arc<Mutex<BTreeSet<String>>>);

impl HeldProcesses {
    fn names(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops the supervisor from restarting this process.
    pub fn hold(&self, name: &str) {
        self.names().insert(name.to_owned());
    }

    /// Returns a restarted process to the supervisor.
    pub fn release(&self, name: &str) {
        self.names().remove(name);
    }
}

/// Tracks the state of the processes. All times are from one monotonic clock.
#[derive(Debug, Default)]
pub struct ProcessSupervisor {
    held: HeldProcesses,
    /// The start time of each running process.
    since: BTreeMap<String, Duration>,
    /// How often each process has exited soon after starting.
    falls: BTreeMap<String, u32>,
    /// The scheduled restart time of each process.
    due: BTreeMap<String, Duration>,
}

impl ProcessSupervisor {
    /// Creates a supervisor that ignores processes under the demo's control.
    pub fn new(held_processes: HeldProcesses) -> ProcessSupervisor {
        ProcessSupervisor {
            held: held_processes,
            ..ProcessSupervisor::default()
        }
    }

    /// Records that a process has started.
    pub fn started(&mut self, name: &str, now: Duration) {
        self.due.remove(name);
        self.since.insert(name.to_owned(), now);
    }

    /// Handles a process exit. Returns the restart delay, or None if the demo controls the process.
    pub fn ended(&mut self, name: &str, now: Duration) -> Option<Duration> {
        let since = self.since.remove(name);
        if self.held.names().contains(name) {
            return None;
        }
        let falls = self.falls.entry(name.to_owned()).or_default();
        if since.is_some_and(|since| now.saturating_sub(since) >= STEADY) {
            *falls = 0;
        }
        let pause = PAUSE.saturating_mul(1 << (*falls).min(8)).min(PAUSE_MAX);
        *falls += 1;
        self.due.insert(name.to_owned(), now + pause);
        Some(pause)
    }

    /// Restarts the processes that the finished demo left stopped.
    pub fn take_over(&mut self, now: Duration) {
        let left = std::mem::take(&mut *self.held.names());
        let dead = left
            .into_iter()
            .filter(|name| !self.since.contains_key(name));
        self.due.extend(dead.map(|name| (name, now)));
    }

    /// The time of the next scheduled restart.
    pub fn next(&self) -> Option<Duration> {
        self.due.values().min().copied()
    }

    /// Removes and returns the processes that are due for a restart.
    pub fn take_due(&mut self, now: Duration) -> Vec<String> {
        let due = self.due.iter().filter(|(_, at)| **at <= now);
        let due: Vec<String> = due.map(|(name, _)| name.clone()).collect();
        for name in &due {
            self.due.remove(name);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn an_exited_process_is_restarted_unless_the_demo_holds_it() {
        let held = HeldProcesses::default();
        let mut supervisor = ProcessSupervisor::new(held.clone());
        for name in ["member-1", "worker-1"] {
            supervisor.started(name, at(0));
        }
        held.hold("worker-1");
        assert_eq!(supervisor.ended("worker-1", at(9)), None);
        assert_eq!(supervisor.ended("member-1", at(9)), Some(at(1)));
        assert_eq!(supervisor.next(), Some(at(10)));
        assert!(supervisor.take_due(at(9)).is_empty());
        assert_eq!(supervisor.take_due(at(10)), ["member-1"]);
        assert_eq!(supervisor.next(), None);
        held.release("worker-1");
        supervisor.started("worker-1", at(12));
        assert_eq!(supervisor.ended("worker-1", at(13)), Some(at(1)));
        assert_eq!(supervisor.take_due(at(14)), ["worker-1"]);
        // An aborted demo leaves no process stopped.
        supervisor.started("worker-1", at(14));
        held.hold("worker-1");
        assert_eq!(supervisor.ended("worker-1", at(15)), None);
        supervisor.take_over(at(16));
        assert_eq!(supervisor.take_due(at(16)), ["worker-1"]);
    }

    #[test]
    fn a_crashing_process_is_restarted_with_exponential_backoff() {
        let mut supervisor = ProcessSupervisor::new(HeldProcesses::default());
        let mut now = at(0);
        let mut pauses = Vec::new();
        for _ in 0..7 {
            supervisor.started("worker-1", now);
            now += at(1);
            let pause = supervisor.ended("worker-1", now).expect("nobody holds it");
            pauses.push(pause.as_secs());
            now += pause;
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30]);
        supervisor.started("worker-1", now);
        assert_eq!(supervisor.ended("worker-1", now + at(61)), Some(at(1)));
    }
}
