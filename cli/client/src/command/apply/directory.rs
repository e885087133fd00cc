//! Sorts the entries of a directory by whether they can declare resources.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use oast_model::document::yaml;
use oast_platform::paths::canonicalize;

use crate::fail::CliError;
use crate::output::strip_control_sequences;

/// The extensions of the files that are read.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
/// The names, without extension, of a repository's usual files beside Markdown.
const USUAL_NAMES: [&str; 5] = ["README", "LICENSE", "CODEOWNERS", "Makefile", "Jenkinsfile"];
/// Maximum entries below a directory. More mean that it is not a directory of resources.
const ENTRIES_MAX: usize = 50_000;

/// The entries below a directory, in the order of their names.
#[derive(Debug, Default)]
pub(super) struct DirectoryListing {
    /// The files to read.
    pub files: Vec<PathBuf>,
    /// Files that clearly declare no resource.
    pub skipped: Vec<PathBuf>,
    /// Entries that are not read, although they may stand for resources.
    pub unread: Vec<PathBuf>,
}

/// The state of a walk through a directory.
#[derive(Default)]
struct DirectoryWalk {
    listing: DirectoryListing,
    hidden: Vec<PathBuf>,
    /// The real paths of what was listed, because links can repeat it or form a loop.
    seen: BTreeSet<PathBuf>,
    entries: usize,
}

impl DirectoryListing {
    /// Lists a directory at any depth, and follows links.
    pub(super) fn of(directory: &Path) -> anyhow::Result<DirectoryListing> {
        let mut walk = DirectoryWalk::default();
        walk.add_directory(directory)?;
        walk.search_hidden()?;
        Ok(walk.listing)
    }
}

impl DirectoryWalk {
    fn add_directory(&mut self, directory: &Path) -> anyhow::Result<()> {
        if !self.seen.insert(real_path(directory)?) {
            return Ok(());
        }
        for path in self.entries_of(directory)? {
            let name = path.file_name().unwrap_or_default();
            if name.as_encoded_bytes().starts_with(b".") {
                self.hidden.push(path);
                continue;
            }
            // A broken link is an error, because it may have led to resources.
            let real = real_path(&path)?;
            if real.is_dir() && is_empty(&real) {
                // A submodule that was not checked out looks like this.
                self.listing.unread.push(path.join(""));
            } else if real.is_dir() {
                self.add_directory(&path)?;
            } else if real.is_file() && is_any_of(path.extension(), &EXTENSIONS) {
                if self.seen.insert(real) {
                    self.listing.files.push(path);
                }
            } else if is_any_of(path.extension(), &["md"])
                || is_any_of(path.file_stem(), &USUAL_NAMES)
            {
                self.listing.skipped.push(path);
            } else {
                self.listing.unread.push(path);
            }
        }
        Ok(())
    }

    /// Finds hidden resource files to which no visible link leads. Other hidden entries belong to
    /// tools, so their links are not followed.
    fn search_hidden(&mut self) -> anyhow::Result<()> {
        while let Some(path) = self.hidden.pop() {
            if path.is_dir() && !path.is_symlink() && !path.ends_with(".git") {
                let entries = self.entries_of(&path)?;
                self.hidden.extend(entries);
            } else if path.is_file()
                && is_any_of(path.extension(), &EXTENSIONS)
                && self.seen.insert(real_path(&path)?)
                && has_resource(&path)
            {
                self.listing.unread.push(path);
            }
        }
        Ok(())
    }

    fn entries_of(&mut self, directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(directory).with_context(|| cannot_read(directory))? {
            paths.push(entry.with_context(|| cannot_read(directory))?.path());
            self.entries += 1;
            if self.entries > ENTRIES_MAX {
                let message = format!("the directory has more than {ENTRIES_MAX} entries");
                let hint = "specify a directory that contains only resource files";
                return Err(CliError::failed(message).hint(hint).into());
            }
        }
        paths.sort();
        Ok(paths)
    }
}

fn real_path(path: &Path) -> anyhow::Result<PathBuf> {
    canonicalize(path).with_context(|| cannot_read(path))
}

fn cannot_read(path: &Path) -> String {
    strip_control_sequences(&format!("read {}", path.display()))
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
}

fn is_any_of(part: Option<&OsStr>, all: &[&str]) -> bool {
    part.is_some_and(|part| all.iter().any(|one| part.eq_ignore_ascii_case(one)))
}

/// Whether a file has a document of a resource's kind, valid or not.
fn has_resource(path: &Path) -> bool {
    crate::validate::read_limited_text(path).is_ok_and(|text| {
        let documents = yaml::parse("", &text).documents;
        let mut kinds = documents.iter().filter_map(|it| it.get("kind")?.scalar());
        kinds.any(|kind| matches!(kind, "Team" | "Repository" | "Fleet"))
    })
}
