//! The rollback dialog, and the banner that a rollback leaves on its fleet's page.

use std::time::Duration;

use futures_util::future::join_all;
use maud::{Html, html};
use oast_ledger::state::FleetRecord;
use oast_model::fleet::VersionRef;
use oast_model::principal::AccessVerb;
use oast_proto::v1;

use crate::api::sources::commits::visible_version;
use crate::ledger_client::FarmView;
use crate::web::actions::{self, PageAction};
use crate::web::teams::visitor::PageVisitor;
use crate::web::{commits, offers, words};

/// How long the page waits for the commits that each choice removes.
const COMMITS_PATIENCE: Duration = Duration::from_millis(25);
/// Commits listed for one choice.
const LISTED_COMMITS: usize = 5;

/// A release that the dialog offers.
#[derive(Debug, Default)]
struct RollbackChoice {
    version: String,
    revision: u64,
    commit: v1::Commit,
    /// Its longest time in service on this fleet.
    ran_for: Option<Duration>,
    /// From the fleet's target to this version.
    changes: Option<v1::CommitRange>,
}

/// The button with its dialog; nothing if the visitor cannot roll the fleet back.
pub(crate) async fn rollback_dialog(visitor: &PageVisitor, fleet: &v1::Fleet) -> Html {
    let view = visitor.api.farm.view();
    let record = view.fleets().get(fleet.name.as_str());
    let Some(record) = record.filter(|_| visitor.may(AccessVerb::Rollout, &fleet.team)) else {
        return html! {};
    };
    let mut loading = Vec::new();
    for version in view.rollback_choices(record) {
        let name = version.to_string();
        if offers::is_offered(visitor, PageAction::RollBack, &fleet.name, &name) {
            loading.push(load_choice(visitor, &view, record, version));
        }
    }
    let choices = join_all(loading).await;
    if choices.is_empty() {
        return html! {};
    }
    let fields = html! {
        (choice_fields(fleet, &choices))
        label { span { "Reason" } input name="reason" maxlength="200" autocomplete="off" required; }
    };
    let (action, name) = (PageAction::RollBack, &fleet.name);
    let submit = format!("Roll back {name}");
    let form = actions::action_form(visitor, action, (name, fleet.seq), &fields, &submit);
    actions::dialog_button(&format!("act-roll-back-{name}"), "Roll back", form)
}

async fn load_choice(
    visitor: &PageVisitor,
    view: &FarmView,
    fleet: &FleetRecord,
    version: VersionRef,
) -> RollbackChoice {
    let (api, caller) = (&visitor.api, &visitor.caller);
    let to = visible_version(view, caller, &version);
    let from = fleet.target.as_ref();
    let from = from.and_then(|target| visible_version(view, caller, &target.version));
    let changes = match from.zip(to) {
        Some((from, to)) => {
            api.commits
                .commits_between(view, caller, from, to, COMMITS_PATIENCE)
                .await
        }
        None => None,
    };
    let commit = match to {
        Some(to) => api.commits.commit_of(view, caller, to).await,
        None => v1::Commit::default(),
    };
    RollbackChoice {
        version: version.to_string(),
        revision: view.rollback_revision(fleet, &version).0,
        commit,
        ran_for: fleet.time_on(&version, api.farm.clock().wall()),
        changes,
    }
}

/// The first choice is selected. The style sheet shows the commits of only the selected one.
fn choice_fields(fleet: &v1::Fleet, choices: &[RollbackChoice]) -> Html {
    html! {
        fieldset {
            legend {
                "Roll " (fleet.name) " back"
                @if !fleet.target.is_empty() { " from " (oast_proto::release::release_name(&fleet.target, fleet.target_revision)) }
                " to:"
            }
            @for (place, choice) in choices.iter().enumerate() { div.choice {
                label {
                    input type="radio" name="version" value=(choice.version) checked[place == 0];
                    span {
                        b { (commits::commit_title(&choice.commit)) }
                        span.quiet {
                            (oast_proto::release::release_name(&choice.version, choice.revision)) " "
                            (commits::commit_byline(&choice.commit))
                            @if let Some(time) = choice.ran_for { ", was in service for " (rough_span(time)) }
                        }
                    }
                }
                div.effect {
                    @let is_abort = !fleet.active_rollout.is_empty() && choice.version == fleet.good;
                    p {
                        @if is_abort { "Replaces the changed instances" }
                        @else { "Replaces " (words::format_count(fleet.total as usize, "instance")) }
                        @match choice.changes.as_ref().filter(|range| range.removed_count > 0) {
                            Some(range) => { " and removes " (range.describe_count(range.removed_count)) ":" }
                            None => { "." }
                        }
                    }
                    @if let Some(warning) = fleet.rollback_warnings.get(&choice.version) {
                        p.note { "Warning: " (words::render_message(warning)) "." }
                    }
                    @if let Some(range) = &choice.changes {
                        (commits::commit_list(&range.removed, range.removed_count, LISTED_COMMITS))
                    }
                }
            } }
        }
        @if !fleet.active_rollout.is_empty() { p.note { "This stops rollout " (fleet.active_rollout) "." } }
        @if fleet.frozen.is_none() { p.note { "The next run deploys again, unless you freeze the fleet." } }
    }
}

/// A time that changes at most once a minute, so that a live page is not sent again and again.
fn rough_span(time: Duration) -> String {
    match time.as_secs() / 60 {
        0 => "less than a minute".to_owned(),
        minutes @ 1..120 => format!("{minutes} min"),
        minutes @ 120..2880 => format!("{} h", minutes / 60),
        minutes => format!("{} days", minutes / 1440),
    }
}

/// Who rolled a fleet back and why, if its newest rollout is such a rollback.
pub(crate) fn rollback_banner(newest: Option<&v1::Rollout>) -> Html {
    let rollback = newest.filter(|rollout| rollout.phase != "failed");
    let rollback = rollback.filter(|rollout| !rollout.rollback_details.is_empty());
    html! { @if let Some(rollout) = rollback {
        p.banner role="status" {
            "↩ " @if rollout.ended { "Rolled" } @else { "Rolling" } " back to " (words::render_typed(&rollout.rollback_details)) " "
            a href={ "/rollouts/" (rollout.id) } { (rollout.id) }
        }
    } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_choice_is_selected_and_each_says_what_it_removes() {
        let fleet = v1::Fleet {
            name: "web".into(),
            total: 4,
            good: "web:2".into(),
            target: "web:3".into(),
            active_rollout: "ro-9".into(),
            ..v1::Fleet::default()
        };
        let choice = |version: &str, removed_count: u32| RollbackChoice {
            version: version.into(),
            ran_for: Some(Duration::from_secs(3 * 86_400)),
            changes: Some(v1::CommitRange {
                removed_count,
                complete: true,
                ..v1::CommitRange::default()
            }),
            ..RollbackChoice::default()
        };
        let text = choice_fields(&fleet, &[choice("web:2", 1), choice("web:1", 3)]).into_string();
        assert_eq!(text.matches(" checked").count(), 1, "{text}");
        for part in [
            "value=\"web:2\" checked",
            "Replaces the changed instances and removes 1 commit:",
            "Replaces 4 instances and removes 3 commits:",
            "was in service for 3 days",
            "stops rollout ro-9",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
