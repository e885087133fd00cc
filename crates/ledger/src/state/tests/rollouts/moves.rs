//! The classes of moves, and what a fleet remembers of its hooks.

use super::script::*;
use crate::rollout::rejection_effect;
use crate::state::tests::*;

#[test]
fn a_version_that_a_rollback_passed_over_meets_freeze_and_approval() {
    for is_called_rollback in [false, true] {
        let mut world = running(3);
        declare(&mut world, APPROVAL);
        move_to(&mut world, 1, true);
        world.settle();
        freeze(&mut world, true);
        move_to(&mut world, 2, is_called_rollback);
        world.settle();
        assert_eq!(serving(&world), [1, 1, 1]);
        freeze(&mut world, false);
        world.settle();
        assert_eq!(serving(&world), [1, 1, 2]);
        assert!(open(&world).awaits_approval());
    }
}

#[test]
fn only_a_pause_stops_a_return() {
    for is_called_rollback in [false, true] {
        let mut world = running(2);
        declare(
            &mut world,
            &format!("{APPROVAL}, hooks: {{ before: [migrate] }}"),
        );
        freeze(&mut world, true);
        move_to(&mut world, 1, is_called_rollback);
        steer(&mut world, "ann", RolloutControl::Pause).expect("paused");
        world.settle();
        assert_eq!(serving(&world), [2, 2, 2]);
        steer(&mut world, "ann", RolloutControl::Resume).expect("resumed");
        world.settle();
        assert_eq!(serving(&world), [1, 1, 1]);
        assert!(world.commands.ran.is_empty());
    }
}

#[test]
fn a_rollback_to_a_newer_version_runs_its_hooks_and_can_be_undone() {
    let mut world = running(1);
    declare(&mut world, "hooks: { before: [migrate] }");
    world.rollouts.clear();
    deploy(&mut world, "c2");
    move_to(&mut world, 2, true);
    world.settle();
    assert_eq!(world.commands.ran, ["migrate web:2 0"]);
    assert_eq!(
        world.ledger.rollback_target(prod(&world)),
        Some(world.version(1))
    );
}

#[test]
fn an_irreversible_hook_waits_for_the_approval() {
    let mut world = running(1);
    declare(
        &mut world,
        &format!("{APPROVAL}, hooks: {{ before: [drop] }}"),
    );
    deploy(&mut world, "c2");
    assert!(world.commands.ran.is_empty());
    steer(&mut world, "bob", RolloutControl::Approve).expect("approved");
    world.settle();
    assert_eq!(world.commands.ran, ["drop web:2 0"]);
    assert_eq!(serving(&world), [2, 2, 2]);
}

#[test]
fn an_irreversible_hook_after_no_batch_waits_for_the_approval() {
    let mut world = running(1);
    declare(
        &mut world,
        &format!("{APPROVAL}, hooks: {{ after: [drop] }}"),
    );
    move_to(&mut world, 1, false);
    world.settle();
    assert!(world.commands.ran.is_empty() && open(&world).awaits_approval());
}

#[test]
fn an_irreversible_hook_is_remembered_until_a_user_crosses_it() {
    let mut world = running(1);
    declare(&mut world, "hooks: { before: [drop] }");
    deploy(&mut world, "c2");
    declare(&mut world, "hooks: { before: [migrate] }");
    deploy(&mut world, "c3");
    let crossed = |world: &World, number: u32| {
        world
            .ledger
            .crossed_hook(prod(world), &world.version(number))
            .map(|hook| hook.command)
    };
    assert_eq!(crossed(&world, 2), None);
    assert_eq!(crossed(&world, 1).as_deref(), Some("drop"));
    move_to(&mut world, 1, true);
    world.settle();
    assert_eq!(crossed(&world, 1), None);
}

#[test]
fn no_repair_crosses_an_irreversible_hook() {
    let mut world = running(1);
    declare(&mut world, "hooks: { before: [drop] }");
    world.bad = Some(world.version(2));
    deploy(&mut world, "c2");
    world
        .seen
        .instances
        .retain(|view| view.name.as_str() != "a-2");
    world.settle();
    assert_eq!(serving(&world), [1]);
    assert!(rejection_effect(open(&world), true).contains("`drop` of web:2 is irreversible"));
}

#[test]
fn an_added_hook_runs_once_with_the_next_settings() {
    let mut world = running(1);
    for database in ["one", "two"] {
        declare(
            &mut world,
            &format!("hooks: {{ before: [migrate] }}, settings: {{ env: {{ DB: {database} }} }}"),
        );
        world.settle();
        assert_eq!(world.commands.ran, ["migrate web:1+1 3"]);
    }
}

#[test]
fn a_rollback_joins_a_return_that_is_under_way() {
    for is_paused in [false, true] {
        let mut world = running(2);
        move_to(&mut world, 1, false);
        if is_paused {
            steer(&mut world, "ann", RolloutControl::Pause).expect("paused");
        }
        move_to(&mut world, 1, true);
        world.settle();
        assert_eq!(serving(&world), [1, 1, 1]);
    }
}

#[test]
fn a_rollback_rejects_every_version_that_it_passes_over() {
    let mut world = running(4);
    move_to(&mut world, 2, true);
    for _ in ["while it runs", "afterwards"] {
        let rejected = [1, 2, 3, 4].map(|number| {
            world
                .ledger
                .has_rejected(prod(&world), &world.version(number))
        });
        assert_eq!(rejected, [false, false, true, true]);
        world.settle();
    }
}

#[test]
fn a_fix_replaces_a_rollout_that_failed_after_an_irreversible_hook_and_does_not_cross_it() {
    let mut world = running(1);
    declare(&mut world, "hooks: { before: [drop] }");
    world.bad = Some(world.version(2));
    deploy(&mut world, "c2");
    declare(&mut world, "hooks: {}");
    world.bad = Some(world.version(3));
    deploy(&mut world, "c3");
    move_to(&mut world, 3, false);
    world.settle();
    assert_eq!(
        (open(&world).phase, open(&world).to.number),
        (RolloutPhase::Paused, 3)
    );
    assert!(rejection_effect(open(&world), true).contains("`drop` of web:2 is irreversible"));
    let run = world.push("c4");
    world.settle();
    move_to(&mut world, 4, false);
    assert_eq!(open(&world).run, Some(run));
    assert_eq!(open(&world).requested_by, "ann");
    assert!(rejection_effect(open(&world), true).contains("back to web:1"));
    world.settle();
    assert_eq!(serving(&world), [4, 4, 4]);
}

#[test]
fn an_end_that_was_planned_before_a_rollback_does_not_end_the_rollback() {
    let mut world = running(1);
    world.push("c2");
    while serving(&world) != [2, 2, 2] || open(&world).open_batch().is_some() {
        assert!(world.work() || world.reconcile());
    }
    let end = Command::ConcludeRollout {
        rollout: open(&world).id,
        debt: Vec::new(),
        skipped: Vec::new(),
        generation: Some(prod(&world).generation),
    };
    move_to(&mut world, 1, true);
    world
        .ask(Principal::farm(), None, end)
        .expect_err("nothing is restored yet");
    world.settle();
    assert_eq!(serving(&world), [1, 1, 1]);
}

#[test]
fn a_fix_leaves_the_only_serving_side_of_a_switch_in_service() {
    let mut world = running(1);
    declare(
        &mut world,
        "hooks: { before: [drop] }, rollout: { strategy: { blueGreen: true } }",
    );
    world.push("c2");
    while serving(&world) != [2, 2, 2] {
        assert!(world.work() || world.reconcile());
    }
    let rollout = open(&world).id;
    world.farm(Command::AbortRollout {
        rollout,
        reason: "too slow".into(),
        errored: true,
    });
    assert!(open(&world).awaits_fix());
    deploy(&mut world, "c3");
    move_to(&mut world, 3, false);
    while world.work() || world.reconcile() {
        assert!(serving(&world).len() >= 2);
    }
    assert_eq!(serving(&world), [3, 3, 3]);
}

#[test]
fn a_pause_after_an_irreversible_hook_leaves_no_untouched_instance_drained() {
    let mut world = running(1);
    declare(&mut world, "hooks: { before: [drop] }");
    world.push("c2");
    while prod(&world).active.is_none() || open(&world).batches.len() < 2 {
        assert!(world.work() || world.reconcile());
    }
    let next = world
        .seen
        .instances
        .iter_mut()
        .find(|view| view.name.as_str() == "a-1");
    next.expect("it exists").in_rotation = false;
    world.farm(Command::AbortRollout {
        rollout: open(&world).id,
        reason: "too slow".into(),
        errored: true,
    });
    world.settle();
    assert_eq!(serving(&world), [1, 1, 2]);
}

#[test]
fn a_rollback_ends_only_when_no_surge_instance_can_begin_to_serve() {
    for (state, in_rotation) in [
        (InstanceState::Creating, false),
        (InstanceState::Running, false),
        (InstanceState::Running, true),
    ] {
        let mut world = running(1);
        declare(
            &mut world,
            "rollout: { strategy: { maxUnavailable: 0, maxSurge: 1 } }",
        );
        world.push("c2");
        while serving(&world) != [1, 1, 1, 2] {
            assert!(world.work() || world.reconcile());
        }
        let spare = world.seen.instances.last_mut().expect("the surge instance");
        (spare.state, spare.healthy) = (state, false);
        (spare.in_rotation, spare.may_join) = (in_rotation, !in_rotation);
        move_to(&mut world, 1, true);
        while prod(&world).active.is_some() {
            assert!(world.work() || world.reconcile());
        }
        let spare = world
            .seen
            .instance(&name("a-3"))
            .expect("it is deleted later");
        assert!(!spare.in_rotation && !spare.may_join, "{spare:?}");
    }
}

#[test]
fn the_fix_that_is_suggested_for_a_revoked_version_is_accepted() {
    let mut world = running(1);
    declare(&mut world, "hooks: { before: [drop] }");
    world.bad = Some(world.version(2));
    deploy(&mut world, "c2");
    deploy(&mut world, "c3");
    assert_eq!(world.ledger.suggested_fix(open(&world)), None);
    world.farm(Command::RevokeVersion {
        version: world.version(2),
        reason: Some("a flaw".to_owned()),
    });
    assert_eq!(
        world.ledger.suggested_fix(open(&world)),
        Some(&world.version(3))
    );
    move_to(&mut world, 3, false);
    world.settle();
    assert_eq!(serving(&world), [3, 3, 3]);
}
