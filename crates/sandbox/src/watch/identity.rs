//! Shows a step the image's kernel release and disk size instead of the worker's.

use std::ffi::CString;
use std::fs;
use std::mem;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use rustix::process::{Pid, Resource, Rlimit};

use super::RootSize;
use super::process::{self, WatchedProcess};

/// Never on the root file system. SELinux's library asks for them whenever a program starts.
const OTHER_FILE_SYSTEMS: [&str; 4] = ["/sys", "/proc", "/dev", "/selinux"];
/// A file that would fill the disk with zeros ends at this size.
const FILL_BYTES: u64 = 64 << 20;
/// An automatically sized disk grows with its files, so only a request beyond this is a fill.
const REQUEST_MAX: u64 = 64 << 30;

/// Answers `uname`, unless `setarch` has told the kernel to name another machine.
pub(super) fn write_uname(thread: u32, address: u64, release: &str) -> Option<()> {
    let personality = fs::read(format!("/proc/{thread}/personality"));
    if personality.is_ok_and(|flags| !flags.ends_with(b"00\n")) {
        return None;
    }
    // SAFETY: the structure contains only characters.
    let mut names = unsafe { mem::zeroed::<libc::utsname>() };
    // SAFETY: the structure is the one that the call fills.
    unsafe { libc::uname(&raw mut names) };
    names.release.fill(0);
    let room = names.release.len() - 1;
    for (place, byte) in names.release.iter_mut().zip(release.bytes().take(room)) {
        *place = libc::c_char::from_ne_bytes([byte]);
    }
    process::write_memory(thread, address, &names)
}

/// Answers `statfs` if its path is on the root file system.
pub(super) fn write_statfs(thread: u32, path: u64, address: u64, disk: RootSize) -> Option<()> {
    let path = process::read_path(thread, path)?;
    let path = process::absolute_path(thread, libc::AT_FDCWD, path)?;
    if OTHER_FILE_SYSTEMS.iter().any(|own| path.starts_with(own)) {
        return None;
    }
    let mut stats = statfs(&process::seen_by(thread, &path))?;
    let root = statfs(Path::new("/"))?;
    if (stats.f_type, stats.f_blocks) != (root.f_type, root.f_blocks) {
        return None;
    }
    let block = u64::try_from(stats.f_frsize).ok()?.max(1);
    let free = disk.total_bytes.saturating_sub(disk.used_bytes) / block;
    stats.f_blocks = disk.total_bytes / block;
    stats.f_bfree = free;
    stats.f_bavail = free.min(stats.f_bavail);
    process::write_memory(thread, address, &stats)
}

fn statfs(path: &Path) -> Option<libc::statfs> {
    let path = CString::new(path.as_os_str().to_owned().into_vec()).ok()?;
    // SAFETY: the structure contains only integers.
    let mut stats = unsafe { mem::zeroed::<libc::statfs>() };
    // SAFETY: the path is a C string, and the structure is the one that the call fills.
    let status = unsafe { libc::statfs(path.as_ptr(), &raw mut stats) };
    (status == 0).then_some(stats)
}

/// Ends the output of a program that copies zeros until the disk is full, because that disk is the
/// worker's. Templates do this so that an image compresses well. `input` is the descriptor it reads.
pub(super) fn limit_zero_fill(thread: u32, input: u64, disk: Option<RootSize>) -> Option<()> {
    if fs::read_link(format!("/proc/{thread}/fd/{input}")).ok()? != Path::new("/dev/zero") {
        return None;
    }
    let process = WatchedProcess::of_thread(thread)?;
    let most = disk.map_or(0, |disk| disk.total_bytes).max(REQUEST_MAX);
    let is_fill = match process.name.as_str() {
        "cat" => true,
        "dd" => requested_bytes(&process.words()).is_some_and(|bytes| bytes > most),
        _ => false,
    };
    let limit = Rlimit {
        current: Some(FILL_BYTES),
        maximum: Some(FILL_BYTES),
    };
    let id = Pid::from_raw(process.id.id.try_into().ok()?).filter(|_| is_fill)?;
    rustix::process::prlimit(Some(id), Resource::Fsize, limit).ok()?;
    Some(())
}

/// The number of bytes that `dd` copies; none if its arguments are not understood.
fn requested_bytes(words: &[String]) -> Option<u64> {
    let operand = |name: &str| words.iter().rev().find_map(|word| word.strip_prefix(name));
    let Some(count) = operand("count=") else {
        return Some(u64::MAX);
    };
    if words.iter().any(|word| word.contains("count_bytes")) {
        return parse_amount(count);
    }
    let block = operand("bs=").map_or(Some(512), parse_amount)?;
    Some(parse_amount(count)?.saturating_mul(block))
}

/// A number with an optional unit, such as `4M`.
fn parse_amount(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let shift = match text[number.len()..].chars().next() {
        None => 0,
        Some('k' | 'K') => 10,
        Some('M') => 20,
        Some('G') => 30,
        Some(_) => return None,
    };
    Some(number.parse::<u64>().ok()?.saturating_mul(1 << shift))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_that_dd_writes_is_computed_from_its_arguments() {
        let bytes = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            requested_bytes(&words)
        };
        assert_eq!(bytes("dd of=/EMPTY bs=1M"), Some(u64::MAX));
        assert_eq!(bytes("dd bs=1M count=8000000"), Some(8_000_000 << 20));
        assert_eq!(bytes("dd bs=1MiB count=2k"), Some(2 << 30));
        assert_eq!(bytes("dd count=2"), Some(1024));
        assert_eq!(bytes("dd bs=1M count=1G iflag=count_bytes"), Some(1 << 30));
        assert_eq!(bytes("dd bs=2x4k count=1"), None);
    }
}
