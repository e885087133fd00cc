//! Tests of the domain `farm`.

mod ageing;
mod earlier_form;
pub(super) mod export;
pub(super) mod outbox;
pub(super) mod placement;
pub(super) mod restore;
