//! Recognizes the lines of Log Analytics that an instance or a stored tail has given too.
//!
//! rsyslog dates a line when it arrives, and writes a control character as `#` and its octal code.

use std::collections::{BTreeMap, VecDeque};

use oast_proto::v1;

/// How much later, and how much earlier, a copy can be dated than its original.
const LAG_US: u64 = 10_000_000;
const LEAD_US: u64 = 1_000_000;
/// The letters and digits that are compared. Every source keeps at least these.
const COMPARED: usize = 200;

/// The lines of the workspace that are not among `known`, which is in time order. Each known line
/// stands for one copy.
pub(super) fn without_copies<'a>(
    mut workspace: Vec<v1::FleetLogLine>,
    known: impl Iterator<Item = &'a v1::FleetLogLine>,
) -> Vec<v1::FleetLogLine> {
    let mut originals: BTreeMap<(String, String), VecDeque<u64>> = BTreeMap::new();
    for line in known {
        originals
            .entry(key_of(line))
            .or_default()
            .push_back(line.at_us);
    }
    workspace.sort_by_key(|line| line.at_us);
    workspace.retain(|line| {
        let Some(times) = originals.get_mut(&key_of(line)) else {
            return true;
        };
        times.drain(..times.partition_point(|at_us| at_us.saturating_add(LAG_US) < line.at_us));
        let is_copy =
            (times.front()).is_some_and(|at_us| *at_us <= line.at_us.saturating_add(LEAD_US));
        times.drain(..usize::from(is_copy));
        !is_copy
    });
    workspace
}

fn key_of(line: &v1::FleetLogLine) -> (String, String) {
    let parts = line.text.split('#').map(|part| match part.as_bytes() {
        [b'0', b'0'..=b'3', b'0'..=b'7', ..] => &part[3..],
        _ => part,
    });
    let plain = parts
        .flat_map(str::chars)
        .filter(char::is_ascii_alphanumeric);
    (line.instance.clone(), plain.take(COMPARED).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_known_line_hides_one_copy_of_its_own_instance_and_time() {
        let line = |(second, instance, text): (u64, &str, &str)| v1::FleetLogLine {
            at_us: second * 1_000_000,
            instance: instance.to_owned(),
            text: text.to_owned(),
            ..v1::FleetLogLine::default()
        };
        let known = [(100, "a-0", "\u{1b}[31mno\tprice"), (100, "a-0", "ok")].map(line);
        let new = [(50, "a-0", "ok"), (101, "a-1", "ok"), (102, "a-0", "ok")].map(line);
        let copies = [(101, "a-0", " #033[31mno#011price"), (101, "a-0", "ok")].map(line);
        let workspace = [&new[..], &copies].concat();
        assert_eq!(without_copies(workspace, known.iter()), new);
    }
}
