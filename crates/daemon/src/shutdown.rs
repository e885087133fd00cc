//! Turns SIGINT and SIGTERM into a graceful shutdown.
//!
//! The first signal cancels the root token of [`TaskRegistry`], and everything drains. A second signal
//! exits immediately. Rust ignores SIGPIPE, and SIGHUP keeps its default.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{info, warn};

use crate::exit::ProcessExit;
use crate::task::{self, TaskRegistry};

/// The signals that request a shutdown.
#[derive(Debug)]
struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl ShutdownSignals {
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
        }
    }
}

/// Installs the signal handlers. The first signal cancels the root token of `tasks`.
///
/// # Errors
/// When the process may not install signal handlers, or no runtime is running.
pub fn on_signals(tasks: &TaskRegistry) -> io::Result<()> {
    let mut signals = ShutdownSignals {
        interrupt: signal(SignalKind::interrupt())?,
        terminate: signal(SignalKind::terminate())?,
    };
    let cancel = tasks.cancelled();
    // Spawned outside the registry, because it must outlive the shutdown to receive the second
    // signal.
    task::spawn_detached(async move {
        let name = signals.next().await;
        info!(
            signal = name,
            "Shutdown requested; draining. A second signal exits immediately."
        );
        cancel.cancel();
        let name = signals.next().await;
        warn!(
            signal = name,
            "Received a second signal; exiting without draining."
        );
        std::process::exit(ProcessExit::Interrupted.code());
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::clock::ManualClock;

    #[tokio::test]
    async fn the_first_signal_cancels_the_root_token() {
        let tasks = TaskRegistry::new(Arc::new(ManualClock::default()), CancellationToken::new());
        on_signals(&tasks).expect("handlers can be installed");
        // Caught by the handler above, so the test process lives on.
        let own = rustix::process::getpid();
        rustix::process::kill_process(own, rustix::process::Signal::TERM).expect("a signal");
        tasks.cancelled().cancelled().await;
    }
}
