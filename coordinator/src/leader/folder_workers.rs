//! Which workers may still write to the store's folder, so that a migration can wait for them.

use std::collections::BTreeMap;
use std::sync::{MutexGuard, PoisonError};

use oast_model::names::WorkerName;
use oast_proto::worker::v1::StoreUse;

use super::LeaderService;
use super::term_state::SessionId;

impl LeaderService {
    pub(super) fn store_uses(&self) -> MutexGuard<'_, BTreeMap<SessionId, StoreUse>> {
        let uses = self.store_uses.lock();
        uses.unwrap_or_else(PoisonError::into_inner)
    }

    /// A worker that has neither a session nor a lease leaves the folder before its next task.
    pub(super) fn find_folder_workers(&self) -> Vec<(WorkerName, String)> {
        let reconciler = self.reconciler();
        let (view, uses) = (self.farm.view(), self.store_uses());
        let holders = view.leases().iter().map(|(_, lease)| &lease.worker);
        let mut workers: BTreeMap<_, _> = holders.map(|worker| (worker, None)).collect();
        for (id, connected) in reconciler.term_state().sessions() {
            // The session's hello is recorded a moment after the session.
            let store_use = uses.get(&id).copied().unwrap_or(StoreUse::Folder);
            workers.insert(&connected.session.worker, Some(store_use));
        }
        let folder_workers = workers.into_iter().filter_map(|(worker, store_use)| {
            Some((worker.clone(), why_it_may_write(store_use)?.to_owned()))
        });
        folder_workers.collect()
    }
}

/// `store_use` is None for a worker without a session.
fn why_it_may_write(store_use: Option<StoreUse>) -> Option<&'static str> {
    match store_use {
        Some(StoreUse::Members) => None,
        Some(StoreUse::Folder) => {
            Some("it still writes to the folder; if it is stuck, restart the worker")
        }
        Some(StoreUse::Unspecified) => {
            Some("its version does not report whether it uses the folder; upgrade or stop it")
        }
        None => Some(
            "it holds a lease but is not connected; wait until it reconnects or the lease expires",
        ),
    }
}
