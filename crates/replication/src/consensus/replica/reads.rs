//! Linearizable reads through raft's read index.
//!
//! Concurrent reads share one request to the leader. Requests and responses can be lost (no leader,
//! no commit in its term yet, a dropped message), so an unanswered request is retried under a new
//! context until its readers time out. Earlier requests stay valid: if the round trip exceeds the
//! retry interval, the first response arrives first and is as good as any later one.

use std::collections::BTreeMap;

use raft::ReadState;

use super::{CallerTicket, ReplicaOutput, ReplicaReadError};
use crate::consensus::core::RaftCore;
use crate::consensus::machine::StateMachine;
use crate::consensus::options::RaftOptions;
use crate::store::log::LogStore;

/// Maximum number of waiting readers.
const MAX_READERS: usize = 65_536;

/// Greater than any request number.
const NOT_ASKED: u64 = u64::MAX;

#[derive(Clone, Copy)]
struct WaitingReader {
    ticket: CallerTicket,
    /// The first read index request sent for this reader. A response to it or to any later one
    /// suffices.
    since: u64,
    /// The tick after which the read times out.
    until: u64,
}

struct ReadIndexRequest {
    readers: Vec<WaitingReader>,
    asked: u64,
}

pub(super) struct PendingReads {
    incarnation: u64,
    next: u64,
    retry_ticks: u64,
    timeout_ticks: u64,
    count: usize,
    new: Vec<WaitingReader>,
    /// No request for `new` is sent before this tick, because no leader is available.
    hold_until: u64,
    asked: BTreeMap<u64, ReadIndexRequest>,
    /// Readers whose read index is known, keyed by that index, which must be applied first.
    ready: BTreeMap<u64, Vec<WaitingReader>>,
}

impl PendingReads {
    pub(super) fn new(incarnation: u64, options: &RaftOptions) -> Self {
        PendingReads {
            incarnation,
            next: 0,
            retry_ticks: options.read_retry_ticks,
            timeout_ticks: options.read_timeout_ticks,
            count: 0,
            new: Vec::new(),
            hold_until: 0,
            asked: BTreeMap::new(),
            ready: BTreeMap::new(),
        }
    }

    pub(super) fn add_reader<M: StateMachine>(
        &mut self,
        ticket: CallerTicket,
        now: u64,
        outputs: &mut Vec<ReplicaOutput<M>>,
    ) {
        if self.count >= MAX_READERS {
            outputs.push(ReplicaOutput::ReadReady(
                ticket,
                Err(ReplicaReadError::Overloaded),
            ));
            return;
        }
        self.count += 1;
        self.new.push(WaitingReader {
            ticket,
            since: NOT_ASKED,
            until: now + self.timeout_ticks,
        });
    }

    pub(super) fn tick<M: StateMachine>(&mut self, now: u64, outputs: &mut Vec<ReplicaOutput<M>>) {
        let overdue: Vec<u64> = self
            .asked
            .iter()
            .filter(|(_, question)| question.asked + self.retry_ticks <= now)
            .map(|(context, _)| *context)
            .collect();
        for context in overdue {
            if let Some(question) = self.asked.remove(&context) {
                self.new.extend(question.readers);
            }
        }
        let mut expired = Vec::new();
        let mut keep = |readers: &mut Vec<WaitingReader>| {
            readers.retain(|reader| {
                let waits = reader.until > now;
                if !waits {
                    expired.push(reader.ticket);
                }
                waits
            });
            !readers.is_empty()
        };
        keep(&mut self.new);
        self.ready.retain(|_, readers| keep(readers));
        self.count -= expired.len();
        for ticket in expired {
            outputs.push(ReplicaOutput::ReadReady(
                ticket,
                Err(ReplicaReadError::Unavailable),
            ));
        }
    }

    /// Sends one request for all readers that arrived since the last call.
    pub(super) fn flush<L: LogStore>(&mut self, core: &mut RaftCore<L>, now: u64) {
        if self.new.is_empty() || now < self.hold_until {
            return;
        }
        self.next += 1;
        let context = [self.incarnation.to_be_bytes(), self.next.to_be_bytes()].concat();
        if core.read(context) {
            let mut readers = std::mem::take(&mut self.new);
            for reader in &mut readers {
                reader.since = reader.since.min(self.next);
            }
            self.asked.insert(
                self.next,
                ReadIndexRequest {
                    readers,
                    asked: now,
                },
            );
        } else {
            self.hold_until = now + 1;
        }
    }

    /// Handles responses and serves every reader whose index is applied. Returns how many were
    /// served.
    pub(super) fn serve<M: StateMachine>(
        &mut self,
        states: Vec<ReadState>,
        applied: u64,
        outputs: &mut Vec<ReplicaOutput<M>>,
    ) -> u64 {
        for state in states {
            let (incarnation, number) = state.request_ctx.split_at_checked(8).unwrap_or_default();
            if incarnation != self.incarnation.to_be_bytes() {
                continue;
            }
            let number = number
                .try_into()
                .map(u64::from_be_bytes)
                .unwrap_or_default();
            let answered_reads = self.take_answered(number);
            if !answered_reads.is_empty() {
                self.ready
                    .entry(state.index)
                    .or_default()
                    .extend(answered_reads);
            }
        }
        let mut served = 0;
        while let Some(first) = self.ready.first_entry()
            && *first.key() <= applied
        {
            for reader in first.remove() {
                outputs.push(ReplicaOutput::ReadReady(reader.ticket, Ok(applied)));
                served += 1;
                self.count -= 1;
            }
        }
        served
    }

    /// Takes the readers covered by this request or an earlier one.
    fn take_answered(&mut self, number: u64) -> Vec<WaitingReader> {
        let mut answered_reads = Vec::new();
        let mut take = |readers: &mut Vec<WaitingReader>| {
            answered_reads.extend(readers.extract_if(.., |reader| reader.since <= number));
            !readers.is_empty()
        };
        take(&mut self.new);
        self.asked.retain(|_, question| take(&mut question.readers));
        answered_reads
    }
}
