//! A fleet's failures, recoveries, failed jobs and rollouts, in one list.

use maud::{Html, html};
use oast_proto::fleet_overview::TimelineEntry;
use oast_proto::v1;

use crate::web::runs::ansi;
use crate::web::words;

/// The entries that are shown without a click.
const SHOWN: usize = 8;

/// Empty for a fleet to which nothing has happened.
pub(super) fn events_section(fleet: &v1::Fleet, rollouts: &[v1::Rollout]) -> Html {
    let entries = fleet.timeline(rollouts);
    let (newest, earlier) = entries.split_at(entries.len().min(SHOWN));
    html! {
        @if !newest.is_empty() { h2 { "Events" } (entry_table(newest)) }
        @if !earlier.is_empty() {
            details { summary { (words::format_count(earlier.len(), "earlier event")) } (entry_table(earlier)) }
        }
    }
}

fn entry_table(entries: &[TimelineEntry]) -> Html {
    html! {
        table.rows.timeline {
            thead { tr { th { "Time" } th { "State" } th { "What happened" } } }
            tbody { @for entry in entries { tr {
                td { (words::past_time(entry.at_ms)) }
                td { (state_label(entry)) }
                td.wide {
                    @if !entry.rollout.is_empty() { a href={ "/rollouts/" (entry.rollout) } { (entry.rollout) } " " }
                    (entry.text)
                    @if !entry.error_line.is_empty() {
                        p.reason { code { (ansi::render_coloured_line(entry.error_line.as_bytes())) } }
                    }
                }
            } } }
        }
    }
}

fn state_label(entry: &TimelineEntry) -> Html {
    let level = match entry.state.as_str() {
        phase if !entry.rollout.is_empty() => return words::phase_label(phase),
        "recovered" => "ok",
        "down" | "job_failed" => "critical",
        _ => "warning",
    };
    words::status_label(&v1::StatusSummary {
        state: entry.state.clone(),
        level: level.to_owned(),
        ..v1::StatusSummary::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_shown_with_its_error_line_as_text_above_the_rollout_before_it() {
        let mut fleet = v1::Fleet::default();
        assert_eq!(events_section(&fleet, &[]).into_string(), "");
        fleet.events.push(v1::FleetEvent {
            at_ms: 2,
            state: "down".into(),
            reason: "0 of 2 instances in service".into(),
            error_line: "KeyError: <script>".into(),
        });
        let rollout = v1::Rollout {
            id: "ro-7".into(),
            began_at_ms: 1,
            from: "web:1".into(),
            to: "web:1".into(),
            to_revision: 2,
            settings: vec!["changes env.URL".into()],
            ..v1::Rollout::default()
        };
        let page = events_section(&fleet, &[rollout]).into_string();
        let parts = [
            "0 of 2 instances in service",
            "KeyError: &lt;script&gt;",
            "web:1 to web:1+2; changes env.URL",
        ];
        let places = parts.map(|part| page.find(part));
        assert!(places[0].is_some() && places.is_sorted(), "{page}");
    }
}
