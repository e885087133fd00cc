//! Reads debugfs's undo file to find the blocks that it overwrote (e2fsprogs, `lib/ext2fs/undo_io.c`).
//!
//! ```text
//! 0 "E2UNDO02"   8 count of keys u64   24 first block of keys u64   32 block size u32   36 block size of the device u32
//! 64 offset of the file system on the device u64
//! key block: 0xCADECADE u32, checksum u32, 0 u64,
//!            then 16 bytes per key: device block u64, checksum u32, length u32
//! followed by the old contents for its keys, each starting on a block boundary
//! ```
//!
//! All numbers are little-endian.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::undo::LayerUndo;

const MAGIC: &[u8] = b"E2UNDO02";
const KEYS_MAGIC: u32 = 0xcade_cade;
const KEY_BYTES: usize = 16;
const HEADER_BYTES: usize = 72;
/// The largest file system block size.
const BLOCK_BYTES_MAX: u32 = 64 << 10;

/// Adds the old contents in an undo file to `layer_undo`. Returns `None` if its format is not supported.
pub(super) fn read_undo_log(undo: &File, mut layer_undo: LayerUndo) -> Option<LayerUndo> {
    let header = read_bytes_at(undo, 0, HEADER_BYTES)?;
    if !header.starts_with(MAGIC) {
        return None;
    }
    let mut left = usize::try_from(read_u64_le(&header, 8)?).ok()?;
    let (size, device_block) = (
        read_u32_le(&header, 32)?,
        u64::from(read_u32_le(&header, 36)?),
    );
    let (mut place, start) = (read_u64_le(&header, 24)?, read_u64_le(&header, 64)?);
    if !(1..=BLOCK_BYTES_MAX).contains(&size) {
        return None;
    }
    while left > 0 {
        let block = read_bytes_at(undo, place.checked_mul(size.into())?, size as usize)?;
        if read_u32_le(&block, 0)? != KEYS_MAGIC {
            return None;
        }
        place += 1;
        let keys = block.as_chunks::<KEY_BYTES>().0.iter().skip(1);
        for key in keys.take(left) {
            let (first, length) = (read_u64_le(key, 0)?, read_u32_le(key, 12)?);
            let first = first.checked_mul(device_block)?.checked_add(start)?;
            let content = read_bytes_at(undo, place.checked_mul(size.into())?, length as usize)?;
            layer_undo.record(first, &content);
            left -= 1;
            place += u64::from(length.div_ceil(size));
        }
    }
    Some(layer_undo)
}

fn read_bytes_at(file: &File, at: u64, len: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, at).ok()?;
    Some(bytes)
}

fn read_u32_le(bytes: &[u8], at: usize) -> Option<u32> {
    let bytes = bytes.get(at..at + 4)?;
    Some(u32::from_le_bytes(bytes.try_into().ok()?))
}

fn read_u64_le(bytes: &[u8], at: usize) -> Option<u64> {
    let bytes = bytes.get(at..at + 8)?;
    Some(u64::from_le_bytes(bytes.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An undo file with these keys, as debugfs lays it out.
    fn file(keys: &[(u64, u32)]) -> Vec<u8> {
        let mut header = vec![0; 1024];
        header[..8].copy_from_slice(MAGIC);
        header[8..16].copy_from_slice(&(keys.len() as u64).to_le_bytes());
        header[24..32].copy_from_slice(&1_u64.to_le_bytes());
        header[32..36].copy_from_slice(&1024_u32.to_le_bytes());
        header[36..40].copy_from_slice(&4096_u32.to_le_bytes());
        header[64..72].copy_from_slice(&(1_u64 << 20).to_le_bytes());
        for keys in keys.chunks(1024 / KEY_BYTES - 1) {
            let mut block = KEYS_MAGIC.to_le_bytes().to_vec();
            block.resize(KEY_BYTES, 0);
            for (place, length) in keys {
                block.extend(place.to_le_bytes());
                block.extend([0; 4]);
                block.extend(length.to_le_bytes());
            }
            block.resize(1024, 0);
            header.extend(block);
            let old: u32 = keys
                .iter()
                .map(|(_, length)| length.next_multiple_of(1024))
                .sum();
            header.resize(header.len() + old as usize, 7);
        }
        header
    }

    fn read(bytes: &[u8]) -> Option<Vec<std::ops::Range<u64>>> {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        let undo = read_undo_log(&file, LayerUndo::default())?;
        Some(undo.ranges().collect())
    }

    #[test]
    fn every_key_is_a_range_of_the_disk_also_in_further_blocks() {
        let keys: Vec<(u64, u32)> = (0..200)
            .map(|key| (key * 3, 1 + key as u32 % 5000))
            .collect();
        let ranges = read(&file(&keys)).unwrap();
        assert_eq!(ranges.len(), 200);
        for ((place, length), range) in keys.iter().zip(ranges) {
            assert_eq!(range.start, (1 << 20) + place * 4096);
            assert_eq!(range.end - range.start, u64::from(*length));
        }
    }

    #[test]
    fn a_truncated_or_damaged_undo_log_is_rejected() {
        let good = file(&[(1, 4096), (9, 8192)]);
        assert!(read(&good).is_some());
        assert_eq!(read(b""), None);
        assert_eq!(read(&good[..1500]), None, "cut off");
        for at in [0, 8, 24, 32, 1024] {
            let mut bad = good.clone();
            bad[at..at + 4].copy_from_slice(&[0xff; 4]);
            assert_eq!(read(&bad), None, "damaged at {at}");
        }
    }
}
