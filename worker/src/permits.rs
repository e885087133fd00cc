//! Rate-limit permits for cloud calls. The limits apply to all workers together, so each call first
//! requests a permit from the leader.
//!
//! ```text
//! request -> leader: send now, send after a delay, request again later, or not within the deadline
//!         -> no leader: a local budget with a quarter of each limit, initially empty
//! ```
//!
//! A permit takes under a millisecond, while a cloud call takes hundreds.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::secret::Secret;
use oast_model::budget::{CallBudget, CallerRank, LimitFeedback, PermitDecision, RateLimit};
use oast_model::codec::Packed as _;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::workers_client::WorkersClient;
use tokio::sync::watch;
use tonic::transport::Channel;
use tracing::debug;

use crate::credentials::authorized_request;

/// Timeout for the leader's response.
const ANSWER: Duration = Duration::from_secs(2);
/// The number of workers that can continue without a leader before they exceed a limit together.
const ALONE: u32 = 4;
/// Maximum limit feedback entries queued for the next request; older ones are useless.
const HEARD_MAX: usize = 64;

/// Decides when a cloud may be called.
#[tonic::async_trait]
pub trait CallPermits: std::fmt::Debug + Send + Sync + 'static {
    /// Returns when a call that counts against these limits may be sent, or when to request again
    /// ([`CallBudget::request_permit`]).
    ///
    /// # Errors
    /// The required wait, if it exceeds `within`. No permit was consumed.
    async fn ask(
        &self,
        limits: &[RateLimit],
        rank: CallerRank,
        within: Duration,
    ) -> Result<PermitDecision, Duration>;

    /// Records the cloud's feedback about a limit.
    fn hear(&self, heard: LimitFeedback);
}

/// Requests permits from the leader over the session's connection.
#[derive(Debug)]
pub struct LeaderPermits {
    channel: watch::Receiver<Option<Channel>>,
    token: Option<Secret<String>>,
    clock: SharedClock,
    heard: Mutex<Vec<LimitFeedback>>,
    own: Mutex<Option<CallBudget>>,
}

impl LeaderPermits {
    /// `channel` holds the connection to the leader while there is one.
    pub fn new(
        channel: watch::Receiver<Option<Channel>>,
        token: Option<Secret<String>>,
        clock: SharedClock,
    ) -> LeaderPermits {
        LeaderPermits {
            channel,
            token,
            clock,
            heard: Mutex::default(),
            own: Mutex::default(),
        }
    }

    async fn request_from_leader(
        &self,
        limits: &[RateLimit],
        rank: CallerRank,
        within: Duration,
    ) -> Option<Result<PermitDecision, Duration>> {
        let open = self.channel.borrow().clone()?;
        let feedback = std::mem::take(&mut *lock_ignoring_poison(&self.heard));
        let wire_request = wire::ReserveCallRequest {
            limits: limits.iter().map(|limit| limit.pack().into()).collect(),
            within_ms: saturating_millis(within),
            heard: feedback
                .iter()
                .map(|feedback| feedback.pack().into())
                .collect(),
            first: rank == CallerRank::First,
            called: rank == CallerRank::Called,
        };
        let mut request = authorized_request(self.token.as_ref(), wire_request);
        request.set_timeout(ANSWER);
        let mut leader = WorkersClient::new(open);
        let answer = match with_timeout(&*self.clock, ANSWER, leader.reserve_call(request)).await {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(status)) => {
                debug!(code = ?status.code(), reason = status.message(), "No leader is available to issue rate-limit permits.");
                return None;
            }
            Err(_) => return None,
        };
        Some(match (answer.reserved, answer.again) {
            (true, _) => Ok(PermitDecision::Send(answer.wait_ms)),
            (false, true) => Ok(PermitDecision::Again(answer.wait_ms)),
            (false, false) => Err(Duration::from_millis(answer.wait_ms)),
        })
    }

    /// The fallback budget when other workers' usage is unknown.
    fn request_from_fallback(
        &self,
        limits: &[RateLimit],
        within: Duration,
    ) -> Result<PermitDecision, Duration> {
        let now = saturating_millis(self.clock.monotonic());
        let part = |limit: &RateLimit| RateLimit {
            bucket: limit.bucket.clone(),
            per_minute: (limit.per_minute / ALONE).max(1),
            burst: (limit.burst / ALONE).max(1),
        };
        let limits: Vec<RateLimit> = limits.iter().map(part).collect();
        let mut own = lock_ignoring_poison(&self.own);
        let budget = own.get_or_insert_with(|| CallBudget::drained_at(now));
        let reserved = budget.reserve(&limits, now, saturating_millis(within));
        reserved
            .map(PermitDecision::Send)
            .map_err(Duration::from_millis)
    }
}

#[tonic::async_trait]
impl CallPermits for LeaderPermits {
    async fn ask(
        &self,
        limits: &[RateLimit],
        rank: CallerRank,
        within: Duration,
    ) -> Result<PermitDecision, Duration> {
        match self.request_from_leader(limits, rank, within).await {
            Some(answer) => {
                // The fallback budget starts empty again the next time that it is needed.
                *lock_ignoring_poison(&self.own) = None;
                answer
            }
            None => self.request_from_fallback(limits, within),
        }
    }

    fn hear(&self, feedback: LimitFeedback) {
        let mut all = lock_ignoring_poison(&self.heard);
        all.retain(|known| known.limit.bucket != feedback.limit.bucket || known.closed_ms > 0);
        if all.len() < HEARD_MAX {
            all.push(feedback);
        }
    }
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn saturating_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use oast_daemon::clock::ManualClock;

    use super::*;

    #[tokio::test]
    async fn without_a_leader_a_worker_uses_a_fraction_of_the_rate_limit() {
        let clock = ManualClock::default();
        let channel = watch::Sender::new(None);
        let calls = LeaderPermits::new(channel.subscribe(), None, Arc::new(clock.clone()));
        let limit = [RateLimit {
            bucket: "reads".to_owned(),
            per_minute: 240,
            burst: 400,
        }];
        let minute = Duration::from_secs(60);
        let turn = calls.ask(&limit, CallerRank::New, minute).await;
        assert_eq!(
            turn,
            Ok(PermitDecision::Send(1_000)),
            "a quarter of four a second"
        );
        clock.advance(minute);
        let turn = calls.ask(&limit, CallerRank::New, minute).await;
        assert_eq!(turn, Ok(PermitDecision::Send(0)));
    }
}
