//! The bytes that a farm's member and worker have written, with those of the programs they started.

use std::fs;

use anyhow::{Result, ensure};
use oast_tests::farm::Farm;

/// The kernel's count of dirtied pages, without those of files that were deleted before they reached
/// the disk. A process's count includes the children that it has waited for.
pub(super) fn written_bytes(farm: &Farm) -> Result<u64> {
    let folder = farm.folder().display().to_string();
    let (mut written, mut cancelled, mut found) = (0, 0, 0);
    for entry in fs::read_dir("/proc")?.flatten() {
        let command = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
        let role = command.split('\0').nth(1);
        if !command.contains(&folder) || !matches!(role, Some("worker" | "coordinator")) {
            continue;
        }
        found += 1;
        for line in fs::read_to_string(entry.path().join("io"))?.lines() {
            match line.split_once(": ") {
                Some(("write_bytes", bytes)) => written += bytes.parse::<u64>()?,
                Some(("cancelled_write_bytes", bytes)) => cancelled += bytes.parse::<u64>()?,
                _ => {}
            }
        }
    }
    ensure!(found >= 2, "the member and the worker were not found");
    Ok(written.saturating_sub(cancelled))
}
