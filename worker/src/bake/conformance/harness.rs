//! Runs bakes without a farm: answers their lookups and claims, and collects their reports.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_artifacts::{ArtifactStore, Digest, SegmentKey};
use oast_daemon::clock::SharedClock;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::task::TaskRegistry;
use oast_model::bake::{BakedImage, CachedLayer};
use oast_model::codec::Packed as _;
use oast_model::ids::{LeaseToken, RunId, Seq, TaskId};
use oast_model::task::{BakeLineage, TaskReport};
use tokio_util::sync::CancellationToken;

use crate::bake::lookup::{LayerClaim, LayerLookup};
use crate::bake::{BakeContext, BakeRequest};
use crate::lease::{HeldLease, LeaderContact};
use crate::outbox::ReportOutbox;
use crate::runner::log::TaskLog;
use crate::runner::{AttemptError, TaskAttempt};

/// Runs bakes through a backend's entry point.
#[derive(Debug)]
pub struct BakeHarness<F> {
    entry: F,
    store: ArtifactStore,
    clock: SharedClock,
    tasks: TaskRegistry,
    next_token: AtomicU64,
}

/// One worker's view of the farm, with metrics and in-flight layers of its own.
#[derive(Debug)]
pub struct TestWorker {
    /// What its bakes share.
    pub context: BakeContext,
    /// The run that its bakes belong to.
    pub run_number: u64,
    /// What came before its bakes.
    pub lineage: Option<Arc<BakeLineage>>,
    leader: Arc<ScriptedLeader>,
}

/// What a bake returned and reported.
#[derive(Debug)]
pub struct ObservedBake {
    /// The outcome.
    pub result: Result<BakedImage, AttemptError>,
    /// The steps that were reported as started.
    pub started: Vec<u16>,
    /// The steps that were reported as finished.
    pub finished: Vec<u16>,
    /// The finished steps that were not cached.
    pub executed: Vec<u16>,
    /// The layer of each finished step.
    pub layers: Vec<CachedLayer>,
}

#[derive(Debug)]
struct ScriptedLeader {
    layers: Vec<CachedLayer>,
    claims: Mutex<ClaimScript>,
}

#[derive(Debug, Default)]
struct ClaimScript {
    /// The next responses for each step. After them, the step is free.
    responses: BTreeMap<u16, VecDeque<LayerClaim>>,
    /// The step of each request.
    requests: Vec<u16>,
}

impl ScriptedLeader {
    fn claims(&self) -> MutexGuard<'_, ClaimScript> {
        // Nothing under this lock panics.
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[tonic::async_trait]
impl LayerLookup for ScriptedLeader {
    async fn find(
        &self,
        _first_step: usize,
        keys: &[Digest],
        _token: LeaseToken,
    ) -> BTreeMap<Digest, CachedLayer> {
        let layers = self.layers.iter().filter(|layer| keys.contains(&layer.key));
        layers.map(|layer| (layer.key, layer.clone())).collect()
    }

    async fn claim(&self, key: Digest, _token: LeaseToken, step: u16) -> LayerClaim {
        let mut claims = self.claims();
        claims.requests.push(step);
        if let Some(layer) = self.layers.iter().find(|layer| layer.key == key) {
            return LayerClaim::Known(Box::new(layer.clone()));
        }
        let response = claims.responses.entry(step).or_default().pop_front();
        response.unwrap_or(LayerClaim::Free)
    }
}

impl TestWorker {
    /// Lets another worker hold a step's claim for two requests, and then finish with `layer` or
    /// give up.
    pub fn hold_claim(&self, step: u16, layer: Option<CachedLayer>) {
        let mut responses = vec![LayerClaim::Taken("w-2".to_owned()); 2];
        responses.extend(layer.map(|layer| LayerClaim::Known(Box::new(layer))));
        self.leader
            .claims()
            .responses
            .insert(step, responses.into());
    }

    /// The step of each claim request so far.
    pub fn claims(&self) -> Vec<u16> {
        self.leader.claims().requests.clone()
    }
}

impl ObservedBake {
    pub(super) fn image(&self) -> Result<&BakedImage, String> {
        let result = self.result.as_ref();
        result.map_err(|err| format!("the bake did not succeed: {err:?}"))
    }

    /// The reason and details of a failure that the recipe caused.
    pub(super) fn failure(&self) -> Result<(&str, &[String]), String> {
        match &self.result {
            Err(AttemptError::Failed { reason, details }) => Ok((reason, details)),
            other => Err(format!("the bake did not fail: {other:?}")),
        }
    }
}

impl<F> BakeHarness<F>
where
    F: AsyncFn(&TaskAttempt, &BakeContext, &BakeRequest) -> Result<BakedImage, AttemptError>,
{
    /// `entry` runs the bake loop with the backend under test.
    pub fn new(store: ArtifactStore, clock: SharedClock, tasks: TaskRegistry, entry: F) -> Self {
        BakeHarness {
            entry,
            store,
            clock,
            tasks,
            next_token: AtomicU64::new(1),
        }
    }

    /// A worker that has built nothing, in a farm whose cache has these layers.
    pub fn worker(&self, layers: &[CachedLayer]) -> TestWorker {
        let leader = Arc::new(ScriptedLeader {
            layers: layers.to_vec(),
            claims: Mutex::default(),
        });
        TestWorker {
            context: BakeContext {
                worker: "w-1".parse().expect("a valid name"),
                store: self.store.clone(),
                finder: leader.clone(),
                in_flight: Arc::default(),
                indexes: Arc::default(),
                guest_daemon: None,
                clock: self.clock.clone(),
                tasks: self.tasks.clone(),
                metrics: MetricsRegistry::new(),
            },
            run_number: 1,
            lineage: None,
            leader,
        }
    }

    /// Runs one attempt under a new lease.
    ///
    /// # Panics
    /// The attempt's log cannot be created.
    pub async fn bake(&self, worker: &TestWorker, request: &BakeRequest) -> ObservedBake {
        let token = Seq::from_u64(self.next_token.fetch_add(1, Ordering::Relaxed));
        let run = RunId(Seq::from_u64(worker.run_number));
        let task = TaskId {
            seq: token,
            ordinal: 0,
        };
        let segment = SegmentKey {
            run: run.to_string(),
            task: task.to_string(),
            attempt: token.as_u64(),
        };
        let clock = self.clock.clone();
        let log = TaskLog::begin(&self.store, &segment, clock.clone(), std::iter::empty());
        let contact = Arc::new(LeaderContact::new(clock, Duration::from_secs(1)));
        let lease = HeldLease::new(token, CancellationToken::new(), contact);
        let outbox = Arc::new(ReportOutbox::default());
        let attempt = TaskAttempt::standalone(task, lease, log.expect("a new log"));
        let mut attempt = attempt.with_outbox(outbox.clone());
        attempt.run = Some(run);
        attempt.lineage.clone_from(&worker.lineage);
        let mut bake = ObservedBake {
            result: Box::pin((self.entry)(&attempt, &worker.context, request)).await,
            started: Vec::new(),
            finished: Vec::new(),
            executed: Vec::new(),
            layers: Vec::new(),
        };
        while let Some(report) = outbox.take_due(0, Duration::ZERO).pop() {
            outbox.settle(report.number, false);
            match TaskReport::unpack(&report.body).expect("a report of this version") {
                TaskReport::StepAbandoned { step } => bake.started.retain(|own| *own != step),
                TaskReport::StepStarted { step } => bake.started.push(step),
                TaskReport::StepFinished {
                    step,
                    layer,
                    cached,
                    ..
                } => {
                    bake.finished.push(step);
                    bake.executed.extend((!cached).then_some(step));
                    bake.layers.push(layer);
                }
                // The runner sends this one.
                TaskReport::Finished(_) => {}
                TaskReport::ImagesResolved(_) => {}
            }
        }
        bake
    }
}
