//! The parts of a rollout's page that inform a decision: its track, its changes, its gates, and the
//! bar with Approve and Reject.

use maud::{Html, html};
use oast_model::principal::AccessVerb;
use oast_proto::v1;

use super::charts;
use crate::web::teams::session;
use crate::web::teams::visitor::PageVisitor;
use crate::web::{actions, commits, words};

/// Whether the rollout lacks an approval that can be given now.
pub(crate) fn needs_approval(rollout: &v1::Rollout) -> bool {
    let is_advancing = !rollout.ended && !["paused", "rolling_back"].contains(&&*rollout.phase);
    is_advancing && !rollout.back && rollout.approvals < rollout.approvals_needed
}

/// The link to the page on which a rollout is approved; nothing unless it waits for that.
pub(crate) fn review_link(rollout: &v1::Rollout) -> Html {
    html! { @if rollout.waiting.as_ref().is_some_and(|wait| wait.kind == "approval") {
        a.main href={ "/rollouts/" (rollout.id) } { "Review " (rollout.fleet) }
    } }
}

pub(super) fn progress_track(stops: &[v1::TrackStop]) -> Html {
    html! {
        h2.unseen { "Progress" }
        ol.track { @for stop in stops {
            @let (mark, class) = words::phase_symbol_and_class(&stop.state);
            @let is_current = ["running", "waiting"].contains(&&*stop.state);
            li data-state=(stop.state) aria-current=[is_current.then_some("step")] {
                i.(class) aria-hidden="true" { (mark) }
                b {
                    @if !stop.run.is_empty() { a href={ "/runs/" (stop.run) } { (stop.title) } }
                    @else if !stop.rollout.is_empty() { a href={ "/rollouts/" (stop.rollout) } { (stop.title) } }
                    @else { (stop.title) }
                    span.unseen { ": " (stop.state) }
                }
                span.quiet { (stop.detail) }
                @if stop.until_ms > 0 { span.busy { "soaking " (words::future_time(stop.until_ms)) } }
            }
        } }
    }
}

/// The commits and settings beside the gates.
pub(super) fn review_section(rollout: &v1::Rollout, overview: &v1::RolloutOverview) -> Html {
    html! {
        div.split {
            div.card #changes { (changes_section(rollout, overview)) }
            @if !overview.gates.is_empty() {
                div.card #gates { h2 { "Gates" } @for gate in &overview.gates { (charts::gate_chart(gate)) } }
            }
        }
    }
}

fn changes_section(rollout: &v1::Rollout, overview: &v1::RolloutOverview) -> Html {
    let is_first = rollout.from.is_empty();
    let settings = if overview.settings.is_empty() {
        &rollout.settings
    } else {
        &overview.settings
    };
    let has_new_version = rollout.from != rollout.to;
    let comparison = format!(
        "{}&fleet={}&from_revision={}&to_revision={}",
        words::compare_path(&rollout.from, &rollout.to),
        rollout.fleet,
        rollout.from_revision,
        rollout.to_revision
    );
    html! {
        div.title {
            h2 { "Changes" }
            @if !is_first && rollout.old_release() != rollout.new_release() {
                a.count href=(comparison) { "Compare packages and files" }
            }
        }
        @match (&overview.changes, &overview.commit) {
            _ if !has_new_version => { p.quiet { "The version stays the same." } }
            (Some(range), _) => { (commits::commit_range_list(range)) }
            (None, Some(commit)) => {
                (commits::commit_list(std::slice::from_ref(commit), 1, 1))
                p.quiet {
                    @if is_first && !rollout.follows_restore { "This is the fleet's first version." }
                    @else { "Earlier commits are not available." }
                }
            }
            (None, None) => { p.quiet { "The version was deleted." } }
        }
        @for note in &overview.notes { p.quiet { (words::render_remark(note)) } }
        @if !settings.is_empty() {
            h3 { "Settings" }
            ul.commits { @for change in settings { li { (change) } } }
        }
    }
}

/// The bar with the effects of approving and rejecting, and the buttons that the visitor may use.
pub(super) fn decision_bar(
    visitor: &PageVisitor,
    rollout: &v1::Rollout,
    overview: &v1::RolloutOverview,
) -> Html {
    if !needs_approval(rollout) {
        return html! {};
    }
    let may_control = visitor.may(AccessVerb::Rollout, &rollout.team);
    let approve = may_control.then(|| actions::approve_form(visitor, rollout));
    let approve = approve.flatten();
    let refusal = rollout.waiting.as_ref().filter(|on| on.kind == "approval");
    let refusal = refusal.map_or("", |waiting| waiting.refusal.as_str());
    let path = format!("/rollouts/{}", rollout.id);
    html! {
        div.decision {
            div {
                h2.unseen { "Decision" }
                p { b { "Approve: " } (overview.approve_effect) }
                p.quiet { b { "Reject: " } (overview.reject_effect) }
                @if approve.is_none() && visitor.form.is_some() {
                    p.note {
                        @if may_control { "Another" } @else { "An" }
                        " operator of " a href={ "/teams/" (rollout.team) } { "team " (rollout.team) } " must approve"
                        @if may_control && !refusal.is_empty() { ": " (words::render_message(refusal)) } "."
                    }
                }
            }
            div.acts {
                @if visitor.form.is_none() {
                    a.main href={ "/sign-in?to=" (session::encode_return_path(&path)) } { "Sign in to decide" }
                }
                @if let Some(approve) = &approve { (approve) }
                @if may_control { (actions::reject_button(visitor, rollout, &overview.reject_effect)) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_track_marks_the_current_stop_and_counts_its_soak_down() {
        let stop = |title: &str, state: &str, until_ms: u64| v1::TrackStop {
            title: title.into(),
            state: state.into(),
            until_ms,
            ..v1::TrackStop::default()
        };
        let stops = [
            stop("Build", "done", 0),
            stop("Canary", "running", 5000),
            stop("<hook>", "pending", 0),
        ];
        let text = progress_track(&stops).into_string();
        assert_eq!(text.matches("aria-current").count(), 1, "{text}");
        for part in ["until 00:00:05", "data-state=\"pending\"", "&lt;hook&gt;"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn a_change_of_settings_lists_them_and_no_commit() {
        let rollout = v1::Rollout {
            from: "web:1".into(),
            to: "web:1".into(),
            to_revision: 2,
            settings: vec!["changes env.LOG".into()],
            ..v1::Rollout::default()
        };
        let text = changes_section(&rollout, &v1::RolloutOverview::default()).into_string();
        for part in ["stays the same", "changes env.LOG", "to_revision=2"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
