//! A team that takes the name of a deleted one.

use oast_model::principal::RoleGrant;
use oast_model::resource::ResourceKind;

use super::boundary::{apply, of};
use crate::state::tests::runs::cache::{bake_commit, chain, reuses};
use crate::state::tests::runs::revoked::{STEPS, admin};
use crate::state::tests::*;

const WITH_CACHE: &str = "run: { command: first, caches: [/root/.cache] }";

fn create(world: &mut World) {
    let team = Resource::Team(resource::TeamSpec::new(name("ads")));
    apply(world, Principal::farm(), team).expect("created");
}

/// Cancels the open runs and deletes the team.
fn delete(world: &mut World) {
    for run in world.ledger.runs().keys().copied().collect::<Vec<_>>() {
        let reason = String::new();
        world.farm(Command::CancelRun { run, reason });
    }
    world.farm(Command::DeleteResource {
        kind: ResourceKind::Team,
        name: "ads".into(),
    });
}

#[test]
fn the_history_of_a_predecessor_needs_a_farm_wide_role() {
    let mut world = World::of_version(4);
    create(&mut world);
    let old = world.ledger.seq().next();
    let reaches = |world: &World, who: &Principal, verb, seq| {
        world.ledger.may_reach(who, verb, &name("ads"), seq)
    };
    assert!(reaches(&world, &of("ads"), AccessVerb::Run, old));
    delete(&mut world);
    create(&mut world);
    // A change of the team does not move its start.
    let new = world.ledger.seq().next();
    let mut changed = resource::TeamSpec::new(name("ads"));
    changed.weight = 2;
    world.resize(2);
    apply(&mut world, Principal::farm(), Resource::Team(changed)).expect("changed");

    assert!(!reaches(&world, &of("ads"), AccessVerb::View, old));
    assert!(reaches(&world, &of("ads"), AccessVerb::Run, new));
    assert!(!reaches(&world, &of("payments"), AccessVerb::View, new));
    let mut auditor = of("ads");
    auditor.more.push(RoleGrant {
        role: TeamRole::Viewer,
        team: None,
    });
    assert!(reaches(&world, &auditor, AccessVerb::View, old));
    assert!(!reaches(&world, &auditor, AccessVerb::Run, old), "no shell");
    let farm_admin = admin(TeamRole::Admin, None);
    assert!(reaches(&world, &farm_admin, AccessVerb::Run, old));
}

#[test]
fn a_recreated_team_reuses_only_the_layers_that_all_teams_share() {
    let text = STEPS.replace("run: first", WITH_CACHE);
    // The predecessor may have been deleted before the upgrade, and built before sections existed.
    for (version, has_base) in [(2, false), (3, true), (4, true)] {
        let (mut world, layers) = (World::of_version(version), chain());
        create(&mut world);
        let token = bake_commit(&mut world, "ads", &text);
        world.steps(token, &layers.each_ref());
        assert_eq!(reuses(&mut world, "ads", &text, &layers), [true; 3]);
        delete(&mut world);
        world.farm(Command::RaiseVersion { to: 4 });
        create(&mut world);
        let found = reuses(&mut world, "ads", &text, &layers);
        assert_eq!(found, [has_base, false, false], "version {version}");
    }
}

#[test]
fn only_a_recreated_team_gets_other_worker_caches_and_needs_a_current_worker() {
    let mut world = World::of_version(4);
    let mut owners = Vec::new();
    for is_recreated in [false, true, true] {
        create(&mut world);
        let token = bake_commit(&mut world, "ads", STEPS);
        let assignment = world.ledger.assignment(token).expect("leased");
        let task = world.ledger.tasks().get(&assignment.task).expect("open");
        let required = world.ledger.required_features(task);
        let is_required = required.iter().any(|one| one == Feature::RecreatedTeams);
        assert_eq!(is_required, is_recreated);
        assert_eq!(assignment.cache_owner.is_some(), is_recreated);
        assert!(!owners.contains(&assignment.cache_owner));
        owners.push(assignment.cache_owner);
        delete(&mut world);
    }
}
