//! Revoked content appears in no layer that the farm hands out, in no open bake, and in no version
//! that is not marked as revoked.
//!
//! Below cluster version 3, restoring a version also restores descendants with a revoked layer.
//! That rule is released, so those uses are excused until the upgrade that marks them again.

use oast_ledger::state::{Command, Ledger};
use oast_model::digest::Digest;
use oast_model::feature::Feature;

use super::Wrong;

/// The checker.
#[derive(Debug, Default)]
pub struct Revocations {
    /// One entry for each excused use of a layer.
    excused: Vec<Digest>,
}

impl Revocations {
    /// Observes an applied command; `ledger` is the resulting state.
    pub fn applied(&mut self, ledger: &Ledger, command: &Command) {
        let is_restore = matches!(command, Command::RevokeVersion { reason: None, .. });
        if is_restore && !ledger.has(Feature::TeamRevocations) {
            self.excused = ledger.revoked_in_use();
        } else if ledger.has(Feature::LastingRevocations) {
            self.excused.clear();
        }
    }

    /// Checks a whole state.
    pub fn check_state(&self, ledger: &Ledger) -> Wrong {
        if ledger.revoked().is_empty() {
            return None;
        }
        let used = ledger.revoked_in_use();
        let count = |all: &[Digest], layer: &Digest| all.iter().filter(|it| *it == layer).count();
        let wrong = (used.iter()).find(|layer| count(&used, layer) > count(&self.excused, layer));
        wrong.map(|layer| format!("layer {} is revoked and in use", layer.short()))
    }
}
