//! Changes that an existing scale set cannot take, and how its instances drain by default.

use std::time::Duration;

use http::Method;
use oast_azure::ArmCall;
use oast_daemon::clock::Clock as _;
use oast_model::resource::AzureInstances;
use oast_model::resource::OrchestrationMode::{Flexible, Uniform};
use oast_worker::fleets::provider::{ErrorKind, FleetProvider as _, SetSpec};
use serde_json::{Value, from_value, json};

use crate::bench::{LONG, REGION};
use crate::farm::Stage;
use crate::options::admin_state;
use crate::site::{TestSite, image, target};
use crate::version;

const SIZE: &str = "Standard_D4s_v3";
const POOL_WRITE: &str = "Microsoft.Network/loadBalancers/backendAddressPools/write";

async fn assert_refused(site: &TestSite<'_>, set: &SetSpec, expected: &str) {
    let before = site.body("ScaleSets/shop").await;
    let result = site.worker.fleets.ensure_set("next", set).await;
    let error = result.expect_err(expected);
    assert_eq!(error.kind, ErrorKind::Permanent);
    assert!(error.reason.contains(expected), "{expected}: {error}");
    assert_eq!(site.body("ScaleSets/shop").await, before);
    site.assert_nothing_rejected();
}

#[tokio::test]
async fn a_uniform_set_refuses_an_image_of_another_security_type_or_plan_before_a_drain() {
    let stage = Stage::new();
    let plan = json!({"plan": {"publisher": "p", "product": "o", "name": "n"}});
    for (options, key) in [
        (json!({"securityType": "TrustedLaunch"}), "securityType"),
        (plan, "plan"),
    ] {
        for (first, next) in [(version(1), image(1)), (image(1), version(1))] {
            let site = TestSite::new(&stage, json!({})).await;
            let accepted = json!({"acceptedPublishers": ["p"]});
            site.farm.bench.tell("subscription", &accepted);
            let published = site.publish(1, &stage.image, &options).await;
            published.expect("published");
            let mut set = site.set(Uniform, SIZE, &json!({}));
            site.deploy(&site.worker, &set, &first, "first").await;
            set.first = Some(next);
            assert_refused(&site, &set, &format!("`bake.azure.{key}`")).await;
        }
    }
}

#[tokio::test]
async fn a_property_that_is_fixed_at_creation_is_refused_by_its_key() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let disk = json!({"lun": 0, "diskSizeGB": 8, "deleteOption": "Delete"});
    let mut set = site.set(Uniform, SIZE, &json!({"dataDisks": [disk]}));
    set.first = Some(version(1));
    site.deploy(&site.worker, &set, &version(1), "first").await;
    let changed = |change: &dyn Fn(&mut AzureInstances)| {
        let mut set = set.clone();
        change(set.azure.as_mut().expect("on Azure"));
        set
    };
    let with = |options: Value| {
        changed(&|azure| azure.options = from_value(options.clone()).expect("options"))
    };
    let mut slow = disk.clone();
    slow["storageAccountType"] = json!("Standard_LRS");
    for (key, set) in [
        (
            "securityType",
            with(json!({"securityType": "TrustedLaunch"})),
        ),
        (
            "osDisk.storageAccountType",
            with(json!({"osDisk": {"storageAccountType": "Standard_LRS"}})),
        ),
        (
            "osDisk.placement",
            with(json!({"osDisk": {"placement": "ResourceDisk"}})),
        ),
        (
            "dataDisks.storageAccountType",
            with(json!({"dataDisks": [slow]})),
        ),
        ("spot", changed(&|azure| azure.spot = true)),
        ("zones", changed(&|azure| azure.zones = vec![1])),
        (
            "subnet",
            changed(&|azure| azure.subnet = azure.subnet.replace("/net/", "/other/")),
        ),
    ] {
        assert_refused(&site, &set, &format!("`azure.{key}`")).await;
    }

    let allowed = changed(&|azure| {
        azure.zones.push(3);
        azure.options.vm.os_disk.disk_size_gb = Some(64);
        azure.options.vm.security_type = Some("Standard".to_owned());
    });
    site.deploy(&site.worker, &allowed, &version(2), "next")
        .await;
    assert_eq!(
        site.body("ScaleSets/shop").await["zones"],
        json!(["2", "3"])
    );
    site.assert_nothing_rejected();
}

#[tokio::test]
async fn a_drain_ends_with_its_interface_update_however_long_that_takes() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let (bench, set) = (&site.farm.bench, site.set(Flexible, SIZE, &json!({})));
    for (slow_ms, expected) in [(0, 0..10), (6000, 10..30)] {
        let seen = site.deploy(&site.worker, &set, &version(1), "a").await;
        let fault = json!({"times": 1, "slowMs": slow_ms});
        bench.fault("PUT", "/networkInterfaces/", fault);
        let began = bench.clock.monotonic();
        let target = target(&format!("drain-{slow_ms}"), Some(&seen));
        site.worker.fleets.drain(&target).await.expect("drained");
        let took = bench.clock.monotonic() - began;
        assert!(expected.contains(&took.as_secs()), "{slow_ms}: {took:?}");
        let interface = site.body("networkInterfaces/shop").await;
        assert_eq!(interface["properties"]["provisioningState"], "Succeeded");
    }
}

/// A pool of a Standard load balancer with one rule.
async fn balanced_pool(site: &TestSite<'_>, probed: bool) -> String {
    let pool = site.pool("a").await;
    let balancer = pool.split("/backendAddressPools").next().expect("an ID");
    let probe = probed.then(|| json!({"id": format!("{balancer}/probes/http")}));
    let rule = json!({"properties": {"backendAddressPool": {"id": pool}, "probe": probe}});
    let body = json!({"location": REGION, "sku": {"name": "Standard"},
        "properties": {"loadBalancingRules": [rule]}});
    let call = ArmCall::new(Method::PUT, format!("{balancer}?api-version=2023-09-01"));
    let call = call.with_json(&body);
    let written = site.farm.bench.azure.run(&call, LONG).await;
    written.expect("a load balancer");
    pool
}

#[tokio::test]
async fn the_default_drain_uses_the_admin_state_where_it_works_and_leaves_the_pool_elsewhere() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        for case in ["usable", "no probe", "no permission", "refused", "off"] {
            let site = TestSite::new(&stage, json!({})).await;
            let bench = &site.farm.bench;
            let pool = balanced_pool(&site, case != "no probe").await;
            let mut options = json!({"loadBalancerBackendAddressPools": [pool]});
            match case {
                "no permission" => drop(bench.tell("denials", &json!({"action": POOL_WRITE}))),
                "refused" => {
                    let answer = json!({"answer": {"status": 400, "code": "BadRequest"}});
                    bench.fault("PUT", "/backendAddressPools/", answer);
                }
                "off" => options["drainByAdminState"] = json!(false),
                _ => {}
            }
            let mut set = site.set(mode, SIZE, &options);
            set.drain_timeout = Duration::from_secs(300);
            let seen = site.deploy(&site.worker, &set, &version(1), "first").await;
            assert_eq!(admin_state(&site).await, "None");
            let target = target("drain", Some(&seen));
            site.retry(async || site.worker.fleets.drain(&target).await)
                .await;
            site.wait(100).await;
            let expected = json!((case == "usable").then_some("Down"));
            assert_eq!(admin_state(&site).await, expected, "{mode:?}, {case}");
            site.deploy(&site.worker, &set, &version(2), "next").await;
            if mode == Flexible {
                let machines = || site.farm.there("/virtualMachines").len();
                assert_eq!(machines(), 2, "{case}: the old VM is still draining");
                site.wait(200).await;
                site.look(&site.worker).await;
                site.wait(400).await;
                assert_eq!(machines(), 1, "{case}");
            }
            assert_eq!(admin_state(&site).await, "None", "{mode:?}, {case}");
            let denied = bench.look("calls")["counts"].to_string();
            assert!(!denied.contains("\"status\":403"), "{case}: {denied}");
        }
    }
}
