//! Joins an unassigned data directory to a cluster.
//!
//! The cluster already knows the address (`oast operator raft add-learner`) and binds the id
//! reserved for it to the directory's creation stamp. The binding is a log entry, so an address can
//! be claimed only once, and a retry after a crash gets the same answer.

use std::time::Duration;

use oast_daemon::clock::SharedClock;
use oast_proto::peer::v1 as wire;
use oast_proto::peer::v1::join_response::Outcome;
use oast_proto::peer::v1::peer_client::PeerClient;

use super::dial::dial_member;
use super::links::{LinkOptions, with_timeout};
use crate::store::identity::farm_of;

/// Delay before retrying the same members.
const PAUSE: Duration = Duration::from_secs(1);
/// Requests between log messages.
const SAY_EVERY: u32 = 30;
/// Timeout for one response.
const ANSWER: Duration = Duration::from_secs(10);

/// The cluster rejected the join, and operator action is needed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}")]
pub struct MemberJoinError {
    /// The cluster's error message.
    problem: String,
}

/// The identity assigned to this member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinCandidate {
    /// Our id.
    pub member: u64,
    /// The cluster that this member joined.
    pub cluster: String,
}

/// Requests this member's id from `peers` in turn. It retries forever, because an operator may
/// start a member before adding its address.
///
/// # Errors
/// [`MemberJoinError`].
pub async fn request_member_id(
    peers: &[String],
    request: wire::JoinRequest,
    options: &LinkOptions,
    clock: &SharedClock,
) -> Result<JoinCandidate, MemberJoinError> {
    let mut attempts: u32 = 0;
    loop {
        let mut problem = String::new();
        let mut queue: Vec<String> = peers.to_vec();
        let mut turn = 0;
        while turn < queue.len() {
            let peer = queue[turn].clone();
            turn += 1;
            match request_join(&peer, &request, options).await {
                Ok(JoinReply::Seat(seat)) => return Ok(seat),
                Ok(JoinReply::Refused(refused)) if refused.retry => {
                    if !refused.leader.is_empty() && !queue.contains(&refused.leader) {
                        queue.push(refused.leader);
                    }
                    if problem.is_empty() {
                        problem = refused.problem;
                    }
                }
                Ok(JoinReply::Refused(refused)) => {
                    let problem = refused.problem;
                    return Err(MemberJoinError { problem });
                }
                Err(unreachable) => {
                    if problem.is_empty() {
                        problem = unreachable;
                    }
                }
            }
        }
        if attempts.is_multiple_of(SAY_EVERY) {
            tracing::warn!(problem, address = %request.address, "This member has not joined yet; retrying.");
        }
        attempts += 1;
        clock.sleep(PAUSE).await;
    }
}

enum JoinReply {
    Seat(JoinCandidate),
    Refused(wire::JoinRefused),
}

/// The error explains why there was no response.
async fn request_join(
    peer: &str,
    request: &wire::JoinRequest,
    options: &LinkOptions,
) -> Result<JoinReply, String> {
    let channel =
        dial_member(peer, options).map_err(|error| crate::consensus::format_error_chain(&error))?;
    let mut client = PeerClient::new(channel);
    let answer = with_timeout(ANSWER, client.join(request.clone())).await;
    let answer = answer.ok_or_else(|| format!("{peer} is not responding"))?;
    let answer = answer.map_err(|status| format!("{peer}: {}", status.message()))?;
    let wire::JoinResponse {
        cluster_id,
        outcome,
    } = answer.into_inner();
    match outcome {
        Some(Outcome::Refused(refused)) => Ok(JoinReply::Refused(refused)),
        Some(Outcome::Member(member)) if farm_of(&cluster_id) == request.cluster_id => {
            Ok(JoinReply::Seat(JoinCandidate {
                member,
                cluster: cluster_id,
            }))
        }
        _ => Err(format!("{peer} sent an unrecognized response")),
    }
}
