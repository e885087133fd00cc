//! File system layers and disk images: packs, builds and imports them without root.
//!
//! * [`layer`] packs the changes of one bake step into the artifact store, and unpacks them.
//! * [`image`] turns a chain of layers into a bootable raw, VHD or qcow2 disk.
//! * [`import`] reads base images that other tools built: tar archives, OCI images and disks.
//! * [`layer_diff`] compares the files of two chains of layers.
//! * [`lru`] bounds the space that unpacked layers and disks take on a worker.
//!
//! This crate runs no bake steps and does not talk to the coordinator. Start with [`layer`], then
//! read [`image::disk`].
#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

pub mod acl;
pub mod image;
pub mod import;
pub mod incremental_hash;
pub mod layer;
pub mod layer_diff;
pub mod lru;
pub mod sparse_copy;

#[cfg(test)]
mod tests;
