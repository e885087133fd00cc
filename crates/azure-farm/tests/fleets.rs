//! Images and fleets on the simulated Azure, over real connections, on a clock of which an hour
//! takes seconds.

#![expect(
    clippy::disallowed_macros,
    reason = "what was measured is in the test's output"
)]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use camino::Utf8Path;
use oast_artifacts::{ArtifactStore, Digest, SegmentKey};
use oast_azure::compute::{disks, galleries, groups, parse_model, snapshots};
use oast_azure::{
    ArmCall, ArmName, AzureClient, AzureCredential, ClientOptions, CloudSettings, ConnectionPool,
    GroupScope, NoMeter, OpenGate, PollingPolicy,
};
use oast_azure_farm::doctor;
use oast_azure_sim::sample_disk::SampleDisk;
use oast_azure_sim::serve::{NETWORK, Sim, machines, serve};
use oast_azure_sim::services::identity::Denial;
use oast_azure_sim::time::Pace;
use oast_azure_sim::world::Settings;
use oast_daemon::clock::SystemClock;
use oast_daemon::health::HealthRegistry;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::process::ProcessContext;
use oast_daemon::retry::SeededJitter;
use oast_daemon::task::TaskRegistry;
use oast_model::bake::{AzureDisk, BakedImage};
use oast_model::budget::{CallerRank, LimitFeedback, PermitDecision, RateLimit};
use oast_model::ids::{RunId, Seq, TaskId};
use oast_model::names::scoped::external_name;
use oast_model::pipeline::{Arch, OsFamily};
use oast_model::resource::{AzureInstances, OrchestrationMode};
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use oast_worker::fleets::fleet::version_of;
use oast_worker::fleets::provider::conformance::{self, ConformanceSetup};
use oast_worker::fleets::provider::{ErrorKind, HealthCheck, ImageRef, OperationTarget, SetSpec};
use oast_worker::lease::{HeldLease, LeaderContact};
use oast_worker::permits::CallPermits;
use oast_worker::publish::{ImageCopy, copy_name};
use oast_worker::runner::TaskAttempt;
use oast_worker::runner::log::TaskLog;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

mod fleets {
    mod adoption;
    mod doctor;
    mod registry;
    pub mod template;
    mod template_deployment;
    mod template_scripts;
    mod template_store;
}
use fleets::template;

const REGION: &str = "westeurope";
const ANYWHERE: ([u8; 4], u16) = ([127, 0, 0, 1], 0);
const WITHIN: Duration = Duration::from_secs(60);

/// A world with a group, a network and a gallery, and a worker's way to it.
/// The world's time is much quicker than the clock that a budget would go by.
#[derive(Debug)]
struct Free;

#[async_trait::async_trait]
impl CallPermits for Free {
    async fn ask(
        &self,
        _: &[RateLimit],
        _: CallerRank,
        _: Duration,
    ) -> Result<PermitDecision, Duration> {
        Ok(PermitDecision::Send(0))
    }

    fn hear(&self, _heard: LimitFeedback) {}
}

fn process() -> ProcessContext {
    let clock = SystemClock::shared();
    ProcessContext {
        tasks: TaskRegistry::new(clock.clone(), CancellationToken::new()),
        clock,
        metrics: MetricsRegistry::new(),
        health: HealthRegistry::default(),
    }
}

struct Bench {
    sim: Arc<Sim>,
    azure: AzureClient,
    scope: GroupScope,
    port: u16,
    worker: oast_worker::AzureServices,
    store: ArtifactStore,
    table: Value,
    _folder: tempfile::TempDir,
}

impl Bench {
    async fn new() -> Bench {
        Bench::with(&json!({})).await
    }

    /// With more keys in the table `[azure]`.
    async fn with(more: &Value) -> Bench {
        let sim = Sim::new(Settings {
            pace: Pace::Scaled(1500),
            network: NETWORK,
            ..Settings::default()
        });
        let at = serve(sim.clone(), SocketAddr::from(ANYWHERE), None).await;
        let address = format!("http://{}", at.expect("a port"));
        let port = machines(sim.clone(), 0).await.expect("a port");
        let clock = SystemClock::shared();
        let cloud = CloudSettings {
            manager: Some(address.clone()),
            metadata: Some(address.clone()),
            ..CloudSettings::default()
        };
        let azure = AzureClient::new(ClientOptions {
            cloud: cloud.resolve().expect("a cloud"),
            credential: AzureCredential::ManagedIdentity { identity: None },
            wire: Arc::new(ConnectionPool::new(&[]).expect("a pool")),
            clock,
            jitter: Arc::new(SeededJitter::new(7)),
            polling: PollingPolicy {
                least: Duration::from_millis(5),
                usual: Duration::from_millis(20),
            },
            gate: Arc::new(OpenGate),
            meter: Arc::new(NoMeter),
        });
        let mut table = json!({
            "subscription": "s", "group": "farm", "gallery": "oast", "region": REGION,
            "cloud": {"manager": address, "metadata": address},
            "look_every": "100ms", "operation_every": "5ms",
            "ssh_key": "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA oast",
        });
        oast_azure_sim::wire::json::merge(&mut table, more);
        let folder = tempfile::tempdir().expect("a folder");
        let root = Utf8Path::from_path(folder.path()).expect("a path");
        let store = ArtifactStore::open(root).expect("a store");
        let farm = oast_worker::FarmAccess {
            store: store.clone(),
            calls: Arc::new(Free),
            worker: "w1".parse().expect("a name"),
        };
        let bench = Bench {
            sim,
            scope: GroupScope::new("s", "farm").expect("a scope"),
            port,
            worker: oast_azure_farm::open_services(&table, &farm, &process())
                .expect("a worker's Azure"),
            store,
            azure,
            table,
            _folder: folder,
        };
        bench
            .done(groups::put(&bench.scope, REGION, &Default::default()))
            .await;
        let network = json!({"location": REGION, "properties": {
            "addressSpace": {"addressPrefixes": ["127.32.0.0/16"]},
            "subnets": [{"name": "default", "properties": {"addressPrefix": "127.32.0.0/16"}}],
        }});
        let call = ArmCall::new(
            "PUT".parse().expect("a method"),
            format!("{}?api-version=2023-09-01", bench.network()),
        );
        bench.done(call.with_json(&network)).await;
        let gallery = parse_model(json!({"location": REGION, "properties": {}})).expect("a model");
        let name = ArmName::new("oast").expect("a name");
        let call = galleries::put(&bench.scope, &name, gallery);
        bench.done(call.expect("a call")).await;
        // What was made here is the template's; from now on the worker calls.
        bench.sim.world().actions.borrow_mut().clear();
        bench
    }

    fn network(&self) -> String {
        format!(
            "{}/providers/Microsoft.Network/virtualNetworks/net",
            self.scope.path()
        )
    }

    async fn done(&self, call: ArmCall) {
        self.azure.run(&call, WITHIN).await.expect("done");
    }

    /// An image as a bake leaves it: as small as Azure takes disks.
    fn baked(&self, fill: u8) -> BakedImage {
        // Inodes hold the time, so the file system is written once: equal fills give equal disks.
        static SYSTEM: OnceLock<Vec<u8>> = OnceLock::new();
        let system = SYSTEM.get_or_init(|| SampleDisk::provisioning().bytes(20 << 20));
        let mut disk = system.clone();
        disk[3 << 20..4 << 20].fill(fill);
        let stored = self.store.put_bytes(&disk).expect("stored");
        BakedImage {
            base: "debian-12".to_owned(),
            containers: Default::default(),
            arch: Arch::Amd64,
            layers: Vec::new(),
            disk: stored.blob,
            disk_size: stored.len,
            disk_digest: Digest::of(&disk),
            packages: stored.blob,
            package_count: 0,
            bills: None,
            provenance: None,
            scans: Vec::new(),
            ancestry: None,
            kernel_args: Vec::new(),
            azure: None,
        }
    }

    fn attempt(&self, token: u64) -> TaskAttempt {
        let clock = SystemClock::shared();
        let key = SegmentKey {
            run: "run-7".to_owned(),
            task: "publish".to_owned(),
            attempt: token,
        };
        let log = TaskLog::begin(&self.store, &key, clock.clone(), std::iter::empty());
        let contact = Arc::new(LeaderContact::new(clock, Duration::from_secs(1)));
        let lease = HeldLease::new(Seq::from_u64(token), CancellationToken::new(), contact);
        let task: TaskId = "t-7-0".parse().expect("a task");
        TaskAttempt::standalone(task, lease, log.expect("a log"))
    }

    async fn publish(&self, run: u64, name: &str, image: BakedImage) -> ImageRef {
        let run = RunId(Seq::from_u64(run));
        let copy = ImageCopy {
            azure: Default::default(),
            name: name.parse().expect("a name"),
            run,
            region: Some(REGION.parse().expect("a region")),
            image,
            tests: Vec::new(),
        };
        let attempt = self.attempt(run.0.as_u64());
        let published = self
            .worker
            .gallery
            .publish(&attempt, &self.store, &copy)
            .await;
        published.expect("published");
        ImageRef {
            name: name.to_owned(),
            version: run.0.to_string(),
            layers: Vec::new(),
            base_layers: 0,
            copy: Some(copy_name(run)),
        }
    }

    fn spec(&self, fleet: &str) -> SetSpec {
        SetSpec {
            name: format!("{fleet}--web"),
            fleet: fleet.to_owned(),
            listen: "20.0.0.1:80".parse().ok(),
            service_port: self.port,
            health: HealthCheck {
                port: None,
                options: Default::default(),
                path: "/".to_owned(),
                status: 200,
                interval: Duration::from_millis(20),
                timeout: Duration::from_secs(5),
                healthy_after: 1,
                unhealthy_after: 3,
            },
            drain_timeout: Duration::from_millis(50),
            model: None,
            first: None,
            tags: oast_worker::fleets::fleet::team_tags("shop"),
            region: Some(REGION.to_owned()),
            local: None,
            domains: Vec::new(),
            azure: Some(AzureInstances {
                adopt: false,
                options: Default::default(),
                size: "Standard_D2s_v5".to_owned(),
                subnet: format!("{}/subnets/default", self.network()),
                pool: None,
                zones: vec![1, 2],
                spot: false,
                identity: None,
                orchestration: OrchestrationMode::Flexible,
            }),
        }
    }

    /// Ids of what there is of a type.
    fn there(&self, kind: &str) -> Vec<String> {
        let world = self.sim.world();
        let all = oast_azure_sim::resources::inventory(&world);
        let all = all.as_array().cloned().unwrap_or_default();
        let ours = all.iter().filter(|one| one["type"] == kind);
        ours.filter_map(|one| one["id"].as_str().map(str::to_owned))
            .collect()
    }

    /// Every answer was as Azure's are.
    fn end(self) {
        assert_eq!(self.sim.world().violations(), Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flexible_fleet_passes_the_provider_conformance_suite() {
    behaves_as_every_other(OrchestrationMode::Flexible).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_uniform_fleet_passes_the_provider_conformance_suite() {
    behaves_as_every_other(OrchestrationMode::Uniform).await;
}

async fn behaves_as_every_other(orchestration: OrchestrationMode) {
    let bench = Bench::new().await;
    let images = [
        bench.publish(7, "web", bench.baked(1)).await,
        bench.publish(8, "web", bench.baked(2)).await,
    ];
    assert_eq!(
        bench.there("Microsoft.Compute/disks"),
        Vec::<String>::new(),
        "uploads are gone"
    );
    let versions = bench.there("Microsoft.Compute/galleries/images/versions");
    assert_eq!(versions.len(), 2, "{versions:?}");
    assert!(
        versions[0].ends_with("/images/web.westeurope/versions/0.0.7"),
        "{versions:?}"
    );
    let mut spec = bench.spec("conformance");
    spec.first = Some(images[0].clone());
    if let Some(machines) = &mut spec.azure {
        machines.orchestration = orchestration;
        if orchestration == OrchestrationMode::Uniform {
            let balancer = "providers/Microsoft.Network/loadBalancers/web";
            let pool = format!("{}/{balancer}/backendAddressPools/all", bench.scope.path());
            machines.pool = Some(pool);
        }
    }
    let setup = ConformanceSetup {
        spec,
        images,
        patience: Duration::from_secs(60),
    };
    let verdict = conformance::run(&*bench.worker.provider, &setup, &SystemClock).await;
    if let Err(broken) = verdict {
        panic!("{broken}");
    }
    for kind in [
        "Microsoft.Compute/virtualMachines",
        "Microsoft.Compute/virtualMachineScaleSets/virtualMachines",
        "Microsoft.Compute/disks",
        "Microsoft.Network/networkInterfaces",
    ] {
        assert_eq!(
            bench.there(kind),
            Vec::<String>::new(),
            "nothing is left of {kind}"
        );
    }
    let allowed = template::worker_actions();
    let needed = bench.sim.world().actions.borrow().clone();
    let missing: Vec<&String> = needed
        .iter()
        .filter(|action| !allowed.contains(&action.to_ascii_lowercase()))
        .filter(|action| !doctor::OF_SUBSCRIPTION.contains(&action.as_str()))
        .filter(|action| !doctor::OF_POOLS.contains(&action.as_str()))
        .collect();
    assert_eq!(
        missing,
        Vec::<&String>::new(),
        "the worker's role in deploy/azure lacks them"
    );
    bench.end();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_teams_with_the_same_names_share_no_azure_resource() {
    let bench = Bench::new().await;
    let provider = &bench.worker.provider;
    let mut images = Vec::new();
    for (run, key) in [(7, "web"), (8, "pay/web")] {
        let image = bench.publish(run, key, bench.baked(1)).await;
        let spec = SetSpec {
            fleet: key.to_owned(),
            first: Some(image.clone()),
            ..bench.spec(&external_name(key))
        };
        provider.ensure_set("create", &spec).await.expect("a set");
        let target = OperationTarget {
            operation_id: format!("create-{run}"),
            set: spec.name,
            caller_token: "1".to_owned(),
            id: "0".to_owned(),
            if_match: None,
            held: false,
            given: None,
            identity: None,
            settings: None,
            release_spec: None,
        };
        provider.create(&target, &image).await.expect("an instance");
        images.push((key, image));
    }
    for (key, image) in images {
        let observed = provider.observe(key).await.expect("a fleet");
        let instances = observed.sets.iter().flat_map(|set| &set.instances);
        let running: Vec<_> = instances
            .map(|instance| version_of(&instance.image))
            .collect();
        assert_eq!(running, [Some(version_of(&image).expect("a version"))]);
    }
    for (kind, suffix) in [
        ("galleries/images", ".westeurope"),
        ("virtualMachineScaleSets", "--web"),
    ] {
        let ids = bench.there(&format!("Microsoft.Compute/{kind}"));
        let names: BTreeSet<_> = ids.iter().filter_map(|id| id.rsplit('/').next()).collect();
        let expected = ["web", "pay/web"].map(|key| format!("{}{suffix}", external_name(key)));
        assert_eq!(names, expected.iter().map(String::as_str).collect());
    }
    bench.end();
}

/// As Windows Server 2019 of the marketplace is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vms_match_the_os_and_generation_of_their_image() {
    let bench = Bench::new().await;
    let [disk, copy] = ["old", "copy"].map(|name| ArmName::new(name).expect("a name"));
    let model = parse_model(json!({"location": REGION, "properties": {
        "osType": "Windows", "hyperVGeneration": "V1",
        "creationData": {"createOption": "Empty"}, "diskSizeGB": 30,
    }}));
    let call = disks::put(&bench.scope, &disk, model.expect("a model"));
    bench.done(call.expect("a call")).await;
    let disk = bench.scope.compute("disks", &disk);
    let call = snapshots::of_disk(
        &bench.scope,
        &copy,
        REGION,
        &disk,
        &json!({}),
        snapshots::SnapshotKind::Full,
    );
    bench.done(call.expect("a call")).await;
    let mut windows = bench.baked(5);
    windows.azure = Some(AzureDisk {
        snapshot: bench.scope.compute("snapshots", &copy),
        region: REGION.to_owned(),
        os: OsFamily::Windows,
    });
    let windows = bench.publish(7, "iis", windows).await;
    let linux = bench.publish(8, "web", bench.baked(6)).await;

    for (fleet, size, image) in [
        ("windows", "Standard_D2s_v5", windows),
        ("newest", "Standard_D2s_v6", linux),
    ] {
        let mut spec = bench.spec(fleet);
        spec.azure.as_mut().expect("machines").size = size.to_owned();
        let provider = &bench.worker.provider;
        provider.ensure_set("make", &spec).await.expect("a set");
        let target = OperationTarget {
            operation_id: format!("create-{fleet}"),
            caller_token: "1".to_owned(),
            set: spec.name.clone(),
            id: "0".to_owned(),
            if_match: None,
            held: false,
            given: None,
            identity: None,
            settings: None,
            release_spec: None,
        };
        let made = provider.create(&target, &image).await;
        made.expect("Azure takes it");
    }
    bench.end();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_publish_resumes_and_leaves_no_disk() {
    let bench = Bench::new().await;
    let image = bench.baked(3);
    let copy = ImageCopy {
        azure: Default::default(),
        name: "web".parse().expect("a name"),
        run: RunId(Seq::from_u64(9)),
        region: None,
        image,
        tests: Vec::new(),
    };
    // Each attempt gets a little further, as if its worker died there.
    let mut attempts = 0;
    loop {
        attempts += 1;
        let attempt = bench.attempt(attempts);
        let working = bench.worker.gallery.publish(&attempt, &bench.store, &copy);
        let limit = Duration::from_millis(100 * attempts);
        if let Ok(done) = oast_daemon::clock::with_timeout(&SystemClock, limit, working).await {
            done.expect("published");
            break;
        }
        assert!(attempts < 200, "it does not get on");
    }
    println!("published by attempt {attempts}");
    assert_eq!(bench.there("Microsoft.Compute/disks"), Vec::<String>::new());
    assert_eq!(
        bench
            .there("Microsoft.Compute/galleries/images/versions")
            .len(),
        1
    );
    bench.end();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_that_is_not_in_the_region_is_refused_with_a_fix() {
    let bench = Bench::new().await;
    let spec = bench.spec("lost");
    let provider = &bench.worker.provider;
    provider.ensure_set("make", &spec).await.expect("a set");
    let image = ImageRef {
        name: "web".to_owned(),
        version: "3".to_owned(),
        layers: Vec::new(),
        base_layers: 0,
        copy: Some("0.0.3".to_owned()),
    };
    let target = OperationTarget {
        operation_id: "create".to_owned(),
        caller_token: "1".to_owned(),
        set: spec.name.clone(),
        id: "0".to_owned(),
        if_match: None,
        held: false,
        given: None,
        identity: None,
        settings: None,
        release_spec: None,
    };
    let refused = provider
        .create(&target, &image)
        .await
        .expect_err("no image");
    assert_eq!(refused.kind, ErrorKind::Permanent, "{refused}");
    assert!(
        refused.to_string().contains("publish: regions"),
        "{refused}"
    );
    let value: Value = json!(bench.there("Microsoft.Compute/virtualMachines"));
    assert_eq!(value, json!([]));
    bench.end();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_doctor_names_the_permission_and_the_gallery_that_are_missing() {
    let bench = Bench::new().await;
    let clock = SystemClock::shared();
    let mut table = bench.table.clone();
    let findings = doctor::check_azure_settings(&table, clock.clone()).await;
    let failed = |findings: &[PreflightFinding]| -> Vec<String> {
        let failed = findings
            .iter()
            .filter(|finding| finding.outcome != PreflightOutcome::Passed);
        failed
            .map(|finding| format!("{}: {} {:?}", finding.name, finding.call, finding.fix))
            .collect()
    };
    assert_eq!(failed(&findings), Vec::<String>::new());
    assert_eq!(findings.len(), 5);
    bench.sim.world().identity.deny(Denial {
        principal: "*".to_owned(),
        action: "Microsoft.Compute/disks/write".to_owned(),
    });
    table["gallery"] = json!("lost");
    let said = failed(&doctor::check_azure_settings(&table, clock).await);
    assert_eq!(said.len(), 2, "{said:?}");
    assert!(
        said[0].contains("az sig create --resource-group farm --gallery-name lost"),
        "{said:?}"
    );
    assert!(
        said[1].contains("1 of 55") && said[1].contains("Microsoft.Compute/disks/write"),
        "{said:?}"
    );
    bench.end();
}
