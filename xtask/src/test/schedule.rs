//! Decides which suite starts next.
//!
//! Timed suites start early, while background suites can use the CPU time that they leave. The
//! others start longest first.

use std::cmp::Reverse;

use super::table::{SuiteLoad, TestSuite};

/// The capacity of a core. Busy suites also wait, so it takes three of them to fill two cores.
const SLOTS_PER_CORE: usize = 3;
/// Farms have 16 blocks of ports (`tests/src/ports.rs`), and a scenario may take two.
const SLOTS_MAX: usize = 8;
/// The number of background suites that run at once.
const BACKGROUND_MAX: usize = 2;

/// The suites that wait, in order, and those that run.
pub struct SuiteQueue<'a> {
    waiting: Vec<&'a TestSuite>,
    running: Vec<&'a TestSuite>,
    slots: usize,
}

fn slots_of(load: SuiteLoad) -> usize {
    match load {
        SuiteLoad::Light | SuiteLoad::Background => 1,
        SuiteLoad::Busy => 2,
        SuiteLoad::Timed => 4,
    }
}

/// Whether a suite boots networked hosts. They share one bridge (`tests/src/hosts.rs`), so a second
/// such suite would spend its time limit waiting.
fn boots_hosts(suite: &TestSuite) -> bool {
    let needs = |package: &str| suite.needs.iter().any(|name| name == package);
    needs("systemd-container") && needs("iproute2")
}

impl<'a> SuiteQueue<'a> {
    /// Orders the suites.
    pub fn new(suites: &'a [TestSuite], cores: usize) -> SuiteQueue<'a> {
        let mut waiting: Vec<&TestSuite> = suites.iter().collect();
        waiting.sort_by_cached_key(|suite| {
            let starts_early = matches!(suite.load, SuiteLoad::Timed | SuiteLoad::Background);
            Reverse((starts_early, suite.seconds))
        });
        SuiteQueue {
            waiting,
            running: Vec::new(),
            slots: (cores * SLOTS_PER_CORE).min(SLOTS_MAX),
        }
    }

    /// Takes the first suite that can run beside the running ones.
    pub fn start_next(&mut self) -> Option<&'a TestSuite> {
        let count = |load| {
            self.running
                .iter()
                .filter(|suite| suite.load == load)
                .count()
        };
        let used: usize = self.running.iter().map(|suite| slots_of(suite.load)).sum();
        let is_timed = count(SuiteLoad::Timed) > 0;
        let has_hosts = self.running.iter().any(|suite| boots_hosts(suite));
        let position = self.waiting.iter().position(|suite| {
            if has_hosts && boots_hosts(suite) {
                return false;
            }
            let has_room = used + slots_of(suite.load) <= self.slots;
            match suite.load {
                // No busy suite runs yet, because the timed ones are first in the queue.
                SuiteLoad::Timed => !is_timed,
                SuiteLoad::Busy => has_room && !is_timed,
                SuiteLoad::Light => has_room,
                SuiteLoad::Background => has_room && count(suite.load) < BACKGROUND_MAX,
            }
        })?;
        let suite = self.waiting.remove(position);
        self.running.push(suite);
        Some(suite)
    }

    /// Frees the slots of a suite that has ended.
    pub fn finish(&mut self, name: &str) {
        self.running.retain(|suite| suite.name != name);
    }

    /// Whether no suite is running.
    pub fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// The names of the suites that have not started.
    pub fn remaining(&self) -> Vec<&'a str> {
        self.waiting
            .iter()
            .map(|suite| suite.name.as_str())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::SuiteLoad::{Background, Busy, Light, Timed};
    use super::*;

    fn suite(name: &str, load: SuiteLoad, seconds: u64) -> TestSuite {
        TestSuite {
            name: name.to_owned(),
            load,
            seconds,
            ..TestSuite::default()
        }
    }

    fn start_all<'a>(queue: &mut SuiteQueue<'a>) -> Vec<&'a str> {
        std::iter::from_fn(|| Some(queue.start_next()?.name.as_str())).collect()
    }

    #[test]
    fn the_longest_suites_start_first() {
        let suites = [
            ("disk", 1),
            ("tls", 2),
            ("git", 3),
            ("boot", 9),
            ("power", 5),
        ];
        let suites = suites.map(|(name, seconds)| suite(name, Busy, seconds));
        let mut queue = SuiteQueue::new(&suites, 2);
        assert_eq!(start_all(&mut queue), ["boot", "power", "git"]);
        assert_eq!(queue.remaining(), ["tls", "disk"]);
    }

    #[test]
    fn only_light_and_background_suites_run_beside_a_timed_one() {
        let suites = [
            suite("install", Busy, 9),
            suite("tls", Light, 5),
            suite("faults", Timed, 2),
            suite("failover", Timed, 1),
            suite("steps", Background, 3),
        ];
        let mut queue = SuiteQueue::new(&suites, 2);
        assert_eq!(start_all(&mut queue), ["steps", "faults", "tls"]);
        queue.finish("faults");
        assert_eq!(start_all(&mut queue), ["failover"]);
        queue.finish("failover");
        assert_eq!(start_all(&mut queue), ["install"]);
    }

    #[test]
    fn suites_that_boot_hosts_run_one_after_another() {
        let mut suites = ["install", "one_host", "tls"].map(|name| suite(name, Busy, 1));
        for suite in &mut suites[..2] {
            suite.needs = vec!["systemd-container".to_owned(), "iproute2".to_owned()];
        }
        let mut queue = SuiteQueue::new(&suites, 2);
        assert_eq!(start_all(&mut queue), ["install", "tls"]);
        queue.finish("install");
        assert_eq!(start_all(&mut queue), ["one_host"]);
    }

    #[test]
    fn a_single_core_runs_every_kind_of_suite() {
        for load in [Light, Busy, Timed, Background] {
            let suites = [suite("only", load, 1)];
            assert_eq!(start_all(&mut SuiteQueue::new(&suites, 1)), ["only"]);
        }
    }
}
