//! The part of `oast fleet show` about failures and recoveries.

use crate::json;
use crate::output::{format_phase, format_table, format_time_ago};

/// JSON has the older ones too.
const SHOWN_MAX: usize = 6;

/// A table of the latest events and a blank line; empty if there are none.
pub(super) fn event_table(fleet: &json::Fleet) -> String {
    let row = |event: &json::FleetEvent| {
        let problem = match event.error_line.as_str() {
            "" => event.reason.clone(),
            line => format!("{}: {line}", event.reason),
        };
        [
            format_time_ago(event.at_ms),
            format_phase(&event.state),
            problem,
        ]
    };
    match fleet.events.is_empty() {
        true => String::new(),
        false => {
            let rows = fleet.events.iter().take(SHOWN_MAX).map(row);
            format_table(["WHEN", "EVENT", "PROBLEM"], rows) + "\n"
        }
    }
}

#[cfg(test)]
mod tests {
    use oast_proto::v1;

    use super::*;

    #[test]
    fn a_failure_is_shown_with_its_error_line_as_text() {
        assert_eq!(event_table(&v1::Fleet::default().into()), "");
        let fleet = v1::Fleet {
            events: vec![v1::FleetEvent {
                at_ms: 1,
                state: "down".into(),
                reason: "0 of 2 instances in service".into(),
                error_line: "no \u{1b}[2Jdatabase".into(),
            }],
            ..v1::Fleet::default()
        };
        let table = event_table(&fleet.into());
        assert!(
            table.contains("0 of 2 instances in service: no "),
            "{table}"
        );
        assert!(!table.contains('\u{1b}'), "{table:?}");
    }
}
