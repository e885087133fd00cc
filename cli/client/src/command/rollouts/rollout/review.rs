//! What a rollout deploys, for the approver: its commits and the effect of an approval.

use std::fmt::Write as _;

use oast_proto::v1;
use serde::Serialize;

use crate::client::FarmClient;
use crate::command::images::compare::{commit_line, format_commit_range};
use crate::json;
use crate::output::{inline_text, print_note, strip_control_sequences};

/// Maximum calls for one overview. Each waits only briefly for commits that are still loading.
const CALLS_MAX: usize = 10;

/// The JSON of a rollout, with the commits that it deploys.
#[derive(Serialize)]
pub(super) struct ReviewedRollout {
    #[serde(flatten)]
    rollout: json::Rollout,
    commit: Option<json::Commit>,
    commits: Option<json::CommitRange>,
    #[serde(rename = "settingValues", skip_serializing_if = "Vec::is_empty")]
    setting_values: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
}

impl ReviewedRollout {
    pub(super) fn new(rollout: v1::Rollout, overview: v1::RolloutOverview) -> ReviewedRollout {
        ReviewedRollout {
            rollout: json::Rollout::from(rollout),
            commit: overview.commit.map(json::Commit::from),
            commits: overview.changes.map(json::CommitRange::from),
            setting_values: overview.settings,
            notes: overview.notes,
        }
    }
}

/// Fetches a rollout's overview. It is empty if the farm is too old to have one.
pub(super) async fn fetch_overview(
    client: &FarmClient,
    rollout: &v1::Rollout,
) -> Result<v1::RolloutOverview, tonic::Status> {
    let mut overview = v1::RolloutOverview::default();
    for _ in 0..CALLS_MAX {
        let answer = client.call(|member| {
            let request = v1::GetRolloutOverviewRequest {
                rollout: rollout.id.clone(),
            };
            async move { member.fleets().get_rollout_overview(request).await }
        });
        overview = match answer.await {
            Err(status) if status.code() == tonic::Code::Unimplemented => break,
            answer => answer?,
        };
        if overview.changes.is_some() || overview.commit.is_none() || rollout.from.is_empty() {
            break;
        }
    }
    Ok(overview)
}

/// Prints the warnings that `oast rollout status` has for an approver, and returns whether there
/// were any. If the rollout cannot be read, the approval reports why.
pub(crate) async fn warn_approver(client: &FarmClient, rollout: &str) -> bool {
    let answer = client.call(|member| {
        let request = v1::GetRolloutOverviewRequest {
            rollout: rollout.to_owned(),
        };
        async move { member.fleets().get_rollout_overview(request).await }
    });
    let notes = answer.await.unwrap_or_default().notes;
    let mut has_warned = false;
    for warning in notes.iter().filter_map(|it| it.strip_prefix("Warning: ")) {
        print_note(format!("warning: {}", inline_text(warning)));
        has_warned = true;
    }
    has_warned
}

/// The sections that follow a rollout's details.
pub(super) fn format_review(rollout: &v1::Rollout, overview: &v1::RolloutOverview) -> String {
    let mut text = String::new();
    let commit = overview.commit.as_ref();
    if let Some(commit) = commit.filter(|it| !it.id.is_empty() && rollout.from != rollout.to) {
        if let Some(range) = &overview.changes {
            text.push_str(&format_commit_range(range));
        } else {
            let line = strip_control_sequences(&commit_line(commit));
            let _ = writeln!(text, "\nCommit: {line}");
            if !rollout.from.is_empty() {
                text.push_str("Earlier commits are not available.\n");
            }
        }
        if !commit.branch.is_empty() {
            let _ = writeln!(text, "Branch: {}", strip_control_sequences(&commit.branch));
        }
    }
    if !overview.settings.is_empty() {
        text.push_str("\nSettings:\n");
    }
    for line in &overview.settings {
        let _ = writeln!(text, "  {}", strip_control_sequences(line));
    }
    if !overview.notes.is_empty() {
        let _ = writeln!(
            text,
            "\n{}",
            strip_control_sequences(&overview.notes.join("\n"))
        );
    }
    if !overview.approve_effect.is_empty() {
        let approve = strip_control_sequences(&overview.approve_effect);
        let _ = writeln!(text, "\nApprove: {approve}");
        if !overview.reject_effect.is_empty() {
            let abort = strip_control_sequences(&overview.reject_effect);
            let _ = writeln!(text, "Abort: {abort}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_review_lists_the_commits_their_branch_and_both_effects() {
        let rollout = v1::Rollout {
            from: "web:1".into(),
            to: "web:2".into(),
            ..v1::Rollout::default()
        };
        let commit = v1::Commit {
            id: "0123456789ab".into(),
            subject: "Fix the \u{1b}[2Jcart".into(),
            branch: "cart".into(),
            ..v1::Commit::default()
        };
        let mut overview = v1::RolloutOverview {
            commit: Some(commit.clone()),
            ..v1::RolloutOverview::default()
        };
        assert_eq!(
            format_review(&rollout, &overview),
            "\nCommit: 0123456789 Fix the \\u{1b}[2Jcart\nEarlier commits are not available.\nBranch: cart\n"
        );
        overview.changes = Some(v1::CommitRange {
            added: vec![commit],
            added_count: 1,
            complete: true,
            ..v1::CommitRange::default()
        });
        overview.approve_effect = "Deploys web:2.".into();
        overview.reject_effect = "Blocks web:2.".into();
        assert_eq!(
            format_review(&rollout, &overview),
            "\nCommits: 1 added\n  + 0123456789 Fix the \\u{1b}[2Jcart\nBranch: cart\n\n\
             Approve: Deploys web:2.\nAbort: Blocks web:2.\n"
        );
    }
}
