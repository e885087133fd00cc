//! The processes that the watch inspects, through `/proc` and their memory.

use std::ffi::OsString;
use std::fs;
use std::iter;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// Programs whose scripts probe for services and kernel features that may be absent.
/// The kernel keeps 15 characters of a name.
const INSTALLERS: [&str; 15] = [
    "dpkg",
    "dpkg-reconfigur",
    "dnf-3",
    "dnf5",
    "microdnf",
    "tdnf",
    "apt",
    "apt-get",
    "aptitude",
    "rpm",
    "dnf",
    "yum",
    "zypper",
    "apk",
    "pacman",
];
/// Programs that only start the command in their arguments or script.
pub(super) const WRAPPERS: [&str; 15] = [
    "ash", "bash", "dash", "env", "nice", "nohup", "runuser", "setpriv", "sh", "su", "sudo",
    "time", "timeout", "xargs", "zsh",
];
/// Name prefixes of the programs that run a whole step.
const STEP_RUNNERS: [&str; 4] = ["ansible", "oast", "python", "script_"];
/// Maximum ancestors to inspect; deeper than any script nests.
const ANCESTORS_MAX: usize = 64;
/// Maximum length of a reported command.
const COMMAND_BYTES: usize = 300;
/// Memory is readable in blocks of at least this size.
const PAGE_BYTES: u64 = 4096;

pub(super) const CAP_NET_ADMIN: u32 = 12;
pub(super) const CAP_SYS_ADMIN: u32 = 21;

/// Identifies a process. PIDs are reused, so it includes the start time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProcessId {
    pub id: u32,
    began: String,
}

impl ProcessId {
    pub fn is_alive(&self) -> bool {
        start_time(self.id).is_some_and(|began| began == self.began)
    }
}

/// A sandbox process, as described by `/proc`.
#[derive(Debug)]
pub(super) struct WatchedProcess {
    pub id: ProcessId,
    pub name: String,
    /// Whether its real user is root. `mount` is set-user-ID, and refuses other users by itself.
    pub is_root: bool,
    capabilities: u64,
    parent: u32,
}

impl WatchedProcess {
    /// The process of a thread.
    pub fn of_thread(thread: u32) -> Option<WatchedProcess> {
        let status = fs::read(format!("/proc/{thread}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.map(|value| value.trim_start_matches(':').trim())
        };
        let id: u32 = field("Tgid")?.parse().ok()?;
        if id != thread {
            return WatchedProcess::of_thread(id);
        }
        Some(WatchedProcess {
            id: ProcessId {
                id,
                began: start_time(id)?,
            },
            name: field("Name")?.to_owned(),
            is_root: field("Uid")?.split_whitespace().next()? == "0",
            capabilities: u64::from_str_radix(field("CapEff")?, 16).ok()?,
            parent: field("PPid")?.parse().ok()?,
        })
    }

    pub const fn has_capability(&self, capability: u32) -> bool {
        self.capabilities & (1 << capability) != 0
    }

    /// The program and its arguments.
    pub fn words(&self) -> Vec<String> {
        let bytes = fs::read(format!("/proc/{}/cmdline", self.id.id)).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let words = text.split_terminator('\0');
        match self.name.as_str() {
            "sysctl" => with_assignments(words),
            _ => words.map(str::to_owned).collect(),
        }
    }

    pub fn command(&self) -> String {
        let words = self.words();
        // BusyBox runs some programs in a copy of its shell, whose arguments stay.
        match words.iter().any(|word| word.contains(&self.name)) {
            true => shorten_command(words.iter().map(String::as_str)),
            false => self.name.clone(),
        }
    }

    /// The nearest ancestor that a user would recognize as their command.
    pub fn caller(&self) -> Option<String> {
        let mut ancestors = self.ancestors().filter(|process| process.parent != 0);
        let caller = ancestors.find(|process| !WRAPPERS.contains(&process.name.as_str()))?;
        let runs_step = |prefix: &&str| caller.name.starts_with(*prefix);
        (!STEP_RUNNERS.iter().any(runs_step)).then(|| caller.command())
    }

    /// Whether it is a package manager, or was started by one.
    pub fn belongs_to_installer(&self) -> bool {
        let is_installer = |process: &WatchedProcess| INSTALLERS.contains(&process.name.as_str());
        self.ancestors().any(|process| is_installer(&process)) || is_installer(self)
    }

    /// Whether a package manager started it.
    pub fn has_installer_ancestor(&self) -> bool {
        self.ancestors()
            .any(|process| INSTALLERS.contains(&process.name.as_str()))
    }

    fn ancestors(&self) -> impl Iterator<Item = WatchedProcess> {
        let parent = WatchedProcess::of_thread(self.parent);
        iter::successors(parent, |process| WatchedProcess::of_thread(process.parent))
            .take(ANCESTORS_MAX)
    }
}

/// Repairs the arguments of `sysctl`, which overwrites the `=` of each with a separator.
fn with_assignments<'a>(words: impl Iterator<Item = &'a str>) -> Vec<String> {
    const SECTIONS: [&str; 8] = ["abi", "debug", "dev", "fs", "kernel", "net", "user", "vm"];
    let is_key = |word: &str| {
        let section = word.split_once(['.', '/']).map(|(section, _)| section);
        section.is_some_and(|section| SECTIONS.contains(&section)) && !word.contains('=')
    };
    let is_value = |word: &str| {
        let is_option = word.starts_with('-') && word.parse::<i64>().is_err();
        !is_option && !is_key(word.split('=').next().unwrap_or(word))
    };
    let mut joined: Vec<String> = Vec::new();
    for word in words {
        match joined.last_mut() {
            Some(last) if is_key(last) && is_value(word) => last.extend(["=", word]),
            _ => joined.push(word.to_owned()),
        }
    }
    joined
}

/// Joins the first words of a command. A word is never cut, because half of a secret is not masked.
pub(super) fn shorten_command<'a>(words: impl Iterator<Item = &'a str>) -> String {
    let mut command = String::new();
    for word in words {
        if command.len() + word.len() > COMMAND_BYTES || word.contains(char::is_control) {
            command.push_str("... ");
            break;
        }
        command.push_str(word);
        command.push(' ');
    }
    command.pop();
    command
}

/// A process's start time in the kernel's own unit, from the 22nd field. The second field may
/// contain anything within its parentheses.
fn start_time(process: u32) -> Option<String> {
    let stat = fs::read(format!("/proc/{process}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_whitespace().nth(19).map(str::to_owned)
}

/// Fills `buffer` from a thread's memory.
pub(super) fn read_memory(thread: u32, address: u64, buffer: &mut [u8]) -> Option<()> {
    let local = libc::iovec {
        iov_base: buffer.as_mut_ptr().cast(),
        iov_len: buffer.len(),
    };
    let (thread, remote) = remote_range(thread, address, buffer.len())?;
    // SAFETY: the local range is the buffer. The kernel checks the remote range.
    let read = unsafe { libc::process_vm_readv(thread, &local, 1, &remote, 1, 0) };
    (usize::try_from(read) == Ok(buffer.len())).then_some(())
}

/// Copies a structure of the kernel's interface into a thread's memory.
pub(super) fn write_memory<T: Copy>(thread: u32, address: u64, value: &T) -> Option<()> {
    let local = libc::iovec {
        iov_base: std::ptr::from_ref(value).cast_mut().cast(),
        iov_len: size_of::<T>(),
    };
    let (thread, remote) = remote_range(thread, address, size_of::<T>())?;
    // SAFETY: the local range is the value, which is only read. The kernel checks the remote range.
    let bytes_written = unsafe { libc::process_vm_writev(thread, &local, 1, &remote, 1, 0) };
    (usize::try_from(bytes_written) == Ok(size_of::<T>())).then_some(())
}

fn remote_range(thread: u32, address: u64, len: usize) -> Option<(libc::pid_t, libc::iovec)> {
    let range = libc::iovec {
        iov_base: std::ptr::without_provenance_mut(usize::try_from(address).ok()?),
        iov_len: len,
    };
    Some((thread.try_into().ok()?, range))
}

/// Reads a C string that is no longer than a path.
pub(super) fn read_path(thread: u32, address: u64) -> Option<PathBuf> {
    let mut text = Vec::new();
    for _ in 0..2 {
        let next = address.checked_add(text.len() as u64)?;
        let mut block = vec![0; usize::try_from(PAGE_BYTES - next % PAGE_BYTES).ok()?];
        read_memory(thread, next, &mut block)?;
        text.extend(block);
        if let Some(end) = text.iter().position(|byte| *byte == 0) {
            text.truncate(end);
            return Some(OsString::from_vec(text).into());
        }
    }
    None
}

/// Makes a thread's path absolute. `directory` is the descriptor argument of `openat`.
pub(super) fn absolute_path(thread: u32, directory: i32, path: PathBuf) -> Option<PathBuf> {
    let start = match directory {
        _ if path.is_absolute() => return Some(path.components().collect()),
        libc::AT_FDCWD => format!("/proc/{thread}/cwd"),
        _ => format!("/proc/{thread}/fd/{directory}"),
    };
    Some(fs::read_link(start).ok()?.join(path).components().collect())
}

/// The path under which the watch finds an absolute path of a thread, whose mounts may differ.
pub(super) fn seen_by(thread: u32, path: &std::path::Path) -> PathBuf {
    let mut full = OsString::from(format!("/proc/{thread}/root"));
    full.push(path);
    full.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysctl_assignments_are_distinguished_from_queries() {
        for (seen, wanted) in [
            ("sysctl -w vm.a 7 fs.b -1", "sysctl -w vm.a=7 fs.b=-1"),
            (
                "sysctl kernel.a /var/core vm.b=2",
                "sysctl kernel.a=/var/core vm.b=2",
            ),
            ("sysctl vm.a net/b -n", "sysctl vm.a net/b -n"),
        ] {
            assert_eq!(with_assignments(seen.split(' ')).join(" "), wanted);
        }
    }

    #[test]
    fn a_long_command_loses_whole_words() {
        let long = "x".repeat(COMMAND_BYTES);
        assert_eq!(
            shorten_command(["mount", "-o", &long].into_iter()),
            "mount -o ..."
        );
        assert_eq!(
            shorten_command(["sh", "-c", "a\nb"].into_iter()),
            "sh -c ..."
        );
        assert_eq!(
            shorten_command(["swapon", "/swap"].into_iter()),
            "swapon /swap"
        );
    }
}
