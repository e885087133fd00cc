//! Hooks, jobs and manual commands: a model of `worker/src/fleets/command.rs`, and of the daemons in its
//! temporary instances.

use std::collections::BTreeMap;

use oast_ledger::state::{Command, CommandStart, Ledger, RolloutControl};
use oast_model::ids::{ExecutionId, LeaseToken};
use oast_model::names::FleetName;
use oast_model::pipeline::{AppCommand, Pipeline};
use oast_model::resource::{FleetHook, FleetHooks, FleetJob, HookCondition};
use oast_model::task::{
    AttemptOutcome, CommandEnd, CommandOrder, CommandStage, FailedExit, InstanceCommand, WorkOutput,
};
use oast_model::units::TimeSpan;

use crate::bugs::{Bug, planted};
use crate::disk::Crash;
use crate::event::{Event, FaultRepair};
use crate::network::Place;
use crate::plan::Plan;
use crate::queue::{MS, Micros, SECOND};
use crate::rng::Rng;
use crate::world::World;

const COMMANDS: [&str; 3] = ["migrate", "warm", "prune"];

/// The temporary instances that exist.
pub type TemporaryInstances = BTreeMap<ExecutionId, TemporaryInstance>;

/// An instance with a release.
#[derive(Debug)]
pub struct TemporaryInstance {
    /// Its fleet and command.
    pub purpose: (FleetName, InstanceCommand),
    /// When and how its command ends, once that has started.
    operation: Option<(Micros, CommandEnd)>,
}

/// The hooks of the fleets of a plan.
pub fn hooks(plan: &Plan) -> FleetHooks {
    let hook = |command: &str, when: HookCondition| {
        let command = command.to_owned();
        Vec::from_iter(plan.runs_commands().then_some(FleetHook { command, when }))
    };
    FleetHooks {
        before: hook("migrate", HookCondition::Version),
        after: hook("warm", HookCondition::Always),
    }
}

/// The jobs of the fleets of a plan.
pub fn jobs(plan: &Plan) -> Vec<FleetJob> {
    Vec::from_iter(plan.runs_commands().then(|| FleetJob {
        command: "prune".to_owned(),
        cron: "* * * * *".to_owned(),
        timezone: "UTC".to_owned(),
    }))
}

/// Gives a pipeline the commands that the fleets name.
pub fn add_commands(pipeline: &mut Pipeline) {
    let is_irreversible = !pipeline.test.is_empty();
    let command = |name: &str| AppCommand {
        timeout: TimeSpan::from_secs(60),
        irreversible: is_irreversible && name == "migrate",
        ..AppCommand::new(&format!("/app/{name}"))
    };
    let commands = COMMANDS.map(|name| (name.to_owned(), command(name)));
    pipeline.app.get_or_insert_default().commands = commands.into();
}

/// A user decides about a hook, cancels an execution, or runs a command.
pub fn user_command(rng: &mut Rng, ledger: &Ledger) -> Option<Command> {
    let mut rollouts = ledger.rollouts().iter();
    if let Some((id, _)) = rollouts.find(|(_, open)| open.hooks.unsettled().is_some()) {
        return Some(Command::SteerRollout {
            rollout: *id,
            what: *rng.pick(&[RolloutControl::Resume, RolloutControl::SkipHook]),
            reason: String::new(),
        });
    }
    let fleets: Vec<_> = ledger.fleets().iter().collect();
    let (fleet, record) = *fleets.get(rng.index(fleets.len().max(1)))?;
    let (fleet, reason) = (fleet.clone(), String::new());
    Some(match record.commands.executions.last() {
        Some(newest) if rng.chance(400) => Command::CancelCommand {
            fleet,
            execution: newest.id,
            reason,
        },
        _ => Command::StartCommand {
            fleet,
            start: CommandStart::Manual {
                command: InstanceCommand::Named((*rng.pick(&COMMANDS)).to_owned()),
                timeout: None,
                reason,
            },
        },
    })
}

impl World {
    /// Takes the next step of an execution's task. `None` means that it has to wait.
    pub(super) fn command_step(
        &mut self,
        worker: usize,
        token: LeaseToken,
        order: &CommandOrder,
    ) -> Option<AttemptOutcome> {
        if self.net.is_cut(Place::Worker(worker), Place::Cloud) {
            return None;
        }
        self.workers[worker].running.as_ref()?.permit(token)?;
        let (id, stage) = (order.task.execution, order.task.stage);
        let operation = format!("{stage:?} of {id}");
        let wrong = self.checks.leases.issued(self.now, token, &operation);
        self.record_violation(wrong);
        let wrong = (self.checks.restores).check_decided(&order.fleet.name, &operation);
        self.record_violation(wrong);
        let instance = TemporaryInstance {
            purpose: (order.fleet.name.clone(), order.task.command.clone()),
            operation: None,
        };
        let end = match stage {
            CommandStage::Prepare => {
                self.temporary.entry(id).or_insert(instance);
                None
            }
            CommandStage::Execute => {
                if planted(Bug::RepeatedCommand) {
                    self.temporary.entry(id).or_insert(instance);
                }
                Some(self.execute(worker, id)?)
            }
            CommandStage::Remove => {
                self.temporary.remove(&id);
                None
            }
        };
        // The change has happened, and its report may never be sent.
        if self.disturb(worker, 150) {
            return None;
        }
        Some(match !self.healing && self.rng.chance(60) {
            true => AttemptOutcome::errored("the answer was lost".to_owned()),
            false => AttemptOutcome::Succeeded(Box::new(WorkOutput::Command(end))),
        })
    }

    /// Starts the command or attaches to it. Returns its end once it has one.
    fn execute(&mut self, worker: usize, id: ExecutionId) -> Option<CommandEnd> {
        let now = self.now;
        let Some(instance) = self.temporary.get(&id) else {
            self.coverage.fault("command's outcome unknown");
            return Some(CommandEnd::Unknown("its instance is gone".into()));
        };
        match &instance.operation {
            Some((at, end)) if *at <= now => return Some(end.clone()),
            Some(_) => {
                if !self.healing && self.dice.chance(30) {
                    self.temporary.remove(&id);
                }
                return None;
            }
            None => {}
        }
        let running = self.temporary.iter().filter(|(_, other)| {
            let is_running = other.operation.as_ref().is_some_and(|(at, _)| *at > now);
            is_running && other.purpose == instance.purpose
        });
        let running: Vec<ExecutionId> = running.map(|(id, _)| *id).collect();
        let wrong = self.checks.commands.start(id, &running);
        self.record_violation(wrong);
        let end = match !self.healing && self.rng.chance(100) {
            true => CommandEnd::Failed {
                exit: FailedExit::Code(1),
                line: "no such table".to_owned(),
            },
            false => CommandEnd::Succeeded,
        };
        let at = now + self.rng.skewed(20 * MS, 2 * SECOND);
        self.temporary.get_mut(&id)?.operation = Some((at, end));
        self.disturb(worker, 200);
        None
    }

    /// Sometimes kills this worker or the leader. Returns whether the worker is about to die.
    fn disturb(&mut self, worker: usize, per_thousand: u64) -> bool {
        if self.healing || self.plan.has_user() || !self.dice.chance(per_thousand) {
            return false;
        }
        let at = self.now + self.dice.range(1, 30 * MS);
        if let Some(member) = self.leader().filter(|_| self.dice.chance(400)) {
            self.coverage.fault("leader killed during a command");
            let (life, how) = (self.member(member).life, Crash::Killed);
            self.queue.put(at, Event::Die { member, life, how });
            return false;
        }
        self.coverage.fault("worker killed during a command");
        let end = FaultRepair::EndWorker(worker, self.workers[worker].starts);
        self.queue.put(at, Event::FaultRepair(Box::new(end)));
        true
    }
}
