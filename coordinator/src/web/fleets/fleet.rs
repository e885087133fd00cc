//! `/fleets` and `/fleets/<name>`: a service's status, live commit, figures, events, logs and instances.

use maud::{Html, html};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::diagnosis_server::Diagnosis as _;
use oast_proto::v1::fleets_server::Fleets;
use tonic::{Code, Status};

use super::{commands, diagnosis, events, figures, grid, log_links, logs};
use crate::api::ApiService;
use crate::web::actions::{PageAction, action_button, promote_version};
use crate::web::list::ListQuery;
use crate::web::page::PageContent;
use crate::web::rollouts::{rollback, rollout};
use crate::web::teams::visitor::PageVisitor;
use crate::web::{commits, words};

/// Fleets on one page.
const CARDS: usize = 12;
/// Maximum number of instances listed as having a problem.
const TROUBLED: usize = 20;

/// Every fleet that the visitor may see. Without a leader, fleets are shown as declared and their
/// instances as unobserved.
pub(crate) async fn load_visible_fleets(
    api: &ApiService,
    visitor: &PageVisitor,
) -> Result<Vec<v1::Fleet>, Status> {
    let request = v1::ListFleetsRequest::default();
    match api.fleets.list_fleets(visitor.api_request(request)).await {
        Ok(fleets) => Ok(fleets.into_inner().fleets),
        Err(status) if status.code() == Code::Unavailable => {
            let view = api.farm.view();
            let fleets = view.fleets().iter().map(|(_, fleet)| fleet);
            let visible_fleets = fleets.filter(|fleet| visitor.caller.can_view(&fleet.spec.team));
            Ok(visible_fleets
                .map(|fleet| api.fleets.fleet(fleet))
                .collect())
        }
        Err(status) => Err(status),
    }
}

/// What stands in for an empty list. After a restore, fleets that the state lacks may be running.
pub(crate) fn no_fleets_note(visitor: &PageVisitor) -> Html {
    let view = visitor.api.farm.view();
    let mut unknown = view.unknown_fleets();
    let may_lack_fleets =
        view.awaits_decision() || unknown.any(|(_, team, _)| visitor.caller.can_view(team));
    html! { p.empty {
        @if may_lack_fleets { "The restored state has no fleets." }
        @else { "There are no fleets yet. Create one with " code { "oast apply -f fleet.yaml" } "." }
    } }
}

pub(crate) async fn load_all(
    api: &ApiService,
    visitor: &PageVisitor,
    list: &ListQuery,
) -> Result<PageContent, Status> {
    let fleets = load_visible_fleets(api, visitor).await?;
    let page = list.select(&fleets, CARDS, |fleet| {
        format!("{} {}", fleet.team, fleet.name)
    });
    let body = html! {
        div.title { h1 { "Fleets" } a.count href="/delivery" { "Delivery metrics" } }
        (page.controls("Fleet or team"))
        @if fleets.is_empty() { (no_fleets_note(visitor)) }
        div.cards { @for fleet in &page.items { (fleet_card(fleet)) } }
        (page.footer())
    };
    Ok(PageContent::new("Fleets", "/fleets").with("fleets", body))
}

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    name: &str,
    hours: u32,
) -> Result<PageContent, Status> {
    let request = v1::GetFleetRequest {
        fleet: name.to_owned(),
    };
    let fleet = api
        .fleets
        .get_fleet(visitor.api_request(request))
        .await?
        .into_inner();
    let request = v1::ListRolloutsRequest {
        fleet: name.to_owned(),
        page_size: 20,
        ..v1::ListRolloutsRequest::default()
    };
    let rollouts = api
        .fleets
        .list_rollouts(visitor.api_request(request))
        .await?
        .into_inner();
    let may = visitor.may(AccessVerb::Rollout, &fleet.team);
    let freeze = if fleet.frozen.is_some() {
        PageAction::Thaw
    } else {
        PageAction::Freeze
    };
    let roll_back = match rollouts.rollouts.iter().any(is_rolling_back) {
        true => html! {},
        false => rollback::rollback_dialog(visitor, &fleet).await,
    };
    let acts = html! {
        @if may { (promote_version(visitor, &fleet)) }
        (roll_back)
        @if may { (action_button(visitor, PageAction::Restart, &fleet.name, fleet.seq)) }
        @if may { (action_button(visitor, freeze, &fleet.name, fleet.seq)) }
    };
    let overview = load_overview(api, visitor, name, hours).await?;
    let mut content = fleet_page(&fleet, &overview, hours, &rollouts.rollouts, &acts);
    let diagnosed = diagnosis::of_fleet(api, visitor, &fleet.name).await;
    if diagnosed.is_some() {
        content = content.with_still("journal", logs::logs_section(&fleet));
    }
    let [usage, failures] = diagnosed.unwrap_or_default();
    let content = content
        .with("instances", instances_section(&fleet))
        .with("usage", usage)
        .with("failures", failures)
        .with("scaling", super::scaling::scaling_section(&fleet))
        .with("history", rollouts_section(&rollouts.rollouts));
    let request = v1::ListCommandsRequest {
        fleet: name.to_owned(),
    };
    let executions = api
        .fleets
        .list_commands(visitor.api_request(request))
        .await?;
    let content = content.with("commands", commands::history_section(executions.get_ref()));
    Ok(match log_links::azure_log_options(api, &fleet) {
        Some(logs) => content.with("logs", log_links::of_fleet(&logs, &fleet)),
        None => content,
    })
}

/// Whether a rollback is already in progress.
fn is_rolling_back(rollout: &v1::Rollout) -> bool {
    !rollout.ended && (rollout.back || rollout.phase == "rolling_back")
}

/// The rest of the page does not depend on it, so a leader that cannot give it only causes a notice.
async fn load_overview(
    api: &ApiService,
    visitor: &PageVisitor,
    fleet: &str,
    hours: u32,
) -> Result<v1::FleetOverview, Status> {
    let request = visitor.api_request(v1::GetFleetOverviewRequest {
        fleet: fleet.to_owned(),
        hours,
    });
    match api.diagnosis.get_fleet_overview(request).await {
        Ok(overview) => Ok(overview.into_inner()),
        Err(status) if status.code() == Code::InvalidArgument => Err(status),
        Err(status) => Ok(v1::FleetOverview {
            notices: vec![format!("the leader gave no figures: {}", status.message())],
            ..v1::FleetOverview::default()
        }),
    }
}

fn fleet_page(
    fleet: &v1::Fleet,
    overview: &v1::FleetOverview,
    hours: u32,
    rollouts: &[v1::Rollout],
    acts: &Html,
) -> PageContent {
    let about = html! {
        p.crumb { a href="/fleets" { "Fleets" } " / " (fleet.name) }
        div.title { h1 { (fleet.name) } div.acts { (acts) } }
        (rollback::rollback_banner(rollouts.first()))
        (fleet_facts(fleet, Some(overview)))
    };
    PageContent::new(&fleet.name, "/fleets")
        .with("about", about)
        .with("figures", figures::charts_section(fleet, overview, hours))
        .with("events", events::events_section(fleet, rollouts))
        .with("releases", figures::releases_section(overview))
}

fn rollouts_section(rollouts: &[v1::Rollout]) -> Html {
    html! {
        h2 { "Rollouts" }
        @if rollouts.is_empty() { p.empty { "None yet." } } @else { (rollout::rollout_table(rollouts)) }
    }
}

fn live_commit(overview: &v1::FleetOverview) -> Html {
    html! { @if let Some(commit) = &overview.commit {
        dt { "Live" }
        dd {
            @if !commit.subject.is_empty() || commit.id.is_empty() { b { (commits::commit_title(commit)) } " " }
            span.quiet {
                (commits::commit_byline(commit))
                @if overview.deployed_at_ms > 0 { ", deployed " (words::past_time(overview.deployed_at_ms)) }
            }
        }
    } }
}

/// A card has no overview.
fn fleet_facts(fleet: &v1::Fleet, overview: Option<&v1::FleetOverview>) -> Html {
    let since = overview.and_then(|it| fleet.status_since_ms(it));
    // The rollout's state is shown only if it differs from the fleet's.
    let state = fleet.status.as_ref().map(|status| &status.state);
    let rollout_status = fleet.shown_rollout_status();
    let rollout_status = rollout_status.filter(|status| Some(&status.state) != state);
    let release = |version: &str, revision: u64| {
        html! {
            (words::release_link(version, revision))
            @if !fleet.restore.is_empty() && version == fleet.good { " (in the backup)" }
        }
    };
    html! {
        dl.facts {
            @if let Some(status) = &fleet.status {
                dt { "Status" } dd { (words::status_label(status)) " " span.quiet { (words::fleet_status_reason(status, fleet.waiting.as_ref())) } }
            }
            @if let Some(since) = since { dt { "Since" } dd { (words::past_time(since)) } }
            @if let Some(overview) = overview { (live_commit(overview)) }
            @if !fleet.target.is_empty() { dt { "Target" } dd { (release(&fleet.target, fleet.target_revision)) } }
            @if !fleet.good.is_empty() && (fleet.good != fleet.target || fleet.good_revision != fleet.target_revision) {
                dt { "Stable version" } dd { (release(&fleet.good, fleet.good_revision)) }
            }
            @if !fleet.barred.is_empty() {
                dt { "Blocked versions" } dd { @for barred in &fleet.barred { (words::version_link(barred)) " " } }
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
                dd { (fleet.outdated_secrets.join(", ")) " " span.quiet { "Restart the fleet to roll out the new secret versions." } }
            }
            @if !fleet.active_rollout.is_empty() {
                dt { "Rollout" }
                dd {
                    a href={ "/rollouts/" (fleet.active_rollout) } { (fleet.active_rollout) }
                    @if let Some(status) = &rollout_status { " " (words::status_label(status)) }
                }
            } @else if !fleet.last_rollout.is_empty() {
                dt { "Last rollout" }
                dd {
                    a href={ "/rollouts/" (fleet.last_rollout) } { (fleet.last_rollout) } " "
                    (words::phase_label(&fleet.last_phase))
                    @if !fleet.restore.is_empty() && fleet.last_phase != "failed" { " in the backup" }
                }
            }
            @if !fleet.policy.is_empty() { dt { "Policy" } dd { (fleet.policy.join(" · ")) } }
            @for domain in &fleet.domains {
                dt { "Domain" } dd { a href={ "https://" (domain) "/" } { (domain) } }
            }
            @if !fleet.listen.is_empty() { dt { "Address" } dd { code { (fleet.listen) } } }
            dt { "Team" } dd { (fleet.team) }
        }
        @if let Some(frozen) = &fleet.frozen {
            p.note { "❄ Frozen by " (frozen.by) ": " (words::render_typed(&frozen.reason)) ". No new batches will start." }
        }
        @if !fleet.requested.is_empty() { p.quiet { "Next: " (fleet.requested) } }
        @if !fleet.dropped.is_empty() { p.note { "Request dropped: " (words::render_message(&fleet.dropped)) } }
        // If the rollout is waiting, its wait reason is shown instead.
        @if !fleet.note.is_empty() && fleet.waiting.is_none() { p.note { (words::render_message(&fleet.note)) } }
    }
}

/// A fleet's card in a list of fleets.
pub(super) fn fleet_card(fleet: &v1::Fleet) -> Html {
    html! {
        article.card {
            div.title {
                h2 { a.row href={ "/fleets/" (fleet.name) } { (fleet.name) } }
                span.quiet { (fleet.team) }
                @if fleet.observed { span.count { (fleet.serving) " of " (fleet.total) " in service" } }
            }
            (grid::full_grid(fleet))
            (fleet_facts(fleet, None))
        }
    }
}

/// The grid with its summary, and the instances that have problems.
pub(crate) fn instances_section(fleet: &v1::Fleet) -> Html {
    let fine = ["serving", "creating", "drained", "missing"];
    let troubled = fleet.instances.iter();
    let troubled =
        troubled.filter(|instance| !fine.contains(&grid::condition_symbol_and_label(instance).1));
    let troubled: Vec<_> = troubled.take(TROUBLED).collect();
    html! {
        h2 { "Instances" @if fleet.observed { " " span.count { (fleet.serving) " of " (fleet.total) " in service" } } }
        (grid::full_grid(fleet))
        @if !troubled.is_empty() {
            ul.troubled { @for instance in troubled { li {
                b { a href={ "/fleets/" (fleet.name) "/instances/" (instance.name) } data-panel { (instance.name) } } " " (grid::condition_symbol_and_label(instance).1) " "
                (words::release_link(&instance.version, instance.settings_revision)) " " span.quiet { (instance.note) }
            } } }
        }
    }
}
