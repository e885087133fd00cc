//! `cargo xtask explore`: the random tests with seeds that no run has used.
//!
//! The simulator adds a failing seed to `tests/sim/seeds.txt`, and proptest writes a regression file.
//! Once those are committed, every test run repeats them.

use std::hash::{BuildHasher, RandomState};

use anyhow::{Result, bail};

use crate::workspace::CargoWorkspace;
use crate::{sim, test};

/// The suites that have random tests, apart from the simulation.
const RANDOM_SUITES: [&str; 5] = ["unit", "properties", "power", "faults", "disturbed"];

/// Returns true if no new seed fails.
pub fn run(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    let seeds = match args {
        [] => "1000",
        ["--seeds", seeds] if seeds.parse::<u32>().is_ok() => seeds,
        _ => bail!("usage: explore [--seeds N]"),
    };
    let seed = RandomState::new().hash_one(()).to_string();
    let suites_pass = test::run(
        workspace,
        &[&RANDOM_SUITES[..], &["--seed", &seed]].concat(),
    )?;
    let simulation_passes = sim::run(workspace, &["--explore", "--seeds", seeds])?;
    if !suites_pass {
        println!("explore: repeat a failed suite with `cargo xtask test SUITE --seed {seed}`");
    }
    Ok(suites_pass && simulation_passes)
}
