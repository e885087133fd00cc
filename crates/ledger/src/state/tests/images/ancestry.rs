//! Revocations follow ancestry, and unused versions and channels can be deleted.

use crate::state::tests::runs::revoked::{admin, image, layer};
use crate::state::tests::*;

const DEBIAN: &str = "debian-12";
const ON_GOLDEN: &str = "{ image: golden, channel: stable }";
const COPY_TOOL: &str = "{ copy: { image: tool, channel: stable, from: /bin/tool, to: /bin/ } }";

fn text(name: &str, from: &str, steps: &str) -> String {
    format!(
        "apiVersion: oast/v1\nname: {name}\nteam: payments\ntriggers: [{{ git: {{}} }}]\nbake:\n  from: {from}\n  steps: [{steps}]\npublish: {{ image: {name}, channel: stable }}\n"
    )
}

/// Ends a bake with layers of these names, and publishes its image.
fn finish(world: &mut World, (run, token): (RunId, LeaseToken), layers: &[&str]) {
    let layers: Vec<CachedLayer> = layers.iter().map(|key| layer(key, None, "")).collect();
    let open = world.ledger.runs().get(&run).expect("open");
    let baked = BakedImage {
        base: open.pipeline.as_ref().expect("read").bake.from.to_string(),
        ..image(&layers.iter().collect::<Vec<_>>())
    };
    world.end_task(token, WorkOutput::Baked(baked));
    let token = world.lease(run);
    world.end_task(token, WorkOutput::Published);
}

fn publish(world: &mut World, name: &str, from: &str, steps: &str, layers: &[&str]) {
    let bake = world.bake(&text(name, from, steps));
    finish(world, bake, layers);
}

fn ask(world: &mut World, command: Command) -> Result<CommandReply, CommandRejection> {
    world.ask(admin(TeamRole::Admin, None), None, command)
}

fn revoke(world: &mut World, version: &str) {
    let (version, reason) = (name(version), Some("CVE".to_owned()));
    ask(world, Command::RevokeVersion { version, reason }).expect("revoked");
}

fn restore(world: &mut World, version: &str) -> Result<CommandReply, CommandRejection> {
    let (version, reason) = (name(version), None);
    ask(world, Command::RevokeVersion { version, reason })
}

/// Deletes a version or a channel.
fn delete(world: &mut World, what: &str) -> Result<(), String> {
    let command = match what.split_once('@') {
        Some((image, channel)) => Command::DeleteChannel {
            image: name(image),
            channel: name(channel),
        },
        None => Command::DeleteVersion {
            version: name(what),
            keep_copies: false,
        },
    };
    ask(world, command).map(drop).map_err(|why| why.to_string())
}

fn revoked(world: &World) -> Vec<String> {
    let versions = world.ledger.versions().iter();
    let marked = versions.filter(|(_, record)| record.revoked.is_some());
    marked.map(|(version, _)| version.to_string()).collect()
}

/// `app:1` is on `golden:1`. `golden:2` has lost a step, and `app:2` is on it. `bare:1` has no steps.
fn family(version: u32) -> World {
    let mut world = World::of_version(version);
    publish(&mut world, "golden", DEBIAN, "", &["os", "a", "b"]);
    publish(&mut world, "app", ON_GOLDEN, "", &["os", "a", "b", "app"]);
    publish(&mut world, "golden", DEBIAN, "", &["os", "a"]);
    publish(&mut world, "app", ON_GOLDEN, "", &["os", "a", "app"]);
    publish(&mut world, "bare", DEBIAN, "", &["os"]);
    world.farm(Command::RaiseVersion { to: 4 });
    world
}

#[test]
fn only_versions_that_named_a_revoked_one_follow_it_whether_or_not_that_was_recorded() {
    for version in [3, 4] {
        for (named, expected) in [
            ("golden:1", &["app:1", "golden:1"][..]),
            ("golden:2", &["app:2", "golden:2"]),
            ("bare:1", &["bare:1"]),
        ] {
            let mut world = family(version);
            revoke(&mut world, named);
            assert_eq!(revoked(&world), expected, "published at version {version}");
            assert_eq!(
                restore(&mut world, expected[0]).is_ok(),
                expected.len() == 1
            );
            restore(&mut world, named).expect("restored");
            assert_eq!(revoked(&world), [""; 0]);
        }
    }
}

#[test]
fn a_version_that_the_old_rule_revoked_for_its_layers_can_be_restored() {
    let mut world = World::of_version(3);
    publish(&mut world, "golden", DEBIAN, "", &["os", "a", "b"]);
    publish(&mut world, "app", ON_GOLDEN, "", &["os", "a", "b", "app"]);
    publish(&mut world, "golden", DEBIAN, "", &["os", "a"]);
    revoke(&mut world, "golden:2");
    assert_eq!(revoked(&world), ["app:1", "golden:1", "golden:2"]);
    world.farm(Command::RaiseVersion { to: 4 });
    restore(&mut world, "golden:1").expect("it does not build on golden:2");
    assert_eq!(revoked(&world), ["golden:2"]);
}

/// `tool:1` is on `golden:1`, and `app:1` copies from it.
fn with_copy() -> World {
    let mut world = World::of_version(4);
    publish(&mut world, "golden", DEBIAN, "", &["os", "golden"]);
    publish(&mut world, "tool", ON_GOLDEN, "", &["os", "golden", "tool"]);
    publish(&mut world, "app", DEBIAN, COPY_TOOL, &["os", "copied"]);
    world
}

#[test]
fn a_revocation_follows_copies_even_through_a_deleted_version() {
    let mut world = with_copy();
    revoke(&mut world, "tool:1");
    assert_eq!(revoked(&world), ["app:1", "tool:1"]);
    assert!(restore(&mut world, "app:1").is_err());
    delete(&mut world, "tool@stable").expect("no fleet follows it");
    delete(&mut world, "tool:1").expect("a copy does not need it");
    assert_eq!(revoked(&world), ["app:1"]);
    restore(&mut world, "app:1").expect("the revocation is its own now");
    revoke(&mut world, "golden:1");
    assert_eq!(revoked(&world), ["app:1", "golden:1"]);
}

#[test]
fn a_revoked_layer_marks_the_versions_that_copied_from_it() {
    let mut world = with_copy();
    let command = Command::RevokeLayer {
        layer: layer("tool", None, "").manifest,
        reason: "poisoned".into(),
    };
    ask(&mut world, command).expect("revoked");
    assert_eq!(revoked(&world), ["app:1", "tool:1"]);
    assert!(restore(&mut world, "app:1").is_err());
}

#[test]
fn a_bake_keeps_the_version_that_it_was_leased_with() {
    let mut world = with_copy();
    let bake = world.bake(&text("app", DEBIAN, COPY_TOOL));
    publish(&mut world, "tool", DEBIAN, "", &["os", "tool 2"]);
    let work = world.ledger.assignment(bake.1).expect("a live lease").work;
    assert_eq!(work.named_images()[0].version, name("tool:1"));
    let refusal = delete(&mut world, "tool:1").expect_err("in use");
    assert!(refusal.contains("uses it"), "{refusal}");
    finish(&mut world, bake, &["os", "copied"]);
    revoke(&mut world, "tool:2");
    assert_eq!(revoked(&world), ["tool:2"]);
}

#[test]
fn an_image_is_not_published_if_its_parent_was_revoked_during_the_bake() {
    let mut world = with_copy();
    let bake = world.bake(&text("late", DEBIAN, COPY_TOOL));
    revoke(&mut world, "tool:1");
    finish(&mut world, bake, &["os", "copied"]);
    assert!(!world.ledger.images().contains("late"));
}

#[test]
fn every_unused_version_can_be_deleted_and_the_last_one_frees_the_name() {
    for version in [3, 4] {
        let mut world = family(version);
        publish(&mut world, "bare", DEBIAN, "", &["os"]);
        let refusal = delete(&mut world, "golden:1").expect_err("a base");
        assert!(refusal.contains("app:1 builds on it"), "{refusal}");
        let refusal = delete(&mut world, "bare:2").expect_err("in a channel");
        assert!(
            refusal.contains("oast image delete bare@stable"),
            "{refusal}"
        );
        for what in ["bare:1", "bare@stable", "bare:2", "app:1", "golden:1"] {
            assert_eq!(delete(&mut world, what), Ok(()), "{what}");
        }
        assert!(delete(&mut world, "bare@stable").is_err());
        assert_eq!(world.ledger.owner_of(ScopedKind::Image, "bare"), None);
        let key = world
            .ledger
            .key_for(ScopedKind::Image, &name("ads"), "bare");
        assert_eq!(key, "bare");
    }
}

#[test]
fn a_fleet_keeps_its_channel_its_version_and_its_rollback_target() {
    let mut world = World::of_version(4);
    for commit in ["c1", "c2", "c3"] {
        world.push(commit);
        world.settle();
    }
    publish(&mut world, "typo", DEBIAN, "", &["os"]);
    for what in ["web@candidate", "web:3", "web:2"] {
        assert!(delete(&mut world, what).is_err(), "{what}");
    }
    let has_result = |world: &World| {
        let fleet = world.ledger.fleets().get("web-prod").expect("the fleet");
        fleet.track.knows(&world.version(1))
    };
    assert!(has_result(&world));
    assert_eq!(delete(&mut world, "web:1"), Ok(()));
    assert!(!has_result(&world));
    let channel = Command::DeleteChannel {
        image: name("typo"),
        channel: name("stable"),
    };
    let denied = world.ask(admin(TeamRole::Operator, None), None, channel);
    assert!(matches!(denied, Err(CommandRejection::Denied(_))));
    let release = |image: &str| Command::ReleaseName {
        kind: RetainedKind::Image,
        name: image.to_owned(),
        keep_copies: false,
    };
    assert!(ask(&mut world, release("web")).is_err());
    assert_eq!(ask(&mut world, release("typo")), Ok(CommandReply::Done));
    assert!(!world.ledger.images().contains("typo"));
}
