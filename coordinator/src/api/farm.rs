//! The farm as a whole: its members, keys, store, backups, exports and audit log.
//!
//! Most of these methods belong to the service `Operator`.

mod audit;
mod backup;
pub(super) mod exports;
mod group;
pub(super) mod health;
mod keys;
mod maintenance;
pub(super) mod operator;
mod store;
mod store_check;
mod store_migration;
mod upkeep;
