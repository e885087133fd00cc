//! In-process readers for disk image formats: raw, fixed and dynamic VHD, and qcow2.
//!
//! ```text
//! file --(gzip, xz, zstd)--> file --form--> raw, sparse
//! ```
//!
//! The format is detected from the content. The file is untrusted: offsets are bounds-checked,
//! lengths are limited, and repeated table entries count against the limits each time.

mod qcow2;
mod vhd;

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use camino::Utf8Path;
use oast_artifacts::data_extents;
use tokio_util::sync::CancellationToken;

/// Maximum disk size.
pub const DISK_BYTES_MAX: u64 = 1 << 40;
const SECTOR: u64 = 512;
/// Size of one read.
const PIECE: usize = 1 << 20;
/// The granularity at which zero data becomes holes.
const HOLE: usize = 4096;

/// A disk image that cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum MediaError {
    /// Reading failed, because of the file or the host.
    #[error("cannot read the disk image")]
    Read(#[source] io::Error),
    /// Writing the raw disk failed.
    #[error("cannot write the raw disk")]
    Write(#[source] io::Error),
    /// An unsupported format, with a fix.
    #[error(
        "the disk image is {form}; only raw, VHD and qcow2 are supported; to convert it, run \
         `qemu-img convert -O qcow2 FILE disk.qcow2`"
    )]
    Form {
        /// The image format.
        form: &'static str,
    },
    /// The image is inconsistent.
    #[error("the {form} image is damaged: {what}")]
    Damaged {
        /// The image format.
        form: &'static str,
        /// The inconsistency.
        what: &'static str,
    },
    /// The image needs a feature that a base does not support.
    #[error("the {form} image {what}")]
    Needs {
        /// The image format.
        form: &'static str,
        /// What it needs, and the fix.
        what: &'static str,
    },
    /// The image exceeds a limit.
    #[error("the disk exceeds the base image limit of {limit} bytes{what}")]
    Limit {
        /// The limited quantity.
        what: &'static str,
        /// The limit.
        limit: u64,
    },
    /// The caller cancelled the work.
    #[error("the operation was cancelled")]
    Cancelled,
}

impl MediaError {
    /// Whether the user's image caused the error.
    pub fn is_user_error(&self) -> bool {
        match self {
            Self::Read(err) => matches!(
                err.kind(),
                io::ErrorKind::UnexpectedEof
                    | io::ErrorKind::InvalidData
                    | io::ErrorKind::InvalidInput
                    | io::ErrorKind::Unsupported
                    | io::ErrorKind::Other
            ),
            Self::Form { .. } | Self::Damaged { .. } | Self::Needs { .. } | Self::Limit { .. } => {
                true
            }
            Self::Write(_) | Self::Cancelled => false,
        }
    }
}

/// Converts the image `file` to a raw disk in the new file `out` and returns its length.
/// `content_max` limits the bytes outside holes.
///
/// # Errors
/// See [`MediaError`].
pub fn convert_to_raw(
    file: &Utf8Path,
    out: &Utf8Path,
    content_max: u64,
    cancel: &CancellationToken,
) -> Result<u64, MediaError> {
    let source = File::open(file).map_err(MediaError::Read)?;
    let mut target = RawTarget {
        file: create_new_file(out)?,
        written: 0,
        limit: content_max,
        cancel,
    };
    match read_magic_bytes(&source)? {
        [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] | [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => {
            let beside = out.with_extension("unpacked");
            let inner = RawTarget {
                file: create_new_file(&beside)?,
                written: 0,
                limit: content_max,
                cancel,
            };
            let result = decompress_to_file(source, inner)
                .and_then(|source| read_by_format(&source, &mut target));
            // The open file is freed when its last handle closes.
            let _ = std::fs::remove_file(&beside);
            result
        }
        _ => read_by_format(&source, &mut target),
    }
}

fn create_new_file(path: &Utf8Path) -> Result<File, MediaError> {
    File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(path)
        .map_err(MediaError::Write)
}

/// The first bytes of the file, padded with zeros if it is shorter.
fn read_magic_bytes(source: &File) -> Result<[u8; 8], MediaError> {
    let mut head = [0; 8];
    source.read_at(&mut head, 0).map_err(MediaError::Read)?;
    Ok(head)
}

fn read_by_format(source: &File, target: &mut RawTarget<'_>) -> Result<u64, MediaError> {
    match &read_magic_bytes(source)? {
        [b'Q', b'F', b'I', 0xfb, ..] => qcow2::read_disk(source, target),
        b"vhdxfile" => Err(MediaError::Form { form: "VHDX" }),
        [b'K', b'D', b'M', b'V', ..] => Err(MediaError::Form { form: "VMDK" }),
        _ => match vhd::read_disk(source, target)? {
            Some(len) => Ok(len),
            None => {
                let len = source.metadata().map_err(MediaError::Read)?.len();
                target.copy(source, 0, len)?;
                target.end(len)
            }
        },
    }
}

/// Decompresses a file into another file.
fn decompress_to_file(source: File, mut inner: RawTarget<'_>) -> Result<File, MediaError> {
    let mut stream = super::decompressing_reader(source).map_err(MediaError::Read)?;
    let mut buffer = vec![0; PIECE];
    let mut at = 0;
    loop {
        let bytes_read = fill_buffer(&mut stream, &mut buffer)?;
        inner.put(at, &buffer[..bytes_read])?;
        at += bytes_read as u64;
        if bytes_read < buffer.len() {
            inner.end(at)?;
            return Ok(inner.file);
        }
    }
}

fn fill_buffer(stream: &mut dyn Read, buffer: &mut [u8]) -> Result<usize, MediaError> {
    let mut filled = 0;
    while filled < buffer.len() {
        match stream.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            Err(err) => return Err(MediaError::Read(err)),
        }
    }
    Ok(filled)
}

/// The raw disk being written. Unwritten ranges are holes.
struct RawTarget<'a> {
    file: File,
    written: u64,
    limit: u64,
    cancel: &'a CancellationToken,
}

impl RawTarget<'_> {
    /// Writes the non-zero parts of `bytes`.
    fn put(&mut self, at: u64, bytes: &[u8]) -> Result<(), MediaError> {
        if self.cancel.is_cancelled() {
            return Err(MediaError::Cancelled);
        }
        if at.saturating_add(bytes.len() as u64) > DISK_BYTES_MAX {
            return Err(MediaError::Limit {
                what: "",
                limit: DISK_BYTES_MAX,
            });
        }
        let mut from = 0;
        while from < bytes.len() {
            let empty = |at: usize| {
                let piece = &bytes[at..bytes.len().min(at + HOLE)];
                oast_artifacts::is_zero(piece)
            };
            let mut to = from;
            while to < bytes.len() && !empty(to) {
                to += HOLE;
            }
            let part = &bytes[from..to.min(bytes.len())];
            if !part.is_empty() {
                self.written += part.len() as u64;
                if self.written > self.limit {
                    return Err(MediaError::Limit {
                        what: " of content",
                        limit: self.limit,
                    });
                }
                self.file
                    .write_all_at(part, at + from as u64)
                    .map_err(MediaError::Write)?;
            }
            from = to + HOLE;
        }
        Ok(())
    }

    /// Copies `len` bytes from offset `from`, skipping holes.
    fn copy(&mut self, source: &File, from: u64, len: u64) -> Result<(), MediaError> {
        let mut buffer = vec![0; PIECE];
        for extent in data_extents(source).map_err(MediaError::Read)? {
            let (mut at, end) = (extent.start.max(from), extent.end.min(from + len));
            while at < end {
                let size = usize::try_from((end - at).min(PIECE as u64)).expect("a piece");
                source
                    .read_exact_at(&mut buffer[..size], at)
                    .map_err(MediaError::Read)?;
                self.put(at - from, &buffer[..size])?;
                at += size as u64;
            }
        }
        Ok(())
    }

    /// Sets the disk's length.
    fn end(&mut self, len: u64) -> Result<u64, MediaError> {
        if len > DISK_BYTES_MAX {
            return Err(MediaError::Limit {
                what: "",
                limit: DISK_BYTES_MAX,
            });
        }
        self.file.set_len(len).map_err(MediaError::Write)?;
        Ok(len)
    }
}

#[cfg(test)]
mod tests;
