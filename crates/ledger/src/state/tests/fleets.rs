//! Tests of the domain `fleets`.

mod changed_defaults;
pub(super) mod hooks;
mod replaced;
pub(super) mod scaling;
pub(super) mod service_health;
mod teardown;
mod windows;
