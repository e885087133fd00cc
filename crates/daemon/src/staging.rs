//! Atomic creation of files and directories.
//!
//! ```text
//! StagedPath::of(target) --> .NAME.draft-RANDOM --verify(check)--> VerifiedPath --place--> target
//!     '-- written by one thread; removed if dropped                  '-- removed if dropped
//! ```
//!
//! Every cache entry is written as a draft and then renamed. Two threads that build the same entry
//! have separate drafts, so neither sees or removes the other's partial work. Readers ignore drafts
//! left by a killed process, and `oast_worker::bake::cache::open_folder` removes them.

use std::fs::{self, File};
use std::io;

use crate::random;
use crate::task::TaskRegistry;
use camino::{Utf8Path, Utf8PathBuf};

/// A draft: a file or directory that is still being written.
#[derive(Debug)]
pub struct StagedPath {
    /// Empty once the draft has been renamed to its target.
    path: Utf8PathBuf,
    target: Utf8PathBuf,
}

/// A draft that has passed verification.
#[derive(Debug)]
pub struct VerifiedPath(StagedPath);

impl StagedPath {
    /// A draft of `target` under a unique name. The caller creates the file or directory.
    pub fn of(target: &Utf8Path) -> StagedPath {
        StagedPath {
            path: hidden_sibling_path(target, "draft"),
            target: target.to_owned(),
        }
    }

    /// Adopts an existing `path` as the draft of `target`, which must be on the same disk.
    pub fn from_existing(path: Utf8PathBuf, target: &Utf8Path) -> StagedPath {
        StagedPath {
            path,
            target: target.to_owned(),
        }
    }

    /// The path to write to.
    pub fn path(&self) -> &Utf8Path {
        &self.path
    }

    /// Verifies the draft with `check`.
    ///
    /// # Errors
    /// The errors of `check`. The draft is then removed.
    pub fn verify<E>(
        self,
        check: impl FnOnce(&Utf8Path) -> Result<(), E>,
    ) -> Result<VerifiedPath, E> {
        check(&self.path)?;
        Ok(VerifiedPath(self))
    }
}

impl VerifiedPath {
    /// The final path.
    pub fn target(&self) -> &Utf8Path {
        &self.0.target
    }

    /// Renames the draft to its target, replacing an existing file. This is for caches, because a
    /// power loss may corrupt the result.
    ///
    /// # Errors
    /// The rename failed; a directory cannot replace another one. The draft is kept so that the
    /// call can be retried.
    pub fn place(&mut self) -> io::Result<()> {
        fs::rename(&self.0.path, &self.0.target)?;
        self.0.path = Utf8PathBuf::new();
        Ok(())
    }

    /// Like [`VerifiedPath::place`], for a file that cannot be rebuilt: once renamed, it survives a
    /// power loss.
    ///
    /// # Errors
    /// The file cannot be synced or renamed.
    pub fn place_durably(mut self) -> io::Result<()> {
        File::open(&self.0.path)?.sync_all()?;
        self.place()?;
        match self.0.target.parent() {
            Some(folder) => File::open(folder)?.sync_all(),
            None => Ok(()),
        }
    }
}

impl Drop for StagedPath {
    fn drop(&mut self) {
        if !self.path.as_str().is_empty() {
            let _ = remove_if_exists(&self.path);
        }
    }
}

/// A unique path next to `path` that readers ignore.
pub fn hidden_sibling_path(path: &Utf8Path, what: &str) -> Utf8PathBuf {
    let name = path.file_name().unwrap_or("it");
    path.with_file_name(format!(".{name}.{what}-{:016x}", random::number()))
}

/// Renames a file or directory before its removal, so that a reader sees either all of it or
/// nothing. Returns the new path.
///
/// # Errors
/// It does not exist or cannot be renamed.
pub fn hide_for_removal(path: &Utf8Path) -> io::Result<Utf8PathBuf> {
    let hidden = hidden_sibling_path(path, "gone");
    fs::rename(path, &hidden).map(|()| hidden)
}

/// Removes a file or directory, if it exists.
///
/// # Errors
/// It could not be removed completely.
pub fn remove_if_exists(path: &Utf8Path) -> io::Result<()> {
    let result = match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(err) => Err(err),
    };
    match result {
        Err(err) if err.kind() != io::ErrorKind::NotFound => Err(err),
        _ => Ok(()),
    }
}

/// A directory for work in progress. If passed to [`crate::task::run_holding`], it is removed when the
/// last thread that uses it ends.
#[derive(Debug)]
pub struct ScratchFolder {
    folder: Option<tempfile::TempDir>,
    tasks: TaskRegistry,
}

impl ScratchFolder {
    /// Creates a unique directory in `parent` whose name starts with `prefix`. Also returns its
    /// path.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn make(
        parent: &Utf8Path,
        prefix: &str,
        tasks: &TaskRegistry,
    ) -> io::Result<(ScratchFolder, Utf8PathBuf)> {
        let folder = tempfile::Builder::new().prefix(prefix).tempdir_in(parent)?;
        let path = Utf8PathBuf::from_path_buf(folder.path().to_owned());
        let path = path.map_err(|path| {
            io::Error::other(format!("the path {} is not UTF-8", path.display()))
        })?;
        let workspace = ScratchFolder {
            folder: Some(folder),
            tasks: tasks.clone(),
        };
        Ok((workspace, path))
    }
}

impl Drop for ScratchFolder {
    fn drop(&mut self) {
        // It may hold thousands of files, so remove it on a thread that nothing waits for.
        let folder = self.folder.take();
        self.tasks.detach("remove-work", move || drop(folder));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder() -> (tempfile::TempDir, Utf8PathBuf) {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        (folder, root)
    }

    fn names(folder: &Utf8Path) -> Vec<String> {
        let entries = folder.read_dir_utf8().unwrap();
        let mut names: Vec<String> = entries
            .map(|entry| entry.unwrap().file_name().to_owned())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn a_draft_that_fails_verification_is_removed_and_never_published() {
        let (_keep, root) = folder();
        let target = root.join("layer");
        let draft = StagedPath::of(&target);
        fs::create_dir(draft.path()).unwrap();
        fs::write(draft.path().join("half"), "x").unwrap();
        let checked = draft.verify(|path| match path.join("other half").exists() {
            true => Ok(()),
            false => Err("half of it is missing"),
        });
        assert_eq!(checked.map(drop), Err("half of it is missing"));
        assert_eq!(names(&root), Vec::<String>::new());
    }

    #[test]
    fn of_two_drafts_for_the_same_target_the_first_wins() {
        let (_keep, root) = folder();
        let target = root.join("layer");
        let drafts = [StagedPath::of(&target), StagedPath::of(&target)];
        for draft in &drafts {
            fs::create_dir(draft.path()).unwrap();
            fs::write(draft.path().join("file"), "x").unwrap();
        }
        let placed = drafts.map(|draft| draft.verify(|_| Ok::<_, ()>(())).unwrap().place().is_ok());
        assert_eq!(placed, [true, false], "a folder is not replaced");
        assert_eq!(names(&root), ["layer"]);
        assert_eq!(names(&target), ["file"]);
    }

    #[test]
    fn a_durable_file_takes_the_place_of_the_old_one() {
        let (_keep, root) = folder();
        let target = root.join("record");
        for text in ["old", "new"] {
            let draft = StagedPath::of(&target);
            fs::write(draft.path(), text).unwrap();
            let whole = draft.verify(|_| Ok::<_, ()>(())).unwrap();
            whole.place_durably().unwrap();
        }
        assert_eq!(fs::read_to_string(&target).unwrap(), "new");
        assert_eq!(names(&root), ["record"]);
    }
}
