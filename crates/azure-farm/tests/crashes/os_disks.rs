//! The size of an instance's OS disk.

use http::Method;
use oast_azure::ArmCall;
use oast_model::pipeline::OsFamily;
use oast_model::resource::OrchestrationMode::{Flexible, Uniform};
use oast_worker::fleets::provider::FleetProvider as _;
use serde_json::{Value, json};

use crate::bench::LONG;
use crate::defaults::vm_model;
use crate::farm::Stage;
use crate::site::{TestSite, image};

const SIZE: &str = "Standard_D4s_v3";

async fn site_with_image(stage: &Stage) -> TestSite<'_> {
    let site = TestSite::new(stage, json!({})).await;
    let published = site.publish(1, &stage.image, &json!({})).await;
    published.expect("published");
    site
}

fn disk_gib(model: &Value) -> u64 {
    // A Uniform set's model may leave it to the image, which is smaller than 1 GiB.
    let size = &model["storageProfile"]["osDisk"]["diskSizeGB"];
    size.as_u64().unwrap_or(1)
}

#[tokio::test]
async fn a_new_set_has_30_gib_unless_its_fleet_names_a_size_or_an_ephemeral_disk() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        for (os_disk, expected) in [
            (json!({}), 30),
            (json!({"diskSizeGB": 8}), 8),
            (json!({"placement": "ResourceDisk"}), 1),
        ] {
            let site = site_with_image(&stage).await;
            let set = site.set(mode, SIZE, &json!({"osDisk": os_disk}));
            site.deploy(&site.worker, &set, &image(1), "first").await;
            let (model, _) = vm_model(&site, mode).await;
            assert_eq!(disk_gib(&model), expected, "{mode:?} {os_disk}");
            site.assert_nothing_rejected();
        }
    }
}

#[tokio::test]
async fn the_instances_of_an_earlier_set_keep_the_size_of_their_image() {
    let stage = Stage::new();
    let site = site_with_image(&stage).await;
    let mut set = site.set(Flexible, SIZE, &json!({}));
    let ensured = site.worker.fleets.ensure_set("a", &set).await;
    ensured.expect("a set");
    let mut tags = site.body("ScaleSets/shop").await["tags"].take();
    let recorded = tags.as_object_mut().expect("tags").remove("oast-os-disk");
    assert_eq!(recorded, Some(json!("30")));
    let target = format!("{}?api-version=2024-07-01", site.id("ScaleSets/shop"));
    let call = ArmCall::new(Method::PATCH, target).with_json(&json!({"tags": tags}));
    site.farm
        .bench
        .azure
        .run(&call, LONG)
        .await
        .expect("tagged");
    site.look(&site.worker).await;

    set.service_port += 1;
    site.deploy(&site.worker, &set, &image(1), "first").await;
    assert_eq!(disk_gib(&vm_model(&site, Flexible).await.0), 1);
}

#[tokio::test]
async fn a_larger_image_keeps_its_size_and_a_uniform_set_names_the_key_for_it() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let site = site_with_image(&stage).await;
        let mut set = site.set(mode, SIZE, &json!({}));
        site.deploy(&site.worker, &set, &image(1), "first").await;
        let mut request = site.request(OsFamily::Linux, &json!({}));
        request.bake.disk.size = Some("40GiB".parse().expect("a size"));
        let baked = site.farm.bake(&site.worker, 2, &request).await;
        let published = site.publish(2, &baked.expect("baked"), &json!({})).await;
        published.expect("published");
        if mode == Uniform {
            set.first = Some(image(2));
            let refused = site.worker.fleets.ensure_set("a", &set).await;
            let reason = refused.expect_err("the model's disk is too small").reason;
            assert!(reason.contains("`azure.osDisk.diskSizeGB`"), "{reason}");
            set = site.set(mode, SIZE, &json!({"osDisk": {"diskSizeGB": 40}}));
        }
        site.deploy(&site.worker, &set, &image(2), "second").await;
        site.look(&site.worker).await;
        assert_eq!(disk_gib(&vm_model(&site, mode).await.0), 40, "{mode:?}");
    }
}
