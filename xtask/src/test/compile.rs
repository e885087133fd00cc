//! Compiles what the suites run, in as few cargo invocations as possible, so that every core stays
//! busy to the end.
//!
//! ```text
//! libraries, oast, oast-sim    as users run them
//! every test and bench         not optimized, under the linter (.cargo/rustc)
//! ```

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::counts::TestCounts;
use super::process::{self, CpuPriority, ProcessResult};
use super::report::ResultRow;
use super::table::{SuiteKind, TestSuite};
use crate::command::cargo_command;
use crate::workspace::CargoWorkspace;

/// Longest time for compiling everything on two slow cores.
const LIMIT: Duration = Duration::from_secs(60 * 60);

/// A `cargo` command for the tests. It covers the whole workspace, so that dependencies keep the
/// same features.
pub fn cargo_for_tests(command: &[&str]) -> Command {
    let mut of_tests = cargo_command();
    of_tests
        .args(command)
        .args(["--release", "--locked", "--workspace"]);
    of_tests
}

/// Compiles the binaries, every test and every bench. Its output includes the linter's findings.
/// `oast-bench` is only linted, because optimizing it takes as long as the farm itself.
pub fn everything(workspace: &CargoWorkspace, folder: &Path) -> Result<ProcessResult> {
    let args = "build --tests --benches --bin oast --bin oast-sim";
    build(workspace, &args.split(' ').collect::<Vec<_>>(), folder)
}

fn build(workspace: &CargoWorkspace, args: &[&str], folder: &Path) -> Result<ProcessResult> {
    let mut command = cargo_for_tests(args);
    command.current_dir(&workspace.root);
    process::run(
        &mut command,
        &folder.join("build.log"),
        LIMIT,
        CpuPriority::Normal,
    )
}

/// The cargo commands that compile exactly what the suites run. Only `cargo test` can select unit
/// tests alone, and only `cargo build` can select binaries.
fn build_commands(suites: &[TestSuite]) -> Vec<Vec<&str>> {
    let runs = |kind: SuiteKind| suites.iter().any(|suite| suite.runs == kind);
    let mut programs = vec!["build", "--bin", "oast"];
    if runs(SuiteKind::Simulation) {
        programs.extend(["--bin", "oast-sim"]);
    }
    let names: BTreeSet<&str> = suites.iter().flat_map(TestSuite::programs).collect();
    programs.extend(names.into_iter().flat_map(|name| ["--test", name]));
    let unit_tests = runs(SuiteKind::Unit).then(|| vec!["test", "--no-run", "--lib", "--bins"]);
    [programs].into_iter().chain(unit_tests).collect()
}

/// Compiles what the suites run, and returns the result as a table row.
pub(super) fn for_suites(
    workspace: &CargoWorkspace,
    suites: &[TestSuite],
    folder: &Path,
) -> Result<ResultRow> {
    println!(
        "test: build: the binary and the tests of {} suites",
        suites.len()
    );
    let began = Instant::now();
    let mut counts = TestCounts::default();
    for args in build_commands(suites) {
        if !build(workspace, &args, folder)?.succeeded {
            counts = TestCounts::FAILED;
            break;
        }
    }
    Ok(ResultRow {
        name: "build".to_owned(),
        seconds: began.elapsed().as_secs_f64(),
        expected_seconds: None,
        is_sample: false,
        counts,
    })
}

/// Whether the compiler or the linter reported a warning, including earlier ones, which cargo
/// replays.
pub fn has_warnings(build: &ProcessResult) -> bool {
    build.output.lines().any(|line| line.starts_with("warning"))
}
