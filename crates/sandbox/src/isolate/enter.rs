//! The farm namespace, in which an unprivileged process acts as root.
//!
//! It is a user and mount namespace with a full id map, written by `newuidmap` and `newgidmap`: 0
//! is the caller, and the ids from 1 on are its subordinate ids. The process keeps its pid and
//! files, but sees itself as uid 0. Outside, the files that it writes belong to the caller. Real
//! root needs none of this, so [`enter_farm_namespace`] leaves it unchanged.

use std::ffi::CStr;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::{Gid, Uid};
use rustix::mount::MountPropagationFlags;
use rustix::thread::UnshareFlags;

use super::fault::{SyscallContext, SyscallError};
use super::idmap::{ID_COUNT, ID_MAX, IdMap, IdMapError, subordinate_ranges};
use super::proc::{self, ForkSide};
use super::wire;

/// Where distributions put the setuid helpers, besides `PATH`.
const HELPER_FOLDERS: [&str; 4] = ["/usr/bin", "/bin", "/usr/local/bin", "/usr/sbin"];

/// What [`enter_farm_namespace`] did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EnterOutcome {
    /// Nothing: the process is already root with enough ids.
    AlreadyRoot,
    /// This process is root of a fresh farm namespace.
    Farm,
}

/// The caller's identity and the ids that it may map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallerIds {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    /// Start of the subordinate ids.
    pub subuid: u32,
    pub subgid: u32,
    /// How many of them are mapped, at least 65,535.
    pub count: u32,
}

/// Makes this process root of the farm namespace unless it is already root. Call it only in a
/// single-threaded process, before starting any runtime.
///
/// # Errors
/// The failing call. [`crate::preflight`] suggests a fix for it.
pub fn enter_farm_namespace() -> Result<EnterOutcome, SyscallError> {
    match IdMap::detect() {
        Ok(_) => return Ok(EnterOutcome::AlreadyRoot),
        Err(IdMapError::NotRoot) => {}
        Err(error) => {
            return Err(SyscallError::refused(
                "check id map",
                "/proc/self/uid_map",
                error.to_string(),
            ));
        }
    }
    let caller = CallerIds::current()?;
    let helpers = [
        find_uidmap_helper("newuidmap")?,
        find_uidmap_helper("newgidmap")?,
    ];
    let (ours, theirs) = wire::socket_pair().named("socketpair")?;
    let pid = rustix::process::getpid().as_raw_nonzero().get();
    // The helpers must run outside the namespace whose maps they write, so fork a child before
    // creating it.
    let child = match proc::fork(0)? {
        ForkSide::Parent { child } => child,
        ForkSide::Child => {
            drop(ours);
            let signal_result = wire::recv::<()>(&theirs);
            let result = match signal_result {
                Ok(Some(_)) => write_maps(pid, &caller, &helpers),
                _ => proc::exit(0),
            };
            let _ = wire::send(&theirs, &result, &[]);
            proc::exit(0)
        }
    };
    drop(theirs);
    // SAFETY: neither flag touches the descriptor table.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWUSER | UnshareFlags::NEWNS) }
        .named("unshare user and mount namespaces")?;
    wire::send(&ours, &(), &[]).named("send to the id map helper")?;
    let map_result =
        wire::recv::<Result<(), SyscallError>>(&ours).named("receive from the id map helper")?;
    proc::wait_for(child)?;
    match map_result {
        Some((result, _)) => result?,
        None => {
            return Err(SyscallError::refused(
                "write id map",
                "newuidmap",
                "its process died",
            ));
        }
    }
    let (uid, gid) = (Uid::ROOT, Gid::ROOT);
    rustix::thread::set_thread_res_gid(gid, gid, gid).named("setresgid 0")?;
    rustix::thread::set_thread_res_uid(uid, uid, uid).named("setresuid 0")?;
    // After the id change, the kernel made root the owner of our /proc entries. Children must be
    // able to use their own.
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::Dumpable)
        .named("prctl PR_SET_DUMPABLE")?;
    private_mounts()?;
    Ok(EnterOutcome::Farm)
}

/// Prevents mounts in this namespace from propagating to others.
pub(crate) fn private_mounts() -> Result<(), SyscallError> {
    rustix::mount::mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )
    .at("mount --make-rprivate", "/")
}

impl CallerIds {
    /// Reads the user database and `/etc/subuid`, `/etc/subgid`.
    ///
    /// # Errors
    /// No such user, or no range of 65,535 ids.
    pub fn current() -> Result<Self, SyscallError> {
        let uid = rustix::process::getuid().as_raw();
        let gid = rustix::process::getgid().as_raw();
        let name = user_name(uid).unwrap_or_else(|| uid.to_string());
        let range = |file: &str| {
            subordinate_ranges(Path::new(file), &name, uid)
                .into_iter()
                .find(|(_, count)| *count >= ID_COUNT - 1)
                .ok_or_else(|| {
                    SyscallError::refused(
                        "find subordinate IDs",
                        file,
                        format!("{name} has no range of 65,536 IDs"),
                    )
                })
        };
        let ((subuid, users), (subgid, groups)) = (range("/etc/subuid")?, range("/etc/subgid")?);
        Ok(Self {
            name,
            uid,
            gid,
            subuid,
            subgid,
            // The caller itself is the first id.
            count: (users.min(groups) - 1).clamp(ID_COUNT - 1, ID_MAX),
        })
    }
}

/// The caller's name in the user database.
pub fn user_name(uid: u32) -> Option<String> {
    // SAFETY: called while the process has one thread, so nothing else uses getpwuid's static
    // buffer; the result is copied before anything else runs.
    unsafe {
        let entry = libc::getpwuid(uid);
        if entry.is_null() {
            return None;
        }
        Some(
            CStr::from_ptr((*entry).pw_name)
                .to_string_lossy()
                .into_owned(),
        )
    }
}

/// Finds a setuid helper of the `uidmap` package.
///
/// # Errors
/// It is not installed.
pub fn find_uidmap_helper(name: &str) -> Result<PathBuf, SyscallError> {
    HELPER_FOLDERS
        .iter()
        .map(|folder| Path::new(folder).join(name))
        .find(|path| fs::metadata(path).is_ok_and(|meta| meta.permissions().mode() & 0o111 != 0))
        .ok_or_else(|| {
            SyscallError::refused("find", name, "not installed (install the uidmap package)")
        })
}

fn write_maps(pid: i32, caller: &CallerIds, helpers: &[PathBuf; 2]) -> Result<(), SyscallError> {
    let ranges = [(caller.uid, caller.subuid), (caller.gid, caller.subgid)];
    for (helper, (own, subordinate)) in helpers.iter().zip(ranges) {
        let args = [pid as u32, 0, own, 1, 1, subordinate, caller.count].map(|arg| arg.to_string());
        let output = Command::new(helper)
            .args(args)
            .stdin(Stdio::null())
            .output()
            .at("run", helper)?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            return Err(SyscallError::refused("write id map with", helper, stderr));
        }
    }
    Ok(())
}

/// The entry point of `oast internal farm-remove FOLDER`. Removes a directory that may hold files
/// owned by subordinate ids, which the user cannot remove from outside the namespace.
pub fn remove_entry(folder: &Path) -> ! {
    let result = enter_farm_namespace().and_then(|_| match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other.at("remove", folder),
    });
    match result {
        Ok(()) => proc::exit(0),
        Err(fault) => {
            use std::io::Write;
            let _ = writeln!(std::io::stderr(), "{fault}");
            proc::exit(1)
        }
    }
}
