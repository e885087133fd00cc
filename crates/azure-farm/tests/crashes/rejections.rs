//! Azure's rejections reach the caller, and cost no VM that could still serve.

use oast_azure::ArmCall;
use oast_daemon::clock::Clock as _;
use oast_model::pipeline::{AzureImage, AzureImageId, OsFamily};
use oast_model::resource::OrchestrationMode::{self, Flexible, Uniform};
use oast_worker::bake::cloud::CloudBaker as _;
use oast_worker::fleets::provider::{
    ErrorKind, FleetProvider as _, InstanceObservation, ProviderError, ProvisioningPhase, SetSpec,
};
use oast_worker::runner::AttemptError;
use serde_json::{Value, json};

use crate::bench::{LONG, REGION};
use crate::farm::{Death, Stage};
use crate::site::{SET, TestSite, target};
use crate::version;

const SIZE: &str = "Standard_D2s_v5";
const MESSAGE: &str = "This subscription may not do that here.";
const VMS: &str = "/virtualMachines/shop";

fn answer(status: u16, code: &str) -> Value {
    json!({"times": 1000, "answer": {"status": status, "code": code, "message": MESSAGE}})
}

fn failure(code: &str) -> Value {
    json!({"times": 1000, "fail": {"code": code, "message": MESSAGE}})
}

fn count_calls(site: &TestSite<'_>, method: &str, path: &str) -> usize {
    let log = site.farm.bench.look("calls");
    let matches = |call: &&Value| {
        call["method"] == method && call["path"].as_str().is_some_and(|own| own.contains(path))
    };
    let calls = log["log"].as_array().expect("a log");
    calls.iter().filter(matches).count()
}

fn set_of(site: &TestSite<'_>, mode: OrchestrationMode) -> SetSpec {
    SetSpec {
        first: Some(version(1)),
        ..site.set(mode, SIZE, &json!({}))
    }
}

/// A set with one drained instance of version 1.
async fn drained(stage: &Stage, mode: OrchestrationMode) -> (TestSite<'_>, SetSpec) {
    let site = TestSite::new(stage, json!({})).await;
    let set = set_of(&site, mode);
    let seen = site.deploy(&site.worker, &set, &version(1), "first").await;
    let drain = target("drain", Some(&seen));
    site.retry(async || site.worker.fleets.drain(&drain).await)
        .await;
    (site, set)
}

async fn replace(site: &TestSite<'_>) -> Result<InstanceObservation, ProviderError> {
    let seen = site.look(&site.worker).await;
    let target = target("replace", seen.as_ref());
    site.worker.fleets.reimage(&target, &version(2)).await
}

/// The instance after ten polls, which are enough for any operation to end.
async fn settled(site: &TestSite<'_>) -> InstanceObservation {
    for _ in 0..10 {
        site.wait(100).await;
        site.look(&site.worker).await;
    }
    site.look(&site.worker).await.expect("an instance")
}

#[tokio::test]
async fn a_rejected_replacement_is_reported_and_the_old_vm_serves_again() {
    let stage = Stage::new();
    for (status, code) in [
        (409, "OperationNotAllowed"),
        (409, "Conflict"),
        (409, "NeverSeenBefore"),
        (409, "SkuNotAvailable"),
        // The usage shows that deleting the old VM would not help.
        (409, "QuotaExceeded"),
        (404, "NotFound"),
        (400, "BadRequest"),
    ] {
        let (site, set) = drained(&stage, Flexible).await;
        let before = site.farm.there("/virtualMachines");
        site.farm.bench.fault("PUT", VMS, answer(status, code));
        let error = replace(&site).await.expect_err(code);
        assert!(
            matches!(error.kind, ErrorKind::Permanent | ErrorKind::Quota),
            "{error:?}"
        );
        assert!(
            error.reason.contains(&format!("{code}: {MESSAGE}")),
            "{error}"
        );
        let seen = site.deploy(&site.worker, &set, &version(1), "back").await;
        assert_eq!(seen.phase, ProvisioningPhase::Running, "{code}");
        assert_eq!(site.farm.there("/virtualMachines"), before, "{code}");
    }
}

#[tokio::test]
async fn a_rollback_returns_to_the_old_vm_if_its_replacement_failed_whenever_the_worker_dies() {
    let stage = Stage::new();
    for calls in 0.. {
        let (site, set) = drained(&stage, Flexible).await;
        let before = site.farm.there("/virtualMachines");
        let (code, is_rejection) = match calls % 2 {
            0 => ("ZonalAllocationFailed", true),
            _ => ("OSProvisioningTimedOut", false),
        };
        site.farm.bench.fault("PUT", VMS, failure(code));
        replace(&site).await.expect("accepted");
        let seen = settled(&site).await;
        assert_eq!(seen.phase, ProvisioningPhase::Failed);
        assert!(seen.note.contains(MESSAGE), "{seen:?}");
        assert_eq!(seen.rejection.is_some(), is_rejection, "{seen:?}");

        let (worker, wire) = site.farm.worker(calls, Death::After);
        let good = version(1);
        tokio::select! {
            biased;
            () = wire.dead.notified() => {}
            _ = site.deploy(&worker, &set, &good, "back") => {}
        }
        site.deploy(&site.worker, &set, &good, "back").await;
        let seen = settled(&site).await;
        assert_eq!(seen.phase, ProvisioningPhase::Running, "call {calls}");
        assert_eq!(site.farm.there("/virtualMachines"), before, "call {calls}");
        if !wire.is_dead() {
            break;
        }
    }
}

#[tokio::test]
async fn the_old_vm_goes_first_only_if_that_makes_room_in_the_quota() {
    let stage = Stage::new();
    for (limit, may_read, goes) in [(2, true, true), (1, true, false), (2, false, false)] {
        let (site, set) = drained(&stage, Flexible).await;
        let bench = &site.farm.bench;
        let quota = json!({"region": REGION, "name": "cores", "limit": limit});
        bench.tell("quota", &quota);
        if !may_read {
            bench.fault("GET", "/usages", answer(403, "AuthorizationFailed"));
        }
        let error = replace(&site).await.expect_err("no quota");
        assert!(error.reason.contains("exceeding approved"), "{error}");
        assert_eq!(error.reason.contains("Reader"), !may_read, "{error}");
        assert_eq!(error.kind != ErrorKind::Quota, goes, "{error:?}");
        assert_eq!(site.farm.there("/virtualMachines").is_empty(), goes);
        if goes {
            let seen = site.deploy(&site.worker, &set, &version(2), "next").await;
            assert_eq!(seen.phase, ProvisioningPhase::Running);
        }
    }
}

#[tokio::test]
async fn a_replaced_vm_that_cannot_be_deleted_is_reported_and_rarely_retried() {
    let stage = Stage::new();
    for fault in [answer(409, "ScopeLocked"), failure("DiskServiceError")] {
        let (site, _) = drained(&stage, Flexible).await;
        site.farm.bench.fault("DELETE", VMS, fault);
        replace(&site).await.expect("accepted");
        let mut reported = Vec::new();
        for _ in 0..30 {
            let seen = site.look(&site.worker).await.expect("an instance");
            reported.extend(seen.rejection);
        }
        assert!(reported.iter().any(|text| text.contains(MESSAGE)));
        assert!(count_calls(&site, "DELETE", VMS) <= 4);
        site.farm.bench.forget_faults();
        assert_eq!(settled(&site).await.rejection, None);
        assert_eq!(site.farm.there("/virtualMachines").len(), 1);
    }
}

#[tokio::test]
async fn a_rejected_scale_set_is_requested_once() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let site = TestSite::new(&stage, json!({})).await;
        let fault = answer(409, "OperationNotAllowed");
        site.farm.bench.fault("PUT", "ScaleSets/", fault);
        let set = set_of(&site, mode);
        let ensured = site.worker.fleets.ensure_set("make", &set).await;
        let error = ensured.expect_err("rejected");
        assert_eq!(error.kind, ErrorKind::Permanent);
        assert!(error.reason.contains(MESSAGE), "{error}");
        assert_eq!(count_calls(&site, "PUT", "ScaleSets/"), 1);
    }
}

#[tokio::test]
async fn a_uniform_instance_shows_why_azure_does_not_upgrade_it() {
    let stage = Stage::new();
    for fault in [answer(409, "OperationNotAllowed"), failure("BadRequest")] {
        let (site, set) = drained(&stage, Uniform).await;
        let is_immediate = fault["fail"].is_null();
        site.farm.bench.fault("POST", "/manualupgrade", fault);
        assert_eq!(replace(&site).await.is_err(), is_immediate);
        let mut reported = Vec::new();
        for _ in 0..30 {
            let seen = site.look(&site.worker).await.expect("an instance");
            reported.extend(seen.rejection);
        }
        assert!(reported.iter().any(|text| text.contains(MESSAGE)));
        assert!(count_calls(&site, "POST", "/manualupgrade") <= 4);
        site.farm.bench.forget_faults();
        let seen = site.deploy(&site.worker, &set, &version(1), "back").await;
        assert_eq!(
            (seen.phase, seen.rejection),
            (ProvisioningPhase::Running, None)
        );
    }
}

#[tokio::test]
async fn a_uniform_instance_shows_why_azure_does_not_create_it() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let (fleets, set) = (&site.worker.fleets, set_of(&site, Uniform));
    site.retry(async || fleets.ensure_set("make", &set).await)
        .await;
    site.wait(600).await;
    let fault = failure("AllocationFailed");
    site.farm.bench.fault("PATCH", "ScaleSets/", fault);
    let created = fleets.create(&target("create", None), &version(1)).await;
    created.expect("accepted");
    site.wait(1200).await;
    let seen = site.look(&site.worker).await.expect("an instance");
    assert!(seen.rejection.is_some_and(|text| text.contains(MESSAGE)));
}

#[tokio::test]
async fn a_new_uniform_set_has_its_own_host_names_and_an_existing_one_keeps_them() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let (bench, mut set) = (&site.farm.bench, set_of(&site, Uniform));
    site.deploy(&site.worker, &set, &version(1), "first").await;
    let path = "/properties/virtualMachineProfile/osProfile/computerNamePrefix";
    let prefix = async || site.body("ScaleSets/shop").await.pointer(path).cloned();
    assert_eq!(prefix().await, Some(json!(SET)));

    // The set is created again with the prefix of a released version.
    let mut body = site.body("ScaleSets/shop").await;
    let id = format!("{}?api-version=2024-07-01", site.id("ScaleSets/shop"));
    let delete = ArmCall::new(http::Method::DELETE, &*id);
    bench.azure.run(&delete, LONG).await.expect("deleted");
    *body.pointer_mut(path).expect("a prefix") = json!("shop");
    let create = ArmCall::new(http::Method::PUT, id).with_json(&body);
    bench.azure.run(&create, LONG).await.expect("created");
    set.azure.as_mut().expect("on Azure").size = "Standard_D4s_v5".to_owned();
    site.retry(async || site.worker.fleets.ensure_set("next", &set).await)
        .await;
    assert_eq!(
        site.body("ScaleSets/shop").await["sku"]["name"],
        "Standard_D4s_v5"
    );
    assert_eq!(prefix().await, Some(json!("shop")));
    site.assert_nothing_rejected();
}

#[tokio::test]
async fn a_rejected_script_is_not_taken_for_an_eviction() {
    let stage = Stage::new();
    for code in ["OperationNotAllowed", "AnotherOperationInProgress"] {
        let site = TestSite::new(&stage, json!({})).await;
        let bench = &site.farm.bench;
        bench.fault("PUT", "/runCommands/", answer(409, code));
        let request = site.request(OsFamily::Linux, &json!({}));
        let result = site.farm.bake(&site.worker, 1, &request).await;
        assert!(
            matches!(&result, Err(AttemptError::Errored { reason }) if reason.contains(MESSAGE)),
            "{result:?}"
        );
        assert_eq!(count_calls(&site, "PUT", "/runCommands/"), 1);
    }
}

#[tokio::test]
async fn a_bake_goes_on_if_the_vm_powers_off_before_its_last_result_reaches_azure() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let (bench, request) = (&site.farm.bench, site.request(OsFamily::Linux, &json!({})));
    let rule = json!({"contains": "systemd-run", "unreported": true});
    bench.tell("guests", &rule);
    let began = bench.clock.monotonic();
    let baked = site.farm.bake(&site.worker, 1, &request).await;
    baked.expect("baked");
    let took = bench.clock.monotonic() - began;
    assert!(took.as_secs() < 30 * 60, "{took:?}");
}

#[tokio::test]
async fn a_managed_image_is_refused_as_a_disk_before_anything_is_created() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let id = "/subscriptions/s/resourceGroups/packer/providers/Microsoft.Compute/images/old";
    let image = AzureImage {
        os: OsFamily::Linux,
        image: AzureImageId::Id(id.to_owned()),
    };
    let (attempt, file) = (site.farm.attempt(1), stage.store.root().join("base.vhd"));
    let (bakes, options) = (&site.worker.bakes, Default::default());
    let result = bakes.disk(&attempt, 0, &image, &options, &file).await;
    assert!(
        matches!(&result, Err(AttemptError::Failed { reason, .. }) if reason.contains("gallery version")),
        "{result:?}"
    );
    site.assert_nothing_rejected();
}
