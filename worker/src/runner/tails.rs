//! Stores the last log lines of the instances that an attempt replaces or deletes.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use oast_artifacts::{ArtifactStore, LogStream, SegmentKey};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::task::TaskRegistry;
use oast_daemon::telemetry::error_chain;
use oast_model::ids::LeaseToken;
use oast_model::names::FleetName;
use oast_proto::worker::v1::InstanceLogTail;
use prost::Message as _;

use super::OPTIONAL_LOG_PATIENCE;
use super::log::{LogEndGuard, TaskLog};

/// How long a batch waits for the store after each instance, and at its end. The writing goes on.
const STORE_PATIENCE: Duration = Duration::from_millis(250);

/// Writes the tails of one attempt to one segment, which the first of them creates.
#[derive(Clone, Debug)]
pub struct TailWriter {
    store: ArtifactStore,
    clock: SharedClock,
    tasks: TaskRegistry,
    segment: Arc<OnceLock<Result<OpenSegment, String>>>,
}

#[derive(Debug)]
struct OpenSegment {
    log: TaskLog,
    _end: LogEndGuard,
}

impl TailWriter {
    /// Creates the writer for one attempt.
    pub fn new(store: ArtifactStore, clock: SharedClock, tasks: TaskRegistry) -> TailWriter {
        TailWriter {
            store,
            clock,
            tasks,
            segment: Arc::default(),
        }
    }

    /// Stores a tail.
    pub async fn write(
        &self,
        fleet: &FleetName,
        token: LeaseToken,
        tail: &InstanceLogTail,
    ) -> Result<(), String> {
        let segment = self.segment.get_or_init(|| self.open(fleet, token));
        let log = &segment.as_ref().map_err(String::clone)?.log;
        log.line(0, LogStream::Stdout, &tail.encode_length_delimited_to_vec());
        self.wait_briefly(log, TaskLog::sync).await;
        Ok(())
    }

    /// Ends the segment. An upload is accepted only while the lease lasts.
    pub async fn close(&self) {
        if let Some(Ok(segment)) = self.segment.get() {
            self.wait_briefly(&segment.log, TaskLog::finish).await;
        }
    }

    fn open(&self, fleet: &FleetName, token: LeaseToken) -> Result<OpenSegment, String> {
        let (log, _) = TaskLog::begin_queued(
            &self.store,
            &SegmentKey::of_tails(&fleet.external(), token.as_u64()),
            self.clock.clone(),
            std::iter::empty(),
            &self.tasks,
            OPTIONAL_LOG_PATIENCE,
        )
        .map_err(|err| error_chain(&err).to_string())?;
        Ok(OpenSegment {
            _end: log.end_on_drop(&self.tasks),
            log,
        })
    }

    async fn wait_briefly(&self, log: &TaskLog, work: fn(&TaskLog)) {
        let (log, (sender, done)) = (log.clone(), tokio::sync::oneshot::channel());
        self.tasks.detach("store-tail", move || {
            work(&log);
            // The batch may have stopped waiting.
            let _ = sender.send(());
        });
        // The log reports its own errors, and none of them may hold up a rollback.
        let _ = with_timeout(&*self.clock, STORE_PATIENCE, done).await;
    }
}
