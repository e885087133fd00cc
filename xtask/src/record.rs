//! `cargo xtask record`: regenerates the recorded log and the recorded files.
//!
//! Every test run replays them and compares digests, so that old bytes keep their meaning
//! (CONTRIBUTING, "Change what is replicated"). The recording tests compare two recordings on every
//! run, and write one only through this command. The order matters, because the files are generated
//! from the log.

use anyhow::Result;

use crate::command::{cargo_command, display_command, run_to_completion};
use crate::test::{self, compile::cargo_for_tests};
use crate::workspace::CargoWorkspace;

/// The variable that makes the recording tests write their output.
const ASK: &str = "OAST_RECORD";

/// Crate and test, in the order they are run.
const TESTS: [(&str, &str); 2] = [
    (
        "oast-ledger",
        "recording_the_same_commands_gives_the_same_bytes",
    ),
    (
        "oast-coordinator",
        "the_same_log_is_recorded_in_the_same_files",
    ),
];

/// Records both and prints what to review.
pub fn run(workspace: &CargoWorkspace) -> Result<bool> {
    for (package, test) in TESTS {
        let mut command = cargo_command();
        command
            .args([
                "test", "--locked", "--lib", "-p", "oast", "-p", package, test,
            ])
            .env(ASK, "1")
            .current_dir(&workspace.root);
        println!("record: {}", display_command(&command));
        if !run_to_completion(&mut command)? {
            return Ok(false);
        }
    }
    println!("record: written to */testdata/ledger; a released recording must not change");
    Ok(true)
}

/// `cargo xtask record packer`: lets Packer run the named groups of provisioner cases, or all of
/// them. `--resume` keeps the VM of the last call, and its runs of unchanged groups.
pub fn record_packer_cases(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    let runs = workspace.target.join("packer-runs");
    let groups = match args {
        ["--resume", groups @ ..] => groups,
        groups => {
            if runs.exists() {
                std::fs::remove_dir_all(&runs)?;
            }
            groups
        }
    };
    let mut command = cargo_for_tests(&["test", "--test", "steps"]);
    command
        .args(["--", "provisioners::"])
        .envs(test::packer(workspace)?)
        .env("OAST_PACKER_RUNS", &runs)
        .env("OAST_PROVISIONERS", groups.join(","))
        .current_dir(&workspace.root);
    println!("record: Packer's logs are in {}", runs.display());
    run_to_completion(&mut command)
}
