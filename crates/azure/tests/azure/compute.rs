//! A bake's way through Azure, call by call: machine, commands, snapshot, version, regions.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Method;
use oast_azure::compute::capacity::{QuotaUsage, VmSize};
use oast_azure::compute::commands::{RunCommandScript, ScriptExecution};
use oast_azure::compute::galleries::{ImageDefinition, RegionReplica, replicas_by_region};
use oast_azure::compute::machines::{AdminLogin, VmImage, VmSpec, agent_is_ready};
use oast_azure::compute::{
    PowerState, capacity, commands, disks, galleries, images, machines, parse_model, snapshots,
};
use oast_azure::{ArmCall, ArmName, AzureError, OperationError, OperationStart};
use oast_azure_sim::world::Settings;
use oast_daemon::secret::Secret;
use serde_json::{Value, json};

use super::bench::{Bench, LONG, REGION, class};

const IDENTITY: &str = "/subscriptions/s/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/web";

pub fn name(text: &str) -> ArmName {
    ArmName::new(text).expect("a name")
}

/// Runs a call to its end.
pub async fn done(bench: &Bench, call: Result<ArmCall, AzureError>) -> Option<Value> {
    let call = call.expect("a call");
    let ended = bench.azure.run(&call, LONG).await;
    ended.unwrap_or_else(|error| panic!("{call:?}: {error}"))
}

/// Reads something that is there.
pub async fn seen(bench: &Bench, call: Result<ArmCall, AzureError>) -> Value {
    let call = call.expect("a call");
    let body = bench.azure.read(&call, LONG).await;
    body.unwrap_or_else(|error| panic!("{call:?}: {error}"))
}

/// A subnet to put machines into: networks are not this crate's.
pub async fn subnet(bench: &Bench) -> String {
    let network = format!(
        "{}/providers/Microsoft.Network/virtualNetworks/net",
        bench.scope.path()
    );
    let body = json!({"location": REGION, "properties": {
        "addressSpace": {"addressPrefixes": ["10.0.0.0/16"]},
        "subnets": [{"name": "default", "properties": {"addressPrefix": "10.0.0.0/24"}}],
    }});
    let call = ArmCall::new(Method::PUT, format!("{network}?api-version=2023-09-01"));
    done(bench, Ok(call.with_json(&body))).await;
    format!("{network}/subnets/default")
}

fn plan(subnet_id: &str, image: VmImage) -> VmSpec {
    VmSpec {
        location: REGION.to_owned(),
        zone: None,
        size: "Standard_D2s_v5".to_owned(),
        spot: false,
        image,
        disk: None,
        disk_gb: None,
        data: Vec::new(),
        subnet_id: subnet_id.to_owned(),
        interface: "nic".to_owned(),
        set_id: None,
        computer_name: "builder".to_owned(),
        user: "oast".to_owned(),
        login: AdminLogin::Key("ssh-ed25519 AAAA nobody".to_owned()),
        identity: Some(IDENTITY.to_owned()),
        user_data: Some(Secret::new("what it is told".to_owned())),
        tags: BTreeMap::from([("oast-attempt".to_owned(), "7".to_owned())]),
    }
}

fn debian() -> VmImage {
    VmImage::Platform {
        publisher: "Debian".to_owned(),
        offer: "debian-12".to_owned(),
        sku: "12-gen2".to_owned(),
        version: "0.20260101.1".to_owned(),
    }
}

fn script(text: &str) -> RunCommandScript {
    RunCommandScript {
        location: REGION.to_owned(),
        text: text.to_owned(),
        seconds: 3600,
        detached: true,
        secrets: Vec::new(),
    }
}

/// Asks until a script has ended, as rarely as an operation.
async fn ended(bench: &Bench, machine: &ArmName, command: &ArmName) -> ScriptExecution {
    loop {
        let body = seen(bench, commands::get(&bench.scope, machine, command)).await;
        match ScriptExecution::of(&body) {
            ScriptExecution::Pending | ScriptExecution::Running { .. } => {
                let wait = Duration::from_secs(10);
                oast_daemon::clock::Clock::sleep(&bench.clock, wait).await;
            }
            ended => return ended,
        }
    }
}

#[tokio::test]
async fn a_vm_is_created_runs_a_command_and_is_captured_and_replicated() {
    let bench = Bench::new(Settings::default()).await;
    let scope = &bench.scope;
    let subnet = subnet(&bench).await;
    let before = bench.resources();
    let builder = name("builder");
    let model = plan(&subnet, debian()).model().expect("a model");
    let made = done(&bench, machines::put(scope, &builder, model))
        .await
        .expect("a body");
    assert_eq!(made["tags"]["oast-attempt"], "7");
    let view = seen(&bench, machines::get_instance_view(scope, &builder)).await;
    assert_eq!(
        (PowerState::of_view(&view), agent_is_ready(&view)),
        (PowerState::Running, true)
    );

    // Steps: they are resources, so who comes later can ask whether they began.
    bench.tell(
        "guests",
        &json!({"contains": "install", "stdout": "done", "exitCode": 0, "ms": 600_000}),
    );
    bench.tell(
        "guests",
        &json!({"contains": "broken", "stderr": "no such file", "exitCode": 3, "ms": 5000}),
    );
    for (step, text) in [("step-1", "install"), ("step-2", "broken")] {
        done(
            &bench,
            commands::run(scope, &builder, &name(step), &script(text)),
        )
        .await;
    }
    let first = seen(&bench, commands::get(scope, &builder, &name("step-1"))).await;
    assert!(matches!(
        ScriptExecution::of(&first),
        ScriptExecution::Running { .. }
    ));
    let unknown = commands::get(scope, &builder, &name("step-3")).expect("a call");
    let unknown = bench
        .azure
        .read(&unknown, LONG)
        .await
        .expect_err("never begun");
    assert_eq!(class(&unknown), "not-found");
    let ScriptExecution::Ended {
        exit: 0, output, ..
    } = ended(&bench, &builder, &name("step-1")).await
    else {
        panic!("it ends well");
    };
    assert_eq!(output, "done");
    let ScriptExecution::Ended { exit: 3, error, .. } =
        ended(&bench, &builder, &name("step-2")).await
    else {
        panic!("it ends with 3");
    };
    assert_eq!(error, "no such file");
    let listed = commands::list(scope, &builder).expect("a call");
    assert_eq!(
        bench.azure.list(&listed, LONG).await.expect("a list").len(),
        2
    );
    done(&bench, commands::delete(scope, &builder, &name("step-2"))).await;

    // A layer, and the image.
    done(&bench, machines::deallocate(scope, &builder)).await;
    let view = seen(&bench, machines::get_instance_view(scope, &builder)).await;
    assert_eq!(PowerState::of_view(&view), PowerState::Deallocated);
    let body = seen(&bench, machines::get(scope, &builder)).await;
    let disk = body.pointer("/properties/storageProfile/osDisk/managedDisk/id");
    let disk = disk.and_then(Value::as_str).expect("a disk").to_owned();
    let layer = snapshots::of_disk(
        scope,
        &name("layer-1"),
        REGION,
        &disk,
        &json!({"a": "b"}),
        snapshots::SnapshotKind::Full,
    );
    let layer = done(&bench, layer).await.expect("a snapshot");
    done(&bench, machines::generalize(scope, &builder)).await;
    let started = machines::start(scope, &builder).expect("a call");
    let refused = bench
        .azure
        .run(&started, LONG)
        .await
        .expect_err("never again");
    assert_eq!(class(refused.problem()), "permanent");
    let image = parse_model(
        json!({"location": REGION, "properties": {"sourceVirtualMachine": {"id": body["id"]}}}),
    );
    done(
        &bench,
        images::put(scope, &name("image"), image.expect("a model")),
    )
    .await;
    assert_eq!(
        seen(&bench, images::get(scope, &name("image"))).await["name"],
        "image"
    );
    done(&bench, images::delete(scope, &name("image"))).await;

    let web = gallery(&bench).await;
    bench.fault(
        "PUT",
        "/versions/1.0.0",
        json!({"region": {"name": "eastus2", "laterMs": 3_600_000}}),
    );
    let regions = [REGION.to_owned(), "East US 2".to_owned()];
    let source = layer["id"].as_str().expect("an id");
    let version = galleries::version_of(source, &regions, 1, &json!({})).expect("a model");
    let made = done(&bench, web.put_version(&name("1.0.0"), version))
        .await
        .expect("a version");
    // Succeeded, and yet not everywhere.
    let after = seen(&bench, web.get_version(&name("1.0.0"))).await;
    let after = replicas_by_region(&after);
    assert_eq!(after.get("westeurope"), Some(&RegionReplica::Completed));
    assert!(
        matches!(after.get("eastus2"), Some(RegionReplica::Replicating(_))),
        "{after:?}"
    );
    let id = made["id"].as_str().expect("an id").to_owned();
    let mut there = plan(&subnet, VmImage::Id(id));
    there.location = "eastus2".to_owned();
    let there = machines::put(scope, &name("test"), there.model().expect("a model"));
    let early = bench
        .azure
        .run(&there.expect("a call"), LONG)
        .await
        .expect_err("not there yet");
    assert_eq!(
        (
            class(early.problem()),
            early.problem().has_code("GalleryImageNotFound")
        ),
        ("not-found", true)
    );
    oast_daemon::clock::Clock::sleep(&bench.clock, Duration::from_secs(7200)).await;
    let later = replicas_by_region(&seen(&bench, web.get_version(&name("1.0.0"))).await);
    assert_eq!(later.get("eastus2"), Some(&RegionReplica::Completed));
    let versions = web.list_versions().expect("a call");
    assert_eq!(
        bench
            .azure
            .list(&versions, LONG)
            .await
            .expect("a list")
            .len(),
        1
    );

    // What was made goes, with what was made with it.
    done(&bench, web.delete_version(&name("1.0.0"))).await;
    done(&bench, web.delete()).await;
    done(&bench, galleries::delete(scope, &name("farm"))).await;
    done(&bench, snapshots::delete(scope, &name("layer-1"))).await;
    done(&bench, machines::delete(scope, &builder)).await;
    assert_eq!(bench.resources(), before);
}

pub async fn gallery(bench: &Bench) -> ImageDefinition {
    let farm = parse_model(json!({"location": REGION})).expect("a model");
    done(bench, galleries::put(&bench.scope, &name("farm"), farm)).await;
    let web = ImageDefinition {
        scope: bench.scope.clone(),
        gallery: name("farm"),
        image: name("web"),
    };
    let image = parse_model(json!({"location": REGION, "properties": {
        "osType": "Linux", "osState": "Generalized", "hyperVGeneration": "V2",
        "identifier": {"publisher": "oast", "offer": "web", "sku": "web"},
    }}));
    done(bench, web.put(image.expect("a model"))).await;
    web
}

#[tokio::test]
async fn a_region_that_fails_is_named_and_the_others_serve() {
    let bench = Bench::new(Settings::default()).await;
    let web = gallery(&bench).await;
    let disk = parse_model(json!({"location": REGION, "properties": {
        "creationData": {"createOption": "Empty"}, "diskSizeGB": 4}}));
    let disk = done(
        &bench,
        disks::put(&bench.scope, &name("d"), disk.expect("a model")),
    )
    .await;
    let source = disk.expect("a disk")["id"]
        .as_str()
        .expect("an id")
        .to_owned();
    bench.fault(
        "PUT",
        "/versions/1.0.0",
        json!({"region": {"name": "eastus2", "failed": true}}),
    );
    let regions = [REGION.to_owned(), "eastus2".to_owned()];
    let version = galleries::version_of(&source, &regions, 1, &json!({})).expect("a model");
    let call = web.put_version(&name("1.0.0"), version).expect("a call");
    // Eleven minutes of polls, none of them refused.
    let begun = bench.azure.begin(&call, LONG).await.expect("begun");
    assert!(matches!(begun, OperationStart::Running(_)));
    if let OperationStart::Running(mut operation) = begun {
        bench
            .azure
            .follow(&mut operation, LONG)
            .await
            .expect("the others");
    }
    // The operation does not wait for the region that will fail.
    oast_daemon::clock::Clock::sleep(&bench.clock, Duration::from_secs(3600)).await;
    let copies = replicas_by_region(&seen(&bench, web.get_version(&name("1.0.0"))).await);
    assert_eq!(copies.get("westeurope"), Some(&RegionReplica::Completed));
    assert!(
        matches!(copies.get("eastus2"), Some(RegionReplica::Failed(_))),
        "{copies:?}"
    );
}

#[tokio::test]
async fn quotas_and_sizes_can_be_listed_and_exceeding_them_is_refused() {
    let bench = Bench::new(Settings::default()).await;
    let (subscription, region) = (bench.scope.subscription.clone(), name(REGION));
    let subnet = subnet(&bench).await;
    bench.tell(
        "quota",
        &json!({"region": REGION, "name": "standardDSv5Family", "limit": 1}),
    );
    bench.tell(
        "quota",
        &json!({"region": REGION, "short": "Standard_E2s_v5"}),
    );
    let call = capacity::list_quota_usage(&subscription, &region).expect("a call");
    let all = bench.azure.list(&call, LONG).await.expect("usages");
    let all: Vec<QuotaUsage> = all.iter().filter_map(QuotaUsage::of).collect();
    let family = all
        .iter()
        .find(|one| one.name == "standardDSv5Family")
        .expect("the family");
    assert_eq!((family.limit, family.free()), (1, 1));
    let call = capacity::list_skus(&subscription, &region).expect("a call");
    let all = bench.azure.list(&call, LONG).await.expect("sizes");
    let all: Vec<VmSize> = all
        .iter()
        .filter_map(|one| VmSize::of(one, REGION))
        .collect();
    let size = |wanted: &str| all.iter().find(|one| one.name == wanted).expect("a size");
    assert_eq!(size("Standard_D2s_v5").family, family.name);
    assert!(size("Standard_D2s_v5").cores > family.free());
    assert!(size("Standard_E2s_v5").refused.is_some());

    let refused = |plan: VmSpec| {
        let call = machines::put(&bench.scope, &name("m"), plan.model().expect("a model"));
        let azure = bench.azure.clone();
        async move {
            azure
                .run(&call.expect("a call"), LONG)
                .await
                .expect_err("refused")
        }
    };
    let quota = refused(plan(&subnet, debian())).await;
    assert_eq!(class(quota.problem()), "quota");
    assert!(
        quota.to_string().contains("New Limit Required: 2"),
        "{quota}"
    );
    let mut short = plan(&subnet, debian());
    short.size = "Standard_E2s_v5".to_owned();
    let short = refused(short).await;
    assert_eq!(
        (class(short.problem()), &*short.problem().code),
        ("capacity", "SkuNotAvailable")
    );
    bench.fault(
        "PUT",
        "/virtualMachines/",
        json!({"fail": {"code": "ZonalAllocationFailed", "message": "Full."}}),
    );
    let mut zonal = plan(&subnet, debian());
    zonal.size = "Standard_D2s_v3".to_owned();
    zonal.zone = Some("1".to_owned());
    let zonal = refused(zonal).await;
    assert!(matches!(zonal, OperationError::Failed { .. }), "{zonal:?}");
    assert_eq!(class(zonal.problem()), "capacity");
}

#[tokio::test]
async fn disk_access_is_granted_and_revoked() {
    let bench = Bench::new(Settings::default()).await;
    let disk = parse_model(json!({"location": REGION, "properties": {
        "osType": "Linux", "hyperVGeneration": "V2",
        "creationData": {"createOption": "Upload", "uploadSizeBytes": 20_972_032}}}));
    done(
        &bench,
        disks::put(&bench.scope, &name("d"), disk.expect("a model")),
    )
    .await;
    let call = disks::grant_access(&bench.scope, &name("d"), disks::DiskAccess::Write, 3600);
    let link = disks::granted_sas_url(done(&bench, call).await.as_ref()).expect("a link");
    assert!(link.expose().contains("sig="));
    let state = seen(&bench, disks::get(&bench.scope, &name("d"))).await;
    assert_eq!(state["properties"]["diskState"], "ActiveUpload");
    done(&bench, disks::revoke_access(&bench.scope, &name("d"))).await;
    assert!(disks::granted_sas_url(None).is_err());
}

#[test]
fn a_vm_plan_builds_its_request_and_never_prints_the_password() {
    let mut plan = plan("/subnet", debian());
    plan.spot = true;
    plan.zone = Some("2".to_owned());
    plan.disk_gb = Some(64);
    plan.login = AdminLogin::Password(Secret::new("hunter2-Hunter2".to_owned()));
    assert!(!format!("{plan:?}").contains("hunter2"));
    let scope = oast_azure::GroupScope::new("s", "g").expect("a scope");
    let call = plan.put(&scope, &name("m")).expect("a call");
    assert!(!format!("{call:?}").contains("hunter2"));
    let body: Value = serde_json::from_slice(&call.body).expect("JSON");
    let golden = json!({
        "location": REGION,
        "tags": {"oast-attempt": "7"},
        "zones": ["2"],
        "identity": {"type": "UserAssigned", "userAssignedIdentities": {IDENTITY: {}}},
        "properties": {
            "hardwareProfile": {"vmSize": "Standard_D2s_v5"},
            "storageProfile": {
                "imageReference": {"publisher": "Debian", "offer": "debian-12", "sku": "12-gen2", "version": "0.20260101.1"},
                "osDisk": {"createOption": "FromImage", "diskSizeGB": 64, "deleteOption": "Delete",
                    "managedDisk": {"storageAccountType": "Premium_LRS"}},
            },
            "osProfile": {"computerName": "builder", "adminUsername": "oast", "adminPassword": "hunter2-Hunter2",
                "allowExtensionOperations": true},
            "networkProfile": {"networkApiVersion": "2020-11-01", "networkInterfaceConfigurations": [{
                "name": "nic", "properties": {"primary": true, "deleteOption": "Delete", "ipConfigurations": [{
                    "name": "ip", "properties": {"subnet": {"id": "/subnet"}, "primary": true}}]}}]},
            "priority": "Spot",
            "evictionPolicy": "Delete",
            "billingProfile": {"maxPrice": -1.0},
            "userData": "d2hhdCBpdCBpcyB0b2xk",
        },
    });
    assert_eq!(body, golden);
    let path = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Compute/virtualMachines/m?api-version=2024-07-01";
    assert_eq!((call.method, &*call.target), (Method::PUT, path));
}
