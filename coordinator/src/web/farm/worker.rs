//! `/workers`: connected workers, their capabilities and their current tasks.

use maud::{Html, html};
use oast_proto::v1;
use oast_proto::v1::operator_server::Operator;
use tonic::Status;

use crate::api::ApiService;
use crate::web::list::{ListQuery, TABLE_ROWS};
use crate::web::page::PageContent;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// A healthy worker is never silent for this long.
const SILENT_MS: u64 = 10_000;

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    list: &ListQuery,
) -> Result<PageContent, Status> {
    let request = v1::ListWorkersRequest::default();
    let response = api
        .operator
        .list_workers(visitor.api_request(request))
        .await?
        .into_inner();
    let mut workers = response.workers;
    // Sort by name, so that a worker keeps its position when it reconnects.
    workers.sort_by(|a, b| (&a.region, &a.name).cmp(&(&b.region, &b.name)));
    let runs = task_owners(api, &workers);
    let table = worker_table(&workers, &runs, list);
    Ok(PageContent::new("Workers", "/workers").with("workers", table))
}

/// Maps each task to the page that shows it.
type TaskOwners = std::collections::BTreeMap<String, String>;

fn task_owners(api: &ApiService, workers: &[v1::Worker]) -> TaskOwners {
    use oast_model::task::TaskOwner;
    let view = api.farm.view();
    let tasks = workers.iter().flat_map(|worker| &worker.tasks);
    let owned = tasks.filter_map(|id| {
        let task = view.tasks().get(&id.parse().ok()?)?;
        let page = match &task.owner {
            TaskOwner::Run(run) => format!("/runs/{run}"),
            TaskOwner::Rollout(rollout) => format!("/rollouts/{rollout}"),
            TaskOwner::Fleet(fleet) => format!("/fleets/{fleet}"),
            TaskOwner::Command(fleet) => format!("/fleets/{fleet}#commands"),
            TaskOwner::DeletedVersion(_) => "/images".to_owned(),
            TaskOwner::Rescan(version) => format!("/images/{}/{}", version.image, version.number),
        };
        Some((id.clone(), page))
    });
    owned.collect()
}

fn worker_table(workers: &[v1::Worker], owners: &TaskOwners, list: &ListQuery) -> Html {
    let page = list.select(workers, TABLE_ROWS, |worker| {
        format!(
            "{} {} {}",
            worker.name,
            worker.region,
            worker.capabilities.join(" ")
        )
    });
    let slots: u32 = workers.iter().map(|worker| worker.slots).sum();
    let busy: usize = workers.iter().map(|worker| worker.tasks.len()).sum();
    html! {
        div.title { h1 { "Workers" } (page.controls("Name, region or capability")) }
        @if workers.is_empty() {
            p.problem { "✖ No worker is connected: nothing can be baked or rolled out. "
                code { "oast worker --join TOKEN" } " connects one." }
        } @else {
            p.quiet { (words::format_count(workers.len(), "worker")) ", " (busy) " of " (slots) " slots busy" }
            table.rows {
                thead { tr {
                    th { "State" } th { "Worker" } th { "Region" } th { "Slots" } th { "Tasks" } th { "Capabilities" }
                    th { "Version" } th { "Connected" }
                } }
                tbody { @for worker in &page.items { tr {
                    td { (worker_state_label(worker)) }
                    th scope="row" { (worker.name) }
                    td data-label="Region" { (worker.region) }
                    td data-label="Slots" { (slots_of(worker)) }
                    td data-label="Tasks" { @for task in &worker.tasks {
                        @match owners.get(task) {
                            Some(page) => { a href=(page) { (task) } }
                            None => { (task) }
                        } " "
                    } }
                    td.wide {
                        span.quiet { (worker.arch) " " (worker.capabilities.join(" ")) }
                        @if !worker.teams.is_empty() { " " span.tag { "reserved for " (worker.teams.join(", ")) } }
                    }
                    td data-label="Version" { (worker.version) " " span.quiet { (worker.commit) } }
                    td data-label="Connected" { (words::past_time(worker.connected_at_ms)) }
                } } }
            }
            (page.footer())
        }
    }
}

fn worker_state_label(worker: &v1::Worker) -> Html {
    html! {
        @if worker.silent_ms > SILENT_MS { span.state.bad { "✖ no heartbeat for " (words::format_duration_ms(worker.silent_ms)) } }
        @else if worker.tasks.is_empty() { span.state.quiet { "○ free" } }
        @else { span.state.busy { "● busy" } }
    }
}

fn slots_of(worker: &v1::Worker) -> Html {
    let busy = worker.tasks.len();
    html! { span title={ (busy) " of " (worker.slots) " busy" } {
        (busy) " / " (worker.slots)
        " " meter min="0" max=(worker.slots) value=(busy) aria-label="busy slots" {}
    } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_worker_is_distinguished_from_a_free_one() {
        let worker = |silent_ms| v1::Worker {
            silent_ms,
            ..v1::Worker::default()
        };
        assert!(
            worker_state_label(&worker(500))
                .into_string()
                .contains("free")
        );
        assert!(
            worker_state_label(&worker(30_000))
                .into_string()
                .contains("no heartbeat for 30 s")
        );
    }
}
