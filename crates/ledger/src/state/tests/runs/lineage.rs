//! A bake learns which images it may replace.

use oast_model::pipeline::ConcurrencySpec;
use oast_model::shared::SharedValue;
use oast_model::task::{BakeLineage, EndStatus, StepPhase, StepRecord};

use crate::schedule::{SchedulingRules, WaitReason, wait_reason};
use crate::state::tests::*;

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

/// Reads a copy of the ledger, as members do. It lacks the indexes that only commands use.
fn lineage(world: &World, token: LeaseToken) -> BakeLineage {
    let assignment = world.ledger.clone().assignment(token).expect("work");
    *assignment.lineage.expect("a lineage")
}

fn images(lineage: &BakeLineage) -> Vec<&BakedImage> {
    lineage.previous.iter().map(|one| &one.image).collect()
}

fn newest_world() -> World {
    let mut world = World::new(1);
    world.farm(Command::RaiseVersion { to: VERSION });
    world
}

/// The run for which the open task of `run` waits, because it was overtaken.
fn overtaker(world: &World, run: RunId) -> Option<RunId> {
    let tasks = &world.ledger.runs.get(&run).expect("an open run").tasks;
    let task = world.ledger.tasks.get(tasks.last().expect("a task"));
    let (task, rules) = (task.expect("an open task"), SchedulingRules::default());
    match wait_reason(&world.ledger, task, &[], &rules, world.now) {
        WaitReason::Overtaken(later) => Some(later),
        _ => None,
    }
}

fn cancel(world: &mut World, run: RunId) {
    let reason = String::new();
    world.farm(Command::CancelRun { run, reason });
}

/// The run whose version the channel has.
fn channel_run(world: &World) -> RunId {
    let publish = pipeline().publish;
    let number = world.ledger.channel(&publish.image, &publish.channel);
    let version = world.version(number.expect("a version"));
    world.ledger.versions.get(&version).expect("published").run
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
    let mut world = newest_world();
    let (earlier, later) = (world.push("c1"), world.push("c2"));
    let token = begin_bake(&mut world, later);
    assert!(lineage(&world, token).is_incomplete);

    let earlier_token = begin_bake(&mut world, earlier);
    assert!(lineage(&world, token).is_incomplete);
    assert!(!lineage(&world, earlier_token).is_incomplete);

    finish(&mut world, earlier_token);
    assert_eq!(overtaker(&world, earlier), None);
    let baked = lineage(&world, token);
    let run = world.ledger.runs.get(&earlier).expect("an open run");
    let image = run.image().expect("an image");
    assert_eq!((images(&baked), baked.is_incomplete), (vec![image], false));
    let readable = world.ledger.readable_artifacts(token);
    let layer = oast_model::artifact::ArtifactRef::Layer(image.layers[0]);
    assert!(readable.contains(&layer));
}

#[test]
fn an_image_that_comes_after_a_later_bakes_last_step_is_published_after_it() {
    let mut world = newest_world();
    let (earlier, later) = (world.push("c1"), world.push("c2"));
    let tokens = [earlier, later].map(|run| begin_bake(&mut world, run));
    let work = world.ledger.assignment(tokens[1]).expect("work").work;
    let output = Box::new(world.carry_out(tokens[1], work));
    let last_look = lineage(&world, tokens[1]);
    assert!(last_look.previous.is_empty() && !last_look.is_incomplete);

    finish(&mut world, tokens[0]);
    assert_eq!(overtaker(&world, earlier), Some(later));
    let report = TaskReport::Finished(AttemptOutcome::Succeeded(output));
    world.worker(tokens[1], report).expect("accepted");
    assert_eq!(overtaker(&world, earlier), Some(later));
    world.settle();
    let runs = world.ledger.versions.iter().map(|(_, version)| version.run);
    assert_eq!(Vec::from_iter(runs), [later, earlier]);
    assert_eq!(channel_run(&world), later);
}

#[test]
fn an_overtaken_run_goes_on_when_the_later_ones_end_without_a_version() {
    let mut world = newest_world();
    let runs = ["c1", "c2", "c3"].map(|commit| world.push(commit));
    let tokens = runs.map(|run| begin_bake(&mut world, run));
    for token in tokens.into_iter().rev() {
        finish(&mut world, token);
    }
    assert_eq!(overtaker(&world, runs[0]), Some(runs[1]));
    cancel(&mut world, runs[1]);
    assert_eq!(overtaker(&world, runs[0]), Some(runs[2]));
    cancel(&mut world, runs[2]);
    world.settle();
    assert_eq!(channel_run(&world), runs[0]);
}

#[test]
fn an_overtaken_run_goes_on_when_one_command_ends_all_later_ones() {
    let read_in_group = |world: &mut World, commit: &str, cancel_in_progress: bool| {
        let run = world.push(commit);
        let token = lease(world, run);
        let work = world.ledger.assignment(token).expect("work").work;
        let mut output = Box::new(world.carry_out(token, work));
        let WorkOutput::Source(source) = &mut *output else {
            panic!("not a source")
        };
        let max = if cancel_in_progress { 1 } else { 2 };
        source.pipeline.concurrency = Some(ConcurrencySpec {
            group: "deploy".into(),
            max,
            cancel_in_progress,
        });
        let report = TaskReport::Finished(AttemptOutcome::Succeeded(output));
        world.worker(token, report).expect("accepted");
        run
    };
    let mut world = newest_world();
    let first = world.push("c1");
    let slow = begin_bake(&mut world, first);
    for commit in ["c2", "c3"] {
        let run = read_in_group(&mut world, commit, false);
        let token = lease(&mut world, run);
        finish(&mut world, token);
    }
    finish(&mut world, slow);
    assert!(overtaker(&world, first).is_some());
    read_in_group(&mut world, "c4", true);
    assert_eq!(overtaker(&world, first), None);
}

#[test]
fn a_retry_that_has_not_started_overtakes_no_bake() {
    let mut world = newest_world();
    let failed = world.push("c1");
    let token = begin_bake(&mut world, failed);
    finish(&mut world, token);
    let mut record = world.ledger.run_record(failed).expect("an open run");
    record.run.ending = Some(EndStatus::Cancelled);
    cancel(&mut world, failed);

    let run = world.push("c2");
    let token = begin_bake(&mut world, run);
    let mut retry = RetryRun::of(&record, None).expect("a retry");
    world.farm(Command::RetryRun(Box::new(retry.clone())));
    retry.baked = None;
    world.farm(Command::RetryRun(Box::new(retry)));
    assert_eq!(world.ledger.runs.len(), 3);
    finish(&mut world, token);
    assert_eq!(overtaker(&world, run), None);
}

#[test]
fn below_cluster_version_5_an_overtaken_run_does_not_wait() {
    let mut world = World::new(1);
    world.farm(Command::RaiseVersion { to: 4 });
    let runs = ["c1", "c2"].map(|commit| world.push(commit));
    let tokens = runs.map(|run| begin_bake(&mut world, run));
    finish(&mut world, tokens[1]);
    finish(&mut world, tokens[0]);
    assert_eq!(overtaker(&world, runs[0]), None);
}

#[test]
fn a_bake_in_a_vm_overtakes_unless_its_own_layers_are_newer() {
    let step = |phase: StepPhase| StepRecord {
        title: String::new(),
        phase,
        reads: None,
        stage: None,
        started_at: None,
    };
    let done = |content: &[u8], millis: u64, cached: bool| StepPhase::Done {
        token: Seq::ZERO,
        layer: SharedValue::new(CachedLayer {
            key: Digest::of(content),
            parent: None,
            below: None,
            manifest: Digest::of(content),
            size: 1,
            title: String::new(),
            worker: name("w1"),
            made_at: Timestamp::from_millis(millis),
        }),
        cached,
        took_ms: 1,
    };
    let running = || StepPhase::Running {
        token: Seq::ZERO,
        since: Timestamp::default(),
    };
    for (first, second, is_ahead) in [
        (done(b"new", 30, false), running(), false),
        (done(b"own", 20, true), running(), false),
        (done(b"reverted", 10, true), running(), true),
        (StepPhase::Pending, StepPhase::Pending, true),
    ] {
        let mut world = newest_world();
        (world.engine, world.reaches) = (BakeEngine::AzureVm, vec!["azure"]);
        let runs = ["c1", "c2"].map(|commit| world.push(commit));
        let tokens = runs.map(|run| begin_bake(&mut world, run));
        let phases = [vec![done(b"own", 20, false)], vec![first, second]];
        for (token, phases) in tokens.into_iter().zip(phases) {
            let task = world.ledger.leases.get(&token).expect("a lease").task;
            let task = world.ledger.tasks.get_mut(&task).expect("a task");
            task.steps.extend(phases.into_iter().map(step));
        }
        let earlier = world.ledger.runs.get(&runs[0]).expect("an open run");
        let ahead = world.ledger.overtaking_run(earlier);
        assert_eq!(ahead, is_ahead.then_some(runs[1]));
    }
}
