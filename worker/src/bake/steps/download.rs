//! Downloads a remote file and verifies the checksum given in the pipeline.
//!
//! The URL is untrusted, so the request passes the same filter as a step's own requests. It cannot
//! reach the farm or the instance metadata service.

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::secret::redact_urls;
use oast_daemon::task::{JobLost, TaskRegistry};
use oast_debian::fetch::{CachingFetcher, ConditionalResponse, FetchError, FetchOptions};
use oast_http::DeferredDelays;
use oast_sandbox::proxy::{EgressHandle, EgressProxy};
use tokio_util::sync::CancellationToken;

/// Maximum file size.
pub const BYTES_MAX: u64 = 8 << 30;
/// Maximum size of a text download. Checksum lists have only a few lines.
const SMALL_BYTES_MAX: u64 = 4 << 20;

/// A file to download.
#[derive(Clone, Debug)]
pub struct DownloadRequest<'a> {
    /// Its URL.
    pub url: &'a str,
    /// Lower-case hexadecimal digits of its SHA-256 or SHA-512.
    pub digits: &'a str,
    /// Receives the delay of a rate limit, which is otherwise waited out.
    pub deferred_delays: Option<DeferredDelays>,
}

/// Why a download failed.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// The download's proxy failed.
    #[error("cannot open the proxy for downloads")]
    Proxy(#[source] std::io::Error),
    /// It cannot be fetched.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// The proxy blocked it.
    #[error(
        "cannot fetch {url}: {host} is {why}, which pipelines are not allowed to reach; the \
         operator can allow it with bake.proxy_allow"
    )]
    Refused {
        /// The URL.
        url: String,
        /// The requested host.
        host: String,
        /// The kind of address that the host has.
        why: String,
    },
    /// A bug.
    #[error(transparent)]
    Lost(#[from] JobLost),
}

impl DownloadError {
    /// Whether the server is unavailable for the moment.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Fetch(err) if err.is_transient())
    }

    /// Whether the user's recipe caused the error, so that a retry would fail too.
    pub fn is_user_error(&self) -> bool {
        match self {
            Self::Refused { .. } => true,
            Self::Fetch(err) => {
                err.is_not_found()
                    || matches!(
                        err,
                        FetchError::TooLong { .. }
                            | FetchError::OtherContent { .. }
                            | FetchError::Status {
                                status: 400..500,
                                ..
                            }
                    )
            }
            Self::Proxy(_) | Self::Lost(_) => false,
        }
    }
}

/// Fetches the file into the store of downloads under `folder`, or finds it there.
///
/// # Errors
/// See [`DownloadError`].
pub async fn fetch_cached(
    proxy: &EgressProxy,
    tasks: &TaskRegistry,
    folder: &Utf8Path,
    cache_bytes_max: u64,
    request: DownloadRequest<'_>,
) -> Result<Utf8PathBuf, DownloadError> {
    let (url, digits) = (request.url.to_owned(), request.digits.to_owned());
    let fetching =
        move |fetcher: &CachingFetcher| fetcher.fetch_by_digest(&url, &digits, BYTES_MAX);
    let options = FetchOptions {
        cache_bytes_max,
        deferred_delays: request.deferred_delays,
        ..FetchOptions::default()
    };
    fetch_filtered(proxy, tasks, folder, options, request.url, fetching).await
}

/// Fetches a short text.
///
/// # Errors
/// See [`DownloadError`].
pub async fn get_text(
    proxy: &EgressProxy,
    tasks: &TaskRegistry,
    folder: &Utf8Path,
    url: &str,
    deferred_delays: Option<DeferredDelays>,
) -> Result<String, DownloadError> {
    let of = url.to_owned();
    let fetching =
        move |fetcher: &CachingFetcher| match fetcher.fetch_small(&of, SMALL_BYTES_MAX, None)? {
            ConditionalResponse::Body { bytes, .. } => {
                Ok(String::from_utf8_lossy(&bytes).into_owned())
            }
            ConditionalResponse::NotModified => Ok(String::new()),
        };
    let options = FetchOptions {
        cache_bytes_max: u64::MAX,
        deferred_delays,
        ..FetchOptions::default()
    };
    fetch_filtered(proxy, tasks, folder, options, url, fetching).await
}

/// Fetches through the filter.
async fn fetch_filtered<T: Send + 'static>(
    proxy: &EgressProxy,
    tasks: &TaskRegistry,
    folder: &Utf8Path,
    mut options: FetchOptions,
    url: &str,
    fetch: impl FnOnce(&CachingFetcher) -> Result<T, FetchError> + Send + 'static,
) -> Result<T, DownloadError> {
    let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).map_err(DownloadError::Proxy)?;
    let address = listener.local_addr().map_err(DownloadError::Proxy)?;
    let egress = proxy.serve(listener).map_err(DownloadError::Proxy)?;
    options.proxy = Some(format!("http://{address}"));
    // Blocking work notices when this future is dropped.
    let cancel = CancellationToken::new();
    let _guard = cancel.clone().drop_guard();
    let folder = folder.to_owned();
    let fetching = move || fetch(&CachingFetcher::new(&folder, options, cancel)?);
    let fetched = tasks.blocking("download", fetching).await?;
    fetched.map_err(|err| egress_refusal_error(&egress, url).unwrap_or(DownloadError::Fetch(err)))
}

fn egress_refusal_error(egress: &EgressHandle, url: &str) -> Option<DownloadError> {
    let refused = egress.refusals().into_iter().next()?;
    Some(DownloadError::Refused {
        url: redact_urls(url).into_owned(),
        host: refused.destination.host,
        why: refused.why.to_string(),
    })
}
