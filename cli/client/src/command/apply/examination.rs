//! Shows what the clouds of the applied fleets would refuse, before any run finds out.

use std::time::Duration;

use oast_daemon::clock::{Clock, SystemClock};
use oast_model::resource::ResourceKind;
use oast_proto::v1;

use crate::client::FarmClient;
use crate::output::{print_note, strip_control_sequences};

/// How long all examinations together may delay the command.
const PATIENCE: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Prints the warnings of each fleet. The resources are applied, so nothing here fails the command.
pub(super) async fn print_fleet_warnings(
    client: &FarmClient,
    applied: &[v1::ApplyResourceResponse],
) {
    let deadline = SystemClock.monotonic() + PATIENCE;
    let kind = ResourceKind::Fleet.as_str();
    for answer in applied.iter().filter(|answer| answer.kind == kind) {
        let name = &answer.name;
        let warnings = match fetch_examined(client, name, deadline).await {
            Ok(fleet) if fleet.examining => {
                vec!["not checked yet; run `oast doctor` later".to_owned()]
            }
            Ok(fleet) => fleet.warnings,
            Err(status) => vec![format!("not checked: {}", status.message())],
        };
        for warning in warnings {
            print_note(strip_control_sequences(&format!(
                "warning: fleet `{name}`: {warning}"
            )));
        }
    }
}

async fn fetch_examined(
    client: &FarmClient,
    name: &str,
    deadline: Duration,
) -> Result<v1::Fleet, tonic::Status> {
    loop {
        let call = client.call(|member| async move {
            let request = v1::GetFleetRequest {
                fleet: name.to_owned(),
            };
            member.fleets().get_fleet(request).await
        });
        let fleet = call.await?;
        if !fleet.examining || SystemClock.monotonic() >= deadline {
            return Ok(fleet);
        }
        SystemClock.sleep(POLL_INTERVAL).await;
    }
}
