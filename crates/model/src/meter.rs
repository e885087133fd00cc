//! A team's usage by calendar month. See docs/design/scheduling.md#usage-and-quotas.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use jiff::tz::Offset;
use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// The number of months that are kept: the current one and two years before it.
pub const MONTHS_KEPT: u32 = 25;
/// The last year whose months all have an end in the calendar.
const YEAR_MAX: u32 = 9998;

/// A calendar month in UTC, written `2026-11`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UsageMonth(u32);

impl UsageMonth {
    const FIRST: UsageMonth = UsageMonth(1970 * 12);
    const LAST: UsageMonth = UsageMonth(YEAR_MAX * 12 + 11);

    /// The month that contains a time.
    pub fn of(at: Timestamp) -> UsageMonth {
        let ms = i64::try_from(at.as_millis()).ok();
        let time = ms.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
        time.map_or(UsageMonth::LAST, |time| {
            let date = Offset::UTC.to_datetime(time);
            let (year, month) = (date.year().unsigned_abs(), date.month().unsigned_abs());
            UsageMonth(u32::from(year) * 12 + u32::from(month) - 1).min(UsageMonth::LAST)
        })
    }

    /// The month that is `months` earlier.
    #[must_use]
    pub fn earlier(self, months: u32) -> UsageMonth {
        UsageMonth(self.0.saturating_sub(months)).max(UsageMonth::FIRST)
    }

    fn start(self) -> Timestamp {
        let (year, month) = (i16::try_from(self.0 / 12), i8::try_from(self.0 % 12 + 1));
        let parts = year.ok().zip(month.ok());
        let date = parts.and_then(|(year, month)| jiff::civil::Date::new(year, month, 1).ok());
        let time = date.and_then(|date| Offset::UTC.to_timestamp(date.at(0, 0, 0, 0)).ok());
        let ms = time.and_then(|time| u64::try_from(time.as_millisecond()).ok());
        ms.map_or(Timestamp::FAR_FUTURE, Timestamp::from_millis)
    }
}

impl fmt::Display for UsageMonth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:02}", self.0 / 12, self.0 % 12 + 1)
    }
}

/// A text that names no month.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a month must be in the form YYYY-MM, such as 2026-11")]
pub struct ParseMonthError;

impl FromStr for UsageMonth {
    type Err = ParseMonthError;

    fn from_str(text: &str) -> Result<UsageMonth, ParseMonthError> {
        let (year, month) = text.split_once('-').ok_or(ParseMonthError)?;
        match (year.parse::<u32>(), month.parse::<u32>()) {
            (Ok(year @ 1970..=YEAR_MAX), Ok(month @ 1..=12)) => {
                Ok(UsageMonth(year * 12 + month - 1))
            }
            _ => Err(ParseMonthError),
        }
    }
}

/// What a team used in one month.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonthUsage {
    /// The total duration of its leases.
    pub slot_ms: u64,
    /// The part of that in which a bake ran on an Azure VM.
    pub bake_vm_ms: u64,
    /// The sizes of its fleets, summed over time.
    pub instance_ms: u64,
    /// The peak of [`TeamHoldings::stored_bytes`].
    pub stored_bytes: u64,
    /// The peak of [`TeamHoldings::gallery_versions`].
    pub gallery_versions: u32,
}

/// What a team has at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamHoldings {
    /// The sizes of its fleets that run or roll out a version.
    pub instances: u32,
    /// The disk sizes of its image versions.
    pub stored_bytes: u64,
    /// Its versions with copies in a gallery.
    pub gallery_versions: u32,
}

/// A team's usage. Its holdings are added to the months when they change, so an idle farm writes
/// nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamMeter {
    /// What it has now.
    pub holdings: TeamHoldings,
    /// The months include the holdings up to this time.
    counted_until: Timestamp,
    /// The months with any usage; at most [`MONTHS_KEPT`].
    pub months: BTreeMap<UsageMonth, MonthUsage>,
}

impl TeamMeter {
    /// Counts a lease that lasted from `from` to `to`.
    pub fn add_lease(&mut self, from: Timestamp, to: Timestamp, has_vm: bool) {
        self.spread(from, to, |usage, ms| {
            usage.slot_ms = usage.slot_ms.saturating_add(ms);
            if has_vm {
                usage.bake_vm_ms = usage.bake_vm_ms.saturating_add(ms);
            }
        });
    }

    /// Counts the holdings up to `now`. A clock that was set back counts no time twice.
    pub fn advance(&mut self, now: Timestamp) {
        let (from, holdings) = (self.counted_until, self.holdings);
        self.counted_until = from.max(now);
        if holdings == TeamHoldings::default() {
            return;
        }
        self.spread(from, self.counted_until, |usage, ms| {
            let more = ms.saturating_mul(u64::from(holdings.instances));
            usage.instance_ms = usage.instance_ms.saturating_add(more);
            usage.stored_bytes = usage.stored_bytes.max(holdings.stored_bytes);
            usage.gallery_versions = usage.gallery_versions.max(holdings.gallery_versions);
        });
    }

    /// Changes the holdings from `now` on.
    pub fn hold(&mut self, holdings: TeamHoldings, now: Timestamp) {
        self.advance(now);
        self.holdings = holdings;
        // This records the new peaks.
        self.advance(now);
    }

    /// Calls `add` for each month that a period touches, with its milliseconds in that month.
    fn spread(&mut self, from: Timestamp, to: Timestamp, add: impl Fn(&mut MonthUsage, u64)) {
        let last = UsageMonth::of(to);
        let oldest = last.earlier(MONTHS_KEPT - 1);
        for number in UsageMonth::of(from).max(oldest).0..=last.0 {
            let start = from.max(UsageMonth(number).start());
            let end = to.min(UsageMonth(number + 1).start());
            let usage = self.months.entry(UsageMonth(number)).or_default();
            add(usage, end.as_millis().saturating_sub(start.as_millis()));
        }
        self.months.retain(|month, _| *month >= oldest);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const HOUR_MS: u64 = 3_600_000;

    fn month(text: &str) -> UsageMonth {
        text.parse().expect("a month")
    }

    #[test]
    fn months_are_read_printed_and_found_in_utc() {
        let start = month("2027-01").start();
        assert_eq!(start.to_string(), "2027-01-01T00:00:00.000Z");
        assert_eq!(UsageMonth::of(start).to_string(), "2027-01");
        let before = start - Duration::from_millis(1);
        assert_eq!(UsageMonth::of(before).to_string(), "2026-12");
        assert_eq!(UsageMonth::of(Timestamp::FAR_FUTURE), UsageMonth::LAST);
        for text in ["", "2026", "2026-13", "2026-00", "26-11", "2026-11-01"] {
            assert_eq!(text.parse::<UsageMonth>(), Err(ParseMonthError), "{text}");
        }
    }

    #[test]
    fn a_lease_is_split_at_the_end_of_a_month() {
        let midnight = month("2027-01").start();
        let mut meter = TeamMeter::default();
        meter.add_lease(midnight - HOUR, midnight + 2 * HOUR, true);
        meter.add_lease(midnight, midnight + HOUR, false);
        let times = |usage: &MonthUsage| (usage.slot_ms / HOUR_MS, usage.bake_vm_ms / HOUR_MS);
        let found: Vec<_> = meter.months.values().map(times).collect();
        assert_eq!(found, [(1, 1), (3, 2)]);
    }

    #[test]
    fn instances_and_storage_are_metered_in_months_without_any_change() {
        let holdings = |instances, stored_bytes| TeamHoldings {
            instances,
            stored_bytes,
            gallery_versions: 1,
        };
        let march = month("2028-03").start();
        let mut meter = TeamMeter::default();
        meter.hold(holdings(2, 70), month("2028-02").start() - HOUR);
        meter.hold(holdings(5, 30), march + HOUR);
        // The clock is set back, and then passes the same hour again.
        meter.advance(march);
        meter.advance(march + 2 * HOUR);
        let figures = |usage: &MonthUsage| (usage.instance_ms / HOUR_MS, usage.stored_bytes);
        let found: Vec<_> = meter.months.values().map(figures).collect();
        assert_eq!(found, [(2, 70), (2 * 29 * 24, 70), (2 + 5, 70)]);

        meter.advance(month("2040-01").start());
        assert_eq!(meter.months.len(), 25);
        assert_eq!(meter.months[&month("2038-01")].stored_bytes, 30);
    }
}
