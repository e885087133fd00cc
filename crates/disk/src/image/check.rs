//! The static test tier: checks on a disk that do not boot it.

use std::fs::File;
use std::io;

use camino::{Utf8Path, Utf8PathBuf};
use oast_disk_format::{gpt, uki};

use super::ext4::{self, PartitionLocation};
use super::tool::ToolError;
use super::{boot, esp, vhd};

/// The sections that the stub needs to boot Linux.
const SECTIONS: [&str; 3] = [".linux", ".initrd", ".cmdline"];
const MIB: u64 = 1 << 20;

/// A disk that passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedDisk {
    /// Bytes of the raw disk.
    pub disk_bytes: u64,
    /// Whether a VHD footer follows.
    pub vhd: bool,
    /// The byte offset of the root file system.
    pub root_start: u64,
    pub root_len: u64,
}

/// A failed disk check.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("cannot read {path}")]
    Io {
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
    #[error(
        "{path} is not a valid disk: {what}; it is only a cached copy, so remove it and bake again"
    )]
    Bad { path: Utf8PathBuf, what: String },
    #[error(transparent)]
    Tool(#[from] ToolError),
}

/// Checks partition tables, boot loader, root file system and, if there is one, the VHD footer.
pub fn check_disk(path: &Utf8Path) -> Result<CheckedDisk, CheckError> {
    let io = |err| CheckError::Io {
        path: path.to_owned(),
        err,
    };
    let bad = |what: String| CheckError::Bad {
        path: path.to_owned(),
        what,
    };
    let file = File::open(path).map_err(io)?;
    let len = file.metadata().map_err(io)?.len();
    let has_footer = len % MIB == vhd::FOOTER_BYTES;
    if has_footer {
        vhd::check_footer(&file, len).map_err(bad)?;
    } else if len == 0 || len % MIB != 0 {
        return Err(bad(format!(
            "its size ({len} bytes) is not a multiple of 1 MiB"
        )));
    }
    let disk = if has_footer {
        len - vhd::FOOTER_BYTES
    } else {
        len
    };

    let partitions = gpt::read_table(&file, disk, false).map_err(bad)?;
    if gpt::read_table(&file, disk, true).map_err(bad)? != partitions {
        return Err(bad("its two partition tables differ".to_owned()));
    }
    let find = |kind, name| {
        let partition_entry = partitions.iter().find(|partition| partition.is(kind));
        let partition_entry =
            partition_entry.ok_or_else(|| bad(format!("it has no {name} partition")))?;
        if partition_entry.start % MIB != 0 {
            return Err(bad(format!("its {name} partition is not aligned to 1 MiB")));
        }
        Ok(partition_entry)
    };
    let boot = find(gpt::TYPE_ESP, "EFI system")?;
    let (loader, missing) =
        esp::read_boot_loader(&file, boot.start, boot.len, boot::missing_boot_chain_part).map_err(
            |err| {
                bad(format!(
                    "its EFI system partition has no readable boot loader ({err})"
                ))
            },
        )?;
    let sections = uki::check_sections(&loader.head, loader.len)
        .map_err(|err| bad(format!("its boot loader is invalid: {err}")))?;
    let has = |name: &str| {
        let mut with_content = sections.iter().filter(|section| section.virtual_size > 0);
        with_content.any(|section| section.name == name)
    };
    // A loader that is not a unified kernel image starts a signed chain, whose files must be next
    // to it.
    if let (Some(required_section), Some(file)) = (
        SECTIONS
            .iter()
            .find(|required_section| !has(required_section)),
        missing,
    ) {
        return Err(bad(format!(
            "its boot loader has no {required_section}, and there is no {file} beside it"
        )));
    }
    let root = find(gpt::TYPE_ROOT_X86_64, "root")?;
    let place = PartitionLocation {
        disk: path,
        offset: root.start,
        len: root.len,
    };
    if let Some(complaint) = ext4::check_file_system(place)? {
        return Err(bad(format!("its root file system has errors: {complaint}")));
    }
    Ok(CheckedDisk {
        disk_bytes: disk,
        vhd: has_footer,
        root_start: root.start,
        root_len: root.len,
    })
}
