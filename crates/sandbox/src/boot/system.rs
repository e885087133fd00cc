//! The processes of a booted system: starts systemd in nested namespaces, and enters them.

use std::fs;
use std::io::{Read as _, Seek as _};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, Mode, OFlags};
use rustix::mount::{MountAttrFlags, UnmountFlags};
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, WaitStatus};
use rustix::thread::UnshareFlags;

use super::{BOOT_CALL, units};
use crate::isolate::proc::{self, ForkSide};
use crate::isolate::{SyscallContext, SyscallError, wire};
use crate::memory::{self, MemoryMeter, now_ms};
use crate::message::FromInside;
use crate::mounting::{self, MASKED};
use crate::spec::{DEFAULT_PATH, InitMode, SandboxSpec};
use crate::{capability, drain, init, seccomp, watch};

const CGROUPS: &str = "/sys/fs/cgroup";
const CONSOLE: &str = "/dev/console";
/// The control group of the command and of our own programs.
const SESSION_GROUP: &str = "oast-step";
/// The socket on which systemd reports that it has booted.
const NOTIFY: &str = "/run/oast-notify";
/// How long systemd may take to start the journal and D-Bus.
const BOOT_MS: i64 = 180_000;
/// The interval for conditions that no descriptor reports.
const PAUSE_MS: i64 = 20;
/// How much of the console's last output a failure shows.
const CONSOLE_BYTES: usize = 2_000;
/// Maximum size of a program's answer.
const ANSWER_BYTES: u64 = 4 << 20;

/// How a boot ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SystemEnd {
    PowerOff,
    Restart,
    Crash,
}

impl From<WaitStatus> for SystemEnd {
    /// In a PID namespace, `reboot(2)` ends process 1 with a signal that tells what was asked for.
    fn from(status: WaitStatus) -> SystemEnd {
        match (status.terminating_signal(), status.exit_status()) {
            (Some(libc::SIGHUP), _) => SystemEnd::Restart,
            (Some(libc::SIGINT), _) | (_, Some(0)) => SystemEnd::PowerOff,
            _ => SystemEnd::Crash,
        }
    }
}

/// One boot.
struct BootedSystem {
    systemd: Pid,
    handle: OwnedFd,
    /// Receives the socket calls of systemd and its services, while any of them lives.
    calls: Option<OwnedFd>,
    end: Option<SystemEnd>,
}

/// Process 1 of the sandbox. Whenever it waits, it reaps, measures memory, reads the console and
/// connects the services.
pub(super) struct Supervisor<'a> {
    pub spec: &'a SandboxSpec,
    /// For the direct connections of the session and the services.
    pub gates: Option<OwnedFd>,
    /// Set when a wait fails because the step exceeds its memory limit.
    pub is_out_of_memory: bool,
    signals: OwnedFd,
    meter: Option<MemoryMeter>,
    console: OwnedFd,
    /// Keeps the console from being hung up while no process has it open.
    console_device: OwnedFd,
    console_tail: Vec<u8>,
    boots: u32,
    system: Option<BootedSystem>,
    /// The child that [`Supervisor::ask`] waits for.
    asked: Option<Pid>,
}

impl<'a> Supervisor<'a> {
    pub fn new(
        spec: &'a SandboxSpec,
        gates: Option<OwnedFd>,
    ) -> Result<Supervisor<'a>, SyscallError> {
        let (console, name) = mounting::open_terminal()?;
        mounting::attach_mount(&mounting::clone_tree(&name)?, Path::new(CONSOLE), false)?;
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        Ok(Supervisor {
            spec,
            gates,
            is_out_of_memory: false,
            signals: proc::open_signal_fd(&[libc::SIGCHLD])?,
            meter: spec.memory.map(MemoryMeter::new),
            console,
            console_device: rustix::fs::open(CONSOLE, flags, Mode::empty()).at("open", CONSOLE)?,
            console_tail: Vec::new(),
            boots: 0,
            system: None,
            asked: None,
        })
    }

    /// Starts systemd, and waits until it has reached [`units::BOOT_TARGET`].
    pub fn boot(&mut self, systemd: &str) -> Result<(), SyscallError> {
        self.boots += 1;
        fs::create_dir(self.group()).at("mkdir", self.group())?;
        let notify = UnixDatagram::bind(NOTIFY).at("bind", NOTIFY)?;
        let (ours, theirs) = wire::socket_pair().named("socketpair")?;
        let child = match proc::fork(libc::CLONE_NEWPID | libc::CLONE_NEWNS)? {
            ForkSide::Parent { child } => child,
            ForkSide::Child => {
                let fault = self.exec_systemd(systemd, theirs.as_fd());
                let _ = rustix::io::write(&self.console_device, format!("{fault}\n").as_bytes());
                proc::exit(1)
            }
        };
        drop(theirs);
        let watched = wire::recv::<FromInside>(&ours).named("receive from systemd's process")?;
        self.system = Some(BootedSystem {
            calls: watched.and_then(|(_, mut fds)| fds.pop()),
            systemd: child,
            handle: rustix::process::pidfd_open(child, PidfdFlags::empty()).named("pidfd_open")?,
            end: None,
        });
        let deadline = now_ms() + BOOT_MS;
        let mut message = [0; 4096];
        while self.is_running() && now_ms() < deadline {
            if self.handle_events(Some(notify.as_fd()))? {
                let length = notify.recv(&mut message).at("receive from", NOTIFY)?;
                let mut lines = message[..length].split(|byte| *byte == b'\n');
                if lines.any(|line| line == b"READY=1") {
                    return fs::remove_file(NOTIFY).at("unlink", NOTIFY);
                }
            }
        }
        Err(self.failure("it did not boot"))
    }

    /// The control group of the current boot.
    fn group(&self) -> PathBuf {
        Path::new(CGROUPS).join(format!("boot-{}", self.boots))
    }

    fn exec_systemd(&self, systemd: &str, supervisor: BorrowedFd<'_>) -> SyscallError {
        if let Err(fault) = self.prepare_systemd(supervisor) {
            return fault;
        }
        let unit = format!("--unit={}", units::BOOT_TARGET);
        let command = [
            systemd,
            &unit,
            "--log-target=journal",
            "--show-status=false",
        ];
        let env = [("container", "oast"), ("NOTIFY_SOCKET", NOTIFY)];
        exec_command(&command, &env)
    }

    /// Gives process 1 of a boot its own view of processes and control groups.
    fn prepare_systemd(&self, supervisor: BorrowedFd<'_>) -> Result<(), SyscallError> {
        join_group(&self.group())?;
        // SAFETY: the flag does not touch the descriptor table.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWCGROUP) }
            .named("unshare the cgroup namespace")?;
        let mut covers = Vec::new();
        for path in MASKED.iter().map(Path::new).filter(|path| path.exists()) {
            covers.push((path, mounting::clone_tree(path)?));
        }
        let plain = MountAttrFlags::MOUNT_ATTR_NOSUID
            | MountAttrFlags::MOUNT_ATTR_NODEV
            | MountAttrFlags::MOUNT_ATTR_NOEXEC;
        for (kind, place) in [("cgroup2", CGROUPS), ("proc", "/proc")] {
            // The kernel creates a `proc` only while another is visible.
            let own = mounting::create_detached_mount(kind, plain)?;
            rustix::mount::unmount(place, UnmountFlags::DETACH).at("umount", place)?;
            mounting::attach_mount(&own, Path::new(place), true)?;
        }
        for (path, cover) in &covers {
            mounting::attach_mount(cover, path, false)?;
        }
        // The kernel does not mount an unlinked file a second time.
        for placed in &self.spec.placed {
            if placed.file.target.starts_with("/proc") {
                mounting::place_file(placed)?;
            }
        }
        (0..=2).try_for_each(|number| proc::put_at(&self.console_device, number))?;
        // Without a listener, the services still have the proxy's variables.
        if self.gates.is_some()
            && let Ok(listener) = watch::install_egress_listener()
        {
            wire::send(supervisor, &FromInside::Watch, &[listener.as_fd()])
                .named("send to the supervisor")?;
        }
        self.confine()
    }

    /// Restricts a process that is about to become one of the image's programs.
    fn confine(&self) -> Result<(), SyscallError> {
        rustix::process::setsid().named("setsid")?;
        proc::default_signals();
        init::apply_limits(self.spec)?;
        memory::raise_oom_score();
        seccomp::install_filter(!self.spec.cpus.is_empty(), false).named("refuse system calls")?;
        capability::drop_for(InitMode::Own)
    }

    /// Forks into the system's namespaces. Fails once the system has ended.
    pub fn fork_inside(&self) -> Result<ForkSide, SyscallError> {
        let Some(system) = self.system.as_ref().filter(|_| self.is_running()) else {
            return Err(self.failure("it went down before the step began"));
        };
        let own = rustix::process::pidfd_open(rustix::process::getpid(), PidfdFlags::empty());
        let own = own.named("pidfd_open")?;
        enter_namespaces(&system.handle, libc::CLONE_NEWPID)?;
        let side = proc::fork(0);
        if side != Ok(ForkSide::Child) {
            enter_namespaces(&own, libc::CLONE_NEWPID)?;
            return side;
        }
        let entered = join_group(&self.group().join(SESSION_GROUP)).and_then(|()| {
            enter_namespaces(&system.handle, libc::CLONE_NEWNS | libc::CLONE_NEWCGROUP)
        });
        if let Err(fault) = entered {
            let _ = rustix::io::write(&self.console_device, format!("{fault}\n").as_bytes());
            proc::exit(1);
        }
        side
    }

    /// Runs one of the image's programs as root, and returns its output. `None` if the system is
    /// down or the program takes too long.
    pub fn ask(&mut self, command: &[&str], limit_ms: i64) -> Result<Option<String>, SyscallError> {
        let output = rustix::fs::memfd_create("answer", MemfdFlags::CLOEXEC).named("memfd")?;
        let child = match self.fork_inside() {
            Ok(ForkSide::Parent { child }) => child,
            Ok(ForkSide::Child) => {
                let prepared = proc::put_at(&output, 1)
                    .and_then(|()| proc::put_at(&self.console_device, 2))
                    .and_then(|()| self.confine());
                if prepared.is_ok() {
                    exec_command(command, &[("PATH", DEFAULT_PATH)]);
                }
                proc::exit(127)
            }
            Err(_) => return Ok(None),
        };
        self.asked = Some(child);
        if !self.wait_until(limit_ms, |supervisor| supervisor.asked.is_none())? {
            let _ = rustix::process::kill_process(child, Signal::KILL);
            return Ok(None);
        }
        let (mut output, mut answer) = (fs::File::from(output), Vec::new());
        output.rewind().named("read a response")?;
        let read = output.take(ANSWER_BYTES).read_to_end(&mut answer);
        read.named("read a response")?;
        Ok(Some(String::from_utf8_lossy(&answer).into_owned()))
    }

    pub fn is_running(&self) -> bool {
        self.system.as_ref().is_some_and(|it| it.end.is_none())
    }

    /// How the last boot ended, if it has.
    pub fn end(&self) -> Option<SystemEnd> {
        self.system.as_ref()?.end
    }

    /// Sends a signal to systemd.
    pub fn signal(&self, signal: i32) {
        if let Some(system) = self.system.as_ref().filter(|_| self.is_running()) {
            // SAFETY: only integers are passed, and the process has not been reaped. rustix has no
            // type for real-time signals.
            unsafe { libc::kill(system.systemd.as_raw_nonzero().get(), signal) };
        }
    }

    /// A failure that the image causes, with the console's last output.
    pub fn failure(&self, why: &str) -> SyscallError {
        let console = String::from_utf8_lossy(&self.console_tail);
        let lines = console.lines().map(str::trim);
        let lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
        let detail = match lines.is_empty() {
            true => why.to_owned(),
            false => format!("{why} (its console ends with: {})", lines.join("; ")),
        };
        SyscallError::refused(BOOT_CALL, "the image's systemd", detail)
    }

    /// Waits for a condition, and returns whether it came true in time.
    pub fn wait_until(
        &mut self,
        limit_ms: i64,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<bool, SyscallError> {
        let deadline = now_ms() + limit_ms;
        while !is_done(self) {
            if now_ms() >= deadline {
                return Ok(false);
            }
            self.poll_events(None, PAUSE_MS)?;
        }
        Ok(true)
    }

    /// Waits briefly for the next event, and returns whether `awaited_fd` is readable.
    pub fn handle_events(
        &mut self,
        awaited_fd: Option<BorrowedFd<'_>>,
    ) -> Result<bool, SyscallError> {
        let pause = self.meter.as_ref().map_or(999, MemoryMeter::pause_ms);
        self.poll_events(awaited_fd, pause)
    }

    fn poll_events(
        &mut self,
        awaited_fd: Option<BorrowedFd<'_>>,
        pause_ms: i64,
    ) -> Result<bool, SyscallError> {
        let mut fds = vec![
            PollFd::new(&self.signals, PollFlags::IN),
            PollFd::new(&self.console, PollFlags::IN),
        ];
        let calls = self.system.as_ref().and_then(|it| it.calls.as_ref());
        let optional = [awaited_fd, calls.map(AsFd::as_fd)].into_iter().flatten();
        fds.extend(optional.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        let pause = Timespec {
            tv_sec: 0,
            tv_nsec: pause_ms * 1_000_000,
        };
        match poll(&mut fds, Some(&pause)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(errno).named("poll"),
        }
        let has_output = fds[1].revents().contains(PollFlags::IN);
        let is_ready = awaited_fd.is_some() && !fds[2].revents().is_empty();
        if calls.is_some() {
            self.serve_calls(fds[fds.len() - 1].revents());
        }
        if has_output {
            self.read_console();
        }
        while proc::next_signal(&self.signals).is_some() {}
        self.reap();
        if self.meter.as_mut().is_some_and(MemoryMeter::is_exceeded) {
            self.is_out_of_memory = true;
            return Err(self.failure("it used too much memory"));
        }
        Ok(is_ready)
    }

    fn serve_calls(&mut self, events: PollFlags) {
        let (Some(system), Some(gates)) = (&mut self.system, &self.gates) else {
            return;
        };
        match &system.calls {
            Some(calls) if events.contains(PollFlags::IN) => {
                watch::handle_service_call(calls.as_fd(), gates.as_fd());
            }
            // Its last process has ended, which `poll` would report again and again.
            Some(_) if !events.is_empty() => system.calls = None,
            _ => {}
        }
    }

    fn read_console(&mut self) {
        let mut piece = [0; 4096];
        let length = rustix::io::read(&self.console, &mut piece).unwrap_or(0);
        self.console_tail.extend(&piece[..length]);
        let excess = self.console_tail.len().saturating_sub(CONSOLE_BYTES);
        self.console_tail.drain(..excess);
    }

    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            if self.asked == Some(pid) {
                self.asked = None;
            }
            if let Some(system) = self.system.as_mut().filter(|it| it.systemd == pid) {
                system.end = Some(SystemEnd::from(status));
            }
        }
    }
}

/// The processes that belong to no service, apart from our own.
pub(super) fn background_processes() -> Vec<Pid> {
    let is_ours = |pid: u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.lines().any(|line| line == "PPid:\t1")
    };
    let pids = drain::other_processes().into_iter();
    pids.filter(|pid| drain::is_outside_services(*pid) && !is_ours(*pid))
        .filter_map(|pid| Pid::from_raw(pid.try_into().ok()?))
        .collect()
}

/// Moves this process into a control group, which is created if necessary.
fn join_group(group: &Path) -> Result<(), SyscallError> {
    fs::create_dir_all(group)
        .and_then(|()| fs::write(group.join("cgroup.procs"), "0"))
        .at("join the control group", group)
}

/// Enters some namespaces of a process.
fn enter_namespaces(process: &OwnedFd, namespaces: i32) -> Result<(), SyscallError> {
    // SAFETY: a plain call. This process has one thread, and no flag touches the descriptor table.
    match unsafe { libc::setns(process.as_raw_fd(), namespaces) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()).named("setns into the booted system"),
    }
}

fn exec_command(command: &[&str], env: &[(&str, &str)]) -> SyscallError {
    let program = init::find_in_path(command[0], DEFAULT_PATH);
    let command: Vec<String> = command.iter().map(ToString::to_string).collect();
    let env = env
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()));
    proc::exec(&program, &command, &env.collect::<Vec<_>>())
}
