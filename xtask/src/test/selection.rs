//! The arguments of `cargo xtask test`, the suites that they select, and recent changes.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::table::{LONG_TIER, SuiteTable, TestSuite};
use crate::command::capture_stdout;
use crate::workspace::CargoWorkspace;

/// The number of commits whose changes decide which suites run first.
const RECENT_COMMITS: &str = "20";

/// What a test run is asked to do.
#[derive(Debug)]
pub struct TestOptions {
    tiers: RangeInclusive<u8>,
    /// Whether long suites run in full, instead of as samples.
    is_full: bool,
    /// If there are any, these suites run instead of the tiers.
    names: Vec<String>,
    /// No suite starts after this time.
    pub start_within: Option<Duration>,
}

impl TestOptions {
    pub fn parse(args: &[&str]) -> Result<TestOptions> {
        let mut options = TestOptions {
            tiers: 1..=1,
            is_full: args.contains(&"--full"),
            names: Vec::new(),
            start_within: None,
        };
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match *arg {
                "--all" | "--full" => options.tiers = *options.tiers.start()..=LONG_TIER,
                "--rest" => options.tiers = 2..=LONG_TIER,
                "--start-within" => {
                    let seconds = args.next().and_then(|seconds| seconds.parse().ok());
                    let seconds = seconds.context("--start-within takes a number of seconds")?;
                    options.start_within = Some(Duration::from_secs(seconds));
                }
                flag if flag.starts_with('-') => {
                    bail!("`cargo xtask test` has no option {flag} here; see `cargo xtask`")
                }
                name => options.names.push(name.to_owned()),
            }
        }
        Ok(options)
    }

    /// The suites to run, each in the form in which it runs.
    pub fn select(&self, table: SuiteTable) -> Result<Vec<TestSuite>> {
        for name in &self.names {
            ensure!(
                table.suites.iter().any(|suite| suite.name == *name),
                "there is no suite {name}; `cargo xtask test --list` names them"
            );
        }
        let is_selected = |suite: &TestSuite| match self.names.is_empty() {
            true => self.tiers.contains(&suite.tier),
            false => self.names.contains(&suite.name),
        };
        let suites = table.suites.into_iter().filter(is_selected);
        let suites = suites.map(|mut suite| {
            suite.sample.take_if(|_| self.is_full);
            let mut suite = suite.into_sample();
            suite.needs.extend(table.needs.iter().cloned());
            super::needs::expand(&mut suite.needs);
            suite
        });
        Ok(suites.collect())
    }
}

/// The files that the newest commits or the working tree change. Without Git history there are
/// none, which affects only the order of suites.
pub fn recent_changes(workspace: &CargoWorkspace) -> Vec<PathBuf> {
    let commands: [&[&str]; 2] = [
        &["log", "--name-only", "--format=", "-n", RECENT_COMMITS],
        &["diff", "--name-only", "HEAD"],
    ];
    let mut files = Vec::new();
    for args in commands {
        let names = capture_stdout(Command::new("git").args(args).current_dir(&workspace.root));
        files.extend(names.unwrap_or_default().lines().map(PathBuf::from));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::table::tests::EXAMPLE;

    fn select(args: &[&str]) -> Result<Vec<TestSuite>> {
        TestOptions::parse(args)?.select(toml::from_str(EXAMPLE)?)
    }

    #[test]
    fn options_select_tiers_and_names_select_suites() {
        for (args, expected) in [
            (&[][..], "formats 10"),
            (&["--all"], "formats 10, tls 20, faults 5"),
            (&["--rest", "--start-within", "60"], "tls 20, faults 5"),
            (&["--full"], "formats 10, tls 20, faults 300"),
            (&["faults"], "faults 5"),
            (&["--full", "faults"], "faults 300"),
        ] {
            let describe = |suite: &TestSuite| format!("{} {}", suite.name, suite.seconds);
            let suites: Vec<String> = select(args).unwrap().iter().map(describe).collect();
            assert_eq!(suites.join(", "), expected, "{args:?}");
        }
        for args in [&["fault"], &["--al"], &["--start-within"]] {
            assert!(select(args).is_err(), "{args:?}");
        }
    }

    #[test]
    fn a_sample_replaces_only_the_keys_that_it_has() {
        let sample = &select(&["faults"]).unwrap()[0];
        assert_eq!(sample.env["ROUNDS"], "2");
        assert_eq!(sample.needs, ["nftables", "git"]);
        assert!(select(&["--full", "faults"]).unwrap()[0].env.is_empty());
    }
}
