//! Runs, leases and rollouts from start to end.

use std::time::Duration;

use oast_model::fleet::{InstanceState, InstanceView};
use oast_model::resource::TeamRole;
use oast_model::task::{AttemptOutcome, BatchAction, EndStatus, TaskReport};

use super::{World, name, submission};
use crate::state::*;

#[test]
fn a_push_is_rolled_out_and_a_bad_one_is_rolled_back() {
    let mut world = World::new(6);
    world.push("c1");
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)));
    world.push("c2");
    world.settle();
    assert!(world.runs_everywhere(&world.version(2)));
    assert_eq!(world.out_of_service_max, 1);

    world.bad = Some(world.version(3));
    world.push("c3");
    world.settle();
    assert!(world.runs_everywhere(&world.version(2)));
    let hit = world
        .deployed
        .keys()
        .filter(|(_, version)| version.number == 3)
        .count();
    assert_eq!(hit, 1, "only the canary ever had the bad version");
    let fleet = world.ledger.fleets().get("web-prod").expect("there");
    assert_eq!(
        fleet.last.map(|(_, phase)| phase),
        Some(RolloutPhase::RolledBack)
    );
    assert!(fleet.barred.contains(&world.version(3)));
    assert!(world.ledger.runs().is_empty() && world.ledger.tasks().is_empty());

    world.bad = None;
    world.push("c4");
    world.settle();
    assert!(world.runs_everywhere(&world.version(4)));
    for ((instance, version), times) in &world.deployed {
        let allowed = if version.number == 2 { 2 } else { 1 };
        assert!(
            *times <= allowed,
            "{instance} was given {version} {times} times"
        );
    }
}

#[test]
fn after_a_failed_batch_the_next_one_waits_for_a_newer_observation() {
    let mut world = World::new(6);
    world.push("c1");
    world.settle();
    world.bad = Some(world.version(2));
    world.looks_late = true;
    world.push("c2");
    world.settle();
    let waits = world.waits.clone().expect("the way back has not begun");
    assert!(waits.contains("left behind"), "{waits}");
    assert!(!world.runs_everywhere(&world.version(1)));

    world.looks_late = false;
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)));
}

#[test]
fn a_stale_token_changes_nothing() {
    let mut world = World::new(1);
    let run = world.push("c1");
    let task = world.ledger.runs().get(&run).expect("open").tasks[0];
    let grant = Command::GrantLease {
        task,
        worker: name("w1"),
        incarnation: 1,
    };
    let CommandReply::Lease(old) = world.farm(grant.clone()) else {
        panic!("no lease")
    };
    assert!(
        world.ask(Principal::farm(), None, grant.clone()).is_err(),
        "one lease at a time"
    );
    world.farm(Command::ExpireLease {
        token: old,
        reason: "silent for 3 s".into(),
    });
    let CommandReply::Lease(new) = world.farm(grant) else {
        panic!("no lease")
    };
    assert!(new > old);
    let late = world.worker(
        old,
        TaskReport::Finished(AttemptOutcome::Skipped {
            reason: "late".into(),
            starts: None,
        }),
    );
    assert_eq!(late, Err(CommandRejection::StaleToken { token: old }));
    let foreign = world.ask(
        Principal::worker("w2"),
        None,
        Command::Report {
            token: new,
            report: Box::new(TaskReport::Finished(AttemptOutcome::Released)),
        },
    );
    assert_eq!(foreign, Err(CommandRejection::StaleToken { token: new }));
}

#[test]
fn a_new_incarnation_releases_the_leases_of_its_predecessor() {
    let mut world = World::new(1);
    let run = world.push("c1");
    let task = world.ledger.runs().get(&run).expect("open").tasks[0];
    world.farm(Command::GrantLease {
        task,
        worker: name("w1"),
        incarnation: 1,
    });
    world.farm(Command::BeginIncarnation {
        worker: name("w1"),
        incarnation: 2,
    });
    assert!(world.ledger.leases().is_empty());
    let old = Command::GrantLease {
        task,
        worker: name("w1"),
        incarnation: 1,
    };
    assert!(world.ask(Principal::farm(), None, old).is_err());
    world.farm(Command::GrantLease {
        task,
        worker: name("w1"),
        incarnation: 2,
    });
}

#[test]
fn infrastructure_errors_are_retried_up_to_a_limit() {
    let mut world = World::new(1);
    let run = world.push("c1");
    let task = world.ledger.runs().get(&run).expect("open").tasks[0];
    for attempt in 1..=oast_model::task::ERRORED_ATTEMPTS_MAX {
        world.now += Duration::from_secs(60);
        let grant = Command::GrantLease {
            task,
            worker: name("w1"),
            incarnation: 1,
        };
        let CommandReply::Lease(token) = world.farm(grant.clone()) else {
            panic!("no lease")
        };
        let outcome = AttemptOutcome::errored("the disk is full".into());
        world
            .worker(token, TaskReport::Finished(outcome))
            .expect("taken");
        if attempt < oast_model::task::ERRORED_ATTEMPTS_MAX {
            assert!(
                world.ask(Principal::farm(), None, grant).is_err(),
                "it waits first"
            );
        }
    }
    assert!(world.ledger.runs().is_empty(), "given up and in history");
}

#[test]
fn a_permanent_error_ends_the_run_at_once_from_cluster_version_5() {
    for (to, expected) in [(4, None), (5, Some(EndStatus::Errored))] {
        let mut world = World::new(1);
        world.farm(Command::RaiseVersion { to });
        let run = world.push("c1");
        let task = world.ledger.runs().get(&run).expect("open").tasks[0];
        let CommandReply::Lease(token) = world.farm(Command::GrantLease {
            task,
            worker: name("w1"),
            incarnation: 1,
        }) else {
            panic!("no lease")
        };
        let outcome = AttemptOutcome::Errored {
            reason: "no mirror".into(),
            is_permanent: true,
            is_outage: false,
            retry_after: None,
        };
        world
            .worker(token, TaskReport::Finished(outcome))
            .expect("taken");
        // The world discards the history, so its log is applied again.
        let mut ledger = Ledger::new();
        for (now, request) in world.log {
            ledger.apply(now, request);
        }
        let history = ledger.drain().history;
        let ended = history.iter().find(|record| record.kind == RUN);
        let ended = ended
            .map(|record| oast_model::codec::decode::<RunRecord>(&record.bytes).expect("a run"));
        assert_eq!(ended.and_then(|record| record.run.ending), expected);
    }
}

#[test]
fn the_same_request_id_is_the_same_run() {
    let mut world = World::new(1);
    let ann = Principal::user("ann", TeamRole::Operator, Some(name("payments")));
    let submit = |tree: &[u8]| Command::SubmitRun(submission(tree));
    let first = world.ask(ann.clone(), Some("q1"), submit(b"1"));
    assert!(matches!(first, Ok(CommandReply::Run(_))));
    assert_eq!(world.ask(ann.clone(), Some("q1"), submit(b"1")), first);
    assert_eq!(world.ledger.runs().len(), 1);
    assert_ne!(world.ask(ann.clone(), Some("q2"), submit(b"2")), first);
    world.now += REQUEST_MEMORY;
    assert_ne!(
        world.ask(ann, Some("q1"), submit(b"1")),
        first,
        "forgotten after a day"
    );
}

#[test]
fn a_batch_beyond_the_budget_or_for_an_old_generation_is_refused() {
    let mut world = World::new(4);
    world.push("c1");
    world.settle();
    world.push("c2");
    while world.ledger.rollouts().is_empty() {
        assert!(world.work());
    }
    let fleet = world
        .ledger
        .fleets()
        .get("web-prod")
        .expect("there")
        .clone();
    let begin = BeginBatch {
        fleet: name("web-prod"),
        generation: fleet.generation,
        rollout: fleet.active,
        instances: vec![name("a-0"), name("a-1")],
        action: BatchAction::Deploy(world.version(2)),
        unavailable: Vec::new(),
        terms: BatchTerms::default(),
    };
    let mut ask =
        |begin: BeginBatch| world.ask(Principal::farm(), None, Command::BeginBatch(begin));
    assert!(
        matches!(ask(begin.clone()), Err(CommandRejection::Forbidden(_))),
        "two out of service"
    );
    let old = BeginBatch {
        generation: fleet.generation - 1,
        ..begin.clone()
    };
    assert!(matches!(ask(old), Err(CommandRejection::WrongState(_))));
    let wrong = BeginBatch {
        instances: vec![name("a-0")],
        action: BatchAction::Deploy(VersionRef {
            image: name("web"),
            number: 1,
        }),
        ..begin.clone()
    };
    assert!(matches!(ask(wrong), Err(CommandRejection::Forbidden(_))));
    let one = BeginBatch {
        instances: vec![name("a-0")],
        ..begin.clone()
    };
    assert!(ask(one.clone()).is_ok());
    assert!(
        ask(BeginBatch {
            instances: vec![name("a-1")],
            ..one
        })
        .is_err(),
        "one batch at a time"
    );
}

#[test]
fn a_crashed_instance_is_started_again_without_a_rollout() {
    let mut world = World::new(3);
    world.push("c1");
    world.settle();
    world.seen.instances[1].state = InstanceState::Stopped;
    world.seen.instances[1].healthy = false;
    world.settle();
    assert!(world.seen.instances.iter().all(InstanceView::available));
    assert!(world.ledger.tasks().is_empty());
}

#[test]
fn an_instance_left_drained_by_a_cancelled_batch_is_restored_without_a_rollout() {
    let mut world = World::new(3);
    world.push("c1");
    world.settle();
    world.seen.instances[1].in_rotation = false;
    world.settle();
    assert!(world.seen.instances.iter().all(InstanceView::available));
    assert!(world.ledger.tasks().is_empty());
    // One that is not well is no business of a repair: nothing would make it better.
    world.seen.instances[1].in_rotation = false;
    world.seen.instances[1].healthy = false;
    assert!(!world.reconcile());
}

#[test]
fn instances_that_missed_a_rollout_get_the_good_version_within_the_budget() {
    let mut world = World::new(3);
    world.push("c1");
    world.settle();
    world.resize(1);
    world.push("c2");
    world.settle();
    world.resize(3);
    assert!(!world.runs_everywhere(&world.version(2)));
    world.settle();
    assert!(world.runs_everywhere(&world.version(2)));
    assert_eq!(world.out_of_service_max, 1);
    assert!(world.ledger.tasks().is_empty());
}

#[test]
fn a_ledger_loaded_from_a_snapshot_equals_the_original() {
    let mut world = World::new(3);
    world.push("c1");
    world.settle();
    world.push("c2");
    world.work();
    let mut copy = Ledger::for_loading();
    for (key, value) in world.ledger.records() {
        copy.load(&key, &value).expect("readable");
    }
    copy.finish_loading();
    assert_eq!(copy.digest(), world.ledger.digest());
    assert_eq!(copy.seq(), world.ledger.seq());
    let (mut left, mut right) = (world.ledger.clone(), copy);
    for ledger in [&mut left, &mut right] {
        let cancel = Command::CancelRun {
            run: *world.ledger.runs().keys().next().expect("open"),
            reason: "enough".into(),
        };
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command: cancel,
        };
        let applied = ledger.apply(world.now, request);
        assert_eq!(applied.result, Ok(CommandReply::Done));
        ledger.drain();
    }
    assert_eq!(left.digest(), right.digest());
}

#[test]
fn a_teams_own_retention_replaces_the_farms() {
    use oast_model::resource::{Resource, RetentionPolicy, TeamSpec};

    use crate::retention::{HistoryCandidate, RetentionSweep};

    let mut world = World::new(1);
    let mut records = Vec::new();
    for number in 1..=3 {
        let run = world.submit();
        let reason = String::new();
        world.farm(Command::CancelRun { run, reason });
        records.push(HistoryCandidate {
            number,
            kind: RUN,
            id: run.0,
            team: name("payments"),
            at: world.now,
        });
    }
    let farm = RetentionPolicy { runs: 1, days: 1 };
    let later = world.now + Duration::from_secs(2 * 86_400);
    for (runs, days, expired) in [(3, 5, 0), (2, 5, 1), (3, 1, 3)] {
        let mut team = TeamSpec::new(name("payments"));
        team.retention = Some(RetentionPolicy { runs, days });
        world.farm(Command::ApplyResource {
            resource: Box::new(Resource::Team(team)),
            expected: None,
        });
        let mut sweep = RetentionSweep::begin(&world.ledger, &farm);
        let (pruned, _) = sweep.select_expired(&world.ledger, &farm, &records, later);
        assert_eq!(pruned.len(), expired, "{runs} runs, {days} days");
    }
}
