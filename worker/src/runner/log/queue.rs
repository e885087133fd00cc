//! Writes a log on a thread of its own, so that a store that hangs blocks only that thread.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_artifacts::{ArtifactStore, LogRecord, LogSegmentError, LogStream, LogWriter};
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_daemon::telemetry::error_chain;
use tokio::sync::{Semaphore, oneshot};
use tracing::warn;

/// Memory for the lines that wait for the store.
const QUEUE_BYTES: usize = 8 << 20;
/// What a waiting line takes besides its text.
const LINE_BYTES: usize = 64;
/// How long a line waits for room in a full queue. Then lines are dropped until there is room.
const STALL: Duration = Duration::from_secs(2);

/// Limits the writers of the process, because each one stays for as long as the store hangs.
static WRITERS: Semaphore = Semaphore::const_new(2048);

/// Yields the cause if the log could not be created.
pub type LogCreation = oneshot::Receiver<Result<(), String>>;

/// The lines of one log on their way to the store. Dropping it ends the thread.
#[derive(Debug)]
pub(super) struct LogQueue {
    shared: Arc<SharedQueue>,
    /// How long [`LogQueue::flush`] and [`LogQueue::finish`] wait for the store.
    patience: Duration,
}

#[derive(Debug, Default)]
struct SharedQueue {
    state: Mutex<QueueState>,
    /// Wakes the thread.
    added: Condvar,
    /// Wakes callers that wait for the thread.
    done: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    jobs: VecDeque<LogJob>,
    bytes: usize,
    /// Number of jobs that were ever queued.
    queued: u64,
    /// Number of jobs that were done.
    done: u64,
    /// Lines dropped since the last one that was queued.
    dropped: u64,
    /// No more jobs are accepted.
    is_closed: bool,
    /// The thread has ended.
    is_over: bool,
}

#[derive(Debug)]
enum LogJob {
    Line(LogRecord),
    Sync,
    Move(ArtifactStore),
    Finish { time_ms: u64 },
}

impl LogJob {
    fn bytes(&self) -> usize {
        match self {
            LogJob::Line(line) => LINE_BYTES + line.payload.len(),
            LogJob::Sync | LogJob::Move(_) | LogJob::Finish { .. } => 0,
        }
    }
}

impl LogQueue {
    /// Starts the thread, which first calls `create`. If that fails, lines are discarded.
    pub(super) fn start(
        tasks: &TaskRegistry,
        patience: Duration,
        create: impl FnOnce() -> Result<LogWriter, LogSegmentError> + Send + 'static,
    ) -> (LogQueue, LogCreation) {
        let (tell, creation) = oneshot::channel();
        let shared = Arc::new(SharedQueue::default());
        let queue = Arc::clone(&shared);
        let write = move || {
            let writer = create();
            let outcome = writer.as_ref().map(drop);
            // A batch does not wait for the outcome.
            let _ = tell.send(outcome.map_err(|err| error_chain(err).to_string()));
            if let Err(err) = writer.and_then(|writer| queue.drain_into(writer)) {
                warn!(error = %error_chain(&err), "Failed to write an attempt's log; further \
                    output is discarded.");
            }
            queue.end();
        };
        let started = WRITERS.try_acquire().is_ok_and(|permit| {
            let counted = move || {
                let _permit = permit;
                write();
            };
            let started = tasks.thread("write-log", TaskPolicy::BACKGROUND, counted);
            started.is_ok()
        });
        if !started {
            warn!("An attempt has no log, because too many logs are waiting for the store.");
            shared.end();
        }
        (LogQueue { shared, patience }, creation)
    }

    /// Queues a line. A store that is merely slow slows the caller down, and loses nothing.
    pub(super) fn push(&self, line: LogRecord) {
        let is_full = |state: &QueueState| state.bytes >= QUEUE_BYTES && !state.is_closed;
        let mut state = self.shared.state();
        if state.dropped == 0 {
            state = self.shared.wait_while(state, STALL, is_full);
        }
        if is_full(&state) {
            state.dropped += 1;
            return;
        }
        self.shared.note_gap(&mut state, line.time_ms, line.step);
        self.shared.add(&mut state, LogJob::Line(line));
    }

    /// Waits until the queued lines are written, and durable if `sync`. Blocks.
    pub(super) fn flush(&self, sync: bool) {
        let mut state = self.shared.state();
        if sync {
            self.shared.add(&mut state, LogJob::Sync);
        }
        self.wait_for_jobs(state);
    }

    /// Continues the log in a cache, and waits until it is there. Blocks.
    pub(super) fn move_to(&self, cache: ArtifactStore) {
        let mut state = self.shared.state();
        self.shared.add(&mut state, LogJob::Move(cache));
        self.wait_for_jobs(state);
    }

    /// Ends the log, and waits until it is durable. Blocks.
    pub(super) fn finish(&self, time_ms: u64, step: u16) {
        let mut state = self.shared.state();
        self.shared.note_gap(&mut state, time_ms, step);
        self.shared.add(&mut state, LogJob::Finish { time_ms });
        state.is_closed = true;
        self.wait_for_jobs(state);
    }

    /// Whether lines are still accepted.
    pub(super) fn is_open(&self) -> bool {
        !self.shared.state().is_closed
    }

    fn wait_for_jobs(&self, state: MutexGuard<'_, QueueState>) {
        let last = state.queued;
        let is_behind = |state: &QueueState| state.done < last && !state.is_over;
        let state = self.shared.wait_while(state, self.patience, is_behind);
        if is_behind(&state) {
            warn!(
                "The store is not responding; the attempt continues without waiting for its log."
            );
        }
    }
}

impl Drop for LogQueue {
    fn drop(&mut self) {
        self.shared.state().is_closed = true;
        self.shared.added.notify_one();
    }
}

impl SharedQueue {
    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_while<'s>(
        &self,
        state: MutexGuard<'s, QueueState>,
        limit: Duration,
        holds: impl Fn(&QueueState) -> bool,
    ) -> MutexGuard<'s, QueueState> {
        let waited = self
            .done
            .wait_timeout_while(state, limit, |state| holds(state));
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    fn add(&self, state: &mut QueueState, job: LogJob) {
        if !state.is_closed {
            state.bytes += job.bytes();
            state.queued += 1;
            state.jobs.push_back(job);
            self.added.notify_one();
        }
    }

    fn note_gap(&self, state: &mut QueueState, time_ms: u64, step: u16) {
        let dropped = std::mem::take(&mut state.dropped);
        if dropped > 0 {
            let text = format!("{dropped} lines were dropped while the store was not responding");
            let note = LogRecord {
                time_ms,
                step,
                stream: LogStream::Engine,
                payload: text.into_bytes(),
            };
            self.add(state, LogJob::Line(note));
        }
    }

    fn drain_into(&self, mut writer: LogWriter) -> Result<(), LogSegmentError> {
        loop {
            let is_idle = |state: &mut QueueState| state.jobs.is_empty() && !state.is_closed;
            let waited = self.added.wait_while(self.state(), is_idle);
            let job = waited
                .unwrap_or_else(PoisonError::into_inner)
                .jobs
                .pop_front();
            let Some(job) = job else {
                return Ok(());
            };
            match &job {
                LogJob::Line(line) => {
                    writer.append(line.time_ms, line.step, line.stream, &line.payload)?;
                }
                LogJob::Sync => writer.sync().map(drop)?,
                LogJob::Move(cache) => writer.move_to(cache)?,
                LogJob::Finish { time_ms } => return writer.finish(*time_ms).map(drop),
            }
            let mut state = self.state();
            state.bytes -= job.bytes();
            state.done += 1;
            self.done.notify_all();
        }
    }

    fn end(&self) {
        let mut state = self.state();
        (state.is_closed, state.is_over) = (true, true);
        state.jobs.clear();
        self.done.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use camino::Utf8Path;
    use oast_artifacts::{SegmentKey, StoreError};
    use oast_daemon::clock::SystemClock;
    use tokio_util::sync::CancellationToken;

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    fn tasks() -> TaskRegistry {
        TaskRegistry::new(SystemClock::shared(), CancellationToken::new())
    }

    fn line(payload: Vec<u8>) -> LogRecord {
        LogRecord {
            time_ms: 1,
            step: 0,
            stream: LogStream::Stdout,
            payload,
        }
    }

    #[test]
    fn a_hanging_store_blocks_no_writer_and_gets_the_log_when_it_returns() {
        let folder = tempfile::tempdir().unwrap();
        let store = ArtifactStore::open(Utf8Path::from_path(folder.path()).unwrap()).unwrap();
        let key = SegmentKey {
            run: "r-1".to_owned(),
            task: "t-1".to_owned(),
            attempt: 1,
        };
        let reader = store.read_log(&key).unwrap();
        let (thaw, frozen) = mpsc::channel::<()>();
        let (mut queue, _) = LogQueue::start(&tasks(), Duration::ZERO, move || {
            let _ = frozen.recv();
            store.write_log(&key)
        });
        queue.push(line(vec![b'x'; QUEUE_BYTES]));
        for _ in 0..3 {
            queue.push(line(b"no room".to_vec()));
        }
        queue.finish(2, 0);
        assert!(reader.read(0, 0).unwrap().records.is_empty());

        drop(thaw);
        queue.patience = LONG;
        queue.flush(false);
        let log = reader.read(0, 2 * QUEUE_BYTES).unwrap();
        let last = String::from_utf8_lossy(&log.records.last().unwrap().payload);
        assert!(
            log.ended && last.starts_with("3 lines were dropped"),
            "{last}"
        );
    }

    #[test]
    fn a_log_that_cannot_be_created_says_why_and_discards_its_lines() {
        let full = || Err(StoreError::NoSpace { path: "log".into() }.into());
        let (queue, creation) = LogQueue::start(&tasks(), LONG, full);
        queue.push(line(b"lost".to_vec()));
        queue.finish(2, 0);
        let cause = creation.blocking_recv().unwrap().unwrap_err();
        assert!(cause.contains("no space left"), "{cause}");
    }
}
