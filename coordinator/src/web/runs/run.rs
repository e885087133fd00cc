//! `/runs/<id>`: a run's task graph, step timeline and log.

use maud::{Html, html};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::fleets_server::Fleets;
use oast_proto::v1::runs_server::Runs;
use tonic::Status;

use super::{ansi, log, run_list, waterfall};
use crate::api::ApiService;
use crate::web::actions::{PageAction, action_button, retry_button};
use crate::web::fleets::diagnosis;
use crate::web::page::PageContent;
use crate::web::rollouts::release;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// Rollouts of a run that are shown in its graph.
const ROLLOUTS: usize = 8;
/// The stages of a run, in order.
const STAGES: [&str; 4] = ["source", "bake", "test", "publish"];

/// `whole` includes the log, which the script follows separately.
pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    id: &str,
    whole: bool,
) -> Result<PageContent, Status> {
    let request = v1::GetRunRequest { run: id.to_owned() };
    let run = api
        .runs
        .get_run(visitor.api_request(request))
        .await?
        .into_inner();
    let mut rollouts = Vec::new();
    for id in run.rollouts.iter().take(ROLLOUTS) {
        let request = v1::GetRolloutRequest {
            rollout: id.clone(),
        };
        rollouts.push(
            api.fleets
                .get_rollout(visitor.api_request(request))
                .await?
                .into_inner(),
        );
    }
    let now = api.farm.clock().wall().as_millis();
    let may = visitor.may(AccessVerb::Run, &run.team);
    let awaits_permission = run.pull_request.iter().any(|pull| pull.awaits_permission);
    let retry = match may && run.ended && run.version.is_empty() {
        true => retry_button(visitor, &run).await,
        false => html! {},
    };
    let acts = html! {
        @for rollout in &rollouts { (release::review_link(rollout)) }
        @if may && awaits_permission { (action_button(visitor, PageAction::PermitRun, &run.id, run.seq)) }
        @if may && !run.ended { (action_button(visitor, PageAction::CancelRun, &run.id, run.seq)) }
        (retry)
    };
    let evidence = diagnosis::of_rollouts(api, visitor, &rollouts).await;
    let page = run_page(&run, &rollouts, now, &acts).with_after("about", "evidence", evidence);
    if !whole {
        return Ok(page);
    }
    let lines = log::last_lines(api, visitor, &run.id).await;
    Ok(page.with_still("log", log::log_section(&run.id, &lines)))
}

fn run_page(run: &v1::Run, rollouts: &[v1::Rollout], now: u64, acts: &Html) -> PageContent {
    let (mark, _) = words::progress_mark(run.status.as_ref(), &run.phase);
    PageContent::new(format!("{mark} {}", run_list::run_title(run)), "/runs")
        .with("about", run_header(run, acts))
        .with("graph", task_graph(run, rollouts))
        .with("steps", waterfall::waterfall_chart(run, rollouts, now))
}

fn run_header(run: &v1::Run, acts: &Html) -> Html {
    html! {
        p.crumb { a href="/runs" { "Runs" } " / " (run.id) }
        div.title { h1 { (run_list::run_title(run)) } div.acts { (acts) } }
        p.facts {
            (run_list::run_status_label(run))
            (words::version_link(&run.version))
            span { (words::source_label(&run.commit, &run.branch, run.dirty)) }
            @if !run.pipeline.is_empty() {
                a href={ "/runs?pipeline=" (run.pipeline) "&team=" (run.team) } { (run.pipeline) }
            }
            @if !run.author.is_empty() { span { "by " (run.author) } }
            span.quiet {
                (run_list::run_cause(run))
                @if run_list::is_manual(run) { " by " (run.started_by) }
                @else if !run.started_by.is_empty() { ", started by " (run.started_by) }
            }
            (words::past_time(run.started_at_ms))
            (words::labelled_elapsed_time(run.started_at_ms, run.ended_at_ms))
            @if !run.retry_of.is_empty() {
                span { "retry of " a href={ "/runs/" (run.retry_of) } { (run.retry_of) } }
            }
        }
        @if let Some(pull) = &run.pull_request { (pull_request(pull)) }
        (input_list(run))
        @if !run.ended { p.doing id="doing" role="status" { (words::render_message(&current_activity(run))) } }
        @if !run.reason.is_empty() {
            p.(if run.phase == "succeeded" { "quiet" } else { "problem" }) { (words::render_message(&run.reason)) }
        }
        @for warning in &run.warnings { p.note { "Warning: " (words::render_message(warning)) } }
        @if !run.details.is_empty() {
            pre.details.log tabindex="0" { @for line in &run.details { (ansi::render_coloured_line(line.as_bytes())) "\n" } }
        }
    }
}

fn input_list(run: &v1::Run) -> Html {
    let mut inputs: Vec<(&String, &String)> = run.inputs.iter().collect();
    inputs.sort_unstable();
    html! { @if !inputs.is_empty() {
        p.facts {
            span.quiet { "Inputs" }
            @for (name, value) in &inputs { code { (name) "=" (value) } }
        }
    } }
}

fn pull_request(pull: &v1::RunPullRequest) -> Html {
    let title = format!("#{} {}", pull.number, pull.title);
    let is_web = ["https://", "http://"]
        .iter()
        .any(|it| pull.link.starts_with(it));
    html! {
        p.facts {
            @if is_web { a href=(pull.link) rel="noreferrer" { (title) } } @else { span { (title) } }
            span { "by " (pull.author) @if pull.fork { ", from a fork" } }
            span { span.branch { (pull.source_branch) } " into " span.branch { (pull.target_branch) } }
        }
    }
}

/// A short description of what an active run is doing or waiting for.
pub(crate) fn current_activity(run: &v1::Run) -> String {
    let open = run.tasks.iter().filter(|task| task.ended_at_ms == 0);
    let mut activities: Vec<String> = Vec::new();
    for task in open {
        let place = task.steps.iter().position(|step| step.phase == "running");
        activities.push(match (place, task.phase.as_str()) {
            (Some(0), _) => task.steps[0].title.clone(),
            (Some(place), _) => format!(
                "step {place} of {}: {}",
                task.steps.len() - 1,
                task.steps[place].title
            ),
            (None, "waiting") if task.waiting.is_empty() => format!("{} is waiting", task.kind),
            (None, "waiting") => format!("{} is waiting: {}", task.kind, task.waiting),
            (None, _) if task.name.is_empty() => format!("{} is running", task.kind),
            (None, _) => format!("{} {} is running", task.kind, task.name),
        });
    }
    if run.pull_request.iter().any(|pull| pull.awaits_permission) {
        activities.push("waiting for a team member's permission".to_owned());
    }
    if run.phase == "rolling_out" {
        activities.push(match run.waiting.as_str() {
            "" => format!(
                "rolling out to {}",
                words::format_count(run.rollouts.len(), "fleet")
            ),
            waiting => waiting.to_owned(),
        });
    }
    activities.join(" · ")
}

/// Draws the tasks in dependency order. Tasks in the same column run in parallel.
fn task_graph(run: &v1::Run, rollouts: &[v1::Rollout]) -> Html {
    html! {
        h2.unseen { "Tasks" }
        ol.graph {
            @for stage in STAGES {
                @let tasks: Vec<_> = run.tasks.iter().filter(|task| task.kind == stage).collect();
                @if !tasks.is_empty() {
                    li { ul { @for task in tasks { li { (task_node(task)) } } } }
                } @else if run.pending_stages.iter().any(|pending| pending == stage) {
                    li { ul { li { div.node.pending { b { (stage) } span.quiet { "○ pending" } } } } }
                }
            }
            @for group in run.fleets.chunk_by(|a, b| a.turn == b.turn) {
                li { ul { @for fleet in group { li { (fleet_node(fleet, rollouts)) } } } }
            }
            // Below cluster version 4, a run knows only the rollouts that have started.
            @if run.fleets.is_empty() && !rollouts.is_empty() {
                li { ul { @for rollout in rollouts { li { (rollout_node(rollout)) } } } }
            }
        }
        // The header has the run's reason, which usually quotes that of a fleet.
        @for fleet in run.fleets.iter().filter(|fleet| !run.reason.contains(fleet.reason.as_str())) {
            p.quiet { (fleet.fleet) ": " (words::render_message(&fleet.reason)) }
        }
    }
}

fn fleet_node(fleet: &v1::RunFleet, rollouts: &[v1::Rollout]) -> Html {
    if let Some(rollout) = rollouts.iter().find(|rollout| rollout.id == fleet.rollout) {
        return rollout_node(rollout);
    }
    html! {
        a.node.(words::phase_symbol_and_class(&fleet.result).1) href={ "/fleets/" (fleet.fleet) } {
            b { (fleet.fleet) }
            (words::phase_label(&fleet.result))
        }
    }
}

fn rollout_node(rollout: &v1::Rollout) -> Html {
    html! {
        a.node.(words::progress_mark(rollout.status.as_ref(), &rollout.phase).1) href={ "/rollouts/" (rollout.id) } {
            b { (rollout.fleet) }
            (words::rollout_status_label(rollout))
            span.quiet { (words::format_count(rollout.batches.len(), "batch")) }
        }
    }
}

fn task_node(task: &v1::Task) -> Html {
    let (_, class) = words::phase_symbol_and_class(&task.phase);
    // As the timeline numbers them: the first base is step 0.
    let own = task.steps.get(1..).unwrap_or_default();
    let done_count = own.iter().filter(|step| step.phase == "done").count();
    let started_at_ms = task.attempts.first().map_or(0, |first| first.granted_at_ms);
    html! {
        a.node.(class) href={ "#" (task.id) } {
            b { (task.kind) @if !task.name.is_empty() { " " (task.name) } }
            (words::phase_label(&task.phase))
            span.quiet {
                @if !own.is_empty() { (done_count) " of " (words::format_count(own.len(), "step")) }
                @if started_at_ms > 0 { @if !own.is_empty() { " · " } (words::elapsed_time(started_at_ms, task.ended_at_ms)) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(kind: &str, phase: &str) -> v1::Task {
        v1::Task {
            id: format!("t-{kind}"),
            kind: kind.into(),
            phase: phase.into(),
            ended_at_ms: u64::from(phase == "succeeded"),
            ..v1::Task::default()
        }
    }

    fn run(tasks: Vec<v1::Task>) -> v1::Run {
        v1::Run {
            id: "r-1".into(),
            phase: "baking".into(),
            tasks,
            ..v1::Run::default()
        }
    }

    #[test]
    fn an_open_run_says_its_step_or_why_it_waits() {
        let mut bake = task("bake", "running");
        for (title, phase) in [("base", "done"), ("site", "running")] {
            bake.steps.push(v1::Step {
                title: title.into(),
                phase: phase.into(),
                ..v1::Step::default()
            });
        }
        let mut waits = task("publish", "waiting");
        waits.waiting = "no worker is connected".into();
        let run = run(vec![task("source", "succeeded"), bake, waits]);
        assert_eq!(
            current_activity(&run),
            "step 1 of 1: site · publish is waiting: no worker is connected"
        );
    }

    #[test]
    fn the_graph_shows_what_is_to_come_while_the_run_is_open() {
        let mut run = run(vec![task("source", "succeeded")]);
        run.pending_stages = vec!["bake".into(), "publish".into()];
        let text = task_graph(&run, &[]).into_string();
        assert_eq!(text.matches("○ pending").count(), 2, "{text}");
        assert!(!text.contains("test"), "the pipeline has none: {text}");
    }

    #[test]
    fn the_graph_has_a_column_for_each_rollout_step_and_shows_skipped_fleets() {
        let mut run = run(Vec::new());
        run.ended = true;
        let fleets = [
            ("trial", 1, "failed"),
            ("eu", 2, "skipped"),
            ("us", 2, "skipped"),
        ];
        run.fleets
            .extend(fleets.map(|(fleet, turn, result)| v1::RunFleet {
                fleet: fleet.into(),
                turn,
                result: result.into(),
                ..v1::RunFleet::default()
            }));
        let text = task_graph(&run, &[]).into_string();
        assert_eq!(text.matches("<ul>").count(), 2, "{text}");
        assert_eq!(text.matches(" skipped<").count(), 2, "{text}");
    }

    #[test]
    fn a_reason_that_the_header_quotes_is_not_repeated() {
        let mut run = run(Vec::new());
        run.reason = "fleet `eu` rolled back: web crashed".into();
        let fleets = [
            ("eu", run.reason.clone()),
            ("us", "it is frozen".to_owned()),
        ];
        run.fleets
            .extend(fleets.map(|(fleet, reason)| v1::RunFleet {
                fleet: fleet.into(),
                reason,
                ..v1::RunFleet::default()
            }));
        let rollout = v1::Rollout {
            reason: "web crashed".into(),
            ..v1::Rollout::default()
        };
        let parts = run_page(&run, &[rollout], 1000, &html! {}).parts;
        let text: String = parts.into_iter().map(|part| part.html).collect();
        assert_eq!(text.matches("web crashed").count(), 1, "{text}");
        assert!(text.contains("us: it is frozen"), "{text}");
    }

    #[test]
    fn a_run_whose_rollout_waits_says_for_what() {
        let mut run = run(Vec::new());
        run.phase = "rolling_out".into();
        run.rollouts = vec!["ro-2".into()];
        assert_eq!(current_activity(&run), "rolling out to 1 fleet");
        run.waiting = "web: awaiting approval (0 of 1)".into();
        assert_eq!(current_activity(&run), run.waiting);
    }

    #[test]
    fn the_excerpt_of_a_failure_has_the_logs_colours_and_no_control_characters() {
        let mut run = run(Vec::new());
        run.details = vec!["\u{1b}[31merror\u{1b}[0m: a < b".into()];
        let text = run_header(&run, &html! {}).into_string();
        assert!(
            text.contains("<span class=\"f1\">error</span>: a &lt; b"),
            "{text}"
        );
        assert!(!text.contains('\u{1b}'));
    }

    #[test]
    fn the_header_lists_the_inputs_as_text() {
        let mut run = run(Vec::new());
        run.inputs.insert("banner".into(), "<Big> sale".into());
        let text = run_header(&run, &html! {}).into_string();
        assert!(text.contains("banner=&lt;Big&gt; sale"), "{text}");
    }

    #[test]
    fn a_task_counts_its_steps_as_the_timeline_numbers_them() {
        let mut bake = task("bake", "succeeded");
        let steps = ["build", "build", "", ""].map(|stage| v1::Step {
            stage: stage.into(),
            phase: "done".into(),
            ..v1::Step::default()
        });
        bake.steps.extend(steps);
        let text = task_node(&bake).into_string();
        assert!(text.contains("3 of 3 steps"), "{text}");
    }
}
