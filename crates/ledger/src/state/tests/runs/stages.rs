//! Runs as lists of stages, in both stored forms.

use oast_model::codec;
use oast_model::pipeline::{RolloutSpec, StaticTest, TestSpec};
use oast_model::task::EndStatus;

use crate::state::tests::*;

/// A farm at this cluster version whose pushes roll out to `web-prod` and `web-test`.
fn farm(version: u32) -> World {
    let mut world = World::new(1);
    for to in 1..=version {
        world.farm(Command::RaiseVersion { to });
    }
    let second = resource::FleetSpec {
        name: name("web-test"),
        listen: Some("127.0.0.1:8081".parse().expect("an address")),
        ..fleet(1)
    };
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Fleet(second)),
        expected: None,
    });
    // Below cluster version 4, all fleets are parallel.
    world.rollouts[0].parallel = version >= 4;
    world.rollouts.push(RolloutSpec {
        fleet: name("web-test"),
        ..world.rollouts[0].clone()
    });
    world
}

fn open_run(world: &World, id: RunId) -> &Run {
    world.ledger.runs().get(&id).expect("the run is open")
}

/// The run's phase, after checking that a member which loads the run gets the same stages.
fn phase_after_reload(world: &World, id: RunId) -> RunPhase {
    let run = open_run(world, id);
    let loaded: Run = codec::decode(&codec::encode(run)).expect("readable");
    assert_eq!(loaded, *run);
    loaded.phase()
}

/// Leases a task and reports an output, which the world makes up unless it is given.
fn complete(world: &mut World, task: TaskId, output: Option<WorkOutput>) {
    let grant = Command::GrantLease {
        task,
        worker: name("w1"),
        incarnation: 1,
    };
    let CommandReply::Lease(token) = world.farm(grant) else {
        panic!("no lease")
    };
    let order = world.ledger.assignment(token).expect("live").work;
    let mut output = output.unwrap_or_else(|| world.carry_out(token, order));
    if let WorkOutput::Source(source) = &mut output {
        source.pipeline.test = vec![TestSpec::Static(StaticTest {})];
        source.pipeline.publish.regions = vec![name("east"), name("west")];
    }
    let outcome = AttemptOutcome::Succeeded(Box::new(output));
    let reply = world.worker(token, TaskReport::Finished(outcome));
    assert_eq!(reply, Ok(CommandReply::Done));
}

/// Completes the run's tasks one by one, and returns the phase before each and after the last.
fn phases_until_rollout(world: &mut World, id: RunId) -> Vec<RunPhase> {
    let mut phases = vec![phase_after_reload(world, id)];
    while let Some(&task) = open_run(world, id).tasks.get(phases.len() - 1) {
        complete(world, task, None);
        phases.push(phase_after_reload(world, id));
    }
    phases
}

/// The history's record of a run.
pub(crate) fn ended_run(world: &World, id: RunId) -> Run {
    let mut ledger = Ledger::new();
    for (now, request) in &world.log {
        ledger.apply(*now, request.clone());
    }
    run_in_history(&mut ledger, id)
}

/// The record of a run that has ended since the ledger was last drained.
pub(crate) fn run_in_history(ledger: &mut Ledger, id: RunId) -> Run {
    let history = ledger.drain().history;
    let mut records = history.iter();
    let record = records.find(|record| record.kind == RUN && record.id == id.0);
    let record: RunRecord = codec::decode(&record.expect("ended").bytes).expect("readable");
    record.run
}

#[test]
fn the_phase_follows_the_stages_and_survives_a_reload_in_every_version() {
    use RunPhase::{Baking, Publishing, RollingOut, Source, Testing};
    for version in 1..=VERSION {
        let mut world = farm(version);
        let id = world.push("c1");
        let phases = phases_until_rollout(&mut world, id);
        let expected = [Source, Baking, Testing, Publishing, Publishing, RollingOut];
        assert_eq!(phases, expected, "version {version}");
        let run = open_run(&world, id);
        let stages = run.stages.iter();
        let graph: Vec<_> = stages
            .map(|one| (one.kind.clone(), &one.after[..]))
            .collect();
        let expected: [(StageKind, &[usize]); 6] = [
            (StageKind::Source, &[]),
            (StageKind::Bake, &[0]),
            (StageKind::Test, &[1]),
            (StageKind::Publish, &[2]),
            (StageKind::Rollout(name("web-prod")), &[3]),
            (StageKind::Rollout(name("web-test")), &[3]),
        ];
        assert_eq!(graph, expected);
        assert_eq!(run.tree(), Some(Digest::of(b"tree")));
        assert_eq!(
            run.image().map(|image| image.disk),
            Some(Digest::of(b"disk"))
        );
        assert_eq!(run.version(), Some(&world.version(1)));
    }
}

#[test]
fn stages_are_stored_only_when_every_member_can_read_them() {
    let has_field = |world: &World, id: RunId, field: &str| {
        let stored = serde_json::to_value(open_run(world, id)).expect("plain data");
        stored.get(field).is_some()
    };
    let mut world = farm(3);
    let id = world.push("c1");
    assert!(has_field(&world, id, "phase") && !has_field(&world, id, "stages"));
    world.farm(Command::RaiseVersion { to: 4 });
    phases_until_rollout(&mut world, id);
    assert!(has_field(&world, id, "stages") && !has_field(&world, id, "phase"));
}

#[test]
fn a_failed_rollout_lets_a_parallel_one_finish_and_then_fails_the_run() {
    for version in [3, VERSION] {
        let mut world = farm(version);
        let first = world.push("c1");
        phases_until_rollout(&mut world, first);
        // The request for the second fleet is still queued, so newer runs can replace it.
        world.rollouts.remove(0);
        for commit in ["c2", "c3"] {
            let newer = world.push(commit);
            phases_until_rollout(&mut world, newer);
        }
        assert_eq!(phase_after_reload(&world, first), RunPhase::RollingOut);
        if version == VERSION {
            let stages = &open_run(&world, first).stages;
            assert!(stages[4].is_running());
            assert_eq!(stages[5].state, StageState::Failed);
        }
        world.settle();
        let run = ended_run(&world, first);
        assert_eq!(run.phase(), RunPhase::Ended(EndStatus::Failed));
        let reason = run.reason.expect("it has ended").to_string();
        assert!(reason.starts_with("superseded by a newer"), "{reason}");
    }
}

#[test]
fn an_output_of_another_kind_ends_the_run_as_errored() {
    let mut world = farm(VERSION);
    let id = world.push("c1");
    let source = open_run(&world, id).tasks[0];
    complete(&mut world, source, Some(WorkOutput::Published));
    let run = ended_run(&world, id);
    assert_eq!(run.phase(), RunPhase::Ended(EndStatus::Errored));
    assert_eq!(run.version(), None);
}
