//! Clocks, threads, and the system calls that the standard library lacks.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Writes a line to standard error, which systemd sends to the journal.
#[expect(clippy::disallowed_macros, reason = "tests capture only this macro")]
pub(crate) fn log(message: impl Display) {
    if cfg!(test) {
        eprintln!("{message}");
    } else {
        // Unlike the macro, this does not panic while the journal is unavailable.
        let _ = io::stderr().write_all(format!("{message}\n").as_bytes());
    }
}

/// Adds what was attempted to an error.
pub(crate) fn error_context(action: impl Display) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("failed to {action}: {error}"))
}

/// Reads a variable that systemd has set for this process.
#[expect(
    clippy::disallowed_methods,
    reason = "systemd passes its input this way"
)]
pub(crate) fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Milliseconds on the monotonic clock, which all processes and systemd share.
pub(crate) fn now_ms() -> u64 {
    clock_micros(libc::CLOCK_MONOTONIC) / 1000
}

/// Microseconds since 1970.
pub(crate) fn wall_micros() -> u64 {
    clock_micros(libc::CLOCK_REALTIME)
}

fn clock_micros(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: The pointer refers to a live value of the right type.
    unsafe { libc::clock_gettime(clock, &mut time) };
    time.tv_sec.max(0) as u64 * 1_000_000 + time.tv_nsec as u64 / 1000
}

#[expect(
    clippy::disallowed_methods,
    reason = "the daemon has no simulated clock"
)]
pub(crate) fn sleep_ms(ms: u64) {
    std::thread::sleep(Duration::from_millis(ms));
}

/// Starts a thread that nobody joins. A panic aborts the daemon, and systemd restarts it.
pub(crate) fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(work).map(drop)
}

pub(crate) fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits for at most `ms` until `ready` holds.
pub(crate) fn wait_until<'a, T>(
    changed: &Condvar,
    guard: MutexGuard<'a, T>,
    ms: u64,
    mut ready: impl FnMut(&T) -> bool,
) -> MutexGuard<'a, T> {
    let waited = changed.wait_timeout_while(guard, Duration::from_millis(ms), |it| !ready(it));
    waited.unwrap_or_else(PoisonError::into_inner).0
}

/// Waits for at most `ms` for the given events, and returns those that occurred. A negative
/// descriptor is ignored.
pub(crate) fn poll<const N: usize>(descriptors: [(RawFd, i16); N], ms: u64) -> [i16; N] {
    let mut fds = descriptors.map(|(fd, events)| libc::pollfd {
        fd,
        events,
        revents: 0,
    });
    let timeout = i32::try_from(ms).unwrap_or(i32::MAX);
    // SAFETY: The array has N elements. After an error, such as a signal, no event is set.
    unsafe { libc::poll(fds.as_mut_ptr(), N as libc::nfds_t, timeout) };
    fds.map(|fd| fd.revents)
}

pub(crate) fn is_readable(fd: &impl AsRawFd, ms: u64) -> bool {
    poll([(fd.as_raw_fd(), libc::POLLIN)], ms) != [0]
}

pub(crate) fn check_errno(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(result)
}

/// Turns one end of a pipe or terminal into a file whose reads and writes do not block.
pub(crate) fn into_nonblocking_file(fd: impl Into<OwnedFd>) -> io::Result<File> {
    let file = File::from(fd.into());
    // SAFETY: The descriptor is open, and the call takes no pointer.
    check_errno(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, libc::O_NONBLOCK) })?;
    Ok(file)
}

/// Signals the process group that the child `leader` created.
pub(crate) fn signal_group(leader: u32, signal: i32) {
    // SAFETY: The call takes no pointer. A child's ID is greater than 1.
    unsafe { libc::kill(-(leader as libc::pid_t), signal) };
}

/// Signals one process, if it still exists.
pub(crate) fn signal_process(process: u32, signal: i32) {
    // SAFETY: The call takes no pointer.
    unsafe { libc::kill(process as i32, signal) };
}

pub(crate) fn user_id() -> u32 {
    // SAFETY: The call has no arguments and cannot fail.
    unsafe { libc::geteuid() }
}

pub(crate) fn page_size() -> u64 {
    // SAFETY: The call takes no pointer.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as u64 }
}

/// Opens a pseudo-terminal, and returns the daemon's end and the command's.
pub(crate) fn open_terminal() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: No call takes a pointer, and each new descriptor gets exactly one owner.
    unsafe {
        let ours = OwnedFd::from_raw_fd(check_errno(libc::posix_openpt(flags))?);
        check_errno(libc::unlockpt(ours.as_raw_fd()))?;
        let theirs = check_errno(libc::ioctl(ours.as_raw_fd(), libc::TIOCGPTPEER, flags))?;
        Ok((ours, OwnedFd::from_raw_fd(theirs)))
    }
}

pub(crate) fn resize_terminal(terminal: &impl AsRawFd, rows: u16, columns: u16) {
    let size = libc::winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: The pointer refers to a live value of the type that this request reads.
    unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &size) };
}

/// Lets the kernel end a connection whose peer has vanished, within about two minutes.
pub(crate) fn keep_alive(socket: &impl AsRawFd) {
    for (level, option, value) in [
        (libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1_i32),
        (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, 60),
        (libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, 10),
    ] {
        let value = (&raw const value).cast();
        // SAFETY: The pointer refers to a live integer of four bytes.
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, value, 4) };
    }
}

pub(crate) fn shut_down(socket: &impl AsRawFd, how: libc::c_int) {
    // SAFETY: The descriptor is open, and the call takes no pointer.
    unsafe { libc::shutdown(socket.as_raw_fd(), how) };
}

/// Lets a command start a session, which its input controls if that is a terminal.
pub(crate) fn start_session(command: &mut Command) {
    let prepare = || {
        // SAFETY: Every pointer refers to a literal.
        unsafe {
            check_errno(libc::setsid())?;
            libc::ioctl(0, libc::TIOCSCTTY, 0);
            // The daemon is protected from the OOM killer, but its commands must not be.
            let score = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY);
            libc::write(score, c"0".as_ptr().cast(), 1);
            libc::close(score);
        }
        Ok(())
    };
    // SAFETY: The closure only makes system calls. It neither allocates nor takes a lock.
    unsafe { command.pre_exec(prepare) };
}

/// Calls `prctl` with an option whose arguments are numbers.
pub(crate) fn prctl(
    option: libc::c_int,
    first: libc::c_ulong,
    second: libc::c_ulong,
) -> io::Result<()> {
    let unused: libc::c_ulong = 0;
    // SAFETY: No caller passes an option that takes a pointer.
    check_errno(unsafe { libc::prctl(option, first, second, unused, unused) }).map(drop)
}
