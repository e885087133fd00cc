//! Executions on a local cloud whose instances have a scripted daemon.

use oast_artifacts::{ArtifactStore, Digest, LogStream, SegmentKey};
use oast_daemon::metrics::MetricsRegistry;
use oast_model::fleet::DeployImage;
use oast_model::ids::{ExecutionId, LeaseToken, Seq};
use oast_model::release::{ReleaseRef, ReleaseSettings};
use oast_model::resource::{FleetSettings, OrchestrationMode};
use oast_model::task::{CommandTask, FailedExit, InstanceCommand};
use oast_model::units::TimeSpan;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::fleets::fleet::tests::fleet;
use crate::fleets::fleet::to_observed_fleet;
use crate::fleets::guest::testing::{CloudWithDaemons, FakeLeader};
use crate::fleets::provider::local::tests::fake::UNBOOTABLE;
use crate::fleets::provider::local::tests::{Farm, dir, farm};
use crate::lease::{HeldLease, LeaderContact};
use crate::runner::log::TaskLog;

struct Site {
    cloud: Arc<CloudWithDaemons>,
    executor: CommandExecutor,
    store: ArtifactStore,
    _keep: (Farm, tempfile::TempDir),
}

fn order(stage: CommandStage) -> CommandOrder {
    let fleet = fleet("127.0.0.1:0".parse().unwrap(), 80);
    let release: ReleaseRef = "web:1+2".parse().unwrap();
    CommandOrder {
        task: CommandTask {
            execution: ExecutionId(Seq::from_u64(7)),
            stage,
            command: InstanceCommand::Named("migrate".to_owned()),
        },
        image: Some(DeployImage {
            version: release.version.clone(),
            layers: vec![Digest::of(b"base")],
            disk: Digest::of(b"disk"),
            run: None,
            route: None,
            app: None,
        }),
        settings: Some(ReleaseSettings {
            release,
            fleet: fleet.name.clone(),
            commit: None,
            settings: FleetSettings::default(),
            services: Vec::new(),
            secrets: Default::default(),
            references: Default::default(),
        }),
        fleet,
        timeout: TimeSpan::from_secs(60),
        patience: TimeSpan::from_secs(30),
        is_windows: false,
    }
}

fn segment(stage: CommandStage, attempt: u32) -> SegmentKey {
    SegmentKey {
        run: "cmd-7".to_owned(),
        task: format!("{stage:?}"),
        attempt: attempt.into(),
    }
}

impl Site {
    async fn new() -> Site {
        let (keep, folder) = dir();
        let farm = farm(&folder).await;
        let (clock, tasks) = (farm.process.clock.clone(), farm.process.tasks.clone());
        let cloud = Arc::new(CloudWithDaemons::new(
            Arc::new(farm.provider.clone()),
            tasks,
        ));
        let leader = Arc::new(FakeLeader::default());
        Site {
            executor: CommandExecutor {
                provider: cloud.clone(),
                guests: GuestClient::new(leader, clock.clone(), &MetricsRegistry::new()),
                clock,
            },
            cloud,
            store: ArtifactStore::open(&folder.join("store")).unwrap(),
            _keep: (farm, keep),
        }
    }

    /// A cloud with the prepared instance of an execution.
    async fn prepared() -> Site {
        let site = Site::new().await;
        assert_eq!(site.attempt(CommandStage::Prepare, 1).await, None);
        site
    }

    async fn attempt(&self, stage: CommandStage, number: u32) -> Option<CommandEnd> {
        self.carry_out(&order(stage), number).await.unwrap()
    }

    async fn carry_out(
        &self,
        order: &CommandOrder,
        number: u32,
    ) -> Result<Option<CommandEnd>, AttemptError> {
        let (stage, clock) = (order.task.stage, self.executor.clock.clone());
        let contact = LeaderContact::new(clock.clone(), Duration::from_secs(1));
        contact.confirm(clock.monotonic(), Duration::from_secs(3600));
        let token = LeaseToken::from_u64(number.into());
        let lease = HeldLease::new(token, CancellationToken::new(), Arc::new(contact));
        let log = TaskLog::begin(
            &self.store,
            &segment(stage, number),
            clock,
            std::iter::empty(),
        );
        let task = stage.task(order.task.execution);
        let mut attempt = TaskAttempt::standalone(task, lease, log.unwrap());
        attempt.number = number;
        self.executor.run(&attempt, order).await
    }

    fn output(&self, attempt: u32) -> Vec<String> {
        let log = self
            .store
            .read_log(&segment(CommandStage::Execute, attempt));
        let records = log.unwrap().read(0, 1 << 20).unwrap().records.into_iter();
        let lines = records.filter(|record| record.stream == LogStream::Stdout);
        lines
            .map(|line| String::from_utf8(line.payload).unwrap())
            .collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_stage_can_be_repeated_and_the_command_starts_once() {
    let site = Site::prepared().await;
    site.attempt(CommandStage::Prepare, 2).await;
    let seen = site.cloud.observe("web-prod").await.unwrap();
    assert_eq!((seen.sets.len(), seen.sets[0].address), (1, None));
    let fleet = order(CommandStage::Prepare).fleet;
    assert_eq!(to_observed_fleet(&fleet, &seen).instances, []);

    let failed = CommandEnd::Failed {
        exit: FailedExit::Code(3),
        line: "Error: no table".to_owned(),
    };
    for attempt in [1, 2] {
        let end = site.attempt(CommandStage::Execute, attempt).await;
        assert_eq!(end.as_ref(), Some(&failed));
        // The daemon breaks every first connection in the middle of a line.
        assert_eq!(site.output(attempt), ["begin", "Error: no table", "bye"]);
    }
    let mut journal = site.cloud.take_journal();
    journal.retain(|line| !line.contains("install"));
    assert_eq!(journal, ["0 boot", "0 start cmd-7"]);

    for attempt in [1, 2] {
        site.attempt(CommandStage::Remove, attempt).await;
        assert_eq!(site.cloud.observe("web-prod").await.unwrap().sets, []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_disk_or_instance_leaves_the_outcome_unknown_unless_nothing_was_sent() {
    let site = Site::prepared().await;
    *site.cloud.daemon(INSTANCE).release.lock().unwrap() = None;
    let end = site.attempt(CommandStage::Execute, 2).await;
    assert!(matches!(end, Some(CommandEnd::Unknown(_))), "{end:?}");
    site.attempt(CommandStage::Remove, 1).await;
    let gone = || "its instance no longer exists".to_owned();
    let ends = [
        CommandEnd::NotStarted(gone().into()),
        CommandEnd::Unknown(gone().into()),
    ];
    for (attempt, end) in [1, 3].into_iter().zip(ends) {
        assert_eq!(
            site.attempt(CommandStage::Execute, attempt).await,
            Some(end)
        );
    }
    let journal = site.cloud.take_journal();
    assert!(!journal.iter().any(|line| line.contains("start")));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_that_does_not_come_up_leaves_its_serial_log() {
    let site = Site::new().await;
    let mut order = order(CommandStage::Prepare);
    order.image.as_mut().unwrap().version.number = UNBOOTABLE;
    order.patience = TimeSpan::from_secs(2);
    assert!(site.carry_out(&order, 1).await.is_err());
    let log = site.store.read_log(&segment(CommandStage::Prepare, 1));
    let records = log.unwrap().read(0, 1 << 20).unwrap().records;
    let mut lines = records.iter().map(|record| &record.payload);
    assert!(lines.any(|line| line.starts_with(b"serial: console of")));
}

#[test]
fn the_set_of_an_adopted_uniform_fleet_is_a_flexible_one_without_traffic() {
    let mut order = order(CommandStage::Prepare);
    let azure = r#"{"size": "a", "subnet": "b", "pool": "c", "spot": true, "adopt": true,
        "orchestration": "uniform"}"#;
    order.fleet.azure = serde_json::from_str(azure).unwrap();
    let name = set::command_set_name(Some("farm"), &order);
    assert_ne!(name, set::command_set_name(Some("another"), &order));
    let spec = set::command_set_spec(&name, &order, order.image.as_ref().unwrap(), "shop").unwrap();
    let azure = spec.azure.unwrap();
    assert_eq!(azure.orchestration, OrchestrationMode::Flexible);
    assert!(!azure.adopt && !azure.spot && azure.pool.is_none() && spec.listen.is_none());
}
