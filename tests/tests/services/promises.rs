//! The acts of the story that check `docs/reference/rollouts.md` on both providers.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use oast_proto::v1::GetFleetRequest;
use oast_tests::api::{Api, call};
use oast_tests::http;
use oast_tests::wait::{seen, until};
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::shop::{PRODUCTION, RUN, Shop, expect};
use super::story::{TITLE, clients};

/// The queue workers of production, each of which keeps a connection.
const CONSUMERS: &str = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop-prod'";

/// Asks the instances in rotation, and ends when fewer than two of the three answer. The list can be
/// older than the answers, so that must happen twice in a row.
async fn until_shortfall(api: Api) -> Result<()> {
    let mut was_short = false;
    loop {
        let request = GetFleetRequest {
            fleet: PRODUCTION.to_owned(),
        };
        let all = api
            .fleets()
            .get_fleet(call(request))
            .await?
            .into_inner()
            .instances;
        let answers = |address: &str| http::get(address, "/").is_ok_and(|one| one.status == 200);
        let count = block_in_place(|| {
            all.iter()
                .filter(|one| one.in_rotation && answers(&one.direct))
                .count()
        });
        ensure!(count >= 2 || !was_short, "only {count} answered: {all:?}");
        was_short = count < 2;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// The check, the metrics endpoint and the connections move, first with a broken release and then
/// with a slow one. A rollback restores them.
pub(super) async fn changed_release_keys(shop: &Shop<'_>) -> Result<()> {
    let (traffic, watch) = (
        clients(shop),
        tokio::spawn(until_shortfall(shop.farm.api(1)?)),
    );
    let mut before = Value::Null;
    let (phase, shown) = shop
        .roll_out(PRODUCTION, |keys| {
            before = keys.clone();
            keys["rollout"]["strategy"]["maxUnavailable"] = json!(1);
            keys["health"]["http"]["path"] = json!("/ready");
            keys["metrics"]["path"] = json!("/counters");
            if let Some(connect) = keys.pointer_mut("/local/connect") {
                *connect = json!({"5433": connect["5432"]});
            }
            keys["settings"]["env"]["HEALTH"] = json!("/ready");
            keys["settings"]["env"]["FAULT"] = json!("crash");
        })
        .await?;
    ensure!(phase == "rolled_back", "{shown}");
    shop.expect_title("/database", TITLE).await?;

    let slow = |keys: &mut Value| keys["settings"]["env"]["FAULT"] = json!("slow");
    let (phase, shown) = shop.roll_out(PRODUCTION, slow).await?;
    ensure!(phase == "succeeded", "{shown}");
    expect(&shown, &["/healthz", "/ready", "/counters"])?;
    for address in shop.serving(PRODUCTION, 3).await? {
        let is_connected = http::get(&address, "/database")?.status == 200;
        ensure!(is_connected == shop.site.local.is_null(), "{address}");
    }

    shop.oast(&format!("rollout rollback {PRODUCTION} --yes"))?;
    shop.expect_title("/healthz", TITLE).await?;
    shop.expect_title("/database", TITLE).await?;
    watch.abort();
    if let Ok(ended) = watch.await {
        bail!("{ended:?}");
    }
    shop.change(PRODUCTION, |keys| *keys = before)?;
    traffic.map_or(Ok(()), |traffic| {
        traffic.nobody_failed("changed release keys")
    })
}

/// A canary fails its gate, and later its health check, while it awaits approval. Each time it stands
/// by, with its queue worker stopped.
pub(super) async fn late_failure(shop: &Shop<'_>) -> Result<()> {
    let mut before = Value::Null;
    shop.change(PRODUCTION, |keys| {
        before = keys.clone();
        keys["services"] = json!(["web", "queue"]);
        keys["rollout"]["onFailure"] = json!("pause");
        keys["rollout"]["gates"] = json!([{"http": {"path": "/"}}, {"approval": {}}]);
    })?;
    for path in ["/", "/healthz"] {
        shop.farm
            .rollout(PRODUCTION, "a canary that has passed", |open| {
                open.waiting
                    .as_ref()
                    .is_some_and(|wait| wait.kind == "approval")
            })
            .await?;
        shop.until_rows(CONSUMERS, "1").await?;
        let canary = shop.serving(PRODUCTION, 3).await?.remove(0);
        http::get(&canary, &format!("/fail?{path}"))?;
        let began = Instant::now();
        let paused = shop
            .farm
            .rollout(PRODUCTION, "a pause", |open| open.phase == "paused")
            .await?;
        println!(
            "from a failure of {path} to the pause: {:.1?}",
            began.elapsed()
        );
        shop.until_rows(CONSUMERS, "0").await?;
        http::get(&canary, "/fail")?;
        until("a canary on standby, with evidence", RUN / 5, async || {
            let all = shop.farm.fleet(PRODUCTION).await?.instances;
            let shown = shop.oast(&format!("rollout show {}", paused.id))?;
            let is_held = all[0].condition == "drained" && shown.starts_with("Instance ");
            Ok(seen(is_held.then_some(()), format!("{all:?}\n{shown}")))
        })
        .await?;
        shop.oast(&format!("rollout resume {PRODUCTION}"))?;
    }
    shop.oast(&format!("rollout rollback {PRODUCTION} --yes"))?;
    shop.change(PRODUCTION, |keys| *keys = before).map(drop)
}
