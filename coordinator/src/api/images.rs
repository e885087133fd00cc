//! Images: versions and channels, their packages, scans and disks, and who may use them.
//!
//! Another team sees of a shared image only what `sharing` lists.

mod channels;
mod checksum;
mod expiry;
mod packages;
pub(super) mod scans;
pub(super) mod service;
pub(super) mod sharing;
