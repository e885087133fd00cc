//! Compares the files of two images from their layer indexes, without reading a disk.
//!
//! An index has no hashes of contents. A file that both images take from the same bytes of one layer
//! is equal, and one whose size differs has changed. Only the remaining files are read, the topmost
//! layers first and up to a limit.

mod collapse;

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _, Seek as _, SeekFrom};

use oast_artifacts::{ArtifactStore, BlobReader, CHUNK_BYTES, Digest, StoreError};

pub use self::collapse::collapse_directories;
use oast_disk_format::inspect::diff::{ChangeKind, FileChange};

use crate::layer::manifest::{self, LayerManifestError};
use crate::layer::{LayerEntry, LayerIndex, LayerIndexError, LayerNode, read_index};

/// Maximum total size of the indexes of both images. That is several hundred thousand paths.
const INDEX_BYTES_MAX: u64 = 64 << 20;
/// The size of the pieces in which two files are compared.
const PIECE_BYTES: usize = 64 << 10;

/// How the root file systems of two images differ.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LayerDiff {
    /// Changed paths, sorted.
    pub files: Vec<FileChange>,
    /// The number of files of equal size whose contents were not read because of the limit.
    pub unread: usize,
}

/// Why the layers of two images cannot be compared.
#[derive(Debug, thiserror::Error)]
pub enum LayerDiffError {
    /// A layer is a disk snapshot, which has no index.
    #[error("an image that was baked on an Azure VM has no file list")]
    Snapshot,
    /// The indexes exceed the limit.
    #[error("the images have too many files to compare")]
    TooLarge,
    /// A layer's record is unavailable.
    #[error("cannot read a layer's manifest")]
    Manifest(#[from] LayerManifestError),
    /// A layer's index is unavailable.
    #[error("cannot read a layer's index")]
    Index(#[from] LayerIndexError),
    /// A layer's blob is unavailable.
    #[error("cannot open a layer")]
    Store(#[from] StoreError),
    /// A layer's contents are damaged.
    #[error("cannot read a file in a layer")]
    Content(#[from] io::Error),
}

struct IndexedLayer {
    index: LayerIndex,
    data: Digest,
}

/// The entry that is visible at a path. For a hard link, that is the entry of its target.
#[derive(Clone, Copy)]
struct VisibleEntry<'l> {
    entry: &'l LayerEntry,
    data: Digest,
    /// The position of its layer in the image.
    height: usize,
}

/// The location of a file's content.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ContentRange {
    data: Digest,
    offset: u64,
    size: u64,
}

impl VisibleEntry<'_> {
    fn content(&self) -> Option<ContentRange> {
        let LayerNode::File { offset, size } = self.entry.node else {
            return None;
        };
        let data = self.data;
        Some(ContentRange { data, offset, size })
    }

    fn size(&self) -> u64 {
        self.content().map_or(0, |content| content.size)
    }
}

impl ContentRange {
    fn chunks(self) -> impl Iterator<Item = (Digest, u64)> {
        let first = self.offset / CHUNK_BYTES as u64;
        let end = self.offset.saturating_add(self.size);
        (first..end.div_ceil(CHUNK_BYTES as u64)).map(move |chunk| (self.data, chunk))
    }
}

/// Compares two images, each given as the addresses of its layers with the base first. Reads at most
/// `chunks_max` chunks of file contents. Timestamps are ignored.
///
/// # Errors
/// [`LayerDiffError`].
pub fn compare_layers(
    store: &ArtifactStore,
    from: &[Digest],
    to: &[Digest],
    chunks_max: usize,
) -> Result<LayerDiff, LayerDiffError> {
    if from == to {
        return Ok(LayerDiff::default());
    }
    let layers = read_layers(store, from.iter().chain(to))?;
    let [old, new] = [from, to].map(|image| merge_layers(image.iter().map(|one| &layers[one])));
    let mut files = Vec::new();
    let mut undecided = Vec::new();
    for (path, was) in old.iter().filter(|(path, _)| !new.contains_key(*path)) {
        files.push(file_change(path, Some(was), None, Vec::new()));
    }
    for (path, is) in &new {
        let Some(was) = old.get(path) else {
            files.push(file_change(path, None, Some(is), Vec::new()));
            continue;
        };
        match (was.content(), is.content()) {
            (Some(a), Some(b)) if a != b && a.size == b.size && a.size > 0 => {
                undecided.push((*path, was, is, [a, b]));
            }
            _ => files.extend(change_if_modified(path, was, is, was.size() != is.size())),
        }
    }
    // The application is usually in the top layers. Within a layer, the order of paths is kept, so
    // each chunk is read once.
    undecided.sort_by_key(|(_, was, is, _)| Reverse((is.height, was.height)));
    let mut reader = ContentComparer::new(store, chunks_max);
    let mut unread = 0;
    for (path, was, is, contents) in undecided {
        let differs = reader.differs(contents)?;
        unread += usize::from(differs.is_none());
        files.extend(change_if_modified(path, was, is, differs == Some(true)));
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(LayerDiff { files, unread })
}

fn read_layers<'a>(
    store: &ArtifactStore,
    addresses: impl Iterator<Item = &'a Digest>,
) -> Result<BTreeMap<Digest, IndexedLayer>, LayerDiffError> {
    let mut layers = BTreeMap::new();
    let mut index_bytes = 0;
    for address in addresses.collect::<BTreeSet<_>>() {
        let record = manifest::read_record(store, *address)?;
        if record.azure.is_some() {
            return Err(LayerDiffError::Snapshot);
        }
        index_bytes += store.manifest(record.index)?.len();
        if index_bytes > INDEX_BYTES_MAX {
            return Err(LayerDiffError::TooLarge);
        }
        let (index, data) = (read_index(store, record.index)?, record.data);
        layers.insert(*address, IndexedLayer { index, data });
    }
    Ok(layers)
}

/// The paths that an overlay of the layers shows.
fn merge_layers<'l>(
    layers: impl Iterator<Item = &'l IndexedLayer>,
) -> BTreeMap<&'l str, VisibleEntry<'l>> {
    let mut paths: BTreeMap<&'l str, VisibleEntry<'l>> = BTreeMap::new();
    for (height, layer) in layers.enumerate() {
        // A directory precedes its contents, so it hides only those of lower layers.
        for entry in layer.index.entries() {
            let path = entry.path.as_str();
            let below = paths.remove(path).map(|below| &below.entry.node);
            let was_directory = matches!(below, Some(LayerNode::Folder { .. }));
            if was_directory && entry.node != (LayerNode::Folder { opaque: false }) {
                remove_descendants(&mut paths, path);
            }
            if entry.node != LayerNode::Whiteout {
                let (entry, data) = (layer.index.inode(entry), layer.data);
                let visible = VisibleEntry {
                    entry,
                    data,
                    height,
                };
                paths.insert(path, visible);
            }
        }
    }
    paths
}

fn remove_descendants<'l>(paths: &mut BTreeMap<&'l str, VisibleEntry<'l>>, directory: &'l str) {
    // Siblings such as `a.txt` sort between `a` and `a/b`.
    let following = paths.range(directory..).map(|(path, _)| *path);
    let descendants: Vec<&'l str> = following
        .take_while(|path| path.starts_with(directory))
        .filter(|path| directory.is_empty() || path[directory.len()..].starts_with('/'))
        .collect();
    for path in descendants {
        paths.remove(path);
    }
}

fn file_change(
    path: &str,
    was: Option<&VisibleEntry<'_>>,
    is: Option<&VisibleEntry<'_>>,
    what: Vec<String>,
) -> FileChange {
    FileChange {
        path: format!("/{path}"),
        change: match (was, is) {
            (None, _) => ChangeKind::Added,
            (_, None) => ChangeKind::Removed,
            _ => ChangeKind::Changed,
        },
        what,
        from: was.map_or(0, VisibleEntry::size),
        to: is.map_or(0, VisibleEntry::size),
    }
}

/// The change of a path that both images have, if there is one.
fn change_if_modified(
    path: &str,
    was: &VisibleEntry<'_>,
    is: &VisibleEntry<'_>,
    content_differs: bool,
) -> Option<FileChange> {
    let what = changed_properties(was.entry, is.entry, content_differs);
    (!what.is_empty()).then(|| file_change(path, Some(was), Some(is), what))
}

fn changed_properties(was: &LayerEntry, is: &LayerEntry, content_differs: bool) -> Vec<String> {
    let (old_type, new_type) = (type_label(&was.node), type_label(&is.node));
    if old_type != new_type {
        return vec![format!("type {old_type} -> {new_type}")];
    }
    let mut what = Vec::new();
    match (&was.node, &is.node) {
        (LayerNode::File { .. }, _) if content_differs => what.push("content".to_owned()),
        (LayerNode::Symlink { target: from }, LayerNode::Symlink { target: to }) if from != to => {
            what.push(format!("target {from} -> {to}"));
        }
        (LayerNode::CharDevice { .. } | LayerNode::BlockDevice { .. }, node)
            if *node != was.node =>
        {
            what.push("device".to_owned());
        }
        _ => {}
    }
    if was.mode != is.mode {
        what.push(format!("mode {:04o} -> {:04o}", was.mode, is.mode));
    }
    if (was.uid, was.gid) != (is.uid, is.gid) {
        let [from, to] = [was, is].map(|entry| format!("{}:{}", entry.uid, entry.gid));
        what.push(format!("owner {from} -> {to}"));
    }
    if was.xattrs != is.xattrs {
        what.push("attributes".to_owned());
    }
    what
}

fn type_label(node: &LayerNode) -> &'static str {
    match node {
        LayerNode::Folder { .. } => "directory",
        LayerNode::File { .. } | LayerNode::HardLink { .. } => "file",
        LayerNode::Symlink { .. } => "link",
        LayerNode::CharDevice { .. } => "character device",
        LayerNode::BlockDevice { .. } => "block device",
        LayerNode::Fifo => "pipe",
        LayerNode::Whiteout => "deleted",
    }
}

/// Compares contents until it has used its number of chunks.
struct ContentComparer<'s> {
    store: &'s ArtifactStore,
    /// By image, because each reader keeps one chunk.
    readers: [BTreeMap<Digest, BlobReader>; 2],
    /// The chunk that each of those readers keeps.
    loaded: [BTreeMap<Digest, u64>; 2],
    chunks_left: usize,
}

impl<'s> ContentComparer<'s> {
    fn new(store: &'s ArtifactStore, chunks_left: usize) -> ContentComparer<'s> {
        ContentComparer {
            store,
            readers: Default::default(),
            loaded: Default::default(),
            chunks_left,
        }
    }

    /// Whether two contents of equal size differ. `None` if reading them would exceed the limit.
    fn differs(&mut self, contents: [ContentRange; 2]) -> Result<Option<bool>, LayerDiffError> {
        let mut cost = 0;
        for (content, loaded) in contents.iter().zip(&self.loaded) {
            // Only the first chunk can still be loaded when it is needed.
            let first = content.chunks().next();
            let is_loaded = first.is_some_and(|(data, chunk)| loaded.get(&data) == Some(&chunk));
            let chunks = content.chunks().take(self.chunks_left.saturating_add(2));
            cost += chunks.count() - usize::from(is_loaded);
        }
        let Some(chunks_left) = self.chunks_left.checked_sub(cost) else {
            return Ok(None);
        };
        self.chunks_left = chunks_left;
        let mut bytes_compared = 0;
        while bytes_compared < contents[0].size {
            let length = (contents[0].size - bytes_compared).min(PIECE_BYTES as u64);
            let old = self.read_piece(0, contents[0], bytes_compared, length)?;
            if old != self.read_piece(1, contents[1], bytes_compared, length)? {
                return Ok(Some(true));
            }
            bytes_compared += length;
        }
        Ok(Some(false))
    }

    fn read_piece(
        &mut self,
        side: usize,
        content: ContentRange,
        start: u64,
        length: u64,
    ) -> Result<Vec<u8>, LayerDiffError> {
        let reader = match self.readers[side].entry(content.data) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(self.store.open_blob(content.data)?),
        };
        let offset = content.offset.saturating_add(start);
        let mut piece = vec![0; length as usize];
        reader.seek(SeekFrom::Start(offset))?;
        reader.read_exact(&mut piece)?;
        let last_chunk = (offset + length - 1) / CHUNK_BYTES as u64;
        self.loaded[side].insert(content.data, last_chunk);
        Ok(piece)
    }
}

#[cfg(test)]
mod tests;
