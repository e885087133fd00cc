//! The `.undo` file of a cached disk, which leads back to the disks of its lower layers.
//!
//! It is a stack with one record per layer, the topmost last:
//!
//! ```text
//! key of the disk below the layer (32 bytes), length (u64), LayerUndo
//! ```

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::Digest;
use oast_daemon::staging::remove_if_exists;
use oast_disk::image::LayerUndo;

const HEADER_BYTES: u64 = 40;

/// The path of a disk's history.
pub(super) fn history_path(disk: &Utf8Path) -> Utf8PathBuf {
    disk.with_extension("undo")
}

/// Removes what is known of an earlier disk at this path. It may have outlived a crash, and two
/// disks with one key can differ in their blocks.
pub(super) fn forget_disk(disk: &Utf8Path) -> io::Result<()> {
    let mut endings = ["undo", "tree", "json"].into_iter();
    endings.try_for_each(|ending| remove_if_exists(&disk.with_extension(ending)))
}

/// The earlier states to which a disk can be returned.
#[derive(Debug, Default)]
pub(super) struct DiskHistory {
    /// The key of each state, and the offset of the record that leads to it.
    states: Vec<(Digest, u64)>,
    length: u64,
}

impl DiskHistory {
    /// Reads the headers. A missing or damaged file is an empty history.
    pub(super) fn of(disk: &Utf8Path) -> DiskHistory {
        Self::read(disk).unwrap_or_default()
    }

    fn read(disk: &Utf8Path) -> Option<DiskHistory> {
        let file = File::open(history_path(disk)).ok()?;
        let (length, mut offset) = (file.metadata().ok()?.len(), 0);
        let mut states = Vec::new();
        while offset < length {
            let (mut key, mut size) = ([0; 32], [0; 8]);
            file.read_exact_at(&mut key, offset).ok()?;
            file.read_exact_at(&mut size, offset + 32).ok()?;
            states.push((Digest::from_bytes(key), offset));
            offset = (offset + HEADER_BYTES).checked_add(u64::from_le_bytes(size))?;
        }
        (offset == length).then_some(DiskHistory { states, length })
    }

    /// Whether the disk can be returned to the one with this key.
    pub(super) fn leads_to(&self, key: Digest) -> bool {
        self.states.iter().any(|(state, _)| *state == key)
    }

    /// The length of the history up to the state `key`, and the records that lead back to that
    /// state, the topmost first. There are none if `key` is not an earlier state.
    pub(super) fn split(&self, disk: &Utf8Path, key: Digest) -> io::Result<(u64, Vec<LayerUndo>)> {
        let Some(first) = self.states.iter().position(|(state, _)| *state == key) else {
            return Ok((self.length, Vec::new()));
        };
        let file = File::open(history_path(disk))?;
        let (mut end, mut records) = (self.length, Vec::new());
        for (_, start) in self.states[first..].iter().rev() {
            let mut bytes = vec![0; (end - start - HEADER_BYTES) as usize];
            file.read_exact_at(&mut bytes, start + HEADER_BYTES)?;
            records.push(LayerUndo::decode(&bytes).ok_or(io::ErrorKind::InvalidData)?);
            end = *start;
        }
        Ok((end, records))
    }
}

/// Cuts the history in `file` to `kept_bytes` bytes, and adds records with the keys that they lead to.
pub(super) fn extend_history<'a>(
    file: &Utf8Path,
    kept_bytes: u64,
    records: impl Iterator<Item = (&'a Digest, &'a LayerUndo)>,
) -> io::Result<()> {
    let mut file = File::options().append(true).create(true).open(file)?;
    file.set_len(kept_bytes)?;
    for (key, undo) in records {
        let record = undo.encode();
        let length = (record.len() as u64).to_le_bytes();
        file.write_all(&[key.as_bytes().as_slice(), &length, &record].concat())?;
    }
    Ok(())
}
