//! The seccomp filter that selects the system calls for the watch.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use super::KernelGuard;

/// The architecture of the system call numbers, as defined in `audit.h`.
#[cfg(target_arch = "x86_64")]
const MACHINE: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const MACHINE: u32 = 0xc000_00b7;
/// `BPF_LD | BPF_W | BPF_ABS`, `BPF_JMP | BPF_JEQ | BPF_K`, `BPF_JMP | BPF_JSET | BPF_K`, `BPF_RET | BPF_K`.
const LOAD: u16 = 0x20;
const IF_EQUAL: u16 = 0x15;
const IF_ANY_BIT: u16 = 0x45;
const RETURN: u16 = 0x06;
/// Offsets into the data that a filter receives. The lower half of an argument comes first.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;
const ARGUMENTS: u32 = 16;

/// `IPT_SO_GET_INFO`, with which the older iptables begins.
const IPTABLES_INFO: u32 = 64;
/// `FS_IOC_SETFLAGS`.
const SET_FILE_FLAGS: u32 = 0x4008_6602;
/// `FITRIM`.
pub(super) const TRIM: u32 = 0xc018_5879;
/// `SECCOMP_IOCTL_NOTIF_SET_FLAGS` and `SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP`.
const SET_LISTENER_FLAGS: libc::Ioctl = 0x4008_2104;
const SAME_CPU: libc::c_ulong = 1;

/// The calls of one number that go to the watch. Arguments are counted from 0.
#[derive(Clone, Copy)]
enum CallSelector {
    All,
    Equal(u32, u32),
    Either(u32, u32, u32),
    AnyBit(u32, u32),
    /// These flags open a file for writing that may already exist.
    Writing(u32),
    /// The first two arguments are zero.
    Zeros,
}

const SOCKET_CALLS: [(libc::c_long, CallSelector); 2] = [
    (libc::SYS_connect, CallSelector::All),
    (libc::SYS_bind, CallSelector::All),
];

fn selected_calls(guard: Option<&KernelGuard>) -> Vec<(libc::c_long, CallSelector)> {
    use CallSelector::{All, AnyBit, Either, Equal, Writing, Zeros};
    // An offline systemctl exits with 0 after ignoring its command.
    let exits = match guard.is_some_and(|guard| guard.stand_in_notes.is_some()) {
        true => All,
        false => AnyBit(0, 0xff),
    };
    let mut calls = SOCKET_CALLS.to_vec();
    calls.push((libc::SYS_exit_group, exits));
    calls.extend(crate::rename::CALLS.iter().map(|call| (*call, All)));
    let Some(guard) = guard else {
        return calls;
    };
    let namespaces = (libc::CLONE_NEWNS | libc::CLONE_NEWUSER).unsigned_abs();
    let netfilter = libc::NETLINK_NETFILTER.unsigned_abs();
    calls.extend([
        (libc::SYS_init_module, All),
        (libc::SYS_finit_module, All),
        (libc::SYS_delete_module, All),
        (libc::SYS_swapon, All),
        (libc::SYS_swapoff, All),
        (libc::SYS_mount, All),
        (libc::SYS_fsopen, All),
        (libc::SYS_pivot_root, All),
        (libc::SYS_unshare, AnyBit(0, namespaces)),
        (libc::SYS_socket, Equal(2, netfilter)),
        (libc::SYS_getsockopt, Equal(2, IPTABLES_INFO)),
        (libc::SYS_ioctl, Either(1, SET_FILE_FLAGS, TRIM)),
        // The type of a block device includes this bit.
        (libc::SYS_mknodat, AnyBit(2, libc::S_IFCHR)),
    ]);
    #[cfg(target_arch = "x86_64")]
    calls.push((libc::SYS_mknod, AnyBit(1, libc::S_IFCHR)));
    if guard.watches_files {
        calls.extend([(libc::SYS_openat, Writing(2)), (libc::SYS_fadvise64, All)]);
        // `dd` asks for the position of its input, also if the shell has opened its output.
        calls.push((libc::SYS_lseek, Zeros));
        #[cfg(target_arch = "x86_64")]
        calls.push((libc::SYS_open, Writing(1)));
    }
    calls.extend(guard.release.is_some().then_some((libc::SYS_uname, All)));
    calls.extend(guard.disk.is_some().then_some((libc::SYS_statfs, All)));
    calls
}

fn build_filter(calls: &[(libc::c_long, CallSelector)]) -> Vec<libc::sock_filter> {
    let one = |code, k, jt, jf| libc::sock_filter { code, jt, jf, k };
    let load = |argument: u32| one(LOAD, ARGUMENTS + 8 * argument, 0, 0);
    let allow = one(RETURN, libc::SECCOMP_RET_ALLOW, 0, 0);
    let notify = one(RETURN, libc::SECCOMP_RET_USER_NOTIF, 0, 0);
    let mut filter = vec![
        one(LOAD, ARCHITECTURE, 0, 0),
        one(IF_EQUAL, MACHINE, 1, 0),
        allow,
        one(LOAD, NUMBER, 0, 0),
    ];
    for (number, selector) in calls.iter().copied() {
        let block = match selector {
            CallSelector::All => vec![notify],
            CallSelector::Equal(argument, value) => {
                vec![load(argument), one(IF_EQUAL, value, 0, 1), notify, allow]
            }
            CallSelector::Either(argument, first, second) => vec![
                load(argument),
                one(IF_EQUAL, first, 1, 0),
                one(IF_EQUAL, second, 0, 1),
                notify,
                allow,
            ],
            CallSelector::AnyBit(argument, bits) => {
                vec![load(argument), one(IF_ANY_BIT, bits, 0, 1), notify, allow]
            }
            CallSelector::Zeros => vec![
                load(0),
                one(IF_EQUAL, 0, 0, 3),
                load(1),
                one(IF_EQUAL, 0, 0, 1),
                notify,
                allow,
            ],
            CallSelector::Writing(argument) => vec![
                load(argument),
                one(IF_ANY_BIT, libc::O_EXCL.unsigned_abs(), 2, 0),
                one(
                    IF_ANY_BIT,
                    (libc::O_WRONLY | libc::O_RDWR).unsigned_abs(),
                    0,
                    1,
                ),
                notify,
                allow,
            ],
        };
        let number = u32::try_from(number).unwrap_or(u32::MAX);
        let past = u8::try_from(block.len()).unwrap_or_default();
        filter.push(one(IF_EQUAL, number, 0, past));
        filter.extend(block);
    }
    filter.push(allow);
    filter
}

/// Sends this process's and its descendants' system calls to the returned listener, which another
/// process must read.
pub(crate) fn install_listener(guard: Option<&KernelGuard>) -> io::Result<OwnedFd> {
    listen_for(&selected_calls(guard))
}

/// The same for only those calls that the [egress](super::egress) needs.
pub(crate) fn install_egress_listener() -> io::Result<OwnedFd> {
    listen_for(&SOCKET_CALLS)
}

fn listen_for(calls: &[(libc::c_long, CallSelector)]) -> io::Result<OwnedFd> {
    let mut filter = build_filter(calls);
    let program = libc::sock_fprog {
        len: u16::try_from(filter.len()).unwrap_or_default(),
        filter: filter.as_mut_ptr(),
    };
    let usual = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // Without the first, signals would restart a call while it is being inspected; older kernels do
    // not know it.
    let flags = [usual | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, usual];
    let mut refused = io::Error::from_raw_os_error(libc::ENOSYS);
    for flags in flags {
        // SAFETY: the program and its filter live until the call returns; the kernel copies both.
        let fd = unsafe {
            libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                flags,
                &raw const program,
            )
        };
        match i32::try_from(fd) {
            Ok(fd @ 0..) => {
                // SAFETY: a new descriptor that nothing else owns.
                let listener = unsafe { OwnedFd::from_raw_fd(fd) };
                // SAFETY: only integers are passed. Older kernels refuse, and switch more slowly.
                unsafe { libc::ioctl(listener.as_raw_fd(), SET_LISTENER_FLAGS, SAME_CPU) };
                return Ok(listener);
            }
            _ => refused = io::Error::last_os_error(),
        }
    }
    Err(refused)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the kernel would send a call to the watch, by the rules of its filters.
    fn is_sent(guard: Option<&KernelGuard>, number: libc::c_long, arguments: [i32; 3]) -> bool {
        let filter = build_filter(&selected_calls(guard));
        let (mut place, mut value) = (0, 0);
        loop {
            let step = &filter[place];
            place += 1;
            let jump = |holds: bool| usize::from(if holds { step.jt } else { step.jf });
            match (step.code, step.k) {
                (LOAD, ARCHITECTURE) => value = MACHINE,
                (LOAD, NUMBER) => value = u32::try_from(number).unwrap(),
                (LOAD, at) => value = arguments[(at - ARGUMENTS) as usize / 8].unsigned_abs(),
                (IF_EQUAL, other) => place += jump(value == other),
                (IF_ANY_BIT, bits) => place += jump(value & bits != 0),
                (_, action) => return action == libc::SECCOMP_RET_USER_NOTIF,
            }
        }
    }

    #[test]
    fn without_a_guard_only_socket_addresses_renames_and_failures_are_sent() {
        let sent: Vec<libc::c_long> = (0..600).filter(|nr| is_sent(None, *nr, [1; 3])).collect();
        let mut wanted = vec![libc::SYS_connect, libc::SYS_bind, libc::SYS_exit_group];
        wanted.extend(crate::rename::CALLS);
        wanted.sort_unstable();
        assert_eq!(sent, wanted);
        assert!(!is_sent(None, libc::SYS_exit_group, [256, 0, 0]));
    }

    #[test]
    fn reading_and_creating_files_never_waits_for_the_watch() {
        let guard = KernelGuard {
            watches_files: true,
            ..KernelGuard::default()
        };
        let opens =
            |guard: &KernelGuard, flags: i32| is_sent(Some(guard), libc::SYS_openat, [0, 0, flags]);
        assert!(opens(&guard, libc::O_WRONLY | libc::O_CREAT) && opens(&guard, libc::O_RDWR));
        assert!(!opens(&guard, libc::O_RDONLY | libc::O_CLOEXEC));
        assert!(!opens(&guard, libc::O_WRONLY | libc::O_EXCL));
        assert!(!opens(&KernelGuard::default(), libc::O_WRONLY));
    }
}
