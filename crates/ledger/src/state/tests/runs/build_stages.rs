//! Bakes with stages: the order of their steps, their cache, retries and revocations.

use oast_model::bake::CachedLayer;
use oast_model::task::{EndStatus, StepPhase, StepRecord, Task};

use super::cache::bake_commit;
use super::revoked::{admin, image, layer};
use crate::state::tests::*;

/// ```text
/// 0 base, 1 fetch | 2 base, 3 make | 4 base, 5 check | 6 base, 7 prepare, 8 copy, 9 seal
///       deps      |  build on deps |       lint      |      the image, from build
/// ```
const STAGED: &str = "apiVersion: oast/v1
name: web
team: payments
bake:
  stages:
    deps: { from: debian-12, steps: [{ run: fetch }] }
    build: { from: { stage: deps }, steps: [{ run: make }] }
    lint: { from: debian-13, steps: [{ run: check }] }
  from: debian-12
  steps:
    - run: prepare
    - copy: { stage: build, from: /out, to: /app }
    - run: seal
publish: { image: web, channel: candidate }
";

/// An order in which the steps can finish.
const INTERLEAVED: [usize; 10] = [6, 4, 0, 7, 1, 2, 5, 3, 8, 9];

fn layers() -> [CachedLayer; 10] {
    let slim = layer("slim", None, "1");
    let fetch = layer("fetch", Some(&slim), "1");
    let make = layer("make", Some(&fetch), "1");
    let other = layer("other", None, "1");
    let check = layer("check", Some(&other), "1");
    let base = layer("base", None, "1");
    let prepare = layer("prepare", Some(&base), "1");
    let copy = layer("copy", Some(&prepare), "1");
    let seal = layer("seal", Some(&copy), "1");
    let on_deps = fetch.clone();
    [
        slim, fetch, on_deps, make, other, check, base, prepare, copy, seal,
    ]
}

fn finish(
    world: &mut World,
    token: LeaseToken,
    number: usize,
) -> Result<CommandReply, CommandRejection> {
    let report = TaskReport::StepFinished {
        step: u16::try_from(number).unwrap(),
        layer: layers()[number].clone(),
        cached: number == 2,
        took_ms: 1,
    };
    world.worker(token, report)
}

fn finish_all(world: &mut World, token: LeaseToken, numbers: &[usize]) {
    for number in numbers {
        let reply = finish(world, token, *number);
        assert_eq!(reply, Ok(CommandReply::Done), "step {number}");
    }
}

fn publish(world: &mut World) {
    let (run, token) = world.bake(STAGED);
    finish_all(world, token, &INTERLEAVED);
    let all = layers();
    let own: Vec<&CachedLayer> = all[6..].iter().collect();
    world.end_task(token, WorkOutput::Baked(image(&own)));
    let token = world.lease(run);
    world.end_task(token, WorkOutput::Published);
}

fn bake_task(world: &World, run: RunId) -> Task {
    world.ledger.run_record(run).expect("open").tasks.remove(1)
}

fn done(steps: &[StepRecord]) -> Vec<usize> {
    let numbers = 0..steps.len();
    numbers.filter(|at| steps[*at].layer().is_some()).collect()
}

fn revoke(world: &mut World, number: usize) -> CommandReply {
    let command = Command::RevokeLayer {
        layer: layers()[number].manifest,
        reason: "it was poisoned".into(),
    };
    let reply = world.ask(admin(TeamRole::Admin, None), None, command);
    reply.expect("a known layer")
}

#[test]
fn a_step_finishes_after_its_predecessor_and_the_stages_that_it_reads() {
    let mut world = World::of_version(VERSION);
    let (run, token) = world.bake(STAGED);
    finish_all(&mut world, token, &[6, 7, 0, 4]);
    // Finished, without its predecessor, before its base stage, before the stage that it copies from.
    for early in [7, 3, 2, 8] {
        let reply = finish(&mut world, token, early);
        assert!(
            matches!(reply, Err(CommandRejection::WrongState(_))),
            "{early}"
        );
    }
    let task = bake_task(&world, run);
    assert_eq!(task.steps[3].title, "build: run make");
    assert!(task.steps[0].started_at > task.steps[7].started_at);

    let reason = "silent".into();
    world.farm(Command::ExpireLease { token, reason });
    let token = world.lease(run);
    let work = world.ledger.assignment(token).expect("live").work;
    let WorkOrder::Bake {
        done,
        done_in_stages,
        ..
    } = work
    else {
        panic!("{work:?}")
    };
    let all = layers();
    assert_eq!(done, all[6..8]);
    let expected = [("deps", 0), ("lint", 4)];
    let expected = expected.map(|(stage, base)| (stage.to_owned(), vec![all[base].clone()]));
    assert_eq!(done_in_stages, BTreeMap::from(expected));
    finish_all(&mut world, token, &[1, 2, 3, 8, 9, 5]);
}

#[test]
fn only_the_step_at_fault_is_recorded_as_stopped() {
    let mut world = World::of_version(VERSION);
    let (run, token) = world.bake(STAGED);
    for step in [0, 4] {
        world
            .worker(token, TaskReport::StepStarted { step })
            .unwrap();
    }
    for expected in [CommandReply::Done, CommandReply::Unchanged] {
        let reply = world.worker(token, TaskReport::StepAbandoned { step: 0 });
        assert_eq!(reply, Ok(expected));
    }
    let reason = "its step failed".into();
    world.farm(Command::ExpireLease { token, reason });
    let steps = bake_task(&world, run).steps;
    assert_eq!(steps[0].phase, StepPhase::Pending);
    assert!(matches!(steps[4].phase, StepPhase::Stopped { .. }));
}

#[test]
fn steps_behind_a_copy_stay_cached_when_its_stage_changes() {
    let mut world = World::of_version(VERSION);
    let token = bake_commit(&mut world, "payments", STAGED);
    finish_all(&mut world, token, &INTERLEAVED);
    let mut found = |text: &str| -> Vec<usize> {
        let token = bake_commit(&mut world, "payments", text);
        let view = world.ledger.cache_view(world.ledger.leases().get(&token));
        let all = layers();
        (0..10)
            .filter(|at| view.get(*at, &all[*at].key).is_some())
            .collect()
    };
    assert_eq!(found(STAGED), Vec::from_iter(0..10));
    let changed = STAGED.replace("run: fetch", "run: fetch --all");
    assert_eq!(found(&changed), [0, 4, 5, 6, 7, 8, 9]);
    assert_eq!(
        found(&STAGED.replace("build", "compile")),
        Vec::from_iter(0..10)
    );

    // A base without a kernel is no base for an image.
    let token = bake_commit(&mut world, "payments", STAGED);
    let view = world.ledger.cache_view(world.ledger.leases().get(&token));
    assert_eq!(view.get(6, &layers()[0].key), None);
}

#[test]
fn revoking_a_stages_layer_reaches_the_versions_that_copied_from_it() {
    let mut world = World::of_version(VERSION);
    publish(&mut world);
    let versions = |reply: CommandReply| match reply {
        CommandReply::Revoked { versions, .. } => versions,
        other => panic!("{other:?}"),
    };
    assert!(
        versions(revoke(&mut world, 5)).is_empty(),
        "nothing was taken from `lint`"
    );
    // The version remembers the layer after the cache has forgotten it.
    let keys = world.ledger.layers().keys().copied().collect();
    world.farm(Command::ForgetLayers { keys });
    assert_eq!(
        versions(revoke(&mut world, 1)),
        [name::<VersionRef>("web:1")]
    );
    assert_eq!(world.ledger.revoked_in_use(), Vec::new());
}

#[test]
fn a_revocation_reopens_what_follows_the_layer_and_nothing_else() {
    let mut world = World::of_version(VERSION);
    let (run, token) = world.bake(STAGED);
    finish_all(&mut world, token, &INTERLEAVED[..9]);
    revoke(&mut world, 1);
    assert_eq!(done(&bake_task(&world, run).steps), [0, 4, 5, 6, 7]);
    assert!(world.ledger.leases().get(&token).is_none());
    assert_eq!(world.ledger.revoked_in_use(), Vec::new());
}

#[test]
fn a_retry_keeps_the_steps_that_do_not_follow_its_first() {
    let mut world = World::of_version(VERSION);
    let (run, token) = world.bake(STAGED);
    finish_all(&mut world, token, &INTERLEAVED[..9]);
    let mut record = world.ledger.run_record(run).expect("open");
    let failure = AttemptOutcome::Failed {
        reason: "seal failed".into(),
        details: Vec::new(),
        no_file: false,
        commit: None,
    };
    world.worker(token, TaskReport::Finished(failure)).unwrap();
    record.run.ending = Some(EndStatus::Failed);
    for (from, kept) in [
        (None, vec![0, 1, 2, 3, 4, 5, 6, 7, 8]),
        (Some("build: run make"), vec![0, 1, 2, 4, 5, 6, 7]),
        (Some("5"), vec![0, 1, 2, 3, 4, 6, 7, 8]),
    ] {
        let retry = RetryRun::of(&record, from).expect("a finished run");
        let CommandReply::Run(again) = world.farm(Command::RetryRun(Box::new(retry))) else {
            panic!("no run")
        };
        let tasks = world.ledger.run_record(again).expect("open").tasks;
        assert_eq!(done(&tasks[0].steps), kept, "{from:?}");
    }
}

#[test]
fn a_version_that_a_used_stage_starts_from_is_an_input_of_the_image() {
    let mut world = World::of_version(VERSION);
    publish(&mut world);
    let base = "from: { image: web, channel: candidate }";
    for (stage, number, is_input) in [("lint", "debian-13", false), ("deps", "debian-12", true)] {
        let text = STAGED.replace("image: web", "image: shop").replace(
            &format!("{stage}: {{ from: {number}"),
            &format!("{stage}: {{ {base}"),
        );
        let (run, token) = world.bake(&text);
        finish_all(&mut world, token, &INTERLEAVED);
        world.end_task(token, WorkOutput::Baked(image(&[&layers()[9]])));
        let baked = world.ledger.runs().get(&run).and_then(Run::image);
        let ancestry = baked
            .and_then(|baked| baked.ancestry.as_ref())
            .expect("recorded");
        assert_eq!(ancestry.base, None);
        assert_eq!(
            ancestry.inputs.contains(&name("web:1")),
            is_input,
            "{stage}"
        );
    }
}
