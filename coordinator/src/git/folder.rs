//! Bare repositories in `git_dir`, the directory that the members of a farm with a folder share.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use oast_daemon::random;
use oast_daemon::task::in_place;
use oast_model::ids::Seq;
use oast_model::names::scoped::external_name;
use tracing::warn;

use super::process::{GitError, git_command, parse_heads, parse_tags, run_for_output};
pub(crate) use crate::shared_folder::repository_path as place;

/// Git holds a lock only while it writes one small file. A lock older than this was left by a dead
/// process.
const LOCKED_MAX: Duration = Duration::from_secs(10 * 60);

/// The branches of a repository that the farm serves; none before its first push.
///
/// # Errors
/// [`GitError`].
pub(super) async fn list_branch_heads(
    folder: &Path,
    name: &str,
) -> Result<BTreeMap<String, String>, GitError> {
    let place = place(folder, name);
    if !in_place(|| is_complete_repository(&place)) {
        return Ok(BTreeMap::new());
    }
    let mut command = git_command(folder);
    command.arg("--git-dir").arg(&place);
    let lines = run_for_output(
        command,
        [
            "for-each-ref",
            "--format=%(objectname) %(refname)",
            "refs/heads",
        ],
    )
    .await?;
    Ok(parse_heads(&lines))
}

/// The tags of a hosted repository, each with its commit.
pub(super) async fn list_tags(
    folder: &Path,
    name: &str,
) -> Result<BTreeMap<String, String>, GitError> {
    let place = place(folder, name);
    if !in_place(|| is_complete_repository(&place)) {
        return Ok(BTreeMap::new());
    }
    let mut command = git_command(folder);
    command.arg("--git-dir").arg(&place);
    let format = "--format=%(objectname) %(refname)%0a%(*objectname) %(refname)^{}";
    let lines = run_for_output(command, ["for-each-ref", format, "refs/tags"]).await?;
    Ok(parse_tags(&lines))
}

/// Moves a released repository to a directory that no URL can name. Blocks.
pub(crate) fn set_aside(folder: &Path, name: &str, release: Seq) -> std::io::Result<()> {
    let aside = folder.join(format!(
        "{}.released-{}",
        external_name(name),
        release.as_u64()
    ));
    match std::fs::rename(place(folder, name), aside) {
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => Ok(()),
        moved => moved,
    }
}

/// Whether a repository was created completely. Git creates this directory last.
pub(super) fn is_complete_repository(place: &Path) -> bool {
    place.join("HEAD").exists() && place.join("objects/info").exists()
}

/// Creates a repository. Safe if two members do so concurrently.
pub(super) async fn create_repository(folder: PathBuf, place: PathBuf) -> Result<(), GitError> {
    in_place(|| std::fs::create_dir_all(&folder)).map_err(GitError::Start)?;
    let draft = folder.join(format!(".draft-{:016x}", random::number()));
    // Git completes a partial repository without changing what exists.
    let path = match in_place(|| place.exists()) {
        true => &place,
        false => &draft,
    };
    let arguments = [
        "init",
        "--quiet",
        "--bare",
        "--initial-branch=main",
        "--shared=0600",
    ];
    let arguments = arguments.map(std::ffi::OsStr::new).into_iter();
    run_for_output(git_command(&folder), arguments.chain([path.as_os_str()])).await?;
    if *path == draft && in_place(|| std::fs::rename(&draft, &place)).is_err() {
        // Another member created it first.
        let _ = in_place(|| std::fs::remove_dir_all(&draft));
    }
    Ok(())
}

/// Removes stale locks left by a git process that died with its member. Blocks.
pub(super) fn remove_stale_locks(place: &Path) -> std::io::Result<()> {
    // Use the file server's clock, which all members share.
    let clock = place.join("oast-push");
    std::fs::write(&clock, "")?;
    let now = std::fs::metadata(&clock)?.modified()?;
    let mut folders = vec![place.to_owned(), place.join("refs")];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder)? {
            let entry = entry?;
            let path = entry.path();
            // The entry may have been removed concurrently.
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            if metadata.is_dir() && folder != *place {
                folders.push(path);
            } else if path.extension().is_some_and(|ending| ending == "lock") {
                let age = now.duration_since(metadata.modified()?);
                if age.is_ok_and(|age| age > LOCKED_MAX) {
                    warn!(path = %path.display(), "Removed a stale git lock.");
                    std::fs::remove_file(&path)?;
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[tokio::test]
    async fn a_partially_created_repository_is_repaired() {
        let folder = tempfile::tempdir().unwrap();
        let place = place(folder.path(), "site");
        for half in [false, true] {
            if half {
                std::fs::create_dir(&place).unwrap();
                std::fs::write(place.join("HEAD"), "ref: refs/heads/main\n").unwrap();
            }
            assert!(!is_complete_repository(&place));
            assert_eq!(
                list_branch_heads(folder.path(), "site")
                    .await
                    .unwrap()
                    .len(),
                0
            );
            create_repository(folder.path().to_owned(), place.clone())
                .await
                .unwrap();
            assert!(
                is_complete_repository(&place),
                "half of it was there: {half}"
            );
            assert_eq!(
                list_branch_heads(folder.path(), "site")
                    .await
                    .unwrap()
                    .len(),
                0
            );
            let entries = std::fs::read_dir(folder.path()).unwrap();
            assert_eq!(entries.count(), 1, "no draft stays");
            std::fs::remove_dir_all(&place).unwrap();
        }
    }

    #[tokio::test]
    async fn stale_git_lock_files_are_removed_and_recent_ones_are_kept() {
        let folder = tempfile::tempdir().unwrap();
        let place = place(folder.path(), "site");
        create_repository(folder.path().to_owned(), place.clone())
            .await
            .unwrap();
        let (now, long_ago) = (SystemTime::now(), SystemTime::now() - 2 * LOCKED_MAX);
        let names = [
            "refs/heads/main.lock",
            "packed-refs.lock",
            "refs/heads/new.lock",
        ];
        for (name, made) in names.into_iter().zip([long_ago, long_ago, now]) {
            let file = std::fs::File::create(place.join(name)).unwrap();
            file.set_modified(made).unwrap();
        }
        remove_stale_locks(&place).unwrap();
        let left = names.map(|name| place.join(name).exists());
        assert_eq!(
            left,
            [false, false, true],
            "a git may be writing the last one"
        );
    }
}
