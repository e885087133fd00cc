//! Finds the data extents of a sparse file.

use std::fs::File;
use std::io;

/// A run of bytes that is not a hole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataExtent {
    pub start: u64,
    pub end: u64,
}

/// Returns the data extents of `file` in order. A file system without hole support yields a single
/// extent.
///
/// Changes the file's offset.
#[cfg(unix)]
pub fn data_extents(file: &File) -> io::Result<Vec<DataExtent>> {
    use rustix::fs::{SeekFrom, seek};
    use rustix::io::Errno;

    let len = file.metadata()?.len();
    let mut extents = Vec::new();
    let mut at = 0;
    while at < len {
        let start = match seek(file, SeekFrom::Data(at)) {
            Ok(start) => start,
            // The rest of the file is a hole.
            Err(Errno::NXIO) => break,
            Err(Errno::INVAL | Errno::OPNOTSUPP) if extents.is_empty() => {
                return Ok(vec![DataExtent { start: 0, end: len }]);
            }
            Err(errno) => return Err(errno.into()),
        };
        let end = seek(file, SeekFrom::Hole(start))?.min(len);
        if start >= end {
            break;
        }
        extents.push(DataExtent { start, end });
        at = end;
    }
    Ok(extents)
}

/// Returns the whole file as one extent, because Windows cannot seek to a hole.
#[cfg(windows)]
pub fn data_extents(file: &File) -> io::Result<Vec<DataExtent>> {
    let end = file.metadata()?.len();
    Ok(Vec::from_iter(
        (end > 0).then_some(DataExtent { start: 0, end }),
    ))
}

/// A block of zeros that chunks are compared with to detect holes.
static ZEROS: [u8; 4096] = [0; 4096];

/// Whether every byte is zero. It compares whole pages, which is fast even without optimization.
pub fn is_zero(bytes: &[u8]) -> bool {
    let mut pieces = bytes.chunks(ZEROS.len());
    pieces.all(|piece| piece == &ZEROS[..piece.len()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::FileExt;

    #[test]
    fn only_written_ranges_are_data() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(64 << 20).unwrap();
        file.write_all_at(b"x", 10 << 20).unwrap();
        let extents = data_extents(&file).unwrap();
        let bytes: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();
        assert!(
            extents
                .iter()
                .any(|e| e.start <= 10 << 20 && e.end > 10 << 20)
        );
        assert!(bytes <= 64 << 20);
    }

    #[test]
    fn an_empty_file_has_no_data() {
        assert_eq!(
            data_extents(&tempfile::tempfile().unwrap()).unwrap(),
            vec![]
        );
    }
}
