//! Kernel settings in `/proc/sys` and `/sys`. A step gets a private file in place of each that it
//! writes, so that the write succeeds and can be read back.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, CWD};
use rustix::mount::{MoveMountFlags, OpenTreeFlags};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::process::{self, CAP_NET_ADMIN, WatchedProcess};

pub(super) const SYSCTL: &str = "/proc/sys";
/// Path prefixes of the settings that belong to the sandbox's own IPC and user namespaces.
const NAMESPACED: [&str; 5] = [
    "kernel/shm",
    "kernel/msg",
    "kernel/sem",
    "fs/mqueue/",
    "user/",
];
/// Directories in which a network namespace shows some of the worker's settings as read-only.
const SHARED: [&str; 2] = ["net/core", "net/netfilter"];
/// Writing to files of these names only frees memory, or looks for devices again.
const ACTIONS: [&str; 5] = ["compact_memory", "drop_caches", "rescan", "scan", "uevent"];

/// Whether a file is a kernel setting.
pub(super) fn is_setting(path: &Path) -> bool {
    path.starts_with(SYSCTL) || (path.starts_with("/sys") && !path.starts_with("/sys/fs/cgroup"))
}

/// Whether nothing can depend on a write to this file.
pub(super) fn is_action(path: &Path) -> bool {
    ACTIONS.iter().any(|action| path.ends_with(action))
}

/// Whether the kernel applies a process's write to the sandbox's own namespaces.
pub(super) fn is_own(process: &WatchedProcess, path: &Path) -> bool {
    let key = path.strip_prefix(SYSCTL).unwrap_or(path).to_string_lossy();
    let is_namespaced = match key.starts_with("net/") {
        true => process.has_capability(CAP_NET_ADMIN),
        false => NAMESPACED.iter().any(|prefix| key.starts_with(prefix)),
    };
    let file = process::seen_by(process.id.id, path);
    is_namespaced && rustix::fs::access(file, Access::WRITE_OK).is_ok()
}

/// Whether a private file is already mounted over a setting.
pub(super) fn is_covered(thread: u32, path: &Path) -> bool {
    let stats = rustix::fs::statfs(process::seen_by(thread, path));
    stats.is_ok_and(|stats| stats.f_type == libc::TMPFS_MAGIC)
}

/// Covers the settings that are read-only only here. `sysctl` would skip them without a call that
/// the watch sees, and still succeed.
pub(super) fn cover_shared() {
    let folders = SHARED.iter().map(|name| Path::new(SYSCTL).join(name));
    let entries = folders.filter_map(|folder| fs::read_dir(folder).ok());
    for entry in entries.flatten().flatten() {
        let metadata = entry.metadata();
        if metadata.is_ok_and(|metadata| metadata.is_file() && metadata.permissions().readonly()) {
            // Without its cover, the setting only stays read-only.
            let _ = cover_setting(std::process::id(), &entry.path());
        }
    }
}

/// Mounts a file in memory over a setting, where the thread sees it.
pub(super) fn cover_setting(thread: u32, path: &Path) -> io::Result<()> {
    let draft = Path::new("/dev/shm/.oast-setting");
    // Some settings can only be written.
    let value = fs::read(process::seen_by(thread, path)).unwrap_or_default();
    io::Write::write_all(&mut fs::File::create_new(draft)?, &value)?;
    let attached = bind_file_over(draft, thread, path);
    fs::remove_file(draft)?;
    attached
}

fn bind_file_over(file: &Path, thread: u32, target: &Path) -> io::Result<()> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let mount: OwnedFd = rustix::mount::open_tree(CWD, file, flags)?;
    let ours = fs::File::open("/proc/self/ns/mnt")?;
    let theirs = fs::File::open(format!("/proc/{thread}/ns/mnt"))?;
    move_into_link_name_space(theirs.as_fd(), Some(LinkNameSpaceType::Mount))?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    let attached = rustix::mount::move_mount(&mount, "", CWD, target, flags);
    move_into_link_name_space(ours.as_fd(), Some(LinkNameSpaceType::Mount))?;
    Ok(attached?)
}

/// The file of a key of `sysctl`. If its first separator is a dot, a slash stands for a dot.
pub(super) fn path_of_key(key: &str) -> PathBuf {
    let key = key.trim().trim_start_matches(['-', '/']);
    let is_dotted = key.chars().find(|one| matches!(one, '.' | '/')) == Some('.');
    let swapped = key.chars().map(|one| match one {
        '.' if is_dotted => '/',
        '/' if is_dotted => '.',
        other => other,
    });
    Path::new(SYSCTL).join(swapped.collect::<String>())
}

/// The files and values in a text of the format of `sysctl.conf`.
pub(super) fn sysctl_assignments(text: &str) -> impl Iterator<Item = (PathBuf, &str)> {
    let lines = text.lines().map(str::trim);
    let lines = lines.filter(|line| !line.starts_with(['#', ';']));
    lines.filter_map(|line| {
        let (key, value) = line.split_once('=')?;
        Some((path_of_key(key), value.trim()))
    })
}

/// The settings that a failed `sysctl` did not make. It gives up before any write if the worker's
/// kernel lacks a key, or hides it from namespaces.
pub(super) fn refused_settings(process: &WatchedProcess, words: &[String]) -> Vec<PathBuf> {
    let thread = process.id.id;
    let read = |path: PathBuf| {
        let path = process::absolute_path(thread, libc::AT_FDCWD, path)?;
        let path = process::seen_by(thread, &path);
        // Reading a pipe would block the watch.
        path.is_file().then(|| fs::read_to_string(path).ok())?
    };
    let texts = match configuration_files(words) {
        None => words.get(1..).unwrap_or_default().to_vec(),
        Some(files) => files
            .into_iter()
            .filter_map(|file| read(file.into()))
            .collect(),
    };
    let settings = texts.iter().flat_map(|text| sysctl_assignments(text));
    let differing = settings.filter(|(path, value)| {
        let now = read(path.clone());
        now.is_none_or(|now| !now.split_whitespace().eq(value.split_whitespace()))
    });
    differing.map(|(path, _)| path).collect()
}

/// The files that `sysctl` loads; none if its arguments are the settings.
fn configuration_files(words: &[String]) -> Option<Vec<&str>> {
    let mut files = Vec::new();
    let mut loads = false;
    for word in words.iter().skip(1) {
        let attached = match word.strip_prefix("--") {
            Some(long) => long
                .strip_prefix("load")
                .map(|rest| rest.trim_start_matches('=')),
            None if word.starts_with('-') => word.split_once(['p', 'f']).map(|(_, rest)| rest),
            None => {
                files.push(word.as_str());
                continue;
            }
        };
        loads |= attached.is_some();
        files.extend(attached.filter(|file| !file.is_empty()));
    }
    if files.is_empty() {
        files.push("/etc/sysctl.conf");
    }
    loads.then_some(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_with_dots_or_slashes() {
        let text = "# vm.a = 1\n-vm.swappiness = 10\nnet.ipv4.conf.eth0/7.rp_filter=2\nnet/ipv4/conf/eth0.8/x=a b\n";
        let found: Vec<String> = sysctl_assignments(text)
            .map(|(path, value)| format!("{} {value}", path.display()))
            .collect();
        let wanted = [
            "/proc/sys/vm/swappiness 10",
            "/proc/sys/net/ipv4/conf/eth0.7/rp_filter 2",
            "/proc/sys/net/ipv4/conf/eth0.8/x a b",
        ];
        assert_eq!(found, wanted);
    }

    #[test]
    fn the_files_of_sysctl_are_found_in_each_spelling() {
        for (line, wanted) in [
            ("sysctl -p", Some("/etc/sysctl.conf")),
            ("sysctl -qp /a /b", Some("/a /b")),
            ("sysctl -p/a", Some("/a")),
            ("sysctl --load=/a", Some("/a")),
            ("sysctl -w vm.swappiness=1", None),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let files = configuration_files(&words).map(|files| files.join(" "));
            assert_eq!(files.as_deref(), wanted, "{line}");
        }
    }
}
