//! The connections to one member at a time, and the retries of a call.
//!
//! Any member can serve a call. An unanswered call moves to the next member, for up to
//! [`PATIENCE`], because finished work is expensive to lose. Only that call is repeated, so a
//! transfer resumes where it broke.
//!
//! A kernel keeps at most about 4 MiB in flight on one connection, and older members accept 1 MiB.
//! Transfers therefore spread over several connections, called lanes. The first lane stays open and
//! carries the small calls, so that logs do not queue behind a transfer.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_artifacts::RemoteStoreError;
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::metrics::Counter;
use oast_daemon::secret::Secret;
use oast_proto::worker::v1::store_client::StoreClient;
use oast_tls::{MemberAddress, MemberDialer};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};
use tracing::debug;

use crate::address::MemberAddresses;
use crate::credentials::authorized_request;
use crate::renew;

/// Time from the first failure of a call until it is given up.
const PATIENCE: Duration = Duration::from_secs(120);
/// The same for [`CallKind::Optional`].
const IMPATIENCE: Duration = Duration::from_secs(5);
/// Timeout for the response to a small call.
pub(super) const ANSWER: Duration = Duration::from_secs(60);
/// Timeout for a bulk call, enough for all calls of a transfer to share 1 Mbit/s.
const BULK_ANSWER: Duration = Duration::from_secs(6 * 60);
/// A connection is pinged after this long without data, and is dead after as long again.
const PING: Duration = Duration::from_secs(20);
/// Initial and maximum backoff between attempts.
const PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];
/// Maximum response size: the manifest of a 0.5 TiB disk, or a few chunks.
const MESSAGE_MAX: usize = 20 << 20;
/// Bytes that a member may send on a lane before it hears back.
const WINDOW: u32 = 16 << 20;
/// Connections to a member.
const LANES: usize = 5;
/// Unused lanes are closed after one or two of these, because a member's connections are limited.
const IDLE: Duration = Duration::from_secs(30);

/// Decides a call's lane and time limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    /// A small call without whose response the work is simply repeated.
    Optional,
    Small,
    /// Carries megabytes.
    Bulk,
}

#[derive(Debug)]
pub(super) struct MemberConnection {
    addresses: MemberAddresses,
    dialer: MemberDialer,
    token: Option<Secret<String>>,
    pub(super) clock: SharedClock,
    retries: Counter,
    /// The round-robin index of the current member.
    turn: AtomicUsize,
    lanes: [Lane; LANES],
    loads: LaneLoads,
}

#[derive(Debug, Default)]
struct Lane {
    /// The connection, and the turn for which it was made.
    open: tokio::sync::Mutex<Option<(usize, Channel)>>,
    was_used: AtomicBool,
}

/// The number of bulk calls on each lane.
#[derive(Debug, Default)]
struct LaneLoads(Mutex<[usize; LANES]>);

/// Counts a bulk call until it is dropped.
struct BulkCall<'l> {
    loads: &'l LaneLoads,
    lane: usize,
}

impl LaneLoads {
    fn lock(&self) -> MutexGuard<'_, [usize; LANES]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A lone call takes the first lane, since a handshake would cost more than the call.
    fn begin(&self) -> BulkCall<'_> {
        let mut loads = self.lock();
        let lane = match loads.iter().all(|calls| *calls == 0) {
            true => 0,
            false => (1..LANES).min_by_key(|lane| loads[*lane]).unwrap_or(0),
        };
        loads[lane] += 1;
        BulkCall { loads: self, lane }
    }
}

impl Drop for BulkCall<'_> {
    fn drop(&mut self) {
        self.loads.lock()[self.lane] -= 1;
    }
}

impl MemberConnection {
    pub(super) fn new(
        addresses: MemberAddresses,
        dialer: MemberDialer,
        token: Option<Secret<String>>,
        clock: SharedClock,
        retries: Counter,
    ) -> MemberConnection {
        MemberConnection {
            turn: AtomicUsize::new(addresses.first_turn()),
            addresses,
            dialer,
            token,
            clock,
            retries,
            lanes: Default::default(),
            loads: LaneLoads::default(),
        }
    }

    /// Makes a call, with as many members as it takes.
    pub(super) async fn request<Q, A, Answered>(
        &self,
        kind: CallKind,
        question: Q,
        call: impl Fn(StoreClient<Channel>, tonic::Request<Q>) -> Answered + Send + Sync,
    ) -> Result<A, RemoteStoreError>
    where
        Q: Clone + Send + Sync,
        Answered: Future<Output = Result<Response<A>, Status>> + Send,
    {
        let (limit, patience) = match kind {
            CallKind::Optional => (ANSWER, IMPATIENCE),
            CallKind::Small => (ANSWER, PATIENCE),
            CallKind::Bulk => (BULK_ANSWER, PATIENCE),
        };
        let bulk = (kind == CallKind::Bulk).then(|| self.loads.begin());
        let lane = &self.lanes[bulk.as_ref().map_or(0, |bulk| bulk.lane)];
        // The work does not wait for a second timeout of an optional call.
        let mut failing_since = (kind == CallKind::Optional).then(|| self.clock.monotonic());
        let [mut pause, longest] = PAUSES;
        loop {
            let (turn, member, channel) = self.channel(lane).await;
            let last = match channel {
                Ok(channel) => {
                    let members = StoreClient::new(channel)
                        .max_decoding_message_size(MESSAGE_MAX)
                        .max_encoding_message_size(MESSAGE_MAX);
                    let request = authorized_request(self.token.as_ref(), question.clone());
                    match with_timeout(&*self.clock, limit, call(members, request)).await {
                        Ok(Ok(answer)) => return Ok(answer.into_inner()),
                        Ok(Err(status)) if is_final(status.code()) => {
                            return Err(RemoteStoreError(status.message().to_owned()));
                        }
                        Ok(Err(status)) => status.message().to_owned(),
                        Err(late) => late.to_string(),
                    }
                }
                Err(unreached) => unreached,
            };
            // Calls that fail together advance once, or they could come back to the same member.
            self.turn.fetch_max(turn + 1, Ordering::Relaxed);
            debug!(%member, reason = last, "A member did not respond to a store request; trying the next.");
            let now = self.clock.monotonic();
            if now.saturating_sub(*failing_since.get_or_insert(now)) >= patience {
                return Err(RemoteStoreError(format!(
                    "no member responded within {} s; the last was {member}: {last}",
                    patience.as_secs()
                )));
            }
            self.retries.inc();
            self.clock.sleep(pause).await;
            pause = (pause * 2).min(longest);
        }
    }

    /// The current turn, its member, and the lane's connection to that member.
    async fn channel(&self, lane: &Lane) -> (usize, MemberAddress, Result<Channel, String>) {
        lane.was_used.store(true, Ordering::Relaxed);
        let mut open = lane.open.lock().await;
        let turn = self.turn.load(Ordering::Relaxed);
        let address = self.addresses.pick(turn);
        if let Some((_, channel)) = open.as_ref().filter(|(made_for, _)| *made_for == turn) {
            return (turn, address, Ok(channel.clone()));
        }
        let channel_result = renew::channel_with(address, &self.dialer, for_transfers).await;
        *open = channel_result
            .as_ref()
            .ok()
            .map(|channel| (turn, channel.clone()));
        if open.is_none() {
            // Before the lock is released, so that waiting calls do not dial the same member.
            self.turn.fetch_max(turn + 1, Ordering::Relaxed);
        }
        (turn, address, channel_result.map_err(|err| err.to_string()))
    }

    /// Runs until its runtime stops. A call that is still running keeps its connection.
    pub(super) async fn close_idle_lanes(self: Arc<Self>) {
        loop {
            self.clock.sleep(IDLE).await;
            for lane in &self.lanes[1..] {
                if !lane.was_used.swap(false, Ordering::Relaxed) {
                    lane.open.lock().await.take();
                }
            }
        }
    }
}

fn for_transfers(endpoint: Endpoint) -> Endpoint {
    endpoint
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .http2_keep_alive_interval(PING)
        .keep_alive_timeout(PING)
}

/// Whether another member would return the same error.
fn is_final(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unimplemented
            | Code::ResourceExhausted
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_call_takes_the_first_lane_and_a_transfer_spreads_over_the_others() {
        let loads = LaneLoads::default();
        let mut calls: Vec<BulkCall<'_>> = (0..9).map(|_| loads.begin()).collect();
        assert_eq!(*loads.lock(), [1, 2, 2, 2, 2]);
        calls[0] = loads.begin();
        assert_eq!(*loads.lock(), [0, 3, 2, 2, 2]);
        calls.clear();
        assert_eq!(loads.begin().lane, 0);
    }
}
