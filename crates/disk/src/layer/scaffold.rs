//! A layer of generated files that a step sees above the image's layers. It is never stored.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;

use camino::Utf8Path;
use oast_artifacts::FIXED_TIME;

use super::stack::{ancestor_directories, visible_entry};
use super::unpack::{apply_metadata, io_error};
use super::{LayerEntry, LayerNode, LayerUnpackError, UnpackedLayer};

/// A path that the engine provides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GeneratedEntry {
    /// Relative to the root.
    pub path: String,
    pub node: GeneratedNode,
    pub mode: u32,
}

/// The kind and content of a [`GeneratedEntry`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GeneratedNode {
    Folder,
    File(String),
    Symlink(String),
}

impl GeneratedEntry {
    /// A directory with the usual mode.
    pub fn folder(path: &str) -> Self {
        Self {
            path: path.to_owned(),
            node: GeneratedNode::Folder,
            mode: 0o755,
        }
    }

    /// A file with the usual mode.
    pub fn file(path: &str, text: impl Into<String>) -> Self {
        Self {
            path: path.to_owned(),
            node: GeneratedNode::File(text.into()),
            mode: 0o644,
        }
    }

    /// Its entry in an index, owned by root.
    pub fn entry(&self) -> LayerEntry {
        let node = match &self.node {
            GeneratedNode::Folder => LayerNode::Folder { opaque: false },
            GeneratedNode::File(text) => LayerNode::File {
                offset: 0,
                size: text.len() as u64,
            },
            GeneratedNode::Symlink(target) => LayerNode::Symlink {
                target: target.clone(),
            },
        };
        LayerEntry {
            path: self.path.clone(),
            node,
            mode: self.mode,
            uid: 0,
            gid: 0,
            mtime: FIXED_TIME,
            mtime_nanos: 0,
            xattrs: Vec::new(),
        }
    }

    /// Creates it below `root`, without its metadata.
    pub fn create(&self, root: &Utf8Path) -> std::io::Result<()> {
        let path = root.join(&self.path);
        fs::create_dir_all(path.parent().unwrap_or(root))?;
        match &self.node {
            GeneratedNode::Folder => fs::create_dir_all(path),
            GeneratedNode::File(text) => fs::write(path, text),
            GeneratedNode::Symlink(target) => symlink(target, path),
        }
    }
}

/// Writes entries and their directories to the new directory `root`. Paths that the layers `below`
/// have keep their metadata. An entry is left out if they have a file or link in its way.
pub fn scaffold(
    below: &[UnpackedLayer],
    generated_entries: &[GeneratedEntry],
    root: &Utf8Path,
    host_base: u32,
) -> Result<UnpackedLayer, LayerUnpackError> {
    let existing = |path: &str| visible_entry(below, path).map(|(_, entry)| entry);
    let may_be_folder = |path: &str| {
        existing(path).is_none_or(|entry| matches!(entry.node, LayerNode::Folder { .. }))
    };
    let mut all = BTreeMap::from([("", GeneratedEntry::folder(""))]);
    for generated in generated_entries {
        let is_folder = generated.node == GeneratedNode::Folder;
        if ancestor_directories(&generated.path).all(may_be_folder)
            && (!is_folder || may_be_folder(&generated.path))
        {
            all.extend(
                ancestor_directories(&generated.path)
                    .map(|path| (path, GeneratedEntry::folder(path))),
            );
            all.insert(&generated.path, generated.clone());
        }
    }
    let mut entries = Vec::new();
    for generated in all.values() {
        let created = generated.create(root);
        created.map_err(|err| io_error("create", &root.join(&generated.path), err))?;
        let own = generated.entry();
        entries.push(match existing(&generated.path) {
            Some(known) => LayerEntry {
                node: own.node,
                ..known.clone()
            },
            None => own,
        });
    }
    for entry in entries.iter().rev() {
        apply_metadata(entry, &root.join(&entry.path), host_base)?;
    }
    Ok(UnpackedLayer::unstored(entries, root))
}
