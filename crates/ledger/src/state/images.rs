//! Images: their versions and channels, their ancestry, who may use them, and their copies in galleries.
//!
//! A revocation reaches the versions that were built on the revoked one. No version expires while a
//! channel or a fleet uses it.

pub(super) mod ancestry;
pub(super) mod channel;
pub(super) mod expiry;
pub(super) mod image;
pub(super) mod replica;
pub(super) mod rescan;
pub(super) mod retire;
pub(super) mod revoke_version;
pub(super) mod sharing;
pub(super) mod unpublish;
pub(super) mod usage;
