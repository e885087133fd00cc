//! Time functions, with Packer, Go and strftime formats.

use std::fmt::Write as _;

use jiff::civil::Weekday;
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp, ZonedDateTime};

use super::{CallArguments, Result};
use crate::value::HclValue;

const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
const DAYS: [&str; 7] = [
    "Monday",
    "Tuesday",
    "Wednesday",
    "Thursday",
    "Friday",
    "Saturday",
    "Sunday",
];

fn month_name(time: &ZonedDateTime) -> &'static str {
    MONTHS[usize::try_from(time.month() - 1).unwrap_or(0).min(11)]
}

fn weekday_name(weekday: Weekday) -> &'static str {
    DAYS[usize::try_from(weekday.to_monday_zero_offset())
        .unwrap_or(0)
        .min(6)]
}

/// `2026-01-02T03:04:05Z`
pub fn format_rfc3339(now: Timestamp) -> String {
    format_go_layout(
        &now.to_zoned_datetime(TimeZone::UTC),
        "2006-01-02T15:04:05Z07:00",
    )
}

pub(super) fn timestamp(args: &CallArguments<'_>) -> Result {
    Ok(HclValue::Text(format_rfc3339(args.1.now)))
}

/// Parses a time and keeps its zone offset.
fn parse_time(text: &str) -> Result<ZonedDateTime> {
    let wrong =
        || format!("{text:?} is not a valid timestamp; use a value such as 2026-01-02T03:04:05Z");
    let time: Timestamp = text.parse().map_err(|_| wrong())?;
    let zone = match text.get(text.len().saturating_sub(6)..) {
        Some(zone) if zone.starts_with(['+', '-']) => {
            let number = |part: &str| part.parse::<i32>().map_err(|_| wrong());
            let seconds = number(&zone[1..3])? * 3600 + number(&zone[4..])? * 60;
            let seconds = if zone.starts_with('-') {
                -seconds
            } else {
                seconds
            };
            TimeZone::fixed(Offset::from_seconds(seconds).map_err(|_| wrong())?)
        }
        _ => TimeZone::UTC,
    };
    Ok(time.to_zoned_datetime(zone))
}

pub(super) fn timeadd(args: &CallArguments<'_>) -> Result {
    let time = parse_time(&args.text(0)?)?;
    let length = args.text(1)?;
    let length = parse_go_duration(&length)
        .ok_or_else(|| format!("{length:?} is not a valid duration; use a value such as 1h30m"))?;
    let sum = time
        .checked_add(length)
        .map_err(|_| "the result is not a valid timestamp".to_owned())?;
    Ok(HclValue::Text(format_go_layout(
        &sum,
        "2006-01-02T15:04:05Z07:00",
    )))
}

/// Parses a Go duration: `1h30m`, `-10s`, `1.5h`, `250ms`.
pub fn parse_go_duration(text: &str) -> Option<SignedDuration> {
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Some(SignedDuration::ZERO);
    }
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !(c.is_ascii_digit() || c == '.'))?;
        let number: f64 = rest[..digits].parse().ok()?;
        rest = &rest[digits..];
        let unit = rest
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(rest.len());
        seconds += number
            * match &rest[..unit] {
                "h" => 3600.0,
                "m" => 60.0,
                "s" => 1.0,
                "ms" => 1e-3,
                "us" | "µs" => 1e-6,
                "ns" => 1e-9,
                _ => return None,
            };
        rest = &rest[unit..];
    }
    let signed = if negative { -seconds } else { seconds };
    SignedDuration::try_from_secs_f64(signed)
        .ok()
        .filter(|_| !text.is_empty())
}

/// Packer's `formatdate`, with formats such as `YYYY-MM-DD` and literal text in quotes.
pub(super) fn formatdate(args: &CallArguments<'_>) -> Result {
    let form = args.text(0)?;
    let time = parse_time(&args.text(1)?)?;
    let hour12 = (time.hour() + 11) % 12 + 1;
    let mut text = String::new();
    let mut rest = form.as_ref();
    while let Some(c) = rest.chars().next() {
        if c == '\'' {
            let mut end = 1;
            loop {
                let Some(quote) = rest[end..].find('\'') else {
                    return Err("a quote is not closed".to_owned());
                };
                text.push_str(&rest[end..end + quote]);
                end += quote + 1;
                if !rest[end..].starts_with('\'') {
                    break;
                }
                text.push('\'');
                end += 1;
            }
            rest = &rest[end..];
            continue;
        }
        let length = rest.find(|other| other != c).unwrap_or(rest.len());
        let token = &rest[..length];
        rest = &rest[length..];
        let _ = match token {
            "YYYY" => write!(text, "{:04}", time.year()),
            "YY" => write!(text, "{:02}", time.year().rem_euclid(100)),
            "MMMM" => write!(text, "{}", month_name(&time)),
            "MMM" => write!(text, "{}", &month_name(&time)[..3]),
            "MM" => write!(text, "{:02}", time.month()),
            "M" => write!(text, "{}", time.month()),
            "DD" => write!(text, "{:02}", time.day()),
            "D" => write!(text, "{}", time.day()),
            "EEEE" => write!(text, "{}", weekday_name(time.weekday())),
            "EEE" => write!(text, "{}", &weekday_name(time.weekday())[..3]),
            "hh" => write!(text, "{:02}", time.hour()),
            "h" => write!(text, "{}", time.hour()),
            "HH" => write!(text, "{hour12:02}"),
            "H" => write!(text, "{hour12}"),
            "AA" => write!(text, "{}", if time.hour() < 12 { "AM" } else { "PM" }),
            "aa" => write!(text, "{}", if time.hour() < 12 { "am" } else { "pm" }),
            "mm" => write!(text, "{:02}", time.minute()),
            "m" => write!(text, "{}", time.minute()),
            "ss" => write!(text, "{:02}", time.second()),
            "s" => write!(text, "{}", time.second()),
            "ZZZZZ" => write!(text, "{}", format_zone_offset(&time, ":")),
            "ZZZZ" => write!(text, "{}", format_zone_offset(&time, "")),
            "ZZZ" if time.offset() == Offset::UTC => write!(text, "UTC"),
            "ZZZ" => write!(text, "{}", format_zone_offset(&time, "")),
            "Z" if time.offset() == Offset::UTC => write!(text, "Z"),
            "Z" => write!(text, "{}", format_zone_offset(&time, ":")),
            _ if c.is_ascii_alphabetic() => {
                return Err(format!(
                    "`{token}` is not a date format specifier; put literal letters in quotes: '...'"
                ));
            }
            other => write!(text, "{other}"),
        };
    }
    Ok(HclValue::Text(text))
}

/// `+0200`, `+02:00`
fn format_zone_offset(time: &ZonedDateTime, between: &str) -> String {
    let seconds = time.offset().seconds();
    let sign = if seconds < 0 { '-' } else { '+' };
    let minutes = seconds.unsigned_abs() / 60;
    format!("{sign}{:02}{between}{:02}", minutes / 60, minutes % 60)
}

/// The time in a Go layout, or in RFC 3339 if no layout is given.
pub(super) fn isotime(args: &CallArguments<'_>) -> Result {
    let form = match args.0 {
        [] => return timestamp(args),
        _ => args.text(0)?,
    };
    Ok(HclValue::Text(format_go_layout(
        &args.1.now.to_zoned_datetime(TimeZone::UTC),
        &form,
    )))
}

/// Formats a time as Go does: the layout shows how Monday, 2 January 2006, 15:04:05 would be
/// written.
pub fn format_go_layout(time: &ZonedDateTime, form: &str) -> String {
    const TOKENS: [&str; 25] = [
        "January", "Jan", "Monday", "Mon", "MST", "2006", "-07:00", "-0700", "Z07:00", "Z0700",
        "002", "01", "02", "03", "04", "05", "06", "_2", "15", "PM", "pm", "1", "2", "3", "4",
    ];
    let hour12 = (time.hour() + 11) % 12 + 1;
    let mut text = String::new();
    let mut rest = form;
    while let Some(c) = rest.chars().next() {
        let Some(token) = TOKENS
            .into_iter()
            .chain(["5"])
            .find(|token| rest.starts_with(token))
        else {
            text.push(c);
            rest = &rest[c.len_utf8()..];
            continue;
        };
        rest = &rest[token.len()..];
        let _ = match token {
            "January" => write!(text, "{}", month_name(time)),
            "Jan" => write!(text, "{}", &month_name(time)[..3]),
            "Monday" => write!(text, "{}", weekday_name(time.weekday())),
            "Mon" => write!(text, "{}", &weekday_name(time.weekday())[..3]),
            "MST" => write!(text, "UTC"),
            "2006" => write!(text, "{:04}", time.year()),
            "-07:00" => write!(text, "{}", format_zone_offset(time, ":")),
            "-0700" => write!(text, "{}", format_zone_offset(time, "")),
            "Z07:00" | "Z0700" if time.offset() == Offset::UTC => write!(text, "Z"),
            "Z07:00" => write!(text, "{}", format_zone_offset(time, ":")),
            "Z0700" => write!(text, "{}", format_zone_offset(time, "")),
            "002" => write!(text, "{:03}", time.day_of_year()),
            "01" => write!(text, "{:02}", time.month()),
            "02" => write!(text, "{:02}", time.day()),
            "03" => write!(text, "{hour12:02}"),
            "04" => write!(text, "{:02}", time.minute()),
            "05" => write!(text, "{:02}", time.second()),
            "06" => write!(text, "{:02}", time.year().rem_euclid(100)),
            "_2" => write!(text, "{:>2}", time.day()),
            "15" => write!(text, "{:02}", time.hour()),
            "PM" => write!(text, "{}", if time.hour() < 12 { "AM" } else { "PM" }),
            "pm" => write!(text, "{}", if time.hour() < 12 { "am" } else { "pm" }),
            "1" => write!(text, "{}", time.month()),
            "2" => write!(text, "{}", time.day()),
            "3" => write!(text, "{hour12}"),
            "4" => write!(text, "{}", time.minute()),
            _ => write!(text, "{}", time.second()),
        };
    }
    text
}

/// The time in a C format such as `%Y-%m-%d`.
pub(super) fn strftime(args: &CallArguments<'_>) -> Result {
    let form = args.text(0)?;
    let time = args.1.now.to_zoned_datetime(TimeZone::UTC);
    let text = jiff::fmt::strtime::format(form.as_bytes(), &time);
    text.map(HclValue::Text)
        .map_err(|err| format!("{form:?} is not a valid time format: {err}"))
}
