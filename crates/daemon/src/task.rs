//! Spawns tasks, each with a name, a span and a declared policy for cancellation and errors.
//!
//! A bare `tokio::spawn` is a lint failure, because an unobserved task failure leaves a daemon
//! running but broken. [`TaskRegistry`] tracks the process's live tasks and is passed to every
//! component that spawns any. A [`TaskPolicy`] defines how a task's ending is handled:
//!
//! ```text
//!              on shutdown                on error           on panic
//! SERVICE      awaited while it drains    the process ends   it aborts
//! WATCHER      dropped immediately        the process ends   it aborts
//! STATEFUL     awaited while it drains    logged             it aborts
//! BACKGROUND   dropped immediately        logged             it aborts
//! REQUEST      awaited while it drains    logged             logged and counted
//! CONNECTION   dropped immediately        logged             logged and counted
//! ```
//!
//! A panic in a job or in blocking work means what it would mean in the caller.
//!
//! "The process ends" means that the root token is cancelled and [`TaskRegistry::finish`] returns a
//! [`TaskFailure`] to `main`. If the graceful shutdown does not complete within [`FAILURE_GRACE`],
//! a registry created by [`TaskRegistry::for_process`] exits the process itself. Retries and
//! backoff are left to each task.
//!
//! Neither a thread nor a task ends at the moment when its caller is dropped. Use [`run_holding`] to
//! give it the resources that it needs exclusively until it ends, such as a lock or a directory.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span, error, info_span, warn};

use crate::clock::{SharedClock, SystemClock, with_timeout};
use crate::panic::{PanicScope, contain_panic, is_contained, message_of};
use crate::telemetry::error_chain;

mod held;

pub use held::{current_stop_token, hold_until, run_holding, with_held_resources};

/// Deadline for a graceful shutdown after a critical task has failed.
pub const FAILURE_GRACE: Duration = Duration::from_secs(15);

/// What shutdown does to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnCancel {
    /// The future is dropped at its next await.
    Drop,
    /// The future watches the token itself, and shutdown waits for it until the deadline.
    Drain,
}

/// How a task's error is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnError {
    /// It is logged; the process continues.
    Log,
    /// The task is critical: the process ends, with the error as the reason.
    EndProcess,
}

/// What a task's panic means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnPanic {
    /// Others rely on the task or its state, so the process aborts.
    Abort,
    /// Only the task fails.
    Contain,
}

impl OnPanic {
    /// Runs a part of the task `name`, and returns the message of a panic that did not abort.
    fn catch<T>(self, name: &str, work: impl FnOnce() -> T) -> Result<T, String> {
        match self {
            OnPanic::Contain => {
                contain_panic(PanicScope::Task, &name, work).map_err(|panic| panic.message)
            }
            OnPanic::Abort => std::panic::catch_unwind(AssertUnwindSafe(work))
                .map_err(|payload| message_of(&*payload)),
        }
    }
}

/// How shutdown and failure are handled for a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskPolicy {
    /// What shutdown does to it.
    pub on_cancel: OnCancel,
    /// How its error is handled.
    pub on_error: OnError,
    /// What its panic means.
    pub on_panic: OnPanic,
}

impl TaskPolicy {
    /// A critical component that drains on shutdown.
    pub const SERVICE: TaskPolicy = TaskPolicy {
        on_cancel: OnCancel::Drain,
        on_error: OnError::EndProcess,
        on_panic: OnPanic::Abort,
    };
    /// A critical component that has nothing to drain.
    pub const WATCHER: TaskPolicy = TaskPolicy {
        on_cancel: OnCancel::Drop,
        on_error: OnError::EndProcess,
        on_panic: OnPanic::Abort,
    };
    /// One caller's work: drained on shutdown, and its failure affects only that caller.
    pub const REQUEST: TaskPolicy = TaskPolicy {
        on_cancel: OnCancel::Drain,
        on_error: OnError::Log,
        on_panic: OnPanic::Contain,
    };
    /// Work that is safe to lose because it will be redone.
    pub const BACKGROUND: TaskPolicy = TaskPolicy {
        on_cancel: OnCancel::Drop,
        on_error: OnError::Log,
        on_panic: OnPanic::Abort,
    };
    /// A request that others would wait for without end if it stopped halfway.
    pub const STATEFUL: TaskPolicy = TaskPolicy {
        on_panic: OnPanic::Abort,
        ..TaskPolicy::REQUEST
    };
    /// Work for one peer or page, which shutdown does not wait for.
    pub const CONNECTION: TaskPolicy = TaskPolicy {
        on_panic: OnPanic::Contain,
        ..TaskPolicy::BACKGROUND
    };

    /// The policy of work that is a part of the running code.
    fn of_caller() -> TaskPolicy {
        match is_contained() {
            true => TaskPolicy::REQUEST,
            false => TaskPolicy::STATEFUL,
        }
    }
}

/// How a task ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskExit {
    /// It returned without an error.
    Done,
    /// Shutdown, or its [`TaskHandle`], dropped it.
    Cancelled,
    /// It returned an error. Holds the whole chain as text.
    Failed(String),
    /// It panicked. Holds the message.
    Panicked(String),
}

/// The task that ended the process, and why.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("task {task} {how}: {reason}")]
pub struct TaskFailure {
    /// The task's name.
    pub task: &'static str,
    /// "failed" or "panicked".
    pub how: &'static str,
    /// The error chain or panic message.
    pub reason: String,
}

/// Tasks were still running when the shutdown deadline passed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("still running {after:?} after shutdown was requested: {}", tasks.join(", "))]
pub struct StuckTasks {
    /// Names of the tasks that did not end.
    pub tasks: Vec<&'static str>,
    /// The deadline they missed.
    pub after: Duration,
}

/// Why [`TaskRegistry::finish`] reports an unclean shutdown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UncleanShutdown {
    /// A critical task failed.
    #[error(transparent)]
    Failure(#[from] TaskFailure),
    /// Some tasks did not stop at shutdown.
    #[error(transparent)]
    Stuck(#[from] StuckTasks),
}

/// What a task's future may return: nothing, or a result whose error can be logged.
pub trait TaskOutput {
    /// The error chain, when there is an error.
    fn failure(self) -> Option<String>;
}

impl TaskOutput for () {
    fn failure(self) -> Option<String> {
        None
    }
}

impl<E: Into<Box<dyn std::error::Error + Send + Sync>>> TaskOutput for Result<(), E> {
    fn failure(self) -> Option<String> {
        self.err().map(|e| error_chain(&*e.into()).to_string())
    }
}

/// The registry of live tasks. Clones share the same registry.
#[derive(Clone)]
pub struct TaskRegistry {
    inner: Arc<RegistryInner>,
}

/// Called with a blocking job's name, on its thread, before the job starts.
pub type BlockingHook = Arc<dyn Fn(&'static str) + Send + Sync>;

struct RegistryInner {
    clock: SharedClock,
    cancel: CancellationToken,
    /// Whether a missed [`FAILURE_GRACE`] ends the process.
    owns_process: bool,
    gate: Option<BlockingHook>,
    state: Mutex<RegistryState>,
    /// The number of live tasks, for waiting until there are none.
    live: watch::Sender<usize>,
}

#[derive(Default)]
struct RegistryState {
    next: u64,
    live: BTreeMap<u64, (&'static str, TaskPolicy)>,
    failure: Option<TaskFailure>,
}

impl fmt::Debug for TaskRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskRegistry")
            .field("live", &self.live())
            .finish_non_exhaustive()
    }
}

impl TaskRegistry {
    /// Creates a registry in which critical failures cancel `cancel` and are reported by
    /// [`TaskRegistry::finish`].
    #[must_use]
    pub fn new(clock: SharedClock, cancel: CancellationToken) -> Self {
        TaskRegistry::build(clock, cancel, false, None)
    }

    /// Like [`TaskRegistry::new`], with a hook at which tests can pause blocking work.
    #[must_use]
    pub fn gated(clock: SharedClock, cancel: CancellationToken, gate: BlockingHook) -> Self {
        TaskRegistry::build(clock, cancel, false, Some(gate))
    }

    /// Creates the registry of a whole process. After a critical failure, it exits the process if
    /// the graceful shutdown does not complete within [`FAILURE_GRACE`].
    #[must_use]
    pub fn for_process(cancel: CancellationToken) -> Self {
        TaskRegistry::build(SystemClock::shared(), cancel, true, None)
    }

    fn build(
        clock: SharedClock,
        cancel: CancellationToken,
        owns_process: bool,
        gate: Option<BlockingHook>,
    ) -> Self {
        let state = Mutex::new(RegistryState::default());
        let live = watch::Sender::new(0);
        TaskRegistry {
            inner: Arc::new(RegistryInner {
                clock,
                cancel,
                owns_process,
                gate,
                state,
                live,
            }),
        }
    }

    /// The token that shutdown cancels. Long-running futures watch a child of it.
    #[must_use]
    pub fn cancelled(&self) -> CancellationToken {
        self.inner.cancel.clone()
    }

    /// Names of the live tasks in the order they were started.
    #[must_use]
    pub fn live(&self) -> Vec<&'static str> {
        self.state().live.values().map(|(name, _)| *name).collect()
    }

    /// Starts `future` under `name`.
    ///
    /// The name is a constant, so that the set of names stays bounded. The run or instance that the
    /// task serves belongs in span fields. Once shutdown has started, an [`OnCancel::Drop`] task
    /// ends immediately.
    pub fn spawn<F>(&self, name: &'static str, kind: TaskPolicy, future: F) -> TaskHandle
    where
        F: Future + Send + 'static,
        F::Output: TaskOutput + Send,
    {
        self.start(None, name, kind, erase_task_type(future))
    }

    /// Starts `future` under `name`, in a span that the caller provides.
    pub fn spawn_in<F>(
        &self,
        span: Span,
        name: &'static str,
        kind: TaskPolicy,
        future: F,
    ) -> TaskHandle
    where
        F: Future + Send + 'static,
        F::Output: TaskOutput + Send,
    {
        self.start(Some(span), name, kind, erase_task_type(future))
    }

    fn start(
        &self,
        span: Option<Span>,
        name: &'static str,
        kind: TaskPolicy,
        future: ErasedTask,
    ) -> TaskHandle {
        let span = span.unwrap_or_else(|| info_span!("task", task = name));
        let future = match kind.on_cancel {
            OnCancel::Drain => held::task_with_held_resources(future),
            OnCancel::Drop => future,
        };
        let entry = self.enter(name, kind);
        let stop = CancellationToken::new();
        let (tell, outcome) = oneshot::channel();
        let shutdown = self.inner.cancel.clone();
        let stop_token = stop.clone();
        let work = async move {
            let task_result = tokio::select! {
                // Biased: a task that has just finished is done, not cancelled.
                biased;
                task_result = catch_panic(name, kind.on_panic, future) => task_result,
                () = stop_token.cancelled() => return entry.end(TaskExit::Cancelled, tell),
                () = shutdown.cancelled(), if kind.on_cancel == OnCancel::Drop => {
                    return entry.end(TaskExit::Cancelled, tell);
                }
            };
            let outcome = match task_result {
                Ok(None) => TaskExit::Done,
                Ok(Some(reason)) => TaskExit::Failed(reason),
                Err(message) => TaskExit::Panicked(message),
            };
            entry.end(outcome, tell);
        };
        spawn_detached(work.instrument(span));
        TaskHandle {
            name,
            stop,
            outcome,
        }
    }

    /// Starts work whose value the caller wants; dropping the [`JobHandle`] drops the work.
    pub fn job<F>(&self, name: &'static str, future: F) -> JobHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let (give, value) = oneshot::channel();
        let task = self.spawn(name, TaskPolicy::of_caller(), async move {
            // The job may have just been dropped, in which case the value is not needed.
            let _ = give.send(future.await);
        });
        JobHandle {
            task: Some(task),
            value,
        }
    }

    /// Runs blocking work on the blocking pool and waits for its value.
    ///
    /// Dropping the future does not stop work that has started. Resources that the work needs
    /// exclusively must therefore not be local variables of the caller: move them into `work`, or
    /// use [`run_holding`] if several calls need them. Long work should check [`current_stop_token`].
    ///
    /// # Errors
    /// [`JobLost`] when the work panicked.
    pub async fn blocking<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JobLost> {
        let (give, value) = oneshot::channel();
        let work = Box::new(move || {
            // The caller may be gone.
            let _ = give.send(work());
        });
        let outcome = self.block(name, work).await;
        value.await.map_err(|_| JobLost {
            task: name,
            outcome,
        })
    }

    /// Starts blocking work that only shutdown waits for, such as removing a directory with
    /// thousands of files. Without a runtime it runs immediately.
    pub fn detach(&self, name: &'static str, work: impl FnOnce() + Send + 'static) {
        match tokio::runtime::Handle::try_current() {
            Ok(_) => drop(self.start_blocking(name, Box::new(work))),
            Err(_) => work(),
        }
    }

    async fn block(&self, name: &'static str, work: Box<dyn FnOnce() + Send>) -> TaskExit {
        // A runtime that is shutting down accepts no more work.
        let outcome = self.start_blocking(name, work).await;
        outcome.unwrap_or(TaskExit::Cancelled)
    }

    fn start_blocking(
        &self,
        name: &'static str,
        work: Box<dyn FnOnce() + Send>,
    ) -> oneshot::Receiver<TaskExit> {
        let entry = self.enter(name, TaskPolicy::of_caller());
        let span = info_span!("task", task = name);
        let (tell, outcome) = oneshot::channel();
        let gate = self.inner.gate.clone();
        let work = with_held_resources(move || {
            if let Some(gate) = gate {
                gate(name);
            }
            work();
        });
        on_blocking_pool(move || {
            let _in = span.entered();
            let task_result = entry.kind.on_panic.catch(name, work);
            entry.end(
                task_result.map_or_else(TaskExit::Panicked, |()| TaskExit::Done),
                tell,
            );
        });
        outcome
    }

    /// Starts a dedicated thread, for a loop that blocks for the life of the process.
    ///
    /// Shutdown can only signal the thread, through a token that it holds. Here [`OnCancel::Drop`]
    /// therefore means that shutdown does not wait for it.
    ///
    /// # Errors
    /// The operating system cannot create a thread.
    pub fn thread<R: TaskOutput>(
        &self,
        name: &'static str,
        kind: TaskPolicy,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> std::io::Result<TaskHandle> {
        let entry = self.enter(name, kind);
        let span = info_span!("task", task = name);
        let (tell, outcome) = oneshot::channel();
        std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || {
                let _in = span.entered();
                let outcome = match kind.on_panic.catch(name, work) {
                    Ok(output) => output.failure().map_or(TaskExit::Done, TaskExit::Failed),
                    Err(message) => TaskExit::Panicked(message),
                };
                entry.end(outcome, tell);
            })?;
        Ok(TaskHandle {
            name,
            stop: CancellationToken::new(),
            outcome,
        })
    }

    /// Waits for shutdown, then for every draining task, for at most `deadline` from the start of
    /// the shutdown.
    ///
    /// # Errors
    /// The critical failure that caused the shutdown, or else the tasks that did not end in time.
    pub async fn finish(&self, deadline: Duration) -> Result<(), UncleanShutdown> {
        self.inner.cancel.cancelled().await;
        let mut live = self.inner.live.subscribe();
        let drained = with_timeout(&*self.inner.clock, deadline, async {
            // The sender lives in `self`, so it cannot have gone away.
            let _ = live.wait_for(|_| self.awaited().is_empty()).await;
        })
        .await;
        if let Some(failure) = self.state().failure.clone() {
            return Err(failure.into());
        }
        drained.map_err(|_| {
            StuckTasks {
                tasks: self.awaited(),
                after: deadline,
            }
            .into()
        })
    }

    /// Live tasks that shutdown waits for.
    fn awaited(&self) -> Vec<&'static str> {
        let state = self.state();
        let drains = state
            .live
            .values()
            .filter(|(_, kind)| kind.on_cancel == OnCancel::Drain);
        drains.map(|(name, _)| *name).collect()
    }

    fn state(&self) -> MutexGuard<'_, RegistryState> {
        // No code that can panic runs under this lock, so poisoning carries no information.
        self.inner
            .state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn enter(&self, name: &'static str, kind: TaskPolicy) -> RegistryEntry {
        let mut state = self.state();
        let id = state.next;
        state.next += 1;
        state.live.insert(id, (name, kind));
        let count = state.live.len();
        drop(state);
        self.inner.live.send_replace(count);
        RegistryEntry {
            tasks: self.clone(),
            id,
            name,
            kind,
        }
    }

    fn fail(&self, failure: TaskFailure) {
        error!(task = failure.task, reason = %failure.reason, "A critical task has ended; shutting down.");
        let mut state = self.state();
        let first = state.failure.is_none();
        state.failure.get_or_insert(failure);
        drop(state);
        self.inner.cancel.cancel();
        if first && self.inner.owns_process {
            end_process_after_grace();
        }
    }
}

/// A live task's entry in the registry, removed on drop.
struct RegistryEntry {
    tasks: TaskRegistry,
    id: u64,
    name: &'static str,
    kind: TaskPolicy,
}

impl RegistryEntry {
    /// Records how the task ended and notifies its handle.
    fn end(self, outcome: TaskExit, tell: oneshot::Sender<TaskExit>) {
        let unplanned = match &outcome {
            TaskExit::Done | TaskExit::Cancelled => None,
            TaskExit::Failed(reason) => Some(("failed", reason)),
            TaskExit::Panicked(message) => Some(("panicked", message)),
        };
        if let Some((how, reason)) = unplanned {
            let failure = TaskFailure {
                task: self.name,
                how,
                reason: reason.clone(),
            };
            // A panic that is passed on from another thread bypasses the hook.
            let must_abort =
                self.kind.on_panic == OnPanic::Abort && matches!(outcome, TaskExit::Panicked(_));
            match self.kind.on_error {
                _ if must_abort && self.tasks.inner.owns_process => self.tasks.fail(failure),
                OnError::EndProcess => self.tasks.fail(failure),
                OnError::Log => warn!(task = self.name, how, reason, "A task failed."),
            }
        }
        // Deregister before notifying, so that `live` agrees with the handle.
        drop(self);
        let _ = tell.send(outcome);
    }
}

impl Drop for RegistryEntry {
    fn drop(&mut self) {
        let mut state = self.tasks.state();
        state.live.remove(&self.id);
        let count = state.live.len();
        drop(state);
        self.tasks.inner.live.send_replace(count);
    }
}

/// A started task. Dropping the handle leaves the task running.
#[derive(Debug)]
pub struct TaskHandle {
    name: &'static str,
    stop: CancellationToken,
    outcome: oneshot::Receiver<TaskExit>,
}

impl TaskHandle {
    /// The name it was started under.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Drops the task's future at its next await. Threads cannot be stopped this way.
    pub fn cancel(&self) {
        self.stop.cancel();
    }

    /// Waits for the task to end.
    pub async fn join(self) -> TaskExit {
        // The sender is dropped unused only when the runtime itself is shutting down.
        self.outcome.await.unwrap_or(TaskExit::Cancelled)
    }
}

/// A [`JobHandle`] will never produce its value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("task {task} returned no result: {outcome:?}")]
pub struct JobLost {
    /// The task's name.
    pub task: &'static str,
    /// How it ended instead.
    pub outcome: TaskExit,
}

/// Running work that yields a value. Dropping the job cancels the work.
#[derive(Debug)]
pub struct JobHandle<T> {
    task: Option<TaskHandle>,
    value: oneshot::Receiver<T>,
}

impl<T> JobHandle<T> {
    /// Waits for the value. Cancel-safe in that dropping it drops the work.
    ///
    /// # Errors
    /// [`JobLost`] if the work panicked or the runtime shut down.
    pub async fn value(mut self) -> Result<T, JobLost> {
        if let Ok(value) = (&mut self.value).await {
            self.task = None;
            return Ok(value);
        }
        let task = self
            .task
            .take()
            .expect("only this method takes it, and it consumes the job");
        Err(JobLost {
            task: task.name,
            outcome: task.join().await,
        })
    }
}

impl<T> Drop for JobHandle<T> {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.cancel();
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "this module is the spawn helper")]
pub(crate) fn spawn_detached(work: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(work);
}

#[expect(clippy::disallowed_methods, reason = "this module is the spawn helper")]
fn on_blocking_pool(work: impl FnOnce() + Send + 'static) {
    // The outcome is reported through a separate channel.
    drop(tokio::task::spawn_blocking(work));
}

/// A type-erased task future that yields the task's error, if any. The runtime's generic code is
/// large, so it is compiled once for this type instead of for every task.
type ErasedTask = Pin<Box<dyn Future<Output = Option<String>> + Send>>;

fn erase_task_type<F>(future: F) -> ErasedTask
where
    F: Future + Send + 'static,
    F::Output: TaskOutput + Send,
{
    Box::pin(async move { future.await.failure() })
}

/// Polls `future` to completion, converting a panic into its message.
async fn catch_panic(
    name: &str,
    on_panic: OnPanic,
    mut future: ErasedTask,
) -> Result<Option<String>, String> {
    std::future::poll_fn(move |cx| {
        // Only the message is read after a panic, so broken invariants cannot leak.
        match on_panic.catch(name, || future.as_mut().poll(cx)) {
            Ok(poll) => poll.map(Ok),
            Err(message) => std::task::Poll::Ready(Err(message)),
        }
    })
    .await
}

/// Runs a short file call that borrows from async code. If the call hangs, as on a network mount
/// that has lost its server, only the calling task waits. Prefer [`TaskRegistry::blocking`].
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    let flavor = tokio::runtime::Handle::try_current().map(|runtime| runtime.runtime_flavor());
    match flavor {
        Ok(tokio::runtime::RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the runtime may be what is stuck, so a plain thread waits"
)]
fn end_process_after_grace() {
    std::thread::spawn(|| {
        std::thread::sleep(FAILURE_GRACE);
        error!(grace = ?FAILURE_GRACE, "Shutdown after a critical failure timed out; exiting now.");
        std::process::exit(crate::exit::ProcessExit::Failed.code());
    });
}

#[cfg(test)]
mod tests;
