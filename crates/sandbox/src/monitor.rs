//! The monitor: one small process per sandbox, between the launcher and the process inside.
//!
//! The monitor is the re-executed binary, so it has one thread and none of the launcher's memory.
//! It does what the sandbox may not: write the id map, access the caller's directories and create
//! the cgroup. It also bounds the sandbox's lifetime. When the launcher's end of its socket closes,
//! it kills the sandbox. When the monitor itself is killed, the kernel kills process 1 inside
//! through PDEATHSIG, which cannot fire early because the monitor has only one thread.
//!
//! ```text
//! launcher (worker, local cloud) --socket--> monitor --socket--> process 1 inside --fork--> command
//! ```

use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, PidfdFlags, Signal};
use rustix::pty::OpenptFlags;

use super::inside;
use super::message::{
    ExecRequest, FromInside, FromMonitor, LaunchRequest, SandboxExit, ToInside, ToMonitor,
};
use super::spec::InitMode;
use super::{exec, mounts};
use crate::isolate::proc::{self, ForkSide};
use crate::isolate::{SyscallContext, SyscallError, cgroup, wire};

/// Bytes that always fit into a pipe that poll reports as writable.
const CONSOLE_PIECE: usize = 4096;

/// The monitor's entry point: `oast internal sandbox`. Call it before spawning any thread.
pub fn monitor_main() -> ! {
    let code = match serve_launcher() {
        Ok(()) => 0,
        Err(fault) => {
            // Report on stderr, because the socket itself failed.
            let _ = writeln!(std::io::stderr(), "oast sandbox: {fault}");
            1
        }
    };
    proc::exit(code)
}

fn serve_launcher() -> Result<(), SyscallError> {
    let launcher = proc::take_stdin()?;
    proc::close_on_exec_from(3)?;
    // Detach from the launcher's terminal, so that only the launcher handles Ctrl-C. The call fails
    // harmlessly for a group leader.
    let _ = rustix::process::setsid();
    let Some((message, mut fds)) = wire::recv(&launcher).named("receive the order")? else {
        return Ok(());
    };
    let Some(order) = fds.pop() else {
        return Err(SyscallError::refused(
            "receive the order",
            "",
            "no memory file",
        ));
    };
    let outcome = match message {
        ToMonitor::Begin => {
            let order: LaunchRequest = wire::read_memory_file(order).named("read the order")?;
            run_sandbox(&order, &launcher)
        }
        ToMonitor::Visit => {
            let order: ExecRequest = wire::read_memory_file(order).named("read the order")?;
            exec::run_command(&order, launcher.as_fd())
        }
        ToMonitor::Signal(_) | ToMonitor::Kill => return Ok(()),
    };
    let last = match outcome {
        Ok(exit) => FromMonitor::Ended(exit),
        Err(fault) => FromMonitor::Failed(fault),
    };
    match wire::send(&launcher, &last, &[]) {
        // The launcher died, or dropped the sandbox without waiting.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        other => other.named("send to launcher"),
    }
}

/// Creates and supervises the sandbox, and cleans up however it ends.
fn run_sandbox(order: &LaunchRequest, launcher: &OwnedFd) -> Result<SandboxExit, SyscallError> {
    mounts::unshare_mounts()?;
    let (inside, theirs) = wire::socket_pair().named("socketpair")?;
    let child = match proc::fork(libc::CLONE_NEWUSER | libc::CLONE_NEWPID)? {
        ForkSide::Parent { child } => child,
        ForkSide::Child => {
            drop(inside);
            inside::run_child(&order.spec, theirs)
        }
    };
    drop(theirs);
    let group = order.spec.cgroup.as_ref();
    let result = prepare_child(order, child, &inside).and_then(|()| {
        MonitorLoop::new(order.spec.init, launcher.as_fd(), inside, child)?.run_until_exit()
    });
    // Harmless if the child is already dead: it has not been reaped, so its PID cannot have been
    // reused.
    let _ = rustix::process::kill_process(child, Signal::KILL);
    let status = proc::wait_for(child);
    if let Some(group) = group {
        cgroup::remove_group(group)?;
    }
    let exit = result?;
    let status = status?;
    Ok(exit.unwrap_or_else(|| SandboxExit::from(status)))
}

/// Performs the setup that only the monitor may do for the child, then signals it to start.
fn prepare_child(order: &LaunchRequest, child: Pid, inside: &OwnedFd) -> Result<(), SyscallError> {
    let pid = child.as_raw_nonzero().get();
    order.idmap.write(pid)?;
    let path = format!("/proc/{pid}/ns/user");
    let namespace = rustix::fs::open(&path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
        .at("open", &path)?;
    if let Some(group) = &order.spec.cgroup {
        cgroup::create_group(group, order.idmap, pid)?;
    }
    let stage = mounts::stage_mounts(&order.spec, order.idmap, namespace.as_fd())?;
    wire::send(inside, &ToInside::Go { stage }, &[]).named("send to the sandbox")
}

struct MonitorLoop<'a> {
    launcher: BorrowedFd<'a>,
    /// Gone once the image's init has replaced our process, or the process died.
    inside: Option<OwnedFd>,
    child: Pid,
    mode: InitMode,
    alive: OwnedFd,
    console: Option<OwnedFd>,
    /// Keeps the console's terminal open.
    other_end: Option<OwnedFd>,
    /// Our stdout is full, so console output waits.
    stdout_full: bool,
    /// The network namespace and the proxy's socket, until they are handed on.
    network: Vec<OwnedFd>,
    /// The command's terminal, until it is handed on.
    terminal: Option<OwnedFd>,
    ended: Option<SandboxExit>,
}

/// The events that are ready to be handled.
struct ReadyEvent {
    launcher: bool,
    inside: bool,
    console: bool,
    dead: bool,
}

impl<'a> MonitorLoop<'a> {
    fn new(
        mode: InitMode,
        launcher: BorrowedFd<'a>,
        inside: OwnedFd,
        child: Pid,
    ) -> Result<Self, SyscallError> {
        Ok(Self {
            launcher,
            inside: Some(inside),
            child,
            mode,
            alive: rustix::process::pidfd_open(child, PidfdFlags::empty()).named("pidfd_open")?,
            console: None,
            other_end: None,
            stdout_full: false,
            network: Vec::new(),
            terminal: None,
            ended: None,
        })
    }

    /// Returns the command's exit status as reported by our init, or `None` if only the process's
    /// own status is available.
    fn run_until_exit(mut self) -> Result<Option<SandboxExit>, SyscallError> {
        loop {
            let ready = self.wait()?;
            if ready.launcher {
                self.handle_launcher_message()?;
            }
            // Handle messages before the exit, so that the last ones are not lost.
            if ready.inside {
                self.handle_sandbox_message()?;
            }
            if ready.console {
                self.copy_console();
            }
            if ready.dead && !ready.inside && !ready.console {
                return Ok(self.ended);
            }
        }
    }

    fn wait(&self) -> Result<ReadyEvent, SyscallError> {
        // SAFETY: nothing in this process closes descriptor 1.
        let stdout = unsafe { BorrowedFd::borrow_raw(1) };
        // poll skips entries with a negative descriptor, but rustix cannot express one, so absent
        // entries repeat the first.
        let console = match &self.console {
            Some(_) if self.stdout_full => PollFd::from_borrowed_fd(stdout, PollFlags::OUT),
            Some(console) => PollFd::new(console, PollFlags::IN),
            None => PollFd::from_borrowed_fd(self.launcher, PollFlags::empty()),
        };
        let inside = match &self.inside {
            Some(inside) => PollFd::new(inside, PollFlags::IN),
            None => PollFd::from_borrowed_fd(self.launcher, PollFlags::empty()),
        };
        let mut fds = [
            PollFd::from_borrowed_fd(self.launcher, PollFlags::IN),
            PollFd::new(&self.alive, PollFlags::IN),
            inside,
            console,
        ];
        loop {
            match poll(&mut fds, None) {
                Ok(_) => break,
                Err(rustix::io::Errno::INTR) => {}
                Err(errno) => return Err(errno).named("poll"),
            }
        }
        let [launcher, dead, inside, console] = fds.map(|fd| !fd.revents().is_empty());
        Ok(ReadyEvent {
            launcher,
            dead,
            inside: self.inside.is_some() && inside,
            console: self.console.is_some() && console,
        })
    }

    fn handle_launcher_message(&mut self) -> Result<(), SyscallError> {
        let signal = match wire::recv(self.launcher).named("receive from launcher")? {
            Some((ToMonitor::Signal(signal), _)) => signal,
            Some((ToMonitor::Begin | ToMonitor::Visit, _)) => return Ok(()),
            // On a kill request, or if the launcher is gone, end the sandbox now.
            Some((ToMonitor::Kill, _)) | None => libc::SIGKILL,
        };
        // SAFETY: only integers are passed. The child is not reaped while this loop exists, so its
        // PID cannot have been reused. rustix has no type for the real-time signals that control
        // systemd.
        unsafe { libc::kill(self.child.as_raw_nonzero().get(), signal) };
        Ok(())
    }

    fn handle_sandbox_message(&mut self) -> Result<(), SyscallError> {
        let Some(inside) = &self.inside else {
            return Ok(());
        };
        match wire::recv::<FromInside>(inside).named("receive from the sandbox")? {
            Some((FromInside::Network, fds)) => self.network = fds,
            // Passed to the launcher once the command is running.
            Some((FromInside::Console, mut fds)) if self.mode == InitMode::Ours => {
                self.terminal = fds.pop();
            }
            Some((FromInside::Console, mut fds)) => {
                self.console = fds.pop();
                // An init closes its standard streams and reopens the console for each line.
                // Without this descriptor the terminal would be hung up in between, permanently.
                self.other_end = self.console.as_ref().and_then(|console| {
                    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
                    rustix::pty::ioctl_tiocgptpeer(console, flags).ok()
                });
            }
            Some((FromInside::Started, _)) => self.report_start()?,
            // A disconnected launcher is detected in the next iteration.
            Some((FromInside::Watched(report), _)) => {
                let _ = wire::send(self.launcher, &FromMonitor::Watched(report), &[]);
            }
            Some((FromInside::Watch, _)) => {}
            Some((FromInside::Ended(exit), _)) => self.ended = Some(exit),
            Some((FromInside::Failed(fault), _)) => return Err(fault),
            None => {
                self.inside = None;
                // The image's init closed our socket when it replaced our process. A crash looks
                // the same, and is reported to the launcher next.
                if self.mode == InitMode::Own {
                    self.report_start()?;
                }
            }
        }
        Ok(())
    }

    fn report_start(&mut self) -> Result<(), SyscallError> {
        let mut passed_fds = std::mem::take(&mut self.network);
        let message = FromMonitor::Started {
            init_pid: self.child.as_raw_nonzero().get(),
            terminal: self.terminal.is_some(),
        };
        passed_fds.extend(self.terminal.take());
        let fds: Vec<_> = passed_fds.iter().map(AsFd::as_fd).collect();
        match wire::send(self.launcher, &message, &fds) {
            // The launcher is gone; the next loop iteration detects that.
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
            other => other.named("send to launcher"),
        }
    }

    /// Copies one piece, never blocking: a launcher that does not read its pipe must still be able
    /// to kill us.
    fn copy_console(&mut self) {
        let Some(console) = &self.console else { return };
        // SAFETY: nothing in this process closes descriptor 1.
        let stdout = unsafe { BorrowedFd::borrow_raw(1) };
        let mut room = [PollFd::from_borrowed_fd(stdout, PollFlags::OUT)];
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        self.stdout_full = !poll(&mut room, Some(&now)).is_ok_and(|ready| ready > 0);
        if self.stdout_full {
            return;
        }
        let mut piece = [0; CONSOLE_PIECE];
        match rustix::io::read(console, &mut piece) {
            Ok(0) | Err(rustix::io::Errno::IO) => self.console = None,
            // A closed reader does not stop the instance; its output is discarded from now on.
            Ok(length) => drop(rustix::io::write(stdout, &piece[..length])),
            Err(_) => {}
        }
    }
}
