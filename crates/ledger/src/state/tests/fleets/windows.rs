//! What the keys of a fleet mean for a version with Windows services.

use std::collections::BTreeSet;

use oast_model::pipeline::{AppService, AppSpec};
use oast_model::resource::FleetSpec;
use oast_model::resource::file::resource_schema;

use crate::state::FleetRecord;
use crate::state::tests::*;

/// The keys that only the farm and the provider act on, whatever an instance runs.
const INDEPENDENT: &str = "team provider sets listen domains drain channel drift azure local health scale \
    health.interval health.timeout health.healthyAfter health.unhealthyAfter health.replaceAfter \
    scale.prometheus scale.scaleInAfter scale.warmup scale.window";
/// Keys, a fleet that uses them, and a part of the refusal if there is one.
const KEYS: [(&str, &str, &str); 13] = [
    ("serve", "serve: { port: 80 }", ""),
    ("health.http", "health: { http: { port: 80 } }", ""),
    ("health.tcp", "", ""),
    ("serve", "health: { interval: 1s }", "add `health.http`"),
    (
        "health.command",
        "health: { command: dir }",
        "replace `health.command`",
    ),
    ("scale.cpu", "scale: { cpu: 60% }", "replace `scale.cpu`"),
    (
        "scale.schedule",
        "scale: { schedule: [{ opens: '0 8 * * *', for: 1h, count: 2 }] }",
        "",
    ),
    ("metrics", "metrics: { port: 80 }", "remove `metrics`"),
    ("workers", "workers: {}", "remove `workers`"),
    ("hooks jobs services rollout", "services: [web]", ""),
    (
        "settings",
        "settings: { env: { A: b, a: c } }",
        "only in case",
    ),
    (
        "settings",
        "settings: { env: { oast_files: b } }",
        "in any case",
    ),
    (
        "settings",
        "settings: { files: { aux.json: b } }",
        "reserves for a device",
    ),
];

fn fleet_with(keys: &str) -> FleetSpec {
    let has_check = keys.contains("health") || keys.contains("serve:");
    let check = if has_check {
        ""
    } else {
        "health: { tcp: { port: 80 } },"
    };
    let most = if keys.starts_with("scale") || keys.starts_with("workers") {
        ", maxCount: 3"
    } else {
        ""
    };
    let text = format!(
        "{{ apiVersion: oast/v1, kind: Fleet, name: web-prod, spec: {{ team: payments, provider: azure, \
         azure: {{ size: Standard_B2s, subnet: /subscriptions/s/resourceGroups/g/providers/Microsoft.Network/virtualNetworks/n/subnets/s }}, \
         sets: [{{ name: a, region: eastus, count: 1{most} }}], channel: {{ image: web, channel: candidate }}, {check} {keys} }} }}"
    );
    match resource::parse_resources("farm.yaml", &text)
        .into_result()
        .map(|mut all| all.remove(0))
    {
        Ok(Resource::Fleet(spec)) => spec,
        other => panic!("{keys}: {other:?}"),
    }
}

#[test]
fn every_key_of_a_fleet_works_on_windows_or_is_refused_with_the_alternative() {
    let mut world = World::of_version(5);
    world.commands.app = Some(Box::new(AppSpec {
        workdir: Some(r"C:\shop".to_owned()),
        services: [("web".to_owned(), AppService::of_command("shop.exe"))].into(),
        ..AppSpec::default()
    }));
    world.rollouts.clear();
    world.push("c1");
    world.settle();
    let version = world.version(1);
    assert!(world.ledger.has_windows_app(&version) && !world.ledger.has_daemon(&version));
    let mut fleet = FleetRecord::clone(world.ledger.fleets().get("web-prod").expect("a fleet"));
    assert_eq!(world.ledger.polled_versions(&fleet, None), []);
    fleet.good = Some(version.clone());
    assert_eq!(
        world.ledger.polled_versions(&fleet, None),
        std::slice::from_ref(&version)
    );
    for (_, keys, expected) in KEYS {
        let spec = fleet_with(keys);
        let health = world.ledger.health_mismatch(&spec, &version);
        let refusal = health.map(|reason| reason.to_string());
        let refusal = refusal.or_else(|| spec.settings.windows_obstacle(0));
        assert_eq!(
            refusal.is_some(),
            !expected.is_empty(),
            "{keys}: {refusal:?}"
        );
        assert!(refusal.unwrap_or_default().contains(expected), "{keys}");
    }
    let too_large = fleet_with("").settings.windows_obstacle(65 << 10);
    assert!(too_large.expect("refused").contains("exceed 64 KiB"));

    let schema = resource_schema();
    let fleet = &schema["allOf"][0]["then"]["properties"]["spec"];
    let mut all = BTreeSet::new();
    for (prefix, part) in [
        ("", fleet),
        ("health.", &fleet["properties"]["health"]),
        ("scale.", &fleet["properties"]["scale"]),
    ] {
        let keys = part["properties"].as_object().expect("keys").keys();
        all.extend(keys.map(|key| format!("{prefix}{key}")));
    }
    let listed = KEYS.iter().map(|(keys, ..)| *keys).chain([INDEPENDENT]);
    let listed = listed.flat_map(str::split_whitespace).map(str::to_owned);
    assert_eq!(BTreeSet::from_iter(listed), all);
}
