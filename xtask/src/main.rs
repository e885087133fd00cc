//! `cargo xtask`: the repository's own checks and its test run.
//!
//! - `check`: CI's static checks: format, clippy, tidy, dependencies.
//! - `test`: the README's test command: prepares the machine, runs suites, prints totals.
//! - `explore`: runs the random tests with new seeds.
//! - `record`: regenerates the recorded log and files after a change to replicated state.
//! - `upgrade`: upgrades a running farm of each release under load (see `upgrade.rs`).
//! - `fuzz`: runs the fuzz targets for a limited time, with the stable toolchain.
//! - `needs`: only prepares the machine, as `test` does.
//! - `bench`: benchmarks with performance targets.
//! - `sim`: runs the farm simulation, with seeds and planted bugs (see `sim.rs`).
//! - `dashboards`: generates the Grafana dashboards (see `dashboards.rs`).
//! - `tidy`: checks this repository's own rules (see `tidy.rs`).
//!
//! This crate is deliberately lightweight, because it is compiled before anything else can be
//! checked.

#![allow(
    clippy::disallowed_macros,
    reason = "this program's output is its purpose"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "it runs before and outside the daemons' plumbing"
)]

use std::process::ExitCode;

mod bench;
mod check;
mod command;
mod dashboards;
mod dist;
mod explore;
mod fuzz;
mod pictures;
mod problem;
mod record;
mod reference;
mod sim;
mod test;
mod tidy;
mod upgrade;
mod workspace;

const USAGE: &str = "usage: cargo xtask COMMAND

  check            format, clippy, workflows, tidy and dependency rules
  test [NAME..]    the suites of tier 1 (tests/suites.toml), or the named suites, crates
                   (such as oast-model) or tests; it builds only what they need
    --tier N       the suites of that tier; CI runs tiers 1 and 2
    --all          all tiers; --rest leaves tier 1 out
    --full         all tiers, or the named suites, at full length instead of their samples
    --seed N       replay one seed of the simulation, or of the named tests
    --resume       do not repeat the suites that have passed on the same files
    --start-within SECONDS
                   start no suite after this time; those that are left count as failed
  test --list      the suites with their tiers and expected seconds
  test --record-times
                   write the last measured seconds into tests/suites.toml
  explore [--seeds N]
                   the random tests with new seeds, N (1000) of them in the simulation
  record           regenerate the recorded log and files (CONTRIBUTING says when)
  record packer [--resume] [GROUP..]
                   run the provisioner cases with Packer in QEMU, record its files, and compare Oast's
  record farm      record a small farm of the newest release, which every test run opens
  upgrade          upgrade a running farm of each release under load, and count everything;
                   both: --from COMMIT selects one version, --old BINARY one that is built
  fuzz [SECONDS] [TARGET..]
                   each fuzz target, 60 s unless said otherwise
  needs            only install what the suites need
  bench coordinator [--seconds N] [--rounds N] [--clients N,N..]
                   three members beside three etcd servers and PostgreSQL with two standbys
  bench apps [--rounds N] [--example NAME]..
                   one changed line of each example, from the push to a fleet, beside buildah
  bench bake [--rounds N] [--short]
                   the disk engine beside mmdebstrap and mkosi; --short leaves 50 versions and 8 bakes at once out
  bench bakes      bakes beside those of the newest release; --rounds N (10), --from, --old
  bench boot       what booting adds to a machine step; --rounds N
  bench canary     from a push to a canary on the simulated Azure, in real time; needs root; --rounds N
  bench endurance [--minutes N] [--seed N]
                   120 minutes of pushes, faults, rollbacks and kills on an installed farm; needs root
  bench tree       one changed line in 20,000 files, beside BuildKit; needs Docker; --rounds N
  bench memory     memory of members after 10 runs of 400 steps
  bench pages      pages in a real browser, and what open ones cost, also with 10,000 runs and 200 fleets
  bench rollout    a rollout of twenty instances beside what they take anyway; --rounds N
  bench teams      50 teams with 20,000 instances, and a tenth: task starts, pages, memory; or --teams N
  bench scale      100,000 open tasks and 2,000 workers: memory, snapshot, restart
  bench schedule   what a scheduling decision costs; --quick leaves the long history out
  bench ship       what telling Log Analytics of 10,000 lines a second costs; SECONDS (20)
  bench store      an account and a worker far away; --only account|far|collection, --rounds N
  bench upload     an image of 4 GiB to Microsoft's emulator of blobs
  dist [--binary FILE] [--any-size] [--image | --no-image]
                   what people install: a tarball, a Debian package, a container image
  dashboards       regenerate deploy/grafana/dashboards
  pictures         regenerate docs/pictures from the suite `stories`
  reference        write docs/reference/configuration.md and docs/reference/keys.md
  tidy             only the repository's own rules
  sim [OPTION..]   the farm simulated from many seeds; --seeds N, --from SEED, --seed S for one
                   (with --trace), --bugs for the table of planted bugs

With CI=true, a skipped test fails the run.";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = workspace::CargoWorkspace::find().and_then(|workspace| match words.as_slice() {
        ["check"] => check::run(&workspace),
        ["test", args @ ..] => test::run(&workspace, args),
        ["explore", args @ ..] => explore::run(&workspace, args),
        ["record"] => record::run(&workspace),
        ["record", "farm", args @ ..] => upgrade::record_farm(&workspace, args),
        ["record", "packer", args @ ..] => record::record_packer_cases(&workspace, args),
        ["upgrade", args @ ..] => upgrade::run(&workspace, args),
        ["fuzz", args @ ..] => fuzz::run(&workspace, args),
        ["needs"] => test::needs(&workspace),
        ["bench", "coordinator", args @ ..] => bench::measure_coordinator(&workspace, args),
        ["bench", "tree", args @ ..] => bench::measure_tree(&workspace, args),
        ["bench", "apps", args @ ..] => bench::measure_apps(&workspace, args),
        ["bench", "bake", args @ ..] => bench::measure_bake(&workspace, args),
        ["bench", "bakes", args @ ..] => upgrade::compare_bakes(&workspace, args),
        ["bench", "boot", args @ ..] => bench::measure_boot(&workspace, args),
        ["bench", "canary", args @ ..] => bench::measure_canary(&workspace, args),
        ["bench", "endurance", args @ ..] => bench::measure_endurance(&workspace, args),
        ["bench", "memory"] => bench::measure_memory(&workspace),
        ["bench", "pages"] => bench::measure_pages(&workspace),
        ["bench", "rollout", args @ ..] => bench::measure_rollout(&workspace, args),
        ["bench", "scale"] => bench::measure_scale(&workspace, &[]),
        ["bench", "schedule", args @ ..] => bench::measure_scheduling(&workspace, args),
        ["bench", "ship", args @ ..] => bench::measure_log_shipping(&workspace, args),
        ["bench", "teams", args @ ..] => bench::measure_teams(&workspace, args),
        ["bench", "store", args @ ..] => bench::measure_store(&workspace, args),
        ["bench", "upload"] => bench::measure_upload(&workspace),
        ["dist", args @ ..] => dist::run(&workspace, args),
        ["dashboards"] => dashboards::write_dashboards(&workspace),
        ["pictures"] => pictures::run(&workspace),
        ["reference"] => reference::write_pages(&workspace),
        ["tidy"] => tidy::run(&workspace),
        ["sim", args @ ..] => sim::run(&workspace, args),
        _ => {
            eprintln!("{USAGE}");
            Ok(false)
        }
    });
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}
