//! Measures a step's memory use from the sandbox's init, which sees only the step's processes.
//!
//! A cgroup would be exact but needs privileges that few workers have. This module samples a few
//! times per second, so a step can briefly exceed its limit. The OOM killer then picks the step
//! before the worker ([`raise_oom_score`]).

use std::fs;

use rustix::time::{ClockId, clock_gettime};

/// Sampling interval.
const PAUSE_MS: i64 = 200;
/// The OOM score adjustment that makes the kernel kill a step first.
const FIRST_TO_GO: &str = "500";

/// Checks memory use against a limit.
pub(super) struct MemoryMeter {
    limit: u64,
    next_ms: i64,
}

impl MemoryMeter {
    pub(super) fn new(limit: u64) -> MemoryMeter {
        MemoryMeter { limit, next_ms: 0 }
    }

    /// Time until the next sample.
    pub(super) fn pause_ms(&self) -> i64 {
        (self.next_ms - now_ms()).clamp(1, PAUSE_MS)
    }

    /// Takes a sample if one is due, and returns whether the processes exceed the limit.
    pub(super) fn is_exceeded(&mut self) -> bool {
        if now_ms() < self.next_ms {
            return false;
        }
        let processes = other_processes();
        // This counts shared memory repeatedly, so it is a cheap upper bound.
        let at_most: u64 = processes.iter().map(|id| resident_bytes(id)).sum();
        let exceeded = at_most > self.limit
            && processes
                .iter()
                .map(|id| proportional_bytes(id))
                .sum::<u64>()
                > self.limit;
        self.next_ms = now_ms() + PAUSE_MS;
        exceeded
    }
}

/// Makes the OOM killer prefer this process and its children.
pub(super) fn raise_oom_score() {
    // Best effort.
    let _ = fs::write("/proc/self/oom_score_adj", FIRST_TO_GO);
}

pub(super) fn now_ms() -> i64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec * 1_000 + now.tv_nsec / 1_000_000
}

/// Every process but this one.
fn other_processes() -> Vec<String> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names
        .filter(|name| name != "1" && name.bytes().all(|byte| byte.is_ascii_digit()))
        .collect()
}

/// A process's resident memory in bytes, including file-backed and shared pages.
fn resident_bytes(process: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{process}/statm")).unwrap_or_default();
    let pages = text.split(' ').nth(1).and_then(|pages| pages.parse().ok());
    pages.unwrap_or(0_u64) * rustix::param::page_size() as u64
}

/// The memory attributable to a process, with its proportional part of shared memory and without
/// file-backed pages.
fn proportional_bytes(process: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{process}/smaps_rollup")).unwrap_or_default();
    sum_smaps(&text)
}

fn sum_smaps(smaps: &str) -> u64 {
    let kinds = ["Pss_Anon:", "Pss_Shmem:", "SwapPss:"];
    let lines = smaps.lines().filter_map(|line| {
        let (kind, rest) = line.split_once(char::is_whitespace)?;
        let kib: u64 = rest.trim().strip_suffix(" kB")?.parse().ok()?;
        kinds.contains(&kind).then_some(kib * 1024)
    });
    lines.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_usage_excludes_file_pages_and_includes_swap() {
        let text = "55d0-7ffc ---p 00000000 00:00 0    [rollup]\nRss:   9000 kB\nPss:   8000 kB\nPss_Anon:       100 kB\nPss_File:      7000 kB\nPss_Shmem:       20 kB\nSwap: 50 kB\nSwapPss:          3 kB\n";
        assert_eq!(sum_smaps(text), 123 * 1024);
        assert_eq!(sum_smaps(""), 0, "it has ended");
    }
}
