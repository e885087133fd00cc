//! A rollout's hooks, and a fleet's jobs and executions, as parts of their pages.

use maud::{Html, html};
use oast_model::time::Timestamp;
use oast_proto::v1;

use crate::web::runs::log;
use crate::web::words;

/// Executions on a fleet's page.
const EXECUTIONS: usize = 20;

/// The hooks of a rollout; nothing if it has none.
pub(crate) fn hooks_section(rollout: &v1::Rollout) -> Html {
    html! { @if !rollout.hooks.is_empty() {
        // The script follows the log while this id is present.
        h2 id=[(!rollout.ended).then_some("hooks-open")] { "Hooks" }
        table.rows {
            thead { tr { th { "State" } th { "Command" } th { "When" } } }
            tbody { @for hook in &rollout.hooks { tr {
                td { (words::phase_label(&hook.state)) }
                td.wide {
                    code { (hook.command) } " " span.quiet { (hook.execution) }
                    @if hook.irreversible { " " span.tag { "irreversible" } }
                    @if !hook.reason.is_empty() { p.reason { (hook.reason) } }
                }
                td { (hook.time) " the batches" }
            } } }
        }
    } }
}

/// The jobs and recent executions of a fleet; nothing if it has neither.
pub(super) fn history_section(response: &v1::ListCommandsResponse) -> Html {
    html! {
        @if !(response.jobs.is_empty() && response.executions.is_empty()) { h2 { "Commands" } }
        @for job in &response.jobs {
            p.quiet {
                "Job " code { (job.command) } " (" (job.schedules.join(", ")) ")"
                @if !job.waiting.is_empty() { " is due, but " (job.waiting) }
                @else if job.next_at_ms > 0 { " runs next at " (Timestamp::from_millis(job.next_at_ms).to_string()) }
            }
        }
        @if !response.executions.is_empty() {
            table.rows {
                thead { tr {
                    th { "State" } th { "Command" } th { "Release" } th { "Cause" } th { "Started" }
                    th.number { "Duration" }
                } }
                tbody { @for one in response.executions.iter().take(EXECUTIONS) { (execution_row(one)) } }
            }
        }
    }
}

fn execution_row(one: &v1::CommandExecution) -> Html {
    html! { tr {
        td { (words::phase_label(&one.state)) }
        td.wide {
            a href=(log::log_path(&one.id)) { code { (one.command) } " " span.quiet { (one.id) } }
            @for text in [&one.reason, &one.note] { @if !text.is_empty() { p.reason { (text) } } }
        }
        td { (one.release) }
        td {
            @if !one.rollout.is_empty() {
                (one.cause) " " a href={ "/rollouts/" (one.rollout) } { (one.rollout) }
            } @else if !one.requested_by.is_empty() { (one.requested_by) } @else { (one.cause) }
        }
        td { (words::past_time(one.created_at_ms)) }
        td.number data-label="Duration" { (words::elapsed_time(one.created_at_ms, one.ended_at_ms)) }
    } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_execution_links_to_its_log_and_shows_its_error_as_text() {
        let found = v1::ListCommandsResponse {
            executions: vec![v1::CommandExecution {
                id: "cmd-7".into(),
                command: "prune".into(),
                state: "failed".into(),
                reason: "exited with code 3: <b>no table</b>".into(),
                ..v1::CommandExecution::default()
            }],
            jobs: Vec::new(),
        };
        let text = history_section(&found).into_string();
        for part in ["href=\"/commands/cmd-7/log\"", "&lt;b&gt;no table"] {
            assert!(text.contains(part), "{part} in {text}");
        }
        let nothing = history_section(&v1::ListCommandsResponse::default());
        assert_eq!(nothing.into_string(), "");
    }
}
