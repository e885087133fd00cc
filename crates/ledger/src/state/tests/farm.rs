//! Tests of the domain `farm`.

mod ageing;
pub(super) mod export;
pub(super) mod outbox;
pub(super) mod placement;
pub(super) mod restore;
