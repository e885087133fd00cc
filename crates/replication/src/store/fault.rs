//! Crash points: places between two writes where a test aborts the process.
//!
//! A test finds writes that must be atomic by aborting at every point in turn. Only [`abort_at_point`]
//! activates the points, and only tests call it.

use std::io::Write as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of the point at which the process aborts, counted from 1.
static FATAL: OnceLock<u64> = OnceLock::new();
/// Points passed since [`abort_at_point`].
static PASSED: AtomicU64 = AtomicU64::new(0);

/// Marks a place just before or after a write.
pub fn crash_point(what: &'static str) {
    if let Some(&fatal) = FATAL.get()
        && fatal == PASSED.fetch_add(1, Ordering::Relaxed) + 1
    {
        let _ = writeln!(std::io::stderr(), "dies at: {what}");
        std::process::abort();
    }
}

/// Starts counting, and aborts at point `fatal`; 0 only counts.
///
/// # Panics
/// On a second call in one process.
pub fn abort_at_point(fatal: u64) {
    FATAL.set(fatal).expect("a process is armed once");
}

/// Points passed since [`abort_at_point`].
#[must_use]
pub fn points_passed() -> u64 {
    PASSED.load(Ordering::Relaxed)
}
