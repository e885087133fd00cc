//! The committed table of suites, and the rules that `cargo xtask tidy` checks for it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde::Deserialize;

use super::suites::is_known_requirement;
use crate::workspace::CargoWorkspace;

/// The table's path. The file explains its keys.
pub const PATH: &str = "tests/suites.toml";
/// The test program whose modules are the scenario suites.
pub const SCENARIO_PROGRAM: &str = "scenarios";
pub const SCENARIO_FOLDER: &str = "tests/tests";
/// The tier that CI does not run.
pub const LONG_TIER: u8 = 3;

/// All suites, and their time budgets.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SuiteTable {
    /// Requirements of every suite.
    pub needs: Vec<String>,
    /// The limit for the sum of expected seconds in each tier. A suite with a sample counts as that.
    budgets: [u64; LONG_TIER as usize],
    /// The limit for the suites that have samples, at full length.
    full_budget: u64,
    #[serde(rename = "suite")]
    pub suites: Vec<TestSuite>,
}

/// A named part of the test run.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestSuite {
    pub name: String,
    pub about: String,
    pub tier: u8,
    pub seconds: u64,
    pub load: SuiteLoad,
    pub runs: SuiteKind,
    #[serde(default)]
    pub args: Vec<String>,
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    #[serde(default)]
    pub needs: Vec<String>,
    /// In a selected suite, this is set only if the sample runs.
    pub sample: Option<SuiteSample>,
    /// The Cargo package to which the command line limits the suite.
    #[serde(skip)]
    pub package: Option<String>,
    /// The part of a test's name to which the command line limits the suite.
    #[serde(skip)]
    pub test_name: Option<String>,
}

/// The short form of a long suite. Its keys replace those of the suite.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SuiteSample {
    pub seconds: u64,
    args: Option<Vec<String>>,
    env: Option<BTreeMap<String, String>>,
    needs: Option<Vec<String>>,
}

/// How a suite uses the machine.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum SuiteLoad {
    /// It mostly waits.
    Light,
    /// It keeps about one core busy.
    #[default]
    Busy,
    /// It measures time or has deadlines, so no busy or timed suite runs beside it.
    Timed,
    /// It has no tight time limit, and runs at low priority beside any other suite.
    Background,
}

/// What a suite runs.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum SuiteKind {
    /// The unit tests of every library and binary.
    Unit,
    /// Test programs, by their Cargo target names.
    Programs(Vec<String>),
    /// The module of the scenario program that has the suite's name.
    #[default]
    Scenario,
    /// Documentation examples.
    Doc,
    /// The farm simulator.
    Simulation,
    /// The whole demo with the real binary.
    Quickstart,
}

impl TestSuite {
    /// The suite as it runs without `--full`: its sample, if it has one.
    pub fn into_sample(self) -> TestSuite {
        let Some(sample) = self.sample.clone() else {
            return self;
        };
        TestSuite {
            seconds: sample.seconds,
            args: sample.args.unwrap_or(self.args),
            env: sample.env.unwrap_or(self.env),
            needs: sample.needs.unwrap_or(self.needs),
            ..self
        }
    }

    /// Whether it needs an optimized build, or simulates so many seeds that one pays off.
    pub fn is_optimized(&self) -> bool {
        (self.runs == SuiteKind::Simulation && self.tier == LONG_TIER)
            || self
                .needs
                .iter()
                .any(|name| name == super::suites::OPTIMIZED_BINARY)
    }

    /// The Cargo test targets that it runs.
    pub fn programs(&self) -> Vec<&str> {
        match &self.runs {
            SuiteKind::Programs(programs) => programs.iter().map(String::as_str).collect(),
            SuiteKind::Scenario => vec![SCENARIO_PROGRAM],
            SuiteKind::Unit | SuiteKind::Doc | SuiteKind::Simulation | SuiteKind::Quickstart => {
                Vec::new()
            }
        }
    }

    fn sources(&self) -> Vec<TestSource> {
        match self.runs {
            SuiteKind::Scenario => vec![TestSource::Scenario(self.name.clone())],
            _ => self
                .programs()
                .into_iter()
                .map(TestSource::program)
                .collect(),
        }
    }

    fn problems(&self, sources: &BTreeSet<TestSource>) -> Vec<String> {
        let mut problems = Vec::new();
        if !(1..=LONG_TIER).contains(&self.tier) {
            problems.push(format!("there is no tier {}", self.tier));
        }
        let sample_needs = self
            .sample
            .iter()
            .filter_map(|sample| sample.needs.as_ref());
        let needs = self.needs.iter().chain(sample_needs.flatten());
        let unknown_needs = needs.filter(|name| !is_known_requirement(name));
        problems.extend(unknown_needs.map(|name| format!("the requirement {name} is unknown")));
        let missing = self
            .sources()
            .into_iter()
            .filter(|source| !sources.contains(source));
        problems.extend(missing.map(|source| format!("there is no {source}")));
        problems
    }
}

/// Tests that some suite must run. Unit tests need no entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TestSource {
    Program(String),
    Scenario(String),
}

impl TestSource {
    fn program(name: &str) -> TestSource {
        TestSource::Program(name.to_owned())
    }

    /// Finds every test program and scenario file. A file that the scenario program does not
    /// include has no tests, so its suite fails.
    fn find_all(workspace: &CargoWorkspace) -> Result<BTreeSet<TestSource>> {
        let targets = workspace.members().flat_map(|package| &package.targets);
        let mut sources: BTreeSet<TestSource> = targets
            .filter(|target| target.kind == ["test"] && target.name != SCENARIO_PROGRAM)
            .map(|target| TestSource::program(&target.name))
            .collect();
        for entry in std::fs::read_dir(workspace.root.join(SCENARIO_FOLDER))? {
            let file = entry?.file_name().to_string_lossy().into_owned();
            let module = file.strip_suffix(".rs").filter(|module| *module != "main");
            sources.extend(module.map(|module| TestSource::Scenario(module.to_owned())));
        }
        Ok(sources)
    }
}

impl std::fmt::Display for TestSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            TestSource::Program(name) => write!(f, "test program {name}"),
            TestSource::Scenario(name) => write!(f, "scenario {SCENARIO_FOLDER}/{name}.rs"),
        }
    }
}

impl SuiteTable {
    /// Reads the committed table.
    pub fn read(workspace: &CargoWorkspace) -> Result<SuiteTable> {
        let text = std::fs::read_to_string(workspace.root.join(PATH));
        toml::from_str(&text.context(PATH)?).context(PATH)
    }

    /// Reads the table, and adds a suite of tier 2 for tests that it lacks. That is an error for
    /// `tidy`, but the tests still run.
    pub fn with_unlisted_suites(workspace: &CargoWorkspace) -> Result<SuiteTable> {
        let mut table = SuiteTable::read(workspace)?;
        for source in table.unlisted(&TestSource::find_all(workspace)?) {
            let about = format!("the {source}, which is missing from {PATH}");
            let (name, runs) = match source {
                TestSource::Program(name) => (name.clone(), SuiteKind::Programs(vec![name])),
                TestSource::Scenario(name) => (name, SuiteKind::Scenario),
            };
            table.suites.push(TestSuite {
                name,
                about,
                tier: 2,
                runs,
                ..TestSuite::default()
            });
        }
        Ok(table)
    }

    fn unlisted(&self, sources: &BTreeSet<TestSource>) -> Vec<TestSource> {
        let listed = self.suites.iter().flat_map(TestSuite::sources).collect();
        sources.difference(&listed).cloned().collect()
    }

    /// Each tier with the sum of its expected seconds, and its budget.
    pub fn tier_totals(&self) -> impl Iterator<Item = (u8, u64, u64)> {
        (1..).zip(self.budgets).map(|(tier, budget)| {
            let suites = self.suites.iter().filter(|suite| suite.tier == tier);
            let seconds = suites.map(|suite| suite.clone().into_sample().seconds);
            (tier, seconds.sum(), budget)
        })
    }

    fn problems(&self, sources: &BTreeSet<TestSource>) -> Vec<String> {
        let mut problems = Vec::new();
        for source in self.unlisted(sources) {
            problems.push(format!("no suite runs the {source}; add it to the table"));
        }
        let mut names = BTreeSet::new();
        for suite in &self.suites {
            let name = &suite.name;
            if !names.insert(name) {
                problems.push(format!("{name}: two suites have this name"));
            }
            let of_suite = suite.problems(sources).into_iter();
            problems.extend(of_suite.map(|problem| format!("{name}: {problem}")));
        }
        let long_suites = self.suites.iter().filter(|suite| suite.sample.is_some());
        let seconds: u64 = long_suites.map(|suite| suite.seconds).sum();
        if seconds > self.full_budget {
            problems.push(format!("the suites with samples take {seconds} s in full, over `full_budget`; make one faster"));
        }
        for (tier, seconds, budget) in self.tier_totals() {
            if seconds > budget {
                problems.push(format!(
                    "tier {tier} takes {seconds} s, over its budget of {budget} s; make a suite faster or move it"
                ));
            }
        }
        problems
    }
}

/// Everything that is wrong with the table.
pub fn problems(workspace: &CargoWorkspace) -> Result<Vec<String>> {
    Ok(SuiteTable::read(workspace)?.problems(&TestSource::find_all(workspace)?))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// One suite of each tier, which fill the budgets exactly.
    pub const EXAMPLE: &str = r#"
needs = ["git"]
budgets = [10, 20, 5]
full_budget = 300

[[suite]]
name = "formats"
about = ""
tier = 1
seconds = 10
load = "busy"
runs.programs = ["schema"]

[[suite]]
name = "tls"
about = ""
tier = 2
seconds = 20
load = "light"
runs = "scenario"

[[suite]]
name = "faults"
about = ""
tier = 3
seconds = 300
load = "timed"
runs = "scenario"
needs = ["nftables"]
sample.seconds = 5
sample.env.ROUNDS = "2"
"#;

    fn problems_of(text: &str, more: Option<TestSource>) -> Vec<String> {
        let scenarios = ["tls", "faults"].map(|name| TestSource::Scenario(name.to_owned()));
        let sources = scenarios.into_iter().chain([TestSource::program("schema")]);
        let table: SuiteTable = toml::from_str(text).unwrap();
        table.problems(&sources.chain(more).collect())
    }

    #[test]
    fn a_test_program_without_a_suite_is_a_problem() {
        assert_eq!(problems_of(EXAMPLE, None), [""; 0]);
        assert_eq!(
            problems_of(EXAMPLE, Some(TestSource::program("proxy"))),
            ["no suite runs the test program proxy; add it to the table"]
        );
    }

    #[test]
    fn each_mistake_in_the_table_is_named() {
        for (right, wrong, expected) in [
            ("seconds = 10", "seconds = 11", "tier 1 takes 11 s"),
            (
                "sample.seconds = 5",
                "sample.seconds = 6",
                "tier 3 takes 6 s",
            ),
            ("seconds = 300", "seconds = 301", "take 301 s in full"),
            ("tier = 2", "tier = 4", "tls: there is no tier 4"),
            ("\"nftables\"", "\"nft\"", "faults: the requirement nft"),
            ("\"schema\"", "\"schema\", \"old\"", "no test program old"),
            ("\"formats\"", "\"tls\"", "tls: two suites"),
        ] {
            let problems = problems_of(&EXAMPLE.replace(right, wrong), None).join("\n");
            assert!(problems.contains(expected), "{wrong}: {problems}");
        }
    }
}
