//! Stores an attempt's evidence of failed instances.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use oast_artifacts::{ArtifactStore, EVIDENCE_PER_BATCH, LogStream, SegmentKey};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::metrics::CounterFamily;
use oast_daemon::task::TaskRegistry;
use oast_daemon::telemetry::error_chain;
use oast_model::ids::LeaseToken;
use oast_model::names::FleetName;
use oast_proto::v1;
use prost::Message as _;

use super::OPTIONAL_LOG_PATIENCE;
use super::log::TaskLog;

/// Writes the documents of one attempt. Clones share its limit.
#[derive(Clone, Debug)]
pub struct EvidenceWriter {
    store: ArtifactStore,
    clock: SharedClock,
    tasks: TaskRegistry,
    outcomes: CounterFamily,
    reserved: Arc<AtomicU64>,
}

impl EvidenceWriter {
    /// Creates the writer for one attempt.
    pub fn new(
        store: ArtifactStore,
        clock: SharedClock,
        tasks: TaskRegistry,
        outcomes: CounterFamily,
    ) -> EvidenceWriter {
        EvidenceWriter {
            store,
            clock,
            tasks,
            outcomes,
            reserved: Arc::default(),
        }
    }

    /// The number of the next document; `None` if the attempt has as many as it may.
    pub fn reserve(&self) -> Option<u64> {
        let number = self.reserved.fetch_add(1, Ordering::Relaxed);
        if number >= EVIDENCE_PER_BATCH {
            self.outcomes.with(&["skipped"]).inc();
            return None;
        }
        Some(number)
    }

    /// Stores a document. A store that hangs delays this only briefly, as it must not hold up a
    /// rollback.
    pub async fn write(
        &self,
        fleet: &FleetName,
        token: LeaseToken,
        number: u64,
        evidence: &v1::InstanceEvidence,
    ) -> Result<(), String> {
        let key = SegmentKey::of_evidence(&fleet.external(), token.as_u64(), number);
        let (log, _) = TaskLog::begin_queued(
            &self.store,
            &key,
            self.clock.clone(),
            std::iter::empty(),
            &self.tasks,
            OPTIONAL_LOG_PATIENCE,
        )
        .map_err(|err| error_chain(&err).to_string())?;
        log.line(0, LogStream::Stdout, &evidence.encode_to_vec());
        let outcome = match evidence.problem.is_empty() {
            true => "complete",
            false => "partial",
        };
        self.outcomes.with(&[outcome]).inc();
        let (sender, finished) = tokio::sync::oneshot::channel();
        self.tasks.detach("evidence-finish", move || {
            log.finish();
            // The batch may have stopped waiting.
            let _ = sender.send(());
        });
        let waiting = with_timeout(&*self.clock, OPTIONAL_LOG_PATIENCE, finished);
        match waiting.await {
            Ok(Ok(())) => Ok(()),
            _ => Err("the store is not responding".to_owned()),
        }
    }
}
