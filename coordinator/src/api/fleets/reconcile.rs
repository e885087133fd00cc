//! `Fleets.Reconcile`: the decision after a restore. Only the leader knows the instances.

use std::collections::BTreeMap;

use oast_ledger::state::{Command, CommandReply, Ledger, RestoreDecision};
use oast_model::fleet::ProviderInventory;
use oast_model::ids::RunId;
use oast_model::names::FleetName;
use oast_model::principal::{AccessVerb, authorize_access};
use oast_proto::v1;
use tonic::Status;

use super::service::find_fleet;
use crate::api::FleetsApi;
use crate::api::auth::ApiCaller;
use crate::api::runs::service::{parse_required_field, request_id};

impl FleetsApi {
    pub(super) async fn reconcile_on_leader(
        &self,
        caller: &ApiCaller,
        request: v1::ReconcileRequest,
    ) -> Result<v1::ReconcileResponse, Status> {
        let id = request_id(&request.request_id)?;
        let view = self.farm.read().await?;
        let named = match request.fleet.as_str() {
            "" => None,
            name => {
                let name: FleetName = parse_required_field("fleet", name)?;
                Some(find_fleet(&view, &name, caller)?.spec.name.clone())
            }
        };
        let was_restored = view.farm().number_floor > 0;
        let sessions = self.live_state.sessions().into_iter();
        let absent = view.absent_workers(&sessions.map(|session| session.worker).collect());
        let answers = match was_restored {
            true => self.live_state.inventories().await,
            false => Vec::new(),
        };
        let view = self.farm.read().await?;
        let mut lost = view.lost_resources(&answers);
        let (mut fleets, mut matching) = (Vec::new(), BTreeMap::new());
        let open = view.fleets_to_decide(named.as_ref(), request.enforce);
        lost.executions
            .retain(|name, _| open.iter().any(|fleet| fleet.spec.name == *name));
        lost.unknown.retain(|name, fleet| {
            named.as_ref().is_none_or(|one| one == name)
                && caller.can_view(view.current_team(&fleet.team))
        });
        for fleet in open
            .into_iter()
            .filter(|fleet| caller.can_view(&fleet.spec.team))
        {
            let name = &fleet.spec.name;
            let observation = self.live_state.observation(name);
            let differences = match fleet.compare_instances(observation.as_ref()) {
                Ok(sizes) => {
                    matching.insert(name.clone(), sizes);
                    Vec::new()
                }
                Err(differences) => differences,
            };
            let mut open_work = view.interrupted_work(fleet);
            let executions = lost.executions.get(name).into_iter().flatten();
            open_work.extend(executions.map(|id| {
                format!("command {id} (it began later, and either decision deletes its instance)")
            }));
            fleets.push(v1::RestoredFleet {
                name: name.to_string(),
                team: fleet.spec.team.to_string(),
                kept: !fleet.awaits_decision(),
                differences,
                lacks_release: !fleet.can_be_enforced(),
                observed: observation.is_some_and(|seen| seen.error.is_none()),
                open_work,
            });
        }
        let is_shown = |id: &RunId| {
            let run = view.runs().get(id);
            named.is_none() && run.is_some_and(|run| caller.can_view(&run.team))
        };
        let open_runs = view.runs_in_doubt().filter(is_shown);
        let is_administrator =
            authorize_access(&caller.principal, AccessVerb::Manage, None).is_ok();
        let mut response = v1::ReconcileResponse {
            state_at_ms: view
                .farm()
                .restored
                .map_or(0, |hold| hold.state_at.as_millis()),
            fleets,
            open_runs: open_runs.map(|run| run.to_string()).collect(),
            changed: false,
            unknown_fleets: unknown_fleets_to_proto(&view, &lost),
            listing_problems: match was_restored && named.is_none() && is_administrator {
                true => [view.listing_problems(&answers), absent].concat(),
                false => Vec::new(),
            },
        };
        if !request.dry_run {
            if !request.allow_missing {
                view.check_inventory(&response.listing_problems)
                    .map_err(|refusal| crate::status::from_rejection(&refusal))?;
            }
            let command = Command::DecideRestore(RestoreDecision {
                fleet: named,
                enforces: request.enforce,
                matching,
                lost,
                unlisted: view.missing_listings(&answers),
            });
            let written = self.write(caller, id, command).await?;
            response.changed = written.answer != CommandReply::Unchanged;
        }
        Ok(response)
    }
}

fn unknown_fleets_to_proto(view: &Ledger, lost: &ProviderInventory) -> Vec<v1::UndeclaredFleet> {
    let fleets = lost
        .unknown
        .iter()
        .map(|(name, fleet)| v1::UndeclaredFleet {
            name: name.to_string(),
            team: view.current_team(&fleet.team).to_string(),
            provider: fleet.provider.as_str().to_owned(),
            instances: fleet.instances,
            versions: fleet.versions.iter().map(ToString::to_string).collect(),
            kept: view.farm().unknown_fleets.contains_key(name),
        });
    fleets.collect()
}
