//! Derives timestamps from the files themselves instead of the clock, so that layers are
//! reproducible.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use camino::Utf8Path;
use oast_artifacts::FIXED_TIME;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, utimensat};

/// Derives a file's timestamp from three bytes of its content digest. Changed content gets a
/// different timestamp, which web servers use to distinguish versions of a page.
pub fn mtime_from_digest([a, b, c]: [u8; 3]) -> i64 {
    FIXED_TIME + i64::from(u32::from_be_bytes([0, a, b, c]))
}

/// The current time by the clock of `folder`'s file system. Files written from now on have this
/// time or a later one.
pub fn file_system_now(folder: &Utf8Path) -> io::Result<SystemTime> {
    tempfile::tempfile_in(folder)?.metadata()?.modified()
}

/// Gives an entry written after `since` a timestamp derived from the entry itself. Returns the
/// resulting timestamp.
pub(super) fn normalize_mtime(path: &Utf8Path, since: SystemTime) -> io::Result<(i64, u32)> {
    let metadata = path.symlink_metadata()?;
    let (seconds, nanos) = (metadata.mtime(), metadata.mtime_nsec() as u32);
    let after =
        u64::try_from(seconds).map_or(Duration::ZERO, |seconds| Duration::new(seconds, nanos));
    if UNIX_EPOCH + after < since {
        return Ok((seconds, nanos));
    }
    let time = match metadata.is_file() && metadata.len() > 0 {
        true => mtime_from_digest(content_digest_prefix(path)?),
        false => FIXED_TIME,
    };
    let times = Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: time,
            tv_nsec: 0,
        },
    };
    utimensat(CWD, path.as_std_path(), &times, AtFlags::SYMLINK_NOFOLLOW)?;
    Ok((time, 0))
}

fn content_digest_prefix(path: &Utf8Path) -> io::Result<[u8; 3]> {
    let mut file = File::options()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW)
        .open(path)?;
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut file, &mut hasher)?;
    let [a, b, c, ..] = *hasher.finalize().as_bytes();
    Ok([a, b, c])
}
