//! Gives the processes that outlive a step's command time to finish writing.
//!
//! With `exec > >(tee LOG)`, the shell exits while `tee` still has output to write. Ending the
//! sandbox then would cut off the file and the log. Waiting for every process would never end if
//! the step has started a daemon. So the step ends once the remaining processes have stopped writing.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::memory::now_ms;

/// The interval between samples.
pub(crate) const SAMPLE_MS: i64 = 10;
/// Maximum number of processes named in the log.
const NAMED_MAX: usize = 8;

/// How long remaining processes are awaited.
#[derive(Clone, Copy, Debug)]
struct Patience {
    /// After their last write.
    idle_ms: i64,
    /// After the command's exit.
    total_ms: i64,
}

/// While a process holds the step's output. An SSH session would wait for it too.
const WITH_OUTPUT: Patience = Patience {
    idle_ms: 5_000,
    total_ms: 30_000,
};
const DETACHED: Patience = Patience {
    idle_ms: 250,
    total_ms: 10_000,
};

impl Patience {
    fn is_over(self, idle_ms: i64, total_ms: i64) -> bool {
        idle_ms >= self.idle_ms || total_ms >= self.total_ms
    }
}

/// The wait after a command's exit.
#[derive(Debug)]
pub(crate) struct OutputDrain {
    /// A booted system stops its services itself, at its shutdown.
    is_booted: bool,
    began_ms: i64,
    next_sample_ms: i64,
    last_write_ms: i64,
    /// The bytes that the processes had written at the last sample.
    written: u64,
}

impl OutputDrain {
    pub(crate) fn new(is_booted: bool) -> OutputDrain {
        let now = now_ms();
        OutputDrain {
            is_booted,
            began_ms: now,
            next_sample_ms: now,
            last_write_ms: now,
            written: 0,
        }
    }

    /// Takes a sample if one is due, and returns whether the step can end. It then logs the
    /// processes that are left.
    pub(crate) fn is_finished(&mut self) -> bool {
        let now = now_ms();
        if now < self.next_sample_ms {
            return false;
        }
        self.next_sample_ms = now + SAMPLE_MS;
        let mut left = other_processes();
        if self.is_booted {
            left.retain(|process| is_outside_services(*process) || holds_output(*process));
        }
        if left.is_empty() {
            return true;
        }
        let total_written: u64 = left.iter().map(|process| bytes_written(*process)).sum();
        if total_written != self.written {
            (self.written, self.last_write_ms) = (total_written, now);
        }
        let (idle_ms, total_ms) = (now - self.last_write_ms, now - self.began_ms);
        let is_over = DETACHED.is_over(idle_ms, total_ms)
            && (WITH_OUTPUT.is_over(idle_ms, total_ms)
                || !left.iter().any(|process| holds_output(*process)));
        if is_over {
            for line in left
                .iter()
                .filter_map(|id| describe_process(*id))
                .take(NAMED_MAX)
            {
                let advice = match self.is_booted {
                    true => "; to keep it for the next step, start it with `systemd-run`",
                    false => "",
                };
                // The reader may be gone.
                let _ = writeln!(std::io::stderr(), "{line}{advice}");
            }
        }
        is_over
    }
}

pub(crate) fn other_processes() -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.filter(|id| *id != std::process::id()).collect()
}

/// Whether a process of a booted system is neither systemd nor part of a service. `su -` and
/// `systemd-run --scope` move processes to groups of their own.
pub(crate) fn is_outside_services(process: u32) -> bool {
    let groups = fs::read_to_string(format!("/proc/{process}/cgroup")).unwrap_or_default();
    let group = groups.lines().find(|line| line.starts_with("0::"));
    group.is_some_and(|group| !group.contains(".service") && !group.ends_with("/init.scope"))
}

fn open_descriptors(process: u32) -> impl Iterator<Item = fs::DirEntry> {
    let entries = fs::read_dir(format!("/proc/{process}/fd"));
    entries.into_iter().flatten().flatten()
}

/// Whether a process has this one's standard output or error open.
fn holds_output(process: u32) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    let output = ["/proc/self/fd/1", "/proc/self/fd/2"].map(|path| identity(Path::new(path)));
    let mut open = open_descriptors(process).map(|entry| identity(&entry.path()));
    open.any(|file| file.is_some() && output.contains(&file))
}

/// What a process and the children that it has awaited have written.
fn bytes_written(process: u32) -> u64 {
    let counters = fs::read_to_string(format!("/proc/{process}/io")).unwrap_or_default();
    let count = counters
        .lines()
        .find_map(|line| line.strip_prefix("wchar: "));
    count.and_then(|count| count.parse().ok()).unwrap_or(0)
}

/// The log's line about a process, with the files that it has open for writing.
fn describe_process(process: u32) -> Option<String> {
    let name = fs::read_to_string(format!("/proc/{process}/comm")).ok()?;
    // The mode of a descriptor's link shows how the file was opened.
    let is_written = |entry: &fs::DirEntry| {
        entry.metadata().is_ok_and(|link| link.mode() & 0o200 != 0) && entry.path().is_file()
    };
    let files = open_descriptors(process).filter(is_written);
    let files = files.filter_map(|entry| fs::read_link(entry.path()).ok());
    let mut files: Vec<String> = files.map(|path| path.display().to_string()).collect();
    files.dedup();
    files.truncate(NAMED_MAX);
    let detail = match files.is_empty() {
        true => String::new(),
        false => format!(" and may not have finished writing {}", files.join(", ")),
    };
    Some(format!(
        "oast: terminating `{}`, which outlived the step's command{detail}; to let it finish, `wait` for it",
        name.trim_end()
    ))
}
