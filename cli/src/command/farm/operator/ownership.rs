//! Lets root run offline commands on a member's directories without locking the service out.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::process::geteuid;

const ROOT: u32 = 0;

/// Runs `work`, then gives the files that it created below `directory` to the user who owns that
/// directory or, if that is root or nobody yet, its parent. It does so even if `work` fails.
pub(super) fn keeping_owner<T, E: Into<anyhow::Error>>(
    directory: &Path,
    work: impl FnOnce() -> Result<T, E>,
) -> anyhow::Result<T> {
    let owner = service_owner(directory).filter(|_| geteuid().is_root());
    let Some((top, (user, group))) = owner else {
        return work().map_err(Into::into);
    };
    // The path may be a mistake, so files that root had there stay root's.
    let mut before = files_of_root(&top);
    let result = work().map_err(Into::into);
    if result.is_ok() {
        // Root may have created the directory beforehand, for example as a mount point.
        before.remove(&top);
    }
    let after = files_of_root(&top);
    let mut created = after.difference(&before);
    let chown_result = created.try_for_each(|path| lchown(path, Some(user), Some(group)));
    let value = result?;
    chown_result.with_context(|| {
        let top = top.display();
        format!(
            "cannot change the owner of {top}; before you start the member, run: chown -R \
             {user}:{group} {top}"
        )
    })?;
    Ok(value)
}

/// Gives a shared folder, and root's files at and below these names in it, to the user who owns that
/// folder or else the data directory. Unlike [`keeping_owner`], it also covers what an interrupted
/// command left.
pub(super) fn give_to_owner<'n>(
    folder: &Path,
    names: impl IntoIterator<Item = &'n str>,
    data_dir: &Path,
) -> anyhow::Result<()> {
    let owner = service_owner(folder).or_else(|| service_owner(data_dir));
    let Some((_, (user, group))) = owner.filter(|_| geteuid().is_root()) else {
        return Ok(());
    };
    let top = Some(folder.join("."));
    let top = top.filter(|top| fs::metadata(top).is_ok_and(|found| found.uid() == ROOT));
    let below = names
        .into_iter()
        .flat_map(|name| files_of_root(&folder.join(name)));
    let chown_result = below
        .chain(top)
        .try_for_each(|path| lchown(path, Some(user), Some(group)));
    chown_result.with_context(|| {
        let folder = folder.display();
        format!("cannot change the owner of {folder}; run this command as user {user} instead")
    })
}

/// The user and group that should own a directory, and the highest directory that `work` may create
/// for it. None if root owns the directory's surroundings.
fn service_owner(directory: &Path) -> Option<(PathBuf, (u32, u32))> {
    let owner = |path: &Path| {
        let metadata = fs::metadata(path).ok()?;
        (metadata.uid() != ROOT).then(|| (metadata.uid(), metadata.gid()))
    };
    let directory = std::path::absolute(directory).ok()?;
    let mut ancestors = directory.ancestors();
    let top = ancestors.find(|path| path.parent().is_some_and(Path::exists))?;
    let ids = owner(top).or_else(|| owner(top.parent()?))?;
    // The dot selects the directory itself if the path is a link to another disk.
    Some((top.join("."), ids))
}

/// Root's files at and below a path, as far as they can be listed. It follows no symbolic link.
fn files_of_root(top: &Path) -> BTreeSet<PathBuf> {
    let (mut files, mut pending) = (BTreeSet::new(), vec![top.to_owned()]);
    while let Some(path) = pending.pop() {
        let Ok(metadata) = fs::symlink_metadata(&path) else {
            continue;
        };
        if metadata.is_dir()
            && let Ok(entries) = fs::read_dir(&path)
        {
            pending.extend(entries.flatten().map(|entry| entry.path()));
        }
        if metadata.uid() == ROOT {
            files.insert(path);
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn what_root_creates_belongs_to_the_owner_of_the_parent_directory() {
        let test = "what_root_creates_belongs_to_the_owner_of_the_parent_directory";
        if !oast_daemon::testing::have(geteuid().is_root(), "root", test) {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let (home, outside) = (folder.path().join("home"), folder.path().join("outside"));
        fs::create_dir(&home).unwrap();
        fs::write(&outside, "").unwrap();
        lchown(&home, Some(900), Some(901)).unwrap();
        let data = home.join("farm/coordinator");
        let failed = keeping_owner(&data, || -> io::Result<()> {
            fs::create_dir_all(&data)?;
            fs::write(data.join("lock"), "")?;
            std::os::unix::fs::symlink(&outside, data.join("link"))?;
            Err(io::Error::other("interrupted"))
        });
        assert_eq!(failed.unwrap_err().to_string(), "interrupted");
        let owner = |path: &Path| fs::metadata(path).map(|m| (m.uid(), m.gid())).unwrap();
        for path in [home.join("farm"), data.join("lock"), data] {
            assert_eq!(owner(&path), (900, 901), "{}", path.display());
        }
        assert_eq!(owner(&outside).0, ROOT);
        fs::write(home.join("notes"), "").unwrap();
        keeping_owner(&home, || fs::write(home.join("new"), "")).unwrap();
        assert_eq!(
            (owner(&home.join("notes")).0, owner(&home.join("new")).0),
            (ROOT, 900)
        );
        assert_eq!(service_owner(&folder.path().join("other")), None);
    }
}
