//! Proposes the rescans that are due.

use std::time::Duration;

use oast_ledger::state::{Command, Ledger};
use oast_model::feature::Feature;
use oast_model::time::Timestamp;

use super::{LeaderReconciler, ProposalKey};

/// The interval between two searches, each of which reads all images and fleets.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

impl LeaderReconciler {
    /// `time` is the ledger's time, by which it decides whether a rescan is due.
    pub(super) fn start_rescans(&mut self, view: &Ledger, time: Timestamp, now: Duration) {
        if !view.has(Feature::Rescans) || now < self.next_rescan {
            return;
        }
        self.next_rescan = now + SEARCH_INTERVAL;
        for version in view.due_rescans(time) {
            let key = ProposalKey::Rescan(version.image.clone(), version.number);
            self.propose(key, Command::StartRescan { version });
        }
    }
}
