//! Two farms in one gallery and resource group, whose run numbers and names are the same.

use std::time::Duration;

use oast_artifacts::Digest;
use oast_azure_farm::AzureComponents;
use oast_daemon::clock::Clock as _;
use oast_model::azure::route::PublishMode;
use oast_model::pipeline::OsFamily;
use oast_model::resource::OrchestrationMode::{Flexible, Uniform};
use oast_worker::fleets::provider::FleetProvider as _;
use oast_worker::publish::ImageGallery as _;
use serde_json::json;

use crate::farm::{Death, Stage};
use crate::fast_copies::{SCSI, boot_test, copy};
use crate::site::{SET, TestSite};
use crate::version;

/// A worker of a farm with this id, or of one below cluster version 4.
fn worker_of(site: &TestSite<'_>, farm: Option<&str>) -> AzureComponents {
    let settings = json!({"subnet": site.subnet});
    let (worker, _) = site.farm.worker_with(i64::MAX, Death::Before, settings);
    if let Some(farm) = farm {
        worker.fleets.identify(farm);
    }
    worker
}

#[tokio::test]
async fn a_farm_neither_publishes_nor_deletes_the_version_of_another() {
    let stage = Stage::new();
    let first = copy(&stage, 7, &json!({}), PublishMode::Full);
    let mut different = first.clone();
    different.image.disk_digest = Digest::of(b"other content");
    for (one, other, second) in [
        (Some("north"), Some("south"), &first),
        (Some("north"), None, &first),
        (None, Some("south"), &different),
        (None, None, &different),
    ] {
        let site = TestSite::new(&stage, json!({})).await;
        let (one, other) = (worker_of(&site, one), worker_of(&site, other));
        let attempt = site.farm.attempt(1);
        let published = one.copies.publish(&attempt, &stage.store, &first).await;
        published.expect("published");
        let refused = other.copies.publish(&attempt, &stage.store, second).await;
        let refused = format!("{refused:?}");
        assert!(
            refused.contains("0.0.7 belongs to another farm"),
            "{refused}"
        );
        let records = other.cleanup_log.pending_records().await.expect("a list");
        assert!(records.is_empty(), "{records:?}");
    }
}

#[tokio::test]
async fn an_upload_and_a_cleanup_record_stay_with_their_farm() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let (north, south) = (
        worker_of(&site, Some("north")),
        worker_of(&site, Some("south")),
    );
    let order = copy(&stage, 7, &json!({}), PublishMode::Full);
    let attempt = site.farm.attempt(1);
    let refusal = json!({"answer": {"status": 400, "code": "BadRequest", "message": "no"}});
    // North leaves a disk and its record.
    site.farm.bench.fault("PUT", "/versions/0.0.7", refusal);
    let failed = north.copies.publish(&attempt, &stage.store, &order).await;
    failed.expect_err("the version is refused");
    let refused = south.copies.publish(&attempt, &stage.store, &order).await;
    let refused = format!("{refused:?}");
    assert!(
        refused.contains("westeurope belongs to another farm"),
        "{refused}"
    );

    // The name passes to south before north's record is due.
    let disk = site.id("disks/oast-0.0.7").to_lowercase();
    {
        let mut world = site.farm.bench.wire.world();
        world.store.get_mut(&disk).expect("a disk").body["tags"]["oast-farm"] = json!("south");
    }
    let hours = Duration::from_secs(7 * 3600);
    site.farm.bench.clock.sleep(hours).await;
    north.cleanup_log.reap().await.expect("reaped");
    let disks = site.farm.there("/disks");
    assert!(disks.contains(&"oast-0.0.7-westeurope".to_owned()));
}

#[tokio::test]
async fn a_farm_neither_sees_nor_changes_the_scale_set_of_another() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let site = TestSite::new(&stage, json!({})).await;
        let north = worker_of(&site, Some("north"));
        let set = site.set(mode, SCSI, &json!({}));
        site.deploy(&north, &set, &version(1), "first").await;

        let south = worker_of(&site, Some("south"));
        assert_eq!(site.look(&south).await, None);
        let refused = south.fleets.ensure_set("second", &set).await;
        let reason = refused.expect_err("it is north's").reason;
        assert!(reason.contains("belongs to another farm"), "{reason}");
        let deleted = south.fleets.delete_set("delete", SET).await;
        deleted.expect("nothing to delete");
        assert!(site.look(&north).await.is_some());
    }
}

#[tokio::test]
async fn farms_share_no_snapshot_and_no_vm_name() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let state = json!({"contains": "is-system-running", "stdout": "running"});
    site.farm.bench.tell("guests", &state);
    let asked = site.request(OsFamily::Linux, &json!({}));
    let mut snapshots = Vec::new();
    for (token, farm) in [(1, "north"), (2, "south")] {
        let worker = worker_of(&site, Some(farm));
        let baked = site.farm.bake(&worker, token, &asked).await.expect("baked");
        snapshots.push(baked.azure.expect("a snapshot").snapshot);
    }
    assert_ne!(snapshots[0], snapshots[1]);

    let mut order = copy(&stage, 7, &json!({}), PublishMode::FastTests);
    order.name = "tested".parse().expect("a name");
    order.tests.push(boot_test());
    let mut attempt = site.farm.attempt(5);
    attempt.farm = Some("north".to_owned());
    let published = site.worker.copies.publish(&attempt, &stage.store, &order);
    published.await.expect("published");
    let runs = site.farm.bench.look("runs").to_string();
    assert!(runs.contains("oast-5-north-1"), "{runs}");
}

#[tokio::test]
async fn a_set_names_its_owner_even_if_the_user_has_a_tag_team() {
    use oast_worker::fleets::fleet::{OWNER_TAG, team_tags};

    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let site = TestSite::new(&stage, json!({})).await;
        let worker = worker_of(&site, Some("north"));
        let mut set = site.set(mode, SCSI, &json!({"tags": {"team": "Cost center 7"}}));
        set.tags = team_tags("shop");
        site.deploy(&worker, &set, &version(1), "first").await;
        let listed = worker.fleets.list_sets().await.expect("listed");
        assert_eq!(listed[0].tags["team"], "Cost center 7");
        assert_eq!(listed[0].tags[OWNER_TAG], "shop");
        let observed = worker.fleets.observe(&set.fleet).await.expect("observed");
        assert_eq!(observed.sets[0].owner.as_deref(), Some("shop"));
    }
}
