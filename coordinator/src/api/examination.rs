//! Reports the known obstacles of runs and fleets. Only the leader has the watchers' findings.

use oast_model::fleet::ObservedFleet;
use oast_model::ledger::{FleetRecord, Ledger, Run};
use oast_model::names::FleetName;
use oast_model::reason::FleetOutcome;
use oast_proto::v1;
use oast_proto::v1::runs_client::RunsClient;

use super::ApiService;
use super::auth::ApiCaller;

impl ApiService {
    /// A run's obstacles as far as this member knows them.
    pub(super) fn local_run_warnings(&self, view: &Ledger, run: &Run) -> Vec<String> {
        let observe = |fleet: &FleetName| self.live_state.observation(fleet);
        view.examine_run(run, self.farm.clock().wall(), &observe)
    }

    /// A run's obstacles, from the leader if it responds.
    pub(super) async fn run_warnings(
        &self,
        view: &Ledger,
        run: &Run,
        caller: &ApiCaller,
    ) -> Vec<String> {
        let has_pending = (run.fleets().iter()).any(|one| one.outcome == FleetOutcome::Pending);
        let request = v1::GetRunRequest {
            run: run.id.to_string(),
        };
        if has_pending
            && let Ok(Some(leader)) = self.leader_channel(caller)
            && let Ok(request) = self.forwarded_request(request, caller)
            && let Ok(answer) = RunsClient::new(leader).get_run(request).await
        {
            return answer.into_inner().warnings;
        }
        self.local_run_warnings(view, run)
    }

    /// Whether a worker is about to report its findings on the fleet's current declaration.
    pub(super) fn awaits_examination(&self, view: &Ledger, fleet: &FleetRecord) -> bool {
        match self.live_state.observation(&fleet.spec.name) {
            Some(observation) => observation.awaits_examination(&view.watched_fleet(fleet)),
            None => (self.live_state.sessions().iter())
                .any(|session| session.providers.contains(fleet.spec.provider.as_str())),
        }
    }
}

/// The findings that concern a fleet's stable version, or all of them before it has one.
pub(super) fn fleet_warnings(
    view: &Ledger,
    fleet: &FleetRecord,
    observation: &ObservedFleet,
) -> Vec<String> {
    let has_daemon = fleet.good.as_ref().is_none_or(|good| view.has_daemon(good));
    observation.findings_for(has_daemon).collect()
}
