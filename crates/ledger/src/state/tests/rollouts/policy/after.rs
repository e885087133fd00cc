//! Versions that must first run on a preceding fleet.

use super::*;
use crate::state::tests::rollouts::script;

#[test]
fn the_next_promotion_is_a_newer_version_of_the_preceding_fleet_or_of_any() {
    let mut world = farm(&[TRIAL], "after: { fleet: east }");
    let next = |world: &World, fleet: &str| {
        let (from, version) = world.ledger.next_promotion(world.record_of(fleet))?;
        Some(format!("{version} of {}", from.spec.name))
    };
    for commit in ["c1", "c2"] {
        world.publish_commit(commit);
        world.conclude_on(TRIAL);
    }
    assert_eq!(next(&world, LIVE), None);
    world.start_on("east", 1).expect("it has no policy");
    world.conclude_on("east");
    assert_eq!(next(&world, LIVE).as_deref(), Some("web:1 of east"));
    assert_eq!(next(&world, "west").as_deref(), Some("web:2 of trial"));
    assert_eq!(next(&world, TRIAL), None);
}

#[test]
fn a_version_that_the_preceding_fleet_rejected_is_refused_on_every_path() {
    let mut world = farm(&[TRIAL], "after: { fleet: trial }");
    world.publish_commit("c1");
    world.reject_on(TRIAL);
    let rejected = UnmetRule::Rejected { on: name(TRIAL) };
    assert_eq!(unmet(world.start_on(LIVE, 1)), rejected);
    let disguised = world.start_as(TeamRole::Operator, LIVE, 1, as_rollback());
    assert_eq!(unmet(disguised), rejected);
    assert!(
        world
            .promote_to_stable(1)
            .contains("web-prod stays as it is")
    );
    let warnings = world.ledger.rejection_warnings(&world.version(1), None);
    assert_eq!(warnings, ["fleet `trial` rejected web:1"]);

    world.rollouts[0].fleet = name(LIVE);
    let direct = world.publish_commit("c2");
    assert!(
        world
            .reason_of(direct)
            .contains("has not run successfully on fleet `trial`")
    );
    assert_eq!(world.record_of(LIVE).target, None);
}

#[test]
fn a_manual_rollback_of_the_preceding_fleet_makes_the_version_unpromotable() {
    let mut world = farm(&[TRIAL], "after: { fleet: trial }");
    for commit in ["c1", "c2"] {
        world.publish_commit(commit);
        world.conclude_on(TRIAL);
    }
    world.start_on(TRIAL, 1).expect("a return");
    let rejected = UnmetRule::Rejected { on: name(TRIAL) };
    assert_eq!(unmet(world.start_on(LIVE, 2)), rejected);
    assert_eq!(world.ledger.promotable(world.record_of(TRIAL)), None);
    world.conclude_on(TRIAL);
    assert_eq!(unmet(world.start_on(LIVE, 2)), rejected);
    let promotable = world.ledger.promotable(world.record_of(TRIAL));
    assert_eq!(promotable, Some(&world.version(1)));
    world.start_on(LIVE, 1).expect("proven");
}

#[test]
fn a_rollout_awaiting_approval_loses_eligibility_if_the_preceding_fleet_rolls_back() {
    let policy = "after: { fleet: trial }, gates: [{ approval: { when: before } }]";
    let mut world = farm(&[TRIAL], policy);
    for commit in ["c1", "c2"] {
        world.publish_commit(commit);
        world.conclude_on(TRIAL);
    }
    world.start_on(LIVE, 2).expect("proven");
    let withdrawn = |world: &World| {
        let rollout = world.active_on(LIVE).expect("it waits");
        world.ledger.withdrawn_proof(rollout).map(|why| why.rule)
    };
    assert_eq!(withdrawn(&world), None);
    world.start_on(TRIAL, 1).expect("a return");
    let rejected = UnmetRule::Rejected { on: name(TRIAL) };
    assert_eq!(withdrawn(&world), Some(rejected));
}

#[test]
fn a_run_waits_until_the_version_has_run_long_enough() {
    let mut world = farm(&[TRIAL, LIVE], "after: { fleet: trial, for: 10m }");
    let run = world.publish_commit("c1");
    world.conclude_on(TRIAL);
    let due = world.now + 10 * MINUTE;
    assert_eq!(world.outcomes_of(run), [Succeeded, Waiting]);
    assert!(world.start_queued_on(LIVE).is_err());
    let early = unmet(world.start_on(LIVE, 1));
    assert!(matches!(early, UnmetRule::TooShort { .. }));
    assert!(world.reconcile() && world.now == due);
    world.settle();
    assert_eq!(world.outcomes_of(run), [Succeeded, Succeeded]);
}

#[test]
fn a_waiting_request_ends_with_a_cancel_a_newer_version_or_a_stricter_policy() {
    let policy = "after: { fleet: trial, for: 10m }";
    let mut world = farm(&[TRIAL, LIVE], policy);
    let waiting = |world: &mut World, commit: &str| {
        let run = world.publish_commit(commit);
        world.conclude_on(TRIAL);
        run
    };
    let run = waiting(&mut world, "c1");
    let reason = String::new();
    world.farm(Command::CancelRun { run, reason });
    assert_eq!(world.outcomes_of(run), [Succeeded, Skipped]);
    assert_eq!(world.record_of(LIVE).requested, None);

    let (older, newer) = (waiting(&mut world, "c2"), waiting(&mut world, "c3"));
    assert_eq!(world.outcomes_of(older), [Succeeded, Failed]);
    let stricter = format!("{policy}, sources: {{ branches: [\"release/*\"] }}");
    world.farm(declaration(LIVE, 2, &stricter));
    assert_eq!(world.start_queued_on(LIVE), Ok(CommandReply::Done));
    assert!(world.reason_of(newer).contains("built from branch `main`"));
    assert!(world.record_of(LIVE).track.dropped.is_some());
}

#[test]
fn followers_of_one_channel_wait_for_the_fleet_before_them() {
    let mut world = farm(&[], "");
    world.farm(declaration("east", 2, "after: { fleet: web-prod }"));
    world.publish_commit("c1");
    assert!(world.promote_to_stable(1).contains("east waits"));
    assert!(world.start_queued_on("east").is_err());
    world.conclude_on(LIVE);
    world.start_queued_on("east").expect("proven");
    assert!(world.active_on("east").is_some());
}

#[test]
fn an_empty_or_missing_fleet_proves_nothing_and_cycles_are_refused() {
    let mut world = farm(&[TRIAL], "after: { fleet: trial }");
    let cycle = declaration(TRIAL, 2, "after: { fleet: web-prod }");
    assert!(world.ask(user(TeamRole::Admin), None, cycle).is_err());
    world.farm(declaration(TRIAL, 0, ""));
    world.publish_commit("c1");
    world.conclude_on(TRIAL);
    let on: FleetName = name(TRIAL);
    let rule = unmet(world.start_on(LIVE, 1));
    assert_eq!(rule, UnmetRule::NotRun { on: on.clone() });
    world.farm(Command::DeleteResource {
        kind: resource::ResourceKind::Fleet,
        name: TRIAL.into(),
    });
    assert_eq!(
        unmet(world.start_on(LIVE, 1)),
        UnmetRule::MissingFleet { on }
    );
}

#[test]
fn a_version_that_an_earlier_fleet_rolls_back_goes_no_further_than_the_canary() {
    for (keys, rolls_back) in [
        ("after: { fleet: trial }", true),
        ("onFailure: rollback", true),
        ("onFailure: pause", false),
    ] {
        let mut world = farm(&[TRIAL, LIVE], "");
        for commit in ["c1", "c2"] {
            world.publish_commit(commit);
            world.conclude_on(TRIAL);
            world.settle();
            world.farm(declaration(
                LIVE,
                2,
                &format!("gates: [{{ approval: {{}} }}], {keys}"),
            ));
        }
        world.start_on(TRIAL, 1).expect("a return");
        world
            .steer_live(user(TeamRole::Admin), RolloutControl::Approve)
            .expect("approved");
        world.settle();
        assert_eq!(world.stable_number(), Some(1), "{keys}");
        if !rolls_back {
            let refusal = world
                .steer_live(user(TeamRole::Admin), RolloutControl::Resume)
                .expect_err("it would pause again");
            assert!(refusal.to_string().contains("has rolled web:2 back"));
            assert!(
                world
                    .waits
                    .as_ref()
                    .is_some_and(|text| !text.contains("resume"))
            );
        }
        assert_eq!(
            world.runs_everywhere(&world.version(1)),
            rolls_back,
            "{keys}"
        );
    }
}

#[test]
fn after_counts_only_healthy_time() {
    let mut world = farm(&[TRIAL, LIVE], "after: { fleet: trial, for: 10m }");
    let health = |healthy: bool| Command::RecordHealth {
        fleet: name(TRIAL),
        healthy,
    };
    world.publish_commit("c1");
    world.conclude_on(TRIAL);
    world.now += 4 * MINUTE;
    assert_eq!(world.farm(health(false)), CommandReply::Done);
    world.now += 60 * MINUTE;
    assert_eq!(world.farm(health(false)), CommandReply::Unchanged);
    assert!(matches!(
        world.objection_to(1),
        Some(UnmetRule::Unhealthy { .. })
    ));
    for who in [user(TeamRole::Admin), Principal::worker("w1")] {
        assert!(matches!(
            world.ask(who, None, health(true)),
            Err(CommandRejection::Denied(_))
        ));
    }
    world.farm(health(true));
    watch_trial(&mut world, 5);
    assert!(world.start_queued_on(LIVE).is_err());
    watch_trial(&mut world, 1);
    world.start_queued_on(LIVE).expect("ten healthy minutes");
}

/// Lets time pass under a leader that finds the first fleet healthy.
fn watch_trial(world: &mut World, minutes: u32) {
    for _ in 0..2 * minutes {
        world.now += MINUTE / 2;
        world.farm(Command::RecordHealth {
            fleet: name(TRIAL),
            healthy: true,
        });
    }
}

#[test]
fn after_counts_no_time_without_a_leader() {
    let mut world = farm(&[TRIAL, LIVE], "after: { fleet: trial, for: 10m }");
    world.publish_commit("c1");
    world.conclude_on(TRIAL);
    watch_trial(&mut world, 4);
    world.now += 60 * MINUTE;
    assert!(world.start_queued_on(LIVE).is_err());
    watch_trial(&mut world, 6);
    assert!(world.start_queued_on(LIVE).is_err());
    watch_trial(&mut world, 1);
    world.start_queued_on(LIVE).expect("ten watched minutes");
}

#[test]
fn a_queued_version_does_not_hide_when_an_unhealthy_instance_is_replaced() {
    let mut world = farm(&[TRIAL, LIVE], "after: { fleet: trial, for: 10m }");
    // The fleet is older than the farm's cluster version, so it lacks this default.
    script::edit(&mut world, |spec| {
        spec.health.replace_after = Some(FleetDefaults::CURRENT.replace_after)
    });
    world.publish_commit("c1");
    world.conclude_on(TRIAL);
    world.settle();
    world.publish_commit("c2");
    world.conclude_on(TRIAL);
    world.seen.instances[0].healthy = false;
    let began = world.now;
    world.unhealthy.observe(&world.seen, &[], began);
    world.reconcile();
    let note = world.waits.clone().expect("a note");
    assert!(note.starts_with("web:2 waits until"), "{note}");
    assert!(note.contains("replacement starts at"), "{note}");
    assert_eq!(world.now, began + 5 * MINUTE);
}
