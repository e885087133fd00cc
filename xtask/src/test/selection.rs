//! The arguments of `cargo xtask test`, and the suites that they select.

use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::table::{LONG_TIER, SuiteKind, SuiteTable, TestSuite};

/// The suite that `--seed` runs if nothing else is named.
const SIMULATION: &str = "simulation";
/// The variables from which random tests other than the simulation take their seeds.
const SEED_VARIABLES: [&str; 6] = [
    "PROPTEST_RNG_SEED",
    "OAST_DISTURBED_SEED",
    "OAST_FAULT_SEED",
    "OAST_FUZZ_SEED",
    "OAST_HISTORY_SEED",
    "OAST_POWER_SEED",
];

/// What a test run is asked to do.
#[derive(Debug, Default)]
pub struct TestOptions {
    tiers: Option<RangeInclusive<u8>>,
    /// Whether long suites run in full, instead of as samples.
    is_full: bool,
    /// Suites, crates or tests. If there are any, they run instead of the tiers.
    names: Vec<String>,
    seed: Option<u64>,
    /// Whether suites that have passed on the same files are counted without running again.
    pub resumes: bool,
    /// No suite starts after this time.
    pub start_within: Option<Duration>,
}

fn parse_number<T: FromStr>(flag: &str, value: Option<&&str>) -> Result<T> {
    let number = value.and_then(|value| value.parse().ok());
    number.with_context(|| format!("{flag} takes a number"))
}

impl TestOptions {
    pub fn parse(args: &[&str]) -> Result<TestOptions> {
        let mut options = TestOptions::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match *arg {
                "--all" | "--full" => {
                    options.is_full |= *arg == "--full";
                    options.tiers.get_or_insert(1..=LONG_TIER);
                }
                "--rest" => options.tiers = Some(2..=LONG_TIER),
                "--tier" => {
                    let tier = parse_number(arg, args.next())?;
                    ensure!((1..=LONG_TIER).contains(&tier), "there is no tier {tier}");
                    options.tiers = Some(tier..=tier);
                }
                "--resume" => options.resumes = true,
                "--seed" => options.seed = Some(parse_number(arg, args.next())?),
                "--start-within" => {
                    let seconds = parse_number(arg, args.next())?;
                    options.start_within = Some(Duration::from_secs(seconds));
                }
                flag if flag.starts_with('-') => {
                    bail!("`cargo xtask test` has no option {flag} here; see `cargo xtask`")
                }
                name => options.names.push(name.to_owned()),
            }
        }
        if options.seed.is_some() && options.names.is_empty() && options.tiers.is_none() {
            options.names.push(SIMULATION.to_owned());
        }
        Ok(options)
    }

    /// The suites to run, each in the form in which it runs. `narrow` is given the names that are
    /// not those of suites, and returns the parts of the table that they mean.
    pub fn select(
        &self,
        table: &SuiteTable,
        narrow: impl FnOnce(&[&str]) -> Result<Vec<TestSuite>>,
    ) -> Result<Vec<TestSuite>> {
        let is_selected = |suite: &&TestSuite| match self.names.is_empty() {
            true => self
                .tiers
                .as_ref()
                .unwrap_or(&(1..=1))
                .contains(&suite.tier),
            false => self.names.contains(&suite.name),
        };
        let mut suites: Vec<TestSuite> = table.suites.iter().filter(is_selected).cloned().collect();
        let mut others: Vec<&str> = self.names.iter().map(String::as_str).collect();
        others.retain(|name| !suites.iter().any(|suite| suite.name == *name));
        if !others.is_empty() {
            suites.extend(narrow(&others)?);
        }
        let suites = suites.into_iter().map(|mut suite| {
            suite.sample.take_if(|_| self.is_full);
            let mut suite = suite.into_sample();
            suite.needs.extend(table.needs.iter().cloned());
            super::needs::expand(&mut suite.needs);
            if let Some(seed) = self.seed {
                set_seed(&mut suite, seed);
            }
            suite
        });
        Ok(suites.collect())
    }

    /// Whether the suites run as the table has them, so that their times are worth recording.
    pub fn has_fixed_seeds(&self) -> bool {
        self.seed.is_none()
    }
}

fn set_seed(suite: &mut TestSuite, seed: u64) {
    if suite.runs == SuiteKind::Simulation && suite.args.iter().any(|arg| arg == "--seeds") {
        suite.about = format!("the simulated farm with seed {seed}");
        suite.args = vec!["--seed".to_owned(), seed.to_string()];
    }
    let variables = SEED_VARIABLES.map(|name| (name.to_owned(), seed.to_string()));
    suite.env.extend(variables);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::table::tests::EXAMPLE;

    fn select(args: &[&str]) -> Result<Vec<TestSuite>> {
        TestOptions::parse(args)?.select(&toml::from_str(EXAMPLE)?, |names| bail!("no {names:?}"))
    }

    #[test]
    fn options_select_tiers_and_names_select_suites() {
        for (args, expected) in [
            (&[][..], "formats 10"),
            (&["--all"], "formats 10, tls 20, faults 5"),
            (&["--rest", "--start-within", "60"], "tls 20, faults 5"),
            (&["--tier", "2"], "tls 20"),
            (&["--full"], "formats 10, tls 20, faults 300"),
            (&["faults"], "faults 5"),
            (&["--full", "faults"], "faults 300"),
        ] {
            let describe = |suite: &TestSuite| format!("{} {}", suite.name, suite.seconds);
            let suites: Vec<String> = select(args).unwrap().iter().map(describe).collect();
            assert_eq!(suites.join(", "), expected, "{args:?}");
        }
        for args in [
            &["fault"][..],
            &["--al"],
            &["--start-within"],
            &["--tier", "4"],
            &["--seed", "x"],
        ] {
            assert!(select(args).is_err(), "{args:?}");
        }
    }

    #[test]
    fn a_seed_goes_to_the_named_suites_or_else_to_the_simulation() {
        let faults = &select(&["faults", "--seed", "7"]).unwrap()[0];
        assert_eq!(faults.env["OAST_FAULT_SEED"], "7");
        let table = toml::from_str(include_str!("../../../tests/suites.toml")).unwrap();
        let options = TestOptions::parse(&["--seed", "7"]).unwrap();
        let suites = options.select(&table, |_| bail!("no other names")).unwrap();
        let args: Vec<String> = suites.iter().map(|suite| suite.args.join(" ")).collect();
        assert_eq!(args, ["--seed 7"]);
    }

    #[test]
    fn a_sample_replaces_only_the_keys_that_it_has() {
        let sample = &select(&["faults"]).unwrap()[0];
        assert_eq!(sample.env["ROUNDS"], "2");
        assert_eq!(sample.needs, ["nftables", "git"]);
        assert!(select(&["--full", "faults"]).unwrap()[0].env.is_empty());
    }
}
