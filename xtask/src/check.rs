//! `cargo xtask check`: the checks that CI requires before it runs tests.

use std::process::Command;
use std::time::Instant;

use anyhow::Result;

use crate::command::{cargo_command, display_command, in_ci, run_to_completion};
use crate::test;
use crate::tidy;
use crate::workspace::CargoWorkspace;

const CLIPPY: &str = "clippy --locked --workspace --all-targets --keep-going -- --deny warnings";
/// The advisory database changes by itself, so its verdict is not a property of a commit.
const ADVISORIES: &str = "the nightly workflow runs `cargo deny check advisories`";

#[derive(Debug, PartialEq, Eq)]
enum CheckOutcome {
    Passed,
    Failed,
    /// With the reason.
    NotChecked(String),
}

impl From<bool> for CheckOutcome {
    fn from(has_passed: bool) -> CheckOutcome {
        match has_passed {
            true => CheckOutcome::Passed,
            false => CheckOutcome::Failed,
        }
    }
}

/// Runs every check, even after a failure, and returns whether none failed.
pub fn run(workspace: &CargoWorkspace) -> Result<bool> {
    let steps: [(&str, &dyn Fn() -> Result<CheckOutcome>); 5] = [
        ("fmt", &|| cargo_step(workspace, "fmt --all --check")),
        ("tidy", &|| Ok(tidy::run(workspace)?.into())),
        ("workflows", &|| check_workflows(workspace)),
        ("lints", &|| cargo_step(workspace, CLIPPY)),
        ("advisories", &|| {
            Ok(CheckOutcome::NotChecked(ADVISORIES.to_owned()))
        }),
    ];
    let outcomes = steps.map(|(name, step)| {
        let began = Instant::now();
        let outcome = step().unwrap_or_else(|error| {
            println!("check: {name}: {error:#}");
            CheckOutcome::Failed
        });
        let seconds = began.elapsed().as_secs_f64();
        match &outcome {
            CheckOutcome::Passed => println!("check: {name}: ok ({seconds:.1} s)"),
            CheckOutcome::Failed => println!("check: {name}: FAILED ({seconds:.1} s)"),
            CheckOutcome::NotChecked(reason) => println!("check: {name}: not checked: {reason}"),
        }
        (name, outcome)
    });
    println!("check: {}", summarize_outcomes(&outcomes));
    Ok(outcomes
        .iter()
        .all(|(_, outcome)| *outcome != CheckOutcome::Failed))
}

fn summarize_outcomes(outcomes: &[(&str, CheckOutcome)]) -> String {
    let parts = outcomes.iter().map(|(name, outcome)| match outcome {
        CheckOutcome::Passed => format!("{name} ok"),
        CheckOutcome::Failed => format!("{name} FAILED"),
        CheckOutcome::NotChecked(_) => format!("{name} not checked"),
    });
    parts.collect::<Vec<_>>().join(", ")
}

fn cargo_step(workspace: &CargoWorkspace, args: &str) -> Result<CheckOutcome> {
    run_step(workspace, cargo_command().args(args.split_whitespace()))
}

fn run_step(workspace: &CargoWorkspace, command: &mut Command) -> Result<CheckOutcome> {
    println!("check: {}", display_command(command));
    Ok(run_to_completion(command.current_dir(&workspace.root))?.into())
}

/// Runs actionlint. Only CI fails if it cannot be installed.
fn check_workflows(workspace: &CargoWorkspace) -> Result<CheckOutcome> {
    match test::actionlint(workspace) {
        // The verdict must not depend on the linters that this machine happens to have.
        Ok(program) => run_step(
            workspace,
            Command::new(program).args(["-shellcheck=", "-pyflakes="]),
        ),
        Err(error) if in_ci() => Err(error),
        Err(error) => Ok(CheckOutcome::NotChecked(format!("{error:#}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_that_did_not_run_is_not_called_ok() {
        let skipped = CheckOutcome::NotChecked("no database".to_owned());
        let outcomes = [
            ("fmt", true.into()),
            ("lints", false.into()),
            ("advisories", skipped),
        ];
        assert_eq!(
            summarize_outcomes(&outcomes),
            "fmt ok, lints FAILED, advisories not checked"
        );
    }
}
