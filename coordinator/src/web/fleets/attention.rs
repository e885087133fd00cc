//! "Needs attention" above the board: one item for each fleet or branch that calls for a user.

use std::cmp::Reverse;

use maud::{Html, html};
use oast_ledger::delivery::delivery_problems;
use oast_model::excerpt;
use oast_proto::v1;
use oast_proto::v1::resources_server::Resources;
use oast_proto::v1::runs_server::Runs;
use tonic::{Code, Status};

use crate::api::ApiService;
use crate::web::rollouts::{release, rollback, rollout};
use crate::web::runs::{ansi, run_list};
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// Maximum number of failed branches that are shown with their errors.
const FAILURES_MAX: usize = 20;

/// The status, if a user must act on it.
fn status_if_urgent(status: Option<&v1::StatusSummary>) -> Option<&v1::StatusSummary> {
    status.filter(|status| ["warning", "critical"].contains(&status.level.as_str()))
}

fn is_critical(status: Option<&v1::StatusSummary>) -> bool {
    status.is_some_and(|status| status.level == "critical")
}

/// Renders the section: a restore first, then critical fleets, other fleets, default branches and other
/// branches. Within each group, the newest comes first.
pub(crate) async fn load_section(
    api: &ApiService,
    visitor: &PageVisitor,
    fleets: &[v1::Fleet],
    rollouts: &[v1::Rollout],
    pipelines: &[v1::Pipeline],
) -> Result<Html, Status> {
    let is_urgent = |fleet: &&v1::Fleet| status_if_urgent(fleet.status.as_ref()).is_some();
    let mut urgent: Vec<&v1::Fleet> = fleets.iter().filter(is_urgent).collect();
    urgent.sort_by_key(|fleet| Reverse((is_critical(fleet.status.as_ref()), fleet.seq)));
    let mut items = restore_items(api, visitor);
    for fleet in &urgent {
        let active = rollouts.iter().find(|one| one.id == fleet.active_rollout);
        let roll_back = match fleet.revoked.is_empty() {
            true => html! {},
            false => rollback::rollback_dialog(visitor, fleet).await,
        };
        items.push(fleet_item(visitor, fleet, active, &roll_back));
    }
    items.extend(
        api.operator
            .upkeep_warnings(&visitor.caller)
            .iter()
            .map(upkeep_item),
    );
    items.extend(delivery_items(api, visitor).await?);
    let has_deployed = |fleet: &str, version: &str| {
        let (view, version) = (api.farm.view(), version.parse());
        let fleet = view.fleets().get(fleet);
        version.is_ok_and(|version| fleet.is_some_and(|fleet| fleet.has_deployed(&version)))
    };
    let failures = failed_branches(pipelines);
    for (pipeline, branch) in failures.iter().take(FAILURES_MAX) {
        let request = v1::GetRunRequest {
            run: branch.run.clone(),
        };
        match api.runs.get_run(visitor.api_request(request)).await {
            Ok(run) if is_shown_by_fleet(run.get_ref(), &urgent) => {}
            Ok(run) if was_deployed_later(run.get_ref(), &has_deployed) => {}
            Ok(run) => items.push(failure_item(pipeline, branch, Some(run.get_ref()))),
            Err(status) if status.code() != Code::NotFound => return Err(status),
            // The run was pruned. Only a default branch stays broken for that long.
            Err(_) if branch.is_default => items.push(failure_item(pipeline, branch, None)),
            Err(_) => {}
        }
    }
    let more = failures.len().saturating_sub(FAILURES_MAX);
    Ok(html! {
        @if !items.is_empty() {
            h2 { "Needs attention " span.count { (items.len() + more) } }
            ul.attention { @for item in &items { (item) } }
            @if more > 0 { p.quiet { (more) " more failed: " code { "oast pipeline list" } } }
        }
    })
}

/// What a restore leaves to do, apart from the declared fleets.
fn restore_items(api: &ApiService, visitor: &PageVisitor) -> Vec<Html> {
    let view = api.farm.view();
    let hold = view.awaits_decision().then(|| {
        html! {
            li.wait {
                div.title { b { "The farm was restored" } }
                p.quiet { "It is on hold until an administrator runs " code { "oast operator reconcile" } "." }
            }
        }
    });
    let unknown = view.unknown_fleets();
    let unknown = unknown.filter(|(_, team, _)| visitor.caller.can_view(team));
    let unknown = unknown.map(|(name, ..)| {
        html! {
            li.wait {
                div.title { b { (name.as_str()) } }
                p.quiet { "This fleet is not in the restored state, so it is not managed. Apply its file, set its secrets, and roll out a version." }
            }
        }
    });
    hold.into_iter().chain(unknown).collect()
}

fn upkeep_item(warning: &v1::UpkeepWarning) -> Html {
    html! {
        li.wait {
            div.title { b { "Farm " (warning.subject) } }
            p.quiet { (warning.problem) "; " (warning.fix) }
        }
    }
}

/// The visitor's resources whose statuses or notifications are not delivered.
async fn delivery_items(api: &ApiService, visitor: &PageVisitor) -> Result<Vec<Html>, Status> {
    // Listing prints every resource, which most farms can be spared.
    if delivery_problems(&api.farm.view()).is_empty() {
        return Ok(Vec::new());
    }
    let request = visitor.api_request(v1::ListResourcesRequest::default());
    let resources = api
        .resources
        .list_resources(request)
        .await?
        .into_inner()
        .resources;
    let failing = resources
        .iter()
        .filter(|it| !it.delivery_problems.is_empty());
    let item = |resource: &v1::Resource| {
        html! {
            li.wait {
                div.title { b { (resource.kind) " " (resource.name) } }
                @for problem in &resource.delivery_problems { p.quiet { (problem) } }
            }
        }
    };
    Ok(failing.map(item).collect())
}

/// Default branches first, then the newest run first.
fn failed_branches(pipelines: &[v1::Pipeline]) -> Vec<(&v1::Pipeline, &v1::PipelineBranch)> {
    let mut failures: Vec<(&v1::Pipeline, &v1::PipelineBranch)> = pipelines
        .iter()
        .flat_map(|pipeline| {
            pipeline
                .branches
                .iter()
                .map(move |branch| (pipeline, branch))
        })
        .filter(|(_, branch)| is_critical(branch.status.as_ref()))
        .collect();
    failures.sort_by_key(|(_, branch)| {
        let id = branch.run.parse::<oast_model::ids::RunId>().ok();
        Reverse((branch.is_default, id))
    });
    failures
}

/// Whether a run failed in a rollout that the item of its fleet already reports.
fn is_shown_by_fleet(run: &v1::Run, fleets: &[&v1::Fleet]) -> bool {
    let mut failed = fleets.iter().filter(|fleet| fleet.last_phase == "failed");
    failed
        .any(|fleet| fleet.active_rollout.is_empty() && run.rollouts.contains(&fleet.last_rollout))
}

/// Whether a run failed in a rollout, and all the fleets that it missed have since got its version.
fn was_deployed_later(run: &v1::Run, has_deployed: &impl Fn(&str, &str) -> bool) -> bool {
    let mut missed = run.fleets.iter().filter(|one| one.result != "succeeded");
    !run.version.is_empty()
        && run.fleets.iter().any(|one| one.result == "failed")
        && missed.all(|one| has_deployed(&one.fleet, &run.version))
}

/// A fleet's status has the reasons of all its conditions, including that of its active rollout.
fn fleet_item(
    visitor: &PageVisitor,
    fleet: &v1::Fleet,
    active: Option<&v1::Rollout>,
    roll_back: &Html,
) -> Html {
    let Some(status) = &fleet.status else {
        return html! {};
    };
    let waiting = active.and_then(|one| one.waiting.as_ref());
    let active = active.filter(|one| status_if_urgent(one.status.as_ref()).is_some());
    html! {
        li.(words::status_symbol_and_class(status).1) {
            div.title {
                @match active {
                    Some(one) => { a.row href={ "/rollouts/" (one.id) } { (one.new_release()) " to " (fleet.name) } }
                    None => { a.row href={ "/fleets/" (fleet.name) } { (fleet.name) } }
                }
                (words::status_label(status))
                div.acts {
                    @match active {
                        Some(one) if release::needs_approval(one) => { (release::review_link(one)) }
                        Some(one) => { (rollout::action_buttons(visitor, one)) }
                        None => {}
                    }
                    (roll_back)
                }
            }
            p.quiet { (words::fleet_status_reason(status, waiting)) }
        }
    }
}

fn failure_item(
    pipeline: &v1::Pipeline,
    branch: &v1::PipelineBranch,
    run: Option<&v1::Run>,
) -> Html {
    html! {
        li.bad {
            div.title {
                @if let Some(run) = run { a.row href={ "/runs/" (run.id) } { (run_list::run_title(run)) } }
                @else { b { (branch.run) } }
                @if let Some(status) = &branch.status { (words::status_label(status)) }
                @if let Some(run) = run { span.count { (words::past_time(run.ended_at_ms)) } }
            }
            p.quiet {
                (pipeline.name)
                @if !branch.branch.is_empty() { " " span.branch { (branch.branch) } }
                @if let Some(run) = run { ": " (words::render_message(&run.reason)) }
            }
            @if let Some(error) = run.and_then(|run| excerpt::error_line(&run.details)) {
                pre.details.log tabindex="0" { (ansi::render_coloured_line(error.as_bytes())) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_rollout_needs_attention_until_every_missed_fleet_has_its_version() {
        let results = [("dev", "succeeded"), ("qa", "failed"), ("live", "skipped")];
        let results = results.map(|(fleet, result)| v1::RunFleet {
            fleet: fleet.into(),
            result: result.into(),
            ..v1::RunFleet::default()
        });
        let mut run = v1::Run {
            version: "web:2".into(),
            fleets: results.into(),
            ..v1::Run::default()
        };
        let only_qa = |fleet: &str, _: &str| fleet == "qa";
        let all = |_: &str, version: &str| version == "web:2";
        assert!(!was_deployed_later(&run, &only_qa));
        assert!(was_deployed_later(&run, &all));
        run.fleets.clear();
        assert!(!was_deployed_later(&run, &all));
    }

    #[test]
    fn failed_default_branches_come_first_and_then_the_newest() {
        let pipeline = |run: &str, is_default: bool, level: &str| v1::Pipeline {
            branches: vec![v1::PipelineBranch {
                run: run.into(),
                is_default,
                status: Some(v1::StatusSummary {
                    level: level.into(),
                    ..v1::StatusSummary::default()
                }),
                ..v1::PipelineBranch::default()
            }],
            ..v1::Pipeline::default()
        };
        let pipelines = [
            pipeline("r-9", false, "critical"),
            pipeline("r-10", false, "critical"),
            pipeline("r-11", true, "ok"),
            pipeline("r-2", true, "critical"),
        ];
        let failures = failed_branches(&pipelines);
        let runs: Vec<&str> = failures
            .iter()
            .map(|(_, branch)| branch.run.as_str())
            .collect();
        assert_eq!(runs, ["r-2", "r-10", "r-9"]);
    }
}
