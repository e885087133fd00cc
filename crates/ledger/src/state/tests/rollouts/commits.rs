//! Runs and approvals in the order of commits.

use oast_model::commits::{CommitGraph, parse_log};
use oast_model::task::{EndStatus, RunRef};

use super::script::*;
use crate::state::tests::farm::restore::{back_up, decide, restore};
use crate::state::tests::*;

/// `c1` to `c3` follow each other, `fix` replaces `c2`, and `far` is unrelated.
fn after_pushes(commits: &[&str]) -> World {
    let log = "c3 c2\0mia\nc2 c1\0Bob <bob>\0Cy <cy>\nfix c1\0bob\nc1 \0dee\nfar \0dee";
    let mut world = running(0);
    world.commit_graph = Some(CommitGraph::of(&parse_log(log)));
    commits.iter().for_each(|commit| deploy(&mut world, commit));
    world
}

/// Starts a run as a tag does, or as the retry of a push does.
fn submit(world: &mut World, commit: &str, is_tag: bool) {
    let (branch, reference) = match is_tag {
        true => (
            "tag:v1",
            RunRef::Tag {
                name: "v1".to_owned(),
                is_watched: true,
            },
        ),
        false => ("main", RunRef::Branch),
    };
    let origin = RunOrigin::Git {
        url: "http://127.0.0.1/git/web.git".to_owned(),
        branch: branch.to_owned(),
        commit: commit.to_owned(),
        before: None,
        credentials: None,
        reference,
    };
    world.farm(Command::SubmitRun(SubmitRun {
        repository: Some(name("web")),
        origin,
        ..submission(b"")
    }));
}

/// The commits of the fleet and of its channel.
fn current(world: &World) -> [&str; 2] {
    let channel = world
        .ledger
        .channel(&name("web"), &name("candidate"))
        .expect("published");
    [serving(world)[0], channel].map(|number| {
        let version = world.ledger.versions().get(&world.version(number));
        version
            .and_then(|version| version.commit.as_deref())
            .expect("a commit")
    })
}

#[test]
fn a_tag_or_retry_that_is_not_newer_is_only_published() {
    for (head, commit, is_tag) in [
        ("c3", "c2", true),
        ("c3", "c2", false),
        ("fix", "c2", false),
        ("c3", "far", true),
    ] {
        let mut world = after_pushes(&[head]);
        submit(&mut world, commit, is_tag);
        world.settle();
        assert_eq!(current(&world), [head, head], "{commit}");
        assert!(world.ledger.runs().is_empty());
        move_to(&mut world, 2, false);
        world.settle();
        assert_eq!(current(&world)[0], commit, "a user may deploy it");
    }
}

#[test]
fn tags_that_are_pushed_together_end_on_the_newest_commit() {
    for commits in [["c3", "c2"], ["c2", "c3"]] {
        let mut world = after_pushes(&["c1"]);
        commits
            .iter()
            .for_each(|commit| submit(&mut world, commit, true));
        world.settle();
        assert_eq!(current(&world), ["c3", "c3"]);
    }
}

#[test]
fn a_forced_push_deploys() {
    for head in ["c1", "fix", "far"] {
        assert_eq!(current(&after_pushes(&["c3", head])), [head, head]);
    }
}

#[test]
fn a_forced_push_crosses_no_irreversible_hook() {
    let mut world = after_pushes(&["c1"]);
    declare(&mut world, "hooks: { before: [drop] }");
    deploy(&mut world, "c3");
    for head in ["c2", "fix"] {
        deploy(&mut world, head);
        assert_eq!(current(&world), ["c3", "c3"], "{head}");
    }
    move_to(&mut world, 4, false);
    world.settle();
    assert_eq!(
        world.ledger.crossed_hook(prod(&world), &world.version(4)),
        None
    );
}

#[test]
fn no_author_of_an_added_commit_approves() {
    let mut world = after_pushes(&["c1"]);
    declare(&mut world, APPROVAL);
    deploy(&mut world, "c3");
    let accepted = ["mia", "bob", "cy", "dee"]
        .map(|user| steer(&mut world, user, RolloutControl::Approve).is_ok());
    assert_eq!(accepted, [false, false, false, true]);
}

#[test]
fn no_known_author_approves_for_a_kept_fleet_without_a_stable_version() {
    let mut world = after_pushes(&[]);
    let backup = back_up(&mut world);
    deploy(&mut world, "c1");
    restore(&mut world, &backup);
    decide(&mut world, None, false);
    declare(&mut world, APPROVAL);
    deploy(&mut world, "c3");
    let accepted = ["mia", "bob", "dee", "eve"]
        .map(|user| steer(&mut world, user, RolloutControl::Approve).is_ok());
    assert_eq!(accepted, [false, false, false, true]);
}

#[test]
fn a_queued_forced_push_does_not_cross_a_hook_that_ran_meanwhile() {
    let mut world = after_pushes(&["c1"]);
    declare(&mut world, "hooks: { after: [drop] }");
    freeze(&mut world, true);
    deploy(&mut world, "c3");
    deploy(&mut world, "c2");
    freeze(&mut world, false);
    world.settle();
    assert_eq!(current(&world)[0], "c3");
}

#[test]
fn a_channel_stays_if_all_its_fleets_exclude_the_branch() {
    let mut world = after_pushes(&["c1"]);
    declare(&mut world, "rollout: { sources: { branches: [release] } }");
    deploy(&mut world, "c2");
    assert_eq!(current(&world), ["c1", "c1"]);
}

#[test]
fn a_queued_run_that_turns_out_older_is_only_published() {
    let mut world = after_pushes(&["c3"]);
    freeze(&mut world, true);
    deploy(&mut world, "c1");
    submit(&mut world, "c1", true);
    world.settle();
    let run = prod(&world)
        .requested
        .as_ref()
        .and_then(|it| it.run)
        .expect("it is queued");
    world.farm(Command::AbortRollout {
        rollout: open(&world).id,
        reason: "by mistake".into(),
        errored: false,
    });
    world.settle();
    assert_eq!(
        runs::stages::ended_run(&world, run).ending,
        Some(EndStatus::Succeeded)
    );
    assert_eq!(current(&world)[0], "c3");
}

#[test]
fn an_approver_is_warned_of_a_rejected_commit_a_dropped_one_and_later_settings() {
    let mut world = after_pushes(&["c1", "c2"]);
    move_to(&mut world, 1, true);
    world.settle();
    declare(&mut world, APPROVAL);
    submit(&mut world, "c2", false);
    world.settle();
    deploy(&mut world, "fix");
    declare(
        &mut world,
        &format!("{APPROVAL}, settings: {{ env: {{ URL: new }} }}"),
    );
    assert_eq!(
        world.ledger.approval_warnings(prod(&world), open(&world)),
        [
            "fleet `web-prod` rejected web:2, which has the same commit",
            "a forced push has taken its commit off the branch",
            "it does not bring the fleet's current file, which adds env.URL"
        ]
    );
}

#[test]
fn an_amended_commit_can_be_the_fix_after_an_irreversible_hook() {
    let mut world = after_pushes(&["c1"]);
    declare(&mut world, "hooks: { before: [drop] }");
    world.bad = Some(world.version(2));
    deploy(&mut world, "c2");
    deploy(&mut world, "fix");
    move_to(&mut world, 3, false);
    assert!(open(&world).has_outdated_old_version());
    world.settle();
    assert_eq!(serving(&world), [3, 3, 3]);
}

#[test]
fn an_irreversible_hook_keeps_its_place_when_its_version_has_expired() {
    let mut world = after_pushes(&["c1"]);
    declare(&mut world, "hooks: { before: [drop] }");
    deploy(&mut world, "c2");
    declare(&mut world, "hooks: {}");
    deploy(&mut world, "c3");
    submit(&mut world, "c1", true);
    world.settle();
    let mut ledger = world.ledger.clone();
    ledger.versions.remove(&world.version(2));
    let crosses = [1, 3, 4].map(|number| {
        ledger
            .crossed_hook(prod(&world), &world.version(number))
            .is_some()
    });
    assert_eq!(crosses, [true, false, true]);
}

/// `c2` serves, but the fleet has no target.
fn after_abort_on_revoked_version() -> World {
    let mut world = after_pushes(&["c2"]);
    abort_on_revoked_version(&mut world);
    world
}

fn abort_on_revoked_version(world: &mut World) {
    declare(world, APPROVAL);
    deploy(world, "c3");
    world.farm(Command::RevokeVersion {
        version: world.version(1),
        reason: Some("a flaw".to_owned()),
    });
    world.farm(Command::AbortRollout {
        rollout: open(world).id,
        reason: "by mistake".into(),
        errored: false,
    });
    world.settle();
    declare(world, "hooks: {}");
    assert_eq!(prod(world).target, None);
}

#[test]
fn a_retry_stays_behind_a_revoked_version_that_still_serves() {
    let mut world = after_abort_on_revoked_version();
    submit(&mut world, "c1", false);
    world.settle();
    assert_eq!(prod(&world).target, None);
    submit(&mut world, "c3", false);
    world.settle();
    assert_eq!(current(&world)[0], "c3");
}

#[test]
fn settings_that_a_revoked_version_cannot_take_are_unreleased() {
    let mut world = after_abort_on_revoked_version();
    assert!(world.ledger.unreleased_changes(prod(&world)).is_empty());
    declare(&mut world, "settings: { env: { URL: new } }");
    assert_eq!(world.ledger.unreleased_changes(prod(&world)).len(), 1);
}

#[test]
fn a_rejection_claims_no_rollback() {
    let mut world = after_abort_on_revoked_version();
    deploy(&mut world, "fix");
    assert_eq!(
        world.ledger.rejection_warnings(&world.version(2), None),
        ["fleet `web-prod` rejected web:2"]
    );
    let start = Command::BeginRollout {
        fleet: name("web-prod"),
        version: Some(world.version(2)),
        by_hand: ByHand::default(),
    };
    let refusal = act(&mut world, "ann", start)
        .expect_err("blocked")
        .to_string();
    assert!(refusal.starts_with("web:2 was rejected"), "{refusal}");
}

#[test]
fn a_slow_run_without_commit_order_stays_behind_a_revoked_version_that_still_serves() {
    let mut world = running(0);
    let slow = world.push("c1");
    world.work();
    let token = world.lease(slow);
    deploy(&mut world, "c2");
    abort_on_revoked_version(&mut world);
    world.farm(Command::ExpireLease {
        token,
        reason: "silent".into(),
    });
    world.settle();
    assert!(world.ledger.versions().get(&world.version(3)).is_some());
    assert_eq!(prod(&world).target, None);
}

#[test]
fn a_restored_version_takes_settings_again() {
    let mut world = after_abort_on_revoked_version();
    world.farm(Command::RevokeVersion {
        version: world.version(1),
        reason: None,
    });
    let mut spec = prod(&world).spec.clone();
    spec.serve = Some(ServeSpec { port: 81 });
    let note = world.ledger.settings_delay_note(prod(&world), &spec, false);
    assert!(
        note.as_ref()
            .is_some_and(|note| note.ends_with("oast rollout start web-prod web:1")),
        "{note:?}"
    );
    edit(&mut world, |stored| *stored = spec);
    move_to(&mut world, 1, false);
    world.settle();
    assert!(world.ledger.unreleased_changes(prod(&world)).is_empty());
}

#[test]
fn no_abort_is_suggested_to_make_room_for_a_revoked_version() {
    let mut world = after_abort_on_revoked_version();
    declare(&mut world, APPROVAL);
    deploy(&mut world, "fix");
    let start = Command::BeginRollout {
        fleet: name("web-prod"),
        version: Some(world.version(1)),
        by_hand: ByHand::default(),
    };
    let refusal = act(&mut world, "ann", start)
        .expect_err("revoked")
        .to_string();
    assert!(refusal.contains("revoked"), "{refusal}");
}

#[test]
fn no_retry_is_suggested_for_a_revoked_first_version() {
    let mut world = running(0);
    declare(&mut world, APPROVAL);
    deploy(&mut world, "c1");
    world.farm(Command::AbortRollout {
        rollout: open(&world).id,
        reason: "no quota".into(),
        errored: true,
    });
    let suggests_retry = |world: &World| {
        let note = world
            .ledger
            .settings_delay_note(prod(world), &prod(world).spec, false);
        note.expect("no stable release")
            .contains("oast rollout retry")
    };
    assert!(suggests_retry(&world));
    world.farm(Command::RevokeVersion {
        version: world.version(1),
        reason: Some("a flaw".to_owned()),
    });
    assert!(!suggests_retry(&world));
}

#[test]
fn a_fleet_without_a_target_is_not_said_to_run_its_revoked_version() {
    let world = after_abort_on_revoked_version();
    for observation in [None, Some(&ObservedFleet::default())] {
        let status =
            crate::status::of_fleet(&world.ledger, prod(&world), observation, None, world.now);
        let reason = status.summary.reason;
        assert!(
            reason.contains("its stable version web:1 is revoked"),
            "{reason}"
        );
        assert!(!reason.contains("runs"), "{reason}");
    }
}
