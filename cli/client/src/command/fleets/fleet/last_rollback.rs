//! Finds who rolled a fleet back, and why. Only the fleet's last rollout records that.

use oast_model::reason::EndReason;
use oast_proto::v1;
use tonic::{Code, Status};

use crate::client::FarmClient;
use crate::command::rollouts::rollout::fetch_rollout;

/// The release, user and reason of the rollback that was an idle fleet's last rollout; empty if
/// there is none.
pub async fn fetch_last_rollback(client: &FarmClient, fleet: &v1::Fleet) -> Result<String, Status> {
    let is_idle = fleet.active_rollout.is_empty();
    if !is_idle || fleet.last_rollout.is_empty() || fleet.last_phase == "failed" {
        return Ok(String::new());
    }
    match fetch_rollout(client, &fleet.last_rollout).await {
        Ok(rollout) => {
            Ok(match rollout.reason_code.as_str() {
                // A farm before 0.3 sends only the sentence.
                "" => EndReason::from(rollout.reason)
                    .rollback_details()
                    .unwrap_or_default(),
                _ => rollout.rollback_details,
            })
        }
        // The rollout was pruned, or belongs to the fleet's earlier team.
        Err(status) if matches!(status.code(), Code::NotFound | Code::PermissionDenied) => {
            Ok(String::new())
        }
        Err(status) => Err(status),
    }
}
