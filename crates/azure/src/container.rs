//! The blobs of one container, for the artifact store.
//!
//! A request whose response was lost is sent again, so its condition may fail because of its own
//! first attempt. Each conditional write therefore puts a random mark into the blob's metadata, and
//! counts as done if the blob carries that mark. An append names its position, so it lands once.

mod address;
mod listing;
mod sender;

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use azure_core::request_options::{Delimiter, IfMatchCondition, Metadata, NextMarker, Prefix};
use azure_storage_blobs::prelude::ConditionAppendPosition;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use http::{HeaderValue, Method};

pub use address::{ContainerUrl, ContainerUrlError};
pub use listing::BlobPage;
pub use sender::{ContainerAuthorization, ContainerMeter, ContainerSender, RequestOutcome};

use crate::client::random_guid;
use crate::problem::{AzureError, ErrorClass, ours};
use crate::sdk::{BLOB_VERSION, capture_blob_request, to_http_request};
use crate::transport::{HttpReply, HttpRequest};

/// The metadata that holds the time at which a blob was moved to the trash, in Unix seconds.
const TRASHED: &str = "oasttrashed";
/// The metadata that identifies the last write.
const WRITE_MARK: &str = "oastwrite";
/// The most bytes in one response. Only manifests of very large disks and logs need several.
const READ_BYTES_MAX: u64 = 8 << 20;

/// A blob's properties.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobFacts {
    /// Its name in the container.
    pub name: String,
    /// Its length.
    pub size: u64,
    /// Its last change, by the account's clock.
    pub modified: SystemTime,
    /// Its ETag without quotes, which listings omit.
    pub etag: String,
    /// When it was moved to the trash.
    pub trashed: Option<SystemTime>,
}

/// When a change of a blob takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlobCondition {
    /// In any case.
    Always,
    /// Only if there is no such blob.
    Absent,
    /// Only if the blob has this ETag.
    Unchanged(String),
}

impl BlobCondition {
    fn apply(&self, request: &mut HttpRequest) -> Result<(), AzureError> {
        match self {
            BlobCondition::Always => Ok(()),
            BlobCondition::Absent => set_header(request, "if-none-match", "*"),
            BlobCondition::Unchanged(etag) => {
                set_header(request, "if-match", &format!("\"{etag}\""))
            }
        }
    }
}

/// A client for one container. Every call retries, and ends in bounded time.
///
/// Its errors are classified by [`RequestOutcome::of`].
#[derive(Debug)]
pub struct BlobContainer {
    url: ContainerUrl,
    sender: ContainerSender,
}

impl BlobContainer {
    /// Sends no request.
    #[must_use]
    pub fn new(url: ContainerUrl, sender: ContainerSender) -> BlobContainer {
        BlobContainer { url, sender }
    }

    /// The container's address.
    #[must_use]
    pub fn url(&self) -> &ContainerUrl {
        &self.url
    }

    /// A blob's properties, or None if it is absent.
    ///
    /// # Errors
    /// The request was rejected or got no response. This applies to every call.
    pub async fn stat(&self, name: &str) -> Result<Option<BlobFacts>, AzureError> {
        let reply = self.properties(name).await?;
        reply.map(|reply| read_facts(name, &reply)).transpose()
    }

    async fn properties(&self, name: &str) -> Result<Option<HttpReply>, AzureError> {
        let sdk_request = capture_blob_request(|blob| blob.get_properties().into_future())?;
        let request = self.request(name, &sdk_request)?;
        unless_absent(self.sender.send("stat", request).await)
    }

    /// Reads a whole blob. One that is appended to meanwhile is read up to its earlier length.
    ///
    /// # Errors
    /// Also if a blob that needs several requests is replaced between them.
    pub async fn get(&self, name: &str) -> Result<Option<(BlobFacts, Bytes)>, AzureError> {
        let always = BlobCondition::Always;
        let first = match self.read_part(name, 0..READ_BYTES_MAX, &always).await {
            // No range fits an empty blob.
            Err(problem) if problem.status == Some(416) => {
                let request = self.read_request(name)?;
                unless_absent(self.sender.send("get", request).await)?
            }
            first => unless_absent(first)?,
        };
        let Some(first) = first else {
            return Ok(None);
        };
        let facts = read_facts(name, &first)?;
        if first.body.len() as u64 >= facts.size {
            return Ok(Some((facts, first.body)));
        }
        let same = match first.header("x-ms-blob-type") {
            Some("AppendBlob") => always,
            _ => BlobCondition::Unchanged(facts.etag.clone()),
        };
        let mut whole = BytesMut::from(first.body);
        while (whole.len() as u64) < facts.size {
            let from = whole.len() as u64;
            let part = from..facts.size.min(from + READ_BYTES_MAX);
            let part = self.read_part(name, part, &same).await?.body;
            if part.is_empty() {
                return Err(unreadable_error(
                    "the blob is shorter than its reported size",
                ));
            }
            whole.extend_from_slice(&part);
        }
        Ok(Some((facts, whole.freeze())))
    }

    /// Reads those bytes of a range that exist. Returns None if the blob is absent.
    ///
    /// # Errors
    /// See [`BlobContainer::stat`].
    pub async fn get_range(
        &self,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, AzureError> {
        if range.is_empty() {
            return Ok(self.properties(name).await?.map(|_| Bytes::new()));
        }
        let (mut buffer, mut from) = (BytesMut::new(), range.start);
        while from < range.end {
            let until = range.end.min(from.saturating_add(READ_BYTES_MAX));
            let part = self.read_part(name, from..until, &BlobCondition::Always);
            let part = match part.await {
                Err(problem) if problem.status == Some(416) => break,
                part => unless_absent(part)?,
            };
            let Some(part) = part else {
                return Ok(None);
            };
            buffer.extend_from_slice(&part.body);
            if (part.body.len() as u64) < until - from {
                break;
            }
            from = until;
        }
        Ok(Some(buffer.freeze()))
    }

    /// Avoids the generated client, which requests a checksum that emulators do not provide.
    fn read_request(&self, name: &str) -> Result<HttpRequest, AzureError> {
        let mut request = HttpRequest::new(Method::GET, self.url.blob(name));
        set_header(&mut request, "x-ms-version", BLOB_VERSION)?;
        Ok(request)
    }

    async fn read_part(
        &self,
        name: &str,
        part: Range<u64>,
        condition: &BlobCondition,
    ) -> Result<HttpReply, AzureError> {
        let mut request = self.read_request(name)?;
        let range = format!("bytes={}-{}", part.start, part.end - 1);
        set_header(&mut request, "x-ms-range", &range)?;
        condition.apply(&mut request)?;
        self.sender.send("get", request).await
    }

    /// Creates or replaces a block blob.
    ///
    /// # Errors
    /// Also if the condition does not hold.
    pub async fn put(
        &self,
        name: &str,
        bytes: Bytes,
        condition: &BlobCondition,
    ) -> Result<(), AzureError> {
        let (mark, metadata) = marked_metadata();
        let sdk_request = capture_blob_request(|blob| {
            blob.put_block_blob(bytes).metadata(metadata).into_future()
        })?;
        let mut request = self.request(name, &sdk_request)?;
        condition.apply(&mut request)?;
        self.write("put", name, request, &mark).await
    }

    /// Gives a blob a new ETag and modification time, and records whether it is in the trash.
    ///
    /// # Errors
    /// Also if the blob is absent or the condition does not hold.
    pub async fn set_trashed(
        &self,
        name: &str,
        trashed: Option<SystemTime>,
        condition: &BlobCondition,
    ) -> Result<(), AzureError> {
        let (mark, mut metadata) = marked_metadata();
        if let Some(at) = trashed {
            let seconds = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            metadata.insert(TRASHED, seconds.to_string());
        }
        let sdk_request =
            capture_blob_request(|blob| blob.set_metadata().metadata(metadata).into_future())?;
        let mut request = self.request(name, &sdk_request)?;
        condition.apply(&mut request)?;
        self.write("mark", name, request, &mark).await
    }

    async fn write(
        &self,
        operation: &'static str,
        name: &str,
        request: HttpRequest,
        mark: &str,
    ) -> Result<(), AzureError> {
        let Err(problem) = self.sender.send(operation, request).await else {
            return Ok(());
        };
        if problem.may_be_done && RequestOutcome::of(&problem) == RequestOutcome::Condition {
            let now = self.properties(name).await?;
            let header = format!("x-ms-meta-{WRITE_MARK}");
            if now.is_some_and(|now| now.header(&header) == Some(mark)) {
                return Ok(());
            }
        }
        Err(problem)
    }

    /// Appends to an append blob if its length is `at`, and returns its length in any case. The blob
    /// is created if `at` is 0.
    ///
    /// # Errors
    /// See [`BlobContainer::stat`].
    pub async fn append(&self, name: &str, at: u64, bytes: Bytes) -> Result<u64, AzureError> {
        if at == 0 {
            let sdk_request = capture_blob_request(|blob| blob.put_append_blob().into_future())?;
            let mut request = self.request(name, &sdk_request)?;
            BlobCondition::Absent.apply(&mut request)?;
            match self.sender.send("append", request).await {
                Ok(_) if bytes.is_empty() => return Ok(0),
                Err(problem) if RequestOutcome::of(&problem) != RequestOutcome::Condition => {
                    return Err(problem);
                }
                _ => {}
            }
        }
        if !bytes.is_empty() {
            let end = at.saturating_add(bytes.len() as u64);
            let sdk_request = capture_blob_request(|blob| {
                let position = ConditionAppendPosition::new(at);
                let append = blob.append_block(bytes);
                append.condition_append_position(position).into_future()
            })?;
            let request = self.request(name, &sdk_request)?;
            let Err(problem) = self.sender.send("append", request).await else {
                return Ok(end);
            };
            match RequestOutcome::of(&problem) {
                RequestOutcome::Absent => return Ok(0),
                RequestOutcome::Condition => {}
                _ => return Err(problem),
            }
        }
        Ok(self.stat(name).await?.map_or(0, |facts| facts.size))
    }

    /// Deletes a blob. Returns false if it was absent or had another ETag.
    ///
    /// # Errors
    /// See [`BlobContainer::stat`].
    pub async fn delete(&self, name: &str, etag: Option<&str>) -> Result<bool, AzureError> {
        let sdk_request = capture_blob_request(|blob| {
            let mut delete = blob.delete();
            if let Some(etag) = etag {
                delete = delete.if_match(IfMatchCondition::Match(format!("\"{etag}\"")));
            }
            delete.into_future()
        })?;
        let request = self.request(name, &sdk_request)?;
        let Err(problem) = self.sender.send("delete", request).await else {
            return Ok(true);
        };
        match RequestOutcome::of(&problem) {
            RequestOutcome::Absent => Ok(problem.may_be_done),
            RequestOutcome::Condition if problem.may_be_done => {
                Ok(self.properties(name).await?.is_none())
            }
            RequestOutcome::Condition => Ok(false),
            _ => Err(problem),
        }
    }

    /// One page of the blobs below a prefix. With `by_folder`, those in deeper folders are reduced
    /// to their folders.
    ///
    /// # Errors
    /// See [`BlobContainer::stat`].
    pub async fn list(
        &self,
        prefix: &str,
        by_folder: bool,
        marker: Option<String>,
    ) -> Result<BlobPage, AzureError> {
        let sdk_request = capture_blob_request(|blob| {
            let mut list = blob.container_client().list_blobs().include_metadata(true);
            if !prefix.is_empty() {
                list = list.prefix(Prefix::new(prefix.to_owned()));
            }
            if by_folder {
                list = list.delimiter(Delimiter::new("/"));
            }
            if let Some(marker) = marker {
                list = list.marker(NextMarker::new(marker));
            }
            async move { list.into_stream().next().await }
        })?;
        let reply = self
            .sender
            .send("list", self.request("", &sdk_request)?)
            .await?;
        listing::read_page(&String::from_utf8_lossy(&reply.body))
    }

    /// Redirects a request from the generated client to a blob, or without a name to the container.
    fn request(
        &self,
        name: &str,
        sdk_request: &azure_core::Request,
    ) -> Result<HttpRequest, AzureError> {
        let mut url = self.url.blob(name);
        url.set_query(sdk_request.url().query().filter(|query| !query.is_empty()));
        to_http_request(url, sdk_request)
    }
}

fn marked_metadata() -> (String, Metadata) {
    let (mark, mut metadata) = (random_guid(), Metadata::new());
    metadata.insert(WRITE_MARK, mark.clone());
    (mark, metadata)
}

fn set_header(
    request: &mut HttpRequest,
    name: &'static str,
    value: &str,
) -> Result<(), AzureError> {
    let value = HeaderValue::from_str(value).map_err(|error| {
        let why = format!("{name}: {error}");
        AzureError::ours(ErrorClass::Permanent, ours::BAD_REQUEST, why)
    })?;
    request.headers.insert(name, value);
    Ok(())
}

fn unless_absent(sent: Result<HttpReply, AzureError>) -> Result<Option<HttpReply>, AzureError> {
    match sent {
        Err(problem) if RequestOutcome::of(&problem) == RequestOutcome::Absent => Ok(None),
        sent => sent.map(Some),
    }
}

fn read_facts(name: &str, reply: &HttpReply) -> Result<BlobFacts, AzureError> {
    let whole = reply.header("content-range");
    let whole = whole.and_then(|range| Some(range.rsplit_once('/')?.1));
    parse_blob_facts(
        name.to_owned(),
        whole.or_else(|| reply.header("content-length")),
        reply.header("last-modified"),
        reply.header("etag"),
        reply.header(&format!("x-ms-meta-{TRASHED}")),
    )
}

fn parse_blob_facts(
    name: String,
    size: Option<&str>,
    modified: Option<&str>,
    etag: Option<&str>,
    trashed: Option<&str>,
) -> Result<BlobFacts, AzureError> {
    let dates = jiff::fmt::rfc2822::DateTimeParser::new();
    let modified = modified.and_then(|text| dates.parse_timestamp(text).ok());
    let size = size.and_then(|text| text.parse().ok());
    let (Some(size), Some(modified), Some(etag)) = (size, modified, etag) else {
        return Err(unreadable_error(
            "the blob's length, time or ETag is missing",
        ));
    };
    let trashed = trashed.and_then(|seconds| seconds.parse().ok());
    Ok(BlobFacts {
        name,
        size,
        modified: modified
            .try_into()
            .map_err(|_| unreadable_error("the blob's time is out of range"))?,
        etag: etag.trim_matches('"').to_owned(),
        trashed: trashed.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds))),
    })
}

fn unreadable_error(why: &str) -> AzureError {
    AzureError::ours(ErrorClass::Permanent, ours::UNREADABLE, why)
}
