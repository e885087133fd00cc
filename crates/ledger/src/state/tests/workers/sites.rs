//! Placement: tasks and secrets reach only workers in the required regions, with the required labels.

use oast_model::site::label_capability;
use oast_model::task::{EndStatus, WorkKind};

use crate::schedule::{is_unplaceable, wait_reason};
use crate::state::tests::runs::revoked;
use crate::state::tests::runs::revoked::text_pipeline;
use crate::state::tests::teams::secret_values;
use crate::state::tests::*;

const WITH_SECRET: &str = "apiVersion: oast/v1\nname: web\nteam: payments\nbake: { from: debian-12, steps: [{ run: x, secrets: [{ name: db, env: DB }] }] }\n";
const PUBLISH: &str = "publish: { image: web, channel: stable }";

pub(crate) fn team(keys: &str) -> Result<Resource, String> {
    let text = format!("{{ apiVersion: oast/v1, kind: Team, name: payments, spec: {{ {keys} }} }}");
    let checked = resource::parse_resources("farm.yaml", &text);
    let found = checked.value.and_then(|mut found| found.pop());
    found.ok_or_else(|| format!("{:?}", checked.problems))
}

pub(crate) fn declare_team(world: &mut World, keys: &str) {
    world.farm(Command::ApplyResource {
        resource: Box::new(team(keys).expect("a team")),
        expected: None,
    });
}

fn locate(worker: &SchedulableWorker) -> Command {
    Command::LocateWorker {
        worker: worker.worker.clone(),
        incarnation: worker.incarnation,
        site: worker.site(),
    }
}

/// Starts a worker, and records its site as the leader does.
fn start(world: &mut World, called: &str, region: &str, labels: &[&str]) -> SchedulableWorker {
    let mut capabilities: BTreeSet<String> = WorkKind::CAPABILITIES.map(str::to_owned).into();
    capabilities.extend(labels.iter().map(|label| label_capability(label)));
    let worker = SchedulableWorker {
        worker: name(called),
        incarnation: 1,
        region: region.into(),
        arch: "amd64".into(),
        capabilities,
        features: WorkerFeatures::CURRENT,
        providers: ["local".to_owned()].into(),
        slots: 1,
        cached: BTreeSet::new(),
        cordoned: false,
    };
    world.farm(Command::BeginIncarnation {
        worker: name(called),
        incarnation: 1,
    });
    world.farm(locate(&worker));
    worker
}

/// Adds the command and both keys to the recorded log.
pub(crate) fn record(world: &mut World) {
    start(world, "placed", "eu", &["pci"]);
    let text = "{ apiVersion: oast/v1, kind: Team, name: placed, spec: { placement: { regions: [eu], labels: [pci], workers: [placed] }, quota: { instances: 3, storage: 1GiB } } }";
    let mut found = resource::parse_resources("farm.yaml", text)
        .value
        .expect("a team");
    world.farm(Command::ApplyResource {
        resource: Box::new(found.remove(0)),
        expected: None,
    });
}

fn farm() -> World {
    let mut world = World::new(1);
    world.farm(Command::RaiseVersion { to: VERSION });
    world
}

fn ready_task(world: &World) -> &Task {
    let mut tasks = world.ledger.tasks().iter().map(|(_, task)| task);
    let ready = tasks.find(|task| !task.ended() && task.token().is_none());
    ready.expect("a task is ready")
}

fn pick(world: &World, workers: &[SchedulableWorker]) -> Option<String> {
    let (pending, rules) = (PendingGrants::default(), SchedulingRules::default());
    let plan = assign_tasks(&world.ledger, &pending, workers, &rules, world.now, |_| {
        Vec::new()
    });
    plan.grants.first().map(|grant| grant.worker.to_string())
}

fn grant(world: &mut World, worker: &str) -> Result<LeaseToken, CommandRejection> {
    let command = Command::GrantLease {
        task: ready_task(world).id,
        worker: name(worker),
        incarnation: *world.ledger.workers().get(worker).expect("started"),
    };
    let reply = world.ask(Principal::farm(), None, command)?;
    assert_eq!(reply, CommandReply::Lease(world.ledger.seq()));
    Ok(world.ledger.seq())
}

fn is_outside(result: Result<LeaseToken, CommandRejection>) -> bool {
    result.is_err_and(|why| why.to_string().contains("does not meet the placement rule"))
}

/// Starts a run, and lets `w1` read a pipeline with these keys.
fn read_pipeline(world: &mut World, keys: &str) -> RunId {
    let run = world.push(&format!("c{}", world.log.len()));
    let token = grant(world, "w1").expect("leased");
    let source = SourceOutput {
        tree: Digest::of(b"tree"),
        pipeline: text_pipeline(&format!("{WITH_SECRET}{keys}\n")),
        subject: None,
        author: None,
        doubts: Vec::new(),
        ineffective: Vec::new(),
        history: None,
    };
    let output = Box::new(WorkOutput::Source(Box::new(source)));
    let report = TaskReport::Finished(AttemptOutcome::Succeeded(output));
    let request = CommandRequest {
        principal: Principal::worker("w1"),
        request_id: None,
        command: Command::Report {
            token,
            report: Box::new(report),
        },
    };
    // The history stays undrained, so that `failure` can read it.
    let applied = world.ledger.apply(world.now, request);
    applied.result.expect("accepted");
    run
}

/// The reason of the run that the last undrained command failed.
pub(crate) fn failure(world: &mut World) -> String {
    let history = world.ledger.drain().history;
    let record = history.iter().find(|record| record.kind == RUN);
    let record: RunRecord =
        oast_model::codec::decode(&record.expect("a run ended").bytes).expect("a run");
    assert_eq!(record.run.ending, Some(EndStatus::Failed));
    record.run.reason.expect("a reason").to_string()
}

#[test]
fn a_queued_task_follows_its_teams_placement_and_says_why_it_waits() {
    let mut world = farm();
    let workers = [
        start(&mut world, "w1", "us", &["pci"]),
        start(&mut world, "w2", "eu", &[]),
        start(&mut world, "w3", "eu", &["gpu", "pci"]),
    ];
    world.push("c1");
    assert_eq!(pick(&world, &workers).as_deref(), Some("w1"));
    declare_team(
        &mut world,
        "placement: { regions: [eu, uk], labels: [pci] }",
    );
    assert!(world.ledger.indexes_are_consistent());
    assert_eq!(pick(&world, &workers).as_deref(), Some("w3"));
    assert_eq!(pick(&world, &workers[..2]), None);

    let (task, rules) = (ready_task(&world), SchedulingRules::default());
    assert_eq!(
        wait_reason(&world.ledger, task, &workers[..2], &rules, world.now).to_string(),
        "its placement requires region `eu` or `uk` and label `pci`, but no eligible connected worker matches"
    );
    assert!(is_unplaceable(&world.ledger, task.id, &workers[..2]));
    assert!(!is_unplaceable(&world.ledger, task.id, &workers));
    let works = ["w1", "w2", "w3"].map(|worker| world.ledger.works_for(worker, &world.team));
    assert_eq!(works, [false, false, true]);
    assert!(is_outside(grant(&mut world, "w1")));
    assert!(is_outside(grant(&mut world, "w2")));
    grant(&mut world, "w3").expect("leased");
}

#[test]
fn the_ledger_refuses_every_kind_of_task_outside_the_placement() {
    let mut world = farm();
    start(&mut world, "w1", "local", &[]);
    start(&mut world, "w2", "us", &[]);
    declare_team(&mut world, "placement: { regions: [local] }");
    world.push("c1");
    let mut kinds = Vec::new();
    while kinds.last() != Some(&"batch") {
        for _ in 0..3 {
            world.reconcile();
        }
        kinds.push(ready_task(&world).kind.as_str());
        assert!(is_outside(grant(&mut world, "w2")), "{kinds:?}");
        assert!(world.work());
    }
    assert_eq!(kinds, ["source", "bake", "publish", "batch"]);
}

#[test]
fn the_ledger_refuses_a_shell_outside_the_placement_or_on_another_teams_worker() {
    let mut world = farm();
    start(&mut world, "w1", "us", &["pci"]);
    start(&mut world, "w2", "eu", &[]);
    start(&mut world, "w3", "eu", &["pci"]);
    start(&mut world, "w4", "eu", &["pci"]);
    declare_team(&mut world, "placement: { regions: [eu] }");
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Team(resource::TeamSpec::new(name("others")))),
        expected: None,
    });
    world.farm(Command::ReserveWorker {
        worker: name("w4"),
        teams: [name("others")].into(),
    });
    let run = world.push("c1");
    let scope = ShellScope {
        team: name("payments"),
        placement: Some(oast_model::site::WorkerPlacement {
            regions: Vec::new(),
            labels: vec!["pci".to_owned()],
            workers: Vec::new(),
        }),
    };
    for (worker, is_allowed) in [("w1", false), ("w2", false), ("w3", true), ("w4", false)] {
        let command = Command::GrantShell {
            worker: name(worker),
            run,
            scope: Some(scope.clone()),
        };
        assert_eq!(command.since(), 4);
        let reply = world.ask(Principal::farm(), None, command);
        assert_eq!(reply.is_ok(), is_allowed, "{worker}: {reply:?}");
        let shells = world.ledger.shells_of(worker, world.now).count();
        assert_eq!(shells, usize::from(is_allowed));
    }
}

#[test]
fn a_submission_leases_no_free_slot_outside_the_placement() {
    let mut world = farm();
    start(&mut world, "w1", "us", &[]);
    declare_team(&mut world, "placement: { regions: [eu] }");
    world.farm(Command::StartRun {
        submit: Box::new(submission(b"tree")),
        worker: name("w1"),
        incarnation: 1,
    });
    assert_eq!(
        (world.ledger.runs().len(), world.ledger.leases().len()),
        (1, 0)
    );
}

#[test]
fn a_restarted_worker_has_no_site_until_the_leader_records_it() {
    let mut world = farm();
    let mut worker = start(&mut world, "w1", "eu", &[]);
    assert_eq!(world.farm(locate(&worker)), CommandReply::Unchanged);
    declare_team(&mut world, "placement: { regions: [eu] }");
    world.push("c1");
    world.farm(Command::BeginIncarnation {
        worker: name("w1"),
        incarnation: 2,
    });
    assert!(is_outside(grant(&mut world, "w1")));
    let stale = world.ask(Principal::farm(), None, locate(&worker));
    assert!(matches!(stale, Err(CommandRejection::WrongState(_))));
    worker.incarnation = 2;
    for who in [
        Principal::worker("w1"),
        revoked::admin(TeamRole::Admin, None),
    ] {
        let denied = world.ask(who, None, locate(&worker));
        assert!(matches!(denied, Err(CommandRejection::Denied(_))));
    }
    world.farm(locate(&worker));
    grant(&mut world, "w1").expect("leased");
}

#[test]
fn a_pipeline_narrows_its_teams_placement_and_cannot_widen_it() {
    let mut world = farm();
    start(&mut world, "w1", "eu", &[]);
    start(&mut world, "w2", "us", &["gpu"]);
    start(&mut world, "w3", "uk", &["gpu"]);
    start(&mut world, "w4", "eu", &["gpu"]);
    declare_team(&mut world, "placement: { regions: [eu, uk] }");
    read_pipeline(
        &mut world,
        &format!("{PUBLISH}\nplacement: {{ regions: [us] }}"),
    );
    assert!(failure(&mut world).contains("can only narrow that of team `payments`"));
    let abroad = "publish: { image: web, channel: stable, regions: [eu, us] }";
    read_pipeline(&mut world, abroad);
    assert!(failure(&mut world).starts_with("publishing to region `us` needs a worker there"));

    let keys = format!("{PUBLISH}\nplacement: {{ regions: [eu, us], labels: [gpu] }}");
    read_pipeline(&mut world, &keys);
    for worker in ["w1", "w2", "w3"] {
        assert!(is_outside(grant(&mut world, worker)), "{worker}");
    }
    grant(&mut world, "w4").expect("leased");
}

#[test]
fn a_worker_that_the_placement_does_not_list_gains_nothing_by_its_claims() {
    let mut world = farm();
    let names = ["w1", "vault", "build--a-0", "build--other--a-0", "builder"];
    let workers = names.map(|called| start(&mut world, called, "eu", &["pci"]));
    let keys = "placement: { regions: [eu], workers: [vault, build] }";
    declare_team(&mut world, keys);
    let works = names.map(|worker| world.ledger.works_for(worker, &world.team));
    assert_eq!(works, [false, true, true, false, false]);
    world.push("c1");
    assert_eq!(pick(&world, &workers[..1]), None);
    let (task, rules) = (ready_task(&world), SchedulingRules::default());
    let reason = wait_reason(&world.ledger, task, &workers[..1], &rules, world.now).to_string();
    assert!(
        reason.contains("region `eu` and worker `vault` or `build`,"),
        "{reason}"
    );
    assert!(is_outside(grant(&mut world, "w1")));
    assert_eq!(pick(&world, &workers[..2]).as_deref(), Some("vault"));
    assert_eq!(pick(&world, &workers[2..]).as_deref(), Some("build--a-0"));
    grant(&mut world, "build--a-0").expect("leased");
}

#[test]
fn a_pipeline_cannot_add_a_worker_to_its_teams_list() {
    let mut world = farm();
    for worker in ["w1", "w2", "w3"] {
        start(&mut world, worker, "eu", &[]);
    }
    declare_team(&mut world, "placement: { workers: [w1, w2] }");
    let keys = format!("{PUBLISH}\nplacement: {{ workers: [w2, w3] }}");
    read_pipeline(&mut world, &keys);
    assert!(is_outside(grant(&mut world, "w1")));
    assert!(is_outside(grant(&mut world, "w3")));
    grant(&mut world, "w2").expect("leased");
}

#[test]
fn a_lease_from_before_a_narrower_placement_gets_no_secrets() {
    let mut world = farm();
    start(&mut world, "w1", "us", &[]);
    world.farm(secret_values::store("k", "ciphertext", None));
    read_pipeline(&mut world, PUBLISH);
    let token = grant(&mut world, "w1").expect("leased");
    let assignment = world.ledger.assignment(token).expect("work");
    assert_eq!(world.ledger.secrets_for(&assignment).len(), 1);
    declare_team(&mut world, "placement: { regions: [eu] }");
    assert!(world.ledger.is_misplaced(token));
    assert!(world.ledger.secrets_for(&assignment).is_empty());
}

#[test]
fn a_placement_that_requires_nothing_is_an_error() {
    for (keys, problem) in [
        ("placement: {}", "has no requirements"),
        (
            "placement: { regions: [], labels: [pci] }",
            "lists no region",
        ),
        (
            "placement: { regions: [eu], workers: [] }",
            "lists no worker",
        ),
        ("placement: { region: eu }", "regions: [westeurope]"),
        ("placement: { labels: [\"tier=1\"] }", "label"),
    ] {
        let found = team(keys).expect_err(keys);
        assert!(found.contains(problem), "{keys}: {found}");
    }
}
