//! Streams a stored disk as a fixed VHD, chunk by chunk, without a temporary file.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use oast_artifacts::{ArtifactStore, BlobManifest, CHUNK_BYTES, Digest, StoreError};
use oast_azure::blob::{ByteSpan, UploadSource};
use oast_daemon::task::TaskRegistry;
use oast_model::vhd;

const CHUNK: u64 = CHUNK_BYTES as u64;

/// The disk with its footer.
#[derive(Debug)]
pub(crate) struct StoredDisk {
    store: ArtifactStore,
    manifest: BlobManifest,
    footer: [u8; vhd::FOOTER_BYTES],
    tasks: TaskRegistry,
}

impl StoredDisk {
    pub(crate) fn open(
        store: &ArtifactStore,
        disk: Digest,
        id: Digest,
        tasks: TaskRegistry,
    ) -> Result<StoredDisk, StoreError> {
        let manifest = store.manifest(disk)?;
        let footer = vhd::fixed_disk_footer(manifest.len(), id);
        Ok(StoredDisk {
            store: store.clone(),
            manifest,
            footer,
            tasks,
        })
    }

    fn chunk_index(byte: u64) -> usize {
        usize::try_from(byte / CHUNK).unwrap_or(usize::MAX)
    }
}

#[async_trait]
impl UploadSource for StoredDisk {
    fn size(&self) -> u64 {
        self.manifest.len() + self.footer.len() as u64
    }

    fn may_have_data(&self, span: ByteSpan) -> bool {
        let chunks = self.manifest.chunks();
        let last = StoredDisk::chunk_index(span.until.saturating_sub(1)).min(chunks.len() - 1);
        span.until > self.manifest.len()
            || (StoredDisk::chunk_index(span.from)..=last).any(|chunk| chunks[chunk].is_some())
    }

    async fn read(&self, span: ByteSpan) -> io::Result<Bytes> {
        // Holes stay zero.
        let mut bytes = vec![0; usize::try_from(span.len()).map_err(io::Error::other)?];
        let mut filled = 0;
        let mut at = span.from;
        let disk = self.manifest.len();
        while at < span.until.min(disk) {
            let place = StoredDisk::chunk_index(at);
            let begin = place as u64 * CHUNK;
            let length = self.manifest.chunk_len(place);
            let from = usize::try_from(at - begin).map_err(io::Error::other)?;
            let until = usize::try_from(span.until - begin).unwrap_or(usize::MAX);
            let until = until.min(length);
            let here = filled..filled + until - from;
            filled = here.end;
            if let Some(digest) = self.manifest.chunks()[place] {
                let store = self.store.clone();
                let reading = self
                    .tasks
                    .blocking("read-chunk", move || store.chunk(digest));
                let chunk = reading.await.map_err(io::Error::other)?;
                let chunk = chunk.map_err(io::Error::other)?;
                bytes[here].copy_from_slice(&chunk[from..until]);
            }
            at = begin + until as u64;
        }
        if span.until > disk {
            let from = usize::try_from(span.from.max(disk) - disk).map_err(io::Error::other)?;
            let until = usize::try_from(span.until - disk).map_err(io::Error::other)?;
            bytes[filled..].copy_from_slice(&self.footer[from..until]);
        }
        Ok(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use camino::Utf8Path;
    use oast_daemon::clock::SystemClock;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn a_stored_disk_reads_as_its_vhd_and_knows_its_holes() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = Utf8Path::from_path(folder.path()).expect("a path");
        let store = ArtifactStore::open(root).expect("a store");
        let mut raw = vec![0; 4 << 20];
        raw[(1 << 20) + 7..(2 << 20) + 9].fill(5);
        let stored = store.put_bytes(&raw).expect("stored");
        let tasks = TaskRegistry::new(SystemClock::shared(), CancellationToken::new());
        let id = Digest::of(b"id");
        let disk = StoredDisk::open(&store, stored.blob, id, tasks).expect("a disk");
        assert_eq!(disk.size(), (4 << 20) + 512);
        raw.extend(vhd::fixed_disk_footer(4 << 20, id));
        let span = |from: u64, until: u64| ByteSpan { from, until };
        for (from, until) in [
            (0, 4 << 20),
            (512, 1024),
            (1 << 20, (2 << 20) + 512),
            (4 << 20, (4 << 20) + 512),
        ] {
            let read = disk.read(span(from, until)).await.expect("bytes");
            assert_eq!(read, raw[from as usize..until as usize], "{from}..{until}");
        }
        assert!(!disk.may_have_data(span(0, 1 << 20)));
        assert!(disk.may_have_data(span(0, (1 << 20) + 512)));
        assert!(!disk.may_have_data(span(3 << 20, 4 << 20)));
        assert!(disk.may_have_data(span(4 << 20, (4 << 20) + 512)));
    }
}
