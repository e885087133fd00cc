//! A panic in a daemon means a broken invariant, so the process aborts instead of continuing.
//!
//! Consensus code panics when continuing could lose or corrupt data. Unwinding only one thread
//! would leave a member that still responds but no longer applies entries. The hook reports the
//! location on stderr and in the log, then aborts. Tests do not install it. Only a panic inside
//! [`contain_panic`] becomes an error instead.

use std::backtrace::Backtrace;
use std::cell::Cell;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use tracing::error;

use crate::exit::ProcessExit;
use crate::task::message_of;

/// Timeout for logging the message, in case the log writer is what panicked.
const LOG_GRACE: Duration = Duration::from_secs(2);

thread_local! {
    static DOING: Cell<Option<&'static str>> = const { Cell::new(None) };
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// A panic that ended one piece of work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("panicked: {message}")]
pub struct ContainedPanic {
    /// The panic's message.
    pub message: String,
}

/// Runs `work`, whose panic does not end the process. The caller must discard what it may have left
/// half changed.
///
/// # Errors
/// It panicked.
pub fn contain_panic<T>(work: impl FnOnce() -> T) -> Result<T, ContainedPanic> {
    let was_contained = IS_CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_CONTAINED.set(was_contained);
    result.map_err(|payload| ContainedPanic {
        message: message_of(payload.as_ref()),
    })
}

/// Runs `work`. If it panics, `advice` explains the cause and the fix. This is for libraries that
/// panic on machine failures, such as a log on a broken disk.
pub fn with_panic_advice<T>(advice: &'static str, work: impl FnOnce() -> T) -> T {
    struct RestoreGuard(Option<&'static str>);
    impl Drop for RestoreGuard {
        fn drop(&mut self) {
            // After a panic, keep it for the report.
            if !std::thread::panicking() {
                DOING.set(self.0);
            }
        }
    }
    let _restore = RestoreGuard(DOING.replace(Some(advice)));
    work()
}

/// The advice that [`with_panic_advice`] had set on this thread when it panicked.
#[must_use]
pub fn panic_advice() -> Option<&'static str> {
    DOING.get()
}

/// Makes every panic of this process print its place and abort, or halt if it has [`panic_advice`].
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|info| {
        let message = message_of(info.payload());
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        let thread = std::thread::current();
        let thread = thread.name().unwrap_or("unnamed");
        let trace = Backtrace::capture();
        // Stderr first: it takes no lock that the panicking code could be holding.
        let _ = writeln!(
            std::io::stderr(),
            "oast: bug: thread {thread} panicked at {place}: {message}\n{trace}"
        );
        if IS_CONTAINED.get() {
            return;
        }
        if let Some(advice) = panic_advice() {
            let _ = writeln!(std::io::stderr(), "oast: {advice}");
            // The machine failed, so the service manager must wait for an operator.
            std::process::exit(ProcessExit::Halted.code());
        }
        abort_after_grace();
        error!(%place, %message, thread, "An invariant was violated; aborting.");
        std::process::abort();
    }));
}

#[expect(
    clippy::disallowed_methods,
    reason = "the last resort must not depend on the runtime"
)]
fn abort_after_grace() {
    std::thread::spawn(|| {
        std::thread::sleep(LOG_GRACE);
        std::process::abort();
    });
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    /// Set in the child that is to panic.
    const CHILD: &str = "OAST_TEST_PANIC_CHILD";

    #[test]
    fn panic_advice_is_kept_after_a_panic_and_cleared_otherwise() {
        assert_eq!(
            super::with_panic_advice("inner", super::panic_advice),
            Some("inner")
        );
        assert_eq!(super::panic_advice(), None);
        let caught =
            std::panic::catch_unwind(|| super::with_panic_advice("buy a disk", || panic!("EIO")));
        assert!(caught.is_err());
        assert_eq!(super::panic_advice(), Some("buy a disk"));
    }

    #[test]
    fn a_panic_that_is_not_contained_prints_its_location_and_aborts_the_process() {
        if std::env::var_os(CHILD).is_some() {
            super::abort_on_panic();
            let contained = super::contain_panic(|| panic!("page {} is missing", 3));
            assert_eq!(contained.unwrap_err().message, "page 3 is missing");
            // The join would turn the panic into an ordinary error, if the hook let it.
            let thread = std::thread::Builder::new().name("applier".to_owned());
            let ended = thread
                .spawn(|| panic!("log index {} is missing", 7))
                .map(|t| t.join());
            unreachable!("the process has aborted: {ended:?}");
        }
        let own = std::env::current_exe().expect("the path of this test");
        let name = "panic::tests::a_panic_that_is_not_contained_prints_its_location_and_aborts_the_process";
        let out = Command::new(own)
            .args(["--exact", name, "--nocapture"])
            .env(CHILD, "1")
            .output()
            .expect("this test can be started again");
        let text = String::from_utf8_lossy(&out.stderr);
        assert_eq!(out.status.signal(), Some(6), "{text}");
        assert!(
            text.contains("oast: bug: thread applier panicked at crates/daemon/src/panic.rs:"),
            "{text}"
        );
        assert!(text.contains("log index 7 is missing"), "{text}");
    }
}
