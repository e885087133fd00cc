//! Deletes a fleet together with what it has at its provider.
//!
//! ```text
//! DeleteResource --> never had a rollout, or adopted: removed at once
//!                \-> marked as deleting --a worker deletes its scale sets--> removed
//!                                       \-ReleaseName----------------------> removed, sets left
//! ```
//!
//! The name and the address stay taken until the record is removed, so no fleet inherits instances.

use oast_model::ids::TaskId;
use oast_model::names::FleetName;
use oast_model::reason::ReasonCode;
use oast_model::task::BatchOrder;

use super::{execution, revisions};
use crate::state::images::revoke_version;
use crate::state::workers::lease;
use crate::state::{ApplyContext, CommandRejection, CommandReply, FleetRecord, Ledger};

impl FleetRecord {
    /// Whether work outside a rollout may be changing what it has at its provider.
    pub fn has_tasks(&self) -> bool {
        let has_instance = self.commands.tasks().next().is_some();
        !self.repairs.is_empty() || !self.holdovers.is_empty() || has_instance
    }

    /// Whether a rollout has begun, if only in a farm that was lost.
    pub(crate) fn may_have_sets(&self) -> bool {
        self.last.is_some() || self.active.is_some() || self.restore.is_some()
    }

    /// Explains that the fleet accepts no changes; `None` unless it is being deleted.
    pub fn deletion_notice(&self) -> Option<String> {
        let name = &self.spec.name;
        self.deleting.then(|| {
            format!(
                "fleet `{name}` is being deleted: wait until its scale sets are gone, or run `oast resource release fleet {name}` if its provider no longer exists"
            )
        })
    }
}

/// Starts deleting a fleet that has no adopted scale sets.
pub(crate) fn begin(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
) -> Result<CommandReply, CommandRejection> {
    let fleet = ledger.fleets.get(name).expect("the caller found the fleet");
    if fleet.deleting {
        return Ok(CommandReply::Unchanged);
    }
    if fleet.active.is_some() {
        return Err(CommandRejection::WrongState(format!(
            "fleet `{name}` has a rollout in progress: abort it, or wait until it ends"
        )));
    }
    let serves = (fleet.good.is_some() || fleet.restore.is_some()) && fleet.total() > 0;
    if serves && fleet.spec.scale.is_some() {
        return Err(CommandRejection::WrongState(format!(
            "fleet `{name}` still has instances: remove `scale` and `maxCount`, and set the count of its sets to 0 first"
        )));
    }
    if serves {
        return Err(CommandRejection::WrongState(format!(
            "fleet `{name}` still has instances: set the count of its sets to 0 first"
        )));
    }
    let has_no_sets = !fleet.may_have_sets() && fleet.repairs.is_empty();
    // Stored text: replicas of all versions must produce the same bytes.
    let reason = ReasonCode::FleetDeleted {
        fleet: name.clone(),
    };
    revoke_version::drop_request(ledger, cx, name, &reason.into());
    if has_no_sets {
        revisions::remove_fleet(ledger, name);
        return Ok(CommandReply::Done);
    }
    let fleet = ledger.fleets.get_mut(name).expect("found above");
    fleet.deleting = true;
    // Nothing may create instances any more.
    fleet.spec.workers = None;
    for set in &mut fleet.spec.sets {
        set.count = 0;
    }
    fleet.generation += 1;
    fleet.changed = cx.seq;
    execution::stop_all(ledger, cx, name, &ReasonCode::OwnerDeleted.into());
    Ok(CommandReply::Done)
}

/// Removes the fleet, if the task that has just succeeded was its teardown.
pub(crate) fn task_succeeded(ledger: &mut Ledger, name: &FleetName, task: TaskId) {
    let order = ledger.tasks.get(&task).and_then(|task| task.kind.batch());
    if order.is_some_and(BatchOrder::is_teardown) {
        revisions::remove_fleet(ledger, name);
    }
}

/// Removes a fleet that is being deleted, without waiting for its provider.
pub(crate) fn abandon(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &str,
) -> Result<CommandReply, CommandRejection> {
    let fleet = ledger.fleets.get(name);
    let fleet = fleet.ok_or_else(|| CommandRejection::NotFound {
        kind: "fleet".into(),
        name: name.to_owned(),
    })?;
    if !fleet.deleting {
        return Err(CommandRejection::WrongState(format!(
            "fleet `{name}` is not being deleted: run `oast resource delete fleet {name}` first"
        )));
    }
    let name = fleet.spec.name.clone();
    let commands = fleet.commands.tasks();
    let tasks: Vec<TaskId> = fleet.repairs.iter().copied().chain(commands).collect();
    for task in tasks {
        lease::abandon_task(ledger, cx, task, ReasonCode::FleetReleased.into());
        ledger.tasks.remove(&task);
    }
    revisions::remove_fleet(ledger, &name);
    Ok(CommandReply::Done)
}
