//! Detects programs in a step that tried to reach a service that is not running.
//!
//! No services run during a bake, and scripts often ignore the resulting errors: `docker pull` in a
//! loop, or `snap install` followed by `|| true`. The step's system calls are therefore monitored:
//!
//! ```text
//! the command and its children --seccomp: connect(), failing exits--> process 1 --allow--> kernel
//!                                                                         |
//!     a program connects to a service with no listener, then fails: reported when the step ends
//! ```
//!
//! Services are Unix sockets in the usual folders, and TCP ports on loopback ([`ports`]).
//! A service that the step itself starts later counts as reached, from its `bind()` on. Package
//! managers are exempt, because their scripts probe for services deliberately. Monitoring is off if
//! the kernel lacks seccomp listeners or a program installs its own.
//!
//! With a [`KernelGuard`], further calls go to the [`guard`]. Connections that leave the sandbox go
//! to its [`egress`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use self::guard::OperationWatch;
use self::process::{ProcessId, WatchedProcess};
use self::reply::{SyscallReply, receive_call};
use super::spec::SandboxSpec;

mod boot_config;
mod egress;
mod filter;
mod guard;
mod identity;
mod ports;
mod process;
mod programs;
mod reply;
mod settings;

pub(super) use self::egress::{handle_service_call, redirect_own_connections};
pub(super) use self::filter::{install_egress_listener, install_listener};
use crate::findings::{
    KernelFacility, KernelGuard, KernelOperation, MissingService, OperationOutcome, RootSize,
    WatchReport,
};

/// A step's variable that lists the ports and socket paths that need not be served.
pub const OPTIONAL_SERVICES: &str = "OAST_OPTIONAL_SERVICES";

/// Directories that hold service sockets.
const SERVICES: [&str; 6] = [
    "/run/",
    "/var/run/",
    "/var/snap/",
    "/var/lib/",
    "/tmp/.s.PGSQL",
    "/tmp/mysql",
];
/// Path fragments of sockets that libraries probe but do not need: user and host name lookup,
/// logging, devices, labels, and our own.
const OPTIONAL: [&str; 22] = [
    "nscd",
    "/sss/",
    "nslcd",
    "winbind",
    "userdb",
    "/systemd/journal",
    "/systemd/notify",
    "/systemd/resolve",
    "/systemd/io.",
    "avahi",
    "uuidd",
    "gssproxy",
    "/run/user/",
    "pcscd",
    "abrt",
    "/udev/",
    "lvm",
    "rpcbind",
    "setrans",
    "utempter",
    "gnupg",
    "/run/oast",
];
/// Maximum size of a Unix socket address.
const ADDRESS_BYTES: usize = 110;
/// Maximum number of programs reported.
const NAMED_MAX: usize = 8;

/// The address of a service. A port stands for both address families, which clients try in turn.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ServiceAddress {
    Socket(PathBuf),
    Port(u16),
    Systemd,
}

impl ServiceAddress {
    fn is_served(&self) -> bool {
        match self {
            Self::Socket(path) => is_served(path),
            Self::Port(port) => ports::listening_ports().contains(port),
            Self::Systemd => false,
        }
    }

    /// Whether an entry of [`OPTIONAL_SERVICES`] names this service.
    fn is_named(&self, entry: &str) -> bool {
        *entry == self.to_string() || entry.parse().is_ok_and(|port| *self == Self::Port(port))
    }
}

impl fmt::Display for ServiceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(path) => path.display().fmt(f),
            Self::Port(port) => write!(f, "localhost:{port}"),
            Self::Systemd => f.write_str("systemd"),
        }
    }
}

/// Process 1's record of the step's programs.
#[derive(Debug)]
pub(super) struct ServiceWatch {
    listener: OwnedFd,
    /// Sockets at which a running program found no listener.
    missed: BTreeMap<ProcessId, BTreeSet<ServiceAddress>>,
    /// Programs that ended with an error after that, by service.
    failed: BTreeMap<ServiceAddress, String>,
    /// Ports that had a listener at some time. A script may poll until its own server has stopped.
    reached: BTreeSet<u16>,
    /// The value of [`OPTIONAL_SERVICES`].
    optional: String,
    kernel: Option<OperationWatch>,
    /// The channel for direct connections, if the sandbox has a proxy.
    gates: Option<OwnedFd>,
}

impl ServiceWatch {
    pub fn new(listener: OwnedFd, gates: Option<OwnedFd>, spec: &SandboxSpec) -> ServiceWatch {
        ServiceWatch {
            listener,
            missed: BTreeMap::new(),
            failed: BTreeMap::new(),
            reached: BTreeSet::new(),
            optional: spec.env.get(OPTIONAL_SERVICES).cloned().unwrap_or_default(),
            kernel: spec.guard.clone().map(OperationWatch::new),
            gates,
        }
    }

    pub fn listener(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }

    /// Inspects one system call and answers it.
    pub fn handle_syscall(&mut self) {
        let Some(call) = receive_call(self.listener.as_fd()) else {
            return;
        };
        let [first, second, third, ..] = call.data.args;
        let reply = match libc::c_long::from(call.data.nr) {
            libc::SYS_connect => {
                if let Some(gates) = &self.gates
                    && let Some(reply) = egress::redirect_connect(gates.as_fd(), &call)
                {
                    return reply.send(self.listener.as_fd(), &call);
                }
                self.forget_started();
                if let Some(service) = addressed_service(call.pid, first, second, third) {
                    self.connects(call.pid, service);
                }
                None
            }
            libc::SYS_bind => {
                if self.gates.is_some() {
                    egress::share_dns_port(&call);
                }
                if let Some(service) = addressed_service(call.pid, first, second, third) {
                    self.on_bind(&service);
                }
                None
            }
            libc::SYS_exit_group => self.on_exit(call.pid, first & 0xff != 0),
            number if crate::rename::CALLS.contains(&number) => {
                crate::rename::make_dirs_movable(call.pid, number, call.data.args);
                None
            }
            _ => (self.kernel.as_mut()).and_then(|kernel| kernel.on_call(call.pid, &call.data)),
        };
        let reply = reply.unwrap_or(SyscallReply::Continue);
        reply.send(self.listener.as_fd(), &call);
    }

    /// What the step's programs needed and did not get.
    pub fn finish(mut self) -> WatchReport {
        self.forget_started();
        let failed = self.failed.iter();
        let missing = failed
            .filter(|(service, _)| self.is_required(service))
            .take(NAMED_MAX)
            .map(|(service, program)| MissingService {
                program: program.clone(),
                service: service.to_string(),
            });
        let missing: Vec<MissingService> = missing.collect();
        let (operations, unsupported) = self.kernel.map(OperationWatch::finish).unwrap_or_default();
        WatchReport {
            missing,
            operations,
            unsupported,
        }
    }

    fn is_required(&self, service: &ServiceAddress) -> bool {
        let mut entries = self.optional.split([',', ' ']);
        !entries.any(|entry| service.is_named(entry))
    }

    /// Forgets failures at ports on which the step has since started a server.
    fn forget_started(&mut self) {
        let is_port = |service: &ServiceAddress| matches!(service, ServiceAddress::Port(_));
        if self.failed.keys().any(is_port) {
            for port in ports::listening_ports() {
                self.failed.remove(&ServiceAddress::Port(port));
                self.reached.insert(port);
            }
        }
    }

    /// Forgets failures at a service that the step is starting. Looking for listeners is not enough:
    /// one can appear after a `connect` was inspected, serve it, and stop before the next call.
    fn on_bind(&mut self, service: &ServiceAddress) {
        self.failed.remove(service);
        if let ServiceAddress::Port(port) = service {
            self.reached.insert(*port);
        }
    }

    fn connects(&mut self, thread: u32, socket: ServiceAddress) {
        if self.is_required(&socket)
            && let (Some(kernel), ServiceAddress::Socket(path)) = (&mut self.kernel, &socket)
        {
            kernel.on_connect(thread, path, || is_served(path));
        }
        if matches!(&socket, ServiceAddress::Port(port) if self.reached.contains(port)) {
            return;
        }
        let Some(process) = WatchedProcess::of_thread(thread) else {
            return;
        };
        if socket.is_served() {
            // The socket is now served, perhaps by a service that the step started.
            self.failed.remove(&socket);
            if let ServiceAddress::Port(port) = socket {
                self.reached.insert(port);
            }
            if let Some(missed) = self.missed.get_mut(&process.id) {
                missed.remove(&socket);
            }
            return;
        }
        // Successful exits are not reported, so prune dead processes here.
        self.missed.retain(|known, _| known.is_alive());
        self.missed.entry(process.id).or_default().insert(socket);
    }

    fn on_exit(&mut self, thread: u32, has_failed: bool) -> Option<SyscallReply> {
        let process = WatchedProcess::of_thread(thread)?;
        let kernel = self.kernel.as_mut();
        if kernel.is_some_and(|kernel| kernel.on_exit(&process, has_failed)) {
            self.missed.remove(&process.id);
            return Some(SyscallReply::ExitWithZero);
        }
        if has_failed {
            self.forget_started();
            self.on_failure(&process);
        }
        None
    }

    /// Handles a program that exits with an error.
    fn on_failure(&mut self, process: &WatchedProcess) {
        let missed = self.missed.remove(&process.id).unwrap_or_default();
        let is_missing = |service: &ServiceAddress| match service {
            ServiceAddress::Port(port) if self.reached.contains(port) => false,
            ServiceAddress::Port(_) if ports::is_probe(process.id.id) => false,
            service => !service.is_served(),
        };
        let mut services: Vec<ServiceAddress> = missed.into_iter().filter(is_missing).collect();
        if process.name == "systemctl" && !is_booted() && programs::needs_systemd(&process.words())
        {
            services.push(ServiceAddress::Systemd);
        }
        if services.is_empty() || process.has_installer_ancestor() {
            return;
        }
        for service in services {
            self.failed.insert(service, process.name.clone());
        }
    }
}

/// Prepares the sandbox for the guard, before the command starts.
pub(super) fn prepare_for_guard(spec: &SandboxSpec) {
    if spec
        .guard
        .as_ref()
        .is_some_and(|guard| guard.expects_sysctl)
    {
        settings::cover_shared();
    }
}

/// Whether systemd runs in the sandbox, by the test that its own programs use.
fn is_booted() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// The service that a `connect` or `bind` call addresses; none for other addresses.
fn addressed_service(
    thread: u32,
    descriptor: u64,
    address: u64,
    len: u64,
) -> Option<ServiceAddress> {
    let mut bytes = vec![0; ADDRESS_BYTES.min(usize::try_from(len).ok()?)];
    process::read_memory(thread, address, &mut bytes)?;
    let (family, path) = bytes.split_first_chunk::<2>()?;
    let family = i32::from(u16::from_ne_bytes(*family));
    if family != libc::AF_UNIX {
        let port = ports::service_port(family, path)?;
        return ports::is_tcp(thread, descriptor).then_some(ServiceAddress::Port(port));
    }
    let path = path.split(|byte| *byte == 0).next()?;
    let path = Path::new(std::ffi::OsStr::from_bytes(path));
    // Abstract names (starting with a zero byte) are in no file system, and relative paths differ
    // between processes.
    (path.is_absolute() && is_service_socket(path)).then(|| ServiceAddress::Socket(path.to_owned()))
}

fn is_service_socket(socket: &Path) -> bool {
    let path = socket.to_string_lossy();
    SERVICES.iter().any(|place| path.starts_with(place))
        && !OPTIONAL.iter().any(|part| path.contains(part))
}

/// Whether a socket is bound there now.
fn is_served(socket: &Path) -> bool {
    let Ok(socket_path) = socket.canonicalize() else {
        return false;
    };
    let bound = fs::read_to_string("/proc/self/net/unix").unwrap_or_default();
    let paths = bound
        .lines()
        .filter_map(|line| line.split_whitespace().nth(7));
    let mut matches = paths.filter(|path| Path::new(path).file_name() == socket_path.file_name());
    matches.any(|path| {
        Path::new(path)
            .canonicalize()
            .is_ok_and(|path| path == socket_path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_sockets_are_distinguished_from_sockets_that_libraries_probe() {
        for service in [
            "/var/run/docker.sock",
            "/run/snapd.socket",
            "/run/dbus/system_bus_socket",
            "/var/run/postgresql/.s.PGSQL.5432",
            "/var/snap/lxd/common/lxd/unix.socket",
            "/run/acme/agent.sock",
        ] {
            assert!(is_service_socket(Path::new(service)), "{service}");
        }
        for other in [
            "/var/run/nscd/socket",
            "/run/systemd/userdb/io.systemd.DynamicUser",
            "/dev/log",
            "/root/.pm2/rpc.sock",
            "/tmp/tmux-0/default",
        ] {
            assert!(!is_service_socket(Path::new(other)), "{other}");
        }
    }

    #[test]
    fn a_socket_is_served_while_somebody_listens() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("service.sock");
        assert!(!is_served(&path));
        let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let link = folder.path().join("link.sock");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(is_served(&path) && is_served(&link));
        drop(listener);
        assert!(path.exists() && !is_served(&path));
    }
}
