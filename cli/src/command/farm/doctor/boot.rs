//! Checks that machine steps run in a booted system.

use oast_client::client::FarmClient;
use oast_model::class::BOOT_CAPABILITY;
use oast_proto::v1;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use oast_worker::WorkerConfig;

use super::new_finding;

const NAME: &str = "machine steps";
const STAND_INS: &str =
    "these steps use stand-ins, which do not support services or most systemd commands";

/// Checks a worker's configuration. `host` has the findings of the preflight.
pub(super) fn of_worker(config: &WorkerConfig, host: &[PreflightFinding]) -> PreflightFinding {
    let has_groups = |one: &PreflightFinding| {
        one.name == "control groups" && one.outcome == PreflightOutcome::Passed
    };
    let (cause, fix) = if !config.bake.boot {
        ("`bake.boot` is false", "remove `bake.boot`")
    } else if !host.iter().any(has_groups) {
        (
            "this user cannot create control groups",
            "run the worker as root, or as a service with `Delegate=yes`",
        )
    } else {
        let detail = "these steps run in a booted system".to_owned();
        return new_finding(NAME, PreflightOutcome::Passed, detail, None);
    };
    let detail = format!("{cause}, so {STAND_INS}; the farm prefers workers that can boot images");
    new_finding(NAME, PreflightOutcome::Limited, detail, Some(fix))
}

/// Checks the connected workers. There is no finding if the caller sees none that bakes.
pub(super) async fn of_farm(client: &FarmClient) -> Option<PreflightFinding> {
    if !has_worker(client, "bake").await? {
        return None;
    }
    Some(match has_worker(client, BOOT_CAPABILITY).await? {
        true => {
            let detail = "a connected worker can boot images".to_owned();
            new_finding(NAME, PreflightOutcome::Passed, detail, None)
        }
        false => {
            let detail = format!("no connected worker can boot images, so {STAND_INS}");
            let fix = "allow a worker to create control groups, and upgrade it if it is older than \
             0.2.0; its log says what is missing";
            new_finding(NAME, PreflightOutcome::Limited, detail, Some(fix))
        }
    })
}

/// A farm on this machine that can boot images has control groups, as after `sudo oast quickstart`.
/// That this terminal has none then limits nothing.
pub(super) fn credit_local_farm(findings: &mut [PreflightFinding]) {
    let can_boot =
        |one: &PreflightFinding| one.name == NAME && one.outcome == PreflightOutcome::Passed;
    if !findings.iter().any(can_boot) {
        return;
    }
    for finding in findings {
        if finding.name == "control groups" && finding.outcome == PreflightOutcome::Limited {
            let detail = "the running farm has its own".to_owned();
            *finding = new_finding(&finding.name, PreflightOutcome::Passed, detail, None);
        }
    }
}

async fn has_worker(client: &FarmClient, capability: &str) -> Option<bool> {
    let call = client.call(|member| async move {
        let request = v1::ListWorkersRequest {
            page_size: 1,
            capability: capability.to_owned(),
            ..v1::ListWorkersRequest::default()
        };
        member.operator().list_workers(request).await
    });
    Some(!call.await.ok()?.workers.is_empty())
}
