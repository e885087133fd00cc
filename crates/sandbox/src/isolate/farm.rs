//! Quickstart's farm: every daemon in one PID namespace that dies with the command.
//!
//! ```text
//! oast quickstart ==socket== outer (farm-init) --fork NEWPID--> init --> members, workers, local cloud
//! ```
//!
//! The **outer** process enters the farm namespace, starts **init** as process 1 of a new PID
//! namespace, and stays outside that namespace to clean up. When init exits or the socket's other
//! end closes (quickstart ended for any reason), it kills init, so that the kernel kills and
//! unmounts everything. It then removes the farm's control groups, which outlive namespaces. Init
//! reaps children, and starts and signals named ones on request. If the outer process is killed,
//! init dies with it (PDEATHSIG).

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use oast_daemon::clock::{Clock, SystemClock};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions};
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;

use super::cgroup;
use super::enter::{EnterOutcome, enter_farm_namespace, private_mounts};
use super::fault::{SyscallContext, SyscallError};
use super::proc::{self, ForkSide};
use super::wire;

/// The parameters for starting a farm.
#[derive(Debug, Clone)]
pub struct FarmSpec {
    /// Our own binary, re-executed as `internal farm-init`.
    pub exe: PathBuf,
    /// Names the control groups; letters, digits, `-`, `_` and `.`.
    pub farm: String,
}

/// One daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChildSpec {
    /// Unique among the running children.
    pub name: String,
    pub argv: Vec<String>,
    /// The whole environment.
    pub env: BTreeMap<String, String>,
    /// The file that stdout and stderr are appended to.
    pub log: PathBuf,
}

/// An event reported by init.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FarmEvent {
    Started {
        name: String,
        pid: i32,
    },
    /// The call that failed; the child does not run.
    NotStarted {
        name: String,
        fault: SyscallError,
    },
    Ended {
        name: String,
        pid: i32,
        code: Option<i32>,
        signal: Option<i32>,
    },
    /// The farm itself could not be created.
    Failed(SyscallError),
    /// Init is up; `root` says whether it is real root.
    Ready {
        root: bool,
    },
}

#[derive(Debug, Serialize, Deserialize)]
enum InitRequest {
    Begin { farm: String },
    Spawn(ChildSpec),
    Kill { name: String, signal: i32 },
    Restart { name: String },
    Shutdown { grace_ms: u64 },
}

/// A running farm. The farm ends when the last clone and its [`FarmEvents`] are dropped.
#[derive(Debug, Clone)]
pub struct FarmNamespace {
    socket: Arc<AsyncFd<OwnedFd>>,
}

/// The receiving half of a [`FarmNamespace`]: events about its children.
#[derive(Debug)]
pub struct FarmEvents {
    socket: Arc<AsyncFd<OwnedFd>>,
    outer: tokio::process::Child,
}

#[derive(Debug, thiserror::Error)]
pub enum FarmError {
    #[error("cannot start the farm's init {exe}")]
    Start {
        exe: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{0}")]
    Setup(SyscallError),
    #[error("cannot communicate with the farm's init")]
    Talk(#[source] io::Error),
    #[error("the farm's init has exited")]
    Gone,
}

impl FarmNamespace {
    /// Returns when init is up. `AlreadyRoot` farms run as real root.
    ///
    /// # Errors
    /// The failing call.
    pub async fn start(spec: FarmSpec) -> Result<(Self, FarmEvents), FarmError> {
        let start = |source| FarmError::Start {
            exe: spec.exe.clone(),
            source,
        };
        let (ours, theirs) = wire::socket_pair().map_err(start)?;
        rustix::io::ioctl_fionbio(&ours, true).map_err(|errno| start(errno.into()))?;
        let begin = InitRequest::Begin {
            farm: spec.farm.clone(),
        };
        wire::send(&ours, &begin, &[]).map_err(start)?;
        let outer = tokio::process::Command::new(&spec.exe)
            .args(["internal", "farm-init"])
            .stdin(Stdio::from(theirs))
            .stdout(Stdio::null())
            .kill_on_drop(false)
            .spawn()
            .map_err(start)?;
        // SAFETY: the descriptor is owned by the AsyncFd from here on and never replaced.
        let socket = unsafe { AsyncFd::register(ours) }
            .map_err(|refused| FarmError::Talk(refused.into()))?;
        let socket = Arc::new(socket);
        let mut events = FarmEvents {
            socket: socket.clone(),
            outer,
        };
        match events.next().await? {
            Some(FarmEvent::Ready { .. }) => Ok((Self { socket }, events)),
            Some(FarmEvent::Failed(fault)) => Err(FarmError::Setup(fault)),
            Some(_) | None => Err(FarmError::Gone),
        }
    }

    /// Starts a child. The result arrives as an event.
    ///
    /// # Errors
    /// Init is gone.
    pub fn spawn(&self, child: ChildSpec) -> Result<(), FarmError> {
        self.send_request(&InitRequest::Spawn(child))
    }

    /// Sends a signal to a child; unknown names are ignored (it may just have ended).
    ///
    /// # Errors
    /// Init is gone.
    pub fn kill(&self, name: &str, signal: i32) -> Result<(), FarmError> {
        self.send_request(&InitRequest::Kill {
            name: name.into(),
            signal,
        })
    }

    /// Kills a child and starts it again with the same arguments; a dead one is just started.
    ///
    /// # Errors
    /// Init is gone.
    pub fn restart(&self, name: &str) -> Result<(), FarmError> {
        self.send_request(&InitRequest::Restart { name: name.into() })
    }

    /// Signals every child to exit, then terminates everything. [`FarmEvents::finish`] waits for
    /// that.
    ///
    /// # Errors
    /// Init is gone.
    pub fn shutdown(&self, grace: Duration) -> Result<(), FarmError> {
        self.send_request(&InitRequest::Shutdown {
            grace_ms: grace.as_millis() as u64,
        })
    }

    fn send_request(&self, order: &InitRequest) -> Result<(), FarmError> {
        wire::send(self.socket.get_ref(), order, &[]).map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => FarmError::Gone,
            _ => FarmError::Talk(error),
        })
    }
}

impl FarmEvents {
    /// The next event; `None` when the farm has ended. Cancel-safe.
    ///
    /// # Errors
    /// The socket failed.
    pub async fn next(&mut self) -> Result<Option<FarmEvent>, FarmError> {
        loop {
            let mut guard = self.socket.readable().await.map_err(FarmError::Talk)?;
            match guard.try_io(|socket| wire::recv(socket.get_ref())) {
                Ok(message) => {
                    return Ok(message.map_err(FarmError::Talk)?.map(|(event, _)| event));
                }
                Err(_would_block) => {}
            }
        }
    }

    /// Waits until nothing of the farm is left, control groups included.
    ///
    /// # Errors
    /// The outer process could not be waited for.
    pub async fn finish(mut self) -> Result<(), FarmError> {
        while self.next().await?.is_some() {}
        self.outer.wait().await.map(drop).map_err(FarmError::Talk)
    }
}

/// The entry point of `oast internal farm-init`. Call it before any thread exists.
pub fn farm_init_main() -> ! {
    let code = match run_outer_process() {
        Ok(()) => 0,
        Err(fault) => {
            use std::io::Write;
            let _ = writeln!(io::stderr(), "oast farm: {fault}");
            1
        }
    };
    proc::exit(code)
}

fn run_outer_process() -> Result<(), SyscallError> {
    let socket = proc::take_stdin()?;
    proc::close_on_exec_from(3)?;
    let _ = rustix::process::setsid();
    let Some((InitRequest::Begin { farm }, _)) = wire::recv(&socket).named("receive the order")?
    else {
        return Ok(());
    };
    match create_namespaces(&farm, &socket) {
        Ok(init) => {
            let watched = watch_init(init, &socket);
            // Harmless when it is dead already; it has not been reaped yet.
            let _ = rustix::process::kill_process(init, Signal::KILL);
            proc::wait_for(init)?;
            let swept = cgroup::sweep_all(&farm);
            // Without root there are no control groups, and perhaps no accessible hierarchy.
            let swept = if rustix::process::geteuid().is_root() {
                swept
            } else {
                Ok(())
            };
            watched.and(swept)
        }
        Err(fault) => {
            let _ = wire::send(&socket, &FarmEvent::Failed(fault), &[]);
            Ok(())
        }
    }
}

/// Creates the namespaces and starts init.
fn create_namespaces(farm: &str, socket: &OwnedFd) -> Result<Pid, SyscallError> {
    let entered = enter_farm_namespace()?;
    if entered == EnterOutcome::AlreadyRoot {
        // Remove groups left by a farm of the same name whose outer process was also killed.
        cgroup::sweep_all(farm)?;
    }
    // Lets init detect that we died before it could set its parent-death signal.
    let (life, its_life) = wire::socket_pair().named("socketpair")?;
    // Init also gets its own mount namespace, because its /proc must not hide ours, which cleanup
    // needs.
    match proc::fork(libc::CLONE_NEWPID | libc::CLONE_NEWNS)? {
        ForkSide::Parent { child } => {
            // Lives as long as this process does.
            std::mem::forget(life);
            Ok(child)
        }
        ForkSide::Child => {
            drop(life);
            let root = entered == EnterOutcome::AlreadyRoot;
            if let Err(fault) = run_init(root, socket, &its_life) {
                let _ = wire::send(socket, &FarmEvent::Failed(fault), &[]);
            }
            proc::exit(1)
        }
    }
}

/// Returns when init is dead or quickstart is gone.
fn watch_init(init: Pid, socket: &OwnedFd) -> Result<(), SyscallError> {
    let alive = rustix::process::pidfd_open(init, PidfdFlags::empty()).named("pidfd_open")?;
    loop {
        // Request no events: init reads the messages, and this process only needs the hang-up.
        let mut fds = [
            PollFd::new(&alive, PollFlags::IN),
            PollFd::new(socket, PollFlags::empty()),
        ];
        match poll(&mut fds, None) {
            Ok(_) => return Ok(()),
            Err(rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(errno).named("poll"),
        }
    }
}

struct NamespaceInit<'a> {
    socket: &'a OwnedFd,
    /// Every child that was ever requested, by name.
    known: BTreeMap<String, KnownChild>,
    /// The deadline in monotonic milliseconds.
    ends_at: Option<u64>,
}

struct KnownChild {
    spec: ChildSpec,
    pid: Option<Pid>,
    start_again: bool,
}

/// Process 1 of the farm.
fn run_init(root: bool, socket: &OwnedFd, life: &OwnedFd) -> Result<(), SyscallError> {
    proc::die_with_parent()?;
    private_mounts()?;
    let flags = rustix::mount::MountFlags::NOSUID
        | rustix::mount::MountFlags::NODEV
        | rustix::mount::MountFlags::NOEXEC;
    rustix::mount::mount("proc", "/proc", "proc", flags, None).at("mount proc", "/proc")?;
    let signals = proc::open_signal_fd(&[libc::SIGCHLD])?;
    wire::send(socket, &FarmEvent::Ready { root }, &[]).named("send to quickstart")?;
    let mut init = NamespaceInit {
        socket,
        known: BTreeMap::new(),
        ends_at: None,
    };
    loop {
        let patience = init.ends_at.map(|at| {
            let left = at.saturating_sub(monotonic_ms());
            Timespec {
                tv_sec: (left / 1000) as i64,
                tv_nsec: (left % 1000 * 1_000_000) as i64,
            }
        });
        let mut fds = [
            PollFd::new(&signals, PollFlags::IN),
            PollFd::new(socket, PollFlags::IN),
            PollFd::new(life, PollFlags::IN),
        ];
        match poll(&mut fds, patience.as_ref()) {
            Ok(0) => proc::exit(0),
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(errno).named("poll"),
        }
        let [signalled, ordered, orphaned] = fds.map(|fd| !fd.revents().is_empty());
        if orphaned {
            proc::exit(1);
        }
        if signalled {
            while proc::next_signal(&signals).is_some() {}
            init.reap();
        }
        if ordered {
            match wire::recv(socket).named("receive from quickstart")? {
                Some((order, _)) => init.handle_request(order),
                // The kernel kills everything else in this namespace with us.
                None => proc::exit(0),
            }
        }
        if init.ends_at.is_some() && init.known.values().all(|known| known.pid.is_none()) {
            proc::exit(0);
        }
    }
}

impl NamespaceInit<'_> {
    fn handle_request(&mut self, order: InitRequest) {
        match order {
            InitRequest::Begin { .. } => {}
            InitRequest::Spawn(spec) => {
                if self
                    .known
                    .get(&spec.name)
                    .is_some_and(|known| known.pid.is_some())
                {
                    let fault = SyscallError::refused("start", &spec.name, "it is already running");
                    return self.send_event(&FarmEvent::NotStarted {
                        name: spec.name,
                        fault,
                    });
                }
                self.start(spec);
            }
            InitRequest::Kill { name, signal } => {
                if let Some(pid) = self.known.get(&name).and_then(|known| known.pid) {
                    // SAFETY: plain numbers; the child is only reaped by us, so the number is its
                    // own.
                    unsafe { libc::kill(pid.as_raw_nonzero().get(), signal) };
                }
            }
            InitRequest::Restart { name } => match self.known.get_mut(&name) {
                Some(KnownChild {
                    pid: Some(pid),
                    start_again,
                    ..
                }) => {
                    *start_again = true;
                    let _ = rustix::process::kill_process(*pid, Signal::KILL);
                }
                Some(KnownChild { spec, .. }) => {
                    let spec = spec.clone();
                    self.start(spec);
                }
                None => {}
            },
            InitRequest::Shutdown { grace_ms } => {
                self.ends_at = Some(monotonic_ms() + grace_ms);
                for known in self.known.values() {
                    if let Some(pid) = known.pid {
                        let _ = rustix::process::kill_process(pid, Signal::TERM);
                    }
                }
            }
        }
    }

    fn start(&mut self, spec: ChildSpec) {
        let name = spec.name.clone();
        let started = spawn_child(&spec);
        let pid = started.as_ref().ok().copied();
        self.known.insert(
            name.clone(),
            KnownChild {
                spec,
                pid,
                start_again: false,
            },
        );
        self.send_event(&match started {
            Ok(pid) => FarmEvent::Started {
                name,
                pid: pid.as_raw_nonzero().get(),
            },
            Err(fault) => FarmEvent::NotStarted { name, fault },
        });
    }

    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            // Others are orphans of our children, which are not tracked.
            let Some((name, entry)) = self
                .known
                .iter_mut()
                .find(|(_, entry)| entry.pid == Some(pid))
            else {
                continue;
            };
            entry.pid = None;
            let again = std::mem::take(&mut entry.start_again).then(|| entry.spec.clone());
            let event = FarmEvent::Ended {
                name: name.clone(),
                pid: pid.as_raw_nonzero().get(),
                code: status.exit_status(),
                signal: status.terminating_signal(),
            };
            self.send_event(&event);
            if let Some(spec) = again
                && self.ends_at.is_none()
            {
                self.start(spec);
            }
        }
    }

    fn send_event(&self, event: &FarmEvent) {
        // The next poll detects if quickstart has exited.
        let _ = wire::send(self.socket, event, &[]);
    }
}

/// Forks and executes one child. A failed exec is reported as an error rather than as an
/// unexplained exit code.
fn spawn_child(spec: &ChildSpec) -> Result<Pid, SyscallError> {
    let program = spec
        .argv
        .first()
        .ok_or_else(|| SyscallError::refused("start", &spec.name, "no command"))?;
    if let Some(folder) = spec.log.parent() {
        fs::create_dir_all(folder).at("mkdir", folder)?;
    }
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o644)
        .open(&spec.log)
        .at("open log", &spec.log)?;
    let (ours, theirs) = wire::socket_pair().named("socketpair")?;
    match proc::fork(0)? {
        ForkSide::Parent { child } => {
            drop(theirs);
            match wire::recv::<SyscallError>(&ours).named("receive from the child")? {
                None => Ok(child),
                Some((fault, _)) => {
                    proc::wait_for(child)?;
                    Err(fault)
                }
            }
        }
        ForkSide::Child => {
            let fault = match redirect_streams(&log) {
                Ok(()) => {
                    proc::default_signals();
                    let env: Vec<_> = spec.env.clone().into_iter().collect();
                    proc::exec(Path::new(program), &spec.argv, &env)
                }
                Err(fault) => fault,
            };
            let _ = wire::send(&theirs, &fault, &[]);
            proc::exit(127)
        }
    }
}

fn redirect_streams(log: &fs::File) -> Result<(), SyscallError> {
    rustix::process::setsid().named("setsid")?;
    proc::put_at(proc::open_null(OFlags::RDONLY)?, 0)?;
    proc::put_at(log.as_fd(), 1)?;
    proc::put_at(log.as_fd(), 2)
}

fn monotonic_ms() -> u64 {
    SystemClock.monotonic().as_millis() as u64
}
