//! A worker dies at every single call that it makes of Azure, before the call or after it. A
//! successor ends with exactly what is wanted; without one, nothing is left. The world has no
//! sockets and a clock that moves when somebody sleeps.

#![expect(
    clippy::disallowed_macros,
    reason = "what was measured is in the test's output"
)]

use std::time::Duration;

use oast_artifacts::NoteAct;
use oast_azure::compute::{disks, galleries, parse_model};
use oast_azure::{ArmCall, ArmName};
use oast_daemon::clock::Clock as _;
use oast_daemon::testing::closed_address;
use oast_model::resource::{AzureInstances, OrchestrationMode};
use oast_worker::fleets::provider::{
    ErrorKind, FleetProvider, HealthCheck, ImageRef, OperationTarget, ProviderError,
    ProvisioningPhase, SetSpec,
};
use serde_json::{Value, json};

#[path = "../../../azure/tests/azure/bench.rs"]
#[allow(dead_code, reason = "the other crate's tests use the rest")]
mod bench;

mod agent;
mod bakes;
mod budget;
mod conformance;
mod daemons;
mod debian;
mod defaults;
mod farm;
mod fast_copies;
mod gates;
mod log_agent;
mod options;
mod os_disks;
mod other_farms;
mod preflight;
mod provisioning;
mod readiness;
mod registry;
mod rejections;
mod released_keys;
mod serial_logs;
mod set_changes;
mod site;
mod stage_copies;
mod templates;
mod unpublish;
mod windows;

use bench::{LONG, REGION};
use farm::{Death, Farm, Stage};

/// It looks as if it was the farm's, and is in no record.
const FOREIGN: &str = "oast-0.0.9-westeurope-copy";

#[tokio::test]
async fn a_publish_that_dies_at_any_call_is_finished_by_another_worker_or_leaves_nothing() {
    let stage = Stage::new();
    let mut points = 0;
    for death in [Death::Before, Death::After] {
        for calls in 0.. {
            let mut finished = false;
            for goes_on in [true, false] {
                let farm = Farm::new(&stage).await;
                farm.foreign().await;
                // All polls of a version are alike, so fewer of them lose nothing.
                farm.bench
                    .tell("settings", &json!({"durationsPerMille": 200}));
                let (worker, wire) = farm.worker(calls, death);
                let done = tokio::select! {
                    done = farm.publish(&worker, 1) => Some(done),
                    () = wire.dead.notified() => None,
                };
                // On this clock a call that is never answered is late at once, and an error.
                let died = wire.is_dead();
                if let Some(done) = done.filter(|_| !died) {
                    done.expect("published");
                }
                drop(worker);
                let (next, _) = farm.worker(i64::MAX, death);
                let at = format!("{death:?} call {calls}, goes on: {goes_on}");
                if goes_on || !died {
                    farm.publish(&next, 2)
                        .await
                        .expect("published by the next one");
                    assert_eq!(farm.there("/versions"), ["0.0.9"], "{at}");
                } else {
                    // The run was cancelled: its record is found when nobody has renewed it for
                    // long.
                    for _ in 0..3 {
                        farm.bench.clock.sleep(Duration::from_secs(7 * 3600)).await;
                        next.cleanup_log.reap().await.expect("reaped");
                    }
                    assert_eq!(farm.there("/versions"), Vec::<String>::new(), "{at}");
                }
                assert_eq!(farm.there("/disks"), [FOREIGN], "{at}");
                assert_eq!(
                    next.cleanup_log.pending_records().await.expect("a list"),
                    Vec::<String>::new(),
                    "{at}"
                );
                finished = !died;
                points += u32::from(died);
            }
            if finished {
                break;
            }
        }
    }
    println!("{points} deaths during a publish");
    assert!(points > 100, "{points}");
}

/// A store that hangs writes a record hours after the worker gave up, when another one has long
/// published the version.
#[tokio::test]
async fn a_record_that_is_written_late_does_not_delete_what_was_published() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let (worker, wire) = farm.worker(8, Death::After);
    tokio::select! {
        _ = farm.publish(&worker, 1) => {}
        () = wire.dead.notified() => {}
    }
    assert!(wire.is_dead());
    drop(worker);
    let (next, _) = farm.worker(i64::MAX, Death::Before);
    let name = next
        .cleanup_log
        .pending_records()
        .await
        .expect("a list")
        .remove(0);
    let store = farm.cleanup_log();
    let note = |act| store.note("azure/debts", act).expect("a note");
    let late = note(NoteAct::Read(name.clone())).text.expect("a record");
    farm.publish(&next, 2).await.expect("published");
    assert_eq!(
        next.cleanup_log.pending_records().await.expect("a list"),
        Vec::<String>::new()
    );
    note(NoteAct::Write(name.clone(), late));
    // A marker that cannot be read still protects the image.
    let marker = format!("{name}.done");
    let whole = note(NoteAct::Read(marker.clone())).text.expect("a marker");
    note(NoteAct::Write(marker.clone(), "{".into()));
    farm.bench.clock.sleep(Duration::from_secs(7 * 3600)).await;
    next.cleanup_log.reap().await.expect("reaped");
    assert_eq!(farm.there("/versions"), ["0.0.9"]);
    note(NoteAct::Write(marker, whole));
    for _ in 0..30 {
        farm.bench.clock.sleep(Duration::from_secs(7 * 3600)).await;
        next.cleanup_log.reap().await.expect("reaped");
    }
    assert_eq!(farm.there("/versions"), ["0.0.9"]);
    assert_eq!(
        note(NoteAct::List).names,
        Vec::<String>::new(),
        "no note stays for good"
    );
}

/// Any worker can write a record, so a record must not make cleanup delete what it likes.
#[tokio::test]
async fn cleanup_deletes_only_disks_and_interfaces_among_untagged_resources() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let (worker, _) = farm.worker(i64::MAX, Death::Before);
    let group = farm.bench.scope.path();
    let disk = format!("{group}/providers/Microsoft.Compute/disks/left?api-version=2024-03-02");
    let gallery =
        format!("{group}/providers/Microsoft.Compute/galleries/kept?api-version=2023-07-03");
    let empty = json!({"creationData": {"createOption": "Empty"}, "diskSizeGB": 4});
    for (target, properties) in [(&disk, empty), (&gallery, json!({}))] {
        let body = json!({"location": REGION, "properties": properties});
        let call = ArmCall::new(http::Method::PUT, &**target).with_json(&body);
        let created = farm.bench.azure.run(&call, LONG).await;
        created.expect("created");
    }
    let record = json!({"run": "r-1", "resources": [], "parts": [disk, gallery], "over": true});
    let write = NoteAct::Write("forged".to_owned(), record.to_string().into());
    let written = farm.cleanup_log().note("azure/debts", write);
    written.expect("a record");
    worker.cleanup_log.reap().await.expect("reaped");
    assert_eq!(farm.there("/disks"), Vec::<String>::new());
    assert!(farm.there("/galleries").contains(&"kept".to_owned()));
}

fn spec(fleet: &str, subnet: &str, orchestration: OrchestrationMode) -> SetSpec {
    SetSpec {
        name: format!("{fleet}--web"),
        fleet: fleet.to_owned(),
        listen: "20.0.0.1:80".parse().ok(),
        service_port: closed_address().port(),
        health: HealthCheck {
            port: None,
            options: Default::default(),
            path: "/".to_owned(),
            status: 200,
            interval: Duration::from_secs(60),
            timeout: Duration::from_millis(10),
            healthy_after: 1,
            unhealthy_after: 3,
        },
        drain_timeout: Duration::from_secs(1),
        model: None,
        first: Some(version(1)),
        tags: Default::default(),
        region: Some(REGION.to_owned()),
        local: None,
        domains: Vec::new(),
        azure: Some(AzureInstances {
            adopt: false,
            options: Default::default(),
            size: "Standard_D2s_v5".to_owned(),
            subnet: subnet.to_owned(),
            pool: None,
            zones: Vec::new(),
            spot: false,
            identity: None,
            orchestration,
        }),
    }
}

fn version(number: u32) -> ImageRef {
    ImageRef {
        name: "web".to_owned(),
        version: number.to_string(),
        layers: Vec::new(),
        base_layers: 0,
        copy: Some(format!("0.0.{number}")),
    }
}

/// Makes the call until it is answered for good.
macro_rules! again {
    ($farm:expr, $call:expr) => {
        loop {
            match $call.await {
                Err(ProviderError {
                    kind: ErrorKind::Transient | ErrorKind::Throttled { .. },
                    ..
                }) => {
                    $farm.bench.clock.sleep(Duration::from_secs(5)).await;
                }
                answer => break answer,
            }
        }
    };
}

/// What a batch does with one instance, as the worker does it: what is seen decides what is next.
async fn roll(farm: &Farm<'_>, provider: &dyn FleetProvider, set: &SetSpec) {
    let target = |verb: &str, if_match: Option<String>| OperationTarget {
        operation_id: format!("t-7-0.web-0.{verb}"),
        caller_token: "7".to_owned(),
        set: "web-prod--web".to_owned(),
        id: "0".to_owned(),
        if_match,
        held: false,
        given: None,
        identity: None,
        settings: None,
        release_spec: None,
    };
    again!(farm, provider.ensure_set("t-7-0.ensure", set)).expect("a set");
    for _ in 0..200 {
        farm.bench.clock.sleep(Duration::from_secs(5)).await;
        let fleet = again!(farm, provider.observe("web-prod")).expect("a look");
        let Some(seen) = fleet.instance("web-prod--web", "0").cloned() else {
            again!(farm, provider.create(&target("create", None), &version(1))).expect("made");
            continue;
        };
        match (seen.phase, &*seen.image.version, seen.draining) {
            (ProvisioningPhase::Running, "1", false) => {
                let answer = again!(
                    farm,
                    provider.drain(&target("drain", Some(seen.etag.clone())))
                );
                answer.expect("drained");
            }
            (ProvisioningPhase::Running, "1", true) => {
                let answer = again!(
                    farm,
                    provider.reimage(&target("reimage", Some(seen.etag.clone())), &version(2))
                );
                answer.expect("replaced");
            }
            (ProvisioningPhase::Running, "2", true) => {
                let answer = again!(
                    farm,
                    provider.undrain(&target("undrain", Some(seen.etag.clone())))
                );
                answer.expect("back");
            }
            (ProvisioningPhase::Running, "2", false) => return,
            _ => {}
        }
    }
    panic!("it does not end");
}

async fn network(farm: &Farm<'_>) -> String {
    let path = format!(
        "{}/providers/Microsoft.Network/virtualNetworks/net",
        farm.bench.scope.path()
    );
    let body = json!({"location": REGION, "properties": {
        "addressSpace": {"addressPrefixes": ["127.32.0.0/16"]},
        "subnets": [{"name": "default", "properties": {"addressPrefix": "127.32.0.0/16"}}],
    }});
    let call = ArmCall::new(
        "PUT".parse().expect("a method"),
        format!("{path}?api-version=2023-09-01"),
    );
    farm.bench
        .azure
        .run(&call.with_json(&body), LONG)
        .await
        .expect("a network");
    for number in [1, 2] {
        let definition = galleries::ImageDefinition {
            scope: farm.bench.scope.clone(),
            gallery: ArmName::new("oast").expect("a name"),
            image: ArmName::new("web.westeurope").expect("a name"),
        };
        let disk = parse_model(
            json!({"location": REGION, "properties": {"creationData": {"createOption": "Empty"}, "diskSizeGB": 4}}),
        );
        let name = ArmName::new("source").expect("a name");
        let call = disks::put(&farm.bench.scope, &name, disk.expect("a model"));
        farm.bench
            .azure
            .run(&call.expect("a call"), LONG)
            .await
            .expect("a disk");
        let model = parse_model(
            json!({"location": REGION, "properties": {"osType": "Linux", "osState": "Generalized",
            "hyperVGeneration": "V2", "identifier": {"publisher": "p", "offer": "o", "sku": "s"}}}),
        );
        let call = definition.put(model.expect("a model"));
        farm.bench
            .azure
            .run(&call.expect("a call"), LONG)
            .await
            .expect("a definition");
        let source = farm.bench.scope.compute("disks", &name);
        let model = galleries::version_of(&source, &[REGION.to_owned()], 1, &Value::Null);
        let name = ArmName::new(format!("0.0.{number}")).expect("a name");
        let call = definition.put_version(&name, model.expect("a model"));
        farm.bench
            .azure
            .run(&call.expect("a call"), LONG)
            .await
            .expect("a version");
    }
    farm.bench.clock.sleep(Duration::from_secs(3600)).await;
    format!("{path}/subnets/default")
}

/// Has a worker die at every call of a rollout and another one finish it; `check` looks at what
/// there is in the end.
async fn deaths_in_a_rollout(orchestration: OrchestrationMode, check: impl Fn(&Farm<'_>, &str)) {
    let stage = Stage::new();
    let mut points = 0;
    for death in [Death::Before, Death::After] {
        for calls in 0.. {
            let farm = Farm::new(&stage).await;
            let subnet = network(&farm).await;
            let set = spec("web-prod", &subnet, orchestration);
            let (worker, wire) = farm.worker(calls, death);
            tokio::select! {
                () = roll(&farm, &worker.fleets, &set) => {}
                () = wire.dead.notified() => {}
            }
            let died = wire.is_dead();
            drop(worker);
            let (next, _) = farm.worker(i64::MAX, death);
            roll(&farm, &next.fleets, &set).await;
            farm.bench.clock.sleep(Duration::from_secs(600)).await;
            check(&farm, &format!("{death:?} call {calls}"));
            points += u32::from(died);
            if !died {
                break;
            }
        }
    }
    println!("{points} deaths during a rollout of one instance");
    assert!(points > 50, "{points}");
}

#[tokio::test]
async fn a_flexible_rollout_that_dies_at_any_call_creates_each_vm_once() {
    deaths_in_a_rollout(OrchestrationMode::Flexible, |farm, at| {
        assert_eq!(farm.there("/virtualMachines").len(), 1, "{at}");
        assert_eq!(farm.there("/networkInterfaces").len(), 1, "{at}");
        // Its own, and the one that the versions were made from.
        assert_eq!(farm.there("/disks").len(), 2, "{at}");
        let log = farm.bench.look("calls");
        let log = log["log"].as_array().cloned().unwrap_or_default();
        let made = log.iter().filter(|call| {
            let machine = call["path"]
                .as_str()
                .is_some_and(|path| path.contains("/virtualMachines/"));
            machine && call["method"] == "PUT" && call["status"] == 201
        });
        assert_eq!(made.count(), 2, "{at}: each machine is made once");
    })
    .await;
}

#[tokio::test]
async fn a_uniform_rollout_that_dies_at_any_call_keeps_the_first_vm() {
    deaths_in_a_rollout(OrchestrationMode::Uniform, |farm, at| {
        assert_eq!(farm.there("/virtualMachines"), ["0"], "{at}");
    })
    .await;
}
