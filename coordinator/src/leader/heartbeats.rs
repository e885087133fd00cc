//! Heartbeat replies.
//!
//! A reply promises the worker that its leases stay valid for one TTL from the heartbeat, and the
//! worker modifies shared resources on that promise. A stalled member may not know that a new
//! leader has already expired those leases. Each reply therefore waits until a quorum, queried
//! after the heartbeat arrived, confirms this member's leadership.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use oast_daemon::task::TaskPolicy;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::to_worker::Message;

use super::LeaderService;
use super::term_state::SessionId;

/// How long heartbeats are batched, so that one quorum check covers all of them.
const GATHER: Duration = Duration::from_millis(20);

/// The newest unanswered heartbeat of each session.
pub(super) type PendingHeartbeats = BTreeMap<SessionId, u64>;

impl LeaderService {
    /// Replies to a heartbeat once it is confirmed that this member was the leader when it arrived.
    pub(super) fn reply_to_heartbeat(self: &Arc<Self>, session: SessionId, number: u64) {
        let gathers = {
            let mut beats = self.beats();
            let gathers = !beats.is_empty();
            beats.insert(session, number);
            gathers
        };
        if gathers {
            return;
        }
        let leader = Arc::clone(self);
        self.tasks
            .spawn("heartbeats", TaskPolicy::BACKGROUND, async move {
                leader.clock.sleep(GATHER).await;
                let beats = std::mem::take(&mut *leader.beats());
                if !leader.confirm_leadership().await {
                    return;
                }
                let members = leader.farm.addresses();
                let leave_folder = leader.farm.is_folder_closed();
                for (session, number) in beats {
                    let alive = wire::Alive {
                        number,
                        members: members.clone(),
                        leave_folder,
                    };
                    if !leader.send(session, Message::Alive(alive)) {
                        leader.reconciler().undelivered(session);
                    }
                }
            });
    }

    async fn confirm_leadership(&self) -> bool {
        let term = self.farm.leading();
        // Another leader may have confirmed the read, in which case the term has changed.
        term.is_some() && self.farm.read().await.is_ok() && self.farm.leading() == term
    }
}

#[cfg(test)]
mod tests {
    use oast_daemon::clock::{SystemClock, with_timeout};
    use oast_daemon::metrics::MetricsRegistry;
    use oast_daemon::task::TaskRegistry;
    use tokio::sync::mpsc;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::api::tests::{Member, PATIENCE};
    use crate::leader::LeaderOptions;
    use oast_replication::consensus::replica::RaftRole;

    /// A member's leader, and what its session 1 is told.
    fn leader(
        member: &Member,
    ) -> (
        Arc<LeaderService>,
        mpsc::Receiver<Result<wire::ToWorker, tonic::Status>>,
    ) {
        let leader = LeaderService::new(
            member.farm.clone(),
            member.secrets.clone(),
            member.signer.clone(),
            member.artifacts.clone(),
            TaskRegistry::new(SystemClock::shared(), CancellationToken::new()),
            LeaderOptions::default(),
            &MetricsRegistry::new(),
        );
        let (outbox, worker) = mpsc::channel(8);
        leader.outboxes().insert(1, outbox);
        (leader, worker)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_newest_heartbeat_is_answered() {
        // Alone, it leads whatever the machine is busy with.
        let member = Member::start().await;
        let (leader, mut worker) = leader(&member);
        leader.reply_to_heartbeat(1, 7);
        leader.reply_to_heartbeat(1, 8);
        let heard = with_timeout(&SystemClock, PATIENCE, worker.recv()).await;
        let answer = Message::Alive(wire::Alive {
            number: 8,
            members: leader.farm.addresses(),
            leave_folder: false,
        });
        let heard = heard.expect("it leads").unwrap().unwrap();
        assert_eq!(heard.message, Some(answer));
    }

    /// Found by the simulation: a member that was stopped for seconds answered what had come
    /// meanwhile, and the worker changed an instance under a lease that the next leader had taken
    /// away.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_without_quorum_answers_no_heartbeat() {
        let mut members = Member::farm_with_failover().await;
        let others = members.split_off(1);
        let (leader, mut worker) = leader(&members[0]);
        // It learns of that a moment later.
        drop(others);
        leader.reply_to_heartbeat(1, 9);
        let mut leadership = members[0].farm.leadership();
        let over = leadership.wait_for(|now| now.role != RaftRole::Leader);
        with_timeout(&SystemClock, PATIENCE, over)
            .await
            .expect("it gives up")
            .unwrap();
        assert!(worker.try_recv().is_err(), "nobody has confirmed that");
    }
}
