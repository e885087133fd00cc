//! A member's duties besides consensus and reconciliation. As leader, it raises the cluster version
//! once all members support a higher one, mirroring `operations/version.rs`. It also accepts no
//! more than its disk can hold, mirroring `consensus/handle.rs` and `operations/space.rs`.

use oast_coordinator::leader::reconciler::ProposalKey;
use oast_coordinator::operations::space::best_successor;
use oast_coordinator::operations::version::highest_common_version;
use oast_ledger::state::{Command, CommandRequest};
use oast_model::principal::Principal;
use oast_replication::consensus::replica::ProposeError;
use oast_replication::store::space::SpaceLevel;
use raft::eraftpb::{Message, MessageType};

use crate::bugs::{Bug, planted};
use crate::event::Event;
use crate::member::{Input, Node, Waiter};
use crate::queue::{MS, Micros};
use crate::world::World;
use crate::world::drive::Proposals;

/// Polling interval for the version and the disk.
pub const LOOK: Micros = 200 * MS;

/// Whether accepting this message would use disk space.
pub fn uses_disk_space(message: &Message) -> bool {
    match message.get_msg_type() {
        MessageType::MsgAppend => !message.get_entries().is_empty(),
        MessageType::MsgSnapshot => true,
        _ => false,
    }
}

impl World {
    /// Maintains the cluster version and checks disk space.
    pub fn run_maintenance(&mut self, id: u64, node: &mut Node) {
        let (supports, space) = (self.member(id).supports, self.member(id).space);
        let farm = node.view.farm();
        if farm.version > supports && !self.operator.requested_removal(id) {
            let version = farm.version;
            self.violate(format!(
                "the farm went on to version {version}, member {id} supports {supports}"
            ));
            return;
        }
        if node.leading.is_none() {
            return;
        }
        let status = node.replica.status();
        if space != SpaceLevel::Room {
            if let Some(heir) = best_successor(&status, |member| node.roster.has_room(member)) {
                self.coverage.fault("leader stepped aside");
                node.inbox.push(Input::Transfer(heir));
            }
            return;
        }
        let heard = node.roster.supported();
        let members = status.voters.iter().chain(&status.learners);
        let members = members.map(|member| (*member, heard.get(member).copied()));
        let to = match planted(Bug::VersionGuessed) {
            true => supports,
            false => highest_common_version(&members.collect()).min(supports),
        };
        if !farm.name.is_empty() && !farm.version_held && to > farm.version {
            let request = CommandRequest {
                principal: Principal::farm(),
                request_id: None,
                command: Command::RaiseVersion { to },
            };
            let proposal = Box::new((Waiter::Nobody, request));
            node.inbox.push(Input::Propose(proposal));
        }
    }

    /// Proposes a reconciler decision, usually immediately.
    pub fn propose_decision(&mut self, node: &mut Node, key: ProposalKey, request: CommandRequest) {
        // Disturb rare decisions more often, so that each is covered.
        let (again, late) = match request.command {
            // Another leader could not know that a worker is unresponsive.
            Command::ExpireLease { .. } => (0, 120),
            Command::FireCron { .. } => (300, 15),
            Command::ConcludeRollout { .. } | Command::BeginBatch(_) => (30, 30),
            _ => (8, 15),
        };
        if !self.healing && self.dice.chance(again) {
            // The leader at that later time proposes a decision that was based on an older state.
            self.coverage.fault("decision repeated");
            let proposal = Box::new((Waiter::Nobody, request.clone()));
            let at = self.now + self.dice.skewed(5 * MS, 8_000 * MS);
            let reconciler = None;
            self.queue.put(
                at,
                Event::Decision {
                    reconciler,
                    proposal,
                },
            );
        }
        let proposal = Box::new((Waiter::Office(key.clone()), request));
        if self.healing || !self.dice.chance(late) {
            node.inbox.push(Input::Propose(proposal));
            return;
        }
        // The driver is stalled.
        self.coverage.fault("decision delayed");
        let at = self.now + self.dice.skewed(5 * MS, 2_000 * MS);
        if let ProposalKey::Fleet(fleet) = key {
            self.checks.promises.record_stall(fleet, self.now..at);
        }
        let reconciler = Some((node.id, self.member(node.id).life));
        self.queue.put(
            at,
            Event::Decision {
                reconciler,
                proposal,
            },
        );
    }

    /// Rejects the proposals of a member that is out of disk space.
    pub fn reject_for_no_space(&mut self, id: u64, node: &mut Node, proposals: &mut Proposals) {
        for (ticket, _) in std::mem::take(proposals) {
            if let Some(waiter) = node.waiters.remove(&ticket) {
                self.coverage.fault("write refused for lack of room");
                self.on_proposal_result(id, node, waiter, Err(ProposeError::NoSpace));
            }
        }
    }
}
