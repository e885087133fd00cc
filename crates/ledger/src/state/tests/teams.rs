//! Tests of the domain `teams`.

pub(super) mod boundary;
pub(super) mod members;
mod metering;
pub(super) mod ownership;
mod recreated;
pub(super) mod reorganize;
pub(super) mod secret_values;
mod team_names;
pub(super) mod users;
