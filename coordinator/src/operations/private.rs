//! `oast operator move-private`: moves hosted repositories, secrets and the signing key from the
//! store, which workers may share, to a member-only directory.
//!
//! ```text
//! same file system: rename
//! otherwise:        copy to .NAME-moving -> .NAME-copied (complete) -> remove the original -> NAME
//! ```
//!
//! An interrupted move resumes when the command is run again.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use oast_daemon::clock::Clock;
use oast_daemon::lock::{DirLock, LockError};
use oast_replication::store::disk::{self, FileIoError};

use crate::config::CoordinatorConfig;

/// The directories could not be moved.
#[derive(Debug, thiserror::Error)]
pub enum PrivateError {
    /// The member is running.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// Both the source and the destination contain files.
    #[error(
        "{} and {} both contain files: move any files that you do not need to another directory",
        from.display(),
        to.display()
    )]
    Both {
        /// The source directory.
        from: PathBuf,
        /// The destination directory.
        to: PathBuf,
    },
    /// A file operation failed.
    #[error("move {}", path.display())]
    File {
        /// The affected directory.
        path: PathBuf,
        /// The I/O error.
        #[source]
        err: io::Error,
    },
    /// An I/O error on the copy.
    #[error(transparent)]
    Disk(#[from] FileIoError),
}

/// Moves the directories in a stopped member's configuration to `to`. Returns the new paths.
///
/// # Errors
/// [`PrivateError`].
pub fn move_to(
    config: &CoordinatorConfig,
    to: &Path,
    clock: &dyn Clock,
) -> Result<Vec<PathBuf>, PrivateError> {
    let _lock = DirLock::acquire(&config.data_dir, "move-private", clock)?;
    disk::make_dir(to)?;
    let mut moved = Vec::new();
    for (name, from) in [("git", config.git_dir()), ("secrets", config.secrets_dir())] {
        let target = to.join(name);
        let copied = to.join(format!(".{name}-copied"));
        let at = |err| PrivateError::File {
            path: from.clone(),
            err,
        };
        if !copied.exists() {
            if from == target || is_empty(&from) {
                continue;
            }
            if !is_empty(&target) {
                return Err(PrivateError::Both { from, to: target });
            }
            disk::remove_if_exists(&target)?;
            match fs::rename(&from, &target) {
                Err(err) if err.kind() == io::ErrorKind::CrossesDevices => {}
                renamed => {
                    renamed.map_err(at)?;
                    disk::sync_dir(to)?;
                    moved.push(target);
                    continue;
                }
            }
            let draft = to.join(format!(".{name}-moving"));
            disk::remove_if_exists(&draft)?;
            copy_recursively(&from, &draft).map_err(at)?;
            disk::sync_tree(&draft)?;
            fs::rename(&draft, &copied).map_err(at)?;
            disk::sync_dir(to)?;
        }
        disk::remove_if_exists(&from)?;
        disk::remove_if_exists(&target)?;
        fs::rename(&copied, &target).map_err(at)?;
        disk::sync_dir(to)?;
        moved.push(target);
    }
    Ok(moved)
}

fn is_empty(folder: &Path) -> bool {
    fs::read_dir(folder).map_or(true, |mut entries| entries.next().is_none())
}

/// Copies files and directories with their modes. These directories contain no other file types.
fn copy_recursively(from: &Path, to: &Path) -> io::Result<()> {
    let mode = fs::metadata(from)?.permissions();
    if !from.is_dir() {
        // This also copies the mode.
        return fs::copy(from, to).map(drop);
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        copy_recursively(&entry.path(), &to.join(entry.file_name()))?;
    }
    fs::set_permissions(to, mode)
}

#[cfg(test)]
mod tests {
    use oast_daemon::clock::SystemClock;

    use super::*;

    #[test]
    fn repositories_and_secrets_are_moved_to_the_private_directory() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path();
        let mut config = CoordinatorConfig {
            data_dir: root.join("member"),
            store_dir: root.join("store"),
            ..CoordinatorConfig::default()
        };
        let put = |path: &Path| {
            fs::create_dir_all(path.parent().expect("a parent")).expect("made");
            fs::write(path, "x").expect("written");
        };
        put(&root.join("store/git/web.git/HEAD"));
        put(&root.join("store/secrets/shop/key.sealed"));
        let private = root.join("private");
        let moved = move_to(&config, &private, &SystemClock).expect("moved");
        assert_eq!(moved, [private.join("git"), private.join("secrets")]);
        config.private_dir = Some(private.clone());
        assert!(config.git_dir().join("web.git/HEAD").exists());
        assert!(config.secrets_dir().join("shop/key.sealed").exists());
        assert!(!root.join("store/git").exists());
        let again = move_to(&config, &private, &SystemClock).expect("nothing to do");
        assert!(again.is_empty());

        // An older member made a repository meanwhile.
        put(&root.join("store/git/api.git/HEAD"));
        config.private_dir = None;
        let refused = move_to(&config, &private, &SystemClock);
        assert!(matches!(refused, Err(PrivateError::Both { .. })));
        assert!(root.join("store/git/api.git/HEAD").exists());
    }

    #[test]
    fn an_interrupted_move_resumes_from_the_completed_copy() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path();
        let config = CoordinatorConfig {
            data_dir: root.join("member"),
            store_dir: root.join("store"),
            ..CoordinatorConfig::default()
        };
        let private = root.join("private");
        fs::create_dir_all(private.join(".git-copied/web.git")).expect("made");
        fs::create_dir_all(root.join("store/git/half-removed.git")).expect("made");
        let moved = move_to(&config, &private, &SystemClock).expect("moved");
        assert_eq!(moved, [private.join("git")]);
        assert!(private.join("git/web.git").exists());
        assert!(!root.join("store/git").exists());
    }

    #[test]
    fn a_copy_has_the_modes_of_what_was_copied() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().expect("a folder");
        let (from, to) = (folder.path().join("a"), folder.path().join("b"));
        fs::create_dir_all(from.join("deep")).expect("made");
        fs::write(from.join("deep/key"), "x").expect("written");
        let secret = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("set");
        };
        secret(&from.join("deep/key"), 0o600);
        secret(&from.join("deep"), 0o700);
        copy_recursively(&from, &to).expect("copied");
        let mode = |path: &str| {
            let found = fs::metadata(to.join(path)).expect("there");
            found.permissions().mode() & 0o777
        };
        assert_eq!((mode("deep"), mode("deep/key")), (0o700, 0o600));
    }
}
