//! Executions that began after a restored state. Only their ids are known, and only their last stage runs.

use oast_model::ids::{ExecutionId, TaskId};
use oast_model::names::FleetName;
use oast_model::task::{CommandStage, CommandTask, InstanceCommand};

use super::{FleetCommands, queue_task, retire_task, retry_removal};
use crate::state::{ApplyContext, Ledger};

impl FleetCommands {
    /// Why no named command starts: a lost execution may be running the same one.
    pub(crate) fn lost_obstacle(&self) -> Option<String> {
        let id = self.lost.first()?;
        Some(format!(
            "the instance of {id}, which a restore has lost, is still being deleted"
        ))
    }
}

/// Deletes the instance of an execution that a restore has lost.
pub(crate) fn remove_lost(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    id: ExecutionId,
) {
    let fleet = ledger.fleets.get_mut(name).expect("the caller found it");
    fleet.commands.lost.insert(id);
    fleet.changed = cx.seq;
    let command = CommandTask {
        execution: id,
        stage: CommandStage::Remove,
        command: InstanceCommand::Argv(Vec::new()),
    };
    queue_task(ledger, cx, name, command, false);
}

/// Applies the result of a task whose execution has no record.
pub(super) fn removal_ended(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    task: TaskId,
    is_removed: bool,
) {
    let (id, fleet) = (ExecutionId(task.seq), ledger.fleets.get_mut(name));
    let Some(fleet) = fleet.filter(|fleet| fleet.commands.lost.contains(&id)) else {
        return;
    };
    if !is_removed {
        return retry_removal(ledger, cx, task);
    }
    fleet.commands.lost.remove(&id);
    retire_task(ledger, cx, name, task);
}
