//! Checks that the farm has a recent complete backup.

use std::time::Duration;

use oast_client::client::FarmClient;
use oast_client::output::{format_bytes, format_time_ago, now_ms, strip_control_sequences};
use oast_coordinator::backup::BACKUP_OLD_MS;
use oast_daemon::clock::{SystemClock, with_timeout};
use oast_proto::v1;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};

use super::new_finding;

/// Timeout for one member's response.
const ANSWER: Duration = Duration::from_secs(6);
const RUNBOOK: &str = "see docs/runbooks/backup-old.md";
const SCHEDULE: &str = "add `[backup]` with `dir = \"DIR\"` to a member's configuration, or run `oast operator backup create DIR` daily";

/// Asks each member. Those of earlier versions do not answer, and only farm administrators are told.
pub(super) async fn of_members(client: &FarmClient) -> Vec<PreflightFinding> {
    let mut answers = Vec::new();
    for _ in client.addresses() {
        let mut operator = client.member().operator();
        let call = operator.get_backup_status(v1::GetBackupStatusRequest {});
        if let Ok(Ok(answer)) = with_timeout(&SystemClock, ANSWER, call).await {
            answers.push(answer.into_inner());
        }
        client.fail_over();
    }
    backup_findings(&answers, now_ms())
}

fn backup_findings(answers: &[v1::BackupStatus], now_ms: u64) -> Vec<PreflightFinding> {
    let Some(first) = answers.first() else {
        return Vec::new();
    };
    let limited = |detail: String, fix: &str| {
        new_finding("backup", PreflightOutcome::Limited, detail, Some(fix))
    };
    let is_scheduled = answers.iter().any(|answer| answer.scheduled);
    let fix = if is_scheduled { RUNBOOK } else { SCHEDULE };
    let mut findings = vec![match &first.last {
        None => limited(
            "the farm has no complete backup; snapshots do not include images, logs or repositories"
                .to_owned(),
            fix,
        ),
        Some(last) => {
            let kind = if last.state_only { ", state only" } else { "" };
            let (age, size, by) = (
                format_time_ago(last.made_at_ms),
                format_bytes(last.bytes),
                strip_control_sequences(&last.by),
            );
            let detail = format!("created {age} by {by} ({size}{kind})");
            match now_ms.saturating_sub(last.made_at_ms) > BACKUP_OLD_MS {
                true => limited(detail, fix),
                false => new_finding("backup", PreflightOutcome::Passed, detail, None),
            }
        }
    }];
    for answer in answers.iter().filter(|answer| !answer.problem.is_empty()) {
        let detail = format!(
            "member {}: {}",
            answer.member,
            strip_control_sequences(&answer.problem)
        );
        findings.push(limited(detail, RUNBOOK));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_old_or_failing_backup_is_a_warning() {
        let outcomes = |last_ms: Option<u64>, problem: &str| {
            let answer = v1::BackupStatus {
                last: last_ms.map(|made_at_ms| v1::CompleteBackup {
                    made_at_ms,
                    ..v1::CompleteBackup::default()
                }),
                problem: problem.to_owned(),
                ..v1::BackupStatus::default()
            };
            let findings = backup_findings(&[answer], 3 * BACKUP_OLD_MS).into_iter();
            findings.map(|found| found.outcome).collect::<Vec<_>>()
        };
        let (passed, limited) = (PreflightOutcome::Passed, PreflightOutcome::Limited);
        assert_eq!(outcomes(None, ""), [limited]);
        assert_eq!(outcomes(Some(BACKUP_OLD_MS), ""), [limited]);
        assert_eq!(outcomes(Some(2 * BACKUP_OLD_MS), ""), [passed]);
        assert_eq!(
            outcomes(Some(2 * BACKUP_OLD_MS), "no space"),
            [passed, limited]
        );
        assert!(backup_findings(&[], 0).is_empty());
    }
}
