//! The trait for the replicated, deterministic state machine.
//!
//! Every member applies the same commands in the same order to the same state, so `apply` must
//! depend only on its arguments: no clock, randomness, configuration or hash-map order. It never
//! fails; a rejection is a normal result.

use bytes::Bytes;

pub use crate::store::state::{StateChanges, StateRecord};

/// A command's log position and timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandPosition {
    /// Index of the log entry.
    pub index: u64,
    /// Term of the log entry.
    pub term: u64,
    /// The command's zero-based position in the entry.
    pub ordinal: u32,
    /// Leader's time, milliseconds since the epoch; never lower than for an earlier command.
    pub now_ms: u64,
}

/// A command in its log encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedCommand {
    /// Kind and version of the body.
    pub kind: u32,
    /// The body.
    pub body: Bytes,
}

/// A command that this binary does not understand. The member stops: skipping it would let the
/// members' states diverge permanently.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot decode a command of kind {kind}: {problem}; this binary is older than the leader's; \
     upgrade it"
)]
pub struct UndecodableCommand {
    /// Kind in the log.
    pub kind: u32,
    /// The decoder's error message.
    pub problem: String,
}

/// The records do not form a valid state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot load the state: {problem}")]
pub struct StateLoadError {
    /// What is invalid.
    pub problem: String,
}

/// An immutable view of the state at one position. Cheap to create and share.
pub trait StateView: Send + Sync + 'static {
    /// All live records, each key once. Called on another thread to write a snapshot file.
    fn records(&self) -> Box<dyn Iterator<Item = StateRecord> + '_>;
    /// Digest of the live state at the last [`StateMachine::take_changes`]; equal on all members at
    /// the same position. Must be cheap, because it is called on the driver's thread.
    fn digest(&self) -> [u8; 32];
}

/// A replicated state machine.
pub trait StateMachine: Send + Sized + 'static {
    /// The type of proposed commands.
    type Command: Send + 'static;
    /// The result returned to the proposer once the command is applied.
    type Answer: Send + 'static;
    /// See [`StateView`].
    type View: StateView;

    /// Encodes a command for the log.
    fn encode(command: &Self::Command) -> EncodedCommand;

    /// Decodes a command from the log.
    ///
    /// # Errors
    /// [`UndecodableCommand`]; the member stops.
    fn decode(kind: u32, body: &Bytes) -> Result<Self::Command, UndecodableCommand>;

    /// Applies one committed command.
    fn apply(&mut self, at: CommandPosition, command: Self::Command) -> Self::Answer;

    /// Takes the changes since the last call, with the digest of the resulting live state.
    fn take_changes(&mut self) -> StateChanges;

    /// A view of the current state.
    fn view(&self) -> Self::View;

    /// Builds a machine from the records of a view. An empty iterator yields the initial state.
    ///
    /// # Errors
    /// [`StateLoadError`], also if reading a record failed.
    fn load(
        records: &mut dyn Iterator<Item = Result<StateRecord, String>>,
    ) -> Result<Self, StateLoadError>;
}
