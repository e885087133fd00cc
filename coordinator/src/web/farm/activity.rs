//! `/activity`: who did what, newest first: runs, rollouts, versions, revocations.

use maud::{Html, html};

use oast_model::reason::released;
use oast_proto::v1;
use oast_proto::v1::fleets_server::Fleets;
use tonic::{Code, Status};

use crate::api::ApiService;
use crate::web::images::image;
use crate::web::list::{ListQuery, TABLE_ROWS};
use crate::web::page::PageContent;
use crate::web::runs::run_list;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// Number of runs and rollouts that are scanned.
const LOOKED: u32 = 100;
/// The number of newest events that are listed.
const EVENTS: usize = 200;

/// A user action or its result.
#[derive(Debug)]
struct ActivityEvent {
    at: u64,
    who: String,
    /// The phase that determines its symbol.
    mark: &'static str,
    what: String,
    page: String,
    why: String,
}

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    list: &ListQuery,
) -> Result<PageContent, Status> {
    let request = v1::ListRunsRequest {
        page_size: LOOKED,
        ..v1::ListRunsRequest::default()
    };
    let runs = api
        .runs
        .list_runs_locally(&visitor.caller, request)
        .await?
        .1
        .runs;
    let request = v1::ListRolloutsRequest {
        page_size: LOOKED,
        ..v1::ListRolloutsRequest::default()
    };
    let rollouts = api
        .fleets
        .list_rollouts(visitor.api_request(request))
        .await?
        .into_inner();
    let images = image::load_images(api, visitor).await?;
    let events = activity_events(&runs, &rollouts.rollouts, &images);
    let page = PageContent::new("Activity", "/activity").with("events", event_list(&events, list));
    match api
        .operator
        .audit(visitor.caller.clone(), v1::ListAuditRequest::default())
        .await
    {
        Ok(audit) => Ok(page.with("audit", audit_log(&audit.changes, list))),
        // Only administrators read the audit log.
        Err(status) if status.code() == Code::PermissionDenied => Ok(page),
        Err(status) => Err(status),
    }
}

fn audit_log(records: &[v1::AuditRecord], list: &ListQuery) -> Html {
    let records = records.iter().filter(|record| {
        let action = released::describe_audited_action(&record.what, &record.object);

        list.matches(&format!("{} {action} {}", record.who, record.reason))
    });
    html! {
        h2 { "Audit log" }
        p { "The newest records. " code { "oast audit" } " lists older ones." }
        ol.events { @for record in records {
            @let denied = !record.refused.is_empty();
            @let (mark, class) = words::phase_symbol_and_class(if denied { "failed" } else { "done" });
            li {
                span.state.(class) aria-hidden="true" { (mark) }
                (words::past_time(record.at_ms))
                b { (record.who) }
                div.what {
                    (released::describe_audited_action(&record.what, &record.object))
                    @if denied { p.reason { "Denied: " (record.refused) } }
                    @if !record.reason.is_empty() { p.reason { (words::render_typed(&record.reason)) } }
                }
            }
        } }
    }
}

fn activity_events(
    runs: &[v1::Run],
    rollouts: &[v1::Rollout],
    images: &[v1::Image],
) -> Vec<ActivityEvent> {
    let mut events = Vec::new();
    for run in runs {
        let (page, name) = (format!("/runs/{}", run.id), run_list::run_title(run));
        events.push(ActivityEvent {
            at: run.started_at_ms,
            who: run.started_by.clone(),
            mark: "running",
            what: format!("started {}: {name}", run.id),
            page: page.clone(),
            why: run_list::run_cause(run).to_owned(),
        });
        if run.ended {
            events.push(ActivityEvent {
                at: run.ended_at_ms,
                who: "farm".into(),
                mark: static_phase(&run.phase),
                what: format!("{} {}: {name}", run.id, words::phase_text(&run.phase)),
                page,
                why: run.reason.clone(),
            });
        }
    }
    for rollout in rollouts {
        let (page, id) = (format!("/rollouts/{}", rollout.id), &rollout.id);
        let to = format!("{} to {}", rollout.fleet, rollout.new_release());
        events.push(ActivityEvent {
            at: rollout.began_at_ms,
            who: rollout.requested_by.clone(),
            mark: "running",
            what: format!("started {id}: {to}"),
            page: page.clone(),
            why: String::new(),
        });
        for said in &rollout.said {
            let Some(signed) = &said.signed else { continue };
            events.push(ActivityEvent {
                at: signed.at_ms,
                who: signed.by.clone(),
                mark: "done",
                what: format!("{} {id}: {to}", words::action_text(&said.what)),
                page: page.clone(),
                why: signed.reason.clone(),
            });
        }
        if rollout.ended {
            let to = match rollout.phase.as_str() {
                "rolled_back" => {
                    format!(
                        "{} from {} to {}",
                        rollout.fleet,
                        rollout.new_release(),
                        rollout.old_release()
                    )
                }
                _ => to,
            };
            events.push(ActivityEvent {
                at: rollout.ended_at_ms,
                who: "farm".into(),
                mark: static_phase(&rollout.phase),
                what: format!("{id} {}: {to}", words::phase_text(&rollout.phase)),
                page,
                why: rollout.reason.clone(),
            });
        }
    }
    for version in images.iter().flat_map(|image| &image.versions) {
        let page = format!("/images/{}", version.version.replace(':', "/"));
        events.push(ActivityEvent {
            at: version.published_at_ms,
            who: "farm".into(),
            mark: "succeeded",
            what: format!("published {}", version.version),
            page: page.clone(),
            why: match version.read_only {
                true => format!("by team {}", version.team),
                false => format!("by {}", version.run),
            },
        });
        if let Some(revoked) = &version.revoked {
            events.push(ActivityEvent {
                at: revoked.at_ms,
                who: revoked.by.clone(),
                mark: "failed",
                what: format!("revoked {}", version.version),
                page,
                why: revoked.reason.clone(),
            });
        }
    }
    events.sort_by_key(|event| std::cmp::Reverse(event.at));
    events.truncate(EVENTS);
    events
}

/// Converts a phase name to a `'static` string.
fn static_phase(phase: &str) -> &'static str {
    let all = [
        "succeeded",
        "failed",
        "errored",
        "cancelled",
        "skipped",
        "rolled_back",
    ];
    all.into_iter()
        .find(|one| *one == phase)
        .unwrap_or("failed")
}

fn event_list(events: &[ActivityEvent], list: &ListQuery) -> Html {
    let page = list.select(events, TABLE_ROWS, |event| {
        format!("{} {} {}", event.who, event.what, event.why)
    });
    html! {
        div.title { h1 { "Activity" } (page.controls("User or event")) }
        @if events.is_empty() { p.empty { "Nothing has happened yet." } }
        ol.events { @for event in &page.items {
            @let (mark, class) = words::phase_symbol_and_class(event.mark);
            li {
                span.state.(class) aria-hidden="true" { (mark) }
                (words::past_time(event.at))
                b { (event.who) }
                div.what { a.row href=(event.page) { (event.what) }
                    @if !event.why.is_empty() { p.reason { (words::render_remark(&event.why)) } } }
            }
        } }
        (page.footer())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_comes_first_with_who_did_it() {
        let run = v1::Run {
            id: "r-1".into(),
            started_by: "ada".into(),
            started_at_ms: 10,
            ended: true,
            ended_at_ms: 50,
            phase: "failed".into(),
            ..v1::Run::default()
        };
        let rollout = v1::Rollout {
            id: "ro-2".into(),
            requested_by: "bob".into(),
            began_at_ms: 20,
            ..v1::Rollout::default()
        };
        let events = activity_events(&[run], &[rollout], &[]);
        let said: Vec<_> = events.iter().map(|event| event.who.as_str()).collect();
        assert_eq!(said, ["farm", "bob", "ada"]);
        assert!(events[0].what.starts_with("r-1 failed"));
    }

    #[test]
    fn a_rollback_names_the_version_that_it_left() {
        let rollout = v1::Rollout {
            id: "ro-2".into(),
            fleet: "cart".into(),
            from: "cart:1".into(),
            to: "cart:2".into(),
            phase: "rolled_back".into(),
            ended: true,
            ended_at_ms: 9,
            ..v1::Rollout::default()
        };
        let events = activity_events(&[], &[rollout], &[]);
        assert_eq!(
            events[0].what,
            "ro-2 rolled back: cart from cart:2 to cart:1"
        );
    }

    #[test]
    fn the_audit_log_shows_reasons_as_they_were_typed() {
        let record = v1::AuditRecord {
            reason: "gate shut: 3 errors".into(),
            refused: "this token is in use already".into(),
            ..v1::AuditRecord::default()
        };
        let text = audit_log(&[record], &ListQuery::default()).into_string();
        for part in ["gate shut: 3 errors", "this token is in use already"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
