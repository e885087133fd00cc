//! Revoked content appears in no layer that the farm hands out, in no open bake, and in no version
//! that is not marked as revoked.

use oast_ledger::state::Ledger;

use super::Wrong;

/// Checks a whole state.
pub fn check_revocations(ledger: &Ledger) -> Wrong {
    if ledger.revoked().is_empty() {
        return None;
    }
    let used = ledger.revoked_in_use().into_iter().next();
    used.map(|layer| format!("layer {} is revoked and in use", layer.short()))
}
