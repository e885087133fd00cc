//! The gRPC transport between members: `oast.peer.v1`.
//!
//! Each process has one [`PeerLinks`], which keeps one outgoing stream per peer.
//! [`server::PeerServer`] accepts incoming streams. Without TLS, a peer is identified only by its
//! farm and creation stamp, so the port must not be reachable from outside until TLS is enabled.

use std::collections::BTreeMap;

use oast_daemon::build_info::BuildInfo;
use oast_proto::peer::v1 as wire;
use protobuf::Message as _;
use raft::eraftpb::Message;

use crate::consensus::machine::{EncodedCommand, StateMachine};
use crate::consensus::replica::{AppliedProposal, GossipMessage, ProposeError};
use crate::consensus::roster::PeerHeader;
use crate::store::log::LogPosition;

mod dial;
mod join;
mod links;
mod server;

pub use dial::AddressError;
pub use join::{MemberJoinError, request_member_id};
pub use links::{LinkOptions, PeerLinks};
pub use server::PeerServer;

/// Trailer key of a refused stream, for the code of a
/// [`PeerRejection`](crate::consensus::roster::PeerRejection).
const REFUSAL: &str = "oast-refusal";

/// Largest message accepted from a peer: one command of maximum size plus Raft's framing.
const MAX_MESSAGE: usize = 32 << 20;

/// Maximum commands in one request of [`propose_many_request`].
pub const PROPOSE_MANY_MAX: usize = 1024;

/// The encoding of a state machine's results between members.
pub trait ReplyCodec: StateMachine {
    /// Encodes a result.
    fn encode_answer(answer: &Self::Answer) -> Vec<u8>;
    /// Reads what [`ReplyCodec::encode_answer`] wrote.
    ///
    /// # Errors
    /// A description of why the bytes are invalid.
    fn decode_answer(bytes: &[u8]) -> Result<Self::Answer, String>;
}

fn header_to_wire(letter: PeerHeader) -> wire::Letterhead {
    wire::Letterhead {
        cluster_id: letter.cluster,
        from: letter.from,
        to: letter.to,
        stamp: letter.stamp,
        known_stamps: letter.known.into_iter().collect(),
        address: letter.address,
        supported_version: letter.supported_version,
        low_on_space: letter.low_on_space,
        store_state: letter.store_state,
        version: letter.build.version,
        commit: letter.build.commit,
    }
}

fn header_from_wire(letter: Option<wire::Letterhead>) -> PeerHeader {
    // A missing header matches no farm and is rejected like any unknown peer.
    let letter = letter.unwrap_or_default();
    PeerHeader {
        cluster: letter.cluster_id,
        from: letter.from,
        stamp: letter.stamp,
        to: letter.to,
        known: letter.known_stamps.into_iter().collect::<BTreeMap<_, _>>(),
        address: letter.address,
        supported_version: letter.supported_version.max(1),
        low_on_space: letter.low_on_space,
        store_state: letter.store_state,
        build: BuildInfo {
            version: letter.version,
            commit: letter.commit,
        },
    }
}

fn note_to_wire(note: GossipMessage) -> wire::Note {
    let (digest_index, digest) = note.digest.unwrap_or_default();
    wire::Note {
        wall_ms: note.wall_ms,
        echo_ms: note.echo_ms,
        echo_received_ms: note.echo_received_ms,
        digest_index,
        digest: if digest_index == 0 {
            bytes::Bytes::new()
        } else {
            digest.to_vec().into()
        },
    }
}

fn note_from_wire(note: &wire::Note) -> GossipMessage {
    let digest = note.digest.as_ref().try_into().ok();
    GossipMessage {
        wall_ms: note.wall_ms,
        echo_ms: note.echo_ms,
        echo_received_ms: note.echo_received_ms,
        digest: digest.map(|digest| (note.digest_index, digest)),
    }
}

pub fn message_from_wire(bytes: &[u8]) -> Option<Message> {
    let mut message = Message::default();
    message.merge_from_bytes(bytes).ok()?;
    Some(message)
}

fn outcome_to_wire<M: ReplyCodec>(
    outcome: Result<AppliedProposal<M::Answer>, ProposeError>,
) -> wire::ProposeResponse {
    use wire::propose_refused::Reason;
    use wire::propose_response::Outcome;

    let refused = |reason: Reason| wire::ProposeRefused {
        reason: reason.into(),
        ..wire::ProposeRefused::default()
    };
    let outcome = match outcome {
        Ok(applied) => Outcome::Applied(wire::ProposeApplied {
            index: applied.position.index,
            term: applied.position.term,
            ordinal: applied.ordinal,
            answer: M::encode_answer(&applied.answer).into(),
        }),
        Err(error) => Outcome::Refused(match error {
            ProposeError::NotLeader { leader } => wire::ProposeRefused {
                leader: leader.unwrap_or(0),
                ..refused(Reason::NotLeader)
            },
            ProposeError::TooLarge { bytes, limit } => wire::ProposeRefused {
                bytes: bytes as u64,
                limit: limit as u64,
                ..refused(Reason::TooLarge)
            },
            ProposeError::Unknown => refused(Reason::Unknown),
            ProposeError::Overloaded => refused(Reason::Overloaded),
            ProposeError::Stopped => refused(Reason::Stopped),
            ProposeError::NoSpace => refused(Reason::NoSpace),
        }),
    };
    wire::ProposeResponse {
        outcome: Some(outcome),
    }
}

/// Builds the request that forwards a command to the presumed leader.
#[must_use]
pub fn propose_request<M: ReplyCodec>(
    letter: PeerHeader,
    command: &M::Command,
) -> wire::ProposeRequest {
    let encoded = M::encode(command);
    wire::ProposeRequest {
        letter: Some(header_to_wire(letter)),
        command: Some(wire::LoggedCommand {
            kind: encoded.kind,
            body: encoded.body,
        }),
    }
}

/// Builds the request that forwards up to [`PROPOSE_MANY_MAX`] commands.
#[must_use]
pub fn propose_many_request(
    letter: PeerHeader,
    commands: impl IntoIterator<Item = EncodedCommand>,
) -> wire::ProposeManyRequest {
    let commands = commands.into_iter().map(|command| wire::LoggedCommand {
        kind: command.kind,
        body: command.body,
    });
    wire::ProposeManyRequest {
        letter: Some(header_to_wire(letter)),
        commands: commands.collect(),
    }
}

/// Decodes the response to a [`propose_request`].
///
/// # Errors
/// [`ProposeError`]. If the response cannot be decoded, the outcome is unknown.
pub fn propose_outcome<M: ReplyCodec>(
    response: wire::ProposeResponse,
) -> Result<AppliedProposal<M::Answer>, ProposeError> {
    use wire::propose_refused::Reason;
    use wire::propose_response::Outcome;

    match response.outcome {
        Some(Outcome::Applied(applied)) => {
            let answer = M::decode_answer(&applied.answer).map_err(|problem| {
                tracing::warn!(problem, "Failed to decode the leader's response.");
                ProposeError::Unknown
            })?;
            Ok(AppliedProposal {
                position: LogPosition {
                    index: applied.index,
                    term: applied.term,
                },
                ordinal: applied.ordinal,
                answer,
            })
        }
        Some(Outcome::Refused(refused)) => Err(match refused.reason() {
            Reason::NotLeader => ProposeError::NotLeader {
                leader: Some(refused.leader).filter(|leader| *leader != 0),
            },
            // Older members returned this for membership changes; commands never get it.
            Reason::Overloaded | Reason::ChangePending => ProposeError::Overloaded,
            Reason::TooLarge => ProposeError::TooLarge {
                bytes: usize::try_from(refused.bytes).unwrap_or(usize::MAX),
                limit: usize::try_from(refused.limit).unwrap_or(usize::MAX),
            },
            Reason::NoSpace => ProposeError::NoSpace,
            // The peer stopped, we did not.
            Reason::Stopped | Reason::Unknown | Reason::Unspecified => ProposeError::Unknown,
        }),
        None => Err(ProposeError::Unknown),
    }
}
