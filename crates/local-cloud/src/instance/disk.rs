//! Measures what an instance has written to the host's disk.
//!
//! Quotas and loop devices need privileges that the local cloud lacks, so it counts files, as the
//! kubelet does for `ephemeral-storage`.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::clock::SharedClock;
use oast_daemon::config::ByteSize;
use oast_daemon::task::TaskRegistry;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags};

mod deleted;

const MEASURE_EVERY: Duration = Duration::from_secs(5);
/// What an entry counts at least, so that empty files cannot use up the inodes.
const ENTRY_BYTES: u64 = 4096;
/// No path is this deep, so a deeper tree counts as over the limit. Each level holds a descriptor.
const DEPTH_MAX: usize = 2048;

/// The folders that one boot writes, and their limit in bytes.
#[derive(Clone, Debug)]
pub(super) struct DiskLimit {
    pub(super) folders: Vec<Utf8PathBuf>,
    /// Its process 1, whose descendants may hold deleted files.
    pub(super) init_pid: i32,
    pub(super) bytes: u64,
}

impl DiskLimit {
    /// Completes with the reason once the limit is exceeded. Cancel-safe.
    pub(super) async fn exceeded(&self, clock: &SharedClock, tasks: &TaskRegistry) -> String {
        loop {
            clock.sleep(MEASURE_EVERY).await;
            let limit = self.clone();
            let is_over = tasks.blocking("measure instance", move || limit.is_exceeded());
            if is_over.await.unwrap_or(false) {
                return format!(
                    "it wrote more than {} of files, the local cloud's `instance_disk`",
                    ByteSize::from_bytes(self.bytes)
                );
            }
        }
    }

    fn is_exceeded(&self) -> bool {
        // These come first, so that a file that is deleted meanwhile does not count twice.
        let mut deleted = deleted::deleted_files(self.init_pid, &self.folders).into_values();
        let mut left = deleted.try_fold(self.bytes, |left, bytes| {
            left.checked_sub(bytes.max(ENTRY_BYTES))
        });
        for folder in &self.folders {
            left = left.and_then(|left| room_after(folder, left));
        }
        left.is_none()
    }
}

/// What remains of `left` after the files below `folder`; `None` if they need more. The instance
/// changes the tree meanwhile, so no link is followed and whatever vanishes is skipped.
fn room_after(folder: &Utf8Path, mut left: u64) -> Option<u64> {
    let mut open = Vec::from_iter(open_folder(CWD, folder.as_std_path()));
    while let Some((parent, entries)) = open.last_mut() {
        let Some(Ok(entry)) = entries.next() else {
            open.pop();
            continue;
        };
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        let Ok(stat) = rustix::fs::statat(&*parent, name, AtFlags::SYMLINK_NOFOLLOW) else {
            continue;
        };
        let mut bytes = stat.st_blocks.unsigned_abs() * 512;
        if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
            let child = open_folder(&*parent, name);
            open.extend(child);
        } else {
            #[allow(clippy::useless_conversion, reason = "the field is narrower on arm64")]
            let links = u64::from(stat.st_nlink);
            bytes /= links.max(1);
        }
        left = left.checked_sub(bytes.max(ENTRY_BYTES))?;
        if open.len() > DEPTH_MAX {
            return None;
        }
    }
    Some(left)
}

fn open_folder(parent: impl AsFd, name: impl rustix::path::Arg) -> Option<(OwnedFd, Dir)> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let folder = rustix::fs::openat(parent, name, flags, Mode::empty()).ok()?;
    let entries = Dir::read_from(&folder).ok()?;
    Some((folder, entries))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn written_blocks_count_once_and_links_lead_nowhere() {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap();
        fs::create_dir_all(root.join("var/log")).unwrap();
        fs::write(root.join("var/log/app"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(root.join("var/log/app"), root.join("again")).unwrap();
        std::os::unix::fs::symlink("/usr", root.join("host")).unwrap();
        let sparse = fs::File::create(root.join("sparse")).unwrap();
        sparse.set_len(1 << 30).unwrap();
        let limit = |bytes: u64| DiskLimit {
            folders: vec![root.join("absent"), root.to_owned()],
            init_pid: i32::MAX,
            bytes,
        };
        assert!(limit(1 << 20).is_exceeded());
        assert!(!limit(3 << 19).is_exceeded());
        for number in 0..200 {
            fs::write(root.join(number.to_string()), "").unwrap();
        }
        assert!(limit(3 << 19).is_exceeded());
    }
}
