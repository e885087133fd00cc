//! A command starts at most once per execution, a hook is repeated only after a user's decision, no
//! batch overtakes a `before` hook, and a job never overlaps itself.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::state::{
    AppliedCommand, Command, CommandRequest, CommandStart, HookState, HookTime, Ledger,
    RolloutControl, RolloutPhase,
};
use oast_model::ids::{ExecutionId, RolloutId};

use super::Wrong;

/// What has started.
#[derive(Clone, Debug, Default)]
pub struct Commands {
    started: BTreeSet<ExecutionId>,
    /// The latest execution of each hook, until a user decides about it.
    hooks: BTreeMap<(RolloutId, usize), ExecutionId>,
}

impl Commands {
    /// An instance starts a command, while these executions of it still run on the same fleet.
    pub fn start(&mut self, id: ExecutionId, running: &[ExecutionId]) -> Wrong {
        if !self.started.insert(id) {
            return Some(format!("the command of {id} started twice"));
        }
        let other = running.first()?;
        Some(format!("{id} started while {other} was running"))
    }

    /// A command was applied; `ledger` is the resulting state.
    pub fn applied(
        &mut self,
        ledger: &Ledger,
        request: &CommandRequest,
        applied: &AppliedCommand,
    ) -> Wrong {
        // A repeated request gets the earlier reply, and touches nothing.
        if applied.result.is_err() || applied.touched.rollouts.is_empty() {
            return None;
        }
        match &request.command {
            Command::StartCommand {
                start: CommandStart::Hook(hook),
                ..
            } => {
                let (rollout, index) = (hook.rollout, hook.index);
                // The ledger may ask for an approval instead.
                if ledger
                    .rollouts()
                    .get(&rollout)
                    .is_some_and(|open| open.hooks.list[index].execution.is_none())
                {
                    return None;
                }
                let earlier = self
                    .hooks
                    .insert((rollout, index), ExecutionId(applied.seq))?;
                Some(format!(
                    "hook {index} of {rollout} ran as {earlier} already"
                ))
            }
            Command::SteerRollout {
                rollout,
                what: RolloutControl::Resume,
                ..
            } => {
                let open = ledger.rollouts().get(rollout)?;
                let next = open.hooks.next(HookTime::Before);
                let (index, hook) = next.or_else(|| open.hooks.next(HookTime::After))?;
                // The end of a pause repeats no hook that is still running.
                if hook.state == HookState::Pending {
                    self.hooks.remove(&(*rollout, index));
                }
                None
            }
            Command::BeginBatch(begin) => {
                let open = ledger.rollouts().get(&begin.rollout?)?;
                let hooks = open.hooks.list.iter().enumerate();
                let mut before = hooks.filter(|(_, hook)| hook.time == HookTime::Before);
                let missed = before.find(|(index, _)| !self.hooks.contains_key(&(open.id, *index)));
                let (_, hook) = missed.filter(|_| open.phase != RolloutPhase::RollingBack)?;
                Some(format!(
                    "a batch of {} overtook `{}`",
                    open.id, hook.command
                ))
            }
            _ => None,
        }
    }
}
