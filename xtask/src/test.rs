//! `cargo xtask test`: the README's test command.
//!
//! ```text
//! tests/suites.toml -> the suites of the requested tiers (selection.rs)
//!   -> compile what they run, while installing what they need
//!   -> run as many at once as the machine allows (schedule.rs) -> target/test-output, table, totals
//! ```
//!
//! All but the long simulations is compiled in the `dev` profile, like the README's tour. With
//! CI=true a skipped test fails the run.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::command::{in_ci, run_to_completion};
use crate::workspace::CargoWorkspace;

mod apt;
pub mod compile;
mod counts;
mod judges;
mod narrow;
mod needs;
mod process;
mod quickstart;
mod report;
mod resume;
mod schedule;
mod selection;
mod suites;
pub mod table;
mod unpacked;

use counts::TestCounts;
use report::ResultRow;
use resume::{PassRecord, tree_fingerprint};
use schedule::SuiteQueue;
use selection::TestOptions;
use table::{SuiteTable, TestSuite};

/// How long suites may continue after the deadline for starting them.
const DEADLINE_GRACE: Duration = Duration::from_secs(22 * 60);

/// Runs the suites that the arguments select. Returns true if nothing failed.
pub fn run(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    let began = Instant::now();
    let folder = output_folder(workspace)?;
    match args {
        ["--list"] => {
            report::list(&SuiteTable::with_unlisted_suites(workspace)?);
            return Ok(true);
        }
        ["--record-times"] => return report::record_times(workspace, &folder).map(|()| true),
        _ => {}
    }
    let options = TestOptions::parse(args)?;
    let table = SuiteTable::with_unlisted_suites(workspace)?;
    let mut suites = options.select(&table, |names| {
        narrow::narrow_suites(workspace, &table, names)
    })?;
    let fingerprint = match options.resumes {
        true => Some(tree_fingerprint(workspace).context("--resume needs a Git checkout")?),
        false => tree_fingerprint(workspace).ok(),
    };
    let mut rows = Vec::new();
    if let Some(fingerprint) = fingerprint.filter(|_| options.resumes) {
        suites.retain(|suite| {
            let counts = PassRecord::new(&folder, suite, fingerprint).read();
            rows.extend(counts.map(|counts| ResultRow {
                is_resumed: true,
                ..ResultRow::of_suite(suite, 0.0, counts)
            }));
            counts.is_none()
        });
    }
    let build = std::thread::scope(|scope| {
        scope.spawn(|| prepare(workspace, &suites));
        compile::for_suites(workspace, &suites, &folder)
    })?;
    let is_built = build.counts.failed == 0;
    rows.push(build);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut queue = SuiteQueue::new(&suites, cores);
    if is_built {
        let deadline = options.start_within.map(|limit| began + limit);
        let end = deadline.map(|deadline| deadline + DEADLINE_GRACE);
        let run = |suite: &TestSuite| run_suite(suite, workspace, &folder, end, fingerprint);
        rows.extend(run_queue(&mut queue, deadline, &run));
    }
    if options.has_fixed_seeds() {
        report::save_times(&rows, &folder)?;
    }
    let (text, has_passed) = report::summary(&rows, &queue.remaining(), began.elapsed(), in_ci());
    print!("{text}");
    Ok(has_passed)
}

/// Installs what the suites need. It mostly waits for the network and the disk, so the compiler can
/// use every core meanwhile. Tests skip themselves if something is still missing.
fn prepare(workspace: &CargoWorkspace, suites: &[TestSuite]) {
    let names = suites.iter().flat_map(|suite| &suite.needs);
    let packages: Vec<_> = names.filter_map(|name| needs::package(name)).collect();
    if let Err(error) = needs::provide(&packages) {
        println!("test: {error:#}");
    }
    for suite in suites {
        suite.provide_tools(workspace);
    }
}

/// Starts suites until the queue is empty or the deadline has passed, and waits for their results.
fn run_queue(
    queue: &mut SuiteQueue<'_>,
    deadline: Option<Instant>,
    run: &(impl Fn(&TestSuite) -> ResultRow + Sync),
) -> Vec<ResultRow> {
    let (sender, results) = channel();
    let mut rows = Vec::new();
    std::thread::scope(|scope| {
        loop {
            while deadline.is_none_or(|deadline| Instant::now() < deadline)
                && let Some(suite) = queue.start_next()
            {
                let sender = sender.clone();
                scope.spawn(move || sender.send(run(suite)));
            }
            if queue.is_idle() {
                break;
            }
            let row: ResultRow = results.recv().expect("this thread holds a sender");
            queue.finish(&row.name);
            rows.push(row);
        }
    });
    rows
}

/// Runs one suite. An error of the runner counts as one failure, so that other suites continue.
fn run_suite(
    suite: &TestSuite,
    workspace: &CargoWorkspace,
    folder: &Path,
    end: Option<Instant>,
    fingerprint: Option<u64>,
) -> ResultRow {
    println!("test: {}: {}", suite.name, suite.about);
    let began = Instant::now();
    let counts = suite.run(workspace, folder, end).unwrap_or_else(|error| {
        println!("test: {}: {error:#}", suite.name);
        TestCounts::FAILED
    });
    let seconds = began.elapsed().as_secs_f64();
    println!("test: {}: {counts} ({seconds:.1} s)", suite.name);
    if counts.failed > 0 {
        // A full disk can be mistaken for many other failures.
        let mut df = Command::new("df");
        df.arg("-h").arg(&workspace.target);
        let _ = run_to_completion(df.arg(std::env::temp_dir()));
    }
    // After an edit during the run, the result belongs to neither tree.
    if let Some(fingerprint) = fingerprint
        && tree_fingerprint(workspace).is_ok_and(|now| now == fingerprint)
        && let Err(error) = PassRecord::new(folder, suite, fingerprint).write(counts)
    {
        println!(
            "test: {}: the result cannot be saved: {error:#}",
            suite.name
        );
    }
    ResultRow::of_suite(suite, seconds, counts)
}

fn output_folder(workspace: &CargoWorkspace) -> Result<PathBuf> {
    let folder = workspace.target.join("test-output");
    std::fs::create_dir_all(&folder)?;
    Ok(folder)
}

/// The directory with the browser automation tools, which are installed if missing.
pub fn browser_tools(workspace: &CargoWorkspace) -> Result<PathBuf> {
    needs::provide(&[&needs::NPM, &needs::CHROMIUM])?;
    judges::provide(workspace, &judges::TOOLS)
}

/// Installs what it takes to build the Debian package and to boot hosts with systemd.
pub fn provide_host_tools() -> Result<()> {
    let tools = [
        &needs::NSPAWN,
        &needs::IP,
        &needs::SHLIBDEPS,
        &needs::E2FSPROGS,
        &needs::GIT,
    ];
    needs::provide(&tools).map(drop)
}

/// The variable that tells tests where Docker's registry is, unless that is installed.
pub fn registry_variable(workspace: &CargoWorkspace) -> Result<Option<(&'static str, PathBuf)>> {
    let folder = unpacked::provide(workspace, &unpacked::REGISTRY)?;
    Ok(folder.map(|folder| (unpacked::REGISTRY.variable, folder)))
}

/// The directory with Microsoft's blob emulator, which is installed if missing.
pub fn azurite(workspace: &CargoWorkspace) -> Result<PathBuf> {
    needs::provide(&[&needs::NPM])?;
    judges::provide(workspace, &judges::AZURITE)
}

/// The path of actionlint, which is installed if missing.
pub fn actionlint(workspace: &CargoWorkspace) -> Result<PathBuf> {
    Ok(judges::provide(workspace, &judges::ACTIONLINT)?.join("actionlint"))
}

/// The variables that name Packer's directories. It, Ansible and QEMU are installed if missing.
pub fn packer(workspace: &CargoWorkspace) -> Result<Vec<(&'static str, PathBuf)>> {
    needs::provide(&[
        &needs::QEMU,
        &needs::QEMU_IMG,
        &needs::OVMF,
        &needs::ANSIBLE,
    ])?;
    [&judges::PACKER, &judges::PACKER_ANSIBLE]
        .into_iter()
        .map(|packer| Ok((packer.variable, judges::provide(workspace, packer)?)))
        .collect()
}

/// Only installs what the suites of all tiers need. Returns true if nothing is missing.
pub fn needs(workspace: &CargoWorkspace) -> Result<bool> {
    let mut is_complete = needs::provide(needs::ALL)?.is_empty();
    for mut suite in SuiteTable::read(workspace)?.suites {
        needs::expand(&mut suite.needs);
        is_complete &= suite.provide_tools(workspace).is_complete;
    }
    Ok(is_complete)
}
