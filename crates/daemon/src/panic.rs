//! What a panic in a daemon means: it aborts the process, unless its work is contained.
//!
//! Consensus code panics when continuing could lose or corrupt data. Unwinding only one thread
//! would leave a member that still responds but no longer applies entries. Work on one team's input
//! runs in [`contain_panic`], [`contain_future`] or a task whose policy says so, and fails alone.

use std::backtrace::Backtrace;
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{LazyLock, Mutex, MutexGuard, OnceLock};
use std::task::Poll;
use std::time::Duration;

use tracing::error;

use crate::config::process_env;

use crate::exit::ProcessExit;

/// Timeout for logging the message, in case the log writer is what panicked.
const LOG_GRACE: Duration = Duration::from_secs(2);

/// The kinds of work that [`contain_panic`] and [`contain_future`] are given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PanicScope {
    /// A worker's attempt at a task.
    Attempt,
    /// The evaluation of a batch's gates.
    Gate,
    /// A worker's observation of a fleet.
    Watch,
    /// The leader's decision on a fleet's next batch or size.
    Plan,
    /// The scan of a repository, or the delivery of a status or notification.
    Remote,
    /// A gRPC call or its stream.
    Request,
    /// Any other HTTP request.
    Page,
    /// A task or job of the [`crate::task::TaskRegistry`].
    Task,
    /// The opening of a database that can be rebuilt.
    Database,
}

impl PanicScope {
    /// The labels of the metric, in the order of the variants.
    pub(crate) const NAMES: [&str; 9] = [
        "attempt", "gate", "watch", "plan", "remote", "request", "page", "task", "database",
    ];

    const fn as_str(self) -> &'static str {
        PanicScope::NAMES[self as usize]
    }
}

/// Counts a panic of a scope. The metrics depend on this module, so they register it.
type PanicCounter = Box<dyn Fn(&str) + Send + Sync>;

pub(crate) static COUNTER: OnceLock<PanicCounter> = OnceLock::new();
/// For tests: `SCOPE=TEXT,...` makes the work panic whose subject contains the text.
static PLANTED: LazyLock<Option<String>> = LazyLock::new(|| process_env("OAST_TEST_PANIC"));

thread_local! {
    static DOING: Cell<Option<&'static str>> = const { Cell::new(None) };
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
    /// What the future that [`contain_future`] is polling has passed to [`name_object`].
    static OBJECT: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// A panic that ended one piece of work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a bug in Oast: {message}")]
pub struct ContainedPanic {
    /// The panic's message.
    pub message: String,
}

/// Runs `work`, whose panic is logged with `subject` and counted, and does not end the process. The
/// caller must discard what it may have left half changed.
///
/// # Errors
/// It panicked.
pub fn contain_panic<T>(
    scope: PanicScope,
    subject: &dyn Display,
    work: impl FnOnce() -> T,
) -> Result<T, ContainedPanic> {
    let was_contained = IS_CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(|| {
        panic_if_planted(scope, subject);
        work()
    }));
    IS_CONTAINED.set(was_contained);
    result.map_err(|payload| record_panic(scope, subject, message_of(&*payload)))
}

/// Like [`contain_panic`], for a future. The jobs and blocking work that it starts are contained too.
///
/// # Errors
/// It panicked.
pub async fn contain_future<F: Future + Unpin>(
    scope: PanicScope,
    subject: &(dyn Display + Sync),
    mut future: F,
) -> Result<F::Output, ContainedPanic> {
    let mut object = Some(String::new());
    std::future::poll_fn(|cx| {
        let outer = OBJECT.replace(object.take());
        let polled = contain_panic(scope, subject, || Pin::new(&mut future).poll(cx));
        object = OBJECT.replace(outer);
        match polled {
            Ok(poll) => poll.map(Ok),
            Err(panic) => Poll::Ready(Err(panic)),
        }
    })
    .await
}

/// Names the run or fleet that a contained future turns out to be about, for the log of its panic.
pub fn name_object(kind: &str, name: &str) {
    OBJECT.with_borrow_mut(|object| {
        if let Some(object) = object {
            *object = format!(" of {kind} {name}");
        }
    });
}

/// A subject, followed by what the running future has passed to [`name_object`].
pub fn subject_with_object(subject: &dyn Display) -> String {
    OBJECT.with_borrow(|object| format!("{subject}{}", object.as_deref().unwrap_or_default()))
}

fn panic_if_planted(scope: PanicScope, subject: &dyn Display) {
    let entries = PLANTED.iter().flat_map(|list| list.split(','));
    for (name, text) in entries.filter_map(|entry| entry.split_once('=')) {
        assert!(
            name != scope.as_str() || !subject.to_string().contains(text),
            "planted by a test"
        );
    }
}

fn record_panic(scope: PanicScope, subject: &dyn Display, message: String) -> ContainedPanic {
    let (scope, subject) = (scope.as_str(), subject_with_object(subject));
    error!(scope, %subject, panic = message, "A bug ended one piece of work; the process continues.");
    if let Some(count) = COUNTER.get() {
        count(scope);
    }
    ContainedPanic { message }
}

/// The text of a panic payload.
pub(crate) fn message_of(payload: &(dyn std::any::Any + Send)) -> String {
    let text = payload.downcast_ref::<&str>().map(|s| (*s).to_owned());
    let text = text.or_else(|| payload.downcast_ref::<String>().cloned());
    text.unwrap_or_else(|| "a panic without a message".to_owned())
}

/// Whether a panic of the running code would be contained.
pub(crate) fn is_contained() -> bool {
    IS_CONTAINED.get()
}

/// Locks state that nothing may use after a panic has left it half changed.
///
/// # Panics
/// If that has happened. This panic is never contained.
pub fn lock_or_abort<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    state.lock().unwrap_or_else(|_| {
        IS_CONTAINED.set(false);
        panic!("an earlier panic left shared state half changed")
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
        // Only scoped threads have no name. The thread that joins one takes over its panic.
        let is_scoped = thread.name().is_none();
        let thread = thread.name().unwrap_or("unnamed");
        let trace = Backtrace::capture();
        // Stderr first: it takes no lock that the panicking code could be holding.
        let _ = writeln!(
            std::io::stderr(),
            "oast: bug: thread {thread} panicked at {place}: {message}\n{trace}"
        );
        if IS_CONTAINED.get() || is_scoped {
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
            let scope = super::PanicScope::Database;
            let in_thread =
                || std::thread::scope(|threads| drop(threads.spawn(|| panic!("inner"))));
            assert!(super::contain_panic(scope, &"state", in_thread).is_err());
            let contained =
                super::contain_panic(scope, &"state", || panic!("page {} is missing", 3));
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
