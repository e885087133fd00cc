//! Fetches files over HTTP: in parallel, over kept-alive connections, resumable, by digest.
//!
//! A file listed in the archive's signed index is stored under its SHA-256, so it is fetched once
//! for all bakes. Cached files are hashed again before use. An interrupted fetch leaves a
//! `.partial` file, which the next fetch resumes with a range request. All functions here block and
//! run on the caller's threads; the async side waits on one blocking task.

mod access;
mod checksum;
mod error;

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

pub use access::ArchiveAccess;
use camino::{Utf8Path, Utf8PathBuf};
use checksum::ChecksumHasher;
pub use error::FetchError;
use oast_http::{
    BlockingHttpClient, BlockingHttpResponse, HttpError, HttpOptions, HttpRequest, ProxyServer,
    ProxySettings, StatusCode, header,
};
use rustix::fs::{FlockOperation, flock};
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;

use crate::redact::{redact_archive_urls, redact_echoes};

/// Fetch settings. Each limit applies independently.
#[derive(Clone, Debug)]
pub struct FetchOptions {
    /// Proxy for every request. `None` uses the environment's proxy settings.
    pub proxy: Option<String>,
    /// Concurrent downloads (default 4; more does not help with a nearby mirror).
    pub connections: usize,
    /// Attempts for each file before the fetch fails (default 4).
    pub attempts: u32,
    /// Delay before the second attempt. It doubles each time, up to `backoff_max`.
    pub backoff: Duration,
    /// Longest pause between two attempts (default 5 s).
    pub backoff_max: Duration,
    /// Connection timeout (default 10 s).
    pub connect_timeout: Duration,
    /// Idle timeout (default 30 s). A slow connection that still delivers data does not time out.
    pub read_timeout: Duration,
    /// The package cache is pruned to this many bytes (default 4 GiB).
    pub cache_bytes_max: u64,
    /// See [`HttpOptions::deferred_delays`].
    pub deferred_delays: Option<oast_http::DeferredDelays>,
}

impl Default for FetchOptions {
    fn default() -> Self {
        Self {
            proxy: None,
            connections: 4,
            attempts: 4,
            backoff: Duration::from_millis(250),
            backoff_max: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(10),
            read_timeout: Duration::from_secs(30),
            cache_bytes_max: 4 << 30,
            deferred_delays: None,
        }
    }
}

/// A file that a signed index names.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct IndexedFile {
    pub url: String,
    /// The checksum in lower-case hexadecimal. It is SHA-256, except for a file that a step names,
    /// where the length determines the hash function.
    #[serde(alias = "sha256")]
    pub digits: String,
    pub size: u64,
}

/// The response to a conditional request.
#[derive(Debug)]
pub enum ConditionalResponse {
    Body {
        bytes: Vec<u8>,
        etag: Option<String>,
        last_modified: Option<String>,
    },
    NotModified,
}

/// The HTTP validators of a cached small file.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct CacheValidators {
    pub etag: Option<String>,
    pub last_modified: Option<String>,
}

/// A progress callback that receives the downloaded and total byte counts.
pub type OnBytes<'a> = &'a (dyn Fn(u64, u64) + Sync);

/// Fetches into one cache folder.
#[derive(Debug)]
pub struct CachingFetcher {
    client: BlockingHttpClient,
    /// The settings of `client`.
    http: HttpOptions,
    access: ArchiveAccess,
    folder: Utf8PathBuf,
    options: FetchOptions,
    cancel: CancellationToken,
}

/// Percent-encodes a path from an index as apt does. Indices list names as they are on disk, where
/// `%3a` is three literal characters.
pub fn percent_encode_path(path: &str) -> String {
    use std::fmt::Write as _;
    let mut out = String::with_capacity(path.len());
    for byte in path.bytes() {
        match byte {
            b'%' | b'+' | b'~' | b'#' | b'?' | 0..=b' ' | 0x7f.. => {
                let _ = write!(out, "%{byte:02x}");
            }
            _ => out.push(char::from(byte)),
        }
    }
    out
}

/// Size of one read from a connection.
const READ_BYTES: usize = 128 << 10;
/// How long a request waits for a server that sends `Retry-After`.
const RETRY_AFTER_BUDGET: Duration = Duration::from_secs(180);

impl CachingFetcher {
    /// Creates a fetcher that caches files under `folder`.
    pub fn new(
        folder: &Utf8Path,
        options: FetchOptions,
        cancel: CancellationToken,
    ) -> Result<Self, FetchError> {
        let mut http = HttpOptions {
            connect_timeout: options.connect_timeout,
            idle_timeout: Some(options.read_timeout),
            follow_redirects: true,
            retry_after_budget: RETRY_AFTER_BUDGET,
            deferred_delays: options.deferred_delays.clone(),
            ..HttpOptions::default()
        };
        if let Some(proxy) = &options.proxy {
            http.proxies =
                ProxySettings::always(ProxyServer::parse(proxy).map_err(FetchError::Proxy)?);
        }
        let folder = folder.join("files");
        std::fs::create_dir_all(&folder).map_err(|source| FetchError::Store {
            path: folder.clone(),
            source,
        })?;
        Ok(Self {
            client: BlockingHttpClient::new(http.clone(), cancel.clone()),
            http,
            access: ArchiveAccess::default(),
            folder,
            options,
            cancel,
        })
    }

    /// Uses these mirrors, logins and proxies.
    #[must_use]
    pub fn with_access(mut self, access: ArchiveAccess) -> Self {
        self.access = access;
        self
    }

    /// Sends a GET request with those of `headers` that have a value.
    fn get(
        &self,
        url: &str,
        headers: &[(header::HeaderName, Option<&str>)],
    ) -> Result<BlockingHttpResponse, FetchError> {
        let send = || {
            let mut request = HttpRequest::get(url)?;
            for (name, value) in headers {
                if let Some(value) = value {
                    request = request.header(name.as_str(), value)?;
                }
            }
            if let Some(login) = self.access.logins.authorization(url) {
                request.authorize(&login);
            }
            let special = self.access.client_for(url, &self.http, &self.cancel);
            special.as_ref().unwrap_or(&self.client).send(&request)
        };
        send().map_err(|error: HttpError| unreachable_error(url, &error))
    }

    /// Fetches a small file into memory, at most `limit` bytes.
    pub fn fetch_small(
        &self,
        url: &str,
        limit: u64,
        validators: Option<&CacheValidators>,
    ) -> Result<ConditionalResponse, FetchError> {
        self.access
            .on_any_mirror(url, |url| self.fetch_small_from(url, limit, validators))
    }

    fn fetch_small_from(
        &self,
        url: &str,
        limit: u64,
        validators: Option<&CacheValidators>,
    ) -> Result<ConditionalResponse, FetchError> {
        self.with_retries(url, || {
            let etag = validators.and_then(|validators| validators.etag.as_deref());
            let date = validators.and_then(|validators| validators.last_modified.as_deref());
            let conditions = [
                (header::IF_NONE_MATCH, etag),
                (header::IF_MODIFIED_SINCE, date),
            ];
            let response = self.get(url, &conditions)?;
            if response.status() == StatusCode::NOT_MODIFIED && validators.is_some() {
                return Ok(ConditionalResponse::NotModified);
            }
            let response = require_success(url, response)?;
            let text = |name: header::HeaderName| {
                response
                    .headers()
                    .get(name)
                    .and_then(|v| v.to_str().ok())
                    .map(ToOwned::to_owned)
            };
            let (etag, last_modified) = (text(header::ETAG), text(header::LAST_MODIFIED));
            let mut bytes = Vec::new();
            let mut body = response.take(limit + 1);
            body.read_to_end(&mut bytes)
                .map_err(|error| unreachable_error(url, &error))?;
            if bytes.len() as u64 > limit {
                return Err(FetchError::TooLong {
                    url: url.to_owned(),
                    limit,
                });
            }
            Ok(ConditionalResponse::Body {
                bytes,
                etag,
                last_modified,
            })
        })
    }

    /// Fetches every file that is not cached yet and returns the paths in the order of `indexed_files`.
    /// The first error cancels the other downloads.
    pub fn fetch_all(
        &self,
        indexed_files: &[IndexedFile],
        on_bytes: OnBytes<'_>,
    ) -> Result<Vec<Utf8PathBuf>, FetchError> {
        let total: u64 = indexed_files.iter().map(|file| file.size).sum();
        let arrived = AtomicU64::new(0);
        let next = AtomicUsize::new(0);
        let failure: Mutex<Option<FetchError>> = Mutex::new(None);
        let threads = self.options.connections.min(indexed_files.len()).max(1);
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| {
                    loop {
                        let position = next.fetch_add(1, Ordering::Relaxed);
                        let Some(file) = indexed_files.get(position) else {
                            break;
                        };
                        let result = self.fetch_file(file, &|bytes| {
                            let so_far = arrived.fetch_add(bytes, Ordering::Relaxed) + bytes;
                            on_bytes(so_far, total);
                        });
                        if let Err(error) = result {
                            let mut failure = failure.lock().unwrap_or_else(|e| e.into_inner());
                            failure.get_or_insert(error);
                            next.store(indexed_files.len(), Ordering::Relaxed);
                        }
                    }
                });
            }
        });
        if let Some(error) = failure.into_inner().unwrap_or_else(|e| e.into_inner()) {
            return Err(error);
        }
        self.shrink(indexed_files)?;
        Ok(indexed_files
            .iter()
            .map(|file| self.path_of(&file.digits))
            .collect())
    }

    /// Fetches one file into the store, or finds it there.
    pub fn fetch_one(&self, indexed_file: &IndexedFile) -> Result<Utf8PathBuf, FetchError> {
        self.fetch_file(indexed_file, &|_| {})
    }

    /// Fetches one file of unknown length into the store, or finds it there. `digits` is its
    /// checksum.
    pub fn fetch_by_digest(
        &self,
        url: &str,
        digits: &str,
        limit: u64,
    ) -> Result<Utf8PathBuf, FetchError> {
        let indexed_file = IndexedFile {
            url: url.to_owned(),
            digits: digits.to_owned(),
            size: 0,
        };
        let path = self.path_of(digits);
        if self.stored(&path, &indexed_file)? {
            return Ok(path);
        }
        let parent = path.parent().unwrap_or(&self.folder);
        let store = |source| FetchError::Store {
            path: path.clone(),
            source,
        };
        std::fs::create_dir_all(parent).map_err(store)?;
        // Without a length the download cannot be resumed, so each fetch uses its own file.
        let partial = tempfile::NamedTempFile::new_in(parent).map_err(store)?;
        // The lock marks the file as in use.
        flock(partial.as_file(), FlockOperation::LockExclusive)
            .map_err(|error| store(error.into()))?;
        let actual_digest = self.with_retries(url, || {
            let mut file = partial.reopen().map_err(store)?;
            file.set_len(0).map_err(store)?;
            let mut body = require_success(url, self.get(url, &[])?)?;
            let mut hasher = ChecksumHasher::for_checksum(digits);
            let mut buffer = vec![0; READ_BYTES];
            let mut have = 0;
            loop {
                let read = body.read(&mut buffer);
                let read = read.map_err(|error| unreachable_error(url, &error))?;
                if read == 0 {
                    return Ok(hasher.digits());
                }
                have += read as u64;
                if have > limit {
                    return Err(FetchError::TooLong {
                        url: url.to_owned(),
                        limit,
                    });
                }
                file.write_all(&buffer[..read]).map_err(store)?;
                hasher.update(&buffer[..read]);
            }
        })?;
        if actual_digest != digits {
            return Err(FetchError::OtherContent {
                url: url.to_owned(),
                said: format!("is {actual_digest}, but the pipeline specifies {digits}"),
            });
        }
        partial.persist(&path).map_err(|error| store(error.error))?;
        self.shrink(&[indexed_file])?;
        Ok(path)
    }

    fn fetch_file(
        &self,
        indexed_file: &IndexedFile,
        on_bytes: &(dyn Fn(u64) + Sync),
    ) -> Result<Utf8PathBuf, FetchError> {
        let mut counted = 0;
        self.access.on_any_mirror(&indexed_file.url, |url| {
            let indexed_file = IndexedFile {
                url: url.to_owned(),
                ..indexed_file.clone()
            };
            self.fetch_file_from(&indexed_file, &mut counted, on_bytes)
        })
    }

    fn fetch_file_from(
        &self,
        indexed_file: &IndexedFile,
        counted: &mut u64,
        on_bytes: &(dyn Fn(u64) + Sync),
    ) -> Result<Utf8PathBuf, FetchError> {
        let path = self.path_of(&indexed_file.digits);
        if self.stored(&path, indexed_file)? {
            on_bytes(indexed_file.size);
            return Ok(path);
        }
        let parent = path.parent().unwrap_or(&self.folder);
        let store = |source| FetchError::Store {
            path: path.clone(),
            source,
        };
        std::fs::create_dir_all(parent).map_err(store)?;
        let partial = Utf8PathBuf::from(format!("{path}.partial"));
        // Two bakes may need the same file. The second waits here and then finds it cached.
        let mut file = self.lock(&partial, &indexed_file.url)?;
        if self.stored(&path, indexed_file)? {
            on_bytes(indexed_file.size);
            return Ok(path);
        }
        let mut mismatches = 0;
        loop {
            let digest = self.with_retries(&indexed_file.url, || {
                self.receive(indexed_file, &mut file, &partial, counted, on_bytes)
            })?;
            if digest == indexed_file.digits {
                break;
            }
            file.set_len(0).map_err(store)?;
            mismatches += 1;
            // The partial file of an earlier attempt may be corrupt, so allow one fetch from
            // scratch.
            if mismatches == MISMATCHES_MAX {
                let _ = std::fs::remove_file(&partial);
                return Err(FetchError::Mismatch {
                    url: indexed_file.url.clone(),
                    expected: indexed_file.digits.clone(),
                    found: digest,
                });
            }
        }
        std::fs::rename(&partial, &path).map_err(store)?;
        Ok(path)
    }

    /// Opens a partial file and locks it exclusively.
    fn lock(&self, partial: &Utf8Path, url: &str) -> Result<File, FetchError> {
        let store = |source| FetchError::Store {
            path: partial.to_owned(),
            source,
        };
        while !self.cancel.is_cancelled() {
            let file = OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(partial)
                .map_err(store)?;
            match flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => {
                    // The previous lock holder may have renamed or removed the file. In that case
                    // the path no longer refers to the locked file.
                    let own = file.metadata().map_err(store)?.ino();
                    if std::fs::metadata(partial).is_ok_and(|named| named.ino() == own) {
                        return Ok(file);
                    }
                }
                Err(rustix::io::Errno::WOULDBLOCK) => self.pause(LOCK_PAUSE),
                Err(error) => return Err(store(error.into())),
            }
        }
        Err(FetchError::Cancelled {
            url: url.to_owned(),
        })
    }

    /// Downloads the rest of the partial file and returns the digest of the complete file.
    fn receive(
        &self,
        indexed_file: &IndexedFile,
        file: &mut File,
        partial: &Utf8Path,
        counted: &mut u64,
        on_bytes: &(dyn Fn(u64) + Sync),
    ) -> Result<String, FetchError> {
        let store = |source| FetchError::Store {
            path: partial.to_owned(),
            source,
        };
        let mut have = file.metadata().map_err(store)?.len();
        if have > indexed_file.size {
            file.set_len(0).map_err(store)?;
            have = 0;
        }
        let mut hasher = Sha256::new();
        file.seek(SeekFrom::Start(0)).map_err(store)?;
        let read_result = read_all(&mut Read::by_ref(file).take(have), |bytes| {
            hasher.update(bytes);
        });
        read_result.map_err(store)?;
        // Bytes are counted once, however often they are fetched.
        let mut count = |have: u64| {
            on_bytes(have.saturating_sub(*counted));
            *counted = (*counted).max(have);
        };
        count(have);
        if have < indexed_file.size {
            let range = (have > 0).then(|| format!("bytes={have}-"));
            let response = self.get(&indexed_file.url, &[(header::RANGE, range.as_deref())])?;
            if response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
                file.set_len(0).map_err(store)?;
                return Err(unreachable_error(
                    &indexed_file.url,
                    &"the server refused to resume the download",
                ));
            }
            let mut body = require_success(&indexed_file.url, response)?;
            if body.status() != StatusCode::PARTIAL_CONTENT && have > 0 {
                file.set_len(0).map_err(store)?;
                file.seek(SeekFrom::Start(0)).map_err(store)?;
                hasher = Sha256::new();
                have = 0;
            }
            let mut buffer = vec![0; READ_BYTES];
            loop {
                let read = body
                    .read(&mut buffer)
                    .map_err(|error| unreachable_error(&indexed_file.url, &error))?;
                if read == 0 {
                    break;
                }
                have += read as u64;
                if have > indexed_file.size {
                    file.set_len(0).map_err(store)?;
                    return Err(FetchError::TooLong {
                        url: indexed_file.url.clone(),
                        limit: indexed_file.size,
                    });
                }
                file.write_all(&buffer[..read]).map_err(store)?;
                hasher.update(&buffer[..read]);
                count(have);
            }
            if have < indexed_file.size {
                let reason = format!(
                    "the download ended after {have} of {} bytes",
                    indexed_file.size
                );
                return Err(unreachable_error(&indexed_file.url, &reason));
            }
        }
        Ok(to_hex(&hasher.finalize()))
    }

    /// Retries a request until it succeeds, fails permanently or runs out of attempts.
    fn with_retries<T>(
        &self,
        url: &str,
        mut run: impl FnMut() -> Result<T, FetchError>,
    ) -> Result<T, FetchError> {
        let deferred = self.options.deferred_delays.as_ref();
        let is_deferred = || deferred.is_some_and(|delays| delays.longest().is_some());
        let mut pause = self.options.backoff;
        let mut attempt = 1;
        loop {
            if self.cancel.is_cancelled() {
                return Err(FetchError::Cancelled {
                    url: url.to_owned(),
                });
            }
            match run() {
                Err(FetchError::Unreachable { url, .. }) if self.cancel.is_cancelled() => {
                    return Err(FetchError::Cancelled { url });
                }
                Err(
                    error @ FetchError::Status {
                        status: 429 | 503, ..
                    },
                ) if is_deferred() => return Err(error),
                Err(error) if error.is_transient() && attempt < self.options.attempts => {
                    tracing::debug!(url = %redact_archive_urls(url), attempt, %error, "Fetch failed; will try again.");
                    self.pause(pause);
                    pause = (pause * 2).min(self.options.backoff_max);
                    attempt += 1;
                }
                Err(FetchError::Unreachable { url, reason, .. }) => {
                    return Err(FetchError::Unreachable {
                        url,
                        reason,
                        attempts: attempt,
                    });
                }
                other => return other,
            }
        }
    }

    /// Sleeps, but returns early on cancellation.
    fn pause(&self, length: Duration) {
        let slice = Duration::from_millis(50);
        let mut left = length;
        while !left.is_zero() && !self.cancel.is_cancelled() {
            let now = slice.min(left);
            std::thread::park_timeout(now);
            left -= now;
        }
    }

    /// Whether the store has a complete, intact copy of this file.
    fn stored(&self, path: &Utf8Path, indexed_file: &IndexedFile) -> Result<bool, FetchError> {
        let store = |source| FetchError::Store {
            path: path.to_owned(),
            source,
        };
        let mut file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
            Err(source) => return Err(store(source)),
        };
        let mut hasher = ChecksumHasher::for_checksum(&indexed_file.digits);
        let hashed = read_all(&mut file, |bytes| hasher.update(bytes));
        hashed.map_err(store)?;
        if hasher.digits() != indexed_file.digits {
            tracing::warn!(%path, "A stored file is damaged; will fetch it again.");
            std::fs::remove_file(path).map_err(store)?;
            return Ok(false);
        }
        // The timestamp determines the eviction order when the store is too large.
        let now = rustix::fs::Timespec {
            tv_sec: 0,
            tv_nsec: rustix::fs::UTIME_NOW,
        };
        let times = rustix::fs::Timestamps {
            last_access: now,
            last_modification: now,
        };
        let _ = rustix::fs::futimens(&file, &times);
        Ok(true)
    }

    /// Where the store keeps the file with this digest.
    pub fn path_of(&self, digits: &str) -> Utf8PathBuf {
        self.folder.join(&digits[..2]).join(digits)
    }

    /// Evicts the least recently used files until the store fits its limit. Keeps the files of the
    /// current request, files being fetched and recently used files.
    fn shrink(&self, keep: &[IndexedFile]) -> Result<(), FetchError> {
        let mut files = Vec::new();
        let mut total = 0;
        for folder in self.folder.read_dir_utf8().into_iter().flatten().flatten() {
            for entry in folder
                .path()
                .read_dir_utf8()
                .into_iter()
                .flatten()
                .flatten()
            {
                let Ok(metadata) = entry.metadata() else {
                    continue;
                };
                total += metadata.len();
                files.push((
                    metadata.modified().ok(),
                    metadata.len(),
                    entry.path().to_owned(),
                ));
            }
        }
        if total <= self.options.cache_bytes_max {
            return Ok(());
        }
        files.sort();
        let newest = files.last().and_then(|(used, ..)| *used);
        let lately = newest.and_then(|newest| newest.checked_sub(IN_USE));
        for (used, length, path) in files {
            if total <= self.options.cache_bytes_max || used >= lately {
                break;
            }
            let unlocked = File::open(&path).map(|file| {
                let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
                locked.is_ok().then_some(file)
            });
            let Ok(Some(_lock)) = unlocked else {
                continue;
            };
            let name = path.file_name().unwrap_or_default();
            if keep.iter().any(|wanted| name.starts_with(&wanted.digits)) {
                continue;
            }
            match std::fs::remove_file(&path) {
                Ok(()) => total -= length,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => total -= length,
                Err(source) => return Err(FetchError::Store { path, source }),
            }
        }
        Ok(())
    }
}

/// Interval between attempts to lock a partial file.
const LOCK_PAUSE: Duration = Duration::from_millis(50);
/// Files used within this time of the newest file may be about to be unpacked.
const IN_USE: Duration = Duration::from_secs(10 * 60);
/// A fetch fails after this many consecutive digest mismatches.
const MISMATCHES_MAX: u32 = 2;

fn unreachable_error(url: &str, reason: &dyn std::fmt::Display) -> FetchError {
    FetchError::Unreachable {
        url: url.to_owned(),
        reason: reason.to_string(),
        attempts: 1,
    }
}

fn require_success(
    url: &str,
    response: BlockingHttpResponse,
) -> Result<BlockingHttpResponse, FetchError> {
    if response.status().is_success() {
        Ok(response)
    } else {
        Err(FetchError::Status {
            url: url.to_owned(),
            status: response.status().as_u16(),
            explanation: response.explanation().map(|text| redact_echoes(&text, url)),
        })
    }
}

fn read_all(from: &mut impl Read, mut take: impl FnMut(&[u8])) -> std::io::Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let read = from.read(&mut buffer)?;
        if read == 0 {
            return Ok(());
        }
        take(&buffer[..read]);
    }
}

/// Lower-case hexadecimal, as archives write digests.
pub fn to_hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    let mut out = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        let _ = write!(out, "{byte:02x}");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn package_paths_are_percent_encoded_as_apt_does() {
        assert_eq!(
            percent_encode_path("pool/bsdutils_1%3a2.38.1-5+deb12u4_amd64.deb"),
            "pool/bsdutils_1%253a2.38.1-5%2bdeb12u4_amd64.deb"
        );
        assert_eq!(
            percent_encode_path("pool/a b_1~rc1:2_all.deb"),
            "pool/a%20b_1%7erc1:2_all.deb"
        );
        assert_eq!(
            percent_encode_path("pool/main/j/jq/jq_1.6-2.1_amd64.deb").len(),
            35
        );
    }
}
