//! Halts a member after a fatal error.
//!
//! On an unwritable log, an inconsistent record or an unknown command, the process exits
//! immediately without flushing or responding. Its peers continue. There is no retry, because the
//! disk's contents are unknown after a failed fsync.

use std::sync::Arc;

use oast_daemon::exit::ProcessExit;

/// The message for a failed log write or fsync, on which raft-engine deliberately panics.
pub const DISK_FAILED: &str = "the Raft log could not be written to disk, so its contents are \
    unknown; none of it was acknowledged. Check the disk and free some space, then start the \
    member again; if its log cannot be opened, remove this member and add it again under a new ID";

/// What to do when the member must stop.
#[derive(Clone)]
pub struct HaltPolicy(Arc<dyn Fn(&str) + Send + Sync>);

impl std::fmt::Debug for HaltPolicy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Halt")
    }
}

impl HaltPolicy {
    /// Logs the reason and exits immediately, with a code that stops a service manager from
    /// restarting the process. Every production member uses this policy.
    #[must_use]
    pub fn abort() -> Self {
        HaltPolicy(Arc::new(|reason| {
            tracing::error!(reason, "This member must stop.");
            use std::io::Write as _;
            // Works without a subscriber, and does not panic if stderr is closed.
            let _ = writeln!(std::io::stderr(), "oast: this member must stop: {reason}");
            std::process::exit(ProcessExit::Halted.code());
        }))
    }

    /// Calls `report` instead, after which the driver's thread exits. For tests that check the
    /// reason.
    #[must_use]
    pub fn report(report: impl Fn(&str) + Send + Sync + 'static) -> Self {
        HaltPolicy(Arc::new(report))
    }

    pub(crate) fn stop(&self, reason: &str) {
        (self.0)(reason);
    }
}
