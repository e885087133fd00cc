//! `/fleets/<name>/instances/<instance>`: an instance's health, services, log and releases, and the
//! evidence of its predecessors. The script also shows this page as a panel.

use std::time::Duration;

use maud::{Html, html};
use oast_model::fleet::is_boot_mode;
use oast_model::resource::HealthSpec;
use oast_proto::v1;
use oast_proto::v1::fleets_server::Fleets as _;
use tonic::Status;

use super::{diagnosis, logs};
use crate::api::ApiService;
use crate::status;
use crate::web::page::PageContent;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// The fleet's rollouts that are searched for the instance's batches.
const ROLLOUTS: u32 = 20;
/// How long the page waits for the log.
const PATIENCE: Duration = Duration::from_secs(3);

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    fleet: &str,
    name: &str,
) -> Result<PageContent, Status> {
    let request = v1::GetFleetRequest {
        fleet: fleet.to_owned(),
    };
    let fleet = api.fleets.get_fleet(visitor.api_request(request)).await?;
    let fleet = fleet.into_inner();
    let request = v1::ListEvidenceRequest {
        fleet: fleet.name.clone(),
        instance: name.to_owned(),
        ..v1::ListEvidenceRequest::default()
    };
    let failed = api
        .diagnosis
        .evidence_for_page(&visitor.caller, request)
        .await;
    let instance = fleet.instances.iter().find(|one| one.name == name);
    let request = v1::TailFleetLogsRequest {
        fleet: fleet.name.clone(),
        instances: vec![name.to_owned()],
        tail: Some(logs::LINES),
        ..v1::TailFleetLogsRequest::default()
    };
    let (log, problem) = logs::read_lines(api, visitor, request, PATIENCE).await;
    if fleet.observed && instance.is_none() && failed.is_empty() && log.lines.is_empty() {
        return Err(status::not_found("instance", name));
    }
    let usage = diagnosis::load_usage(api, visitor, &fleet.name).await;
    let usage = usage.unwrap_or_default().instances;
    let usage = usage.iter().find(|one| one.name == name);
    let services = html! {
        @if let Some(usage) = usage.filter(|usage| !usage.units.is_empty()) {
            h2 { "Services" }
            (diagnosis::unit_table(&usage.units))
        }
    };
    let log = html! {
        div.title {
            h2 { "Log" }
            span.count { code { "oast fleet logs " (fleet.name) " --instance " (name) " -f" } }
        }
        (log_by_machine(&log, problem.as_deref()))
    };
    let request = v1::ListRolloutsRequest {
        fleet: fleet.name.clone(),
        page_size: ROLLOUTS,
        ..v1::ListRolloutsRequest::default()
    };
    let rollouts = api
        .fleets
        .list_rollouts(visitor.api_request(request))
        .await?;
    let rollouts = rollouts.into_inner().rollouts;
    let view = api.farm.view();
    let record = view.fleets().get(fleet.name.as_str());
    let health = record.zip(instance);
    let health = html! {
        @if let Some((record, instance)) = health { (health_checks(&record.spec.health, instance, &rollouts)) }
    };
    let failed: Vec<&v1::InstanceEvidence> = failed.iter().collect();
    Ok(
        PageContent::new(format!("{name} of {}", fleet.name), "/fleets")
            .with("about", instance_header(&fleet, name, instance, usage))
            .with("journal", log)
            .with("evidence", diagnosis::evidence_section(&failed))
            .with("health", health)
            .with("services", services)
            .with("history", release_history(name, &rollouts)),
    )
}

/// The fleet's health check, and the gates that the instance's newest batch measured on it.
fn health_checks(spec: &HealthSpec, instance: &v1::Instance, rollouts: &[v1::Rollout]) -> Html {
    let check = match (&spec.http, &spec.tcp, &spec.command) {
        (Some(http), ..) => match http.exact_status() {
            Some(status) => format!("GET {} returns {status}", http.path),
            None => format!("GET {} returns a status below 500", http.path),
        },
        (_, Some(tcp), _) => format!("port {} accepts connections", tcp.port),
        (.., Some(command)) => format!("`{command}` succeeds"),
        _ => "its services are running".to_owned(),
    };
    let newest = batches_of(&instance.name, rollouts).into_iter().next();
    let readings = newest.into_iter().flat_map(|(_, batch)| &batch.readings);
    let readings = readings.filter(|reading| reading.instance == instance.name);
    let result = match instance.healthy {
        // Its services may be stopped.
        true if instance.condition == "drained" => "drained",
        true => "passed",
        false => "failed",
    };
    html! {
        h2 { "Health" }
        ul.troubled {
            li {
                (words::phase_label(result)) " "
                (words::render_message(&check)) span.quiet { ", every " (spec.interval.to_string()) }
            }
            @if instance.services_checked_at_ms > 0 {
                li.quiet { "Its services were checked " (words::past_time(instance.services_checked_at_ms)) }
            }
            @for reading in readings {
                li { (words::phase_label(&reading.outcome)) " gate " (reading.gate + 1) " " span.quiet { (reading.measured) } }
            }
        }
    }
}

/// The batches that included an instance, newest first.
fn batches_of<'r>(
    name: &str,
    rollouts: &'r [v1::Rollout],
) -> Vec<(&'r v1::Rollout, &'r v1::Batch)> {
    let mut batches = Vec::new();
    for rollout in rollouts {
        for batch in rollout.batches.iter().rev() {
            if batch.kind != "switch" && batch.instances.iter().any(|one| one == name) {
                batches.push((rollout, batch));
            }
        }
    }
    batches
}

fn release_history(name: &str, rollouts: &[v1::Rollout]) -> Html {
    let batches = batches_of(name, rollouts);
    html! { @if !batches.is_empty() {
        h2 { "Releases" }
        table.rows {
            thead { tr { th { "Release" } th { "Result" } th { "Rollout" } th { "Started" } } }
            tbody { @for (rollout, batch) in batches { tr {
                th scope="row" { (words::release_link(&batch.version, rollout.batch_revision(batch))) }
                td { (words::phase_label(rollout.shown_phase(batch))) }
                td { a href={ "/rollouts/" (rollout.id) } { (rollout.id) } " " span.quiet { (rollout.shown_stage(&batch.kind)) } }
                td { (words::past_time(batch.began_at_ms)) }
            } } }
        }
    } }
}

/// The lines of the instance's predecessors, each under its release, and then its own.
fn log_by_machine(log: &v1::FleetLogLines, problem: Option<&str>) -> Html {
    let machines = log
        .lines
        .chunk_by(|one, next| (one.stored, &one.release) == (next.stored, &next.release));
    let has_stored = log.lines.iter().any(|line| line.stored);
    html! {
        @for lines in machines {
            @if has_stored {
                p.quiet { (lines[0].release) @if lines[0].stored { ", stored" } @else { ", running" } }
            }
            (diagnosis::log_line_block(lines, false))
        }
        @for notice in &log.notices { p.quiet { (words::render_message(&notice.text)) } }
        @if let Some(problem) = problem { p.empty { (words::render_message(problem)) } }
        @else if log.lines.is_empty() { p.empty { "No log lines yet." } }
    }
}

/// The local provider's note is the boot mode, unless the instance has a problem.
fn note_label(note: &str) -> &'static str {
    match is_boot_mode(note) {
        true => "Boot mode",
        false => "Details",
    }
}

fn instance_header(
    fleet: &v1::Fleet,
    name: &str,
    instance: Option<&v1::Instance>,
    usage: Option<&v1::InstanceUsage>,
) -> Html {
    html! {
        p.crumb { a href="/fleets" { "Fleets" } " / " a href={ "/fleets/" (fleet.name) } { (fleet.name) } " / " (name) }
        div.title { h1 { (name) } @if instance.is_some_and(|one| one.modified) { (diagnosis::modified_tag()) } }
        @if let Some(instance) = instance {
            dl.facts {
                dt { "State" } dd { (diagnosis::state_label(&instance.condition)) }
                @if !instance.note.is_empty() { dt { (note_label(&instance.note)) } dd { (instance.note) } }
                @let release = usage.map_or(&instance.version, |usage| &usage.release);
                @if !release.is_empty() { dt { "Release" } dd { (diagnosis::release_link(release)) } }
                @if !instance.direct.is_empty() { dt { "Address" } dd { code { (instance.direct) } } }
                @if !instance.zone.is_empty() { dt { "Zone" } dd { (instance.zone) } }
                @if let Some(usage) = usage {
                    @for (label, value) in diagnosis::FIGURES.into_iter().zip(diagnosis::usage_cells(usage.figures)) {
                        dt { (label) } dd { (value) }
                    }
                }
            }
        } @else if fleet.observed { p.empty { "This instance no longer exists." } }
        @else { p.empty { "The current state of this instance is unknown." } }
        @if let Some(usage) = usage.filter(|usage| !usage.unreachable.is_empty()) {
            p.note { "The guest daemon is unreachable, so these are the last known figures: " (usage.unreachable) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_lists_the_batches_of_one_instance_newest_first() {
        let batch = |instance: &str, version: &str| v1::Batch {
            instances: vec![instance.into()],
            version: version.into(),
            ..v1::Batch::default()
        };
        let rollout = v1::Rollout {
            batches: vec![
                batch("a-0", "web:3"),
                batch("a-1", "web:9"),
                batch("a-0", "web:2"),
            ],
            ..v1::Rollout::default()
        };
        let text = release_history("a-0", &[rollout]).into_string();
        let places = ["web:9", "web:2", "web:3"].map(|version| text.find(version));
        assert!(places[0].is_none() && places.is_sorted(), "{text}");
        assert!(places[1].is_some(), "{text}");
    }
}
