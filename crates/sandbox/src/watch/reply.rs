//! Receives and answers a system call that waits for the watch.

use std::fs::File;
use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The kernel's `ERESTARTNOINTR`: the call is made again after the pending stop.
const RESTART: i32 = 513;
/// The register of a call's first argument, in the set `NT_PRSTATUS`.
#[cfg(target_arch = "x86_64")]
const FIRST_ARGUMENT: usize = 14;
#[cfg(target_arch = "aarch64")]
const FIRST_ARGUMENT: usize = 0;

/// What becomes of a system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyscallReply {
    /// The kernel carries it out.
    Continue,
    /// It returns 0, and the kernel never sees it.
    Succeed,
    /// It fails with this error number.
    Fail(i32),
    /// It returns a descriptor of `/dev/null`.
    OpenNull,
    /// The process exits with 0 instead of its own code.
    ExitWithZero,
}

impl SyscallReply {
    /// Falls back to [`SyscallReply::Continue`] if the kernel refuses what the reply needs.
    pub fn send(self, listener: BorrowedFd<'_>, call: &libc::seccomp_notif) {
        let value = match self {
            Self::ExitWithZero if exit_with_zero(listener, call).is_some() => return,
            Self::Continue | Self::ExitWithZero => None,
            Self::Succeed => Some(Ok(0)),
            Self::Fail(errno) => Some(Err(errno)),
            Self::OpenNull => add_null(listener, call.id).map(Ok),
        };
        respond_to_call(listener, call.id, value);
    }
}

/// The next waiting call; `None` if its process was killed in the meantime.
pub(super) fn receive_call(listener: BorrowedFd<'_>) -> Option<libc::seccomp_notif> {
    // SAFETY: the kernel requires a zeroed structure to fill, and it contains only integers.
    let mut call = unsafe { mem::zeroed::<libc::seccomp_notif>() };
    let request = libc::SECCOMP_IOCTL_NOTIF_RECV;
    // SAFETY: the structure is the one that the request fills.
    let status = unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw mut call) };
    (status == 0).then_some(call)
}

/// Ends a call with a value or an error number. Without a result, the kernel carries it out.
fn respond_to_call(listener: BorrowedFd<'_>, id: u64, result: Option<Result<i32, i32>>) {
    // SAFETY: the structure contains only integers.
    let mut answer = unsafe { mem::zeroed::<libc::seccomp_notif_resp>() };
    answer.id = id;
    match result {
        Some(Ok(value)) => answer.val = value.into(),
        Some(Err(errno)) => answer.error = -errno,
        None => {
            answer.flags =
                u32::try_from(libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE).unwrap_or_default();
        }
    }
    let request = libc::SECCOMP_IOCTL_NOTIF_SEND;
    // SAFETY: the structure is the one that the request reads. The call may be gone, and then
    // nothing waits.
    unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw mut answer) };
}

/// Opens `/dev/null` in the calling process, and returns the descriptor's number there.
fn add_null(listener: BorrowedFd<'_>, id: u64) -> Option<i32> {
    let null = File::options().read(true).write(true).open("/dev/null");
    let null = null.ok()?;
    let added = libc::seccomp_notif_addfd {
        id,
        flags: 0,
        srcfd: null.as_raw_fd().unsigned_abs(),
        newfd: 0,
        newfd_flags: 0,
    };
    let request = libc::SECCOMP_IOCTL_NOTIF_ADDFD;
    // SAFETY: the structure is the one that the request reads.
    let fd = unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw const added) };
    (fd >= 0).then_some(fd)
}

/// Restarts `exit_group` with the argument 0. Only a tracer can change an argument.
fn exit_with_zero(listener: BorrowedFd<'_>, call: &libc::seccomp_notif) -> Option<()> {
    let thread = libc::pid_t::try_from(call.pid).ok()?;
    let mut registers = [0_u64; 64];
    let mut range = libc::iovec {
        iov_base: registers.as_mut_ptr().cast(),
        iov_len: size_of_val(&registers),
    };
    let none = std::ptr::null_mut::<libc::c_void>();
    let set = libc::c_long::from(libc::NT_PRSTATUS);
    // SAFETY: the kernel writes at most `iov_len` bytes to the registers and one `siginfo_t`, and
    // all of them outlive the calls. The other arguments are integers.
    unsafe {
        if libc::ptrace(libc::PTRACE_SEIZE, thread, none, none) != 0 {
            return None;
        }
        libc::ptrace(libc::PTRACE_INTERRUPT, thread, none, none);
        respond_to_call(listener, call.id, Some(Err(RESTART)));
        // The status of a process that was killed meanwhile stays for the reaper.
        let events = libc::WSTOPPED | libc::WEXITED | libc::WNOWAIT | libc::__WALL;
        let mut event = mem::zeroed::<libc::siginfo_t>();
        libc::waitid(libc::P_PID, call.pid, &raw mut event, events);
        if libc::ptrace(libc::PTRACE_GETREGSET, thread, set, &raw mut range) == 0 {
            range.iov_base.cast::<u64>().add(FIRST_ARGUMENT).write(0);
            libc::ptrace(libc::PTRACE_SETREGSET, thread, set, &raw mut range);
        }
        libc::ptrace(libc::PTRACE_DETACH, thread, none, none);
    }
    Some(())
}
