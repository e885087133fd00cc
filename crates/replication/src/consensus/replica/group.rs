//! Tracks membership changes from request to response.
//!
//! ```text
//! change -> planned -> entry (index, term) -> applied -> [joint, left automatically] -> Ok
//!    |          |             |                  '- skipped by all members: PassedOver
//!    |          |             '- leadership lost, or no majority in time: Unknown
//!    '----------'- rejected, or already done: reported once a quorum confirms leadership
//! ```
//!
//! A leader that was paused may not know that it has been replaced. A response that needs no log
//! entry could then describe stale membership, so it is recomputed after a read index.
//!
//! raft-rs silently replaces a configuration change that it rejects with an empty entry. The
//! outcome is therefore taken from the entry applied at the proposal's index, never from the
//! proposal being accepted.

use std::collections::BTreeMap;

use super::{CallerTicket, RaftReplica, ReplicaError, ReplicaOutput, ReplicaReadError};
use crate::consensus::change::{
    self, ChangeContext, ChangeError, ChangeOutcome, ChangePlan, MembershipChange,
};
use crate::consensus::core::ProposalRefusal;
use crate::consensus::entry;
use crate::consensus::machine::StateMachine;
use crate::store::log::{LogPosition, LogStore};
use crate::store::state::StateRoot;

/// Minimum ticks between introductions of the same member.
const INTRODUCE_TICKS: u64 = 20;

/// A membership change with a waiting caller.
struct PendingChange {
    term: u64,
    ticket: CallerTicket,
    request_id: String,
    changed: ChangeOutcome,
    /// The tick after which it times out.
    until: u64,
    /// The change was applied, but the joint configuration has not been left yet.
    applied: bool,
}

/// A request whose result needs no log entry.
struct PendingQuery {
    request_id: String,
    change: MembershipChange,
}

/// The immediate outcome of a request.
enum ChangeStart {
    /// The result depends on a log entry.
    Waits,
    /// A result that does not depend on leadership.
    Sure(Result<ChangeOutcome, ChangeError>),
    /// A result that is valid only if this member is still the leader.
    Unsure(Result<ChangeOutcome, ChangeError>),
}

/// See the module's documentation.
#[derive(Default)]
pub(super) struct MembershipChanges {
    pending: BTreeMap<u64, PendingChange>,
    asked: BTreeMap<CallerTicket, PendingQuery>,
    /// Members whose details were proposed to the log, with the tick before which they are not
    /// proposed again.
    introduced: BTreeMap<u64, u64>,
}

fn refusal_error(refused: ProposalRefusal) -> ChangeError {
    match refused {
        ProposalRefusal::NotLeader { leader } => ChangeError::NotLeader { leader },
        ProposalRefusal::Overloaded => ChangeError::Overloaded,
        ProposalRefusal::ChangePending => ChangeError::Pending,
    }
}

impl<M: StateMachine, L: LogStore, R: StateRoot> RaftReplica<M, L, R> {
    /// Changes the membership. The ticket must not also be used for a read, and gets exactly one
    /// result once the change takes effect. A repeated `request_id` gets the result of the first
    /// request.
    pub fn change(&mut self, ticket: CallerTicket, request_id: &str, change: &MembershipChange) {
        match self.begin_change(ticket, request_id, change) {
            ChangeStart::Waits => {}
            ChangeStart::Sure(answer) => self.respond_to_change(ticket, answer),
            ChangeStart::Unsure(_) => {
                let query = PendingQuery {
                    request_id: request_id.to_owned(),
                    change: change.clone(),
                };
                self.changes.asked.insert(ticket, query);
                self.read(ticket);
            }
        }
    }

    /// Consumes the read results that confirm membership requests.
    pub(super) fn confirm_changes(&mut self) {
        let pending_query = &self.changes.asked;
        if pending_query.is_empty() {
            return;
        }
        let ours = |output: &mut ReplicaOutput<M>| matches!(output, ReplicaOutput::ReadReady(ticket, _) if pending_query.contains_key(ticket));
        let confirmed: Vec<_> = self.side.outputs.extract_if(.., ours).collect();
        for output in confirmed {
            if let ReplicaOutput::ReadReady(ticket, result) = output
                && let Some(pending_query) = self.changes.asked.remove(&ticket)
            {
                self.finish_query(ticket, &pending_query, result);
            }
        }
    }

    fn finish_query(
        &mut self,
        ticket: CallerTicket,
        query: &PendingQuery,
        result: Result<u64, ReplicaReadError>,
    ) {
        let answer = match result {
            Err(ReplicaReadError::Overloaded) => Err(ChangeError::Overloaded),
            Err(ReplicaReadError::Stopped) => Err(ChangeError::Stopped),
            // No quorum confirmed the result.
            Err(ReplicaReadError::Unavailable) => Err(ChangeError::NotLeader { leader: None }),
            Ok(_) => match self.begin_change(ticket, &query.request_id, &query.change) {
                ChangeStart::Waits => return,
                ChangeStart::Sure(answer) | ChangeStart::Unsure(answer) => answer,
            },
        };
        self.respond_to_change(ticket, answer);
    }

    fn respond_to_change(
        &mut self,
        ticket: CallerTicket,
        answer: Result<ChangeOutcome, ChangeError>,
    ) {
        self.side
            .outputs
            .push(ReplicaOutput::Changed(ticket, answer));
    }

    /// The leader's state for planning a change; `None` on other members.
    pub(super) fn change_context(&self) -> Option<ChangeContext<'_>> {
        let meta = self.core.meta()?;
        if !self.core.leads() {
            return None;
        }
        let matched = self.core.peers().into_iter();
        Some(ChangeContext {
            us: meta.identity.member,
            members: &meta.members,
            conf: &meta.conf_state,
            answered: self.responsive_members(),
            matched: matched
                .filter(|peer| !peer.snapshot)
                .map(|peer| (peer.member, peer.matched))
                .collect(),
            skewed: self.skewed(),
            last: self.core.last_index(),
            promote_lag: self.options.promote_lag,
            whole: self.snapshot.kept,
        })
    }

    fn begin_change(
        &mut self,
        ticket: CallerTicket,
        request_id: &str,
        change: &MembershipChange,
    ) -> ChangeStart {
        if self.core.leads() && change.removes_member() {
            self.sync_history();
        }
        let nobody = ChangeError::NotLeader {
            leader: self.core.leader(),
        };
        let Some(change_context) = self.change_context() else {
            return ChangeStart::Sure(Err(nobody));
        };
        // Until the leader has the full state, its configuration may not be the latest.
        if !self.core.leads_with_full_state() {
            return ChangeStart::Sure(Err(ChangeError::NotLeader { leader: None }));
        }
        let (position, changed) = match change::plan_change(change, request_id, &change_context) {
            Err(refusal) => return ChangeStart::Unsure(Err(refusal)),
            Ok(ChangePlan::Done(done)) => return ChangeStart::Unsure(Ok(done)),
            Ok(ChangePlan::HandOver(to)) => {
                self.core.transfer(to);
                return ChangeStart::Sure(Ok(ChangeOutcome { members: vec![to] }));
            }
            Ok(ChangePlan::HandOverFirst(to)) => {
                self.core.transfer(to);
                return ChangeStart::Sure(Err(ChangeError::HandingOver { to }));
            }
            Ok(ChangePlan::Configure(conf, changed)) => (self.core.propose_change(conf), changed),
            Ok(ChangePlan::Note(context, changed)) => (self.propose_note(context), changed),
        };
        let position = match position {
            Ok(position) => position,
            Err(error) => return ChangeStart::Sure(Err(refusal_error(error))),
        };
        let pending = PendingChange {
            term: position.term,
            ticket,
            request_id: request_id.to_owned(),
            changed,
            until: self.ticks + self.options.change_timeout_ticks,
            applied: false,
        };
        self.changes.pending.insert(position.index, pending);
        ChangeStart::Waits
    }

    /// Puts an entry without commands into the log.
    pub(super) fn propose_note(
        &mut self,
        context: Vec<u8>,
    ) -> Result<LogPosition, ProposalRefusal> {
        let now_ms = self.now_ms(self.time);
        self.core
            .propose_note(entry::encode_without_commands(now_ms), context)
    }

    /// Handles a member's reported creation stamp and address. The leader appends any new
    /// information to the log.
    pub fn introduce(&mut self, member: u64, stamp: u64, address: &str) {
        let Some(meta) = self.core.meta() else { return };
        let Some(record) = meta.members.known.get(&member) else {
            return;
        };
        let moved = !address.is_empty() && address != record.address;
        if !self.core.leads_with_full_state() || (record.stamp != 0 && !moved) {
            return;
        }
        let wait = self.changes.introduced.get(&member).copied();
        if wait.is_some_and(|until| self.ticks < until) {
            return;
        }
        let bind = MembershipChange::Bind {
            member,
            stamp,
            address: address.to_owned(),
        };
        let planned = self
            .change_context()
            .map(|change_context| change::plan_change(&bind, "", &change_context));
        if let Some(Ok(ChangePlan::Note(context, _))) = planned
            && self.propose_note(context).is_ok()
        {
            let until = self.ticks + INTRODUCE_TICKS;
            self.changes.introduced.insert(member, until);
        }
    }

    pub(super) fn tick_changes(&mut self) {
        let now = self.ticks;
        let late: Vec<u64> = self
            .changes
            .pending
            .iter()
            .filter(|(_, pending)| pending.until < now)
            .map(|(index, _)| *index)
            .collect();
        for index in late {
            if let Some(pending) = self.changes.pending.remove(&index) {
                self.respond_to_change(pending.ticket, Err(ChangeError::Unknown));
            }
        }
        self.changes.introduced.retain(|_, until| *until > now);
        let (us, stamp) = match self.core.meta() {
            Some(meta) => (meta.identity.member, meta.identity.stamp),
            None => return,
        };
        let address = self.address.clone();
        self.introduce(us, stamp, &address);
    }

    /// Responds to changes that have taken effect, and stops if this member was removed.
    pub(super) fn settle_changes(&mut self) -> Result<(), ReplicaError> {
        for (position, outcome) in std::mem::take(&mut self.side.settled) {
            self.side.outputs.push(ReplicaOutput::MembersChanged);
            let Some(mut pending) = self.changes.pending.remove(&position.index) else {
                continue;
            };
            if pending.term != position.term {
                self.respond_to_change(
                    pending.ticket,
                    Err(ChangeError::NotLeader { leader: None }),
                );
                continue;
            }
            match outcome {
                Ok(()) => {
                    pending.applied = true;
                    self.changes.pending.insert(position.index, pending);
                }
                Err(problem) => {
                    let settled = self.core.meta().and_then(|meta| {
                        meta.members.completed_request(&pending.request_id).cloned()
                    });
                    let answer = match settled {
                        // The same request took effect through another leader.
                        Some(settled) => Ok(ChangeOutcome {
                            members: settled.members,
                        }),
                        None => Err(ChangeError::PassedOver { problem }),
                    };
                    self.respond_to_change(pending.ticket, answer);
                }
            }
        }
        if !self.core.joint() {
            let applied_indexes: Vec<u64> = self
                .changes
                .pending
                .iter()
                .filter(|(_, pending)| pending.applied)
                .map(|(index, _)| *index)
                .collect();
            for index in applied_indexes {
                if let Some(pending) = self.changes.pending.remove(&index) {
                    self.respond_to_change(pending.ticket, Ok(pending.changed));
                }
            }
        }
        match self.core.meta() {
            // A removed leader must still inform the other members.
            Some(meta)
                if meta.members.retired(meta.identity.member)
                    && !self.core.joint()
                    && !self.core.leads() =>
            {
                Err(ReplicaError::Removed {
                    member: meta.identity.member,
                })
            }
            _ => Ok(()),
        }
    }

    /// Fails pending changes after losing leadership, because their outcome is unknown.
    pub(super) fn fail_pending_changes(&mut self) {
        for (_, pending) in std::mem::take(&mut self.changes.pending) {
            self.respond_to_change(pending.ticket, Err(ChangeError::Unknown));
        }
    }

    /// Whether a membership change is in progress.
    pub(super) fn changing(&self) -> bool {
        self.core.change_pending()
    }
}
