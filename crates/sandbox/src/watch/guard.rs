//! Finds the operations of a step that need a kernel of their own. See
//! docs/design/bakes.md#the-sandbox.
//!
//! | The step | The guard |
//! | --- | --- |
//! | Loads a module, writes a setting, enables swap | Emulates success, and records it |
//! | Makes a call that cannot succeed here | Records it |
//! | Makes a call that can, such as a mount or a firewall change | Records it if the program then fails |
//!
//! When the step ends, a record is harmless if the image's configuration repeats it at boot. Package
//! managers get the emulation but leave no record, because their scripts also run in chroots.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::boot_config::BootConfiguration;
use super::filter::TRIM;
use super::process::{self, CAP_NET_ADMIN, CAP_SYS_ADMIN, ProcessId, WatchedProcess};
use super::reply::SyscallReply;
use super::{
    KernelFacility, KernelGuard, KernelOperation, OperationOutcome, identity, programs, settings,
};

/// File systems that a user namespace can mount.
const MOUNTABLE: [&str; 11] = [
    "binfmt_misc",
    "cgroup",
    "cgroup2",
    "devpts",
    "mqueue",
    "none",
    "overlay",
    "proc",
    "ramfs",
    "sysfs",
    "tmpfs",
];
/// Flags of a `mount` call that creates no file system.
const CHANGES: u64 = libc::MS_REMOUNT | libc::MS_BIND | libc::MS_MOVE | PROPAGATION;
const PROPAGATION: u64 = libc::MS_PRIVATE | libc::MS_SLAVE | libc::MS_SHARED | libc::MS_UNBINDABLE;
/// `FS_IMMUTABLE_FL | FS_APPEND_FL`.
const PROTECTED: u32 = 0x30;
/// Maximum operations kept until the step ends, and reported after it.
const RECORDS_MAX: usize = 4096;
const REPORTED_MAX: usize = 16;
/// Maximum size of the notes of stand-ins that is read.
const NOTES_BYTES: u64 = 64 << 10;

/// The kernel operations of one step.
#[derive(Debug)]
pub(super) struct OperationWatch {
    guard: KernelGuard,
    /// The first call of each program that needs the kernel, with the program's name at that time.
    attempts: BTreeMap<ProcessId, (KernelFacility, String)>,
    operations: Vec<KernelOperation>,
    unsupported: Vec<String>,
}

impl OperationWatch {
    pub fn new(guard: KernelGuard) -> OperationWatch {
        OperationWatch {
            guard,
            attempts: BTreeMap::new(),
            operations: Vec::new(),
            unsupported: Vec::new(),
        }
    }

    /// Handles any call but `connect` and `exit_group`. `None` lets it continue.
    pub fn on_call(&mut self, thread: u32, call: &libc::seccomp_data) -> Option<SyscallReply> {
        let [first, second, third, fourth, ..] = call.args;
        let facility = match libc::c_long::from(call.nr) {
            libc::SYS_uname => {
                identity::write_uname(thread, first, self.guard.release.as_ref()?)?;
                return Some(SyscallReply::Succeed);
            }
            libc::SYS_statfs => {
                identity::write_statfs(thread, first, second, self.guard.disk?)?;
                return Some(SyscallReply::Succeed);
            }
            libc::SYS_fadvise64 | libc::SYS_lseek => {
                identity::limit_zero_fill(thread, first, self.guard.disk);
                return None;
            }
            libc::SYS_openat => {
                return self.on_open(thread, int_argument(first), second, int_argument(third));
            }
            #[cfg(target_arch = "x86_64")]
            libc::SYS_open => {
                return self.on_open(thread, libc::AT_FDCWD, first, int_argument(second));
            }
            libc::SYS_init_module => return Some(self.on_module(thread, None)),
            libc::SYS_finit_module => {
                return Some(self.on_module(thread, Some(int_argument(first))));
            }
            // The image's kernel has loaded nothing and has no swap space.
            libc::SYS_delete_module => return Some(SyscallReply::Succeed),
            libc::SYS_swapoff => return root_process(thread).map(|_| SyscallReply::Succeed),
            libc::SYS_swapon => return self.on_swap(thread, first),
            libc::SYS_mount => return self.on_mount(thread, third, fourth),
            libc::SYS_fsopen => return self.on_mount(thread, first, 0),
            libc::SYS_ioctl if int_argument(second).cast_unsigned() == TRIM => {
                return on_trim(thread, third);
            }
            libc::SYS_ioctl => return self.on_file_flags(thread, third),
            libc::SYS_unshare | libc::SYS_pivot_root => KernelFacility::Containers,
            libc::SYS_socket if int_argument(first) == libc::AF_NETLINK => KernelFacility::Firewall,
            libc::SYS_getsockopt
                if [libc::SOL_IP, libc::SOL_IPV6].contains(&int_argument(second)) =>
            {
                KernelFacility::Firewall
            }
            libc::SYS_mknodat => KernelFacility::Devices,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_mknod => KernelFacility::Devices,
            _ => return None,
        };
        let process = WatchedProcess::of_thread(thread)?;
        // Other users fail on a real machine too, but they can run containers.
        if process.is_root || facility == KernelFacility::Containers {
            self.attempt(&process, facility);
        }
        None
    }

    /// Handles a connection to a service's socket.
    pub fn on_connect(&mut self, thread: u32, socket: &Path, is_served: impl FnOnce() -> bool) {
        let Some(facility) = programs::facility_of_socket(&socket.to_string_lossy()) else {
            return;
        };
        let Some(process) = WatchedProcess::of_thread(thread) else {
            return;
        };
        self.attempt(&process, facility);
        // An engine that does run here stores images in another format than on a machine.
        if facility == KernelFacility::Containers
            && !programs::is_engine_query(&process.words())
            && is_served()
        {
            self.record(&process, facility, None);
        }
    }

    /// Handles the exit of a program. Returns whether its failure is to be hidden.
    pub fn on_exit(&mut self, process: &WatchedProcess, has_failed: bool) -> bool {
        let attempt = self.attempts.remove(&process.id);
        self.check_for_systemd(process, has_failed);
        if !has_failed {
            return false;
        }
        let words = process.words();
        if process.is_root && self.has_nothing_to_do(&process.name, &words) {
            return !process.belongs_to_installer();
        }
        if process.is_root && process.name == "sysctl" {
            let refused = settings::refused_settings(process, &words);
            let subjects = refused.iter().map(|path| Some(path.display().to_string()));
            return self.record_failure(process, KernelFacility::Sysctl, subjects.collect());
        }
        let named_facility = programs::facility_of_failed(&process.name, &words);
        let named_facility = named_facility.filter(|named_facility| {
            process.is_root || *named_facility == KernelFacility::Containers
        });
        // After an exec, the failure is another program's.
        let attempted = attempt.filter(|(_, name)| *name == process.name);
        let Some(facility) = named_facility.or_else(|| attempted.map(|(facility, _)| facility))
        else {
            return false;
        };
        let subject = match facility {
            KernelFacility::Firewall
                if process.has_capability(CAP_NET_ADMIN) && programs::is_firewall_query(&words) =>
            {
                return false;
            }
            KernelFacility::Mounts => programs::remount_target(&words),
            _ => None,
        };
        self.record_failure(process, facility, vec![subject])
    }

    /// Whether a failed program would have succeeded on a machine, without a lasting effect.
    fn has_nothing_to_do(&self, name: &str, words: &[String]) -> bool {
        let subjects = |facility: KernelFacility| {
            let operations = self.operations.iter();
            let same = operations.filter(move |operation| operation.facility == facility);
            same.map(|operation| operation.subject.as_ref())
        };
        match name {
            "rmmod" => subjects(KernelFacility::Modules)
                .flatten()
                .any(|module| words.contains(module)),
            // Only a remount has a subject.
            "umount" => subjects(KernelFacility::Mounts).any(|subject| subject.is_none()),
            // udev does not run here, and reads its rules when the image boots.
            "udevadm" => words.iter().any(|word| word == "control"),
            _ => false,
        }
    }

    /// The operations, the worst first, and the commands that needed a booted system.
    pub fn finish(mut self) -> (Vec<KernelOperation>, Vec<String>) {
        if !self.operations.is_empty() {
            let boot = BootConfiguration::read(Path::new("/"));
            for operation in &mut self.operations {
                let subject = operation.subject.as_deref();
                if subject.is_some_and(|subject| boot.repeats(operation.facility, subject)) {
                    operation.outcome = OperationOutcome::AtBoot;
                }
            }
        }
        self.operations.sort_by_key(|operation| operation.outcome);
        // One command can make hundreds of settings.
        let mut seen_operations = BTreeSet::new();
        self.operations
            .retain(|one| seen_operations.insert((one.facility, one.command.clone())));
        self.operations.truncate(REPORTED_MAX);
        let notes = self.guard.stand_in_notes.as_deref().and_then(read_notes);
        for line in notes.iter().flat_map(|notes| notes.lines()) {
            self.note_unsupported(process::shorten_command(line.split(' ')));
        }
        (self.operations, self.unsupported)
    }

    fn on_open(
        &mut self,
        thread: u32,
        directory: i32,
        path: u64,
        flags: i32,
    ) -> Option<SyscallReply> {
        let path = process::absolute_path(thread, directory, process::read_path(thread, path)?)?;
        if settings::is_setting(&path) {
            return self.on_setting(thread, &path);
        }
        let creates = flags & libc::O_CREAT != 0;
        if programs::is_missing_device(&path.to_string_lossy()) {
            let process = root_process(thread)?;
            // Otherwise the program would write to a new regular file.
            if creates {
                let device = Some(path.display().to_string());
                self.record(&process, KernelFacility::Devices, device);
            }
            self.attempt(&process, KernelFacility::Devices);
        } else if creates {
            identity::limit_zero_fill(thread, 0, self.guard.disk);
        }
        None
    }

    fn on_setting(&mut self, thread: u32, path: &Path) -> Option<SyscallReply> {
        let process = root_process(thread)?;
        if settings::is_action(path) {
            return Some(SyscallReply::OpenNull);
        }
        let is_covered = settings::is_covered(thread, path);
        if !is_covered && settings::is_own(&process, path) {
            return None;
        }
        let subject = Some(path.display().to_string());
        self.record(&process, KernelFacility::Sysctl, subject);
        let is_writable = is_covered || settings::cover_setting(thread, path).is_ok();
        (!is_writable).then_some(SyscallReply::OpenNull)
    }

    /// Never lets the call reach the kernel, because the deny list leaves that to the guard.
    fn on_module(&mut self, thread: u32, file: Option<i32>) -> SyscallReply {
        let Some(process) = WatchedProcess::of_thread(thread) else {
            return SyscallReply::Succeed;
        };
        let words = process.words();
        let mut names = match process.name.as_str() {
            "modprobe" => programs::requested_modules(&words),
            _ => Vec::new(),
        };
        if names.is_empty() {
            let file = file.and_then(|fd| fs::read_link(format!("/proc/{thread}/fd/{fd}")).ok());
            let name = file.as_deref().and_then(Path::file_name);
            let name = name.and_then(|name| name.to_str()?.split('.').next());
            names.extend(name.map(str::to_owned));
        }
        if names.is_empty() {
            self.record(&process, KernelFacility::Modules, None);
        }
        for name in names {
            self.record(&process, KernelFacility::Modules, Some(name));
        }
        SyscallReply::Succeed
    }

    fn on_swap(&mut self, thread: u32, path: u64) -> Option<SyscallReply> {
        let process = root_process(thread)?;
        let path = process::read_path(thread, path)?;
        let path = process::absolute_path(thread, libc::AT_FDCWD, path)?;
        let exists = process::seen_by(thread, &path).exists();
        let subject = exists.then(|| path.display().to_string());
        self.record(&process, KernelFacility::Swap, subject);
        exists.then_some(SyscallReply::Succeed)
    }

    fn on_mount(&mut self, thread: u32, kind: u64, flags: u64) -> Option<SyscallReply> {
        let process =
            root_process(thread).filter(|process| !programs::confines_itself(&process.name))?;
        self.attempt(&process, KernelFacility::Mounts);
        let is_mountable = |kind: PathBuf| MOUNTABLE.iter().any(|one| kind == Path::new(one));
        let is_possible = process.has_capability(CAP_SYS_ADMIN)
            && (flags & CHANGES != 0 || process::read_path(thread, kind).is_none_or(is_mountable));
        // A program may ignore the error. `mount` does not, and its exit tells more.
        if !is_possible && flags & PROPAGATION == 0 && process.name != "mount" {
            self.record(&process, KernelFacility::Mounts, None);
        }
        None
    }

    fn on_file_flags(&mut self, thread: u32, address: u64) -> Option<SyscallReply> {
        let mut flags = [0; 4];
        process::read_memory(thread, address, &mut flags)?;
        if u32::from_ne_bytes(flags) & PROTECTED != 0 {
            let process = root_process(thread)?;
            self.attempt(&process, KernelFacility::Attributes);
            self.record(&process, KernelFacility::Attributes, None);
        }
        None
    }

    /// Notes a command that talks to systemd although the step has not booted.
    fn check_for_systemd(&mut self, process: &WatchedProcess, has_failed: bool) {
        let is_ignored = || {
            let words = process.words();
            // The stand-in has the same name, but it is a script and writes its own note.
            words
                .first()
                .is_some_and(|word| word.ends_with("systemctl"))
                && (programs::needs_systemd(&words) || programs::enables_now(&words))
        };
        let is_unsupported = match process.name.as_str() {
            "systemctl" => self.guard.stand_in_notes.is_some() && is_ignored(),
            name => has_failed && programs::is_systemd_client(name),
        };
        if is_unsupported && !super::is_booted() && !process.has_installer_ancestor() {
            self.note_unsupported(process.command());
        }
    }

    fn note_unsupported(&mut self, command: String) {
        if self.unsupported.len() < REPORTED_MAX && !self.unsupported.contains(&command) {
            self.unsupported.push(command);
        }
    }

    fn attempt(&mut self, process: &WatchedProcess, facility: KernelFacility) {
        if !self.attempts.contains_key(&process.id) && !programs::confines_itself(&process.name) {
            // Successful exits are not reported, so prune dead processes here.
            self.attempts.retain(|known, _| known.is_alive());
            let attempt = (facility, process.name.clone());
            self.attempts.insert(process.id.clone(), attempt);
        }
    }

    /// Records a failed program. Returns whether the script may go on as if it had succeeded.
    fn record_failure(
        &mut self,
        process: &WatchedProcess,
        facility: KernelFacility,
        subjects: Vec<Option<String>>,
    ) -> bool {
        // Settings and mount options are emulated, and judged when the step ends.
        let is_emulated = subjects.iter().all(Option::is_some);
        let is_hidden = is_emulated || self.guard.ignored.contains(&facility);
        let has_subjects = !subjects.is_empty();
        for subject in subjects {
            self.record(process, facility, subject);
        }
        has_subjects && is_hidden && !process.belongs_to_installer()
    }

    fn record(
        &mut self,
        process: &WatchedProcess,
        facility: KernelFacility,
        subject: Option<String>,
    ) {
        if process.belongs_to_installer() {
            return;
        }
        let mut operation = KernelOperation {
            facility,
            outcome: match self.guard.ignored.contains(&facility) {
                true => OperationOutcome::Ignored,
                false => OperationOutcome::Lost,
            },
            command: process.command(),
            caller: process.caller(),
            subject: subject
                .map(|subject| process::shorten_command([subject.as_str()].into_iter())),
        };
        if self.operations.len() >= RECORDS_MAX {
            // Without a subject it cannot be excused, so no operation is lost unnoticed.
            operation.subject = None;
            let is_known = |known_operation: &KernelOperation| known_operation.facility == facility;
            if self.operations[RECORDS_MAX..].iter().any(is_known) {
                return;
            }
        }
        if !self.operations.contains(&operation) {
            self.operations.push(operation);
        }
    }
}

/// Answers `fstrim` with no discarded bytes. Free blocks are in no layer.
fn on_trim(thread: u32, range: u64) -> Option<SyscallReply> {
    root_process(thread)?;
    // The length follows the start.
    process::write_memory(thread, range.checked_add(8)?, &0_u64)?;
    Some(SyscallReply::Succeed)
}

/// An argument of the C type `int`, whose upper half is undefined.
const fn int_argument(argument: u64) -> i32 {
    argument as i32
}

/// The thread's process, if it runs as root.
fn root_process(thread: u32) -> Option<WatchedProcess> {
    WatchedProcess::of_thread(thread).filter(|process| process.is_root)
}

fn read_notes(path: &Path) -> Option<String> {
    let mut bytes = Vec::new();
    let file = path.is_file().then(|| fs::File::open(path).ok())??;
    file.take(NOTES_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
