//! Access to one file's content, which keeps read errors apart from damaged content.

use std::io::{self, Read, Seek, SeekFrom};

use super::finding::Parsed;

/// Fills a buffer from an offset of a file. The range is always inside the file.
pub type ReadRange<'f> = &'f mut dyn FnMut(u64, &mut [u8]) -> io::Result<()>;

/// Maximum number of bytes that are held in memory at once.
pub(super) const BYTES_MAX: u64 = 512 << 20;

/// A file of known size.
pub(super) struct FileContent<'f> {
    size: u64,
    position: u64,
    read: ReadRange<'f>,
    /// Parsers report a failed read as damage, which a caller would cache.
    error: Option<io::Error>,
}

impl<'f> FileContent<'f> {
    pub(super) fn new(size: u64, read: ReadRange<'f>) -> FileContent<'f> {
        FileContent {
            size,
            position: 0,
            read,
            error: None,
        }
    }

    /// The first failed read, if any.
    pub(super) fn finish(self) -> io::Result<()> {
        self.error.map_or(Ok(()), Err)
    }

    /// Up to `len` bytes from an offset.
    pub(super) fn part(&mut self, offset: u64, len: u64) -> Parsed<Vec<u8>> {
        let len = len.min(self.size.saturating_sub(offset));
        if len > BYTES_MAX {
            return Err(format!("it is larger than {} MiB", BYTES_MAX >> 20));
        }
        let mut bytes = vec![0; usize::try_from(len).expect("below the limit")];
        self.position = offset;
        self.read_exact(&mut bytes).map_err(|err| err.to_string())?;
        Ok(bytes)
    }

    pub(super) fn whole(&mut self) -> Parsed<Vec<u8>> {
        self.part(0, self.size)
    }

    /// The whole content as text.
    pub(super) fn text(&mut self) -> Parsed<String> {
        const TEXT_MAX: u64 = 64 << 20;
        if self.size > TEXT_MAX {
            return Err(format!("it is larger than {} MiB", TEXT_MAX >> 20));
        }
        Ok(text_of(&self.whole()?))
    }
}

/// Decodes text, without a byte order mark.
pub(super) fn text_of(bytes: &[u8]) -> String {
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    String::from_utf8_lossy(bytes).into_owned()
}

/// `N` bytes at an offset, if they exist.
pub(super) fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

impl Read for FileContent<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.size.saturating_sub(self.position);
        let len = usize::try_from(left).map_or(buffer.len(), |left| left.min(buffer.len()));
        if len > 0
            && let Err(err) = (self.read)(self.position, &mut buffer[..len])
        {
            self.error.get_or_insert(err);
            return Err(io::ErrorKind::Other.into());
        }
        self.position += len as u64;
        Ok(len)
    }
}

impl Seek for FileContent<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(by) => self.size.checked_add_signed(by),
            SeekFrom::Current(by) => self.position.checked_add_signed(by),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
