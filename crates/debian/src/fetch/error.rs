//! Why a download failed, and whether a retry can help.

use camino::Utf8PathBuf;
use oast_http::InvalidProxy;

use crate::redact::redact_archive_urls;

/// A file that cannot be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("cannot fetch {}: {reason} (tried {attempts} times)", redact_archive_urls(.url))]
    Unreachable {
        url: String,
        reason: String,
        attempts: u32,
    },
    #[error(
        "cannot fetch {}: the server responded with {status}{}",
        redact_archive_urls(.url),
        explanation_suffix(.explanation.as_deref())
    )]
    Status {
        url: String,
        status: u16,
        /// The server's own words.
        explanation: Option<String>,
    },
    #[error("cannot fetch {}: it exceeds the limit of {limit} bytes", redact_archive_urls(.url))]
    TooLong { url: String, limit: u64 },
    #[error(
        "cannot fetch {}: its SHA-256 is {found}, but the signed index lists {expected}; the \
         mirror is \
         being updated or is serving a damaged file", redact_archive_urls(.url)
    )]
    Mismatch {
        url: String,
        expected: String,
        found: String,
    },
    #[error(
        "cannot fetch {}: its checksum {said}; if the change is expected, update the checksum",
        redact_archive_urls(.url)
    )]
    OtherContent {
        url: String,
        /// The actual and expected values.
        said: String,
    },
    #[error("cannot store {path}")]
    Store {
        path: Utf8PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("the proxy in `bake.http_proxy` or apt's configuration is invalid: {0}")]
    Proxy(InvalidProxy),
    #[error("cannot fetch {}: cancelled", redact_archive_urls(.url))]
    Cancelled { url: String },
}

fn explanation_suffix(explanation: Option<&str>) -> String {
    explanation.map_or_else(String::new, |text| format!(": {text}"))
}

impl FetchError {
    /// Whether the server reported that the file does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(
            self,
            Self::Status {
                status: 404 | 410,
                ..
            }
        )
    }

    /// Whether the archive has changed since its index was read.
    pub fn is_replaced(&self) -> bool {
        self.is_not_found() || matches!(self, Self::Mismatch { .. })
    }

    /// Whether a retry may help. A rejection by the server is permanent, but a server error is not.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } => true,
            Self::Status { status, .. } => *status >= 500 || matches!(status, 408 | 429),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use oast_http::testing::ScriptedServer;
    use tokio_util::sync::CancellationToken;

    use crate::fetch::{CachingFetcher, FetchOptions};

    #[test]
    fn a_long_delay_is_left_to_the_caller_without_another_request() {
        let server = ScriptedServer::start(&[("429 Slow\r\nRetry-After: 20", ""), ("200 OK", "a")]);
        let directory = tempfile::tempdir().unwrap();
        let path = camino::Utf8Path::from_path(directory.path()).unwrap();
        let delays = oast_http::DeferredDelays::default();
        let options = FetchOptions {
            deferred_delays: Some(delays.clone()),
            ..FetchOptions::default()
        };
        let fetcher = CachingFetcher::new(path, options, CancellationToken::new()).unwrap();
        let error = fetcher.fetch_small(&server.url("/a"), 9, None).unwrap_err();
        assert!(error.is_transient(), "{error}");
        assert_eq!(delays.longest().map(|delay| delay.as_secs()), Some(20));
    }

    #[test]
    fn a_refusal_after_a_delay_quotes_the_server_but_not_the_password() {
        let server = ScriptedServer::start(&[
            ("429 Slow\r\nRetry-After: 1", ""),
            ("403 Forbidden", "Subscription expired."),
        ]);
        let directory = tempfile::tempdir().unwrap();
        let path = camino::Utf8Path::from_path(directory.path()).unwrap();
        let options = FetchOptions {
            attempts: 1,
            ..FetchOptions::default()
        };
        let fetcher = CachingFetcher::new(path, options, CancellationToken::new()).unwrap();
        let address = server.address;
        let error = fetcher.fetch_small(&format!("http://ada:hunter2@{address}/apt"), 9, None);
        assert_eq!(
            error.unwrap_err().to_string(),
            format!(
                "cannot fetch http://***@{address}/apt: the server responded with 403: \
                 Subscription expired."
            )
        );
    }
}
