//! Members of two versions store the same for a released key whose default has changed.

use serde_json::json;

use crate::state::tests::*;

#[test]
fn disabled_boot_diagnostics_are_accepted_at_once_and_stored_from_version_5() {
    for (cluster_version, expected) in [(2, None), (4, None), (5, Some(false))] {
        let mut world = World::new(1);
        for to in 1..=cluster_version {
            world.farm(Command::RaiseVersion { to });
        }
        let mut spec = fleet(1);
        (spec.name, spec.listen) = (name("cloudy"), None);
        spec.provider = ProviderKind::Azure;
        spec.sets[0].region = Some(name("westeurope"));
        let azure = json!({"size": "Standard_D2s_v5", "subnet": "/subscriptions/s/subnets/a"});
        spec.azure = serde_json::from_value(azure).unwrap();
        spec.azure.as_mut().unwrap().options.vm.boot_diagnostics = Some(false);
        world.farm(Command::ApplyResource {
            resource: Box::new(Resource::Fleet(spec)),
            expected: None,
        });
        let stored = &world
            .ledger
            .fleets
            .get(&name::<FleetName>("cloudy"))
            .unwrap()
            .spec;
        let vm = &stored.azure.as_ref().unwrap().options.vm;
        assert_eq!(vm.boot_diagnostics, expected, "{cluster_version}");
    }
}
