//! Explains what active rollouts are waiting for: freezes, windows and, on the leader, gate
//! measurements.

use oast_ledger::rollout::RolloutWait;
use oast_ledger::state::{Ledger, Rollout, RolloutRecord, Run};
use oast_ledger::status;
use oast_proto::v1;

use crate::api::{ApiCore, convert, offers};
use crate::leader::live_status::StatusReader;

impl ApiCore {
    /// Reads statuses as of now.
    pub(crate) fn status_reader<'a>(&'a self, view: &'a Ledger) -> StatusReader<'a> {
        StatusReader {
            ledger: view,
            live_state: &*self.live_state,
            now: self.farm.clock().wall(),
        }
    }

    /// What an active rollout is currently waiting for.
    pub(crate) fn waiting(&self, view: &Ledger, rollout: &Rollout) -> Option<v1::Waiting> {
        let wait = self.status_reader(view).wait(rollout)?;
        Some(wait_to_proto(view, rollout, &wait))
    }

    /// Converts a rollout for a response.
    pub(crate) fn rollout(&self, view: &Ledger, record: &RolloutRecord) -> v1::Rollout {
        let mut rollout_message = convert::rollout_to_proto(record);
        if !rollout_message.ended {
            let rollout = &record.rollout;
            let wait = self.status_reader(view).wait(rollout);
            rollout_message.status = Some(convert::status_to_proto(status::of_open_rollout(
                view,
                rollout,
                wait.as_ref(),
            )));
            rollout_message.waiting = wait.map(|wait| wait_to_proto(view, rollout, &wait));
        }
        rollout_message
    }

    /// A one-line summary of what prevents a run's fleets from running its version.
    pub(crate) fn rollouts_wait(&self, view: &Ledger, run: &Run) -> String {
        let open = run.rollouts.iter().filter_map(|id| {
            let rollout = view.rollouts().get(id)?;
            // A soaking batch is making progress, not waiting.
            let waiting = self.waiting(view, rollout).filter(|on| on.kind != "soak")?;
            Some(format!("{}: {}", rollout.fleet, waiting.text))
        });
        let rollout_targets = run.pipeline.iter().flat_map(|pipeline| &pipeline.rollout);
        let queued = rollout_targets.filter_map(|rollout_targets| {
            let fleet = view.fleets().get(&rollout_targets.fleet)?;
            if fleet.requested.as_ref()?.run != Some(run.id) {
                return None;
            }
            let version = &fleet.requested.as_ref()?.version;
            let wait = match fleet.active {
                Some(before) if view.rollout_to_fix(fleet, version).is_some() => format!(
                    "waiting for {before}, which has failed; to replace it, run \
                     `oast rollout start {} {version}`",
                    fleet.spec.name
                ),
                Some(before) => format!("waiting for {before} to end"),
                None => view
                    .policy_wait(fleet, self.farm.clock().wall())?
                    .to_string(),
            };
            Some(format!("{}: {wait}", rollout_targets.fleet))
        });
        open.chain(queued).collect::<Vec<_>>().join(" · ")
    }
}

fn wait_to_proto(view: &Ledger, rollout: &Rollout, wait: &RolloutWait) -> v1::Waiting {
    let mut waiting = convert::wait_to_proto(rollout, wait);
    waiting.way = wait.unblock_command(rollout, view.is_called_off(rollout));
    if let Some(fix) = view.suggested_fix(rollout) {
        waiting.way = format!("oast rollout start {} {fix}", rollout.fleet);
    }
    if matches!(wait, RolloutWait::Frozen(_)) && !offers::has_own_freeze(view, rollout) {
        "oast rollout unfreeze --all".clone_into(&mut waiting.way);
    }
    waiting
}
