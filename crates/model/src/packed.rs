//! Implements [`Packed`] for the large values that other crates encode and decode.

use crate::bake::CachedLayer;
use crate::codec::{DecodeError, Packed, decode, encode};
use crate::fleet::{FleetWatch, ObservedFleet};
use crate::ids::Seq;
use crate::ledger::{CommandRejection, CommandReply, CommandRequest, RolloutRecord, RunRecord};
use crate::task::{ShellOrder, TaskAssignment, TaskReport};

macro_rules! packed {
    ($($value:ty),+ $(,)?) => {$(
        impl Packed for $value {
            fn pack(&self) -> Vec<u8> {
                encode(self)
            }

            fn unpack(bytes: &[u8]) -> Result<Self, DecodeError> {
                decode(bytes)
            }
        }
    )+};
}

packed! {
    crate::budget::LimitFeedback,
    crate::budget::RateLimit,
    TaskAssignment,
    crate::task::BakeLineage,
    CachedLayer,
    ObservedFleet,
    TaskReport,
    CommandRequest,
    RolloutRecord,
    RunRecord,
    ShellOrder,
    FleetWatch,
    (Seq, Result<CommandReply, CommandRejection>),
}
