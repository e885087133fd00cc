//! Two copies of a farm never use one container together.

use anyhow::{Result, ensure};
use oast_tests::account::TestAccount;
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::need;
use oast_tests::wait::{seen, until};

use super::{backup, config, json, restore_members};

const COLLECT: [&str; 4] = ["operator", "store", "collect", "--yes"];

#[tokio::test(flavor = "multi_thread")]
async fn the_former_owner_of_a_container_stops_writing_and_collecting() -> Result<()> {
    let Some(oast) = need::oast("the_former_owner_of_a_container_stops") else {
        return Ok(());
    };
    let account = TestAccount::simulated()?;
    let plan = || Plan::new(&oast).members(1).account(&account);
    let original = plan().start().await?;
    let copy = plan().replacing(&original).spawn().await?;
    original.explain(copy.explain(play(&original, &copy).await))?;
    copy.finish().await?;
    original.finish().await
}

async fn play(original: &Farm, copy: &Farm) -> Result<()> {
    let (dir, cli) = (original.folder().join("backup"), original.cli());
    until("a backup", START, async || {
        let made = backup(&cli, "create", &dir, &["-o", "json"])?;
        let said = made.said();
        Ok(seen(json(made).ok(), said))
    })
    .await?;
    restore_members(copy, &dir, &["--yes"])?;
    copy.resume().await?;
    let without_workers = copy.cli().run(&["operator", "reconcile", "--yes"])?;
    without_workers.failed(1, &["stays on hold", "--allow-missing"])?;
    copy.cli()
        .good(&["operator", "reconcile", "--allow-missing", "--yes"])?;
    has_lost_the_container(original).await?;
    copy.api(1)?.upload(&[("a", "b")]).await?;

    let accepted = cli.run(&["operator", "store", "accept", "--yes"])?;
    accepted.failed(1, &["owns it", "oast operator store take-over"])?;
    let said = cli.good(&["operator", "store", "take-over", "--yes"])?;
    ensure!(said.contains("Took over"), "{said}");
    original.store_is("ready").await?;
    original.api(1)?.upload(&[("c", "d")]).await?;
    has_lost_the_container(copy).await?;
    until("the audit record", START, async || {
        let log = cli.good(&["audit", "export"])?;
        Ok(seen(log.contains("took over").then_some(()), log))
    })
    .await
}

async fn has_lost_the_container(farm: &Farm) -> Result<()> {
    let collected = farm.cli().run(&COLLECT)?;
    let is_refused = collected.code != 0 && collected.said().contains("owns it");
    ensure!(is_refused, "{collected:?}");
    let uploaded = farm.api(1)?.upload(&[("e", "f")]).await;
    ensure!(uploaded.is_err(), "the former owner has written");
    farm.store_is("foreign").await?;
    let doctor = farm.cli().run(&["doctor", "--config", &config(farm, 1)])?;
    ensure!(doctor.said().contains("owns it"), "{doctor:?}");
    Ok(())
}
