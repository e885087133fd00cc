//! Runs one suite and counts its tests.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;

use super::compile::{cargo_for_tests, unit_targets};
use super::counts::TestCounts;
use super::process::{self, CpuPriority};
use super::table::{SuiteKind, SuiteLoad, TestSuite};
use super::unpacked;
use super::{judges, needs, quickstart};
use crate::command::{capture_stdout, cargo_command};
use crate::workspace::{CargoPackage, CargoWorkspace};
use crate::{dist, sim};

/// Longest time for one suite.
const SUITE_LIMIT: Duration = Duration::from_secs(20 * 60);
/// Longest time for a suite that runs at low priority, or would exceed the other limit on a machine
/// half as fast.
const LONG_LIMIT: Duration = Duration::from_secs(50 * 60);
/// The requirement that stands for Oast's own Debian package.
const OWN_PACKAGE: &str = "oast.deb";
/// The requirement that the binary under test is an optimized one.
pub const OPTIMIZED_BINARY: &str = "release";

/// Whether a name in the table's `needs` means something.
pub fn is_known_requirement(name: &str) -> bool {
    needs::package(name).is_some()
        || judges::checker(name).is_some()
        || unpacked::tool(name).is_some()
        || [needs::REGISTRY, OWN_PACKAGE, OPTIMIZED_BINARY].contains(&name)
}

/// The package of a binary. Suites that run side by side share it, and the folder that it is made in.
fn own_package(workspace: &CargoWorkspace, oast: &Path) -> Result<PathBuf> {
    static PACKED: Mutex<Option<PathBuf>> = Mutex::new(None);
    let mut packed = PACKED.lock().unwrap_or_else(PoisonError::into_inner);
    if packed.as_deref() != Some(oast) {
        // The size limit applies to the `release` profile, which packages are built with.
        let binary = oast.display().to_string();
        dist::run(workspace, &["--binary", &binary, "--any-size"])?;
        *packed = Some(oast.to_owned());
    }
    dist::latest_debian_package(workspace)
}

/// The third-party programs that a suite uses from the target directory.
pub struct InstalledTools {
    /// The variables that tell the tests where they are.
    variables: Vec<(&'static str, PathBuf)>,
    pub is_complete: bool,
}

impl TestSuite {
    /// Installs the suite's third-party programs. Tests skip themselves if one is missing.
    pub fn provide_tools(&self, workspace: &CargoWorkspace) -> InstalledTools {
        let mut tools = InstalledTools {
            variables: Vec::new(),
            is_complete: true,
        };
        for name in &self.needs {
            let (variable, folder) = match judges::checker(name) {
                Some(checker) => (
                    checker.variable,
                    judges::provide(workspace, checker).map(Some),
                ),
                None => match unpacked::tool(name) {
                    Some(tool) => (tool.variable, unpacked::provide(workspace, tool)),
                    None => continue,
                },
            };
            match folder {
                Ok(folder) => tools.variables.extend(folder.map(|path| (variable, path))),
                Err(error) => {
                    println!("test: {name} cannot be installed: {error:#}");
                    tools.is_complete = false;
                }
            }
        }
        tools
    }

    /// Runs the suite with its output in `folder`. It is killed at `end` or at its own time limit.
    pub fn run(
        &self,
        workspace: &CargoWorkspace,
        folder: &Path,
        end: Option<Instant>,
    ) -> Result<TestCounts> {
        let log = folder.join(format!("{}.log", self.name));
        let skip_log = folder.join(format!("{}.skipped", self.name));
        std::fs::write(&skip_log, "")?;
        let built = match self.is_optimized() {
            true => "release/oast",
            false => "debug/oast",
        };
        let oast = std::env::var_os("OAST_BIN")
            .map_or_else(|| workspace.target.join(built), PathBuf::from);
        let mut command = match &self.runs {
            SuiteKind::Unit => self.test_command(workspace, &unit_targets(workspace, self)),
            SuiteKind::Programs(_) | SuiteKind::Scenario => {
                self.test_command(workspace, &["--workspace"])
            }
            SuiteKind::Doc => cargo_for_tests(&["test", "--doc"]),
            SuiteKind::Simulation => sim::in_tests(workspace, &self.args, self.is_optimized()),
            SuiteKind::Quickstart => return quickstart::run(&oast, &log),
        };
        if self.needs.iter().any(|name| name == OWN_PACKAGE) {
            command.env("OAST_PACKAGE", own_package(workspace, &oast)?);
        }
        command
            .current_dir(&workspace.root)
            .envs(self.provide_tools(workspace).variables)
            .envs(&self.env)
            .env("RUST_BACKTRACE", "1")
            .env("OAST_SKIP_LOG", &skip_log)
            .env("OAST_BIN", oast);
        let priority = match self.load {
            SuiteLoad::Background => CpuPriority::Low,
            SuiteLoad::Light | SuiteLoad::Busy | SuiteLoad::Timed => CpuPriority::Normal,
        };
        let limit = self.time_limit();
        let limit = end.map_or(limit, |end| {
            limit.min(end.saturating_duration_since(Instant::now()))
        });
        let result = process::run(&mut command, &log, limit, priority)?;
        let counts = match self.runs {
            SuiteKind::Simulation => TestCounts::of_simulation(&result.output, result.succeeded),
            _ => TestCounts::read(&result.output, result.succeeded),
        };
        // The documentation need not contain examples.
        if counts == TestCounts::default() && self.runs != SuiteKind::Doc {
            println!("test: {} ran no test; see {}", self.name, log.display());
            return Ok(TestCounts::FAILED);
        }
        let skips = std::fs::read_to_string(&skip_log)?;
        for reason in skips.lines() {
            println!("test:   SKIPPED: {reason}");
        }
        Ok(counts.with_skips(&skips))
    }

    /// The time after which the suite counts as hanging.
    fn time_limit(&self) -> Duration {
        // Its first run also compiles the client for two other systems.
        let compiles = self.needs.iter().any(|name| name == "cross-rust");
        let is_long = 2 * self.seconds > SUITE_LIMIT.as_secs();
        match is_long || compiles || self.load == SuiteLoad::Background {
            true => LONG_LIMIT,
            false => SUITE_LIMIT,
        }
    }

    /// The command for the suite's test programs and further `targets`. It uses nextest if that is
    /// installed, for a process and a time limit per test.
    fn test_command(&self, workspace: &CargoWorkspace, targets: &[&str]) -> Command {
        let programs = self.programs();
        let own_mains: Vec<String> = workspace
            .members()
            .flat_map(CargoPackage::programs_without_harness)
            .collect();
        let uses_nextest = !own_mains
            .iter()
            .any(|name| programs.contains(&name.as_str()))
            && capture_stdout(cargo_command().args(["nextest", "--version"])).is_ok();
        let mut command = cargo_command();
        match uses_nextest {
            true => command.args(["nextest", "run", "--no-tests=pass"]),
            false => command.arg("test"),
        };
        command.args(["--locked", "--no-fail-fast"]).args(targets);
        for program in programs {
            command.args(["--test", program]);
        }
        command.arg("--");
        if let Some(name) = &self.test_name {
            command.arg(name);
        } else if self.runs == SuiteKind::Scenario {
            command.arg(format!("{}::", self.name));
        }
        command.args(&self.args);
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suite_may_finish_on_a_machine_half_as_fast() {
        for (load, seconds, limit) in [
            (SuiteLoad::Light, 4, 1200),
            (SuiteLoad::Timed, 600, 1200),
            (SuiteLoad::Timed, 1100, 3000),
            (SuiteLoad::Busy, 1300, 3000),
            (SuiteLoad::Background, 55, 3000),
        ] {
            let suite = TestSuite {
                load,
                seconds,
                ..TestSuite::default()
            };
            assert_eq!(suite.time_limit().as_secs(), limit, "{load:?} {seconds}");
        }
    }
}
