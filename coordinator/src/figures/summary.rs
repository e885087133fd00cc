//! Sums a fleet's minutes into the points of its charts, and compares each release with the one before.

use std::collections::{BTreeMap, BTreeSet};

use oast_guest_protocol::{cause, error_kind};
use oast_model::fleet::RequestDurations;
use oast_model::time::Timestamp;
use oast_proto::v1;
use oast_proto::worker::v1::{FigureMinute, ReleaseMinute};
use prost::Message as _;

use super::meter::add_minute;
use super::{KEPT_HOURS, MINUTE_MS};

const RELEASES_MAX: usize = 10;
const NEW_ERRORS_MAX: usize = 10;
/// The minutes of one point, for periods up to so many hours.
const STEPS: [(u32, u64); 3] = [(3, 1), (24, 10), (KEPT_HOURS, 60)];

/// The complete records of a segment. The last one may still be on its way.
pub(crate) fn decode_minutes(mut bytes: &[u8]) -> impl Iterator<Item = FigureMinute> {
    std::iter::from_fn(move || FigureMinute::decode_length_delimited(&mut bytes).ok())
}

/// A release over some minutes.
struct ReleaseSpan {
    first: u64,
    last: u64,
    sums: ReleaseMinute,
}

/// The figures of the overview. Of two records with the same minute and number, the first counts.
pub(crate) fn summarize(
    mut minutes: Vec<FigureMinute>,
    now: Timestamp,
    hours: u32,
) -> v1::FleetOverview {
    let now = now.as_millis() / MINUTE_MS;
    let kept = now.saturating_sub(u64::from(KEPT_HOURS) * 60)..=now;
    minutes.retain(|it| kept.contains(&it.minute));
    minutes.sort_by_key(|it| (it.minute, it.seq));
    minutes.dedup_by_key(|it| (it.minute, it.seq));
    let step = STEPS.iter().find(|(most, _)| hours <= *most);
    let step = step.map_or(60, |(_, step)| *step);
    let until = (now / step + 1) * step;
    let from = until.saturating_sub(u64::from(hours) * 60);
    let shown = &minutes[minutes.partition_point(|it| it.minute < from)..];
    let steps = shown.chunk_by(|one, next| one.minute / step == next.minute / step);
    let points = steps.flat_map(|minutes| {
        let first = minutes[0].minute / step * step;
        let point = move |span: ReleaseSpan| period(&span.sums, first, first + step);
        by_release(minutes).into_iter().map(point)
    });
    let starts = shown.iter().flat_map(|minute| {
        let started = minute
            .releases
            .iter()
            .filter(|it| !it.started_after.is_empty());
        started.map(|it| v1::ReleaseStart {
            release: it.release.clone(),
            at_ms: minute.minute * MINUTE_MS + u64::from(it.started_at_ms),
        })
    });
    let releases = by_release(&minutes);
    let mut newest: Vec<usize> = (0..releases.len()).collect();
    newest.sort_by_key(|place| std::cmp::Reverse((releases[*place].last, *place)));
    newest.truncate(RELEASES_MAX);
    let review = |place: usize| review_release(&releases[place], &releases[..place], &minutes);
    let resumed = minutes.iter().map(|it| it.resumed_ms).max();
    let watched_since_ms = resumed.max(minutes.first().map(|it| it.minute * MINUTE_MS));
    v1::FleetOverview {
        from_ms: from * MINUTE_MS,
        until_ms: until * MINUTE_MS,
        watched_since_ms: watched_since_ms.unwrap_or(0),
        points: points.collect(),
        starts: starts.collect(),
        releases: newest.into_iter().map(review).collect(),
        notices: Vec::from_iter(gap_notice(&minutes, from, now)),
        ..v1::FleetOverview::default()
    }
}

/// In the order in which they appear.
fn by_release(minutes: &[FigureMinute]) -> Vec<ReleaseSpan> {
    let (mut spans, mut places) = (Vec::<ReleaseSpan>::new(), BTreeMap::<&str, usize>::new());
    for minute in minutes {
        for release in &minute.releases {
            let place = *places.entry(&release.release).or_insert(spans.len());
            match spans.get_mut(place) {
                Some(span) => {
                    span.last = minute.minute;
                    add_minute(&mut span.sums, release);
                }
                None => spans.push(ReleaseSpan {
                    first: minute.minute,
                    last: minute.minute,
                    sums: release.clone(),
                }),
            }
        }
    }
    spans
}

fn review_release(
    own: &ReleaseSpan,
    earlier: &[ReleaseSpan],
    minutes: &[FigureMinute],
) -> v1::ReleaseReview {
    // What it did after a rollback is not what this release changed.
    let until_replaced = |span: &ReleaseSpan| {
        let last = span.last.min(own.first);
        let place = |minute: u64| minutes.partition_point(|it| it.minute < minute);
        let all = minutes[place(span.first)..place(last + 1)].iter();
        let mut sums = ReleaseMinute {
            release: span.sums.release.clone(),
            ..ReleaseMinute::default()
        };
        let all = all.flat_map(|minute| &minute.releases);
        for more in all.filter(|it| it.release == span.sums.release) {
            add_minute(&mut sums, more);
        }
        ReleaseSpan {
            first: span.first,
            last,
            sums,
        }
    };
    // Without a leader, nobody has seen it start.
    let named = earlier
        .iter()
        .find(|it| it.sums.release == own.sums.started_after);
    let previous = named.or_else(|| earlier.last()).map(until_replaced);
    let old_lines = previous.iter().flat_map(|it| &it.sums.error_kinds);
    let mut known: BTreeSet<u64> = old_lines.map(|line| error_kind(line)).collect();
    // The line that was quoted last is the likeliest cause.
    let quoted = own.sums.quoted_errors.iter().rev();
    let lines = quoted.chain(&own.sums.error_kinds);
    let mut new: Vec<&String> = lines
        .filter(|line| known.insert(error_kind(line)))
        .collect();
    new.sort_by_key(|line| cause::is_echo(line));
    let more = new.len().saturating_sub(NEW_ERRORS_MAX);
    let omissions = [
        (more > 0).then(|| format!("and {more} more")),
        (previous.is_none() && !new.is_empty())
            .then(|| "no earlier release has figures, so these may not be new".to_owned()),
        (previous
            .iter()
            .chain([own])
            .any(|it| it.sums.lacks_error_kinds))
        .then(|| "too many kinds of errors came at once, so some were not compared".to_owned()),
    ];
    let whole = |span: &ReleaseSpan| period(&span.sums, span.first, span.last + 1);
    v1::ReleaseReview {
        figures: Some(whole(own)),
        previous: previous.as_ref().map(whole),
        new_error_lines: new.into_iter().take(NEW_ERRORS_MAX).cloned().collect(),
        omission: Vec::from_iter(omissions.into_iter().flatten()).join("; "),
    }
}

fn period(sums: &ReleaseMinute, from: u64, until: u64) -> v1::ReleasePeriod {
    let (mut buckets, mut below) = (sums.buckets.iter(), 0_u64);
    let durations = RequestDurations {
        count: sums.timed_requests,
        total_micros: sums.total_micros,
        within: RequestDurations::BOUNDS_MICROS.map(|_| {
            below = below.saturating_add(buckets.next().copied().unwrap_or(0));
            below
        }),
    };
    v1::ReleasePeriod {
        release: sums.release.clone(),
        from_ms: from * MINUTE_MS,
        until_ms: until * MINUTE_MS,
        covered_ms: sums.covered_ms,
        instances: sums.instances,
        requests: sums.requests,
        failed_requests: sums.failed_requests,
        mean_us: durations.mean_micros(),
        p95_us: durations.p95_micros(),
        cpu_millicores: (sums.cpu_ms.saturating_mul(1000)).checked_div(sums.measured_ms),
        memory_bytes: sums.memory_bytes,
        restarts: sums.restarts,
        oom_kills: sums.oom_kills,
        error_lines: sums.error_lines,
    }
}

/// Sums the time without figures from `from` on, but not that before the history begins.
fn gap_notice(minutes: &[FigureMinute], from: u64, now: u64) -> Option<String> {
    let period = minutes.first()?.minute.max(from)..now;
    let known = minutes.iter().map(|it| it.minute);
    let known: BTreeSet<u64> = known.filter(|minute| period.contains(minute)).collect();
    let absent_ms = (period.count() - known.len()) as u64 * MINUTE_MS;
    // A watch that resumes within a minute lacks its start, unless the last leader has stored that.
    let lost_start = |pair: &[FigureMinute]| {
        let (before, own) = (&pair[0], &pair[1]);
        let stored = before
            .releases
            .iter()
            .filter(|_| before.minute == own.minute);
        let stored_ms = stored.map(|it| it.covered_ms).max().unwrap_or(0);
        (own.resumed_ms > 0 && own.minute >= from)
            .then(|| (own.resumed_ms % MINUTE_MS).saturating_sub(stored_ms))
    };
    let starts: Vec<u64> = minutes.windows(2).filter_map(lost_start).collect();
    let time = match (absent_ms + starts.iter().sum::<u64>() + MINUTE_MS / 2) / MINUTE_MS {
        0 if starts.is_empty() => return None,
        0 => "a short part".to_owned(),
        1 => "about 1 minute".to_owned(),
        missing => format!("about {missing} minutes"),
    };
    Some(format!(
        "no figures for {time} of this period: no instance reported, or the farm had no leader, \
         worker or store"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::meter::FleetMeter;
    use super::super::meter::tests::{at, sums};
    use super::*;

    /// Each release runs for ten minutes. `web:2` fails and is rolled back before `web:3` comes.
    fn four_deployments() -> Vec<FigureMinute> {
        let mut meter = FleetMeter::default();
        for second in (5..2400).step_by(5) {
            let (name, failing, new) = [
                ("web:1", 0, None),
                ("web:2", 10, Some("KeyError: 'price'")),
                ("web:1", 0, None),
                ("web:3", 0, None),
            ][second as usize / 600];
            let mut release = sums(name, second % 600 + 5, failing);
            release.error_kinds = vec![format!("ERROR order {second} is late")];
            release.error_kinds.extend(new.map(str::to_owned));
            meter.sample(at(second), vec![release]);
        }
        meter.unstored()
    }

    #[test]
    fn a_release_is_compared_with_the_one_that_it_replaced() {
        let overview = summarize(four_deployments(), at(2399).now, 1);
        let names = |review: &v1::ReleaseReview| {
            [&review.figures, &review.previous].map(|it| it.clone().unwrap_or_default().release)
        };
        let found: Vec<[String; 2]> = overview.releases.iter().map(names).collect();
        assert_eq!(
            found,
            [["web:3", "web:1"], ["web:1", ""], ["web:2", "web:1"]]
        );
        assert!(overview.releases[0].new_error_lines.is_empty());
        let faulty = &overview.releases[2];
        assert_eq!(faulty.new_error_lines, ["KeyError: 'price'"]);
        let expected = v1::ReleasePeriod {
            release: "web:2".into(),
            from_ms: 600_000,
            until_ms: 1_200_000,
            covered_ms: 600_000,
            instances: 2,
            requests: Some(60_000),
            failed_requests: 6_000,
            mean_us: Some(40_000),
            p95_us: Some(49_250),
            cpu_millicores: Some(250),
            memory_bytes: 64 << 20,
            ..v1::ReleasePeriod::default()
        };
        assert_eq!(faulty.figures, Some(expected));
        assert_eq!(faulty.previous.as_ref().unwrap().requests, Some(59_000));
        let starts = overview
            .starts
            .iter()
            .map(|it| (it.release.as_str(), it.at_ms / 60_000));
        assert!(starts.eq([("web:2", 10), ("web:1", 20), ("web:3", 30)]));
        assert_eq!((overview.points.len(), overview.notices.len()), (40, 0));
    }

    #[test]
    fn an_error_stays_new_if_the_old_release_has_it_after_the_rollback_and_a_short_gap_is_named() {
        let mut minutes = four_deployments();
        let after_rollback = &mut minutes[25];
        after_rollback.releases[0].error_kinds = vec!["KeyError: 'price'".to_owned()];
        after_rollback.resumed_ms = 1_510_000;
        let overview = summarize(minutes.clone(), at(2399).now, 1);
        assert_eq!(overview.releases[2].new_error_lines, ["KeyError: 'price'"]);
        assert_eq!(overview.watched_since_ms, 1_510_000);
        assert!(overview.notices[0].starts_with("no figures for a short part"));
        (minutes[25].resumed_ms, minutes[26].resumed_ms) = (1_556_000, 1_615_000);
        let notices = summarize(minutes, at(2399).now, 1).notices;
        assert!(notices[0].starts_with("no figures for about 2 minutes"));
    }

    #[test]
    fn a_start_has_its_second_and_the_cause_comes_before_other_lines_and_one_echo() {
        let lines = [
            "ERROR in app: Exception on /cart [GET]",
            "ERROR no geoip",
            "KeyError: 'id'",
            "ERROR in app: Exception on /pay [GET]",
        ];
        let mut meter = FleetMeter::default();
        meter.sample(at(70), vec![sums("web:1", 5, 0)]);
        let mut new = sums("web:2", 5, 10);
        new.error_kinds = lines.map(str::to_owned).into();
        new.last_error = Some(lines[2].to_owned());
        meter.sample(at(75), vec![new]);
        let overview = summarize(meter.unstored(), at(80).now, 1);
        assert_eq!(overview.starts[0].at_ms, 75_000);
        assert_eq!(
            overview.releases[0].new_error_lines,
            [lines[2], lines[1], lines[0]]
        );
    }

    #[test]
    fn repeated_and_torn_records_count_once_and_a_gap_is_named() {
        let mut minutes = four_deployments();
        minutes.drain(3..6);
        let encode = FigureMinute::encode_length_delimited_to_vec;
        let bytes: Vec<u8> = minutes.iter().flat_map(encode).collect();
        let twice = decode_minutes(&bytes).chain(decode_minutes(&bytes[..bytes.len() - 3]));
        let overview = summarize(twice.collect(), at(2399).now, 24);
        assert_eq!(overview, summarize(minutes.clone(), at(2399).now, 24));
        assert_eq!(overview.points.len(), 4);
        assert!(overview.notices[0].starts_with("no figures for about 3 minutes"));
        let later = summarize(minutes, at(8 * 24 * 3600).now, KEPT_HOURS);
        assert!(later.points.is_empty() && later.releases.is_empty());
    }
}
