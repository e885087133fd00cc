//! The load generator: sends continuous requests to the fleet and counts the responses.
//!
//! It is independent of the load balancer's own counters. Half of its clients open a connection for
//! each request, and half reuse theirs for as long as the server allows. There are no retries: a
//! request fails unless a 200 with a known version arrives within [`PATIENCE`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use oast_daemon::clock::{Clock, SystemClock, with_timeout};
use oast_http::{HttpConnection, HttpError, HttpResponse, header};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

/// Timeout for one request, including connecting.
pub const PATIENCE: Duration = Duration::from_secs(1);
/// Delay between two requests of one client.
const PAUSE: Duration = Duration::from_millis(20);
/// Number of clients of each kind.
const ASKERS: usize = 2;
/// Maximum response size.
const ANSWER_MAX: usize = 64 << 10;
/// Maximum number of failure reasons that are kept.
const REASONS_MAX: usize = 20;

/// The load generator's counts so far.
#[derive(Clone, Debug, Default)]
pub struct LoadCounts {
    /// Successful requests.
    pub good: u64,
    /// Failed requests.
    pub failed: u64,
    /// Connections that were opened.
    pub connections: u64,
    /// Successful responses by the version in the page.
    pub versions: BTreeMap<String, u64>,
    /// The first failures, with their reason.
    pub reasons: Vec<String>,
}

impl LoadCounts {
    /// The counts since `earlier`.
    pub fn since(&self, earlier: &LoadCounts) -> LoadCounts {
        LoadCounts {
            good: self.good - earlier.good,
            failed: self.failed - earlier.failed,
            connections: self.connections - earlier.connections,
            versions: self
                .versions
                .iter()
                .map(|(version, count)| {
                    (
                        version.clone(),
                        count - earlier.versions.get(version).copied().unwrap_or(0),
                    )
                })
                .filter(|(_, count)| *count > 0)
                .collect(),
            reasons: self
                .reasons
                .iter()
                .skip(earlier.reasons.len())
                .cloned()
                .collect(),
        }
    }
}

/// A running load generator.
#[derive(Clone, Debug)]
pub struct LoadGenerator {
    address: SocketAddr,
    counts: Arc<Mutex<LoadCounts>>,
    /// Versions that count as a successful response.
    known: Arc<Mutex<BTreeSet<String>>>,
    stop: CancellationToken,
}

impl LoadGenerator {
    /// Starts sending requests to `address`, until the token is cancelled.
    pub fn start(
        address: SocketAddr,
        stop: CancellationToken,
        tasks: &oast_daemon::task::TaskRegistry,
    ) -> LoadGenerator {
        let load = LoadGenerator {
            address,
            counts: Arc::default(),
            known: Arc::default(),
            stop,
        };
        for _ in 0..ASKERS {
            for keep in [false, true] {
                let load = load.clone();
                let kind = oast_daemon::task::TaskPolicy::BACKGROUND;
                tasks.spawn("load-client", kind, async move {
                    load.request_until_stopped(keep).await
                });
            }
        }
        load
    }

    /// Accepts this version in responses from now on.
    pub fn expect(&self, version: &str) {
        self.known
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(version.to_owned());
    }

    /// The counts so far.
    pub fn counts(&self) -> LoadCounts {
        self.counts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    async fn request_until_stopped(&self, keep: bool) {
        let clock = SystemClock;
        let mut connection = None;
        while !self.stop.is_cancelled() {
            let result = with_timeout(
                &clock,
                PATIENCE,
                self.request_version(&mut connection, keep),
            )
            .await;
            let outcome = match result {
                Ok(outcome) => outcome,
                Err(_) => Err(format!("no response within {PATIENCE:?}")),
            };
            if outcome.is_err() || !keep {
                connection = None;
            }
            self.count(outcome);
            clock.sleep(PAUSE).await;
        }
    }

    async fn request_version(
        &self,
        idle_connection: &mut Option<HttpConnection>,
        keep: bool,
    ) -> Result<String, String> {
        let fresh = idle_connection.is_none();
        let mut connection = match idle_connection.take() {
            Some(connection) => connection,
            None => {
                self.counts
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .connections += 1;
                let stream = TcpStream::connect(self.address).await;
                let stream = stream.map_err(|err| format!("connect: {err}"))?;
                let connection = HttpConnection::open(stream).await;
                connection.map_err(|err| format!("connect: {err}"))?
            }
        };
        let wish = if keep { "keep-alive" } else { "close" };
        let place = if fresh {
            "new connection"
        } else {
            "reused connection"
        };
        let failed = |err: HttpError| format!("{place}: {err}");
        let response = connection
            .get("fleet", "/version", &[("connection", wish)])
            .await;
        let mut response = response.map_err(failed)?;
        let version = read_version(&mut response).await.map_err(failed)?;
        if response.status != 200 {
            return Err(format!("{place}: status {}", response.status.as_u16()));
        }
        let known_versions = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if !known_versions.contains(&version) {
            return Err(format!("{place}: unknown version {version:?}"));
        }
        drop(known_versions);
        let option = response.headers.get(header::CONNECTION);
        let is_closing =
            option.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"));
        if keep && !is_closing {
            *idle_connection = Some(connection);
        }
        Ok(version)
    }

    fn count(&self, outcome: Result<String, String>) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        match outcome {
            Ok(version) => {
                counts.good += 1;
                *counts.versions.entry(version).or_default() += 1;
            }
            Err(reason) => {
                counts.failed += 1;
                if counts.reasons.len() < REASONS_MAX {
                    counts.reasons.push(reason);
                }
            }
        }
    }
}

/// Reads the body of the example's `/version` page.
pub async fn read_version(response: &mut HttpResponse) -> Result<String, HttpError> {
    let body = response.bytes(ANSWER_MAX).await?;
    Ok(String::from_utf8_lossy(&body).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use oast_http::testing::ScriptedServer;

    use super::*;

    #[tokio::test]
    async fn only_a_known_version_counts_and_a_closed_connection_is_not_kept() {
        let pages = [
            ("200 OK", "3\n"),
            ("200 OK", "4\n"),
            ("502 Bad Gateway", "3\n"),
        ];
        let load = LoadGenerator {
            address: ScriptedServer::start(&pages).address,
            counts: Arc::default(),
            known: Arc::default(),
            stop: CancellationToken::new(),
        };
        load.expect("3");
        let mut connection = None;
        for expected in [
            Ok("3"),
            Err("new connection: unknown version \"4\""),
            Err("new connection: status 502"),
        ] {
            let outcome = load.request_version(&mut connection, true).await;
            assert_eq!(outcome.as_deref().map_err(String::as_str), expected);
        }
    }
}
