//! Bounded collections that put the lines of many instances into time order.

use std::collections::BTreeMap;

use oast_proto::v1::FleetLogLine;

/// Maximum bytes of past lines.
const PAST_BYTES: usize = 16 << 20;
/// The bytes that any instance may fill. As many again are divided evenly, so that a noisy instance
/// cannot displace the lines of a quiet one.
pub(super) const SHARED_BYTES: usize = 2 << 20;

/// About the memory that a line takes.
pub(super) fn memory_cost(line: &FleetLogLine) -> usize {
    let texts = [&line.instance, &line.release, &line.unit, &line.text];
    size_of::<FleetLogLine>() + texts.iter().map(|text| text.len()).sum::<usize>()
}

/// The newest of the lines that were added.
pub(super) struct NewestLines {
    /// By time, and then by arrival.
    lines: BTreeMap<(u64, u64), FleetLogLine>,
    added: u64,
    bytes: usize,
    count: usize,
    is_short: bool,
}

impl NewestLines {
    pub(super) fn new(count: usize) -> NewestLines {
        NewestLines {
            lines: BTreeMap::new(),
            added: 0,
            bytes: 0,
            count,
            is_short: false,
        }
    }

    pub(super) fn push(&mut self, line: FleetLogLine) {
        self.added += 1;
        self.bytes += memory_cost(&line);
        self.lines.insert((line.at_us, self.added), line);
        while (self.lines.len() > self.count || self.bytes > PAST_BYTES)
            && let Some((_, oldest)) = self.lines.pop_first()
        {
            self.bytes -= memory_cost(&oldest);
            self.is_short = self.lines.len() < self.count;
        }
    }

    /// Whether the limit on bytes has left fewer lines than were wanted.
    pub(super) fn is_short(&self) -> bool {
        self.is_short
    }

    pub(super) fn into_sorted(self) -> Vec<FleetLogLine> {
        self.lines.into_values().collect()
    }
}

/// New lines that wait for their delivery.
#[derive(Default)]
pub(super) struct LineBuffer {
    lines: Vec<FleetLogLine>,
    /// The number of lines at the start that were there at the last delivery.
    settled: usize,
    bytes: usize,
    bytes_by_instance: BTreeMap<String, usize>,
    dropped: BTreeMap<String, u64>,
}

impl LineBuffer {
    /// Adds the lines that fit. `sharers` is the number of instances that use the buffer.
    pub(super) fn extend(&mut self, lines: Vec<FleetLogLine>, sharers: usize) {
        let share = SHARED_BYTES / sharers.max(1);
        for line in lines {
            let own = self.bytes_by_instance.get(&line.instance).copied();
            if self.bytes < SHARED_BYTES || own.unwrap_or(0) < share {
                self.count(&line);
                self.lines.push(line);
            } else {
                *self.dropped.entry(line.instance).or_default() += 1;
            }
        }
    }

    fn count(&mut self, line: &FleetLogLine) {
        self.bytes += memory_cost(line);
        let own = self.bytes_by_instance.entry(line.instance.clone());
        *own.or_default() += memory_cost(line);
    }

    /// Removes the lines that have waited since the last call, and newer arrivals that precede one
    /// of them. Returns them in time order.
    pub(super) fn take_settled(&mut self) -> Vec<FleetLogLine> {
        let settled = self.lines[..self.settled].iter();
        let until = settled.map(|line| line.at_us).max();
        let mut settled_lines = std::mem::take(&mut self.lines);
        settled_lines.sort_by_key(|line| line.at_us);
        let rest = settled_lines
            .split_off(settled_lines.partition_point(|line| Some(line.at_us) <= until));
        self.bytes = 0;
        self.bytes_by_instance.clear();
        for line in &rest {
            self.count(line);
        }
        (self.settled, self.lines) = (rest.len(), rest);
        settled_lines
    }

    /// The lines dropped since the last call, by instance.
    pub(super) fn take_dropped(&mut self) -> BTreeMap<String, u64> {
        std::mem::take(&mut self.dropped)
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.lines.iter().map(memory_cost).sum()
    }
}
