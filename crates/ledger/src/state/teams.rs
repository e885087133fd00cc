//! Teams: their members, tokens, secrets, names and quotas.
//!
//! `team_names` turns each name into a farm-wide key before a command is applied. A rename or move
//! changes no key. Tokens are stored only as hashes, and the values of secrets only encrypted.

pub(super) mod access;
mod boundary;
pub(super) mod former_names;
pub(super) mod listed;
pub(super) mod members;
pub(super) mod metering;
pub(super) mod moved_objects;
pub(super) mod person;
pub(super) mod quotas;
pub(super) mod release;
pub(super) mod reorganize;
pub(super) mod secret_values;
pub(super) mod secrets;
pub(super) mod team_deletion;
pub(super) mod team_names;
pub(super) mod team_start;
pub(super) mod users;
