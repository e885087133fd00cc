//! How often the farm tries again.

use crate::schedule::wait_reason;
use crate::state::tests::rollouts::script::*;
use crate::state::tests::*;

const HOUR: Duration = Duration::from_secs(3_600);

fn outage() -> AttemptOutcome {
    AttemptOutcome::unavailable("503 Service Unavailable".into())
}

/// Ends each attempt with this outcome for some time, and returns their number.
fn fail_for(world: &mut World, time: Duration, outcome: impl Fn(&Task) -> AttemptOutcome) -> u32 {
    let (end, mut attempts) = (world.now + time, 0);
    while world.now < end {
        world.reconcile();
        let is_due = |task: &&Task| matches!(task.phase, oast_model::task::TaskPhase::Ready { not_before } if not_before <= world.now);
        let task = world
            .ledger
            .tasks()
            .iter()
            .map(|(_, task)| task)
            .find(is_due);
        let Some(task) = task.filter(|_| world.now < end).cloned() else {
            world.now += Duration::from_millis(500);
            continue;
        };
        let grant = Command::GrantLease {
            task: task.id,
            worker: name("w1"),
            incarnation: 1,
        };
        let CommandReply::Lease(token) = world.farm(grant) else {
            panic!("no lease")
        };
        world
            .worker(token, TaskReport::Finished(outcome(&task)))
            .expect("taken");
        attempts += 1;
        assert!(attempts < 100, "it does not back off");
    }
    attempts
}

/// A batch's report, after which the observation stays as it is.
fn report(task: &Task, good: bool) -> AttemptOutcome {
    let names = task.kind.batch().expect("a repair").instances.iter();
    let instances = names.map(|name| BatchInstance {
        name: name.clone(),
        before: None,
        good,
        note: String::new(),
    });
    AttemptOutcome::Succeeded(Box::new(WorkOutput::Batch(BatchOutput {
        instances: instances.collect(),
        readings: Vec::new(),
    })))
}

#[test]
fn a_repair_that_never_lasts_is_attempted_at_most_twenty_times_an_hour() {
    let outcomes: [fn(&Task) -> AttemptOutcome; 3] = [
        |task| report(task, false),
        |task| report(task, true),
        |_| AttemptOutcome::errored("no quota".into()),
    ];
    for outcome in outcomes {
        let mut world = running(1);
        world.seen.instances[0].state = InstanceState::Failed;
        let attempts = fail_for(&mut world, HOUR, outcome);
        assert!((15..=20).contains(&attempts), "{attempts}");
        world.settle();
        assert_eq!(serving(&world), [1, 1, 1]);
    }
}

#[test]
fn a_paused_repair_is_shown_and_holds_up_no_other_instance_and_no_rollout() {
    let mut world = running(1);
    world.seen.instances[0].state = InstanceState::Failed;
    fail_for(&mut world, Duration::from_secs(600), |task| {
        report(task, false)
    });
    let streak = prod(&world).repair_history.instances["a-0"];
    world.now = streak.ended_at + Duration::from_secs(1);
    let began = world.now;
    world.seen.instances[1].state = InstanceState::Stopped;
    assert!(world.reconcile() && world.work());
    assert_eq!(serving(&world), [1, 1]);
    world.reconcile();
    let (next, at) = (streak.attempts + 1, streak.retry_at());
    let note = format!("attempt {next} at the repair of a-0 starts at {at}");
    assert_eq!(world.waits, Some(note));
    world.now = began + Duration::from_secs(1);
    world.push("c2");
    while world.work() {}
    world.settle();
    assert_eq!(serving(&world), [2, 2, 2]);
    assert!(world.now < at && prod(&world).repair_history.instances.is_empty());
}

#[test]
fn a_push_outlasts_an_outage_without_a_slot_and_says_why_it_waits() {
    let mut world = running(1);
    world.push("c2");
    let attempts = fail_for(&mut world, Duration::from_secs(600), |_| outage());
    assert!(world.ledger.leases().is_empty());
    let (_, task) = world.ledger.tasks().iter().next().expect("it waits");
    let rules = SchedulingRules::default();
    let shown = wait_reason(&world.ledger, task, &[], &rules, world.now).to_string();
    let is_explained = shown.starts_with(&format!("attempt {} starts at", attempts + 1));
    assert!(
        is_explained && shown.ends_with("503 Service Unavailable"),
        "{shown}"
    );
    world.now += Duration::from_secs(120);
    world.settle();
    assert_eq!(serving(&world), [2, 2, 2]);
}

#[test]
fn an_outage_ends_a_push_after_an_hour_and_an_upload_after_half_a_minute() {
    let mut world = running(1);
    world.push("c2");
    fail_for(&mut world, HOUR, |_| outage());
    assert_eq!(world.ledger.runs().len(), 1);
    fail_for(&mut world, Duration::from_secs(121), |_| outage());
    assert!(world.ledger.runs().is_empty());
    act(&mut world, "ann", Command::SubmitRun(submission(b"files"))).expect("accepted");
    fail_for(&mut world, Duration::from_secs(29), |_| outage());
    assert_eq!(world.ledger.runs().len(), 1);
    fail_for(&mut world, Duration::from_secs(5), |_| outage());
    assert!(world.ledger.runs().is_empty());
}

#[test]
fn a_requested_delay_is_waited_out_without_a_slot_even_by_an_upload() {
    let limited = |seconds: u64| AttemptOutcome::Errored {
        reason: "429 Too Many Requests".into(),
        is_permanent: false,
        is_outage: true,
        retry_after: Some(Duration::from_secs(seconds)),
    };
    let mut world = running(1);
    act(&mut world, "ann", Command::SubmitRun(submission(b"files"))).expect("accepted");
    let attempts = fail_for(&mut world, Duration::from_secs(290), |_| limited(100));
    assert_eq!((attempts, world.ledger.runs().len()), (3, 1));
    assert!(world.ledger.leases().is_empty());
    fail_for(&mut world, Duration::from_secs(20), |_| limited(100));
    assert!(world.ledger.runs().is_empty());

    // A delay of hours is an ordinary outage.
    act(&mut world, "ann", Command::SubmitRun(submission(b"other"))).expect("accepted");
    fail_for(&mut world, Duration::from_secs(35), |_| limited(21_600));
    assert!(world.ledger.runs().is_empty());
}
