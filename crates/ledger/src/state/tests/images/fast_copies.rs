//! Rollouts on Azure that start from a fast copy, while the full replica is made.

use oast_model::azure::route::{CopyRoute, FastCopies, PublishMode};
use oast_model::task::{ERRORED_ATTEMPTS_MAX, EndStatus, TaskKind};

use crate::state::tests::*;

/// A farm whose fleet is on Azure and runs `web:1`.
fn farm(cluster_version: u32, instances: u32, azure: serde_json::Value) -> World {
    let mut world = World::new(instances);
    for to in 1..=cluster_version {
        world.farm(Command::RaiseVersion { to });
    }
    let mut spec = fleet(instances);
    spec.provider = ProviderKind::Azure;
    spec.sets[0].region = Some(name("westeurope"));
    spec.azure = Some(serde_json::from_value(azure).expect("settings"));
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Fleet(spec)),
        expected: None,
    });
    world.reaches.push("azure");
    world.push("c1");
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)));
    world
}

fn sized(size: &str) -> serde_json::Value {
    serde_json::json!({"size": size, "subnet": "/subscriptions/s/subnets/a"})
}

fn plain_farm(instances: u32) -> World {
    farm(4, instances, sized("Standard_D2s_v5"))
}

fn open_task(world: &World, is_wanted: impl Fn(&TaskKind) -> bool) -> Option<TaskId> {
    let mut tasks = world.ledger.tasks().iter();
    let found = tasks.find(|(_, task)| !task.ended() && is_wanted(&task.kind));
    found.map(|(id, _)| *id)
}

fn is_replica(kind: &TaskKind) -> bool {
    matches!(kind, TaskKind::Replicate(_))
}

fn lease(world: &mut World, task: TaskId) -> (LeaseToken, WorkOrder) {
    let grant = Command::GrantLease {
        task,
        worker: name("w1"),
        incarnation: 1,
    };
    let CommandReply::Lease(token) = world.farm(grant) else {
        panic!("no lease")
    };
    (token, world.ledger.assignment(token).expect("live").work)
}

fn report(world: &mut World, token: LeaseToken, outcome: AttemptOutcome) {
    let report = TaskReport::Finished(outcome);
    world.worker(token, report).expect("accepted");
}

fn succeed(world: &mut World, token: LeaseToken, output: WorkOutput) {
    report(world, token, AttemptOutcome::Succeeded(Box::new(output)));
}

fn error_out(world: &mut World, task: TaskId) {
    for _ in 0..ERRORED_ATTEMPTS_MAX {
        world.now += Duration::from_secs(120);
        let (token, _) = lease(world, task);
        let reason = "Azure said no".to_owned();
        report(world, token, AttemptOutcome::errored(reason));
    }
}

/// Does all work but that of the `held` tasks. Returns the route of each batch that it ran.
fn advance(world: &mut World, is_held: impl Fn(&TaskKind) -> bool) -> Vec<Option<CopyRoute>> {
    let mut routes = Vec::new();
    for _ in 0..500 {
        let Some(task) = open_task(world, |kind| !is_held(kind)) else {
            if world.reconcile() {
                continue;
            }
            return routes;
        };
        let (token, order) = lease(world, task);
        let mut output = None;
        match &order {
            WorkOrder::Publish { azure, .. } => {
                if let PublishMode::Early(fleets) = &azure.mode {
                    output = Some(WorkOutput::Replicating(FastCopies {
                        region: "westeurope".to_owned(),
                        routes: fleets.iter().filter_map(|one| one.fast_route()).collect(),
                        ..FastCopies::default()
                    }));
                }
            }
            WorkOrder::Batch { image, .. } => routes.extend(image.iter().map(|one| one.route)),
            _ => {}
        }
        let output = output.unwrap_or_else(|| world.carry_out(token, order));
        succeed(world, token, output);
    }
    panic!("the farm does not come to rest");
}

fn channel(world: &World) -> Option<u32> {
    world.ledger.channel(&name("web"), &name("candidate"))
}

fn the_fleet(world: &World) -> &FleetRecord {
    world.ledger.fleets().get("web-prod").expect("a fleet")
}

#[test]
fn small_batches_use_the_fast_copy_and_the_run_waits_for_the_full_replica() {
    for (size, route) in [
        ("Standard_D2s_v5", CopyRoute::ManagedImage),
        ("Standard_D2s_v6", CopyRoute::ShallowVersion),
    ] {
        let mut world = farm(4, 3, sized(size));
        let run = world.push("c2");
        assert_eq!(advance(&mut world, is_replica), [Some(route); 3]);
        assert!(world.runs_everywhere(&world.version(2)));
        let waits = world.waits.as_deref();
        assert_eq!(waits, Some("waiting for the full replica on Azure"));
        assert!(world.ledger.runs().contains(&run));
        assert_eq!(channel(&world), Some(1));
        assert_eq!(the_fleet(&world).good, Some(world.version(1)));
        let needs = world.ledger.fleet_features(the_fleet(&world));
        assert!(needs.contains(Feature::FastCopies));
        let conclude = Command::ConcludeRollout {
            rollout: the_fleet(&world).active.expect("a rollout"),
            debt: Vec::new(),
            skipped: Vec::new(),
            generation: None,
        };
        assert!(world.ask(Principal::farm(), None, conclude).is_err());

        assert!(advance(&mut world, |_| false).is_empty());
        assert!(!world.ledger.runs().contains(&run));
        assert_eq!(channel(&world), Some(2));
        assert_eq!(the_fleet(&world).good, Some(world.version(2)));
        // A lost instance comes back from the full replica.
        world.seen.instances.pop();
        assert_eq!(advance(&mut world, |_| false), [None]);
    }
}

#[test]
fn a_large_batch_waits_for_the_full_replica_and_the_plan_says_so() {
    let mut world = plain_farm(24);
    let strategy = &mut world.rollouts[0].strategy;
    strategy.batch = "50%".parse().expect("a share");
    strategy.max_unavailable = "50%".parse().expect("a share");
    world.push("c2");
    let routes = advance(&mut world, is_replica);
    assert_eq!(routes, [Some(CopyRoute::ManagedImage)]);
    let because = "because a fast copy only supports batches of up to 10";
    assert!(
        world
            .waits
            .as_ref()
            .is_some_and(|why| why.ends_with(because))
    );
    let (spec, version) = (&the_fleet(&world).spec, world.version(2));
    assert_eq!(
        world.ledger.route_notes(spec, &version, &[1, 12, 11]),
        [
            "batches start from a managed image".to_owned(),
            format!("batch 2 waits for the full replica, {because}"),
        ]
    );
    assert_eq!(advance(&mut world, |_| false), [None, None]);
    assert!(world.runs_everywhere(&version));
}

#[test]
fn uniform_sets_and_earlier_cluster_versions_get_the_full_replica_first() {
    let mut uniform = sized("Standard_D2s_v5");
    uniform["orchestration"] = "uniform".into();
    for mut world in [farm(4, 2, uniform), farm(3, 2, sized("Standard_D2s_v5"))] {
        world.push("c2");
        assert_eq!(advance(&mut world, is_replica), [None, None]);
        assert_eq!(the_fleet(&world).good, Some(world.version(2)));
    }
}

#[test]
fn a_publish_task_that_has_errored_leaves_the_fast_route() {
    let mut world = plain_farm(1);
    world.push("c2");
    let is_publish = |kind: &TaskKind| matches!(kind, TaskKind::Publish(_));
    advance(&mut world, is_publish);
    let task = open_task(&world, is_publish).expect("a publish task");
    let (token, _) = lease(&mut world, task);
    let reason = "the test VM was refused".to_owned();
    report(&mut world, token, AttemptOutcome::errored(reason));
    world.now += Duration::from_secs(120);
    assert_eq!(advance(&mut world, is_replica), [None]);
    assert_eq!(channel(&world), Some(2));
}

#[test]
fn a_batch_that_azure_refuses_is_repeated_from_the_full_replica() {
    let mut world = plain_farm(2);
    world.push("c2");
    let is_batch = |kind: &TaskKind| kind.batch().is_some();
    advance(&mut world, |kind| is_replica(kind) || is_batch(kind));
    let batch = open_task(&world, is_batch).expect("a canary");
    let canary = world.ledger.tasks().get(&batch).expect("a task");
    let canary = canary.kind.batch().expect("a batch").instances[0].clone();
    let mut instances = world.seen.instances.iter_mut();
    let drained = instances.find(|seen| seen.name == canary);
    drained.expect("an instance").in_rotation = false;
    error_out(&mut world, batch);

    // The drained instance serves again while the rollout waits.
    assert_eq!(advance(&mut world, is_replica), [None]);
    assert!(world.runs_everywhere(&world.version(1)));
    assert!(world.seen.instances.iter().all(|seen| seen.in_rotation));
    let waits = world.waits.clone().expect("it waits");
    assert!(waits.ends_with("Azure said no"), "{waits}");

    assert_eq!(advance(&mut world, |_| false), [None, None]);
    assert_eq!(the_fleet(&world).good, Some(world.version(2)));
}

#[test]
fn a_bad_canary_rolls_back_at_once_from_the_full_replica_of_the_good_version() {
    let mut world = plain_farm(2);
    world.bad = Some(world.version(2));
    world.push("c2");
    let routes = advance(&mut world, is_replica);
    assert_eq!(routes, [Some(CopyRoute::ManagedImage), None]);
    assert!(the_fleet(&world).barred.contains(&world.version(2)));
    assert_eq!(the_fleet(&world).active, None);
}

#[test]
fn without_its_full_replica_a_version_is_rolled_back_and_its_run_can_be_retried() {
    let mut world = plain_farm(2);
    let id = world.push("c2");
    advance(&mut world, is_replica);
    let mut record = world.ledger.run_record(id).expect("an open run");
    let replica = open_task(&world, is_replica).expect("a replica task");
    error_out(&mut world, replica);
    assert!(!world.ledger.runs().contains(&id));

    assert!(advance(&mut world, |_| false).iter().all(Option::is_none));
    let (good, lost) = (world.version(1), world.version(2));
    assert!(world.runs_everywhere(&good));
    assert!(!the_fleet(&world).barred.contains(&lost));
    assert_eq!(channel(&world), Some(1));
    let blocker = world.ledger.rollout_blocker(the_fleet(&world), &lost);
    assert!(blocker.is_some_and(|why| why.to_string().contains(&format!("oast retry {id}"))));
    record.run.ending = Some(EndStatus::Errored);
    let retry = RetryRun::of(&record, None).expect("a retry");
    assert!(retry.baked.is_some());
}
