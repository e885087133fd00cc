//! Bake, publish, rollout and rollback with every option, in a subscription with strict rules.

use std::time::Duration;

use oast_azure_farm::doctor;
use oast_model::bake::BakedImage;
use oast_model::pipeline::{
    Arch, AzureImage, AzureImageId, BakeStep, BaseImage, BootIn, BootTest, ImageCheck, OsFamily,
    RunStep, StepAction,
};
use oast_model::resource::OrchestrationMode::{self, Flexible, Uniform};
use oast_worker::fleets::provider::{FleetProvider as _, ProvisioningPhase};
use serde_json::{Value, from_value, json};

use crate::farm::{Death, Stage};
use crate::site::{SET, TestSite, assert_has, image, target};
use crate::version;

const KEYS: &str =
    "/subscriptions/s/resourceGroups/g/providers/Microsoft.Compute/diskEncryptionSets/k";
const GATEWAY: &str = "/subscriptions/s/applicationGateways/g/backendAddressPools/all";

fn extensions() -> Value {
    json!([{"name": "agent", "publisher": "p", "type": "t", "typeHandlerVersion": "1.0",
        "settings": {"level": 2}}])
}

fn data_disk(lun: u32, delete: &str) -> Value {
    json!({"lun": lun, "diskSizeGB": 8, "deleteOption": delete, "caching": "ReadOnly"})
}

async fn lifecycle(os: OsFamily, mode: OrchestrationMode) {
    let stage = Stage::new();
    let settings = json!({"tags": {"owner": "farm", "Cost": "0"}, "ssh_key": "ssh-ed25519 AAAA"});
    let mut site = TestSite::new(&stage, settings).await;
    site.boot_tests.push(BootTest {
        place: BootIn::Azure,
        secure_boot: false,
        timeout: "10m".parse().expect("a duration"),
        checks: vec![ImageCheck::Command("echo booted".to_owned())],
        allow_failed_units: Vec::new(),
        setup: Default::default(),
    });
    let (farm, bench) = (&site.farm, &site.farm.bench);
    let balancers = [site.pool("a").await, site.pool("b").await];
    let (before, setup) = (bench.resources(), bench.look("actions").to_string());
    let publishers = ["Debian", "MicrosoftWindowsServer"];
    let rules = json!({"requiredTags": ["owner", "cost"], "planPublishers": publishers,
        "acceptedPublishers": publishers, "renamesInterfaces": true});
    bench.tell("subscription", &rules);
    bench.tell(
        "guests",
        &json!({"contains": "is-system-running", "stdout": "running"}),
    );

    let mut options = json!({"tags": {"cost": "7"}, "securityType": "TrustedLaunch",
        "encryptionAtHost": true, "diskEncryptionSet": KEYS, "bootDiagnostics": true,
        "userData": "hello", "osDisk": {"storageAccountType": "StandardSSD_LRS"}});
    let mut asked = site.request(os, &options);
    asked.bake.disk.size = Some("40GiB".parse().expect("a size"));
    for run in [1, 2] {
        let baked = farm.bake(&site.worker, run, &asked).await.expect("baked");
        site.publish(run, &baked, &options)
            .await
            .expect("published");
        // The second bake starts from a snapshot and needs more than 25 Run Commands.
        let step = |number| BakeStep::new(StepAction::Run(RunStep::new(format!("echo {number}"))));
        asked.bake.steps.extend((0..26).map(step));
    }
    assert_eq!(
        bench
            .look("runs")
            .to_string()
            .matches("echo booted")
            .count(),
        2
    );
    let keys = json!({"diskEncryptionSetId": KEYS});
    assert_has(
        &site.body("/oast-image-").await["properties"]["encryption"],
        &keys,
    );
    let replica = json!([{"regionalReplicaCount": 3, "storageAccountType": "Standard_ZRS",
        "encryption": {"osDiskImage": keys}}]);
    let published = site.body("shop.westeurope/versions/").await;
    assert_has(
        &published["properties"]["publishingProfile"]["targetRegions"],
        &replica,
    );

    let (size, os_disk) = match os {
        OsFamily::Linux => {
            options["osDisk"] = json!({"placement": "ResourceDisk"});
            (
                "Standard_D4s_v3",
                json!({"diffDiskSettings": {"placement": "ResourceDisk"}, "caching": "ReadOnly"}),
            )
        }
        OsFamily::Windows => {
            options["osDisk"]["diskSizeGB"] = json!(200);
            (
                "Standard_D2s_v6",
                json!({"diskSizeGB": 200, "managedDisk": {"storageAccountType": "StandardSSD_LRS"}}),
            )
        }
    };
    options["securityType"] = Value::Null;
    options["extensions"] = extensions();
    options["dataDisks"] = json!([
        data_disk(0, "Delete"),
        data_disk(1, if mode == Flexible { "Detach" } else { "Delete" })
    ]);
    options["loadBalancerBackendAddressPools"] = json!(balancers);
    options["applicationGatewayBackendAddressPools"] = json!([GATEWAY]);
    options["drainByAdminState"] = json!(os == OsFamily::Linux);
    let set = site.set(mode, size, &options);
    for (batch, number) in [("first", 1), ("rollout", 2), ("rollback", 1)] {
        let seen = site.deploy(&site.worker, &set, &image(number), batch).await;
        assert_eq!(seen.phase, ProvisioningPhase::Running);
    }
    site.wait(600).await;
    site.assert_nothing_rejected();
    assert_instance(&site, mode, &os_disk, &balancers).await;

    for one in bench.look("resources")["value"].as_array().expect("a list") {
        let id = one["id"].as_str().expect("an ID").to_owned();
        if !before.contains(&id) && !id.contains("--web/virtualMachines/") {
            assert_has(
                one,
                &json!({"tags": {"owner": "farm", "cost": "7", "Cost": null}}),
            );
        }
    }
    for action in from_value::<Vec<String>>(bench.look("actions")).expect("a list") {
        let role = doctor::role_actions();
        let mut role = role.iter().chain(&doctor::OF_SUBSCRIPTION);
        let allowed = role.any(|known| known.eq_ignore_ascii_case(&action));
        // The operator grants access to pools for `drainByAdminState`.
        let granted = setup.contains(&action) || action.ends_with("Pools/read");
        assert!(allowed || granted, "the role lacks {action}");
    }
}

async fn assert_instance(
    site: &TestSite<'_>,
    mode: OrchestrationMode,
    os_disk: &Value,
    balancers: &[String; 2],
) {
    let (body, profile, installed, interface);
    if mode == Flexible {
        body = site.body("virtualMachines/shop").await;
        (profile, installed) = (&body["properties"], &body["resources"]);
        interface = site.body("networkInterfaces/shop").await;
        assert_has(
            &site.body("-0-lun1").await,
            &json!({"managedBy": body["id"], "zones": ["2"]}),
        );
    } else {
        body = site.body("ScaleSets/shop").await;
        profile = &body["properties"]["virtualMachineProfile"];
        installed = &profile["extensionProfile"]["extensions"];
        let mut instance = site.body("--web/virtualMachines/").await;
        interface =
            instance["properties"]["networkProfileConfiguration"]["networkInterfaceConfigurations"]
                [0]
            .take();
    }
    let keys = json!({"diskEncryptionSet": {"id": KEYS}});
    let expected = json!({
        "securityProfile": {"securityType": "TrustedLaunch", "encryptionAtHost": true,
            "uefiSettings": {"secureBootEnabled": true, "vTpmEnabled": true}},
        "diagnosticsProfile": {"bootDiagnostics": {"enabled": true}},
        "storageProfile": {"osDisk": {"managedDisk": keys}, "dataDisks": [
            {"diskSizeGB": 8, "managedDisk": keys}, {"lun": 1, "caching": "ReadOnly"}]},
    });
    assert_has(profile, &expected);
    assert_has(&profile["storageProfile"]["osDisk"], os_disk);
    assert_has(
        installed,
        &json!([{"name": "agent", "properties": {"settings": {"level": 2}}}]),
    );
    let pools = json!([{"properties": {
        "loadBalancerBackendAddressPools": [{"id": balancers[0]}, {"id": balancers[1]}],
        "applicationGatewayBackendAddressPools": [{"id": GATEWAY}],
    }}]);
    assert_has(&interface["properties"]["ipConfigurations"], &pools);
    assert_eq!(admin_state(site).await, "None");
    let user_data = site.farm.bench.look("userdata").to_string();
    assert!(
        user_data.contains(body["name"].as_str().expect("a name")),
        "{user_data}"
    );
}

pub async fn admin_state(site: &TestSite<'_>) -> Value {
    let mut pool = site.body("a/backendAddressPools").await;
    let state =
        pool.pointer_mut("/properties/loadBalancerBackendAddresses/0/properties/adminState");
    state.map(Value::take).unwrap_or_default()
}

#[tokio::test]
async fn the_client_causes_no_rejection_from_bake_to_rollback() {
    for os in [OsFamily::Linux, OsFamily::Windows] {
        for mode in [Flexible, Uniform] {
            println!("{os:?}, {mode:?}");
            Box::pin(lifecycle(os, mode)).await;
        }
    }
}

#[tokio::test]
async fn a_draining_instance_is_down_before_it_leaves_its_pool() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let site = TestSite::new(&stage, json!({})).await;
        let pools = [site.pool("a").await];
        let options = json!({"loadBalancerBackendAddressPools": pools, "drainByAdminState": true});
        let mut set = site.set(mode, "Standard_D2s_v5", &options);
        set.drain_timeout = Duration::from_secs(300);
        for (batch, seconds, expected) in [
            ("a", 100, json!("Down")),
            ("b", 400, Value::Null),
            ("c", 0, json!("Down")),
        ] {
            let seen = site.deploy(&site.worker, &set, &version(1), batch).await;
            assert_eq!(admin_state(&site).await, "None");
            let target = target(batch, Some(&seen));
            site.retry(async || site.worker.fleets.drain(&target).await)
                .await;
            site.wait(seconds).await;
            let seen = site.look(&site.worker).await.expect("an instance");
            assert_eq!(seen.drained, expected.is_null());
            assert_eq!(admin_state(&site).await, expected, "{mode:?} {batch}");
        }
    }
}

#[tokio::test]
async fn a_data_disk_survives_a_crash_at_any_call_of_a_rollout() {
    let stage = Stage::new();
    let disks = [data_disk(0, "Detach"), data_disk(1, "Delete")];
    let options = json!({"dataDisks": disks, "extensions": extensions()});
    // Dying after one call leaves Azure as dying before the next one does.
    for calls in 0.. {
        let site = TestSite::new(&stage, json!({})).await;
        let set = site.set(Flexible, "Standard_D2s_v5", &options);
        site.deploy(&site.worker, &set, &version(1), "first").await;
        let disk = site.body("-lun0").await["properties"]["uniqueId"].take();
        let (worker, wire) = site.farm.worker(calls, Death::After);
        let next = version(2);
        tokio::select! {
            biased;
            () = wire.dead.notified() => {}
            _ = site.deploy(&worker, &set, &next, "rollout") => {}
        }
        let (successor, _) = site.farm.worker(i64::MAX, Death::After);
        site.deploy(&successor, &set, &next, "rollout").await;
        site.wait(600).await;
        let counts = [
            "/virtualMachines",
            "/networkInterfaces",
            "/extensions",
            "/disks",
        ]
        .map(|kind| site.farm.there(kind).len());
        assert_eq!(counts, [1, 1, 1, 4], "call {calls}");
        let owner = site.id("virtualMachines/shop");
        assert_has(
            &site.body("-lun0").await,
            &json!({"managedBy": owner, "properties": {"uniqueId": disk}}),
        );
        site.assert_nothing_rejected();
        if !wire.is_dead() {
            println!("{calls} crashes");
            assert!(calls > 30);
            break;
        }
    }
}

#[tokio::test]
async fn a_data_disk_returns_to_a_restarted_vm_and_stays_with_its_team() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let fleets = &site.worker.fleets;
    let mut set = site.set(
        Flexible,
        "Standard_D2s_v5",
        &json!({"dataDisks": [data_disk(0, "Detach")]}),
    );
    site.deploy(&site.worker, &set, &version(1), "first").await;
    for step in ["shut down", "detach"] {
        fleets
            .reimage(&target("abandoned", None), &version(2))
            .await
            .expect_err(step);
        site.wait(600).await;
    }
    assert!(site.body("-lun0").await["managedBy"].is_null());
    site.retry(async || fleets.restart(&target("repair", None)).await)
        .await;
    assert_eq!(
        site.body("-lun0").await["managedBy"],
        site.id("virtualMachines/shop")
    );

    let busy = json!({"status": 409, "code": "OperationNotAllowed", "message": "It has VMs."});
    site.farm.bench.fault(
        "DELETE",
        "/virtualMachineScaleSets/",
        json!({"times": 1, "answer": busy}),
    );
    site.retry(async || fleets.delete_set("delete", SET).await)
        .await;
    site.wait(3600).await;
    assert_eq!(site.farm.there("/virtualMachineScaleSets").len(), 0);

    let successor = format!("{}+7", set.tags.get("team").map_or("", String::as_str));
    for team in ["other", successor.as_str()] {
        set.tags.insert("team".to_owned(), team.to_owned());
        site.retry(async || fleets.ensure_set(team, &set).await)
            .await;
        let refused = fleets
            .create(&target(team, None), &version(1))
            .await
            .expect_err("not its disk");
        let tag = format!("oast-team={team}");
        assert!(refused.reason.contains(&tag), "{refused}");
    }
}

#[tokio::test]
async fn a_failed_extension_fails_its_instance() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let fail = json!({"fail": {"code": "VMExtensionProvisioningError", "message": "exit 1"}});
    site.farm.bench.fault("PUT", "/extensions/", fail);
    let set = site.set(
        Flexible,
        "Standard_D2s_v5",
        &json!({"extensions": extensions()}),
    );
    let seen = site.deploy(&site.worker, &set, &version(1), "first").await;
    assert_eq!(seen.phase, ProvisioningPhase::Failed);
    assert!(
        seen.note.contains("`agent` in `azure.extensions`") && seen.note.contains("exit 1"),
        "{}",
        seen.note
    );
}

#[tokio::test]
async fn a_gallery_in_another_subscription_serves_fleets_and_is_cleaned_up() {
    let stage = Stage::new();
    let group = "/subscriptions/central/resourceGroups/images";
    let gallery = format!("{group}/providers/Microsoft.Compute/galleries/all");
    for mode in [Flexible, Uniform] {
        let site = TestSite::new(&stage, json!({"gallery": gallery})).await;
        site.create(group, "2021-04-01").await;
        site.create(&gallery, "2023-07-03").await;
        site.farm
            .bench
            .tell("subscription", &json!({"requiredTags": ["a"]}));
        let options = json!({"securityType": "TrustedLaunch", "tags": {"a": "b"}});
        site.publish(1, &stage.image, &options)
            .await
            .expect("published");
        assert!(site.id("shop.westeurope/versions/").starts_with(&gallery));
        site.deploy(
            &site.worker,
            &site.set(mode, "Standard_D2s_v6", &options),
            &image(1),
            "first",
        )
        .await;

        let fail = json!({"fail": {"code": "InvalidParameter", "message": "no"}});
        site.farm.bench.fault("PUT", "/versions/", fail);
        site.publish(3, &stage.image, &options)
            .await
            .expect_err("abandoned");
        let versions = site.farm.there("/versions").len();
        site.wait(7 * 3600).await;
        site.worker.cleanup_log.reap().await.expect("reaped");
        assert_eq!(site.farm.there("/versions").len(), versions - 1);

        let encrypted = site.request(OsFamily::Linux, &json!({"diskEncryptionSet": KEYS}));
        let refused = site.farm.bake(&site.worker, 1, &encrypted).await;
        assert!(
            format!("{refused:?}").contains("another subscription"),
            "{refused:?}"
        );
        site.assert_nothing_rejected();
    }
}

#[tokio::test]
async fn trusted_launch_follows_the_subscription_default_and_the_base_image() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    site.farm
        .bench
        .tell("subscription", &json!({"trustedLaunchByDefault": true}));
    let mut asked = site.request(OsFamily::Linux, &json!({}));
    for run in [1, 2] {
        let baked = site
            .farm
            .bake(&site.worker, run, &asked)
            .await
            .expect("baked");
        site.publish(run, &baked, &json!({}))
            .await
            .expect("published");
        asked.bake.steps.pop();
    }
    assert!(
        site.body("shop.westeurope")
            .await
            .to_string()
            .contains("TrustedLaunch")
    );
    let golden = site.id("shop.westeurope/versions/");
    let (worker, _) = site.farm.worker_with(
        i64::MAX,
        Death::Before,
        json!({"subnet": site.subnet, "sources": [golden]}),
    );
    asked.bake.from = BaseImage::Azure(AzureImage {
        os: OsFamily::Linux,
        image: AzureImageId::Id(golden),
    });
    site.farm.bake(&worker, 3, &asked).await.expect("baked");
    site.assert_nothing_rejected();
}

#[tokio::test]
async fn the_standard_security_type_overrides_the_subscription_default() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let (farm, worker) = (&site.farm, &site.worker);
    site.publish(1, &stage.image, &json!({}))
        .await
        .expect("a Standard definition");
    farm.bench
        .tell("subscription", &json!({"trustedLaunchByDefault": true}));
    let options = json!({"securityType": "Standard", "tags": {"a": "b"}});
    let asked = site.request(OsFamily::Linux, &options);
    let baked = farm.bake(worker, 2, &asked).await.expect("baked");
    site.publish(2, &baked, &options).await.expect("published");
    for mode in [Flexible, Uniform] {
        let set = site.set(mode, "Standard_D2s_v5", &options);
        site.deploy(worker, &set, &image(2), mode.as_str()).await;
        site.retry(async || worker.fleets.delete_set("delete", SET).await)
            .await;
        site.wait(3600).await;
    }
    site.assert_nothing_rejected();
}

#[tokio::test]
async fn an_arm64_disk_is_published_even_if_azure_rejects_page_checksums() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let answer = json!({"status": 400, "code": "UnsupportedHeader", "message": "Content-MD5"});
    site.farm.bench.fault(
        "PUT",
        oast_azure_sim::services::blob::PREFIX,
        json!({"times": 1, "answer": answer}),
    );
    let image = BakedImage {
        arch: Arch::Arm64,
        ..stage.image.clone()
    };
    site.publish(1, &image, &json!({}))
        .await
        .expect("published");
    assert!(
        site.farm.bench.look("calls")["counts"]
            .to_string()
            .contains("\"status\":400")
    );
    assert_eq!(
        site.body("shop.westeurope").await["properties"]["architecture"],
        "Arm64"
    );
}
