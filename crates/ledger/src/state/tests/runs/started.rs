//! Runs whose first task begins with them.

use oast_model::task::TaskPhase;

use crate::state::tests::*;

/// A run on a slot of this start of the worker.
fn start(
    world: &mut World,
    id: &str,
    incarnation: u64,
) -> (Result<CommandReply, CommandRejection>, TaskId) {
    let command = Command::StartRun {
        submit: Box::new(submission(b"tree")),
        worker: name("w1"),
        incarnation,
    };
    let answer = world.ask(Principal::farm(), Some(id), command);
    let task = TaskId {
        seq: world.ledger.seq(),
        ordinal: 0,
    };
    (answer, task)
}

#[test]
fn a_submission_is_leased_at_once_if_a_worker_is_free() {
    let mut world = World::new(1);
    let (first, task) = start(&mut world, "q1", 1);
    let token = world.ledger.tasks().get(&task).and_then(Task::token);
    let token = token.expect("it is leased");
    assert_eq!(
        world.ledger.leases().get(&token).map(|lease| lease.task),
        Some(task)
    );
    assert_eq!(
        start(&mut world, "q1", 1).0,
        first,
        "asked again, nothing is done"
    );
    let nobody_free = Command::SubmitRun(submission(b"tree"));
    assert_eq!(
        world.ask(Principal::farm(), Some("q1"), nobody_free),
        first,
        "nor when no worker is free by then"
    );
    assert_eq!(world.ledger.leases().len(), 1);

    // The worker has restarted meanwhile: the run is there, and waits for the leader.
    let (later, waits) = start(&mut world, "q2", 0);
    assert!(matches!(later, Ok(CommandReply::Run(_))), "{later:?}");
    let waits = world.ledger.tasks().get(&waits).expect("made");
    assert!(matches!(waits.phase, TaskPhase::Ready { .. }) && waits.attempts.is_empty());
    assert_eq!(world.ledger.leases().len(), 1);
}
