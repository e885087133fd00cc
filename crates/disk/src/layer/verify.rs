//! Verifies that a directory contains exactly the entries of a layer's index.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use camino::{Utf8Path, Utf8PathBuf};
use oast_sandbox::isolate::host_id;

use super::index::{LayerEntry, LayerIndex, LayerNode};

/// How a folder differs from its layer's index.
#[derive(Debug, thiserror::Error)]
pub enum LayerDamage {
    /// An entry differs from the index.
    #[error("{path} {what}")]
    Entry {
        /// The entry's path.
        path: Utf8PathBuf,
        /// The difference.
        what: String,
    },
    /// The directory has paths that the index does not list.
    #[error("{folder} has {found} entries, but its index lists {named}")]
    Count {
        /// The layer's directory.
        folder: Utf8PathBuf,
        /// The number of entries on disk.
        found: u64,
        /// The number of indexed entries that exist.
        named: u64,
    },
    /// The disk cannot be read.
    #[error("inspect {path}")]
    Io {
        /// The affected path.
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
}

/// Compares names, types, sizes and owners. Contents and modes are not checked, because an unpacked
/// layer gets its final name only after it is completely written.
///
/// # Errors
/// The first difference.
pub fn verify(folder: &Utf8Path, index: &LayerIndex, host_base: u32) -> Result<(), LayerDamage> {
    let mut expected_count = 0;
    for entry in index.entries() {
        let path = match entry.path.is_empty() {
            true => folder.to_owned(),
            false => folder.join(&entry.path),
        };
        let damaged = |what: String| LayerDamage::Entry {
            path: path.clone(),
            what,
        };
        match metadata_if_exists(&path)? {
            Some(found) => {
                let differs = describe_difference(entry, &found, host_base);
                differs.map_or(Ok(()), |what| Err(damaged(what)))?;
                if let LayerNode::HardLink { target } = &entry.node {
                    let first = metadata_if_exists(&folder.join(target))?;
                    let same = first.is_some_and(|first| first.ino() == found.ino());
                    same.then_some(())
                        .ok_or_else(|| damaged(format!("is not a link to {target}")))?;
                }
                expected_count += 1;
            }
            None if may_be_absent(folder, entry)? => {}
            None => return Err(damaged("is missing".to_owned())),
        }
    }
    // The root is an entry of its own.
    let found = 1 + count_entries(folder)?;
    match found == expected_count {
        true => Ok(()),
        false => Err(LayerDamage::Count {
            folder: folder.to_owned(),
            found,
            named: expected_count,
        }),
    }
}

/// Describes how an entry differs from the index, if it does.
fn describe_difference(entry: &LayerEntry, metadata: &Metadata, host_base: u32) -> Option<String> {
    let kind = metadata.file_type();
    let (is_it, expected_kind) = match &entry.node {
        LayerNode::Folder { .. } => (kind.is_dir(), "directory"),
        LayerNode::File { .. } => (kind.is_file(), "file"),
        LayerNode::HardLink { .. } => (!kind.is_dir(), "file"),
        LayerNode::Symlink { .. } => (kind.is_symlink(), "symbolic link"),
        LayerNode::CharDevice { .. } => (kind.is_char_device(), "character device"),
        LayerNode::BlockDevice { .. } => (kind.is_block_device(), "block device"),
        LayerNode::Fifo => (kind.is_fifo(), "named pipe"),
        LayerNode::Whiteout => (kind.is_char_device() && metadata.rdev() == 0, "whiteout"),
    };
    if !is_it {
        return Some(format!("is not a {expected_kind}"));
    }
    let size = match &entry.node {
        LayerNode::File { size, .. } => Some(*size),
        LayerNode::Symlink { target } => Some(target.len() as u64),
        _ => None,
    };
    if let Some(size) = size.filter(|size| *size != metadata.len()) {
        return Some(format!("is {} bytes instead of {size}", metadata.len()));
    }
    // A whiteout belongs to the user that mounted the overlay.
    if entry.node == LayerNode::Whiteout {
        return None;
    }
    let owner = [entry.uid, entry.gid].map(|id| host_id(host_base, id));
    let belongs = [metadata.uid(), metadata.gid()];
    (belongs != owner).then(|| format!("is owned by {belongs:?} instead of {owner:?}"))
}

/// Whether an entry may be missing: a device that this host did not permit us to create, or a hard
/// link to one. The index still has them, so images are complete.
fn may_be_absent(folder: &Utf8Path, entry: &LayerEntry) -> Result<bool, LayerDamage> {
    Ok(match &entry.node {
        LayerNode::CharDevice { .. } | LayerNode::BlockDevice { .. } => true,
        LayerNode::HardLink { target } => metadata_if_exists(&folder.join(target))?.is_none(),
        _ => false,
    })
}

fn metadata_if_exists(path: &Utf8Path) -> Result<Option<Metadata>, LayerDamage> {
    match fs::symlink_metadata(path) {
        Ok(found) => Ok(Some(found)),
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(err) => Err(read_error(path, err)),
    }
}

/// Counts the entries below a directory, except sockets, which layers never contain.
fn count_entries(folder: &Utf8Path) -> Result<u64, LayerDamage> {
    let mut total = 0;
    let mut folders = vec![folder.as_std_path().to_owned()];
    while let Some(folder) = folders.pop() {
        let at = |err| {
            read_error(
                &Utf8PathBuf::from(folder.to_string_lossy().into_owned()),
                err,
            )
        };
        for entry in fs::read_dir(&folder).map_err(at)? {
            let entry = entry.map_err(at)?;
            let kind = entry.file_type().map_err(at)?;
            if kind.is_dir() {
                folders.push(entry.path());
            }
            total += u64::from(!kind.is_socket());
        }
    }
    Ok(total)
}

fn read_error(path: &Utf8Path, err: io::Error) -> LayerDamage {
    LayerDamage::Io {
        path: path.to_owned(),
        err,
    }
}
