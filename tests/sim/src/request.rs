//! The requests that clients send to members, and their responses.

use oast_ledger::state::{CommandRejection, CommandReply, CommandRequest};
use oast_model::names::TeamName;

/// A request in flight.
#[derive(Clone, Debug)]
pub struct Ask {
    /// The requesting client.
    pub client: usize,
    /// The attempt's number.
    pub call: u64,
    /// The request.
    pub question: Question,
    /// The member that forwards it to the leader, if any.
    pub via: Option<u64>,
}

/// The content of a request.
#[derive(Clone, Debug)]
pub enum Question {
    /// A command for the log.
    Write(Box<CommandRequest>),
    /// A linearizable read of a register.
    Read(TeamName),
}

/// The response to a request.
#[derive(Clone, Debug)]
pub enum Reply {
    /// The command was applied, with this result.
    Applied(Result<CommandReply, CommandRejection>),
    /// The request had no effect; retry on another member.
    NotTaken,
    /// It may have been applied.
    Unknown,
    /// Revision and value of a register.
    Read(Option<(u64, String)>),
}
