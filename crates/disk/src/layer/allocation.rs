//! Tells allocated blocks of zeros from holes, which read the same.
//!
//! A swap file or a database's preallocated log needs its blocks, and a sparse file must not get
//! any. Programs have short runs of zeros for which it makes no difference, so only files with many
//! such blocks are listed.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};

use camino::Utf8Path;
use oast_artifacts::{data_extents, is_zero};
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};

/// The block size of disks.
pub const BLOCK_BYTES: u64 = 4096;
const BLOCK: usize = BLOCK_BYTES as usize;
const PIECE_BYTES: usize = 1 << 20;
/// A file with this many zeros is listed.
const ZEROS_ENOUGH: u64 = 1 << 20;
/// With fewer it is listed if they are half of it, and at least this many.
const ZEROS_MIN: u64 = 16 << 10;
/// `FS_IOC_FIEMAP`, and the flags of its extents.
const FIEMAP: u32 = 0xc020_660b;
const LAST_EXTENT: u32 = 0x1;
const UNWRITTEN: u32 = 0x800;
const EXTENTS_PER_CALL: usize = 128;
const CAPABILITY: &str = "security.capability";

/// Sorted ranges of block numbers, with a gap between any two.
pub type BlockRanges = Vec<Range<u64>>;

/// At least the bytes in blocks of zeros, of a part of a file that starts at `offset`.
pub(super) fn count_zeros(part: &[u8], offset: u64) -> u64 {
    let head = (offset.next_multiple_of(BLOCK_BYTES) - offset) as usize;
    let (head, rest) = part.split_at(head.min(part.len()));
    let blocks = std::iter::once(head).chain(rest.chunks(BLOCK));
    let zeros = blocks.filter(|block| is_zero(block));
    zeros.map(|block| block.len() as u64).sum()
}

/// Whether a file with this many zeros is listed.
pub(super) fn is_significant(zeros: u64, size: u64) -> bool {
    zeros >= ZEROS_ENOUGH || (zeros >= ZEROS_MIN && zeros * 2 >= size)
}

/// A file's allocated blocks of zeros; none if they are insignificant.
///
/// Blocks that are reserved but unwritten are filled, because an overlay takes them for holes when
/// a later step changes the file.
pub(super) fn allocated_zeros(path: &Utf8Path) -> io::Result<BlockRanges> {
    let open = |is_writing: bool| {
        let mut options = File::options();
        options.read(true).write(is_writing);
        options.custom_flags(libc::O_NOFOLLOW).open(path)
    };
    let file = open(false)?;
    let size = file.metadata()?.len();
    let (mut runs, mut unwritten) = (BlockRanges::new(), BlockRanges::new());
    let mut buffer = vec![0; PIECE_BYTES];
    let mut next = 0;
    for extent in file_extents(&file)? {
        let start = (extent.bytes.start / BLOCK_BYTES * BLOCK_BYTES).max(next);
        next = extent.bytes.end.next_multiple_of(BLOCK_BYTES).min(size);
        for offset in (start..next).step_by(PIECE_BYTES) {
            let piece = &mut buffer[..(next - offset).min(PIECE_BYTES as u64) as usize];
            file.read_exact_at(piece, offset)?;
            for (block, number) in piece.chunks(BLOCK).zip(offset / BLOCK_BYTES..) {
                if is_zero(block) {
                    add_block(&mut runs, number);
                    if extent.is_unwritten {
                        add_block(&mut unwritten, number);
                    }
                }
            }
        }
    }
    let blocks: u64 = runs.iter().map(|run| run.end - run.start).sum();
    if !is_significant(blocks * BLOCK_BYTES, size) {
        return Ok(Vec::new());
    }
    if !unwritten.is_empty() {
        match open(true) {
            // Blocks also count as unwritten while they are flushed, as those of a new program are.
            Err(err) if err.kind() == io::ErrorKind::ExecutableFileBusy => {}
            file => write_zeros(&file?, &unwritten)?,
        }
    }
    Ok(runs)
}

fn add_block(runs: &mut BlockRanges, number: u64) {
    match runs.last_mut() {
        Some(run) if run.end == number => run.end += 1,
        _ => runs.push(number..number + 1),
    }
}

/// Writes zeros, and restores what writing changes.
fn write_zeros(file: &File, runs: &[Range<u64>]) -> io::Result<()> {
    let before = file.metadata()?;
    let mut capability = [0; 64];
    let length = fgetxattr(file, CAPABILITY, &mut capability[..]).ok();
    let zeros = vec![0; PIECE_BYTES];
    for run in runs {
        let end = (run.end * BLOCK_BYTES).min(before.len());
        for offset in (run.start * BLOCK_BYTES..end).step_by(PIECE_BYTES) {
            let length = (end - offset).min(PIECE_BYTES as u64) as usize;
            file.write_all_at(&zeros[..length], offset)?;
        }
    }
    file.set_permissions(before.permissions())?;
    if let Some(length) = length {
        fsetxattr(file, CAPABILITY, &capability[..length], XattrFlags::empty())?;
    }
    file.set_modified(before.modified()?)
}

/// An allocated part of a file.
struct FileExtent {
    bytes: Range<u64>,
    is_unwritten: bool,
}

fn file_extents(file: &File) -> io::Result<Vec<FileExtent>> {
    if let Some(extents) = mapped_extents(file) {
        return Ok(extents);
    }
    let (metadata, data) = (file.metadata()?, data_extents(file)?);
    if metadata.blocks() * 512 >= metadata.len() {
        let data_bytes: u64 = data.iter().map(|extent| extent.end - extent.start).sum();
        return Ok(vec![FileExtent {
            bytes: 0..metadata.len(),
            is_unwritten: data_bytes < metadata.len(),
        }]);
    }
    let extents = data.iter().map(|extent| FileExtent {
        bytes: extent.start..extent.end,
        is_unwritten: false,
    });
    Ok(extents.collect())
}

/// The kernel's `struct fiemap`, with room for its extents.
#[repr(C)]
struct ExtentRequest {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    capacity: u32,
    reserved: u32,
    extents: [MappedExtent; EXTENTS_PER_CALL],
}

/// The kernel's `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct MappedExtent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved: [u64; 2],
    flags: u32,
    padding: [u32; 3],
}

/// The extents as the file system lists them; `None` if it does not.
fn mapped_extents(file: &File) -> Option<Vec<FileExtent>> {
    let mut extents: Vec<FileExtent> = Vec::new();
    loop {
        let start = extents.last().map_or(0, |extent| extent.bytes.end);
        let mut request = ExtentRequest {
            start,
            length: u64::MAX - start,
            flags: 0,
            mapped: 0,
            capacity: EXTENTS_PER_CALL as u32,
            reserved: 0,
            extents: [MappedExtent::default(); EXTENTS_PER_CALL],
        };
        // SAFETY: the structure has the kernel's layout, and room for the extents that it announces.
        if unsafe { libc::ioctl(file.as_raw_fd(), FIEMAP as libc::Ioctl, &raw mut request) } != 0 {
            return None;
        }
        let mapped = request.extents.get(..request.mapped as usize)?;
        extents.extend(mapped.iter().map(|extent| FileExtent {
            bytes: extent.logical..extent.logical + extent.length,
            is_unwritten: extent.flags & UNWRITTEN != 0,
        }));
        if mapped
            .last()
            .is_none_or(|last| last.flags & LAST_EXTENT != 0)
        {
            return Some(extents);
        }
    }
}
