//! Reads the files of the repository that `oast init` examines.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use oast_model::document::text::{self, TextError};

/// No more is read of a file. Lock files reach a few MiB.
const MAX_FILE_BYTES: u64 = 32 << 20;
/// A search ends after this many directory entries.
const MAX_ENTRIES: usize = 20_000;
/// Directories that do not hold the application's own source.
const SKIPPED: [&str; 12] = [
    "build",
    "dist",
    "docs",
    "e2e",
    "node_modules",
    "site-packages",
    "target",
    "test",
    "testdata",
    "tests",
    "vendor",
    "venv",
];

/// A working copy. Paths are relative to its root.
pub(super) struct RepositoryFiles {
    root: PathBuf,
    /// What is wrong with the files that were read.
    problems: RefCell<BTreeSet<String>>,
}

impl RepositoryFiles {
    pub(super) fn new(root: &Path) -> RepositoryFiles {
        RepositoryFiles {
            root: root.to_owned(),
            problems: RefCell::default(),
        }
    }

    pub(super) fn has(&self, path: &str) -> bool {
        self.root.join(path).exists()
    }

    /// Whether any directory has this file. The search has no limit, because access rules depend on it.
    pub(super) fn has_anywhere(&self, name: &str) -> bool {
        let mut folders = vec![self.root.clone()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                let found = entry.file_name();
                if found == name {
                    return true;
                }
                if found != ".git"
                    && found != "node_modules"
                    && entry.file_type().is_ok_and(|kind| kind.is_dir())
                {
                    folders.push(entry.path());
                }
            }
        }
        false
    }

    /// The first file that has one of these paths, or in the root a name that matches `*.ENDING`.
    pub(super) fn first_match(&self, patterns: &[&str]) -> Option<String> {
        patterns.iter().find_map(|pattern| {
            let Some(ending) = pattern.strip_prefix('*') else {
                return self.has(pattern).then(|| (*pattern).to_owned());
            };
            self.root_names()
                .into_iter()
                .find(|name| name.ends_with(ending))
        })
    }

    /// The names in the root, escaped for messages.
    pub(super) fn root_names(&self) -> BTreeSet<String> {
        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        entries
            .map(|entry| {
                entry
                    .file_name()
                    .to_string_lossy()
                    .escape_debug()
                    .to_string()
            })
            .collect()
    }

    pub(super) fn subdirectory(&self, path: &str) -> RepositoryFiles {
        RepositoryFiles::new(&self.root.join(path))
    }

    /// Those of the paths that exist.
    pub(super) fn existing<'a>(&self, paths: &[&'a str]) -> Vec<&'a str> {
        let paths = paths.iter().copied();
        paths.filter(|path| self.has(path)).collect()
    }

    /// The first of the paths that exists.
    pub(super) fn first<'a>(&self, paths: &[&'a str]) -> Option<&'a str> {
        paths.iter().copied().find(|path| self.has(path))
    }

    /// A file's text with Unix line endings. It is empty if there is no such text file.
    pub(super) fn text(&self, path: &str) -> String {
        let (full_path, mut bytes) = (self.root.join(path), Vec::new());
        if !full_path.is_file() {
            return String::new();
        }
        let report = |problem: String| {
            let note = format!("Note: {} {problem}.", path.escape_debug());
            self.problems.borrow_mut().insert(note);
        };
        let file = fs::File::open(full_path);
        if let Err(error) = file.and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes))
        {
            report(format!("was not read: {error}"));
            return String::new();
        }
        let decoded = match text::decode(bytes.clone()) {
            Ok(decoded) if bytes.ends_with(decoded.as_bytes()) => decoded,
            Ok(decoded) => {
                report(
                    "is saved as UTF-16, which most build tools reject; save it as UTF-8"
                        .to_owned(),
                );
                decoded
            }
            // The words that matter are ASCII in legacy encodings too.
            Err(TextError::Byte { .. }) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) => {
                report(format!("was not read: {error}"));
                String::new()
            }
        };
        decoded.replace("\r\n", "\n")
    }

    /// The notes on the files that were read so far.
    pub(super) fn take_notes(&self) -> BTreeSet<String> {
        self.problems.take()
    }

    pub(super) fn json(&self, path: &str) -> Result<serde_json::Value, String> {
        serde_json::from_str(&self.text(path))
            .map_err(|error| format!("{path} is not valid JSON: {error}"))
    }

    /// The source files whose names have one of these endings, those near the root first.
    pub(super) fn sources(&self, endings: &[&str]) -> Vec<String> {
        let (mut paths, mut budget) = (Vec::new(), MAX_ENTRIES);
        let mut folders = VecDeque::from([String::new()]);
        while let Some(folder) = folders.pop_front() {
            let entries = fs::read_dir(self.root.join(&folder)).into_iter().flatten();
            let mut entries: Vec<fs::DirEntry> = entries.flatten().take(budget).collect();
            budget -= entries.len();
            entries.sort_by_key(fs::DirEntry::file_name);
            for entry in entries {
                let (Ok(name), Ok(kind)) = (entry.file_name().into_string(), entry.file_type())
                else {
                    continue;
                };
                if name.starts_with('.') || SKIPPED.contains(&name.as_str()) {
                    continue;
                }
                if kind.is_dir() {
                    folders.push_back(format!("{folder}{name}/"));
                } else if endings.iter().any(|ending| name.ends_with(ending)) {
                    paths.push(format!("{folder}{name}"));
                }
            }
        }
        paths
    }
}
