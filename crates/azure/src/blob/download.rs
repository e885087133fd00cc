//! Downloads a blob's written pages in parallel into a sparse file.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};

use super::pages::{page_ranges_and_size, read_range};
use super::plan::ByteSpan;
use super::request::BlobAccess;
use super::run_blocking;
use super::sas::SasUrl;
use super::upload::split_for_requests;
use crate::problem::AzureError;

/// Number of parts in flight, each using up to 4 MiB of memory.
const PARALLEL: usize = 8;
/// Smaller gaps are read along with the surrounding data, because an extra request costs more.
const GAP: u64 = 256 << 10;

/// Why a download failed.
#[derive(Debug, thiserror::Error)]
pub enum BlobDownloadError {
    /// The blob service rejected a request.
    #[error("cannot read the disk's contents")]
    Refused(#[from] AzureError),
    /// The file cannot be written.
    #[error("cannot write the disk to a file")]
    File(#[from] io::Error),
}

/// Downloads a blob into a new file with the same size and holes. Returns the number of bytes read.
///
/// # Errors
/// See [`BlobDownloadError`]. A partial file may remain.
pub async fn download(
    storage: &BlobAccess,
    link: &SasUrl,
    to: &Path,
    within: Duration,
) -> Result<u64, BlobDownloadError> {
    let (there, size) = page_ranges_and_size(storage, link, within).await?;
    let path = to.to_owned();
    let making = move || {
        let file = std::fs::File::create_new(path)?;
        file.set_len(size)?;
        io::Result::Ok(Arc::new(file))
    };
    let file = run_blocking(making).await?;
    let parts = download_ranges(&there);
    let read = parts.iter().map(|part| part.len()).sum();
    futures_util::stream::iter(parts)
        .map(async |part| {
            let bytes = read_range(storage, link, part, within).await?;
            let file = file.clone();
            run_blocking(move || file.write_all_at(&bytes, part.from)).await?;
            Ok::<(), BlobDownloadError>(())
        })
        .buffer_unordered(PARALLEL)
        .try_collect::<Vec<()>>()
        .await?;
    Ok(read)
}

/// Groups sorted spans into the ranges to read with one request each.
fn download_ranges(there: &[ByteSpan]) -> Vec<ByteSpan> {
    let mut runs: Vec<ByteSpan> = Vec::new();
    for span in there {
        match runs.last_mut() {
            Some(last) if span.from - last.until < GAP => last.until = span.until,
            _ => runs.push(*span),
        }
    }
    runs.into_iter().flat_map(split_for_requests).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearby_ranges_are_read_together_up_to_the_size_limit() {
        let span = |from: u64, until: u64| ByteSpan { from, until };
        let there = [span(0, 512), span(4096, 8192), span(1 << 20, 10 << 20)];
        assert_eq!(
            download_ranges(&there),
            [
                span(0, 8192),
                span(1 << 20, 5 << 20),
                span(5 << 20, 9 << 20),
                span(9 << 20, 10 << 20)
            ]
        );
        assert_eq!(download_ranges(&[]), []);
    }
}
