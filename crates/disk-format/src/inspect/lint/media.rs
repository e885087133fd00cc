//! The file, its footer and its partition table.

use oast_types::vhd::ALIGNMENT;

use super::{LintFinding, UploadMethod};
use crate::inspect::disk::{DiskReader, PartitionTable, VhdFooter};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// The minimum size of an upload to a managed disk, including the footer.
const UPLOAD_MIN: u64 = 20 * MIB + 512;
/// The largest OS disk that Azure supports: 4,095 GiB.
const OS_DISK_MAX: u64 = 4095 * GIB;
/// The VHD type of a fixed disk.
const FIXED: u32 = 2;

/// Checks everything outside the file systems.
pub fn check_media(disk: &DiskReader, way: UploadMethod) -> Vec<LintFinding> {
    let mut findings = Vec::new();
    let file = disk.path.as_str();
    match (disk.footer, way) {
        (Some(footer), UploadMethod::AsIs) => findings.extend(check_footer(disk, footer)),
        (None, UploadMethod::AsIs) => findings.push(LintFinding::error(
            "vhd-fixed",
            file,
            "it has no VHD footer: Azure accepts only fixed VHDs",
            "run `oast image export NAME --format vhd` or `qemu-img convert -O vpc -o \
             subformat=fixed,force_size`",
        )),
        (_, UploadMethod::Exported) => {}
    }
    if !disk.len.is_multiple_of(ALIGNMENT) {
        findings.push(LintFinding::error(
            "size-aligned",
            file,
            format!(
                "the disk is {} bytes, which is not a whole number of MiB, so Azure will reject it",
                disk.len
            ),
            format!(
                "enlarge it with `truncate -s {} FILE` before converting it to a VHD",
                disk.len.next_multiple_of(ALIGNMENT)
            ),
        ));
    }
    if disk.len + 512 < UPLOAD_MIN {
        findings.push(LintFinding::error(
            "size-allowed",
            file,
            format!(
                "the disk is {} bytes, but an upload must be at least 20 MiB",
                disk.len
            ),
            "make the disk larger",
        ));
    }
    if disk.len > OS_DISK_MAX {
        findings.push(LintFinding::error(
            "size-allowed",
            file,
            format!(
                "the disk is {} GiB, but an OS disk can be at most 4,095 GiB",
                disk.len / GIB
            ),
            "shrink it; it grows to the size of the VM's disk at boot",
        ));
    }
    match &disk.table {
        PartitionTable::None { why } => findings.push(LintFinding::error(
            "partition-table",
            "partition table",
            format!("it is missing or unreadable: {why}"),
            "rebuild the image; a bare file system does not boot",
        )),
        PartitionTable::Gpt {
            backup: Some(why), ..
        } => findings.push(LintFinding::warning(
            "partition-table",
            "the GPT at the end of the disk",
            format!("it differs from the primary GPT: {why}"),
            "run `sgdisk --move-second-header FILE` once the disk has its final size",
        )),
        _ => {}
    }
    for (place, partition) in disk.table.partitions().iter().enumerate() {
        if !partition.start.is_multiple_of(MIB) {
            findings.push(LintFinding::warning(
                "partition-aligned",
                format!("partition {}", place + 1),
                format!("it starts at byte {}, which is not aligned to 1 MiB: this doubles the writes on Azure disks", partition.start),
                "partition the disk with 1 MiB alignment (2,048 sectors)",
            ));
        }
    }
    findings
}

fn check_footer(disk: &DiskReader, footer: VhdFooter) -> Vec<LintFinding> {
    let place = "VHD footer";
    let fix = "export it again with `oast image export NAME --format vhd` or `qemu-img convert -O \
        vpc -o subformat=fixed,force_size`";
    let mut findings = Vec::new();
    if !footer.sound {
        findings.push(LintFinding::error(
            "vhd-fixed",
            place,
            "its checksum is wrong",
            fix,
        ));
    }
    if footer.kind != FIXED {
        let what = match footer.kind {
            3 => "dynamic",
            4 => "differencing",
            _ => "unknown",
        };
        findings.push(LintFinding::error(
            "vhd-fixed",
            place,
            format!("it declares a {what} disk: Azure accepts only fixed VHDs"),
            fix,
        ));
    }
    if footer.size != disk.len {
        findings.push(LintFinding::error(
            "vhd-fixed",
            place,
            format!(
                "it declares {} bytes, but the disk has {}",
                footer.size, disk.len
            ),
            fix,
        ));
    }
    findings
}
