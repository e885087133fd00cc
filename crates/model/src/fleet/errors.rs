//! Chooses the error line that most likely explains a failure: one of a kind that the fleet has not
//! always had, and that keeps coming.

use std::collections::BTreeMap;
use std::time::Duration;

use super::ErrorExample;

/// The kinds that a fleet remembers, and those that a release reports at a time.
const KNOWN_MAX: usize = 512;
const REPORTED_MAX: usize = 32;
/// How long a kind counts as current. A frequent error displaces it from most samples.
const CURRENT: Duration = Duration::from_secs(60);
/// A line that came only once outranks a recurring kind only if that is so much older.
const HEAD_START: Duration = Duration::from_secs(10 * 60);

/// When each kind of a fleet was first and last seen.
#[derive(Debug, Default)]
pub(super) struct KnownErrors(BTreeMap<u64, (Duration, Duration)>);

/// The current kinds of one release, each with the time of its last report.
#[derive(Debug, Default)]
pub(super) struct CurrentErrors(BTreeMap<u64, (Duration, ErrorExample)>);

impl CurrentErrors {
    pub(super) fn expire(&mut self, now: Duration) {
        self.0
            .retain(|_, (at, _)| now.saturating_sub(*at) < CURRENT);
    }

    /// Returns false if there is no room for it.
    pub(super) fn record(
        &mut self,
        now: Duration,
        example: &ErrorExample,
        known: &mut KnownErrors,
    ) -> bool {
        let times = &mut known.0;
        times.entry(example.kind).or_insert((now, now)).1 = now;
        if times.len() > KNOWN_MAX
            && let Some((&stalest, _)) = times.iter().min_by_key(|(_, (_, last))| *last)
        {
            times.remove(&stalest);
        }
        let has_room = self.0.len() < REPORTED_MAX || self.0.contains_key(&example.kind);
        if has_room {
            let mut example = example.clone();
            let before = self.0.get(&example.kind);
            example.is_recurring |= before.is_some_and(|(_, it)| it.is_recurring);
            self.0.insert(example.kind, (now, example));
        }
        has_room
    }

    pub(super) fn lines(&self) -> Vec<String> {
        self.0.values().map(|(_, it)| it.line.clone()).collect()
    }

    pub(super) fn likely_cause(&self, known: &KnownErrors) -> Option<String> {
        let rank = |(at, it): &&(Duration, ErrorExample)| {
            let first_seen = known.0.get(&it.kind).map(|(first, _)| *first);
            let lead = HEAD_START * u32::from(it.is_recurring);
            (!it.is_echo, first_seen.map(|first| first + lead), *at)
        };
        self.0
            .values()
            .max_by_key(rank)
            .map(|(_, it)| it.line.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_error_outranks_an_old_frequent_one_and_its_own_echo() {
        let mut known = KnownErrors::default();
        let (mut old, mut new) = (CurrentErrors::default(), CurrentErrors::default());
        let example = |kind: u64, line: &str| ErrorExample {
            kind,
            line: line.to_owned(),
            is_echo: kind == 0,
            is_recurring: false,
        };
        old.record(Duration::ZERO, &example(9, "cache miss"), &mut known);
        for (second, kind, line) in [
            (50, 5, "KeyError"),
            (51, 0, "GET / 500"),
            (52, 9, "cache miss"),
        ] {
            new.record(
                Duration::from_secs(second),
                &example(kind, line),
                &mut known,
            );
        }
        assert_eq!(new.likely_cause(&known).unwrap(), "KeyError");
        new.expire(Duration::from_secs(111));
        assert_eq!(new.likely_cause(&known).unwrap(), "cache miss");
        let fitting =
            (10..5_000).filter(|kind| old.record(CURRENT, &example(*kind, ""), &mut known));
        assert_eq!(fitting.count(), REPORTED_MAX - 1);
        assert_eq!(known.0.len(), KNOWN_MAX);
    }

    #[test]
    fn a_single_line_outranks_a_recurring_error_only_if_that_is_long_known() {
        for (second, expected) in [(30, "KeyError"), (601, "disk is full")] {
            let (mut known, mut current) = (KnownErrors::default(), CurrentErrors::default());
            for (second, kind, line, is_recurring) in [
                (0, 1, "KeyError", true),
                (second, 1, "KeyError", false),
                (second, 2, "disk is full", false),
            ] {
                let example = ErrorExample {
                    kind,
                    line: line.to_owned(),
                    is_echo: false,
                    is_recurring,
                };
                current.record(Duration::from_secs(second), &example, &mut known);
            }
            assert_eq!(current.likely_cause(&known).unwrap(), expected);
        }
    }
}
