//! Tracks how long this worker can safely assume that it holds its leases.
//!
//! A lease ends only by a command. The leader expires one only after a full TTL since the last
//! heartbeat that *it received*. No lease of the session can therefore expire before `sent + ttl`
//! of the last acknowledged heartbeat, and [`LeaderContact`] stores that deadline. A member acknowledges
//! a heartbeat only after confirming that it was the leader when it arrived.
//!
//! Work without external side effects ignores the deadline: it continues, and its result counts
//! unless a higher token exists. Work on shared resources calls [`HeldLease::permit`] before each
//! change and pauses without a permit.

use std::sync::Arc;
use std::time::Duration;

use oast_daemon::clock::{SharedClock, with_timeout};
use oast_model::ids::LeaseToken;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The minimum remaining lease time for starting a change.
const CHANGE_MIN: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LastContact {
    /// The monotonic send time of the newest heartbeat that the leader has received.
    sent: Option<Duration>,
    ttl: Duration,
}

/// The deadline until which the worker's leases are known to be valid. All of a worker's leases
/// share it.
#[derive(Debug)]
pub struct LeaderContact {
    clock: SharedClock,
    margin: Duration,
    heard: watch::Sender<LastContact>,
}

impl LeaderContact {
    /// Starts without contact. `margin` is the safety margin before leases can expire.
    pub fn new(clock: SharedClock, margin: Duration) -> LeaderContact {
        LeaderContact {
            clock,
            margin,
            heard: watch::Sender::new(LastContact::default()),
        }
    }

    /// Records that the leader received the message sent at `sent` (monotonic), so leases are valid
    /// for `ttl` from then.
    pub fn confirm(&self, sent: Duration, ttl: Duration) {
        self.heard.send_if_modified(|heard| {
            let newer = heard.sent.is_none_or(|before| before < sent) || heard.ttl != ttl;
            if newer {
                heard.sent = Some(heard.sent.map_or(sent, |before| before.max(sent)));
                heard.ttl = ttl;
            }
            newer
        });
    }

    /// The monotonic deadline for modifying shared resources.
    pub fn until(&self) -> Option<Duration> {
        let last_contact = *self.heard.borrow();
        // A lease shorter than two margins would never allow anything.
        let margin = self.margin.min(last_contact.ttl / 2);
        Some(last_contact.sent? + last_contact.ttl.saturating_sub(margin))
    }

    /// The remaining time for changes, if it is sufficient.
    fn left(&self) -> Option<Duration> {
        let left = self.until()?.saturating_sub(self.clock.monotonic());
        (left >= CHANGE_MIN).then_some(left)
    }
}

/// The lease was ended by a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("lease {token} has ended")]
pub struct LeaseEnded {
    /// The lease's token.
    pub token: LeaseToken,
}

/// One lease that this worker holds.
#[derive(Clone, Debug)]
pub struct HeldLease {
    /// Its fencing token.
    pub token: LeaseToken,
    ended: CancellationToken,
    contact: Arc<LeaderContact>,
}

impl HeldLease {
    /// A lease that ends when `end_token` is cancelled.
    pub fn new(
        token: LeaseToken,
        end_token: CancellationToken,
        contact: Arc<LeaderContact>,
    ) -> HeldLease {
        HeldLease {
            token,
            ended: end_token,
            contact,
        }
    }

    /// Waits until shared resources may be modified and returns for how long. Cancel-safe.
    ///
    /// # Errors
    /// When the lease has been ended.
    pub async fn permit(&self) -> Result<Duration, LeaseEnded> {
        let mut contact_updates = self.contact.heard.subscribe();
        loop {
            if self.ended.is_cancelled() {
                return Err(LeaseEnded { token: self.token });
            }
            contact_updates.mark_unchanged();
            if let Some(left) = self.contact.left() {
                return Ok(left);
            }
            tokio::select! {
                () = self.ended.cancelled() => {}
                // The sender lives in `self.contact`, so it is never gone.
                _ = contact_updates.changed() => {}
            }
        }
    }

    /// Runs a change for as long as heartbeats extend its permit. Returns `None` if the permit ends
    /// first, and the change's outcome is then unknown.
    pub async fn while_permitted<T>(&self, change: impl Future<Output = T>) -> Option<T> {
        let mut change = std::pin::pin!(change);
        while !self.ended.is_cancelled() {
            let left = self.contact.left()?;
            if let Ok(done) = with_timeout(&*self.contact.clock, left, &mut change).await {
                return Some(done);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use oast_daemon::clock::{Clock, ManualClock};

    use super::*;

    fn lease(clock: &Arc<ManualClock>) -> (HeldLease, Arc<LeaderContact>, CancellationToken) {
        let contact = Arc::new(LeaderContact::new(clock.clone(), Duration::from_secs(1)));
        let ended = CancellationToken::new();
        let token = LeaseToken::from_u64(7);
        (
            HeldLease::new(token, ended.clone(), contact.clone()),
            contact,
            ended,
        )
    }

    #[tokio::test]
    async fn a_change_continues_while_heartbeats_arrive_and_no_longer() {
        let clock = Arc::new(ManualClock::default());
        let (lease, contact, _ended) = lease(&clock);
        let (ttl, beat) = (Duration::from_secs(5), Duration::from_secs(2));
        contact.confirm(clock.monotonic(), ttl);
        let changing = lease.while_permitted(std::future::pending::<()>());
        tokio::pin!(changing);
        for _ in 0..10 {
            assert!(futures_util::poll!(&mut changing).is_pending());
            clock.advance(beat);
            contact.confirm(clock.monotonic(), ttl);
        }
        assert!(futures_util::poll!(&mut changing).is_pending());
        clock.advance(beat * 2);
        assert_eq!(changing.await, None);
    }

    #[tokio::test]
    async fn changes_pause_shortly_before_the_lease_can_expire_and_resume_after_contact() {
        let clock = Arc::new(ManualClock::default());
        let (lease, contact, _ended) = lease(&clock);
        let ttl = Duration::from_secs(5);
        contact.confirm(clock.monotonic(), ttl);
        assert_eq!(lease.permit().await, Ok(Duration::from_secs(4)));
        clock.advance(Duration::from_secs(4));
        let waiting = lease.permit();
        tokio::pin!(waiting);
        let now = futures_util::poll!(&mut waiting);
        assert!(
            now.is_pending(),
            "4 s after the heartbeat nothing may change"
        );
        contact.confirm(clock.monotonic(), ttl);
        assert_eq!(waiting.await, Ok(Duration::from_secs(4)));
    }

    #[tokio::test]
    async fn an_ended_lease_permits_nothing_even_with_contact() {
        let clock = Arc::new(ManualClock::default());
        let (lease, contact, ended) = lease(&clock);
        contact.confirm(clock.monotonic(), Duration::from_secs(5));
        ended.cancel();
        assert_eq!(lease.permit().await, Err(LeaseEnded { token: lease.token }));
    }

    #[test]
    fn a_reply_to_an_older_heartbeat_does_not_shorten_the_lease() {
        let clock = Arc::new(ManualClock::default());
        let (_, contact, _) = lease(&clock);
        let ttl = Duration::from_secs(4);
        contact.confirm(Duration::from_secs(9), ttl);
        contact.confirm(Duration::from_secs(3), ttl);
        assert_eq!(contact.until(), Some(Duration::from_secs(12)));
    }
}
