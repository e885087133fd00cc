//! `/rollouts` and `/rollouts/<id>`: the release that a rollout deploys, its batches, and its fleet.

use maud::{Html, html};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::fleets_server::Fleets;
use serde::Deserialize;
use tonic::Status;

use super::release;
use crate::api::ApiService;
use crate::web::actions::{PageAction, action_button};
use crate::web::fleets::{commands, diagnosis, fleet, log_links};
use crate::web::page::PageContent;
use crate::web::runs::{log, run_list};
use crate::web::teams::session;
use crate::web::teams::visitor::PageVisitor;
use crate::web::{commits, words};

/// Phases of a rollout that has not ended.
pub(crate) const OPEN: [&str; 5] = ["planned", "canary", "rolling", "paused", "rolling_back"];
/// The phases offered in the filter.
const PHASES: [&str; 6] = [
    "rolling",
    "paused",
    "rolling_back",
    "succeeded",
    "rolled_back",
    "failed",
];
/// Rollouts on the page.
const ROLLOUTS: u32 = 50;
/// Maximum number of a batch's instances listed by name.
const NAMED: usize = 12;

/// The list's filters from the URL. An empty field matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct RolloutQuery {
    fleet: String,
    phase: String,
    after: String,
}

pub(crate) async fn load_all(
    api: &ApiService,
    visitor: &PageVisitor,
    query: &RolloutQuery,
) -> Result<PageContent, Status> {
    let request = v1::ListRolloutsRequest {
        fleet: query.fleet.clone(),
        phases: run_list::list_of_nonempty(&query.phase),
        page_size: ROLLOUTS,
        page_token: query.after.clone(),
        ..v1::ListRolloutsRequest::default()
    };
    let response = api
        .fleets
        .list_rollouts(visitor.api_request(request))
        .await?
        .into_inner();
    let filters = html! {
        h1 { "Rollouts" }
        form.filters role="search" {
            (run_list::filter_text_field("Fleet", &query.fleet))
            (run_list::filter_select("Phase", &query.phase, &PHASES))
            button { "Show" }
        }
    };
    let next = &response.next_page_token;
    let list = html! {
        @if response.rollouts.is_empty() {
            p.empty { "No matching rollouts. Publishing an image starts one on each fleet that follows its channel." }
        } @else { (rollout_table(&response.rollouts)) }
        @if !next.is_empty() {
            p.pages { a rel="next" href={
                "/rollouts?after=" (next) "&fleet=" (query.fleet) "&phase=" (query.phase)
            } { "Older rollouts →" } }
        }
    };
    Ok(PageContent::new("Rollouts", "/rollouts")
        .with_still("filters", filters)
        .with("rollouts", list))
}

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    id: &str,
    whole: bool,
) -> Result<PageContent, Status> {
    let request = v1::GetRolloutRequest {
        rollout: id.to_owned(),
    };
    let rollout = api
        .fleets
        .get_rollout(visitor.api_request(request))
        .await?
        .into_inner();
    let request = v1::GetFleetRequest {
        fleet: rollout.fleet.clone(),
    };
    // A fleet may have been deleted since.
    let fleet = api
        .fleets
        .get_fleet(visitor.api_request(request))
        .await
        .ok();
    let request = v1::GetRolloutOverviewRequest {
        rollout: rollout.id.clone(),
    };
    let overview = api
        .fleets
        .get_rollout_overview(visitor.api_request(request))
        .await?;
    let overview = overview.into_inner();
    let acts = action_buttons(visitor, &rollout);
    let decision = release::decision_bar(visitor, &rollout, &overview);
    let fleet = fleet.map(|fleet| fleet.into_inner());
    let logs = fleet
        .as_ref()
        .and_then(|fleet| log_links::azure_log_options(api, fleet));
    let evidence = diagnosis::of_rollouts(api, visitor, std::slice::from_ref(&rollout)).await;
    let mut content = rollout_page(&rollout, &overview, fleet, &acts)
        .with_after("track", "evidence", evidence)
        .with_after("review", "decision", decision);
    if whole && !rollout.hooks.is_empty() {
        let lines = log::last_lines(api, visitor, &rollout.id).await;
        content = content.with_still("log", log::log_section(&rollout.id, &lines));
    }
    let now_ms = api.farm.clock().wall().as_millis();
    Ok(match logs {
        Some(logs) => content.with("logs", log_links::of_rollout(&logs, &rollout, now_ms)),
        None => content,
    })
}

/// The actions that the visitor may take on a rollout, other than approving and rejecting it.
pub(crate) fn action_buttons(visitor: &PageVisitor, rollout: &v1::Rollout) -> Html {
    let may = !rollout.ended && visitor.may(AccessVerb::Rollout, &rollout.team);
    html! {
        @if may {
            @for act in available_actions(rollout) { (action_button(visitor, act, &rollout.id, rollout.seq)) }
        } @else if visitor.form.is_none() && needs_operator(rollout) {
            a.tag href={ "/sign-in?to=" (session::encode_return_path(&format!("/rollouts/{}", rollout.id))) } { "Sign in to decide" }
        }
    }
}

/// Whether the rollout waits for an operator to resume or abort it.
fn needs_operator(rollout: &v1::Rollout) -> bool {
    let waiting = rollout.waiting.as_ref();
    waiting.is_some_and(|on| ["held", "failure"].contains(&on.kind.as_str()))
}

/// The actions available for an active rollout in its current state.
fn available_actions(rollout: &v1::Rollout) -> Vec<PageAction> {
    let soaks = rollout
        .batches
        .last()
        .is_some_and(|last| last.phase == "soaking");
    let can_abort = rollout.phase != "rolling_back" && !release::needs_approval(rollout);
    let paused = rollout.phase == "paused";
    [
        (soaks, PageAction::Promote),
        (paused, PageAction::Resume),
        (paused && !rollout.hooks.is_empty(), PageAction::SkipHook),
        (
            !paused && rollout.phase != "rolling_back",
            PageAction::Pause,
        ),
        (can_abort, PageAction::AbortRollout),
    ]
    .into_iter()
    .filter_map(|(is, act)| is.then_some(act))
    .collect()
}

fn rollout_page(
    rollout: &v1::Rollout,
    overview: &v1::RolloutOverview,
    fleet: Option<v1::Fleet>,
    acts: &Html,
) -> PageContent {
    let (mark, _) = words::progress_mark(rollout.status.as_ref(), &rollout.phase);
    let title = format!("{mark} {} to {}", rollout.fleet, rollout.new_release());
    let page = PageContent::new(title, "/rollouts")
        .with("about", rollout_header(rollout, overview, acts))
        .with("track", release::progress_track(&overview.track))
        .with("review", release::review_section(rollout, overview))
        .with("hooks", commands::hooks_section(rollout))
        .with("batches", batches_section(rollout));
    match fleet {
        // The fleet's instances may have changed many times since.
        Some(fleet) if rollout.ended => page.with(
            "instances",
            html! { p.quiet { "For the current instances, see " a href={ "/fleets/" (fleet.name) } { (fleet.name) } "." } },
        ),
        Some(fleet) => page.with("instances", fleet::instances_section(&fleet)),
        None => page,
    }
}

/// The subject of the commit that it deploys, or else what it does.
fn rollout_title(rollout: &v1::Rollout, overview: &v1::RolloutOverview) -> String {
    let (fleet, changes) = (&rollout.fleet, overview.changes.as_ref());
    let is_rollback =
        changes.is_some_and(|range| range.added_count == 0 && range.removed_count > 0);
    match &overview.commit {
        _ if !rollout.restarts.is_empty() => format!("Restart {fleet}"),
        _ if is_rollback => format!("Roll {fleet} back to {}", rollout.new_release()),
        _ if rollout.from == rollout.to && !rollout.settings.is_empty() => {
            format!("Change the settings of {fleet}")
        }
        Some(commit) if !commit.subject.is_empty() => commit.subject.clone(),
        _ => format!("Deploy {} to {fleet}", rollout.new_release()),
    }
}

fn rollout_header(rollout: &v1::Rollout, overview: &v1::RolloutOverview, acts: &Html) -> Html {
    html! {
        p.crumb { a href="/rollouts" { "Rollouts" } " / " (rollout.id) }
        div.title { h1 { (rollout_title(rollout, overview)) } div.acts { (acts) } }
        p.facts {
            (words::rollout_status_label(rollout))
            span { (words::release_link(&rollout.to, rollout.to_revision)) " to " a href={ "/fleets/" (rollout.fleet) } { (rollout.fleet) } }
            @if let Some(commit) = &overview.commit { span { (commits::commit_byline(commit)) } }
            @if !rollout.restarts.is_empty() { span { "restart of " (words::format_count(rollout.restarts.len(), "instance")) } }
            @else if !rollout.from.is_empty() {
                span {
                    @match overview.changes.as_ref().filter(|range| !range.is_empty()) {
                        Some(range) => { (range.summary()) " since " }
                        None => { "from " }
                    }
                    (words::release_link(&rollout.from, rollout.from_revision))
                }
            }
            span.quiet {
                "started by "
                @if rollout.run.is_empty() { (rollout.requested_by) }
                @else { a href={ "/runs/" (rollout.run) } { "run " (rollout.run) } }
            }
            (words::past_time(rollout.began_at_ms))
            (words::labelled_elapsed_time(rollout.began_at_ms, rollout.ended_at_ms))
        }
        @if !rollout.reason.is_empty() {
            p.(if rollout.phase == "succeeded" { "quiet" } else { "problem" }) { (words::render_message(&rollout.reason)) }
        }
        @if let Some(stamp) = &rollout.overridden {
            p.note { "The fleet's policy was overridden by " (stamp.by) ": " (words::render_typed(&stamp.reason)) }
        }
        // The track shows these two waits.
        @if let Some(waiting) = rollout.waiting.as_ref().filter(|on| !["soak", "approval"].contains(&&*on.kind)) {
            (waiting_notice(waiting))
        }
        @if !rollout.skipped.is_empty() {
            p.quiet { "Protected and left unchanged: " (rollout.skipped.join(", ")) }
        }
        @if !rollout.said.is_empty() {
            ul.said { @for said in &rollout.said { @if let Some(signed) = &said.signed { li {
                b { (signed.by) } " " (words::action_text(&said.what)) " this rollout " (words::past_time(signed.at_ms))
                @if !signed.reason.is_empty() { " " span.quiet { (words::render_typed(&signed.reason)) } }
            } } } }
        }
        @if !rollout.debt.is_empty() {
            p.problem { "Remaining: " (rollout.debt.join(", ")) }
        }
    }
}

/// What it waits for, with the command that unblocks it.
fn waiting_notice(waiting: &v1::Waiting) -> Html {
    html! {
        p.note {
            "◷ " (words::render_message(&waiting.text))
            @if !waiting.refusal.is_empty() { "; " (words::render_message(&waiting.refusal)) }
            @else if !waiting.way.is_empty() { ": " code { (waiting.way) } }
        }
    }
}

fn batches_section(rollout: &v1::Rollout) -> Html {
    html! {
        h2 { "Batches" }
        @if rollout.batches.is_empty() { p.empty { "None have started." } }
        ol.batches { @for (place, batch) in rollout.batches.iter().enumerate() {
            li.(words::phase_symbol_and_class(rollout.shown_phase(batch)).1) { (batch_item(place + 1, batch, rollout)) }
        } }
    }
}

fn batch_item(number: usize, batch: &v1::Batch, rollout: &v1::Rollout) -> Html {
    let (revision, gates) = (rollout.batch_revision(batch), &rollout.gates);
    let gate = |reading: &v1::GateReading| {
        let gate_spec = gates.get(usize::try_from(reading.gate).unwrap_or(usize::MAX));
        let key = gate_spec.map_or_else(String::new, |key| format!(" ({key})"));
        format!("gate {}{key}", reading.gate + 1)
    };
    let first_instances = batch.instances.iter().take(NAMED);
    let more = batch.instances.len().saturating_sub(NAMED);
    html! {
        div.title {
            h3 { (number) ". " (rollout.shown_stage(&batch.kind)) }
            (words::phase_label(rollout.shown_phase(batch)))
            (words::release_link(&batch.version, revision))
            span.count { (words::past_time(batch.began_at_ms)) }
        }
        p.quiet {
            (words::format_count(batch.instances.len(), "instance")) ": "
            @for (place, name) in first_instances.enumerate() { @if place > 0 { ", " } (name) }
            @if more > 0 { " and " (more) " more" }
        }
        @if !batch.route.is_empty() { p.note { "Starts from a fast copy: " (batch.route.replace('_', " ")) } }
        @if !batch.reason.is_empty() { p.problem { (words::render_message(&batch.reason)) } }
        @if !batch.readings.is_empty() {
            table.gates {
                thead.unseen { tr { th { "Gate" } th { "Outcome" } th { "Measured" } } }
                tbody { @for reading in &batch.readings { tr {
                    th scope="row" { (gate(reading)) @if !reading.instance.is_empty() { " at " (reading.instance) } }
                    td { (words::phase_label(&reading.outcome)) }
                    td.wide { (reading.measured) }
                } } }
            }
        }
    }
}

/// Rollouts as rows.
pub(crate) fn rollout_table(rollouts: &[v1::Rollout]) -> Html {
    html! {
        table.rows {
            thead { tr {
                th { "State" } th { "Fleet" } th { "From" } th { "To" } th { "Started by" }
                th { "Started" } th.number { "Duration" }
            } }
            tbody { @for rollout in rollouts { tr {
                td { (words::rollout_status_label(rollout)) }
                td.wide {
                    a.row href={ "/rollouts/" (rollout.id) } { (rollout.fleet) " " span.quiet { (rollout.id) } }
                    @if !rollout.reason.is_empty() && rollout.phase != "succeeded" {
                        p.reason { (words::render_message(&rollout.reason)) }
                    }
                }
                td data-label="From" { (words::release_link(&rollout.from, rollout.from_revision)) }
                td data-label="To" { (words::release_link(&rollout.to, rollout.to_revision)) }
                td data-label="Started by" { (rollout.requested_by) }
                td { (words::past_time(rollout.began_at_ms)) }
                td.number data-label="Duration" { (words::elapsed_time(rollout.began_at_ms, rollout.ended_at_ms)) }
            } } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_shows_what_its_gates_measured() {
        let batch = v1::Batch {
            kind: "canary".into(),
            phase: "failed".into(),
            instances: (0..14).map(|number| format!("a-{number}")).collect(),
            readings: vec![v1::GateReading {
                gate: 0,
                instance: "a-0".into(),
                outcome: "shut".into(),
                measured: "status 500".into(),
            }],
            ..v1::Batch::default()
        };
        let text = batch_item(1, &batch, &v1::Rollout::default()).into_string();
        for part in ["gate 1 at a-0", "✖", "failed", "status 500", "and 2 more"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn buttons_fit_what_the_rollout_waits_for() {
        let rollout = |phase: &str, batch: &str, needed| v1::Rollout {
            phase: phase.into(),
            approvals_needed: needed,
            batches: vec![v1::Batch {
                phase: batch.into(),
                ..v1::Batch::default()
            }],
            ..v1::Rollout::default()
        };
        let soaking = available_actions(&rollout("canary", "soaking", 1));
        assert_eq!(soaking, [PageAction::Promote, PageAction::Pause]);
        let paused = available_actions(&rollout("paused", "passed", 0));
        assert_eq!(paused, [PageAction::Resume, PageAction::AbortRollout]);
        assert_eq!(
            available_actions(&rollout("rolling_back", "running", 0)),
            []
        );
    }

    #[test]
    fn a_rollout_says_everywhere_that_it_waits_for_approval() {
        let rollout = v1::Rollout {
            id: "ro-7".into(),
            fleet: "web".into(),
            phase: "rolling".into(),
            approvals_needed: 1,
            status: Some(v1::StatusSummary {
                state: "awaiting_approval".into(),
                level: "warning".into(),
                reason: String::new(),
            }),
            waiting: Some(v1::Waiting {
                kind: "approval".into(),
                text: "awaiting approval (0 of 1)".into(),
                way: "oast rollout approve web".into(),
                ..v1::Waiting::default()
            }),
            ..v1::Rollout::default()
        };
        let shown = [
            rollout_header(&rollout, &v1::RolloutOverview::default(), &html! {}),
            rollout_table(std::slice::from_ref(&rollout)),
        ];
        for text in shown.map(Html::into_string) {
            assert!(text.contains("awaiting approval"), "{text}");
            assert!(!text.contains(" rolling"), "{text}");
        }
        assert!(release::needs_approval(&rollout));
    }
}
