//! What people say about rollouts, and what the strategies make of a fleet, seen from the ledger.

use oast_model::fleet::RegionHeadroom;
use oast_model::pipeline::{ApprovalGate, CanaryStep, RolloutGate, WindowGate};
use oast_model::units::CountOrPercent;

use crate::rollout::{RolloutWait, WaitContext, evaluate_window_gates};
use crate::state::tests::*;

fn person(who: &str) -> Principal {
    Principal::user(who, TeamRole::Admin, None)
}

fn world(instances: u32, strategy: RolloutStrategy, gates: Vec<RolloutGate>) -> World {
    let mut world = World::new(instances);
    world.farm(Command::RaiseVersion { to: 2 });
    world.push("c1");
    world.settle();
    let rollout = &mut world.rollouts[0];
    rollout.strategy = strategy;
    rollout.gates = gates;
    world
}

/// Works until only people, or nobody, can go on.
fn rest(world: &mut World) {
    for _ in 0..500 {
        let worked = world.work();
        if !world.reconcile() && !worked {
            return;
        }
    }
    panic!("the farm does not come to rest");
}

fn say(
    world: &mut World,
    who: &str,
    what: RolloutControl,
) -> Result<CommandReply, CommandRejection> {
    let open = world.ledger.rollouts().keys().next().copied();
    let command = Command::SteerRollout {
        rollout: open.expect("a rollout is open"),
        what,
        reason: String::new(),
    };
    world.ask(person(who), None, command)
}

fn freeze(world: &mut World, fleet: Option<&str>, reason: Option<&str>) {
    let command = Command::Freeze {
        fleet: fleet.map(name),
        reason: reason.map(str::to_owned),
    };
    assert_eq!(
        world.ask(person("ann"), None, command),
        Ok(CommandReply::Done)
    );
}

fn waits(world: &World) -> &str {
    world.waits.as_deref().unwrap_or("it waits for nothing")
}

/// What people are told that the open rollout waits for.
pub(super) fn told(world: &World) -> String {
    let Some((_, rollout)) = world.ledger.rollouts().iter().next() else {
        return String::new();
    };
    let around = WaitContext {
        frozen: world.ledger.frozen(&rollout.fleet),
        windows: &evaluate_window_gates(&rollout.gates, world.now),
        seen: Some(&world.seen),
        now: world.now,
    };
    RolloutWait::of(rollout, &around).map_or_else(String::new, |waits| waits.to_string())
}

fn running(world: &World, number: u32) -> usize {
    let version = world.version(number);
    let seen = world.seen.instances.iter();
    seen.filter(|seen| seen.version.as_ref() == Some(&version))
        .count()
}

#[test]
fn a_pause_prevents_new_batches_until_the_rollout_is_resumed() {
    let mut world = world(4, RolloutStrategy::default(), Vec::new());
    world.push("c2");
    while world.ledger.rollouts().is_empty() {
        assert!(world.work());
    }
    assert!(world.reconcile(), "the canary begins");
    assert_eq!(
        say(&mut world, "ann", RolloutControl::Pause),
        Ok(CommandReply::Done)
    );
    assert_eq!(
        say(&mut world, "bob", RolloutControl::Pause),
        Ok(CommandReply::Unchanged)
    );
    rest(&mut world);
    assert_eq!(running(&world, 2), 1);
    assert!(waits(&world).contains("paused by ann"), "{}", waits(&world));
    assert_eq!(
        say(&mut world, "bob", RolloutControl::Resume),
        Ok(CommandReply::Done)
    );
    rest(&mut world);
    assert!(world.runs_everywhere(&world.version(2)));
}

#[test]
fn a_gate_that_can_never_pass_stops_a_run_unless_it_is_the_fleets_first_version() {
    let mut world = World::new(2);
    world.farm(Command::RaiseVersion { to: 2 });
    world.doubts = vec![RolloutConcern {
        fleet: name("web-prod"),
        said: "nobody knows the metric".into(),
    }];
    world.push("c1");
    world.settle();
    assert!(
        world.runs_everywhere(&world.version(1)),
        "a first version brings its metrics with it"
    );
    let run = world.push("c2");
    world.settle();
    assert!(world.ledger.runs().get(&run).is_none());
    assert!(world.runs_everywhere(&world.version(1)));
}

#[test]
fn a_rollout_without_room_for_its_extra_instances_touches_nothing() {
    let strategy = RolloutStrategy {
        max_unavailable: CountOrPercent::Count(0),
        max_surge: CountOrPercent::Count(2),
        ..RolloutStrategy::default()
    };
    let mut world = world(4, strategy, Vec::new());
    let mut spec = fleet(4);
    spec.sets[0].region = Some(name("westeurope"));
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Fleet(spec)),
        expected: None,
    });
    world.seen.room = vec![RegionHeadroom {
        region: name("westeurope"),
        instances: 1,
        limit: "2 of 10 cores are free".into(),
    }];
    world.push("c2");
    world.settle();
    let version = world.version(2);
    assert!(world.deployed.keys().all(|(_, given)| *given != version));
    assert!(world.runs_everywhere(&world.version(1)));
}

#[test]
fn an_approval_needs_as_many_people_as_the_policy_says() {
    let gate = RolloutGate::Approval(ApprovalGate {
        people: 2,
        by_others: false,
        when: Default::default(),
    });
    let mut world = world(4, RolloutStrategy::default(), vec![gate]);
    world.push("c2");
    rest(&mut world);
    assert_eq!(running(&world, 2), 1, "the canary is there to be looked at");
    assert_eq!(
        say(&mut world, "ann", RolloutControl::Approve),
        Ok(CommandReply::Done)
    );
    assert_eq!(
        say(&mut world, "ann", RolloutControl::Approve),
        Ok(CommandReply::Unchanged)
    );
    rest(&mut world);
    assert!(waits(&world).contains("1 of 2"), "{}", waits(&world));
    assert_eq!(
        say(&mut world, "bob", RolloutControl::Approve),
        Ok(CommandReply::Done)
    );
    rest(&mut world);
    assert!(world.runs_everywhere(&world.version(2)));
}

#[test]
fn nobody_approves_their_own_change_unless_the_policy_lets_them() {
    let people = |by_others| {
        vec![RolloutGate::Approval(ApprovalGate {
            people: 1,
            by_others,
            when: Default::default(),
        })]
    };
    let refusal = |said| match said {
        Err(CommandRejection::Forbidden(why)) => why,
        other => panic!("{other:?}"),
    };
    let by_dev = |policy| {
        let mut world = world(4, RolloutStrategy::default(), policy);
        world.author = Some("Dev <dev@example.com>".into());
        world
    };
    let mut strict = by_dev(people(true));
    strict.push("c2");
    rest(&mut strict);
    assert_eq!(
        say(&mut strict, "dev@example.com", RolloutControl::Approve),
        Ok(CommandReply::Done),
        "the rule begins with cluster version 3"
    );
    let mut strict = by_dev(people(true));
    strict.farm(Command::RaiseVersion { to: 3 });
    strict.push("c2");
    rest(&mut strict);
    let author = refusal(say(&mut strict, "Dev@example.com", RolloutControl::Approve));
    assert!(author.contains("made this change"), "{author}");
    assert!(author.contains("allowRequester: true"), "{author}");
    assert_eq!(
        say(&mut strict, "ann", RolloutControl::Approve),
        Ok(CommandReply::Done)
    );
    rest(&mut strict);
    assert!(strict.runs_everywhere(&strict.version(2)));

    let mut own = by_dev(people(false));
    own.farm(Command::RaiseVersion { to: 3 });
    own.push("c2");
    rest(&mut own);
    let said = say(&mut own, "dev@example.com", RolloutControl::Approve);
    assert_eq!(said, Ok(CommandReply::Done));
}

#[test]
fn another_spelling_of_a_name_is_the_same_approver_from_cluster_version_4() {
    for (version, is_same) in [(3, false), (4, true)] {
        let gate = RolloutGate::Approval(ApprovalGate {
            people: 5,
            by_others: true,
            when: Default::default(),
        });
        let mut world = world(4, RolloutStrategy::default(), vec![gate]);
        world.farm(Command::RaiseVersion { to: version });
        world.author = Some("dev <d@example.com>".into());
        world.push("c2");
        rest(&mut world);
        let open = *world.ledger.rollouts().keys().next().expect("open");
        world
            .ledger
            .rollouts
            .get_mut(&open)
            .expect("open")
            .requested_by = "lee".into();
        let mut approve = |who: &str| say(&mut world, who, RolloutControl::Approve);
        assert_eq!(approve("so@example.com"), Ok(CommandReply::Done));
        let repeated = approve("SO@example.com") == Ok(CommandReply::Unchanged);
        assert_eq!(repeated, is_same);
        assert_eq!(approve("Dev").is_err(), is_same, "the author");
        assert_eq!(approve("Lee").is_err(), is_same, "the requester");
    }
}

#[test]
fn an_open_rollout_reports_what_it_waits_for() {
    let approval = RolloutGate::Approval(ApprovalGate {
        people: 2,
        by_others: false,
        when: Default::default(),
    });
    let mut world = world(4, RolloutStrategy::default(), vec![approval]);
    freeze(&mut world, Some("web-prod"), Some("a holiday"));
    world.push("c2");
    rest(&mut world);
    assert_eq!(told(&world), "frozen by ann: a holiday");
    freeze(&mut world, Some("web-prod"), None);
    rest(&mut world);
    assert_eq!(told(&world), "awaiting approval (0 of 2)");
    assert_eq!(
        say(&mut world, "ann", RolloutControl::Approve),
        Ok(CommandReply::Done)
    );
    assert_eq!(told(&world), "awaiting approval (1 of 2)");
    assert_eq!(
        say(&mut world, "bob", RolloutControl::Pause),
        Ok(CommandReply::Done)
    );
    assert_eq!(told(&world), "paused by bob");
    assert_eq!(
        say(&mut world, "bob", RolloutControl::Resume),
        Ok(CommandReply::Done)
    );
    assert_eq!(
        say(&mut world, "bob", RolloutControl::Approve),
        Ok(CommandReply::Done)
    );
    assert_eq!(told(&world), "", "the next batch may begin");
    rest(&mut world);
    assert!(world.runs_everywhere(&world.version(2)));
}

#[test]
fn a_rollout_reports_its_pause_reason_and_the_end_of_its_soak() {
    let strategy = RolloutStrategy {
        soak: TimeSpan::from_secs(3600),
        ..RolloutStrategy::default()
    };
    let mut world = world(4, strategy, Vec::new());
    world.rollouts[0].on_failure = OnFailure::Pause;
    world.push("c2");
    while !told(&world).starts_with("soaking until ") {
        let worked = world.work();
        assert!(worked || world.reconcile());
    }
    assert_eq!(
        say(&mut world, "ann", RolloutControl::Promote),
        Ok(CommandReply::Done)
    );
    assert_eq!(told(&world), "");
    world.bad = Some(world.version(2));
    rest(&mut world);
    assert!(
        told(&world).starts_with("paused, because "),
        "{}",
        told(&world)
    );
}

#[test]
fn a_promotion_skips_one_soak_and_a_full_promotion_skips_all() {
    let strategy = RolloutStrategy {
        soak: TimeSpan::from_secs(3600),
        ..RolloutStrategy::default()
    };
    let mut world = world(4, strategy, Vec::new());
    world.push("c2");
    let begun = world.now;
    while running(&world, 2) == 0 {
        let worked = world.work();
        assert!(worked || world.reconcile());
    }
    assert_eq!(
        say(&mut world, "ann", RolloutControl::Promote),
        Ok(CommandReply::Done)
    );
    while running(&world, 2) == 1 {
        let worked = world.work();
        assert!(worked || world.reconcile());
    }
    assert_eq!(
        say(&mut world, "ann", RolloutControl::PromoteAll),
        Ok(CommandReply::Done)
    );
    rest(&mut world);
    assert!(world.runs_everywhere(&world.version(2)));
    assert!(world.now.since(begun) < Duration::from_secs(3600));
}

#[test]
fn a_freeze_blocks_new_rollouts_but_not_rollbacks() {
    let mut world = world(4, RolloutStrategy::default(), Vec::new());
    freeze(&mut world, None, Some("a holiday"));
    world.push("c2");
    rest(&mut world);
    assert_eq!(running(&world, 2), 0);
    assert!(waits(&world).contains("a holiday"), "{}", waits(&world));
    freeze(&mut world, None, None);
    world.bad = Some(world.version(2));
    while running(&world, 2) == 0 {
        let worked = world.work();
        assert!(worked || world.reconcile());
    }
    freeze(&mut world, Some("web-prod"), Some("stop the line"));
    rest(&mut world);
    assert!(world.runs_everywhere(&world.version(1)));
    assert!(world.ledger.rollouts().is_empty());
}

#[test]
fn batches_begin_only_while_a_window_is_open() {
    let gate = RolloutGate::Window(WindowGate {
        opens: "0 9 * * *".into(),
        length: TimeSpan::from_secs(3600),
        timezone: "UTC".into(),
    });
    let mut world = world(2, RolloutStrategy::default(), vec![gate]);
    // The sixteenth minute of 1970, long before nine.
    world.push("c2");
    rest(&mut world);
    assert_eq!(running(&world, 2), 0);
    assert!(
        waits(&world).contains("the next window"),
        "{}",
        waits(&world)
    );
    world.now = Timestamp::from_millis(9 * 3_600_000 + 1);
    rest(&mut world);
    assert!(world.runs_everywhere(&world.version(2)));
}

#[test]
fn a_revoked_version_is_rolled_back_and_not_rolled_out_again() {
    let mut world = world(4, RolloutStrategy::default(), Vec::new());
    world.push("c2");
    while running(&world, 2) == 0 {
        let worked = world.work();
        assert!(worked || world.reconcile());
    }
    // Every image of this world has the same layers: the good one has to be another one.
    let one = world.version(1);
    let old = world.ledger.versions.get_mut(&one).expect("published");
    old.image.layers = vec![Digest::of(b"another layer")];
    let revoke = Command::RevokeVersion {
        version: world.version(2),
        reason: Some("it leaks".into()),
    };
    let answer = world.ask(person("ann"), None, revoke);
    let two = world.version(2);
    assert!(
        matches!(answer, Ok(CommandReply::Revoked { versions, .. }) if versions == [two.clone()])
    );
    rest(&mut world);
    assert!(world.runs_everywhere(&one));
    let again = Command::BeginRollout {
        fleet: name("web-prod"),
        version: Some(two),
        by_hand: ByHand {
            again: true,
            ..ByHand::default()
        },
    };
    let refused = world.ask(person("ann"), None, again);
    assert!(matches!(refused, Err(CommandRejection::Forbidden(why)) if why.contains("it leaks")));
}

#[test]
fn extra_instances_keep_the_fleet_complete_and_are_deleted_in_the_end() {
    let strategy = RolloutStrategy {
        max_unavailable: CountOrPercent::Count(0),
        max_surge: CountOrPercent::Count(2),
        batch: CountOrPercent::Count(2),
        ..RolloutStrategy::default()
    };
    let mut world = world(5, strategy, Vec::new());
    world.push("c2");
    let mut most = 0;
    for _ in 0..500 {
        let worked = world.work();
        let serve = world.seen.instances.iter().filter(|seen| seen.available());
        assert!(serve.count() >= 5);
        most = most.max(world.seen.instances.len());
        if !world.reconcile() && !worked {
            break;
        }
    }
    assert!(world.runs_everywhere(&world.version(2)));
    assert_eq!(most, 7);
    assert_eq!(world.seen.instances.len(), 5);
}

#[test]
fn blue_green_switches_sets_as_a_whole_and_rolls_back_without_replacements() {
    let strategy = RolloutStrategy {
        blue_green: true,
        ..RolloutStrategy::default()
    };
    let mut world = world(3, strategy, Vec::new());
    world.push("c2");
    let serving = |world: &World, number: u32| {
        let version = world.version(number);
        let seen = world.seen.instances.iter().filter(|seen| seen.available());
        seen.filter(|seen| seen.version.as_ref() == Some(&version))
            .count()
    };
    while serving(&world, 1) > 0 {
        assert!(serving(&world, 1) == 3, "the old set leaves as a whole");
        let worked = world.work();
        assert!(worked || world.reconcile());
    }
    assert_eq!((serving(&world, 2), running(&world, 1)), (3, 3));
    // The new set soaks alone and turns out bad: the old one still stands by.
    let deployed = world.deployed.clone();
    let rollout = *world.ledger.rollouts().keys().next().expect("open");
    let reason = "slow".to_owned();
    let abort = Command::AbortRollout {
        rollout,
        reason: reason.into(),
        errored: false,
    };
    assert_eq!(
        world.ask(person("ann"), None, abort),
        Ok(CommandReply::Done)
    );
    rest(&mut world);
    assert!(world.runs_everywhere(&world.version(1)));
    assert_eq!(world.deployed, deployed, "nothing was replaced for it");
    assert_eq!(world.seen.instances.len(), 3);
}

#[test]
fn a_smaller_set_loses_its_last_instances() {
    let mut world = world(5, RolloutStrategy::default(), Vec::new());
    world.resize(2);
    rest(&mut world);
    let names: Vec<&str> = world
        .seen
        .instances
        .iter()
        .map(|s| s.name.as_str())
        .collect();
    assert_eq!(names.len(), 2, "{names:?}");
}

#[test]
fn instances_added_during_the_canary_get_the_stable_version() {
    let strategy = RolloutStrategy {
        steps: vec![CanaryStep {
            instances: CountOrPercent::Count(1),
            soak: Some(TimeSpan::from_secs(600)),
        }],
        ..RolloutStrategy::default()
    };
    let mut world = world(3, strategy, Vec::new());
    world.bad = Some(world.version(2));
    world.push("c2");
    while world.ledger.rollouts().is_empty() {
        assert!(world.work());
    }
    assert!(world.reconcile(), "the canary begins");
    world.resize(6);
    rest(&mut world);
    assert!(world.runs_everywhere(&world.version(1)));
    let bad = world.deployed.keys().filter(|(_, to)| to.number == 2);
    assert_eq!(bad.count(), 1, "only the canary ever ran it");
}

#[test]
fn moving_a_channel_forward_or_back_rolls_out_to_its_fleets() {
    let mut world = world(2, RolloutStrategy::default(), Vec::new());
    world.push("c2");
    rest(&mut world);
    let begun = world.now;
    let point = |number, pinned| Command::MoveChannel {
        image: name("web"),
        channel: name("candidate"),
        number,
        pinned,
    };
    let moved = world.ask(person("ann"), None, point(None, true));
    assert!(
        matches!(moved, Ok(CommandReply::Moved { version, .. }) if version == world.version(1))
    );
    rest(&mut world);
    assert!(world.runs_everywhere(&world.version(1)));
    let took = world.now.since(begun);
    assert!(
        took < Duration::from_secs(20),
        "it ran well before, so nothing soaks: {took:?}"
    );
    // The channel is pinned now.
    world.push("c3");
    rest(&mut world);
    let image = world.ledger.images().get("web").expect("there");
    assert_eq!(image.channels.get("candidate"), Some(&1));
}

#[test]
fn a_plan_id_is_invalid_after_the_fleet_changes() {
    let mut world = world(2, RolloutStrategy::default(), Vec::new());
    world.push("c2");
    rest(&mut world);
    let one = world.version(1);
    let fleet = world.ledger.fleets().get("web-prod").expect("there");
    let plan = PlanId::of(&world.ledger, fleet, &one).expect("there is such a version");
    assert_eq!(plan.to_string().parse(), Ok(plan.clone()));
    let start = Command::BeginRollout {
        fleet: name("web-prod"),
        version: Some(one),
        by_hand: ByHand {
            plan: Some(plan),
            ..ByHand::default()
        },
    };
    world.resize(3);
    let refused = world.ask(person("ann"), None, start);
    assert!(
        // Stored text: replicas of all versions must produce the same bytes.
        matches!(refused, Err(CommandRejection::WrongState(why)) if why.contains("applied again"))
    );
}

#[test]
fn a_version_that_something_needs_is_kept() {
    let mut world = world(2, RolloutStrategy::default(), Vec::new());
    world.push("c2");
    rest(&mut world);
    let delete = |version| Command::DeleteVersion {
        version,
        keep_copies: false,
    };
    for number in [1, 2] {
        let version = world.version(number);
        let refused = world.ask(person("ann"), None, delete(version));
        assert!(
            matches!(refused, Err(CommandRejection::WrongState(_))),
            "{refused:?}"
        );
    }
}

#[test]
fn two_fleets_of_one_run_get_rollouts_of_their_own() {
    let mut world = world(2, RolloutStrategy::default(), Vec::new());
    let second = resource::FleetSpec {
        name: name("web-test"),
        listen: Some("127.0.0.1:8081".parse().expect("an address")),
        ..fleet(0)
    };
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Fleet(second)),
        expected: None,
    });
    world.rollouts.push(oast_model::pipeline::RolloutSpec {
        fleet: name("web-test"),
        ..world.rollouts[0].clone()
    });
    world.push("c2");
    while world.ledger.rollouts().is_empty() {
        assert!(world.work());
    }
    let waiting = world.ledger.fleets().get("web-test").expect("there");
    assert!(waiting.active.is_none() && waiting.requested.is_some());
    let begin = Command::BeginRollout {
        fleet: name("web-test"),
        version: None,
        by_hand: ByHand {
            requested: true,
            ..ByHand::default()
        },
    };
    let begun = world.farm(begin);
    assert!(matches!(begun, CommandReply::Rollout(Some(_))));
    assert_eq!(world.ledger.rollouts().iter().count(), 2);
}

#[test]
fn instances_of_a_withdrawn_batch_wait_until_its_worker_releases_the_lease() {
    let mut world = world(3, RolloutStrategy::default(), Vec::new());
    world.push("c2");
    while world.ledger.rollouts().is_empty() {
        assert!(world.work());
    }
    assert!(world.reconcile(), "a batch begins");
    let rollout = *world.ledger.rollouts().keys().next().expect("open");
    let batch = &world.ledger.rollouts().get(&rollout).expect("open").batches[0];
    let (task, instances) = (batch.task, batch.instances.clone());
    let grant = Command::GrantLease {
        task,
        worker: name("w1"),
        incarnation: 1,
    };
    let CommandReply::Lease(token) = world.farm(grant) else {
        panic!("no lease")
    };
    let reason = "slow".to_owned();
    let abort = Command::AbortRollout {
        rollout,
        reason: reason.into(),
        errored: false,
    };
    assert_eq!(
        world.ask(person("ann"), None, abort),
        Ok(CommandReply::Done)
    );
    // Nobody knows whether its worker has heard of it.
    let late = TaskReport::Finished(AttemptOutcome::Released);
    let refused = Err(CommandRejection::StaleToken { token });
    assert_eq!(world.worker(token, late), refused);
    let fleet = world
        .ledger
        .fleets()
        .get("web-prod")
        .expect("there")
        .clone();
    assert_eq!(world.ledger.busy_instances(&fleet), instances);
    let begin = Command::BeginBatch(BeginBatch {
        fleet: name("web-prod"),
        generation: fleet.generation,
        rollout: Some(rollout),
        instances,
        action: BatchAction::Deploy(world.version(1)),
        unavailable: Vec::new(),
        terms: BatchTerms::default(),
    });
    let refused = world.ask(Principal::farm(), None, begin.clone());
    let refused = refused.expect_err("another worker would change it as well");
    assert!(refused.to_string().contains("is already in a batch"));
    let reason = "it has let go".to_owned();
    let gone = Command::ExpireLease {
        token,
        reason: reason.into(),
    };
    assert_eq!(world.farm(gone.clone()), CommandReply::Done);
    let again = world.ask(Principal::farm(), None, gone);
    assert_eq!(again, Err(CommandRejection::StaleToken { token }));
    world.farm(begin);
    rest(&mut world);
    assert!(world.runs_everywhere(&world.version(1)));
}
