//! The dates of files. Those that are derived from content make a layer reproducible.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use camino::Utf8Path;
use oast_artifacts::FIXED_TIME;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, utimensat};

/// The number of dates that three bytes of a digest can give.
const CONTENT_DATES: i64 = 1 << 24;

/// Derives a file's timestamp from three bytes of its content digest. Changed content gets a
/// different timestamp, which web servers put into the tag of a page.
fn mtime_from_digest([a, b, c]: [u8; 3]) -> i64 {
    FIXED_TIME + i64::from(u32::from_be_bytes([0, a, b, c]))
}

/// The same for a copied file, which must be newer than all that earlier steps have made.
pub fn source_mtime_from_digest(digest: [u8; 3]) -> i64 {
    mtime_from_digest(digest) + CONTENT_DATES
}

/// The seconds that [`source_mtime_from_digest`] can give.
pub const SOURCE_DATES: Range<i64> = FIXED_TIME + CONTENT_DATES..FIXED_TIME + 2 * CONTENT_DATES;

/// Whether these seconds and nanoseconds may have been derived from content.
pub fn is_from_content((seconds, nanos): (i64, u32)) -> bool {
    nanos == 0 && (FIXED_TIME..SOURCE_DATES.end).contains(&seconds)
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
    set_mtime(path.as_std_path(), Duration::from_secs(time.unsigned_abs()))?;
    Ok((time, 0))
}

/// Sets an entry's timestamp, without following a link.
pub fn set_mtime(path: &Path, time: Duration) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: time.as_secs().cast_signed(),
            tv_nsec: time.subsec_nanos().into(),
        },
    };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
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
