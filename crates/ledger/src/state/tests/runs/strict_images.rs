//! Leaked secrets and failed units are errors only for images that did not exist before the upgrade.

use oast_model::task::TaskAssignment;

use crate::state::tests::*;

fn raise(world: &mut World, to: u32) {
    world.farm(Command::RaiseVersion { to });
}

/// Pushes a commit and runs it to its end. Returns the assignment of its bake.
fn bake(world: &mut World, commit: &str) -> TaskAssignment {
    world.push(commit);
    world.work();
    let tasks = world.ledger.tasks().iter().map(|(_, task)| task);
    let ready: Vec<&Task> = tasks.filter(|task| !task.ended()).collect();
    let task = ready[0].id;
    let grant = Command::GrantLease {
        task,
        worker: name("w1"),
        incarnation: 1,
    };
    let CommandReply::Lease(token) = world.farm(grant) else {
        panic!("no lease");
    };
    let assignment = world.ledger.assignment(token).expect("work");
    let output = Box::new(world.carry_out(token, assignment.work.clone()));
    let report = TaskReport::Finished(AttemptOutcome::Succeeded(output));
    world.worker(token, report).expect("accepted");
    world.settle();
    assignment
}

#[test]
fn an_image_that_was_published_before_the_upgrade_only_gets_warnings() {
    let mut world = World::new(1);
    raise(&mut world, 3);
    assert!(!bake(&mut world, "c1").is_strict);
    raise(&mut world, VERSION);
    assert!(!bake(&mut world, "c2").is_strict);
    assert!(!bake(&mut world, "c3").is_strict);
}

#[test]
fn a_new_image_is_strict_from_its_first_bake() {
    let mut world = World::new(1);
    raise(&mut world, VERSION);
    assert!(bake(&mut world, "c1").is_strict);
    assert!(bake(&mut world, "c2").is_strict);
}
