//! Many bakes side by side under one budget: Azure refuses none of their calls, and they take
//! hardly longer than its limits make them.
//!
//! Time is simulated, and the code is the worker's own: whenever nobody has anything to do at the
//! present moment, the next one comes. `OAST_BAKES=500 OAST_ROLLOUTS=50 OAST_INSTANCES=20` makes it
//! the size that the farm is built for.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use camino::Utf8Path;
use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _};
use oast_artifacts::{ArtifactStore, SegmentKey};
use oast_azure::{
    AzureClient, AzureCredential, ClientOptions, CloudSettings, HttpReply, HttpRequest,
    HttpTransport, PollingPolicy, TransportError,
};
use oast_azure_farm::{AzureComponents, AzureSettings, PermitClient};
use oast_azure_sim::time::BEGINNING;
use oast_daemon::clock::{Clock as _, ManualClock, SystemClock};
use oast_daemon::health::HealthRegistry;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::process::ProcessContext;
use oast_daemon::retry::SeededJitter;
use oast_daemon::task::TaskRegistry;
use oast_model::budget::{CallBudget, CallerRank, LimitFeedback, PermitDecision, RateLimit};
use oast_model::ids::{Seq, TaskId};
use oast_model::pipeline::OsFamily;
use oast_model::resource::OrchestrationMode;
use oast_model::time::Timestamp;
use oast_worker::bake::BakeContext;
use oast_worker::bake::cloud::CloudBaker as _;
use oast_worker::fleets::provider::{
    FleetProvider as _, ImageRef, InstanceObservation, OperationTarget, ProvisioningPhase,
};
use oast_worker::lease::{HeldLease, LeaderContact};
use oast_worker::permits::CallPermits;
use oast_worker::runner::TaskAttempt;
use oast_worker::runner::log::TaskLog;
use serde_json::json;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::bakes::{Nobody, request};
use crate::bench::{InProcess, REGION};
use crate::farm::{Farm, Stage};
use crate::{network, spec, version};

mod canary;
mod drains;
mod windows;

/// The interval of a fleet's health check.
const HEALTH: Duration = Duration::from_secs(10);
/// The pause after a call that failed.
const RETRY: Duration = Duration::from_secs(2);
/// Azure takes so long to answer a call.
const ANSWER: Duration = Duration::from_millis(200);
/// Rounds in which runnable tasks make progress before the clock advances.
const IDLE: usize = 12;
/// Work on other threads: as long as there is some, time stands still.
const ELSEWHERE: [&str; 6] = [
    "put-files",
    "read-chunk",
    "read-tree",
    "azure-debt",
    "keep-layer",
    "sync-log",
];

/// The instances of a fleet as they were last seen, by ID.
type FleetWatch = watch::Receiver<Arc<BTreeMap<String, InstanceObservation>>>;

/// The simulator's account of some work. The client contributes only its calls.
#[derive(Debug)]
struct MeasuredDemand {
    calls: u64,
    /// The limit that needs longest to admit the calls, and how long.
    limit: String,
    refill: Duration,
    /// The longest sequence of operations on one machine.
    critical_path: Duration,
    /// The least time that limits and operations allow together.
    bound: Duration,
}

/// What the leader is to its workers.
#[derive(Debug)]
struct Leader {
    budget: Mutex<CallBudget>,
    clock: ManualClock,
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).expect("a short test")
}

#[async_trait]
impl CallPermits for Leader {
    async fn ask(
        &self,
        limits: &[RateLimit],
        rank: CallerRank,
        within: Duration,
    ) -> Result<PermitDecision, Duration> {
        let now = ms(self.clock.monotonic());
        let mut budget = self.budget.lock().expect("the budget");
        let turn = budget.request_permit(limits, rank, now, ms(within));
        turn.map_err(Duration::from_millis)
    }

    fn hear(&self, heard: LimitFeedback) {
        let now = ms(self.clock.monotonic());
        self.budget
            .lock()
            .expect("the budget")
            .apply_feedback(&heard, now);
    }
}

/// The world at the clock's time.
#[derive(Debug)]
struct Timed {
    inner: Arc<InProcess>,
    clock: ManualClock,
    /// Added to the next write of a disk's pages, in place of the bytes of a large disk.
    upload: Mutex<Duration>,
}

#[async_trait]
impl HttpTransport for Timed {
    async fn ask(&self, request: &HttpRequest) -> Result<HttpReply, TransportError> {
        if request.method == "PUT" && request.url.as_str().contains("comp=page") {
            let upload = std::mem::take(&mut *self.upload.lock().expect("a duration"));
            self.clock.sleep(upload).await;
        }
        self.clock.sleep(ANSWER).await;
        self.inner.ask_at(self.clock.monotonic(), request)
    }
}

/// Moves time to the next moment at which somebody wakes, whenever all sleep.
async fn time_goes_by(clock: ManualClock, tasks: TaskRegistry) {
    loop {
        for _ in 0..IDLE {
            tokio::task::yield_now().await;
        }
        let live: BTreeSet<&str> = tasks.live().into_iter().collect();
        if ELSEWHERE.iter().all(|name| !live.contains(name)) {
            clock.advance_to_next();
        }
    }
}

/// A worker that lives at the clock's time, in a farm whose leader keeps the budget.
struct Town<'s> {
    farm: &'s Farm<'s>,
    subnet: String,
    wire: Arc<Timed>,
    clock: ManualClock,
    tasks: TaskRegistry,
    parts: AzureComponents,
}

impl<'s> Town<'s> {
    async fn new(farm: &'s Farm<'s>) -> Town<'s> {
        let subnet = network(farm).await;
        let clock = ManualClock::at(Timestamp(BEGINNING.0));
        clock.advance(farm.bench.clock.monotonic() + Duration::from_secs(3600));
        let wire = Arc::new(Timed {
            inner: farm.bench.wire.clone(),
            upload: Mutex::default(),
            clock: clock.clone(),
        });
        let leader = Arc::new(Leader {
            budget: Mutex::new(CallBudget::drained_at(0)),
            clock: clock.clone(),
        });
        let leave = Arc::new(PermitClient::new(
            leader,
            NonZeroU32::MIN,
            Arc::new(clock.clone()),
            &MetricsRegistry::new(),
        ));
        let azure = AzureClient::new(ClientOptions {
            cloud: CloudSettings::default().resolve().expect("a cloud"),
            credential: AzureCredential::ManagedIdentity { identity: None },
            wire: wire.clone(),
            clock: Arc::new(clock.clone()),
            jitter: Arc::new(SeededJitter::new(7)),
            polling: PollingPolicy::default(),
            gate: leave.clone(),
            meter: leave,
        });
        let settings = json!({
            "subscription": farm.bench.scope.subscription.as_str(), "group": "farm",
            "gallery": "oast", "region": REGION, "subnet": subnet,
        });
        let settings = AzureSettings::read(&settings).expect("settings");
        let tasks = TaskRegistry::new(SystemClock::shared(), CancellationToken::new());
        let process = ProcessContext {
            clock: Arc::new(clock.clone()),
            tasks: tasks.clone(),
            metrics: MetricsRegistry::new(),
            health: HealthRegistry::default(),
        };
        let cleanup_log = Utf8Path::from_path(farm.cleanup_log.path()).expect("a path");
        let cleanup_log = ArtifactStore::open(cleanup_log).expect("a store");
        let parts =
            AzureComponents::from_client(azure, wire.clone(), &settings, &cleanup_log, &process);
        Town {
            farm,
            subnet,
            wire,
            clock,
            tasks,
            parts: parts.expect("a worker"),
        }
    }

    fn bake_context(&self) -> BakeContext {
        BakeContext {
            worker: "w-1".parse().expect("a name"),
            store: self.farm.stage.store.clone(),
            finder: Arc::new(Nobody),
            in_flight: Arc::default(),
            indexes: Arc::default(),
            guest_daemon: None,
            clock: Arc::new(self.clock.clone()),
            tasks: self.tasks.clone(),
            metrics: MetricsRegistry::new(),
        }
    }

    /// A bake of three steps that finds none of another one's layers.
    async fn bake(&self, number: u64) {
        let stage = self.farm.stage;
        let mut asked = request(stage, OsFamily::Linux, &format!("echo {number}"));
        asked.no_cache = true;
        let key = SegmentKey {
            run: format!("{:?}", self.farm.cleanup_log.path().file_name())
                .replace(['"', '(', ')', '.'], "-"),
            task: "bake".to_owned(),
            attempt: number,
        };
        let real = SystemClock::shared();
        let log = TaskLog::begin(&stage.store, &key, real.clone(), std::iter::empty());
        let contact = Arc::new(LeaderContact::new(real, Duration::from_secs(1)));
        let lease = HeldLease::new(Seq::from_u64(number), CancellationToken::new(), contact);
        let task: TaskId = format!("t-{number}-0").parse().expect("a task");
        let attempt = TaskAttempt::standalone(task, lease, log.expect("a log"));
        let ground = self.bake_context();
        let baked = self.parts.bakes.bake(&attempt, &ground, &asked).await;
        baked.expect("baked");
    }

    /// Creates a fleet's instances and then replaces them, a quarter at a time. As in a worker's
    /// batch, one watch serves all instances, and each of them proceeds on its own.
    async fn rollout(&self, number: u64, instances: u64, mut after_batch: impl FnMut()) {
        let fleet = format!("fleet-{number}");
        let provider = &self.parts.fleets;
        let mut spec = spec(&fleet, &self.subnet, OrchestrationMode::Flexible);
        spec.health.interval = HEALTH;
        while provider.ensure_set("ensure", &spec).await.is_err() {
            self.clock.sleep(RETRY).await;
        }
        let (sender, observed) = watch::channel(Arc::default());
        let watching = async {
            let mut changes = provider.watch(&fleet);
            while let Some(seen) = changes.next().await {
                let Ok(seen) = seen else { continue };
                let all = seen.sets.into_iter().flat_map(|set| set.instances);
                sender.send_replace(Arc::new(all.map(|one| (one.id.clone(), one)).collect()));
            }
        };
        let all: Vec<u64> = (0..instances).collect();
        let batches = std::iter::once(&all[..]).chain(all.chunks(all.len().div_ceil(4)));
        let rolling = async {
            for (round, batch) in batches.enumerate() {
                let image = version(if round == 0 { 1 } else { 2 });
                let each = |id: &u64| self.update(&spec.name, *id, &image, observed.clone());
                join_all(batch.iter().map(each)).await;
                after_batch();
            }
        };
        tokio::select! {
            biased;
            () = watching => unreachable!("a watch never ends"),
            () = rolling => {}
        }
    }

    /// Creates or replaces one instance, until it serves the image.
    async fn update(&self, set: &str, id: u64, image: &ImageRef, mut observed: FleetWatch) {
        let (provider, mut done) = (&self.parts.fleets, "");
        loop {
            let seen = observed.borrow_and_update().get(&id.to_string()).cloned();
            let verb = match &seen {
                None if image.version == "1" => "create",
                Some(seen) if seen.phase == ProvisioningPhase::Running => {
                    match (seen.image.is_same_version(image), seen.draining) {
                        (true, false) => return,
                        (true, true) => "undrain",
                        (false, false) => "drain",
                        (false, true) if seen.drained => "reimage",
                        (false, true) => done,
                    }
                }
                _ => done,
            };
            if verb == done {
                observed.changed().await.expect("a watch");
                continue;
            }
            let target = OperationTarget {
                operation_id: format!("{set}.{id}.{verb}"),
                caller_token: "7".to_owned(),
                set: set.to_owned(),
                id: id.to_string(),
                if_match: seen.map(|seen| seen.etag),
                held: false,
                given: None,
                identity: None,
                settings: None,
                release_spec: None,
            };
            let result = match verb {
                "create" => provider.create(&target, image).await,
                "drain" => provider.drain(&target).await,
                "reimage" => provider.reimage(&target, image).await,
                _ => provider.undrain(&target).await,
            };
            match result {
                Ok(_) => done = verb,
                Err(_) => self.clock.sleep(RETRY).await,
            }
        }
    }

    /// Runs the work in simulated time and returns how long it took.
    async fn takes(&self, work: impl Future) -> Duration {
        self.demand();
        // A task that yields to the runtime must not look idle.
        let work = tokio::task::unconstrained(work);
        let began = self.clock.monotonic();
        tokio::select! {
            _ = work => self.clock.monotonic() - began,
            () = time_goes_by(self.clock.clone(), self.tasks.clone()) => unreachable!("time never ends"),
        }
    }

    /// Measures the work since the last call.
    fn demand(&self) -> MeasuredDemand {
        let request = json!({"slotTag": "oast-instance"});
        let demand = self.farm.bench.tell("demand", &request);
        let number = |name: &str| demand[name].as_u64().expect("a number");
        MeasuredDemand {
            calls: number("calls"),
            limit: demand["limit"].as_str().expect("a name").to_owned(),
            refill: Duration::from_millis(number("leastMs")),
            critical_path: Duration::from_millis(number("criticalPathMs")),
            bound: Duration::from_millis(number("boundMs")),
        }
    }
}

fn wanted(variable: &str, usual: u64) -> u64 {
    let said = oast_daemon::config::process_env(variable);
    said.map_or(usual, |text| text.parse().expect("a number"))
}

#[tokio::test]
async fn concurrent_bakes_and_rollouts_are_never_throttled() {
    let (bakes, rollouts) = (wanted("OAST_BAKES", 24), wanted("OAST_ROLLOUTS", 2));
    let instances = wanted("OAST_INSTANCES", 4);
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let town = Town::new(&farm).await;
    let began = town.clock.monotonic();
    let together = town
        .takes(async {
            let bakes = join_all((2..bakes + 2).map(|number| town.bake(number)));
            let rollouts =
                join_all((2..rollouts + 2).map(|fleet| town.rollout(fleet, instances, || ())));
            let ended = |what: &'static str| {
                let after = town.clock.monotonic() - began;
                println!("all {what} are done after {after:?}");
            };
            let bakes = bakes.map(|_| ended("bakes"));
            let rollouts = rollouts.map(|_| ended("rollouts"));
            futures_util::future::join(bakes, rollouts).await
        })
        .await;
    let demand = town.demand();
    let ratio = together.div_duration_f64(demand.bound);
    println!(
        "{bakes} bakes and {rollouts} rollouts of {instances} in {together:?}: {ratio:.2} of the \
         bound; {demand:?}"
    );
    // In a small run no limit decides, and the bound knows neither polling nor the order of batches.
    assert!(ratio < if bakes >= 500 { 1.15 } else { 2.0 }, "{ratio}");
    // That no call was refused is what the world says when it goes.
}

#[tokio::test]
async fn waiting_bakes_use_most_of_the_rate_limit() {
    let bakes = wanted("OAST_BAKES", 100);
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let town = Town::new(&farm).await;
    // Azure is ten times as quick, so that its limits are all that anybody waits for.
    farm.bench
        .tell("settings", &json!({"durationsPerMille": 100}));
    town.takes(town.bake(1)).await;
    let alone = town.demand().calls;
    let together = town
        .takes(join_all((2..bakes + 2).map(|number| town.bake(number))))
        .await;
    let MeasuredDemand {
        calls,
        limit,
        refill,
        ..
    } = town.demand();
    let used = refill.as_secs_f64() / together.as_secs_f64();
    println!(
        "{bakes} quick bakes in {together:?}: {:.0} % of {limit}; {} calls each, {alone} alone",
        used * 100.0,
        calls / bakes,
    );
    assert!(used > 0.5, "{together:?}");
    assert!(calls / bakes <= alone + alone / 4, "waiting costs calls");
}

#[tokio::test]
async fn bakes_succeed_while_other_clients_exhaust_the_rate_limit() {
    let bakes = wanted("OAST_BAKES", 24);
    let stage = Stage::new();
    let mut farm = Farm::new(&stage).await;
    // Others change machines, too: most of what comes back is theirs, and right now nothing is
    // left.
    let policy = "UpdateVMSubscriptionMaximum";
    let town = Town::new(&farm).await;
    town.takes(town.bake(1)).await;
    let behind = town.clock.monotonic() - farm.bench.clock.monotonic();
    farm.bench.clock.sleep(behind).await;
    farm.bench
        .tell("foreign", &json!({"policy": policy, "perMinute": 480}));
    farm.bench
        .tell("foreign", &json!({"policy": policy, "drain": true}));
    let together = town
        .takes(join_all((2..bakes + 2).map(|number| town.bake(number))))
        .await;
    let calls = town.demand().calls;
    drop(town);
    let refused = farm.bench.look("calls")["refused"].as_u64();
    let refused = refused.expect("a number");
    println!("{bakes} bakes beside others in {together:?}: {refused} of {calls} calls refused");
    assert!(refused > 0 && refused * 20 < calls, "{refused} of {calls}");
    farm.bench.expected_refusals = refused;
}

/// `OAST_INSTANCES=1000` makes it the size of Azure's largest sets.
#[tokio::test]
async fn a_large_set_is_rolled_as_fast_as_the_limits_allow() {
    let instances = wanted("OAST_INSTANCES", 60);
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let town = Town::new(&farm).await;
    // With random durations, the bound would start the slowest VMs first, as no client can.
    farm.bench
        .tell("settings", &json!({"durationsSteady": true}));
    // Each batch waits for the one before it, so their bounds add up.
    let mut batches = Vec::new();
    let mut last = town.clock.monotonic();
    let after_batch = || {
        let (demand, now) = (town.demand(), town.clock.monotonic());
        println!("a batch in {:?}: {demand:?}", now - last);
        last = now;
        batches.push(demand);
    };
    let took = town.takes(town.rollout(1, instances, after_batch)).await;
    let sum = |part: fn(&MeasuredDemand) -> Duration| batches.iter().map(part).sum::<Duration>();
    let (bound, refill) = (sum(|one| one.bound), sum(|one| one.refill));
    let ratio = took.div_duration_f64(bound);
    println!(
        "a set of {instances} in {took:?}: {ratio:.2} of the bound {bound:?}; limits alone \
         {refill:?}, operations alone {:?}",
        sum(|one| one.critical_path)
    );
    // Polling delays weigh more in a small set, which never waits for a limit.
    assert!(ratio < if instances >= 1000 { 1.2 } else { 1.3 }, "{ratio}");
}

#[tokio::test]
async fn no_instance_is_lost_between_two_pages_while_others_are_deleted() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let town = Town::new(&farm).await;
    farm.bench.tell("settings", &json!({"page": 2}));
    let (mut changes, mut most) = (town.parts.fleets.watch("fleet-2"), 0);
    let counting = async {
        while let Some(seen) = changes.next().await {
            let sets = seen.expect("an observation").sets;
            let count: usize = sets.iter().map(|set| set.instances.len()).sum();
            assert!(most < 16 || count == 16, "{count} instances");
            most = most.max(count);
        }
    };
    tokio::select! {
        () = counting => unreachable!("a watch never ends"),
        _ = town.takes(town.rollout(2, 16, || ())) => assert_eq!(most, 16),
    }
}
