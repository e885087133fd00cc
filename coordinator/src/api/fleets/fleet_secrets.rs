//! The secrets of fleets in the `Resources` service.

use oast_ledger::state::{Command, FleetRecord, FleetSecret, Ledger, SecretScope};
use oast_model::names::{FleetName, SecretName, TeamName};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use tonic::Status;

use super::service::find_fleet;
use crate::api::auth::ApiCaller;
use crate::api::runs::service::{parse_required_field, request_id};
use crate::api::{ResourcesApi, status};

impl ResourcesApi {
    /// Resolves a fleet for a caller who manages its secrets.
    async fn secret_owner(
        &self,
        caller: &ApiCaller,
        team: &str,
        fleet: &str,
        name: &SecretName,
    ) -> Result<(TeamName, FleetName), Status> {
        let fleet = named_fleet(team, fleet)?;
        let view = self.farm.read().await?;
        let spec = &find_fleet(&view, &fleet, caller)?.spec;
        caller.aim_at(
            "secret",
            format!("{name} of fleet {}", spec.name),
            &spec.team,
        );
        caller.may(AccessVerb::Manage, Some(&spec.team))?;
        Ok((spec.team.clone(), spec.name.clone()))
    }

    pub(crate) async fn set_fleet_secret(
        &self,
        caller: &ApiCaller,
        request: v1::SetSecretRequest,
    ) -> Result<v1::Secret, Status> {
        let id = request_id(&request.request_id)?;
        let name: SecretName = parse_required_field("name", &request.name)?;
        let (team, fleet) = self
            .secret_owner(caller, &request.team, &request.fleet, &name)
            .await?;
        if request.branches.is_some()
            || request.pipelines.is_some()
            || request.pull_requests.is_some()
        {
            let why = "a fleet secret is never passed to steps, so it cannot be limited to \
                branches or pipelines";
            return Err(status::invalid_field("fleet", why));
        }
        let scope = SecretScope::Fleet(team, fleet.clone());
        let storing = self
            .secrets
            .prepare_for_fleet(scope, name.clone(), &request.value, None);
        let command = storing.await?;
        self.write(caller, id, command).await?;
        let view = self.farm.read().await?;
        let stored = view
            .fleets()
            .get(&fleet)
            .and_then(|fleet| Some(self.fleet_secret(&view, fleet, &name, fleet.secret(&name)?)));
        stored.ok_or_else(|| status::not_found("secret", name))
    }

    pub(crate) async fn delete_fleet_secret(
        &self,
        caller: &ApiCaller,
        request: v1::DeleteSecretRequest,
    ) -> Result<(), Status> {
        let id = request_id(&request.request_id)?;
        let name: SecretName = parse_required_field("name", &request.name)?;
        let (_, fleet) = self
            .secret_owner(caller, &request.team, &request.fleet, &name)
            .await?;
        let command = Command::DeleteFleetSecret { fleet, name };
        self.write(caller, id, command).await?;
        Ok(())
    }

    pub(crate) async fn list_fleet_secrets(
        &self,
        caller: &ApiCaller,
        request: &v1::ListSecretsRequest,
    ) -> Result<v1::ListSecretsResponse, Status> {
        let name = named_fleet(&request.team, &request.fleet)?;
        let view = self.read_ledger(caller).await?;
        let fleet = find_fleet(&view, &name, caller)?;
        Ok(v1::ListSecretsResponse {
            fleet_secrets: self.secrets_of(&view, fleet),
            ..v1::ListSecretsResponse::default()
        })
    }

    /// A fleet's secrets, without their values.
    pub(crate) fn secrets_of(&self, view: &Ledger, fleet: &FleetRecord) -> Vec<v1::Secret> {
        let all = fleet.secrets();
        all.map(|(name, secret)| self.fleet_secret(view, fleet, name, secret))
            .collect()
    }

    fn fleet_secret(
        &self,
        view: &Ledger,
        fleet: &FleetRecord,
        name: &SecretName,
        secret: &FleetSecret,
    ) -> v1::Secret {
        let record = &secret.record;
        let id = fleet.secret_id(name, record.version);
        v1::Secret {
            team: fleet.spec.team.to_string(),
            fleet: fleet.spec.name.to_string(),
            name: name.to_string(),
            version: record.version,
            running_version: view
                .running_secret(fleet, name)
                .filter(|_| fleet.restore.is_none())
                .unwrap_or(0),
            set_at_ms: record.set_at.as_millis(),
            set_by: record.set_by.clone(),
            problem: match self.secrets.can_open(view, &id) {
                true => String::new(),
                false => "the member does not have the key that encrypted it; see `oast doctor`"
                    .to_owned(),
            },
            ..v1::Secret::default()
        }
    }
}

fn named_fleet(team: &str, fleet: &str) -> Result<FleetName, Status> {
    match team {
        "" => parse_required_field("fleet", fleet),
        _ => Err(status::invalid_field(
            "team",
            "leave this field empty for a fleet secret",
        )),
    }
}
