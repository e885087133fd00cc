//! `/fleets` and `/fleets/<name>`: what every instance runs, and whether it serves.

use std::collections::BTreeMap;

use maud::{Markup, html};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::fleets_server::Fleets;
use tonic::{Code, Status};

use super::actions::{PageAction, button, promote_version, roll_back};
use super::page::PageContent;
use super::visitor::PageVisitor;
use super::{commands, diagnosis, log_links, rollout, words};
use crate::api::ApiService;

/// Up to this many instances are drawn as large, labelled squares. Larger fleets get small ones.
const LARGE_MAX: usize = 60;
/// Maximum number of instances listed as having a problem.
const TROUBLED: usize = 20;

/// Every fleet that the visitor may see. Without a leader, fleets are shown as declared and their
/// instances as unobserved.
pub(super) async fn all(api: &ApiService, visitor: &PageVisitor) -> Result<Vec<v1::Fleet>, Status> {
    let asked = v1::ListFleetsRequest::default();
    match api.list_fleets(visitor.api_request(asked)).await {
        Ok(fleets) => Ok(fleets.into_inner().fleets),
        Err(status) if status.code() == Code::Unavailable => {
            let view = api.farm.view();
            let fleets = view.fleets().iter().map(|(_, fleet)| fleet);
            let seen = fleets.filter(|fleet| visitor.caller.can_view(&fleet.spec.team));
            Ok(seen.map(|fleet| api.fleet(fleet)).collect())
        }
        Err(status) => Err(status),
    }
}

pub(super) async fn load_all(
    api: &ApiService,
    visitor: &PageVisitor,
) -> Result<PageContent, Status> {
    let fleets = all(api, visitor).await?;
    let body = html! {
        h1 { "Fleets" }
        @if fleets.is_empty() {
            p.empty { "No fleet yet. " code { "oast apply -f fleet.yaml" } " makes one." }
        }
        div.cards { @for fleet in &fleets { (card(fleet)) } }
    };
    Ok(PageContent::new("Fleets", "/fleets").with("fleets", body))
}

pub(super) async fn load(
    api: &ApiService,
    visitor: &PageVisitor,
    name: &str,
) -> Result<PageContent, Status> {
    let asked = v1::GetFleetRequest {
        fleet: name.to_owned(),
    };
    let fleet = api
        .get_fleet(visitor.api_request(asked))
        .await?
        .into_inner();
    let asked = v1::ListRolloutsRequest {
        fleet: name.to_owned(),
        page_size: 20,
        ..v1::ListRolloutsRequest::default()
    };
    let rollouts = api
        .list_rollouts(visitor.api_request(asked))
        .await?
        .into_inner();
    let may = visitor.may(AccessVerb::Rollout, &fleet.team);
    let freeze = if fleet.frozen.is_some() {
        PageAction::Thaw
    } else {
        PageAction::Freeze
    };
    let acts = html! {
        @if may { (promote_version(visitor, &fleet)) }
        @if may && !fleet.previous_good.is_empty() && !rollouts.rollouts.iter().any(is_rolling_back) {
            (roll_back(visitor, &fleet, &fleet.previous_good))
        }
        @if may { (button(visitor, PageAction::Restart, &fleet.name, fleet.seq)) }
        @if may { (button(visitor, freeze, &fleet.name, fleet.seq)) }
    };
    let [usage, failures] = diagnosis::of_fleet(api, visitor, &fleet.name).await;
    let content = page(&fleet, &rollouts.rollouts, &acts)
        .with_after("instances", "usage", usage)
        .with_after("usage", "failures", failures);
    let asked = v1::ListCommandsRequest {
        fleet: name.to_owned(),
    };
    let executions = api.list_commands(visitor.api_request(asked)).await?;
    let content = content.with("commands", commands::history(executions.get_ref()));
    Ok(match log_links::options(api, &fleet) {
        Some(logs) => content.with("logs", log_links::of_fleet(&logs, &fleet)),
        None => content,
    })
}

/// Whether a rollback is already in progress.
fn is_rolling_back(rollout: &v1::Rollout) -> bool {
    !rollout.ended && (rollout.back || rollout.phase == "rolling_back")
}

fn page(fleet: &v1::Fleet, rollouts: &[v1::Rollout], acts: &Markup) -> PageContent {
    let about = html! {
        p.crumb { a href="/fleets" { "Fleets" } " / " (fleet.name) }
        div.title { h1 { (fleet.name) } div.acts { (acts) } }
        (facts(fleet))
    };
    let history = html! {
        h2 { "Rollouts" }
        @if rollouts.is_empty() { p.empty { "None yet." } } @else { (rollout::table(rollouts)) }
    };
    PageContent::new(&fleet.name, "/fleets")
        .with("about", about)
        .with("instances", instances(fleet))
        .with("scaling", super::scaling::section(fleet))
        .with("history", history)
}

fn facts(fleet: &v1::Fleet) -> Markup {
    html! {
        dl.facts {
            @if let Some(status) = &fleet.status {
                dt { "Status" } dd { (words::status(status)) " " span.quiet { (words::message(&status.reason)) } }
            }
            @if !fleet.target.is_empty() { dt { "Target" } dd { (words::release(&fleet.target, fleet.target_revision)) } }
            @if !fleet.good.is_empty() && (fleet.good != fleet.target || fleet.good_revision != fleet.target_revision) {
                dt { "Stable version" } dd { (words::release(&fleet.good, fleet.good_revision)) }
            }
            @if !fleet.barred.is_empty() {
                dt { "Blocked versions" } dd { @for barred in &fleet.barred { (words::version(barred)) " " } }
            }
            @if !fleet.blocked_revisions.is_empty() {
                dt { "Blocked settings" } dd { @for revision in &fleet.blocked_revisions { "+" (revision) " " } }
            }
            @if !fleet.unreleased_settings.is_empty() {
                dt { @if fleet.settings_queued { "Next settings" } @else { "Not rolled out" } }
                dd { (fleet.unreleased_settings.join(", ")) }
            }
            @if !fleet.outdated_secrets.is_empty() {
                dt { "Outdated secrets" }
                dd { (fleet.outdated_secrets.join(", ")) " " span.quiet { "A restart rolls their new versions out." } }
            }
            @if !fleet.active_rollout.is_empty() {
                dt { "Rollout" }
                dd {
                    a href={ "/rollouts/" (fleet.active_rollout) } { (fleet.active_rollout) }
                    @if let Some(status) = &fleet.rollout_status { " " (words::status(status)) }
                }
            } @else if !fleet.last_rollout.is_empty() {
                dt { "Last rollout" }
                dd {
                    a href={ "/rollouts/" (fleet.last_rollout) } { (fleet.last_rollout) } " "
                    (words::phase(&fleet.last_phase))
                }
            }
            @if !fleet.policy.is_empty() { dt { "Policy" } dd { (fleet.policy.join(" · ")) } }
            @if !fleet.listen.is_empty() { dt { "Address" } dd { code { (fleet.listen) } } }
            dt { "Team" } dd { (fleet.team) }
        }
        @if let Some(frozen) = &fleet.frozen {
            p.note { "❄ Frozen by " (frozen.by) ": " (frozen.reason) ". No new batch begins." }
        }
        @if !fleet.requested.is_empty() { p.quiet { "Next: " (fleet.requested) } }
        @if !fleet.dropped.is_empty() { p.note { "Request dropped: " (words::message(&fleet.dropped)) } }
        // If the rollout is waiting, its wait reason is shown instead.
        @if !fleet.note.is_empty() && fleet.waiting.is_none() { p.note { (words::message(&fleet.note)) } }
    }
}

/// A fleet's card in a list of fleets.
pub(super) fn card(fleet: &v1::Fleet) -> Markup {
    html! {
        article.card {
            div.title {
                h2 { a.row href={ "/fleets/" (fleet.name) } { (fleet.name) } }
                span.quiet { (fleet.team) }
                @if fleet.observed { span.count { (fleet.serving) " of " (fleet.total) " in service" } }
            }
            (grid(fleet))
            (facts(fleet))
        }
    }
}

/// The symbol and label of an instance's condition.
fn state(instance: &v1::Instance) -> (&'static str, &str) {
    let mark = match instance.condition.as_str() {
        "serving" => "",
        "drained" => "⇣",
        "unhealthy" => "!",
        "creating" => "…",
        "missing" => "·",
        "stopped" => "□",
        "failed" => "✖",
        // A leader of an earlier version sends no condition.
        _ => return ("?", &instance.state),
    };
    (mark, &instance.condition)
}

/// The grid with its summary, and the instances that have problems.
pub(super) fn instances(fleet: &v1::Fleet) -> Markup {
    let fine = ["serving", "creating", "drained", "missing"];
    let troubled = fleet.instances.iter();
    let troubled = troubled.filter(|instance| !fine.contains(&state(instance).1));
    let troubled: Vec<_> = troubled.take(TROUBLED).collect();
    html! {
        h2 { "Instances" @if fleet.observed { " " span.count { (fleet.serving) " of " (fleet.total) " in service" } } }
        (grid(fleet))
        @if !troubled.is_empty() {
            ul.troubled { @for instance in troubled { li {
                b { a href={ "/fleets/" (fleet.name) "/instances/" (instance.name) } { (instance.name) } } " " (state(instance).1) " "
                (words::release(&instance.version, instance.settings_revision)) " " span.quiet { (instance.note) }
            } } }
        }
    }
}

fn grid(fleet: &v1::Fleet) -> Markup {
    if !fleet.observed {
        return html! { p.empty { (fleet.total) " instances, not observed at the moment" } };
    }
    let large = fleet.instances.len() <= LARGE_MAX;
    let said = summary(&fleet.instances);
    html! {
        div.grid.small[!large] role="img" aria-label=(said) {
            // One line per instance, so that a live page sends only those that changed.
            @for instance in &fleet.instances { (square(instance, large)) "\n" }
        }
        p.legend { (said) }
    }
}

fn square(instance: &v1::Instance, large: bool) -> Markup {
    let (mark, word) = state(instance);
    let release = instance.release_name();
    let version = match release.as_str() {
        "" => "no version",
        version => version,
    };
    let number = instance.version.rsplit(':').next().unwrap_or_default();
    html! {
        span.(word).(words::colour(&release)) title={ (instance.name) ": " (version) ", " (word) } {
            @if large { b { (number) } }
            (mark)
        }
    }
}

/// `4 on web:3, 2 on web:2; 1 drained`.
fn summary(instances: &[v1::Instance]) -> String {
    let mut versions: BTreeMap<String, usize> = BTreeMap::new();
    let mut states: BTreeMap<&str, usize> = BTreeMap::new();
    for instance in instances {
        if !instance.version.is_empty() {
            *versions.entry(instance.release_name()).or_default() += 1;
        }
        let word = state(instance).1;
        if word != "serving" {
            *states.entry(word).or_default() += 1;
        }
    }
    let on = versions
        .iter()
        .map(|(on, count)| format!("{count} on {on}"));
    let on = on.collect::<Vec<_>>().join(", ");
    let are = states.iter().map(|(are, count)| format!("{count} {are}"));
    let are = are.collect::<Vec<_>>().join(", ");
    match (on.is_empty(), are.is_empty()) {
        (false, false) => format!("{on}; {are}"),
        _ => on + &are,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(name: &str, version: &str, condition: &str) -> v1::Instance {
        v1::Instance {
            name: name.into(),
            version: version.into(),
            condition: condition.into(),
            ..v1::Instance::default()
        }
    }

    #[test]
    fn a_grid_says_in_words_what_it_shows() {
        let fleet = v1::Fleet {
            observed: true,
            total: 3,
            serving: 1,
            instances: vec![
                instance("a-0", "web:3", "serving"),
                instance("a-1", "web:2", "unhealthy"),
                instance("a-2", "", "missing"),
            ],
            ..v1::Fleet::default()
        };
        assert_eq!(
            summary(&fleet.instances),
            "1 on web:2, 1 on web:3; 1 missing, 1 unhealthy"
        );
        let text = instances(&fleet).into_string();
        for part in [
            "1 of 3 in service",
            "a-1: web:2, unhealthy",
            "a-2: no version, missing",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn what_nobody_watches_is_not_shown_as_broken() {
        let fleet = v1::Fleet {
            total: 6,
            ..v1::Fleet::default()
        };
        assert!(
            grid(&fleet)
                .into_string()
                .contains("6 instances, not observed")
        );
    }
}
