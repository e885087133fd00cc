//! The process inside: builds the sandbox around itself, then becomes or starts the command.
//!
//! Runs as process 1, forked from the monitor into new user and PID namespaces. The order matters.
//! First it switches ids, so that everything it creates belongs to the sandbox's root. Then it
//! creates the other namespaces. Next it creates detached mounts for everything that needs the
//! host's root to be visible: staged directories, devices, and `/proc`, which can be mounted only
//! while an unmasked one is visible. Only after `pivot_root` does it attach them, so that a
//! symbolic link in the image can never lead outside it.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Gid, Mode, OFlags, Uid};
use rustix::mount::{MountAttrFlags, MountFlags, MoveMountFlags, UnmountFlags};
use rustix::thread::UnshareFlags;

use super::boot;
use super::capability;
use super::init;
use super::loopback;
use super::message::{FromInside, ToInside};
use super::mounting::{
    MASKED, attach_mount, clone_tree, create_detached_mount, ensure_mount_point, mount_tmpfs,
    open_terminal, place_file, write_file,
};
use super::mounts::{self, StagedMounts};
use super::proxy::{DNS_PORT, PROXY_PORT};
use super::spec::{InitMode, SandboxNetwork, SandboxRoot, SandboxSpec};
use crate::isolate::{SyscallContext, SyscallError, proc, wire};

/// Device files that every program expects.
const DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];

/// Runs in the child; never returns.
pub(crate) fn run_child(spec: &SandboxSpec, monitor: OwnedFd) -> ! {
    let fault = match prepare_sandbox(spec, monitor.as_fd()) {
        Ok(PreparedSandbox { upper, gates }) => match (spec.boot.as_ref().zip(upper), spec.init) {
            (Some((plan, upper)), _) => {
                boot::boot_and_run(spec, plan, &upper, gates, monitor.as_fd())
            }
            (None, InitMode::Ours) => init::run(spec, gates, monitor.as_fd()),
            (None, InitMode::Own) => init::become_command(spec, gates),
        },
        Err(fault) => fault,
    };
    // Ignore errors, because the monitor may be gone.
    let _ = wire::send(&monitor, &FromInside::Failed(fault), &[]);
    proc::exit(1)
}

struct PreparedSandbox {
    /// The overlay's upper directory, if a system will boot on it.
    upper: Option<OwnedFd>,
    /// Our end of [`crate::proxy::EgressSockets::gates`], if there is a proxy.
    gates: Option<OwnedFd>,
}

/// Sets up everything that is needed to start the command.
fn prepare_sandbox(
    spec: &SandboxSpec,
    monitor: BorrowedFd<'_>,
) -> Result<PreparedSandbox, SyscallError> {
    let stage = match wire::recv::<ToInside>(monitor).named("receive from monitor")? {
        Some((ToInside::Go { stage }, _)) => stage,
        None => proc::exit(1),
    };
    become_root()?;
    proc::die_with_parent()?;
    // The monitor may have died before the line above; then its end of the socket is closed.
    if hung_up(monitor) {
        proc::exit(1);
    }
    let mut namespaces =
        UnshareFlags::NEWNS | UnshareFlags::NEWUTS | UnshareFlags::NEWIPC | UnshareFlags::NEWCGROUP;
    namespaces.set(UnshareFlags::NEWNET, spec.network != SandboxNetwork::Host);
    // SAFETY: none of these flags touches the descriptor table.
    unsafe { rustix::thread::unshare_unsafe(namespaces) }
        .named("unshare mount, uts, ipc, cgroup, net namespaces")?;
    rustix::system::sethostname(spec.hostname.as_bytes()).named("sethostname")?;
    leave_session_keyring();
    let gates = set_up_network(spec, monitor)?;

    rustix::process::umask(Mode::from_raw_mode(0o022));
    let sources = MountSources::collect(spec, &stage)?;
    let upper = spec.boot.as_ref().map(|_| open_upper(spec, &stage));
    let upper = upper.transpose()?;
    enter_root(spec, &stage)?;
    sources.attach_all(spec)?;
    write_secrets(spec)?;
    spec.placed.iter().try_for_each(place_file)?;
    if spec.creates_cwd {
        create_cwd(spec)?;
    }
    if spec.init == InitMode::Own {
        set_up_console(monitor)?;
    } else if spec.terminal {
        let (controller, _) = open_terminal()?;
        wire::send(monitor, &FromInside::Console, &[controller.as_fd()])
            .named("send to monitor")?;
    }
    Ok(PreparedSandbox { upper, gates })
}

fn open_upper(spec: &SandboxSpec, stage: &StagedMounts) -> Result<OwnedFd, SyscallError> {
    let SandboxRoot::Overlay(overlay) = &spec.root else {
        return Err(SyscallError::refused("boot", "/", "it is not an overlay"));
    };
    let name = overlay.upper.file_name().unwrap_or_default();
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let staged = stage.folder.join("up").join(name);
    rustix::fs::open(staged, flags, Mode::empty()).at("open", &overlay.upper)
}

/// Switches to the sandbox's id 0. Until now this process ran as the monitor's user, which may be
/// unmapped in this namespace.
fn become_root() -> Result<(), SyscallError> {
    let (uid, gid) = (Uid::ROOT, Gid::ROOT);
    rustix::thread::set_thread_groups(&[]).named("setgroups")?;
    rustix::thread::set_thread_res_gid(gid, gid, gid).named("setresgid 0")?;
    rustix::thread::set_thread_res_uid(uid, uid, uid).named("setresuid 0")
}

fn hung_up(socket: BorrowedFd<'_>) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let mut fds = [PollFd::from_borrowed_fd(socket, PollFlags::empty())];
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    poll(&mut fds, Some(&now)).is_ok_and(|ready| ready > 0)
}

/// Hides the worker's session keys from the sandbox. The call fails on kernels without keyrings,
/// which is equally safe.
fn leave_session_keyring() {
    const JOIN_SESSION_KEYRING: libc::c_long = 1;
    // SAFETY: a null name asks for a new anonymous keyring; no memory is touched.
    unsafe { libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, 0, 0, 0, 0) };
}

fn set_up_network(
    spec: &SandboxSpec,
    monitor: BorrowedFd<'_>,
) -> Result<Option<OwnedFd>, SyscallError> {
    if spec.network != SandboxNetwork::Host {
        loopback::bring_up(&spec.addresses, spec.network == SandboxNetwork::Redirected)?;
    }
    let namespace = rustix::fs::open(
        "/proc/self/ns/net",
        OFlags::RDONLY | OFlags::CLOEXEC,
        Mode::empty(),
    )
    .at("open", "/proc/self/ns/net")?;
    let (mut fds, mut gates) = (vec![namespace], None);
    if [SandboxNetwork::Proxy, SandboxNetwork::Redirected].contains(&spec.network) {
        // Resolvers ask this port unless the image names a server.
        let address = format!("0.0.0.0:{DNS_PORT}");
        let names = UdpSocket::bind(&address).at("listen for DNS on", &address)?;
        rustix::net::sockopt::set_socket_reuseaddr(&names, true).named("share the DNS port")?;
        let (ours, theirs) = wire::socket_pair().named("socketpair")?;
        fds.extend([names.into(), theirs]);
        gates = Some(ours);
    }
    if spec.network == SandboxNetwork::Proxy {
        let address = format!("127.0.0.1:{PROXY_PORT}");
        let proxy = TcpListener::bind(&address).at("listen for the proxy on", &address)?;
        fds.push(proxy.into());
    }
    let fds: Vec<BorrowedFd<'_>> = fds.iter().map(AsFd::as_fd).collect();
    wire::send(monitor, &FromInside::Network, &fds).named("send to monitor")?;
    Ok(gates)
}

/// Detached mounts, created while the host's root is still visible.
struct MountSources {
    proc: OwnedFd,
    sys: Option<OwnedFd>,
    cgroup: Option<OwnedFd>,
    devices: Vec<(&'static str, OwnedFd)>,
    masks: Vec<(&'static str, OwnedFd)>,
    resolver: Option<OwnedFd>,
    binds: Vec<(PathBuf, bool, OwnedFd)>,
}

impl MountSources {
    fn collect(spec: &SandboxSpec, stage: &StagedMounts) -> Result<Self, SyscallError> {
        let plain = MountAttrFlags::MOUNT_ATTR_NOSUID
            | MountAttrFlags::MOUNT_ATTR_NODEV
            | MountAttrFlags::MOUNT_ATTR_NOEXEC;
        let proc = create_detached_mount("proc", plain).map_err(|fault| {
            fault.hint(
                "this is not allowed in a container that masks parts of /proc; run the \
                container with --security-opt systempaths=unconfined",
            )
        })?;
        // Without its own network namespace, or with parts of /sys hidden, sysfs cannot be mounted;
        // few programs need it.
        let sys = create_detached_mount("sysfs", plain | MountAttrFlags::MOUNT_ATTR_RDONLY).ok();
        let cgroup = spec
            .cgroup
            .is_some()
            .then(|| create_detached_mount("cgroup2", plain))
            .transpose()?;
        let devices = DEVICES
            .iter()
            .map(|name| Ok((*name, clone_tree(&Path::new("/dev").join(name))?)))
            .collect::<Result<_, SyscallError>>()?;
        let masked: &[&str] = if spec.init == InitMode::Ours {
            &MASKED
        } else {
            &[]
        };
        let masks = masked
            .iter()
            .filter(|path| Path::new(path).exists())
            .map(|path| Ok((*path, clone_tree(Path::new("/dev/null"))?)))
            .collect::<Result<_, SyscallError>>()?;
        let resolver = Path::new("/etc/resolv.conf");
        let resolver = match spec.network {
            SandboxNetwork::Host if resolver.exists() => Some(clone_tree(
                &resolver.canonicalize().at("resolve", resolver)?,
            )?),
            _ => None,
        };
        let binds = spec
            .binds
            .iter()
            .zip(&stage.binds)
            .map(|(bind, (name, is_folder))| {
                Ok((
                    bind.target.clone(),
                    *is_folder,
                    clone_tree(&stage.folder.join(name))?,
                ))
            })
            .collect::<Result<_, SyscallError>>()?;
        Ok(Self {
            proc,
            sys,
            cgroup,
            devices,
            masks,
            resolver,
            binds,
        })
    }

    /// Attaches everything inside. `/` is the sandbox's root by now.
    fn attach_all(self, spec: &SandboxSpec) -> Result<(), SyscallError> {
        attach_mount(&self.proc, Path::new("/proc"), true)?;
        match &self.sys {
            Some(sys) => attach_mount(sys, Path::new("/sys"), true)?,
            None => {
                mount_tmpfs(Path::new("/sys"), "mode=0555,size=0", MountFlags::empty())?;
                if self.cgroup.is_some() {
                    ensure_mount_point(Path::new("/sys/fs/cgroup"), true)?;
                }
                let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
                rustix::mount::mount_remount("/sys", flags, "").at("remount", "/sys")?;
            }
        }
        if let Some(cgroup) = &self.cgroup {
            attach_mount(cgroup, Path::new("/sys/fs/cgroup"), true)?;
        }
        device_folder()?;
        for (name, device) in &self.devices {
            attach_mount(device, &Path::new("/dev").join(name), false)?;
        }
        for (path, null) in &self.masks {
            attach_mount(null, Path::new(path), false)?;
        }
        if let Some(resolver) = &self.resolver {
            attach_mount(resolver, Path::new("/etc/resolv.conf"), false)?;
        }
        // Outer mounts come first, because they would hide those inside them.
        let depth = |target: &Path| target.components().count();
        let memory = spec.tmpfs.iter().map(|wanted| depth(&wanted.target));
        let bound = self.binds.iter().map(|(target, ..)| depth(target));
        for level in 0..=memory.chain(bound).max().unwrap_or(0) {
            for wanted in &spec.tmpfs {
                if depth(&wanted.target) == level {
                    let options = format!("mode={:o},size={}", wanted.mode, wanted.size_bytes);
                    mount_tmpfs(&wanted.target, &options, MountFlags::empty())?;
                }
            }
            for (target, is_folder, tree) in &self.binds {
                if depth(target) == level {
                    attach_mount(tree, target, *is_folder)?;
                }
            }
        }
        Ok(())
    }
}

/// Mounts the root and makes it `/`. The host's root is no longer visible afterwards.
fn enter_root(spec: &SandboxSpec, stage: &StagedMounts) -> Result<(), SyscallError> {
    let root = stage.folder.join(mounts::ROOT);
    match &stage.overlay {
        Some(options) => {
            // The options name the layers relative to the staging folder.
            rustix::process::chdir(&stage.folder).at("chdir", &stage.folder)?;
            let data = std::ffi::CString::new(options.as_str()).unwrap_or_default();
            let root_path = match &spec.root {
                SandboxRoot::Overlay(overlay) => &overlay.upper,
                SandboxRoot::Dir(dir) => dir,
            };
            rustix::mount::mount("overlay", &root, "overlay", MountFlags::empty(), &*data)
                .at("mount overlay with upper", root_path)
                .map_err(|fault| {
                    fault.hint(
                        "see the kernel log for details; the directory's file \
                    system must support user.* attributes",
                    )
                })?;
        }
        // Add our own mount over the staged one, which is locked in place.
        None => {
            let tree = clone_tree(&root)?;
            rustix::mount::move_mount(
                &tree,
                "",
                CWD,
                &root,
                MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
            )
            .at("move_mount", &root)?;
        }
    }
    rustix::process::chdir(&root).at("chdir", &root)?;
    // The old root is stacked on the new one and then detached, so it never has a path inside.
    let old = rustix::fs::open(
        "/",
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )
    .at("open", "/")?;
    rustix::process::pivot_root(".", ".").at("pivot_root", &root)?;
    rustix::process::fchdir(&old).named("fchdir to the old root")?;
    rustix::mount::unmount(".", UnmountFlags::DETACH).named("umount the old root")?;
    rustix::process::chdir("/").at("chdir", "/")
}

fn device_folder() -> Result<(), SyscallError> {
    let dev = Path::new("/dev");
    ensure_mount_point(dev, true)?;
    rustix::mount::mount(
        "tmpfs",
        dev,
        "tmpfs",
        MountFlags::NOSUID | MountFlags::NOEXEC,
        c"mode=0755,size=64k",
    )
    .at("mount tmpfs", dev)?;
    for (name, target) in [
        ("fd", "/proc/self/fd"),
        ("stdin", "/proc/self/fd/0"),
        ("stdout", "/proc/self/fd/1"),
        ("stderr", "/proc/self/fd/2"),
        ("ptmx", "pts/ptmx"),
    ] {
        let link = dev.join(name);
        symlink(target, &link).at("symlink", &link)?;
    }
    let terminals = dev.join("pts");
    ensure_mount_point(&terminals, true)?;
    rustix::mount::mount(
        "devpts",
        &terminals,
        "devpts",
        MountFlags::NOSUID | MountFlags::NOEXEC,
        c"newinstance,ptmxmode=0666,mode=0620,gid=5",
    )
    .at("mount devpts", &terminals)?;
    mount_tmpfs(&dev.join("shm"), "mode=1777,size=64m", MountFlags::empty())
}

fn write_secrets(spec: &SandboxSpec) -> Result<(), SyscallError> {
    for secret in &spec.secrets {
        if !spec
            .tmpfs
            .iter()
            .any(|tmpfs| secret.target.starts_with(&tmpfs.target))
        {
            return Err(SyscallError::refused(
                "write secret",
                &secret.target,
                "the path is not on an in-memory file system in this sandbox",
            ));
        }
        if let Some(folder) = secret.target.parent() {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o755)
                .create(folder)
                .at("mkdir", folder)?;
        }
        write_file(&secret.target, secret, spec.uid, spec.gid)?;
    }
    Ok(())
}

fn create_cwd(spec: &SandboxSpec) -> Result<(), SyscallError> {
    let missing = spec.cwd.ancestors().take_while(|folder| !folder.exists());
    let missing: Vec<&Path> = missing.collect();
    for folder in missing.into_iter().rev() {
        fs::DirBuilder::new()
            .mode(0o755)
            .create(folder)
            .and_then(|()| std::os::unix::fs::chown(folder, Some(spec.uid), Some(spec.gid)))
            .at("create the working directory", folder)?;
    }
    Ok(())
}

/// Gives an image's init a terminal as `/dev/console` and as its standard streams; the monitor
/// copies what it prints.
fn set_up_console(monitor: BorrowedFd<'_>) -> Result<(), SyscallError> {
    let (controller, name) = open_terminal()?;
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    attach_mount(&clone_tree(&name)?, Path::new("/dev/console"), false)?;
    let console =
        rustix::fs::open("/dev/console", flags, Mode::empty()).at("open", "/dev/console")?;
    wire::send(monitor, &FromInside::Console, &[controller.as_fd()]).named("send to monitor")?;
    for number in 0..=2 {
        proc::put_at(&console, number)?;
    }
    capability::drop_for(InitMode::Own)
}
