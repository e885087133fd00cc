//! Software bills of materials (SBOMs) in CycloneDX and SPDX format.
//!
//! Both depend only on the [`Sbom`]. Required identifiers are content hashes.

mod cyclonedx;
mod purl;
mod spdx;

use serde::{Deserialize, Serialize};

pub use cyclonedx::cyclonedx;
pub use purl::purl;
pub use spdx::spdx;

use crate::dpkg::DpkgPackage;
use crate::hash::FileHashes;
use crate::inventory::LocatedPackage;
use crate::os::OsRelease;
use crate::package::{Ecosystem, ListedPackage};

/// The contents of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sbom {
    /// Name of the image.
    pub image: String,
    /// blake3 of its raw disk, in hexadecimal.
    pub disk: String,
    /// The base image, such as `debian-12`.
    pub base: String,
    /// The target architecture.
    pub arch: String,
    /// The date of the documents, in UTC and whole seconds: `2026-11-23T06:00:00Z`.
    pub created: String,
    /// The operating system.
    pub os: OsRelease,
    /// The system's own dpkg packages, sorted.
    pub packages: Vec<DpkgPackage>,
    /// The packages of applications, containers and other package managers, sorted.
    pub others: Vec<LocatedPackage>,
    /// Every file that a step copied and that has not changed since, sorted by path.
    pub files: Vec<CopiedFile>,
}

/// A file that came from the repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedFile {
    /// Relative to the root, without a leading slash.
    pub path: String,
    /// In bytes.
    pub size: u64,
    /// Hashes of the content.
    pub hashes: FileHashes,
}

impl Sbom {
    /// The list that is stored with the image's version: the system's dpkg packages, then the others.
    pub fn package_list(&self) -> Vec<ListedPackage> {
        let system = self.packages.iter().map(|package| ListedPackage {
            name: package.name.clone(),
            version: package.version.clone(),
            arch: package.arch.clone(),
            ecosystem: Some(Ecosystem::Deb.as_str().to_owned()),
            source: Some(package.source.clone()).filter(|source| *source != package.name),
            locations: Vec::new(),
        });
        let others = self.others.iter().map(|other| ListedPackage {
            name: other.package.name.clone(),
            version: other.package.version.clone(),
            arch: other.package.arch.clone(),
            ecosystem: Some(other.package.ecosystem.as_str().to_owned()),
            source: other.package.source.clone(),
            locations: other.locations.clone(),
        });
        system.chain(others).collect()
    }
}

#[cfg(test)]
mod tests;
