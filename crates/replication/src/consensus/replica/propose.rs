//! Proposes commands and stamps them with the leader's time.

use oast_types::time::Timestamp;

use super::{CallerTicket, ClockReading, ProposeError, RaftReplica};
use crate::consensus::core::ProposalRefusal;
use crate::consensus::counters::add_to_counter;
use crate::consensus::entry;
use crate::consensus::machine::{EncodedCommand, StateMachine};
use crate::store::log::LogStore;
use crate::store::state::StateRoot;

/// The proposers waiting for an entry.
pub(super) struct EntryWaiters {
    pub(super) term: u64,
    pub(super) tickets: Vec<CallerTicket>,
}

impl<M: StateMachine, L: LogStore, R: StateRoot> RaftReplica<M, L, R> {
    /// Proposes commands in batches. Each ticket gets exactly one result. If the log rejects one
    /// command, all later ones are rejected too, so a later command is never applied without the
    /// earlier ones.
    pub fn propose(&mut self, commands: Vec<(CallerTicket, EncodedCommand)>, time: ClockReading) {
        let mut refused = None;
        let mut tickets = Vec::new();
        let mut batch = Vec::new();
        let mut bytes = 0;
        for (ticket, command) in commands {
            let size = command.body.len();
            if size > self.options.max_command_bytes {
                let limit = self.options.max_command_bytes;
                self.side
                    .refuse(ticket, ProposeError::TooLarge { bytes: size, limit });
                continue;
            }
            let full = batch.len() >= self.options.max_entry_commands
                || bytes + size > self.options.max_entry_bytes;
            if full && !batch.is_empty() {
                let entry = (std::mem::take(&mut tickets), std::mem::take(&mut batch));
                self.propose_entry(entry, time, &mut refused);
                bytes = 0;
            }
            bytes += size;
            tickets.push(ticket);
            batch.push(command);
        }
        if !batch.is_empty() {
            self.propose_entry((tickets, batch), time, &mut refused);
        }
    }

    fn propose_entry(
        &mut self,
        (tickets, batch): (Vec<CallerTicket>, Vec<EncodedCommand>),
        time: ClockReading,
        before: &mut Option<ProposalRefusal>,
    ) {
        let proposed = match *before {
            Some(refused) => Err(refused),
            None => {
                let now_ms = self.now_ms(time);
                self.core.propose(entry::encode(now_ms, batch))
            }
        };
        *before = proposed.err();
        match proposed {
            Ok(position) => {
                add_to_counter(&self.counters.proposals_accepted, tickets.len() as u64);
                add_to_counter(&self.counters.entries_proposed, 1);
                let waiting = EntryWaiters {
                    term: position.term,
                    tickets,
                };
                self.side.waiting.insert(position.index, waiting);
            }
            Err(refused) => {
                let (error, counter) = match refused {
                    ProposalRefusal::NotLeader { leader } => (
                        ProposeError::NotLeader { leader },
                        &self.counters.proposals_refused,
                    ),
                    // Commands never change the membership.
                    ProposalRefusal::Overloaded | ProposalRefusal::ChangePending => (
                        ProposeError::Overloaded,
                        &self.counters.proposals_overloaded,
                    ),
                };
                add_to_counter(counter, tickets.len() as u64);
                for ticket in tickets {
                    self.side.refuse(ticket, error);
                }
            }
        }
    }

    /// Leader time for an entry proposed now.
    pub(super) fn now_ms(&mut self, time: ClockReading) -> u64 {
        let (wall, applied) = (time.wall_ms, self.side.mark.now_ms);
        let at = Timestamp::from_millis;
        let now = self
            .clock
            .read(self.core.term(), time.monotonic, at(wall), at(applied));
        now.as_millis()
    }
}
