//! Tails a script's output by polling Azure, which returns only the last 4 KiB.

/// Placeholder for output that was lost between two polls.
const MISSED: &str = "[...]";

/// One of a script's streams.
#[derive(Debug, Default)]
pub(super) struct OutputTail {
    /// The output at the last poll.
    seen: String,
    /// The start of an incomplete line.
    open: String,
}

impl OutputTail {
    /// The lines that are new since the last poll.
    pub(super) fn take(&mut self, now: &str) -> Vec<String> {
        let overlap = (0..=now.len().min(self.seen.len()))
            .rev()
            .find(|length| now.is_char_boundary(*length) && self.seen.ends_with(&now[..*length]))
            .unwrap_or(0);
        let mut lines = Vec::new();
        if overlap == 0 && !self.seen.is_empty() && !now.is_empty() {
            self.open.clear();
            lines.push(MISSED.to_owned());
        }
        self.open.push_str(&now[overlap..]);
        now.clone_into(&mut self.seen);
        let whole = self.open.rfind('\n').map_or(0, |end| end + 1);
        let rest = self.open.split_off(whole);
        lines.extend(self.open.lines().map(str::to_owned));
        self.open = rest;
        lines
    }

    /// Like `take`, for the final poll: also returns the incomplete last line.
    pub(super) fn finish(mut self, now: &str) -> Vec<String> {
        let mut lines = self.take(now);
        lines.extend(Some(self.open).filter(|open| !open.is_empty()));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is told when every look shows so many bytes at most, and comes after so many more were
    /// printed.
    fn told(printed: &str, shown: usize, between: usize) -> Vec<String> {
        let mut tail = OutputTail::default();
        let mut lines = Vec::new();
        for until in (0..printed.len()).step_by(between) {
            lines.extend(tail.take(&printed[until.saturating_sub(shown)..until]));
        }
        lines.extend(tail.finish(&printed[printed.len().saturating_sub(shown)..]));
        lines
    }

    #[test]
    fn every_line_is_emitted_once_if_polling_is_frequent_enough() {
        let printed: String = (0..200).map(|number| format!("line {number}\n")).collect();
        let whole: Vec<&str> = printed.lines().collect();
        for between in [1, 7, 50, 99] {
            assert_eq!(told(&printed, 100, between), whole, "{between}");
        }
        assert_eq!(told("no end", 100, 2), ["no end"]);
        assert_eq!(told("", 100, 1), [""; 0]);
    }

    #[test]
    fn lines_missed_between_polls_are_marked() {
        let printed: String = (0..200).map(|number| format!("line {number}\n")).collect();
        let lines = told(&printed, 100, 300);
        assert!(lines.iter().any(|line| line == MISSED), "{lines:?}");
        assert_eq!(lines.last().map(String::as_str), Some("line 199"));
    }
}
