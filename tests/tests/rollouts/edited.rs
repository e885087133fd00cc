//! A fleet's check, port and sets change under load, with a broken and a slow version.

use anyhow::{Result, ensure};
use oast_tests::farm::Plan;
use oast_tests::need;
use oast_tests::stage::{LONG, Stage};
use oast_tests::traffic::Traffic;
use oast_tests::wait::{seen, until};

const FLEET: &str = "web-edited";
const STRATEGY: &str = "{ soak: 200ms, healthyDeadline: 25s }";
const SET_A: &str = "{ name: a, count: 2 }";
const SET_B: &str = "{ name: b, count: 2 }";

async fn declare(stage: &Stage, sets: &str, port: u16, path: &str) -> Result<()> {
    let address = stage.farm.ports().at(11);
    let document = format!(
        "apiVersion: oast/v1
kind: Fleet
name: {FLEET}
spec:
  team: demo
  provider: local
  sets: [{sets}]
  listen: {address}
  serve: {{ port: {port} }}
  health: {{ http: {{ port: {port}, path: {path} }}, interval: 200ms, timeout: 10s }}
  drain: {{ timeout: 2s }}
  channel: {{ image: web, channel: candidate }}
"
    );
    stage.farm.apply(&document).await
}

fn replace_in(stage: &Stage, file: &str, old: &str, new: &str) -> Result<()> {
    let path = stage.copy.folder().join(file);
    let text = std::fs::read_to_string(&path)?;
    ensure!(text.contains(old), "{file} has no `{old}`");
    Ok(std::fs::write(path, text.replace(old, new))?)
}

async fn until_instances(stage: &Stage, expected: &str) -> Result<()> {
    until(expected, LONG, async || {
        let all = stage.fleet(FLEET).await?.instances.into_iter();
        let shown: Vec<String> = all
            .map(|one| format!("{} {}", one.name, one.condition))
            .collect();
        let shown = shown.join(", ");
        Ok(seen((shown == expected).then_some(()), shown))
    })
    .await
}

async fn play(stage: &Stage) -> Result<()> {
    stage.farm.newest_version().await?;
    declare(stage, SET_A, 80, "/healthz").await?;
    stage.aim(FLEET, STRATEGY, &[])?;
    stage.change("1", "Oast")?;
    stage.cli.good(&["run"])?;
    let people = Traffic::begin(&stage.farm.ports().at(11).to_string(), "/version", 50);

    declare(stage, SET_A, 81, "/ready").await?;
    stage.change("2", "Oast")?;
    stage
        .cli
        .run(&["run"])?
        .failed(1, &["rolled back to web:1"])?;
    people.nobody_failed("a new check that the version fails")?;

    replace_in(stage, "web/nginx/site.conf", "listen 80", "listen 81")?;
    replace_in(stage, "web/nginx/site.conf", "/healthz", "/ready")?;
    replace_in(stage, "oast.yaml", "port: 80", "port: 81")?;
    replace_in(
        stage,
        "web/units/web-banner.service",
        "ExecStart=",
        "ExecStartPre=/bin/sleep 3\nExecStart=",
    )?;
    stage.change("3", "Oast")?;
    stage.cli.good(&["run"])?;
    people.nobody_failed("a slow version with another port and path")?;

    stage.cli.good(&["rollout", "rollback", FLEET, "--yes"])?;
    stage.all_run(FLEET, "web:1").await?;
    people.nobody_failed("the rollback to the old port and path")?;

    declare(stage, SET_B, 81, "/ready").await?;
    until_instances(stage, "b-0 serving, b-1 serving, a-0 drained, a-1 drained").await?;
    let found = stage.cli.good(&["image", "instances", "web:1"])?;
    ensure!(found.contains("a-0"), "{found}");
    declare(
        stage,
        &format!("{SET_B}, {{ name: a, count: 0 }}"),
        81,
        "/ready",
    )
    .await?;
    until_instances(stage, "b-0 serving, b-1 serving").await?;
    people.nobody_failed("a renamed set")?;
    ensure!(people.end().0 > 0, "no request was sent");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_edit_of_a_fleet_fails_a_request() -> Result<()> {
    let Some(oast) = need::oast("no_edit_of_a_fleet_fails_a_request") else {
        return Ok(());
    };
    let stage = Stage::with_plan(Plan::new(&oast).members(1).shared_base()).await?;
    stage.farm.explain(play(&stage).await)?;
    stage.farm.finish().await
}
