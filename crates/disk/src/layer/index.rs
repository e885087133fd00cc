//! The index of a layer: every path with its metadata.

use std::collections::BTreeMap;

use oast_artifacts::{ArtifactStore, Digest, InvalidPath, StoreError, normal_path};
use serde::{Deserialize, Serialize};

use super::allocation::{BLOCK_BYTES, BlockRanges};

const VERSION: u32 = 1;
/// Ends a record that lists allocated blocks: index, list, the list's length, this mark. Released
/// versions read only the index. No index ends like this, because MessagePack never repeats `0xc1`.
const ALLOCATED_MARK: &[u8] = b"zeros\x01\xc1\xc1";
/// A larger index is rejected. It would have about two million paths.
const MAX_INDEX_BYTES: u64 = 512 << 20;

/// All paths of a layer, sorted by bytes, so that a directory precedes its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerIndex {
    version: u32,
    entries: Vec<LayerEntry>,
    /// By file, the blocks that are allocated although they hold only zeros.
    #[serde(skip)]
    allocated: BTreeMap<String, BlockRanges>,
}

/// One path of a layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerEntry {
    /// The normalized relative path; empty for the root directory.
    pub path: String,
    pub node: LayerNode,
    /// Permission bits with setuid, setgid and sticky.
    pub mode: u32,
    /// Owner inside the image.
    pub uid: u32,
    /// Group inside the image.
    pub gid: u32,
    /// Seconds since the epoch.
    pub mtime: i64,
    pub mtime_nanos: u32,
    /// Sorted by name. `security.capability` is in its version 2 form (no user namespace), and
    /// ACLs name the IDs inside the image.
    pub xattrs: Vec<Xattr>,
}

/// An extended attribute.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Xattr {
    pub name: String,
    pub value: Vec<u8>,
}

/// The kind of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LayerNode {
    /// A directory. If `opaque`, it hides the contents that lower layers have in it.
    Folder {
        opaque: bool,
    },
    /// Its content is `data[offset..offset + size]`.
    File {
        offset: u64,
        size: u64,
    },
    /// Another name of the file at `target`, which has an entry of its own earlier in the index.
    HardLink {
        target: String,
    },
    Symlink {
        target: String,
    },
    CharDevice {
        major: u32,
        minor: u32,
    },
    BlockDevice {
        major: u32,
        minor: u32,
    },
    Fifo,
    /// Deletes the path from the lower layers.
    Whiteout,
}

/// Why an index cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LayerIndexError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("layer index {blob} cannot be read by this version: {reason}; bake the step again")]
    Record { blob: Digest, reason: String },
    #[error(transparent)]
    Path(#[from] InvalidPath),
}

impl LayerIndex {
    /// Builds an index from entries in any order.
    pub fn new(mut entries: Vec<LayerEntry>) -> Self {
        entries.sort_by(|a, b| a.path.cmp(&b.path));
        Self {
            version: VERSION,
            entries,
            allocated: BTreeMap::new(),
        }
    }

    /// Sets the blocks of zeros that are allocated, by file.
    #[must_use]
    pub fn with_allocated(mut self, allocated: BTreeMap<String, BlockRanges>) -> Self {
        self.allocated = allocated;
        self
    }

    /// The index with only the entries that `keeps` accepts.
    #[must_use]
    pub fn filtered(&self, keeps: impl Fn(&str) -> bool) -> Self {
        let mut index = self.clone();
        index.entries.retain(|entry| keeps(&entry.path));
        index.allocated.retain(|path, _| keeps(path));
        index
    }

    /// The blocks of zeros that are allocated, by file. All other blocks of zeros are holes.
    pub fn allocated(&self) -> &BTreeMap<String, BlockRanges> {
        &self.allocated
    }

    /// The descendants of a directory other than the root, sorted.
    pub fn inside(&self, folder: &str) -> &[LayerEntry] {
        // '0' follows '/' in the order of bytes.
        let [start, end] = [format!("{folder}/"), format!("{folder}0")]
            .map(|bound| self.entries.partition_point(|entry| entry.path < bound));
        &self.entries[start..end]
    }

    /// The entries, sorted by path.
    pub fn entries(&self) -> &[LayerEntry] {
        &self.entries
    }

    /// The entry at `path`.
    pub fn get(&self, path: &str) -> Option<&LayerEntry> {
        let at = self
            .entries
            .binary_search_by(|entry| entry.path.as_str().cmp(path))
            .ok()?;
        Some(&self.entries[at])
    }

    /// The entry with the content and metadata of one of its entries: another one for a hard link.
    pub fn inode<'a>(&'a self, entry: &'a LayerEntry) -> &'a LayerEntry {
        match &entry.node {
            LayerNode::HardLink { target } => self.get(target).unwrap_or(entry),
            _ => entry,
        }
    }

    /// The record as it is stored.
    pub fn encode(&self) -> Vec<u8> {
        const PLAIN: &str = "an index has only texts, numbers and lists";
        let mut record = rmp_serde::to_vec(self).expect(PLAIN);
        if !self.allocated.is_empty() {
            let list = rmp_serde::to_vec(&self.allocated).expect(PLAIN);
            record.extend_from_slice(&list);
            record.extend_from_slice(&(list.len() as u64).to_le_bytes());
            record.extend_from_slice(ALLOCATED_MARK);
        }
        record
    }

    /// Reads the allocated blocks at the end of this index's record. `None` if they are invalid.
    fn read_allocated(&self, record: &[u8]) -> Option<BTreeMap<String, BlockRanges>> {
        let Some(rest) = record.strip_suffix(ALLOCATED_MARK) else {
            return Some(BTreeMap::new());
        };
        let (rest, length) = rest.split_last_chunk()?;
        let length = usize::try_from(u64::from_le_bytes(*length)).ok()?;
        let list = &rest[rest.len().checked_sub(length)?..];
        let allocated: BTreeMap<String, BlockRanges> = rmp_serde::from_slice(list).ok()?;
        let is_valid = allocated.iter().all(|(path, runs)| {
            let Some(LayerNode::File { size, .. }) = self.get(path).map(|entry| &entry.node) else {
                return false;
            };
            let blocks = size.div_ceil(BLOCK_BYTES);
            runs.iter().all(|run| !run.is_empty() && run.end <= blocks)
                && runs.is_sorted_by(|a, b| a.end < b.start)
        });
        is_valid.then_some(allocated)
    }
}

/// Reads and validates an index, so that data from a shared directory cannot make an unpack write
/// outside its target.
pub fn read_index(store: &ArtifactStore, blob: Digest) -> Result<LayerIndex, LayerIndexError> {
    parse_index(&store.read_blob(blob, MAX_INDEX_BYTES)?, blob)
}

/// Checks and returns the index in `record`. Errors name it as `blob`.
pub fn parse_index(record: &[u8], blob: Digest) -> Result<LayerIndex, LayerIndexError> {
    let broken = |reason: String| LayerIndexError::Record { blob, reason };
    let index: LayerIndex = rmp_serde::from_slice(record).map_err(|err| broken(err.to_string()))?;
    if index.version != VERSION {
        return Err(broken(format!("it has format version {}", index.version)));
    }
    let mut below_leaf: Option<&str> = None;
    for (at, entry) in index.entries.iter().enumerate() {
        if at > 0 && index.entries[at - 1].path >= entry.path {
            return Err(broken(format!("{} is out of order", entry.path)));
        }
        if entry.path.is_empty() {
            continue;
        }
        normal_path(&entry.path)?;
        if let Some((parent, _)) = entry.path.rsplit_once('/') {
            let folder = |entry: &LayerEntry| matches!(entry.node, LayerNode::Folder { .. });
            if !index.get(parent).is_some_and(folder) {
                below_leaf = Some(&entry.path);
            }
        }
        if let LayerNode::HardLink { target } = &entry.node {
            let file = |entry: &LayerEntry| {
                !matches!(
                    entry.node,
                    LayerNode::Folder { .. } | LayerNode::HardLink { .. } | LayerNode::Whiteout
                )
            };
            if !index.get(target).is_some_and(file) {
                return Err(broken(format!(
                    "{} links to {target}, which is not a file in the layer",
                    entry.path
                )));
            }
        }
    }
    match below_leaf {
        Some(path) => Err(broken(format!("{path} has no parent directory"))),
        None => match index.read_allocated(record) {
            Some(allocated) => Ok(index.with_allocated(allocated)),
            None => Err(broken("its allocated blocks are invalid".to_owned())),
        },
    }
}
