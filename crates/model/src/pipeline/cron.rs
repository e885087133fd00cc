//! Parses cron expressions and computes when they next fire.
//!
//! The fields are `minute hour day-of-month month day-of-week`. Each is `*`, a number, a range
//! `a-b`, a step `*/n` or `a-b/n`, or a list of these. Months and weekdays can be English names. If
//! both day fields are restricted, a match in either is enough.
//!
//! [`canonical_expression`] translates other cron dialects into this one, which every farm version reads.
//!
//! A time that daylight saving skips fires right after the gap. A time that occurs twice fires only
//! the first time, unless the hour is `*`.
//!
//! The time zone rules are compiled in, so members agree. Even so, only the leader evaluates
//! schedules, and the log records its decision.

use std::str::FromStr;

use jiff::civil::{Date, DateTime};
use jiff::tz::{AmbiguousOffset, TimeZone, TimeZoneDatabase};

use crate::time::Timestamp;

/// The number of days to search. 29 February is at most eight years away.
const DAYS_MAX: usize = 9 * 366;

/// Why a text is not a valid cron expression.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CronError {
    /// Not five fields.
    #[error("a schedule must have five fields (minute hour day month weekday), found {0}")]
    Fields(usize),
    /// A field that cannot be read.
    #[error("the {field} `{text}` is not a number, range, list or step")]
    Syntax {
        /// The field's name.
        field: &'static str,
        /// The field's text.
        text: String,
    },
    /// A number outside the field's range.
    #[error("the {field} must be between {least} and {most}, found {number}")]
    Range {
        /// The field's name.
        field: &'static str,
        /// The field's minimum.
        least: u8,
        /// The field's maximum.
        most: u8,
        /// The number found.
        number: u32,
    },
    /// A date that never occurs.
    #[error("it never matches: that day does not exist in that month")]
    Never,
    /// `@reboot`, or an unknown shortcut.
    #[error("the supported shorthands are @hourly, @daily, @weekly, @monthly and @yearly")]
    Word,
    /// Six or seven fields, as Quartz and Spring have them.
    #[error(
        "it has {0} fields instead of five: remove the leading seconds and the trailing year; days of the week are sun-sat or 0-6"
    )]
    Seconds(usize),
    /// `H`, the hashed time of Jenkins.
    #[error("the Jenkins `H` syntax is not supported for the {0}: use a value such as {1}")]
    Hash(&'static str, u8),
    /// A descending range, such as `22-4`.
    #[error("the {field} `{from}-{to}` ends before it begins: use {from}-{most},{least}-{to}")]
    Backwards {
        /// The field's name.
        field: &'static str,
        /// The start of the range.
        from: u8,
        /// The end of the range.
        to: u8,
        /// The field's minimum.
        least: u8,
        /// The field's maximum.
        most: u8,
    },
}

/// Five fields as sets of numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CronSchedule {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    every_hour: bool,
    /// Which day fields are restricted. As in cron, the first character decides.
    days_limited: bool,
    weekdays_limited: bool,
}

struct CronField {
    name: &'static str,
    least: u8,
    most: u8,
    words: &'static [&'static str],
}

const FIELDS: [CronField; 5] = [
    CronField {
        name: "minute",
        least: 0,
        most: 59,
        words: &[],
    },
    CronField {
        name: "hour",
        least: 0,
        most: 23,
        words: &[],
    },
    CronField {
        name: "day of the month",
        least: 1,
        most: 31,
        words: &[],
    },
    CronField {
        name: "month",
        least: 1,
        most: 12,
        words: &[
            "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
        ],
    },
    // 7 also means Sunday.
    CronField {
        name: "day of the week",
        least: 0,
        most: 7,
        words: &["sun", "mon", "tue", "wed", "thu", "fri", "sat"],
    },
];

impl CronField {
    /// Rewrites the field in the syntax of [`CronField::part`].
    fn canonical(&self, text: &str) -> Result<String, CronError> {
        let is_day = self.name.starts_with("day");
        if is_day && text == "?" {
            // Quartz uses it for the day field that is ignored.
            return Ok("*".to_owned());
        }
        if text == "H" || text.starts_with("H/") || text.starts_with("H(") {
            let example = if self.name == "minute" { 17 } else { 3 };
            return Err(CronError::Hash(self.name, example));
        }
        let parts = text.split(',').map(|part| {
            let (range, step) = match part.split_once('/') {
                Some((range, step)) => (range, Some(step)),
                None => (part, None),
            };
            let Some((from, to)) = range.split_once('-') else {
                let range = self.short(range);
                return Ok(with_step(range, step));
            };
            let (from, to) = (self.short(from), self.short(to));
            let syntax = || CronError::Syntax {
                field: self.name,
                text: part.to_owned(),
            };
            let (first, last) = (self.number(&from, &syntax)?, self.number(&to, &syntax)?);
            if first <= last {
                let range = format!("{from}-{to}");
                return Ok(with_step(range, step));
            }
            // 7 means Sunday, which 0 already covers.
            let most = self.most - u8::from(self.name == "day of the week");
            let is_named = from.starts_with(|c: char| c.is_ascii_alphabetic());
            if !is_named || step.is_some() {
                return Err(CronError::Backwards {
                    field: self.name,
                    from: first,
                    to: last,
                    least: self.least,
                    most,
                });
            }
            Ok(format!("{first}-{most},{}-{last}", self.least))
        });
        let parts: Result<Vec<String>, CronError> = parts.collect();
        Ok(parts?.join(","))
    }

    /// Shortens names: `Monday` and `mond` become `mon`, and `tues` becomes `tue`.
    fn short(&self, text: &str) -> String {
        const LONG: [&str; 19] = [
            "january",
            "february",
            "march",
            "april",
            "may",
            "june",
            "july",
            "august",
            "september",
            "october",
            "november",
            "december",
            "sunday",
            "monday",
            "tuesday",
            "wednesday",
            "thursday",
            "friday",
            "saturday",
        ];
        let lower = text.to_ascii_lowercase();
        let is_meant = |name: &&&str| lower.len() > 3 && name.starts_with(&lower);
        match LONG.iter().find(is_meant) {
            Some(name) if self.words.contains(&&name[..3]) => name[..3].to_owned(),
            _ => text.to_owned(),
        }
    }

    fn set(&self, text: &str) -> Result<u64, CronError> {
        text.split(',')
            .try_fold(0, |set, part| Ok(set | self.part(part)?))
    }

    fn part(&self, text: &str) -> Result<u64, CronError> {
        let syntax = || CronError::Syntax {
            field: self.name,
            text: text.to_owned(),
        };
        let (range, step) = match text.split_once('/') {
            None => (text, None),
            Some((range, step)) => {
                let step: u32 = parse_digits(step)
                    .filter(|step| *step > 0)
                    .ok_or_else(syntax)?;
                (range, Some(step))
            }
        };
        let (from, to) = match range.split_once('-') {
            _ if range == "*" => (self.least, self.most),
            Some((from, to)) => (self.number(from, &syntax)?, self.number(to, &syntax)?),
            None => {
                let from = self.number(range, &syntax)?;
                // `5/15` means from 5 on, as in most crons.
                (from, if step.is_some() { self.most } else { from })
            }
        };
        if from > to {
            return Err(syntax());
        }
        let step = usize::try_from(step.unwrap_or(1)).unwrap_or(usize::MAX);
        Ok((from..=to).step_by(step).fold(0, |set, n| set | 1 << n))
    }

    fn number(&self, text: &str, syntax: &impl Fn() -> CronError) -> Result<u8, CronError> {
        let lower = text.to_ascii_lowercase();
        if let Some(index) = self.words.iter().position(|word| *word == lower) {
            return Ok(self.least + u8::try_from(index).unwrap_or(u8::MAX));
        }
        let number = parse_digits(text).ok_or_else(syntax)?;
        match u8::try_from(number) {
            Ok(number) if (self.least..=self.most).contains(&number) => Ok(number),
            _ => Err(CronError::Range {
                field: self.name,
                least: self.least,
                most: self.most,
                number,
            }),
        }
    }
}

/// Returns the five fields in the syntax that every farm version reads. Expands shortcuts such as
/// `@daily`, shortens names to three letters, and splits named ranges that wrap around.
///
/// # Errors
/// [`CronError`].
pub fn canonical_expression(text: &str) -> Result<String, CronError> {
    let text = text.trim();
    let word = match text.to_ascii_lowercase().as_str() {
        "@hourly" => Some("0 * * * *"),
        "@daily" | "@midnight" => Some("0 0 * * *"),
        "@weekly" => Some("0 0 * * 0"),
        "@monthly" => Some("0 0 1 * *"),
        "@yearly" | "@annually" => Some("0 0 1 1 *"),
        other if other.starts_with('@') => return Err(CronError::Word),
        _ => None,
    };
    if let Some(word) = word {
        return Ok(word.to_owned());
    }
    // `1, 3` is a list, too.
    let mut fields: Vec<String> = Vec::new();
    for part in text.split_ascii_whitespace() {
        match fields.last_mut() {
            Some(last) if last.ends_with(',') || part.starts_with(',') => last.push_str(part),
            _ => fields.push(part.to_owned()),
        }
    }
    let plain = fields.join(" ");
    if plain.parse::<CronSchedule>().is_ok() {
        return Ok(plain);
    }
    if matches!(fields.len(), 6 | 7) {
        return Err(CronError::Seconds(fields.len()));
    }
    if fields.len() == FIELDS.len() {
        let read = FIELDS.iter().zip(&fields);
        let read: Result<Vec<String>, CronError> =
            read.map(|(field, text)| field.canonical(text)).collect();
        fields = read?;
    }
    let text = fields.join(" ");
    text.parse::<CronSchedule>().map(|_| text)
}

fn with_step(range: String, step: Option<&str>) -> String {
    match step {
        Some(step) => format!("{range}/{step}"),
        None => range,
    }
}

fn parse_digits(text: &str) -> Option<u32> {
    let all = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    if all { text.parse().ok() } else { None }
}

impl FromStr for CronSchedule {
    type Err = CronError;

    fn from_str(text: &str) -> Result<Self, CronError> {
        let fields: Vec<&str> = text.split_ascii_whitespace().collect();
        let &[minute, hour, day, month, weekday] = fields.as_slice() else {
            return Err(CronError::Fields(fields.len()));
        };
        let mut weekdays = FIELDS[4].set(weekday)?;
        if weekdays & 1 << 7 != 0 {
            weekdays |= 1;
        }
        let schedule = Self {
            minutes: FIELDS[0].set(minute)?,
            hours: FIELDS[1].set(hour)?,
            days: FIELDS[2].set(day)?,
            months: FIELDS[3].set(month)?,
            weekdays,
            every_hour: hour == "*",
            days_limited: !day.starts_with('*'),
            weekdays_limited: !weekday.starts_with('*'),
        };
        if schedule.is_possible() {
            Ok(schedule)
        } else {
            Err(CronError::Never)
        }
    }
}

impl CronSchedule {
    fn is_possible(&self) -> bool {
        const LONGEST: [u8; 12] = [31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
        if !self.days_limited || self.weekdays_limited {
            return true;
        }
        (1..=12u8)
            .filter(|month| self.months & 1 << month != 0)
            .any(|month| (1..=LONGEST[usize::from(month) - 1]).any(|day| self.days & 1 << day != 0))
    }

    fn has_day(&self, date: Date) -> bool {
        let month = self.months & 1 << date.month() != 0;
        let day = self.days & 1 << date.day() != 0;
        let weekday = self.weekdays & 1 << date.weekday().to_sunday_zero_offset() != 0;
        let either = self.days_limited && self.weekdays_limited;
        month
            && if either {
                day || weekday
            } else {
                day && weekday
            }
    }

    /// Returns the first firing after `after`, if there is one within the search range.
    pub fn next_after(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let millis = i64::try_from(after.as_millis()).ok()?;
        let start = jiff::Timestamp::from_millisecond(millis).ok()?;
        // Start a day earlier: an offset can move an instant to another date.
        let mut date = zone.to_datetime(start).date().yesterday().ok()?;
        for _ in 0..DAYS_MAX {
            if self.has_day(date) {
                let next = self
                    .times(date)
                    .flat_map(|local| self.instants(local, zone))
                    .filter(|m| *m > start)
                    .min();
                if let Some(next) = next {
                    return u64::try_from(next.as_millisecond())
                        .ok()
                        .map(Timestamp::from_millis);
                }
            }
            date = date.tomorrow().ok()?;
        }
        None
    }

    /// Returns the local firing times on a day.
    fn times(&self, date: Date) -> impl Iterator<Item = DateTime> + '_ {
        let hours = (0..24i8).filter(|hour| self.hours & 1 << hour != 0);
        hours.flat_map(move |hour| {
            let minutes = (0..60i8).filter(|minute| self.minutes & 1 << minute != 0);
            minutes.map(move |minute| date.at(hour, minute, 0, 0))
        })
    }

    /// Returns the instants of a local time, usually one.
    fn instants(&self, local: DateTime, zone: &TimeZone) -> Vec<jiff::Timestamp> {
        let ambiguous = zone.to_ambiguous_timestamp(local);
        let both = match ambiguous.offset() {
            AmbiguousOffset::Unambiguous { .. } => [Some(ambiguous), None],
            AmbiguousOffset::Gap { .. } => {
                // Every time in the gap fires together, right after it.
                return first_after_gap(local, zone).into_iter().collect();
            }
            AmbiguousOffset::Fold { .. } if self.every_hour => {
                [Some(ambiguous), Some(zone.to_ambiguous_timestamp(local))]
            }
            AmbiguousOffset::Fold { .. } => [Some(ambiguous), None],
        };
        let [first, second] = both;
        let earlier = first.and_then(|a| a.earlier().ok());
        let later = second.and_then(|a| a.later().ok());
        earlier.into_iter().chain(later).collect()
    }
}

/// Returns the first instant after the gap that contains a local time.
fn first_after_gap(local: DateTime, zone: &TimeZone) -> Option<jiff::Timestamp> {
    // `earlier` interprets the time with the offset after the gap, so the result precedes the
    // transition.
    let before = zone.to_ambiguous_timestamp(local).earlier().ok()?;
    zone.following(before)
        .next()
        .map(|transition| transition.timestamp())
}

/// Looks up a time zone by its IANA name in the compiled-in database.
pub fn find_time_zone(name: &str) -> Option<TimeZone> {
    if name == "UTC" {
        return Some(TimeZone::UTC);
    }
    TimeZoneDatabase::bundled().get(name).ok()
}

/// Suggests a time zone for an unknown name.
pub fn nearest_zone(name: &str) -> Option<String> {
    let database = TimeZoneDatabase::bundled();
    let names: Vec<String> = database.available().map(|name| name.to_string()).collect();
    // Users often write `Berlin` for `Europe/Berlin`.
    let city = names.iter().find(|known| {
        known
            .rsplit('/')
            .next()
            .is_some_and(|city| city.eq_ignore_ascii_case(name))
    });
    match city {
        Some(city) => Some(city.clone()),
        None => crate::document::suggest::nearest_match(name, names.iter().map(String::as_str))
            .map(str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        let moment: jiff::Timestamp = text.parse().expect("a moment");
        Timestamp::from_millis(u64::try_from(moment.as_millisecond()).expect("after 1970"))
    }

    /// The next few firings, printed in UTC.
    fn firings(cron: &str, name: &str, after: &str, count: usize) -> Vec<String> {
        let schedule: CronSchedule = cron.parse().expect(cron);
        let zone = find_time_zone(name).expect("a zone");
        let mut now = at(after);
        (0..count)
            .map(|_| {
                now = schedule.next_after(now, &zone).expect("a next time");
                let millis = i64::try_from(now.as_millis()).expect("small");
                jiff::Timestamp::from_millisecond(millis)
                    .expect("in range")
                    .to_string()
            })
            .collect()
    }

    #[test]
    fn schedules_fire_when_cron_would() {
        assert_eq!(
            firings("0 3 * * 1", "UTC", "2026-11-23T03:00:00Z", 2),
            ["2026-11-30T03:00:00Z", "2026-12-07T03:00:00Z"]
        );
        assert_eq!(
            firings("*/20 9-10 * * mon-fri", "UTC", "2026-11-20T10:30:00Z", 3),
            [
                "2026-11-20T10:40:00Z",
                "2026-11-23T09:00:00Z",
                "2026-11-23T09:20:00Z"
            ]
        );
        // Either kind of day is enough: the 13th, or a Friday.
        assert_eq!(
            firings("0 0 13 * 5", "UTC", "2026-12-05T00:00:00Z", 3),
            [
                "2026-12-11T00:00:00Z",
                "2026-12-13T00:00:00Z",
                "2026-12-18T00:00:00Z"
            ]
        );
        assert_eq!(
            firings("0 0 29 2 *", "UTC", "2097-01-01T00:00:00Z", 1),
            ["2104-02-29T00:00:00Z"]
        );
        assert_eq!(
            firings("0 12 * * 7", "UTC", "2026-11-23T00:00:00Z", 1),
            ["2026-11-29T12:00:00Z"]
        );
    }

    #[test]
    fn a_missing_hour_fires_once_after_the_gap() {
        // 2026-03-29: 02:00 becomes 03:00 in Berlin, at 01:00Z.
        assert_eq!(
            firings("30 2 * * *", "Europe/Berlin", "2026-03-28T12:00:00Z", 2),
            ["2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"]
        );
        assert_eq!(
            firings("*/15 2 * * *", "Europe/Berlin", "2026-03-28T12:00:00Z", 2),
            ["2026-03-29T01:00:00Z", "2026-03-30T00:00:00Z"]
        );
    }

    #[test]
    fn a_repeated_hour_fires_once_unless_every_hour_counts() {
        // 2026-10-25: 03:00 becomes 02:00 in Berlin, at 01:00Z.
        assert_eq!(
            firings("30 2 * * *", "Europe/Berlin", "2026-10-24T12:00:00Z", 2),
            ["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"]
        );
        assert_eq!(
            firings("30 * * * *", "Europe/Berlin", "2026-10-25T00:00:00Z", 3),
            [
                "2026-10-25T00:30:00Z",
                "2026-10-25T01:30:00Z",
                "2026-10-25T02:30:00Z"
            ]
        );
    }

    #[test]
    fn an_invalid_schedule_is_refused_and_names_the_field() {
        for (text, message) in [
            (
                "0 3 * *",
                "a schedule must have five fields (minute hour day month weekday), found 4",
            ),
            (
                "60 3 * * *",
                "the minute must be between 0 and 59, found 60",
            ),
            (
                "0 x * * *",
                "the hour `x` is not a number, range, list or step",
            ),
            (
                "0 3 0 * *",
                "the day of the month must be between 1 and 31, found 0",
            ),
            (
                "*/0 * * * *",
                "the minute `*/0` is not a number, range, list or step",
            ),
            (
                "0 5-3 * * *",
                "the hour `5-3` is not a number, range, list or step",
            ),
            (
                "0 0 31 2 *",
                "it never matches: that day does not exist in that month",
            ),
            (
                "@daily",
                "a schedule must have five fields (minute hour day month weekday), found 1",
            ),
        ] {
            assert_eq!(
                text.parse::<CronSchedule>().expect_err(text).to_string(),
                message
            );
        }
    }

    #[test]
    fn unambiguous_syntax_of_other_cron_dialects_is_accepted() {
        for (text, fields) in [
            ("0 3 * * 1", "0 3 * * 1"),
            ("  0  3 * *  MON ", "0 3 * * MON"),
            ("@daily", "0 0 * * *"),
            ("@Weekly", "0 0 * * 0"),
            ("0 3 * * 1, 3", "0 3 * * 1,3"),
            ("0 3 * * monday", "0 3 * * mon"),
            ("0 3 * * Tues-Thursday", "0 3 * * tue-thu"),
            ("0 3 * * sat-sun", "0 3 * * 6-6,0-0"),
            ("0 3 * * fri-mon", "0 3 * * 5-6,0-1"),
            ("0 3 1 nov-feb ?", "0 3 1 11-12,1-2 *"),
            ("0 3 ? * mon", "0 3 * * mon"),
        ] {
            assert_eq!(canonical_expression(text).as_deref(), Ok(fields), "{text}");
        }
        assert_eq!(
            firings("0 3 * * 6-6,0-0", "UTC", "2026-11-27T00:00:00Z", 2),
            ["2026-11-28T03:00:00Z", "2026-11-29T03:00:00Z"]
        );
    }

    #[test]
    fn incompatible_syntax_of_other_cron_dialects_is_refused_with_a_fix() {
        for (text, part) in [
            ("H 3 * * *", "use a value such as 17"),
            ("H/15 * * * *", "use a value such as 17"),
            ("0 H(0-7) * * *", "the hour: use a value such as 3"),
            ("0 0 3 * * *", "remove the leading seconds"),
            ("0 0 3 ? * MON 2027", "it has 7 fields"),
            ("0 22-4 * * *", "use 22-23,0-4"),
            ("@reboot", "@hourly"),
            ("0 3 L * *", "the day of the month `L`"),
            ("0 3 * * mond4y", "the day of the week `mond4y`"),
            ("", "five fields"),
        ] {
            let said = canonical_expression(text).expect_err(text).to_string();
            assert!(said.contains(part), "{text}: {said}");
        }
    }

    #[test]
    fn zones_are_known_by_name_and_cities_are_understood() {
        assert!(find_time_zone("Europe/Berlin").is_some());
        assert!(find_time_zone("Mars/Olympus").is_none());
        assert_eq!(nearest_zone("Berlin").as_deref(), Some("Europe/Berlin"));
        assert_eq!(
            nearest_zone("Europe/Berlni").as_deref(),
            Some("Europe/Berlin")
        );
    }
}
