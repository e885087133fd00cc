//! Bake results: layers by cache key, and the image built from them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::fleet::VersionRef;
use crate::names::WorkerName;
use crate::pipeline::{Arch, OsFamily};
pub use crate::pipeline::{LAYERS_MAX, too_many_layers};
use crate::time::Timestamp;

/// Part of every layer key. Increase it when the engine's output for the same step changes.
pub const ENGINE_VERSION: u32 = 2;

/// The trust scope of a layer. A bake adds layers only to its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrustScope {
    /// Commits of watched branches.
    Protected,
    /// An uploaded tree, private to the named team.
    Upload(String),
    /// The named pull request. It also reads the layers of watched branches that were built without
    /// secrets and step caches, but adds to no scope but its own.
    PullRequest(String),
}

impl TrustScope {
    /// The scope in the key of a layer that depends on nothing but its recorded inputs.
    pub fn of_plain_layers(&self) -> &TrustScope {
        match self {
            TrustScope::PullRequest(_) => &TrustScope::Protected,
            TrustScope::Protected | TrustScope::Upload(_) => self,
        }
    }

    /// Whether it is that of a pull request.
    pub const fn is_pull_request(&self) -> bool {
        matches!(self, TrustScope::PullRequest(_))
    }
}

impl fmt::Display for TrustScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TrustScope::Protected => f.write_str("protected"),
            TrustScope::Upload(team) => write!(f, "upload:{team}"),
            TrustScope::PullRequest(name) => write!(f, "pull:{name}"),
        }
    }
}

/// A finished step's result. Immutable; found by its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedLayer {
    /// A hash of all inputs that determined the content.
    pub key: Digest,
    /// Key of the layer below; none for the lowest.
    pub parent: Option<Digest>,
    /// Address of the parent layer, because two builds of one key may differ in content. None for
    /// the lowest layer and for layers built before cluster version 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub below: Option<Digest>,
    /// Address of the layer's manifest in the artifact store.
    pub manifest: Digest,
    /// Bytes of content that the layer adds.
    pub size: u64,
    /// The title shown to users.
    pub title: String,
    /// The worker that built it.
    pub worker: WorkerName,
    /// When it became durable, by that worker's clock.
    pub made_at: Timestamp,
}

/// The result of a bake, before it has a version number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BakedImage {
    /// The base, such as `debian-12`.
    pub base: String,
    /// The target architecture.
    pub arch: Arch,
    /// The manifests of the layers that its base and steps made, the base first. See
    /// [`BakedImage::all_layers`] for its whole file system.
    pub layers: Vec<Digest>,
    /// The stages that its `app` runs as containers, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub containers: BTreeMap<String, BakedContainer>,
    /// Address of the raw disk's chunk manifest.
    pub disk: Digest,
    /// Length of the raw disk in bytes.
    pub disk_size: u64,
    /// blake3 of the whole raw disk, as a reader of the exported file computes it.
    pub disk_digest: Digest,
    /// Address of the package list (JSON) in the store.
    pub packages: Digest,
    /// How many packages are installed.
    pub package_count: u32,
    /// The image's SBOMs; None if it was baked before SBOMs were supported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bills: Option<SbomDigests>,
    /// Address of the signed provenance. The leader sets it and ignores a worker's value. None for
    /// images baked before provenance was supported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provenance: Option<Digest>,
    /// Results of the latest scans: those before publication, or those of a rescan.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub scans: Vec<ScanResult>,
    /// The disk snapshot of an image baked on Azure. `disk` then addresses this record, and the
    /// store holds no other data of the disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub azure: Option<AzureDisk>,
    /// The versions that it was made from. The ledger sets it and ignores a worker's value. None for
    /// images baked before cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ancestry: Option<Box<ImageAncestry>>,
    /// The `kernelArgs` of its parent images and of its own pipeline.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kernel_args: Vec<String>,
}

impl BakedImage {
    /// The first of its scans that rejected it, or else the last.
    pub fn decisive_scan(&self) -> Option<&ScanResult> {
        let failed = self.scans.iter().find(|scan| scan.failure.is_some());
        failed.or_else(|| self.scans.last())
    }
}

impl BakedImage {
    /// Its own layers, the base first, then those of the stages that it took files from.
    pub fn source_layers(&self) -> impl Iterator<Item = &Digest> {
        let ancestry = self.ancestry.iter();
        let of_stages = ancestry.flat_map(|ancestry| &ancestry.stage_layers);
        self.layers.iter().chain(of_stages)
    }

    /// The layers of its whole file system, lowest first: its own, and then its containers'.
    pub fn all_layers(&self) -> impl Iterator<Item = &Digest> {
        let containers = self.containers.values().flat_map(|one| &one.layers);
        self.layers.iter().chain(containers)
    }
}

/// A stage's tree in an image, and what fleets take from its configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BakedContainer {
    /// The manifests of the stage's layers after they were moved into the container's directory.
    /// They depend on no layer of the image, so other images may have them too.
    pub layers: Vec<Digest>,
    /// The TCP ports of `EXPOSE`, sorted.
    pub ports: Vec<u16>,
    /// Whether it has a `HEALTHCHECK`.
    pub has_health_check: bool,
}

/// The versions and stages that an image was made from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageAncestry {
    /// The version whose layers it continues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<VersionRef>,
    /// The versions from which it copied files, or whose tools built its base. One that is deleted is
    /// replaced by its own parents.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub inputs: BTreeSet<VersionRef>,
    /// The layers of the stages whose files reached it. Revoking one revokes the image, but the image
    /// does not keep them in the store.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stage_layers: BTreeSet<Digest>,
}

impl ImageAncestry {
    /// The base and the inputs.
    pub fn parents(&self) -> impl Iterator<Item = &VersionRef> {
        self.base.iter().chain(&self.inputs)
    }
}

/// A disk snapshot on Azure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AzureDisk {
    /// Id of its snapshot.
    pub snapshot: String,
    /// The region that the snapshot is in.
    pub region: String,
    /// The operating system on the disk.
    #[serde(default)]
    pub os: OsFamily,
}

/// The result of a scan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanResult {
    /// The version that has the scanner, such as `scanners:3`.
    pub scanner: String,
    /// Address of the scanner's output.
    pub report: Digest,
    /// When it ended, by its worker's clock.
    pub at: Timestamp,
    /// How the scanner ended, if it rejected the image. Only a rescan has such a result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// Addresses of an image's SBOMs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SbomDigests {
    /// CycloneDX 1.6, JSON.
    pub cyclonedx: Digest,
    /// SPDX 2.3, JSON.
    pub spdx: Digest,
}

/// A step's label for users: `step 3 (site, line 14 of the pipeline file)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepLabel {
    /// Its position among the steps; 0 is the base.
    pub number: u16,
    /// The title shown to users.
    pub title: String,
    /// Its location in the pipeline file, if known.
    pub place: Option<String>,
}

impl fmt::Display for StepLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "step {} ({}", self.number, self.title)?;
        if let Some(place) = &self.place {
            write!(f, ", {place}")?;
        }
        f.write_str(")")
    }
}
