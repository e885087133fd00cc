//! Workers of earlier versions get only the work that they understand.

use oast_model::feature::FeatureSet;
use oast_model::resource::DriftPolicy;
use oast_model::task::{TaskKind, WorkKind};

use crate::schedule::{review_failure, unsupported_leases, wait_reason};
use crate::state::tests::*;

/// A farm of the newest version, in which another team has the image name `site`.
fn farm() -> World {
    let mut world = World::new(1);
    for to in 1..=VERSION {
        world.farm(Command::RaiseVersion { to });
    }
    let mut foreign = fleet(1);
    (foreign.name, foreign.team) = (name("site"), name("ads"));
    foreign.channel.image = name("site");
    foreign.listen = Some(([127, 0, 0, 1], 8081).into());
    let team = resource::TeamSpec::new(name("ads"));
    for resource in [Resource::Team(team), Resource::Fleet(foreign)] {
        world.farm(Command::ApplyResource {
            resource: Box::new(resource),
            expected: None,
        });
    }
    world.farm(Command::BeginIncarnation {
        worker: name("w2"),
        incarnation: 1,
    });
    world
}

fn worker(called: &str, features: WorkerFeatures) -> SchedulableWorker {
    SchedulableWorker {
        worker: name(called),
        incarnation: 1,
        region: "local".into(),
        arch: "amd64".into(),
        capabilities: WorkKind::CAPABILITIES.map(str::to_owned).into(),
        features,
        providers: ["local".to_owned()].into(),
        slots: 1,
        cached: BTreeSet::new(),
        cordoned: false,
    }
}

fn released() -> WorkerFeatures {
    WorkerFeatures::from_hello(&[], &BTreeSet::new())
}

fn lacking(feature: Feature) -> WorkerFeatures {
    let mut names = WorkerFeatures::announcement();
    names.retain(|name| name != feature.name());
    WorkerFeatures::from_hello(&names, &BTreeSet::new())
}

fn ready_task(world: &World) -> &Task {
    let mut tasks = world.ledger.tasks().iter().map(|(_, task)| task);
    let ready = tasks.find(|task| !task.ended() && task.token().is_none());
    ready.expect("a task is ready")
}

/// The worker that the scheduler picks for the ready task.
fn pick(world: &World, workers: &[SchedulableWorker]) -> Option<String> {
    let (pending, rules) = (PendingGrants::default(), SchedulingRules::default());
    let plan = assign_tasks(&world.ledger, &pending, workers, &rules, world.now, |_| {
        Vec::new()
    });
    plan.grants.first().map(|grant| grant.worker.to_string())
}

fn explain(world: &World, workers: &[SchedulableWorker]) -> String {
    let rules = SchedulingRules::default();
    wait_reason(&world.ledger, ready_task(world), workers, &rules, world.now).to_string()
}

fn lease_to_w1(world: &mut World) -> LeaseToken {
    let grant = Command::GrantLease {
        task: ready_task(world).id,
        worker: name("w1"),
        incarnation: 1,
    };
    match world.farm(grant) {
        CommandReply::Lease(token) => token,
        other => panic!("no lease: {other:?}"),
    }
}

/// A farm in which the bake of this pipeline is ready.
fn baking(step: &str, image: &str) -> World {
    let mut world = farm();
    world.push("c1");
    let token = lease_to_w1(&mut world);
    let text = format!(
        "apiVersion: oast/v1\nname: web\nteam: payments\nbake: {{ from: debian-12, steps: [{{ {step} }}] }}\npublish: {{ image: {image}, channel: stable }}\n"
    );
    let source = SourceOutput {
        tree: Digest::of(b"tree"),
        pipeline: oast_model::pipeline::parse_pipeline("oast.yaml", &text)
            .into_result()
            .expect("valid"),
        subject: None,
        author: None,
        doubts: Vec::new(),
        ineffective: Vec::new(),
        history: None,
    };
    let outcome = AttemptOutcome::Succeeded(Box::new(WorkOutput::Source(Box::new(source))));
    world
        .worker(token, TaskReport::Finished(outcome))
        .expect("accepted");
    assert_eq!(ready_task(&world).kind, TaskKind::Bake);
    world
}

fn rejection() -> AttemptOutcome {
    AttemptOutcome::Failed {
        reason: "a step has no key `future`".into(),
        details: Vec::new(),
        no_file: false,
        commit: None,
    }
}

#[test]
fn a_new_image_with_secrets_is_baked_only_by_a_worker_that_searches_for_them() {
    let workers = [
        worker("w1", released()),
        worker("w2", WorkerFeatures::CURRENT),
    ];
    let world = baking("run: make, secrets: [{ name: key, env: KEY }]", "web");
    assert_eq!(pick(&world, &workers[..1]), None);
    assert_eq!(pick(&world, &workers).as_deref(), Some("w2"));
}

#[test]
fn a_task_waits_for_a_worker_that_has_its_features_and_says_so() {
    let workers = [
        worker("w1", lacking(Feature::AlwaysSteps)),
        worker("w2", WorkerFeatures::CURRENT),
    ];
    let world = baking("run: make", "web");
    assert_eq!(pick(&world, &workers[..1]).as_deref(), Some("w1"));
    let world = baking("run: make, always: true", "web");
    assert_eq!(pick(&world, &workers[..1]), None);
    assert_eq!(
        explain(&world, &workers[..1]),
        "no eligible connected worker supports `always-steps`: upgrade one (`oast worker list` shows their versions)"
    );
    assert_eq!(pick(&world, &workers).as_deref(), Some("w2"));
}

#[test]
fn a_released_worker_never_gets_a_bake_with_a_qualified_name() {
    let workers = [
        worker("w1", released()),
        worker("w2", WorkerFeatures::CURRENT),
    ];
    let world = baking("run: make", "site");
    assert_eq!(pick(&world, &workers[..1]), None);
    assert!(explain(&world, &workers[..1]).contains("supports `team-names`"));
    assert_eq!(pick(&world, &workers).as_deref(), Some("w2"));
}

#[test]
fn a_released_worker_keeps_released_keys_but_a_known_worker_is_preferred() {
    let workers = [
        worker("w1", released()),
        worker("w2", WorkerFeatures::CURRENT),
    ];
    let world = baking("run: make, always: true", "web");
    assert_eq!(pick(&world, &workers[..1]).as_deref(), Some("w1"));
    assert_eq!(pick(&world, &workers).as_deref(), Some("w2"));
    // Without such a key, the worker that read the source has the better locality.
    let world = baking("run: make", "web");
    assert_eq!(pick(&world, &workers).as_deref(), Some("w1"));
}

#[test]
fn a_pipeline_that_a_released_worker_rejects_is_read_again_by_a_current_one() {
    let workers = [
        worker("w1", released()),
        worker("w2", WorkerFeatures::CURRENT),
    ];
    let mut world = farm();
    world.push("c1");
    let token = lease_to_w1(&mut world);
    let outcome = review_failure(&world.ledger, token, rejection(), &workers);
    let missing = FeatureSet::ALL.without(FeatureSet::up_to(3));
    assert_eq!(outcome, AttemptOutcome::Outdated { missing });
    world
        .worker(token, TaskReport::Finished(outcome))
        .expect("accepted");
    assert_eq!(pick(&world, &workers[..1]), None);
    assert_eq!(pick(&world, &workers).as_deref(), Some("w2"));
    let attempt = &ready_task(&world).attempts[0];
    let (_, reason) = attempt.ended.as_ref().expect("it has ended");
    assert!(
        reason
            .to_string()
            .contains("a newer worker will read it again")
    );
    assert!(!attempt.errored);
}

#[test]
fn a_rejection_stands_if_no_newer_worker_could_disagree() {
    let mut world = farm();
    world.push("c1");
    let token = lease_to_w1(&mut world);
    let review =
        |workers: &[SchedulableWorker]| review_failure(&world.ledger, token, rejection(), workers);
    let current = ["w1", "w2"].map(|called| worker(called, WorkerFeatures::CURRENT));
    assert_eq!(review(&current), rejection());
    let outcome = review(&["w1", "w2"].map(|called| worker(called, released())));
    let AttemptOutcome::Failed { details, .. } = outcome else {
        panic!("{outcome:?}")
    };
    assert!(details[0].contains("upgrade the worker"), "{details:?}");
}

#[test]
fn a_batch_follows_the_keys_that_its_fleet_gets_after_the_grant() {
    let workers = [worker("w1", lacking(Feature::DriftReports))];
    let mut world = farm();
    world.push("c1");
    while world.work() {}
    while world.ledger.index().waiting() == 0 {
        assert!(world.reconcile());
    }
    assert_eq!(pick(&world, &workers).as_deref(), Some("w1"));
    let token = lease_to_w1(&mut world);
    assert_eq!(unsupported_leases(&world.ledger, &workers[0]), []);
    let reporting = resource::FleetSpec {
        drift: DriftPolicy::Report,
        ..fleet(1)
    };
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Fleet(reporting)),
        expected: None,
    });
    let missing = FeatureSet::from_iter([Feature::DriftReports]);
    assert_eq!(
        unsupported_leases(&world.ledger, &workers[0]),
        [(token, missing)]
    );
    let reason = "withdrawn".to_owned();
    world.farm(Command::ExpireLease {
        token,
        reason: reason.into(),
    });
    assert_eq!(pick(&world, &workers), None);
}

fn booting_worker(called: &str) -> SchedulableWorker {
    let mut worker = worker(called, WorkerFeatures::CURRENT);
    let capability = oast_model::class::BOOT_CAPABILITY.to_owned();
    worker.capabilities.insert(capability);
    worker
}

#[test]
fn machine_steps_wait_for_a_worker_that_boots_unless_the_farm_has_none() {
    for step in [
        "run: { command: make, machine: true }",
        "ansible: { playbook: site.yml }",
    ] {
        let world = baking(step, "web");
        // The first worker ran the source task, so it has the better locality.
        let mut workers = [worker("w1", WorkerFeatures::CURRENT), booting_worker("w2")];
        assert_eq!(pick(&world, &workers).as_deref(), Some("w2"));
        assert_eq!(pick(&world, &workers[..1]).as_deref(), Some("w1"));
        workers[1].slots = 0;
        assert_eq!(pick(&world, &workers), None);
        let reason = explain(&world, &workers);
        assert!(reason.contains("a worker that can boot images"), "{reason}");
        // A worker that could never take the task is not waited for.
        workers[1].arch = "arm64".into();
        assert_eq!(pick(&world, &workers).as_deref(), Some("w1"));
    }
}

#[test]
fn plain_steps_do_not_wait_for_a_worker_that_boots() {
    let mut workers = [worker("w1", WorkerFeatures::CURRENT), booting_worker("w2")];
    workers[1].slots = 0;
    let world = baking("run: make", "web");
    assert_eq!(pick(&world, &workers).as_deref(), Some("w1"));
}
