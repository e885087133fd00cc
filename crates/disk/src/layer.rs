//! Layers: what one bake step changed, as an immutable pair of blobs in the artifact store.
//!
//! A layer is an **index** (every path with its full metadata, sorted) and **data** (the
//! concatenated contents of its files). It is deliberately not a tar archive. The index alone shows
//! what a layer touches, which is enough to plan a disk patch. Several threads can pack and unpack
//! contents, because every offset is known in advance. The encoding is canonical, so equal changes
//! give equal digests. Whiteouts and opaque directories are separate entry kinds instead of name
//! prefixes.
//!
//! ```text
//! step's upper directory --pack--> index + data in the store --unpack--> overlay lower directory
//!                                            \--> image/: entries on a disk
//! ```
//!
//! This module runs no steps and mounts nothing. The ledger decides which layer is current for a
//! key.

mod allocation;
pub mod index;
mod key;
mod links;
pub mod manifest;
mod pack;
mod redate;
mod relocate;
mod scaffold;
mod sections;
pub mod stack;
pub mod time;
mod unpack;
mod verify;

use std::collections::BTreeMap;
use std::sync::Arc;

use camino::Utf8PathBuf;
use oast_artifacts::Digest;
use oast_model::bake::AzureDisk;
use serde::{Deserialize, Serialize};

pub use allocation::{BLOCK_BYTES, BlockRanges};
pub use index::{
    LayerEntry, LayerIndex, LayerIndexError, LayerNode, Xattr, parse_index, read_index,
};
pub use key::LayerKey;
pub use links::LinkedFiles;
pub use pack::{PackError, PackOptions, pack, scan_directory};
pub use redate::write_redated;
pub use relocate::relocate;
pub use scaffold::{GeneratedEntry, GeneratedNode, scaffold};
pub use sections::{DataFile, LARGE_LAYER_BYTES, data_files, equal_files};
pub use unpack::{LayerUnpackError, SkippedEntry, StagedLayer, host_value, unpack};
pub use verify::{LayerDamage, verify};

use super::lru::CachePin;

/// A finished layer, as the ledger keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerRecord {
    /// The key of the step that produced it.
    pub key: Digest,
    /// The key of the layer below, none for the lowest.
    pub parent: Option<Digest>,
    /// The address of the exact parent layer, because two builds of one key may differ in content.
    /// `None` for the lowest layer, and for layers that predate this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub below: Option<Digest>,
    /// Blob of the index.
    pub index: Digest,
    /// Blob of the contents.
    pub data: Digest,
    /// Bytes of content.
    pub size: u64,
    /// Number of paths.
    pub entries: u64,
    /// The key's other inputs by name, as digests in text form. The provenance lists them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub inputs: BTreeMap<String, String>,
    /// The key's inputs by name, shortened for display. Comparing two records explains a cache
    /// miss.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parts: BTreeMap<String, String>,
    /// The disk whose root this layer is, if the base is a disk image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<BaseDisk>,
    /// The VM's disk after the step, if the step ran on Azure. The index and data then both
    /// address a copy of this value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub azure: Option<AzureDisk>,
}

/// An imported disk. Every disk built on it keeps its partitions and boot chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseDisk {
    /// Blob of the raw disk.
    pub blob: Digest,
    /// Its length, a multiple of 1 MiB.
    pub size: u64,
    /// The location of its root file system.
    #[serde(flatten)]
    pub kept: ImportedLayout,
}

/// The location of the root file system, which the layers describe, on an imported disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedLayout {
    /// The byte offset of the root file system.
    pub root_start: u64,
    /// The length of the root file system.
    pub root_len: u64,
    /// Folders of the root that other partitions are mounted on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apart: Vec<String>,
}

impl LayerRecord {
    /// The name in `parts` of the rule by which the step's sources were dated.
    pub const DATES_PART: &str = "file dates";
    /// The name of the rules by which a Windows step was judged. Without them, it may have failed or
    /// done nothing.
    pub const WINDOWS_PART: &str = "windows scripts";

    /// What all builds of a `copy` step on one parent have in common, whatever their dates.
    pub fn undated_identity(&self) -> Digest {
        let below = self.below.unwrap_or(self.key);
        Digest::of(format!("oast layer {} on {below} with {}", self.key, self.data).as_bytes())
    }

    /// A hash of the layer's content. The key only identifies the inputs, and two runs of a step
    /// may produce different content.
    pub fn content(&self) -> Digest {
        let both = [self.index.as_bytes().as_slice(), self.data.as_bytes()];
        Digest::of(&both.concat())
    }
}

/// A layer on this worker's disk.
#[derive(Debug, Clone)]
pub struct UnpackedLayer {
    pub key: Digest,
    /// [`LayerRecord::content`].
    pub content: Digest,
    pub index: Arc<LayerIndex>,
    /// The directory with its files, which are owned by host IDs.
    pub root: Utf8PathBuf,
    /// Prevents eviction of the directory while this value lives. `None` if nothing else would
    /// remove it.
    pub held: Option<CachePin>,
}

impl UnpackedLayer {
    /// The directory `root` with these entries, as a layer that is in no store.
    pub(crate) fn unstored(entries: Vec<LayerEntry>, root: &camino::Utf8Path) -> UnpackedLayer {
        let index = LayerIndex::new(entries);
        let key = Digest::of(&index.encode());
        UnpackedLayer {
            key,
            content: key,
            index: index.into(),
            root: root.to_owned(),
            held: None,
        }
    }
}

impl AsRef<LayerIndex> for UnpackedLayer {
    fn as_ref(&self) -> &LayerIndex {
        &self.index
    }
}

#[cfg(test)]
mod tests;
