//! Source trees: the files of one commit (or of one upload), content-addressed.
//!
//! A tree is a sorted list of entries; its name is the digest of the blob that holds the list.
//! Modes are reduced to what Git keeps (executable or not), so that a tree means the same on every
//! machine. Small files share pack chunks; where one pack ends is decided by the files' own
//! digests, so that an edit changes the packs around it and no others.

mod packer;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{PermissionsExt, symlink};

use camino::{Utf8Path, Utf8PathBuf};
use oast_types::digest::Digest;
use serde::{Deserialize, Serialize};

use crate::blob::StoredBlob;
use crate::store::{ArtifactStore, ChunkBatch, StoreError};
use packer::TreePacker;

/// A file of at least this size gets its own chunks.
const PACKED_BELOW: usize = 256 << 10;
/// On average, one in this many small files ends a pack.
const PACK_END_ONE_IN: u8 = 32;
/// Maximum size of a tree's list: about 500,000 files.
const MAX_LIST_BYTES: u64 = 128 << 20;
const VERSION: u32 = 1;

/// A source tree: entries sorted by path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceTree {
    version: u32,
    entries: Vec<TreeEntry>,
}

/// One path of a tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeEntry {
    /// Relative, `/`-separated, without `.` and `..` (see [`normal_path`]).
    pub path: String,
    pub kind: EntryKind,
}

/// The kind of a tree entry. Directories are implied by their contents; only empty ones are listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryKind {
    File {
        executable: bool,
        size: u64,
        digest: Digest,
        place: FileLocation,
    },
    Symlink {
        target: String,
    },
    EmptyFolder,
}

/// Where a file's bytes are. Not part of a file's identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileLocation {
    /// A byte range in a chunk that small files share.
    Packed { chunk: Digest, offset: u32 },
    /// The file's own chunks, in order.
    Chunks(Vec<Digest>),
}

/// A path that cannot be in a tree.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{path:?} is not a relative path inside the tree: {reason}")]
pub struct InvalidPath {
    pub path: String,
    pub reason: &'static str,
}

/// An error from storing or reading a tree.
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Path(#[from] InvalidPath),
    #[error("{path} appears in the tree twice")]
    Twice { path: String },
    #[error("{inner} is under {outer}, which is not a directory")]
    UnderFile { outer: String, inner: String },
    #[error(
        "{path:?} is not valid UTF-8; rename it, because a source tree requires UTF-8 file names"
    )]
    NotText { path: std::path::PathBuf },
    #[error("{path} is not a file, directory or symbolic link; remove it from the source tree")]
    Special { path: Utf8PathBuf },
    #[error("tree {tree} cannot be read by this version: {reason}")]
    Record { tree: Digest, reason: String },
    #[error("tree {tree} does not contain the file {path}")]
    NoFile { tree: String, path: String },
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
}

/// One file to store.
#[derive(Debug, Clone)]
pub struct SourceFile {
    pub path: String,
    pub source: FileSource,
}

/// Where the content of a [`SourceFile`] comes from.
#[derive(Debug, Clone)]
pub enum FileSource {
    Bytes { bytes: Vec<u8>, executable: bool },
    OnDisk { path: Utf8PathBuf, executable: bool },
    Symlink { target: String },
    EmptyFolder,
}

impl TreeEntry {
    /// The chunks that hold the entry's bytes.
    fn chunks(&self) -> &[Digest] {
        match &self.kind {
            EntryKind::File { place, .. } => match place {
                FileLocation::Packed { chunk, .. } => std::slice::from_ref(chunk),
                FileLocation::Chunks(chunks) => chunks,
            },
            EntryKind::Symlink { .. } | EntryKind::EmptyFolder => &[],
        }
    }
}

impl SourceTree {
    /// A tree without files.
    pub fn empty() -> SourceTree {
        SourceTree {
            version: VERSION,
            entries: Vec::new(),
        }
    }

    /// A part of a tree. All entries must come from the same one.
    pub fn of_entries<'a>(entries: impl IntoIterator<Item = &'a TreeEntry>) -> SourceTree {
        let mut entries: Vec<TreeEntry> = entries.into_iter().cloned().collect();
        entries.sort_by(|a, b| a.path.cmp(&b.path));
        entries.dedup_by(|a, b| a.path == b.path);
        SourceTree {
            version: VERSION,
            entries,
        }
    }

    /// The entries, sorted by path.
    pub fn entries(&self) -> &[TreeEntry] {
        &self.entries
    }

    /// The chunks that hold its files. A chunk of several small files is repeated.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = Digest> {
        let chunks = self.entries.iter().flat_map(|entry| match &entry.kind {
            EntryKind::File { place, .. } => match place {
                FileLocation::Packed { chunk, .. } => std::slice::from_ref(chunk),
                FileLocation::Chunks(chunks) => chunks.as_slice(),
            },
            EntryKind::Symlink { .. } | EntryKind::EmptyFolder => &[],
        });
        chunks.copied()
    }

    /// The entry at `path`.
    pub fn get(&self, path: &str) -> Option<&TreeEntry> {
        self.entries
            .binary_search_by(|entry| entry.path.as_str().cmp(path))
            .ok()
            .map(|at| &self.entries[at])
    }

    /// The entry at `prefix` and everything below it. An empty prefix (or `.`) is the whole tree.
    pub fn under(&self, prefix: &str) -> impl Iterator<Item = &TreeEntry> {
        let prefix = prefix.trim_matches('/').to_owned();
        let whole = prefix.is_empty() || prefix == ".";
        self.entries
            .iter()
            .filter(move |entry| whole || relative_path(&prefix, &entry.path).is_some())
    }

    /// The sum of all file sizes.
    pub fn total_bytes(&self) -> u64 {
        self.entries
            .iter()
            .map(|entry| match &entry.kind {
                EntryKind::File { size, .. } => *size,
                EntryKind::Symlink { .. } | EntryKind::EmptyFolder => 0,
            })
            .sum()
    }

    /// The digest of the entries at and below `prefix`, as used in a copy step's key. It covers
    /// only relative paths, contents, modes and link targets. `None` if there are no such entries.
    pub fn digest_under(&self, prefix: &str) -> Option<Digest> {
        let base = prefix.trim_matches('/');
        let base = if base == "." { "" } else { base };
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"oast tree subset 1\0");
        let mut count = 0_u64;
        for entry in self.under(base) {
            count += 1;
            let path = if base.is_empty() {
                Some(entry.path.as_str())
            } else {
                relative_path(base, &entry.path)
            };
            hash_field(&mut hasher, path.unwrap_or_default().as_bytes());
            match &entry.kind {
                EntryKind::File {
                    executable,
                    size: _,
                    digest,
                    place: _,
                } => {
                    hash_field(&mut hasher, if *executable { b"x" } else { b"f" });
                    hash_field(&mut hasher, digest.as_bytes());
                }
                EntryKind::Symlink { target } => {
                    hash_field(&mut hasher, b"l");
                    hash_field(&mut hasher, target.as_bytes());
                }
                EntryKind::EmptyFolder => hash_field(&mut hasher, b"d"),
            }
        }
        (count > 0).then(|| Digest::from_bytes(*hasher.finalize().as_bytes()))
    }
}

/// `path` relative to `base`: `""` for `base` itself, `None` outside.
fn relative_path<'p>(base: &str, path: &'p str) -> Option<&'p str> {
    let rest = path.strip_prefix(base)?;
    if rest.is_empty() {
        Some(rest)
    } else {
        rest.strip_prefix('/')
    }
}

fn hash_field(hasher: &mut blake3::Hasher, bytes: &[u8]) {
    hasher.update(&(bytes.len() as u64).to_le_bytes());
    hasher.update(bytes);
}

/// Checks that `path` is a canonical relative path.
pub fn normal_path(path: &str) -> Result<(), InvalidPath> {
    let bad = |reason| {
        Err(InvalidPath {
            path: path.to_owned(),
            reason,
        })
    };
    if path.is_empty() {
        return bad("it is empty");
    }
    if path.starts_with('/') {
        return bad("it is absolute");
    }
    if path.contains('\0') {
        return bad("it contains a NUL byte");
    }
    if path.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return bad("it has a component that is empty, '.' or '..'");
    }
    Ok(())
}

/// Checks that entries are sorted and unique and that only directories have children, so a checkout
/// can never write through a symlink in the tree.
fn validate_entries(entries: &[TreeEntry]) -> Result<(), TreeError> {
    let mut leaves = std::collections::HashSet::new();
    for (at, entry) in entries.iter().enumerate() {
        normal_path(&entry.path)?;
        if at > 0 && entries[at - 1].path >= entry.path {
            return Err(TreeError::Twice {
                path: entry.path.clone(),
            });
        }
        leaves.insert(entry.path.as_str());
    }
    for entry in entries {
        for (at, _) in entry.path.match_indices('/') {
            if leaves.contains(&entry.path[..at]) {
                return Err(TreeError::UnderFile {
                    outer: entry.path[..at].to_owned(),
                    inner: entry.path.clone(),
                });
            }
        }
    }
    Ok(())
}

impl ArtifactStore {
    /// Durably stores a set of files as a tree. The returned blob digest identifies the tree.
    pub fn put_files(&self, files: Vec<SourceFile>) -> Result<StoredBlob, TreeError> {
        let mut sorted = BTreeMap::new();
        for file in files {
            normal_path(&file.path)?;
            if sorted.contains_key(&file.path) {
                return Err(TreeError::Twice { path: file.path });
            }
            sorted.insert(file.path, file.source);
        }
        let batch = ChunkBatch::new(self);
        let store = batch.store();
        let mut packer = TreePacker {
            batch: &batch,
            pack: Vec::new(),
            waiting: Vec::new(),
            entries: Vec::new(),
        };
        for (path, source) in sorted {
            match source {
                FileSource::Bytes { bytes, executable } => {
                    packer.file(
                        path,
                        executable,
                        bytes.len() as u64,
                        &mut bytes.as_slice(),
                        Utf8Path::new("memory"),
                    )?;
                }
                FileSource::OnDisk {
                    path: from,
                    executable,
                } => {
                    let mut file = File::open(&from).map_err(|err| TreeError::Io {
                        action: "open",
                        path: from.clone(),
                        err,
                    })?;
                    let len = file.metadata().map_or(0, |metadata| metadata.len());
                    packer.file(path, executable, len, &mut file, &from)?;
                }
                FileSource::Symlink { target } => packer.entries.push(TreeEntry {
                    path,
                    kind: EntryKind::Symlink { target },
                }),
                FileSource::EmptyFolder => packer.entries.push(TreeEntry {
                    path,
                    kind: EntryKind::EmptyFolder,
                }),
            }
        }
        packer.end_pack()?;
        let mut entries = packer.entries;
        entries.sort_by(|a, b| a.path.cmp(&b.path));
        validate_entries(&entries)?;
        let content = batch.finish()?;
        let tree = SourceTree {
            version: VERSION,
            entries,
        };
        let record = rmp_serde::to_vec(&tree).expect("a tree has only texts, numbers and lists");
        let list = store.put_together(|store| {
            // The list's manifest does not name these chunks, so it does not upload them.
            store.send_chunks(tree.chunks())?;
            store.put_bytes(&record)
        })??;
        store.confirm(list.blob, tree.chunks())?;
        Ok(StoredBlob {
            new_chunks: list.new_chunks + content.chunks,
            new_bytes: list.new_bytes + content.bytes,
            ..list
        })
    }

    /// Durably stores one tree that holds each of these stored trees at a path. An empty path is the
    /// top.
    pub fn join_trees(&self, parts: &[(String, SourceTree)]) -> Result<StoredBlob, TreeError> {
        let mut entries = Vec::new();
        for (folder, part) in parts {
            entries.extend(part.entries.iter().map(|entry| TreeEntry {
                path: match folder.is_empty() {
                    true => entry.path.clone(),
                    false => format!("{folder}/{}", entry.path),
                },
                kind: entry.kind.clone(),
            }));
        }
        entries.sort_by(|a, b| a.path.cmp(&b.path));
        validate_entries(&entries)?;
        let tree = SourceTree {
            version: VERSION,
            entries,
        };
        let record = rmp_serde::to_vec(&tree).expect("a tree has only texts, numbers and lists");
        Ok(self.put_bytes(&record)?)
    }

    /// Durably stores a directory as a tree, omitting paths for which `skip` returns true. Those
    /// paths are relative to `folder`.
    pub fn put_folder(
        &self,
        folder: &Utf8Path,
        skip: &dyn Fn(&str) -> bool,
    ) -> Result<StoredBlob, TreeError> {
        let mut files = Vec::new();
        collect_source_files(folder, "", skip, &mut files)?;
        self.put_files(files)
    }

    /// Reads a tree.
    pub fn tree(&self, tree: Digest) -> Result<SourceTree, TreeError> {
        let record = self.read_blob(tree, MAX_LIST_BYTES)?;
        let broken = |reason| TreeError::Record { tree, reason };
        let list: SourceTree =
            rmp_serde::from_slice(&record).map_err(|err| broken(err.to_string()))?;
        if list.version != VERSION {
            return Err(broken(format!(
                "it has format version {}, but this program only supports version {VERSION}",
                list.version
            )));
        }
        validate_entries(&list.entries)?;
        Ok(list)
    }

    /// Reads one file of a tree, of at most `limit` bytes.
    pub fn read_file(
        &self,
        tree: &SourceTree,
        path: &str,
        limit: u64,
    ) -> Result<Vec<u8>, TreeError> {
        match tree.get(path).map(|entry| &entry.kind) {
            Some(EntryKind::File {
                size,
                digest,
                place,
                ..
            }) => {
                if *size > limit {
                    return Err(StoreError::TooLarge {
                        digest: *digest,
                        len: *size,
                        limit,
                    }
                    .into());
                }
                let mut bytes = Vec::with_capacity(usize::try_from(*size).unwrap_or(0));
                self.copy_file(
                    *size,
                    place,
                    &mut PackCache::default(),
                    &mut bytes,
                    Utf8Path::new(path),
                )?;
                Ok(bytes)
            }
            _ => Err(TreeError::NoFile {
                tree: "given".to_owned(),
                path: path.to_owned(),
            }),
        }
    }

    /// Writes the entries under `prefix` to `target`, which must not exist and appears only once it
    /// is complete.
    ///
    /// When `prefix` is a file, `target` becomes that file.
    pub fn checkout(
        &self,
        tree: &SourceTree,
        prefix: &str,
        target: &Utf8Path,
    ) -> Result<(), TreeError> {
        let unique = self.temporary_path();
        let name = format!(
            ".{}.{}",
            target.file_name().unwrap_or("tree"),
            unique.file_name().unwrap_or("partial")
        );
        let partial = target.with_file_name(name);
        let result = self.write_out(tree, prefix, &partial).and_then(|()| {
            // A rename would silently replace an empty folder or a file.
            if target.symlink_metadata().is_ok() {
                let err = io::Error::from(io::ErrorKind::AlreadyExists);
                return Err(TreeError::Io {
                    action: "check out to",
                    path: target.to_owned(),
                    err,
                });
            }
            fs::rename(&partial, target).map_err(|err| TreeError::Io {
                action: "rename to",
                path: target.to_owned(),
                err,
            })
        });
        if result.is_err() {
            let _ = fs::remove_dir_all(&partial);
            let _ = fs::remove_file(&partial);
        }
        result
    }

    fn write_out(
        &self,
        tree: &SourceTree,
        prefix: &str,
        target: &Utf8Path,
    ) -> Result<(), TreeError> {
        let base = prefix.trim_matches('/');
        let base = if base == "." { "" } else { base };
        if base.is_empty() || tree.get(base).is_none() {
            make_folder(target)?;
        }
        self.prefetch_chunks(tree.under(base).flat_map(TreeEntry::chunks))?;
        let mut cache = PackCache::default();
        let mut is_found = base.is_empty();
        for entry in tree.under(base) {
            is_found = true;
            let inner = if base.is_empty() {
                entry.path.as_str()
            } else {
                relative_path(base, &entry.path).unwrap_or_default()
            };
            let path = if inner.is_empty() {
                target.to_owned()
            } else {
                target.join(inner)
            };
            if let Some(parent) = path.parent() {
                make_folder(parent)?;
            }
            let io = |action| {
                let path = path.clone();
                move |err| TreeError::Io { action, path, err }
            };
            match &entry.kind {
                EntryKind::File {
                    executable,
                    size,
                    place,
                    ..
                } => {
                    let mut file = File::create_new(&path).map_err(io("write"))?;
                    self.copy_file(*size, place, &mut cache, &mut file, &path)?;
                    let mode = if *executable { 0o755 } else { 0o644 };
                    file.set_permissions(fs::Permissions::from_mode(mode))
                        .map_err(io("set the mode of"))?;
                }
                EntryKind::Symlink { target } => {
                    symlink(target, &path).map_err(io("create the link"))?
                }
                EntryKind::EmptyFolder => make_folder(&path)?,
            }
        }
        if is_found {
            Ok(())
        } else {
            Err(TreeError::NoFile {
                tree: "given".to_owned(),
                path: base.to_owned(),
            })
        }
    }

    fn copy_file(
        &self,
        size: u64,
        place: &FileLocation,
        cache: &mut PackCache,
        out: &mut dyn Write,
        path: &Utf8Path,
    ) -> Result<(), TreeError> {
        let write = |err| TreeError::Io {
            action: "write",
            path: path.to_owned(),
            err,
        };
        match place {
            FileLocation::Packed { chunk, offset } => {
                let pack = cache.get(self, *chunk)?;
                let start = *offset as usize;
                let part = usize::try_from(size)
                    .ok()
                    .and_then(|size| pack.get(start..start.checked_add(size)?))
                    .ok_or_else(|| TreeError::Record {
                        tree: *chunk,
                        reason: format!("{path} is outside its pack"),
                    })?;
                out.write_all(part).map_err(write)
            }
            FileLocation::Chunks(chunks) => {
                self.prefetch_chunks(chunks.iter())?;
                for chunk in chunks {
                    out.write_all(&self.chunk(*chunk)?).map_err(write)?;
                }
                Ok(())
            }
        }
    }
}

fn make_folder(path: &Utf8Path) -> Result<(), TreeError> {
    fs::create_dir_all(path).map_err(|err| TreeError::Io {
        action: "create the directory",
        path: path.to_owned(),
        err,
    })
}

/// Caches the most recently read pack, because adjacent tree entries are adjacent in a pack.
#[derive(Debug, Default)]
struct PackCache(Option<(Digest, Vec<u8>)>);

impl PackCache {
    fn get(&mut self, store: &ArtifactStore, chunk: Digest) -> Result<&[u8], StoreError> {
        if self.0.as_ref().is_none_or(|(kept, _)| *kept != chunk) {
            self.0 = Some((chunk, store.chunk(chunk)?));
        }
        Ok(self.0.as_ref().map_or(&[], |(_, bytes)| bytes))
    }
}

fn collect_source_files(
    folder: &Utf8Path,
    inner: &str,
    skip: &dyn Fn(&str) -> bool,
    files: &mut Vec<SourceFile>,
) -> Result<(), TreeError> {
    let at = if inner.is_empty() {
        folder.to_owned()
    } else {
        folder.join(inner)
    };
    let io = |action| {
        let path = at.clone();
        move |err| TreeError::Io { action, path, err }
    };
    let mut empty = true;
    for entry in fs::read_dir(&at).map_err(io("list"))? {
        let entry = entry.map_err(io("list"))?;
        empty = false;
        let name = entry
            .file_name()
            .into_string()
            .map_err(|_| TreeError::NotText { path: entry.path() })?;
        let path = if inner.is_empty() {
            name
        } else {
            format!("{inner}/{name}")
        };
        if skip(&path) {
            continue;
        }
        let on_disk = folder.join(&path);
        let kind = entry.file_type().map_err(io("list"))?;
        if kind.is_dir() {
            collect_source_files(folder, &path, skip, files)?;
            continue;
        }
        let source = if kind.is_symlink() {
            let target = fs::read_link(&on_disk).map_err(io("read a link in"))?;
            let target =
                target
                    .into_os_string()
                    .into_string()
                    .map_err(|target| TreeError::NotText {
                        path: target.into(),
                    })?;
            FileSource::Symlink { target }
        } else if kind.is_file() {
            let mode = entry.metadata().map_err(io("list"))?.permissions().mode();
            FileSource::OnDisk {
                path: on_disk,
                executable: mode & 0o100 != 0,
            }
        } else {
            return Err(TreeError::Special { path: on_disk });
        };
        files.push(SourceFile { path, source });
    }
    if empty && !inner.is_empty() {
        files.push(SourceFile {
            path: inner.to_owned(),
            source: FileSource::EmptyFolder,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
