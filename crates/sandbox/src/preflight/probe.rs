//! The preflight's helper process: runs every check once and reports on stdout.

use std::fs;
use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Gid, Mode, OFlags, Uid};
use rustix::mount::{MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};
use rustix::thread::UnshareFlags;

use super::fix::{HostFacts, control_group_fix, suggest_fix};
use super::{PreflightFinding, PreflightOutcome, PreflightRequest};
use crate::isolate::enter::{self, CallerIds, EnterOutcome};
use crate::isolate::proc::{self, ForkSide};
use crate::isolate::{IdMap, SyscallContext, SyscallError, cgroup, wire};

/// Every check in order, with its success message.
const CHECKS: [(&str, &str); 12] = [
    ("data folder", "is writable"),
    ("disk", "has enough free space"),
    ("newuidmap", "newuidmap and newgidmap are installed"),
    ("subordinate ids", "65,536 IDs belong to this user"),
    (
        "namespaces",
        "user, PID and mount namespaces can be created",
    ),
    ("id map", "65,536 IDs can be mapped"),
    ("chown", "mapped IDs can own files"),
    ("network", "network namespaces can be created"),
    ("overlay", "overlays work on the data directory"),
    ("proc", "/proc can be mounted"),
    ("root", "pivot_root works"),
    (
        "control groups",
        "an image's own init can run as PID 1 in an instance",
    ),
];

/// A top-level mount point, which is shadowed only in our own mount namespace.
const STAGE: &str = "/tmp";

/// The entry point of `oast internal preflight REQUEST`. Call it before any thread exists.
pub fn preflight_main() -> ! {
    // The request is the last argument, wherever the command line put it.
    let request = std::env::args().next_back().unwrap_or_default();
    let code = match serde_json::from_str(&request) {
        Ok(request) => {
            let answer = serde_json::to_string(&collect_findings(&request)).unwrap_or_default();
            let mut stdout = std::io::stdout();
            let write_result = stdout
                .write_all(answer.as_bytes())
                .and_then(|()| stdout.flush());
            i32::from(write_result.is_err())
        }
        Err(_unreadable) => 2,
    };
    proc::exit(code)
}

/// An error and the check in which it occurred.
struct ProbeFailure {
    check: &'static str,
    fault: SyscallError,
}

fn collect_findings(request: &PreflightRequest) -> Vec<PreflightFinding> {
    let uid = rustix::process::getuid();
    let user = enter::user_name(uid.as_raw()).unwrap_or_else(|| uid.as_raw().to_string());
    let machine = HostFacts::read(user, uid.is_root(), &request.data);
    // Check this first, because inside our own farm namespace the result would be too optimistic.
    let groups = if uid.is_root() || cgroup::is_delegated() {
        cgroup::check_available().map_err(|fault| fault.to_string())
    } else {
        Err("this user has no systemd session that provides one".to_owned())
    };
    let folder = request
        .data
        .join(format!(".preflight-{}", std::process::id()));
    let stopped = run_checks(request, &folder, uid.is_root()).err();
    let removed = match fs::remove_dir_all(&folder) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other.at("remove", &folder),
    };
    let stopped = stopped.or_else(|| {
        removed.err().map(|fault| ProbeFailure {
            check: "data folder",
            fault,
        })
    });
    let mut past = false;
    CHECKS
        .iter()
        .filter(|(name, _)| !(uid.is_root() && matches!(*name, "newuidmap" | "subordinate ids")))
        .map(|(name, passes)| match &stopped {
            _ if past => PreflightFinding {
                outcome: PreflightOutcome::Skipped,
                ..PreflightFinding::passed(name, "not reached")
            },
            Some(stopped) if stopped.check == *name => {
                past = true;
                PreflightFinding::failed(
                    name,
                    &stopped.fault,
                    suggest_fix(&machine, name, &stopped.fault),
                )
            }
            _ if *name == "control groups" => match &groups {
                Ok(()) => PreflightFinding::passed(name, *passes),
                Err(fault) => PreflightFinding::limited(
                    name,
                    format!(
                        "{fault}, so images with `app` cannot run, such as those of `oast init`"
                    ),
                    control_group_fix(&machine),
                ),
            },
            _ => PreflightFinding::passed(name, *passes),
        })
        .collect()
}

fn attribute_to_check<T>(
    check: &'static str,
    result: Result<T, SyscallError>,
) -> Result<T, ProbeFailure> {
    result.map_err(|fault| ProbeFailure { check, fault })
}

fn run_checks(request: &PreflightRequest, folder: &Path, root: bool) -> Result<(), ProbeFailure> {
    attribute_to_check(
        "data folder",
        fs::DirBuilder::new()
            .mode(0o711)
            .create(folder)
            .at("mkdir", folder),
    )?;
    attribute_to_check("disk", check_free_space(request))?;
    if !root {
        attribute_to_check(
            "newuidmap",
            enter::find_uidmap_helper("newuidmap")
                .and_then(|_| enter::find_uidmap_helper("newgidmap"))
                .map(drop),
        )?;
        attribute_to_check("subordinate ids", CallerIds::current().map(drop))?;
    }
    let entered = enter::enter_farm_namespace().map_err(|fault| {
        let check = if fault.call.contains("id map") {
            "id map"
        } else {
            "namespaces"
        };
        ProbeFailure { check, fault }
    })?;
    if entered == EnterOutcome::AlreadyRoot {
        // SAFETY: CLONE_NEWNS does not touch the descriptor table.
        let unshared = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) };
        attribute_to_check(
            "namespaces",
            unshared
                .named("unshare CLONE_NEWNS")
                .and_then(|()| enter::private_mounts()),
        )?;
    }
    let idmap = IdMap::detect().map_err(|error| {
        SyscallError::refused("check id map", "/proc/self/uid_map", error.to_string())
    });
    let idmap = attribute_to_check("id map", idmap)?;
    attribute_to_check("chown", create_overlay_dirs(folder, idmap))?;
    let (ours, theirs) = attribute_to_check("namespaces", wire::socket_pair().named("socketpair"))?;
    match attribute_to_check(
        "namespaces",
        proc::fork(libc::CLONE_NEWUSER | libc::CLONE_NEWPID),
    )? {
        ForkSide::Parent { child } => {
            drop(theirs);
            let result = attribute_to_check("id map", idmap.write(child.as_raw_nonzero().get()))
                .and_then(|()| attribute_to_check("overlay", stage_directory(folder)))
                .and_then(|()| {
                    attribute_to_check(
                        "namespaces",
                        wire::send(&ours, &(), &[]).named("send to the child"),
                    )
                })
                .and_then(|()| {
                    attribute_to_check(
                        "namespaces",
                        wire::recv::<Option<(String, SyscallError)>>(&ours).named("receive"),
                    )
                });
            let _ = rustix::process::kill_process(child, rustix::process::Signal::KILL);
            attribute_to_check("namespaces", proc::wait_for(child))?;
            // The child's staging mount is also visible here, and must be unmounted before the
            // directory can be removed.
            let _ = rustix::mount::unmount(STAGE, UnmountFlags::DETACH);
            match result? {
                Some((None, _)) => Ok(()),
                Some((Some((name, fault)), _)) => {
                    let check = CHECKS
                        .iter()
                        .map(|(check, _)| *check)
                        .find(|check| *check == name);
                    Err(ProbeFailure {
                        check: check.unwrap_or("root"),
                        fault,
                    })
                }
                None => {
                    let fault = SyscallError::refused("run the probe", "", "its process died");
                    Err(ProbeFailure {
                        check: "namespaces",
                        fault,
                    })
                }
            }
        }
        ForkSide::Child => {
            drop(ours);
            let met = match wire::recv::<()>(&theirs) {
                Ok(Some(_)) => check_as_mapped_root().err(),
                _ => proc::exit(1),
            };
            let _ = wire::send(
                &theirs,
                &met.map(|stopped| (stopped.check, stopped.fault)),
                &[],
            );
            proc::exit(0)
        }
    }
}

fn check_free_space(request: &PreflightRequest) -> Result<(), SyscallError> {
    let stat = rustix::fs::statvfs(&request.data).at("statvfs", &request.data)?;
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    if free >= request.free_bytes {
        return Ok(());
    }
    const MIB: u64 = 1 << 20;
    let detail = format!(
        "{} MiB are free, but {} MiB are needed",
        free / MIB,
        request.free_bytes / MIB
    );
    Err(SyscallError::refused(
        "check free disk space",
        &request.data,
        detail,
    ))
}

fn create_overlay_dirs(folder: &Path, idmap: IdMap) -> Result<(), SyscallError> {
    let root = Some(idmap.host_id(0));
    for name in ["lower", "upper", "work", "lower/proc"] {
        let directory = folder.join(name);
        fs::DirBuilder::new()
            .mode(0o755)
            .create(&directory)
            .at("mkdir", &directory)?;
        chown(&directory, root, root).at("chown", &directory)?;
    }
    let file = folder.join("lower/file");
    fs::write(&file, "").at("create", &file)?;
    let last = Some(idmap.host_id(65_534));
    chown(&file, last, last).at("chown", &file)
}

/// Mounts the directory where the mapped root can access it.
fn stage_directory(folder: &Path) -> Result<(), SyscallError> {
    let tree = clone_tree(folder)?;
    rustix::mount::mount(
        "tmpfs",
        STAGE,
        "tmpfs",
        MountFlags::NOSUID,
        Some(c"mode=0755,size=1m"),
    )
    .at("mount tmpfs", STAGE)?;
    for name in ["up", "root"] {
        let directory = Path::new(STAGE).join(name);
        fs::DirBuilder::new()
            .mode(0o755)
            .create(&directory)
            .at("mkdir", &directory)?;
    }
    attach_mount(&tree, &Path::new(STAGE).join("up"))
}

/// The checks that run as the mapped root.
fn check_as_mapped_root() -> Result<(), ProbeFailure> {
    attribute_to_check("id map", become_root())?;
    let namespaces = UnshareFlags::NEWNS | UnshareFlags::NEWUTS | UnshareFlags::NEWIPC;
    // SAFETY: neither call's flags touch the descriptor table.
    let unshared = unsafe { rustix::thread::unshare_unsafe(namespaces) };
    attribute_to_check(
        "namespaces",
        unshared.named("unshare mount, UTS and IPC namespaces"),
    )?;
    // SAFETY: as above.
    let unshared = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) };
    attribute_to_check("network", unshared.named("unshare CLONE_NEWNET"))?;
    let root = Path::new(STAGE).join("root");
    attribute_to_check("overlay", mount_overlay(&root))?;
    attribute_to_check(
        "proc",
        rustix::mount::mount("proc", root.join("proc"), "proc", MountFlags::empty(), None)
            .named("mount proc"),
    )?;
    attribute_to_check("root", pivot_into_root(&root))
}

fn become_root() -> Result<(), SyscallError> {
    rustix::thread::set_thread_groups(&[]).named("setgroups")?;
    rustix::thread::set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT).named("setresgid 0")?;
    rustix::thread::set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).named("setresuid 0")
}

fn mount_overlay(root: &Path) -> Result<(), SyscallError> {
    rustix::process::chdir(STAGE).at("chdir", STAGE)?;
    let options = c"userxattr,lowerdir=up/lower,upperdir=up/upper,workdir=up/work";
    rustix::mount::mount("overlay", root, "overlay", MountFlags::empty(), options)
        .named("mount overlay in the data directory")?;
    // A copy-up, a whiteout and an opaque directory exercise every feature that layers need.
    let file = root.join("file");
    chown(&file, Some(1), Some(1)).at("chown in the overlay", &file)?;
    fs::remove_file(&file).at("remove in the overlay", &file)?;
    let over = root.join("made");
    fs::create_dir(&over).at("mkdir in the overlay", &over)
}

fn pivot_into_root(root: &Path) -> Result<(), SyscallError> {
    rustix::process::chdir(root).at("chdir", root)?;
    let old =
        rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).at("open", "/")?;
    rustix::process::pivot_root(".", ".").at("pivot_root", root)?;
    rustix::process::fchdir(&old).named("fchdir to the old root")?;
    rustix::mount::unmount(".", UnmountFlags::DETACH).named("umount the old root")?;
    rustix::process::chdir("/").at("chdir", "/")
}

fn clone_tree(path: &Path) -> Result<OwnedFd, SyscallError> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    rustix::mount::open_tree(CWD, path, flags).at("open_tree", path)
}

fn attach_mount(tree: &OwnedFd, place: &PathBuf) -> Result<(), SyscallError> {
    rustix::mount::move_mount(
        tree.as_fd(),
        "",
        CWD,
        place,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )
    .at("move_mount", place)
}
