//! The system calls between `fork` and `exec` that move a process into a container.

use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr::null;

use libc::{c_int, c_ulong};

use crate::system::account::UserAccount;
use crate::system::sys::{check_errno, prctl};

const NET_BIND_SERVICE: c_ulong = 10;
/// Docker's default capabilities: CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID, SETPCAP,
/// NET_BIND_SERVICE, NET_RAW, SYS_CHROOT, MKNOD, AUDIT_WRITE and SETFCAP.
const KEPT_CAPABILITIES: [c_ulong; 14] = [0, 1, 3, 4, 5, 6, 7, 8, 10, 13, 18, 27, 29, 31];
/// `_LINUX_CAPABILITY_VERSION_3`.
const CAPABILITY_VERSION: u32 = 0x2008_0522;

/// Everything that the calls need, because the new process must not allocate.
pub(super) struct ContainerEntry {
    root: CString,
    /// Sources and targets, both as paths of the machine.
    mounts: Vec<(CString, CString)>,
    workdir: CString,
    user: UserAccount,
}

impl ContainerEntry {
    pub(super) fn new(
        root: &Path,
        mounts: &[(PathBuf, PathBuf)],
        workdir: &str,
        user: &UserAccount,
    ) -> io::Result<Self> {
        let text = |path: &Path| CString::new(path.as_os_str().as_bytes());
        let mut pairs = Vec::new();
        for (source, target) in mounts {
            pairs.push((text(source)?, text(target)?));
        }
        Ok(Self {
            root: text(root)?,
            mounts: pairs,
            workdir: CString::new(workdir)?,
            user: user.clone(),
        })
    }

    pub(super) fn apply_to(self, command: &mut Command) {
        let enter = move || {
            report_failure(self.change_root(), c"Cannot mount the container's files.\n")?;
            // SAFETY: The pointer refers to a text that the closure owns.
            let entered = check_errno(unsafe { libc::chdir(self.workdir.as_ptr()) });
            report_failure(
                entered.map(drop),
                c"Cannot change to the container's WORKDIR.\n",
            )?;
            report_failure(
                self.change_user(),
                c"Cannot switch to the container's USER. The local cloud supports IDs up to \
                 65535.\n",
            )
        };
        // SAFETY: The closure only makes system calls. It neither allocates nor takes a lock.
        unsafe { command.pre_exec(enter) };
    }

    fn change_root(&self) -> io::Result<()> {
        const BIND: c_ulong = libc::MS_BIND | libc::MS_REC;
        // SAFETY: The call takes no pointer.
        check_errno(unsafe { libc::unshare(libc::CLONE_NEWNS) })?;
        // Nothing that is mounted from here on reaches the machine.
        mount(c"none", c"/", libc::MS_SLAVE | libc::MS_REC)?;
        mount(&self.root, &self.root, BIND)?;
        for (source, target) in &self.mounts {
            mount(source, target, BIND)?;
        }
        let here = c".".as_ptr();
        // SAFETY: Every pointer refers to a literal or to a text of `self`.
        unsafe {
            check_errno(libc::chdir(self.root.as_ptr()))?;
            // The old root ends up on top of the new one, and is then removed.
            check_errno(libc::syscall(libc::SYS_pivot_root, here, here) as c_int)?;
            check_errno(libc::umount2(here, libc::MNT_DETACH))?;
        }
        // Many images log to /proc/1/fd/1, where they expect their own first process.
        let _ = mount(c"/proc/self/fd", c"/proc/1/fd", libc::MS_BIND);
        Ok(())
    }

    /// Leaves root with Docker's capabilities, and another user with the right to use low ports.
    fn change_user(&self) -> io::Result<()> {
        let user = &self.user;
        for capability in (0..64).filter(|it| !KEPT_CAPABILITIES.contains(it)) {
            // The call fails for a number that this kernel does not have.
            let _ = prctl(libc::PR_CAPBSET_DROP, capability, 0);
        }
        prctl(libc::PR_SET_KEEPCAPS, 1, 0)?;
        // SAFETY: The pointer refers to that many groups.
        unsafe {
            check_errno(libc::setgroups(user.groups.len(), user.groups.as_ptr()))?;
            check_errno(libc::setgid(user.gid))?;
            check_errno(libc::setuid(user.uid))?;
        }
        if user.uid == 0 {
            return Ok(());
        }
        // The effective, permitted and inheritable sets, for the lower and the upper 32 numbers.
        let sets: [[u32; 3]; 2] = [[1 << NET_BIND_SERVICE; 3], [0; 3]];
        let mut header: [u32; 2] = [CAPABILITY_VERSION, 0];
        // SAFETY: Both arrays have the layout that this version of the call reads.
        let result = unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) };
        check_errno(result as c_int)?;
        let raise = libc::PR_CAP_AMBIENT_RAISE as c_ulong;
        prctl(libc::PR_CAP_AMBIENT, raise, NET_BIND_SERVICE)
    }
}

fn mount(source: &CStr, target: &CStr, flags: c_ulong) -> io::Result<()> {
    // SAFETY: Both texts are valid, and these kinds of mount read neither a type nor options.
    check_errno(unsafe { libc::mount(source.as_ptr(), target.as_ptr(), null(), flags, null()) })
        .map(drop)
}

/// Writes what failed to the command's own output, because the parent receives only a number.
fn report_failure(result: io::Result<()>, message: &CStr) -> io::Result<()> {
    if result.is_err() {
        // SAFETY: The pointer refers to that many bytes.
        unsafe { libc::write(2, message.as_ptr().cast(), message.count_bytes()) };
    }
    result
}
