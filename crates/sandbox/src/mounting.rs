//! Creates and attaches mounts and terminals, from within a sandbox.

use std::fs;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, OpenTreeFlags,
};

use crate::isolate::{SyscallContext, SyscallError};
use crate::spec::{PlacedFile, SecretFile};

/// Kernel files that expose information about the whole machine.
pub(crate) const MASKED: [&str; 3] = ["/proc/kcore", "/proc/keys", "/proc/timer_list"];

/// A new file system that is not attached yet.
pub(crate) fn create_detached_mount(
    kind: &str,
    attributes: MountAttrFlags,
) -> Result<OwnedFd, SyscallError> {
    let call = format!("mount {kind}");
    let context = rustix::mount::fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC).named(&call)?;
    rustix::mount::fsconfig_create(&context).named(&call)?;
    rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes).named(&call)
}

pub(crate) fn clone_tree(path: &Path) -> Result<OwnedFd, SyscallError> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE;
    rustix::mount::open_tree(CWD, path, flags).at("open_tree", path)
}

pub(crate) fn attach_mount(
    tree: &OwnedFd,
    target: &Path,
    is_folder: bool,
) -> Result<(), SyscallError> {
    ensure_mount_point(target, is_folder)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    rustix::mount::move_mount(tree, "", CWD, target, flags).at("move_mount", target)
}

pub(crate) fn write_file(
    path: &Path,
    content: &SecretFile,
    uid: u32,
    gid: u32,
) -> Result<(), SyscallError> {
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .at("write secret", &content.target)?;
    file.write_all(&content.data)
        .and_then(|()| std::os::unix::fs::fchown(&file, Some(uid), Some(gid)))
        .and_then(|()| file.set_permissions(fs::Permissions::from_mode(content.mode)))
        .at("write secret", &content.target)
}

/// Writes a file to memory and mounts it at its target, which is then its only name.
pub(crate) fn place_file(placed: &PlacedFile) -> Result<(), SyscallError> {
    let draft = Path::new("/dev/shm/placed");
    write_file(draft, &placed.file, placed.uid, placed.gid)?;
    attach_mount(&clone_tree(draft)?, &placed.file.target, false)?;
    fs::remove_file(draft).at("unlink", draft)
}

pub(crate) fn mount_tmpfs(
    target: &Path,
    options: &str,
    flags: MountFlags,
) -> Result<(), SyscallError> {
    ensure_mount_point(target, true)?;
    let options = std::ffi::CString::new(options).unwrap_or_default();
    rustix::mount::mount(
        "tmpfs",
        target,
        "tmpfs",
        MountFlags::NOSUID | MountFlags::NODEV | flags,
        &*options,
    )
    .at("mount tmpfs", target)
}

/// Creates a mount point if the image has none.
pub(crate) fn ensure_mount_point(target: &Path, is_folder: bool) -> Result<(), SyscallError> {
    if target.exists() {
        return Ok(());
    }
    let folder = if is_folder {
        Some(target)
    } else {
        target.parent()
    };
    if let Some(folder) = folder {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(folder)
            .at("mkdir in the sandbox", folder)?;
    }
    if !is_folder {
        fs::write(target, "").at("create in the sandbox", target)?;
    }
    Ok(())
}

/// Opens a new terminal and returns its controlling end and its name.
pub(crate) fn open_terminal() -> Result<(OwnedFd, PathBuf), SyscallError> {
    let ptmx = Path::new("/dev/pts/ptmx");
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let controller = rustix::fs::open(ptmx, flags, Mode::empty()).at("open", ptmx)?;
    rustix::pty::unlockpt(&controller).at("unlock", ptmx)?;
    let name = rustix::pty::ptsname(&controller, Vec::new()).at("ptsname", ptmx)?;
    Ok((
        controller,
        PathBuf::from(name.to_string_lossy().into_owned()),
    ))
}
