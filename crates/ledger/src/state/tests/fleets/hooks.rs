//! Hooks, jobs and manual commands.

use oast_model::ids::ExecutionId;
use oast_model::pipeline::{
    AppCommand, AppService, AppSpec, ApprovalGate, ApprovalTime, RolloutGate,
};
use oast_model::principal::TeamRole;
use oast_model::resource::{FleetSpec, ResourceKind};
use oast_model::task::{CommandEnd, CommandOrder, CommandStage, FailedExit, InstanceCommand};

use crate::state::tests::*;

mod drifted;
mod revoked;

const MIGRATE: &str = "hooks: { before: [migrate], after: [warm] }";

/// What the temporary instances of a [`World`] have done.
#[derive(Default)]
pub(crate) struct CommandSite {
    /// The instances that exist.
    instances: BTreeSet<ExecutionId>,
    /// Each command that ran, with its release and the number of instances that the fleet had of
    /// that version.
    pub(crate) ran: Vec<String>,
    releases: BTreeMap<ExecutionId, oast_model::release::ReleaseRef>,
    /// The next end of a command, unless that is a success.
    pub(crate) ends: BTreeMap<String, CommandEnd>,
    /// The `app` of the pipelines that are pushed.
    pub(crate) app: Option<Box<AppSpec>>,
    /// The containers of the images that are baked.
    pub(crate) containers: BTreeMap<String, oast_model::bake::BakedContainer>,
}

impl CommandSite {
    pub(crate) fn carry_out(&mut self, order: &CommandOrder, seen: &ObservedFleet) -> WorkOutput {
        let (id, command) = (order.task.execution, order.task.command.to_string());
        match order.task.stage {
            CommandStage::Prepare => {
                self.instances.insert(id);
                if let Some(settings) = &order.settings {
                    assert_eq!(settings.services, Vec::<String>::new());
                    self.releases.insert(id, settings.release.clone());
                }
            }
            CommandStage::Execute => {
                assert_eq!(order.settings, None, "only the first task needs secrets");
                let release = &self.releases[&id];
                let has_it = |one: &&InstanceView| one.version.as_ref() == Some(&release.version);
                let count = seen.instances.iter().filter(has_it).count();
                self.ran.push(format!("{command} {release} {count}"));
                let end = self.ends.remove(&command);
                return WorkOutput::Command(Some(end.unwrap_or(CommandEnd::Succeeded)));
            }
            CommandStage::Remove => {
                self.instances.remove(&id);
            }
        }
        WorkOutput::Command(None)
    }
}

fn user(role: TeamRole) -> Principal {
    Principal::user("ann", role, Some(name("payments")))
}

fn app() -> Box<AppSpec> {
    let command = |name: &str| {
        let command = AppCommand {
            timeout: TimeSpan::from_secs(60),
            irreversible: name == "drop",
            ..AppCommand::new(&format!("/app/{name}"))
        };
        (name.to_owned(), command)
    };
    Box::new(AppSpec {
        services: [("web".to_owned(), AppService::of_command("/app/web"))].into(),
        commands: ["migrate", "warm", "drop", "prune"].map(command).into(),
        ..AppSpec::default()
    })
}

/// The test's fleet with these further keys.
fn fleet_with(count: u32, keys: &str) -> FleetSpec {
    let text = format!(
        "{{ apiVersion: oast/v1, kind: Fleet, name: web-prod, spec: {{ team: payments, provider: local, \
         sets: [{{ name: a, count: 2 }}], channel: {{ image: web, channel: candidate }}, {keys} }} }}"
    );
    let parsed = resource::parse_resources("farm.yaml", &text).into_result();
    let Ok(Resource::Fleet(spec)) = parsed.map(|mut all| all.remove(0)) else {
        panic!("`{keys}` are not a fleet's keys");
    };
    FleetSpec {
        drift: spec.drift,
        hooks: spec.hooks,
        jobs: spec.jobs,
        settings: spec.settings,
        ..fleet(count)
    }
}

fn declare(world: &mut World, count: u32, keys: &str) {
    let command = Command::ApplyResource {
        resource: Box::new(Resource::Fleet(fleet_with(count, keys))),
        expected: None,
    };
    let reply = world.ask(user(TeamRole::Admin), None, command);
    reply.expect("a valid fleet");
}

fn undeployed(keys: &str) -> World {
    let mut world = World::new(2);
    world.farm(Command::RaiseVersion { to: 4 });
    world.commands.app = Some(app());
    declare(&mut world, 2, keys);
    world
}

/// A fleet that got `web:1` before it had these keys.
fn serving(keys: &str) -> World {
    let mut world = undeployed("drift: repair");
    world.push("c1");
    world.settle();
    declare(&mut world, 2, keys);
    world
}

fn record(world: &World) -> &FleetRecord {
    world.ledger.fleets().get("web-prod").expect("the fleet")
}

fn active(world: &World) -> &Rollout {
    let id = record(world).active.expect("an open rollout");
    world.ledger.rollouts().get(&id).expect("its record")
}

fn last_phase(world: &World) -> RolloutPhase {
    assert_eq!(record(world).active, None, "{:?}", world.waits);
    assert!(world.commands.instances.is_empty() && world.ledger.tasks().is_empty());
    record(world).last.expect("a rollout has ended").1
}

fn exit(line: &str) -> CommandEnd {
    CommandEnd::Failed {
        exit: FailedExit::Code(3),
        line: line.to_owned(),
    }
}

fn steer(world: &mut World, what: RolloutControl) -> Result<CommandReply, CommandRejection> {
    let command = Command::SteerRollout {
        rollout: active(world).id,
        what,
        reason: String::new(),
    };
    world.ask(user(TeamRole::Operator), None, command)
}

fn abort(world: &mut World) {
    let command = Command::AbortRollout {
        rollout: active(world).id,
        reason: Default::default(),
        errored: false,
    };
    let reply = world.ask(user(TeamRole::Operator), None, command);
    reply.expect("an operator may");
}

fn manual(command: InstanceCommand) -> Command {
    Command::StartCommand {
        fleet: name("web-prod"),
        start: CommandStart::Manual {
            command,
            timeout: None,
            reason: String::new(),
        },
    }
}

fn cancel(execution: ExecutionId) -> Command {
    Command::CancelCommand {
        fleet: name("web-prod"),
        execution,
        reason: String::new(),
    }
}

fn named(command: &str) -> InstanceCommand {
    InstanceCommand::Named(command.to_owned())
}

/// Continues until the newest execution reaches a stage, and leases that stage's task.
fn lease_stage(world: &mut World, stage: CommandStage) -> (ExecutionId, LeaseToken) {
    let newest = |world: &World| record(world).commands.executions.last().cloned();
    while newest(world).is_none_or(|one| one.stage != Some(stage)) {
        assert!(world.work() || world.reconcile(), "{:?}", world.waits);
    }
    let id = newest(world).expect("found above").id;
    let grant = Command::GrantLease {
        task: stage.task(id),
        worker: name("w1"),
        incarnation: 1,
    };
    let CommandReply::Lease(token) = world.farm(grant) else {
        panic!("no lease");
    };
    (id, token)
}

fn complete(world: &mut World, token: LeaseToken) {
    let work = world.ledger.assignment(token).expect("a live lease").work;
    let output = Box::new(world.carry_out(token, work));
    let report = TaskReport::Finished(AttemptOutcome::Succeeded(output));
    world.worker(token, report).expect("accepted");
}

/// Reports errors until the ledger gives a task up.
fn exhaust(world: &mut World, stage: CommandStage) {
    for _ in 0..oast_model::task::ERRORED_ATTEMPTS_MAX {
        world.now += Duration::from_secs(10);
        let (_, token) = lease_stage(world, stage);
        let reason = "no quota".to_owned();
        let report = TaskReport::Finished(AttemptOutcome::errored(reason));
        world.worker(token, report).expect("accepted");
    }
}

/// Adds a rollout with hooks and a cancelled command to the recorded log.
pub(crate) fn run_commands(world: &mut World) {
    world.commands.app = Some(app());
    let total = world.total();
    declare(world, total, MIGRATE);
    world.push("hooked");
    world.settle();
    // A refusal is recorded as well.
    let started = world.ask(user(TeamRole::Operator), None, manual(named("prune")));
    let id = match started {
        Ok(CommandReply::Task(task)) => task.seq,
        _ => world.ledger.seq(),
    };
    let _ = world.ask(user(TeamRole::Operator), None, cancel(ExecutionId(id)));
}

#[test]
fn hooks_run_once_around_the_batches_of_a_new_version_only() {
    let mut world = undeployed(MIGRATE);
    for commit in ["c1", "c2"] {
        world.push(commit);
        world.settle();
    }
    let ran = [
        "migrate web:1 0",
        "warm web:1 2",
        "migrate web:2 0",
        "warm web:2 2",
    ];
    assert_eq!(world.commands.ran, ran);

    world.seen.instances.pop();
    world.settle();
    declare(&mut world, 3, MIGRATE);
    world.settle();
    let restart = Command::RestartFleet {
        fleet: name("web-prod"),
        instances: BTreeSet::new(),
        reason: String::new(),
    };
    let rollback = Command::BeginRollout {
        fleet: name("web-prod"),
        version: None,
        by_hand: ByHand::default(),
    };
    for command in [restart, rollback] {
        let reply = world.ask(user(TeamRole::Operator), None, command);
        reply.expect("an operator may");
        world.settle();
        assert_eq!(last_phase(&world), RolloutPhase::Succeeded);
    }
    assert!(world.runs_everywhere(&world.version(1)));
    assert_eq!(world.commands.ran, ran);
}

#[test]
fn only_a_hook_with_when_always_runs_for_a_change_of_settings() {
    let hooks = "hooks: { before: [migrate, { command: warm, when: always }] }";
    let mut world = serving(hooks);
    declare(
        &mut world,
        2,
        &format!("{hooks}, settings: {{ env: {{ A: b }} }}"),
    );
    world.settle();
    assert_eq!(world.commands.ran, ["warm web:1+1 2"]);
}

#[test]
fn a_failed_before_hook_changes_no_instance_and_names_its_error() {
    let mut world = serving(MIGRATE);
    world.rollouts[0].on_failure = OnFailure::Pause;
    let end = exit("no table odrers");
    world.commands.ends.insert("migrate".into(), end);
    let deployed = world.deployed.clone();
    world.push("c2");
    world.settle();
    assert_eq!(last_phase(&world), RolloutPhase::RolledBack);
    assert_eq!(world.deployed, deployed);
    assert!(record(&world).barred.contains(&world.version(2)));
    let end = record(&world).commands.executions[0].end().expect("ended");
    assert_eq!(end.to_string(), "exited with code 3: no table odrers");
}

#[test]
fn a_before_hook_without_an_instance_does_not_block_the_version() {
    let mut world = serving(MIGRATE);
    world.push("c2");
    exhaust(&mut world, CommandStage::Prepare);
    world.settle();
    assert_eq!(last_phase(&world), RolloutPhase::RolledBack);
    assert!(record(&world).barred.is_empty() && world.commands.ran.is_empty());
}

#[test]
fn a_failed_after_hook_is_a_failed_gate() {
    let mut world = serving(MIGRATE);
    world.commands.ends.insert("warm".into(), exit("cold"));
    world.push("c2");
    world.settle();
    assert_eq!(last_phase(&world), RolloutPhase::RolledBack);
    assert!(world.runs_everywhere(&world.version(1)));

    world.rollouts[0].on_failure = OnFailure::Pause;
    world.commands.ends.insert("warm".into(), exit("cold"));
    world.push("c3");
    world.settle();
    let reason = active(&world).reason.as_ref().map(ToString::to_string);
    assert_eq!(
        reason.as_deref(),
        Some("hook `warm` exited with code 3: cold")
    );
    steer(&mut world, RolloutControl::Resume).expect("it is paused");
    world.settle();
    assert_eq!(last_phase(&world), RolloutPhase::Succeeded);
    assert_eq!(
        world.commands.ran[2..],
        ["migrate web:3 0", "warm web:3 2", "warm web:3 2"]
    );
}

#[test]
fn an_unknown_outcome_waits_for_a_user_who_skips_or_repeats_the_hook() {
    for (decision, runs) in [(RolloutControl::SkipHook, 0), (RolloutControl::Resume, 1)] {
        let mut world = serving("hooks: { before: [migrate] }");
        world.push("c2");
        lease_stage(&mut world, CommandStage::Execute);
        assert!(steer(&mut world, RolloutControl::SkipHook).is_err());
        world.farm(Command::BeginIncarnation {
            worker: name("w1"),
            incarnation: 2,
        });
        world.farm(Command::BeginIncarnation {
            worker: name("w1"),
            incarnation: 1,
        });
        exhaust(&mut world, CommandStage::Execute);
        world.settle();
        let reason = active(&world).reason.clone().expect("it is paused");
        for part in ["outcome unknown", "oast rollout skip-hook web-prod"] {
            assert!(reason.to_string().contains(part), "{reason}");
        }
        assert!(world.commands.instances.is_empty() && active(&world).batches.is_empty());
        steer(&mut world, decision).expect("an operator decides");
        world.settle();
        assert_eq!(last_phase(&world), RolloutPhase::Succeeded);
        assert_eq!(world.commands.ran.len(), runs);
    }
}

#[test]
fn a_hook_waits_for_a_freeze_and_an_early_approval_and_a_batch_waits_for_the_hook() {
    let mut world = serving(MIGRATE);
    world.rollouts[0].gates = vec![RolloutGate::Approval(ApprovalGate {
        people: 1,
        by_others: false,
        when: ApprovalTime::Before,
    })];
    let freeze = |reason: Option<&str>| Command::Freeze {
        fleet: None,
        reason: reason.map(str::to_owned),
    };
    world.push("c2");
    world.settle();
    let early = Command::StartCommand {
        fleet: name("web-prod"),
        start: CommandStart::Hook(HookStart {
            rollout: active(&world).id,
            index: 0,
            windows: Vec::new(),
        }),
    };
    assert!(world.ask(Principal::farm(), None, early.clone()).is_err());
    world.farm(freeze(Some("a holiday")));
    steer(&mut world, RolloutControl::Approve).expect("an operator may");
    world.settle();
    assert!(record(&world).commands.executions.is_empty());
    world.farm(freeze(None));
    let batch = Command::BeginBatch(BeginBatch {
        fleet: name("web-prod"),
        generation: record(&world).generation,
        rollout: Some(active(&world).id),
        instances: vec![name("a-0")],
        action: BatchAction::Deploy(world.version(2)),
        unavailable: Vec::new(),
        terms: BatchTerms::default(),
    });
    let refused = world
        .ask(Principal::farm(), None, batch)
        .expect_err("early");
    assert!(refused.to_string().contains("is waiting for a hook"));
    assert!(
        world
            .ask(user(TeamRole::Admin), None, early.clone())
            .is_err()
    );
    world.farm(early.clone());
    assert!(world.ask(Principal::farm(), None, early).is_err());
    world.settle();
    assert_eq!(world.commands.ran, ["migrate web:2 0", "warm web:2 2"]);
}

#[test]
fn an_abort_waits_for_a_started_hook_unless_that_is_cancelled() {
    for (is_first, is_forced) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut world = match is_first {
            true => undeployed(MIGRATE),
            false => serving(MIGRATE),
        };
        world.push("c2");
        let (id, token) = lease_stage(&mut world, CommandStage::Execute);
        abort(&mut world);
        world.settle();
        assert_eq!(active(&world).phase, RolloutPhase::RollingBack);
        let wait = crate::rollout::RolloutWait::Hook("migrate".to_owned());
        let status = crate::status::of_open_rollout(&world.ledger, active(&world), Some(&wait));
        assert_eq!(
            status.state,
            if is_first { "waiting" } else { "rolling_back" }
        );
        if is_forced {
            assert!(world.ask(user(TeamRole::Viewer), None, cancel(id)).is_err());
            let stopped = world.ask(user(TeamRole::Operator), None, cancel(id));
            assert_eq!(stopped, Ok(CommandReply::Done));
            assert_eq!(world.farm(cancel(id)), CommandReply::Unchanged);
        } else {
            complete(&mut world, token);
        }
        world.settle();
        let phase = match is_first {
            true => RolloutPhase::Failed,
            false => RolloutPhase::RolledBack,
        };
        assert_eq!(last_phase(&world), phase);
    }
}

#[test]
fn an_abort_before_the_start_removes_the_instance_after_its_creation() {
    let mut world = serving(MIGRATE);
    world.push("c2");
    let (_, token) = lease_stage(&mut world, CommandStage::Prepare);
    abort(&mut world);
    world.settle();
    assert_eq!(record(&world).active, None);
    complete(&mut world, token);
    assert_eq!(world.commands.instances.len(), 1);
    world.settle();
    assert_eq!(last_phase(&world), RolloutPhase::RolledBack);
    assert!(world.commands.ran.is_empty());
}

#[test]
fn an_irreversible_hook_turns_automatic_rollbacks_into_pauses() {
    let mut world = serving("hooks: { before: [drop] }");
    world.bad = Some(world.version(2));
    world.push("c2");
    world.settle();
    let by_planner = Command::AbortRollout {
        rollout: active(&world).id,
        reason: "no progress".into(),
        errored: true,
    };
    world.farm(by_planner);
    assert_eq!(active(&world).phase, RolloutPhase::Paused);
    let reason = active(&world).reason.clone().unwrap_or_default();
    assert!(
        reason.to_string().contains("hook `drop` is irreversible"),
        "{reason}"
    );
    abort(&mut world);
    world.settle();
    assert_eq!(last_phase(&world), RolloutPhase::RolledBack);
}

#[test]
fn a_version_without_a_named_command_is_refused_but_a_rollback_to_one_is_not() {
    let mut world = serving("jobs: [{ command: vacuum, cron: '@daily' }]");
    world.push("c2");
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)));
    let request = record(&world).manual_request(world.version(2), "ann");
    let refusal = world.ledger.check_commands(record(&world), &request);
    let refusal = refusal.expect_err("an unknown command").to_string();
    for part in [
        "`jobs`",
        "no command `vacuum`",
        "drop, migrate, prune, warm",
    ] {
        assert!(refusal.contains(part), "{refusal}");
    }

    let commands = &mut world.commands.app.as_mut().expect("an app").commands;
    let command = commands["prune"].clone();
    commands.insert("vacuum".to_owned(), command);
    world.push("c3");
    world.settle();
    let rollback = Command::BeginRollout {
        fleet: name("web-prod"),
        version: None,
        by_hand: ByHand::default(),
    };
    let reply = world.ask(user(TeamRole::Operator), None, rollback);
    reply.expect("it needs no command");
}

#[test]
fn a_job_never_overlaps_itself_and_makes_up_one_missed_run() {
    let mut world = serving("jobs: [{ command: prune, cron: '* * * * *' }]");
    let state = |world: &World| record(world).commands.jobs["prune"].clone();
    let fire = |world: &World| Command::StartCommand {
        fleet: name("web-prod"),
        start: CommandStart::Job {
            command: "prune".to_owned(),
            since: state(world).since,
            now: world.now,
        },
    };
    world.now += Duration::from_secs(600);
    let first = fire(&world);
    world.farm(first.clone());
    assert!(state(&world).next_due() > Some(state(&world).since));
    world.now += Duration::from_secs(600);
    for overlapping in [fire(&world), manual(named("prune"))] {
        assert!(world.ask(Principal::farm(), None, overlapping).is_err());
    }
    world.settle();
    assert!(world.ask(Principal::farm(), None, first).is_err());

    let before = state(&world);
    declare(
        &mut world,
        3,
        "jobs: [{ command: prune, cron: '* * * * *' }]",
    );
    assert_eq!(state(&world), before);
    for _ in 0..12 {
        world.now += Duration::from_secs(60);
        world.farm(fire(&world));
        world.settle();
    }
    assert_eq!(world.commands.ran.len(), 13);
    assert_eq!(record(&world).commands.executions.len(), 10);
    let kept = record(&world).commands.executions[0].id.to_string();
    let folders = ["cmd-1", "cmd-999999", "r-1", &kept].map(str::to_owned);
    assert_eq!(
        world.ledger.obsolete_command_logs(folders.into()),
        ["cmd-1"]
    );
}

#[test]
fn a_named_command_needs_an_operator_and_any_other_an_administrator() {
    let mut world = serving(MIGRATE);
    let argv = || InstanceCommand::Argv(vec!["psql".into(), "it's".into()]);
    for (role, command, is_allowed) in [
        (TeamRole::Viewer, named("prune"), false),
        (TeamRole::Operator, named("prune"), true),
        (TeamRole::Operator, named("prnue"), false),
        (TeamRole::Operator, argv(), false),
        (TeamRole::Admin, InstanceCommand::Argv(Vec::new()), false),
        (TeamRole::Admin, argv(), true),
    ] {
        let reply = world.ask(user(role), None, manual(command));
        assert_eq!(reply.is_ok(), is_allowed, "{reply:?}");
        world.settle();
    }
    assert_eq!(
        world.commands.ran,
        ["prune web:1 2", r"psql 'it'\''s' web:1 2"]
    );
    let (object, _) = world
        .ledger
        .object_of(&manual(named("prune")))
        .expect("audited");
    assert_eq!(object, "`prune` on fleet web-prod");
}

#[test]
fn deleting_a_fleet_stops_its_commands_and_never_gives_up_on_their_instances() {
    let mut world = serving(MIGRATE);
    declare(&mut world, 0, MIGRATE);
    world.settle();
    world.farm(manual(named("prune")));
    lease_stage(&mut world, CommandStage::Execute);
    world.farm(Command::DeleteResource {
        kind: ResourceKind::Fleet,
        name: "web-prod".to_owned(),
    });
    exhaust(&mut world, CommandStage::Remove);
    assert!(!world.work() && !world.reconcile());
    world.now += Duration::from_secs(61);
    assert!(world.work() && world.commands.instances.is_empty());
    assert!(world.reconcile(), "the teardown follows");
    assert!(world.ledger.indexes_are_consistent());
}
