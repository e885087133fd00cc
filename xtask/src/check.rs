//! `cargo xtask check`: the checks that CI requires before it runs tests.

use std::time::Instant;

use anyhow::Result;

use crate::command::{capture_stdout, cargo_command, display_command, run_to_completion};
use crate::test;
use crate::tidy;
use crate::workspace::CargoWorkspace;

/// Runs every check, even after a failure, and returns whether all passed.
pub fn run(workspace: &CargoWorkspace) -> Result<bool> {
    let steps: [(&str, &dyn Fn() -> Result<bool>); 4] = [
        ("fmt", &|| cargo_step(workspace, "fmt --all --check")),
        ("tidy", &|| tidy::run(workspace)),
        ("lints", &|| test::lint(workspace)),
        ("advisories", &|| check_advisories(workspace)),
    ];
    let mut failed = Vec::new();
    for (name, step) in steps {
        let began = Instant::now();
        let result = step();
        let seconds = began.elapsed().as_secs_f64();
        match result {
            Ok(true) => println!("check: {name}: ok ({seconds:.1} s)"),
            Ok(false) => println!("check: {name}: FAILED ({seconds:.1} s)"),
            Err(ref error) => println!("check: {name}: FAILED: {error:#}"),
        }
        if !matches!(result, Ok(true)) {
            failed.push(name);
        }
    }
    match failed.is_empty() {
        true => println!("check: all {} ok", steps.len()),
        false => println!("check: FAILED: {}", failed.join(", ")),
    }
    Ok(failed.is_empty())
}

fn cargo_step(workspace: &CargoWorkspace, args: &str) -> Result<bool> {
    let mut command = cargo_command();
    command
        .args(args.split_whitespace())
        .current_dir(&workspace.root);
    println!("check: {}", display_command(&command));
    run_to_completion(&mut command)
}

/// Checks for known vulnerabilities, if cargo-deny is installed.
///
/// `tidy` checks licences, duplicates and sources from the same deny.toml, so those rules apply on
/// every machine. The advisory database changes independently of our commits and must be
/// downloaded, so its verdict is not a property of a commit. A missing cargo-deny is therefore
/// reported but is not a failure.
fn check_advisories(workspace: &CargoWorkspace) -> Result<bool> {
    if capture_stdout(cargo_command().args(["deny", "--version"])).is_err() {
        println!("check: advisories: cargo-deny is not installed; get it with");
        println!("check:   cargo install --locked cargo-deny && cargo deny check");
        return Ok(true);
    }
    cargo_step(workspace, "deny check")
}
