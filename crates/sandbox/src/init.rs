//! Process 1 of a sandbox: either the image's init, or a built-in reaper that starts the command
//! and exits with it.
//!
//! When process 1 exits, the kernel kills everything else in the PID namespace. Daemons that a step
//! starts therefore do not outlive it, and the step also ends if the monitor dies and its end of
//! the socket closes. In a booted system the reaper is an ordinary process (see [`crate::boot`]).

use std::fs;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Gid, Mode, OFlags, Uid};
use rustix::process::{Pid, Resource, Rlimit, Signal, WaitOptions};
use rustix::thread::CpuSet;

use super::capability;
use super::drain::{self, OutputDrain};
use super::findings::WatchReport;
use super::memory::{self, MemoryMeter};
use super::message::{FromInside, SandboxExit};
use super::seccomp;
use super::spec::{DEFAULT_PATH, InitMode, LimitOf, SandboxSpec};
use super::watch::{self, ServiceWatch};
use crate::isolate::proc::{self, ForkSide};
use crate::isolate::{SyscallContext, SyscallError, wire};

/// The terminal of a command that has one. It is the first that the sandbox opens.
pub(crate) const TERMINAL: &str = "/dev/pts/0";
/// Signals that init forwards from the launcher to the command.
const PASSED_ON: [i32; 6] = [
    libc::SIGTERM,
    libc::SIGINT,
    libc::SIGHUP,
    libc::SIGQUIT,
    libc::SIGUSR1,
    libc::SIGUSR2,
];

/// Replaces this process with the image's init. Returns only on failure, with the reason.
pub(crate) fn become_command(spec: &SandboxSpec, gates: Option<OwnedFd>) -> SyscallError {
    proc::default_signals();
    if let Some(Err(fault)) = gates.map(watch::redirect_own_connections) {
        return fault;
    }
    exec_program(spec)
}

/// Starts the command and reaps until it ends. Returns only when it could not be started.
pub(crate) fn run(
    spec: &SandboxSpec,
    gates: Option<OwnedFd>,
    monitor: BorrowedFd<'_>,
) -> SyscallError {
    match start_and_reap(spec, gates, monitor) {
        Ok((exit, report)) => {
            if report != WatchReport::default() {
                let _ = wire::send(monitor, &FromInside::Watched(report), &[]);
            }
            // Ignore errors, because the monitor may be gone.
            let _ = wire::send(monitor, &FromInside::Ended(exit), &[]);
            proc::exit(0)
        }
        Err(fault) => fault,
    }
}

fn start_and_reap(
    spec: &SandboxSpec,
    mut gates: Option<OwnedFd>,
    monitor: BorrowedFd<'_>,
) -> Result<(SandboxExit, WatchReport), SyscallError> {
    let mut watched = PASSED_ON.to_vec();
    watched.push(libc::SIGCHLD);
    let signals = proc::open_signal_fd(&watched)?;
    watch::prepare_for_guard(spec);
    // Carries the reason when the command cannot be started; closed by a successful exec.
    let (ours, theirs) = wire::socket_pair().named("socketpair")?;
    let command = match proc::fork(0)? {
        ForkSide::Parent { child } => child,
        ForkSide::Child => {
            let fault = exec_command(spec, theirs.as_fd());
            let _ = wire::send(&theirs, &FromInside::Failed(fault), &[]);
            proc::exit(127)
        }
    };
    drop(theirs);
    let mut meter = spec.memory.map(MemoryMeter::new);
    let mut watch = None;
    while let Some((message, mut fds)) =
        wire::recv(&ours).named("receive from the command's process")?
    {
        match message {
            FromInside::Failed(fault) => return Err(fault),
            FromInside::Watch => {
                watch = fds
                    .pop()
                    .map(|fd| ServiceWatch::new(fd, gates.take(), spec))
            }
            _ => {}
        }
    }
    wire::send(monitor, &FromInside::Started, &[]).named("send to monitor")?;
    let mut exit_state: Option<(SandboxExit, OutputDrain)> = None;
    // Nobody waits for the rest of a terminal's output, or for that of a command that was stopped.
    let mut drains = !spec.terminal;
    loop {
        let watched = watch.as_ref().map(ServiceWatch::listener);
        let mut fds = [
            PollFd::new(&signals, PollFlags::IN),
            PollFd::from_borrowed_fd(monitor, PollFlags::IN),
            // Without a listener, use a placeholder entry that never fires.
            PollFd::from_borrowed_fd(
                watched.unwrap_or(monitor),
                match watched {
                    Some(_) => PollFlags::IN,
                    None => PollFlags::empty(),
                },
            ),
        ];
        let pause_ms = match exit_state {
            Some(_) => Some(drain::SAMPLE_MS),
            None => meter.as_ref().map(MemoryMeter::pause_ms),
        };
        let pause = pause_ms.map(|pause_ms| Timespec {
            tv_sec: 0,
            tv_nsec: pause_ms * 1_000_000,
        });
        match poll(&mut fds, pause.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(errno).named("poll"),
        }
        // The monitor never writes to a running init, so any event means that it has exited.
        if !fds[1].revents().is_empty() {
            proc::exit(1);
        }
        if meter.as_mut().is_some_and(MemoryMeter::is_exceeded) {
            // When this process exits, all others are killed.
            return Ok((SandboxExit::Memory, WatchReport::default()));
        }
        let calls = fds[2].revents();
        match &mut watch {
            Some(watch) if calls.contains(PollFlags::IN) => watch.handle_syscall(),
            _ => {}
        }
        while let Some(signal) = proc::next_signal(&signals) {
            if signal != libc::SIGCHLD {
                drains = false;
                if let Some(signal) = Signal::from_named_raw(signal) {
                    // Signal the whole process group, because a shell does not forward signals to
                    // its children.
                    let _ = rustix::process::kill_process_group(command, signal);
                }
                continue;
            }
            if let Some(exit) = reap_children(command) {
                exit_state.get_or_insert_with(|| (exit, OutputDrain::new(spec.boot.is_some())));
            }
        }
        if let Some((exit, drain)) = &mut exit_state
            && (!drains || drain.is_finished())
        {
            let report = watch.map(ServiceWatch::finish);
            return Ok((*exit, report.unwrap_or_default()));
        }
    }
}

/// Reaps all dead children. Returns the command's exit status if it was among them.
fn reap_children(command: Pid) -> Option<SandboxExit> {
    let mut exit_state = None;
    while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
        if pid == command {
            exit_state = Some(SandboxExit::from(status));
        }
    }
    exit_state
}

/// Runs in the child, which becomes the command. Returns only if the command could not be executed,
/// with the reason.
fn exec_command(spec: &SandboxSpec, init: BorrowedFd<'_>) -> SyscallError {
    match prepare_process(spec, init) {
        Ok(()) => exec_program(spec),
        Err(fault) => fault,
    }
}

fn prepare_process(spec: &SandboxSpec, init: BorrowedFd<'_>) -> Result<(), SyscallError> {
    rustix::process::setsid().named("setsid")?;
    proc::default_signals();
    match spec.terminal {
        true => attach_terminal()?,
        false => proc::put_at(proc::open_null(OFlags::RDONLY)?, 0)?,
    }
    apply_limits(spec)?;
    rustix::process::chdir(&spec.cwd).at("chdir to the working directory", &spec.cwd)?;
    // Do both while this process is still root.
    memory::raise_oom_score();
    // If monitoring is unavailable, the step runs without it.
    let listener = watch::install_listener(spec.guard.as_ref()).ok();
    let is_guarded = listener.is_some() && spec.guard.is_some();
    seccomp::install_filter(!spec.cpus.is_empty(), is_guarded).named("refuse system calls")?;
    if let Some(listener) = listener {
        wire::send(init, &FromInside::Watch, &[listener.as_fd()]).named("send to init")?;
    }
    // In a booted system, root could get any capability of systemd's by starting a service.
    capability::drop_for(match spec.boot {
        Some(_) => InitMode::Own,
        None => InitMode::Ours,
    })?;
    if (spec.uid, spec.gid) != (0, 0) || !spec.groups.is_empty() {
        let (uid, gid) = (Uid::from_raw(spec.uid), Gid::from_raw(spec.gid));
        let mut groups = vec![gid];
        groups.extend(spec.groups.iter().map(|group| Gid::from_raw(*group)));
        rustix::thread::set_thread_groups(&groups).named("setgroups")?;
        rustix::thread::set_thread_res_gid(gid, gid, gid).named("setresgid")?;
        rustix::thread::set_thread_res_uid(uid, uid, uid).named("setresuid")?;
    }
    Ok(())
}

/// Applies the resource limits and the choice of CPUs to this process.
pub(crate) fn apply_limits(spec: &SandboxSpec) -> Result<(), SyscallError> {
    for limit in &spec.rlimits {
        let resource = match limit.resource {
            LimitOf::OpenFiles => Resource::Nofile,
            LimitOf::Processes => Resource::Nproc,
            LimitOf::FileSize => Resource::Fsize,
            LimitOf::CoreSize => Resource::Core,
        };
        // Without privileges in the initial namespace, limits can only be lowered, so cap the
        // request at the current maximum.
        let most = rustix::process::getrlimit(resource)
            .maximum
            .unwrap_or(u64::MAX);
        let value = Some(limit.value.min(most));
        rustix::process::setrlimit(
            resource,
            Rlimit {
                current: value,
                maximum: value,
            },
        )
        .at("setrlimit", format!("{:?}", limit.resource))?;
    }
    if !spec.cpus.is_empty() {
        let mut cpus = CpuSet::new();
        spec.cpus.iter().for_each(|cpu| cpus.set(*cpu));
        rustix::thread::sched_setaffinity(None, &cpus).named("sched_setaffinity")?;
    }
    Ok(())
}

/// Opens the command's terminal, which makes it this session's controlling terminal, and
/// attaches the three standard streams to it.
fn attach_terminal() -> Result<(), SyscallError> {
    let terminal = rustix::fs::open(TERMINAL, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty());
    let terminal = terminal.at("open", TERMINAL)?;
    (0..=2).try_for_each(|number| proc::put_at(&terminal, number))
}

fn exec_program(spec: &SandboxSpec) -> SyscallError {
    let Some(name) = spec.command.first() else {
        return SyscallError::refused("execve", "", "the command is empty");
    };
    let program = find_in_path(
        name,
        spec.env.get("PATH").map_or(DEFAULT_PATH, String::as_str),
    );
    let env: Vec<_> = spec
        .env
        .iter()
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    proc::exec(&program, &spec.command, &env)
}

/// Finds the program in `PATH`. Returns the bare name if it is not found, so that execve reports
/// the error.
pub(crate) fn find_in_path(name: &str, path: &str) -> PathBuf {
    use std::os::unix::fs::PermissionsExt;
    if name.contains('/') {
        return PathBuf::from(name);
    }
    path.split(':')
        .map(|folder| Path::new(folder).join(name))
        .find(|file| {
            fs::metadata(file)
                .is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
        })
        .unwrap_or_else(|| PathBuf::from(name))
}
