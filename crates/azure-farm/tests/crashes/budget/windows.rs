//! Windows services in simulated time, with the worker's own baker, publisher and batches.

use std::net::Ipv4Addr;

use oast_azure_sim::durations::Durations;
use oast_daemon::task::TaskPolicy;
use oast_model::azure::route::{CopyRoute, PublishMode};
use oast_model::bake::BakedImage;
use oast_model::codec::Packed as _;
use oast_model::fleet::{DeployImage, InstanceView, ObservedFleet, VersionRef};
use oast_model::ids::{RolloutId, RunId};
use oast_model::release::{ReleaseRef, ReleaseSettings, SettingsRevision};
use oast_model::resource::{FleetSpec, UNIFORM_MAX};
use oast_proto::worker::v1::ObserveFleet;
use oast_worker::fleets::batch::{AssignedBatch, BatchExecutor};
use oast_worker::fleets::guest::GuestClient;
use oast_worker::fleets::observe::{FleetObserver, ObserverOptions};
use oast_worker::fleets::provider::ProviderSet;
use oast_worker::publish::ImageGallery as _;
use serde_json::from_value;
use tokio::net::TcpListener;

use super::*;
use crate::fast_copies::{SCSI, copy, early};
use crate::windows::{WINDOWS, request};

const APP: &str =
    r"app: { workdir: 'C:\inetpub\wwwroot', services: { web: { site: Default Web Site } } }";
/// A part of the script that delivers a release.
const DELIVERY: &str = "-OtherRelease";
/// A part of the script that reports the services.
const STATUS: &str = "-NoRelease";

impl Town<'_> {
    /// Bakes the steps of `oast init --windows`, with this page.
    async fn bake_site(&self, number: u64, page: &str) -> (BakedImage, DeployImage) {
        let stage = self.farm.stage;
        let bake = format!(
            "from: {WINDOWS}, steps: [{{ run: Install-WindowsFeature Web-Server }}, \
             {{ run: hosting.exe }}, {{ copy: {{ from: site, to: /inetpub/wwwroot }} }}]"
        );
        let asked = request(stage, (&bake, APP), &["site/index.html"], page);
        let context = self.bake_context();
        let attempt = self.attempt(number);
        let baked = self.parts.bakes.bake(&attempt, &context, &asked).await;
        let baked = baked.expect("baked");
        let deployed = DeployImage {
            version: format!("shop:{number}").parse().expect("a version"),
            layers: Vec::new(),
            disk: baked.disk,
            run: Some(RunId(Seq::from_u64(number))),
            route: None,
            app: asked.bake.app().cloned().map(Box::new),
        };
        (baked, deployed)
    }

    /// Bakes a version and publishes its full replica, or else its fast copy.
    async fn publish_site(&self, number: u32, is_fast: bool) -> DeployImage {
        let (baked, mut deployed) = self.bake_site(number.into(), &number.to_string()).await;
        let (stage, attempt) = (self.farm.stage, self.attempt(100 + u64::from(number)));
        let mut copy = copy(stage, number, &json!({}), PublishMode::Full);
        copy.image = baked;
        let copies = &self.parts.copies;
        if is_fast {
            (copy.azure.mode, deployed.route) = (early(SCSI), Some(CopyRoute::ManagedImage));
            let made = copies.publish_early(&attempt, &stage.store, &copy).await;
            made.expect("started");
        } else {
            let published = copies.publish(&attempt, &stage.store, &copy).await;
            published.expect("published");
        }
        deployed
    }

    /// A fleet whose check passes at every address that its VMs can get.
    async fn windows_fleet(&self, count: u64, orchestration: &str) -> FleetSpec {
        let mut port = 0;
        for number in 2..2 * count + 10 {
            let address = Ipv4Addr::from(0x7f20_0000 + u32::try_from(number).expect("a few"));
            let listener = TcpListener::bind((address, port)).await.expect("a port");
            port = listener.local_addr().expect("an address").port();
            let accepting = async move { while listener.accept().await.is_ok() {} };
            self.tasks
                .spawn("accept-checks", TaskPolicy::BACKGROUND, accepting);
        }
        let fleet = from_value(json!({
            "name": "shop", "team": "shop", "provider": "azure",
            "sets": [{"name": "web", "region": REGION, "count": count}],
            "health": {"tcp": {"port": port}, "interval": "2s", "timeout": "2s", "healthy_after": 1, "unhealthy_after": 3},
            "drain": {"timeout": "30s"},
            "channel": {"image": "shop", "channel": "candidate"},
            "azure": {"size": SCSI, "subnet": self.subnet, "orchestration": orchestration},
        }));
        fleet.expect("a fleet")
    }

    /// Runs a batch to its end, and requires that all its instances are good.
    async fn deploy_site(&self, fleet: &FleetSpec, image: &DeployImage, ids: &[u64]) {
        let version: VersionRef = image.version.clone();
        let names: Vec<String> = ids.iter().map(|id| format!("web-{id}")).collect();
        let order = json!({"fleet": "shop", "generation": 1, "instances": names,
            "action": {"deploy": version}, "batch": 0});
        let attempt = self.attempt(10_000 * u64::from(version.number) + ids[0]);
        let settings = ReleaseSettings {
            release: ReleaseRef {
                version,
                revision: SettingsRevision(0),
            },
            fleet: fleet.name.clone(),
            commit: None,
            settings: Default::default(),
            services: vec!["web".to_owned()],
            secrets: BTreeMap::new(),
            references: BTreeMap::new(),
        };
        let batch = AssignedBatch {
            order: from_value(order).expect("an order"),
            fleet: fleet.clone(),
            image: Some(image.clone()),
            gates: Vec::new(),
            healthy_deadline: Duration::from_secs(1800),
            good: None,
            daemons: Vec::new(),
            failed: None,
            settings: Some(Box::new(settings)),
        };
        let executor = BatchExecutor {
            provider: Arc::new(self.parts.fleets.clone()),
            guests: GuestClient::standalone(Arc::new(self.clock.clone())),
            clock: Arc::new(self.clock.clone()),
        };
        let output = executor.run(&attempt, &batch).await.expect("a batch");
        let bad = output.instances.iter().find(|one| !one.good);
        assert!(
            bad.is_none() && output.instances.len() == ids.len(),
            "{bad:?}"
        );
    }

    /// Watches the soak of these instances until each has reported its services.
    async fn soak(&self, fleet: &FleetSpec, image: &DeployImage, ids: &[u64]) {
        let clock = Arc::new(self.clock.clone());
        let observer = FleetObserver::new(ObserverOptions {
            providers: ProviderSet {
                local: None,
                azure: Some(Arc::new(self.parts.fleets.clone())),
            },
            guests: GuestClient::standalone(clock.clone()),
            clock,
            tasks: self.tasks.clone(),
            metrics: MetricsRegistry::new(),
            prometheus: None,
            logs: None,
        });
        let names = Vec::from_iter(ids.iter().map(|id| format!("web-{id}")));
        let probe = json!({"rollout": RolloutId(Seq::from_u64(9)), "batch": 0, "instances": names,
            "gates": [], "soak": "2m"});
        let watch = json!({"fleet": fleet, "probe": probe, "polled_versions": [image.version]});
        let watch: oast_model::fleet::FleetWatch = from_value(watch).expect("a watch");
        observer.watch(vec![ObserveFleet {
            fleet: "shop".to_owned(),
            spec: watch.pack().into(),
        }]);
        let end = self.clock.wall() + Duration::from_secs(120);
        let has_answered = |view: &&InstanceView| {
            let polled_at = view.guest.as_ref().and_then(|report| report.polled_at);
            polled_at >= Some(end) && view.healthy && names.contains(&view.name.to_string())
        };
        let mut answered = 0;
        while answered < ids.len() {
            // A batch's default deadline.
            assert!(self.clock.wall().since(end) < Duration::from_secs(3600));
            self.clock.sleep(HEALTH).await;
            for observation in observer.take() {
                let seen = ObservedFleet::unpack(&observation.body).expect("an observation");
                answered = seen.instances.iter().filter(has_answered).count();
            }
        }
        observer.pause();
    }

    fn scripts_with(&self, text: &str) -> u64 {
        let runs = self.farm.bench.look("runs");
        let scripts = runs["value"].as_array().into_iter().flatten();
        let scripts = scripts.filter_map(|run| run["script"].as_str());
        scripts.filter(|script| script.contains(text)).count() as u64
    }
}

/// `OAST_INSTANCES=1000` makes it the size of the largest sets.
#[tokio::test]
async fn a_large_windows_set_is_rolled_without_a_refused_call() {
    for (orchestration, most) in [("flexible", u32::MAX), ("uniform", UNIFORM_MAX)] {
        let instances = wanted("OAST_INSTANCES", 20).min(most.into());
        let stage = Stage::new();
        let farm = Farm::new(&stage).await;
        let town = Town::new(&farm).await;
        let mut fleet = town.windows_fleet(instances, orchestration).await;
        fleet.health.interval = oast_model::units::TimeSpan::from_secs(HEALTH.as_secs());
        let status = json!({"contains": STATUS, "stdout": "shop:1+0\nweb active 0 0\n"});
        farm.bench.tell("guests", &status);
        let all: Vec<u64> = (0..instances).collect();
        let took = town.takes(async {
            for number in [1, 2] {
                let image = Box::pin(town.publish_site(number, false)).await;
                for ids in all.chunks(all.len().div_ceil(4)) {
                    Box::pin(town.deploy_site(&fleet, &image, ids)).await;
                    Box::pin(town.soak(&fleet, &image, ids)).await;
                }
            }
        });
        let took = took.await;
        let calls = farm.bench.look("calls");
        println!(
            "{instances} {orchestration} instances, twice, in {took:?}: {:?}",
            town.demand()
        );
        assert_eq!(calls["refused"], 0);
        assert_eq!(town.scripts_with(DELIVERY), 2 * instances);
    }
}

#[tokio::test]
async fn a_changed_line_reaches_a_windows_canary_sooner_than_with_packer() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let town = Town::new(&farm).await;
    farm.bench
        .tell("settings", &json!({"durationsSteady": true}));
    let fleet = town.windows_fleet(1, "flexible").await;
    town.takes(async {
        let image = Box::pin(town.publish_site(1, false)).await;
        town.deploy_site(&fleet, &image, &[0]).await;
        // The caches of the first rollout expire.
        town.clock.sleep(Duration::from_secs(1800)).await;
    })
    .await;
    let mut image = None;
    let publish = town.takes(async { image = Some(Box::pin(town.publish_site(2, true)).await) });
    let publish = publish.await;
    let batch = town.takes(town.deploy_site(&fleet, image.as_ref().expect("published"), &[0]));
    let batch = batch.await;
    assert_eq!(
        town.scripts_with("-OastCommand"),
        2,
        "a step before the copy was repeated"
    );

    // Each script takes the time of a Run Command on both sides, although installing IIS takes longer.
    let script = "POST /virtualMachines/{}/runCommand";
    let calls = [
        "PUT /virtualMachines/{}",
        script,
        script,
        script,
        script,
        "POST /virtualMachines/{}/deallocate",
        "PUT /galleries/{}/images/{}/versions/{}",
        "DELETE /virtualMachines/{}",
        "DELETE /disks/{}",
        "DELETE /virtualMachines/{}",
        "PUT /virtualMachines/{}",
    ];
    let durations = Durations::default();
    let median = |call: &str| Duration::from_millis(durations.recorded(call).median);
    let packer: Duration = calls.into_iter().map(median).sum();
    let managed = packer - median(calls[6]) + median("PUT /images/{}");
    println!(
        "Oast {:.0?} = bake and publish {publish:.0?} + canary {batch:.0?}; Packer and Terraform \
         {packer:.0?}, or {managed:.0?} with a managed image",
        publish + batch
    );
    assert!(publish + batch < packer);
}
