//! Asks each member what will end or fill up soon.

use std::time::Duration;

use oast_client::client::FarmClient;
use oast_daemon::clock::{SystemClock, with_timeout};
use oast_proto::v1;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};

use super::new_finding;

/// Timeout for one member's response.
const ANSWER: Duration = Duration::from_secs(6);

/// Only farm administrators are told.
pub(super) async fn of_members(client: &FarmClient) -> Vec<PreflightFinding> {
    let mut warnings: Vec<v1::UpkeepWarning> = Vec::new();
    for _ in client.addresses() {
        let mut operator = client.member().operator();
        let call = operator.who_am_i(v1::WhoAmIRequest {});
        if let Ok(Ok(answer)) = with_timeout(&SystemClock, ANSWER, call).await {
            let mut new = answer.into_inner().upkeep;
            new.retain(|warning| !warnings.contains(warning));
            warnings.extend(new);
        }
        client.fail_over();
    }
    let finding = |warning: v1::UpkeepWarning| {
        let outcome = PreflightOutcome::Limited;
        new_finding(
            &warning.subject,
            outcome,
            warning.problem,
            Some(&warning.fix),
        )
    };
    warnings.into_iter().map(finding).collect()
}
