//! Queues reports and resends them until the leader responds.
//!
//! There is one queue per lease. Only the head of a queue is in flight, so a lease's reports reach
//! the ledger in order even if a leader dies between two of them. A resent report may be rejected
//! because its first copy was recorded, so only the rejection of a first copy means that the ledger
//! refuses it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use oast_model::codec::Packed as _;
use oast_model::ids::LeaseToken;
use oast_model::task::TaskReport;
use oast_proto::worker::v1 as wire;
use tokio::sync::Notify;

/// Maximum queued reports per lease. A bake step produces two, so this covers many steps.
const QUEUE_MAX: usize = 256;
/// An unacknowledged report is resent after this time, in case the leader dropped it.
const REPEAT_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct PendingReport {
    body: Bytes,
    proof: Bytes,
    last: bool,
    /// Set when it was first sent.
    number: Option<u64>,
    /// The session and time of the newest copy.
    sent: Option<(u64, Duration)>,
    copies: u32,
}

#[derive(Debug, Default)]
struct OutboxState {
    next_number: u64,
    queues: BTreeMap<LeaseToken, VecDeque<PendingReport>>,
}

/// A report that has received its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettledReport {
    /// The lease.
    pub token: LeaseToken,
    /// The report was the lease's last.
    pub last: bool,
    /// The ledger rejects all reports under this lease.
    pub unwanted: bool,
    /// The monotonic send time; `None` if several copies were sent, because the response could be
    /// for any of them.
    pub sent: Option<Duration>,
}

/// All unacknowledged reports.
#[derive(Debug, Default)]
pub struct ReportOutbox {
    state: Mutex<OutboxState>,
    /// Signals that a report may be ready to send.
    due: Notify,
    /// Signals that a report was settled.
    settled: Notify,
}

impl ReportOutbox {
    fn state(&self) -> MutexGuard<'_, OutboxState> {
        // Nothing under this lock panics.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a report, waiting while the lease has too many pending.
    pub async fn push(&self, token: LeaseToken, report: &TaskReport) {
        self.push_with_proof(token, report, Bytes::new()).await;
    }

    /// Like [`ReportOutbox::push`], with a proof of possession for the report's artifacts.
    pub async fn push_with_proof(&self, token: LeaseToken, report: &TaskReport, proof: Bytes) {
        let body = Bytes::from(report.pack());
        let last = matches!(report, TaskReport::Finished(_));
        loop {
            let settled = self.settled.notified();
            tokio::pin!(settled);
            settled.as_mut().enable();
            {
                let mut state = self.state();
                let queue = state.queues.entry(token).or_default();
                if queue.len() < QUEUE_MAX {
                    queue.push_back(PendingReport {
                        body: body.clone(),
                        proof: proof.clone(),
                        last,
                        number: None,
                        sent: None,
                        copies: 0,
                    });
                    break;
                }
            }
            settled.await;
        }
        self.due.notify_one();
    }

    /// Completes when a report may have become due. Spurious wake-ups are possible.
    pub async fn due(&self) {
        self.due.notified().await;
    }

    /// The reports to send now in this session.
    pub fn take_due(&self, session: u64, now: Duration) -> Vec<wire::Report> {
        let mut state = self.state();
        let OutboxState {
            next_number,
            queues,
        } = &mut *state;
        let mut due = Vec::new();
        for (token, queue) in queues {
            let Some(head) = queue.front_mut() else {
                continue;
            };
            let waits = head
                .sent
                .is_some_and(|(in_session, at)| in_session == session && now < at + REPEAT_AFTER);
            if waits {
                continue;
            }
            let number = *head.number.get_or_insert_with(|| {
                *next_number += 1;
                *next_number
            });
            head.sent = Some((session, now));
            head.copies += 1;
            due.push(wire::Report {
                number,
                token: token.as_u64(),
                body: head.body.clone(),
                proof: head.proof.clone(),
            });
        }
        due
    }

    /// Applies the leader's response. None if the report is no longer pending.
    pub fn settle(&self, number: u64, refused: bool) -> Option<SettledReport> {
        let mut state = self.state();
        let token = state.queues.iter().find_map(|(token, queue)| {
            let head = queue.front()?;
            (head.number == Some(number)).then_some(*token)
        })?;
        let queue = state.queues.get_mut(&token)?;
        let head = queue.pop_front()?;
        let unwanted = refused && head.copies == 1;
        if queue.is_empty() || unwanted {
            state.queues.remove(&token);
        }
        drop(state);
        self.due.notify_one();
        self.settled.notify_waiters();
        Some(SettledReport {
            token,
            last: head.last,
            unwanted,
            sent: head.sent.filter(|_| head.copies == 1).map(|(_, at)| at),
        })
    }

    /// Forgets everything under an ended lease.
    pub fn discard(&self, token: LeaseToken) {
        self.state().queues.remove(&token);
        self.settled.notify_waiters();
    }

    /// Leases with unacknowledged reports.
    pub fn tokens(&self) -> Vec<LeaseToken> {
        self.state().queues.keys().copied().collect()
    }

    /// Completes when all reports are acknowledged.
    pub async fn empty(&self) {
        loop {
            let settled = self.settled.notified();
            tokio::pin!(settled);
            settled.as_mut().enable();
            if self.state().queues.is_empty() {
                return;
            }
            settled.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(step: u16) -> TaskReport {
        TaskReport::StepStarted { step }
    }

    fn token(number: u64) -> LeaseToken {
        LeaseToken::from_u64(number)
    }

    #[tokio::test]
    async fn a_lease_sends_one_report_at_a_time_and_repeats_it_in_a_new_session() {
        let outbox = ReportOutbox::default();
        outbox.push(token(5), &step(0)).await;
        outbox.push(token(5), &step(1)).await;
        outbox.push(token(6), &step(0)).await;
        let first = outbox.take_due(1, Duration::ZERO);
        assert_eq!(
            first
                .iter()
                .map(|r| (r.token, r.number))
                .collect::<Vec<_>>(),
            [(5, 1), (6, 2)]
        );
        assert!(outbox.take_due(1, Duration::ZERO).is_empty());
        let again = outbox.take_due(2, Duration::ZERO);
        assert_eq!(again, first, "the same numbers and bodies");
        assert!(outbox.settle(1, false).is_some_and(|s| !s.unwanted));
        let next = outbox.take_due(2, Duration::ZERO);
        assert_eq!((next[0].token, next[0].number), (5, 3));
    }

    #[tokio::test]
    async fn a_refused_resend_counts_as_recorded_but_a_refused_first_report_does_not() {
        let outbox = ReportOutbox::default();
        outbox.push(token(5), &step(0)).await;
        outbox.take_due(1, Duration::ZERO);
        outbox.take_due(2, Duration::ZERO);
        assert!(outbox.settle(1, true).is_some_and(|s| !s.unwanted));
        outbox.push(token(5), &step(1)).await;
        outbox.take_due(2, Duration::ZERO);
        assert!(outbox.settle(2, true).is_some_and(|s| s.unwanted));
        assert!(outbox.tokens().is_empty());
    }

    #[tokio::test]
    async fn silence_repeats_a_report_within_a_session() {
        let outbox = ReportOutbox::default();
        outbox.push(token(5), &step(0)).await;
        outbox.take_due(1, Duration::ZERO);
        assert!(outbox.take_due(1, REPEAT_AFTER / 2).is_empty());
        assert_eq!(outbox.take_due(1, REPEAT_AFTER).len(), 1);
    }
}
