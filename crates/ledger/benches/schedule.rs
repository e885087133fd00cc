//! What a scheduling decision costs: `cargo xtask bench schedule`.
//!
//! Builds the bar's farm through the ledger's own commands (100,000 open tasks of 200 teams, 2,000
//! connected workers, every slot held), then lets leases end and measures each decision on a view
//! as the leader takes it: from the state to the list of grants. Then runs are finished through the
//! same commands, the history is taken away as the store takes it, and the decisions are measured
//! again at 10,000 and at 1,000,000 finished runs.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads a clock and prints"
)]

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use oast_ledger::schedule::{LeaseGrant, assign_tasks};
use oast_ledger::state::Command;
use oast_model::ids::LeaseToken;
use oast_model::priority::Priority;

#[path = "../tests/scheduling/farm.rs"]
#[allow(dead_code, reason = "the tests use more of it")]
mod farm;

use farm::{Farm, pipeline};

const TEAMS: usize = 200;
const WORKERS: usize = 2_000;
const SLOTS: u32 = 4;
const TASKS: usize = 100_000;
const DECISIONS: usize = 2_000;
/// The bar.
const P99_MAX: Duration = Duration::from_millis(10);

fn team(place: usize) -> String {
    format!("team-{:03}", place % TEAMS)
}

/// Resident memory of this process in MiB.
fn memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    let words = line.and_then(|line| line.split_whitespace().nth(1));
    words.and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) / 1024
}

struct Times(Vec<Duration>);

impl Times {
    fn at(&mut self, part: usize, of: usize) -> Duration {
        self.0.sort_unstable();
        self.0[(self.0.len() * part / of).min(self.0.len() - 1)]
    }
}

struct Bench {
    farm: Farm,
    live: VecDeque<(LeaseToken, LeaseGrant)>,
    submitted: usize,
    /// A small generator of our own, so that every run is the same.
    random: u64,
}

impl Bench {
    fn random(&mut self) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        usize::try_from(self.random >> 33).expect("31 bits")
    }

    fn submit(&mut self) {
        let of = team(self.random());
        let priority = Priority::ALL[self.random() % 3];
        self.farm.submit(&of, Some(priority));
        self.submitted += 1;
    }

    /// Applies grants as the log would.
    fn apply(&mut self, grants: Vec<LeaseGrant>) {
        for grant in grants {
            self.farm.overlay.assume(grant.clone());
            let answer = self.farm.grant(&grant);
            let Ok(oast_ledger::state::CommandReply::Lease(token)) = answer else {
                panic!("{grant:?}: {answer:?}")
            };
            self.farm.overlay.settle(grant.task, true);
            self.live.push_back((token, grant));
        }
    }

    fn turn(&mut self) -> usize {
        let grants = self.farm.wanted();
        let count = grants.len();
        self.apply(grants);
        count
    }

    /// Ends one of the leases: some sources are read and go on as bakes, the rest of the runs end.
    fn end_one(&mut self) {
        let place = self.random() % self.live.len();
        let (token, grant) = self.live.swap_remove_back(place).expect("in range");
        let goes_on =
            grant.kind == oast_model::task::WorkKind::Source && self.random().is_multiple_of(4);
        if goes_on {
            let group = format!("concurrency: {{ group: g{} }}\n", self.random() % 50);
            let read = pipeline(grant.team.as_str(), &group);
            self.farm.source_done(token, read);
        } else {
            self.farm.end(token);
        }
    }

    /// Finishes runs until that many are in the history.
    fn finish(&mut self, runs: u64) {
        while self.farm.archived < runs {
            for _ in 0..64 {
                self.farm.pass(Duration::from_millis(1));
                self.end_one();
                if self.farm.ledger.tasks().len() < TASKS {
                    self.submit();
                }
            }
            self.turn();
            self.farm.drain();
        }
    }

    /// Decisions while a few leases end in each.
    fn measure(&mut self, what: &str) -> Duration {
        let mut decisions = Times(Vec::new());
        let mut commands = Times(Vec::new());
        let mut granted = 0;
        for _ in 0..DECISIONS {
            self.farm.pass(Duration::from_millis(1));
            let ended = 1 + self.random() % 8;
            for _ in 0..ended {
                let began = Instant::now();
                self.end_one();
                commands.0.push(began.elapsed());
            }
            while self.farm.ledger.tasks().len() < TASKS {
                self.submit();
            }
            self.farm.drain();
            let view = self.farm.ledger.clone();
            let began = Instant::now();
            let grants = assign_tasks(
                &view,
                &self.farm.overlay,
                &self.farm.sessions,
                &self.farm.rules,
                self.farm.now,
                |_| Vec::new(),
            )
            .grants;
            decisions.0.push(began.elapsed());
            granted += grants.len();
            self.apply(grants);
        }
        let p99 = decisions.at(99, 100);
        println!(
            "{what:<28} {:>9} finished {:>7} open tasks  decision p50 {:>7.2?} p99 {:>7.2?} max {:>7.2?}  {:>5.1} grants each  report applied p50 {:>6.2?} p99 {:>6.2?}  {} MiB",
            self.farm.archived,
            self.farm.ledger.tasks().len(),
            decisions.at(1, 2),
            p99,
            decisions.at(1, 1),
            granted as f64 / DECISIONS as f64,
            commands.at(1, 2),
            commands.at(99, 100),
            memory(),
        );
        p99
    }
}

fn main() {
    let quick = std::env::args().any(|arg| arg == "--quick");
    let began = Instant::now();
    let mut bench = Bench {
        farm: Farm::new(),
        live: VecDeque::new(),
        submitted: 0,
        random: 0x9e37_79b9_7f4a_7c15,
    };
    bench.farm.rules = oast_ledger::schedule::SchedulingRules::default();
    for place in 0..TEAMS {
        let weight = 1 + u32::try_from(place % 5).expect("small");
        let quota = (place % 4 == 0).then_some((20, 40));
        bench.farm.team(&team(place), weight, quota);
    }
    for place in 0..WORKERS {
        let (name, kinds) = (format!("worker-{place:04}"), &farm::KINDS);
        // Every fourth carries out no batches, every tenth only bakes.
        let kinds: &[&str] = match place % 20 {
            0 | 10 => &kinds[1..2],
            n if n % 4 == 0 => &kinds[..4],
            _ => &kinds[..],
        };
        bench.farm.specialist(&name, SLOTS, kinds);
        if place % 3 == 0 {
            bench.farm.sessions[place].region = "westeurope".into();
        }
    }
    while bench.farm.ledger.tasks().len() < TASKS {
        bench.submit();
    }
    bench.farm.drain();
    println!(
        "{TEAMS} teams, {WORKERS} workers of {SLOTS} slots, {} open tasks, built in {:.1?}, {} MiB",
        bench.farm.ledger.tasks().len(),
        began.elapsed(),
        memory()
    );

    let mut filling = Times(Vec::new());
    loop {
        let view = bench.farm.ledger.clone();
        let began = Instant::now();
        let grants = assign_tasks(
            &view,
            &bench.farm.overlay,
            &bench.farm.sessions,
            &bench.farm.rules,
            bench.farm.now,
            |_| Vec::new(),
        )
        .grants;
        filling.0.push(began.elapsed());
        if grants.is_empty() {
            break;
        }
        bench.apply(grants);
    }
    println!(
        "an empty floor is filled in {} decisions of up to 128 grants: p50 {:.2?} p99 {:.2?} max {:.2?}; {} leases",
        filling.0.len(),
        filling.at(1, 2),
        filling.at(99, 100),
        filling.at(1, 1),
        bench.live.len()
    );

    let mut p99 = bench.measure("every slot held");
    bench.finish(10_000);
    let few = bench.measure("10,000 finished runs");
    p99 = p99.max(few);
    if !quick {
        let began = Instant::now();
        bench.finish(1_000_000);
        println!("finished runs made in {:.1?}", began.elapsed());
        let many = bench.measure("1,000,000 finished runs");
        p99 = p99.max(many);
        println!(
            "decision p99 at 1,000,000 finished runs / at 10,000: {:.2}",
            many.as_secs_f64() / few.as_secs_f64()
        );
    }
    assert!(
        bench.farm.ledger.indexes_are_consistent(),
        "the index went wrong"
    );
    assert_eq!(bench.farm.ledger.quota_violations(), Vec::new());
    remembered(&mut bench.farm, if quick { 100_000 } else { 1_000_000 });
    println!("bar: decision p99 <= {P99_MAX:?}: worst {p99:.2?}");
    if p99 > P99_MAX {
        println!("the bar is MISSED");
        std::process::exit(1);
    }
}

/// What a command costs while that many answers are remembered, and while they are forgotten.
fn remembered(farm: &mut Farm, count: usize) {
    let before = memory();
    let who = |place: usize| {
        oast_model::principal::Principal::user(
            format!("ann-{}", place % 100),
            oast_model::principal::TeamRole::Admin,
            None,
        )
    };
    let ask = |farm: &mut Farm, place: usize| {
        // Only what succeeded is remembered, so a team is declared as it is already.
        let again = Command::ApplyResource {
            resource: Box::new(oast_model::resource::Resource::Team(
                oast_model::resource::TeamSpec::new(farm::team("team-001")),
            )),
            expected: None,
        };
        let id = Some(format!("{place:036}"));
        farm.ask(who(place), id, again).expect("ann may");
    };
    let mut times = Times(Vec::new());
    for place in 0..count {
        let began = Instant::now();
        ask(farm, place);
        if place > count * 9 / 10 {
            times.0.push(began.elapsed());
        }
        if place % 1_000 == 0 {
            farm.drain();
        }
    }
    farm.drain();
    let view = Instant::now();
    let copy = farm.ledger.clone();
    let cloned = view.elapsed();
    drop(copy);
    println!(
        "{count} answers remembered: a command p50 {:.2?} p99 {:.2?}, {} MiB more, a view {cloned:.2?}",
        times.at(1, 2),
        times.at(99, 100),
        memory().saturating_sub(before)
    );
    farm.pass(Duration::from_secs(25 * 60 * 60));
    let mut times = Times(Vec::new());
    for place in 0..10_000 {
        let began = Instant::now();
        ask(farm, count + place);
        times.0.push(began.elapsed());
    }
    farm.drain();
    println!(
        "a day later, each command forgetting 32: p50 {:.2?} p99 {:.2?}",
        times.at(1, 2),
        times.at(99, 100)
    );
}
