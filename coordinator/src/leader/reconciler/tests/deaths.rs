//! Work that keeps killing its workers.

use oast_ledger::state::{BatchPhase, RunRecord, VERSION};

use super::*;

/// Tag of the table of rollouts, first byte of its keys.
const ROLLOUTS: u8 = 15;

impl Farm {
    fn current() -> Farm {
        let mut farm = Farm::new();
        farm.apply(Command::RaiseVersion { to: VERSION });
        farm.slots = 4;
        farm
    }

    /// The worker returns as a new process, and gets its work.
    fn restart_worker(&mut self) -> SessionId {
        self.incarnation += 1;
        self.apply(Command::BeginIncarnation {
            worker: name("w1"),
            incarnation: self.incarnation,
        });
        let session = self.connect();
        self.wait(session, 0);
        session
    }

    fn wait(&mut self, session: SessionId, seconds: u64) {
        self.pass(Duration::from_secs(seconds));
        self.applied = self.wall;
        self.reconciler.record_alive(session, self.now);
        let acts = self.turn();
        self.settle(acts);
    }

    fn watched(&self) -> Vec<&str> {
        let sessions = self.reconciler.term_state().sessions();
        let watches = sessions.flat_map(|(_, connected)| &connected.watching);
        watches.map(|watch| watch.fleet.name.as_str()).collect()
    }

    /// Reports `web` after some seconds, and applies what the leader then proposes for it.
    fn report_web(&mut self, seconds: u64, seen: &ObservedFleet) -> Vec<Command> {
        self.pass(Duration::from_secs(seconds));
        self.applied = self.wall;
        let session = self.connect();
        self.reconciler.observe(session, name("web"), seen.clone());
        let acts = self.turn();
        self.settle(acts)
    }

    /// Lets a batch of `web` soak, and returns an observation in which it is healthy.
    fn begin_soak(&mut self) -> ObservedFleet {
        let web = self.declare_web();
        let mut record = self.ledger.fleets().get(&web).unwrap().clone();
        record.requested = Some(first_request());
        self.load(&record);
        let mut seen = ObservedFleet {
            look: u64::MAX,
            ..ObservedFleet::default()
        };
        for _ in 0..2 {
            self.report_web(0, &seen);
        }
        let mut rollout = self.ledger.rollouts().iter().next().unwrap().1.clone();
        rollout.batches[0].phase = BatchPhase::Soaking { since: self.wall };
        let key = [vec![ROLLOUTS], codec::encode(&rollout.id)].concat();
        self.ledger.load(&key, &codec::encode(&rollout)).unwrap();
        seen.probed = Some((rollout.id, 0));
        let instances = rollout.batches[0].instances.iter();
        seen.instances = instances
            .map(|name| running_instance(name.as_str(), true))
            .collect();
        seen
    }

    /// Declares `api`, and then `web`.
    fn with_two_fleets() -> Farm {
        let mut farm = Farm::current();
        let web = farm.declare_web();
        let mut api = farm.ledger.fleets().get(&web).unwrap().clone();
        (api.spec.name, api.changed) = (name("api"), Default::default());
        farm.load(&api);
        farm
    }
}

#[test]
fn a_task_that_kills_every_worker_is_ended_and_its_neighbour_is_not() {
    let mut farm = Farm::current();
    farm.submit();
    let tasks: Vec<TaskId> = farm.ledger.tasks().keys().copied().collect();
    let mut deaths = 0;
    farm.restart_worker();
    while farm.ledger.tasks().contains(&tasks[0]) {
        let leases = farm.ledger.leases().iter();
        let held: Vec<TaskId> = leases.map(|(_, lease)| lease.task).collect();
        assert_eq!(held, tasks[..if deaths < 3 { 2 } else { 1 }], "{deaths}");
        farm.restart_worker();
        deaths += 1;
    }
    assert_eq!(deaths, 8);
    assert!(
        farm.ledger
            .tasks()
            .get(&tasks[1])
            .unwrap()
            .token()
            .is_some()
    );
    let ended = farm.ledger.drain().history.pop().unwrap();
    let ended: RunRecord = codec::decode(&ended.bytes).unwrap();
    let reason = ended.run.reason.unwrap();
    assert_eq!(reason.code_name(), "workers_lost");
    assert!(
        reason.to_string().contains(&tasks[0].to_string()),
        "{reason}"
    );
}

#[test]
fn a_fleet_whose_watchers_die_is_withheld_for_longer_each_time() {
    let mut farm = Farm::with_two_fleets();
    farm.slots = 0;
    for _ in 0..3 {
        farm.restart_worker();
    }
    for pause in [15, 60, 240, 960, 3_600, 3_600] {
        assert_eq!(farm.watched(), ["api", "web"]);
        let session = farm.restart_worker();
        farm.wait(session, pause - 1);
        assert_eq!(farm.watched(), ["api"]);
        let note = farm.reconciler.term_state().note(&name("web")).unwrap();
        assert!(note.contains("none watches it for another 1 s"), "{note}");
        farm.wait(session, 1);
    }

    let session = farm.restart_worker();
    let mut rolled_back = farm.ledger.fleets().get("web").unwrap().clone();
    rolled_back.generation += 1;
    farm.load(&rolled_back);
    farm.wait(session, 0);
    assert_eq!(farm.watched(), ["api", "web"]);
}

#[test]
fn a_new_leader_does_not_count_the_time_that_a_soaking_fleet_was_withheld() {
    for (elected_during, elected_after) in [(1, 1), (2, 2), (1, 2)] {
        let mut farm = Farm::current();
        farm.slots = 0;
        let seen = farm.begin_soak();
        for _ in 0..3 {
            farm.restart_worker();
        }
        assert!(farm.watched().is_empty());
        let note = farm.reconciler.term_state().note(&name("web")).unwrap();
        assert!(note.starts_with("3 workers died"), "{note}");
        let mut passes_after = |term: u64, seconds: u64| {
            farm.term = Some(term);
            let commands = farm.report_web(seconds, &seen);
            matches!(commands[..], [Command::JudgeBatch { open: true, .. }])
        };
        // The soak lasts 30 s.
        assert!(!passes_after(elected_during, 40));
        assert!(!passes_after(elected_after, 29));
        assert!(passes_after(elected_after, 1));
    }
}

#[test]
fn orderly_restarts_and_broken_connections_withhold_no_fleet() {
    let mut farm = Farm::with_two_fleets();
    for _ in 0..6 {
        let session = farm.restart_worker();
        assert_eq!(farm.watched(), ["api", "web"]);
        farm.reconciler.disconnect(session);
        let session = farm.connect();
        farm.wait(session, 1);
        let goodbye = WorkerHeartbeat {
            leaving: true,
            ..WorkerHeartbeat::default()
        };
        farm.reconciler.apply_heartbeat(session, goodbye);
    }
}

#[test]
fn a_task_that_kills_its_workers_costs_their_fleets_one_short_pause() {
    let mut farm = Farm::with_two_fleets();
    let mut session = farm.restart_worker();
    let (mut withheld_seconds, mut held_seconds) = (0, 0);
    // Eight attempts, five probations and one pause.
    for _ in 0..8 * 300 + 5 * 600 + 15 {
        farm.wait(session, 1);
        withheld_seconds += 2 - farm.watched().len();
        held_seconds += farm.ledger.leases().len();
        if held_seconds == 300 {
            (session, held_seconds) = (farm.restart_worker(), 0);
        }
    }
    assert!(farm.ledger.tasks().is_empty());
    assert!(withheld_seconds <= 15, "{withheld_seconds}");
}

#[test]
fn a_watch_that_kills_its_workers_does_not_end_a_long_task() {
    let mut farm = Farm::with_two_fleets();
    let mut fleet = farm.ledger.fleets().get("web").unwrap().clone();
    for number in 0..8 {
        fleet.spec.name = name(&format!("web-{number}"));
        farm.load(&fleet);
    }
    let mut session = farm.restart_worker();
    let mut held_seconds = 0;
    for _ in 0..3_600 {
        farm.wait(session, 1);
        held_seconds += farm.ledger.leases().len();
        if held_seconds == 600 {
            break;
        }
        // It changed first, so it is suspected last.
        if farm.watched().contains(&"api") {
            (session, held_seconds) = (farm.restart_worker(), 0);
        }
    }
    assert_eq!(held_seconds, 600);
}

#[test]
fn a_watch_that_kills_slowly_does_not_end_a_longer_task() {
    for lifetime in [30, 300, 4_000] {
        let mut farm = Farm::with_two_fleets();
        let mut session = farm.restart_worker();
        let (mut held, mut watched, mut neighbour_withheld) = (0, 0, 0);
        // A step is a tenth of the lifetime.
        for _ in 0..600 {
            farm.wait(session, lifetime / 10);
            held += farm.ledger.leases().len();
            watched += usize::from(farm.watched().contains(&"api"));
            neighbour_withheld += usize::from(!farm.watched().contains(&"web"));
            if watched == 10 {
                (session, held, watched) = (farm.restart_worker(), 0, 0);
            }
        }
        assert!(held > 400, "{lifetime} s: {held}");
        assert!(
            neighbour_withheld <= 30,
            "{lifetime} s: {neighbour_withheld}"
        );
        let note = farm.reconciler.term_state().note(&name("api")).unwrap();
        assert!(
            note.contains("until the task that they interrupted"),
            "{note}"
        );
    }
}

#[test]
fn a_worker_that_dies_by_itself_gets_its_fleets_back() {
    let mut farm = Farm::with_two_fleets();
    for _ in 0..20 {
        let session = farm.restart_worker();
        for _ in 0..20 {
            farm.wait(session, 100);
        }
    }
    assert!(farm.ledger.tasks().is_empty());
    assert_eq!(farm.watched(), ["api", "web"]);
}

#[test]
fn a_suspect_task_that_waits_leaves_its_slot_to_others() {
    let mut farm = Farm::with_two_fleets();
    farm.slots = 1;
    for _ in 0..3 {
        farm.restart_worker();
    }
    farm.submit();
    let session = farm.restart_worker();
    farm.wait(session, 1);
    let (_, lease) = farm.ledger.leases().iter().next().unwrap();
    assert!(!farm.ledger.is_suspect_task(lease.task));
}

#[test]
fn suspect_fleets_leave_the_worker_of_a_suspect_task() {
    let mut farm = Farm::with_two_fleets();
    for _ in 0..3 {
        farm.restart_worker();
    }
    let first = farm.restart_worker();
    for _ in 0..40 {
        farm.wait(first, 1);
    }
    assert_eq!((farm.ledger.leases().len(), farm.watched().len()), (1, 2));
    let second = farm.connect_as("w2");
    farm.wait(second, 1);
    let sessions = farm.reconciler.term_state().sessions();
    let watches: Vec<_> = sessions.map(|(id, one)| (id, one.watching.len())).collect();
    assert_eq!(watches, [(first, 0), (second, 2)]);
}

#[test]
fn a_fleet_is_set_aside_only_while_the_task_needs_its_worker() {
    for (is_busy, deaths) in [(false, 4), (true, 7)] {
        let mut farm = Farm::with_two_fleets();
        let mut session = farm.restart_worker();
        for death in 0..deaths {
            if is_busy && death >= 3 {
                farm.submit();
            }
            for _ in 0..10 {
                farm.wait(session, 50);
            }
            session = farm.restart_worker();
        }
        let is_set_aside = |farm: &Farm| {
            ["api", "web"].into_iter().any(|fleet| {
                let note = farm.reconciler.term_state().note(&name(fleet));
                note.is_some_and(|note| note.contains("until the task"))
            })
        };
        assert!(is_set_aside(&farm), "{deaths}");
        farm.apply(Command::BeginIncarnation {
            worker: name("w2"),
            incarnation: farm.incarnation,
        });
        let other = farm.connect_as("w2");
        for _ in 0..2 {
            farm.wait(other, 1);
        }
        assert!(!is_set_aside(&farm), "{deaths}");
    }
}
