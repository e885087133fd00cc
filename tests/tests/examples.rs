//! The applications in `examples/`, each from its first push to a broken one.
//!
//! [`init`] deploys repositories with the files that `oast init` writes, and [`tutorial`] executes
//! docs/tutorial/production.md.

mod init;
mod sharing;
mod tutorial;

use anyhow::{Context, Result, ensure};
use oast_registry::testing::have_registry;
use oast_tests::examples::{Example, ExampleFarm, ExampleFleets, HEADING};
use oast_tests::traffic::Traffic;
use oast_tests::{database, http, need};

const CHANGED: &str = "All notes";
const NOTE: &str = "Buy hops";
const MIGRATION: (&str, &str) = (
    "migrations/002-welcome.sql",
    "INSERT INTO notes (body) VALUES ('Welcome');\n",
);

/// The farm, unless the machine lacks something.
async fn start_farm(test: &str) -> Result<Option<ExampleFarm>> {
    let has_servers = || {
        database::have_postgres(test) && need::have(have_registry(), "a registry's packages", test)
    };
    let Some(oast) = need::oast(test).filter(|_| has_servers()) else {
        return Ok(None);
    };
    let farm = ExampleFarm::start(ExampleFarm::plan(&oast), "").await?;
    Ok(Some(farm))
}

async fn scenario(example: Example) -> Result<()> {
    let Some(farm) = start_farm(&format!("the_{}_example", example.name())).await? else {
        return Ok(());
    };
    farm.farm.explain(play(&farm, example).await)?;
    farm.finish().await
}

async fn play(farm: &ExampleFarm, example: Example) -> Result<()> {
    farm.publish_base().await?;
    let app = farm.deploy(example, ExampleFleets::Both).await?;
    let (staging, production) = (app.staging.as_ref().context("staging")?, &app.production);
    let public = production.listen.to_string();
    app.expect_heading(production, HEADING).await?;
    let saved = http::post(&public, "/", &[], NOTE.as_bytes())?;
    ensure!(saved.status == 201, "{saved:?}");

    // A changed line and a migration arrive without a failed request, and the data stays.
    let traffic = Traffic::begin(&public, "/", 8);
    app.commit_heading(CHANGED)?;
    let commit = app.copy.commit("Add a migration", &[MIGRATION])?;
    app.push()?;
    let changed = farm.successful_run(&commit).await?;
    let tasks = &changed.tasks;
    ensure!(tasks.iter().any(|task| task.kind == "test"), "{tasks:?}");
    app.expect_heading(production, CHANGED).await?;
    let page = http::get(&public, "/")?.body;
    ensure!(page == format!("{CHANGED}\n{NOTE}\nWelcome\n"), "{page}");
    let page = http::get(&staging.listen.to_string(), "/")?.body;
    ensure!(page == format!("{CHANGED}\nWelcome\n"), "{page}");

    // Staging rejects a broken page, which production never gets.
    let commit = app.commit_broken_query()?;
    app.push()?;
    let broken = app.finished_run(&commit).await?;
    let results: Vec<&str> = (broken.fleets.iter().map(|fleet| fleet.result.as_str())).collect();
    ensure!(results == ["failed", "skipped"], "{broken:?}");
    ensure!(broken.fleets[0].reason.contains("500"), "{broken:?}");
    for fleet in [staging, production] {
        app.expect_heading(fleet, CHANGED).await?;
    }
    traffic.nobody_failed("the change and the broken version")?;
    // The base is the same for all examples.
    if matches!(example, Example::Go) {
        sharing::replace_the_base(farm, &app).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_php_example_is_deployed_changed_and_broken() -> Result<()> {
    scenario(Example::Php).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_node_example_is_deployed_changed_and_broken() -> Result<()> {
    scenario(Example::Node).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_go_example_is_deployed_changed_and_broken() -> Result<()> {
    scenario(Example::Go).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_java_example_is_deployed_changed_and_broken() -> Result<()> {
    scenario(Example::Java).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dockerfile_example_is_deployed_changed_and_broken() -> Result<()> {
    scenario(Example::Dockerfile).await
}
