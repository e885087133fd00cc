//! Takes the files of a selection from where they are and hands them to the writer.

use std::collections::{HashMap, HashSet};
use std::fs;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{Digest, EntryKind, SourceTree};
use oast_daemon::staging::remove_if_exists;
use oast_disk::import::unpack_if_archive;
use oast_disk::layer::{LayerEntry, LayerNode};

use super::docker::is_one_file;
use super::select::Selection;
use super::source::{SourceFiles, SourceNode};
use super::spare::{plain_file_digest, spare_file};
use super::writer::{CopyItem, CopyWriter, FileContent, FileMetadata, Owner};
use super::{CopyError, CopyRequest, io_error, keeps_owners};
use crate::bake::key::last_segment;

/// Copies sources into the upper directory of one step.
pub(super) struct Transfer<'a> {
    request: CopyRequest<'a>,
    pub writer: CopyWriter<'a>,
    /// The current part's commit files that need no checkout, by their path below `to`.
    spares: HashMap<String, Utf8PathBuf>,
}

/// Where the files of one part are on this machine.
#[derive(Clone, Copy)]
struct PartFolders<'a> {
    /// The checkout of its commit files.
    commit: &'a Utf8Path,
    /// The directories of the layers.
    layers: &'a [&'a Utf8Path],
}

impl<'a> Transfer<'a> {
    pub fn new(request: CopyRequest<'a>, owner: Owner) -> Result<Self, CopyError> {
        let writer = CopyWriter::new(request, owner)?;
        Ok(Transfer {
            request,
            writer,
            spares: HashMap::new(),
        })
    }

    /// Copies a selection. `layers` has the directories of the layers that it refers to.
    pub fn selection(
        &mut self,
        selection: &Selection<'_>,
        layers: &[&Utf8Path],
    ) -> Result<(), CopyError> {
        let commit = &self.request.upper.with_extension("files");
        let folders = PartFolders { commit, layers };
        for part in &selection.parts {
            self.spares = self.find_spares(part);
            let entries = part.iter().filter_map(|(path, node)| match node {
                SourceNode::Commit(entry) if !self.spares.contains_key(path) => Some(*entry),
                _ => None,
            });
            let files = SourceTree::of_entries(entries);
            self.request.store.checkout(&files, "", commit)?;
            let archive = match part.first() {
                Some((_, node)) if is_one_file(part) => folders.regular_file(*node),
                _ => None,
            };
            let is_unpacked = match archive {
                Some(file) => self.unpack(&file)?,
                None => false,
            };
            if !is_unpacked {
                let rules = self.request.copy.docker.as_ref();
                if !selection.is_single_file
                    && is_one_file(part)
                    && rules.is_some_and(|rules| !rules.parents)
                {
                    self.writer.warn_unless_folder()?;
                }
                self.part(part, selection.is_single_file, folders)?;
            }
            remove_if_exists(commit).map_err(io_error("remove", commit))?;
        }
        Ok(())
    }

    fn find_spares(&self, part: &[(String, SourceNode<'_>)]) -> HashMap<String, Utf8PathBuf> {
        // A file on its own may be an archive.
        let spare = self.request.spare.filter(|_| !is_one_file(part));
        let mut spares = HashMap::new();
        let mut seen = HashSet::new();
        for (path, node) in part.iter().filter(|_| spare.is_some()) {
            // Two sources with one destination are both checked out.
            if !seen.insert(path) {
                spares.remove(path);
            } else if let SourceNode::Commit(entry) = node
                && let EntryKind::File { size, digest, .. } = entry.kind
                && let Some(file) = spare_file(spare, &self.writer.below_target(path), size, || {
                    Some(digest)
                })
            {
                spares.insert(path.clone(), file);
            }
        }
        spares
    }

    /// Copies a downloaded file, which is named by its digest and was checked when it was fetched.
    pub fn download(&mut self, fetched: &Utf8Path) -> Result<(), CopyError> {
        if self.unpack(fetched)? {
            return Ok(());
        }
        let copy = self.request.copy;
        let target = self.writer.destination_of(last_segment(&copy.from))?;
        let name = fetched.file_name().unwrap_or_default();
        let byte = |at: usize| {
            let digits = name.get(at..at + 2).unwrap_or_default();
            u8::from_str_radix(digits, 16).unwrap_or(0)
        };
        let mode = if copy.docker.is_some() { 0o600 } else { 0o644 };
        let metadata = FileMetadata::undated(mode, [byte(0), byte(2), byte(4)], self.request.dates);
        let item = CopyItem::File(FileContent::Copied(fetched), metadata);
        self.writer.write(&target, item, self.writer.owner)?;
        Ok(())
    }

    /// Unpacks a file into `to`, if the step asks for that and it is an archive.
    fn unpack(&mut self, file: &Utf8Path) -> Result<bool, CopyError> {
        let request = self.request;
        if !request
            .copy
            .docker
            .as_ref()
            .is_some_and(|rules| rules.unpack)
        {
            return Ok(false);
        }
        let root = request.upper.with_extension("archive");
        let Some(archive) = unpack_if_archive(file, &root, request.host_base)? else {
            return Ok(false);
        };
        let files = SourceFiles::of_layers([&archive.index]);
        // A directory that the archive only implies must not change an existing one.
        let entries = files
            .below("")
            .filter(|(path, node)| !node.is_folder() || archive.listed_folders.contains(*path));
        let mut part = vec![(String::new(), SourceNode::Folder(None))];
        part.extend(entries.map(|(path, node)| (path.to_owned(), node)));
        let folders = PartFolders {
            commit: &root,
            layers: &[root.as_path()],
        };
        // An archive keeps its modes.
        let mode = self.writer.mode.take();
        self.part(&part, false, folders)?;
        self.writer.mode = mode;
        fs::remove_dir_all(&root).map_err(io_error("remove", &root))?;
        Ok(true)
    }

    fn part(
        &mut self,
        part: &[(String, SourceNode<'_>)],
        is_single_file: bool,
        folders: PartFolders<'_>,
    ) -> Result<(), CopyError> {
        // Where each file of a layer was first written, for its other names.
        let mut written_files: HashMap<(usize, &str), Utf8PathBuf> = HashMap::new();
        for (path, node) in part {
            let target = match is_single_file {
                true => self.writer.destination_of(path)?,
                false => self.writer.below_target(path),
            };
            let owner = self.writer.owner;
            match *node {
                SourceNode::Folder(like) => self.folder(path, &target, like)?,
                SourceNode::Inline(text) => {
                    let metadata = self.undated(0o644, Digest::of(text.as_bytes()));
                    let item = CopyItem::File(FileContent::Text(text), metadata);
                    self.writer.write(&target, item, owner)?;
                }
                SourceNode::Commit(entry) => match &entry.kind {
                    EntryKind::EmptyFolder => self.folder(path, &target, None)?,
                    EntryKind::Symlink { target: link } => {
                        self.writer.write(&target, CopyItem::Symlink(link), owner)?;
                    }
                    EntryKind::File {
                        executable, digest, ..
                    } => {
                        let mode = if *executable { 0o755 } else { 0o644 };
                        let file = self
                            .spares
                            .remove(path)
                            .unwrap_or_else(|| folders.commit.join(&entry.path));
                        let metadata = self.undated(mode, *digest);
                        if self.request.copy.upload {
                            self.writer.overwrite(&target, &file, metadata)?;
                        } else {
                            let item = CopyItem::File(FileContent::Moved(&file), metadata);
                            self.writer.write(&target, item, owner)?;
                        }
                    }
                },
                SourceNode::Layer(position, entry) => {
                    let id = (position, entry.path.as_str());
                    let file = folders.layers[position].join(&entry.path);
                    let spare;
                    let item = match (&entry.node, written_files.get(&id)) {
                        (LayerNode::Symlink { target }, _) => CopyItem::Symlink(target),
                        (LayerNode::Fifo, _) => CopyItem::Fifo(entry.mode),
                        (LayerNode::File { .. }, Some(first)) => CopyItem::HardLink(first),
                        (LayerNode::File { size, .. }, None) => {
                            let (mut metadata, dates) =
                                (FileMetadata::of(entry), self.request.dates);
                            if position + dates.source_layers >= folders.layers.len() {
                                metadata.time = dates.now.unwrap_or(metadata.time);
                            }
                            spare = spare_file(self.request.spare, &target, *size, || {
                                plain_file_digest(&file)
                            });
                            let moved = spare.as_deref().map(FileContent::Moved);
                            CopyItem::File(moved.unwrap_or(FileContent::Copied(&file)), metadata)
                        }
                        // A system creates these at boot, so a whole root can be copied without them.
                        _ if entry.path.starts_with("dev/") && !is_single_file => continue,
                        _ => {
                            return Err(CopyError::Path {
                                path: format!("/{}", entry.path),
                                why: "is a device, which cannot be copied".to_owned(),
                            });
                        }
                    };
                    let owner = self.owner_of(Some(entry));
                    let on_disk = self.writer.write(&target, item, owner)?;
                    written_files.entry(id).or_insert(on_disk);
                }
            }
        }
        Ok(())
    }

    /// Writes the directory that is at `path` below `to`.
    fn folder(
        &mut self,
        path: &str,
        target: &str,
        like: Option<&LayerEntry>,
    ) -> Result<(), CopyError> {
        let owner = self.owner_of(like);
        let like = match &self.request.copy.docker {
            Some(_) if !path.is_empty() => return self.writer.replace_folder(target, like, owner),
            // Docker copies only the content of a source directory.
            Some(_) => None,
            None => like,
        };
        self.writer.write(target, CopyItem::Folder(like), owner)?;
        Ok(())
    }

    fn undated(&self, mode: u32, digest: Digest) -> FileMetadata<'static> {
        let [a, b, c, ..] = *digest.as_bytes();
        FileMetadata::undated(mode, [a, b, c], self.request.dates)
    }

    fn owner_of(&self, entry: Option<&LayerEntry>) -> Owner {
        let owner_entry = entry.filter(|_| keeps_owners(self.request.copy));
        owner_entry.map_or(self.writer.owner, |entry| (entry.uid, entry.gid))
    }
}

impl PartFolders<'_> {
    /// The path of a node that is a regular file.
    fn regular_file(self, node: SourceNode<'_>) -> Option<Utf8PathBuf> {
        match node {
            SourceNode::Commit(entry) if matches!(entry.kind, EntryKind::File { .. }) => {
                Some(self.commit.join(&entry.path))
            }
            SourceNode::Layer(position, entry) if matches!(entry.node, LayerNode::File { .. }) => {
                Some(self.layers[position].join(&entry.path))
            }
            _ => None,
        }
    }
}
