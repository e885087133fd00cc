//! Says which lines of replaced instances were not stored.

use std::collections::BTreeSet;

use oast_model::time::Timestamp;
use oast_proto::v1::FleetLogLine;
use oast_proto::worker::v1::InstanceLogTail;

/// The gaps that get a notice each.
const DESCRIBED_MAX: usize = 4;

/// The gaps of the tails that a request has read.
#[derive(Default)]
pub(super) struct LogGaps {
    /// Without their lines.
    tails: Vec<InstanceLogTail>,
    /// Each instance's replacements. A machine has written nothing before that of its predecessor.
    replacements: BTreeSet<(String, u64)>,
}

impl LogGaps {
    pub(super) fn add(&mut self, tail: &InstanceLogTail, is_selected: bool) {
        self.replacements
            .insert((tail.instance.clone(), tail.stored_us));
        if is_selected && !tail.gap.is_empty() {
            self.tails.push(InstanceLogTail {
                team: String::new(),
                instance: tail.instance.clone(),
                release: tail.release.clone(),
                lines: Vec::new(),
                gap: tail.gap.clone(),
                ..*tail
            });
        }
    }

    /// Forgets the gap that a line of Log Analytics lies in.
    pub(super) fn fill(&mut self, line: &FleetLogLine) {
        let is_filled = |tail: &InstanceLogTail| {
            tail.instance == line.instance
                && (self.start_us(tail)..tail.gap_until_us).contains(&line.at_us)
        };
        if let Some(place) = self.tails.iter().position(is_filled) {
            self.tails.swap_remove(place);
        }
    }

    /// Describes the gaps between whose start and end something `is_read`, newest first.
    pub(super) fn describe(&self, is_read: impl Fn(u64, u64) -> bool) -> Vec<String> {
        let mut gaps: Vec<&InstanceLogTail> = self.tails.iter().collect();
        gaps.retain(|tail| is_read(self.start_us(tail), tail.gap_until_us));
        gaps.sort_by_key(|tail| std::cmp::Reverse(tail.gap_until_us));
        let sentence = |tail: &&InstanceLogTail| {
            let until = Timestamp::from_millis(tail.gap_until_us / 1000);
            let (instance, release, why) = (&tail.instance, &tail.release, &tail.gap);
            format!("lines of {instance} ({release}) from before {until} are missing: {why}")
        };
        let more = gaps.len().saturating_sub(DESCRIBED_MAX);
        let rest =
            (more > 0).then(|| format!("further replaced instances with missing lines: {more}"));
        let described = gaps.iter().take(DESCRIBED_MAX).map(sentence);
        described.chain(rest).collect()
    }

    fn start_us(&self, tail: &InstanceLogTail) -> u64 {
        let at = |at_us: u64| (tail.instance.clone(), at_us);
        let before = self
            .replacements
            .range(at(0)..at(tail.stored_us))
            .next_back();
        before.map_or(0, |(_, at_us)| *at_us).max(tail.started_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_machine_has_its_own_gap_which_begins_after_its_predecessor() {
        let mut gaps = LogGaps::default();
        for number in 1..=6 {
            let tail = InstanceLogTail {
                instance: "a-0".to_owned(),
                gap: format!("reason {number}"),
                gap_until_us: number * 10,
                stored_us: number * 10,
                ..InstanceLogTail::default()
            };
            gaps.add(&tail, true);
        }
        let around_25 = gaps.describe(|from_us, to_us| (from_us..to_us).contains(&25));
        assert!(around_25.len() == 1 && around_25[0].ends_with("reason 3"));
        let all = gaps.describe(|_, _| true);
        assert!(all[0].ends_with("reason 6") && all[4].ends_with("lines: 2"));
        gaps.fill(&FleetLogLine {
            instance: "a-0".to_owned(),
            at_us: 55,
            ..FleetLogLine::default()
        });
        assert!(gaps.describe(|_, _| true)[0].ends_with("reason 5"));
    }
}
