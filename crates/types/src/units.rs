//! Quantities that carry their unit: durations (`30s`), sizes (`4GiB`), shares (`25%`).
//!
//! Files and records store them as the text that users write, so a reader never has to guess a
//! unit. A bare number is rejected for the same reason.
//!
//! Pipelines, resources, policies, configuration files and the CLI all use these parsers.
//! Unambiguous spellings are accepted (`5 min`, `2 gib`, `25 %`). Ambiguous ones (`2GB`) are
//! rejected with a suggestion. Output uses the canonical form that every version can read.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;
use std::time::Duration;

use serde::Serialize;
use serde::de::{Deserialize, Deserializer, Error, Visitor};

/// The longest duration that can be written: 366 days.
pub const DURATION_MAX: Duration = Duration::from_secs(366 * 24 * 60 * 60);
/// The largest size that can be written: 64 TiB, the largest disk any cloud sells.
pub const SIZE_MAX: u64 = 64 << 40;

/// Why a text is not a quantity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// Not a duration at all.
    #[error("a duration must be a number with a unit, such as 30s, 5m, 1h30m or 250ms")]
    Duration,
    /// A number without a unit.
    #[error("a duration needs a unit: did you mean {0}s?")]
    DurationWithoutUnit(u64),
    /// `5M` is five minutes for some programs, and five months for others.
    #[error("`M` can mean minutes or months: for minutes, use {0}m")]
    DurationCapital(String),
    /// `30m1h` or `1m1m`.
    #[error("the units of a duration must be in descending order and must not repeat, as in 1h30m")]
    DurationOrder,
    /// Finer than the smallest unit.
    #[error("a duration must be a whole number of milliseconds")]
    DurationTooFine,
    /// Above [`DURATION_MAX`].
    #[error("a duration must be at most 366d")]
    DurationTooLong,
    /// Not a size at all.
    #[error("a size must be a number with a unit, such as 512MiB or 4GiB")]
    Size,
    /// A number without a unit, and what was probably meant.
    #[error("a size needs a unit: did you mean {0}?")]
    SizeWithoutUnit(String),
    /// A decimal unit, which is too easily confused with a binary one.
    #[error("sizes must use binary units, such as {0}")]
    SizeDecimal(String),
    /// A fraction of a byte.
    #[error("a size must be a whole number of bytes")]
    SizeTooFine,
    /// Above [`SIZE_MAX`].
    #[error("a size must be at most 64TiB")]
    SizeTooLarge,
    /// Not a count or percentage.
    #[error("an amount must be a whole number such as 2, or a percentage such as 25%")]
    Amount,
    /// Larger than any group.
    #[error("an amount must be at most {}", u32::MAX)]
    AmountTooLarge,
    /// A percentage outside 1-100.
    #[error("a percentage must be between 1% and 100%")]
    Percent,
}

/// The words that YAML 1.1 and many programs accept as booleans.
const TRUTHS: [(&str, bool); 8] = [
    ("true", true),
    ("false", false),
    ("yes", true),
    ("no", false),
    ("on", true),
    ("off", false),
    ("y", true),
    ("n", false),
];

/// Reads `true`, `True`, `TRUE`, `yes` and the like.
pub fn parse_bool(text: &str) -> Option<bool> {
    let (_, rest) = text.split_at_checked(1)?;
    let is_usual = rest.bytes().all(|b| b.is_ascii_lowercase())
        || text.bytes().all(|b| b.is_ascii_uppercase());
    let lower = text.to_ascii_lowercase();
    let entry = TRUTHS.iter().find(|(word, _)| *word == lower);
    entry.filter(|_| is_usual).map(|(_, truth)| *truth)
}

/// The number before a unit, split into its integer and fractional digits.
struct DecimalParts<'t> {
    whole: &'t str,
    fraction: &'t str,
}

impl<'t> DecimalParts<'t> {
    /// Splits off the leading number, and returns the rest without the spaces in between.
    fn split(text: &'t str) -> Option<(Self, &'t str)> {
        let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
        let (whole, rest) = text.split_at(digits(text));
        let (fraction, rest) = match rest.strip_prefix('.') {
            None => ("", rest),
            Some(behind) => match digits(behind) {
                0 => return None,
                length => behind.split_at(length),
            },
        };
        let number = Self { whole, fraction };
        (!whole.is_empty()).then_some((number, rest.trim_start()))
    }

    /// Multiplies the number by a unit. The outer error means overflow, and the inner one a
    /// fractional result.
    fn times(&self, unit: u64) -> Result<Result<u64, ()>, ()> {
        let fraction = self.fraction.trim_end_matches('0');
        if fraction.len() > 9 {
            return Ok(Err(()));
        }
        let whole: u64 = self.whole.parse().map_err(drop)?;
        let whole = whole.checked_mul(unit).ok_or(())?;
        let digits = u32::try_from(fraction.len()).map_err(drop)?;
        let (part, of) = (fraction.parse::<u128>().unwrap_or(0), 10_u128.pow(digits));
        let part = part * u128::from(unit);
        if !part.is_multiple_of(of) {
            return Ok(Err(()));
        }
        let part = u64::try_from(part / of).map_err(drop)?;
        whole.checked_add(part).map(Ok).ok_or(())
    }
}

impl fmt::Display for DecimalParts<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.whole)?;
        match self.fraction {
            "" => Ok(()),
            fraction => write!(f, ".{fraction}"),
        }
    }
}

/// A length of time, written with units: `250ms`, `30s`, `1h30m`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize)]
#[serde(into = "String")]
pub struct TimeSpan(Duration);

const SPAN_UNITS: [(&str, u64); 5] = [
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
    ("ms", 1),
];

impl TimeSpan {
    /// A whole number of milliseconds, at most [`DURATION_MAX`].
    pub const fn from_millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    /// A whole number of seconds, at most [`DURATION_MAX`].
    pub const fn from_secs(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    /// Converts to a standard duration.
    pub const fn duration(self) -> Duration {
        self.0
    }

    /// The length in milliseconds, which is the finest resolution.
    pub const fn as_millis(self) -> u64 {
        self.0.as_secs() * 1_000 + self.0.subsec_millis() as u64
    }
}

impl FromStr for TimeSpan {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let mut rest = text.trim();
        if rest.is_empty() {
            return Err(UnitError::Duration);
        }
        if rest.bytes().all(|b| b.is_ascii_digit()) {
            return match rest.parse() {
                Ok(0) => Ok(Self::default()),
                Ok(bare) => Err(UnitError::DurationWithoutUnit(bare)),
                Err(_) => Err(UnitError::DurationTooLong),
            };
        }
        let mut millis: u64 = 0;
        let mut last_unit = u64::MAX;
        while !rest.is_empty() {
            let (number, tail) = DecimalParts::split(rest).ok_or(UnitError::Duration)?;
            let length = tail
                .find(|c: char| !c.is_ascii_alphabetic())
                .unwrap_or(tail.len());
            let (unit, tail) = tail.split_at(length);
            if unit == "M" {
                return Err(UnitError::DurationCapital(number.to_string()));
            }
            let scale = span_unit(unit).ok_or(UnitError::Duration)?;
            // Large units first, each once: `1h30m`, never `30m1h` or `1m1m`.
            if scale >= last_unit {
                return Err(UnitError::DurationOrder);
            }
            last_unit = scale;
            millis = number
                .times(scale)
                .map_err(|()| UnitError::DurationTooLong)?
                .map_err(|()| UnitError::DurationTooFine)?
                .checked_add(millis)
                .ok_or(UnitError::DurationTooLong)?;
            rest = tail.trim_start();
        }
        let span = Duration::from_millis(millis);
        if span > DURATION_MAX {
            Err(UnitError::DurationTooLong)
        } else {
            Ok(Self(span))
        }
    }
}

/// The milliseconds of a unit, by any of its usual names.
fn span_unit(name: &str) -> Option<u64> {
    let short = match name.to_ascii_lowercase().as_str() {
        "w" | "week" | "weeks" => return Some(7 * 86_400_000),
        "d" | "day" | "days" => "d",
        "h" | "hr" | "hrs" | "hour" | "hours" => "h",
        "m" | "min" | "mins" | "minute" | "minutes" => "m",
        "s" | "sec" | "secs" | "second" | "seconds" => "s",
        "ms" | "msec" | "msecs" | "millis" | "millisecond" | "milliseconds" => "ms",
        _ => return None,
    };
    let entry = SPAN_UNITS.iter().find(|(unit, _)| *unit == short);
    entry.map(|(_, scale)| *scale)
}

impl fmt::Display for TimeSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut left = self.as_millis();
        if left == 0 {
            return f.write_str("0s");
        }
        for (unit, scale) in SPAN_UNITS {
            if left >= scale {
                write!(f, "{}{unit}", left / scale)?;
                left %= scale;
            }
        }
        Ok(())
    }
}

/// A number of bytes, written in units of 1024: `512MiB`, `4GiB`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize)]
#[serde(into = "String")]
pub struct ByteSize(u64);

const SIZE_UNITS: [(&str, u32); 5] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10), ("B", 0)];

impl ByteSize {
    /// A whole number of bytes, at most [`SIZE_MAX`].
    pub const fn from_bytes(bytes: u64) -> Self {
        Self(bytes)
    }

    /// The number of bytes.
    pub const fn bytes(self) -> u64 {
        self.0
    }
}

impl FromStr for ByteSize {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let (number, unit) = DecimalParts::split(text.trim()).ok_or(UnitError::Size)?;
        if unit.is_empty() {
            let bytes: u64 = match number.fraction {
                "" => number.whole.parse().map_err(|_| UnitError::SizeTooLarge)?,
                _ => return Err(UnitError::SizeWithoutUnit(format!("{number}GiB"))),
            };
            return match bytes {
                0 => Ok(Self(0)),
                // No disk has a million GiB, so the user meant bytes.
                1_000_000.. => Err(UnitError::SizeWithoutUnit(Self(bytes).to_string())),
                _ => Err(UnitError::SizeWithoutUnit(format!("{bytes}GiB"))),
            };
        }
        let lower = unit.to_ascii_lowercase();
        let initial = lower.chars().next();
        let entry = SIZE_UNITS
            .iter()
            .find(|(name, _)| name.to_ascii_lowercase().chars().next() == initial);
        let (name, shift) = *entry.ok_or(UnitError::Size)?;
        let is_exact = unit == "B"
            || matches!(lower.as_str(), "byte" | "bytes")
            // `4gib` and Kubernetes' `4Gi` are unambiguous, but `4GB` and `4G` are not.
            || (shift > 0 && matches!(&lower[1..], "ib" | "i"));
        if !is_exact {
            return match lower.len() {
                1 | 2 => Err(UnitError::SizeDecimal(format!("{number}{name}"))),
                _ => Err(UnitError::Size),
            };
        }
        let bytes = number.times(1 << shift);
        let bytes = bytes.map_err(|()| UnitError::SizeTooLarge)?;
        let bytes = bytes.map_err(|()| UnitError::SizeTooFine)?;
        match bytes {
            0..=SIZE_MAX => Ok(Self(bytes)),
            _ => Err(UnitError::SizeTooLarge),
        }
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, shift) = SIZE_UNITS
            .iter()
            .find(|(_, shift)| self.0 != 0 && self.0.is_multiple_of(1 << shift))
            .unwrap_or(&("B", 0));
        write!(f, "{}{unit}", self.0 >> shift)
    }
}

/// A share of a group: a count of members, or a percentage of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(into = "String")]
pub enum CountOrPercent {
    /// This many members.
    Count(u32),
    /// This share of the group, 1 to 100.
    Percent(u8),
}

impl CountOrPercent {
    /// Resolves the amount for a group of `total`. A percentage is rounded down, but not to zero.
    /// The result never exceeds `total`.
    ///
    /// This suits limits such as "at most this many at once": rounding up could exceed the limit,
    /// and zero would never make progress.
    pub fn of(self, total: NonZeroU32) -> u32 {
        let total = total.get();
        match self {
            Self::Count(count) => count.min(total),
            Self::Percent(percent) => {
                let share = u64::from(total) * u64::from(percent) / 100;
                u32::try_from(share).unwrap_or(total).clamp(1, total)
            }
        }
    }

    /// Whether this is the count zero.
    pub const fn is_zero(self) -> bool {
        matches!(self, Self::Count(0))
    }
}

impl FromStr for CountOrPercent {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let digits = |t: &str| !t.is_empty() && t.bytes().all(|b| b.is_ascii_digit());
        let text = text.trim();
        if let Some(number) = text.strip_suffix('%').map(str::trim_end) {
            if !digits(number) {
                return Err(UnitError::Amount);
            }
            return match number.parse::<u8>() {
                Ok(percent @ 1..=100) => Ok(Self::Percent(percent)),
                _ => Err(UnitError::Percent),
            };
        }
        if !digits(text) {
            return Err(UnitError::Amount);
        }
        text.parse()
            .map(Self::Count)
            .map_err(|_| UnitError::AmountTooLarge)
    }
}

impl fmt::Display for CountOrPercent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => write!(f, "{count}"),
            Self::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

macro_rules! text_forms {
    ($($name:ident $what:literal;)*) => { $(
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct TextVisitor;

                impl Visitor<'_> for TextVisitor {
                    type Value = $name;

                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str($what)
                    }

                    fn visit_str<E: Error>(self, text: &str) -> Result<$name, E> {
                        text.parse().map_err(E::custom)
                    }

                    // A configuration file can contain an unquoted number. The error then names the
                    // unit that it needs.
                    fn visit_i64<E: Error>(self, number: i64) -> Result<$name, E> {
                        self.visit_str(&number.to_string())
                    }

                    fn visit_u64<E: Error>(self, number: u64) -> Result<$name, E> {
                        self.visit_str(&number.to_string())
                    }
                }

                deserializer.deserialize_any(TextVisitor)
            }
        }

        impl TryFrom<String> for $name {
            type Error = UnitError;
            fn try_from(text: String) -> Result<Self, UnitError> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> String {
                value.to_string()
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    )* };
}

text_forms! {
    TimeSpan "a duration in quotes, such as \"30s\"";
    ByteSize "a size in quotes, such as \"4GiB\"";
    CountOrPercent "a count such as 2, or a percentage such as \"25%\"";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_read_and_print_in_their_largest_units() {
        for (text, millis, printed) in [
            ("0", 0, "0s"),
            ("250ms", 250, "250ms"),
            ("90s", 90_000, "1m30s"),
            ("1h30m", 5_400_000, "1h30m"),
            ("1d1ms", 86_400_001, "1d1ms"),
        ] {
            let span: TimeSpan = text.parse().expect(text);
            assert_eq!(span.as_millis(), millis, "{text}");
            assert_eq!(span.to_string(), printed);
            assert_eq!(printed.parse::<TimeSpan>(), Ok(span));
        }
        assert_eq!(
            "30".parse::<TimeSpan>(),
            Err(UnitError::DurationWithoutUnit(30))
        );
        for bad in [
            "", " ", "s", "-1s", "1,5h", "1.h", ".5h", "5x", "30s!", "1h30", "PT5M",
        ] {
            assert_eq!(bad.parse::<TimeSpan>(), Err(UnitError::Duration), "{bad}");
        }
        for bad in ["30m1h", "1m1m", "1m 1min"] {
            assert_eq!(
                bad.parse::<TimeSpan>(),
                Err(UnitError::DurationOrder),
                "{bad}"
            );
        }
        let fine = "0.5ms".parse::<TimeSpan>();
        assert_eq!(fine, Err(UnitError::DurationTooFine));
        let capital = "5M".parse::<TimeSpan>().expect_err("minutes or months");
        assert!(capital.to_string().ends_with("use 5m"), "{capital}");
        assert_eq!("367d".parse::<TimeSpan>(), Err(UnitError::DurationTooLong));
        for long in [
            "99999999999999999999d",
            "99999999999999999999",
            "9999999999999999d",
        ] {
            let read = long.parse::<TimeSpan>();
            assert_eq!(read, Err(UnitError::DurationTooLong), "{long}");
        }
    }

    #[test]
    fn a_duration_is_read_however_people_write_it() {
        for (text, printed) in [
            ("5 min", "5m"),
            ("30sec", "30s"),
            ("1h 30m", "1h30m"),
            ("1 hour 30 minutes", "1h30m"),
            ("1.5h", "1h30m"),
            ("2W", "14d"),
            (" 10 s ", "10s"),
            ("500 ms", "500ms"),
        ] {
            let span: TimeSpan = text.parse().expect(text);
            assert_eq!(span.to_string(), printed, "{text}");
        }
    }

    #[test]
    fn yaml_spellings_of_booleans_are_parsed() {
        for (text, truth_value) in [
            ("true", Some(true)),
            ("True", Some(true)),
            ("NO", Some(false)),
            ("on", Some(true)),
            ("n", Some(false)),
            ("tRue", None),
            ("1", None),
            ("", None),
            ("é", None),
        ] {
            assert_eq!(parse_bool(text), truth_value, "{text}");
        }
    }

    #[test]
    fn a_bare_number_gets_an_error_that_suggests_a_unit() {
        let wrong = serde_json::from_value::<TimeSpan>(600.into()).expect_err("no unit");
        assert!(wrong.to_string().contains("did you mean 600s?"), "{wrong}");
        let amount: CountOrPercent = serde_json::from_value(2.into()).expect("a count");
        assert_eq!(amount, CountOrPercent::Count(2));
        let wrong = serde_json::from_value::<ByteSize>(true.into()).expect_err("no size");
        assert!(wrong.to_string().contains("a size in quotes"), "{wrong}");
    }

    #[test]
    fn sizes_read_and_print_in_their_largest_exact_unit() {
        for (text, bytes, printed) in [
            ("0", 0, "0B"),
            ("512MiB", 512 << 20, "512MiB"),
            ("2048MiB", 2 << 30, "2GiB"),
            ("1537KiB", 1537 << 10, "1537KiB"),
        ] {
            let size: ByteSize = text.parse().expect(text);
            assert_eq!((size.bytes(), size.to_string().as_str()), (bytes, printed));
        }
        for (text, meant) in [
            ("4", "4GiB"),
            ("2147483648", "2GiB"),
            ("5000000001", "5000000001B"),
        ] {
            let wrong = Err(UnitError::SizeWithoutUnit(meant.to_owned()));
            assert_eq!(text.parse::<ByteSize>(), wrong, "{text}");
        }
        for (text, meant) in [
            ("4GB", "4GiB"),
            ("4 GB", "4GiB"),
            ("4m", "4MiB"),
            ("1.5G", "1.5GiB"),
        ] {
            let wrong = Err(UnitError::SizeDecimal(meant.to_owned()));
            assert_eq!(text.parse::<ByteSize>(), wrong, "{text}");
        }
        for text in ["x", "", "-4GiB", "4 gigabytes", "4x"] {
            assert_eq!(text.parse::<ByteSize>(), Err(UnitError::Size), "{text}");
        }
        for text in ["65TiB", "99999999999999999999GiB", "99999999999999999999"] {
            assert_eq!(
                text.parse::<ByteSize>(),
                Err(UnitError::SizeTooLarge),
                "{text}"
            );
        }
        assert_eq!("0.3B".parse::<ByteSize>(), Err(UnitError::SizeTooFine));
    }

    #[test]
    fn a_size_is_read_however_people_write_it() {
        for (text, printed) in [
            ("2 GiB", "2GiB"),
            ("2gib", "2GiB"),
            ("2Gi", "2GiB"),
            ("1.5GiB", "1536MiB"),
            ("4096 bytes", "4KiB"),
        ] {
            let size: ByteSize = text.parse().expect(text);
            assert_eq!(size.to_string(), printed, "{text}");
        }
    }

    #[test]
    fn a_percentage_of_a_small_group_is_at_least_one_and_never_more_than_its_share() {
        let of =
            |amount: CountOrPercent, total| amount.of(NonZeroU32::new(total).expect("not zero"));
        assert_eq!(of(CountOrPercent::Percent(25), 6), 1);
        assert_eq!(of(CountOrPercent::Percent(25), 8), 2);
        assert_eq!(of(CountOrPercent::Percent(1), 6), 1);
        assert_eq!(of(CountOrPercent::Percent(100), 6), 6);
        assert_eq!(of(CountOrPercent::Count(9), 6), 6);
        assert_eq!("0%".parse::<CountOrPercent>(), Err(UnitError::Percent));
        assert_eq!("101%".parse::<CountOrPercent>(), Err(UnitError::Percent));
        assert_eq!("a few".parse::<CountOrPercent>(), Err(UnitError::Amount));
        assert_eq!("%".parse::<CountOrPercent>(), Err(UnitError::Amount));
        assert_eq!(
            "25 %".parse::<CountOrPercent>(),
            Ok(CountOrPercent::Percent(25))
        );
        let large = "99999999999".parse::<CountOrPercent>();
        assert_eq!(large, Err(UnitError::AmountTooLarge));
    }
}
