//! Tags start runs and name versions. A commit that a user names has the trust of an upload.

use oast_model::bake::TrustScope;
use oast_model::task::{RunRef, includes_ref};

use super::pull_requests::{declare, report};
use crate::state::tests::runs::revoked::STEPS;
use crate::state::tests::teams::secret_values;
use crate::state::tests::*;

fn farm() -> World {
    let mut world = World::of_version(4);
    declare(&mut world, |spec| spec.tags = vec!["v*".to_owned()]);
    world
}

fn scan(world: &mut World, tags: &[(&str, &str)]) -> Vec<RunId> {
    let tags = tags.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned()));
    let since = world.ledger.seq();
    let (runs, last) = report(world, &OtherRefsScan::Tags(tags.collect()), since);
    assert_eq!(last, ScanStep::Done);
    runs
}

#[test]
fn only_a_new_or_moved_watched_tag_runs_and_it_names_the_version() {
    let mut world = farm();
    assert_eq!(scan(&mut world, &[("v1", "c1")]), []);
    let runs = scan(&mut world, &[("v1", "c1"), ("v2", "c2"), ("nightly", "c2")]);
    assert_eq!(runs.len(), 1);
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)));
    assert_eq!(scan(&mut world, &[("v2", "c3")]).len(), 1);
    world.settle();
    let named = |tag: &str| world.ledger.version_of_tag(&name("web"), tag);
    assert_eq!(named("v2").map(|it| it.version.number), Some(2));
    assert_eq!(named("v1"), None);

    declare(&mut world, |spec| spec.tags = vec!["*".to_owned()]);
    assert_eq!(scan(&mut world, &[("v2", "c3"), ("nightly", "c2")]), []);
}

#[test]
fn an_import_of_many_tags_starts_no_runs() {
    for (count, runs) in [(10, 10), (11, 0), (505, 0), (1_005, 0)] {
        let mut world = farm();
        scan(&mut world, &[]);
        let names: Vec<String> = (0..count).map(|number| format!("v{number}")).collect();
        let tags: Vec<(&str, &str)> = names.iter().map(|tag| (tag.as_str(), "c1")).collect();
        assert_eq!(scan(&mut world, &tags).len(), runs, "{count}");
        assert_eq!(world.ledger.other_refs.len(), count);
    }
}

#[test]
fn a_glob_includes_a_tag_only_if_it_says_so() {
    for (glob, name, expected) in [
        ("*", "main", true),
        ("*", "tag:v1", false),
        ("**", "tag:v1", false),
        ("tag:v*", "tag:v1", true),
        ("tag:v*", "v1", false),
        ("tag:v*", "tag:nightly", false),
    ] {
        assert_eq!(includes_ref(glob, name), expected, "{glob} {name}");
    }
}

#[test]
fn only_a_watched_tag_has_the_trust_and_the_limited_secrets_of_a_branch() {
    let tag = |is_watched: bool| RunRef::Tag {
        name: "v1".to_owned(),
        is_watched,
    };
    let text = STEPS.replace(
        "run: first",
        "{ run: first, secrets: [{ name: db, env: DB }] }",
    );
    for (reference, is_trusted) in [
        (tag(true), true),
        (tag(false), false),
        (RunRef::Commit, false),
    ] {
        let mut world = farm();
        world.farm(secret_values::store("k", "v", Some("tag:v*")));
        let spec = &world.ledger.repositories().get("web").expect("there").spec;
        let commit = "c1".to_owned();
        let submit = SubmitRun {
            repository: Some(name("web")),
            origin: RefHead { commit, reference }.origin(spec, None),
            ..submission(b"")
        };
        let command = Command::SubmitRun(submit);
        assert_eq!(command.since(), 4);
        let CommandReply::Run(run) = world.farm(command) else {
            panic!("no run")
        };
        let token = world.read_pipeline(run, &text);
        let assignment = world.ledger.assignment(token).expect("live");
        let WorkOrder::Bake { trust, .. } = &assignment.work else {
            panic!("no bake")
        };
        assert_eq!(*trust == TrustScope::Protected, is_trusted);
        assert_eq!(
            world.ledger.secrets_for(&assignment).is_empty(),
            !is_trusted
        );
    }
}
