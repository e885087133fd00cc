//! The deployment board: a row for each service, with its fleets in rollout order.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Html, html};
use oast_model::fleet::VersionRef;
use oast_model::principal::AccessVerb;
use oast_proto::v1;

use super::grid;
use crate::web::list::{ListPage, ListQuery};
use crate::web::teams::visitor::PageVisitor;
use crate::web::{actions, commits, words};

/// Services on one page.
const SERVICES: usize = 12;
/// Commits listed in the dialog of a promotion.
const PROMOTED_COMMITS: usize = 5;

/// What the board shows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BoardData<'a> {
    pub(crate) board: &'a v1::Board,
    pub(crate) fleets: &'a [v1::Fleet],
    pub(crate) pipelines: &'a [v1::Pipeline],
    pub(crate) list: &'a ListQuery,
}

/// Draws the Promote button of a fleet, given the fleet before it.
type PromoteButton<'a> = &'a dyn Fn(&v1::BoardCell, &v1::Fleet, &v1::Fleet) -> Html;
/// Finds the details of the rollback that a fleet last went through.
type LastRollback<'a> = &'a dyn Fn(&v1::Fleet) -> Option<String>;

pub(crate) async fn board_section(visitor: &PageVisitor, data: BoardData<'_>) -> Html {
    // Only the rollbacks of the displayed services are read.
    let mut rollbacks = BTreeMap::new();
    for service in shown_services(data).items {
        for cell in &service.cells {
            let details = visitor
                .api
                .fleets
                .last_rollback(&visitor.caller, &cell.fleet)
                .await;
            rollbacks.insert(cell.fleet.as_str(), details);
        }
    }
    draw_board(
        data,
        &super::fleet::no_fleets_note(visitor),
        &|cell, fleet, previous| promote_button(visitor, cell, fleet, previous),
        &|fleet| rollbacks.get(fleet.name.as_str()).cloned().flatten(),
    )
}

fn shown_services(data: BoardData<'_>) -> ListPage<'_, v1::BoardService> {
    data.list.select(&data.board.services, SERVICES, |service| {
        let mut names = vec![&*service.team, &*service.image, &*service.pipeline];
        names.extend(service.cells.iter().map(|cell| cell.fleet.as_str()));
        names.join(" ")
    })
}

fn draw_board(
    data: BoardData<'_>,
    no_fleets: &Html,
    promote: PromoteButton<'_>,
    rollback: LastRollback<'_>,
) -> Html {
    let fleets = data.fleets.iter().map(|one| (one.name.as_str(), one));
    let fleets: BTreeMap<&str, &v1::Fleet> = fleets.collect();
    let pipelines = data.pipelines.iter();
    let pipelines: BTreeMap<(&str, &str), &v1::Pipeline> = pipelines
        .map(|one| ((one.team.as_str(), one.name.as_str()), one))
        .collect();
    let services = &data.board.services;
    let page = shown_services(data);
    html! {
        div.title { h2 { "Services" } (page.controls("Service, fleet or team")) }
        @if services.is_empty() { (no_fleets) }
        ul.board { @for service in &page.items {
            li {
                @let key = (service.team.as_str(), service.pipeline.as_str());
                (service_heading(service, pipelines.get(&key).copied()))
                ol.turns { @for turn in service.cells.chunk_by(|a, b| a.turn == b.turn) {
                    li { @for cell in turn { @if let Some(fleet) = fleets.get(cell.fleet.as_str()) {
                        div.stage {
                            @if let Some(previous) = fleets.get(cell.previous_fleet.as_str()) {
                                div.gap { (fleet_lead_label(cell, fleet, previous)) (promote(cell, fleet, previous)) }
                            }
                            (fleet_cell(cell, fleet, rollback(fleet).as_deref()))
                        }
                        // One line per fleet, so that a live page sends only those that changed.
                        "\n"
                    } } }
                } }
            }
        } }
        (page.footer())
    }
}

fn service_heading(service: &v1::BoardService, pipeline: Option<&v1::Pipeline>) -> Html {
    let newest = pipeline.and_then(|pipeline| pipeline.branches.first());
    // A run that waits for a rollout has that rollout's status, which its cell shows.
    let is_own = |status: &&v1::StatusSummary| !["notice", "warning"].contains(&&*status.level);
    html! {
        div.service {
            h3 {
                @if service.pipeline.is_empty() { (service.image) }
                @else { a.row href={ "/pipelines/" (service.team) "/" (service.pipeline) } { (service.image) } }
            }
            p.quiet { (service.team) }
            @if let Some(branch) = newest { @if let Some(status) = branch.status.as_ref().filter(is_own) {
                a.last-run href={ "/runs/" (branch.run) } title="Newest run" { (words::status_label(status)) }
            } }
        }
    }
}

fn running_versions(fleet: &v1::Fleet) -> BTreeSet<&str> {
    let versions = fleet.instances.iter().map(|one| one.version.as_str());
    versions.filter(|version| !version.is_empty()).collect()
}

/// Whether instances have left the stable version, or may have after a restore, and no rollout is
/// taking them anywhere.
fn has_drifted(fleet: &v1::Fleet) -> bool {
    (fleet.active_rollout.is_empty() || fleet.target.is_empty())
        && running_versions(fleet)
            .iter()
            .any(|version| *version != fleet.good || !fleet.restore.is_empty())
}

/// How far the fleet before a cell is ahead of it.
fn fleet_lead_label(cell: &v1::BoardCell, fleet: &v1::Fleet, previous: &v1::Fleet) -> Html {
    let same = match has_drifted(fleet) || has_drifted(previous) {
        true => "same stable version",
        false => "in sync",
    };
    let text = match &cell.distance {
        Some(range) if range.added_count > 0 && range.removed_count == 0 => {
            format!("{} ahead", range.describe_count(range.added_count))
        }
        Some(range) if range.added_count == 0 && range.removed_count > 0 => {
            format!("{} behind", range.describe_count(range.removed_count))
        }
        Some(range) if range.is_empty() => "same commit".to_owned(),
        Some(range) => range.summary(),
        None => "another version".to_owned(),
    };
    html! {
        i aria-hidden="true" {}
        span.unseen { (previous.name) ": " }
        @if !fleet.restore.is_empty() || !previous.restore.is_empty() { span.quiet { "unknown since the restore" } }
        @else if previous.good.is_empty() { span.quiet { "not deployed" } }
        @else if cell.version.is_empty() { span.quiet { "first version" } }
        @else if previous.good == cell.version { span.quiet { (same) } }
        @else { a href=(words::compare_path(&cell.version, &previous.good)) { (text) } }
    }
}

fn promote_button(
    visitor: &PageVisitor,
    cell: &v1::BoardCell,
    fleet: &v1::Fleet,
    previous: &v1::Fleet,
) -> Html {
    let Ok(version) = previous.promotable.parse::<VersionRef>() else {
        return html! {};
    };
    let own = cell.version.parse::<VersionRef>().ok();
    let is_newer = own.is_none_or(|own| own.image != version.image || own.number < version.number);
    let is_idle =
        fleet.active_rollout.is_empty() && fleet.requested.is_empty() && fleet.restore.is_empty();
    if !is_newer || !is_idle || !visitor.may(AccessVerb::Rollout, &fleet.team) {
        return html! {};
    }
    let changes = html! { @if let Some(range) = &cell.distance {
        (commits::commit_list(&range.added, range.added_count, PROMOTED_COMMITS))
    } };
    actions::promotion_button(visitor, fleet, &previous.name, &version, &changes)
}

fn fleet_cell(cell: &v1::BoardCell, fleet: &v1::Fleet, rollback: Option<&str>) -> Html {
    let class = fleet
        .status
        .as_ref()
        .map(|status| words::status_symbol_and_class(status).1);
    let has_changes = !fleet.previous_good.is_empty() && fleet.previous_good != cell.version;
    // A rollback continues during a freeze.
    let is_stopped = fleet.frozen.is_some()
        && fleet.rollout_status.as_ref().is_some_and(|status| {
            matches!(
                status.state.as_str(),
                "frozen" | "paused" | "awaiting_approval"
            )
        });
    html! {
        div.cell data-level=[class] data-fleet=(fleet.name) {
            div.title {
                h4 { a.row href={ "/fleets/" (fleet.name) } { (fleet.name) } }
                @if let Some(status) = &fleet.status { (words::status_label(status)) }
            }
            @if has_drifted(fleet) {
                p.reason {
                    "Instances run"
                    @for version in running_versions(fleet) { " " (words::version_link(version)) }
                    @if !cell.version.is_empty() { ". The stable release is:" }
                }
            }
            @if let Some(commit) = &cell.commit {
                div.headline {
                    p.subject title=(commit.subject) { (commits::commit_title(commit)) }
                    @if has_changes {
                        a href=(words::compare_path(&fleet.previous_good, &cell.version)) { "Changes" }
                    }
                }
            }
            @if !fleet.restore.is_empty() { p.quiet { "The stable release is unknown since the restore" } }
            @else if cell.version.is_empty() { p.quiet { "No stable release yet" } }
            @else {
                p.meta {
                    (words::release_link(&cell.version, cell.revision))
                    @if let Some(commit) = &cell.commit { span { (commits::commit_byline(commit)) } }
                    @if cell.since_ms > 0 { (words::past_time(cell.since_ms)) }
                }
            }
            @if let Some(details) = rollback { p.reason { "Rolled back to " (words::render_typed(details)) } }
            @if let Some(frozen) = &fleet.frozen { p.reason { "Frozen by " (frozen.by) ": " (words::render_typed(&frozen.reason)) } }
            @if !fleet.active_rollout.is_empty() {
                a.incoming href={ "/rollouts/" (fleet.active_rollout) } {
                    @match &cell.incoming_commit {
                        Some(commit) => {
                            @if is_stopped { "Next: " } @else { "Deploying: " }
                            (commits::commit_title(commit))
                            @if !commit.branch.is_empty() { " (" (commit.branch) ")" }
                        }
                        None => { "Rollout " (fleet.active_rollout) }
                    }
                }
            }
            (grid::compact_grid(fleet))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fleet(name: &str, good: &str) -> v1::Fleet {
        v1::Fleet {
            name: name.into(),
            good: good.into(),
            ..v1::Fleet::default()
        }
    }

    #[test]
    fn a_row_has_a_column_for_each_rollout_step_with_commits_and_distances() {
        let cell = |fleet: &str, turn: u32, version: &str| v1::BoardCell {
            fleet: fleet.into(),
            turn,
            previous_fleet: if turn > 1 { "qa" } else { "" }.into(),
            version: version.into(),
            commit: Some(v1::Commit {
                subject: format!("Build <{version}>"),
                author: "Ann <ann@example.com>".into(),
                ..v1::Commit::default()
            }),
            distance: Some(v1::CommitRange {
                added_count: 2,
                complete: true,
                ..v1::CommitRange::default()
            }),
            ..v1::BoardCell::default()
        };
        let board = v1::Board {
            services: vec![v1::BoardService {
                team: "pay".into(),
                image: "web".into(),
                pipeline: "site".into(),
                cells: vec![
                    cell("qa", 1, "web:3"),
                    cell("eu", 2, "web:1"),
                    cell("us", 2, "web:3"),
                ],
            }],
        };
        let fleets = [("qa", "web:3"), ("eu", "web:1"), ("us", "web:3")];
        let data = BoardData {
            board: &board,
            fleets: &fleets.map(|(name, good)| fleet(name, good)),
            pipelines: &[],
            list: &ListQuery::default(),
        };
        let text = draw_board(data, &html! {}, &|_, _, _| html! {}, &|_| None).into_string();
        assert_eq!(text.matches("<li><div class=\"stage\">").count(), 2);
        for part in [
            "href=\"/pipelines/pay/site\"",
            "Build &lt;web:1&gt;",
            ">Ann<",
            "href=\"/compare?from=web:1&amp;to=web:3\">2 commits ahead<",
            "in sync",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn a_card_names_the_versions_that_serve_instead_of_the_stable_one() {
        let cell = v1::BoardCell {
            version: "web:1".into(),
            ..v1::BoardCell::default()
        };
        for (version, is_named) in [("web:1", false), ("web:3", true)] {
            let fleet = v1::Fleet {
                instances: vec![v1::Instance {
                    version: version.into(),
                    ..v1::Instance::default()
                }],
                ..fleet("qa", "web:1")
            };
            let text = fleet_cell(&cell, &fleet, None).into_string();
            assert_eq!(text.contains("Instances run <a"), is_named, "{text}");
            let lead = fleet_lead_label(&cell, &fleet, &fleet).into_string();
            assert_eq!(lead.contains("in sync"), !is_named, "{lead}");
        }
    }

    #[test]
    fn a_restored_fleet_shows_only_what_its_instances_run() {
        let kept = v1::Fleet {
            restore: "kept".into(),
            instances: vec![v1::Instance {
                version: "web:1".into(),
                ..v1::Instance::default()
            }],
            ..fleet("qa", "web:1")
        };
        let cell = v1::BoardCell::default();
        let text = fleet_cell(&cell, &kept, None).into_string();
        for part in ["Instances run <a", "unknown since the restore"] {
            assert!(text.contains(part), "{part} in {text}");
        }
        let managed = fleet("prod", "web:2");
        for (fleet, previous) in [(&kept, &managed), (&managed, &kept)] {
            let lead = fleet_lead_label(&cell, fleet, previous).into_string();
            assert!(lead.contains("unknown since the restore"), "{lead}");
        }
    }

    #[test]
    fn a_frozen_fleet_is_deploying_only_while_its_rollout_moves() {
        let cell = v1::BoardCell {
            incoming_commit: Some(v1::Commit::default()),
            ..v1::BoardCell::default()
        };
        for (state, label) in [("frozen", "Next: "), ("rolling_back", "Deploying: ")] {
            let fleet = v1::Fleet {
                active_rollout: "ro-1".into(),
                frozen: Some(v1::Signed::default()),
                rollout_status: Some(v1::StatusSummary {
                    state: state.into(),
                    ..v1::StatusSummary::default()
                }),
                ..fleet("qa", "web:2")
            };
            let text = fleet_cell(&cell, &fleet, None).into_string();
            assert!(text.contains(label), "{text}");
        }
    }
}
