//! Checks that members can decrypt secrets and sign.

use oast_client::client::FarmClient;
use oast_client::output::strip_control_sequences;
use oast_coordinator::config::CoordinatorConfig;
use oast_coordinator::secrets::SecretError;
use oast_coordinator::secrets::monitor::last_seen_key;
use oast_coordinator::secrets::seal::SealingKeys;
use oast_daemon::clock::{SystemClock, with_timeout};
use oast_daemon::telemetry::error_chain;
use oast_proto::v1;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};

use super::new_finding;

/// Timeout for one member's response.
const ANSWER: std::time::Duration = std::time::Duration::from_secs(6);
const FIX: &str = "see docs/runbooks/secrets-unusable.md";

/// Compares a member's configured keys with the key that its farm last used.
pub(super) fn check_configured_keys(config: &CoordinatorConfig) -> PreflightFinding {
    let (outcome, detail) = match (SealingKeys::load(config), last_seen_key(&config.data_dir)) {
        (Err(err), _) => (PreflightOutcome::Failed, error_chain(&err).to_string()),
        (Ok(keys), Some(key)) if !keys.has(&key) => {
            let missing = SecretError::NoEncryptionKey(key);
            (PreflightOutcome::Failed, missing.to_string())
        }
        (Ok(_), Some(key)) => (PreflightOutcome::Passed, format!("{key}, the farm's key")),
        (Ok(keys), None) => {
            let detail = format!("{}, which must match on all members", keys.preferred());
            (PreflightOutcome::Passed, detail)
        }
    };
    let fix = (outcome == PreflightOutcome::Failed).then_some(FIX);
    new_finding("encryption key", outcome, detail, fix)
}

/// Asks each member for its findings. Members of earlier versions have none, and only farm
/// administrators receive them.
pub(super) async fn of_members(client: &FarmClient) -> Vec<PreflightFinding> {
    let mut findings = Vec::new();
    for _ in client.addresses() {
        let mut operator = client.member().operator();
        let call = operator.get_keys(v1::GetKeysRequest {});
        let answer = with_timeout(&SystemClock, ANSWER, call).await;
        client.fail_over();
        let Ok(Ok(keys)) = answer else {
            continue;
        };
        let keys = keys.into_inner();
        for (outcome, all) in [
            (PreflightOutcome::Failed, keys.problems),
            (PreflightOutcome::Limited, keys.warnings),
        ] {
            for why in all {
                let detail = format!("member {}: {}", keys.member, strip_control_sequences(&why));
                findings.push(new_finding("secrets", outcome, detail, Some(FIX)));
            }
        }
    }
    findings
}
