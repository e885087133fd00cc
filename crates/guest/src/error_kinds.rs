//! Picks one example of each kind of error line, so that a frequent error does not hide a new one, and
//! tells which kinds recur.

use std::collections::{BTreeMap, VecDeque};

use oast_guest_protocol::{cause, error_kind};

use crate::mask::SecretMask;

/// How long an example is reported.
const REPORTED_MS: u64 = 60_000;
/// A kind that goes on is reported again after this time, because the farm's history moves on.
const REPEAT_MS: u64 = 60 * 60_000;
/// The most examples at a time. Another kind is picked when it next occurs.
const EXAMPLES_MAX: usize = 16;
const LINE_MAX: usize = 1024;
/// The kinds that are watched for a recurrence, and those that are reported.
const WATCHED_MAX: usize = 64;
const RECURRING_MAX: usize = 8;
/// Lines within this time are one occurrence, as when each worker of a server complains at its start.
const BURST_MS: u64 = 1_000;

#[derive(Default)]
pub(crate) struct ErrorKinds {
    /// When each was picked. The two times bound its size.
    picked: BTreeMap<u64, u64>,
    examples: VecDeque<(u64, String)>,
    /// When there last was no room for a kind.
    refused_ms: Option<u64>,
    /// The kinds of the last minute, the stalest first.
    watched: VecDeque<WatchedKind>,
}

struct WatchedKind {
    kind: u64,
    last_ms: u64,
    /// When it takes its next example.
    due_ms: u64,
    /// `None` until it has recurred.
    example: Option<String>,
}

impl ErrorKinds {
    pub(crate) fn record(&mut self, now_ms: u64, message: &[u8], mask: &SecretMask) {
        let is_younger = |at_ms: u64, limit_ms: u64| now_ms.saturating_sub(at_ms) < limit_ms;
        self.examples
            .retain(|(at_ms, _)| is_younger(*at_ms, REPORTED_MS));
        let kind = error_kind(&String::from_utf8_lossy(
            &message[..message.len().min(LINE_MAX)],
        ));
        let example = || cause::error_line(&mask.line(message, LINE_MAX));
        self.watch(now_ms, kind, example);
        if (self.picked.get(&kind)).is_some_and(|at_ms| is_younger(*at_ms, REPEAT_MS)) {
            return;
        }
        if self.examples.len() >= EXAMPLES_MAX {
            self.refused_ms = Some(now_ms);
            return;
        }
        self.picked.retain(|_, at_ms| is_younger(*at_ms, REPEAT_MS));
        self.picked.insert(kind, now_ms);
        self.examples.extend(example().map(|line| (now_ms, line)));
    }

    fn watch(&mut self, now_ms: u64, kind: u64, example: impl Fn() -> Option<String>) {
        let place = self.watched.iter().rposition(|it| it.kind == kind);
        let known = place.and_then(|place| self.watched.remove(place));
        let known = known.filter(|it| now_ms.saturating_sub(it.last_ms) < REPORTED_MS);
        let mut watched = known.unwrap_or(WatchedKind {
            kind,
            last_ms: now_ms,
            due_ms: now_ms + BURST_MS,
            example: None,
        });
        watched.last_ms = now_ms;
        if now_ms >= watched.due_ms {
            (watched.example, watched.due_ms) = (example(), now_ms + REPORTED_MS);
        }
        if self.watched.len() >= WATCHED_MAX {
            self.watched.pop_front();
        }
        self.watched.push_back(watched);
    }

    pub(crate) fn recurring(&self, now_ms: u64) -> Vec<String> {
        let all = self.watched.iter().rev();
        let recent = all.take_while(|it| now_ms.saturating_sub(it.last_ms) < REPORTED_MS);
        let examples = recent.filter_map(|it| it.example.clone());
        examples.take(RECURRING_MAX).collect()
    }

    pub(crate) fn is_incomplete(&self, now_ms: u64) -> bool {
        (self.refused_ms).is_some_and(|at_ms| now_ms.saturating_sub(at_ms) < REPORTED_MS)
    }

    pub(crate) fn examples(&self, now_ms: u64) -> Vec<String> {
        let all = self.examples.iter();
        let recent = all.filter(|(at_ms, _)| now_ms.saturating_sub(*at_ms) < REPORTED_MS);
        recent.map(|(_, line)| line.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rare_error_is_reported_beside_a_flood_and_each_kind_once_an_hour() {
        let mask = SecretMask::new([&b"walnut"[..]].into_iter());
        let mut kinds = ErrorKinds::default();
        for number in 0..1000 {
            let line = match number {
                500 => "ERROR no key walnut".to_owned(),
                _ => format!("ERROR order {number} is late"),
            };
            kinds.record(number, line.as_bytes(), &mask);
        }
        let expected = ["ERROR order 0 is late", "ERROR no key ***"];
        assert_eq!(kinds.examples(1000), expected);
        assert!(!kinds.is_incomplete(1000));
        for (at_ms, count) in [(REPEAT_MS - 1, 0), (REPEAT_MS, 1)] {
            kinds.record(at_ms, b"ERROR order 7 is late", &mask);
            assert_eq!(kinds.examples(at_ms).len(), count);
        }
    }

    #[test]
    fn a_kind_recurs_if_it_comes_again_within_a_minute_but_not_in_one_burst() {
        let mask = SecretMask::new([&b"walnut"[..]].into_iter());
        let mut kinds = ErrorKinds::default();
        for (at_ms, line) in [
            (0, "ERROR a rare one"),
            (10_000, "ERROR old option"),
            (10_200, "ERROR old option"),
            (30_000, "KeyError: walnut"),
            (32_000, "KeyError: walnut"),
            (61_000, "ERROR a rare one"),
        ] {
            kinds.record(at_ms, line.as_bytes(), &mask);
        }
        assert_eq!(kinds.recurring(62_000), ["KeyError: ***"]);
        assert!(kinds.recurring(92_000).is_empty());
    }

    #[test]
    fn endless_kinds_take_bounded_memory() {
        let mut kinds = ErrorKinds::default();
        for number in 0..20_000_u64 {
            let letter = |digit: u8| char::from(digit - b'0' + b'k');
            let word: String = number.to_string().bytes().map(letter).collect();
            kinds.record(number * 500, word.as_bytes(), &SecretMask::default());
        }
        assert_eq!(kinds.watched.len(), WATCHED_MAX);
        assert!(kinds.picked.len() <= 61 * EXAMPLES_MAX);
        assert_eq!(kinds.examples.len(), EXAMPLES_MAX);
        assert!(kinds.is_incomplete(20_000 * 500));
    }
}
