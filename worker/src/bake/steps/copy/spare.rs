//! Finds unchanged files in an earlier result of a step, to move them instead of writing them.
//!
//! Each file is compared by content and gets all its metadata again, so the earlier result cannot
//! change the new one.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::Digest;
use oast_disk::layer::{LayerNode, UnpackedLayer};

/// The file at `path` in `spare`, if it has this size and the digest that `wanted` returns.
pub(super) fn spare_file(
    spare: Option<&UnpackedLayer>,
    path: &str,
    size: u64,
    wanted: impl FnOnce() -> Option<Digest>,
) -> Option<Utf8PathBuf> {
    // An index has no path below a link.
    let (entry, file) = (spare?.index.get(path)?, spare?.root.join(path));
    let is_equal = matches!(entry.node, LayerNode::File { size: own, .. } if own == size)
        && entry.xattrs.is_empty()
        && plain_file_digest(&file)? == wanted()?;
    is_equal.then_some(file)
}

/// The digest of a file that has one name and no holes.
pub(super) fn plain_file_digest(path: &Utf8Path) -> Option<Digest> {
    let metadata = fs::symlink_metadata(path).ok()?;
    if metadata.nlink() != 1 || metadata.blocks() * 512 < metadata.len() {
        return None;
    }
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(File::open(path).ok()?).ok()?;
    Some(Digest::from_bytes(*hasher.finalize().as_bytes()))
}
