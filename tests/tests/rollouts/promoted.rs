//! A version's way from one fleet to the next: order, promotion, the fleet's policy and an override.

use anyhow::{Context, Result, ensure};
use oast_tests::stage::Stage;

const TRIAL: &str = "web-trial";
const LIVE: &str = "web-live";
/// Where the two fleets listen, above the farm's first port.
const PORTS: [u16; 2] = [12, 13];
const STRATEGY: &str = "{ soak: 200ms, healthyDeadline: 2m }";
const GATE: &str = r#"http: { path: /, contains: "<h1>Oast</h1>" }"#;

/// Declares a fleet of one instance. `rest` holds further lines of its spec.
async fn declare(stage: &Stage, fleet: &str, port: u16, channel: &str, rest: &str) -> Result<()> {
    let address = stage.farm.ports().at(port);
    let document = format!(
        "apiVersion: oast/v1
kind: Fleet
name: {fleet}
spec:
  team: demo
  provider: local
  sets: [{{ name: a, count: 1 }}]
  listen: {address}
  serve: {{ port: 80 }}
  health: {{ http: {{ port: 80, path: /healthz }}, interval: 200ms }}
  drain: {{ timeout: 1s }}
  channel: {{ image: web, channel: {channel} }}
{rest}"
    );
    stage.farm.apply(&document).await
}

pub async fn play(stage: &Stage) -> Result<()> {
    stage.farm.newest_version().await?;
    declare(stage, TRIAL, PORTS[0], "candidate", "").await?;
    declare(stage, LIVE, PORTS[1], "live", "").await?;
    stage.aim(TRIAL, STRATEGY, &[GATE])?;
    let path = stage.copy.folder().join("oast.yaml");
    let first = std::fs::read_to_string(&path)?;
    let second = format!("  - fleet: {LIVE}\n    strategy: {STRATEGY}\n");
    std::fs::write(&path, first + &second)?;
    stage.change("20", "Oast")?;
    stage.cli.good(&["run"])?;
    let good = stage.fleet(LIVE).await?.good;

    stage.change("21", "broken")?;
    let run = stage.cli.run(&["run"])?;
    run.failed(1, &["web-trial failed, web-live skipped"])?;
    let rejecting = stage.fleet(TRIAL).await?;
    let broken = rejecting.barred.first().context("the rejected version")?;
    ensure!(stage.fleet(LIVE).await?.target == good);
    let plan = stage.cli.good(&["rollout", "plan", LIVE, broken])?;
    ensure!(plan.contains("`web-trial` rejected"), "{plan}");
    let promote = ["fleet", "promote", TRIAL, LIVE, "--yes"];
    let nothing = stage.cli.good(&promote)?;
    ensure!(
        nothing.contains(&format!("already running {good}")),
        "{nothing}"
    );

    // `oast run` uploads its files, which `after` never accepts.
    let policy = format!("  rollout: {{ after: {{ fleet: {TRIAL} }}, strategy: {STRATEGY} }}\n");
    declare(stage, LIVE, PORTS[1], "live", &policy).await?;
    stage.change("22", "Oast")?;
    stage.cli.run(&["run"])?.failed(1, &["uploaded files"])?;
    stage.cli.run(&promote)?.failed(4, &["uploaded files"])?;
    let overriding = [&promote[..], &["--override-policy", "a drill"]].concat();
    stage.cli.good(&overriding)?;
    let proven = stage.fleet(TRIAL).await?.good;
    stage.all_run(LIVE, &proven).await?;
    let audit = stage.cli.good(&["audit", "-o", "json"])?;
    for part in ["rollout policy added", "uploaded files", "a drill"] {
        ensure!(audit.contains(part), "`{part}` is not in {audit}");
    }
    a_rollback_is_remembered(stage, &good, &proven)?;
    a_retry_meets_the_policy(stage, &rejecting.last_rollout).await?;

    stage
        .cli
        .good(&["image", "revoke", broken, "--reason", "a flaw", "--yes"])?;
    // Both policies exclude it too, but an override would not help.
    for command in [
        &["rollout", "start", LIVE, broken][..],
        &["rollout", "start", LIVE, broken, "--yes"],
        &["rollout", "start", TRIAL, broken, "--yes"],
        &["rollout", "retry", &rejecting.last_rollout],
    ] {
        stage
            .cli
            .run(command)?
            .failed(1, &["was revoked", "a flaw"])?;
    }
    Ok(())
}

fn a_rollback_is_remembered(stage: &Stage, old: &str, new: &str) -> Result<()> {
    stage.cli.good(&[
        "rollout",
        "rollback",
        LIVE,
        "--reason",
        "too\nslow",
        "--yes",
    ])?;
    let status = stage.cli.good(&["status"])?;
    let note = format!("{LIVE} was rolled back to {old} by ");
    ensure!(
        status.contains(&note) && status.contains(r"too\nslow"),
        "{status}"
    );
    let plan = ["rollout", "plan", LIVE, new, "--override-policy", "a drill"];
    let plan = stage.cli.good(&plan)?;
    ensure!(plan.contains("rolled back on this fleet before"), "{plan}");
    Ok(())
}

async fn a_retry_meets_the_policy(stage: &Stage, rollout: &str) -> Result<()> {
    let policy =
        format!("  rollout: {{ sources: {{ branches: [main] }}, strategy: {STRATEGY} }}\n");
    declare(stage, TRIAL, PORTS[0], "candidate", &policy).await?;
    let retry = ["rollout", "retry", rollout];
    stage.cli.run(&retry)?.failed(4, &["upload"])?;
    // The override leaves the pipeline's gate, which rejects the version again.
    let overriding = [&retry[..], &["--override-policy", "a second try"]].concat();
    stage.cli.run(&overriding)?.failed(1, &["rolled back"])?;
    let audit = stage.cli.good(&["audit"])?;
    for part in [
        "overrode the policy and started a rollout of",
        "a second try",
    ] {
        ensure!(audit.contains(part), "`{part}` is not in {audit}");
    }
    Ok(())
}
