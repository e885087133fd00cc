//! Ties resources to the work that uses them, instead of to the caller that awaits it.
//!
//! Dropping a future does not end a thread that it started, and does not end a task immediately. A
//! lock, directory or permit in a local variable of that future would be released while the thread
//! still uses it. [`run_holding`] gives such a resource to the work instead:
//!
//! ```text
//! holding(lock, async { tasks.blocking("unpack", ..).await })
//!    dropped --> threads are signalled to stop --> the last thread and job end --> lock released
//! ```
//!
//! Everything started through [`super::TaskRegistry`] in the meantime keeps the resource alive:
//! blocking work, jobs, and tasks that shutdown waits for. A task that shutdown simply drops keeps
//! nothing alive. Calls can be nested, and the inner resource is released first.

use std::any::Any;
use std::future::Future;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::{ErasedTask, spawn_detached};

tokio::task_local! {
    static HELD: HeldResources;
}

/// Everything that the current work holds.
#[derive(Clone)]
pub(super) struct HeldResources(Arc<HeldNode>);

struct HeldNode {
    stop: CancellationToken,
    // Fields are dropped in this order.
    _thing: Box<dyn Any + Send + Sync>,
    _below: Option<HeldResources>,
}

/// Runs the work and keeps `thing` alive until every thread and job that the work started has
/// ended, even if this future is dropped earlier. In that case they see [`current_stop_token`] cancelled.
pub async fn run_holding<T, W>(thing: T, work: W) -> W::Output
where
    T: Send + Sync + 'static,
    W: Future,
{
    let below = current_resources();
    let stop = match &below {
        Some(HeldResources(below)) => below.stop.child_token(),
        None => CancellationToken::new(),
    };
    let _asks = stop.clone().drop_guard();
    let link = HeldNode {
        stop,
        _thing: Box::new(thing),
        _below: below,
    };
    HELD.scope(HeldResources(Arc::new(link)), work).await
}

/// Cancelled when this thread's or task's result is no longer needed. Long blocking work checks it
/// periodically.
#[must_use]
pub fn current_stop_token() -> CancellationToken {
    current_resources().map_or_else(CancellationToken::new, |HeldResources(link)| {
        link.stop.clone()
    })
}

/// Keeps the current work's resources alive until `ending` completes, such as the exit of a killed
/// process that uses a directory.
///
/// For destructors, which cannot wait. Without a runtime it is dropped.
pub fn hold_until(ending: impl Future<Output = ()> + Send + 'static) {
    if tokio::runtime::Handle::try_current().is_ok() {
        let held_resources = current_resources();
        spawn_detached(async move {
            ending.await;
            drop(held_resources);
        });
    }
}

/// Passes the caller's held resources to blocking work that is not started through
/// [`super::TaskRegistry`].
pub fn with_held_resources<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let held_resources = current_resources();
    move || match held_resources {
        Some(held_resources) => HELD.sync_scope(held_resources, work),
        None => work(),
    }
}

/// Like [`with_held_resources`], for a task.
pub(super) fn task_with_held_resources(future: ErasedTask) -> ErasedTask {
    match current_resources() {
        Some(held) => Box::pin(HELD.scope(held, future)),
        None => future,
    }
}

fn current_resources() -> Option<HeldResources> {
    HELD.try_with(HeldResources::clone).ok()
}
