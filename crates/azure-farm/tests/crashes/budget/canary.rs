//! From a push to a running canary VM, with Azure's median durations.
//!
//! The worker's publisher, batch executor, provider and rate limiter run in simulated time. Source,
//! bake and scheduling take real time, which other benchmarks measure, and count as a constant.

use oast_azure_sim::durations::Durations;
use oast_model::azure::route::{CopyRoute, PublishMode};
use oast_model::fleet::{DeployImage, VersionRef};
use oast_model::ids::RunId;
use oast_model::resource::FleetSpec;
use oast_worker::fleets::batch::{AssignedBatch, BatchExecutor};
use oast_worker::publish::ImageGallery as _;
use serde_json::{Value, from_value};

use super::*;
use crate::fast_copies::{NVME, SCSI, boot_test, copy, early};

/// Source, the bake of a one-line change, and the ledger's commands (docs/reference/performance.md).
const REBAKE: Duration = Duration::from_secs(3);
/// 600 MiB at 60 MiB/s.
const UPLOAD: Duration = Duration::from_secs(10);

/// One way to a canary.
struct CanaryCase {
    title: &'static str,
    size: &'static str,
    route: CopyRoute,
    has_boot_test: bool,
    extensions: Value,
}

impl CanaryCase {
    fn new(title: &'static str, size: &'static str, route: CopyRoute) -> CanaryCase {
        CanaryCase {
            title,
            size,
            route,
            has_boot_test: false,
            extensions: json!([]),
        }
    }

    /// Prints the parts, and returns their sum.
    async fn measure(&self, stage: &Stage) -> Duration {
        let farm = Farm::new(stage).await;
        let town = Town::new(&farm).await;
        let state = json!({"contains": "is-system-running", "stdout": "running"});
        farm.bench.tell("guests", &state);
        farm.bench
            .tell("settings", &json!({"durationsSteady": true}));
        let copies = &town.parts.copies;
        let options = json!({"extensions": self.extensions});
        let fleet =
            fleet_of(&json!({"size": self.size, "subnet": town.subnet, "options": options}));
        town.takes(async {
            let first = copy(stage, 1, &json!({}), PublishMode::Full);
            let attempt = town.attempt(1);
            let published = copies.publish(&attempt, &stage.store, &first).await;
            published.expect("published");
            town.deploy(&fleet, 1, None).await;
            // The caches of the first rollout expire.
            town.clock.sleep(Duration::from_secs(1800)).await;
        })
        .await;

        let is_fast = self.route != CopyRoute::FullReplica;
        let mut second = copy(stage, 2, &json!({}), PublishMode::Full);
        second.tests.extend(self.has_boot_test.then(boot_test));
        *town.wire.upload.lock().expect("a duration") = UPLOAD;
        let publish = town.takes(async {
            let attempt = town.attempt(2);
            if is_fast {
                second.azure.mode = early(self.size);
                let made = copies.publish_early(&attempt, &stage.store, &second).await;
                assert_eq!(made.expect("started").routes, [self.route].into());
            } else {
                let published = copies.publish(&attempt, &stage.store, &second).await;
                published.expect("published");
            }
        });
        let publish = publish.await;
        assert!(town.wire.upload.lock().expect("a duration").is_zero());
        let route = is_fast.then_some(self.route);
        let batch = town.takes(town.deploy(&fleet, 2, route)).await;
        let total = REBAKE + publish + batch;
        println!(
            "{:<32} {total:>7.1?} = rebake {REBAKE:?} + upload {UPLOAD:?} + rest of publishing \
             {:.1?} + drain and VM {batch:.1?}",
            self.title,
            publish - UPLOAD,
        );
        total
    }
}

/// A fleet of one instance, with the default drain timeout and health interval.
pub(super) fn fleet_of(azure: &Value) -> FleetSpec {
    let port = oast_daemon::testing::closed_address().port();
    let fleet = from_value(json!({
        "name": "shop", "team": "shop", "provider": "azure",
        "sets": [{"name": "web", "region": REGION, "count": 1}],
        "listen": "203.0.113.1:80", "serve": {"port": port},
        "health": {"http": {"port": port, "path": "/", "status": 200}, "interval": "2s",
            "timeout": "10ms", "healthy_after": 1, "unhealthy_after": 3},
        "drain": {"timeout": "30s"},
        "channel": {"image": "shop", "channel": "candidate"},
        "azure": azure,
    }));
    fleet.expect("a fleet")
}

/// A batch for that instance, without an image.
pub(super) fn batch_of(fleet: &FleetSpec, action: &Value) -> AssignedBatch {
    let order = json!({"fleet": "shop", "generation": 1, "instances": ["web-0"],
        "action": action, "batch": 0});
    AssignedBatch {
        order: from_value(order).expect("an order"),
        fleet: fleet.clone(),
        image: None,
        gates: Vec::new(),
        healthy_deadline: Duration::from_secs(600),
        good: None,
        daemons: Vec::new(),
        failed: None,
        settings: None,
    }
}

impl Town<'_> {
    /// An attempt that is in contact with the leader for a day.
    pub(super) fn attempt(&self, number: u64) -> TaskAttempt {
        let contact = LeaderContact::new(Arc::new(self.clock.clone()), Duration::from_secs(1));
        contact.confirm(self.clock.monotonic(), Duration::from_secs(24 * 3600));
        let token = Seq::from_u64(number);
        let lease = HeldLease::new(token, CancellationToken::new(), Arc::new(contact));
        let task: TaskId = format!("t-{number}-0").parse().expect("a task");
        TaskAttempt::standalone(task, lease, self.farm.attempt(number).log)
    }

    pub(super) fn executor(&self) -> BatchExecutor {
        let clock = Arc::new(self.clock.clone());
        BatchExecutor {
            provider: Arc::new(self.parts.fleets.clone()),
            guests: oast_worker::fleets::guest::GuestClient::standalone(clock.clone()),
            clock,
        }
    }

    /// Runs a batch until the worker sees its VM running.
    pub(super) async fn deploy(&self, fleet: &FleetSpec, number: u32, route: Option<CopyRoute>) {
        let version = VersionRef {
            image: "shop".parse().expect("a name"),
            number,
        };
        let batch = AssignedBatch {
            image: Some(DeployImage {
                version: version.clone(),
                layers: Vec::new(),
                disk: self.farm.stage.image.disk,
                run: Some(RunId(Seq::from_u64(number.into()))),
                route,
                app: None,
            }),
            ..batch_of(fleet, &json!({"deploy": version}))
        };
        let executor = self.executor();
        let running = async {
            let mut changes = self.parts.fleets.watch("shop");
            while let Some(seen) = changes.next().await {
                let seen = seen.expect("an observation");
                if let Some(one) = seen.instance("shop--web", "0")
                    && one.phase == ProvisioningPhase::Running
                    && one.image.version == number.to_string()
                {
                    return;
                }
            }
        };
        let attempt = self.attempt(10 + u64::from(number));
        tokio::select! {
            biased;
            () = running => {}
            ended = executor.run(&attempt, &batch) => panic!("the VM never ran: {ended:?}"),
        }
    }
}

/// Prints the calls of Packer's azure-arm builder and of Terraform replacing one VM. Their polling,
/// network resources, SSH connection and provisioners count as nothing.
fn packer_and_terraform(title: &str, capture: &'static str) {
    let durations = Durations::default();
    let calls = [
        ("Packer", "PUT /virtualMachines/{}"),
        ("Packer", "POST /virtualMachines/{}/deallocate"),
        ("Packer", capture),
        ("Packer", "DELETE /virtualMachines/{}"),
        ("Packer", "DELETE /disks/{}"),
        ("Terraform", "DELETE /virtualMachines/{}"),
        ("Terraform", "PUT /virtualMachines/{}"),
    ];
    let median = |call: &str| Duration::from_millis(durations.recorded(call).median);
    let total: Duration = calls.iter().map(|(_, call)| median(call)).sum();
    println!("{title:<32} {total:>7.1?}");
    for (tool, call) in calls {
        println!("    {tool:<9} {call:<40} {:.1?}", median(call));
    }
}

#[tokio::test]
async fn a_push_reaches_its_canary_within_the_targets() {
    let stage = Stage::new();
    let managed = |title| CanaryCase::new(title, SCSI, CopyRoute::ManagedImage);
    let shallow = |title| CanaryCase::new(title, NVME, CopyRoute::ShallowVersion);
    let agent = json!([{"name": "a", "publisher": "p", "type": "t", "typeHandlerVersion": "1.0"}]);
    let mut times = Vec::new();
    for case in [
        managed("managed image"),
        shallow("shallow version"),
        CanaryCase::new("full replica", SCSI, CopyRoute::FullReplica),
        CanaryCase {
            has_boot_test: true,
            ..managed("managed image, boot test")
        },
        CanaryCase {
            has_boot_test: true,
            ..shallow("shallow version, boot test")
        },
        CanaryCase {
            extensions: agent.clone(),
            ..managed("managed image, extension")
        },
        CanaryCase {
            extensions: agent,
            ..shallow("shallow version, extension")
        },
    ] {
        times.push(Box::pin(case.measure(&stage)).await);
    }
    let gallery = "PUT /galleries/{}/images/{}/versions/{}";
    packer_and_terraform("Packer, gallery, Terraform", gallery);
    packer_and_terraform("Packer, managed image, Terraform", "PUT /images/{}");
    assert!(times[0] <= Duration::from_secs(125), "{times:?}");
    assert!(times[1] <= Duration::from_secs(165), "{times:?}");
}
