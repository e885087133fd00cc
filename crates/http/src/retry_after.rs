//! The `Retry-After` header.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use http::header::{DATE, RETRY_AFTER};
use http::{HeaderMap, HeaderName};
use oast_daemon::clock::{Clock as _, SystemClock};

/// The delays that clients have left to their caller, who can wait more cheaply. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct DeferredDelays(Arc<Mutex<Option<Duration>>>);

impl DeferredDelays {
    /// Notes a delay that a server has requested.
    pub fn record(&self, delay: Duration) {
        let mut longest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *longest = (*longest).max(Some(delay));
    }

    /// The longest one.
    #[must_use]
    pub fn longest(&self) -> Option<Duration> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The delay that a response requests, given in seconds or as a date.
///
/// A date is compared with the response's own `Date` if it has one, because clocks may differ.
#[must_use]
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let value = |name: HeaderName| headers.get(name)?.to_str().ok().map(str::trim);
    if let Ok(seconds) = value(RETRY_AFTER)?.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = |name: HeaderName| httpdate::parse_http_date(value(name)?).ok();
    let local_time = || UNIX_EPOCH + Duration::from_millis(SystemClock.wall().0);
    let now = date(DATE).unwrap_or_else(local_time);
    Some(date(RETRY_AFTER)?.duration_since(now).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(value: &str, date: Option<&str>) -> Option<u64> {
        let mut headers = HeaderMap::new();
        headers.insert(RETRY_AFTER, value.parse().unwrap());
        headers.extend(date.map(|date| (DATE, date.parse().unwrap())));
        retry_after(&headers).map(|delay| delay.as_secs())
    }

    #[test]
    fn seconds_and_all_three_date_formats_are_read() {
        let now = Some("Mon, 05 Jan 2026 08:00:00 GMT");
        assert_eq!(seconds("17", None), Some(17));
        for date in [
            "Mon, 05 Jan 2026 08:01:30 GMT",
            "Monday, 05-Jan-26 08:01:30 GMT",
            "Mon Jan  5 08:01:30 2026",
        ] {
            assert_eq!(seconds(date, now), Some(90), "{date}");
        }
        assert_eq!(seconds("Mon, 05 Jan 2026 07:00:00 GMT", now), Some(0));
        assert_eq!(seconds("soon", now), None);
        assert_eq!(seconds("-1", now), None);
    }

    #[test]
    fn the_local_clock_stands_in_for_a_missing_date() {
        assert_eq!(seconds("Sun, 06 Nov 1994 08:49:37 GMT", None), Some(0));
        assert!(seconds("Fri, 31 Dec 9999 23:59:59 GMT", None) > Some(1 << 30));
    }
}
