//! What a run reports before its bake.

use super::*;

/// Reads a run's pipeline, and examines the run before its bake.
fn obstacles_before_bake(world: &mut World, run: RunId) -> Vec<String> {
    world.work();
    let run = world.ledger.runs().get(&run).expect("open");
    assert!(run.pipeline.is_some() && run.image().is_none());
    world
        .ledger
        .examine_run(run, world.now, &|_| Some(world.seen.clone()))
}

#[test]
fn a_policy_that_excludes_uploads_is_reported_before_the_bake_and_earlier_fleets_still_deploy() {
    let mut world = farm(&[TRIAL, LIVE], "after: { fleet: trial, for: 1m }");
    let CommandReply::Run(run) = world.farm(Command::SubmitRun(submission(b"local"))) else {
        panic!("no run")
    };
    let expected = "the policy of fleet `web-prod` excludes web:1: it was built from uploaded \
                    files; push a commit";
    assert_eq!(obstacles_before_bake(&mut world, run), [expected]);
    while world.work() {}
    assert_eq!(world.active_on(TRIAL).expect("a rollout").to.number, 1);
}

#[test]
fn a_preceding_fleet_is_an_obstacle_only_if_the_run_does_not_reach_it_first() {
    for (fleets, count) in [
        (&[TRIAL, LIVE][..], 0),
        (&["web-prod*", "trial*"], 0),
        (&[LIVE, TRIAL], 1),
        (&[LIVE], 1),
    ] {
        let mut world = farm(fleets, "after: { fleet: trial, for: 1m }");
        let run = world.push("c1");
        let obstacles = obstacles_before_bake(&mut world, run);
        assert_eq!(obstacles.len(), count, "{fleets:?}: {obstacles:?}");
    }
}

#[test]
fn an_uploaded_base_is_reported_before_the_bake() {
    let mut world = farm(&[TRIAL, LIVE], "after: { fleet: trial, for: 1m }");
    let rollouts = std::mem::take(&mut world.rollouts);
    world.build("base", None);
    world.publish_upload();
    world.rollouts = rollouts;
    world.build("web", Some("base"));
    let run = world.push("c1");
    let obstacles = obstacles_before_bake(&mut world, run);
    assert!(
        obstacles.concat().contains("it contains base:1"),
        "{obstacles:?}"
    );
}

#[test]
fn the_findings_of_a_cloud_are_reported_before_the_bake_if_they_concern_the_image() {
    use oast_model::fleet::FleetFinding;
    let mut world = farm(&[LIVE], "");
    let of_services = FleetFinding {
        only_with_daemon: true,
        ..FleetFinding::warning("no init", "delegate")
    };
    world.seen.findings = vec![FleetFinding::blocker("no quota", "raise it"), of_services];
    let run = world.push("c1");
    assert_eq!(
        obstacles_before_bake(&mut world, run),
        ["fleet `web-prod`: no quota: raise it"]
    );
}
