//! The part of `oast fleet show` about autoscaling.

use crate::json;
use crate::output::{format_table, format_time_ago};

/// The size with its bounds and reason; empty for a fleet without `scale`.
pub(super) fn size_summary(fleet: &json::Fleet) -> String {
    let Some(scaling) = &fleet.scaling else {
        return String::new();
    };
    let (total, least, most) = (fleet.total, scaling.min_count, scaling.max_count);
    match scaling.reason.as_str() {
        "" => format!("{total} ({least} to {most})"),
        reason => format!("{total} ({least} to {most}): {reason}"),
    }
}

/// A table of the recent changes and a blank line; empty if there are none.
pub(super) fn size_change_table(fleet: &json::Fleet) -> String {
    let changes = fleet.scaling.iter().flat_map(|scaling| &scaling.changes);
    let row = |change: &json::FleetSizeChange| {
        let size = format!("{} -> {}", change.from, change.to);
        [format_time_ago(change.at_ms), size, change.reason.clone()]
    };
    let rows: Vec<[String; 3]> = changes.map(row).collect();
    match rows.is_empty() {
        true => String::new(),
        false => format_table(["SCALED", "SIZE", "REASON"], rows) + "\n",
    }
}

#[cfg(test)]
mod tests {
    use oast_proto::v1;

    use super::*;

    #[test]
    fn the_size_is_shown_with_its_reason_and_changes() {
        let fleet = json::Fleet::from(v1::Fleet {
            total: 5,
            scaling: Some(v1::FleetScaling {
                min_count: 2,
                max_count: 8,
                demand: Some(5),
                reason: "CPU at 55%".into(),
                changes: vec![v1::FleetSizeChange {
                    at_ms: 1,
                    from: 2,
                    to: 5,
                    reason: "CPU at 90%".into(),
                }],
            }),
            ..Default::default()
        });
        assert_eq!(size_summary(&fleet), "5 (2 to 8): CPU at 55%");
        assert!(size_change_table(&fleet).ends_with("2 -> 5  CPU at 90%\n\n"));
        let fixed = json::Fleet::from(v1::Fleet::default());
        assert_eq!(size_summary(&fixed) + &size_change_table(&fixed), "");
    }
}
