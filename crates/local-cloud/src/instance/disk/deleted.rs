//! Finds the files that an instance has deleted but still holds, such as a rotated log. They keep
//! their blocks, and no folder lists them.
//!
//! Processes come and go meanwhile, so whatever cannot be read is skipped.

use std::collections::BTreeMap;
use std::fs::{self, DirEntry};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use camino::Utf8PathBuf;
use rustix::fs::{FsWord, makedev, statfs};

const OVERLAYFS_SUPER_MAGIC: FsWord = 0x794c_7630;

/// The bytes of each such file, by inode. Files in memory are left to the memory limit.
pub(super) fn deleted_files(init_pid: i32, folders: &[Utf8PathBuf]) -> BTreeMap<u64, u64> {
    let root = Utf8PathBuf::from(format!("/proc/{init_pid}/root"));
    let places = folders.iter().chain([&root]);
    let devices: Vec<u64> = places.flat_map(fs::metadata).map(|it| it.dev()).collect();
    let (mut open, mut mapped) = (BTreeMap::new(), BTreeMap::new());
    for pid in process_tree(init_pid) {
        let descriptors = folder_entries(&format!("/proc/{pid}/fd"));
        open.extend(descriptors.filter_map(|entry| deleted_open_file(&entry.path(), &devices)));
        let maps = read_process_file(pid, "maps");
        for (inode, bytes) in maps
            .lines()
            .filter_map(|line| deleted_mapping(line, &devices))
        {
            let longest = mapped.entry(inode).or_insert(0);
            *longest = bytes.max(*longest);
        }
    }
    // A descriptor tells the true size.
    mapped.extend(open);
    mapped
}

/// A process and its descendants. An init adopts all orphans of its namespace.
fn process_tree(init_pid: i32) -> Vec<i32> {
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    let pids = folder_entries("/proc").filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for pid in pids {
        if let Some(parent) = parent_pid(pid) {
            children.entry(parent).or_default().push(pid);
        }
    }
    let (mut tree, mut waiting) = (Vec::new(), vec![init_pid]);
    while let Some(pid) = waiting.pop() {
        tree.push(pid);
        waiting.extend(children.remove(&pid).unwrap_or_default());
    }
    tree
}

fn parent_pid(pid: i32) -> Option<i32> {
    let stat = read_process_file(pid, "stat");
    let (_, after_name) = stat.rsplit_once(") ")?;
    after_name.split(' ').nth(1)?.parse().ok()
}

fn deleted_open_file(descriptor: &Path, devices: &[u64]) -> Option<(u64, u64)> {
    let file = fs::metadata(descriptor).ok()?;
    // An overlay over several file systems gives its files other devices than its root.
    let is_on_disk = || {
        devices.contains(&file.dev())
            || statfs(descriptor).is_ok_and(|system| system.f_type == OVERLAYFS_SUPER_MAGIC)
    };
    (file.is_file() && file.nlink() == 0 && is_on_disk()).then(|| (file.ino(), file.blocks() * 512))
}

/// The inode and length in a line of `maps`, if it writes to a deleted file. Only the host's root
/// could ask for that file's blocks.
fn deleted_mapping(line: &str, devices: &[u64]) -> Option<(u64, u64)> {
    let fields: Vec<&str> = line.strip_suffix(" (deleted)")?.splitn(6, ' ').collect();
    let [range, "rw-s" | "-w-s" | "rwxs", _, device, inode, _] = fields[..] else {
        return None;
    };
    let ((start, end), (major, minor)) = (range.split_once('-')?, device.split_once(':')?);
    let [start, end] = [start, end].map(|hex| u64::from_str_radix(hex, 16).ok());
    let [major, minor] = [major, minor].map(|hex| u32::from_str_radix(hex, 16).ok());
    let mapping = (inode.parse().ok()?, end?.checked_sub(start?)?);
    devices
        .contains(&makedev(major?, minor?))
        .then_some(mapping)
}

fn folder_entries(folder: &str) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

/// The names of programs and files need not be UTF-8.
fn read_process_file(pid: i32, name: &str) -> String {
    let bytes = fs::read(format!("/proc/{pid}/{name}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mapping_that_writes_to_a_deleted_file_on_disk_counts() {
        for (rest, expected) in [
            (
                "rw-s 00000000 00:2a 77     /var/a b (deleted)",
                Some((77, 0x3000)),
            ),
            ("rw-s 00000000 00:2a 77     /var/a", None),
            ("rw-p 00000000 00:2a 77     /usr/lib/old.so (deleted)", None),
            ("rw-s 00000000 00:01 77     /dev/zero (deleted)", None),
        ] {
            let line = format!("7f0000001000-7f0000004000 {rest}");
            assert_eq!(
                deleted_mapping(&line, &[makedev(0, 42)]),
                expected,
                "{rest}"
            );
        }
    }
}
