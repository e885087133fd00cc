//! Batches on a local cloud whose instances are servers of the test process.

mod services;

use futures_util::stream::BoxStream;
use oast_artifacts::{ArtifactStore, Digest, SegmentKey};
use oast_model::fleet::{GateOutcome, VersionRef};
use oast_model::ids::{LeaseToken, Seq, TaskId};
use oast_model::names::InstanceName;
use oast_model::pipeline::HttpCheck;
use oast_model::task::BatchAction;
use oast_model::units::TimeSpan;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::fleets::fleet::tests::fleet;
use crate::fleets::provider::local::tests::{Farm, dir, farm};
use crate::fleets::provider::{InstanceObservation, OperationTarget, SetObservation, SetSpec};
use crate::lease::{HeldLease, LeaderContact};
use crate::runner::log::TaskLog;

const TTL: Duration = Duration::from_secs(3600);

struct Bench {
    farm: Farm,
    store: ArtifactStore,
    fleet: FleetSpec,
    executor: BatchExecutor,
    _keep: tempfile::TempDir,
}

impl Bench {
    async fn new() -> Bench {
        let (keep, folder) = dir();
        let farm = farm(&folder).await;
        let clock = farm.process.clock.clone();
        Bench {
            store: ArtifactStore::open(&folder.join("store")).unwrap(),
            fleet: fleet("127.0.0.1:0".parse().unwrap(), 80),
            executor: BatchExecutor {
                provider: Arc::new(farm.provider.clone()),
                guests: GuestClient::standalone(clock.clone()),
                clock,
            },
            farm,
            _keep: keep,
        }
    }

    /// An attempt of task `task` under lease `token`; in contact with the leader or not.
    fn attempt(&self, task: u64, token: u64, contact: bool) -> (TaskAttempt, CancellationToken) {
        let clock = self.farm.process.clock.clone();
        let heard = LeaderContact::new(clock.clone(), Duration::from_secs(1));
        if contact {
            heard.confirm(clock.monotonic(), TTL);
        }
        let task = TaskId {
            seq: Seq::from_u64(task),
            ordinal: 0,
        };
        let key = SegmentKey {
            run: "r-1".to_owned(),
            task: task.to_string(),
            attempt: token,
        };
        let log = TaskLog::begin(&self.store, &key, clock, std::iter::empty()).unwrap();
        let ended = CancellationToken::new();
        let lease = HeldLease::new(LeaseToken::from_u64(token), ended.clone(), Arc::new(heard));
        (TaskAttempt::standalone(task, lease, log), ended)
    }

    fn batch(
        &self,
        instances: &[&str],
        version: Option<u32>,
        gates: Vec<RolloutGate>,
    ) -> AssignedBatch {
        let version = version.map(|number| VersionRef {
            image: "web".parse().unwrap(),
            number,
        });
        AssignedBatch {
            order: BatchOrder {
                fleet: self.fleet.name.clone(),
                generation: 1,
                instances: instances
                    .iter()
                    .map(|name| InstanceName::new(*name).unwrap())
                    .collect(),
                action: version
                    .clone()
                    .map_or(BatchAction::Restart, BatchAction::Deploy),
                batch: Some(0),
                held: false,
                replaces: Default::default(),
                revision: Default::default(),
            },
            fleet: self.fleet.clone(),
            image: version.map(|version| DeployImage {
                route: None,
                app: None,
                layers: vec![
                    Digest::of(b"base"),
                    Digest::of(&version.number.to_le_bytes()),
                ],
                disk: Digest::of(b"disk"),
                run: None,
                version,
            }),
            gates,
            healthy_deadline: Duration::from_secs(20),
            good: None,
            daemons: Vec::new(),
            failed: None,
            settings: None,
        }
    }

    async fn seen(&self, id: &str) -> Option<InstanceObservation> {
        let seen = self.farm.provider.observe("web-prod").await.unwrap();
        seen.instance("web-prod--web", id).cloned()
    }

    fn starts(&self) -> Vec<String> {
        let journal = self.farm.fake.journal();
        journal
            .into_iter()
            .filter(|line| line.starts_with("start"))
            .collect()
    }
}

/// A gate that wants this text in the page, which is `<id> <version>`.
fn says(text: &str) -> Vec<RolloutGate> {
    vec![RolloutGate::Http(HttpCheck {
        port: None,
        path: "/".to_owned(),
        status: 200,
        contains: Some(text.to_owned()),
        timeout: TimeSpan::from_secs(2),
        options: Default::default(),
    })]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_repeated_under_a_higher_token_replaces_nothing_twice() {
    let bench = Bench::new().await;
    let three = ["web-0", "web-1", "web-2"];
    let (attempt, _) = bench.attempt(10, 11, true);
    let output = bench
        .executor
        .run(&attempt, &bench.batch(&three, Some(1), Vec::new()))
        .await
        .unwrap();
    assert!(
        output
            .instances
            .iter()
            .all(|i| i.good && i.before.is_none()),
        "{output:?}"
    );

    let update = bench.batch(&three[..2], Some(2), says(" 2"));
    let (attempt, _) = bench.attempt(20, 21, true);
    let output = bench.executor.run(&attempt, &update).await.unwrap();
    assert!(output.instances.iter().all(|i| i.good), "{output:?}");
    let before: Vec<String> = output
        .instances
        .iter()
        .map(|i| i.before.clone().unwrap().to_string())
        .collect();
    assert_eq!(before, ["web:1", "web:1"]);
    assert!(
        output
            .readings
            .iter()
            .all(|r| r.outcome == GateOutcome::Open)
    );
    assert_eq!(output.readings.len(), 2);
    let starts = bench.starts();
    assert_eq!(starts.len(), 5, "{starts:?}");

    let (attempt, _) = bench.attempt(20, 22, true);
    let output = bench.executor.run(&attempt, &update).await.unwrap();
    assert!(output.instances.iter().all(|i| i.good), "{output:?}");
    assert_eq!(bench.starts(), starts);
    for id in ["0", "1"] {
        let seen = bench.seen(id).await.unwrap();
        assert!(seen.is_serving() && seen.replaced == 1, "{seen:?}");
    }
    bench.farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instance_is_replaced_with_its_own_version_once_however_often_the_batch_runs() {
    let bench = Bench::new().await;
    let mut batch = bench.batch(&["web-0", "web-1"], Some(1), Vec::new());
    let (attempt, _) = bench.attempt(10, 11, true);
    bench.executor.run(&attempt, &batch).await.unwrap();
    batch.order.replaces = [("web-1".parse().unwrap(), 0)].into();
    for token in [21, 22] {
        let (attempt, _) = bench.attempt(20, token, true);
        let output = bench.executor.run(&attempt, &batch).await.unwrap();
        assert!(output.instances.iter().all(|i| i.good), "{output:?}");
        assert_eq!(bench.starts().len(), 3, "{:?}", bench.starts());
    }
    for (id, replaced) in [("0", 0), ("1", 1)] {
        let seen = bench.seen(id).await.unwrap();
        assert!(seen.is_serving() && seen.replaced == replaced, "{seen:?}");
    }
    bench.farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_gate_keeps_the_instance_out_of_rotation_and_a_rollback_works() {
    let bench = Bench::new().await;
    let one = ["web-0"];
    let (attempt, _) = bench.attempt(10, 11, true);
    let first = bench.batch(&one, Some(1), says(" 1"));
    let output = bench.executor.run(&attempt, &first).await.unwrap();
    assert!(output.instances[0].good, "{output:?}");

    let (attempt, _) = bench.attempt(20, 21, true);
    let broken = bench.batch(&one, Some(3), says("never said"));
    let output = bench.executor.run(&attempt, &broken).await.unwrap();
    assert!(!output.instances[0].good, "{output:?}");
    assert_eq!(output.readings[0].outcome, GateOutcome::Shut);
    let seen = bench.seen("0").await.unwrap();
    assert!(seen.draining && !seen.is_serving(), "{seen:?}");

    // The way back has no gates and takes the drained instance as it finds it.
    let (attempt, _) = bench.attempt(30, 31, true);
    let back = bench.batch(&one, Some(1), Vec::new());
    let output = bench.executor.run(&attempt, &back).await.unwrap();
    assert!(output.instances[0].good, "{output:?}");
    assert!(bench.seen("0").await.unwrap().is_serving());
    bench.farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashed_instance_is_started_again_without_a_replacement() {
    let bench = Bench::new().await;
    let one = ["web-0"];
    let (attempt, _) = bench.attempt(10, 11, true);
    let first = bench.batch(&one, Some(1), Vec::new());
    bench.executor.run(&attempt, &first).await.unwrap();
    bench.farm.fake.crash("web-prod--web", "0");
    let mut stream = bench.farm.provider.watch("web-prod");
    while let Some(item) = stream.next().await {
        let fleet = item.unwrap();
        let stopped = fleet.instance("web-prod--web", "0").unwrap().phase;
        if stopped == crate::fleets::provider::ProvisioningPhase::Stopped {
            break;
        }
    }
    let mut etags = Vec::new();
    for token in [21, 22] {
        let (attempt, _) = bench.attempt(20, token, true);
        let again = bench.batch(&one, None, Vec::new());
        let output = bench.executor.run(&attempt, &again).await.unwrap();
        assert!(output.instances[0].good, "{output:?}");
        etags.push(bench.seen("0").await.unwrap().etag);
    }
    assert_eq!(
        etags[0], etags[1],
        "it serves, and was taken out of service"
    );
    let seen = bench.seen("0").await.unwrap();
    assert!(seen.is_serving() && seen.replaced == 0, "{seen:?}");
    assert_eq!(bench.starts().len(), 2, "{:?}", bench.starts());
    bench.farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_changes_nothing_without_leader_contact_and_stops_when_its_lease_ends() {
    let bench = Bench::new().await;
    let (attempt, ended) = bench.attempt(10, 11, false);
    let batch = bench.batch(&["web-0"], Some(1), Vec::new());
    let running = bench.executor.run(&attempt, &batch);
    tokio::pin!(running);
    let clock = bench.farm.process.clock.clone();
    let waited = with_timeout(&*clock, Duration::from_millis(300), &mut running).await;
    assert!(waited.is_err(), "{waited:?}");
    assert!(
        bench
            .farm
            .provider
            .observe("web-prod")
            .await
            .unwrap()
            .sets
            .is_empty()
    );
    ended.cancel();
    // The contact has not changed, but the end of the lease wakes tasks that wait for a permit.
    let halt = running.await.unwrap_err();
    assert!(matches!(halt, AttemptError::Errored { .. }), "{halt:?}");
    assert!(bench.starts().is_empty());
    bench.farm.end().await;
}

/// A cloud in which somebody else replaces an instance just before it is put into rotation.
#[derive(Debug)]
struct Meddled {
    provider: Arc<dyn FleetProvider>,
    /// What they replace it by, once.
    image: std::sync::Mutex<Option<ImageRef>>,
    /// The cloud stops responding after its first observation.
    outage: bool,
}

#[tonic::async_trait]
impl FleetProvider for Meddled {
    async fn list_sets(&self) -> Result<Vec<crate::fleets::provider::ListedSet>, ProviderError> {
        self.provider.list_sets().await
    }

    async fn observe(&self, fleet: &str) -> Result<FleetObservation, ProviderError> {
        self.provider.observe(fleet).await
    }

    fn watch(&self, fleet: &str) -> BoxStream<'static, Result<FleetObservation, ProviderError>> {
        let observations = self.provider.watch(fleet);
        if !self.outage {
            return observations;
        }
        let error = ProviderError {
            kind: ErrorKind::Transient,
            doing: "watch the fleet".to_owned(),
            reason: "connection refused".to_owned(),
        };
        let outage =
            futures_util::stream::iter([Err(error)]).chain(futures_util::stream::pending());
        observations.take(1).chain(outage).boxed()
    }

    async fn ensure_set(&self, id: &str, spec: &SetSpec) -> Result<SetObservation, ProviderError> {
        self.provider.ensure_set(id, spec).await
    }

    async fn delete_set(&self, id: &str, set: &str) -> Result<(), ProviderError> {
        self.provider.delete_set(id, set).await
    }

    async fn create(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> Result<InstanceObservation, ProviderError> {
        self.provider.create(target, image).await
    }

    async fn reimage(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> Result<InstanceObservation, ProviderError> {
        self.provider.reimage(target, image).await
    }

    async fn restart(
        &self,
        target: &OperationTarget,
    ) -> Result<InstanceObservation, ProviderError> {
        self.provider.restart(target).await
    }

    async fn delete(&self, target: &OperationTarget) -> Result<(), ProviderError> {
        self.provider.delete(target).await
    }

    async fn drain(&self, target: &OperationTarget) -> Result<InstanceObservation, ProviderError> {
        self.provider.drain(target).await
    }

    async fn undrain(
        &self,
        target: &OperationTarget,
    ) -> Result<InstanceObservation, ProviderError> {
        let other = self.image.lock().unwrap().take();
        if let Some(image) = other {
            let theirs = OperationTarget {
                operation_id: "theirs".to_owned(),
                if_match: None,
                ..target.clone()
            };
            self.provider.reimage(&theirs, &image).await?;
        }
        self.provider.undrain(target).await
    }

    async fn prefetch(&self, image: &ImageRef) -> Result<(), ProviderError> {
        self.provider.prefetch(image).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instance_replaced_after_its_health_check_is_not_put_into_rotation() {
    let mut bench = Bench::new().await;
    let one = ["web-0"];
    let (attempt, _) = bench.attempt(10, 11, true);
    let first = bench.batch(&one, Some(1), Vec::new());
    bench.executor.run(&attempt, &first).await.unwrap();

    let theirs = bench.batch(&one, Some(3), Vec::new()).image;
    bench.executor.provider = Arc::new(Meddled {
        provider: Arc::new(bench.farm.provider.clone()),
        image: std::sync::Mutex::new(theirs.as_ref().map(image_ref)),
        outage: false,
    });
    let (attempt, _) = bench.attempt(20, 21, true);
    let update = bench.batch(&one, Some(2), says(" 2"));
    let halt = bench.executor.run(&attempt, &update).await.unwrap_err();
    assert!(
        matches!(&halt, AttemptError::Errored { .. })
            && format!("{halt:?}").contains("changed after its health was checked"),
        "{halt:?}"
    );
    let seen = bench.seen("0").await.unwrap();
    assert!(seen.draining && seen.image.version == "3", "{seen:?}");
    bench.farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_instance_stands_by_takes_over_and_is_deleted_in_the_end() {
    let bench = Bench::new().await;
    let run = async |task: u64, batch: AssignedBatch| {
        let (attempt, _) = bench.attempt(task, task + 1, true);
        let output = bench.executor.run(&attempt, &batch).await.unwrap();
        assert!(output.instances.iter().all(|i| i.good), "{output:?}");
    };
    let act = |name: &str, action| {
        let mut batch = bench.batch(&[name], None, Vec::new());
        batch.order.action = action;
        batch
    };
    run(10, bench.batch(&["web-0"], Some(1), Vec::new())).await;
    let mut prepared = bench.batch(&["web-1"], Some(2), Vec::new());
    prepared.order.held = true;
    run(20, prepared).await;
    let seen = bench.seen("1").await.unwrap();
    assert!(
        seen.draining && seen.health == crate::fleets::provider::ProviderHealth::Healthy,
        "{seen:?}"
    );

    // The same order without standing by replaces nothing: it is only let in.
    run(30, bench.batch(&["web-1"], Some(2), Vec::new())).await;
    let seen = bench.seen("1").await.unwrap();
    assert!(seen.is_serving() && seen.replaced == 0, "{seen:?}");
    run(40, act("web-0", BatchAction::Hold)).await;
    let seen = bench.seen("0").await.unwrap();
    assert!(seen.drained && !seen.is_serving(), "{seen:?}");
    for task in [50, 60] {
        run(task, act("web-0", BatchAction::Remove)).await;
        assert!(bench.seen("0").await.is_none());
    }
    bench.farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_teardown_deletes_every_set_of_the_fleet_even_if_it_is_no_longer_declared() {
    let bench = Bench::new().await;
    let (attempt, _) = bench.attempt(10, 11, true);
    let first = bench.batch(&["web-0"], Some(1), Vec::new());
    bench.executor.run(&attempt, &first).await.unwrap();
    assert!(bench.seen("0").await.is_some());
    let mut teardown = bench.batch(&[], None, Vec::new());
    teardown.order.action = BatchAction::Remove;
    teardown.fleet.sets.remove(0);
    for task in [20, 30] {
        let (attempt, _) = bench.attempt(task, task + 1, true);
        bench.executor.run(&attempt, &teardown).await.unwrap();
        let seen = bench.farm.provider.observe("web-prod").await.unwrap();
        assert_eq!(seen.sets, []);
    }
    bench.farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_neither_replaces_nor_deletes_the_instances_of_another_team() {
    let bench = Bench::new().await;
    let run = async |task: u64, owner: &str, batch: &AssignedBatch| {
        let (mut attempt, _) = bench.attempt(task, task + 1, true);
        attempt.cache_owner = owner.to_owned();
        bench.executor.run(&attempt, batch).await
    };
    let deploy = |version: u32| bench.batch(&["web-0"], Some(version), Vec::new());
    run(10, "shop+7", &deploy(1)).await.unwrap();
    let starts = bench.starts();
    let refusal = run(20, "ads", &deploy(2)).await.unwrap_err();
    assert!(refusal.reason().contains("another team"), "{refusal:?}");
    let mut teardown = bench.batch(&[], None, Vec::new());
    teardown.order.action = BatchAction::Remove;
    run(30, "ads", &teardown).await.unwrap();
    assert!(bench.seen("0").await.unwrap().is_serving());
    assert_eq!(bench.starts(), starts);

    run(40, "shop", &deploy(2)).await.unwrap();
    assert_eq!(bench.seen("0").await.unwrap().image.version, "2");
    bench.farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_provider_outage_is_an_error_and_not_an_unhealthy_instance() {
    let mut bench = Bench::new().await;
    let (attempt, _) = bench.attempt(10, 11, true);
    let first = bench.batch(&["web-0"], Some(1), Vec::new());
    bench.executor.run(&attempt, &first).await.unwrap();

    bench.executor.provider = Arc::new(Meddled {
        provider: Arc::new(bench.farm.provider.clone()),
        image: std::sync::Mutex::new(None),
        outage: true,
    });
    let (attempt, _) = bench.attempt(20, 21, true);
    let mut second = bench.batch(&["web-1"], Some(1), Vec::new());
    second.healthy_deadline = Duration::from_secs(3);
    let halt = bench.executor.run(&attempt, &second).await.unwrap_err();
    assert!(
        matches!(&halt, AttemptError::Errored { .. })
            && format!("{halt:?}").contains("is not responding"),
        "{halt:?}"
    );
    assert!(bench.seen("1").await.is_some(), "the instance was created");
    bench.farm.end().await;
}

#[test]
fn the_attempts_of_a_task_share_their_operation_ids_only_until_a_restore() {
    let task: TaskId = "t-5-0".parse().unwrap();
    let prefixes =
        ["6", "9", "7.1", "7.4", "8.1"].map(|token| operation_prefix(task, token.parse().unwrap()));
    assert_eq!(
        prefixes,
        ["t-5-0", "t-5-0", "t-5-0.7", "t-5-0.7", "t-5-0.8"]
    );
}
