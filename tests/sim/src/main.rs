//! `oast-sim`: many seeds, one seed with its trace, or the table of planted bugs.

#![allow(
    clippy::disallowed_macros,
    reason = "this program's output is its purpose"
)]

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use oast_daemon::clock::{Clock as _, SystemClock};
use oast_sim::bugs::{self, Bug};
use oast_sim::coverage::Coverage;
use oast_sim::plan::Plan;
use oast_sim::seed_files::SeedFiles;
use oast_sim::{Report, run};

/// A seed performs millions of small allocations, on two threads.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "usage: oast-sim [OPTIONS]

  --seeds N      how many seeds (1000)
  --from SEED    first seed (1); a run from 1 also includes those in tests/sim/seeds.txt
  --explore      random seeds instead; those that fail are added to that file
  --threads N    seeds at a time (2)
  --seed SEED    one seed; with --trace everything that happens in it
  --bugs         each planted bug until it is found: by its seed in tests/sim/bug-seeds.txt, or
                 else within --seeds seeds (200); with --from, only the search
  --record       with --bugs: write the seeds that found them to that file
  --bug NAME     plant this one";

/// The number of seeds in a full run. With fewer, a gap in coverage is not a failure.
const FULL: u64 = 1000;
/// The number of seeds within which a planted bug must be found.
const BUG_SEEDS: u64 = 200;
/// Maximum violations printed.
const SHOWN: usize = 10;

struct Options {
    seeds: Option<u64>,
    from: u64,
    explore: bool,
    record: bool,
    threads: usize,
    seed: Option<u64>,
    trace: bool,
    bugs: bool,
    bug: Option<Bug>,
}

fn parse(args: &[String]) -> Option<Options> {
    let mut options = Options {
        seeds: None,
        from: 1,
        explore: false,
        record: false,
        threads: 2,
        seed: None,
        trace: false,
        bugs: false,
        bug: None,
    };
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--seeds" => options.seeds = Some(args.next()?.parse().ok()?),
            "--from" => options.from = args.next()?.parse().ok()?,
            "--explore" => options.explore = true,
            "--record" => options.record = true,
            "--threads" => options.threads = args.next()?.parse().ok()?,
            "--seed" => options.seed = Some(args.next()?.parse().ok()?),
            "--trace" => options.trace = true,
            "--bugs" => options.bugs = true,
            "--bug" => options.bug = Some(Bug::from_name(args.next()?)?),
            _ => return None,
        }
    }
    // A planted bug's failures must not join the list.
    let is_plain =
        options.seed.is_none() && !options.bugs && options.bug.is_none() && options.from == 1;
    ((is_plain || !options.explore) && (options.bugs || !options.record)).then_some(options)
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let Some(options) = parse(&args) else {
        eprintln!("{USAGE}");
        for bug in bugs::ALL {
            eprintln!("                 {}", bug.name());
        }
        return ExitCode::from(2);
    };
    let good = match (options.seed, options.bugs) {
        (Some(seed), _) => Ok(run_one_seed(seed, &options)),
        (None, true) => plant_all(&options),
        (None, false) => run_many_seeds(&options),
    };
    match good {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

fn run_one_seed(seed: u64, options: &Options) -> bool {
    let report = run(seed, options.bug, options.trace);
    for line in &report.lines {
        println!("{line}");
    }
    print!("{}", format_result(&report));
    report.violations.is_empty()
}

/// The violations and the summary of one seed.
fn format_result(report: &Report) -> String {
    let seed = report.seed;
    let verdict = if report.violations.is_empty() {
        "ok "
    } else {
        ""
    };
    let summary = format!(
        "{verdict}seed {seed}: trace {:016x}, {} events, {}.{:03} s simulated, {} commands, {} terms, {} submissions, {} register operations, {} violations\n",
        report.hash,
        report.events,
        report.simulated / 1_000_000,
        report.simulated / 1_000 % 1_000,
        report.commands,
        report.terms,
        report.submissions,
        report.operations,
        report.violations.len()
    );
    let violations = report
        .violations
        .iter()
        .map(|text| format!("VIOLATION {text}\n"));
    violations.chain([summary]).collect()
}

/// Seeds that differ in every process. They have 48 bits, to stay readable.
fn random_seeds(count: u64) -> Vec<u64> {
    let keys = RandomState::new();
    (0..count).map(|place| keys.hash_one(place) >> 16).collect()
}

/// Whether a seed produces the same world in another process. If not, no seed is reproducible.
fn is_deterministic(report: &Report, bug: Option<Bug>) -> bool {
    let elsewhere = || {
        let mut again = Command::new(std::env::current_exe().ok()?);
        again.args(["--seed", &report.seed.to_string()]);
        again.args(bug.iter().flat_map(|bug| ["--bug", bug.name()]));
        again.output().ok()
    };
    elsewhere().is_some_and(|output| output.stdout == format_result(report).as_bytes())
}

/// Handles items in parallel until all are done or `handle` returns true.
fn run_in_parallel<T: Copy + Sync>(
    items: &[T],
    threads: usize,
    handle: &(dyn Fn(T) -> bool + Sync),
) {
    let next = AtomicU64::new(0);
    let enough = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                while !enough.load(Ordering::Relaxed) {
                    let place = next.fetch_add(1, Ordering::Relaxed) as usize;
                    let Some(item) = items.get(place) else { return };
                    if handle(*item) {
                        enough.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}

#[derive(Default)]
struct Total {
    seeds: u64,
    events: u64,
    simulated: u64,
    shortest: u64,
    commands: u64,
    terms: u64,
    submissions: u64,
    operations: u64,
    coverage: Coverage,
    violations: BTreeMap<u64, Vec<String>>,
}

fn run_many_seeds(options: &Options) -> Result<bool, String> {
    oast_sim::record_panics();
    let began = SystemClock.monotonic();
    let count = options.seeds.unwrap_or(FULL);
    let files = SeedFiles::committed();
    let seeds = match options.explore {
        true => random_seeds(count),
        false => files.fixed_seeds(options.from, count)?,
    };
    let repeats = AtomicBool::new(false);
    let total = Mutex::new(Total {
        shortest: u64::MAX,
        ..Total::default()
    });
    run_in_parallel(&seeds, options.threads, &|seed| {
        let report = run(seed, options.bug, false);
        if seed == seeds[0] {
            repeats.store(is_deterministic(&report, options.bug), Ordering::Relaxed);
        }
        let mut total = total.lock().expect("nobody panics while counting");
        total.seeds += 1;
        total.events += report.events;
        total.simulated += report.simulated;
        total.commands += report.commands;
        total.terms += report.terms as u64;
        total.submissions += report.submissions as u64;
        total.operations += report.operations as u64;
        total.coverage.add(&report.coverage);
        if report.violations.is_empty() {
            total.shortest = total.shortest.min(report.simulated);
        } else {
            let first = &report.violations[0];
            println!("seed {}: VIOLATION {first}", report.seed);
            // At once, so that an interrupted search keeps its findings.
            if options.explore
                && let Err(error) = files.append_failed(seed)
            {
                eprintln!("{error}");
            }
            total.violations.insert(report.seed, report.violations);
        }
        if total.seeds.is_multiple_of(100) {
            let seconds = (SystemClock.monotonic() - began).as_secs_f64();
            println!("{} of {} seeds in {seconds:.1} s", total.seeds, seeds.len());
        }
        false
    });
    let total = total.into_inner().expect("nobody panics while counting");
    let seconds = (SystemClock.monotonic() - began).as_secs_f64();
    print!("{}", total.coverage.table());
    for (seed, violations) in total.violations.iter().take(SHOWN) {
        println!("seed {seed}:");
        for violation in violations {
            println!("  {violation}");
        }
    }
    let repeats = repeats.into_inner();
    println!(
        "{} the same seed is the same world in another process",
        if repeats { "ok" } else { "NOT" }
    );
    let missing = total.coverage.missing();
    for what in &missing {
        println!("never happened: {what}");
    }
    let good = repeats && total.violations.is_empty() && (missing.is_empty() || count < FULL);
    println!(
        "{}{} seeds in {seconds:.1} s: {} simulated seconds (at least {} each), {} events ({:.0}/s), {} commands, {} terms, {} submissions, {} register operations, {} seeds with violations",
        if good { "ok " } else { "" },
        total.seeds,
        total.simulated / 1_000_000,
        total.shortest.min(total.simulated) / 1_000_000,
        total.events,
        total.events as f64 / seconds,
        total.commands,
        total.terms,
        total.submissions,
        total.operations,
        total.violations.len()
    );
    Ok(good)
}

/// Tries seeds on planted bugs.
#[derive(Default)]
struct BugSearch {
    /// Whether each seed passes without a bug. Many bugs share a seed, which then runs once.
    controls: Mutex<BTreeMap<u64, Arc<OnceLock<bool>>>>,
    found: Mutex<BTreeMap<Bug, u64>>,
}

impl BugSearch {
    /// Whether the seed finds the bug. Prints the first finding, with `how` it was chosen.
    fn try_seed(&self, bug: Bug, seed: u64, how: &str) -> bool {
        let report = run(seed, Some(bug), false);
        let violation = report.violations.iter().find(|text| bug.is_shown_by(text));
        // A violation that also occurs without the bug does not count as finding it.
        let Some(violation) = violation.filter(|_| self.passes_without_bug(seed)) else {
            return false;
        };
        let mut found = self.found.lock().expect("nobody panics while counting");
        found.entry(bug).or_insert_with(|| {
            println!("ok {:<28} {how} seed {seed}: {violation}", bug.name());
            seed
        });
        true
    }

    fn passes_without_bug(&self, seed: u64) -> bool {
        let mut controls = self.controls.lock().expect("nobody panics while counting");
        let control = controls.entry(seed).or_default().clone();
        drop(controls);
        *control.get_or_init(|| run(seed, None, false).violations.is_empty())
    }

    fn has_found(&self, bug: Bug) -> bool {
        let found = self.found.lock().expect("nobody panics while counting");
        found.contains_key(&bug)
    }
}

/// Plants each bug; all must be found.
fn plant_all(options: &Options) -> Result<bool, String> {
    oast_sim::record_panics();
    let files = SeedFiles::committed();
    let mut recorded = files.bug_seeds()?;
    let mut open: Vec<Bug> = options
        .bug
        .map_or_else(|| bugs::ALL.to_vec(), |only| vec![only]);
    let search = BugSearch::default();
    run_in_parallel(&open, options.threads, &|bug| {
        if let Some(seed) = recorded.get(&bug).filter(|_| options.from == 1) {
            search.try_seed(bug, *seed, "recorded");
        }
        false
    });
    open.retain(|bug| !search.has_found(*bug));
    let budget = options.seeds.unwrap_or(BUG_SEEDS);
    for &bug in &open {
        let suitable = (options.from..).filter(|seed| bug.suits(&Plan::from_seed(*seed)));
        let seeds: Vec<u64> = suitable.take(budget as usize).collect();
        run_in_parallel(&seeds, options.threads, &|seed| {
            search.try_seed(bug, seed, "searched")
        });
        if !search.has_found(bug) {
            println!("   {:<28} NOT FOUND in {budget} seeds", bug.name());
        } else if options.record {
            // After each bug, so that an interrupted search keeps its findings.
            recorded.extend(
                search
                    .found
                    .lock()
                    .expect("nobody panics while counting")
                    .iter(),
            );
            files.write_bug_seeds(&recorded)?;
        }
    }
    let all = open.iter().all(|bug| search.has_found(*bug));
    if !options.record && !open.is_empty() {
        println!(
            "{} bugs needed a search; --bugs --record saves their seeds",
            open.len()
        );
    }
    Ok(all)
}
