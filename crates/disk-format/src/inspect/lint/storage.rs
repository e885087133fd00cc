//! Storage rules: mounts, swap and file system growth.

use super::LintFinding;
use super::units::InstalledUnits;
use crate::inspect::disk::{DiskReader, PartitionPurpose};
use crate::inspect::ext4::{Ext4ReadError, InodeKind};

const FSTAB: &str = "etc/fstab";
/// Where installers put a swap file.
const SWAP_FILES: [&str; 4] = ["swapfile", "swap.img", "var/swap", "var/swapfile"];
const UNITS: [&str; 2] = ["etc/systemd/system", "usr/lib/systemd/system"];
const SWAP_FIX: &str = "remove it from the image; swap belongs on Azure's temporary disk (waagent: ResourceDisk.EnableSwap, or cloud-init's mounts)";
/// Files that grow the root partition to the size of the VM's disk, each with the unit that uses it.
const GROWERS: [(&str, Option<&str>); 5] = [
    ("usr/bin/growpart", Some("cloud-init-local.service")),
    ("etc/repart.d/50-root.conf", Some("systemd-repart.service")),
    (
        "usr/lib/repart.d/50-root.conf",
        Some("systemd-repart.service"),
    ),
    (
        "usr/share/initramfs-tools/scripts/local-bottom/growroot",
        None,
    ),
    ("usr/lib/dracut/modules.d/50growroot", None),
];

/// Checks swap, mounts and growth.
///
/// # Errors
/// The file system is damaged.
pub fn check_storage(disk: &DiskReader) -> Result<Vec<LintFinding>, Ext4ReadError> {
    let mut found = Vec::new();
    for (place, partition) in disk.table.partitions().iter().enumerate() {
        if partition.purpose == PartitionPurpose::Swap {
            let at = format!("partition {}", place + 1);
            found.push(LintFinding::error(
                "no-swap",
                at,
                "it is a swap partition on the OS disk",
                SWAP_FIX,
            ));
        }
    }
    let fstab = disk.text(FSTAB)?.unwrap_or_default();
    for (number, line) in fstab.lines().enumerate() {
        let fields: Vec<_> = line
            .split('#')
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .collect();
        let [device, mount, system, ..] = fields[..] else {
            continue;
        };
        let at = format!("/{FSTAB}:{}", number + 1);
        if system == "swap" {
            found.push(LintFinding::error(
                "no-swap",
                at,
                format!("swap on {device} uses the OS disk"),
                SWAP_FIX,
            ));
        } else if device.starts_with("/dev/")
            && !device.starts_with("/dev/disk/")
            && !device.starts_with("/dev/mapper/")
        {
            found.push(LintFinding::error(
                "root-by-id",
                at,
                format!("{mount} is mounted from {device}, but device names on Azure differ and can change between boots"),
                "use UUID=... or LABEL=... (blkid shows them)",
            ));
        }
    }
    for path in SWAP_FILES {
        if disk
            .find(path)?
            .is_some_and(|found| found.inode.kind == InodeKind::File)
        {
            found.push(LintFinding::error(
                "no-swap",
                format!("/{path}"),
                "it is a swap file on the OS disk",
                SWAP_FIX,
            ));
        }
    }
    for path in disk.paths(&UNITS)? {
        if path.ends_with(".swap") {
            found.push(LintFinding::error(
                "no-swap",
                format!("/{path}"),
                "it is a swap unit",
                SWAP_FIX,
            ));
        }
    }
    let (units, mut grows) = (InstalledUnits::read(disk, "")?, false);
    // repart grows only the partition.
    let grows_file_system = fstab.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        matches!(fields[..], [device, "/", _, options, ..] if !device.starts_with('#') && options.contains("x-systemd.growfs"))
    });
    for (path, unit) in GROWERS {
        if path.contains("repart.d") && !grows_file_system {
            continue;
        }
        grows |= disk.has(path)? && unit.map_or(Ok(true), |unit| units.starts(unit))?;
    }
    if !grows {
        found.push(LintFinding::warning(
            "root-grows",
            "root file system",
            "it is not expanded to the size of the VM's disk at first boot",
            "install cloud-init and cloud-guest-utils, or systemd-repart with a repart.d file and x-systemd.growfs in /etc/fstab",
        ));
    }
    Ok(found)
}
