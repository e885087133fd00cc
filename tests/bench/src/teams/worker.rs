//! A worker that speaks the real protocol, and does its work only in memory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use oast_model::bake::BakedImage;
use oast_model::codec::Packed as _;
use oast_model::digest::Digest;
use oast_model::feature::WorkerFeatures;
use oast_model::fleet::{FleetWatch, InstanceState, InstanceView, ObservedFleet, VersionRef};
use oast_model::names::{FleetName, InstanceName};
use oast_model::pipeline::{self, Arch};
use oast_model::task::{
    AttemptOutcome, BatchAction, BatchInstance, BatchOrder, BatchOutput, RunOrigin, SourceOutput,
    TaskAssignment, TaskReport, WorkOrder, WorkOutput,
};
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::from_worker::Message as Up;
use oast_proto::worker::v1::to_worker::Message as Down;
use tokio::sync::mpsc;
use tonic::transport::Channel;

use super::documents::{self, HELD_FILE, REGIONS, SKIPPED_FILE};
use super::figures::release_figures;
use crate::session::Session;

/// The members' default.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// Messages on the way to the farm.
const OUTBOX: usize = 1024;
/// How often a watcher looks for observations that are due.
const TICK: Duration = Duration::from_millis(100);
/// Each fleet is reported again after so many ticks.
const TICKS_PER_OBSERVATION: usize = 50;

/// The instances of every fleet, which all workers reach.
pub type SimulatedCloud = Arc<Mutex<BTreeMap<FleetName, BTreeMap<InstanceName, VersionRef>>>>;

/// A task that keeps its slot until [`HeldTask::finish`].
#[derive(Debug)]
pub struct HeldTask {
    /// When its worker received it.
    pub started: Instant,
    token: u64,
    worker: mpsc::Sender<u64>,
}

impl HeldTask {
    /// Frees its slot.
    pub async fn finish(self) -> Result<()> {
        Ok(self.worker.send(self.token).await?)
    }
}

/// A worker with one slot.
#[derive(Debug)]
pub struct SimulatedWorker {
    session: Session,
    cloud: SimulatedCloud,
    /// Whether its observations have the sums of a release.
    pub has_figures: Arc<AtomicBool>,
    began: Instant,
    reports: u64,
    watches: Vec<(wire::ObserveFleet, FleetWatch)>,
}

impl SimulatedWorker {
    pub async fn connect(
        channel: Channel,
        token: &str,
        number: usize,
        cloud: SimulatedCloud,
    ) -> Result<SimulatedWorker> {
        let hello = wire::Hello {
            name: format!("w{number}"),
            incarnation: 1,
            region: REGIONS[number % REGIONS.len()].into(),
            arch: "amd64".into(),
            capabilities: ["source", "bake", "publish", "batch"]
                .map(String::from)
                .into(),
            providers: vec!["local".into()],
            slots: 1,
            features: WorkerFeatures::announcement(),
            version: env!("CARGO_PKG_VERSION").into(),
            ..wire::Hello::default()
        };
        Ok(SimulatedWorker {
            session: Session::open(channel, token, hello, HEARTBEAT, OUTBOX).await?,
            cloud,
            has_figures: Arc::default(),
            began: Instant::now(),
            reports: 0,
            watches: Vec::new(),
        })
    }

    /// Works until the session breaks, and sends the tasks of [`HELD_FILE`] to `held`.
    pub async fn run(mut self, held: mpsc::Sender<HeldTask>) -> Result<()> {
        let (own, mut finished) = mpsc::channel(1);
        let (mut tick, mut ticks) = (tokio::time::interval(TICK), 0);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        loop {
            tokio::select! {
                said = self.session.next() => match said? {
                    Some(Down::Assignments(assignments)) => for begin in assignments.begin {
                        let (started, token) = (Instant::now(), begin.token);
                        match self.work(TaskAssignment::unpack(&begin.spec)?.work)? {
                            Some(outcome) => self.report(token, outcome).await?,
                            None => held.send(HeldTask { started, token, worker: own.clone() }).await?,
                        }
                    },
                    Some(Down::Observe(observe)) => self.watch(observe.fleets).await?,
                    Some(Down::Ack(ack)) => ensure!(ack.refused.is_empty(), "{}", ack.refused),
                    Some(Down::Redirect(to)) => bail!("the leader changed to {}", to.leader),
                    _ => {}
                },
                Some(token) = finished.recv() => self.report(token, skipped()).await?,
                _ = tick.tick(), if !self.watches.is_empty() => {
                    ticks = (ticks + 1) % TICKS_PER_OBSERVATION;
                    for place in (ticks..self.watches.len()).step_by(TICKS_PER_OBSERVATION) {
                        let observation = self.observe(&self.watches[place].1);
                        self.session.say(observation).await?;
                    }
                }
            }
        }
    }

    async fn report(&mut self, token: u64, outcome: AttemptOutcome) -> Result<()> {
        self.reports += 1;
        let report = wire::Report {
            number: self.reports,
            token,
            body: TaskReport::Finished(outcome).pack().into(),
            ..wire::Report::default()
        };
        self.session.say(Up::Report(report)).await
    }

    /// Reports every fleet whose watch is new or has changed.
    async fn watch(&mut self, fleets: Vec<wire::ObserveFleet>) -> Result<()> {
        let known = self.watches.drain(..).map(|it| (it.0.fleet.clone(), it));
        let mut known: BTreeMap<_, _> = known.collect();
        for fleet in fleets {
            let same = known.remove(&fleet.fleet).filter(|(old, _)| *old == fleet);
            if let Some(same) = same {
                self.watches.push(same);
                continue;
            }
            let watch = FleetWatch::unpack(&fleet.spec)?;
            let observation = self.observe(&watch);
            self.session.say(observation).await?;
            self.watches.push((fleet, watch));
        }
        Ok(())
    }

    fn observe(&self, watch: &FleetWatch) -> Up {
        let view = |(name, version): (&InstanceName, &VersionRef)| InstanceView {
            name: name.clone(),
            version: Some(version.clone()),
            state: InstanceState::Running,
            healthy: true,
            in_rotation: true,
            direct: None,
            replaced: 0,
            note: String::new(),
            zone: None,
            protected: None,
            logs: Default::default(),
            guest: None,
            may_join: false,
        };
        let cloud = self.cloud.lock().expect("no worker panics with it");
        let instances = cloud.get(&watch.fleet.name).into_iter().flatten();
        let release = instances
            .clone()
            .next()
            .map(|(_, version)| version.to_string());
        let release = release.filter(|_| self.has_figures.load(Ordering::Relaxed));
        let seen = ObservedFleet {
            releases: Vec::from_iter(release.map(|it| release_figures(it, self.began.elapsed()))),
            instances: instances.map(view).collect(),
            probed: watch.probe.as_ref().map(|it| (it.rollout, it.batch)),
            look: watch.look,
            ..ObservedFleet::default()
        };
        Up::Observation(wire::Observation {
            fleet: watch.fleet.name.to_string(),
            body: seen.pack().into(),
        })
    }

    /// `None` for a task that is held.
    fn work(&self, order: WorkOrder) -> Result<Option<AttemptOutcome>> {
        let output = match order {
            WorkOrder::Source { path, .. } if path == HELD_FILE => return Ok(None),
            WorkOrder::Source { path, .. } if path == SKIPPED_FILE => return Ok(Some(skipped())),
            WorkOrder::Source {
                origin: RunOrigin::Upload { tree, .. },
                path,
                team,
                ..
            } => {
                let text = documents::pipeline(team.as_str(), &path);
                let parsed = pipeline::parse_pipeline(&path, &text).into_result();
                WorkOutput::Source(Box::new(SourceOutput {
                    tree,
                    pipeline: parsed.map_err(|problems| anyhow!("{problems:?}"))?,
                    subject: Some("Change one line".into()),
                    author: None,
                    doubts: Vec::new(),
                    ineffective: Vec::new(),
                    history: None,
                }))
            }
            WorkOrder::Bake { image, .. } => WorkOutput::Baked(baked(&image)),
            WorkOrder::Publish { .. } => WorkOutput::Published,
            WorkOrder::Batch { order, .. } => WorkOutput::Batch(self.deploy(order)?),
            other => bail!("an unexpected task: {other:?}"),
        };
        Ok(Some(AttemptOutcome::Succeeded(Box::new(output))))
    }

    fn deploy(&self, order: BatchOrder) -> Result<BatchOutput> {
        let BatchAction::Deploy(version) = &order.action else {
            bail!("an unexpected batch: {order:?}");
        };
        let mut cloud = self.cloud.lock().expect("no worker panics with it");
        let fleet = cloud.entry(order.fleet.clone()).or_default();
        let instances = order.instances.iter().map(|name| BatchInstance {
            name: name.clone(),
            before: fleet.insert(name.clone(), version.clone()),
            good: true,
            note: String::new(),
        });
        Ok(BatchOutput {
            instances: instances.collect(),
            readings: Vec::new(),
        })
    }
}

fn skipped() -> AttemptOutcome {
    AttemptOutcome::Skipped {
        reason: "the benchmark needs only its start".into(),
        starts: None,
    }
}

fn baked(image: &str) -> BakedImage {
    let disk = Digest::of(image.as_bytes());
    BakedImage {
        base: "debian-12".into(),
        arch: Arch::Amd64,
        layers: Vec::new(),
        containers: BTreeMap::new(),
        disk,
        disk_size: 1,
        disk_digest: disk,
        packages: disk,
        package_count: 0,
        bills: None,
        provenance: None,
        scans: Vec::new(),
        azure: None,
        ancestry: None,
        kernel_args: Vec::new(),
    }
}
