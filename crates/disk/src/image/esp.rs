//! The EFI system partition: a FAT32 file system with the default boot loader and its files.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use fatfs::{FatType, FileSystem, FormatVolumeOptions, FsOptions, format_volume};

use super::boot::BootFiles;

/// The path that UEFI tries on a disk without boot entries (x86-64).
pub(super) const LOADER: &str = "EFI/BOOT/BOOTX64.EFI";
/// With 512-byte clusters FAT32 needs at least 65,525 of them.
pub const MIN_BYTES: u64 = 64 << 20;
const PIECE: usize = 4096;
/// The pieces of a disk that stay in memory. A file's clusters are read once, and its table often.
const FETCHED_PIECES_MAX: usize = 64;
/// The part of a boot loader that is kept for its headers, which have a few KiB.
const LOADER_HEAD_BYTES: u64 = 1 << 20;

/// An in-memory file system image that allocates only the pieces in use, because most of it stays
/// empty.
struct SparseBuffer<'d> {
    pieces: Vec<Option<Box<[u8; PIECE]>>>,
    at: u64,
    /// The disk that already contains the file system, and its offset. The disk is only read.
    disk: Option<(&'d File, u64)>,
    /// The pieces that come from the disk, the oldest first.
    fetched: VecDeque<usize>,
}

impl<'d> SparseBuffer<'d> {
    fn new(len: u64, disk: Option<(&'d File, u64)>) -> io::Result<SparseBuffer<'d>> {
        let pieces = usize::try_from(len.div_ceil(PIECE as u64)).map_err(io::Error::other)?;
        Ok(SparseBuffer {
            pieces: vec![None; pieces],
            at: 0,
            disk,
            fetched: VecDeque::new(),
        })
    }

    /// Loads a piece from the disk.
    fn fetch(&mut self, place: usize) -> io::Result<()> {
        if let (None, Some((disk, offset))) = (&self.pieces[place], self.disk) {
            let mut piece = Box::new([0; PIECE]);
            disk.read_exact_at(&mut piece[..], offset + (place * PIECE) as u64)?;
            self.pieces[place] = Some(piece);
            self.fetched.push_back(place);
            if self.fetched.len() > FETCHED_PIECES_MAX
                && let Some(oldest) = self.fetched.pop_front()
            {
                self.pieces[oldest] = None;
            }
        }
        Ok(())
    }

    /// The index of the piece at the current position, and the offset within it. `None` at the end.
    fn current_piece(&self) -> Option<(usize, usize)> {
        let at = usize::try_from(self.at).ok()?;
        let place = at / PIECE;
        (place < self.pieces.len()).then_some((place, at % PIECE))
    }
}

impl Read for SparseBuffer<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let Some((place, within)) = self.current_piece() else {
            return Ok(0);
        };
        self.fetch(place)?;
        let len = out.len().min(PIECE - within);
        match &self.pieces[place] {
            Some(piece) => out[..len].copy_from_slice(&piece[within..within + len]),
            None => out[..len].fill(0),
        }
        self.at += len as u64;
        Ok(len)
    }
}

impl Write for SparseBuffer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some((place, within)) = self.current_piece() else {
            return Ok(0);
        };
        self.fetch(place)?;
        let bytes = &bytes[..bytes.len().min(PIECE - within)];
        let piece = &mut self.pieces[place];
        if piece.is_some() || !oast_artifacts::is_zero(bytes) {
            let piece = piece.get_or_insert_with(|| Box::new([0; PIECE]));
            piece[within..within + bytes.len()].copy_from_slice(bytes);
        }
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for SparseBuffer<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let len = (self.pieces.len() * PIECE) as u64;
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(by) => len.checked_add_signed(by),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
        };
        self.at = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}

/// Writes a fresh file system with `files` to `disk` at `offset`. Equal arguments give equal bytes.
/// File names must have the 8.3 format.
pub fn write_file_system(
    disk: &File,
    offset: u64,
    len: u64,
    volume: u32,
    files: BootFiles,
) -> io::Result<()> {
    let mut image = SparseBuffer::new(len, None)?;
    let options = FormatVolumeOptions::new()
        .fat_type(FatType::Fat32)
        .bytes_per_cluster(512)
        .volume_id(volume)
        .volume_label(*b"ESP        ");
    format_volume(&mut image, options)?;
    {
        image.rewind()?;
        let system = FileSystem::new(&mut image, FsOptions::new())?;
        for (path, content) in files {
            for (end, _) in path.match_indices('/') {
                system.root_dir().create_dir(&path[..end])?;
            }
            system.root_dir().create_file(path)?.write_all(&content)?;
        }
        system.unmount()?;
    }
    // Ranges that are now zero may still hold data of the previous file system.
    rustix::fs::fallocate(
        disk,
        rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE,
        offset,
        len,
    )
    .map_err(io::Error::from)
    .or_else(|_| write_zeros(disk, offset, len))?;
    for (at, piece) in image.pieces.iter().enumerate() {
        if let Some(piece) = piece {
            disk.write_all_at(&piece[..], offset + (at * PIECE) as u64)?;
        }
    }
    Ok(())
}

fn write_zeros(disk: &File, offset: u64, len: u64) -> io::Result<()> {
    let zeros = vec![0; 1 << 20];
    let mut at = 0;
    while at < len {
        let part = usize::try_from((len - at).min(1 << 20)).expect("at most 1 MiB");
        disk.write_all_at(&zeros[..part], offset + at)?;
        at += part as u64;
    }
    Ok(())
}

/// A boot loader that could be read to its end. It can contain a kernel and an initrd.
pub struct LoaderHead {
    /// Its first bytes.
    pub head: Vec<u8>,
    /// Its whole length.
    pub len: u64,
}

/// Reads the boot loader back. `missing` gets a file existence check and reports absent companion
/// files.
pub fn read_boot_loader<T>(
    disk: &File,
    offset: u64,
    len: u64,
    missing: impl FnOnce(&dyn Fn(&str) -> bool) -> T,
) -> io::Result<(LoaderHead, T)> {
    let image = SparseBuffer::new(len, Some((disk, offset)))?;
    let system = FileSystem::new(image, FsOptions::new())?;
    let (mut file, mut head) = (system.root_dir().open_file(LOADER)?, Vec::new());
    (&mut file).take(LOADER_HEAD_BYTES).read_to_end(&mut head)?;
    let len = head.len() as u64 + io::copy(&mut file, &mut io::sink())?;
    let has = |path: &str| system.root_dir().open_file(path).is_ok();
    let missing = missing(&has);
    Ok((LoaderHead { head, len }, missing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_boot_loader_is_read_to_its_end_and_only_its_head_is_kept() {
        let loader: Vec<u8> = (0..3_000_001_u32).map(|at| (at % 251) as u8).collect();
        let disk = tempfile::tempfile().unwrap();
        disk.set_len(MIN_BYTES).unwrap();
        write_file_system(&disk, 0, MIN_BYTES, 1, vec![(LOADER, loader.clone())]).unwrap();
        let read = || read_boot_loader(&disk, 0, MIN_BYTES, |has| has(LOADER));
        let (LoaderHead { head, len }, is_listed) = read().unwrap();
        assert!(is_listed && head == loader[..1 << 20]);
        assert_eq!(len, 3_000_001);

        disk.set_len(3 << 20).unwrap();
        assert!(read().is_err(), "its last clusters are missing");
    }
}
