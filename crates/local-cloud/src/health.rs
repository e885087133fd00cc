//! Probes an instance's health over the same path that the load balancer uses.
//!
//! ```text
//!                 healthy_after in a row
//! Initializing ---------------------------> Healthy
//!      |  unhealthy_after bad responses in     |  unhealthy_after in a row,
//!      |  a row, or GRACE expired              |  or one refused connection
//!      '-------------> Unhealthy <-------------'
//! ```
//!
//! While an instance starts, refused connections and timeouts are ignored, but bad responses count.
//! The check reads only the status and never uses a proxy. It decides nothing about repair.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use oast_daemon::clock::{Clock, SharedClock, with_timeout};
use oast_http::{ByteStream, HttpError, InstanceProbe, ProbeFailure};

use super::backend::{BackendHealth, PoolBackend};
use super::guest::HEALTH_PORT;
use super::spec::LocalHealthCheck;

/// How long a boot may stay unresponsive before it is unhealthy.
pub const GRACE: Duration = Duration::from_secs(15);
/// Time between checks until the first verdict, when the set's interval is longer.
const EAGER: Duration = Duration::from_millis(25);

/// A verdict, or the reason of an unhealthy one, has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthVerdict {
    /// The instance.
    pub id: String,
    /// The boot it is about.
    pub boot: u64,
    /// The verdict.
    pub health: BackendHealth,
    /// Why it is unhealthy.
    pub reason: String,
}

/// Why a check failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckError {
    #[error("connection refused")]
    Refused,
    #[error("no response within {} ms", .0.as_millis())]
    Timeout(Duration),
    #[error("connection failed: {0}")]
    Io(io::ErrorKind),
    #[error("{0}")]
    Response(String),
    /// The guest daemon answers before its services have their settings.
    #[error("{0}")]
    NotReady(String),
    #[error("{0}")]
    Broken(ProbeFailure),
}

impl CheckError {
    /// Whether the service responded, in which case a slow start does not excuse the failure.
    fn is_answer(&self) -> bool {
        matches!(self, CheckError::Response(_))
    }
}

/// Checks `backend` until `stop`, and reports each change.
pub async fn watch_backend_health(
    backend: Arc<PoolBackend>,
    mut config: watch::Receiver<LocalHealthCheck>,
    verdicts: mpsc::Sender<HealthVerdict>,
    clock: SharedClock,
    stop: CancellationToken,
) {
    let mut state = ProbeStreak::begin(0, clock.monotonic());
    loop {
        let check = config.borrow_and_update().clone();
        if let Some(boot) = backend.boot() {
            if state.boot != boot {
                state = ProbeStreak::begin(boot, clock.monotonic());
            }
            let result = probe_backend(&backend, &check, &*clock).await;
            let now = backend.health();
            if now == BackendHealth::Unhealthy && state.last_reported_is(BackendHealth::Healthy) {
                // The balancer saw a refused connection in the meantime, so earlier successes no
                // longer count.
                state.good = 0;
            }
            let (health, reason) = state.evaluate(now, result, &check, clock.monotonic());
            let changed =
                health != now || state.reported.as_ref() != Some(&(health, reason.clone()));
            if changed && backend.set_health(boot, health) {
                state.reported = Some((health, reason.clone()));
                let verdict = HealthVerdict {
                    id: backend.id.clone(),
                    boot,
                    health,
                    reason,
                };
                // A closed channel means that the cloud is stopping.
                if verdicts.send(verdict).await.is_err() {
                    return;
                }
            }
        }
        let pause = match backend.health() {
            BackendHealth::Initializing => check.interval.min(EAGER),
            _ => check.interval,
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            // Probe immediately after a refused connection or a new boot.
            () = backend.suspect.notified() => {}
            Ok(()) = config.changed() => {}
            () = clock.sleep(pause) => {}
        }
    }
}

/// The consecutive successes and failures of one boot.
#[derive(Debug)]
struct ProbeStreak {
    boot: u64,
    since: Duration,
    good: u32,
    bad: u32,
    reported: Option<(BackendHealth, String)>,
}

impl ProbeStreak {
    fn begin(boot: u64, since: Duration) -> ProbeStreak {
        ProbeStreak {
            boot,
            since,
            good: 0,
            bad: 0,
            reported: None,
        }
    }

    fn last_reported_is(&self, health: BackendHealth) -> bool {
        self.reported.as_ref().is_some_and(|r| r.0 == health)
    }

    fn evaluate(
        &mut self,
        now: BackendHealth,
        result: Result<(), CheckError>,
        check: &LocalHealthCheck,
        at: Duration,
    ) -> (BackendHealth, String) {
        let failure = match result {
            Ok(()) => {
                self.good += 1;
                self.bad = 0;
                // Initializing | Unhealthy => Healthy
                let health = if self.good >= check.healthy_after {
                    BackendHealth::Healthy
                } else {
                    now
                };
                let reason = self
                    .reported
                    .as_ref()
                    .map(|r| r.1.clone())
                    .unwrap_or_default();
                return (
                    health,
                    if health == BackendHealth::Unhealthy {
                        reason
                    } else {
                        String::new()
                    },
                );
            }
            Err(failure) => failure,
        };
        self.good = 0;
        self.bad += 1;
        let health = match now {
            BackendHealth::Healthy if matches!(failure, CheckError::Refused) => {
                BackendHealth::Unhealthy
            }
            BackendHealth::Healthy | BackendHealth::Unhealthy => {
                if self.bad >= check.unhealthy_after {
                    BackendHealth::Unhealthy
                } else {
                    now
                }
            }
            BackendHealth::Initializing
                if failure.is_answer() && self.bad >= check.unhealthy_after =>
            {
                BackendHealth::Unhealthy
            }
            BackendHealth::Initializing if at.saturating_sub(self.since) >= GRACE => {
                BackendHealth::Unhealthy
            }
            BackendHealth::Initializing => BackendHealth::Initializing,
        };
        let reason = match health {
            BackendHealth::Unhealthy => failure.to_string(),
            _ => String::new(),
        };
        (health, reason)
    }
}

/// One check.
async fn probe_backend(
    backend: &PoolBackend,
    check: &LocalHealthCheck,
    clock: &dyn Clock,
) -> Result<(), CheckError> {
    with_timeout(clock, check.timeout, send_probe(backend, check))
        .await
        .unwrap_or(Err(CheckError::Timeout(check.timeout)))
}

async fn send_probe(backend: &PoolBackend, check: &LocalHealthCheck) -> Result<(), CheckError> {
    if check.path.is_empty() {
        let connected = backend.connect_to(check.port).await;
        return connected.map(drop).map_err(|err| connect_error(&err));
    }
    let port = check.port.unwrap_or_else(|| backend.port());
    match send_check_request(check, port, || backend.connect_to(check.port)).await {
        Err(CheckError::Response(text)) if port == HEALTH_PORT => Err(CheckError::NotReady(text)),
        other => other,
    }
}

/// Sends the check's request. `connect` opens a connection to `port`.
async fn send_check_request<S, F>(
    check: &LocalHealthCheck,
    port: u16,
    connect: impl Fn() -> F + Sync,
) -> Result<(), CheckError>
where
    S: ByteStream,
    F: Future<Output = io::Result<S>> + Send,
{
    let probe = InstanceProbe {
        port,
        path: &check.path,
        options: &check.options,
        instance_name: None,
        user_agent: "oast-health",
        status: check.status,
        contains: None,
        keeps_error_page: false,
    };
    let failed = |problem: String| CheckError::Response(format!("GET {}: {problem}", check.path));
    match probe.run_on_own_port(connect).await {
        Ok(response) if response.passed => Ok(()),
        Ok(response) => Err(failed(response.summary)),
        Err(ProbeFailure::Connect { port: to, error }) if to == port => Err(connect_error(&error)),
        Err(
            failure @ ProbeFailure::Exchange {
                error:
                    HttpError::Broken {
                        io_error: Some(_), ..
                    },
                ..
            },
        ) => Err(CheckError::Broken(failure)),
        Err(failure) => Err(failed(failure.to_string())),
    }
}

fn connect_error(err: &io::Error) -> CheckError {
    match err.kind() {
        io::ErrorKind::ConnectionRefused => CheckError::Refused,
        kind => CheckError::Io(kind),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    fn check() -> LocalHealthCheck {
        LocalHealthCheck {
            healthy_after: 2,
            unhealthy_after: 3,
            ..LocalHealthCheck::default()
        }
    }

    fn wrong() -> Result<(), CheckError> {
        Err(CheckError::Response("status 500".to_owned()))
    }

    #[test]
    fn an_instance_is_healthy_after_enough_good_answers_in_a_row() {
        let mut streak = ProbeStreak::begin(1, Duration::ZERO);
        let (h, _) = streak.evaluate(
            BackendHealth::Initializing,
            Ok(()),
            &check(),
            Duration::ZERO,
        );
        assert_eq!(h, BackendHealth::Initializing);
        let (h, _) = streak.evaluate(h, wrong(), &check(), Duration::ZERO);
        let (h, _) = streak.evaluate(h, Ok(()), &check(), Duration::ZERO);
        assert_eq!(h, BackendHealth::Initializing);
        let (h, _) = streak.evaluate(h, Ok(()), &check(), Duration::ZERO);
        assert_eq!(h, BackendHealth::Healthy);
    }

    #[test]
    fn a_refused_connection_marks_a_healthy_instance_unhealthy_at_once() {
        let mut streak = ProbeStreak::begin(1, Duration::ZERO);
        let (h, reason) = streak.evaluate(
            BackendHealth::Healthy,
            Err(CheckError::Refused),
            &check(),
            Duration::ZERO,
        );
        assert_eq!(
            (h, reason.as_str()),
            (BackendHealth::Unhealthy, "connection refused")
        );
    }

    #[test]
    fn during_startup_refused_connections_are_tolerated_but_bad_responses_are_not() {
        let mut streak = ProbeStreak::begin(1, Duration::ZERO);
        for _ in 0..10 {
            let (h, _) = streak.evaluate(
                BackendHealth::Initializing,
                Err(CheckError::Refused),
                &check(),
                Duration::ZERO,
            );
            assert_eq!(h, BackendHealth::Initializing);
        }
        let (h, reason) = streak.evaluate(
            BackendHealth::Initializing,
            wrong(),
            &check(),
            Duration::ZERO,
        );
        assert_eq!(h, BackendHealth::Unhealthy);
        assert_eq!(reason, "status 500");
    }

    #[tokio::test]
    async fn the_head_is_enough_and_another_protocol_is_a_bad_response() {
        let ask = async |response: &str| {
            let (client, mut server) = tokio::io::duplex(1024);
            server.write_all(response.as_bytes()).await.unwrap();
            let client = std::sync::Mutex::new(Some(client));
            let connect = || std::future::ready(Ok(client.lock().unwrap().take().unwrap()));
            send_check_request(&check(), 80, connect).await
        };
        let head = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n";
        ask(head).await.unwrap();
        assert!(ask("SSH-2.0-OpenSSH\r\n").await.unwrap_err().is_answer());
    }

    #[tokio::test]
    async fn the_check_sends_its_host_and_reports_it() {
        let server = oast_http::testing::ScriptedServer::start(&[("400 No", "")]);
        let mut check = check();
        check.options.host = Some("shop.test".to_owned());
        let connect = || tokio::net::TcpStream::connect(server.address);
        let failure = send_check_request(&check, 80, connect).await.unwrap_err();
        assert_eq!(
            failure.to_string(),
            "GET /: status 400 instead of 200 (Host: shop.test)"
        );
        assert!(server.requests()[0].contains("host: shop.test"));
    }
}
