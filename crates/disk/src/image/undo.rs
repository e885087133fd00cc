//! What a patch has overwritten, so that the disk can be returned to its earlier bytes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, fallocate};

use crate::layer::{LayerIndex, LayerNode};

/// Recording makes a patch about three times slower. For a layer with more content than this,
/// copying and reading the whole disk is faster.
const RECORDED_BYTES_MAX: u64 = 256 << 20;
/// The unit in which old content is tested for zeros.
const BLOCK_BYTES: usize = 4096;

/// The written byte ranges of a disk, or `None` if they are unknown.
pub type WrittenRanges = Option<Vec<Range<u64>>>;

/// Whether a patch of this layer is too large to be recorded.
pub fn is_too_large_to_undo(index: &LayerIndex) -> bool {
    let sizes = index.entries().iter().map(|entry| match entry.node {
        LayerNode::File { size, .. } => size,
        _ => 0,
    });
    sizes.sum::<u64>() > RECORDED_BYTES_MAX
}

/// The bytes that the patch of one layer has overwritten. New files mostly replace zeros, which
/// take no space here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LayerUndo {
    pieces: Vec<OldPiece>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct OldPiece {
    range: Range<u64>,
    /// Empty if the range held only zeros.
    content: Vec<u8>,
}

impl LayerUndo {
    /// Records that the disk held `content` at `offset`.
    pub(super) fn record(&mut self, mut offset: u64, content: &[u8]) {
        for block in content.chunks(BLOCK_BYTES) {
            let is_zero = block == &[0; BLOCK_BYTES][..block.len()];
            let (saved_content, end) = (
                if is_zero { &[] } else { block },
                offset + block.len() as u64,
            );
            match self.pieces.last_mut() {
                Some(last) if last.range.end == offset && last.content.is_empty() == is_zero => {
                    last.range.end = end;
                    last.content.extend_from_slice(saved_content);
                }
                _ => self.pieces.push(OldPiece {
                    range: offset..end,
                    content: saved_content.to_vec(),
                }),
            }
            offset = end;
        }
    }

    /// Adds a later patch, so that this record undoes both. Bytes that it has already are left out.
    pub fn extend(&mut self, later: &LayerUndo) {
        let mut known: Vec<Range<u64>> = self.ranges().collect();
        known.sort_by_key(|range| range.start);
        known.dedup_by(|next, joined| {
            let is_joined = next.start <= joined.end;
            if is_joined {
                joined.end = joined.end.max(next.end);
            }
            is_joined
        });
        for OldPiece { range, content } in &later.pieces {
            let first = known.partition_point(|own| own.end <= range.start);
            let inside = known[first..]
                .iter()
                .take_while(|own| own.start < range.end);
            let mut start = range.start;
            for own in inside.chain([&(range.end..range.end)]) {
                if start < own.start {
                    let part = (start - range.start) as usize..(own.start - range.start) as usize;
                    let content = content.get(part).unwrap_or_default().to_vec();
                    self.pieces.push(OldPiece {
                        range: start..own.start,
                        content,
                    });
                }
                start = own.end;
            }
        }
    }

    /// The ranges that the patch wrote, and that [`LayerUndo::apply`] writes.
    pub fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.pieces.iter().map(|piece| piece.range.clone())
    }

    /// Removes the layer from a disk whose topmost layer it is.
    ///
    /// # Errors
    /// The disk cannot be written.
    pub fn apply(&self, disk: &File) -> io::Result<()> {
        // If a range was recorded twice, the first record is the older content.
        for OldPiece { range, content } in self.pieces.iter().rev() {
            match content.is_empty() {
                true => write_zeros(disk, range.clone())?,
                false => disk.write_all_at(content, range.start)?,
            }
        }
        Ok(())
    }

    /// For each piece: its start, its end and the length of its content, then the content.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for OldPiece { range, content } in &self.pieces {
            for number in [range.start, range.end, content.len() as u64] {
                bytes.extend_from_slice(&number.to_le_bytes());
            }
            bytes.extend_from_slice(content);
        }
        bytes
    }

    /// Decodes the output of [`LayerUndo::encode`]. Returns `None` if the bytes are invalid.
    pub fn decode(mut bytes: &[u8]) -> Option<LayerUndo> {
        let mut pieces = Vec::new();
        while !bytes.is_empty() {
            let mut number = || {
                let (number, rest) = bytes.split_first_chunk()?;
                bytes = rest;
                Some(u64::from_le_bytes(*number))
            };
            let (range, length) = (number()?..number()?, number()?);
            if range.is_empty() || (length != 0 && length != range.end - range.start) {
                return None;
            }
            let content = bytes.split_off(..usize::try_from(length).ok()?)?.to_vec();
            pieces.push(OldPiece { range, content });
        }
        Some(LayerUndo { pieces })
    }
}

/// Makes a range a hole, or fills it with zeros where the file system has no holes.
fn write_zeros(disk: &File, range: Range<u64>) -> io::Result<()> {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    if fallocate(disk, hole, range.start, range.end - range.start).is_ok() {
        return Ok(());
    }
    for offset in range.clone().step_by(BLOCK_BYTES) {
        let length = (range.end - offset).min(BLOCK_BYTES as u64) as usize;
        disk.write_all_at(&[0; BLOCK_BYTES][..length], offset)?;
    }
    Ok(())
}

/// What patching one or more layers has changed in a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskChanges {
    /// The ranges in which the disk may differ from its parent.
    pub written: WrittenRanges,
    /// The records of as many of the topmost layers as can be removed again, the lowest first.
    pub undo: Vec<LayerUndo>,
}

impl DiskChanges {
    pub(super) const NONE: DiskChanges = DiskChanges {
        written: Some(Vec::new()),
        undo: Vec::new(),
    };

    /// Adds the next layer's patch, which is `None` if it was not recorded.
    pub(super) fn push(&mut self, undo: Option<LayerUndo>) {
        let Some(undo) = undo else {
            (self.written, self.undo) = (None, Vec::new());
            return;
        };
        if let Some(written_ranges) = &mut self.written {
            written_ranges.extend(undo.ranges());
        }
        self.undo.push(undo);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_restores_data_and_zeros_and_stores_only_the_data() {
        let old = [vec![7; 5000], vec![0; 1 << 20], vec![9; 100]].concat();
        let mut undo = LayerUndo::default();
        undo.record(4096, &old);
        undo.record(4096, &[1; 10]);
        let encoded = undo.encode();
        assert!(encoded.len() < 4 * BLOCK_BYTES, "{}", encoded.len());

        let disk = tempfile::tempfile().unwrap();
        disk.write_all_at(&vec![5; old.len() + 8192], 0).unwrap();
        LayerUndo::decode(&encoded).unwrap().apply(&disk).unwrap();
        let mut found = vec![0; old.len() + 8192];
        disk.read_exact_at(&mut found, 0).unwrap();
        assert!(found == [&[5; 4096][..], &old, &[5; 4096]].concat());

        for length in [1, 23, 25, encoded.len() - 1] {
            assert_eq!(LayerUndo::decode(&encoded[..length]), None, "{length}");
        }
    }
}
