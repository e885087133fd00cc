//! A fleet is deleted together with its scale sets.

use oast_model::resource::ResourceKind;

use crate::state::tests::*;

fn delete(world: &mut World) -> Result<CommandReply, CommandRejection> {
    let (kind, name) = (ResourceKind::Fleet, "web-prod".to_owned());
    world.ask(
        Principal::farm(),
        None,
        Command::DeleteResource { kind, name },
    )
}

fn declare(world: &mut World) -> Result<CommandReply, CommandRejection> {
    let command = Command::ApplyResource {
        resource: Box::new(Resource::Fleet(fleet(1))),
        expected: None,
    };
    world.ask(Principal::farm(), None, command)
}

fn exists(world: &World) -> bool {
    world.ledger.fleets().contains("web-prod")
}

/// A fleet whose first rollout failed and left an instance.
fn after_failed_start(version: u32) -> World {
    let mut world = World::of_version(version);
    world.bad = Some(world.version(1));
    world.push("c1");
    world.settle();
    assert_eq!(world.seen.instances.len(), 1);
    world
}

#[test]
fn a_fleet_that_never_had_a_rollout_is_deleted_at_once() {
    let mut world = World::of_version(4);
    assert_eq!(delete(&mut world), Ok(CommandReply::Done));
    assert!(!exists(&world));
}

#[test]
fn a_fleet_that_serves_is_not_deleted() {
    let mut world = World::of_version(4);
    world.push("c1");
    world.settle();
    assert!(delete(&mut world).is_err());
    world.resize(0);
    assert_eq!(delete(&mut world), Ok(CommandReply::Done));
}

#[test]
fn a_deleted_fleet_keeps_its_name_until_a_worker_has_deleted_its_sets() {
    let mut world = after_failed_start(4);
    assert_eq!(delete(&mut world), Ok(CommandReply::Done));
    assert_eq!(delete(&mut world), Ok(CommandReply::Unchanged));
    assert!(declare(&mut world).is_err());
    world.push("c2");
    while world.work() {}
    assert!(world.ledger.rollouts().is_empty());
    assert!(world.reconcile() && !world.reconcile());
    let (_, task) = world.ledger.tasks().iter().next().expect("a task");
    assert!(task.kind.batch().is_some_and(|order| order.is_teardown()));
    assert!(world.work() && !exists(&world) && world.ledger.tasks().is_empty());
    assert_eq!(declare(&mut world), Ok(CommandReply::Revision(1)));
}

#[test]
fn a_deleted_fleet_whose_provider_is_gone_can_be_released() {
    let mut world = after_failed_start(4);
    let release = Command::ReleaseName {
        kind: RetainedKind::Fleet,
        name: "web-prod".into(),
        keep_copies: false,
    };
    assert!(world.ask(Principal::farm(), None, release.clone()).is_err());
    delete(&mut world).expect("accepted");
    assert!(world.reconcile());
    world.farm(release);
    assert!(!exists(&world) && world.ledger.tasks().is_empty());
}

#[test]
fn a_count_of_zero_removes_the_instance_that_a_failed_first_rollout_left() {
    let mut world = after_failed_start(3);
    world.resize(0);
    world.settle();
    assert_eq!(world.seen.instances, []);
}
