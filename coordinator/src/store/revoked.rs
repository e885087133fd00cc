//! Marks revoked layers in the artifact store, where even a worker that cannot reach a member sees
//! them.
//!
//! The ledger is authoritative: if a worker misses a marker, its report of the layer is rejected.
//! Every member writes markers whenever the ledger has more revocations than it has marked.

use std::time::Duration;

use oast_artifacts::{ArtifactStore, StoreError};
use oast_daemon::task::TaskRegistry;
use oast_daemon::telemetry::error_chain;
use oast_disk::layer::manifest::mark_revoked;
use oast_ledger::state::Ledger;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::ledger_client::LedgerClient;

/// Polling interval. A revocation through the API writes its markers immediately.
const LOOK: Duration = Duration::from_secs(1);

/// Runs until shutdown.
pub async fn run(
    farm: LedgerClient,
    store: ArtifactStore,
    tasks: TaskRegistry,
    shutdown: CancellationToken,
) {
    let (mut marked, mut marked_in) = (0, None);
    loop {
        let view = farm.view();
        // Revocations are never undone, so comparing counts is enough.
        let count = view.revoked().len();
        if marked_in != view.farm().store {
            // A new store has no markers.
            (marked, marked_in) = (0, view.farm().store.clone());
        }
        if count > marked && !farm.store().report().state.is_unfit() {
            let store = store.clone();
            let marking = farm.store().run(&tasks, "mark-revoked", move || {
                write_revocation_markers(&store, &view)
            });
            match marking.await {
                Ok(Ok(())) => {
                    info!(count, "Marked revoked layers.");
                    marked = count;
                }
                Ok(Err(error)) => warn!(
                    error = %error_chain(&error),
                    "Failed to mark revoked layers; will retry."
                ),
                Err(fault) => warn!(error = %fault, "Failed to mark revoked layers."),
            }
        } else {
            drop(view);
        }
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            () = farm.clock().sleep(LOOK) => {}
        }
    }
}

/// Writes a marker for every revoked layer. Blocks.
///
/// # Errors
/// A marker cannot be written to the store.
pub fn write_revocation_markers(store: &ArtifactStore, ledger: &Ledger) -> Result<(), StoreError> {
    let mut result = Ok(());
    for (layer, revocation) in ledger.revoked().iter() {
        match mark_revoked(store, *layer, &revocation.reason) {
            Err(err) if err.is_unreachable() => return Err(err),
            // One unreadable record must not leave the other layers usable.
            marked => result = result.and(marked),
        }
    }
    result
}
