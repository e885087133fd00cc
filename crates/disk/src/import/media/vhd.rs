//! VHD: a fixed one is a disk with a footer, a dynamic one has a table of blocks.
//!
//! ```text
//! fixed     disk                                                          footer
//! dynamic   copy of the footer, header, table: sector of each block, blocks: bitmap + data, footer
//! ```

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::{MediaError, RawTarget, SECTOR};

const FORM: &str = "VHD";
const FOOTER: &[u8; 8] = b"conectix";
const HEADER: &[u8; 8] = b"cxsparse";
const FIXED: u32 = 2;
const DYNAMIC: u32 = 3;
const HEADER_BYTES: usize = 1024;
/// Maximum block size. The format's default is 2 MiB.
const BLOCK_BYTES_MAX: u64 = 64 << 20;
/// The table entry for an all-zero block.
const ABSENT: u32 = u32::MAX;

fn read_u32_be(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn read_u64_be(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

fn damaged_error(what: &'static str) -> MediaError {
    MediaError::Damaged { form: FORM, what }
}

/// The sum of all bytes but the four of the sum itself, inverted.
fn compute_checksum(bytes: &[u8], at: usize) -> u32 {
    let others = bytes[..at].iter().chain(&bytes[at + 4..]);
    !others.fold(0_u32, |sum, byte| sum.wrapping_add(u32::from(*byte)))
}

/// Reads a VHD. Returns `None` if the file is not a VHD.
pub fn read_disk(source: &File, target: &mut RawTarget<'_>) -> Result<Option<u64>, MediaError> {
    let len = source.metadata().map_err(MediaError::Read)?.len();
    if len < SECTOR {
        return Ok(None);
    }
    let mut footer = [0; SECTOR as usize];
    source
        .read_exact_at(&mut footer, len - SECTOR)
        .map_err(MediaError::Read)?;
    if &footer[..8] != FOOTER {
        // A dynamic VHD has a copy of the footer at its start, so a truncated one can be reported
        // as such.
        source
            .read_exact_at(&mut footer, 0)
            .map_err(MediaError::Read)?;
        if &footer[..8] == FOOTER {
            return Err(damaged_error(
                "its footer is missing: the file is truncated",
            ));
        }
        return Ok(None);
    }
    if compute_checksum(&footer, 64) != read_u32_be(&footer, 64) {
        return Err(damaged_error("its footer's checksum is wrong"));
    }
    let size = read_u64_be(&footer, 48);
    match read_u32_be(&footer, 60) {
        FIXED => {
            if size > len - SECTOR {
                return Err(damaged_error("it is shorter than the size in its footer"));
            }
            target.copy(source, 0, size)?;
            target.end(size).map(Some)
        }
        DYNAMIC => read_dynamic_disk(source, len, read_u64_be(&footer, 16), size, target).map(Some),
        _ => Err(MediaError::Needs {
            form: FORM,
            what: "is a differencing disk; merge it with its parent first (qemu-img convert follows the chain)",
        }),
    }
}

fn read_dynamic_disk(
    source: &File,
    len: u64,
    header_at: u64,
    size: u64,
    target: &mut RawTarget<'_>,
) -> Result<u64, MediaError> {
    target.end(size)?;
    let mut header = [0; HEADER_BYTES];
    let inside = |at: u64, bytes: u64| at.checked_add(bytes).is_some_and(|end| end <= len);
    if !inside(header_at, HEADER_BYTES as u64) {
        return Err(damaged_error("its header is past the end of the file"));
    }
    source
        .read_exact_at(&mut header, header_at)
        .map_err(MediaError::Read)?;
    if &header[..8] != HEADER || compute_checksum(&header, 36) != read_u32_be(&header, 36) {
        return Err(damaged_error(
            "its header or the header's checksum is invalid",
        ));
    }
    let (table_at, entries) = (
        read_u64_be(&header, 16),
        u64::from(read_u32_be(&header, 28)),
    );
    let block = u64::from(read_u32_be(&header, 32));
    if !(SECTOR..=BLOCK_BYTES_MAX).contains(&block) || !block.is_power_of_two() {
        return Err(damaged_error("its blocks have an invalid size"));
    }
    let block_count = size.div_ceil(block);
    if entries < block_count || !inside(table_at, block_count * 4) {
        return Err(damaged_error("its block table is too short"));
    }
    let mut table = vec![0; usize::try_from(block_count * 4).unwrap_or(0)];
    source
        .read_exact_at(&mut table, table_at)
        .map_err(MediaError::Read)?;
    let bitmap_bytes = (block / SECTOR).div_ceil(8).next_multiple_of(SECTOR);
    let mut bitmap = vec![0; usize::try_from(bitmap_bytes).unwrap_or(0)];
    let mut data = vec![0; usize::try_from(block).unwrap_or(0)];
    for (entry, at) in table
        .as_chunks::<4>()
        .0
        .iter()
        .zip((0..size).step_by(data.len()))
    {
        let sector = read_u32_be(entry, 0);
        if sector == ABSENT {
            continue;
        }
        let start = u64::from(sector) * SECTOR;
        // The last block may be truncated by the end of the disk.
        let some = usize::try_from(block.min(size - at)).unwrap_or(0);
        if !inside(start, bitmap_bytes + some as u64) {
            return Err(damaged_error("a block is past the end of the file"));
        }
        source
            .read_exact_at(&mut bitmap, start)
            .map_err(MediaError::Read)?;
        source
            .read_exact_at(&mut data[..some], start + bitmap_bytes)
            .map_err(MediaError::Read)?;
        for (place, sector) in data[..some].chunks_mut(SECTOR as usize).enumerate() {
            if bitmap[place / 8] & (0x80 >> (place % 8)) == 0 {
                sector.fill(0);
            }
        }
        target.put(at, &data[..some])?;
    }
    Ok(size)
}
