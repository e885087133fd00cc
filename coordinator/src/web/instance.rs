//! `/fleets/<name>/instances/<instance>`: an instance's services and log, and the evidence of its
//! predecessors.

use std::time::Duration;

use futures_util::StreamExt as _;
use maud::{Markup, html};
use oast_daemon::clock::timeout;
use oast_proto::v1;
use oast_proto::v1::diagnosis_server::Diagnosis as _;
use oast_proto::v1::fleets_server::Fleets as _;
use tonic::Status;

use super::page::PageContent;
use super::visitor::PageVisitor;
use super::{diagnosis, words};
use crate::api::ApiService;
use crate::status;

/// Log lines on the page.
const LINES: u32 = 200;
/// How long the page waits for them.
const PATIENCE: Duration = Duration::from_secs(3);

pub(super) async fn load(
    api: &ApiService,
    visitor: &PageVisitor,
    fleet: &str,
    name: &str,
) -> Result<PageContent, Status> {
    let asked = v1::GetFleetRequest {
        fleet: fleet.to_owned(),
    };
    let fleet = api.get_fleet(visitor.api_request(asked)).await?;
    let fleet = fleet.into_inner();
    let asked = v1::ListEvidenceRequest {
        fleet: fleet.name.clone(),
        instance: name.to_owned(),
        ..v1::ListEvidenceRequest::default()
    };
    let failed = api.evidence_for_page(&visitor.caller, asked).await;
    let instance = fleet.instances.iter().find(|one| one.name == name);
    if fleet.observed && instance.is_none() && failed.is_empty() {
        return Err(status::not_found("instance", name));
    }
    let usage = diagnosis::load_usage(api, visitor, &fleet.name).await;
    let usage = usage.unwrap_or_default().instances;
    let usage = usage.iter().find(|one| one.name == name);
    let services = html! {
        @if let Some(usage) = usage.filter(|usage| !usage.units.is_empty()) {
            h2 { "Services" }
            (diagnosis::units(&usage.units))
        }
    };
    let reading = timeout(
        &**api.farm.clock(),
        PATIENCE,
        last_lines(api, visitor, &fleet.name, name),
    );
    let log = match reading.await {
        Ok(Ok(lines)) if lines.is_empty() => html! { p.empty { "No line yet." } },
        Ok(Ok(lines)) => diagnosis::lines(&lines),
        Ok(Err(status)) => html! { p.empty { (words::message(status.message())) } },
        Err(_) => html! { p.empty { "Its daemon does not respond." } },
    };
    let log = html! {
        div.title {
            h2 { "Log" }
            span.count { code { "oast fleet logs " (fleet.name) " --instance " (name) " -f" } }
        }
        (log)
    };
    let failed: Vec<&v1::InstanceEvidence> = failed.iter().collect();
    Ok(
        PageContent::new(format!("{name} of {}", fleet.name), "/fleets")
            .with("about", about(&fleet.name, name, instance, usage))
            .with("services", services)
            .with("journal", log)
            .with("evidence", diagnosis::evidence(&failed)),
    )
}

async fn last_lines(
    api: &ApiService,
    visitor: &PageVisitor,
    fleet: &str,
    instance: &str,
) -> Result<Vec<v1::FleetLogLine>, Status> {
    let asked = v1::TailFleetLogsRequest {
        fleet: fleet.to_owned(),
        instances: vec![instance.to_owned()],
        tail: Some(LINES),
        ..v1::TailFleetLogsRequest::default()
    };
    let parts = api.tail_fleet_logs(visitor.api_request(asked)).await?;
    let (mut parts, mut lines) = (parts.into_inner(), Vec::new());
    while let Some(part) = parts.next().await {
        lines.extend(part?.lines);
    }
    Ok(lines)
}

fn about(
    fleet: &str,
    name: &str,
    instance: Option<&v1::Instance>,
    usage: Option<&v1::InstanceUsage>,
) -> Markup {
    html! {
        p.crumb { a href="/fleets" { "Fleets" } " / " a href={ "/fleets/" (fleet) } { (fleet) } " / " (name) }
        div.title { h1 { (name) } @if instance.is_some_and(|one| one.modified) { (diagnosis::modified()) } }
        @if let Some(instance) = instance {
            dl.facts {
                dt { "State" } dd { (diagnosis::state(&instance.condition)) " " span.quiet { (instance.note) } }
                @let release = usage.map_or(&instance.version, |usage| &usage.release);
                @if !release.is_empty() { dt { "Release" } dd { (diagnosis::release(release)) } }
                @if !instance.direct.is_empty() { dt { "Address" } dd { code { (instance.direct) } } }
                @if !instance.zone.is_empty() { dt { "Zone" } dd { (instance.zone) } }
                @if let Some(usage) = usage {
                    @for (label, value) in diagnosis::FIGURES.into_iter().zip(diagnosis::figures(usage.figures)) {
                        dt { (label) } dd { (value) }
                    }
                }
            }
        } @else { p.empty { "This instance is not observed at the moment." } }
        @if let Some(usage) = usage.filter(|usage| !usage.unreachable.is_empty()) {
            p.note { "Its daemon is unreachable, so the figures are the last known: " (usage.unreachable) }
        }
    }
}
