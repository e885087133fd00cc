//! Finds the packages in a file system: those of distributions, containers and applications.
//!
//! ```text
//! path, mode, size --EvidenceKind::of--> which files to read
//! one file --EvidenceKind::read--> FileFinding
//! the findings of the visible files --PackageInventory::assemble--> packages
//! ```
//!
//! A finding depends only on its file, so callers can cache it with the file's layer. Every file is
//! untrusted input. One that cannot be parsed is reported, and never fails a bake. See
//! docs/design/images.md#package-lists.

mod archive;
mod assemble;
mod content;
mod finding;
mod kind;
mod manifests;
mod maven;
mod program;
mod rpm;
mod rpm_store;
mod system;

pub use assemble::{LocatedPackage, PackageInventory, SymlinkLookup};
pub use content::ReadRange;
pub use finding::{FileFinding, FoundPackage};
pub use kind::EvidenceKind;

/// Part of the key of cached findings. Increase it when any file can give another finding.
pub const FINDINGS_VERSION: u32 = 1;

#[cfg(test)]
mod tests;
