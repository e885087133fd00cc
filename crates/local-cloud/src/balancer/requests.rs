//! Counts and times the plain HTTP/1 requests of one connection, from the bytes that pass.
//!
//! Caddy sends each request of a domain this way, and cannot tell which instance answers it. What is
//! not plainly a request and the head of its response is not counted.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::backend::PoolBackend;

/// The longest method, such as `MKCALENDAR`.
const METHOD_MAX: usize = 10;
const HEAD_END: &[u8] = b"\r\n\r\n";

/// Follows one connection. An empty piece is the end of a side.
#[derive(Debug)]
pub(super) struct RequestMeter<'a> {
    backend: Option<&'a PoolBackend>,
    exchange: Mutex<HttpExchange>,
}

#[derive(Clone, Copy, Debug, Default)]
enum HttpExchange {
    #[default]
    Unused,
    Waiting {
        since: Duration,
        /// The head is complete and the client is still there, so silence is the instance's fault.
        is_owed: bool,
    },
    Answered,
    OtherProtocol,
}

impl<'a> RequestMeter<'a> {
    /// Counts nothing without a backend.
    pub(super) fn new(backend: Option<&'a PoolBackend>) -> RequestMeter<'a> {
        RequestMeter {
            backend,
            exchange: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, HttpExchange> {
        self.exchange.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn on_client_bytes(&self, bytes: &[u8], now: Duration) {
        let mut exchange = self.lock();
        *exchange = match *exchange {
            HttpExchange::Waiting { since, is_owed } => HttpExchange::Waiting {
                since,
                is_owed: !bytes.is_empty() && (is_owed || after_head(bytes).is_some()),
            },
            HttpExchange::Unused | HttpExchange::Answered if is_request(bytes) => {
                HttpExchange::Waiting {
                    since: now,
                    is_owed: after_head(bytes).is_some(),
                }
            }
            HttpExchange::Answered => return,
            HttpExchange::Unused | HttpExchange::OtherProtocol => HttpExchange::OtherProtocol,
        };
    }

    pub(super) fn on_server_bytes(&self, mut bytes: &[u8], now: Duration) {
        let mut exchange = self.lock();
        let HttpExchange::Waiting { since, is_owed } = *exchange else {
            return;
        };
        let count = |has_failed: bool| self.count(now.saturating_sub(since), has_failed);
        if bytes.is_empty() && is_owed {
            count(true);
        }
        while matches!(status_of(bytes), Some(100 | 102 | 103)) {
            match after_head(bytes) {
                Some(rest) if !rest.is_empty() => bytes = rest,
                _ => return,
            }
        }
        let status = status_of(bytes);
        if let Some(status) = status {
            // Scanners provoke these two with methods and versions that no service needs.
            count(status >= 500 && !matches!(status, 501 | 505));
        }
        *exchange = match status {
            Some(101) => HttpExchange::OtherProtocol,
            _ => HttpExchange::Answered,
        };
    }

    fn count(&self, took: Duration, has_failed: bool) {
        if let Some(mut sums) = self.backend.map(PoolBackend::requests) {
            sums.requests += 1;
            sums.errors += u64::from(has_failed);
            sums.durations.record(took.as_micros() as u64);
        }
    }
}

fn is_request(bytes: &[u8]) -> bool {
    let start = bytes.iter().take(METHOD_MAX);
    let method = start.take_while(|byte| byte.is_ascii_uppercase()).count();
    method > 0 && bytes[method..].starts_with(b" /")
}

fn after_head(bytes: &[u8]) -> Option<&[u8]> {
    let at = bytes
        .windows(HEAD_END.len())
        .position(|it| it == HEAD_END)?;
    Some(&bytes[at + HEAD_END.len()..])
}

fn status_of(bytes: &[u8]) -> Option<u16> {
    let code = bytes.strip_prefix(b"HTTP/1.")?.get(2..5)?;
    std::str::from_utf8(code).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: &str = ">GET / HTTP/1.1\r\n\r\n";
    const OK: &str = "<HTTP/1.1 200 OK\r\n\r\n";
    const GOING_ON: &str = "<HTTP/1.1 100 Continue\r\n\r\n";

    /// Requests, failures and milliseconds.
    type Counted = (u64, u64, u64);

    /// The pieces are 1 ms apart.
    fn counted(pieces: &[&str]) -> Counted {
        let backend = PoolBackend::new("0", false);
        let meter = RequestMeter::new(Some(&backend));
        for (piece, ms) in pieces.iter().zip(0..) {
            let (bytes, now) = (&piece.as_bytes()[1..], Duration::from_millis(ms));
            match piece.starts_with('>') {
                true => meter.on_client_bytes(bytes, now),
                false => meter.on_server_bytes(bytes, now),
            }
        }
        let sums = *backend.requests();
        (
            sums.requests,
            sums.errors,
            sums.durations.total_micros / 1000,
        )
    }

    #[test]
    fn each_request_counts_once_and_fails_by_its_status_or_by_silence() {
        let both = "<HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 503 No\r\n\r\n";
        let cases: [(&[&str], Counted); 6] = [
            (&[GET, OK, OK, GET, "<HTTP/1.0 501 No", "<"], (2, 0, 2)),
            (&[GET, "<HTTP/1.0 500 No", "<"], (1, 1, 1)),
            (&[GET, "<", "<"], (1, 1, 1)),
            (&[GET, GOING_ON, ">a body", OK], (1, 0, 3)),
            (&[GET, both, "<"], (1, 1, 1)),
            (&[GET, ">", OK], (1, 0, 2)),
        ];
        for (pieces, expected) in cases {
            assert_eq!(counted(pieces), expected, "{pieces:?}");
        }
    }

    #[test]
    fn other_protocols_and_clients_that_give_up_count_nothing() {
        let cases: [&[&str]; 4] = [
            &[GET, ">", "<"],
            &[">GET / HTTP/1.1\r\nHost", "<"],
            &[">\x16\x03\x01", OK, GET, "<"],
            &[">GET /key\r\n", "<$-1\r\n", "<"],
        ];
        for pieces in cases {
            assert_eq!(counted(pieces), (0, 0, 0), "{pieces:?}");
        }
        let upgraded = [GET, "<HTTP/1.1 101 Switching\r\n\r\n", GET, "<"];
        assert_eq!(counted(&upgraded), (1, 0, 1));
    }
}
