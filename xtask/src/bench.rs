//! `cargo xtask bench`: benchmarks with performance targets.

use anyhow::Result;

use crate::command::{cargo_command, display_command, run_to_completion};
use crate::workspace::{CargoProfile, CargoWorkspace};
use crate::{dist, test};

/// Measures the cost of a scheduling decision at the farm's design size.
pub fn measure_scheduling(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    run_cargo_bench(workspace, "schedule", args)
}

/// Compares the disk engine with third-party tools.
pub fn measure_bake(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    run_cargo_bench(workspace, "bake", args)
}

fn run_cargo_bench(workspace: &CargoWorkspace, name: &str, args: &[&str]) -> Result<bool> {
    let mut command = cargo_command();
    command
        // Build the whole workspace, so that features match those of every other release build.
        .args(["bench", "--locked", "--workspace", "--bench", name])
        .args(if args.is_empty() { &[] } else { &["--"][..] })
        .args(args)
        .current_dir(&workspace.root);
    println!("bench: {}", display_command(&command));
    run_to_completion(&mut command)
}

/// Measures one changed line of each example, from the push to a fleet, beside `buildah`.
pub fn measure_apps(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    let mut bench = build_bench(workspace, "apps")?;
    bench.envs(test::registry_variable(workspace)?);
    run_to_completion(bench.args(args))
}

/// Measures one changed line in a large tree, beside BuildKit.
pub fn measure_tree(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    run_farm_bench(workspace, "tree", args)
}

/// Measures what booting adds to a machine step.
pub fn measure_boot(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    run_farm_bench(workspace, "boot", args)
}

/// Measures the time from a push to a canary on the simulated Azure.
pub fn measure_canary(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    run_farm_bench(workspace, "canary", args)
}

/// Uses a farm from the Debian package for hours, and checks requests, messages and resources.
pub fn measure_endurance(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    test::provide_host_tools()?;
    let mut bench = build_bench(workspace, "endurance")?;
    // As in the tests, the package is only installed: `cargo xtask dist` judges its size.
    dist::run(workspace, &["--no-image", "--any-size"])?;
    bench.env("OAST_PACKAGE", dist::latest_debian_package(workspace)?);
    run_to_completion(bench.args(args))
}

/// Compares three members with well-known systems, in one run.
pub fn measure_coordinator(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    run_farm_bench(workspace, "coordinator", args)
}

/// Measures memory, restart and snapshot at the farm's design size.
pub fn measure_scale(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    run_farm_bench(workspace, "scale", args)
}

/// Measures task starts, a team's pages and memory on a farm of many teams.
pub fn measure_teams(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    run_farm_bench(workspace, "teams", args)
}

/// Memory of members after runs with many steps.
pub fn measure_memory(workspace: &CargoWorkspace) -> Result<bool> {
    run_farm_bench(workspace, "memory", &[])
}

/// Measures page load times in a real browser, and the cost of open pages to a member.
pub fn measure_pages(workspace: &CargoWorkspace) -> Result<bool> {
    let mut bench = build_bench(workspace, "pages")?;
    bench.env("OAST_TOOLS", test::browser_tools(workspace)?);
    run_to_completion(&mut bench)
}

/// Compares a rollout's duration with the time that its instances need anyway.
pub fn measure_rollout(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    run_farm_bench(workspace, "rollout", args)
}

/// Measures the cost of sending 10,000 lines per second to Log Analytics.
pub fn measure_log_shipping(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    run_cargo_bench(workspace, "ship", args)
}

/// Measures the store with a distant account and a distant worker.
pub fn measure_store(workspace: &CargoWorkspace, args: &[&str]) -> Result<bool> {
    run_farm_bench(workspace, "store", args)
}

/// Uploads a 4 GiB image with 600 MiB of data to Microsoft's emulator and compares that with a
/// plain transfer of the same bytes. Also runs an upload that is killed midway.
pub fn measure_upload(workspace: &CargoWorkspace) -> Result<bool> {
    let mut command = cargo_command();
    command
        .args(["test", "--release", "--locked", "--workspace"])
        .args(["--test", "azurite", "--", "--nocapture"])
        .arg("--test-threads=1")
        .envs([("OAST_UPLOAD_MIB", "4096"), ("OAST_UPLOAD_DATA_MIB", "600")])
        .env("OAST_AZURITE", test::azurite(workspace)?)
        .current_dir(&workspace.root);
    println!("bench: {}", display_command(&command));
    run_to_completion(&mut command)
}

fn run_farm_bench(workspace: &CargoWorkspace, what: &str, args: &[&str]) -> Result<bool> {
    run_to_completion(build_bench(workspace, what)?.args(args))
}

/// Builds the benchmark, and `oast` as it is built for production.
fn build_bench(workspace: &CargoWorkspace, what: &str) -> Result<std::process::Command> {
    let folder = workspace.build_binaries(CargoProfile::Release, &["oast", "oast-bench"])?;
    let mut bench = std::process::Command::new(folder.join("oast-bench"));
    bench.arg(what).arg("--oast").arg(folder.join("oast"));
    Ok(bench)
}
