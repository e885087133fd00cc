//! `Fleets.RestartFleet`.

use oast_ledger::state::{Command, CommandReply};
use oast_model::names::FleetName;
use oast_proto::v1;
use tonic::Status;

use super::service::find_fleet;
use crate::api::FleetsApi;
use crate::api::auth::ApiCaller;
use crate::api::runs::service::{
    parse_required_field, request_id, request_id_reused, validate_reason,
};

impl FleetsApi {
    /// Starts a restart and returns its rollout.
    pub(super) async fn begin_restart(
        &self,
        caller: &ApiCaller,
        request: v1::RestartFleetRequest,
    ) -> Result<v1::Rollout, Status> {
        let id = request_id(&request.request_id)?;
        let name: FleetName = parse_required_field("fleet", &request.fleet)?;
        let instances = request.instances.iter();
        let instances = instances.map(|name| parse_required_field("instances", name));
        let command = Command::RestartFleet {
            instances: instances.collect::<Result<_, Status>>()?,
            reason: validate_reason(request.reason)?,
            fleet: {
                let view = self.farm.read().await?;
                find_fleet(&view, &name, caller)?.spec.name.clone()
            },
        };
        let write_result = self.write(caller, id, command).await?;
        let CommandReply::Rollout(Some(rollout)) = write_result.answer else {
            return Err(request_id_reused());
        };
        let record = self.rollout_record(rollout, caller).await?;
        Ok(self.rollout(&self.farm.view(), &record))
    }
}
