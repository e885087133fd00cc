//! The main process of a container's unit, which stays as the parent of the service's command.
//!
//! It exists because the journal's socket cannot be opened as `/dev/stdout`: the command writes to a
//! pipe, and this process copies that to the journal. It also turns systemd's SIGTERM into the
//! container's `STOPSIGNAL`, and ends exactly as the command did.

use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus, Stdio};
use std::ptr::null_mut;

use oast_guest_protocol::ProcessEnd;

use crate::container::GuestContainer;
use crate::process::{self, FINAL_PIECES, PIECE, poll_descriptor, read_piece};
use crate::settings;
use crate::system::stop::{STOP_POLL_MS, StopSignals, own_children};
use crate::system::sys::{self, check_errno, prctl};

/// SIGCHLD only wakes this process, and the command receives the others.
const CAUGHT: [i32; 8] = [
    libc::SIGCHLD,
    libc::SIGTERM,
    libc::SIGHUP,
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGWINCH,
];

/// Runs a service until it ends. If a signal ends it, the same signal ends this process.
pub(crate) fn run_service(
    container: &GuestContainer<'_>,
    service: &str,
    argv: &[String],
) -> io::Result<ExitCode> {
    let mut variables = settings::read_variables(container.machine)?;
    variables.insert("OAST_SERVICE".to_owned(), service.to_owned());
    let user = container.account(None)?;
    let command = container.command(argv, &user, &variables)?;
    let stop_signal = container.description.stop_signal.unwrap_or(libc::SIGTERM);
    match supervise_command(command, stop_signal)? {
        ProcessEnd::Code(code) => Ok(ExitCode::from(code as u8)),
        ProcessEnd::Signal(signal) => {
            // The command has written its own core dump.
            prctl(libc::PR_SET_DUMPABLE, 0, 0)?;
            block_signals(&[])?;
            // SAFETY: No call takes a pointer, and the default action runs no code of this program.
            unsafe {
                libc::signal(signal, libc::SIG_DFL);
                libc::raise(signal);
            }
            Ok(ExitCode::FAILURE)
        }
    }
}

fn supervise_command(mut command: Command, stop_signal: i32) -> io::Result<ProcessEnd> {
    let (reader, writer) = io::pipe()?;
    let writer = File::from(OwnedFd::from(writer));
    // An entry point may change to any user before it opens /dev/stdout.
    writer.set_permissions(Permissions::from_mode(0o666))?;
    command.stdin(Stdio::null());
    command.stdout(writer.try_clone()?).stderr(writer);
    // SAFETY: The closure only makes system calls. It neither allocates nor takes a lock.
    unsafe { command.pre_exec(|| block_signals(&[]).map(drop)) };
    let mut signals = catch_signals()?;
    prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0)?;
    let mut output = Some(sys::into_nonblocking_file(reader)?);
    let mut buffer = vec![0; PIECE];
    let mut relay = |output: &mut Option<File>| {
        let piece = read_piece(output, &mut buffer);
        // The service must outlive a fault of the journal.
        let _ = io::stderr().write_all(piece);
        !piece.is_empty()
    };
    let started = process::spawn_command(command).map(|child| child.id());
    let child = started.inspect_err(|_| _ = relay(&mut output))?;
    let (mut status, mut is_stopping) = (None, false);
    let mut stopped = StopSignals::default();
    let status = loop {
        let descriptors = [signals.as_raw_fd(), poll_descriptor(output.as_ref())];
        let pause_ms = status.map_or(u64::MAX, |_| STOP_POLL_MS);
        sys::poll(descriptors.map(|fd| (fd, libc::POLLIN)), pause_ms);
        relay(&mut output);
        while let Some(signal) = next_signal(&mut signals) {
            is_stopping |= signal == libc::SIGTERM;
            match signal {
                _ if status.is_some() || signal == libc::SIGCHLD => {}
                libc::SIGTERM => sys::signal_process(child, stop_signal),
                other => sys::signal_process(child, other),
            }
        }
        while let Some((process, exit)) = reap_child() {
            if process == child {
                status = Some(exit);
            }
        }
        let Some(status) = status else { continue };
        // A shell that wraps the server dies without passing the signal on.
        let orphans = if is_stopping {
            own_children()
        } else {
            Vec::new()
        };
        // systemd kills whatever outlives this process or the stop timeout.
        if orphans.is_empty() {
            break status;
        }
        for orphan in orphans {
            stopped.send_once(orphan, stop_signal);
        }
    };
    for _ in 0..FINAL_PIECES {
        if !relay(&mut output) {
            break;
        }
    }
    Ok(match process::end_of(status) {
        // systemd takes any other signal than its own for a failure.
        ProcessEnd::Signal(signal) if is_stopping && signal == stop_signal => {
            ProcessEnd::Signal(libc::SIGTERM)
        }
        end => end,
    })
}

/// Blocks exactly these signals, and returns them as a set.
fn block_signals(signals: &[i32]) -> io::Result<libc::sigset_t> {
    // SAFETY: Zeros are a valid set, and every pointer refers to it.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        for signal in signals {
            libc::sigaddset(&mut set, *signal);
        }
        check_errno(libc::sigprocmask(libc::SIG_SETMASK, &set, null_mut()))?;
        Ok(set)
    }
}

/// Returns a file from which the signals of [`CAUGHT`] are read.
fn catch_signals() -> io::Result<File> {
    let set = block_signals(&CAUGHT)?;
    let flags = libc::SFD_NONBLOCK | libc::SFD_CLOEXEC;
    // SAFETY: The pointer refers to a live set, and the new descriptor gets exactly one owner.
    Ok(unsafe { File::from_raw_fd(check_errno(libc::signalfd(-1, &set, flags))?) })
}

fn next_signal(signals: &mut File) -> Option<i32> {
    let mut record = [0; size_of::<libc::signalfd_siginfo>()];
    signals.read_exact(&mut record).ok()?;
    Some(i32::from_ne_bytes(*record.first_chunk()?))
}

/// Collects a child that has ended: the command, or a process that it has orphaned.
fn reap_child() -> Option<(u32, ExitStatus)> {
    let mut status = 0;
    // SAFETY: The pointer refers to a live integer.
    let process = unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG) };
    (process > 0).then(|| (process as u32, ExitStatus::from_raw(status)))
}
