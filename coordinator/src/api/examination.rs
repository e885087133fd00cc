//! Reports the known obstacles of runs and fleets. Only the leader has the watchers' findings.

use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_daemon::secret::Secret;
use oast_ledger::rollout::describe_undeclared;
use oast_ledger::state::{FleetRecord, Ledger, Run};
use oast_model::fleet::ObservedFleet;
use oast_model::ids::RunId;
use oast_model::names::FleetName;
use oast_model::principal::Principal;
use oast_model::reason::FleetOutcome;
use oast_proto::v1;
use oast_proto::v1::runs_client::RunsClient;

use super::ApiCore;
use super::auth::ApiCaller;
use crate::git::host::PushExaminer;

/// How long a push waits for a worker to take its runs.
const PUSH_QUEUE_WAIT: Duration = Duration::from_secs(1);
/// How long a push waits for its runs' obstacles in all.
const PUSH_WAIT: Duration = Duration::from_secs(5);

#[tonic::async_trait]
impl PushExaminer for ApiCore {
    async fn push_warnings(
        &self,
        runs: &[RunId],
        pusher: Principal,
        token: Secret<String>,
    ) -> Vec<String> {
        let (caller, clock) = (ApiCaller::of(pusher, token), self.farm.clock());
        let queue_end = clock.monotonic() + PUSH_QUEUE_WAIT;
        let mut warnings = Vec::new();
        let examining = async {
            for id in runs {
                self.wait_for_pipeline(*id, queue_end).await;
                let view = self.farm.view();
                if let Some(run) = view.runs().get(id).filter(|run| caller.can_view(&run.team)) {
                    warnings.extend(self.run_warnings(&view, run, &caller).await);
                }
            }
        };
        // The run itself reports what is found later.
        let _ = with_timeout(&**clock, PUSH_WAIT, examining).await;
        warnings
    }
}

impl ApiCore {
    /// Waits until a run's pipeline has been read, unless no worker has begun by `queue_end`.
    async fn wait_for_pipeline(&self, id: RunId, queue_end: Duration) {
        let (mut changes, clock) = (self.farm.changes(), self.farm.clock());
        // A follower may not have the run yet.
        if self.farm.read().await.is_err() {
            return;
        }
        loop {
            changes.mark_unchanged();
            let view = self.farm.view();
            let unread = view.runs().get(&id).filter(|run| run.pipeline.is_none());
            let Some(run) = unread.filter(|_| !view.workers().is_empty()) else {
                return;
            };
            let is_queued = (run.tasks.iter())
                .filter_map(|task| view.tasks().get(task))
                .all(|task| task.attempts.is_empty());
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = clock.sleep_until(queue_end), if is_queued => return,
                else => return,
            }
        }
    }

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
    observation
        .findings_for(has_daemon)
        .chain(describe_undeclared(observation))
        .collect()
}
