//! `oast promote`, `approve` and `rollback` find their fleet, and refuse to guess among several.

use anyhow::{Context as _, Result, ensure};
use oast_tests::cli::Cli;
use oast_tests::farm::{Farm, START};
use oast_tests::released::{FLEET, IMAGE, TEAM};
use oast_tests::small;
use oast_tests::wait::{seen, until};

use super::{clone_repository, start_recorded_farm};

const NEXT: &str = "web-next";
/// The port of its listener, above the farm's first.
const NEXT_PORT: u16 = 12;
const POLICY: &str = "  rollout:
    gates: [{ approval: { when: before, allowRequester: true } }]
";

#[tokio::test(flavor = "multi_thread")]
async fn a_version_is_promoted_approved_and_rolled_back_without_naming_its_fleet() -> Result<()> {
    let test = "a_version_is_promoted_approved_and_rolled_back_without_naming_its_fleet";
    let Some(farm) = start_recorded_farm(test).await? else {
        return Ok(());
    };
    let (clone, cli) = clone_repository(&farm)?;
    farm.explain(release_and_return(&farm, &cli).await)?;
    drop(clone);
    farm.finish().await
}

async fn release_and_return(farm: &Farm, cli: &Cli) -> Result<()> {
    cli.good(&["operator", "version", "finalize"])?;
    farm.newest_version().await?;
    cli.good(&["rollout", "resume", FLEET])?;
    cli.good(&["watch", FLEET, "--exit-status"])?;
    let address = farm.ports().at(NEXT_PORT).to_string();
    let next = small::fleet(TEAM, NEXT, IMAGE, &address, 1);
    let next = next.replace("channel: stable", "channel: next") + POLICY;
    farm.apply(&next).await?;

    cli.good(&["promote", "web:2", NEXT, "--yes", "--detach"])?;
    await_approval(farm, NEXT).await?;
    cli.run(&["approve", "HEAD~1"])?
        .failed(5, &["no rollout of web:1 waits"])?;
    cli.run(&["approve"])?
        .failed(64, &["Approve web:2 on fleet web-next?"])?;
    cli.good(&["approve", "--yes"])?;
    cli.good(&["watch", NEXT, "--exit-status"])?;
    ensure!(farm.fleet(NEXT).await?.good == "web:2");
    farm.apply(&format!("{next}    after: {{ fleet: web-gone }}\n"))
        .await?;
    let checked = cli.run(&["doctor"])?.said();
    ensure!(checked.contains("until fleet web-gone"), "{checked}");
    // The policy now gives the fleets an order.
    farm.apply(&(next + "    after: { fleet: web-prod }\n"))
        .await?;
    let again = cli.good(&["promote", "--yes"])?;
    ensure!(
        again.contains("web-next is already running web:2"),
        "{again}"
    );

    let choices = ["`oast rollback web-next`", "`oast rollback web-prod`"];
    cli.run(&["rollback", "--yes"])?.failed(1, &choices)?;
    cli.run(&["rollback", "HEAD", "--yes"])?
        .failed(1, &choices)?;
    let rollout = farm.fleet(FLEET).await?.last_rollout;
    cli.good(&["rollback", &rollout, "--yes"])?;
    // Repeating it must not go further back.
    cli.run(&["rollback", &rollout, "--yes"])?
        .failed(5, &["no fleet can leave"])?;
    let versions = [farm.fleet(FLEET).await?.good, farm.fleet(NEXT).await?.good];
    ensure!(versions == ["web:1", "web:2"], "{versions:?}");
    an_approver_is_warned(farm, cli).await
}

async fn await_approval(farm: &Farm, fleet: &str) -> Result<()> {
    until("the rollout waits for its approval", START, async || {
        let waiting = farm.fleet(fleet).await?.waiting;
        let note = format!("{waiting:?}");
        Ok(seen(
            waiting.filter(|it| it.kind == "approval").map(drop),
            note,
        ))
    })
    .await
}

/// Each way to approve repeats the warnings of `oast rollout status`.
async fn an_approver_is_warned(farm: &Farm, cli: &Cli) -> Result<()> {
    for (port, words) in (NEXT_PORT + 1..).zip([&["approve"][..], &["rollout", "approve"]]) {
        let (name, address) = (format!("late-{port}"), farm.ports().at(port).to_string());
        let fleet = small::fleet(TEAM, &name, IMAGE, &address, 1);
        farm.apply(&(fleet.replace("channel: stable", "channel: next") + POLICY))
            .await?;
        cli.good(&["rollout", "start", &name, "web:2", "--yes", "--detach"])?;
        await_approval(farm, &name).await?;
        let status = cli.good(&["rollout", "status", &name])?;
        let warning = status.lines().find_map(|it| it.strip_prefix("Warning: "));
        let warning = format!("warning: {}", warning.with_context(|| status.clone())?);
        cli.run(&["approve"])?.failed(64, &[&warning])?;
        let done = cli.run(&[words, &[&name]].concat())?;
        ensure!(done.code == 0 && done.err.contains(&warning), "{done:?}");
    }
    Ok(())
}
