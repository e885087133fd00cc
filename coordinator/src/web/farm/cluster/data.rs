//! The farm administrators' part of `/cluster`: the store's migration, backups and exports.

use std::time::Duration;

use maud::{Html, html};
use oast_daemon::clock::with_timeout;
use oast_proto::v1;
use oast_proto::v1::operator_server::Operator;
use tonic::Status;

use crate::api::ApiService;
use crate::backup::{BACKUP_OLD_MS, BackupRecord};
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// The page is needed most when the leader or the store is down, so it does not wait for them.
const ANSWER: Duration = Duration::from_secs(2);
/// The delay above which `OastExportDelayed` fires.
const EXPORT_LATE_MS: u64 = 15 * 60 * 1000;

/// The caller checks that the visitor is a farm administrator.
pub(super) async fn load_section(api: &ApiService, visitor: &PageVisitor) -> Html {
    let migrating = api
        .operator
        .get_store_migration(visitor.api_request(v1::GetStoreMigrationRequest {}));
    let exporting = api
        .operator
        .list_exports(visitor.api_request(v1::ListExportsRequest {}));
    let (migrating, last, exporting) = tokio::join!(
        call_with_timeout(api, migrating),
        call_with_timeout(api, api.operator.backups.recent_last()),
        call_with_timeout(api, exporting),
    );
    let (is_scheduled, problem) = api.operator.backups.schedule_state();
    let now_ms = api.farm.clock().wall().as_millis();
    html! {
        h2 { "Migration" }
        (or_problem(migrating.map(|status| migration_section(status.get_ref()))))
        h2 { "Backups" }
        (or_problem(last.map(|last| backup_section(last.as_ref(), now_ms))))
        @if let Some(problem) = problem {
            p.problem role="alert" { "✖ This member's scheduled backup failed: " (problem) }
        } @else if is_scheduled {
            p.quiet { "This member creates backups on a schedule." }
        }
        h2 { "Exports" }
        (or_problem(exporting.map(|listed| exports_section(&listed.get_ref().exports))))
    }
}

async fn call_with_timeout<T>(
    api: &ApiService,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, String> {
    match with_timeout(&**api.farm.clock(), ANSWER, call).await {
        Ok(answer) => answer.map_err(|status| status.message().to_owned()),
        Err(_) => Err(format!("no response within {} seconds", ANSWER.as_secs())),
    }
}

fn or_problem(part: Result<Html, String>) -> Html {
    part.unwrap_or_else(|problem| html! { p.problem { "✖ Unknown: " (problem) } })
}

fn migration_section(status: &v1::StoreMigrationStatus) -> Html {
    // A farm that began on an account reports a finished migration without a start.
    if status.began_ms == 0 {
        return html! { p.quiet { "No migration has started." } };
    }
    html! {
        @if !status.problem.is_empty() { p.problem role="alert" { "✖ " (status.problem) } }
        dl.facts {
            dt { "Phase" } dd { (words::phase_label(&status.phase)) }
            dt { "Container" } dd { code { (status.url) } }
            dt { "Started" } dd { (words::past_time(status.began_ms)) }
            @if status.objects > 0 {
                dt { "Verified" } dd {
                    (status.verified_objects) " of " (status.objects) " objects, "
                    (words::format_bytes(status.verified_bytes)) " of " (words::format_bytes(status.bytes))
                }
            }
            @if status.damaged_objects > 0 {
                dt { "Damaged objects" } dd.bad { (status.damaged_objects) ", which were skipped" }
            }
            @for obstacle in &status.waiting { dt { "Waiting for" } dd { (words::render_message(obstacle)) } }
        }
    }
}

fn backup_section(last: Option<&BackupRecord>, now_ms: u64) -> Html {
    let Some(last) = last else {
        return html! {
            p.note { "The farm has no complete backup. " code { "oast operator backup create DIR" } " creates one." }
        };
    };
    html! {
        @if now_ms.saturating_sub(last.made_at_ms) > BACKUP_OLD_MS {
            p.problem role="alert" { "✖ The last complete backup is more than two days old." }
        }
        dl.facts {
            dt { "Last complete" } dd { (words::past_time(last.made_at_ms)) " by " (last.by) }
            dt { "Size" } dd {
                (words::format_bytes(last.bytes))
                @if last.state_only { ", state only; the rest is in the storage account" }
            }
        }
    }
}

fn exports_section(exports: &[v1::Export]) -> Html {
    if exports.is_empty() {
        return html! { p.quiet { "The leader is not exporting records." } };
    }
    html! {
        dl.facts {
            @for export in exports {
                dt { (export.destination) }
                dd {
                    "Backlog: " (export.backlog) ". "
                    @if export.delay_ms > EXPORT_LATE_MS {
                        span.bad { "✖ Delayed by " (words::format_duration_ms(export.delay_ms)) ". " }
                    }
                    "Lost: " (format_losses(export)) "."
                }
            }
        }
    }
}

fn format_losses(export: &v1::Export) -> String {
    let losses = export.losses.iter().filter(|(_, count)| **count > 0);
    let mut losses: Vec<String> = losses
        .map(|(why, count)| format!("{why} {count}"))
        .collect();
    losses.sort();
    match losses.is_empty() {
        true => "nothing".to_owned(),
        false => losses.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_migration_shows_its_progress_and_its_problems_as_text() {
        let status = v1::StoreMigrationStatus {
            phase: "copying".to_owned(),
            url: "https://acme.blob.invalid/store".to_owned(),
            began_ms: 1,
            objects: 10,
            verified_objects: 4,
            damaged_objects: 2,
            waiting: vec!["member 3".to_owned()],
            problem: "<b>denied".to_owned(),
            ..v1::StoreMigrationStatus::default()
        };
        let text = migration_section(&status).into_string();
        let parts = [
            "copying",
            &status.url,
            "4 of 10 objects",
            "2, which",
            "member 3",
            "&lt;b&gt;denied",
        ];
        for part in parts {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn the_thresholds_are_those_of_the_alert_rules() {
        let rules = include_str!("../../../../../deploy/prometheus/oast.alerts.yml");
        for (alert, limit_ms) in [
            ("OastBackupOld", BACKUP_OLD_MS),
            ("OastExportDelayed", EXPORT_LATE_MS),
        ] {
            let rule = rules
                .split("- alert: ")
                .find(|rule| rule.starts_with(alert));
            let limit = format!("> {}\n", limit_ms / 1000);
            assert!(rule.is_some_and(|rule| rule.contains(&limit)), "{alert}");
        }
    }

    #[test]
    fn an_old_backup_is_marked() {
        let last = BackupRecord {
            made_at_ms: 0,
            bytes: 1,
            state_only: true,
            by: "ann".to_owned(),
        };
        let at = |now_ms| backup_section(Some(&last), now_ms).into_string();
        assert!(!at(BACKUP_OLD_MS).contains('✖') && at(0).contains("state only"));
        assert!(at(BACKUP_OLD_MS + 1).contains("more than two days old"));
    }

    #[test]
    fn a_late_export_shows_its_delay_and_only_the_losses_that_it_has() {
        let losses = [("pruned", 0), ("rejected", 3), ("gap", 1)];
        let export = v1::Export {
            destination: "traces".to_owned(),
            backlog: 7,
            delay_ms: 2 * EXPORT_LATE_MS,
            losses: losses.map(|(why, count)| (why.to_owned(), count)).into(),
            ..v1::Export::default()
        };
        let text = exports_section(&[export]).into_string();
        for part in [
            "Backlog: 7",
            "Delayed by 30 min",
            "Lost: gap 1, rejected 3.",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
