//! Page blob requests. The generated client builds all but two, which it gets wrong: continued page
//! lists, and range reads without an Azure checksum.

use std::time::Duration;

use azure_storage_blobs::prelude::{BA512Range, Hash};
use bytes::Bytes;
use http::Method;
use http::header::{CONTENT_RANGE, HeaderValue};
use md5::{Digest as _, Md5};

use super::plan::{ByteSpan, normalize_spans};
use super::request::BlobAccess;
use super::sas::SasUrl;
use crate::problem::{AzureError, ErrorClass, ours};
use crate::sdk::{BLOB_VERSION, capture_blob_request, to_http_request};
use crate::transport::HttpRequest;

/// The page size of a page blob, in bytes.
pub const PAGE: u64 = 512;
/// Maximum bytes per write.
pub const LARGEST_WRITE: u64 = 4 << 20;
/// Maximum number of page list responses. Each holds ten thousand ranges, and the largest disk
/// needs fewer than this.
const MOST_LISTS: usize = 10_000;

/// Redirects a request from the generated client to the SAS URL.
fn to_sas_request(
    link: &SasUrl,
    sdk_request: &azure_core::Request,
) -> Result<HttpRequest, AzureError> {
    let query = sdk_request.url().query().unwrap_or_default();
    to_http_request(link.signed_url(query), sdk_request)
}

/// Creates an empty page blob in a storage account. A managed disk's blob already exists.
///
/// # Errors
/// The request was rejected.
pub async fn create_page_blob(
    storage: &BlobAccess,
    link: &SasUrl,
    size: u64,
    within: Duration,
) -> Result<(), AzureError> {
    let sdk_request =
        capture_blob_request(|blob| blob.put_page_blob(u128::from(size)).into_future())?;
    storage
        .send(&to_sas_request(link, &sdk_request)?, within)
        .await
        .map(drop)
}

/// Writes pages, with a checksum that Azure verifies.
///
/// # Errors
/// The request was rejected.
pub async fn put_page(
    storage: &BlobAccess,
    link: &SasUrl,
    span: ByteSpan,
    bytes: Bytes,
    within: Duration,
) -> Result<(), AzureError> {
    let bad = |why: String| AzureError::ours(ErrorClass::Permanent, ours::BAD_REQUEST, why);
    if span.is_empty() || span.len() > LARGEST_WRITE || span.len() != bytes.len() as u64 {
        return Err(bad(format!(
            "cannot write {} bytes to {span:?}",
            bytes.len()
        )));
    }
    let range = BA512Range::new(span.from, span.until - 1);
    let range = range.map_err(|error| bad(error.to_string()))?;
    let sum: [u8; 16] = Md5::digest(&bytes).into();
    let sdk_request = capture_blob_request(|blob| {
        blob.put_page(range, bytes.clone())
            .hash(Hash::MD5(sum))
            .into_future()
    })?;
    match storage
        .send(&to_sas_request(link, &sdk_request)?, within)
        .await
    {
        // Azure does not document whether the upload endpoint of a managed disk takes the header.
        Err(problem) if matches!(&*problem.code, "UnsupportedHeader" | "InvalidHeaderValue") => {
            let sdk_request =
                capture_blob_request(|blob| blob.put_page(range, bytes).into_future())?;
            storage
                .send(&to_sas_request(link, &sdk_request)?, within)
                .await
                .map(drop)
        }
        sent => sent.map(drop),
    }
}

/// The written ranges of a blob, sorted, with adjacent ranges merged.
///
/// # Errors
/// The request was rejected, or the response cannot be parsed.
pub async fn page_ranges(
    storage: &BlobAccess,
    link: &SasUrl,
    within: Duration,
) -> Result<Vec<ByteSpan>, AzureError> {
    page_ranges_and_size(storage, link, within)
        .await
        .map(|(written, _)| written)
}

/// Like [`page_ranges`], but also returns the blob's size.
pub(super) async fn page_ranges_and_size(
    storage: &BlobAccess,
    link: &SasUrl,
    within: Duration,
) -> Result<(Vec<ByteSpan>, u64), AzureError> {
    let sdk_request = capture_blob_request(|blob| blob.get_page_ranges().into_future())?;
    let first = to_sas_request(link, &sdk_request)?;
    let mut spans = Vec::new();
    let mut marker: Option<String> = None;
    for _ in 0..MOST_LISTS {
        let mut request = first.clone();
        if let Some(marker) = &marker {
            // The generated client reads the first part only.
            request.url.query_pairs_mut().append_pair("marker", marker);
        }
        let reply = storage.send(&request, within).await?;
        let body = String::from_utf8_lossy(&reply.body);
        marker = read_list(&body, &mut spans)?;
        if marker.is_none() {
            let size = reply.headers.get("x-ms-blob-content-length");
            let size = size.and_then(|size| size.to_str().ok()?.parse().ok());
            let size = size.ok_or_else(|| {
                unreadable_error("the page list does not include the blob's size")
            })?;
            return Ok((normalize_spans(spans), size));
        }
    }
    Err(unreadable_error("the page list is too long"))
}

/// Parses one part of a page list and returns the continuation marker.
fn read_list(body: &str, spans: &mut Vec<ByteSpan>) -> Result<Option<String>, AzureError> {
    if !body.contains("<PageList") {
        return Err(unreadable_error("the page list is invalid"));
    }
    let between = |text: &str, name: &str| {
        let inside = text.split_once(&format!("<{name}>"))?.1;
        Some(inside.split_once(&format!("</{name}>"))?.0.to_owned())
    };
    for range in body.split("<PageRange>").skip(1) {
        let number = |name: &str| between(range, name)?.trim().parse::<u64>().ok();
        match (number("Start"), number("End")) {
            (Some(from), Some(last)) if last >= from => {
                let until = last + 1;
                spans.push(ByteSpan { from, until });
            }
            _ => return Err(unreadable_error("a page range has no end")),
        }
    }
    Ok(between(body, "NextMarker").filter(|marker| !marker.is_empty()))
}

/// Reads a byte range. Avoids the generated client, which requests a checksum that emulators do not
/// provide.
///
/// # Errors
/// The request was rejected, or the response has the wrong length.
pub async fn read_range(
    storage: &BlobAccess,
    link: &SasUrl,
    span: ByteSpan,
    within: Duration,
) -> Result<Bytes, AzureError> {
    let reply = storage.send(&range_request(link, span)?, within).await?;
    match reply.body.len() as u64 == span.len() {
        true => Ok(reply.body),
        false => Err(unreadable_error(
            "the returned range does not have the requested length",
        )),
    }
}

/// Reads the last `most` bytes of a blob of any type, or all of a shorter one.
///
/// # Errors
/// A request was rejected, as for an empty blob, or the response lacks the size.
pub async fn read_end(
    storage: &BlobAccess,
    link: &SasUrl,
    most: u64,
    within: Duration,
) -> Result<Bytes, AzureError> {
    let first = range_request(link, ByteSpan { from: 0, until: 1 })?;
    let reply = storage.send(&first, within).await?;
    let range = reply.headers.get(CONTENT_RANGE);
    let size = range.and_then(|range| range.to_str().ok()?.rsplit('/').next()?.parse().ok());
    let until: u64 = size.ok_or_else(|| unreadable_error("the response lacks the blob's size"))?;
    let from = until.saturating_sub(most);
    read_range(storage, link, ByteSpan { from, until }, within).await
}

fn range_request(link: &SasUrl, span: ByteSpan) -> Result<HttpRequest, AzureError> {
    let mut request = HttpRequest::new(Method::GET, link.signed_url(""));
    let range = format!("bytes={}-{}", span.from, span.until.saturating_sub(1));
    let range =
        HeaderValue::from_str(&range).map_err(|_| unreadable_error("invalid byte range"))?;
    request.headers.insert("x-ms-range", range);
    let version = HeaderValue::from_static(BLOB_VERSION);
    request.headers.insert("x-ms-version", version);
    Ok(request)
}

fn unreadable_error(why: &str) -> AzureError {
    AzureError::ours(ErrorClass::Transient, ours::UNREADABLE, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_list_is_parsed_with_its_continuation_marker() {
        let mut found = Vec::new();
        let body = "\u{feff}<?xml version=\"1.0\"?><PageList><PageRange><Start>0</Start><End>511</End></PageRange>\
            <PageRange><Start>1024</Start><End>2047</End></PageRange><NextMarker>2!4</NextMarker></PageList>";
        let next = read_list(body, &mut found).expect("a list");
        assert_eq!(next.as_deref(), Some("2!4"));
        assert_eq!(
            found,
            [
                ByteSpan {
                    from: 0,
                    until: 512
                },
                ByteSpan {
                    from: 1024,
                    until: 2048
                }
            ]
        );
        let last = "<PageList><PageRange><Start>4096</Start><End>4607</End></PageRange><NextMarker/></PageList>";
        assert_eq!(read_list(last, &mut found), Ok(None));
        assert_eq!(found.len(), 3);
        assert_eq!(read_list("<PageList />", &mut found), Ok(None));
        assert!(read_list("<html>", &mut found).is_err());
        let torn = "<PageList><PageRange><Start>9</Start></PageRange></PageList>";
        assert!(read_list(torn, &mut found).is_err());
    }

    #[test]
    fn the_generated_request_is_sent_to_the_sas_url_with_its_signature() {
        let link = SasUrl::new("https://md-1.blob/c/abcd?sv=1&sig=AAAA").expect("a link");
        let range = BA512Range::new(512, 1023).expect("a range");
        let asked = capture_blob_request(|blob| {
            blob.put_page(range, Bytes::from_static(&[1; 512]))
                .hash(Hash::MD5([0; 16]))
                .into_future()
        });
        let asked = asked.expect("a request");
        assert!(
            !format!("{asked:?}").contains("AAAA"),
            "the signature is not its business"
        );
        let request = to_sas_request(&link, &asked).expect("a request");
        assert_eq!(
            request.url.as_str(),
            "https://md-1.blob/c/abcd?comp=page&sv=1&sig=AAAA"
        );
        let header = |name: &str| request.headers[name].to_str().expect("text").to_owned();
        assert_eq!(
            (header("x-ms-page-write"), header("x-ms-version")),
            ("update".to_owned(), BLOB_VERSION.to_owned())
        );
        assert_eq!(header("content-md5"), "AAAAAAAAAAAAAAAAAAAAAA==");
        assert_eq!(header("range"), "bytes=512-1023");
        assert_eq!((request.method, request.body.len()), (Method::PUT, 512));
    }
}
