//! Fleets of workers: how large their sets are, and what the queue makes of that.

use oast_model::resource::{SizeRange, TeamQuota, WorkerPoolSpec};

use super::sites;
use crate::schedule::{PoolDemand, pool_demands};
use crate::state::tests::*;

pub(crate) fn pool(least: u32, most: u32) -> Command {
    let mut pool = fleet(least);
    pool.name = name("build");
    pool.listen = Some("127.0.0.1:8081".parse().expect("an address"));
    pool.sets[0].reach = Some(SizeRange { least, most });
    pool.workers = Some(WorkerPoolSpec {
        idle: TimeSpan::from_secs(600),
        hours: Some(10),
    });
    Command::ApplyResource {
        resource: Box::new(Resource::Fleet(pool)),
        expected: None,
    }
}

fn size(world: &World) -> (u32, u64) {
    let pool = world.ledger.fleets().get("build").expect("a fleet");
    (pool.spec.sets[0].count, pool.generation)
}

fn resize(
    world: &mut World,
    count: u32,
    generation: u64,
) -> Result<CommandReply, CommandRejection> {
    let command = Command::ResizeSet {
        fleet: name("build"),
        set: name("a"),
        generation,
        count,
    };
    world.ask(Principal::farm(), None, command)
}

fn begun() -> World {
    let mut world = World::new(1);
    for to in [1, 2] {
        world.farm(Command::RaiseVersion { to });
    }
    world.farm(pool(1, 5));
    world
}

#[test]
fn reapplying_a_worker_fleet_keeps_its_autoscaled_size() {
    let mut world = begun();
    assert_eq!(size(&world), (1, 0));
    assert_eq!(resize(&mut world, 4, 0), Ok(CommandReply::Done));
    assert_eq!(size(&world), (4, 1));
    assert_eq!(world.farm(pool(1, 5)), CommandReply::Unchanged);
    let stale = resize(&mut world, 2, 0).expect_err("it was looked at before");
    assert!(stale.to_string().contains("changed since"), "{stale}");
    let beyond = resize(&mut world, 6, 1).expect_err("more than it may have");
    assert!(beyond.to_string().contains("6 workers"), "{beyond}");
    world.farm(pool(1, 3));
    assert_eq!(size(&world), (3, 2));
}

fn need(world: &World, workers: u32) -> PoolDemand {
    let session = |number: u32| SchedulableWorker {
        worker: name(&format!("build--a-{number}-0123456789ab")),
        incarnation: 1,
        region: "local".into(),
        arch: "amd64".into(),
        capabilities: ["source", "bake"].map(str::to_owned).into(),
        features: WorkerFeatures::CURRENT,
        providers: Default::default(),
        slots: 3,
        cached: Default::default(),
        cordoned: false,
    };
    let sessions: Vec<SchedulableWorker> = (0..workers).map(session).collect();
    let mut needs = pool_demands(&world.ledger, sessions.iter(), world.now);
    assert_eq!(needs.len(), 1, "only one fleet is of workers");
    needs.remove(0)
}

#[test]
fn the_pool_size_follows_the_queue_within_the_configured_limits() {
    let mut world = begun();
    assert_eq!(need(&world, 1).wanted, 1, "the least");
    for commit in 0..7 {
        world.push(&format!("c{commit}"));
    }
    // Seven sources: three for each worker, or two while nobody has seen one.
    assert_eq!(need(&world, 1).wanted, 3);
    assert_eq!(need(&world, 0).wanted, 4);
    for commit in 7..40 {
        world.push(&format!("c{commit}"));
    }
    assert_eq!(need(&world, 1).wanted, 5, "the most");

    // A quota of instances caps the demand, and the ledger refuses more.
    sites::declare_team(&mut world, "quota: { instances: 3 }");
    assert_eq!(need(&world, 1).wanted, 2);
    assert!(resize(&mut world, 5, 0).is_err());

    // What a team may not have done now needs nobody.
    let team = resource::TeamSpec {
        quota: Some(TeamQuota::of_slots(5, 0)),
        ..resource::TeamSpec::new(name("payments"))
    };
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Team(team)),
        expected: None,
    });
    assert_eq!(need(&world, 1).wanted, 2);

    // Four machines more for three hours are more than ten hours of a day.
    resize(&mut world, 5, 0).expect("resized");
    world.now += Duration::from_secs(3 * 3600);
    assert_eq!(need(&world, 5).wanted, 1);
    world.now += Duration::from_secs(24 * 3600 - 3 * 3600 - 60);
    assert_eq!(need(&world, 5).wanted, 2, "another day");
}

/// A member of version 1 writes no such field: with it the states of a farm's members would differ.
#[test]
fn a_fleet_without_workers_has_no_overtime_however_often_it_is_changed() {
    let mut world = World::new(1);
    for count in 2..5 {
        world.resize(count);
    }
    let web = world.ledger.fleets().get("web-prod").expect("a fleet");
    assert_eq!((web.revision, web.overtime), (4, PoolOvertime::default()));
}
