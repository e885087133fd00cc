//! Merges the past lines of running instances with the stored ones of their predecessors.

use std::collections::BTreeMap;

use oast_proto::fleet_logs::NO_RUNNING_INSTANCE;
use oast_proto::v1;
use oast_proto::worker::v1::InstanceLogTail;
use prost::Message as _;

use super::TAIL_MAX;
use super::copies::without_copies;
use super::gaps::LogGaps;

/// Maximum bytes of all lines, as on the worker.
const PAST_BYTES: usize = 16 << 20;
/// Bytes of lines in one message.
const MESSAGE_BYTES: usize = 64 << 10;

/// A line's time, its instance, and its place among that instance's lines of the same time. A machine
/// may be read twice: alive and stored, or stored by two attempts.
type LineKey = (u64, String, u32);

/// The newest lines that a request selects.
pub(super) struct PastLines<'a> {
    asked: &'a v1::TailFleetLogsRequest,
    lines: BTreeMap<LineKey, v1::FleetLogLine>,
    bytes: usize,
    /// The time of the newest line that did not fit.
    displaced_us: Option<u64>,
    gaps: LogGaps,
    notices: Vec<v1::FleetLogNotice>,
    /// The worker has reached the limit, and says so itself.
    was_full: bool,
}

impl<'a> PastLines<'a> {
    /// Starts with what the worker has sent.
    pub(super) fn new(asked: &'a v1::TailFleetLogsRequest, live: v1::FleetLogLines) -> Self {
        let mut past = PastLines {
            asked,
            lines: BTreeMap::new(),
            bytes: 0,
            displaced_us: None,
            gaps: LogGaps::default(),
            notices: live.notices,
            was_full: live.lines.len() >= TAIL_MAX as usize,
        };
        if !live.lines.iter().all(|line| asked.finds(line)) {
            let text = "only the last lines were searched: upgrade the fleet's worker";
            past.add_notice("limited", text.to_owned());
        }
        past.add_lines(live.lines);
        past
    }

    pub(super) fn add_notice(&mut self, kind: &str, text: String) {
        self.notices.push(v1::FleetLogNotice::new(kind, text));
    }

    /// Whether a line of this time could still be shown.
    pub(super) fn wants(&self, at_us: u64) -> bool {
        let oldest = self.lines.keys().next().map_or(u64::MAX, |key| key.0);
        let is_full = self.displaced_us.is_some() || self.lines.len() >= self.count();
        at_us >= self.asked.since_us && (!is_full || at_us >= oldest)
    }

    pub(super) fn add_tail(&mut self, tail: InstanceLogTail) {
        let asked = self.asked;
        let is_selected = asked.selects(&tail.instance, &tail.release);
        self.gaps.add(&tail, is_selected);
        if !is_selected {
            return;
        }
        let selected = tail.lines.into_iter().filter(|line| {
            (asked.units.is_empty() || asked.units.contains(&line.unit))
                && line.at_us >= asked.since_us
                && (asked.until_us == 0 || line.at_us <= asked.until_us)
        });
        self.add_lines(selected.map(|line| v1::FleetLogLine {
            instance: tail.instance.clone(),
            release: tail.release.clone(),
            stored: true,
            ..line
        }));
    }

    /// Adds the lines of Log Analytics that no other source has given. Call it last.
    pub(super) fn add_workspace_lines(&mut self, lines: Vec<v1::FleetLogLine>) {
        if !lines.is_empty() {
            let new = without_copies(lines, self.lines.values());
            new.iter().for_each(|line| self.gaps.fill(line));
            self.add_lines(new);
        }
    }

    /// The lines in time order, and then the notices.
    pub(super) fn into_messages(mut self) -> Vec<v1::FleetLogLines> {
        self.explain_omissions();
        let (mut messages, mut bytes) = (Vec::new(), 0);
        let mut message = v1::FleetLogLines::default();
        for line in self.lines.into_values() {
            if bytes >= MESSAGE_BYTES {
                message.more_past = true;
                messages.push(std::mem::take(&mut message));
                bytes = 0;
            }
            bytes += line.encoded_len();
            message.lines.push(line);
        }
        message.notices = self.notices;
        messages.extend((message != v1::FleetLogLines::default()).then_some(message));
        messages
    }

    fn count(&self) -> usize {
        self.asked.tail.unwrap_or(TAIL_MAX) as usize
    }

    /// Adds the lines of one source.
    fn add_lines(&mut self, lines: impl IntoIterator<Item = v1::FleetLogLine>) {
        let mut places: BTreeMap<(u64, String), u32> = BTreeMap::new();
        let asked = self.asked;
        for line in lines.into_iter().filter(|line| asked.finds(line)) {
            let place = places.entry((line.at_us, line.instance.clone()));
            let place = *place.and_modify(|place| *place += 1).or_default();
            let key = (line.at_us, line.instance.clone(), place);
            if !self.lines.contains_key(&key) {
                self.bytes += line.encoded_len();
                self.lines.insert(key, line);
            }
            while (self.lines.len() > self.count() || self.bytes > PAST_BYTES)
                && let Some((_, oldest)) = self.lines.pop_first()
            {
                self.bytes -= oldest.encoded_len();
                self.displaced_us = self.displaced_us.max(Some(oldest.at_us));
            }
        }
        // A short line must not stand before the place of a long one that did not fit.
        while let Some(oldest) = self.lines.first_entry()
            && Some(oldest.key().0) < self.displaced_us
        {
            self.bytes -= oldest.remove().encoded_len();
        }
    }

    fn explain_omissions(&mut self) {
        let shown = self.lines.len();
        let is_short = self.displaced_us.is_some() && shown < self.count();
        if !self.was_full && (is_short || shown == TAIL_MAX as usize) {
            let text = format!(
                "only the newest {shown} lines are shown; select a shorter time range or fewer \
                 instances"
            );
            self.add_notice("limited", text);
        }
        if self
            .lines
            .values()
            .any(|line| line.stored || line.from_workspace)
            && !self.asked.follow
        {
            self.notices
                .retain(|notice| notice.text != NO_RUNNING_INSTANCE);
        }
        let until_us = self.asked.until_us;
        let is_read = |from_us: u64, to_us: u64| {
            self.wants(to_us.saturating_sub(1)) && (until_us == 0 || from_us <= until_us)
        };
        for text in self.gaps.describe(is_read) {
            self.add_notice("limited", text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(instance: &str, times: &[u64]) -> Vec<v1::FleetLogLine> {
        let line = |at_us: &u64| v1::FleetLogLine {
            at_us: *at_us,
            instance: instance.to_owned(),
            unit: "web".to_owned(),
            text: format!("Line {at_us}"),
            ..v1::FleetLogLine::default()
        };
        times.iter().map(line).collect()
    }

    fn tail(instance: &str, release: &str, times: &[u64]) -> InstanceLogTail {
        InstanceLogTail {
            instance: instance.to_owned(),
            release: release.to_owned(),
            lines: lines("", times),
            ..InstanceLogTail::default()
        }
    }

    /// The times of the result, with `s` after a stored line, and then its notices.
    fn merged(asked: &v1::TailFleetLogsRequest, live: &[u64], tails: &[InstanceLogTail]) -> String {
        let live = v1::FleetLogLines {
            lines: lines("a-0", live),
            ..v1::FleetLogLines::default()
        };
        let mut past = PastLines::new(asked, live);
        tails.iter().for_each(|tail| past.add_tail(tail.clone()));
        let mut words = Vec::new();
        for message in past.into_messages() {
            let word = |line: v1::FleetLogLine| match line.stored {
                true => format!("{}s", line.at_us),
                false => line.at_us.to_string(),
            };
            words.extend(message.lines.into_iter().map(word));
            words.extend(message.notices.into_iter().map(|notice| notice.text));
        }
        words.join(" ")
    }

    fn request(change: fn(&mut v1::TailFleetLogsRequest)) -> v1::TailFleetLogsRequest {
        let mut asked = v1::TailFleetLogsRequest::default();
        change(&mut asked);
        asked
    }

    #[test]
    fn stored_lines_are_selected_and_counted_like_live_ones() {
        let tails = [
            tail("a-0", "web:1", &[1, 4]),
            tail("a-1", "web:2+1", &[2, 8]),
        ];
        let shown = |live: &[u64], change| merged(&request(change), live, &tails);
        assert_eq!(shown(&[7, 9], |_| ()), "1s 2s 4s 7 8s 9");
        assert_eq!(shown(&[7, 9], |it| it.tail = Some(3)), "7 8s 9");
        assert_eq!(shown(&[], |it| it.tail = Some(0)), "");
        assert_eq!(shown(&[], |it| it.release = "web:2".into()), "2s 8s");
        assert_eq!(shown(&[], |it| it.instances = vec!["a-0".into()]), "1s 4s");
        assert_eq!(shown(&[], |it| it.units = vec!["queue".into()]), "");
        assert_eq!(
            shown(&[], |it| (it.since_us, it.until_us) = (2, 4)),
            "2s 4s"
        );
        assert_eq!(shown(&[41], |it| it.search = "LINE 4".into()), "4s 41");
        assert!(shown(&[7], |it| it.search = "4".into()).starts_with("4s only the last lines"));
    }

    #[test]
    fn a_machine_that_is_read_twice_shows_each_line_once() {
        let tails = [&[1, 3, 3][..], &[1, 3, 3, 4]].map(|times| tail("a-0", "web:1", times));
        let shown = merged(&request(|_| ()), &[3, 3, 4, 5], &tails);
        assert_eq!(shown, "1s 3 3 4 5");
    }

    #[test]
    fn missing_lines_are_named_only_if_they_could_have_been_shown() {
        let tails = [InstanceLogTail {
            gap: "only its last 2 lines were stored".to_owned(),
            gap_until_us: 4,
            started_us: 2,
            ..tail("a-1", "web:1", &[4, 5])
        }];
        let shown = |change| merged(&request(change), &[9], &tails);
        let notice = "lines of a-1 (web:1) from before 1970-01-01T00:00:00.000Z are missing: only \
            its last 2 lines were stored";
        assert_eq!(shown(|_| ()), format!("4s 5s 9 {notice}"));
        assert_eq!(shown(|it| it.tail = Some(3)), "4s 5s 9");
        assert_eq!(shown(|it| it.since_us = 5), "5s 9");
        assert_eq!(merged(&request(|it| it.until_us = 1), &[], &tails), "");
    }

    #[test]
    fn the_limit_on_lines_is_reported() {
        let times: Vec<u64> = (1..=u64::from(TAIL_MAX)).collect();
        let shown = merged(&request(|_| ()), &[20_000], &[tail("a-1", "web:1", &times)]);
        assert!(
            shown.starts_with("2s 3s ") && shown.contains(" 20000 only the newest 10000 lines")
        );
    }
}
