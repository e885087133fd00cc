//! A bake learns which images it may replace.

use super::*;
use crate::task::BakeLineage;

/// Leases the open task of a run.
fn lease(world: &mut World, run: RunId) -> LeaseToken {
    let tasks = &world.ledger.runs.get(&run).expect("an open run").tasks;
    let grant = Command::GrantLease {
        task: *tasks.last().expect("a task"),
        worker: name("w1"),
        incarnation: 1,
    };
    match world.farm(grant) {
        CommandReply::Lease(token) => token,
        other => panic!("no lease: {other:?}"),
    }
}

fn finish(world: &mut World, token: LeaseToken) {
    let work = world.ledger.assignment(token).expect("work").work;
    let output = Box::new(world.carry_out(token, work));
    let report = TaskReport::Finished(AttemptOutcome::Succeeded(output));
    world.worker(token, report).expect("accepted");
}

/// Reads a run's source, and leases its bake.
fn begin_bake(world: &mut World, run: RunId) -> LeaseToken {
    let source = lease(world, run);
    finish(world, source);
    lease(world, run)
}

fn lineage(world: &World, token: LeaseToken) -> BakeLineage {
    let assignment = world.ledger.assignment(token).expect("work");
    *assignment.lineage.expect("a lineage")
}

fn images(lineage: &BakeLineage) -> Vec<&BakedImage> {
    lineage.previous.iter().map(|one| &one.image).collect()
}

#[test]
fn a_bake_learns_its_pipeline_and_the_version_that_it_replaces() {
    let mut world = World::new(1);
    let run = world.push("c1");
    let token = begin_bake(&mut world, run);
    let first = lineage(&world, token);
    finish(&mut world, token);
    world.settle();
    let run = world.push("c2");
    let token = begin_bake(&mut world, run);
    let second = lineage(&world, token);
    let (_, version) = world.ledger.versions().iter().next().expect("a version");
    assert!(first.previous.is_empty() && !second.is_incomplete);
    assert_eq!(images(&second), [&version.image]);
    assert_eq!(first.pipeline, second.pipeline);
}

#[test]
fn a_bake_follows_an_earlier_run_until_that_has_its_image() {
    let mut world = World::new(1);
    let (earlier, later) = (world.push("c1"), world.push("c2"));
    let token = begin_bake(&mut world, later);
    let unread = lineage(&world, token);
    assert_eq!((unread.is_incomplete, unread.awaited), (true, None));

    let earlier_token = begin_bake(&mut world, earlier);
    assert_eq!(lineage(&world, token).awaited, Some(earlier));
    assert!(!lineage(&world, earlier_token).is_incomplete);

    finish(&mut world, earlier_token);
    let baked = lineage(&world, token);
    let run = world.ledger.runs.get(&earlier).expect("an open run");
    let image = run.image().expect("an image");
    assert_eq!((images(&baked), baked.is_incomplete), (vec![image], false));
    let readable = world.ledger.readable_artifacts(token);
    let layer = crate::artifact::ArtifactRef::Layer(image.layers[0]);
    assert!(readable.contains(&layer));
}
