//! Implements [`Packed`](crate::codec::Packed) for the large values that other crates encode and decode.

use crate::bake::CachedLayer;
use crate::fleet::{FleetWatch, ObservedFleet};
use crate::task::{ShellOrder, TaskAssignment, TaskReport};

/// Implements [`Packed`](crate::codec::Packed) for types of the calling crate.
#[macro_export]
macro_rules! packed {
    ($($value:ty),+ $(,)?) => {$(
        impl $crate::codec::Packed for $value {
            fn pack(&self) -> Vec<u8> {
                $crate::codec::encode(self)
            }

            fn unpack(bytes: &[u8]) -> Result<Self, $crate::codec::DecodeError> {
                $crate::codec::decode(bytes)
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
    ShellOrder,
    FleetWatch,
}
