//! `cargo xtask sim`: the whole farm in one thread, from many seeds (`tests/sim`).

use std::process::Command;

use anyhow::Result;

use crate::command::{capture_stdout, cargo_command, run_to_completion};
use crate::workspace::CargoWorkspace;

/// The variable that overrides the number of seeds in the test run.
const SEEDS: &str = "OAST_SIM_SEEDS";

/// Builds the simulator with the same features as everything else, and runs it. It uses
/// whole-program optimization, which halves the time per seed, because manual runs use many seeds.
pub fn run(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    let mut build = cargo_command();
    build
        .args(["build", "--profile", "dist", "--locked", "--workspace"])
        .args(["--bin", "oast-sim"])
        .current_dir(&workspace.root);
    Ok(run_to_completion(&mut build)?
        && run_to_completion(simulator_command(workspace, "dist").args(args))?)
}

/// The command for the simulator built in this profile. Half of the seeds derive from the commit,
/// so that each commit is tested with its own seeds.
fn simulator_command(workspace: &CargoWorkspace, profile: &str) -> Command {
    let mut command = Command::new(workspace.target.join(profile).join("oast-sim"));
    let mut head = Command::new("git");
    head.args(["rev-parse", "HEAD"])
        .current_dir(&workspace.root);
    // A tree without Git history uses only the sequential seeds.
    if let Ok(commit) = capture_stdout(&mut head) {
        command.args(["--commit", commit.trim()]);
    }
    command
}

/// The command for a suite of the test run.
pub fn in_tests(workspace: &CargoWorkspace, args: &[String]) -> Command {
    let mut command = simulator_command(workspace, "release");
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
