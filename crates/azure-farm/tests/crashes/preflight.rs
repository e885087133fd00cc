//! What Azure would reject is reported before anything is created, with the key to change.

use oast_model::bake::BakedImage;
use oast_model::pipeline::{
    Arch, AzureImage, AzureImageId, BakeEngine, BakeMachine, BaseImage, BootIn, BootTest,
    ImageCheck, OsFamily,
};
use oast_model::resource::OrchestrationMode;
use oast_worker::bake::BakeRequest;
use oast_worker::bake::cloud::CloudBaker as _;
use oast_worker::fleets::provider::{ErrorKind, FleetProvider as _};
use oast_worker::runner::AttemptError;
use serde_json::json;

use crate::farm::Stage;
use crate::site::TestSite;

fn base(asked: &mut BakeRequest, os: OsFamily, sku: &str, sizes: &[&str]) {
    let [publisher, offer, sku, version] =
        ["Debian", "debian-12", sku, "latest"].map(str::to_owned);
    let image = AzureImageId::Market {
        publisher,
        offer,
        sku,
        version,
    };
    asked.bake.from = BaseImage::Azure(AzureImage { os, image });
    let sizes = sizes
        .iter()
        .map(|size| format!("Standard_{size}"))
        .collect();
    asked.bake.machine = Some(BakeMachine { sizes, spot: false });
}

#[tokio::test]
async fn a_bake_that_azure_would_reject_fails_before_its_first_step() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let (bench, mut token) = (&site.farm.bench, 0);
    let before = bench.resources();
    let mut fails = async |expected: &str, change: fn(&mut BakeRequest)| {
        let mut asked = site.request(OsFamily::Linux, &json!({}));
        change(&mut asked);
        token += 1;
        let result = match asked.bake.engine {
            BakeEngine::Disk => site.worker.bakes.check(&asked).await,
            BakeEngine::AzureVm => site.farm.bake(&site.worker, token, &asked).await.map(drop),
        };
        assert!(
            matches!(&result, Err(AttemptError::Failed { reason, .. }) if reason.contains(expected)),
            "{expected}: {result:?}"
        );
    };
    fails("`bake.from.azure.os`", |asked| {
        base(asked, OsFamily::Windows, "12", &[])
    })
    .await;
    fails("80 characters: shorten `publish.image`", |asked| {
        asked.bake.engine = BakeEngine::Disk;
        asked.image = "a".repeat(63);
        asked.publish.regions = vec!["australiasoutheast".parse().expect("a region")];
    })
    .await;
    fails(
        "architecture Arm64: change `sizes` in the workers' `[azure]`",
        |asked| {
            (asked.bake.engine, asked.bake.arch) = (BakeEngine::Disk, Arch::Arm64);
            asked.publish.boot_test = true;
        },
    )
    .await;
    fails("`bake.arch`", |asked| asked.bake.arch = Arch::Arm64).await;
    fails("generation V2, but this image has V1", |asked| {
        base(asked, OsFamily::Linux, "12", &[]);
        asked.image = "web".to_owned();
    })
    .await;
    fails("generation V1: change `bake.machine.sizes`", |asked| {
        base(asked, OsFamily::Linux, "12", &["D2s_v6"])
    })
    .await;
    fails("remove `bake.azure.securityType`", |asked| {
        base(asked, OsFamily::Linux, "12", &[]);
        asked.bake.azure.vm.security_type = Some("TrustedLaunch".to_owned());
    })
    .await;
    bench.tell(
        "subscription",
        &json!({"planPublishers": ["Debian"], "requiredTags": ["cost"]}),
    );
    fails(
        "--publisher Debian --offer debian-12 --plan 12-gen2",
        |_| (),
    )
    .await;
    fails("add `cost` to `bake.azure.tags`", |_| ()).await;
    fails("add `cost` to `bake.azure.tags`", |asked| {
        asked.bake.engine = BakeEngine::Disk
    })
    .await;
    assert_eq!(bench.resources(), before);

    bench.tell("subscription", &json!({"acceptedPublishers": ["Debian"]}));
    let options = json!({"tags": {"cost": "7"}});
    let mut asked = site.request(OsFamily::Linux, &options);
    base(&mut asked, OsFamily::Linux, "12", &["D2s_v6", "D2s_v5"]);
    let baked = site
        .farm
        .bake(&site.worker, 50, &asked)
        .await
        .expect("baked on the second size");
    site.publish(1, &baked, &options)
        .await
        .expect("generation 1 is published");
    site.assert_nothing_rejected();
}

#[tokio::test]
async fn a_boot_test_uses_a_size_that_fits_or_fails_before_the_slow_work() {
    let stage = Stage::new();
    let arm = BakedImage {
        arch: Arch::Arm64,
        ..stage.image.clone()
    };
    let test = BootTest {
        place: BootIn::Azure,
        secure_boot: false,
        timeout: "10m".parse().expect("a duration"),
        checks: vec![ImageCheck::Command("echo booted".to_owned())],
        allow_failed_units: Vec::new(),
        setup: Default::default(),
    };
    let mut site = TestSite::new(&stage, json!({"sizes": ["Standard_D2s_v6"]})).await;
    site.boot_tests.push(test.clone());
    let before = site.farm.bench.resources();
    let mut asked = site.request(OsFamily::Linux, &json!({}));
    base(&mut asked, OsFamily::Linux, "12", &["D2s_v5"]);
    asked.publish.boot_test = true;
    let baked = site.farm.bake(&site.worker, 1, &asked).await.map(drop);
    let published = site.publish(1, &arm, &json!({})).await;
    for (result, cause) in [(baked, "generation V1"), (published, "architecture Arm64")] {
        let Err(AttemptError::Failed { reason, .. }) = result else {
            panic!("{result:?}")
        };
        assert!(reason.starts_with("the boot test"), "{reason}");
        assert!(
            reason.contains(&format!("{cause}: change `sizes`")),
            "{reason}"
        );
    }
    assert_eq!(site.farm.bench.resources(), before);

    let sizes = json!({"sizes": ["Standard_D2s_v5", "Standard_D2ps_v5"]});
    let mut site = TestSite::new(&stage, sizes).await;
    site.boot_tests.push(test);
    site.publish(1, &arm, &json!({})).await.expect("published");
    let runs = site.farm.bench.look("runs").to_string();
    assert!(runs.contains("echo booted"), "{runs}");
    site.assert_nothing_rejected();
}

#[tokio::test]
async fn a_fleet_that_azure_would_reject_fails_before_its_set_is_created() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    site.farm
        .bench
        .tell("subscription", &json!({"requiredTags": ["cost"]}));
    let before = site.farm.bench.resources();
    let disks = [0, 1, 2].map(|lun| json!({"lun": lun, "diskSizeGB": 8, "deleteOption": "Delete"}));
    for (size, options, expected) in [
        ("D2s_v6", json!({}), "controller SCSI: change `azure.size`"),
        ("D2s_v99", json!({}), "does not exist in westeurope"),
        ("D2s_v5", json!({}), "add `cost` to `azure.tags`"),
        (
            "D2s_v5",
            json!({"securityType": "TrustedLaunch"}),
            "`azure.securityType`",
        ),
        (
            "D2s_v5",
            json!({"osDisk": {"diskSizeGB": 2}}),
            "`azure.osDisk.diskSizeGB`",
        ),
        (
            "D2s_v5",
            json!({"osDisk": {"placement": "CacheDisk"}}),
            "`azure.osDisk.placement`",
        ),
        (
            "D2s_v3",
            json!({"osDisk": {"placement": "ResourceDisk", "diskSizeGB": 64}}),
            "`azure.osDisk.placement`",
        ),
        (
            "D1_v2",
            json!({"encryptionAtHost": true}),
            "`azure.encryptionAtHost`",
        ),
        ("D1_v2", json!({}), "`azure.osDisk.storageAccountType`"),
        ("B1s", json!({"dataDisks": disks}), "`azure.dataDisks`"),
    ] {
        for mode in [OrchestrationMode::Flexible, OrchestrationMode::Uniform] {
            let mut set = site.set(mode, &format!("Standard_{size}"), &options);
            set.first = Some(crate::version(1));
            let error = site
                .worker
                .fleets
                .ensure_set("a", &set)
                .await
                .expect_err(expected);
            assert_eq!(error.kind, ErrorKind::Permanent);
            assert!(error.reason.contains(expected), "{expected}: {error}");
        }
    }
    assert_eq!(site.farm.bench.resources(), before);
    site.assert_nothing_rejected();
}

#[tokio::test]
async fn a_worker_that_may_not_read_the_subscription_still_bakes() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    for action in oast_azure_farm::doctor::OF_SUBSCRIPTION {
        site.farm.bench.tell("denials", &json!({"action": action}));
    }
    site.farm.bench.tell(
        "subscription",
        &json!({"planPublishers": ["Debian"], "acceptedPublishers": ["Debian"]}),
    );
    let refused = site
        .farm
        .bake(&site.worker, 1, &site.request(OsFamily::Linux, &json!({})))
        .await;
    assert!(
        format!("{refused:?}").contains("set `bake.azure.plan`"),
        "{refused:?}"
    );
    let plan = json!({"plan": {"publisher": "Debian", "product": "debian-12", "name": "12-gen2"}});
    site.farm
        .bake(&site.worker, 2, &site.request(OsFamily::Linux, &plan))
        .await
        .expect("baked");
}
