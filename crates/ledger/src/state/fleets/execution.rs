//! Executions: a command that runs once, in a temporary instance of one of a fleet's releases.
//!
//! ```text
//! StartCommand -> Prepare -> Execute -> Remove -> history
//!                    \__________\_________^ failure or CancelCommand
//! ```
//!
//! Each stage is a task of its own, so the log records that an instance exists before its command
//! starts. The fleet owns the tasks: an instance is deleted even if its rollout ends first. See
//! [`crate::state::rollouts::hook`] and [`super::job`] for what starts executions, and
//! `docs/design/rollouts.md#hooks-and-jobs`.

mod lost;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_model::feature::{Feature, FeatureSet};
use oast_model::fleet::{DeployImage, VersionRef};
use oast_model::ids::{ExecutionId, LeaseToken, RolloutId, RunId, TaskId};
use oast_model::names::FleetName;
use oast_model::pipeline::{APP_COMMAND_TIMEOUT, AppCommand, COMMAND_TIMEOUT_MAX};
use oast_model::principal::{AccessVerb, Principal};
use oast_model::priority::{BATCH_PRIORITY, Priority};
use oast_model::reason::{EndReason, ReasonCode, UserRemark};
use oast_model::release::ReleaseRef;
use oast_model::resource::FleetSpec;
use oast_model::task::{
    CommandEnd, CommandOrder, CommandStage, CommandTask, InstanceCommand, Task, TaskKind,
    TaskOwner, TaskPhase, WorkOrder, WorkOutput,
};
use oast_model::time::Timestamp;
use oast_model::units::TimeSpan;
use serde::{Deserialize, Serialize};

use super::job::{self, JobState};
use super::revisions;
use crate::state::rollouts::hook::{self, HookStart, HookTime};
use crate::state::rollouts::rollout_control::revocation_reason;
use crate::state::workers::lease;
use crate::state::{ApplyContext, CommandRejection, CommandReply, FleetRecord, Ledger};
pub(crate) use lost::remove_lost;

/// The number of finished executions that a fleet remembers of each command.
const HISTORY_PER_COMMAND: usize = 10;
/// The number of finished executions that a fleet remembers in all.
const HISTORY_MAX: usize = 100;
/// The number of temporary instances above which a fleet starts no job and no manual command.
pub(super) const TEMPORARY_INSTANCES_MAX: usize = 8;
/// The maximum size of a program's name and arguments.
const ARGV_BYTES_MAX: usize = 4096;
/// The pause after a series of failed attempts to delete an instance.
const REMOVAL_PAUSE: Duration = Duration::from_secs(60);
/// The shortest time that an instance gets to start. A fleet's deadline may be chosen for a restart.
const PATIENCE_MIN: TimeSpan = TimeSpan::from_secs(60);

/// A fleet's executions and schedules. Since [`Feature::FleetCommands`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetCommands {
    /// Open and recent executions, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub executions: Vec<CommandExecution>,
    /// The schedule of each command in `jobs`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub jobs: BTreeMap<String, JobState>,
    /// The executions that a restore has lost, while their instances are being deleted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lost: BTreeSet<ExecutionId>,
}

/// One execution of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandExecution {
    /// Its id, which is also the operation id in the instance.
    pub id: ExecutionId,
    /// What it runs.
    pub command: InstanceCommand,
    /// Why it runs.
    pub cause: ExecutionCause,
    /// The release of its instance.
    pub release: ReleaseRef,
    /// How long the command may run.
    pub timeout: TimeSpan,
    /// When it was requested.
    pub created_at: Timestamp,
    /// The stage that has an open task; `None` once no instance is left.
    pub stage: Option<CommandStage>,
    /// When and how it ended. Its instance may still exist.
    pub ended: Option<(Timestamp, CommandEnd)>,
    /// The attempts of its finished tasks, which name the segments of its log.
    pub attempts: Vec<(TaskId, LeaseToken)>,
}

/// Why a command runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecutionCause {
    /// It is a hook.
    Hook {
        /// The rollout.
        rollout: RolloutId,
        /// Its place in the rollout.
        time: HookTime,
        /// The rollout's run, with whose logs its own is stored.
        run: Option<RunId>,
    },
    /// Its schedule was due.
    Job,
    /// This user asked for it.
    Manual(String),
}

impl ExecutionCause {
    /// Its name in the API and in metrics.
    pub const fn as_str(&self) -> &'static str {
        match self {
            ExecutionCause::Hook { time, .. } => time.as_str(),
            ExecutionCause::Job => "job",
            ExecutionCause::Manual(_) => "manual",
        }
    }
}

/// A request for an execution.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommandStart {
    /// A rollout's next hook. Proposed by the leader.
    Hook(HookStart),
    /// A job that is due. Proposed by the leader.
    Job {
        /// The job's command.
        command: String,
        /// The [`JobState::since`] that the leader saw, so that a repeated proposal starts nothing.
        since: Timestamp,
        /// The leader's wall clock.
        now: Timestamp,
    },
    /// A user's command on the good release.
    Manual {
        /// What to run.
        command: InstanceCommand,
        /// Replaces the command's own timeout.
        timeout: Option<TimeSpan>,
        /// The reason; may be empty.
        reason: String,
    },
}

impl CommandExecution {
    /// How it ended.
    pub fn end(&self) -> Option<&CommandEnd> {
        self.ended.as_ref().map(|(_, end)| end)
    }

    /// Its open task.
    pub fn task(&self) -> Option<TaskId> {
        self.stage.map(|stage| stage.task(self.id))
    }

    /// Its state in the API.
    pub fn state(&self) -> &'static str {
        match (self.end(), self.stage) {
            (Some(end), _) => end.as_str(),
            (None, Some(CommandStage::Execute)) => "running",
            (None, _) => "starting",
        }
    }

    /// Whether it is a hook.
    pub fn is_hook(&self) -> bool {
        matches!(self.cause, ExecutionCause::Hook { .. })
    }

    /// The run with whose logs its own is stored.
    pub fn run(&self) -> Option<RunId> {
        match self.cause {
            ExecutionCause::Hook { run, .. } => run,
            ExecutionCause::Job | ExecutionCause::Manual(_) => None,
        }
    }

    /// Whether its command is running or may yet run.
    pub fn is_busy(&self) -> bool {
        self.stage.is_some() && self.end().is_none_or(CommandEnd::may_still_run)
    }
}

impl FleetCommands {
    /// The execution with this id, while the fleet remembers it.
    pub fn get(&self, id: ExecutionId) -> Option<&CommandExecution> {
        self.executions.iter().find(|one| one.id == id)
    }

    /// The executions that have, or may have, an instance.
    pub fn open(&self) -> impl Iterator<Item = &CommandExecution> {
        self.executions.iter().filter(|one| one.stage.is_some())
    }

    /// The open task of each execution.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = TaskId> {
        let removals = self.lost.iter().map(|id| CommandStage::Remove.task(*id));
        self.open()
            .filter_map(CommandExecution::task)
            .chain(removals)
    }

    /// The hook that has not ended. No batch starts meanwhile, not even one of a later rollout.
    pub fn running_hook(&self) -> Option<&CommandExecution> {
        self.open().find(|one| one.is_hook() && one.ended.is_none())
    }

    /// The releases that have yet to reach their temporary instances.
    pub(super) fn undelivered(&self) -> impl Iterator<Item = ReleaseRef> + '_ {
        let open = self.open();
        let preparing = open.filter(|one| one.stage == Some(CommandStage::Prepare));
        preparing.map(|one| one.release.clone())
    }

    /// The execution that another one of this command would overlap.
    pub fn overlapping(&self, command: &str) -> Option<&CommandExecution> {
        self.open()
            .find(|one| one.is_busy() && one.command.name() == Some(command))
    }

    fn forget_old(&mut self) {
        let mut counts: BTreeMap<Option<String>, usize> = BTreeMap::new();
        let mut kept_count = 0;
        self.executions.reverse();
        self.executions.retain(|one| {
            if one.stage.is_some() {
                return true;
            }
            let count = counts.entry(one.command.name().map(str::to_owned));
            let count = count.or_default();
            *count += 1;
            let is_kept = *count <= HISTORY_PER_COMMAND && kept_count < HISTORY_MAX;
            kept_count += usize::from(is_kept);
            is_kept
        });
        self.executions.reverse();
    }
}

impl Ledger {
    /// A command of a version's `app`.
    ///
    /// # Errors
    /// A sentence with the commands that the version has.
    pub fn command_of(&self, version: &VersionRef, name: &str) -> Result<&AppCommand, String> {
        let commands = self.app_of(version).map(|app| &app.commands);
        if let Some(command) = commands.and_then(|commands| commands.get(name)) {
            return Ok(command);
        }
        let command_names = commands.into_iter().flat_map(BTreeMap::keys);
        let command_names: Vec<&str> = command_names.map(String::as_str).collect();
        // Stored text: replicas of all versions must produce the same bytes.
        Err(match command_names.as_slice() {
            [] => format!(
                "{version} has no command `{name}`: add it to the pipeline's `app.commands`"
            ),
            command_names => format!(
                "{version} has no command `{name}`: add it to the pipeline's `app.commands`, which has {}",
                command_names.join(", ")
            ),
        })
    }

    /// Reports the first hook or job of a fleet whose command a version lacks.
    pub fn missing_command(&self, fleet: &FleetSpec, version: &VersionRef) -> Option<String> {
        self.missing_commands(fleet, version).into_iter().next()
    }

    /// Reports every hook and job of a fleet whose command a version lacks.
    pub(crate) fn missing_commands(&self, fleet: &FleetSpec, version: &VersionRef) -> Vec<String> {
        let missing = fleet.named_commands().filter_map(|(key, name)| {
            let problem = self.command_of(version, name).err()?;
            Some(format!("`{key}` of fleet `{}`: {problem}", fleet.name))
        });
        missing.collect()
    }

    /// The fleet of an execution's task.
    pub(crate) fn fleet_of_command(&self, task: &Task) -> Option<&FleetRecord> {
        let TaskOwner::Command(name) = &task.owner else {
            return None;
        };
        self.fleets.get(name)
    }

    /// The execution that a task belongs to.
    pub fn execution_of(&self, task: &Task) -> Option<(&FleetRecord, &CommandExecution)> {
        let fleet = self.fleet_of_command(task)?;
        Some((fleet, fleet.commands.get(ExecutionId(task.id.seq))?))
    }

    /// The attempts whose log segments make up an execution's log.
    pub fn log_segments(&self, execution: &CommandExecution) -> Vec<(TaskId, LeaseToken)> {
        let open = execution.task().and_then(|id| self.tasks.get(&id));
        let open = open.into_iter().flat_map(logged_attempts);
        execution.attempts.iter().copied().chain(open).collect()
    }

    /// Those of the store's log folders that belong to executions which their fleets have forgotten.
    pub fn obsolete_command_logs(&self, mut folders: Vec<String>) -> Vec<String> {
        let fleets = self.fleets.iter();
        let executions = fleets.flat_map(|(_, fleet)| &fleet.commands.executions);
        let execution_ids: BTreeSet<ExecutionId> = executions.map(|one| one.id).collect();
        // A later execution may have begun since this copy of the ledger was made.
        let is_obsolete = |id: ExecutionId| id.0 <= self.seq() && !execution_ids.contains(&id);
        folders.retain(|folder| folder.parse().is_ok_and(is_obsolete));
        folders
    }

    /// The run and the order of an execution's task.
    pub(crate) fn work_of_command(&self, task: &Task) -> Option<(Option<RunId>, WorkOrder)> {
        let TaskKind::Command(command) = &task.kind else {
            return None;
        };
        let fleet = self.fleet_of_command(task)?;
        let execution = fleet.commands.get(command.execution);
        let revision = execution.map_or(fleet.releases.good, |one| one.release.revision);
        let mut order = CommandOrder {
            task: CommandTask::clone(command),
            fleet: self.spec_of(fleet, revision),
            image: None,
            settings: None,
            timeout: execution.map_or(APP_COMMAND_TIMEOUT, |one| one.timeout),
            patience: fleet.strategy.healthy_deadline.max(PATIENCE_MIN),
            is_windows: execution.is_some_and(|one| self.has_windows_app(&one.release.version)),
        };
        if command.stage == CommandStage::Prepare
            && let Some(execution) = execution.filter(|one| one.ended.is_none())
        {
            let (name, release) = (&fleet.spec.name, &execution.release);
            let wait = self.replica_wait(&fleet.spec, &release.version);
            order.image = self
                .versions
                .get(&release.version)
                .map(|version| DeployImage {
                    route: wait.and_then(|wait| wait.for_batch(&fleet.spec, 1).fast_route()),
                    ..version.deploy()
                });
            order.settings = self.release_settings(name, release);
            if let Some(settings) = &mut order.settings {
                settings.services.clear();
            }
        }
        // The run may be archived before the instance is gone.
        let run = execution
            .and_then(CommandExecution::run)
            .filter(|_| command.stage != CommandStage::Remove);
        Some((run, WorkOrder::Command(Box::new(order))))
    }
}

fn logged_attempts(task: &Task) -> impl Iterator<Item = (TaskId, LeaseToken)> + '_ {
    let is_shown = task.id.ordinal != CommandStage::Remove as u16;
    let attempts = task.attempts.iter().filter(move |_| is_shown);
    attempts.map(|attempt| (task.id, attempt.token))
}

fn find_fleet<'l>(
    ledger: &'l Ledger,
    name: &FleetName,
) -> Result<&'l FleetRecord, CommandRejection> {
    ledger
        .fleets
        .get(name)
        .ok_or_else(|| CommandRejection::NotFound {
            kind: "fleet".into(),
            name: name.to_string(),
        })
}

/// Applies [`crate::state::Command::StartCommand`].
pub(crate) fn start_command(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    name: &FleetName,
    start: CommandStart,
) -> Result<CommandReply, CommandRejection> {
    if !matches!(start, CommandStart::Manual { .. }) {
        ledger.require_leader(who)?;
    }
    let fleet = find_fleet(ledger, name)?;
    if matches!(start, CommandStart::Hook(_)) {
        fleet.check_decided()?;
    }
    match start {
        CommandStart::Hook(start) => hook::start_hook(ledger, cx, name, &start)?,
        CommandStart::Job {
            command,
            since,
            now,
        } => job::start_job(ledger, cx, name, &command, since, now)?,
        CommandStart::Manual {
            command, timeout, ..
        } => {
            let execution = check_manual(ledger, cx, who, fleet, command, timeout)?;
            begin_execution(ledger, cx, name, execution, None);
        }
    }
    let first = CommandStage::Prepare.task(ExecutionId(cx.seq));
    Ok(CommandReply::Task(first))
}

fn check_manual(
    ledger: &Ledger,
    cx: &ApplyContext,
    who: &Principal,
    fleet: &FleetRecord,
    command: InstanceCommand,
    timeout: Option<TimeSpan>,
) -> Result<CommandExecution, CommandRejection> {
    let (name, team) = (&fleet.spec.name, Some(&fleet.spec.team));
    ledger.check_access(who, AccessVerb::Rollout, team)?;
    if command.name().is_none() {
        // Any program can print the release's secrets in a form that no mask recognizes.
        ledger.check_access(who, AccessVerb::Manage, team)?;
    }
    let refuse = |why: String| Err(CommandRejection::WrongState(why));
    if let Some(notice) = fleet.deletion_notice() {
        return refuse(notice);
    }
    if let Some(obstacle) = fleet.restore_obstacle() {
        return refuse(obstacle.to_string());
    }
    let Some(release) = fleet.good_release() else {
        return refuse(format!(
            "fleet `{name}` has no stable release yet: roll one out first"
        ));
    };
    let version = &release.version;
    if let Some(problem) = revocation_reason(ledger, version) {
        return Err(problem.into());
    }
    if timeout.is_some_and(|limit| limit.as_millis() < 1000 || limit > COMMAND_TIMEOUT_MAX) {
        return Err(CommandRejection::Forbidden(format!(
            "a command's timeout must be between 1s and {COMMAND_TIMEOUT_MAX}"
        )));
    }
    let default = match &command {
        InstanceCommand::Named(command) => {
            if let Some(obstacle) = fleet.commands.lost_obstacle() {
                return refuse(obstacle);
            }
            if let Some(other) = fleet.commands.overlapping(command) {
                return refuse(format!(
                    "`{command}` is already running on fleet `{name}` as {0}: wait for it, or run `oast fleet cancel {name} {0}`",
                    other.id
                ));
            }
            let command_spec = ledger.command_of(version, command);
            command_spec.map_err(CommandRejection::Forbidden)?.timeout
        }
        InstanceCommand::Argv(argv) => {
            check_argv(argv)?;
            if !ledger
                .app_of(version)
                .is_some_and(|app| app.has_processes())
            {
                return refuse(format!(
                    "{version} cannot run commands: add `app` with a service or command to its pipeline"
                ));
            }
            APP_COMMAND_TIMEOUT
        }
    };
    if fleet.commands.open().count() >= TEMPORARY_INSTANCES_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "fleet `{name}` has {TEMPORARY_INSTANCES_MAX} temporary instances, which is the limit: wait for a command to finish; see `oast fleet commands {name}`"
        )));
    }
    let cause = ExecutionCause::Manual(who.name.clone());
    Ok(new_execution(
        cx,
        command,
        cause,
        release,
        timeout.unwrap_or(default),
    ))
}

fn check_argv(argv: &[String]) -> Result<(), CommandRejection> {
    let bytes: usize = argv.iter().map(|word| word.len() + 1).sum();
    let problem = if argv.first().is_none_or(String::is_empty) {
        "specify the program to run".to_owned()
    } else if argv.iter().any(|word| word.contains('\0')) {
        "an argument cannot contain a NUL character".to_owned()
    } else if bytes > ARGV_BYTES_MAX {
        format!(
            "a command line can have at most {ARGV_BYTES_MAX} bytes: put longer commands in a script in the image"
        )
    } else {
        return Ok(());
    };
    Err(CommandRejection::Forbidden(problem))
}

/// The record of the execution that the current command creates.
pub(crate) fn new_execution(
    cx: &ApplyContext,
    command: InstanceCommand,
    cause: ExecutionCause,
    release: ReleaseRef,
    timeout: TimeSpan,
) -> CommandExecution {
    CommandExecution {
        id: ExecutionId(cx.seq),
        command,
        cause,
        release,
        timeout,
        created_at: cx.now,
        stage: None,
        ended: None,
        attempts: Vec::new(),
    }
}

/// Records an execution and queues its first task. With an `obstacle`, it ends at once.
pub(crate) fn begin_execution(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    execution: CommandExecution,
    obstacle: Option<ReasonCode>,
) {
    let id = execution.id;
    let fleet = ledger.fleets.get_mut(name);
    let fleet = fleet.expect("the caller found the fleet");
    fleet.commands.executions.push(execution);
    match obstacle {
        None => advance_to_stage(ledger, cx, name, id, Some(CommandStage::Prepare)),
        Some(reason) => {
            conclude_execution(
                ledger,
                cx,
                name,
                id,
                CommandEnd::NotStarted(cx.stored(reason)),
            );
            advance_to_stage(ledger, cx, name, id, None);
        }
    }
}

fn execution_mut<'l>(
    ledger: &'l mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    id: ExecutionId,
) -> Option<&'l mut CommandExecution> {
    let fleet = ledger.fleets.get_mut(name)?;
    fleet.changed = cx.seq;
    let mut executions = fleet.commands.executions.iter_mut();
    executions.find(|one| one.id == id)
}

/// Moves an execution to a stage, and queues that stage's task.
fn advance_to_stage(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    id: ExecutionId,
    stage: Option<CommandStage>,
) {
    let Some(execution) = execution_mut(ledger, cx, name, id) else {
        return;
    };
    execution.stage = stage;
    let (command, is_hook) = (execution.command.clone(), execution.is_hook());
    let fleet = ledger.fleets.get_mut(name).expect("found above");
    let Some(stage) = stage else {
        fleet.commands.forget_old();
        return revisions::collect_unused(ledger, name);
    };
    let command = CommandTask {
        execution: id,
        stage,
        command,
    };
    queue_task(ledger, cx, name, command, is_hook);
}

fn queue_task(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    command: CommandTask,
    is_hook: bool,
) {
    let fleet = ledger.fleets.get(name).expect("the caller found it");
    let stage = command.stage;
    let task = Task {
        id: stage.task(command.execution),
        owner: TaskOwner::Command(name.clone()),
        team: fleet.spec.team.clone(),
        kind: TaskKind::Command(Box::new(command)),
        phase: TaskPhase::Ready { not_before: cx.now },
        created_at: cx.now,
        ended_at: None,
        // A team's quota must not keep an instance alive.
        priority: match is_hook || stage == CommandStage::Remove {
            true => BATCH_PRIORITY,
            false => Priority::Normal.number(),
        },
        attempts: Vec::new(),
        steps: Vec::new(),
        reason: None,
        needs: FeatureSet::from_iter([Feature::FleetCommands]),
        pins: Default::default(),
    };
    lease::add_task(ledger, task);
}

/// Records how an execution ended, unless that is known already.
fn conclude_execution(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    id: ExecutionId,
    end: CommandEnd,
) {
    if let Some(rollout) = record_end(ledger, cx, name, id, end.clone()) {
        hook::apply_hook_end(ledger, cx, rollout, id, end);
    }
}

/// Returns the rollout that has yet to learn of the end.
fn record_end(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    id: ExecutionId,
    end: CommandEnd,
) -> Option<RolloutId> {
    let execution = execution_mut(ledger, cx, name, id).filter(|one| one.ended.is_none())?;
    execution.ended = Some((cx.now, end));
    match execution.cause {
        ExecutionCause::Hook { rollout, .. } => Some(rollout),
        ExecutionCause::Job | ExecutionCause::Manual(_) => None,
    }
}

/// Removes a closed task. Its attempts stay with the execution, and the task with the rollout.
fn retire_task(ledger: &mut Ledger, cx: &ApplyContext, name: &FleetName, id: TaskId) {
    let Some(task) = ledger.tasks.get(&id).cloned() else {
        return;
    };
    ledger.tasks.remove(&id);
    let Some(execution) = execution_mut(ledger, cx, name, ExecutionId(id.seq)) else {
        return;
    };
    execution.attempts.extend(logged_attempts(&task));
    if let ExecutionCause::Hook { rollout, .. } = execution.cause
        && execution.stage != Some(CommandStage::Remove)
    {
        hook::keep_task(ledger, rollout, task);
    }
}

/// Applies the result of a task that has just been closed: its output, or why it has none.
pub(crate) fn task_ended(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    task: TaskId,
    result: Result<WorkOutput, EndReason>,
) {
    let id = ExecutionId(task.seq);
    let Some(execution) = execution_mut(ledger, cx, name, id) else {
        return lost::removal_ended(ledger, cx, name, task, result.is_ok());
    };
    let (stage, is_wanted) = (execution.stage, execution.ended.is_none());
    let result = result.map_err(|reason| cx.stored(reason));
    let result = result.and_then(|output| match output {
        WorkOutput::Command(end) => Ok(end),
        // Stored text: replicas of all versions must produce the same bytes.
        _ => Err("the worker reported the result of another kind of task".into()),
    });
    let (next, end) = match (stage, result) {
        (Some(CommandStage::Prepare), Ok(_)) if is_wanted => (Some(CommandStage::Execute), None),
        (Some(CommandStage::Prepare), result) => {
            let end = result.err().map(CommandEnd::NotStarted);
            (Some(CommandStage::Remove), end)
        }
        (Some(CommandStage::Execute), result) => {
            let end = result.and_then(|end| end.ok_or_else(|| "no exit was reported".into()));
            let end = end.unwrap_or_else(CommandEnd::Unknown);
            (Some(CommandStage::Remove), Some(end))
        }
        (_, Ok(_)) => (None, None),
        (_, Err(_)) => return retry_removal(ledger, cx, task),
    };
    retire_task(ledger, cx, name, task);
    advance_to_stage(ledger, cx, name, id, next);
    if let Some(end) = end {
        conclude_execution(ledger, cx, name, id, end);
    }
}

/// Ended => Ready. The task is the only thing that deletes the instance, so it never gives up.
fn retry_removal(ledger: &mut Ledger, cx: &ApplyContext, id: TaskId) {
    let task = ledger.tasks.get_mut(&id).expect("it has just been closed");
    task.phase = TaskPhase::Ready {
        not_before: cx.now + REMOVAL_PAUSE,
    };
    task.ended_at = None;
    let earlier = task.attempts.len().saturating_sub(1);
    task.attempts.drain(..earlier);
}

/// Whether a worker may have started an execution's command.
pub(crate) fn has_started(ledger: &Ledger, id: ExecutionId) -> bool {
    let task = ledger.tasks.get(&CommandStage::Execute.task(id));
    task.is_some_and(|task| !task.attempts.is_empty())
}

/// Stops an execution that has not ended. Returns its end, and the rollout that must learn of it.
pub(crate) fn stop_execution(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    id: ExecutionId,
    reason: EndReason,
) -> (CommandEnd, Option<RolloutId>) {
    let end = CommandEnd::Cancelled {
        reason: cx.stored(reason.clone()),
        has_started: has_started(ledger, id),
    };
    let rollout = record_end(ledger, cx, name, id, end.clone());
    let task = execution_mut(ledger, cx, name, id).and_then(|one| one.task());
    let Some(task) = task.and_then(|task| ledger.tasks.get(&task)) else {
        return (end, rollout);
    };
    let is_preparing = task.id == CommandStage::Prepare.task(id);
    // A worker that has not heard of the end of its lease could create the instance after it was
    // deleted, so that task runs to its end.
    if !(is_preparing && task.token().is_some()) {
        // A lost farm may have made the attempt.
        let is_untried = task.attempts.is_empty() && !ledger.is_in_doubt(id.0);
        let (task, has_instance) = (task.id, !(is_preparing && is_untried));
        lease::abandon_task(ledger, cx, task, reason);
        retire_task(ledger, cx, name, task);
        let next = has_instance.then_some(CommandStage::Remove);
        advance_to_stage(ledger, cx, name, id, next);
    }
    (end, rollout)
}

/// Applies [`crate::state::Command::CancelCommand`].
pub(crate) fn cancel_command(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    name: &FleetName,
    id: ExecutionId,
    reason: &str,
) -> Result<CommandReply, CommandRejection> {
    let fleet = find_fleet(ledger, name)?;
    ledger.check_access(who, AccessVerb::Rollout, Some(&fleet.spec.team))?;
    let execution = fleet.commands.get(id);
    let execution = execution.ok_or_else(|| CommandRejection::NotFound {
        kind: "execution".into(),
        name: id.to_string(),
    })?;
    if execution.ended.is_some() {
        return Ok(CommandReply::Unchanged);
    }
    let by = UserRemark::new(
        &who.name,
        Some(reason.trim()).filter(|note| !note.is_empty()),
    );
    let reason = ReasonCode::Cancelled { by }.into();
    if let (end, Some(rollout)) = stop_execution(ledger, cx, name, id, reason) {
        hook::apply_hook_end(ledger, cx, rollout, id, end);
    }
    Ok(CommandReply::Done)
}

/// Stops the executions of a fleet that has no rollout.
pub(crate) fn stop_all(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    reason: &EndReason,
) {
    let fleet = ledger.fleets.get(name).expect("the caller found the fleet");
    let open = fleet.commands.open().filter(|one| one.ended.is_none());
    for id in open.map(|one| one.id).collect::<Vec<_>>() {
        stop_execution(ledger, cx, name, id, reason.clone());
    }
}
