//! `cargo xtask sim`: the whole farm in one thread, from many seeds (`tests/sim`).

use std::process::Command;

use anyhow::Result;

use crate::command::run_to_completion;
use crate::workspace::{CargoProfile, CargoWorkspace};

/// The variable that overrides the number of seeds in the test run.
const SEEDS: &str = "OAST_SIM_SEEDS";

/// Builds the simulator and runs it. One seed is replayed without optimization, which only pays off
/// for many.
pub fn run(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    let profile = match args.contains(&"--seed") {
        true => CargoProfile::Dev,
        false => CargoProfile::Release,
    };
    let folder = workspace.build_binaries(profile, &["oast-sim"])?;
    let mut simulator = Command::new(folder.join("oast-sim"));
    run_to_completion(simulator.args(args).current_dir(&workspace.root))
}

/// The command for a suite of the test run.
pub fn in_tests(workspace: &CargoWorkspace, args: &[String], is_optimized: bool) -> Command {
    let folder = if is_optimized { "release" } else { "debug" };
    let mut command = Command::new(workspace.target.join(folder).join("oast-sim"));
    command.args(args);
    // The last `--seeds` wins.
    if let (Ok(count), true) = (
        std::env::var(SEEDS),
        args.iter().any(|arg| arg == "--seeds"),
    ) {
        command.args(["--seeds", &count]);
    }
    command
}
