//! Copies a commit's files into the artifact store.
//!
//! ```text
//! ls-tree -> cat-file, all at once -> pointers to LFS objects replaced by their files -> store
//! ```
//!
//! A path that a checkout would have but the tree lacks becomes a [`TreeGap`], which is an error only
//! when read.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, Read};

use camino::Utf8PathBuf;
use oast_artifacts::{Digest, FileSource, SourceFile};
use oast_model::source::pointer::LfsPointer;

use super::submodules::PinnedSubmodule;
use super::{CommitFetch, LISTING_MAX, LOCAL_TIMEOUT, lfs};
use crate::runner::AttemptError;
use crate::source::gap::TreeGap;

/// Maximum entries per commit.
const ENTRIES_MAX: usize = 500_000;
/// Longest symbolic link.
const LINK_MAX: u64 = 4096;
/// Files of at least this size are staged on disk instead of in memory.
const LARGE: u64 = 4 << 20;

impl CommitFetch<'_> {
    /// Stores the commit's files and returns the paths that are missing, and its submodules.
    pub(super) async fn tree(
        &self,
        commit: &str,
    ) -> Result<(Digest, Vec<TreeGap>, Vec<PinnedSubmodule>), AttemptError> {
        let mut process = self.local();
        process.args(["ls-tree", "-r", "-z", "-l", "--full-tree", commit]);
        let listing = self.git.run(process, self.attempt).await?;
        let limit = self.git.config.tree_max.bytes();
        let listing = TreeListing::parse(&listing, limit)?;
        let left = limit - listing.total;
        let mut submodules = listing.submodules;
        self.describe_submodules(commit, &mut submodules).await;
        let paths = submodules.iter().map(|module| module.path.clone());
        let mut gaps: Vec<TreeGap> = paths.map(TreeGap::submodule).collect();

        let mut process = self.local();
        process.args(["cat-file", "--batch", "--buffer"]);
        let entries = listing.entries;
        let ids: String = entries
            .iter()
            .map(|entry| format!("{}\n", entry.id))
            .collect();
        let (reading, source) = process
            .start(ids.as_bytes())
            .map_err(|err| AttemptError::error(&err))?;
        let tasks = &self.git.tasks;
        let read = tasks.blocking("read-commit", move || read_commit_files(&entries, source));
        let mut files = read.await??;
        // Ignore git's exit status, because each object was read with its announced length.
        drop(reading);

        gaps.extend(self.large_files(commit, &mut files.all, left).await?);
        let store = self.git.store.clone();
        let storing = move || {
            let stored = store.put_files(files.all);
            // The LFS files were read from the cache up to this point.
            drop(files.large);
            stored
        };
        let stored = tasks.blocking("store-tree", storing).await?;
        let stored = stored.map_err(|err| AttemptError::error(&err))?;
        Ok((stored.blob, gaps, submodules))
    }

    /// Replaces the commit's Git LFS pointers with their files.
    async fn large_files(
        &self,
        commit: &str,
        files: &mut [SourceFile],
        left: u64,
    ) -> Result<Vec<TreeGap>, AttemptError> {
        let mut parsed = BTreeMap::new();
        for (place, file) in files.iter().enumerate() {
            if let FileSource::Bytes { bytes, .. } = &file.source
                && let Some(pointer) = LfsPointer::parse(bytes)
            {
                parsed.insert(place, pointer);
            }
        }
        if parsed.is_empty() {
            return Ok(Vec::new());
        }
        let paths = parsed.keys().map(|place| files[*place].path.as_str());
        let lfs_paths = self.kept_in_lfs(commit, paths).await?;
        let is_kept = |place: usize| lfs_paths.contains(&files[place].path);
        let mut plain = parsed
            .iter()
            .filter(|(at, it)| it.is_ok() && !is_kept(**at));
        if let Some((place, _)) = plain.next() {
            let text = format!(
                "warning: {} remains a Git LFS pointer, because .gitattributes does not set `filter=lfs` for it",
                files[*place].path
            );
            self.attempt.log.engine(0, text);
        }
        parsed.retain(|place, _| is_kept(*place));

        let mut gaps = Vec::new();
        let mut gap = |path: &str, why: &str, is_ours| {
            gaps.push(TreeGap {
                path: path.to_owned(),
                why: format!("is stored in Git LFS, and {why}"),
                is_ours,
            });
        };
        let mut pointers_by_index: BTreeMap<usize, LfsPointer> = BTreeMap::new();
        for (place, pointer) in parsed {
            match pointer {
                Ok(pointer) => drop(pointers_by_index.insert(place, pointer)),
                Err(error) => gap(&files[place].path, &error.to_string(), false),
            }
        }
        let mut left = left;
        pointers_by_index.retain(|place, pointer| match left.checked_sub(pointer.size) {
            Some(rest) => {
                left = rest;
                true
            }
            None => {
                let why = format!(
                    "its {} bytes exceed the space left under source.tree_max",
                    pointer.size
                );
                gap(&files[*place].path, &why, false);
                false
            }
        });
        let pointers: BTreeSet<LfsPointer> = pointers_by_index.values().cloned().collect();
        if !pointers.is_empty() {
            let bytes: u64 = pointers.iter().map(|pointer| pointer.size).sum();
            let text = format!(
                "{} files ({bytes} bytes) are stored in Git LFS",
                pointers.len()
            );
            self.attempt.log.engine(0, text);
        }
        let troubles = self.fetch_objects(commit, pointers).await?;
        for (place, pointer) in pointers_by_index {
            let file = &mut files[place];
            if let Some(trouble) = troubles.get(&pointer) {
                gap(&file.path, &trouble.why, trouble.is_ours);
                continue;
            }
            if let FileSource::Bytes { executable, .. } = file.source {
                let path = lfs::object_path(&self.cache.path, &pointer);
                file.source = FileSource::OnDisk { path, executable };
            }
        }
        Ok(gaps)
    }

    /// Which of these paths the commit's own `.gitattributes` assign to LFS. Other files that only
    /// look like pointers are left as they are.
    async fn kept_in_lfs(
        &self,
        commit: &str,
        paths: impl Iterator<Item = &str>,
    ) -> Result<BTreeSet<String>, AttemptError> {
        let scratch = tempfile::tempdir().map_err(|err| {
            AttemptError::errored(format!("cannot create a directory for an index: {err}"))
        })?;
        let index = scratch.path().join("index");
        // Attributes are read from an index: a cache has no work tree.
        let mut process = self.local();
        process.env("GIT_INDEX_FILE", &index);
        process.args(["read-tree", commit]);
        self.git.run(process, self.attempt).await?;
        let mut process = self.local();
        process.env("GIT_INDEX_FILE", &index);
        process.args(["check-attr", "--cached", "--stdin", "-z", "filter"]);
        let input: String = paths.map(|path| format!("{path}\0")).collect();
        let answer = process.output_with_input(input.as_bytes(), LOCAL_TIMEOUT, LISTING_MAX);
        let answer = answer.await.map_err(|err| AttemptError::error(&err))?;
        // Path, attribute and value, in turn.
        let fields: Vec<&[u8]> = answer.split(|byte| *byte == 0).collect();
        let is_lfs = |fields: &&[&[u8]; 3]| fields[2] == b"lfs";
        let paths = fields.as_chunks::<3>().0.iter().filter(is_lfs);
        let paths = paths.map(|fields| String::from_utf8_lossy(fields[0]).into_owned());
        Ok(paths.collect())
    }
}

/// One line of `git ls-tree`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ListedEntry {
    path: String,
    id: String,
    kind: ObjectKind,
    size: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectKind {
    File,
    Executable,
    Link,
}

/// The output of `git ls-tree` for a commit.
#[derive(Debug, Default, PartialEq, Eq)]
struct TreeListing {
    entries: Vec<ListedEntry>,
    submodules: Vec<PinnedSubmodule>,
    /// Bytes of all files.
    total: u64,
}

impl TreeListing {
    fn parse(listing: &[u8], limit: u64) -> Result<TreeListing, AttemptError> {
        let mut tree_listing = TreeListing::default();
        for line in listing.split(|byte| *byte == 0).filter(|l| !l.is_empty()) {
            let strange = || {
                let line = String::from_utf8_lossy(line);
                AttemptError::errored(format!("git ls-tree printed {line:?}"))
            };
            let tab = line
                .iter()
                .position(|byte| *byte == b'\t')
                .ok_or_else(strange)?;
            let (head, path) = (&line[..tab], &line[tab + 1..]);
            let path = std::str::from_utf8(path).map_err(|_| {
                AttemptError::failed(format!(
                    "the file name {:?} is not valid UTF-8; rename it",
                    String::from_utf8_lossy(path)
                ))
            })?;
            let head = std::str::from_utf8(head).map_err(|_| strange())?;
            let mut words = head.split_ascii_whitespace();
            let (Some(mode), Some(_), Some(id), Some(size)) =
                (words.next(), words.next(), words.next(), words.next())
            else {
                return Err(strange());
            };
            let kind = match mode {
                "100644" | "100664" => ObjectKind::File,
                "100755" => ObjectKind::Executable,
                "120000" => ObjectKind::Link,
                "160000" => {
                    tree_listing.submodules.push(PinnedSubmodule {
                        path: path.to_owned(),
                        commit: id.to_owned(),
                        settings: BTreeMap::new(),
                    });
                    continue;
                }
                _ => return Err(strange()),
            };
            let size: u64 = size.parse().map_err(|_| strange())?;
            if kind == ObjectKind::Link && size > LINK_MAX {
                return Err(AttemptError::failed(format!(
                    "the symbolic link {path} is too long"
                )));
            }
            tree_listing.total = tree_listing.total.saturating_add(size);
            tree_listing.entries.push(ListedEntry {
                path: path.to_owned(),
                id: id.to_owned(),
                kind,
                size,
            });
        }
        let (total, count) = (tree_listing.total, tree_listing.entries.len());
        if total > limit || count > ENTRIES_MAX {
            return Err(AttemptError::failed(format!(
                "the commit has {count} files totaling {total} bytes; at most {ENTRIES_MAX} files \
                 and {limit} bytes are allowed (source.tree_max)"
            )));
        }
        Ok(tree_listing)
    }
}

/// The contents of a commit.
struct CommitFiles {
    all: Vec<SourceFile>,
    /// Holds the large files.
    large: tempfile::TempDir,
}

fn read_commit_files(
    entries: &[ListedEntry],
    source: impl Read,
) -> Result<CommitFiles, AttemptError> {
    let mut source = std::io::BufReader::with_capacity(1 << 18, source);
    let errored = |what: &str, err: std::io::Error| AttemptError::errored(format!("{what}: {err}"));
    // This is in the directory that the worker's next start empties.
    let large = tempfile::tempdir()
        .map_err(|err| errored("cannot create a directory for large files", err))?;
    let large_path = Utf8PathBuf::from_path_buf(large.path().to_owned())
        .map_err(|_| AttemptError::errored("the data directory's path is not valid UTF-8"))?;
    let mut all = Vec::with_capacity(entries.len());
    for (entry, place) in entries.iter().zip(0..) {
        let broken = |err| errored(&format!("cannot read {} from git", entry.path), err);
        let mut header = String::new();
        source.read_line(&mut header).map_err(broken)?;
        // `<id> blob <size>`, or `<id> missing`.
        if header.trim_end() != format!("{} blob {}", entry.id, entry.size) {
            return Err(AttemptError::errored(format!(
                "git cannot find {}: {}",
                entry.path,
                header.trim_end()
            )));
        }
        let executable = entry.kind == ObjectKind::Executable;
        let mut content = (&mut source).take(entry.size);
        let from = if entry.kind != ObjectKind::Link && entry.size >= LARGE {
            let path = large_path.join(place.to_string());
            let mut file = File::create(&path).map_err(broken)?;
            let copied = std::io::copy(&mut content, &mut file).map_err(broken)?;
            check_complete(entry, copied)?;
            FileSource::OnDisk { path, executable }
        } else {
            let mut bytes = Vec::new();
            content.read_to_end(&mut bytes).map_err(broken)?;
            check_complete(entry, bytes.len() as u64)?;
            if entry.kind == ObjectKind::Link {
                let target = String::from_utf8(bytes).map_err(|_| {
                    AttemptError::failed(format!(
                        "the symbolic link {} points to a name that is not valid UTF-8",
                        entry.path
                    ))
                })?;
                FileSource::Symlink { target }
            } else {
                FileSource::Bytes { bytes, executable }
            }
        };
        let mut end = [0];
        source.read_exact(&mut end).map_err(broken)?;
        all.push(SourceFile {
            path: entry.path.clone(),
            source: from,
        });
    }
    Ok(CommitFiles { all, large })
}

fn check_complete(entry: &ListedEntry, read: u64) -> Result<(), AttemptError> {
    if read == entry.size {
        return Ok(());
    }
    Err(AttemptError::errored(format!(
        "git exited after {read} of {} bytes of {}",
        entry.size, entry.path
    )))
}

#[cfg(test)]
mod tests;
