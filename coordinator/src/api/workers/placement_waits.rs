//! Tells users that no worker meets a placement: in lists of runs, and when a Team is applied.

use oast_ledger::schedule::{is_unplaceable, wait_reason};
use oast_ledger::state::Ledger;
use oast_model::ids::RunId;
use oast_model::resource::TeamSpec;
use oast_model::site::PlacementRule;
use oast_model::task::Task;
use oast_proto::v1;
use oast_proto::v1::runs_client::RunsClient;

use crate::api::RunsApi;
use crate::api::auth::ApiCaller;
use crate::ledger_client::ReadConsistency;

impl RunsApi {
    /// Only the leader knows the workers, so a follower passes the request on if a listed run has a
    /// waiting task with a placement. Without a leader, the list has no such reasons.
    pub(crate) async fn with_placement_waits(
        &self,
        view: &Ledger,
        mut response: v1::ListRunsResponse,
        params: v1::ListRunsRequest,
        caller: &ApiCaller,
    ) -> v1::ListRunsResponse {
        let has_placed_task = |run: &v1::Run| placed_tasks(view, run).next().is_some();
        if !response.runs.iter().any(has_placed_task) {
            return response;
        }
        match self.leader_channel(caller) {
            Ok(None) => self.add_placement_waits(view, &mut response.runs),
            Ok(Some(leader)) if caller.patience == ReadConsistency::Linearizable => {
                if let Ok(request) = self.forwarded_request(params, caller)
                    && let Ok(answer) = RunsClient::new(leader).list_runs(request).await
                {
                    return answer.into_inner();
                }
            }
            Ok(Some(_)) | Err(_) => {}
        }
        response
    }

    fn add_placement_waits(&self, view: &Ledger, runs: &mut [v1::Run]) {
        let (sessions, rules) = (self.live_state.sessions(), self.live_state.rules());
        let now = self.farm.clock().wall();
        for run in runs.iter_mut().filter(|run| run.waiting.is_empty()) {
            let stuck =
                placed_tasks(view, run).find(|task| is_unplaceable(view, task.id, &sessions));
            if let Some(task) = stuck {
                run.waiting = wait_reason(view, task, &sessions, &rules, now).to_string();
            }
        }
    }
}

/// Warns of a placement that no worker met when it last connected, as after a misspelt region.
pub(crate) fn placement_note(view: &Ledger, team: &TeamSpec) -> Option<String> {
    let rule = PlacementRule::ANYWHERE.narrowed(Some(team.placement.as_ref()?));
    let is_met = view.workers().keys().any(|worker| {
        let worker = worker.as_str();
        let site = view.site_of(worker);
        site.is_some_and(|site| rule.admits(worker, site)) && view.is_open_to(worker, &team.name)
    });
    (!is_met).then(|| {
        format!(
            "The placement of team {} requires {rule}, but none of the team's workers matches \
             yet. Its tasks, including rollbacks and repairs, will wait until one does.",
            team.name
        )
    })
}

/// A run's waiting tasks that have a placement.
fn placed_tasks<'v>(view: &'v Ledger, run: &v1::Run) -> impl Iterator<Item = &'v Task> + use<'v> {
    let id = run.id.parse::<RunId>().ok();
    let open = id.and_then(|id| view.runs().get(&id));
    let ids = open.into_iter().flat_map(|run| &run.tasks);
    ids.filter_map(move |id| {
        let place = view.index().place(*id)?;
        let task = view.tasks().get(id);
        task.filter(|_| !place.lane.class.placement.is_anywhere())
    })
}
