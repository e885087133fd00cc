//! Runs a command in an existing sandbox, like nsenter. Image checks use this.
//!
//! A separate monitor enters all namespaces of the sandbox's process 1 and starts the command
//! there. Anything that the command leaves behind belongs to the sandbox and ends with it.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{Gid, OFlags, Uid};
use rustix::process::{Pid, PidfdFlags, Signal};

use super::capability;
use super::message::{ExecRequest, FromMonitor, SandboxExit};
use super::spec::InitMode;
use crate::isolate::proc::{self, ForkSide};
use crate::isolate::{SyscallContext, SyscallError, wire};

/// Runs the command until it exits, or until the launcher cancels it or disconnects.
pub(super) fn run_command(
    visit: &ExecRequest,
    launcher: BorrowedFd<'_>,
) -> Result<SandboxExit, SyscallError> {
    let host = Pid::from_raw(visit.init_pid)
        .ok_or_else(|| SyscallError::refused("enter the sandbox", "", "it has no init process"))?;
    let host = rustix::process::pidfd_open(host, PidfdFlags::empty()).named("pidfd_open")?;
    let all = libc::CLONE_NEWUSER
        | libc::CLONE_NEWNS
        | libc::CLONE_NEWPID
        | libc::CLONE_NEWNET
        | libc::CLONE_NEWUTS
        | libc::CLONE_NEWIPC
        | libc::CLONE_NEWCGROUP;
    // SAFETY: a plain call. This process has one thread, and none of the flags touches the
    // descriptor table.
    if unsafe { libc::setns(std::os::fd::AsRawFd::as_raw_fd(&host), all) } != 0 {
        return Err(std::io::Error::last_os_error()).named("setns into the sandbox");
    }
    // Only a child is in the PID namespace.
    let command = match proc::fork(0)? {
        ForkSide::Parent { child } => child,
        ForkSide::Child => {
            let fault = exec_command(visit);
            let _ = wire::send(launcher, &FromMonitor::Failed(fault), &[]);
            proc::exit(127)
        }
    };
    let started = FromMonitor::Started {
        init_pid: visit.init_pid,
        terminal: false,
    };
    // A disconnected launcher is detected below.
    let _ = wire::send(launcher, &started, &[]);
    let alive = rustix::process::pidfd_open(command, PidfdFlags::empty()).named("pidfd_open")?;
    loop {
        let mut fds = [
            PollFd::new(&alive, PollFlags::IN),
            PollFd::from_borrowed_fd(launcher, PollFlags::IN),
        ];
        match poll(&mut fds, None) {
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => continue,
            Err(errno) => return Err(errno).named("poll"),
        }
        // Any message from the launcher cancels the command.
        if !fds[1].revents().is_empty() {
            let _ = rustix::process::kill_process_group(command, Signal::KILL);
        }
        return proc::wait_for(command).map(SandboxExit::from);
    }
}

/// Runs in the child. Returns only if the command could not be executed, with the reason.
fn exec_command(visit: &ExecRequest) -> SyscallError {
    match prepare_process() {
        Ok(()) => {
            let program = visit
                .command
                .first()
                .map(String::as_str)
                .unwrap_or_default();
            proc::exec(Path::new(program), &visit.command, &visit.env)
        }
        Err(fault) => fault,
    }
}

fn prepare_process() -> Result<(), SyscallError> {
    let (uid, gid) = (Uid::ROOT, Gid::ROOT);
    rustix::thread::set_thread_groups(&[]).named("setgroups")?;
    rustix::thread::set_thread_res_gid(gid, gid, gid).named("setresgid 0")?;
    rustix::thread::set_thread_res_uid(uid, uid, uid).named("setresuid 0")?;
    proc::die_with_parent()?;
    rustix::process::setsid().named("setsid")?;
    proc::default_signals();
    let null = proc::open_null(OFlags::RDONLY)?;
    proc::put_at(null.as_fd(), 0)?;
    rustix::process::chdir("/").at("chdir", "/")?;
    capability::drop_for(InitMode::Own)
}
