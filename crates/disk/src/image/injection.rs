//! Injects files into a test's private copy of a disk.

use std::fs;

use camino::Utf8Path;

use super::FIXED_TIME;
use super::check::CheckedDisk;
use super::disk::{DiskError, io_at};
use super::ext4::{self, PartitionLocation};
use super::merged::TreeChange;
use crate::layer::{LayerEntry, LayerIndex, LayerNode};

/// A file to inject, by its path in the image. The parent directory must exist.
#[derive(Debug, Clone, Copy)]
pub enum InjectedFile<'a> {
    /// A regular file and its content.
    File(&'a str, &'a str),
    /// A symbolic link and its target.
    Link(&'a str, &'a str),
    /// An empty directory.
    Folder(&'a str),
}

/// Writes the files, which must not exist yet, into the root file system of `disk`.
pub fn inject_files(
    disk: &Utf8Path,
    checked: &CheckedDisk,
    files: &[InjectedFile<'_>],
) -> Result<(), DiskError> {
    let place = Utf8Path::new("the temporary directory");
    let folder = tempfile::tempdir().map_err(io_at("create", place))?;
    let root = Utf8Path::from_path(folder.path())
        .ok_or_else(|| io_at("use", place)(std::io::Error::other("its name is not UTF-8")))?;
    let mut entries = Vec::new();
    for file in files {
        let (path, node, mode) = match *file {
            InjectedFile::File(path, content) => {
                let on_disk = root.join(path);
                let parent = on_disk.parent().unwrap_or(root);
                fs::create_dir_all(parent).map_err(io_at("create", parent))?;
                fs::write(&on_disk, content).map_err(io_at("write", &on_disk))?;
                let size = content.len() as u64;
                (path, LayerNode::File { offset: 0, size }, 0o644)
            }
            InjectedFile::Link(path, target) => {
                let target = target.to_owned();
                (path, LayerNode::Symlink { target }, 0o777)
            }
            InjectedFile::Folder(path) => (path, LayerNode::Folder { opaque: false }, 0o755),
        };
        entries.push(LayerEntry {
            path: path.to_owned(),
            node,
            mode,
            uid: 0,
            gid: 0,
            mtime: FIXED_TIME,
            mtime_nanos: 0,
            xattrs: Vec::new(),
        });
    }
    let index = LayerIndex::new(entries);
    let changes: Vec<_> = index.entries().iter().map(TreeChange::Create).collect();
    let place = PartitionLocation {
        disk,
        offset: checked.root_start,
        len: checked.root_len,
    };
    Ok(ext4::apply_changes(place, &changes, &index, root)?)
}
