//! Lets a step rename the directories of earlier steps.
//!
//! An overlay in a user namespace renames only directories that are entirely in its upper layer, and
//! answers "Invalid cross-device link" for others. So before a rename continues, such a directory is
//! replaced by an equal one in the upper layer. The kernel then checks and performs the rename.
//!
//! The drawbacks: the new layer holds the directory's files again, and a process whose working
//! directory was inside is left in a deleted one.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, FileTimes, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, XattrFlags, lgetxattr, llistxattr, lremovexattr, lsetxattr};

/// The system calls that [`make_dirs_movable`] handles.
pub(crate) const CALLS: &[libc::c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_renameat,
    #[cfg(target_arch = "aarch64")]
    RENAMEAT,
    libc::SYS_renameat2,
];
/// libc does not name this call on all targets.
#[cfg(target_arch = "aarch64")]
const RENAMEAT: libc::c_long = 38;
#[cfg(target_arch = "x86_64")]
const RENAMEAT: libc::c_long = libc::SYS_renameat;
const PATH_BYTES: usize = 4096;
/// The kernel's limit for one extended attribute, and for the list of their names.
const XATTR_BYTES: usize = 64 << 10;
/// The name of the replacement while it is filled.
const DRAFT: &str = ".oast-rename";
/// The targets of [`is_movable`]. If another process emptied one meanwhile, the rename would succeed.
const NEVER_EMPTY: [&str; 5] = ["etc", "usr", "bin", "lib", "var"];

/// Makes the directories that a thread is about to rename movable. After a failure they are as
/// before, and the call fails as it would have.
pub(crate) fn make_dirs_movable(thread: u32, call: libc::c_long, args: [u64; 6]) {
    let [first, second, third, fourth, flags, _] = args;
    let mut moved = match call {
        RENAMEAT | libc::SYS_renameat2 => vec![(first as i32, second)],
        _ => vec![(libc::AT_FDCWD, first)],
    };
    if call == libc::SYS_renameat2 && flags & u64::from(libc::RENAME_EXCHANGE) != 0 {
        moved.push((third as i32, fourth));
    }
    for (folder, address) in moved {
        if let Some(path) = path_of(thread, folder, address) {
            let _ = make_movable(&path, Path::new(&format!("/proc/{thread}/root")));
        }
    }
}

/// The path that a thread passes to a system call, as this process reaches it.
fn path_of(thread: u32, folder: i32, address: u64) -> Option<PathBuf> {
    let mut bytes = [0; PATH_BYTES];
    let memory = File::open(format!("/proc/{thread}/mem")).ok()?;
    let length = memory.read_at(&mut bytes, address).ok()?;
    let text = bytes[..length].split(|byte| *byte == 0).next()?;
    let path = Path::new(OsStr::from_bytes(text));
    let (start, rest) = match path.strip_prefix("/") {
        Ok(rest) => ("root".to_owned(), rest),
        Err(_) if folder == libc::AT_FDCWD => ("cwd".to_owned(), path),
        Err(_) => (format!("fd/{folder}"), path),
    };
    let name = rest.file_name()?;
    let start = PathBuf::from(format!("/proc/{thread}/{start}"));
    Some(start.join(rest.parent()?).join(name))
}

fn make_movable(path: &Path, root: &Path) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    let (true, Some(parent), Some(name)) = (metadata.is_dir(), path.parent(), path.file_name())
    else {
        return Ok(());
    };
    // The path may lead through the directory itself, so keep its parent open.
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = rustix::fs::open(parent, flags, Mode::empty())?;
    let parent = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
    let (folder, draft) = (parent.join(name), parent.join(DRAFT));
    if metadata.dev() != root.metadata()?.dev() || is_movable(&folder, root, metadata.dev())? {
        return Ok(());
    }
    fs::DirBuilder::new().mode(0o700).create(&draft)?;
    let replaced = move_content(&folder, &draft, &mut HashMap::new())
        .and_then(|()| fs::rename(&draft, &folder));
    if replaced.is_err() {
        move_content(&draft, &folder, &mut HashMap::new())?;
        copy_metadata(&metadata, &folder)?;
        fs::remove_dir(&draft)?;
    }
    replaced
}

/// Asks the overlay without changing anything. Renaming onto a directory with entries always fails,
/// and the error tells whether the source was the obstacle.
fn is_movable(folder: &Path, root: &Path, device: u64) -> io::Result<bool> {
    let is_occupied = |other: &PathBuf| {
        let metadata = other.symlink_metadata();
        metadata.is_ok_and(|metadata| metadata.is_dir() && metadata.dev() == device)
            && fs::read_dir(other).is_ok_and(|mut entries| entries.next().is_some())
    };
    let others = NEVER_EMPTY.iter().map(|name| root.join(name));
    // One of the two may be the directory itself or its ancestor, which tells nothing.
    let others: Vec<PathBuf> = others.filter(is_occupied).take(2).collect();
    let is_refused = |other: &PathBuf| {
        fs::rename(folder, other).is_err_and(|err| err.kind() == io::ErrorKind::CrossesDevices)
    };
    Ok(others.len() == 2 && !others.iter().any(is_refused))
}

/// Moves a directory's entries and metadata to another one. `linked` has the new path of each file
/// with several names, which the overlay would copy once per name.
fn move_content(
    from: &Path,
    to: &Path,
    linked: &mut HashMap<(u64, u64), PathBuf>,
) -> io::Result<()> {
    let own = from.symlink_metadata()?;
    let mut entries = Vec::new();
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        entries.push((entry.file_name(), entry.metadata()?));
    }
    for (name, metadata) in entries {
        let (old, new) = (from.join(&name), to.join(&name));
        let inode = (metadata.dev(), metadata.ino());
        if metadata.is_dir() {
            match fs::rename(&old, &new) {
                Ok(()) => continue,
                Err(err) if err.kind() == io::ErrorKind::ResourceBusy => return Err(err),
                Err(_) => {}
            }
            fs::DirBuilder::new().recursive(true).create(&new)?;
            move_content(&old, &new, linked)?;
            fs::remove_dir(&old)?;
        } else if let Some(first) = linked.get(&inode) {
            fs::hard_link(first, &new)?;
            fs::remove_file(&old)?;
        } else {
            fs::rename(&old, &new)?;
            if metadata.nlink() > 1 {
                linked.insert(inode, new);
            }
        }
    }
    copy_xattrs(from, to)?;
    copy_metadata(&own, to)
}

fn copy_xattrs(from: &Path, to: &Path) -> io::Result<()> {
    // The new directory may have inherited ACLs.
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        let _ = lremovexattr(to, name);
    }
    let (mut names, mut value) = (vec![0; XATTR_BYTES], vec![0; XATTR_BYTES]);
    let length = llistxattr(from, &mut names[..])?;
    for name in names[..length].split(|byte| *byte == 0) {
        // Labels follow the host's policy.
        if name.starts_with(b"user.") || name.starts_with(b"system.posix_acl_") {
            let length = lgetxattr(from, name, &mut value[..])?;
            lsetxattr(to, name, &value[..length], XattrFlags::empty())?;
        }
    }
    Ok(())
}

fn copy_metadata(from: &Metadata, to: &Path) -> io::Result<()> {
    lchown(to, Some(from.uid()), Some(from.gid()))?;
    fs::set_permissions(to, from.permissions())?;
    let times = FileTimes::new().set_accessed(from.accessed()?);
    File::open(to)?.set_times(times.set_modified(from.modified()?))
}
