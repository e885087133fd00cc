//! Decides whether to offer an action, by trying its command on a copy of the ledger.

use oast_ledger::state::{
    Command, CommandRejection, CommandReply, Ledger, Rollout, RolloutControl,
};

use oast_proto::v1;

use super::ApiCore;
use super::auth::ApiCaller;
use super::rollouts::rollout_control::begin_command;

impl ApiCore {
    /// Whether the caller's command would be accepted now, and would change something.
    pub(crate) fn would_accept(&self, view: &Ledger, caller: &ApiCaller, command: Command) -> bool {
        let now = self.farm.clock().wall();
        self.farm.check_cluster_version(command.since()).is_ok()
            && view
                .dry_run(now, &caller.principal, command)
                .is_ok_and(|reply| reply != CommandReply::Unchanged)
    }

    /// The command that a rollback of this fleet to this version would write.
    pub(crate) fn rollback_command(view: &Ledger, fleet: &str, version: &str) -> Option<Command> {
        let request = v1::BeginRolloutRequest {
            again: !version.is_empty(),
            rollback: true,
            ..v1::BeginRolloutRequest::default()
        };
        begin_command(
            view,
            view.fleets().get(fleet)?,
            version.parse().ok(),
            &request,
        )
        .ok()
    }

    /// Records why the caller could not use the command that unblocks a rollout, if so.
    pub(super) fn explain_refusal(
        &self,
        view: &Ledger,
        caller: &ApiCaller,
        rollout: &Rollout,
        waiting: Option<&mut v1::Waiting>,
    ) {
        let Some(waiting) = waiting else { return };
        let steer = |what: RolloutControl| Command::SteerRollout {
            rollout: rollout.id,
            what,
            reason: String::new(),
        };
        let command = match waiting.kind.as_str() {
            "approval" => steer(RolloutControl::Approve),
            "failure" if view.is_called_off(rollout) => Command::AbortRollout {
                rollout: rollout.id,
                reason: Default::default(),
                errored: false,
            },
            "held" | "failure" => steer(RolloutControl::Resume),
            "soak" => steer(RolloutControl::Promote),
            "frozen" => Command::Freeze {
                fleet: has_own_freeze(view, rollout).then(|| rollout.fleet.clone()),
                reason: None,
            },
            _ => return,
        };
        waiting.refusal = match view.dry_run(self.farm.clock().wall(), &caller.principal, command) {
            Ok(CommandReply::Unchanged) if waiting.kind == "approval" => {
                "you have already approved it".to_owned()
            }
            Ok(_) => String::new(),
            Err(CommandRejection::Denied(_)) => {
                "your role does not allow you to continue it".to_owned()
            }
            Err(rejection) => crate::status::from_rejection(&rejection)
                .message()
                .to_owned(),
        };
    }
}

/// Whether the rollout's fleet is frozen by itself, and not only with the whole farm.
pub(super) fn has_own_freeze(view: &Ledger, rollout: &Rollout) -> bool {
    let fleet = view.fleets().get(&rollout.fleet);
    fleet.is_some_and(|fleet| fleet.frozen.is_some())
}
