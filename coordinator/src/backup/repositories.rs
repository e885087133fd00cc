//! The files of the folder of hosted repositories, which a farm without an account has.
//!
//! Pushes and `git gc` go on meanwhile, so the order of reading is that of git's own readers. Git
//! writes an object before the ref that needs it, `packed-refs` before it removes a loose ref, and a
//! pack before it removes what the pack replaces:
//!
//! ```text
//! loose refs -> packed-refs -> loose objects -> packs -> LFS objects
//! ```

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use oast_replication::store::disk::{self, FileIoError, io_error_at};

use super::error::FarmBackupError;
use super::index::{BackupArea, BackupEntry};
use super::pool::{PieceSink, sorted_child_paths};

/// A directory is a repository once it has this file.
pub(super) const HEAD: &str = "HEAD";
/// The folders that git or the farm expects in a repository, even if they are empty.
const SKELETON: [&str; 4] = ["refs/heads", "refs/tags", "objects/info", "objects/pack"];

/// Lists every repository, including those that were set aside when their name was released.
pub(super) fn list_repositories(folder: &Path) -> Result<Vec<BackupEntry>, FileIoError> {
    let mut listing = RepositoryListing {
        folder,
        entries: Vec::new(),
    };
    for repository in sorted_child_paths(folder)? {
        let is_draft = file_name(&repository).starts_with('.');
        if !is_draft && repository.join(HEAD).is_file() {
            listing.add_repository(&repository)?;
        }
    }
    Ok(listing.entries)
}

struct RepositoryListing<'a> {
    folder: &'a Path,
    entries: Vec<BackupEntry>,
}

impl RepositoryListing<'_> {
    fn add_repository(&mut self, repository: &Path) -> Result<(), FileIoError> {
        let mut changing = files_below(&repository.join("refs"))?;
        changing.retain(|path| path.extension().is_none_or(|ending| ending != "lock"));
        changing
            .extend(["packed-refs", "shallow", "config", HEAD].map(|name| repository.join(name)));
        // The folder may be shared with workers, so a link must not put a member's file in a backup.
        changing.retain(|path| !path.is_symlink());
        for path in changing {
            if let Some(content) = unless_gone(fs::read(&path), &path)? {
                let entry = BackupEntry::inline(BackupArea::Git, self.name(&path)?, content);
                self.entries.push(entry);
            }
        }
        let objects = repository.join("objects");
        for shard in sorted_child_paths(&objects)? {
            if is_hash(file_name(&shard)) {
                self.add_hashed(&shard)?;
            }
        }
        for path in sorted_child_paths(&objects.join("pack"))? {
            if is_pack(file_name(&path)) && !path.is_symlink() {
                self.add(&path)?;
            }
        }
        self.add_hashed(&repository.join("lfs/objects"))
    }

    /// Adds the files below a folder that are named by a hash, which temporary ones are not.
    fn add_hashed(&mut self, folder: &Path) -> Result<(), FileIoError> {
        let files = files_below(folder)?;
        let mut hashed = files.iter().filter(|path| is_hash(file_name(path)));
        hashed.try_for_each(|path| self.add(path))
    }

    fn add(&mut self, path: &Path) -> Result<(), FileIoError> {
        let size = unless_gone(fs::metadata(path), path)?.map(|found| found.len());
        // A pack that has just vanished was replaced by one that this listing may lack. It stays
        // listed, so that its fetch fails and the backup plans again.
        if let Some(size) = size.or_else(|| is_pack(file_name(path)).then_some(1)) {
            let entry = BackupEntry::new(BackupArea::Git, self.name(path)?, size);
            self.entries.push(entry);
        }
        Ok(())
    }

    fn name(&self, path: &Path) -> Result<String, FileIoError> {
        let name = path.strip_prefix(self.folder).ok().and_then(Path::to_str);
        let unnamed = || io::Error::other("its name is not UTF-8; rename or delete that ref");
        let name = name.ok_or_else(|| io_error_at("back up", path)(unnamed()))?;
        Ok(name.to_owned())
    }
}

fn file_name(path: &Path) -> &str {
    let name = path.file_name().and_then(|name| name.to_str());
    name.unwrap_or_default()
}

/// Whether a backup can list a file with this name and without its content.
pub(super) fn is_fetchable(name: &str) -> bool {
    let file = name.rsplit('/').next().unwrap_or_default();
    name.contains("/objects/") && (is_hash(file) || is_pack(file))
}

fn is_pack(name: &str) -> bool {
    name.starts_with("pack-") && (name.ends_with(".pack") || name.ends_with(".idx"))
}

fn is_hash(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn unless_gone<T>(result: io::Result<T>, path: &Path) -> Result<Option<T>, FileIoError> {
    match result {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(io_error_at("read", path)),
    }
}

/// The regular files below a folder. It follows no symbolic link.
fn files_below(folder: &Path) -> Result<Vec<PathBuf>, FileIoError> {
    let mut files = Vec::new();
    for path in sorted_child_paths(folder)? {
        match unless_gone(fs::symlink_metadata(&path), &path)? {
            Some(found) if found.is_dir() => files.extend(files_below(&path)?),
            Some(found) if found.is_file() => files.push(path),
            _ => {}
        }
    }
    Ok(files)
}

/// The directory of the repository to which an entry belongs.
pub(super) fn repository_of(entry: &BackupEntry) -> &str {
    entry.name.split('/').next().unwrap_or_default()
}

/// Writes one file that only its owner can read. `fill` returns what is wrong with the bytes, in
/// which case no file is left.
pub(super) fn write_file(
    path: &Path,
    fill: impl FnOnce(&mut PieceSink<'_>) -> Result<Option<String>, FarmBackupError>,
) -> Result<Option<String>, FarmBackupError> {
    make_private(path.parent().expect("a restored file is in a folder"))?;
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(path).map_err(io_error_at("create", path))?;
    let problem =
        fill(&mut |piece| Ok(file.write_all(piece).map_err(io_error_at("write", path))?))?;
    if problem.is_some() {
        disk::remove_if_exists(path)?;
    }
    Ok(problem)
}

/// Completes a repository that was written to `draft`, and gives it its name.
pub(super) fn publish_repository(draft: &Path, repository: &Path) -> Result<(), FileIoError> {
    for folder in SKELETON {
        make_private(&draft.join(folder))?;
    }
    disk::sync_tree(draft)?;
    fs::rename(draft, repository).map_err(io_error_at("move into place", repository))?;
    disk::sync_dir(repository.parent().expect("a repository is in a folder"))
}

fn make_private(folder: &Path) -> Result<(), FileIoError> {
    let create_result = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    create_result.map_err(io_error_at("make", folder))
}
