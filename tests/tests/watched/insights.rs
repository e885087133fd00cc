//! What the demo's four pushes leave behind for histories, comparisons, search and delivery metrics.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use oast_tests::quickstart::Quickstart;
use serde_json::Value;

/// Two disks are read and compared on a busy machine.
const DISK_DIFF_MAX: Duration = Duration::from_secs(90);

/// Checks each answer against what the demo did.
pub fn describe_the_demo(farm: &Quickstart) -> Result<()> {
    let cli = farm.cli()?.limit(DISK_DIFF_MAX);
    let json = |words: &[&str]| -> Result<Value> {
        let words = [words, &["-o", "json"][..]].concat();
        Ok(serde_json::from_str(&cli.good(&words)?)?)
    };

    let history = json(&["pipeline", "history", "web"])?;
    let runs = history["runs"].as_array().context("runs")?;
    let mut misses = runs
        .iter()
        .filter_map(|run| run["misses"][0]["reason"].as_str());
    ensure!(
        misses.any(|reason| reason.contains("file ") && reason.contains("changed since r-")),
        "no cache miss names a file: {history}"
    );

    // The layers must tell the same story as the disks.
    let paths = |diff: &Value| -> Result<Vec<String>> {
        let files = diff["files"].as_array().context("files")?.iter();
        Ok(files.map(|file| file["path"].to_string()).collect())
    };
    let comparison = json(&["compare", "web:1", "web:2"])?;
    let from_layers = paths(&comparison)?;
    let from_disks = paths(&json(&["image", "diff", "web:1", "web:2"])?)?;
    ensure!(
        !from_layers.is_empty() && from_layers.iter().all(|path| from_disks.contains(path)),
        "the layers differ in {from_layers:?}, the disks in {from_disks:?}"
    );

    let commit = comparison["from"]["commit"]["id"].as_str();
    let found = json(&["search", commit.context("a commit")?])?;
    ensure!(found["deployments"][0]["state"] == "superseded", "{found}");
    let found = json(&["search", "libc6"])?;
    ensure!(found["packages"][0]["fleet"] == "web-prod", "{found}");

    let metrics = json(&["fleet", "delivery", "web-prod"])?;
    let fleet = &metrics[0];
    ensure!(
        fleet["deployments"].as_u64() >= Some(2)
            && fleet["failedChanges"].as_u64() >= Some(1)
            && fleet["ageDays"] == 1
            && fleet["leadTimeMs"].is_u64()
            && fleet["timeToRestoreMs"].is_u64(),
        "{metrics}"
    );
    Ok(())
}
