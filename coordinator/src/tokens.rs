//! Looks up bearer tokens in the ledger, for the API, hosted Git and the internal port.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use oast_ledger::state::{Ledger, TOKEN_USES_MAX};
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::principal::{Principal, PrincipalKind};
use oast_model::time::Timestamp;

/// How often a stream revalidates its token.
pub const KNOWN_FOR: Duration = Duration::from_secs(2);

/// The hash under which the ledger stores a token.
pub fn hash_token(token: &str) -> String {
    Digest::of(token.as_bytes()).to_string()
}

/// The principal of a token; None if it is unknown or expired.
pub fn token_principal(view: &Ledger, token: &str, now: Timestamp) -> Option<Principal> {
    let token_record = view
        .token(&hash_token(token))
        .filter(|token_record| !token_record.is_expired(now));
    view.holder(token_record?)
}

/// The hashes of tokens whose use is not recorded yet. Clones share the set.
#[derive(Clone, Debug, Default)]
pub struct TokenUses(Arc<Mutex<BTreeSet<String>>>);

impl TokenUses {
    /// Notes that a token was accepted, unless the ledger has a recent use.
    pub fn note(&self, view: &Ledger, hash: &str, now: Timestamp) {
        if is_use_due(view, hash, now) {
            let mut hashes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            hashes.insert(hash.to_owned());
        }
    }

    /// Removes as many as fit into one command. Another member may have recorded some meanwhile.
    pub fn take(&self, view: &Ledger, now: Timestamp) -> BTreeSet<String> {
        let mut hashes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let batch = std::iter::from_fn(|| hashes.pop_first());
        let due = batch.filter(|hash| is_use_due(view, hash, now));
        due.take(TOKEN_USES_MAX).collect()
    }
}

fn is_use_due(view: &Ledger, hash: &str, now: Timestamp) -> bool {
    let token = view.token(hash).filter(|_| view.has(Feature::TeamMembers));
    token.is_some_and(|token| token.principal.kind == PrincipalKind::User && token.is_use_due(now))
}
