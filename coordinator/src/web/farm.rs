//! The pages of the farm as a whole.

pub(super) mod activity;
pub(super) mod cluster;
pub(super) mod worker;
