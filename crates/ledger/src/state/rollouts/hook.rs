//! Hooks: the executions that a rollout needs before its first batch and after its last.
//!
//! ```text
//! Pending -> Active -> Ended(succeeded)
//!    ^          '----> Ended(any other) -> the rollout ends, rolls back or pauses
//!    '---- resume ---------'  '-- skip-hook --> Skipped
//! ```
//!
//! Only a user returns a hook to `Pending`. A rollback waits for a hook that has started.

use oast_model::feature::Feature;
use oast_model::fleet::GateReading;
use oast_model::ids::{ExecutionId, RolloutId};
use oast_model::names::FleetName;
use oast_model::pipeline::APP_COMMAND_TIMEOUT;
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::resource::{DriftPolicy, FleetHook, HookCondition};
use oast_model::task::{
    CommandEnd, CommandStage, EndStatus, InstanceCommand, Task, TaskOwner, TaskPhase,
};
use oast_model::units::TimeSpan;
use serde::{Deserialize, Serialize};

use super::hook_history::IrreversibleHook;
use super::rollout::{fail, finish, pause, roll_back, without_barring};
use super::{batch, fault};
use crate::state::fleets::execution::{self, ExecutionCause};
use crate::state::workers::lease;
use crate::state::{
    ApplyContext, BatchFault, CommandExecution, CommandRejection, FleetRecord, Ledger, Rollout,
    RolloutPhase, RolloutRequest, RolloutSettings, SettingsIntent,
};

/// A hook's place in its rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HookTime {
    /// Before the first batch.
    Before,
    /// After the last batch.
    After,
}

impl HookTime {
    /// Its key in `hooks`.
    pub const fn as_str(self) -> &'static str {
        match self {
            HookTime::Before => "before",
            HookTime::After => "after",
        }
    }
}

/// The state of a rollout's hook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HookState {
    /// It has yet to run.
    Pending,
    /// Its execution has not ended.
    Active,
    /// Its execution ended this way.
    Ended(CommandEnd),
    /// A user let the rollout continue without its success.
    Skipped,
}

/// One hook of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutHook {
    /// Its place in the rollout.
    pub time: HookTime,
    /// Its name in `app.commands`.
    pub command: String,
    /// How long it may run.
    pub timeout: TimeSpan,
    /// Once it may have run, the rollout pauses instead of rolling back automatically.
    pub is_irreversible: bool,
    /// Its state.
    pub state: HookState,
    /// Its latest execution.
    pub execution: Option<ExecutionId>,
}

impl RolloutHook {
    fn is_done(&self) -> bool {
        matches!(
            self.state,
            HookState::Ended(CommandEnd::Succeeded) | HookState::Skipped
        )
    }

    /// Whether it ended without success, so that a user must decide about it.
    pub fn is_unsettled(&self) -> bool {
        matches!(self.state, HookState::Ended(_)) && !self.is_done()
    }
}

/// A rollout's hooks. Since [`Feature::FleetCommands`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutHooks {
    /// The hooks in the order in which they run, as the fleet declared them when the rollout began.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub list: Vec<RolloutHook>,
    /// Their finished tasks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tasks: Vec<Task>,
    /// The first irreversible command that may have run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub irreversible: Option<String>,
    /// The irreversible hook of the rollout that this one replaced. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherited: Option<IrreversibleHook>,
}

impl RolloutHooks {
    /// The first hook of this time that is not done, with its index.
    pub fn next(&self, time: HookTime) -> Option<(usize, &RolloutHook)> {
        let mut hooks = self.list.iter().enumerate();
        hooks.find(|(_, hook)| hook.time == time && !hook.is_done())
    }

    /// The hook whose execution has not ended.
    pub fn active(&self) -> Option<&RolloutHook> {
        let mut hooks = self.list.iter();
        hooks.find(|hook| hook.state == HookState::Active)
    }

    /// The hook that ended without success.
    pub fn unsettled(&self) -> Option<&RolloutHook> {
        self.list.iter().find(|hook| hook.is_unsettled())
    }

    /// Whether any hook has had an execution.
    pub fn has_begun(&self) -> bool {
        self.list.iter().any(|hook| hook.execution.is_some())
    }

    /// Carries out a user's decision about the hook that ended without success.
    pub(crate) fn settle(&mut self, state: HookState) {
        if let Some(hook) = self.list.iter_mut().find(|hook| hook.is_unsettled()) {
            hook.state = state;
        }
    }

    /// The irreversible command that may have run since the fleet's good version.
    pub fn barrier(&self) -> Option<&String> {
        self.irreversible
            .as_ref()
            .or_else(|| self.inherited.as_ref().map(|hook| &hook.command))
    }
}

/// The leader's proposal to run a rollout's next hook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookStart {
    /// The rollout.
    pub rollout: RolloutId,
    /// The hook's index in [`RolloutHooks::list`].
    pub index: usize,
    /// The policy's windows, evaluated with the leader's clock.
    pub windows: Vec<GateReading>,
}

impl FleetRecord {
    /// The execution that a hook with this command has to wait for.
    pub fn hook_obstacle(&self, command: &str) -> Option<&CommandExecution> {
        let mut open = self.commands.open();
        let hook = open.find(|one| one.is_hook() && one.is_busy());
        hook.or_else(|| self.commands.overlapping(command))
    }
}

impl Ledger {
    /// The hooks of the rollout that a request would start with these settings. Rollbacks, repairs
    /// and restarts have none.
    pub fn hooks_for(
        &self,
        fleet: &FleetRecord,
        request: &RolloutRequest,
        settings: &RolloutSettings,
    ) -> Vec<RolloutHook> {
        let version = &request.version;
        let changes_version = fleet.good.as_ref() != Some(version);
        let is_change = changes_version || settings.from != settings.to;
        let runs_hooks = match self.has(Feature::MoveKinds) {
            true => self.move_of(fleet, request).rules().hooks,
            false => !settings.is_restored,
        };
        if !runs_hooks || request.settings == SettingsIntent::Rotated {
            return Vec::new();
        }
        let outstanding = self.outstanding_hooks(fleet);
        let fleet = &fleet.spec;
        let before = fleet.hooks.before.iter().map(|one| (HookTime::Before, one));
        let after = fleet.hooks.after.iter().map(|one| (HookTime::After, one));
        let applies = |hook: &FleetHook| {
            changes_version
                || (is_change && hook.when == HookCondition::Always)
                || outstanding.contains(&&hook.command)
        };
        let hooks = before.chain(after).filter(|(_, hook)| applies(hook));
        let hooks = hooks.map(|(time, hook)| {
            let command = self.command_of(version, &hook.command).ok();
            RolloutHook {
                time,
                command: hook.command.clone(),
                timeout: command.map_or(APP_COMMAND_TIMEOUT, |command| command.timeout),
                is_irreversible: command.is_some_and(|command| command.irreversible),
                state: HookState::Pending,
                execution: None,
            }
        });
        hooks.collect()
    }

    /// Rejects a request whose version lacks the command of a hook that would run. A new version must
    /// also have the commands of the fleet's jobs.
    ///
    /// # Errors
    /// The key that names the command, and the commands that the version has.
    pub fn check_commands(
        &self,
        fleet: &FleetRecord,
        request: &RolloutRequest,
    ) -> Result<(), CommandRejection> {
        let Some(problem) = self.missing_command(&fleet.spec, &request.version) else {
            return Ok(());
        };
        let settings = self.choose_settings(fleet, request)?.summary;
        let is_new = fleet.good.as_ref() != Some(&request.version) && !settings.is_restored;
        let mut hooks = self.hooks_for(fleet, request, &settings).into_iter();
        match is_new || hooks.any(|hook| self.command_of(&request.version, &hook.command).is_err())
        {
            true => Err(CommandRejection::Forbidden(problem)),
            false => Ok(()),
        }
    }

    /// The tasks of a rollout's hooks, including the open one.
    pub(crate) fn hook_tasks(&self, rollout: &Rollout) -> Vec<Task> {
        let executions = rollout.hooks.list.iter().filter_map(|hook| hook.execution);
        let stages = [CommandStage::Prepare, CommandStage::Execute];
        let ids = executions.flat_map(|id| stages.map(|stage| stage.task(id)));
        let open = ids.filter_map(|id| self.tasks.get(&id));
        rollout.hooks.tasks.iter().chain(open).cloned().collect()
    }
}

/// Pending => Active
pub(crate) fn start_hook(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    start: &HookStart,
) -> Result<(), CommandRejection> {
    let id = start.rollout;
    let rollout = ledger.rollouts.get(&id).filter(|open| open.fleet == *name);
    let rollout = rollout.ok_or_else(|| CommandRejection::NotFound {
        kind: "open rollout".into(),
        name: id.to_string(),
    })?;
    let fleet = ledger.fleets.get(name).expect("the caller found the fleet");
    let is_between_batches = rollout.open_batch().is_none()
        && matches!(rollout.phase, RolloutPhase::Planned | RolloutPhase::Rolling);
    let hooks = &rollout.hooks;
    let next = hooks.next(HookTime::Before);
    let next = next.or_else(|| hooks.next(HookTime::After));
    let next = next.filter(|(index, hook)| {
        *index == start.index
            && is_between_batches
            && hook.state == HookState::Pending
            && fleet.hook_obstacle(&hook.command).is_none()
            && fleet.commands.lost.is_empty()
    });
    let Some((index, hook)) = next else {
        return Err(CommandRejection::WrongState(format!(
            "hook {} of rollout {id} is not due",
            start.index
        )));
    };
    batch::check_terms(ledger, fleet, Some(id), &start.windows)?;
    // Without a batch, an approval that follows the first one was never asked for.
    let is_unapproved =
        rollout.batches.is_empty() && rollout.approvals().len() < rollout.required_approvals();
    if rollout.kind.is_some() && hook.is_irreversible && is_unapproved {
        let rollout = ledger.rollouts.get_mut(&id).expect("found above");
        super::policy::advance_approvals(&mut rollout.gates);
        rollout.changed = cx.seq;
        return Ok(());
    }
    let problem = ledger.command_of(&rollout.to, &hook.command).err();
    let cause = ExecutionCause::Hook {
        rollout: id,
        time: hook.time,
        run: rollout.run,
    };
    let command = InstanceCommand::Named(hook.command.clone());
    let requested =
        execution::new_execution(cx, command, cause, rollout.new_release(), hook.timeout);
    let rollout = ledger.rollouts.get_mut(&id).expect("found above");
    let hook = &mut rollout.hooks.list[index];
    hook.state = HookState::Active;
    hook.execution = Some(requested.id);
    lease::touch_owner(ledger, cx, &TaskOwner::Rollout(id));
    let problem = problem.map(ReasonCode::rejected);
    execution::begin_execution(ledger, cx, name, requested, problem);
    Ok(())
}

/// Rejects a batch or the end of a rollout that would overtake a hook. `time` is that of the last
/// hooks that must be done.
pub(super) fn check_done(
    ledger: &Ledger,
    id: RolloutId,
    time: HookTime,
) -> Result<(), CommandRejection> {
    let Some(rollout) = ledger.rollouts.get(&id) else {
        return Ok(());
    };
    let fleet = ledger.fleets.get(&rollout.fleet);
    let is_running = fleet.is_some_and(|fleet| fleet.commands.running_hook().is_some());
    let mut due = [HookTime::Before, time].into_iter();
    let is_pending = rollout.phase != RolloutPhase::RollingBack
        && due.any(|time| rollout.hooks.next(time).is_some());
    match is_running || is_pending {
        true => Err(CommandRejection::WrongState(format!(
            "rollout {id} is waiting for a hook"
        ))),
        false => Ok(()),
    }
}

/// Keeps a finished task of a hook with its rollout, if that is still open.
pub(crate) fn keep_task(ledger: &mut Ledger, id: RolloutId, task: Task) {
    if let Some(rollout) = ledger.rollouts.get_mut(&id) {
        rollout.hooks.tasks.push(task);
    }
}

/// Active => Ended. Returns the hook.
fn record_end(
    rollout: &mut Rollout,
    execution: ExecutionId,
    end: CommandEnd,
) -> Option<RolloutHook> {
    let hooks = &mut rollout.hooks;
    let mut list = hooks.list.iter_mut();
    let hook = list.find(|hook| hook.execution == Some(execution))?;
    if hook.is_irreversible && end.may_have_run() {
        let command = &hook.command;
        hooks.irreversible.get_or_insert_with(|| command.clone());
    }
    // The worker succeeded in learning the outcome, but users look for the command's.
    let ending = match end {
        CommandEnd::Succeeded | CommandEnd::Cancelled { .. } => None,
        CommandEnd::Failed { .. } => Some(EndStatus::Failed),
        CommandEnd::NotStarted(_) | CommandEnd::Unknown(_) => Some(EndStatus::Errored),
    };
    let id = CommandStage::Execute.task(execution);
    let task = hooks.tasks.iter_mut().find(|task| task.id == id);
    if let (Some(task), Some(ending)) = (task, ending) {
        task.phase = TaskPhase::Ended { ending };
        task.reason = Some(match end {
            CommandEnd::NotStarted(EndReason::Code(_))
            | CommandEnd::Unknown(EndReason::Code(_)) => {
                hook_reason(hook.command.clone(), end.clone()).into()
            }
            _ => end.to_string().into(),
        });
    }
    hook.state = HookState::Ended(end);
    Some(hook.clone())
}

/// Applies the end of a hook's execution to its rollout, if that is still open.
pub(crate) fn apply_hook_end(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    execution: ExecutionId,
    end: CommandEnd,
) {
    lease::touch_owner(ledger, cx, &TaskOwner::Rollout(id));
    let Some(rollout) = ledger.rollouts.get_mut(&id) else {
        return;
    };
    let follows_irreversible = rollout.hooks.barrier().is_some();
    let Some(hook) = record_end(rollout, execution, end.clone()) else {
        return;
    };
    match rollout.phase {
        RolloutPhase::RollingBack => return complete_rollback(ledger, cx, id),
        RolloutPhase::Paused => return,
        _ if end == CommandEnd::Succeeded => return,
        _ => {}
    }
    let is_failure = matches!(end, CommandEnd::Failed { .. });
    let mut reason = EndReason::from(hook_reason(hook.command.clone(), end.clone()));
    if end.may_still_run() {
        let (cause, fleet) = (Box::new(reason), rollout.fleet.clone());
        reason = ReasonCode::HookUnsettled { cause, fleet }.into();
    }
    let cause = match is_failure {
        true => BatchFault::GateFailed,
        false => BatchFault::Infrastructure,
    };
    fault::record_fault(ledger, id, cause);
    let is_decided = is_failure || matches!(end, CommandEnd::NotStarted(_));
    match hook.time {
        HookTime::Before if is_decided && !follows_irreversible => {
            roll_back(ledger, cx, id, reason);
            complete_rollback(ledger, cx, id);
        }
        HookTime::After if is_failure => fail(ledger, cx, id, reason),
        HookTime::Before | HookTime::After => pause(ledger, cx, id, reason),
    }
}

fn hook_reason(hook: String, end: CommandEnd) -> ReasonCode {
    match end {
        CommandEnd::NotStarted(cause) => ReasonCode::HookNotStarted {
            hook,
            cause: cause.into(),
        },
        CommandEnd::Unknown(cause) => ReasonCode::HookOutcomeUnknown {
            hook,
            cause: cause.into(),
        },
        CommandEnd::Cancelled { reason, .. } => ReasonCode::HookStopped {
            hook,
            cause: reason.into(),
        },
        // Stored text: replicas of all versions must produce the same bytes.
        CommandEnd::Succeeded | CommandEnd::Failed { .. } => ReasonCode::HookFailed {
            hook,
            message: end.to_string(),
        },
    }
}

/// Ends a rollout that only waited for its hook, and has no instance to restore or no version to
/// restore them to.
fn complete_rollback(ledger: &mut Ledger, cx: &ApplyContext, id: RolloutId) {
    let Some(rollout) = ledger.rollouts.get(&id) else {
        return;
    };
    let can_return = ledger.can_return(rollout);
    let fleet = ledger.fleets.get(&rollout.fleet);
    let fleet = fleet.filter(|_| ledger.has(Feature::MoveKinds));
    // The version was revoked at the abort, and has been restored since.
    let lacks_target = fleet.is_some_and(|fleet| fleet.target.is_none());
    // Only the planner sees whether instances have drifted and must return.
    let repairs_drift = fleet.is_some_and(|fleet| fleet.spec.drift == DriftPolicy::Repair);
    let is_untouched = rollout.batches.is_empty() && !repairs_drift;
    if !can_return || lacks_target {
        let reason = rollout.reason.clone().unwrap_or_default();
        without_barring(ledger, id, |ledger| roll_back(ledger, cx, id, reason));
    }
    if can_return && is_untouched {
        finish(ledger, cx, id, RolloutPhase::RolledBack, Vec::new());
    }
}

/// Stops the active hook of a rollout that is interrupted, unless its command may have started.
pub(super) fn interrupt_hook(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    reason: &EndReason,
) {
    let rollout = ledger.rollouts.get(&id).expect("an open rollout");
    let active = rollout.hooks.active().and_then(|hook| hook.execution);
    let Some(active) = active.filter(|active| !execution::has_started(ledger, *active)) else {
        return;
    };
    let name = rollout.fleet.clone();
    let (end, _) = execution::stop_execution(ledger, cx, &name, active, reason.clone());
    let rollout = ledger.rollouts.get_mut(&id).expect("found above");
    record_end(rollout, active, end);
}

/// Pauses a rollout instead of an automatic rollback, if an irreversible hook may have run. Returns
/// false and changes nothing otherwise.
pub(super) fn pause_if_irreversible(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    reason: &EndReason,
) -> bool {
    let hooks = &ledger.rollouts.get(&id).expect("an open rollout").hooks;
    let is_running = |hook: &&RolloutHook| {
        let started = |active: ExecutionId| execution::has_started(ledger, active);
        hook.is_irreversible && hook.execution.is_some_and(started)
    };
    let running = hooks.active().filter(is_running).map(|hook| &hook.command);
    let Some(command) = hooks.barrier().or(running) else {
        return false;
    };
    let (cause, hook) = (Box::new(reason.clone()), command.clone());
    let reason = ReasonCode::HookIrreversible { cause, hook }.into();
    super::rollout::interrupt(ledger, cx, id, &reason);
    pause(ledger, cx, id, reason);
    true
}
