//! Disks based on an imported disk: its partitions and boot chain are preserved, and layers are
//! written into its root file system.
//!
//! The engine adds no partitions, boot loader or defaults. A step that changes the kernel or boot
//! configuration must use that system's own mechanisms; the engine only writes the resulting files
//! to the disk.

use std::fs::File;
use std::os::unix::fs::FileExt;

use camino::Utf8Path;
use oast_disk_format::gpt;

use super::check::{CheckError, CheckedDisk};
use super::disk::{DiskError, ParentDisk, finish_with, io_at};
use super::ext4::{self, Ext4Error, PartitionLocation};
use super::merged::{MergedTree, TreeChange};
use super::tool;
use super::undo::DiskChanges;
use crate::layer::{ImportedLayout, UnpackedLayer};

const MIB: u64 = 1 << 20;
/// The highest e2fsck exit code that means all errors were fixed.
const REPAIRED: i32 = 1;
/// Bytes compared and copied at a time.
const PIECE_BYTES: usize = 1 << 20;

impl ImportedLayout {
    fn place<'a>(&self, disk: &'a Utf8Path) -> PartitionLocation<'a> {
        PartitionLocation {
            disk,
            offset: self.root_start,
            len: self.root_len,
        }
    }

    /// Rejects a change that a mounted partition would hide.
    fn reject_hidden(&self, change: &TreeChange<'_>) -> Result<(), DiskError> {
        let path = match change {
            TreeChange::ClearBlock(_) => return Ok(()),
            TreeChange::Create(entry)
            | TreeChange::Redate(entry)
            | TreeChange::Update { entry, .. } => entry.path.as_str(),
            TreeChange::Remove(path)
            | TreeChange::RemoveFolder(path)
            | TreeChange::FreeAttributes(path) => path,
        };
        let inside = |folder: &&String| {
            path.strip_prefix(folder.as_str())
                .is_some_and(|rest| rest.starts_with('/'))
        };
        match self.apart.iter().find(inside) {
            None => Ok(()),
            Some(folder) => Err(DiskError::Apart {
                path: path.to_owned(),
                folder: folder.clone(),
            }),
        }
    }
}

/// Writes the layers that `parent` lacks into a copy of it, and checks the copy. `out` must not
/// exist.
pub fn patch_imported(
    parent: ParentDisk<'_>,
    imported_layout: &ImportedLayout,
    layers: &[UnpackedLayer],
    out: &Utf8Path,
) -> Result<DiskChanges, DiskError> {
    let work = |partial: &Utf8Path| {
        (parent.copy)(parent.path, partial).map_err(io_at("copy the disk to", partial))?;
        let mut disk_changes = DiskChanges::NONE;
        let mut merged = MergedTree::default();
        for (at, layer) in layers.iter().enumerate() {
            let changes = merged.apply(at, &layer.index);
            if at < parent.layers {
                continue;
            }
            changes
                .iter()
                .try_for_each(|change| imported_layout.reject_hidden(change))?;
            let place = imported_layout.place(partial);
            let changed = ext4::change_recorded(place, &changes, &layer.index, &layer.root);
            let changed = changed.map_err(|err| match err {
                Ext4Error::Full { mib } => DiskError::KeptFull { mib },
                err => err.into(),
            })?;
            disk_changes.push(changed);
        }
        Ok(disk_changes)
    };
    finish_with(out, work, |partial| {
        check_imported(partial, imported_layout).map(drop)
    })
}

/// The static test tier for an imported disk: the checks that are possible without booting it.
pub fn check_imported(
    path: &Utf8Path,
    imported_layout: &ImportedLayout,
) -> Result<CheckedDisk, CheckError> {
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
    if len == 0 || len % MIB != 0 {
        return Err(bad(format!(
            "its size ({len} bytes) is not a multiple of 1 MiB"
        )));
    }
    // A legacy partition table has no checksums.
    if let Ok(partitions) = gpt::read_table(&file, len, false)
        && gpt::read_table(&file, len, true).map_err(bad)? != partitions
    {
        return Err(bad("its two partition tables differ".to_owned()));
    }
    if let Some(complaint) = ext4::check_file_system(imported_layout.place(path))? {
        return Err(bad(format!("its root file system has errors: {complaint}")));
    }
    Ok(CheckedDisk {
        disk_bytes: len,
        vhd: false,
        root_start: imported_layout.root_start,
        root_len: imported_layout.root_len,
    })
}

/// Grows a disk to `len`, a multiple of 1 MiB.
pub fn grow_disk(disk: &Utf8Path, len: u64) -> std::io::Result<()> {
    let file = File::options().read(true).write(true).open(disk)?;
    let old = file.metadata()?.len();
    match gpt::read_table(&file, old, false) {
        Ok(_) => gpt::grow_disk(&file, len),
        Err(_) => file.set_len(len),
    }
}

/// Replays a file system's journal and makes safe repairs. `Some` describes the errors that remain.
///
/// After a journal replay, e2fsck reopens the file system and loses its offset in the disk. It
/// therefore works on a copy, whose changes are written back.
pub fn repair_file_system(
    disk: &Utf8Path,
    start: u64,
    len: u64,
) -> Result<Option<String>, DiskError> {
    let copy = disk.with_extension("repaired");
    let repaired = (|| {
        let whole = File::options()
            .read(true)
            .write(true)
            .open(disk)
            .map_err(io_at("open", disk))?;
        let part = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&copy)
            .map_err(io_at("create", &copy))?;
        part.set_len(len).map_err(io_at("create", &copy))?;
        copy_differing_pieces(&whole, start, &part, 0, len).map_err(io_at("write", &copy))?;
        let output = tool::run("e2fsck", &["-p", copy.as_str()], None).map_err(Ext4Error::from)?;
        if output.code > REPAIRED || output.code < 0 {
            return Ok(Some(output.combined_output()));
        }
        copy_differing_pieces(&part, 0, &whole, start, len).map_err(io_at("write", disk))?;
        Ok(None)
    })();
    let _ = std::fs::remove_file(&copy);
    repaired
}

/// Writes the pieces of `from` that differ to `to`.
fn copy_differing_pieces(
    from: &File,
    from_at: u64,
    to: &File,
    to_at: u64,
    len: u64,
) -> std::io::Result<()> {
    let mut pieces = [vec![0; PIECE_BYTES], vec![0; PIECE_BYTES]];
    let mut at = 0;
    while at < len {
        let size = usize::try_from((len - at).min(PIECE_BYTES as u64)).expect("a piece");
        let [new, old] = &mut pieces;
        from.read_exact_at(&mut new[..size], from_at + at)?;
        to.read_exact_at(&mut old[..size], to_at + at)?;
        if new[..size] != old[..size] {
            to.write_all_at(&new[..size], to_at + at)?;
        }
        at += size as u64;
    }
    Ok(())
}
