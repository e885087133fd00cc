//! The shared log of one attempt, with secrets redacted.

mod queue;

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use oast_artifacts::{
    ArtifactStore, LogCourier, LogRecord, LogSegmentError, LogStream, LogWriter, SegmentKey,
};
use oast_daemon::clock::SharedClock;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_daemon::telemetry::error_chain;
use oast_model::terminal::visible_text;
use tracing::warn;

pub use self::queue::LogCreation;
use self::queue::LogQueue;
use crate::secret_forms::SecretForms;

/// The step number for lines that belong to the task itself.
const NO_STEP: u16 = u16::MAX;
/// Interval between log uploads to a remote store, for live tailing.
const CARRY_EVERY: Duration = Duration::from_millis(250);

/// Appends to the log. Clones write to the same one.
#[derive(Clone, Debug)]
pub struct TaskLog {
    inner: Arc<LogInner>,
}

#[derive(Debug)]
struct LogInner {
    clock: SharedClock,
    masks: SecretForms,
    writer: Mutex<Option<LogWriter>>,
    /// Replaces `writer` in a log that has a thread of its own.
    queue: Option<LogQueue>,
    /// The step of the last line.
    step: AtomicU16,
    /// The task has no steps, so every line belongs to the task itself.
    whole: AtomicBool,
    /// The uploader for a remote store, until the log ends.
    uploader: Mutex<Option<LogCourier>>,
    /// The store, which becomes a cache if the worker leaves the members' folder.
    store: ArtifactStore,
    /// The log's key, while it is open in that folder.
    in_folder: Mutex<Option<SegmentKey>>,
}

impl TaskLog {
    /// Starts a log that its callers write themselves. The `secrets` are masked in everything
    /// written to it. Blocks.
    pub fn begin<'s>(
        store: &ArtifactStore,
        key: &SegmentKey,
        clock: SharedClock,
        secrets: impl Iterator<Item = &'s str>,
    ) -> Result<TaskLog, LogSegmentError> {
        let first = store.pinned();
        let log = TaskLog::new(store, &first, key, clock, secrets, None)?;
        *log.writer() = Some(first.write_log(key)?);
        Ok(log)
    }

    /// Like [`TaskLog::begin`], but only a thread of the log's own touches the store.
    /// [`TaskLog::sync`] and [`TaskLog::finish`] wait for that thread for at most `patience`.
    pub fn begin_queued<'s>(
        store: &ArtifactStore,
        key: &SegmentKey,
        clock: SharedClock,
        secrets: impl Iterator<Item = &'s str>,
        tasks: &TaskRegistry,
        patience: Duration,
    ) -> Result<(TaskLog, LogCreation), LogSegmentError> {
        let first = store.pinned();
        let (folder, segment) = (first.clone(), key.clone());
        let (queue, creation) =
            LogQueue::start(tasks, patience, move || folder.write_log(&segment));
        let log = TaskLog::new(store, &first, key, clock, secrets, Some(queue))?;
        Ok((log, creation))
    }

    /// `first` is `store`, pinned to where the log begins.
    fn new<'s>(
        store: &ArtifactStore,
        first: &ArtifactStore,
        key: &SegmentKey,
        clock: SharedClock,
        secrets: impl Iterator<Item = &'s str>,
        queue: Option<LogQueue>,
    ) -> Result<TaskLog, LogSegmentError> {
        Ok(TaskLog {
            inner: Arc::new(LogInner {
                clock,
                masks: SecretForms::for_logs(secrets),
                writer: Mutex::default(),
                queue,
                step: AtomicU16::new(0),
                whole: AtomicBool::new(false),
                uploader: Mutex::new(first.log_uploader(key)?),
                store: store.clone(),
                in_folder: Mutex::new((!first.is_cache()).then(|| key.clone())),
            }),
        })
    }

    /// From now on every line belongs to the task itself, whatever step is named.
    pub fn without_steps(&self) {
        self.inner.whole.store(true, Ordering::Relaxed);
    }

    /// Writes a message about an action or decision of the engine.
    pub fn engine(&self, step: u16, text: impl AsRef<str>) {
        // A carriage return in a step's name would hide the start of the line. A secret may have one too.
        let text = visible_text(&self.masked(text.as_ref()));
        let text = text.trim_end_matches('\n').replace('\n', "\\n");
        self.line(step, LogStream::Engine, text.as_bytes());
    }

    /// Writes the work's outcome after its last lines.
    pub fn end(&self, text: impl AsRef<str>) {
        self.engine(self.inner.step.load(Ordering::Relaxed), text);
    }

    /// Writes one line of output, without its line break.
    pub fn line(&self, step: u16, stream: LogStream, line: &[u8]) {
        let step = match self.inner.whole.load(Ordering::Relaxed) {
            true => NO_STEP,
            false => step,
        };
        self.inner.step.store(step, Ordering::Relaxed);
        let masked = self.inner.masks.mask(line);
        let now = self.inner.clock.wall().as_millis();
        if let Some(queue) = &self.inner.queue {
            return queue.push(LogRecord {
                time_ms: now,
                step,
                stream,
                payload: masked.to_vec(),
            });
        }
        let mut writer = self.writer();
        let Some(open) = writer.as_mut() else {
            return;
        };
        if let Err(err) = open.append(now, step, stream, &masked) {
            // A lost log must not fail the work, so warn once.
            warn!(error = %error_chain(&err), "Failed to write an attempt's log; further output \
                is discarded.");
            *writer = None;
        }
    }

    /// The forms that this log masks.
    pub fn masks(&self) -> &SecretForms {
        &self.inner.masks
    }

    /// The text as the log would show it, for reasons and details.
    pub fn masked(&self, text: &str) -> String {
        String::from_utf8_lossy(&self.inner.masks.mask(text.as_bytes())).into_owned()
    }

    /// Uploads new lines to a remote store until the log ends, so that users can tail it. A log in
    /// the members' folder is uploaded from when the worker leaves that.
    pub fn spawn_uploader(&self, tasks: &TaskRegistry) {
        let (clock, log) = (self.inner.clock.clone(), Arc::downgrade(&self.inner));
        let blocking = tasks.clone();
        tasks.spawn("carry-log", TaskPolicy::BACKGROUND, async move {
            loop {
                clock.sleep(CARRY_EVERY).await;
                if log.upgrade().is_some_and(|log| !log.store.is_cache()) {
                    continue;
                }
                let log = Weak::clone(&log);
                // Stop when the log has ended or has no writers.
                let carrying = move || log.upgrade().is_some_and(|log| log.upload());
                if !blocking.blocking("carry-log", carrying).await? {
                    return Ok::<_, oast_daemon::task::JobLost>(());
                }
            }
        });
    }

    /// Returns a guard that ends the log when dropped, in case the attempt is stopped.
    pub fn end_on_drop(&self, tasks: &TaskRegistry) -> LogEndGuard {
        LogEndGuard {
            log: self.clone(),
            tasks: tasks.clone(),
        }
    }

    /// Makes all written lines durable. Blocks.
    pub fn sync(&self) {
        if let Some(queue) = &self.inner.queue {
            // An uploaded log becomes durable on the member.
            let is_uploaded = lock_ignoring_poison(&self.inner.uploader).is_some();
            queue.flush(!is_uploaded);
        }
        if self.inner.upload() {
            return;
        }
        if let Some(open) = self.writer().as_mut()
            && let Err(err) = open.sync()
        {
            warn!(error = %error_chain(&err), "Failed to sync an attempt's log to disk.");
        }
    }

    /// Ends the log: followers stop. Blocks.
    pub fn finish(&self) {
        lock_ignoring_poison(&self.inner.in_folder).take();
        let now = self.inner.clock.wall().as_millis();
        if let Some(queue) = &self.inner.queue {
            queue.finish(now, self.inner.step.load(Ordering::Relaxed));
        }
        let result = match self.writer().take() {
            Some(open) => open.finish(now).map(drop),
            None => Ok(()),
        };
        let uploader = lock_ignoring_poison(&self.inner.uploader).take();
        let carried = uploader.map_or(Ok(()), LogCourier::finish);
        if let Err(err) = result.and(carried) {
            warn!(error = %error_chain(&err), "Failed to close an attempt's log.");
        }
    }

    fn writer(&self) -> MutexGuard<'_, Option<LogWriter>> {
        lock_ignoring_poison(&self.inner.writer)
    }
}

/// Ends a log on drop unless it has already ended, so that followers of a stopped attempt are
/// notified too.
#[derive(Debug)]
pub struct LogEndGuard {
    log: TaskLog,
    tasks: TaskRegistry,
}

impl Drop for LogEndGuard {
    fn drop(&mut self) {
        // Do not wait for the lock: an upload may be stuck on an unresponsive farm.
        let is_carried = match self.log.inner.uploader.try_lock() {
            Ok(uploader) => uploader.is_some(),
            Err(_) => true,
        };
        let is_queued = self.log.inner.queue.as_ref().is_some_and(LogQueue::is_open);
        if is_carried || is_queued || self.log.writer().is_some() {
            self.log
                .end("stopped: its lease has ended, or the worker is stopping");
            let log = self.log.clone();
            self.tasks.detach("log-finish", move || log.finish());
        }
    }
}

impl LogInner {
    /// Moves a log from the members' folder to the cache, once the store is one.
    fn leave_folder(&self) -> Result<(), LogSegmentError> {
        // Held throughout, so that the log does not end halfway.
        let mut in_folder = lock_ignoring_poison(&self.in_folder);
        let Some(key) = in_folder.take_if(|_| self.store.is_cache()) else {
            return Ok(());
        };
        if let Some(queue) = &self.queue {
            queue.move_to(self.store.clone());
        }
        if let Some(open) = lock_ignoring_poison(&self.writer).as_mut() {
            open.move_to(&self.store)?;
        }
        *lock_ignoring_poison(&self.uploader) = self.store.log_uploader(&key)?;
        Ok(())
    }

    /// Uploads new lines to the remote store. False if there is no uploader.
    fn upload(&self) -> bool {
        if let Err(err) = self.leave_folder() {
            warn!(error = %error_chain(&err), "Failed to move an attempt's log out of `store_dir`.");
        }
        let mut uploader = lock_ignoring_poison(&self.uploader);
        let Some(uploader) = uploader.as_mut() else {
            return false;
        };
        if let Err(err) = uploader.upload() {
            warn!(error = %error_chain(&err), "Failed to upload an attempt's log; retrying.");
        }
        true
    }
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use oast_daemon::clock::SystemClock;

    use super::*;

    #[test]
    fn a_carriage_return_neither_hides_a_message_nor_reveals_a_secret() {
        let folder = tempfile::tempdir().unwrap();
        let store = ArtifactStore::open(folder.path().try_into().unwrap()).unwrap();
        let key = SegmentKey::of_evidence("web", 1, 1);
        let secrets = std::iter::once("hunter\rgatherer");
        let log = TaskLog::begin(&store, &key, SystemClock::shared(), secrets).unwrap();
        log.engine(0, "step `one\rtwo\n3` got hunter\rgatherer");
        log.finish();
        let records = store
            .read_log(&key)
            .unwrap()
            .read(0, 1 << 20)
            .unwrap()
            .records;
        let line = String::from_utf8_lossy(&records[0].payload);
        assert!(line.starts_with(r"step `one\rtwo\n3` got "), "{line}");
        assert!(
            !line.contains("hunter") && !line.contains("gatherer"),
            "{line}"
        );
    }
}
