//! Caches one token per audience and renews it before it expires.
//!
//! ```text
//! none, expired  -> one caller requests a token, and all others wait for it
//! expiring soon  -> one caller renews it while the others use the old token; on failure the
//!                   old token is used until it expires, and renewal is retried after a delay
//! rejected (401) -> discarded, unless it has already been replaced
//! ```
//!
//! Expiry uses the monotonic clock, because a token's lifetime is a duration and the wall clock can
//! jump.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tracing::warn;

use super::fetch::{FetchContext, TokenFetchError, fetch_token};
use super::{AzureCredential, EntraToken};
use crate::cloud::CloudEndpoints;
use oast_daemon::secret::Secret;

/// A token is renewed this long before it expires, or after half its lifetime if that is later.
const EARLY: Duration = Duration::from_secs(300);
/// How long a caller without a token waits for one.
const WAIT: Duration = Duration::from_secs(60);
/// How long to wait when renewing a token that is still valid; later callers retry.
const GLANCE: Duration = Duration::from_secs(5);
/// The retry delay after a failed renewal, while the old token is still valid.
const PAUSE: Duration = Duration::from_secs(30);

/// The tokens of one credential.
pub struct TokenCache {
    credential: AzureCredential,
    cloud: CloudEndpoints,
    means: FetchContext,
    kept: Mutex<BTreeMap<String, Arc<AudienceSlot>>>,
}

/// The cache entry for one audience.
#[derive(Default)]
struct AudienceSlot {
    now: Mutex<Option<CachedToken>>,
    /// Held by the caller that is fetching a token.
    asking: tokio::sync::Mutex<()>,
}

#[derive(Clone)]
struct CachedToken {
    bearer: Arc<Secret<String>>,
    renew: Duration,
    end: Duration,
}

impl fmt::Debug for TokenCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenCache")
            .field("credential", &self.credential)
            .finish_non_exhaustive()
    }
}

impl AudienceSlot {
    fn lock_token(&self) -> MutexGuard<'_, Option<CachedToken>> {
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The cached token if it is still valid, and whether it should be renewed.
    fn valid_token(&self, now: Duration) -> Option<(Arc<Secret<String>>, bool)> {
        let cached_token = self.lock_token();
        let cached_token = cached_token
            .as_ref()
            .filter(|cached_token| now < cached_token.end)?;
        Some((cached_token.bearer.clone(), now >= cached_token.renew))
    }
}

impl TokenCache {
    /// Creates an empty cache.
    #[must_use]
    pub fn new(
        credential: AzureCredential,
        cloud: CloudEndpoints,
        means: FetchContext,
    ) -> TokenCache {
        TokenCache {
            credential,
            cloud,
            means,
            kept: Mutex::new(BTreeMap::new()),
        }
    }

    fn slot(&self, audience: &str) -> Arc<AudienceSlot> {
        let mut slots = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        slots.entry(audience.to_owned()).or_default().clone()
    }

    /// Returns a valid token.
    ///
    /// # Errors
    /// No valid token is cached, and fetching one failed.
    pub async fn token(&self, audience: &str) -> Result<Arc<Secret<String>>, TokenFetchError> {
        let slot = self.slot(audience);
        let clock = &self.means.clock;
        let (guard, patience) = match slot.valid_token(clock.monotonic()) {
            Some((bearer, false)) => return Ok(bearer),
            // Another caller is already renewing; use the current token.
            Some((bearer, true)) => match slot.asking.try_lock() {
                Ok(guard) => (guard, GLANCE),
                Err(_) => return Ok(bearer),
            },
            None => (slot.asking.lock().await, WAIT),
        };
        // The previous lock holder may have fetched one.
        if let Some((bearer, false)) = slot.valid_token(clock.monotonic()) {
            return Ok(bearer);
        }
        let began = clock.monotonic();
        let fetched = fetch_token(
            &self.credential,
            &self.cloud,
            audience,
            &self.means,
            patience,
        )
        .await;
        let outcome = match fetched {
            Ok(token) => Ok(self.store_token(&slot, began, token)),
            Err(error) => {
                let now = clock.monotonic();
                match slot.valid_token(now) {
                    Some((bearer, _)) => {
                        warn!(%error, audience, "Failed to renew a token; still using the old one.");
                        if let Some(cached_token) = slot.lock_token().as_mut() {
                            cached_token.renew = now + PAUSE;
                        }
                        Ok(bearer)
                    }
                    None => Err(error),
                }
            }
        };
        drop(guard);
        outcome
    }

    fn store_token(
        &self,
        slot: &AudienceSlot,
        began: Duration,
        token: EntraToken,
    ) -> Arc<Secret<String>> {
        let bearer = Arc::new(token.bearer);
        let early = EARLY.min(token.life / 2);
        *slot.lock_token() = Some(CachedToken {
            bearer: bearer.clone(),
            renew: began + (token.life - early),
            end: began + token.life,
        });
        bearer
    }

    /// Discards a rejected token, unless it has already been renewed.
    pub fn invalidate(&self, audience: &str, bearer: &Secret<String>) {
        let slot = self.slot(audience);
        let mut cached_token = slot.lock_token();
        let same =
            |cached_token: &CachedToken| cached_token.bearer.matches(bearer.expose().as_bytes());
        if cached_token.as_ref().is_some_and(same) {
            *cached_token = None;
        }
    }
}
