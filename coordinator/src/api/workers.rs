//! Workers: their join tokens, and the placements that no worker meets.
//!
//! The ledger gets only the hash of a join token.

mod join;
pub(super) mod placement_waits;
