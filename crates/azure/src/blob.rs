//! Uploads and downloads disk images as page blobs, through SAS URLs.
//!
//! ```text
//! source --extents, non-zero pages--> plan --parts of at most 4 MiB--> put, in parallel
//!                                                                        |  existing pages
//!                                                                        |  are skipped
//!        footer last: the disk is invalid without it <-------------------'
//!        verify: the page list matches the plan; optionally read the bytes back
//! ```
//!
//! A blank disk reads as zeros, so only non-zero pages are sent. An interrupted upload resumes from
//! the blob's own page list. A SAS URL carries its credential in the query: [`SasUrl`] prints without
//! it, and the generated client, which logs URLs, never sees it.

use std::io;

mod download;
mod pages;
mod plan;
mod request;
mod sas;
mod source;
mod upload;

pub use download::{BlobDownloadError, download};
pub use pages::{
    LARGEST_WRITE, PAGE, create_page_blob, page_ranges, put_page, read_end, read_range,
};
pub use plan::{ByteSpan, data_runs};
pub use request::BlobAccess;
pub use sas::{LinkError, SasUrl};
pub use source::{SparseFileSource, UploadSource};
pub use upload::{UploadError, UploadOptions, UploadStats, VerifyMode, upload};

/// Runs file I/O on a blocking thread.
#[expect(
    clippy::disallowed_methods,
    reason = "takes milliseconds and the caller awaits it, so it needs no name"
)]
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(io::Error::other)?
}
