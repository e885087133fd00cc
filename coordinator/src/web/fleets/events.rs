//! A fleet's failures and recoveries.

use maud::{Markup, html};
use oast_proto::v1;

use crate::web::runs::ansi;
use crate::web::words;

/// Empty for a fleet that has never failed.
pub(super) fn events_section(fleet: &v1::Fleet) -> Markup {
    html! {
        @if !fleet.events.is_empty() {
            h2 { "Events" }
            table.rows {
                thead { tr { th { "Time" } th { "State" } th { "Problem" } } }
                tbody { @for event in &fleet.events { tr {
                    td { (words::past_time(event.at_ms)) }
                    td { (words::status_label(&status_of(event))) }
                    td {
                        (event.reason)
                        @if !event.error_line.is_empty() {
                            p.reason { code { (ansi::render_coloured_line(event.error_line.as_bytes())) } }
                        }
                    }
                } } }
            }
        }
    }
}

fn status_of(event: &v1::FleetEvent) -> v1::StatusSummary {
    let level = match event.state.as_str() {
        "recovered" => "ok",
        "down" => "critical",
        _ => "warning",
    };
    v1::StatusSummary {
        state: event.state.clone(),
        level: level.to_owned(),
        ..v1::StatusSummary::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_shown_with_its_error_line_as_text() {
        let mut fleet = v1::Fleet::default();
        assert_eq!(events_section(&fleet).into_string(), "");
        fleet.events.push(v1::FleetEvent {
            at_ms: 1,
            state: "down".into(),
            reason: "0 of 2 instances in service".into(),
            error_line: "KeyError: <script>".into(),
        });
        let page = events_section(&fleet).into_string();
        assert!(page.contains("0 of 2 instances in service"), "{page}");
        assert!(page.contains("KeyError: &lt;script&gt;"), "{page}");
    }
}
