//! Ports, checks and connections as part of a release.

use super::script::*;
use crate::state::tests::*;

fn move_port(world: &mut World) {
    edit(world, |spec| spec.serve = Some(ServeSpec { port: 81 }));
}

/// The good release, and the port that a repair gives its instances.
fn repaired(world: &World) -> String {
    let release = prod(world).good_release().expect("it runs");
    let spec = world.ledger.fleet_of_batch(prod(world), Some(&release));
    format!("{release} {}", spec.served_port().expect("it serves"))
}

fn restart(world: &mut World) {
    world.farm(Command::RestartFleet {
        fleet: name("web-prod"),
        instances: BTreeSet::new(),
        reason: String::new(),
    });
}

#[test]
fn a_changed_port_comes_with_the_next_version_and_leaves_with_it() {
    for has_app in [true, false] {
        let mut world = running(0);
        world.commands.app.take_if(|_| !has_app);
        deploy(&mut world, "c1");
        move_port(&mut world);
        assert!(!world.reconcile(), "the change alone replaces nothing");
        assert_eq!(repaired(&world), "web:1 80");
        assert_eq!(
            world.ledger.unreleased_changes(prod(&world))[0].to_string(),
            "changes serve"
        );
        deploy(&mut world, "c2");
        assert_eq!(repaired(&world), "web:2+1 81");
        move_to(&mut world, 1, true);
        world.settle();
        restart(&mut world);
        world.settle();
        assert_eq!(repaired(&world), "web:1 80");
    }
}

#[test]
fn a_restart_brings_the_declared_port_unless_that_was_rolled_back() {
    let mut world = running(1);
    move_port(&mut world);
    restart(&mut world);
    assert!(!open(&world).skips_waits(), "it has a canary");
    world.settle();
    assert_eq!(repaired(&world), "web:1+1 81");
    move_to(&mut world, 1, true);
    world.settle();
    restart(&mut world);
    world.settle();
    assert_eq!(repaired(&world), "web:1 80");
    deploy(&mut world, "c2");
    assert_eq!(repaired(&world), "web:2+1 81");
}

#[test]
fn on_azure_only_the_canary_gets_the_new_check() {
    let mut world = running(0);
    world.reaches.push("azure");
    edit(&mut world, |spec| spec.provider = ProviderKind::Azure);
    deploy(&mut world, "c1");
    declare(&mut world, APPROVAL);
    let old = prod(&world).spec.profile();
    move_port(&mut world);
    deploy(&mut world, "c2");
    let others = [name("a-1"), name("a-2")].into();
    assert_eq!(
        prod(&world).checks.groups,
        [
            (old, others),
            (prod(&world).spec.profile(), [name("a-0")].into())
        ]
    );
}

#[test]
fn another_port_does_not_bring_back_settings_that_failed() {
    let mut world = running(1);
    declare(&mut world, "settings: { env: { FAULT: always } }");
    world.settle();
    move_port(&mut world);
    deploy(&mut world, "c2");
    assert_eq!(repaired(&world), "web:2+2 81");
}

#[test]
fn a_set_that_is_renamed_during_a_restart_serves_until_its_successor_does() {
    let mut world = running(1);
    restart(&mut world);
    edit(&mut world, |spec| spec.sets[0].name = name("b"));
    while world.reconcile() || world.work() {
        assert!(serving(&world).len() >= 3);
    }
    assert_eq!(world.seen.instances.len(), 6, "nothing is deleted");
}

#[test]
fn running_daemons_get_added_metrics_but_no_changed_check() {
    let mut world = running(1);
    edit(&mut world, |spec| {
        spec.metrics =
            serde_json::from_str(r#"{"port": 80, "path": "/metrics"}"#).expect("an endpoint")
    });
    assert!(!world.ledger.keeps_probes(prod(&world)));
    edit(&mut world, |spec| {
        (spec.health.http, spec.health.command) = (None, Some("false".to_owned()))
    });
    assert!(world.ledger.keeps_probes(prod(&world)));
}
