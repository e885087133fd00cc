//! The size of an autoscaled fleet, its reason and its recent changes.

use maud::{Html, html};
use oast_proto::v1;

use crate::web::words;

/// Empty for a fleet without `scale`.
pub(super) fn scaling_section(fleet: &v1::Fleet) -> Html {
    html! {
        @if let Some(scaling) = &fleet.scaling {
            h2 { "Autoscaling" }
            dl.facts {
                dt { "Size" } dd { (fleet.total) " (" (scaling.min_count) " to " (scaling.max_count) ")" }
                @if !scaling.reason.is_empty() { dt { "Reason" } dd { (words::render_message(&scaling.reason)) } }
            }
            @if !scaling.changes.is_empty() {
                table.rows {
                    thead { tr { th { "Changed" } th { "Size" } th { "Reason" } } }
                    tbody { @for change in &scaling.changes { tr {
                        td { (words::past_time(change.at_ms)) }
                        td data-label="Size" { (change.from) " → " (change.to) }
                        td { (words::render_message(&change.reason)) }
                    } } }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_is_shown_with_its_reason_and_changes() {
        let mut fleet = v1::Fleet {
            total: 5,
            ..v1::Fleet::default()
        };
        assert_eq!(scaling_section(&fleet).into_string(), "");
        fleet.scaling = Some(v1::FleetScaling {
            min_count: 2,
            max_count: 8,
            demand: None,
            reason: "holding the size: <b>".into(),
            changes: vec![v1::FleetSizeChange {
                at_ms: 1,
                from: 2,
                to: 5,
                reason: "CPU at 90%".into(),
            }],
        });
        let text = scaling_section(&fleet).into_string();
        for part in ["5 (2 to 8)", "size: &lt;b&gt;", "2 → 5", "CPU at 90%"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
