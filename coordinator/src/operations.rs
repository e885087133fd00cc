//! Farm-wide maintenance operations and safeguards.
//!
//! * [`save`]: streams a backup of the whole ledger from a running member.
//! * [`inspect`]: verifies a backup.
//! * [`restore`]: creates a new cluster's data directory from a backup.
//! * [`version`]: negotiates the cluster version and gates new commands on it.
//! * [`recover`]: makes a stopped member the only voter after permanent loss of quorum.
//! * [`private`]: moves member-only data out of the store that workers share.
//! * [`shared`]: checks that all members see the same artifact store.
//! * [`store`]: watches the shared folders, and records their identity.
//! * [`space`]: keeps a member with a full disk readable without disrupting the cluster.
//!
//! Restore and recovery start a new cluster: another cluster id, so that members of the old one are
//! refused, and another epoch, so that no number is issued twice (docs/design/ledger.md#restores).

pub mod inspect;
pub mod private;
pub mod recover;
pub mod restore;
pub mod save;
pub mod shared;
pub mod space;
pub mod store;
pub mod version;

#[cfg(test)]
mod tests;
