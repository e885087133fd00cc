//! Operator calls that show and change Raft membership.

use std::time::Duration;

use oast_daemon::build_info::BuildInfo;
use oast_daemon::clock::with_timeout;
use oast_model::cluster::is_address;
use oast_proto::v1;
use oast_replication::consensus::change::{ChangeError, MembershipChange};
use oast_replication::consensus::replica::{self, RaftRole};
use tonic::{Code, Status};

use crate::api::auth::ApiCaller;
use crate::api::{OperatorApi, status};
use crate::ledger_client::LedgerClient;

/// Maximum addresses per call.
const ADDRESSES_MAX: usize = 16;
/// Maximum length of a request id in bytes, because it is stored in the Raft configuration.
const REQUEST_ID_MAX: usize = 128;
/// Timeout for a leadership transfer.
const HAND_OVER: Duration = Duration::from_secs(5);

/// Validates the address list before contacting other members.
pub(super) fn check_addresses(addresses: &[String]) -> Result<(), Status> {
    if addresses.is_empty() || addresses.len() > ADDRESSES_MAX {
        let message = format!("specify 1 to {ADDRESSES_MAX} addresses");
        return Err(status::invalid_field("addresses", message));
    }
    for address in addresses {
        if !is_address(address) {
            let message = format!("`{address}` is not a valid host:port address");
            return Err(status::invalid_field("addresses", message));
        }
    }
    Ok(())
}

impl OperatorApi {
    /// Refuses addresses with the API port, where a member would never be reached. Hosts may differ,
    /// so a port is accepted if some member already uses it as its internal port.
    pub(super) fn check_internal_ports(&self, addresses: &[String]) -> Result<(), Status> {
        fn port(address: &str) -> Option<&str> {
            Some(address.rsplit_once(':')?.1)
        }
        // Without TLS, one port serves both purposes.
        if self.identity.is_none() {
            return Ok(());
        }
        let api_port = port(&self.address);
        let members = self.farm.status().borrow().members.clone();
        let mut internal_ports = members.values().map(|member| port(&member.address));
        let wrong = addresses.iter().find(|address| port(address) == api_port);
        match wrong {
            Some(address) if !internal_ports.any(|port| port == api_port) => {
                let message = format!(
                    "`{address}` uses the API port; use the new member's internal port: \
                     `tls.listen` in its configuration, 7444 by default"
                );
                Err(status::with_reason(
                    Code::FailedPrecondition,
                    "WRONG_PORT",
                    message,
                ))
            }
            _ => Ok(()),
        }
    }

    /// Changes the membership on the leader, and returns the affected members.
    pub(super) async fn change_group(
        &self,
        caller: &ApiCaller,
        request_id: &str,
        change: MembershipChange,
    ) -> Result<Vec<u64>, Status> {
        if request_id.is_empty() || request_id.len() > REQUEST_ID_MAX {
            let message = format!("a request ID must be 1 to {REQUEST_ID_MAX} characters long");
            return Err(status::invalid_field("request_id", message));
        }
        tracing::info!(principal = %caller.principal.name, request_id, ?change, "An administrator is changing the membership.");
        let (what, object) = audit_action_and_object(&change);
        let changed = self
            .farm
            .handle()
            .change(request_id, change)
            .await
            .map_err(change_status)?;
        self.note_action(&caller.principal, what, object);
        Ok(changed.members)
    }

    /// Transfers leadership and waits for the new leader.
    pub(super) async fn transfer_leader(
        &self,
        caller: &ApiCaller,
        request_id: &str,
        to: Option<u64>,
    ) -> Result<u64, Status> {
        let own = self.farm.handle().member();
        // Each attempt is independent, because the previous leader's outcome does not apply to the
        // next one.
        let change = MembershipChange::Transfer(to);
        tracing::info!(principal = %caller.principal.name, request_id, ?to, "An administrator is transferring leadership.");
        let heir = self
            .farm
            .handle()
            .change("", change)
            .await
            .map_err(change_status)?;
        if heir.members == [own] {
            return Ok(own);
        }
        let (what, object) =
            audit_action_and_object(&MembershipChange::Transfer(heir.members.first().copied()));
        self.note_action(&caller.principal, what, object);
        let mut status_updates = self.farm.status();
        let others =
            status_updates.wait_for(|status| status.leader.is_some_and(|leader| leader != own));
        match with_timeout(&**self.farm.clock(), HAND_OVER, others).await {
            Ok(Ok(status)) => Ok(status.leader.unwrap_or(0)),
            _ => {
                let message = format!(
                    "member {} did not take over in time, so this member is still the leader; try \
                     again",
                    heir.members.first().copied().unwrap_or(0)
                );
                Err(status::with_reason(
                    Code::Unavailable,
                    "HANDING_OVER",
                    message,
                ))
            }
        }
    }
}

/// The action and object of a change in the audit log.
fn audit_action_and_object(change: &MembershipChange) -> (&'static str, String) {
    match change {
        MembershipChange::AddLearners(addresses) => {
            ("added", format!("learners at {}", addresses.join(", ")))
        }
        MembershipChange::Promote {
            member, replaces, ..
        } => {
            let replaced = replaces.map(|old| format!(" in place of member {old}"));
            let replaced = replaced.unwrap_or_default();
            ("promoted", format!("member {member}{replaced}"))
        }
        MembershipChange::Remove { member, .. } => ("removed", format!("member {member}")),
        MembershipChange::Transfer(Some(to)) => {
            ("transferred leadership to", format!("member {to}"))
        }
        _ => ("changed", "the membership".to_owned()),
    }
}

fn change_status(err: ChangeError) -> Status {
    let (code, reason) = match &err {
        ChangeError::NotLeader { .. } => (Code::Unavailable, "NO_LEADER"),
        ChangeError::HandingOver { .. } => (Code::Unavailable, "HANDING_OVER"),
        ChangeError::Pending => (Code::FailedPrecondition, "CHANGE_PENDING"),
        ChangeError::Overloaded => (Code::ResourceExhausted, "OVERLOADED"),
        ChangeError::NoSuchMember { .. } => (Code::NotFound, "NOT_FOUND"),
        ChangeError::Retired { .. } => (Code::FailedPrecondition, "MEMBER_RETIRED"),
        ChangeError::Address { .. } => (Code::InvalidArgument, "INVALID"),
        ChangeError::AddressTaken { .. } => (Code::AlreadyExists, "ADDRESS_TAKEN"),
        ChangeError::NoQuorum { .. } => (Code::FailedPrecondition, "NO_QUORUM"),
        ChangeError::LastVoter { .. } => (Code::FailedPrecondition, "NO_QUORUM"),
        ChangeError::History { .. } => (Code::FailedPrecondition, "NOT_READY"),
        ChangeError::Lags { .. } => (Code::FailedPrecondition, "NOT_READY"),
        ChangeError::Silent { .. } => (Code::FailedPrecondition, "NOT_READY"),
        ChangeError::Learner { .. } => (Code::FailedPrecondition, "NOT_READY"),
        ChangeError::NoHeir => (Code::FailedPrecondition, "NO_QUORUM"),
        ChangeError::SkewedHeir { .. } => (Code::FailedPrecondition, "NOT_READY"),
        ChangeError::NotInvited { .. } => (Code::FailedPrecondition, "NOT_INVITED"),
        ChangeError::AnotherDirectory { .. } => (Code::FailedPrecondition, "NOT_INVITED"),
        ChangeError::PassedOver { .. } => (Code::Aborted, "PASSED_OVER"),
        ChangeError::Unknown => (Code::Unknown, "OUTCOME_UNKNOWN"),
        ChangeError::Stopped => (Code::Unavailable, "STOPPING"),
    };
    status::with_reason(code, reason, err.to_string())
}

/// All members, as this member sees them.
pub(super) fn peers_to_proto(
    status: &replica::ReplicaStatus,
    farm: &LedgerClient,
) -> Vec<v1::Peer> {
    let mut ids: Vec<u64> = [&status.voters, &status.learners, &status.outgoing]
        .into_iter()
        .flatten()
        .copied()
        .collect();
    ids.sort_unstable();
    ids.dedup();
    ids.into_iter()
        .map(|id| peer_to_proto(id, status, farm.handle().build_of(id)))
        .collect()
}

fn peer_to_proto(id: u64, status: &replica::ReplicaStatus, build: BuildInfo) -> v1::Peer {
    let own = id == status.member;
    let voter = status.voters.contains(&id);
    let answers = status.answered.contains(&id);
    let role = if status.leader == Some(id) {
        "leader"
    } else if status.learners.contains(&id) {
        "learner"
    } else if !voter {
        "leaving"
    } else if own && status.role == RaftRole::Candidate {
        "candidate"
    } else if own || status.leader.is_some() {
        "follower"
    } else {
        "unknown"
    };
    let record = status.members.get(&id);
    let leads = matches!(status.role, RaftRole::Leader | RaftRole::Elected);
    let progress = status.peers.iter().find(|peer| peer.member == id);
    let matched = match own {
        true => status.last,
        false => progress.map_or(0, |peer| peer.matched),
    };
    v1::Peer {
        id,
        address: record.map(|r| r.address.clone()).unwrap_or_default(),
        role: role.to_owned(),
        voter,
        matched,
        applied: if own { status.applied } else { 0 },
        lag: match leads {
            true => status.last.saturating_sub(matched),
            false => 0,
        },
        answers,
        clock_ms: match own {
            true => Some(0),
            false => status.clocks.get(&id).copied(),
        },
        joined: own || record.is_some_and(|record| record.stamp != 0),
        snapshot: progress.is_some_and(|peer| peer.snapshot),
        version: build.version,
        commit: build.commit,
    }
}

/// Raft's ids are unordered.
fn sorted_ids(ids: &[u64]) -> Vec<u64> {
    let mut ids = ids.to_vec();
    ids.sort_unstable();
    ids
}

/// This member's view of itself and the group.
pub(super) fn raft_status_to_proto(
    status: &replica::ReplicaStatus,
    farm: &LedgerClient,
) -> v1::RaftStatus {
    let learner = status.learners.contains(&status.member);
    let role = match status.role {
        RaftRole::Leader => "leader",
        RaftRole::Elected => "elected",
        RaftRole::Candidate => "candidate",
        RaftRole::Follower if learner => "learner",
        RaftRole::Follower => "follower",
    };
    v1::RaftStatus {
        member: status.member,
        farm: status.cluster.clone(),
        role: role.to_owned(),
        leader: status.leader.unwrap_or(0),
        term: status.term,
        first: status.first,
        last: status.last,
        commit: status.commit,
        applied: status.applied,
        snapshot: status.snapshot,
        history_missing: status.history_missing,
        voters: sorted_ids(&status.voters),
        learners: sorted_ids(&status.learners),
        outgoing: sorted_ids(&status.outgoing),
        changing: status.changing,
        skew_ms: status.skew_ms,
        barred: status.barred,
        compared: status.compared,
        peers: peers_to_proto(status, farm),
    }
}
