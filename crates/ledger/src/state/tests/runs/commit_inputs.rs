//! A consumer gets the version that its producer built from the same files.

use oast_model::task::EndStatus;

use super::after::{copying, declare, end, fail, make, publish_all, push, read, world};
use crate::state::tests::sources::triggers;
use crate::state::tests::*;

fn producer() -> String {
    copying("build", &[])
}

fn consumer() -> String {
    copying("app", &["build"])
}

/// Both pipelines have published commit `c0`.
fn published(version: u32) -> World {
    let mut world = world(version);
    publish_all(
        &mut world,
        "c0",
        &[("web", producer()), ("app", consumer())],
    );
    world
}

/// Pushes a commit that does not change the producer's files, and reads the consumer's pipeline.
fn push_for_consumer(world: &mut World, commit: &str) -> RunId {
    let (build, app) = (push(world, "web", commit), push(world, "app", commit));
    read(world, app, &consumer());
    skip(world, build);
    app
}

fn skip(world: &mut World, run: RunId) {
    let outcome = AttemptOutcome::Skipped {
        reason: "no trigger wants the changed files".into(),
        starts: None,
    };
    triggers::read(world, run, outcome);
}

fn build(world: &mut World, run: RunId) {
    read(world, run, &producer());
    make(world, run);
}

/// The commit of the version that a run's bake receives; `None` if the run was skipped.
fn input(world: &mut World, run: RunId) -> Option<String> {
    if !world.ledger.runs().contains(&run) {
        assert_eq!(end(world, run).0, EndStatus::Skipped);
        return None;
    }
    let token = world.lease(run);
    let work = world.ledger.assignment(token).map(|own| own.work);
    let Some(WorkOrder::Bake { images, .. }) = work else {
        panic!("no bake")
    };
    let version = world.ledger.versions().get(&images[0].version);
    version.expect("published").commit.clone()
}

#[test]
fn a_failed_producer_skips_the_consumers_of_later_commits_until_it_is_fixed() {
    for readable in [true, false] {
        let mut world = published(4);
        let broken = push(&mut world, "web", "c1");
        if readable {
            read(&mut world, broken, &producer());
        }
        fail(&mut world, broken);
        for commit in ["c2", "c3"] {
            let app = push_for_consumer(&mut world, commit);
            assert_eq!(input(&mut world, app), None, "{commit}");
            let (_, reason) = end(&world, app);
            assert!(reason.contains(&broken.to_string()), "{reason}");
        }
        let fixed = push(&mut world, "web", "c4");
        build(&mut world, fixed);
        let app = push_for_consumer(&mut world, "c5");
        assert_eq!(input(&mut world, app).as_deref(), Some("c4"));
        assert!(world.ledger.indexes_are_consistent());
    }
}

#[test]
fn a_failure_before_the_upgrade_counts_from_version_4_on() {
    let mut world = published(3);
    let broken = push(&mut world, "web", "c1");
    read(&mut world, broken, &producer());
    fail(&mut world, broken);
    let app = push_for_consumer(&mut world, "c2");
    assert_eq!(input(&mut world, app).as_deref(), Some("c0"));
    world.farm(Command::RaiseVersion { to: 4 });
    let app = push_for_consumer(&mut world, "c3");
    assert_eq!(input(&mut world, app), None);
}

#[test]
fn a_manual_run_of_the_producer_makes_up_for_its_failed_push() {
    let mut world = published(4);
    let broken = push(&mut world, "web", "c1");
    let again = world.ledger.runs().get(&broken).expect("open").template();
    fail(&mut world, broken);
    let CommandReply::Run(again) = world.farm(Command::SubmitRun(again)) else {
        panic!("no run")
    };
    build(&mut world, again);
    let app = push_for_consumer(&mut world, "c2");
    assert_eq!(input(&mut world, app).as_deref(), Some("c1"));
}

/// The producer's run of the second push publishes before the consumer of the first one bakes.
#[test]
fn the_first_of_two_quick_pushes_never_gets_the_program_of_the_second() {
    let cases = [
        ("built", Some("c1")),
        ("built late", Some("c1")),
        ("unwanted", Some("c0")),
        ("failed", None),
    ];
    for published_at in [3, 4] {
        for (first, expected) in cases {
            let mut world = published(published_at);
            world.farm(Command::RaiseVersion { to: 4 });
            let (old, app) = (push(&mut world, "web", "c1"), push(&mut world, "app", "c1"));
            let (new, next) = (push(&mut world, "web", "c2"), push(&mut world, "app", "c2"));
            match first {
                "built" => build(&mut world, old),
                "unwanted" => skip(&mut world, old),
                "failed" => fail(&mut world, old),
                _ => {}
            }
            build(&mut world, new);
            read(&mut world, app, &consumer());
            if first == "built late" {
                build(&mut world, old);
            }
            read(&mut world, next, &consumer());
            assert_eq!(input(&mut world, app).as_deref(), expected, "{first}");
            assert_eq!(input(&mut world, next).as_deref(), Some("c2"), "{first}");
        }
    }
}

#[test]
fn another_branch_does_not_supply_the_program() {
    let mut world = published(4);
    let reply = world.farm(Command::ObserveRefs {
        repository: name("web"),
        refs: [("try".to_owned(), "t1".to_owned())].into(),
        looked: RefLookup::default(),
        trace: None,
    });
    let CommandReply::Run(other) = reply else {
        panic!("no run")
    };
    build(&mut world, other);
    let app = push_for_consumer(&mut world, "c1");
    assert_eq!(input(&mut world, app).as_deref(), Some("c0"));
}

#[test]
fn a_channel_that_a_user_moved_back_or_pinned_decides() {
    for is_pinned in [false, true] {
        let mut world = published(4);
        let newer = push(&mut world, "web", "c1");
        build(&mut world, newer);
        let lineage = world.ledger.images.get_mut(&name("build"));
        let lineage = lineage.expect("published");
        lineage.channels.insert(name("stable"), 1);
        if is_pinned {
            lineage.pinned.insert(name("stable"));
            let broken = push(&mut world, "web", "c2");
            fail(&mut world, broken);
        }
        let app = push_for_consumer(&mut world, "c3");
        assert_eq!(input(&mut world, app).as_deref(), Some("c0"));
    }
}

#[test]
fn a_failure_reaches_the_end_of_a_chain_and_outlasts_many_pushes() {
    let mut world = published(4);
    declare(&mut world, "top");
    let broken = push(&mut world, "web", "c1");
    fail(&mut world, broken);
    for number in 0..200 {
        let run = push(&mut world, "web", &format!("d{number}"));
        skip(&mut world, run);
    }
    let app = push_for_consumer(&mut world, "c2");
    assert_eq!(input(&mut world, app), None);
    let (app, top) = (push(&mut world, "app", "c3"), push(&mut world, "top", "c3"));
    skip(&mut world, app);
    read(&mut world, top, &copying("top", &["app"]));
    assert_eq!(input(&mut world, top), None);
}
