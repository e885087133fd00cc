//! The digest of what a copy takes, for its cache key.
//!
//! It covers names, kinds, contents, modes, attributes, hard links and allocated blocks, and owners
//! where the copy keeps them. It leaves out timestamps and where the files came from, so that a
//! stage which runs again with the same result keeps the later layers cached.

use std::collections::HashMap;
use std::sync::Arc;

use oast_artifacts::{ArtifactStore, Digest, EntryKind, SourceTree, TreeEntry};
use oast_disk::layer::{LayerEntry, LayerNode};
use oast_model::pipeline::CopyFiles;

use super::select::{Selection, commit_files, select_files};
use super::source::{SourceFiles, SourceNode};
use super::{CopyError, keeps_owners};
use crate::bake::indexes::{IndexedLayer, LayerFileHasher};

/// What a copy takes from the commit.
#[derive(Debug)]
pub struct CommitSelection<'a> {
    /// The digest of the selection.
    pub digest: Digest,
    /// The paths below `to`, each with its entry unless it is a directory that the commit implies.
    pub entries: Vec<(String, Option<&'a TreeEntry>)>,
    /// Whether it is one file, which becomes `to` unless that is a directory.
    pub is_single_file: bool,
}

/// Selects from the commit. This reads no file.
///
/// # Errors
/// A source selects nothing, or two collide.
pub fn select_from_commit<'a>(
    copy: &'a CopyFiles,
    tree: &'a SourceTree,
) -> Result<CommitSelection<'a>, CopyError> {
    let selection = select_files(copy, &commit_files(copy, tree)?)?;
    let digest = selection_digest(&selection, &mut [], false)?;
    let entries = selection.parts.into_iter().flatten();
    let entries = entries.map(|(path, node)| match node {
        SourceNode::Commit(entry) => (path, Some(entry)),
        _ => (path, None),
    });
    Ok(CommitSelection {
        digest,
        entries: entries.collect(),
        is_single_file: selection.is_single_file,
    })
}

/// The digest of what a copy takes from layers, the lowest first. Blocks.
///
/// # Errors
/// A source selects nothing, two collide, or the store cannot be read.
pub fn digest_in_layers(
    copy: &CopyFiles,
    store: &ArtifactStore,
    layers: &[Arc<IndexedLayer>],
) -> Result<Digest, CopyError> {
    let files = SourceFiles::of_layers(layers.iter().map(|layer| &*layer.index));
    let hashers = layers
        .iter()
        .map(|layer| LayerFileHasher::new(store, layer));
    let mut hashers: Vec<LayerFileHasher<'_>> = hashers.collect();
    selection_digest(
        &select_files(copy, &files)?,
        &mut hashers,
        keeps_owners(copy),
    )
}

fn selection_digest(
    selection: &Selection<'_>,
    hashers: &mut [LayerFileHasher<'_>],
    has_owners: bool,
) -> Result<Digest, CopyError> {
    let mut fields = Fields(blake3::Hasher::new());
    fields.add(b"oast copy selection 1");
    fields.add(&[u8::from(selection.is_single_file)]);
    for part in &selection.parts {
        fields.add(&(part.len() as u64).to_le_bytes());
        // The first name of each file, which its other names link to.
        let mut names: HashMap<(usize, &str), &str> = HashMap::new();
        for (path, node) in part {
            fields.add(path.as_bytes());
            match *node {
                SourceNode::Folder(None) => fields.add(b"directory"),
                SourceNode::Folder(Some(entry)) => {
                    fields.add(b"stored directory");
                    fields.add_metadata(entry, has_owners);
                }
                SourceNode::Inline(text) => fields.add_pair(b"text", text.as_bytes()),
                SourceNode::Commit(entry) => match &entry.kind {
                    EntryKind::File {
                        executable, digest, ..
                    } => {
                        let kind: &[u8] = if *executable { b"program" } else { b"file" };
                        fields.add_pair(kind, digest.as_bytes());
                    }
                    EntryKind::Symlink { target } => fields.add_pair(b"link", target.as_bytes()),
                    EntryKind::EmptyFolder => fields.add(b"directory"),
                },
                SourceNode::Layer(position, entry) => {
                    match &entry.node {
                        LayerNode::File { offset, size } => {
                            let content = hashers[position].digest(*offset, *size)?;
                            fields.add_pair(b"stored file", content.as_bytes());
                            let first =
                                names.entry((position, entry.path.as_str())).or_insert(path);
                            fields.add(first.as_bytes());
                            let allocated = hashers[position].index().allocated().get(&entry.path);
                            for run in allocated.into_iter().flatten() {
                                fields.add_pair(&run.start.to_le_bytes(), &run.end.to_le_bytes());
                            }
                        }
                        LayerNode::Symlink { target } => {
                            fields.add_pair(b"stored link", target.as_bytes());
                        }
                        LayerNode::Fifo => fields.add(b"pipe"),
                        _ => fields.add(b"device"),
                    }
                    fields.add_metadata(entry, has_owners);
                }
            }
        }
    }
    Ok(Digest::from_bytes(*fields.0.finalize().as_bytes()))
}

/// Hashes each field with its length, so that no two sequences give the same bytes.
struct Fields(blake3::Hasher);

impl Fields {
    fn add(&mut self, bytes: &[u8]) {
        self.0.update(&(bytes.len() as u64).to_le_bytes());
        self.0.update(bytes);
    }

    fn add_pair(&mut self, name: &[u8], value: &[u8]) {
        self.add(name);
        self.add(value);
    }

    fn add_metadata(&mut self, entry: &LayerEntry, has_owners: bool) {
        self.add(&entry.mode.to_le_bytes());
        if has_owners {
            self.add_pair(&entry.uid.to_le_bytes(), &entry.gid.to_le_bytes());
        }
        self.add(&(entry.xattrs.len() as u64).to_le_bytes());
        for xattr in &entry.xattrs {
            self.add_pair(xattr.name.as_bytes(), &xattr.value);
        }
    }
}
