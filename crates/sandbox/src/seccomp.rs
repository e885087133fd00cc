//! A seccomp deny list of system calls that steps do not need and that have a history of kernel
//! exploits. They fail with "not permitted", as in containers.
//!
//! The list is deliberately short. Calls that need real root already fail in a sandbox, so it
//! covers only unprivileged interfaces. 32-bit programs use different call numbers.

use std::io;

/// The architecture of the system call numbers, as defined in `audit.h`.
#[cfg(target_arch = "x86_64")]
const MACHINE: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const MACHINE: u32 = 0xc000_00b7;
/// The 32-bit variant of the architecture, whose programs also run here.
#[cfg(target_arch = "x86_64")]
const NARROW: u32 = 0x4000_0003;
#[cfg(target_arch = "aarch64")]
const NARROW: u32 = 0x4000_0028;
/// Numbers from here on are those of x32, which is rarely used and few kernels have.
const X32: u32 = 0x4000_0000;

const LOAD: u16 = 0x20;
const IF_EQUAL: u16 = 0x15;
const IF_AT_LEAST: u16 = 0x35;
const RETURN: u16 = 0x06;
/// Offsets into the data that a filter receives.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;

/// Denied calls: BPF, performance counters, keyrings, userfaultfd, io_uring and kexec.
const REFUSED: [libc::c_long; 10] = [
    libc::SYS_bpf,
    libc::SYS_perf_event_open,
    libc::SYS_add_key,
    libc::SYS_request_key,
    libc::SYS_keyctl,
    libc::SYS_userfaultfd,
    libc::SYS_io_uring_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    libc::SYS_kexec_load,
];
/// Denied as well, unless the guard answers them in the kernel's place.
const MODULES: [libc::c_long; 3] = [
    libc::SYS_init_module,
    libc::SYS_finit_module,
    libc::SYS_delete_module,
];

/// Both lists for 32-bit programs.
#[cfg(target_arch = "x86_64")]
const REFUSED_NARROW: [u32; 13] = [
    357, 336, 286, 287, 288, 374, 425, 426, 427, 283, 128, 350, 129,
];
#[cfg(target_arch = "aarch64")]
const REFUSED_NARROW: [u32; 13] = [
    386, 364, 309, 310, 311, 388, 425, 426, 427, 347, 128, 379, 129,
];

/// The call with which a step could leave its assigned CPUs.
const MOVE: libc::c_long = libc::SYS_sched_setaffinity;
/// The same call for 32-bit programs, on both architectures.
const MOVE_NARROW: u32 = 241;

/// Builds the filter for both 64-bit and 32-bit programs.
fn build_filter(pinned: bool, is_guarded: bool) -> Vec<libc::sock_filter> {
    let one = |code, k, jt, jf| libc::sock_filter { code, jt, jf, k };
    let errno = u32::try_from(libc::EPERM).unwrap_or_default();
    let (allow, refuse) = (
        one(RETURN, libc::SECCOMP_RET_ALLOW, 0, 0),
        one(RETURN, libc::SECCOMP_RET_ERRNO | errno, 0, 0),
    );
    // Each list ends with its own two return instructions, which keeps jumps short.
    let list = |numbers: &[u32]| {
        let mut part = vec![one(LOAD, NUMBER, 0, 0)];
        let count = numbers.len();
        for (place, number) in numbers.iter().enumerate() {
            let to_refusal = u8::try_from(count - place).unwrap_or_default();
            part.push(one(IF_EQUAL, *number, to_refusal, 0));
        }
        part.extend([allow, refuse]);
        part
    };
    let modules = MODULES.into_iter().filter(|_| !is_guarded);
    let own = REFUSED.into_iter().chain(modules);
    let own = own.chain(pinned.then_some(MOVE));
    let own: Vec<u32> = own
        .map(|call| u32::try_from(call).unwrap_or(u32::MAX))
        .collect();
    let narrow = REFUSED_NARROW.into_iter();
    let narrow: Vec<u32> = narrow.chain(pinned.then_some(MOVE_NARROW)).collect();
    let narrow = list(&narrow);
    let past = u8::try_from(narrow.len()).unwrap_or_default();
    let mut filter = vec![
        one(LOAD, ARCHITECTURE, 0, 0),
        one(IF_EQUAL, NARROW, 0, past),
    ];
    filter.extend(narrow);
    filter.extend([
        one(IF_EQUAL, MACHINE, 1, 0),
        refuse,
        one(LOAD, NUMBER, 0, 0),
        one(IF_AT_LEAST, X32, 0, 1),
        refuse,
    ]);
    filter.extend(list(&own));
    filter
}

/// Installs the filter for this process and its descendants. With `pinned`, it also denies changes
/// of CPU affinity.
pub(super) fn install_filter(pinned: bool, is_guarded: bool) -> io::Result<()> {
    let mut filter = build_filter(pinned, is_guarded);
    let program = libc::sock_fprog {
        len: u16::try_from(filter.len()).unwrap_or_default(),
        filter: filter.as_mut_ptr(),
    };
    // SAFETY: the program and its filter live until the call returns; the kernel copies both.
    let status = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW,
            &raw const program,
        )
    };
    if status == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        // On a kernel without seccomp filters, steps run unfiltered.
        Some(libc::ENOSYS | libc::EINVAL) => Ok(()),
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the kernel would answer, by the rules of its filters.
    fn answer(machine: u32, number: u32) -> u32 {
        reply(&build_filter(false, false), machine, number)
    }

    fn reply(filter: &[libc::sock_filter], machine: u32, number: u32) -> u32 {
        let (mut place, mut value) = (0, 0);
        loop {
            let step = &filter[place];
            place += 1;
            let jump = |holds: bool| usize::from(if holds { step.jt } else { step.jf });
            match step.code {
                LOAD if step.k == ARCHITECTURE => value = machine,
                LOAD => value = number,
                IF_EQUAL => place += jump(value == step.k),
                IF_AT_LEAST => place += jump(value >= step.k),
                _ => return step.k,
            }
        }
    }

    #[test]
    fn exactly_the_named_calls_are_refused() {
        let refused = libc::SECCOMP_RET_ERRNO | u32::try_from(libc::EPERM).expect("positive");
        for number in 0..600 {
            let call = libc::c_long::from(number);
            let own = REFUSED.contains(&call) || MODULES.contains(&call);
            let wanted = |holds| {
                if holds {
                    refused
                } else {
                    libc::SECCOMP_RET_ALLOW
                }
            };
            assert_eq!(answer(MACHINE, number), wanted(own), "{number}");
            let guarded = reply(&build_filter(false, true), MACHINE, number);
            assert_eq!(guarded, wanted(REFUSED.contains(&call)), "{number}");
            let narrow = REFUSED_NARROW.contains(&number);
            assert_eq!(
                answer(NARROW, number),
                wanted(narrow),
                "{number} of 32 bits"
            );
        }
        assert_eq!(answer(MACHINE, X32 | 1), refused);
        assert_eq!(answer(0x8, 1), refused, "another machine");
        let moves = u32::try_from(MOVE).expect("positive");
        for (pinned, wanted) in [(false, libc::SECCOMP_RET_ALLOW), (true, refused)] {
            assert_eq!(reply(&build_filter(pinned, false), MACHINE, moves), wanted);
            assert_eq!(
                reply(&build_filter(pinned, false), NARROW, MOVE_NARROW),
                wanted
            );
        }
    }
}
