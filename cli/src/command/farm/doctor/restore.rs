//! Checks whether a restore still keeps the farm from working by itself.

use oast_client::client::FarmClient;
use oast_client::output::strip_control_sequences;
use oast_proto::v1;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};

use super::new_finding;

/// A farm of an earlier version has no findings.
pub(super) async fn of_farm(client: &FarmClient) -> Vec<PreflightFinding> {
    let call = client.call(|member| async move {
        let request = v1::ReconcileRequest {
            dry_run: true,
            ..v1::ReconcileRequest::default()
        };
        member.fleets().reconcile(request).await
    });
    let found = call.await.unwrap_or_default();
    let finding = |detail: String, fix: &str| {
        new_finding("restore", PreflightOutcome::Limited, detail, Some(fix))
    };
    let hold = (found.state_at_ms != 0).then(|| {
        let detail = "the farm was restored, so nothing expires and no schedule runs";
        finding(detail.to_owned(), "decide with `oast operator reconcile`, and upgrade the clients that run `oast audit verify`")
    });
    let kept = found.fleets.iter().filter(|fleet| fleet.kept).map(|fleet| {
        let name = strip_control_sequences(&fleet.name);
        finding(
            format!("fleet {name} was kept as it ran: it is not repaired, and the store is not collected"),
            match fleet.observed && !fleet.differences.is_empty() {
                true => "push a commit, or roll out a version with `oast rollout start`",
                false => "once a worker observes it, run `oast operator reconcile` again",
            },
        )
    });
    let unknown = found
        .unknown_fleets
        .iter()
        .filter(|fleet| fleet.kept || found.state_at_ms == 0);
    let unknown = unknown.map(|fleet| {
        let name = strip_control_sequences(&fleet.name);
        if !fleet.kept {
            return finding(
                format!("fleet {name} runs, but is not in the restored state: it may lose its name and images"),
                "unless you have released it, run `oast operator reconcile`",
            );
        }
        finding(
            format!("fleet {name} runs, but is not in the restored state: it is not repaired, and the store is not collected"),
            "apply its file, and roll out a version",
        )
    });
    let mut findings: Vec<PreflightFinding> = hold.into_iter().chain(kept).chain(unknown).collect();
    if !found.listing_problems.is_empty() && !only_bakes(client).await {
        findings.extend(found.listing_problems.iter().map(|problem| {
            let problem = strip_control_sequences(problem);
            finding(
                format!(
                    "a fleet from after the restored state may be unprotected, because {problem}"
                ),
                "fix that, and run `oast operator reconcile`",
            )
        }));
    }
    findings
}

/// Whether the farm has no fleet, and so needs no provider.
async fn only_bakes(client: &FarmClient) -> bool {
    let call = client.call(|member| async move {
        let request = v1::ListFleetsRequest::default();
        member.fleets().list_fleets(request).await
    });
    call.await.is_ok_and(|list| list.fleets.is_empty())
}
