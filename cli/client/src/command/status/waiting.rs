//! Finds the rollouts and runs that cannot continue until the user acts.

use oast_proto::v1;
use serde::Serialize;
use tonic::Status;

use crate::client::FarmClient;
use crate::command::rollouts::rollout;

/// Maximum number of active runs that are searched, newest first.
const ACTIVE_RUNS_MAX: u32 = 500;

/// Something that the user can unblock.
#[derive(Debug, Serialize)]
pub struct PendingAction {
    /// The ID of the rollout or run, or the name of a restored fleet. Empty for the whole farm.
    pub id: String,
    pub reason: String,
    /// The command that shows what would be approved; empty for other actions.
    pub review: String,
    pub command: String,
}

/// An approval that only another user can give.
#[derive(Debug, Serialize)]
pub struct OutstandingApproval {
    /// The ID of the rollout.
    pub id: String,
    pub reason: String,
    /// Why the user cannot give it.
    pub refusal: String,
}

/// What ends a fleet's hold after a restore.
fn restore_action(fleet: &v1::Fleet) -> Option<PendingAction> {
    let name = &fleet.name;
    let (reason, command) = match fleet.restore.as_str() {
        "undecided" => (
            "waits for a decision after a restore",
            format!("oast operator reconcile {name}"),
        ),
        "kept" if fleet.active_rollout.is_empty() => (
            "has not been managed since a restore: push a commit, or roll out a version",
            format!("oast rollout start {name} VERSION"),
        ),
        _ => return None,
    };
    Some(PendingAction {
        id: name.clone(),
        reason: format!("Fleet {name} {reason}"),
        review: String::new(),
        command,
    })
}

/// What a restore leaves to do. The restored state may have none of the fleets that run.
fn restore_actions(listed: &v1::ListFleetsResponse) -> Vec<PendingAction> {
    let hold = listed.awaits_decision.then(|| PendingAction {
        id: String::new(),
        reason: "The farm was restored, and is on hold until an administrator decides".to_owned(),
        review: String::new(),
        command: "oast operator reconcile".to_owned(),
    });
    let undeclared = listed.undeclared.iter().map(|name| PendingAction {
        id: name.clone(),
        reason: format!(
            "Fleet {name} is not in the restored state, so it is not managed: apply its file, set its secrets, and roll out a version"
        ),
        review: String::new(),
        command: "oast apply -f FILE".to_owned(),
    });
    let declared = listed.fleets.iter().filter_map(restore_action);
    hold.into_iter().chain(declared).chain(undeclared).collect()
}

/// Finds the actions on the listed fleets and on the runs of `team`, or of all teams if it is empty,
/// and the approvals that are left to other users.
pub async fn find_pending_actions(
    client: &FarmClient,
    team: &str,
    listed: &v1::ListFleetsResponse,
) -> Result<(Vec<PendingAction>, Vec<OutstandingApproval>), Status> {
    let (mut actions, mut approvals) = (restore_actions(listed), Vec::new());
    for fleet in listed.fleets.iter().filter(|fleet| needs_user(fleet)) {
        // Only this call tells whether the user is allowed to act.
        let rollout = rollout::fetch_rollout(client, &fleet.active_rollout).await?;
        actions.extend(rollout_action(&rollout));
        approvals.extend(outstanding_approval(&rollout));
    }
    let active = client.call(|member| {
        let request = v1::ListRunsRequest {
            team: team.to_owned(),
            open: true,
            page_size: ACTIVE_RUNS_MAX,
            ..v1::ListRunsRequest::default()
        };
        async move { member.runs().list_runs(request).await }
    });
    let runs = active.await?.runs;
    let identity =
        client.call(|member| async move { member.operator().who_am_i(v1::WhoAmIRequest {}).await });
    let grants = identity.await?.grants;
    actions.extend(runs.iter().filter_map(|run| fork_action(run, &grants)));
    Ok((actions, approvals))
}

/// A soak or a freeze can also be ended with a command, but neither is a request to do so.
fn is_request(waiting: &v1::Waiting) -> bool {
    !matches!(waiting.kind.as_str(), "soak" | "frozen")
}

fn needs_user(fleet: &v1::Fleet) -> bool {
    !fleet.active_rollout.is_empty() && fleet.waiting.as_ref().is_some_and(is_request)
}

fn rollout_action(rollout: &v1::Rollout) -> Option<PendingAction> {
    let waiting = rollout.waiting.as_ref()?;
    // The wait may have changed since the fleet was read.
    let can_act = is_request(waiting) && !waiting.way.is_empty() && waiting.refusal.is_empty();
    can_act.then(|| PendingAction {
        id: rollout.id.clone(),
        reason: describe_wait(rollout, waiting),
        review: match waiting.kind.as_str() {
            "approval" => format!("oast rollout status {}", rollout.fleet),
            _ => String::new(),
        },
        command: waiting.way.clone(),
    })
}

fn outstanding_approval(rollout: &v1::Rollout) -> Option<OutstandingApproval> {
    let waiting = rollout.waiting.as_ref()?;
    let is_refused = waiting.kind == "approval" && !waiting.refusal.is_empty();
    is_refused.then(|| OutstandingApproval {
        id: rollout.id.clone(),
        reason: describe_wait(rollout, waiting),
        refusal: waiting.refusal.clone(),
    })
}

fn describe_wait(rollout: &v1::Rollout, waiting: &v1::Waiting) -> String {
    let release = rollout.new_release();
    format!("{release} on {}: {}", rollout.fleet, waiting.text)
}

fn fork_action(run: &v1::Run, grants: &[v1::Grant]) -> Option<PendingAction> {
    let pull = run
        .pull_request
        .as_ref()
        .filter(|it| it.awaits_permission)?;
    let can_permit = grants
        .iter()
        .any(|grant| grant.role != "viewer" && (grant.team.is_empty() || grant.team == run.team));
    can_permit.then(|| PendingAction {
        id: run.id.clone(),
        reason: format!(
            "pull request #{} from a fork needs permission to run",
            pull.number
        ),
        review: String::new(),
        command: format!("oast run permit {}", run.id),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait_for(kind: &str, way: &str, refusal: &str) -> v1::Waiting {
        v1::Waiting {
            kind: kind.into(),
            way: way.into(),
            refusal: refusal.into(),
            ..v1::Waiting::default()
        }
    }

    #[test]
    fn a_rollout_is_listed_only_if_it_needs_a_command_that_the_user_may_run() {
        for (waiting, is_listed) in [
            (wait_for("approval", "oast rollout approve web", ""), true),
            (
                wait_for("approval", "oast rollout approve web", "you are the author"),
                false,
            ),
            (wait_for("soak", "oast rollout skip-soak web", ""), false),
            (wait_for("window", "", ""), false),
        ] {
            let rollout = v1::Rollout {
                waiting: Some(waiting),
                ..v1::Rollout::default()
            };
            let action = rollout_action(&rollout);
            assert_eq!(action.is_some(), is_listed, "{:?}", rollout.waiting);
        }
    }

    #[test]
    fn a_run_from_a_fork_is_listed_for_the_operators_of_its_team() {
        let run = v1::Run {
            team: "shop".into(),
            pull_request: Some(v1::RunPullRequest {
                awaits_permission: true,
                ..v1::RunPullRequest::default()
            }),
            ..v1::Run::default()
        };
        for (role, team, is_listed) in [
            ("operator", "shop", true),
            ("admin", "", true),
            ("viewer", "shop", false),
            ("admin", "pay", false),
        ] {
            let grant = v1::Grant {
                role: role.into(),
                team: team.into(),
            };
            assert_eq!(
                fork_action(&run, &[grant]).is_some(),
                is_listed,
                "{role} {team}"
            );
        }
    }

    #[test]
    fn an_approval_is_offered_with_a_review_or_left_to_another_user() {
        let rollout = |refusal: &str| v1::Rollout {
            fleet: "web".into(),
            waiting: Some(wait_for("approval", "oast rollout approve web", refusal)),
            ..v1::Rollout::default()
        };
        let action = rollout_action(&rollout("")).expect("the user may approve");
        assert_eq!(action.review, "oast rollout status web");
        assert!(outstanding_approval(&rollout("")).is_none());
        let left = outstanding_approval(&rollout("you are the author")).expect("it is refused");
        assert_eq!(left.refusal, "you are the author");
    }
}
