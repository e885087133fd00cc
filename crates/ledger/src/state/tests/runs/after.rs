//! Pipelines that are made from each other's images, started by one push.

use oast_model::task::EndStatus;

use super::revoked::{image, layer, text_pipeline};
use crate::schedule::{WaitReason, wait_reason};
use crate::state::tests::*;

/// Compiles the program and publishes it.
const BUILD: &str = "apiVersion: oast/v1\nname: build\nteam: payments\ntriggers: [{ git: {} }]\nbake:\n  from: debian-12\n  steps:\n    - run: make\npublish: { image: build, channel: stable }\n";
/// Takes the program.
const APP: &str = "apiVersion: oast/v1\nname: app\nteam: payments\ntriggers: [{ git: {} }, { base: {} }]\nbake:\n  from: debian-12\n  steps:\n    - copy: { image: build, channel: stable, from: /out/app, to: /usr/bin/app }\npublish: { image: app, channel: candidate }\n";
/// Lies on it.
const CHILD: &str = "apiVersion: oast/v1\nname: child\nteam: payments\ntriggers: [{ git: {} }]\nbake:\n  from: { image: build, channel: stable }\n  steps:\n    - run: date\npublish: { image: child, channel: candidate }\n";

/// One repository with two pipeline files: `web` is the program's, `app` takes it.
pub(crate) fn world(version: u32) -> World {
    let mut world = World::of_version(version);
    declare(&mut world, "app");
    world
}

/// Adds another pipeline file of the same remote.
pub(crate) fn declare(world: &mut World, repository: &str) {
    let known = world.ledger.repositories().get("web").expect("there");
    let mut other = known.spec.clone();
    other.name = name(repository);
    other.path = format!("{repository}.yaml");
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Repository(other)),
        expected: None,
    });
}

pub(crate) fn push(world: &mut World, repository: &str, commit: &str) -> RunId {
    let answer = world.farm(Command::ObserveRefs {
        repository: name(repository),
        refs: [("main".to_owned(), commit.to_owned())].into(),
        looked: RefLookup::default(),
        trace: None,
    });
    match answer {
        CommandReply::Run(run) => run,
        other => panic!("no run: {other:?}"),
    }
}

pub(crate) fn read(world: &mut World, run: RunId, file: &str) {
    let token = world.lease(run);
    let source = SourceOutput {
        tree: Digest::of(b"tree"),
        pipeline: text_pipeline(file),
        subject: None,
        author: None,
        doubts: Vec::new(),
        ineffective: Vec::new(),
        history: None,
    };
    world.end_task(token, WorkOutput::Source(Box::new(source)));
}

/// Bakes what was read, and publishes it.
pub(super) fn make(world: &mut World, run: RunId) {
    let token = world.lease(run);
    let made = layer(&run.to_string(), None, "1");
    world.end_task(token, WorkOutput::Baked(image(&[&made])));
    let token = world.lease(run);
    world.end_task(token, WorkOutput::Published);
}

pub(crate) fn fail(world: &mut World, run: RunId) {
    let token = world.lease(run);
    let outcome = AttemptOutcome::Failed {
        reason: "make: *** [app] Error 1".into(),
        details: Vec::new(),
        no_file: false,
        commit: None,
    };
    world
        .worker(token, TaskReport::Finished(outcome))
        .expect("a live lease");
}

/// Why a run is not baked, as people read it; none when it may be.
fn waits(world: &World, run: RunId) -> Option<String> {
    let open = world.ledger.runs().get(&run).expect("open");
    let task = open.tasks.last().expect("a task");
    let task = world.ledger.tasks().get(task).expect("open");
    let why = wait_reason(
        &world.ledger,
        task,
        &[],
        &SchedulingRules::default(),
        world.now,
    );
    let grant = Command::GrantLease {
        task: task.id,
        worker: name("w1"),
        incarnation: 1,
    };
    let refused = world.ledger.clone().apply(
        world.now,
        CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command: grant,
        },
    );
    let held = matches!(why, WaitReason::Maker { .. });
    assert_eq!(refused.result.is_err(), held, "{why}");
    held.then(|| why.to_string())
}

/// The end of a run that is over, from its record.
pub(crate) fn end(world: &World, run: RunId) -> (EndStatus, String) {
    let changes = world.log_of_ends();
    let record = changes.get(&run).expect("it is over");
    let RunPhase::Ended(ending) = record.phase() else {
        panic!("{:?}", record.phase())
    };
    (
        ending,
        record
            .reason
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
    )
}

impl World {
    /// Runs that are over, as the history has them.
    fn log_of_ends(&self) -> BTreeMap<RunId, Run> {
        let mut ledger = Ledger::new();
        let mut ended = BTreeMap::new();
        for (now, request) in &self.log {
            ledger.apply(*now, request.clone());
            for record in ledger.drain().history {
                if let Ok(record) = oast_model::codec::decode::<RunRecord>(&record.bytes) {
                    ended.insert(record.run.id, record.run);
                }
            }
        }
        ended
    }
}

/// Whichever is started and read first.
#[test]
fn a_consumer_is_baked_after_the_run_that_produces_its_input() {
    for [first, second] in [["web", "app"], ["app", "web"]] {
        let mut world = world(3);
        let runs: BTreeMap<&str, RunId> = [first, second]
            .map(|repository| (repository, push(&mut world, repository, "c1")))
            .into();
        let (build, app) = (runs["web"], runs["app"]);
        if first == "app" {
            read(&mut world, app, APP);
            let why = waits(&world, app).expect("nobody knows yet what the other one makes");
            assert!(
                why.contains(&build.to_string()) && why.contains("not been read"),
                "{why}"
            );
            read(&mut world, build, BUILD);
        } else {
            read(&mut world, build, BUILD);
            read(&mut world, app, APP);
        }
        let why = waits(&world, app).expect("the program is not there");
        assert!(
            why.contains(&build.to_string()) && why.contains("`build`"),
            "{why}"
        );
        assert_eq!(waits(&world, build), None);
        make(&mut world, build);
        assert_eq!(waits(&world, app), None);
        let token = world.lease(app);
        let Some(WorkOrder::Bake { images, .. }) =
            world.ledger.assignment(token).map(|own| own.work)
        else {
            panic!("no bake")
        };
        assert_eq!(images[0].version, name("build:1"));
        // It has the newest program already, so its trigger has nothing to start.
        let (_, starts) = world.ledger.crons().iter().next().expect("a base trigger");
        assert_eq!(world.ledger.changed_input(starts), None);
        assert!(world.ledger.indexes_are_consistent());
    }
    let mut world = world(2);
    let (build, app) = (push(&mut world, "web", "c1"), push(&mut world, "app", "c1"));
    read(&mut world, build, BUILD);
    read(&mut world, app, APP);
    assert_eq!(
        waits(&world, app),
        None,
        "members of version 2 know no waiting"
    );
}

#[test]
fn a_consumer_is_skipped_with_the_reason_when_its_producer_fails() {
    let mut world = world(3);
    let (build, app) = (push(&mut world, "web", "c1"), push(&mut world, "app", "c1"));
    read(&mut world, build, BUILD);
    read(&mut world, app, APP);
    fail(&mut world, build);
    let (ending, reason) = end(&world, app);
    assert_eq!(ending, EndStatus::Skipped);
    let build = build.to_string();
    for said in [build.as_str(), "`build`", "failed", "Error 1"] {
        assert!(reason.contains(said), "{reason}");
    }
    assert!(world.ledger.runs().is_empty() && world.ledger.tasks().is_empty());
}

/// Nothing that it compiles was changed, so the program that is there is the right one.
#[test]
fn a_consumer_proceeds_when_its_producer_is_skipped() {
    let mut world = world(3);
    let (build, app) = (push(&mut world, "web", "c1"), push(&mut world, "app", "c1"));
    read(&mut world, app, APP);
    assert!(waits(&world, app).is_some());
    let token = world.lease(build);
    let skipped = AttemptOutcome::Skipped {
        reason: "no trigger wants the changed files".into(),
        starts: None,
    };
    world
        .worker(token, TaskReport::Finished(skipped))
        .expect("a live lease");
    assert_eq!(waits(&world, app), None);
}

/// An older push of another repository: its image is a base that may be a version older, but not a
/// program.
#[test]
fn a_failed_run_of_another_push_blocks_only_pipelines_that_copy_from_it() {
    for (file, goes_on) in [(APP, false), (CHILD, true)] {
        let mut world = world(3);
        let build = push(&mut world, "web", "c1");
        read(&mut world, build, BUILD);
        make(&mut world, build);
        let build = push(&mut world, "web", "c2");
        // Its pipeline is not read, but the farm knows what this repository makes.
        let other = push(&mut world, "app", "d1");
        read(&mut world, other, file);
        assert!(waits(&world, other).is_some());
        read(&mut world, build, BUILD);
        fail(&mut world, build);
        assert_eq!(world.ledger.runs().contains(&other), goes_on, "{file}");
        let newer = push(&mut world, "app", "d2");
        push(&mut world, "web", "c3");
        read(&mut world, newer, file);
        assert_eq!(
            waits(&world, newer),
            None,
            "what comes later is not waited for"
        );
    }
}

/// Each needs the image of the other, in one concurrency group: somebody has to begin.
#[test]
fn mutually_dependent_pipelines_do_not_deadlock() {
    let group = "concurrency: { group: all }\n";
    let copies = "    - copy: { image: app, channel: candidate, from: /a, to: /a }\n";
    let build = BUILD.replace("publish:", &format!("{copies}{group}publish:"));
    let app = format!("{APP}{group}");
    let mut world = world(3);
    let (first, second) = (push(&mut world, "app", "c1"), push(&mut world, "web", "c1"));
    read(&mut world, first, &app);
    read(&mut world, second, &build);
    assert!(waits(&world, first).is_some());
    make(&mut world, second);
    make(&mut world, first);
    assert!(world.ledger.runs().is_empty());
    assert!(world.ledger.indexes_are_consistent());
}

#[test]
fn a_base_trigger_ignores_path_filters_whatever_its_image_is_named() {
    let checks_triggers = |world: &World, run: RunId| {
        let mut world = World {
            ledger: world.ledger.clone(),
            now: world.now,
            ..World::new(1)
        };
        let token = world.lease(run);
        match world.ledger.assignment(token).map(|own| own.work) {
            Some(WorkOrder::Source { check_triggers, .. }) => check_triggers,
            other => panic!("{other:?}"),
        }
    };
    let rename = |file: &str| file.replace("image: build", "image: pushgateway");
    let mut world = world(3);
    let app = push(&mut world, "app", "d1");
    assert!(checks_triggers(&world, app));
    read(&mut world, app, &rename(APP));
    make(&mut world, app);
    let build = push(&mut world, "web", "c1");
    read(&mut world, build, &rename(BUILD));
    make(&mut world, build);
    let fire = Command::FireCron {
        pipeline: name("app"),
        team: name("payments"),
        due: world.now,
    };
    let CommandReply::Run(triggered) = world.farm(fire) else {
        panic!("no run")
    };
    assert!(!checks_triggers(&world, triggered));
}

/// A pipeline that publishes `image@stable` and copies a file from each input image.
pub(super) fn copying(image: &str, inputs: &[&str]) -> String {
    let copy =
        |from| format!("    - copy: {{ image: {from}, channel: stable, from: /a, to: /a }}\n");
    let steps: String = inputs.iter().map(copy).collect();
    let file = BUILD.replace("build", image);
    file.replace("publish:", &format!("{steps}publish:"))
}

/// Pushes a commit to each repository and publishes its pipeline, in order.
pub(super) fn publish_all(world: &mut World, commit: &str, files: &[(&str, String)]) {
    for (repository, file) in files {
        let run = push(world, repository, commit);
        read(world, run, file);
        make(world, run);
    }
}

#[test]
fn a_failure_skips_every_dependent_run_in_any_order_of_events() {
    let chain = [
        ("web", copying("build", &[])),
        ("app", copying("app", &["build"])),
        ("top", copying("top", &["app"])),
    ];
    // Event 0 is the failure of the first run. Events 1 and 2 read the other runs.
    let orders = [
        [0, 1, 2],
        [0, 2, 1],
        [1, 0, 2],
        [1, 2, 0],
        [2, 0, 1],
        [2, 1, 0],
    ];
    for order in orders {
        for (published, readable) in [(true, true), (true, false), (false, true), (false, false)] {
            let case = format!("{order:?}, published: {published}, readable: {readable}");
            let mut world = world(3);
            declare(&mut world, "top");
            if published {
                publish_all(&mut world, "c0", &chain);
            }
            let runs = ["web", "app", "top"].map(|repository| push(&mut world, repository, "c1"));
            if readable {
                read(&mut world, runs[0], &chain[0].1);
            }
            for event in order {
                match event {
                    0 => fail(&mut world, runs[0]),
                    _ => read(&mut world, runs[event], &chain[event].1),
                }
            }
            assert!(world.ledger.runs().is_empty(), "{case}");
            for run in &runs[1..] {
                let (ending, reason) = end(&world, *run);
                assert_eq!(ending, EndStatus::Skipped, "{case}");
                assert!(reason.contains(&runs[0].to_string()), "{case}: {reason}");
                assert!(reason.contains("Error 1"), "{case}: {reason}");
            }
            assert!(world.ledger.indexes_are_consistent(), "{case}");
            // The failure does not affect the next commit.
            publish_all(&mut world, "c2", &chain);
        }
    }
}

#[test]
fn a_run_with_two_producers_is_skipped_when_either_fails() {
    for (failing, commit) in [(0, "c1"), (1, "c1"), (0, "d1"), (1, "d1")] {
        let mut world = world(3);
        declare(&mut world, "lib");
        let producers = [push(&mut world, "web", "c1"), push(&mut world, "lib", "c1")];
        let app = push(&mut world, "app", commit);
        read(&mut world, producers[0], &copying("build", &[]));
        read(&mut world, producers[1], &copying("lib", &[]));
        read(&mut world, app, &copying("app", &["build", "lib"]));
        fail(&mut world, producers[failing]);
        let (ending, reason) = end(&world, app);
        assert_eq!(ending, EndStatus::Skipped);
        assert!(reason.contains(&producers[failing].to_string()), "{reason}");
        assert!(world.ledger.indexes_are_consistent());
    }
}

#[test]
fn a_failure_is_remembered_after_the_branch_has_moved_on() {
    let mut world = world(3);
    let (build, app) = (push(&mut world, "web", "c1"), push(&mut world, "app", "c1"));
    push(&mut world, "web", "c2");
    fail(&mut world, build);
    read(&mut world, app, APP);
    assert_eq!(end(&world, app).0, EndStatus::Skipped);
}

#[test]
fn a_newer_run_of_the_producer_makes_up_for_a_failed_one() {
    let mut world = world(3);
    let old = push(&mut world, "web", "c1");
    read(&mut world, old, BUILD);
    let (build, app) = (push(&mut world, "web", "c2"), push(&mut world, "app", "c2"));
    read(&mut world, build, BUILD);
    read(&mut world, app, APP);
    fail(&mut world, old);
    assert!(waits(&world, app).is_some_and(|why| why.contains(&build.to_string())));
    let repeat = |world: &mut World, template: &SubmitRun, file: &str| {
        let CommandReply::Run(run) = world.farm(Command::SubmitRun(template.clone())) else {
            panic!("no run")
        };
        read(world, run, file);
        run
    };
    let template = |run| world.ledger.runs().get(&run).expect("open").template();
    let (producer, consumer) = (template(build), template(app));
    fail(&mut world, build);
    let early = repeat(&mut world, &consumer, APP);
    assert_eq!(end(&world, early).0, EndStatus::Skipped);
    let build = repeat(&mut world, &producer, BUILD);
    let app = repeat(&mut world, &consumer, APP);
    assert!(waits(&world, app).is_some());
    make(&mut world, build);
    make(&mut world, app);
    assert_eq!(end(&world, app).0, EndStatus::Succeeded);
}

#[test]
fn a_value_without_effect_fails_only_a_pipeline_that_never_published() {
    let problem = "oast.yaml:4:9: `refs/tags/v1` can never match".to_owned();
    let mut starts = oast_model::pipeline::StartConditions::of(&text_pipeline(BUILD));
    starts.ineffective = Some((name("build"), vec![problem.clone()]));
    let skipped = AttemptOutcome::Skipped {
        reason: "no trigger matches".into(),
        starts: Some(Box::new(starts)),
    };
    let read_fully =
        AttemptOutcome::Succeeded(Box::new(WorkOutput::Source(Box::new(SourceOutput {
            tree: Digest::of(b"tree"),
            pipeline: text_pipeline(BUILD),
            subject: None,
            author: None,
            doubts: Vec::new(),
            ineffective: vec![problem.clone()],
            history: None,
        }))));
    for outcome in [skipped, read_fully] {
        for (version, published, fails) in [(3, false, true), (3, true, false), (2, false, false)] {
            let mut world = world(version);
            if published {
                publish_all(&mut world, "c0", &[("web", BUILD.to_owned())]);
            }
            let run = push(&mut world, "web", "c1");
            let token = world.lease(run);
            let report = TaskReport::Finished(outcome.clone());
            world.worker(token, report).expect("a live lease");
            let ended = (!world.ledger.runs().contains(&run)).then(|| end(&world, run));
            let failure = ended.filter(|(ending, _)| *ending == EndStatus::Failed);
            let reason = failure.map(|(_, reason)| reason);
            assert_eq!(
                reason,
                fails.then(|| problem.clone()),
                "{version} {published}"
            );
        }
    }
}
