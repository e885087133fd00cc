//! Proves to the leader that a reserved worker has the artifacts that it reports.

use bytes::Bytes;
use oast_artifacts::ArtifactStore;
use oast_daemon::task::TaskRegistry;
use oast_daemon::telemetry::error_chain;
use oast_model::ids::LeaseToken;
use oast_model::task::{TaskAssignment, TaskReport};
use tracing::warn;

use super::RunnerOptions;

/// Computes the proofs of one lease. The default computes none.
#[derive(Clone, Debug, Default)]
pub(super) struct PossessionProver(Option<(LeaseToken, ArtifactStore, TaskRegistry)>);

impl PossessionProver {
    pub(super) fn new(assignment: &TaskAssignment, options: &RunnerOptions) -> PossessionProver {
        let parts = || {
            (
                assignment.token,
                options.store.clone(),
                options.tasks.clone(),
            )
        };
        PossessionProver(assignment.needs_proof.then(parts))
    }

    /// The proof for a report. Empty if none is needed, or if it cannot be computed; in the second
    /// case the leader ends the attempt.
    pub(super) async fn prove(&self, report: &TaskReport) -> Bytes {
        let Some((token, store, tasks)) = self.0.clone() else {
            return Bytes::new();
        };
        let artifacts = report.artifacts();
        if artifacts.is_empty() {
            return Bytes::new();
        }
        let compute = move || store.possession_proof(artifacts, token);
        let problem = match tasks.blocking("prove-possession", compute).await {
            Ok(Ok(proof)) => return Bytes::copy_from_slice(proof.as_bytes()),
            Ok(Err(error)) => error_chain(&error).to_string(),
            Err(lost) => error_chain(&lost).to_string(),
        };
        warn!(
            problem,
            "Cannot prove that this worker has a task's result."
        );
        Bytes::new()
    }
}
