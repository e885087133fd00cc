//! Fast copies: their routes, their failures and their cleanup, and Trusted Launch for local bakes.

use std::cell::Cell;

use oast_azure_farm::AzureComponents;
use oast_daemon::clock::Clock as _;
use oast_model::azure::AzurePublishOptions;
use oast_model::azure::route::CopyRoute::{self, FullReplica, ManagedImage, ShallowVersion};
use oast_model::azure::route::{FastCopies, PublishMode, RouteObstacles};
use oast_model::ids::{RunId, Seq};
use oast_model::pipeline::{Arch, BootIn, BootTest, OsFamily};
use oast_model::resource::OrchestrationMode::Flexible;
use oast_worker::fleets::provider::{FleetProvider as _, ImageRef, ProvisioningPhase};
use oast_worker::publish::{ImageCopy, ImageGallery as _, route_copy_name};
use oast_worker::runner::AttemptError;
use serde_json::{Value, from_value, json};

use crate::farm::{Death, Farm, Stage};
use crate::site::{TestSite, image, target};

pub const SCSI: &str = "Standard_D2s_v5";
pub const NVME: &str = "Standard_D2s_v6";
const RUN: u32 = 9;

/// The order to publish `shop` in a run, with these options under `bake.azure`.
pub fn copy(stage: &Stage, run: u32, options: &Value, mode: PublishMode) -> ImageCopy {
    ImageCopy {
        name: "shop".parse().expect("a name"),
        run: RunId(Seq::from_u64(run.into())),
        region: None,
        image: stage.image.clone(),
        tests: Vec::new(),
        azure: Box::new(AzurePublishOptions {
            bake: from_value(options.clone()).expect("options"),
            mode,
            ..AzurePublishOptions::default()
        }),
    }
}

/// The mode of a publish task for a fleet of this size.
pub fn early(size: &str) -> PublishMode {
    PublishMode::Early(vec![RouteObstacles::of_machines(size, &Default::default())])
}

pub fn boot_test() -> BootTest {
    BootTest {
        place: BootIn::Azure,
        secure_boot: false,
        timeout: "10m".parse().expect("a duration"),
        checks: Vec::new(),
        allow_failed_units: Vec::new(),
        setup: Default::default(),
    }
}

async fn start(
    farm: &Farm<'_>,
    worker: &AzureComponents,
    copy: &ImageCopy,
) -> Result<FastCopies, AttemptError> {
    let (attempt, store) = (farm.attempt(next_token()), &farm.stage.store);
    worker.copies.publish_early(&attempt, store, copy).await
}

async fn complete(
    farm: &Farm<'_>,
    worker: &AzureComponents,
    copy: &ImageCopy,
) -> Result<(), AttemptError> {
    let mut copy = copy.clone();
    copy.azure.mode = PublishMode::Replica;
    copy.tests.clear();
    let (attempt, store) = (farm.attempt(next_token()), &farm.stage.store);
    worker.copies.publish(&attempt, store, &copy).await
}

fn next_token() -> u64 {
    thread_local!(static LAST: Cell<u64> = const { Cell::new(200) });
    LAST.replace(LAST.get() + 1)
}

fn on_route(route: CopyRoute) -> ImageRef {
    ImageRef {
        copy: Some(route_copy_name(RunId(Seq::from_u64(RUN.into())), route)),
        ..image(RUN)
    }
}

/// The names of the run's versions, managed images and disks.
fn of_run(farm: &Farm<'_>) -> Vec<String> {
    let kinds = ["/versions", "Compute/images", "/disks"];
    let all = kinds.into_iter().flat_map(|kind| farm.there(kind));
    all.filter(|name| name.contains("0.9")).collect()
}

async fn reap_after(farm: &Farm<'_>, worker: &AzureComponents, minutes: u64) {
    let time = std::time::Duration::from_secs(60 * minutes);
    farm.bench.clock.sleep(time).await;
    worker.cleanup_log.reap().await.expect("reaped");
}

fn trusted() -> Value {
    json!({"securityType": "TrustedLaunch"})
}

#[tokio::test]
async fn a_canary_runs_from_a_fast_copy_before_the_full_replica_exists() {
    let stage = Stage::new();
    for (size, options, route) in [
        (SCSI, json!({}), ManagedImage),
        (NVME, json!({}), ShallowVersion),
        (SCSI, trusted(), ShallowVersion),
    ] {
        let site = TestSite::new(&stage, json!({})).await;
        let (farm, worker) = (&site.farm, &site.worker);
        let copy = copy(&stage, RUN, &options, early(size));
        let made = start(farm, worker, &copy).await.expect("started");
        assert_eq!(made.routes, [route].into());
        let set = site.set(Flexible, size, &json!({}));
        let seen = site.deploy(worker, &set, &on_route(route), "canary").await;
        assert_eq!(seen.phase, ProvisioningPhase::Running);
        let replica = site.body("shop.westeurope/versions/0.0.9").await;
        assert_eq!(replica["properties"]["provisioningState"], "Creating");
        let machine = site.body("virtualMachines/shop").await;
        let security = &machine["properties"]["securityProfile"]["securityType"];
        assert_eq!(*security, options["securityType"]);

        complete(farm, worker, &copy).await.expect("completed");
        reap_after(farm, worker, 1).await;
        assert_ne!(of_run(farm), ["0.0.9"], "a batch may still be under way");
        reap_after(farm, worker, 10).await;
        assert_eq!(of_run(farm), ["0.0.9"]);
        let seen = site.look(worker).await.expect("the canary");
        assert!(seen.image.is_same_version(&on_route(FullReplica)));
        site.assert_nothing_rejected();
    }
}

#[tokio::test]
async fn a_windows_snapshot_gets_either_fast_copy() {
    let stage = Stage::new();
    for (size, route) in [(SCSI, ManagedImage), (NVME, ShallowVersion)] {
        let site = TestSite::new(&stage, json!({})).await;
        let (farm, worker) = (&site.farm, &site.worker);
        let mut copy = copy(&stage, RUN, &json!({}), early(size));
        let asked = site.request(OsFamily::Windows, &json!({}));
        copy.image = farm.bake(worker, 1, &asked).await.expect("baked");
        let made = start(farm, worker, &copy).await.expect("started");
        assert_eq!(made.routes, [route].into());
        let set = site.set(Flexible, size, &json!({}));
        let seen = site.deploy(worker, &set, &on_route(route), "canary").await;
        assert_eq!(seen.phase, ProvisioningPhase::Running);
        site.assert_nothing_rejected();
    }
}

#[tokio::test]
async fn a_fast_copy_stays_while_a_vm_needs_it() {
    let stage = Stage::new();
    let ephemeral = json!({"osDisk": {"placement": "ResourceDisk"}});
    for (options, stays) in [(json!({}), false), (ephemeral, true)] {
        let site = TestSite::new(&stage, json!({})).await;
        let (farm, worker) = (&site.farm, &site.worker);
        let copy = copy(&stage, RUN, &json!({}), early(SCSI));
        start(farm, worker, &copy).await.expect("started");
        complete(farm, worker, &copy).await.expect("completed");
        let mut set = site.set(Flexible, "Standard_D4s_v3", &options);
        set.first = Some(on_route(FullReplica));
        let fleets = &worker.fleets;
        site.retry(async || fleets.ensure_set("a", &set).await)
            .await;
        site.wait(3600).await;
        let (instance, fast) = (target("create", None), on_route(ManagedImage));
        site.retry(async || fleets.create(&instance, &fast).await)
            .await;
        let has_image = || !farm.there("Compute/images").is_empty();
        site.wait(20).await;
        reap_after(farm, worker, 0).await;
        assert!(has_image(), "the VM is being created");
        reap_after(farm, worker, 10).await;
        assert_eq!(has_image(), stays);
        let instance = target("delete", None);
        site.retry(async || fleets.delete(&instance).await).await;
        reap_after(farm, worker, 10).await;
        assert!(!has_image());
        site.assert_nothing_rejected();
    }
}

#[tokio::test]
async fn a_boot_test_uses_the_fast_copy_or_else_the_full_replica() {
    let stage = Stage::new();
    for (is_denied, source) in [(false, "westeurope-fast"), (true, "versions/0.0.9")] {
        let site = TestSite::new(&stage, json!({})).await;
        let (farm, bench) = (&site.farm, &site.farm.bench);
        let state = json!({"contains": "is-system-running", "stdout": "running"});
        bench.tell("guests", &state);
        // The test's VM stays, so that its image can be read.
        let refusal = json!({"status": 403, "code": "AuthorizationFailed", "message": "no"});
        let rule = json!({"answer": refusal, "times": 100});
        bench.fault("DELETE", "/virtualMachines/", rule.clone());
        if is_denied {
            bench.fault("PUT", "Microsoft.Compute/images/", rule);
        }
        let mut copy = copy(&stage, RUN, &json!({}), early(SCSI));
        copy.tests.push(boot_test());
        let made = start(farm, &site.worker, &copy).await.expect("started");
        assert_eq!(made.routes.is_empty(), is_denied);
        let machine = site.body("virtualMachines/oast-").await;
        let image = &machine["properties"]["storageProfile"]["imageReference"]["id"];
        assert!(
            image.as_str().is_some_and(|id| id.ends_with(source)),
            "{image}"
        );
        complete(farm, &site.worker, &copy)
            .await
            .expect("completed");
    }
}

#[tokio::test]
async fn a_replica_that_fails_between_the_tasks_is_made_again() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let (worker, _) = farm.worker(i64::MAX, Death::Before);
    let failure = json!({"fail": {"code": "InternalOperationError", "message": "try again"}});
    farm.bench.fault("PUT", "/versions/0.0.9", failure);
    let copy = copy(&stage, RUN, &json!({}), early(NVME));
    start(&farm, &worker, &copy).await.expect("started");
    complete(&farm, &worker, &copy).await.expect("completed");
    reap_after(&farm, &worker, 11).await;
    assert_eq!(of_run(&farm), ["0.0.9"]);
}

#[tokio::test]
async fn a_local_bake_with_trusted_launch_boots_both_kinds_of_vm() {
    let stage = Stage::new();
    for (wanted, expected) in [
        (Value::Null, "TrustedLaunch"),
        (json!("Standard"), "Standard"),
    ] {
        let site = TestSite::new(&stage, json!({})).await;
        site.publish(1, &stage.image, &trusted())
            .await
            .expect("published");
        assert!(site.farm.there("Compute/images").is_empty());
        let set = site.set(Flexible, SCSI, &json!({"securityType": wanted}));
        site.deploy(&site.worker, &set, &image(1), "first").await;
        let machine = site.body("virtualMachines/shop").await;
        let security = &machine["properties"]["securityProfile"]["securityType"];
        assert_eq!(security, expected);

        let mut arm = stage.image.clone();
        arm.arch = Arch::Arm64;
        let refused = site.publish(2, &arm, &trusted()).await;
        assert!(format!("{refused:?}").contains("engine: azure-vm"));
        site.assert_nothing_rejected();
    }
}

#[tokio::test]
async fn a_worker_that_dies_at_any_call_leaves_no_managed_image() {
    deaths_at_every_call(SCSI, &json!({})).await;
}

#[tokio::test]
async fn a_worker_that_dies_at_any_call_leaves_no_shallow_version() {
    deaths_at_every_call(NVME, &json!({})).await;
}

#[tokio::test]
async fn a_worker_that_dies_at_any_call_leaves_no_source_of_a_trusted_launch_version() {
    deaths_at_every_call(SCSI, &trusted()).await;
}

/// Dying after one call leaves Azure as dying before the next one does.
async fn deaths_at_every_call(size: &str, options: &Value) {
    let stage = Stage::new();
    let copy = copy(&stage, RUN, options, early(size));
    let mut calls = 0;
    while dies_at(&stage, &copy, calls, true).await {
        dies_at(&stage, &copy, calls, false).await;
        calls += 1;
    }
    println!("deaths at {calls} calls");
    assert!(calls > 25, "{calls}");
}

/// Returns whether the worker died. The run goes on with another one, or is cancelled.
async fn dies_at(stage: &Stage, copy: &ImageCopy, calls: i64, goes_on: bool) -> bool {
    let farm = Farm::new(stage).await;
    farm.bench
        .tell("settings", &json!({"durationsPerMille": 60}));
    let (worker, wire) = farm.worker(calls, Death::After);
    let finished = Cell::new(0);
    let work = async {
        if start(&farm, &worker, copy).await.is_ok() && !wire.is_dead() {
            finished.set(1);
            if complete(&farm, &worker, copy).await.is_ok() {
                finished.set(2);
                reap_after(&farm, &worker, 11).await;
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = wire.dead.notified() => {}
    }
    let at = format!("call {calls}, goes on: {goes_on}");
    let (next, _) = farm.worker(i64::MAX, Death::Before);
    if goes_on && finished.get() < 1 {
        start(&farm, &next, copy).await.expect(&at);
    }
    if goes_on && finished.get() < 2 {
        complete(&farm, &next, copy).await.expect(&at);
    }
    for _ in 0..3 {
        reap_after(&farm, &next, 7 * 60).await;
    }
    let is_kept = goes_on || finished.get() == 2;
    assert_eq!(of_run(&farm), is_kept.then_some("0.0.9").as_slice(), "{at}");
    let records = next.cleanup_log.pending_records().await.expect("a list");
    assert!(records.is_empty(), "{at}: {records:?}");
    wire.is_dead()
}
