//! The pages of images and their versions.

pub(super) mod compare;
mod expiry;
pub(super) mod image;
mod sharing;
pub(super) mod version;
