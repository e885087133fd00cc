//! Keeps the ledger's record of each worker's region and labels.

use oast_ledger::state::{Command, Ledger};
use oast_model::feature::Feature;

use super::{LeaderReconciler, ProposalKey};

impl LeaderReconciler {
    /// Call it before leases are granted, because the ledger checks them against these records.
    /// Sessions outlast a rise of the cluster version, so their start would be too early.
    pub(super) fn locate_workers(&mut self, view: &Ledger) {
        if !view.has(Feature::Placement) {
            return;
        }
        let mut proposals = Vec::new();
        for (_, connected) in self.term_state.sessions() {
            let session = &connected.session;
            let recorded = view.site_of(session.worker.as_str());
            if !recorded.is_some_and(|site| session.is_at(site))
                && view.workers().get(&session.worker) == Some(&session.incarnation)
            {
                let command = Command::LocateWorker {
                    worker: session.worker.clone(),
                    incarnation: session.incarnation,
                    site: session.site(),
                };
                proposals.push((ProposalKey::Site(session.worker.clone()), command));
            }
        }
        for (key, command) in proposals {
            self.propose(key, command);
        }
    }
}
