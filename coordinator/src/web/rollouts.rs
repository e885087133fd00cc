//! The pages of rollouts, and the measures of delivery.

mod charts;
pub(super) mod delivery;
pub(super) mod release;
pub(super) mod rollback;
pub(super) mod rollout;
