//! An image's SBOMs and package list, from its layers or, for an image baked in a cloud VM, from its
//! remote disk.

mod cache;
mod layers;
mod remote;
#[cfg(test)]
mod tests;

use oast_artifacts::{ArtifactStore, Digest, StoreError};
use oast_attest::inventory::PackageInventory;
use oast_attest::sbom::{self, CopiedFile, Sbom};
use oast_daemon::telemetry::error_chain;
use oast_disk_format::inspect::disk::{DiskSource, root_of};
use oast_model::bake::{CachedLayer, SbomDigests};
use oast_model::pipeline::{Arch, BakeSpec};
use oast_model::time::Timestamp;

use super::disk::{DiskInputs, MakeError};
pub use cache::FindingCache;
use layers::LayerScanner;

/// Maximum number of unreadable files that a log names.
const WARNINGS_MAX: usize = 10;

/// Stores the SBOMs of the chain's image. `disk` is the hash of the raw disk.
///
/// # Errors
/// A file cannot be read, or the store fails.
pub fn of_layers(
    store: &ArtifactStore,
    cache: &FindingCache,
    chain: &DiskInputs,
    disk: Digest,
) -> Result<StoredSbom, MakeError> {
    let scanner = LayerScanner {
        store,
        cache,
        chain,
    };
    let about = SbomSubject {
        image: chain.hostname.clone(),
        disk: disk.to_string(),
        base: chain.base.clone(),
        arch: chain.arch,
        created: chain.created,
    };
    Ok(store_sbom(
        store,
        about,
        scanner.inventory()?,
        scanner.copied()?,
    )?)
}

/// Stores the SBOMs of a disk that was not built from layers.
///
/// # Errors
/// A user-facing explanation of the failure.
pub fn of_disk(
    store: &ArtifactStore,
    disk: &DiskSource,
    len: u64,
    about: SbomSubject,
) -> Result<StoredSbom, String> {
    let inventory = remote::read_inventory(&root_of(disk, len)?);
    let inventory = inventory.map_err(|err| error_chain(&err).to_string())?;
    if inventory.packages.is_empty() && inventory.others.is_empty() {
        return Err("it has no package database that Oast can read".to_owned());
    }
    store_sbom(store, about, inventory, Vec::new()).map_err(|err| error_chain(&err).to_string())
}

/// The date of an image's SBOMs: the pipeline's `SOURCE_DATE_EPOCH`, or else when its newest layer
/// was built. It is not the current time, so that a bake from the cache gives the same documents.
pub fn creation_time(bake: &BakeSpec, layers: &[CachedLayer]) -> Timestamp {
    let fixed = bake.env.get("SOURCE_DATE_EPOCH");
    let fixed = fixed.and_then(|seconds| seconds.trim().parse::<u32>().ok());
    let fixed = fixed.map(|seconds| Timestamp::from_millis(u64::from(seconds) * 1000));
    let built = layers.iter().map(|layer| layer.made_at).max();
    fixed.or(built).unwrap_or_default()
}

/// RFC 3339 without the fraction, which SPDX does not allow.
fn in_seconds(time: Timestamp) -> String {
    let whole = Timestamp::from_millis(time.as_millis() / 1000 * 1000);
    whole.to_string().replace(".000Z", "Z")
}

/// An image's name and origin.
#[derive(Clone, Debug)]
pub struct SbomSubject {
    /// Its name.
    pub image: String,
    /// The identifier of its disk.
    pub disk: String,
    /// Its base.
    pub base: String,
    /// The target architecture.
    pub arch: Arch,
    /// The date of its SBOMs.
    pub created: Timestamp,
}

/// Store addresses of an image's package list and SBOMs.
#[derive(Clone, Debug)]
pub struct StoredSbom {
    /// The packages, JSON.
    pub packages: Digest,
    /// The number of packages.
    pub count: u32,
    /// The SBOMs.
    pub bills: SbomDigests,
    /// Lines for the log about files whose packages are missing.
    pub warnings: Vec<String>,
}

fn store_sbom(
    store: &ArtifactStore,
    about: SbomSubject,
    inventory: PackageInventory,
    files: Vec<CopiedFile>,
) -> Result<StoredSbom, StoreError> {
    let warnings = unreadable_warnings(&inventory.unreadable);
    let bom = Sbom {
        image: about.image,
        disk: about.disk,
        base: about.base,
        arch: about.arch.as_str().to_owned(),
        created: in_seconds(about.created),
        os: inventory.os,
        packages: inventory.packages,
        others: inventory.others,
        files,
    };
    let packages = bom.package_list();
    let list = serde_json::to_vec(&packages).expect("packages are texts");
    // Each is several megabytes, so build them one at a time.
    let cyclonedx = store.put_bytes(&sbom::cyclonedx(&bom))?.blob;
    let spdx = store.put_bytes(&sbom::spdx(&bom))?.blob;
    Ok(StoredSbom {
        packages: store.put_bytes(&list)?.blob,
        count: u32::try_from(packages.len()).unwrap_or(u32::MAX),
        bills: SbomDigests { cyclonedx, spdx },
        warnings,
    })
}

fn unreadable_warnings(unreadable: &[(String, String)]) -> Vec<String> {
    let listed_files = unreadable.iter().take(WARNINGS_MAX);
    let listed_files = listed_files
        .map(|(path, why)| format!("warning: the SBOM omits the packages in {path:?}: {why}"));
    let more = unreadable.len().saturating_sub(WARNINGS_MAX);
    let more =
        (more > 0).then(|| format!("warning: the SBOM omits the packages in {more} more files"));
    listed_files.chain(more).collect()
}
