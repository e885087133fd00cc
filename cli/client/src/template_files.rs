//! Gives the reader of Packer templates the files of this machine.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use oast_packer::files::{FILE_BYTES_MAX, FileKind, TemplateFiles, normalize_path};
use oast_platform::paths::{canonicalize, with_slashes};

use crate::checkout::repository_path;

/// Maximum number of files listed below a directory.
const FILES_MAX: usize = 100_000;

/// Files of this machine as those of a commit.
#[derive(Debug)]
pub struct LocalFiles {
    /// The directory that acts as the repository.
    root: PathBuf,
    /// Files outside it that the command line names, by the names that the template reader gets.
    outside: BTreeMap<String, PathBuf>,
}

impl LocalFiles {
    /// The files below the top of a repository.
    pub fn below_top(root: PathBuf) -> LocalFiles {
        LocalFiles {
            root,
            outside: BTreeMap::new(),
        }
    }

    /// Returns the directory that acts as the repository, and the template's path in it. That is
    /// the working directory if it contains the template, otherwise the repository root, otherwise
    /// the template's own directory.
    pub fn for_template(path: &Path) -> anyhow::Result<(LocalFiles, String)> {
        let full = canonicalize(path)
            .with_context(|| format!("cannot open the template {}", path.display()))?;
        let here = std::env::current_dir().context("cannot find the working directory")?;
        let here = canonicalize(&here).unwrap_or(here);
        let mut above = full.ancestors().skip(1);
        let top = if full.starts_with(&here) {
            here
        } else {
            let repository = above.find(|folder| folder.join(".git").exists());
            let own = if full.is_dir() {
                Some(full.as_path())
            } else {
                full.parent()
            };
            match repository.or(own) {
                Some(folder) => folder.to_owned(),
                None => bail!("{} has no parent directory", path.display()),
            }
        };
        let inner = full.strip_prefix(&top).unwrap_or(&full);
        let Some(inner) = with_slashes(inner).as_deref().and_then(normalize_path) else {
            bail!("the path {} is not valid UTF-8", path.display());
        };
        Ok((LocalFiles::below_top(top), inner))
    }

    /// Makes a file that the user named readable wherever it is, and returns its name for the
    /// template reader, which accepts only paths within the repository.
    pub fn admit(&mut self, path: &str) -> anyhow::Result<String> {
        let path = &repository_path(path)?;
        let leaves = normalize_path(path).is_none() && Path::new(path).is_file();
        if !Path::new(path).is_absolute() && !leaves {
            return Ok(path.to_owned());
        }
        // Links stay unresolved, because the file's own extension selects HCL or JSON.
        let full = std::path::absolute(path).with_context(|| format!("--var-file {path}"))?;
        ensure!(full.exists(), "--var-file {path}: the file does not exist");
        let name = with_slashes(&full).as_deref().and_then(normalize_path);
        let name = name.with_context(|| format!("--var-file {path}: the path is not valid"))?;
        self.outside.insert(name.clone(), full);
        Ok(name)
    }

    fn locate(&self, path: &str) -> PathBuf {
        let outside = self.outside.get(path).cloned();
        outside.unwrap_or_else(|| self.root.join(path))
    }

    fn walk(&self, folder: &Path, all: &mut Vec<String>) {
        let Ok(entries) = std::fs::read_dir(folder) else {
            return;
        };
        for entry in entries.flatten() {
            let path = entry.path();
            if all.len() >= FILES_MAX || entry.file_name() == ".git" {
                continue;
            }
            // Symlinks are not followed, because they may form a cycle.
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.walk(&path, all);
            } else if let Some(name) = path.strip_prefix(&self.root).ok().and_then(with_slashes) {
                all.push(name);
            }
        }
    }
}

impl TemplateFiles for LocalFiles {
    fn kind(&self, path: &str) -> Option<FileKind> {
        let metadata = std::fs::metadata(self.locate(path)).ok()?;
        Some(if metadata.is_dir() {
            FileKind::Folder
        } else {
            FileKind::File
        })
    }

    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        let read = || -> anyhow::Result<Vec<u8>> {
            let path = self.locate(path);
            let length = std::fs::metadata(&path)?.len();
            ensure!(
                usize::try_from(length).is_ok_and(|length| length <= FILE_BYTES_MAX),
                "the file is too large"
            );
            Ok(std::fs::read(path)?)
        };
        read().map_err(|err| err.to_string())
    }

    fn below(&self, folder: &str) -> Vec<String> {
        let mut all = Vec::new();
        self.walk(&self.root.join(folder), &mut all);
        all.sort();
        all
    }
}
