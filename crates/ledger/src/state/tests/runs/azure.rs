//! What is baked on Azure: who does it, and where it can run.

use crate::state::tests::*;

#[test]
fn an_azure_bake_needs_a_worker_with_azure_access_and_its_image_runs_only_there() {
    let mut world = World::new(3);
    for to in [1, 2] {
        world.farm(Command::RaiseVersion { to });
    }
    world.engine = BakeEngine::AzureVm;
    world.push("c1");
    world.settle();
    let version = world.version(1);
    assert!(
        !world.ledger.versions().contains(&version),
        "nobody can bake it"
    );

    world.reaches.push("azure");
    world.settle();
    assert!(world.ledger.versions().contains(&version));
    assert!(!world.runs_everywhere(&version));
    let record = world.ledger.fleets().get(&fleet(3).name);
    let why = world
        .ledger
        .rollout_blocker(record.expect("a fleet"), &version);
    assert!(
        why.expect("it cannot start there")
            .to_string()
            .contains("was baked on Azure")
    );
}

/// Adds a fleet on Azure that has an extension.
fn add_azure_fleet(world: &mut World) {
    let text = "{ apiVersion: oast/v1, kind: Fleet, name: web-azure, spec: { team: payments, \
        provider: azure, sets: [{ name: a, region: westeurope, count: 1 }], listen: '203.0.113.1:80', \
        serve: { port: 80 }, health: { http: { port: 80 } }, channel: { image: web, channel: other }, \
        azure: { size: Standard_D2s_v5, \
        subnet: /subscriptions/s/resourceGroups/g/providers/Microsoft.Network/virtualNetworks/n/subnets/a, \
        extensions: [{ name: e, publisher: p, type: t, typeHandlerVersion: '1.0' }] } } }";
    let mut resources = resource::parse_resources("fleet.yaml", text)
        .into_result()
        .expect("a fleet");
    world.farm(Command::ApplyResource {
        resource: Box::new(resources.remove(0)),
        expected: None,
    });
}

#[test]
fn publishing_knows_what_the_fleets_of_its_pipeline_need() {
    let mut world = World::new(1);
    world.farm(Command::RaiseVersion { to: VERSION });
    add_azure_fleet(&mut world);
    let mut given = pipeline();
    assert_eq!(world.ledger.guest_needs(&given), Default::default());
    given.rollout[0].fleet = name("web-azure");
    assert_eq!(
        world.ledger.guest_needs(&given).vm_agent,
        ["`azure.extensions` of fleet web-azure"]
    );
}

#[test]
fn an_upgraded_farm_names_the_agent_key_until_the_next_version() {
    let mut world = World::new(1);
    world.farm(Command::RaiseVersion { to: 3 });
    world.push("c1");
    world.settle();
    add_azure_fleet(&mut world);
    let is_named = |world: &World| {
        let fleet = world.ledger.fleets().get("web-azure").expect("a fleet");
        let notices = world.ledger.changed_defaults(fleet, world.now);
        notices
            .iter()
            .any(|text| text.contains("publish.azure.agent"))
    };
    assert!(!is_named(&world));
    world.farm(Command::RaiseVersion { to: VERSION });
    assert!(is_named(&world));
    world.push("c2");
    world.settle();
    assert!(!is_named(&world));
}
