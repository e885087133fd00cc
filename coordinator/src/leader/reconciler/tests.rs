//! Tests the reconciler's decisions and their timing against a small ledger.

use std::collections::{BTreeMap, BTreeSet};

use oast_daemon::build_info::BuildInfo;
use oast_ledger::schedule::SchedulableWorker;
use oast_ledger::state::{
    CommandReply, CommandRequest, FleetRecord, RolloutRequest, SubmitRun, UnreleasedLease,
};
use oast_model::codec;
use oast_model::digest::Digest;
use oast_model::feature::{FeatureSet, WorkerFeatures};
use oast_model::fleet::{InstanceState, InstanceView};
use oast_model::pipeline::{OnFailure, RolloutStrategy};
use oast_model::principal::Principal;
use oast_model::resource::{Resource, TeamSpec};
use oast_model::task::RunOrigin;

use super::*;

mod deaths;
mod expiry;
mod incidents;
mod outdated;
mod resting;
mod sites;
mod tickets;
mod unhealthy;

const TTL: Duration = Duration::from_secs(5);

fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("a good name")
}

struct Farm {
    ledger: Ledger,
    reconciler: LeaderReconciler,
    /// The newest time that the ledger has seen.
    applied: Timestamp,
    term: Option<u64>,
    now: Duration,
    wall: Timestamp,
    /// What the next worker announces.
    incarnation: u64,
    slots: u32,
}

impl Farm {
    /// A farm with one run whose source task is ready.
    fn new() -> Farm {
        let at = Timestamp::from_millis(1_000_000);
        let mut farm = Farm {
            ledger: Ledger::new(),
            reconciler: LeaderReconciler::new(TTL),
            applied: at,
            term: Some(1),
            now: Duration::from_secs(100),
            wall: at,
            incarnation: 7,
            slots: 1,
        };
        farm.apply(Command::InitFarm {
            name: "test".into(),
            admin: "a".into(),
            worker: "w".into(),
        });
        let team = TeamSpec::new(name("shop"));
        farm.apply(Command::ApplyResource {
            resource: Box::new(Resource::Team(team)),
            expected: None,
        });
        farm.apply(Command::BeginIncarnation {
            worker: name("w1"),
            incarnation: 7,
        });
        farm.submit();
        farm
    }

    fn submit(&mut self) {
        self.apply(Command::SubmitRun(SubmitRun {
            team: name("shop"),
            repository: None,
            origin: RunOrigin::Upload {
                tree: Digest::of(b"tree"),
                commit: None,
                dirty: false,
            },
            path: "oast.yaml".into(),
            cause: "test".into(),
            inputs: BTreeMap::new(),
            priority: None,
            no_cache: false,
            trace: None,
        }));
    }

    fn apply(&mut self, command: Command) -> CommandReply {
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command,
        };
        let applied = self.ledger.apply(self.applied, request);
        applied.result.expect("the farm may")
    }

    fn connect(&mut self) -> SessionId {
        self.connect_as("w1")
    }

    fn connect_as(&mut self, worker: &str) -> SessionId {
        self.admit(worker, &[]).expect("the same term")
    }

    /// Declares a local fleet of two instances.
    fn declare_web(&mut self) -> FleetName {
        let text = r#"{"name":"web","team":"shop","provider":"local","sets":[{"name":"a","count":2}],
            "listen":"127.0.0.1:8080","serve":{"port":80},
            "health":{"http":{"port":80,"path":"/","status":200},
            "interval":"2s","timeout":"1s","healthy_after":2,"unhealthy_after":3},
            "drain":{"timeout":"30s"},"channel":{"image":"web","channel":"stable"}}"#;
        let fleet = serde_json::from_str(text).expect("a fleet");
        self.apply(Command::ApplyResource {
            resource: Box::new(Resource::Fleet(fleet)),
            expected: None,
        });
        name("web")
    }

    /// Puts a fleet's record in place of what is there.
    fn load(&mut self, fleet: &FleetRecord) {
        let key = [vec![FLEETS], codec::encode(&fleet.spec.name)].concat();
        let loaded = self.ledger.load(&key, &codec::encode(fleet));
        loaded.expect("a fleet's record");
    }

    /// A worker says Hello with the leases that it holds.
    fn admit(&mut self, worker: &str, held: &[LeaseToken]) -> Option<SessionId> {
        let session = SchedulableWorker {
            worker: name(worker),
            incarnation: self.incarnation,
            region: "here".into(),
            arch: "amd64".into(),
            capabilities: ["source".to_owned()].into(),
            features: WorkerFeatures::CURRENT,
            providers: ["local".to_owned()].into(),
            slots: self.slots,
            cached: BTreeSet::new(),
            cordoned: false,
        };
        let connected = ConnectedWorker {
            session,
            build: BuildInfo::default(),
            connected_at: self.wall,
            told: held.iter().copied().collect(),
            over: BTreeMap::new(),
            watching: Vec::new(),
            leaving: false,
        };
        let term = self.term.expect("leads");
        self.reconciler.admit(term, self.term, connected, self.now)
    }

    fn turn(&mut self) -> Vec<LeaderAction> {
        self.reconciler.turn(TurnInput {
            view: &self.ledger,
            applied: self.applied,
            term: self.term,
            now: self.now,
            wall: self.wall,
        });
        // Every new session has its site recorded, which most tests need not see.
        let is_site = |act: &LeaderAction| {
            matches!(
                act,
                LeaderAction::Propose {
                    key: ProposalKey::Site(_),
                    ..
                }
            )
        };
        let acts = self.reconciler.take_actions();
        let (sites, others): (Vec<_>, Vec<_>) = acts.into_iter().partition(is_site);
        self.settle(sites);
        others
    }

    fn pass(&mut self, span: Duration) {
        self.now += span;
        self.wall += span;
    }

    /// Proposes what the reconciler wants and applies it.
    fn settle(&mut self, acts: Vec<LeaderAction>) -> Vec<Command> {
        let mut commands = Vec::new();
        for act in acts {
            if let LeaderAction::Propose { key, command } = act {
                commands.push(Command::clone(&command));
                self.apply(*command);
                self.reconciler
                    .record_outcome(&key, ProposalOutcome::Applied, self.now);
            }
        }
        commands
    }
}

/// A request for `web:1` with the default policy.
fn first_request() -> RolloutRequest {
    RolloutRequest {
        run: None,
        version: name("web:1"),
        strategy: RolloutStrategy::default(),
        gates: Vec::new(),
        on_failure: OnFailure::default(),
        requested_by: "ann".into(),
        overridden: None,
        settings: Default::default(),
    }
}

/// An instance that runs `web:1`.
fn running_instance(text: &str, healthy: bool) -> InstanceView {
    InstanceView {
        name: name(text),
        version: Some(name("web:1")),
        state: InstanceState::Running,
        healthy,
        in_rotation: healthy,
        direct: None,
        replaced: 7,
        note: String::new(),
        zone: None,
        protected: None,
        logs: Default::default(),
        guest: None,
        may_join: false,
    }
}

fn kinds(commands: &[Command]) -> Vec<u32> {
    commands.iter().map(Command::kind).collect()
}

const GRANT: u32 = 10;
const EXPIRE: u32 = 11;

#[test]
fn a_ready_task_is_not_proposed_again_while_its_proposal_is_pending() {
    let mut farm = Farm::new();
    farm.connect();
    let acts = farm.turn();
    assert_eq!(acts.len(), 1, "{acts:?}");
    assert!(farm.turn().is_empty(), "it is on its way");
    assert_eq!(kinds(&farm.settle(acts)), [GRANT]);
    let acts = farm.turn();
    let told = |act: &LeaderAction| {
        matches!(act, LeaderAction::Send { note: WorkerMessage::Assignments { begin, ended, .. }, .. }
            if begin.len() == 1 && ended.is_empty())
    };
    assert!(acts.len() == 1 && told(&acts[0]), "{acts:?}");
    assert!(farm.turn().is_empty(), "the worker was told");
}

#[test]
fn a_submission_is_offered_only_a_spare_slot_and_no_slot_is_offered_twice() {
    let mut farm = Farm::new();
    farm.apply(Command::BeginIncarnation {
        worker: name("w2"),
        incarnation: 7,
    });
    farm.connect();
    farm.connect_as("w2");
    assert!(farm.reconciler.offer().is_none(), "before the first turn");
    let acts = farm.turn();
    assert_eq!(kinds(&farm.settle(acts)), [GRANT]);
    farm.turn();
    let (offer, vacancy) = farm.reconciler.offer().expect("the other worker is free");
    assert_eq!((vacancy.worker, vacancy.incarnation), (name("w2"), 7));
    assert!(farm.reconciler.offer().is_none());
    farm.submit();
    assert!(farm.turn().is_empty() && farm.reconciler.offer().is_none());
    // The submission was refused: the slot is free again.
    farm.reconciler.release_reservation(offer);
    let acts = farm.turn();
    assert_eq!(kinds(&farm.settle(acts)), [GRANT]);
    let session = farm.connect_as("w3");
    farm.turn();
    assert!(farm.reconciler.has_vacancy());
    farm.reconciler.disconnect(session);
    assert!(farm.reconciler.offer().is_none(), "it is gone");
}

#[test]
fn a_rejected_proposal_is_repeated_only_after_a_pause() {
    let mut farm = Farm::new();
    farm.connect();
    let acts = farm.turn();
    let LeaderAction::Propose { key, .. } = &acts[0] else {
        panic!("{acts:?}");
    };
    farm.reconciler
        .record_outcome(key, ProposalOutcome::NotApplied, farm.now);
    assert!(farm.turn().is_empty());
    farm.pass(REFUSED_PAUSE);
    assert_eq!(farm.turn().len(), 1);
}

#[test]
fn a_new_term_gives_every_lease_its_full_time() {
    let mut farm = Farm::new();
    let session = farm.connect();
    let acts = farm.turn();
    farm.settle(acts);
    farm.turn();
    farm.pass(TTL - Duration::from_millis(1));
    assert!(farm.turn().is_empty());
    farm.term = Some(2);
    let acts = farm.turn();
    let closed = |act: &LeaderAction| matches!(act, LeaderAction::Close { session: over } if *over == session);
    assert!(acts.len() == 1 && closed(&acts[0]), "{acts:?}");
    farm.pass(TTL - Duration::from_millis(1));
    assert!(farm.turn().is_empty());
    farm.pass(Duration::from_millis(1));
    let acts = farm.turn();
    assert_eq!(kinds(&farm.settle(acts)), [EXPIRE]);
}

/// Found by the simulation: work was given to a worker whose heartbeats were held up, was taken
/// away at once for its silence, and was given to it again, a hundred times a second.
#[test]
fn a_silent_session_is_closed_and_gets_no_work() {
    let mut farm = Farm::new();
    let session = farm.connect();
    let acts = farm.turn();
    assert_eq!(kinds(&farm.settle(acts)), [GRANT]);
    farm.turn();
    farm.pass(TTL);
    let acts = farm.turn();
    let closed = |act: &LeaderAction| matches!(act, LeaderAction::Close { session: over } if *over == session);
    assert!(closed(&acts[0]), "{acts:?}");
    assert_eq!(kinds(&farm.settle(acts)), [EXPIRE]);
    assert!(farm.turn().is_empty(), "there is nobody to do it");
    // A heartbeat that was held up until now is not answered: its worker would take the answer for
    // a lease that lasts.
    assert!(!farm.reconciler.record_alive(session, farm.now));
    farm.connect();
    let acts = farm.turn();
    assert_eq!(kinds(&farm.settle(acts)), [GRANT], "it is back");
    farm.pass(TTL - Duration::from_millis(1));
    assert!(
        farm.turn()
            .iter()
            .all(|act| !matches!(act, LeaderAction::Close { .. }))
    );
}

/// The leader before ran ahead by an hour, or our calendar was set back: nothing waits for that.
#[test]
fn a_leader_whose_wall_clock_is_behind_grants_leases_at_once() {
    let mut farm = Farm::new();
    farm.wall = Timestamp::from_millis(1_000_000 - 400_000);
    farm.connect();
    let acts = farm.turn();
    assert_eq!(kinds(&farm.settle(acts)), [GRANT]);
}

#[test]
fn a_second_session_of_a_worker_ends_the_first_and_a_lost_one_keeps_its_lease() {
    let mut farm = Farm::new();
    let first = farm.connect();
    let acts = farm.turn();
    farm.settle(acts);
    let second = farm.connect();
    let acts = farm.turn();
    assert!(matches!(acts[0], LeaderAction::Close { session } if session == first));
    assert!(matches!(acts[1], LeaderAction::Send { session, .. } if session == second));
    assert!(!farm.reconciler.record_alive(first, farm.now));
    farm.reconciler.undelivered(second);
    assert!(farm.turn().is_empty());
    assert_eq!(farm.ledger.leases().len(), 1);
}

#[test]
fn a_lease_counts_as_released_only_once_the_notified_worker_confirms_it() {
    let mut farm = Farm::new();
    let session = farm.connect();
    let (worker, token) = (name("w1"), LeaseToken::from_u64(5));
    let lets_go = |farm: &Farm| farm.reconciler.term_state.has_released(&worker, 7, token);
    assert!(lets_go(&farm), "it never heard of it");
    let connected = farm
        .reconciler
        .term_state
        .session_mut(session)
        .expect("connected");
    connected.told.insert(token);
    assert!(!lets_go(&farm));
    // The ledger has no such lease: the next turn says so.
    farm.turn();
    let applied = farm.ledger.seq().as_u64();
    let beat = |held: &[LeaseToken], obeyed| WorkerHeartbeat {
        held: held.iter().copied().collect(),
        obeyed,
        ..WorkerHeartbeat::default()
    };
    // Sent before the message arrived, and while its work was being stopped.
    assert!(
        !farm
            .reconciler
            .apply_heartbeat(session, beat(&[], applied - 1))
    );
    assert!(
        !farm
            .reconciler
            .apply_heartbeat(session, beat(&[token], applied))
    );
    assert!(!lets_go(&farm));
    assert!(farm.reconciler.apply_heartbeat(session, beat(&[], applied)));
    assert!(lets_go(&farm));
    farm.reconciler.disconnect(session);
    assert!(!lets_go(&farm), "only its silence tells");
}

/// Found by the simulation: a worker was heard again while its lease was being taken away for its
/// silence, took that for the word that the lease lasts, and changed an instance after its end.
#[test]
fn a_worker_is_not_admitted_while_the_expiry_of_its_lease_is_pending() {
    let mut farm = Farm::new();
    farm.connect();
    let acts = farm.turn();
    farm.settle(acts);
    farm.turn();
    let token = *farm.ledger.leases().keys().next().expect("it has one");
    farm.pass(TTL);
    let expire = farm.turn();
    assert_eq!(farm.admit("w1", &[token]), None);
    assert_eq!(kinds(&farm.settle(expire)), [EXPIRE]);
    assert!(farm.admit("w1", &[token]).is_some());
}

/// Tag of the table of fleets, first byte of its keys.
const FLEETS: u8 = 6;
const BEGIN_ROLLOUT: u32 = 17;

/// Found by the simulation: a batch took an instance out of service and was called off, or a repair
/// had started one again, and what followed was planned with a look from before that.
#[test]
fn planning_waits_for_an_observation_newer_than_the_last_change() {
    let mut farm = Farm::new();
    for to in [1, 2] {
        farm.apply(Command::RaiseVersion { to });
    }
    let web = farm.declare_web();
    let mut record = farm.ledger.fleets().get(&web).expect("applied").clone();
    record.holdovers.push(UnreleasedLease {
        token: LeaseToken::from_u64(5),
        worker: name("w1"),
        incarnation: 7,
        instances: vec![name("a-0")],
    });
    farm.load(&record);
    let session = farm.connect();
    let mut look = ObservedFleet::default();
    farm.reconciler.observe(session, web.clone(), look.clone());
    let acts = farm.turn();
    assert_eq!(kinds(&farm.settle(acts)), [GRANT, EXPIRE]);

    record.holdovers.clear();
    record.requested = Some(first_request());
    farm.load(&record);
    let acts = farm.turn();
    let asks = |act: &LeaderAction| matches!(act, LeaderAction::Send { note: WorkerMessage::Observe(watches), .. } if watches[0].look == 1);
    assert!(acts.iter().any(asks), "{acts:?}");
    let proposes = |act: &LeaderAction| matches!(act, LeaderAction::Propose { command, .. } if command.kind() == BEGIN_ROLLOUT);
    assert!(!acts.iter().any(proposes), "that look may be older");
    look.look = 1;
    farm.reconciler.observe(session, web, look);
    assert!(farm.turn().iter().any(proposes));
}

#[test]
fn a_provider_outage_does_not_count_against_the_progress_deadline() {
    let mut farm = Farm::new();
    for to in 1..=3 {
        farm.apply(Command::RaiseVersion { to });
    }
    let web = farm.declare_web();
    let mut record = farm.ledger.fleets().get(&web).expect("applied").clone();
    record.requested = Some(first_request());
    farm.load(&record);
    let mut turn = |hours: u64, error: Option<&str>| {
        farm.pass(Duration::from_secs(hours * 60 * 60));
        // The previous session has timed out.
        let session = farm.connect();
        let seen = ObservedFleet {
            error: error.map(str::to_owned),
            look: u64::MAX,
            ..ObservedFleet::default()
        };
        farm.reconciler.observe(session, web.clone(), seen);
        let mut acts = farm.turn();
        acts.retain(|act| {
            matches!(
                act,
                LeaderAction::Propose {
                    key: ProposalKey::Fleet(_),
                    ..
                }
            )
        });
        farm.settle(acts)
    };
    assert_eq!(kinds(&turn(0, None)), [BEGIN_ROLLOUT]);
    assert!(matches!(turn(0, None)[..], [Command::BeginBatch(_)]));
    assert_eq!(turn(2, Some("connection refused")), []);
    assert_eq!(turn(0, None), [], "the batch gets its full time again");
    assert!(matches!(
        turn(2, None)[..],
        [Command::AbortRollout { errored: true, .. }]
    ));
}

/// Reserves a worker for a team other than `shop`.
fn reserve_for_ads(farm: &mut Farm, worker: &str) {
    for to in 1..=3 {
        farm.apply(Command::RaiseVersion { to });
    }
    farm.apply(Command::ApplyResource {
        resource: Box::new(Resource::Team(TeamSpec::new(name("ads")))),
        expected: None,
    });
    farm.apply(Command::ReserveWorker {
        worker: name(worker),
        teams: [name("ads")].into(),
    });
}

#[test]
fn only_the_assigned_worker_of_a_fleets_team_observes_it() {
    let mut farm = Farm::new();
    farm.declare_web();
    let (first, second) = (farm.connect_as("w1"), farm.connect_as("w2"));
    let observe = |farm: &mut Farm, session, look| {
        let seen = ObservedFleet {
            look,
            ..ObservedFleet::default()
        };
        farm.reconciler.observe(session, name("web"), seen);
        let kept = farm.reconciler.term_state().observation(&name("web"));
        kept.map(|kept| kept.look)
    };
    farm.turn();
    assert_eq!(observe(&mut farm, second, 1), None, "w1 watches it");
    assert_eq!(observe(&mut farm, first, 2), Some(2));

    reserve_for_ads(&mut farm, "w1");
    farm.turn();
    assert_eq!(observe(&mut farm, first, 3), None, "w2 watches it now");
    assert_eq!(observe(&mut farm, second, 4), Some(4));
}

#[test]
fn a_shell_opens_only_on_a_worker_of_its_team() {
    let mut farm = Farm::new();
    let session = farm.connect();
    let connected = farm.reconciler.term_state.session_mut(session);
    let offered = &mut connected.expect("connected").session;
    offered.capabilities.insert("bake".to_owned());
    reserve_for_ads(&mut farm, "w1");
    let worker = |team| {
        let state = farm.reconciler.term_state();
        state.shell_worker(
            &farm.ledger,
            (&name(team), &oast_model::site::PlacementRule::ANYWHERE),
            "amd64",
            FeatureSet::EMPTY,
            Digest::of(b"layer"),
        )
    };
    assert_eq!(worker("shop"), None);
    assert_eq!(worker("ads"), Some((session, name("w1"))));
}

/// A farm whose workers are a fleet of one to three.
struct Pool {
    farm: Farm,
    workers: Vec<SessionId>,
}

const IDLE: Duration = Duration::from_secs(60);
const PERIOD: Duration = Duration::from_secs(1);
const RESIZE: u32 = 34;

impl Pool {
    fn new() -> Pool {
        let mut farm = Farm::new();
        for to in [1, 2] {
            farm.apply(Command::RaiseVersion { to });
        }
        let text = r#"{"name":"build","team":"shop","provider":"azure",
            "sets":[{"name":"a","region":"here","count":1,"reach":{"least":1,"most":3}}],
            "listen":"20.0.0.1:80","serve":{"port":80},
            "health":{"http":{"port":80,"path":"/","status":200},
                "interval":"2s","timeout":"1s","healthy_after":2,"unhealthy_after":3},
            "drain":{"timeout":"30s"},"channel":{"image":"worker","channel":"stable"},
            "workers":{"idle":"60s"}}"#;
        let fleet = serde_json::from_str(text).expect("a fleet");
        farm.apply(Command::ApplyResource {
            resource: Box::new(Resource::Fleet(fleet)),
            expected: None,
        });
        Pool {
            farm,
            workers: Vec::new(),
        }
    }

    fn worker(&mut self, number: u32) {
        let worker = format!("build--a-{number}-0123456789ab");
        self.farm.apply(Command::BeginIncarnation {
            worker: name(&worker),
            incarnation: 7,
        });
        self.workers.push(self.farm.connect_as(&worker));
    }

    /// Everything that is decided in so long, while the workers are heard.
    fn after(&mut self, span: Duration) -> Vec<Command> {
        let mut commands = Vec::new();
        let end = self.farm.now + span;
        while self.farm.now < end {
            self.farm.pass(PERIOD);
            for session in &self.workers {
                self.farm.reconciler.record_alive(*session, self.farm.now);
            }
            let acts = self.farm.turn();
            commands.extend(self.farm.settle(acts));
        }
        commands
    }

    fn size(&self) -> u32 {
        let pool = self.farm.ledger.fleets().get("build").expect("a fleet");
        pool.spec.sets[0].count
    }
}

#[test]
fn the_worker_pool_grows_when_tasks_wait_and_shrinks_when_idle() {
    let mut pool = Pool::new();
    pool.worker(0);
    for _ in 0..5 {
        pool.farm.submit();
    }
    assert_eq!(kinds(&pool.after(Duration::from_secs(10))), [GRANT]);
    assert_eq!(kinds(&pool.after(Duration::from_secs(10))), [RESIZE]);
    assert_eq!(pool.size(), 3, "the most, for six tasks");
    pool.worker(1);
    pool.worker(2);
    assert_eq!(kinds(&pool.after(PERIOD)), [GRANT, GRANT]);

    let runs: Vec<_> = pool.farm.ledger.runs().iter().map(|(id, _)| *id).collect();
    for run in runs {
        let reason = "enough".to_owned();
        pool.farm.apply(Command::CancelRun { run, reason });
    }
    assert!(
        pool.after(IDLE - PERIOD).is_empty(),
        "somebody may come back"
    );
    assert_eq!(kinds(&pool.after(PERIOD * 3)), [RESIZE]);
    assert_eq!(pool.size(), 1);
    // Their machines are still there, and are about to go.
    pool.farm.submit();
    pool.farm.submit();
    assert_eq!(kinds(&pool.after(PERIOD)), [GRANT]);
}

#[test]
fn a_surplus_worker_finishes_its_task_before_it_is_removed() {
    let mut pool = Pool::new();
    pool.farm.apply(Command::ResizeSet {
        fleet: name("build"),
        set: name("a"),
        generation: 0,
        count: 3,
    });
    pool.worker(1);
    assert_eq!(kinds(&pool.after(PERIOD)), [GRANT]);
    pool.worker(0);
    pool.worker(2);
    assert_eq!(kinds(&pool.after(IDLE + PERIOD * 2)), [RESIZE]);
    assert_eq!(pool.size(), 2, "the second one is busy");
    pool.farm.submit();
    pool.farm.submit();
    let granted = pool.after(PERIOD);
    let to_first = |command: &Command| matches!(command, Command::GrantLease { worker, .. } if worker.as_str().starts_with("build--a-0"));
    assert!(
        matches!(&granted[..], [one] if to_first(one)),
        "{granted:?}"
    );
}
