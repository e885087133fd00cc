//! An upgraded farm names the settings whose defaults changed.

use oast_model::resource::ReplacePolicy;

use crate::state::tests::*;

fn declare(world: &mut World, spec: resource::FleetSpec) {
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Fleet(spec)),
        expected: None,
    });
}

/// A farm with two fleets of one image, which it first published at this cluster version.
fn published_at_version(to: u32) -> World {
    let mut world = World::new(1);
    world.farm(Command::RaiseVersion { to });
    world.push("c1");
    world.settle();
    let mut second = fleet(1);
    second.name = name("web-staging");
    second.listen = Some(([127, 0, 0, 1], 8081).into());
    declare(&mut world, second);
    world
}

/// The settings that the notices of a fleet name, this many days from now.
fn settings(world: &World, fleet: &str, days: u64) -> Vec<String> {
    let fleet = world.ledger.fleets().get(fleet).expect("a fleet");
    let now = Timestamp::from_millis(world.now.as_millis() + days * 86_400_000);
    let notices = world.ledger.changed_defaults(fleet, now);
    let setting = |notice: &String| notice.split('`').nth(1).expect("a setting").to_owned();
    notices.iter().map(setting).collect()
}

#[test]
fn an_upgraded_farm_names_each_changed_default_until_it_is_settled() {
    let mut world = published_at_version(3);
    assert!(settings(&world, "web-prod", 0).is_empty());
    world.farm(Command::RaiseVersion { to: VERSION });
    assert_eq!(
        settings(&world, "web-prod", 100),
        [
            "health.replaceAfter",
            "bake.packer.user: root",
            "parallel: true"
        ]
    );
    assert_eq!(settings(&world, "web-staging", 0), ["health.replaceAfter"]);

    let mut confirmed = fleet(1);
    confirmed.health.replace_after = Some(ReplacePolicy::Never);
    declare(&mut world, confirmed);
    world.push("c2");
    world.settle();
    assert_eq!(settings(&world, "web-prod", 29), ["parallel: true"]);
    assert!(settings(&world, "web-prod", 31).is_empty());
}

#[test]
fn a_new_farm_has_no_changed_defaults() {
    let world = published_at_version(VERSION);
    assert!(settings(&world, "web-staging", 0).is_empty());
}

#[test]
fn only_a_fleet_that_was_created_with_the_default_replaces_unhealthy_instances() {
    let replaces = |world: &World, fleet: &str| {
        let fleet = world.ledger.fleets().get(fleet).expect("a fleet");
        fleet.replace_after().is_some()
    };
    for (published_at, upgrades, expected) in
        [(3, [5, 5], false), (3, [4, 5], false), (4, [4, 5], true)]
    {
        let mut world = published_at_version(published_at);
        for to in upgrades {
            world.farm(Command::RaiseVersion { to });
        }
        world.resize(2);
        assert_eq!(
            replaces(&world, "web-prod"),
            expected,
            "{published_at} {upgrades:?}"
        );
        let mut chosen = fleet(2);
        chosen.health.replace_after = Some(ReplacePolicy::After(TimeSpan::from_secs(60)));
        declare(&mut world, chosen);
        let mut new = fleet(1);
        (new.name, new.listen) = (name("web-new"), None);
        declare(&mut world, new);
        assert!(replaces(&world, "web-prod") && replaces(&world, "web-new"));
    }
}
