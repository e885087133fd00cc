//! What Azure receives when no key is set, as docs/reference/keys.md and docs/reference/azure-settings.md promise, and
//! the one key that no set can change.

use oast_model::pipeline::OsFamily;
use oast_model::resource::OrchestrationMode::{self, Flexible, Uniform};
use oast_worker::fleets::provider::{ErrorKind, FleetProvider as _};
use serde_json::{Value, json};

use crate::farm::Stage;
use crate::site::{SET, TestSite, assert_has, image};
use crate::version;

const SIZE: &str = "Standard_D4s_v3";

/// The properties with which a set's VMs are made, and their zones.
pub async fn vm_model(site: &TestSite<'_>, mode: OrchestrationMode) -> (Value, Value) {
    let (part, pointer) = match mode {
        Flexible => ("virtualMachines/shop", "/properties"),
        Uniform => ("ScaleSets/shop", "/properties/virtualMachineProfile"),
    };
    let body = site.body(part).await;
    let model = body.pointer(pointer).expect("a model").clone();
    (model, body["zones"].clone())
}

#[track_caller]
fn assert_off(model: &Value, pointer: &str) {
    let value = model.pointer(pointer).unwrap_or(&Value::Null);
    assert!(value.is_null() || *value == false, "{pointer}: {model}");
}

#[tokio::test]
async fn a_version_has_one_standard_replica_in_the_workers_region() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    site.farm.publish(&site.worker, 1).await.expect("published");
    let version = site.body("/versions/0.0.9").await;
    let profile = &version["properties"]["publishingProfile"];
    let regions = &profile["targetRegions"];
    assert_has(regions, &json!([{"regionalReplicaCount": 1}]));
    let region = regions[0]["name"].as_str().expect("a region");
    assert_eq!(region.replace(' ', "").to_lowercase(), "westeurope");
    // Azure's own default, so it need not be sent.
    for kind in [&regions[0], profile].map(|part| &part["storageAccountType"]) {
        assert!(kind.is_null() || kind == "Standard_LRS", "{profile}");
    }
    assert_off(&regions[0], "/encryption");
}

#[tokio::test]
async fn instances_are_regular_vms_with_premium_disks_and_no_zone() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let site = TestSite::new(&stage, json!({})).await;
        let disk = json!({"lun": 0, "diskSizeGB": 8, "deleteOption": "Delete"});
        let mut set = site.set(mode, SIZE, &json!({"dataDisks": [disk]}));
        set.azure.as_mut().expect("on Azure").zones.clear();
        site.deploy(&site.worker, &set, &version(1), "first").await;
        let (model, zones) = vm_model(&site, mode).await;
        let premium = json!({"storageAccountType": "Premium_LRS"});
        let storage = json!({
            "osDisk": {"managedDisk": premium},
            "dataDisks": [{"managedDisk": premium, "caching": "None"}],
        });
        assert_has(&model["storageProfile"], &storage);
        assert!(zones.as_array().is_none_or(Vec::is_empty), "{zones}");
        assert_ne!(model["priority"], "Spot");
        assert_ne!(model["securityProfile"]["securityType"], "TrustedLaunch");
        for pointer in [
            "/securityProfile/encryptionAtHost",
            "/storageProfile/osDisk/diffDiskSettings",
            "/storageProfile/osDisk/managedDisk/diskEncryptionSet",
        ] {
            assert_off(&model, pointer);
        }
        site.assert_nothing_rejected();
    }
}

#[tokio::test]
async fn trusted_launch_images_get_secure_boot_and_ephemeral_disks_are_standard() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let site = TestSite::new(&stage, json!({})).await;
        let options = json!({"securityType": "TrustedLaunch"});
        let asked = site.request(OsFamily::Linux, &options);
        let baked = site.farm.bake(&site.worker, 1, &asked).await;
        let published = site.publish(1, &baked.expect("baked"), &options).await;
        published.expect("published");
        let ephemeral = json!({"osDisk": {"placement": "ResourceDisk"}});
        let set = site.set(mode, SIZE, &ephemeral);
        site.deploy(&site.worker, &set, &image(1), "first").await;
        let expected = json!({
            "securityProfile": {
                "securityType": "TrustedLaunch",
                "uefiSettings": {"secureBootEnabled": true, "vTpmEnabled": true},
            },
            "storageProfile": {"osDisk": {"managedDisk": {"storageAccountType": "Standard_LRS"}}},
        });
        assert_has(&vm_model(&site, mode).await.0, &expected);
    }
}

#[tokio::test]
async fn the_longest_user_data_is_accepted_by_azure() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let site = TestSite::new(&stage, json!({})).await;
        let set = site.set(mode, SIZE, &json!({"userData": "x".repeat(48 << 10)}));
        site.deploy(&site.worker, &set, &version(1), "first").await;
        site.assert_nothing_rejected();
    }
}

#[tokio::test]
async fn the_orchestration_changes_only_after_the_set_is_deleted() {
    let stage = Stage::new();
    for (first, next) in [(Flexible, Uniform), (Uniform, Flexible)] {
        let site = TestSite::new(&stage, json!({})).await;
        let fleets = &site.worker.fleets;
        let set = site.set(first, SIZE, &json!({}));
        site.deploy(&site.worker, &set, &version(1), "first").await;
        let before = site.farm.bench.resources();
        let mut other = site.set(next, SIZE, &json!({}));
        other.first = Some(version(1));
        let refused = fleets.ensure_set("next", &other).await;
        let refused = refused.expect_err("another orchestration");
        assert_eq!(refused.kind, ErrorKind::Permanent);
        let expected = format!("its orchestration is {}", first.as_str());
        assert!(refused.reason.contains(&expected), "{refused}");
        assert_eq!(site.farm.bench.resources(), before);

        site.retry(async || fleets.delete_set("delete", SET).await)
            .await;
        site.wait(3600).await;
        for kind in ["ScaleSets", "/virtualMachines", "/networkInterfaces"] {
            assert!(site.farm.there(kind).is_empty(), "{first:?}: {kind}");
        }
        site.deploy(&site.worker, &other, &version(1), "again")
            .await;
        site.assert_nothing_rejected();
    }
}
