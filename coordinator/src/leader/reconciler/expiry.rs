//! Proposes the expiry of image versions, with what the leader knows about instances.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_ledger::state::{Command, EXPIRE_MAX, Ledger, RunningVersions};
use oast_model::feature::Feature;
use oast_model::names::ImageName;
use oast_model::resource::ProviderKind;

use super::{LeaderReconciler, ProposalKey};

/// The interval between two searches for expired versions, each of which reads all versions.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

impl LeaderReconciler {
    /// Call it after the fleets are reconciled, which decides whether an observation is current.
    pub(super) fn expire_versions(&mut self, view: &Ledger, now: Duration) {
        if !view.has(Feature::VersionExpiry) {
            return;
        }
        if !view.farm().has_gallery && self.has_gallery_worker() {
            // Versions must not expire before the ledger knows that they have copies.
            self.propose(ProposalKey::Gallery, Command::RecordGallery);
            return;
        }
        if now < self.next_expiry {
            return;
        }
        self.next_expiry = now + SEARCH_INTERVAL;
        if view.images().iter().all(|(_, image)| image.keep.is_none()) {
            return;
        }
        let mut running = RunningVersions::default();
        for name in view.fleets().keys() {
            let observation = self.term_state.observation(name);
            running.add(
                name,
                observation.filter(|observation| observation.look >= self.looks.number(name)),
            );
        }
        let mut expired: BTreeMap<ImageName, BTreeSet<u32>> = BTreeMap::new();
        for version in view.expired_versions(&running) {
            let numbers = expired.entry(version.image).or_default();
            if numbers.len() < EXPIRE_MAX {
                numbers.insert(version.number);
            }
        }
        for (image, numbers) in expired {
            let key = ProposalKey::Expiry(image.clone());
            self.propose(key, Command::ExpireVersions { image, numbers });
        }
    }

    fn has_gallery_worker(&self) -> bool {
        let azure = ProviderKind::Azure.as_str();
        let mut sessions = self.term_state.sessions();
        sessions.any(|(_, connected)| connected.session.providers.contains(azure))
    }
}
