//! `cargo xtask fuzz [SECONDS] [TARGET..]`: runs each fuzz target for a while on the stable
//! toolchain.
//!
//! `cargo fuzz` needs nightly for its sanitizers. Those find memory errors, and the decoders have
//! no unsafe code. libFuzzer alone finds panics, infinite loops and unbounded memory growth, and
//! needs only coverage instrumentation, which the stable compiler supports. Each target's seed
//! corpus comes from a test that always runs (`coordinator/tests/decoders.rs`).

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{cargo_command, display_command, run_to_completion};
use crate::test::compile::cargo_for_tests;
use crate::workspace::CargoWorkspace;

/// Default run time per target.
const SECONDS: u64 = 60;
/// Maximum input length. A decoder handles long inputs in the same way as short ones.
const LENGTH: u32 = 64 << 10;
/// The memory limit in MiB, which no input of that length justifies exceeding.
const MEMORY_MIB: u32 = 1024;
/// Flags for the coverage instrumentation that libFuzzer needs.
const COVERAGE: &str = "--cfg fuzzing -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=4 -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares \
    -Cdebug-assertions -Copt-level=1";

/// Builds the targets, runs them in sequence, and reports those that found a bug.
pub fn run(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    let (seconds, selected_targets) = match args {
        [first, rest @ ..] if first.parse::<u64>().is_ok() => (first.parse()?, rest),
        names => (SECONDS, names),
    };
    let folder = workspace.root.join("tests/fuzz");
    let all = list_targets(&folder.join("fuzz_targets"))?;
    for name in selected_targets {
        ensure!(
            all.iter().any(|known| known == name),
            "no target {name}: {all:?}"
        );
    }
    let target = workspace.target.join("fuzz");
    if !write_corpora(workspace, &folder)? || !build_targets(&folder, &target)? {
        return Ok(false);
    }
    let platform = target_triple();
    let mut failed_targets = Vec::new();
    for name in all
        .iter()
        .filter(|name| selected_targets.is_empty() || selected_targets.contains(&name.as_str()))
    {
        let mut command = Command::new(target.join(&platform).join("debug").join(name));
        command
            .arg(folder.join("corpus").join(name))
            .arg(format!("-max_total_time={seconds}"))
            .arg(format!("-max_len={LENGTH}"))
            .arg(format!("-rss_limit_mb={MEMORY_MIB}"))
            .arg(format!(
                "-artifact_prefix={}/artifacts/{name}-",
                folder.display()
            ))
            .args(["-timeout=5", "-print_final_stats=1", "-verbosity=0"])
            .current_dir(&folder);
        println!("fuzz: {name}: {seconds} s");
        if !run_to_completion(&mut command)? {
            failed_targets.push(name);
        }
    }
    match failed_targets.is_empty() {
        true => println!("fuzz: nothing was found"),
        false => {
            println!("fuzz: {failed_targets:?} FAILED; the inputs are in tests/fuzz/artifacts")
        }
    }
    Ok(failed_targets.is_empty())
}

fn list_targets(folder: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).context("list the fuzz targets")? {
        let path = entry?.path();
        names.extend(
            path.file_stem()
                .map(|stem| stem.to_string_lossy().into_owned()),
        );
    }
    names.sort();
    Ok(names)
}

/// The explicit target triple, which keeps build scripts, which run immediately, from being
/// instrumented.
fn target_triple() -> String {
    format!("{}-unknown-linux-gnu", std::env::consts::ARCH)
}

/// Writes each target's seed corpus.
fn write_corpora(workspace: &CargoWorkspace, folder: &Path) -> Result<bool> {
    fs::create_dir_all(folder.join("artifacts"))?;
    add_templates_to_corpus(
        &workspace.root.join("crates/packer/testdata"),
        &folder.join("corpus/packer_template"),
    )?;
    let corpus = folder.join("corpus/dockerfile");
    fs::create_dir_all(&corpus)?;
    for entry in fs::read_dir(workspace.root.join("crates/dockerfile/testdata"))? {
        let entry = entry?;
        fs::copy(entry.path(), corpus.join(entry.file_name()))?;
    }
    // Use the farm's own dependency versions, not newer ones.
    fs::copy(workspace.root.join("Cargo.lock"), folder.join("Cargo.lock"))?;
    // Reuse the build of `cargo xtask test`.
    let mut command = cargo_for_tests(&["test"]);
    command
        .args([
            "--test",
            "decoders",
            "every_decoder_accepts_its_valid_inputs",
        ])
        .env("OAST_CORPUS", folder.join("corpus"))
        .current_dir(&workspace.root);
    println!("fuzz: {}", display_command(&command));
    run_to_completion(&mut command)
}

/// Adds the templates from the Packer tests to a corpus, each prefixed with a byte that gives its
/// format.
fn add_templates_to_corpus(from: &Path, corpus: &Path) -> Result<()> {
    fs::create_dir_all(corpus)?;
    for entry in fs::read_dir(from).context("list the templates")? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default();
        let form = match path.extension().and_then(|end| end.to_str()) {
            _ if path.is_dir() => {
                add_templates_to_corpus(&path, corpus)?;
                continue;
            }
            Some("hcl") => 1,
            Some("json") => 0,
            _ => continue,
        };
        let input = [vec![form], fs::read(&path)?].concat();
        fs::write(corpus.join(name), input)?;
    }
    Ok(())
}

fn build_targets(folder: &Path, target: &Path) -> Result<bool> {
    let mut command = cargo_command();
    command
        .args([
            "build",
            "--bins",
            "--target",
            &target_triple(),
            "--target-dir",
        ])
        .arg(target)
        .env("RUSTFLAGS", COVERAGE)
        .current_dir(folder);
    println!("fuzz: {}", display_command(&command));
    run_to_completion(&mut command)
}
