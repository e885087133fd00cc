//! Runs one seed and reports the result.

use std::cell::RefCell;
use std::panic::AssertUnwindSafe;

use crate::bugs::{self, Bug};
use crate::coverage::Coverage;
use crate::queue::Micros;
use crate::world::World;

/// The result of a seed.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Invariant violations, in order.
    pub violations: Vec<String>,
    /// Hash of everything that happened.
    pub hash: u64,
    /// Events.
    pub events: u64,
    /// Simulated time.
    pub simulated: Micros,
    /// Commands that were applied.
    pub commands: u64,
    /// Terms that had a leader.
    pub terms: usize,
    /// Submissions that were acknowledged.
    pub submissions: usize,
    /// Operations on registers that had an outcome.
    pub operations: usize,
    /// Coverage counters.
    pub coverage: Coverage,
    /// The trace's text, if requested.
    pub lines: Vec<String>,
}

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Makes every panic a violation of its seed, also one that the leader contains. The usual output
/// would bury that report.
pub fn record_panics() {
    std::panic::set_hook(Box::new(|panic| PANIC.set(Some(panic.to_string()))));
}

/// Simulates a seed, optionally with a planted bug. A panic counts as a violation.
pub fn run(seed: u64, bug: Option<Bug>, text: bool) -> Report {
    bugs::plant(bug);
    let mut report = Report {
        seed,
        ..Report::default()
    };
    let mut world = World::new(seed, text);
    let ended = std::panic::catch_unwind(AssertUnwindSafe(|| world.run()));
    bugs::enter_member(0);
    bugs::plant(None);
    let recorded = PANIC.take();
    if let Err(panic) = ended {
        let message = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("no message");
        world.violate(format!("panic: {message}"));
    } else if let Some(message) = recorded {
        world.violate(format!("contained panic: {message}"));
    }
    report.violations = std::mem::take(&mut world.violations);
    report.hash = world.trace.hash();
    report.events = world.trace.events();
    report.simulated = world.now;
    report.commands = world.oracle.ledger().seq().counter();
    report.terms = world.checks.leaders.terms();
    report.submissions = world.checks.submissions.count();
    report.operations = world.checks.registers.count();
    report.coverage = std::mem::take(&mut world.coverage);
    report.lines = world.trace.take_lines();
    report
}
