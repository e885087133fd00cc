//! Compiles what the suites run, in as few cargo invocations as possible, so that every core stays
//! busy to the end.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::counts::TestCounts;
use super::process::{self, CpuPriority};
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
    of_tests.args(command).args(["--locked", "--workspace"]);
    of_tests
}

/// Cargo's arguments for the unit tests of one package, or of all.
pub(super) fn unit_targets<'a>(workspace: &'a CargoWorkspace, suite: &TestSuite) -> Vec<&'a str> {
    let Some(package) = suite
        .package
        .as_ref()
        .and_then(|name| workspace.member(name))
    else {
        return vec!["--workspace", "--lib", "--bins"];
    };
    let is_library = |kind: &String| kind == "lib" || kind == "proc-macro";
    match package
        .targets
        .iter()
        .flat_map(|target| &target.kind)
        .any(is_library)
    {
        // `oast` has no library. Naming it gives the dependencies the features that they have in the
        // binary, so that none is compiled again.
        true => vec!["--package", "oast", "--package", &package.name, "--lib"],
        false => vec!["--workspace", "--bin", &package.name],
    }
}

/// The cargo commands that compile exactly what the suites run. Only `cargo test` can select unit
/// tests alone, and only `cargo build` can select binaries.
pub(super) fn build_commands<'a>(
    workspace: &'a CargoWorkspace,
    suites: &'a [TestSuite],
) -> Vec<Vec<&'a str>> {
    let (mut programs, mut commands) = (BTreeSet::new(), BTreeSet::new());
    for suite in suites {
        programs.extend(suite.programs().into_iter().map(|name| ["--test", name]));
        match suite.runs {
            SuiteKind::Scenario if suite.is_optimized() => {
                commands.insert(vec!["build", "--release", "--workspace", "--bin", "oast"]);
            }
            SuiteKind::Scenario | SuiteKind::Quickstart => programs.extend([["--bin", "oast"]]),
            SuiteKind::Simulation if suite.is_optimized() => {
                commands.insert(vec![
                    "build",
                    "--release",
                    "--workspace",
                    "--bin",
                    "oast-sim",
                ]);
            }
            SuiteKind::Simulation => programs.extend([["--bin", "oast-sim"]]),
            SuiteKind::Unit => {
                commands
                    .insert([vec!["test", "--no-run"], unit_targets(workspace, suite)].concat());
            }
            SuiteKind::Programs(_) | SuiteKind::Doc => {}
        }
    }
    if !programs.is_empty() {
        let targets = programs.into_iter().flatten();
        commands.insert(
            ["build", "--workspace"]
                .into_iter()
                .chain(targets)
                .collect(),
        );
    }
    commands.into_iter().collect()
}

/// Compiles what the suites run, and returns the result as a table row.
pub(super) fn for_suites(
    workspace: &CargoWorkspace,
    suites: &[TestSuite],
    folder: &Path,
) -> Result<ResultRow> {
    let began = Instant::now();
    let mut counts = TestCounts::default();
    for args in build_commands(workspace, suites) {
        println!("test: build: cargo {}", args.join(" "));
        let mut command = cargo_command();
        command
            .args(args)
            .arg("--locked")
            .current_dir(&workspace.root);
        let log = folder.join("build.log");
        if !process::run(&mut command, &log, LIMIT, CpuPriority::Normal)?.succeeded {
            counts = TestCounts::FAILED;
            break;
        }
    }
    Ok(ResultRow {
        name: "build".to_owned(),
        seconds: began.elapsed().as_secs_f64(),
        expected_seconds: None,
        is_sample: false,
        is_resumed: false,
        counts,
    })
}
