//! What an approver sees, and corrections before a rollout begins.

use super::script::*;
use crate::state::tests::*;

fn set_url(world: &mut World, url: &str) {
    let policy = "rollout: { gates: [{ approval: { when: before, people: 2 } }] }";
    declare(
        world,
        &format!("{policy}, settings: {{ env: {{ URL: {url} }} }}"),
    );
    world.settle();
}

fn with_url() -> World {
    let mut world = running(1);
    declare(&mut world, "settings: { env: { URL: old } }");
    world.settle();
    set_url(&mut world, "old");
    world
}

fn shown(world: &World) -> Vec<String> {
    let rollout = open(world);
    let [old, new] = [rollout.settings.from, rollout.settings.to]
        .map(|number| world.ledger.revision(&rollout.fleet, number));
    prod(world).describe_values(old, new)
}

#[test]
fn a_correction_replaces_a_waiting_rollout_and_its_approvals() {
    for version in [1, 2] {
        let mut world = with_url();
        if version == 2 {
            deploy(&mut world, "c2");
        }
        set_url(&mut world, "sandbox");
        steer(&mut world, "bob", RolloutControl::Approve).expect("approved");
        set_url(&mut world, "live");
        edit(&mut world, |spec| spec.serve = Some(ServeSpec { port: 81 }));
        assert_eq!(
            shown(&world),
            [
                r#"changes env.URL: "old" -> "live""#,
                "changes serve.port: 80 -> 81"
            ]
        );
        assert!(open(&world).approvals().is_empty());
        let accepted = ["ann", "bob", "cy"]
            .map(|user| steer(&mut world, user, RolloutControl::Approve).is_ok());
        assert_eq!(accepted, [false, true, true]);
        world.settle();
        assert_eq!(serving(&world), [version; 3]);
        assert!(world.ledger.unreleased_changes(prod(&world)).is_empty());
        assert!(world.ledger.runs().is_empty() && prod(&world).active.is_none());
    }
}

#[test]
fn undoing_a_change_withdraws_its_waiting_rollout() {
    let mut world = with_url();
    set_url(&mut world, "sandbox");
    set_url(&mut world, "old");
    assert!(prod(&world).active.is_none() && prod(&world).releases.blocked.is_empty());
}

#[test]
fn too_few_approvers_are_told_the_override() {
    let mut world = with_url();
    set_url(&mut world, "live");
    let lines = world.ledger.describe_approvers(open(&world), world.now);
    assert!(
        lines[1].contains("start web-prod web:1 --again --override-policy"),
        "{lines:?}"
    );
}

#[test]
fn the_author_of_a_setting_that_was_rolled_back_does_not_approve_its_return() {
    let mut world = running(1);
    let settings = "settings: { env: { URL: new } }";
    freeze(&mut world, true);
    deploy(&mut world, "c2");
    declare(&mut world, settings);
    freeze(&mut world, false);
    world.settle();
    move_to(&mut world, 1, true);
    world.settle();
    declare(&mut world, &format!("{APPROVAL}, {settings}"));
    for (commit, is_accepted) in [("c3", false), ("c4", true)] {
        deploy(&mut world, commit);
        assert_eq!(
            steer(&mut world, "ann", RolloutControl::Approve).is_ok(),
            is_accepted
        );
        steer(&mut world, "bob", RolloutControl::Approve).expect("approved");
        world.settle();
    }
}

#[test]
fn a_corrected_rollout_is_not_shown_as_a_failure() {
    let mut world = with_url();
    set_url(&mut world, "sandbox");
    let ended = Rollout {
        phase: RolloutPhase::RolledBack,
        reason: Some(
            oast_model::reason::ReasonCode::SettingsCorrected {
                by: "ann".to_owned(),
            }
            .into(),
        ),
        ..open(&world).clone()
    };
    let status = crate::status::of_rollout(&ended, None);
    assert_eq!(
        (status.state, status.level.as_str()),
        ("cancelled", "inactive")
    );
}
