//! Pipelines many writes from one caller.
//!
//! ```text
//! push -> queued -> flush -> leader's log (local or forwarded) -> next: results
//!            ^                                   |
//!            '------ jittered back-off <---------' no leader, overload, outcome unknown
//! ```
//!
//! Writes that are flushed together share log entries and an fsync. Each has a request id, so one
//! with an unknown outcome is simply proposed again. No task is spawned, and only the cancel-safe
//! [`PipelinedWrites::next`] waits. The caller limits the number of writes in flight.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use oast_daemon::retry::{RandomJitter, RetryBackoff, RetryPolicy};
use oast_ledger::state::{Command, CommandRequest};
use oast_model::principal::Principal;
use oast_proto::peer::v1::peer_client::PeerClient;
use oast_replication::consensus::handle::{BatchedOutcome, ReplicaHandle};
use oast_replication::consensus::machine::{EncodedCommand, StateMachine as _};
use oast_replication::consensus::replica::ProposeError;
use oast_replication::consensus::transport::grpc::{propose_many_request, propose_outcome};
use tokio::sync::mpsc;
use tonic::transport::Channel;

use super::{
    AppliedWrite, LedgerClient, WRITE_DEADLINE, WriteError, deadline_error, final_error,
    forward_error, write_result,
};
use crate::state_machine::LedgerMachine;

/// Maximum commands forwarded to the leader in one call.
const CARRY_MAX: usize = 256;
/// Maximum bytes forwarded in one call, unless a single command is larger.
const CARRY_BYTES: usize = 1 << 20;
/// Maximum results received at once.
const RESULTS_MAX: usize = 1024;
/// The retry policy for undecided writes. Each write has its own [`WRITE_DEADLINE`].
const AGAIN: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(20),
    most: Duration::from_millis(250),
    within: Duration::MAX,
};

struct PendingWrite<T> {
    tag: T,
    command: EncodedCommand,
    since: Duration,
}

/// In-flight writes; `T` is the caller's tag for each.
pub struct PipelinedWrites<T> {
    farm: LedgerClient,
    next: u64,
    pending: BTreeMap<u64, PendingWrite<T>>,
    bytes: usize,
    queued: Vec<u64>,
    again: Vec<u64>,
    again_at: Option<Duration>,
    retries: RetryBackoff,
    sender: mpsc::Sender<BatchedOutcome<LedgerMachine>>,
    receiver: mpsc::Receiver<BatchedOutcome<LedgerMachine>>,
    carried: FuturesUnordered<BoxFuture<'static, Vec<BatchedOutcome<LedgerMachine>>>>,
}

impl<T> std::fmt::Debug for PipelinedWrites<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PipelinedWrites")
            .field("pending", &self.pending.len())
            .field("bytes", &self.bytes)
            .finish_non_exhaustive()
    }
}

impl<T> PipelinedWrites<T> {
    /// Creates an empty pipeline for at most `most` in-flight writes.
    ///
    /// # Panics
    /// If `most` is zero.
    pub fn new(farm: LedgerClient, most: usize) -> PipelinedWrites<T> {
        // The channel holds at most one outcome per write, because a write is proposed again only
        // after its outcome was received.
        let (sender, receiver) = mpsc::channel(most);
        PipelinedWrites {
            farm,
            next: 0,
            pending: BTreeMap::new(),
            bytes: 0,
            queued: Vec::new(),
            again: Vec::new(),
            again_at: None,
            retries: AGAIN.begin(Duration::ZERO),
            sender,
            receiver,
            carried: FuturesUnordered::new(),
        }
    }

    /// The number of writes in flight.
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    /// Whether no write is in flight.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// The total size of the commands in flight.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a retry is backing off, so that new writes would only queue behind it.
    pub fn is_backing_off(&self) -> bool {
        !self.again.is_empty()
    }

    /// Queues a write for the next [`PipelinedWrites::flush`].
    ///
    /// # Panics
    /// If the write has no request id, which retries need, or if the in-flight limit is exceeded.
    pub fn push(&mut self, tag: T, request: &CommandRequest) {
        assert!(request.request_id.is_some(), "a write among many has an id");
        assert!(
            self.pending.len() < self.sender.max_capacity(),
            "the caller bounds what is under way"
        );
        let command = LedgerMachine::encode(request);
        self.bytes += command.body.len();
        self.next += 1;
        let since = self.farm.clock.monotonic();
        let pending = PendingWrite {
            tag,
            command,
            since,
        };
        self.pending.insert(self.next, pending);
        self.queued.push(self.next);
    }

    /// Proposes the queued writes.
    pub fn flush(&mut self) {
        if self.queued.is_empty() {
            return;
        }
        let queued = std::mem::take(&mut self.queued);
        if self.farm.leading().is_some() {
            let commands = self.commands(&queued);
            self.farm.handle.propose_many(commands, &self.sender);
            return;
        }
        let Ok((leader, channel)) = self.farm.leader_link() else {
            self.again.extend(queued);
            self.schedule_retry();
            return;
        };
        let mut batch = Vec::new();
        let mut bytes = 0;
        for (number, command) in self.commands(&queued) {
            let size = command.body.len();
            if batch.len() >= CARRY_MAX || (bytes + size > CARRY_BYTES && !batch.is_empty()) {
                self.start_forwarding(leader, channel.clone(), std::mem::take(&mut batch));
                bytes = 0;
            }
            bytes += size;
            batch.push((number, command));
        }
        self.start_forwarding(leader, channel, batch);
    }

    fn commands(&self, numbers: &[u64]) -> Vec<(u64, EncodedCommand)> {
        let pending_command =
            |number: &u64| Some((*number, self.pending.get(number)?.command.clone()));
        numbers.iter().filter_map(pending_command).collect()
    }

    fn start_forwarding(
        &mut self,
        leader: u64,
        channel: Channel,
        batch: Vec<(u64, EncodedCommand)>,
    ) {
        let farm = self.farm.clone();
        self.carried
            .push(Box::pin(forward_batch(farm, leader, channel, batch)));
    }

    /// Waits for results. Returns at least one if any write is in flight.
    pub async fn next(&mut self) -> Vec<(T, Result<AppliedWrite, WriteError>)> {
        loop {
            let mut outcomes = Vec::new();
            let clock = self.farm.clock.clone();
            let wake = self.again_at;
            let woken = async {
                match wake {
                    Some(at) => clock.sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // Biased: results free up capacity, and there may be many.
                biased;
                _ = self.receiver.recv_many(&mut outcomes, RESULTS_MAX) => {}
                Some(found) = self.carried.next(), if !self.carried.is_empty() => outcomes = found,
                () = woken => {
                    self.again_at = None;
                    self.queued.append(&mut self.again);
                    self.flush();
                    continue;
                }
            }
            let completions = self.handle_outcomes(outcomes);
            if !completions.is_empty() {
                return completions;
            }
        }
    }

    fn handle_outcomes(
        &mut self,
        outcomes: Vec<BatchedOutcome<LedgerMachine>>,
    ) -> Vec<(T, Result<AppliedWrite, WriteError>)> {
        let now = self.farm.clock.monotonic();
        let deadline = self.farm.pipeline_deadline;
        let mut completions = Vec::with_capacity(outcomes.len());
        for (number, outcome) in outcomes {
            let Some(pending) = self.pending.get(&number) else {
                continue;
            };
            let late = now.saturating_sub(pending.since) >= deadline;
            let result = match outcome {
                Ok(applied) => {
                    self.retries.reset();
                    write_result(applied.answer.seq, applied.answer.result)
                }
                Err(err @ ProposeError::TooLarge { .. }) => Err(final_error(err)),
                Err(err) if late => Err(deadline_error(err, deadline)),
                Err(_) => {
                    self.again.push(number);
                    continue;
                }
            };
            if let Some(pending) = self.pending.remove(&number) {
                self.bytes -= pending.command.body.len();
                completions.push((pending.tag, result));
            }
        }
        self.schedule_retry();
        completions
    }

    fn schedule_retry(&mut self) {
        if self.again.is_empty() || self.again_at.is_some() {
            return;
        }
        let now = self.farm.clock.monotonic();
        let pause = self.retries.pause(now, None, &RandomJitter);
        self.again_at = Some(now + pause.unwrap_or(AGAIN.most));
    }
}

/// A batch of writes by the leader.
#[derive(Debug)]
pub struct LeaderBatch {
    /// Commands that were rejected before being proposed.
    refused: Vec<(usize, WriteError)>,
    count: usize,
    outcomes: mpsc::Receiver<BatchedOutcome<LedgerMachine>>,
}

impl LeaderBatch {
    pub(super) fn propose<'a>(
        handle: &ReplicaHandle<LedgerMachine>,
        commands: impl IntoIterator<Item = Result<&'a Command, WriteError>>,
    ) -> LeaderBatch {
        let mut refused = Vec::new();
        let mut accepted = Vec::new();
        for (place, command) in commands.into_iter().enumerate() {
            match command {
                Ok(command) => {
                    let request = CommandRequest {
                        principal: Principal::farm(),
                        request_id: None,
                        command: command.clone(),
                    };
                    accepted.push((place as u64, LedgerMachine::encode(&request)));
                }
                Err(error) => refused.push((place, error)),
            }
        }
        let count = accepted.len().max(1);
        let (sender, outcomes) = mpsc::channel(count);
        handle.propose_many(accepted, &sender);
        LeaderBatch {
            refused,
            count,
            outcomes,
        }
    }

    /// Waits for some results, by index. Empty once all have been returned.
    pub async fn next(&mut self) -> Vec<(usize, Result<AppliedWrite, WriteError>)> {
        if !self.refused.is_empty() {
            let refused = self.refused.drain(..);
            return refused.map(|(place, error)| (place, Err(error))).collect();
        }
        let mut outcomes = Vec::new();
        self.outcomes.recv_many(&mut outcomes, self.count).await;
        let to_result = |(place, outcome): BatchedOutcome<LedgerMachine>| {
            let result = match outcome {
                Ok(applied) => write_result(applied.answer.seq, applied.answer.result),
                Err(error) => Err(final_error(error)),
            };
            (usize::try_from(place).unwrap_or(usize::MAX), result)
        };
        outcomes.into_iter().map(to_result).collect()
    }
}

/// Forwards commands to the leader. Each gets an outcome even if the call fails.
async fn forward_batch(
    farm: LedgerClient,
    leader: u64,
    channel: Channel,
    batch: Vec<(u64, EncodedCommand)>,
) -> Vec<BatchedOutcome<LedgerMachine>> {
    let (numbers, commands): (Vec<u64>, Vec<EncodedCommand>) = batch.into_iter().unzip();
    let request = propose_many_request(farm.handle.peer_header(leader), commands);
    let call = farm.to_peer(request, WRITE_DEADLINE);
    let mut outcomes = match PeerClient::new(channel).propose_many(call).await {
        Ok(response) => response.into_inner().outcomes.into_iter(),
        Err(status) => {
            let error = forward_error(&status);
            return numbers.into_iter().map(|n| (n, Err(error))).collect();
        }
    };
    let outcome = |number| {
        let outcome = outcomes.next().map(propose_outcome::<LedgerMachine>);
        (number, outcome.unwrap_or(Err(ProposeError::Unknown)))
    };
    numbers.into_iter().map(outcome).collect()
}
