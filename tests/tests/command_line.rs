//! The command line on the recorded farm of release 0.1.1, whose IDs and times are fixed. It has a
//! successful, a failed and a cancelled run, and a paused rollout.

mod everyday;
mod help_examples;
mod snapshots;

use anyhow::{Result, ensure};
use oast_tests::cli::Cli;
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::git::Copy;
use oast_tests::need;
use oast_tests::released::{COUNT, FLEET, IMAGE, TEAM, V0_1_1};
use oast_tests::wait::{seen, until};

use crate::released::{KEEP, lay_out};

/// A resource that the farm does not have.
const RESOURCES: &str =
    "apiVersion: oast/v1\nkind: Repository\nname: app\nspec: { team: demo, url: \"farm:app\" }\n";

#[tokio::test(flavor = "multi_thread")]
async fn the_most_used_commands_print_their_snapshots_at_80_columns() -> Result<()> {
    let test = "the_most_used_commands_print_their_snapshots_at_80_columns";
    let Some(farm) = start_recorded_farm(test).await? else {
        return Ok(());
    };
    let (clone, cli) = clone_repository(&farm)?;
    let mistake = "FROM debian:12\nCOPPY app /app\n";
    std::fs::write(clone.folder().join("typo.Dockerfile"), mistake)?;
    farm.explain(snapshots::compare(&cli))?;
    drop(clone);
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_example_in_the_help_runs() -> Result<()> {
    let Some(farm) = start_recorded_farm("every_example_in_the_help_runs").await? else {
        return Ok(());
    };
    let (clone, cli) = clone_repository(&farm)?;
    let result = help_examples::run_all(&farm, &cli, clone.folder()).await;
    farm.explain(result)?;
    farm.finish().await
}

async fn start_recorded_farm(test: &str) -> Result<Option<Farm>> {
    let Some(oast) = need::oast(test) else {
        return Ok(None);
    };
    let plan = Plan::new(&oast).found(|folder, ports| lay_out(V0_1_1, folder, ports));
    let plan = plan.member_extra(KEEP).cloud();
    let capabilities = ["source", "bake", "test", "publish", "batch"];
    let farm = plan.worker(&capabilities).start().await?;
    let serving = until("all instances serve", START, async || {
        let fleet = farm.fleet(FLEET).await?;
        Ok(seen(
            (fleet.serving == COUNT).then_some(()),
            format!("{fleet:?}"),
        ))
    });
    farm.explain(serving.await)?;
    Ok(Some(farm))
}

/// A clone of the farm's repository, and the command line in it.
fn clone_repository(farm: &Farm) -> Result<(Copy, Cli)> {
    let clone = Copy::new()?;
    clone.pull(farm, 1, IMAGE)?;
    ensure!(
        clone.folder().join("oast.yaml").exists(),
        "nothing was pulled"
    );
    std::fs::write(clone.folder().join("farm.yaml"), RESOURCES)?;
    let cli = farm.cli().env("OAST_TEAM", TEAM).at(clone.folder());
    Ok((clone, cli.typed("a secret\n")))
}

/// Splits a command line at spaces outside double quotes, and drops the leading `oast`.
fn split_arguments(line: &str) -> Vec<&str> {
    let parts = line.split('"').enumerate();
    let words = parts.flat_map(|(index, part)| match index % 2 {
        0 => part.split_whitespace().collect(),
        _ => vec![part],
    });
    words.skip(1).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_is_suggested_only_while_it_can_start() -> Result<()> {
    let Some(farm) = start_recorded_farm("a_retry_is_suggested_only_while_it_can_start").await?
    else {
        return Ok(());
    };
    let cli = farm.cli();
    cli.run(&["rollout", "abort", FLEET, "--yes"])?;
    let suggested = until("a retry is suggested", START, async || {
        let shown = cli.run(&["fleet", "show", FLEET])?.said();
        Ok(seen(
            shown.contains("oast rollout retry").then_some(()),
            shown,
        ))
    });
    farm.explain(suggested.await)?;
    cli.run(&["image", "revoke", "web:2", "--reason", "a flaw", "--yes"])?;
    let shown = cli.run(&["fleet", "show", FLEET])?.said();
    ensure!(
        shown.contains("rolled back") && !shown.contains("oast rollout retry"),
        "{shown}"
    );
    farm.finish().await
}
