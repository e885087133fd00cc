//! The parts of pages that show what happens inside instances: usage, units, log lines and evidence.

use maud::{Html, html};
use oast_proto::v1;
use oast_proto::v1::diagnosis_server::Diagnosis as _;
use tonic::{Code, Status};

use crate::api::ApiService;
use crate::web::runs::ansi;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// Maximum instances in a fleet's table. Those with a problem come first.
const ROWS: usize = 100;
/// The lines of evidence that are shown without a click.
const EXCERPT_LINES: usize = 30;

pub(super) async fn load_usage(
    api: &ApiService,
    visitor: &PageVisitor,
    fleet: &str,
) -> Result<v1::FleetUsage, Status> {
    let request = v1::GetFleetUsageRequest {
        fleet: fleet.to_owned(),
    };
    let usage = api
        .diagnosis
        .get_fleet_usage(visitor.api_request(request))
        .await?;
    Ok(usage.into_inner())
}

/// The evidence of the rollouts that have a failed batch.
pub(crate) async fn of_rollouts(
    api: &ApiService,
    visitor: &PageVisitor,
    rollouts: &[v1::Rollout],
) -> Html {
    let mut all = Vec::new();
    for rollout in rollouts {
        if rollout.batches.iter().any(|batch| batch.phase == "failed") {
            let request = v1::ListEvidenceRequest {
                rollout: rollout.id.clone(),
                ..v1::ListEvidenceRequest::default()
            };
            all.push(
                api.diagnosis
                    .evidence_for_page(&visitor.caller, request)
                    .await,
            );
        }
    }
    let all: Vec<&v1::InstanceEvidence> = all.iter().flat_map(|found| found.iter()).collect();
    evidence_section(&all)
}

/// A fleet's usage, and its newest failed instances. `None` without the guest daemon.
pub(super) async fn of_fleet(
    api: &ApiService,
    visitor: &PageVisitor,
    fleet: &str,
) -> Option<[Html; 2]> {
    let fleet_usage = load_usage(api, visitor, fleet).await;
    if matches!(&fleet_usage, Err(status) if status.code() == Code::FailedPrecondition) {
        return None;
    }
    let request = v1::ListEvidenceRequest {
        fleet: fleet.to_owned(),
        ..v1::ListEvidenceRequest::default()
    };
    let failed = api
        .diagnosis
        .evidence_for_page(&visitor.caller, request)
        .await;
    let failures = html! {
        @if !failed.is_empty() {
            h2 { "Failed instances" }
            ul.troubled { @for one in failed.iter() {
                li { (evidence_headline(one)) " " span.quiet { (one.reason) } }
            } }
        }
    };
    Some([usage_section(&fleet_usage.unwrap_or_default()), failures])
}

fn instance_link(fleet: &str, instance: &str) -> Html {
    html! { a href={ "/fleets/" (fleet) "/instances/" (instance) } { (instance) } }
}

/// A release, linked to its version.
pub(crate) fn release_link(release: &str) -> Html {
    let (version, revision) = release.split_once('+').unwrap_or((release, ""));
    words::release_link(version, revision.parse().unwrap_or(0))
}

/// An instance's condition or a unit's state.
pub(super) fn state_label(word: &str) -> Html {
    let (mark, class) = match word {
        "serving" | "active" => ("✔", "good"),
        "unhealthy" | "failed" | "restarting" => ("✖", "bad"),
        "stopped" | "missing" | "drained" => ("–", "quiet"),
        _ => ("●", "busy"),
    };
    html! { span.state.(class) { i aria-hidden="true" { (mark) } " " (word) } }
}

/// The names of the figures, in the order of [`usage_cells`].
pub(super) const FIGURES: [&str; 5] = ["CPU", "Memory", "Restarts", "OOM kills", "Error lines"];

/// CPU is a percentage of one core.
pub(super) fn usage_cells(figures: Option<v1::UsageFigures>) -> [String; 5] {
    let Some(all) = figures else {
        return ["–"; 5].map(str::to_owned);
    };
    let (used, limit) = (
        words::format_bytes(all.memory_bytes),
        words::format_bytes(all.memory_limit_bytes),
    );
    let percent = |cpu: u64| format!("{}.{} %", cpu / 10, cpu % 10);
    [
        all.cpu_millicores.map_or_else(|| "–".to_owned(), percent),
        format!("{used} of {limit}"),
        all.restarts.to_string(),
        all.oom_kills.to_string(),
        all.error_lines.to_string(),
    ]
}

pub(super) fn modified_tag() -> Html {
    html! { span.tag title="A user has run a command on this instance." { "modified" } }
}

fn usage_section(usage: &v1::FleetUsage) -> Html {
    let mut rows: Vec<&v1::InstanceUsage> = usage.instances.iter().collect();
    if rows.len() > ROWS {
        rows.sort_by_key(|one| {
            one.condition == "serving" && one.unreachable.is_empty() && !one.modified
        });
        rows.truncate(ROWS);
    }
    let heads = html! { @for name in FIGURES { th.number { (name) } } };
    let cells = |all| html! { @for (label, cell) in FIGURES.into_iter().zip(usage_cells(all)) { td.number data-label=(label) { (cell) } } };
    html! {
        @if !rows.is_empty() {
            h2 { "Resource usage" }
            table.rows {
                thead { tr { th { "Release" } th { "In service" } (heads) } }
                tbody { @for one in &usage.releases { tr {
                    th scope="row" { (release_link(&one.release)) }
                    td.wide data-label="In service" { (one.serving) " of " (one.instances) }
                    (cells(one.figures))
                } "\n" } }
            }
            table.rows {
                thead { tr { th { "Instance" } th { "Release" } th { "State" } (heads) } }
                // One line per instance, so that a live page sends only those that changed.
                tbody { @for one in &rows { tr {
                    th scope="row" { (instance_link(&usage.fleet, &one.name)) }
                    td { (release_link(&one.release)) }
                    td.wide {
                        (state_label(&one.condition))
                        @if one.modified { " " (modified_tag()) }
                        @if !one.unreachable.is_empty() { p.reason { "unreachable: " (one.unreachable) } }
                    }
                    (cells(one.figures))
                } "\n" } }
            }
            @if usage.instances.len() > ROWS {
                p.quiet { (ROWS) " of " (usage.instances.len()) " instances. " code { "oast fleet top " (usage.fleet) } " lists them all." }
            }
        }
    }
}

pub(super) fn unit_table(units: &[v1::UnitStatus]) -> Html {
    html! {
        table.rows {
            thead { tr {
                th { "Service" } th { "State" } th { "Last exit" }
                th.number { "Restarts" } th.number { "OOM kills" }
            } }
            tbody { @for unit in units { tr {
                th scope="row" { (unit.name) }
                td { (state_label(&unit.state)) }
                td.wide {
                    (unit.last_exit)
                    @if !unit.last_error.is_empty() { p.reason { code { (ansi::render_coloured_line(unit.last_error.as_bytes())) } } }
                }
                td.number data-label="Restarts" { (unit.restarts) }
                td.number data-label="OOM kills" { (unit.oom_kills) }
            } } }
        }
    }
}

/// Log lines, each after its time of day in UTC, its instance and release if they differ, and its unit.
pub(super) fn log_line_block(lines: &[v1::FleetLogLine], is_mixed: bool) -> Html {
    html! {
        pre.details.log.journal tabindex="0" { code {
            @for line in lines { @for part in line.parts() {
                span.err[line.error].farm[line.system] {
                    i { (words::format_time_of_day(line.at_us / 1000)) " " @if is_mixed { (line.instance) " " (line.release) " " } (line.unit) } (ansi::render_coloured_line(part.as_bytes()))
                }
                "\n"
            } }
        } }
    }
}

fn evidence_headline(one: &v1::InstanceEvidence) -> Html {
    html! {
        b { (instance_link(&one.fleet, &one.instance)) } " " (release_link(&one.release)) " "
        @match one.cause.as_str() {
            "rolled_back" => { "was replaced after its batch failed or was aborted" }
            "unhealthy" => { "was replaced because it was unhealthy" }
            _ => { "failed" }
        }
        " " span.count { (words::past_time(one.at_ms)) }
    }
}

/// What was stored about failed instances. Only the first one's last lines are unfolded.
pub(super) fn evidence_section(all: &[&v1::InstanceEvidence]) -> Html {
    html! {
        @if !all.is_empty() {
            h2 { "Failed instances" }
            ol.batches.evidence { @for (place, one) in all.iter().enumerate() { li.bad {
                div.title { (evidence_headline(one)) }
                @if !one.reason.is_empty() { p.problem { (one.reason) } }
                @if !one.units.is_empty() { (unit_table(&one.units)) }
                @if !one.problem.is_empty() { p.note { "Incomplete: " (one.problem) } }
                @let shown = if place == 0 { EXCERPT_LINES } else { 0 };
                @let (folded, last) = one.lines.split_at(one.lines.len().saturating_sub(shown));
                @if !folded.is_empty() {
                    details {
                        summary { (words::format_count(folded.len(), if last.is_empty() { "log line" } else { "earlier line" })) }
                        (log_line_block(folded, false))
                    }
                }
                @if !last.is_empty() { (log_line_block(last, false)) }
            } } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_instance_reports_stays_text() {
        let bad = || "<img src=x>\u{1b}[2J".to_owned();
        let one = v1::InstanceEvidence {
            reason: bad(),
            problem: bad(),
            units: vec![v1::UnitStatus {
                name: bad(),
                last_exit: bad(),
                last_error: bad(),
                ..Default::default()
            }],
            lines: vec![
                v1::FleetLogLine {
                    unit: bad(),
                    text: bad(),
                    ..Default::default()
                };
                31
            ],
            ..Default::default()
        };
        let text = evidence_section(&[&one]).into_string();
        assert!(!text.contains("<img") && text.contains("&lt;img src=x&gt;"));
        assert!(text.contains("1 earlier line"), "{text}");
        assert_eq!(evidence_section(&[]).into_string(), "");
    }

    #[test]
    fn a_large_fleet_lists_its_troubled_instances() {
        let instances = (0..150).map(|number| v1::InstanceUsage {
            name: format!("a-{number}"),
            condition: "serving".into(),
            modified: number == 149,
            ..Default::default()
        });
        let text = usage_section(&v1::FleetUsage {
            fleet: "web".into(),
            instances: instances.collect(),
            releases: Vec::new(),
        });
        let text = text.into_string();
        for part in ["/fleets/web/instances/a-149\"", ">modified<", "100 of 150"] {
            assert!(text.contains(part), "{part}");
        }
        assert!(!text.contains("a-148"));
    }
}
