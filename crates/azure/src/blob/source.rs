//! Data sources for uploads.

use std::fmt;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use bytes::Bytes;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::plan::ByteSpan;
use super::run_blocking;

/// A disk image that supports repeated random reads.
#[async_trait]
pub trait UploadSource: fmt::Debug + Send + Sync {
    /// The size in bytes.
    fn size(&self) -> u64;

    /// Whether the span may contain non-zero bytes. A false positive costs a read.
    fn may_have_data(&self, span: ByteSpan) -> bool;

    /// Reads a span within the image.
    ///
    /// # Errors
    /// The bytes cannot be read.
    async fn read(&self, span: ByteSpan) -> io::Result<Bytes>;
}

/// A sparse file, whose holes are never read.
#[derive(Debug)]
pub struct SparseFileSource {
    path: PathBuf,
    size: u64,
    /// The spans that may hold data, sorted.
    extents: Vec<ByteSpan>,
}

impl SparseFileSource {
    /// Opens a file and finds its size and holes.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(path: &Path) -> io::Result<SparseFileSource> {
        let file = std::fs::File::open(path)?;
        let size = file.metadata()?.len();
        let mut extents = Vec::new();
        let mut at = 0;
        while at < size {
            let from = match seek(&file, SeekFrom::Data(at)) {
                Ok(from) => from,
                // The rest of the file is a hole.
                Err(Errno::NXIO) => break,
                // The file system does not support holes.
                Err(Errno::INVAL | Errno::NOTSUP) => at,
                Err(error) => return Err(error.into()),
            };
            let until = seek(&file, SeekFrom::Hole(from)).unwrap_or(size);
            let until = until.clamp(from, size);
            if from == until {
                break;
            }
            extents.push(ByteSpan { from, until });
            at = until;
        }
        Ok(SparseFileSource {
            path: path.to_owned(),
            size,
            extents,
        })
    }
}

#[async_trait]
impl UploadSource for SparseFileSource {
    fn size(&self) -> u64 {
        self.size
    }

    fn may_have_data(&self, span: ByteSpan) -> bool {
        let after = self.extents.partition_point(|one| one.until <= span.from);
        self.extents
            .get(after)
            .is_some_and(|one| one.from < span.until)
    }

    async fn read(&self, span: ByteSpan) -> io::Result<Bytes> {
        let length = usize::try_from(span.len()).map_err(io::Error::other)?;
        let path = self.path.clone();
        // Tokio's file type would copy the bytes twice, and on this thread instead of a blocking
        // one.
        let reading = run_blocking(move || {
            let mut bytes = vec![0; length];
            std::fs::File::open(path)?.read_exact_at(&mut bytes, span.from)?;
            Ok(Bytes::from(bytes))
        });
        reading.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn holes_of_a_file_are_known_and_its_bytes_are_read() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("disk");
        let file = std::fs::File::create(&path).expect("a file");
        file.set_len(8 << 20).expect("a hole");
        file.write_all_at(&[7; 8192], 3 << 20).expect("data");
        drop(file);
        let source = SparseFileSource::open(&path).expect("a source");
        assert_eq!(source.size(), 8 << 20);
        let span = |from: u64, until: u64| ByteSpan { from, until };
        let data = span(3 << 20, (3 << 20) + 8192);
        assert!(source.may_have_data(data));
        assert_eq!(source.read(data).await.expect("bytes"), vec![7; 8192]);
        // Where holes are known, what is far from the data is one.
        if source.extents.len() == 1 && source.extents[0].len() < 4 << 20 {
            assert!(!source.may_have_data(span(5 << 20, 6 << 20)));
        }
        assert!(source.read(span(8 << 20, (8 << 20) + 512)).await.is_err());
    }
}
