//! Uploads missing pages in parallel, writes the footer last, then verifies the blob.

use std::io;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};

use super::pages::{LARGEST_WRITE, PAGE, page_ranges, put_page, read_range};
use super::plan::{ByteSpan, contains_span, data_runs, normalize_spans};
use super::request::BlobAccess;
use super::sas::SasUrl;
use super::source::UploadSource;
use crate::problem::AzureError;

/// The footer of a fixed VHD.
const FOOTER: u64 = 512;
/// Holes of at least this size are not read.
const GRAIN: u64 = 256 << 10;

/// How thoroughly an upload is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyMode {
    /// Checks that the blob has exactly the expected pages. Azure has already verified each write's
    /// checksum.
    Pages,
    /// Also reads the bytes back, which doubles the network traffic. For stores that do not verify
    /// checksums.
    Bytes,
}

/// Options for an upload.
#[derive(Clone, Copy, Debug)]
pub struct UploadOptions {
    /// Number of parts in flight, each using up to 4 MiB of memory.
    pub parallel: usize,
    /// How the upload is verified.
    pub verify: VerifyMode,
    /// Timeout for one request, including retries.
    pub within: Duration,
}

impl Default for UploadOptions {
    fn default() -> UploadOptions {
        UploadOptions {
            parallel: 8,
            verify: VerifyMode::Pages,
            within: Duration::from_secs(300),
        }
    }
}

/// Statistics of an upload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UploadStats {
    /// Number of writes.
    pub parts: u64,
    /// Bytes written.
    pub bytes: u64,
    /// Bytes that the blob already had.
    pub kept: u64,
    /// Bytes that were read back and compared.
    pub compared: u64,
}

/// Why an upload failed. It can be restarted, and keeps the pages already uploaded.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// The image's size is not a whole number of pages.
    #[error("an image of {size} bytes is invalid: it must consist of 512-byte pages and a footer")]
    Size {
        /// Its size.
        size: u64,
    },
    /// The image cannot be read.
    #[error("cannot read the image at byte {at}")]
    Source {
        /// The offset of the failed read.
        at: u64,
        /// The I/O error.
        #[source]
        error: io::Error,
    },
    /// The blob service rejected a request.
    #[error("{what}: {problem}")]
    Refused {
        /// The rejected operation.
        what: &'static str,
        /// The error from Azure.
        problem: AzureError,
    },
    /// Pages are missing after all writes.
    #[error("the blob is missing the uploaded bytes from {from} to {until}")]
    Missing {
        /// The start offset, inclusive.
        from: u64,
        /// The end offset, exclusive.
        until: u64,
    },
    /// The blob has pages that this upload did not write: another image was uploaded to it.
    #[error(
        "the blob contains bytes from {from} to {until} that do not belong to this image: upload \
         to a new disk"
    )]
    Foreign {
        /// The start offset, inclusive.
        from: u64,
        /// The end offset, exclusive.
        until: u64,
    },
    /// The blob's content differs from the image.
    #[error("the blob's bytes from {from} to {until} do not match the image")]
    Different {
        /// The start offset, inclusive.
        from: u64,
        /// The end offset, exclusive.
        until: u64,
    },
}

fn refused_error(what: &'static str) -> impl Fn(AzureError) -> UploadError {
    move |problem| UploadError::Refused { what, problem }
}

/// Uploads an image to a blob of the same size. The blob must be new or hold a partial upload of
/// this image.
///
/// # Errors
/// The upload is incomplete. A retry does not resend the pages already uploaded.
pub async fn upload(
    storage: &BlobAccess,
    link: &SasUrl,
    source: &dyn UploadSource,
    options: UploadOptions,
) -> Result<UploadStats, UploadError> {
    let size = source.size();
    if size < PAGE + FOOTER || !size.is_multiple_of(PAGE) {
        return Err(UploadError::Size { size });
    }
    let ranges_result = page_ranges(storage, link, options.within).await;
    let there = ranges_result.map_err(refused_error("cannot list the blob's pages"))?;
    let shared = UploadState {
        storage,
        link,
        source,
        options,
        there: &there,
        done: Mutex::new((UploadStats::default(), Vec::new())),
    };
    // The footer's page is sent only after all other pages are stored.
    let footer = ByteSpan {
        from: size - FOOTER,
        until: size,
    };
    futures_util::stream::iter(read_windows(source, footer.from).map(Ok))
        .try_for_each_concurrent(options.parallel.max(1), |window| {
            shared.upload_window(window)
        })
        .await?;
    shared.upload_window(footer).await?;
    let (mut sent, planned) = shared.done.into_inner().unwrap_or_default();
    let planned = normalize_spans(planned);
    let ranges_result = page_ranges(storage, link, options.within).await;
    let there = ranges_result.map_err(refused_error("cannot list the blob's pages"))?;
    verify_page_ranges(&planned, &there)?;
    if options.verify == VerifyMode::Bytes {
        let parts: Vec<ByteSpan> = planned
            .iter()
            .flat_map(|span| split_for_requests(*span))
            .collect();
        let compared: Vec<u64> = futures_util::stream::iter(parts)
            .map(|part| compare_part(storage, link, source, part, options.within))
            .buffer_unordered(options.parallel.max(1))
            .try_collect()
            .await?;
        sent.compared = compared.iter().sum();
    }
    Ok(sent)
}

/// The windows to read before `end`. Each fits into one write and skips large holes.
fn read_windows(source: &dyn UploadSource, end: u64) -> impl Iterator<Item = ByteSpan> {
    let next = move |from: u64, step: u64| ByteSpan {
        from,
        until: (from + step).min(end),
    };
    let mut at = 0;
    std::iter::from_fn(move || {
        while at < end && !source.may_have_data(next(at, GRAIN)) {
            at += GRAIN;
        }
        let mut window = next(at, 0);
        while window.until < end
            && window.len() < LARGEST_WRITE
            && source.may_have_data(next(window.until, GRAIN))
        {
            window.until = next(window.until, GRAIN).until;
        }
        at = window.until;
        (!window.is_empty()).then_some(window)
    })
}

/// State shared by all windows of an upload.
struct UploadState<'a> {
    storage: &'a BlobAccess,
    link: &'a SasUrl,
    source: &'a dyn UploadSource,
    options: UploadOptions,
    there: &'a [ByteSpan],
    done: Mutex<(UploadStats, Vec<ByteSpan>)>,
}

impl UploadState<'_> {
    /// Uploads the data of one window, run by run.
    async fn upload_window(&self, window: ByteSpan) -> Result<(), UploadError> {
        let at = window.from;
        let bytes = self.source.read(window).await;
        let bytes = bytes.map_err(|error| UploadError::Source { at, error })?;
        for run in data_runs(at, &bytes) {
            let is_present = contains_span(self.there, run);
            if !is_present {
                let index = |byte: u64| usize::try_from(byte - at).unwrap_or(usize::MAX);
                let part = bytes.slice(index(run.from)..index(run.until));
                put_page(self.storage, self.link, run, part, self.options.within)
                    .await
                    .map_err(refused_error("cannot write pages"))?;
            }
            let mut totals = self
                .done
                .lock()
                .unwrap_or_else(std::sync::PoisonError::into_inner);
            let (sent, planned) = &mut *totals;
            planned.push(run);
            match is_present {
                true => sent.kept += run.len(),
                false => {
                    sent.parts += 1;
                    sent.bytes += run.len();
                }
            }
        }
        Ok(())
    }
}

/// Checks that the blob has exactly the planned pages. Zero pages that were sent between data may
/// or may not be listed.
fn verify_page_ranges(planned: &[ByteSpan], there: &[ByteSpan]) -> Result<(), UploadError> {
    if let Some(span) = planned.iter().find(|span| !contains_span(there, **span)) {
        let ByteSpan { from, until } = *span;
        return Err(UploadError::Missing { from, until });
    }
    if let Some(span) = there.iter().find(|span| !contains_span(planned, **span)) {
        let ByteSpan { from, until } = *span;
        return Err(UploadError::Foreign { from, until });
    }
    Ok(())
}

/// Splits a span into parts that each fit into one request.
pub(super) fn split_for_requests(span: ByteSpan) -> impl Iterator<Item = ByteSpan> {
    let step = usize::try_from(LARGEST_WRITE).unwrap_or(usize::MAX);
    (span.from..span.until)
        .step_by(step)
        .map(move |from| ByteSpan {
            from,
            until: (from + LARGEST_WRITE).min(span.until),
        })
}

async fn compare_part(
    storage: &BlobAccess,
    link: &SasUrl,
    source: &dyn UploadSource,
    part: ByteSpan,
    within: Duration,
) -> Result<u64, UploadError> {
    let theirs = read_range(storage, link, part, within).await;
    let theirs = theirs.map_err(refused_error("cannot read the blob"))?;
    let at = part.from;
    let ours = source.read(part).await;
    let ours = ours.map_err(|error| UploadError::Source { at, error })?;
    match ours == theirs {
        true => Ok(part.len()),
        false => Err(UploadError::Different {
            from: part.from,
            until: part.until,
        }),
    }
}
