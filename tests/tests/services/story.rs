//! The life of a service with a shared PostgreSQL database. Each act continues the previous one.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use oast_proto::v1::{GetFleetRequest, GetRolloutRequest, ListEvidenceRequest, Rollout};
use oast_tests::api::{Api, call};
use oast_tests::http;
use oast_tests::traffic::Traffic;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::shop::{FLEETS, PRODUCTION, QUEUE, STAGING, Shop, expect};
use super::{diagnosis, promises, residue};

/// Every password contains this.
pub const SECRET_MARK: &str = "Zq7vXk2pLw";
const AWKWARD: &str = " two\nlines, \"quoted\" 'twice', $HOME ${HOME} %h \\n # ü ";
pub(super) const TITLE: &str = "Autumn sale";

pub async fn play(shop: &Shop<'_>) -> Result<()> {
    macro_rules! acts {
        ($($act:path),*) => {$(
            let began = Instant::now();
            Box::pin($act(shop)).await.context(stringify!($act))?;
            println!("{}: {:.1?}", stringify!($act), began.elapsed());
        )*};
    }
    acts!(
        first_deployment,
        failed_migration,
        changed_setting,
        mistakes,
        rotated_password,
        no_stored_secret,
        diagnosis::play,
        crash_at_start,
        intermittent_errors,
        leak,
        promises::changed_release_keys,
        promises::late_failure,
        queue_worker,
        job,
        scale_out,
        rollback
    );
    // The diagnosis made two services print their password, which their own logs keep.
    residue::search(shop.farm, SECRET_MARK, residue::INSTANCE_LOGS)
}

async fn no_stored_secret(shop: &Shop<'_>) -> Result<()> {
    block_in_place(|| residue::search(shop.farm, SECRET_MARK, &[]))
}

async fn first_deployment(shop: &Shop<'_>) -> Result<()> {
    for fleet in FLEETS {
        shop.database
            .sql(&format!("CREATE ROLE \"{fleet}\" SUPERUSER LOGIN"))?;
        let declared = shop.change(fleet, |_| ())?;
        ensure!(declared.code == 0, "{}", declared.said());
        shop.set_password(fleet, &format!("{SECRET_MARK}{fleet}"))?;
    }
    shop.oast("run")?;
    shop.expect_title("/database", PRODUCTION).await?;
    let staging = shop.serving(STAGING, 1).await?;
    ensure!(http::get(&staging[0], "/database")?.body == STAGING);
    let starts = shop.database.sql("SELECT release FROM starts")?;
    ensure!(
        starts == "shop-staging shop:1\nshop-prod shop:1",
        "{starts}"
    );
    Ok(())
}

async fn failed_migration(shop: &Shop<'_>) -> Result<()> {
    let before = shop.farm.fleet(STAGING).await?.instances;
    let broken = [("app/migrations/2.sql", "ALTER TABLE odrers ADD note text")];
    shop.copy.commit("a migration with a typo", &broken)?;
    shop.attempt("run")?.failed(1, &["migrate", "odrers"])?;
    let after = shop.farm.fleet(STAGING).await?.instances;
    let is_untouched = after[0].version == "shop:1" && after[0].replaced == before[0].replaced;
    ensure!(is_untouched, "{after:?}");
    let starts = "SELECT release FROM starts WHERE release LIKE '%:2'";
    ensure!(shop.database.sql(starts)? == "shop-staging shop:2");

    let fixed = [(
        "app/migrations/2.sql",
        "ALTER TABLE orders ADD IF NOT EXISTS note text",
    )];
    shop.copy.commit("the corrected migration", &fixed)?;
    shop.oast("run")?;
    shop.farm.all_run(PRODUCTION, "shop:3").await
}

/// Requests to production's load balancer, if there is one.
pub(super) fn clients(shop: &Shop<'_>) -> Option<Traffic> {
    let [_, production] = shop.site.listen?;
    Some(Traffic::begin(&production.to_string(), "/", 24))
}

async fn last_rollout(shop: &Shop<'_>) -> Result<Rollout> {
    let rollout = shop.farm.fleet(PRODUCTION).await?.last_rollout;
    let mut fleets = shop.farm.api(1)?.fleets();
    let found = fleets
        .get_rollout(call(GetRolloutRequest { rollout }))
        .await?;
    Ok(found.into_inner())
}

async fn changed_setting(shop: &Shop<'_>) -> Result<()> {
    let traffic = clients(shop);
    let began = Instant::now();
    let (phase, shown) = shop
        .roll_out(PRODUCTION, |keys| {
            let settings = &mut keys["settings"];
            settings["env"]["TITLE"] = json!(TITLE);
            settings["env"]["AWKWARD"] = json!(AWKWARD);
            settings["env"]["UMASK"] = json!("0027");
            settings["files"] = json!({"notice.txt": AWKWARD});
        })
        .await?;
    ensure!(phase == "succeeded", "{shown}");
    let took = began.elapsed();
    let rollout = last_rollout(shop).await?;
    println!(
        "from `apply` until the settings rollout is shown as ended: {took:.1?} (the rollout: {} ms)",
        rollout.ended_at_ms.saturating_sub(rollout.began_at_ms)
    );
    if let Some(traffic) = traffic {
        traffic.nobody_failed("a change of settings")?;
    }
    let commit = shop.copy.git(&["rev-parse", "HEAD"])?;
    for address in shop.serving(PRODUCTION, 3).await? {
        let seen: Value = serde_json::from_str(&http::get(&address, "/settings")?.body)?;
        for (name, value) in [
            ("AWKWARD", AWKWARD),
            ("UMASK", "0027"),
            ("OAST_FLEET", PRODUCTION),
            ("OAST_VERSION", "shop:3"),
            ("OAST_COMMIT", commit.trim()),
        ] {
            ensure!(seen["env"][name] == value, "{name}: {seen}");
        }
        ensure!(
            seen["files"]["notice.txt"] == AWKWARD && seen["uid"] != 0,
            "{seen}"
        );
    }
    ensure!(
        shop.database.sql("SELECT count(*) FROM starts")? == "5",
        "a hook ran"
    );
    Ok(())
}

/// Each is refused with its cause, and no instance is replaced.
async fn mistakes(shop: &Shop<'_>) -> Result<()> {
    let before = shop.farm.fleet(STAGING).await?.last_rollout;
    for (key, wrong, named) in [
        ("settings", json!({"env": {"TITLE": "x"}}), "DATABASE_URL"),
        (
            "settings",
            json!({"env": {"DATABASE_URL": {"secret": "bd"}}}),
            "bd",
        ),
        ("services", json!(["wbe"]), "wbe"),
        ("hooks", json!({"before": ["migrat"]}), "migrat"),
    ] {
        let mut right = Value::Null;
        let done = shop.change(STAGING, |keys| {
            right = std::mem::replace(&mut keys[key], wrong)
        })?;
        expect(&done.said(), &[named])?;
        shop.change(STAGING, |keys| keys[key] = right)?;
    }
    let after = shop.farm.fleet(STAGING).await?;
    ensure!(
        after.last_rollout == before && after.active_rollout.is_empty(),
        "{after:?}"
    );
    Ok(())
}

async fn rotated_password(shop: &Shop<'_>) -> Result<()> {
    let set = shop.set_password(PRODUCTION, &format!("{SECRET_MARK}rotated"))?;
    expect(&set.said(), &["oast fleet restart"])?;
    let old = shop.serving(PRODUCTION, 3).await?;
    ensure!(
        http::get(&old[0], "/database")?.status == 503,
        "it restarted by itself"
    );
    shop.oast(&format!("fleet restart {PRODUCTION} --yes"))?;
    shop.expect_title("/database", TITLE).await
}

/// Rolls a fault out, which must be rolled back. Returns what the rollout shows.
async fn rejected(shop: &Shop<'_>, fault: &str) -> Result<String> {
    let edit = |keys: &mut Value| keys["settings"]["env"]["FAULT"] = json!(fault);
    let (phase, shown) = shop.roll_out(PRODUCTION, edit).await?;
    ensure!(phase == "rolled_back", "{shown}");
    for address in shop.serving(PRODUCTION, 3).await? {
        let seen: Value = serde_json::from_str(&http::get(&address, "/settings")?.body)?;
        ensure!(seen["env"]["FAULT"].is_null(), "{seen}");
    }
    shop.expect_title("/database", TITLE).await?;
    Ok(shown)
}

async fn crash_at_start(shop: &Shop<'_>) -> Result<()> {
    let traffic = clients(shop);
    let shown = rejected(shop, "crash").await?;
    expect(&shown, &["the price list is missing", "web"])?;
    ensure!(shown.starts_with("Instance "), "no evidence:\n{shown}");
    let stored = shop.oast(&format!("fleet evidence {PRODUCTION}"))?;
    expect(
        &stored,
        &["exit code", " web | ", "the price list is missing"],
    )?;
    print_time_to_failure(shop, "the price list is missing").await?;
    traffic.map_or(Ok(()), |traffic| traffic.nobody_failed("a crash at start"))
}

/// Prints the time from the first stored line with `last_words` to the failure of its batch.
async fn print_time_to_failure(shop: &Shop<'_>, last_words: &str) -> Result<()> {
    let rollout = last_rollout(shop).await?;
    let request = ListEvidenceRequest {
        rollout: rollout.id.clone(),
        ..ListEvidenceRequest::default()
    };
    let mut diagnosis = shop.farm.api(1)?.diagnosis();
    let stored = diagnosis.list_evidence(call(request)).await?.into_inner();
    let lines = stored.evidence.iter().flat_map(|one| &one.lines);
    let exits = lines.filter(|line| line.text.contains(last_words));
    let first_exit_ms = exits.map(|line| line.at_us / 1000).min();
    let batch = rollout.batches.iter().find(|batch| batch.phase == "failed");
    let attempt = batch.and_then(|batch| batch.attempts.last());
    let took_ms = attempt
        .zip(first_exit_ms)
        .and_then(|(attempt, exit_ms)| attempt.ended_at_ms.checked_sub(exit_ms));
    let took = took_ms.map_or_else(|| "unknown".to_owned(), |ms| format!("{ms} ms"));
    println!("from a service's first exit to the failure of its batch: {took}");
    Ok(())
}

async fn intermittent_errors(shop: &Shop<'_>) -> Result<()> {
    shop.change(PRODUCTION, |keys| {
        keys["metrics"] = json!({"port": 3000});
        keys["rollout"]["gates"] = json!([{"compare": {"for": "15s"}}]);
    })?;
    let requests = tokio::spawn(request_pages(shop.farm.api(1)?));
    let shown = rejected(shop, "errors").await;
    requests.abort();
    expect(&shown?, &["request", "was replaced after its batch failed"])
}

/// Keeps requesting pages from the instances in rotation, which needs no load balancer.
async fn request_pages(api: Api) -> Result<()> {
    loop {
        let request = GetFleetRequest {
            fleet: PRODUCTION.to_owned(),
        };
        let fleet = api.fleets().get_fleet(call(request)).await?.into_inner();
        for instance in fleet.instances.iter().filter(|one| one.in_rotation) {
            // An instance that is being replaced does not answer.
            let ask = || (0..5).try_for_each(|_| http::get(&instance.direct, "/").map(drop));
            // On the simulated Azure, this runtime also carries the requests.
            let _ = block_in_place(ask);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn leak(shop: &Shop<'_>) -> Result<()> {
    expect(&rejected(shop, "leak").await?, &["memory"])?;
    // The same gate lets a harmless change pass.
    let (phase, shown) = shop
        .roll_out(PRODUCTION, |keys| {
            keys["settings"]["env"]["FAULT"] = json!("none");
        })
        .await?;
    ensure!(phase == "succeeded", "{shown}");
    shop.change(PRODUCTION, |keys| keys["rollout"]["gates"] = json!([]))
        .map(drop)
}

/// The order takes longer than a machine's usual grace period, and still ends.
async fn queue_worker(shop: &Shop<'_>) -> Result<()> {
    shop.database
        .sql("INSERT INTO orders (seconds) VALUES (12)")?;
    shop.until_rows("SELECT state FROM orders", "taken").await?;
    shop.oast(&format!("fleet restart {QUEUE} --yes"))?;
    let order = shop.database.sql("SELECT state, worker FROM orders")?;
    ensure!(order == "done|shop-queue shop:3", "{order}");
    let log = shop.oast(&format!("fleet logs {QUEUE} -o jsonl"))?;
    expect(&log, &[r#""stored":true"#, r#""stored":false"#])?;
    shop.database
        .sql("INSERT INTO orders (seconds) VALUES (0)")?;
    shop.until_rows("SELECT count(*) FROM orders WHERE state = 'done'", "2")
        .await
}

async fn job(shop: &Shop<'_>) -> Result<()> {
    let jobs = json!([{"command": "prune", "cron": "* * * * *"}]);
    shop.change(QUEUE, |keys| keys["jobs"] = jobs)?;
    let output = shop.attempt(&format!("fleet run {STAGING} prune"))?;
    ensure!(output.code == 0, "{}", output.said());
    expect(&output.said(), &["pruned by shop-staging shop:3"])?;
    let mixed = shop.attempt(&format!("fleet run {STAGING} prune -- --all"))?;
    expect(&mixed.said(), &["do not accept arguments"])?;
    let failed = shop.attempt(&format!("fleet run {STAGING} -- false"))?;
    ensure!(failed.code != 0, "{}", failed.said());
    Ok(())
}

async fn scale_out(shop: &Shop<'_>) -> Result<()> {
    let first = shop.serving(STAGING, 1).await?;
    shop.change(STAGING, |keys| {
        keys["maxCount"] = json!(2);
        keys["scale"] = json!({"cpu": "5%", "warmup": "1s", "window": "2s"});
    })?;
    let load = Traffic::begin(&first[0], "/work", 8);
    let both = shop.serving(STAGING, 2).await?;
    drop(load);
    ensure!(http::get(&both[1], "/database")?.body == STAGING);
    shop.change(STAGING, |keys| keys["scale"]["cpu"] = json!("50%"))?;
    ensure!(
        shop.farm.fleet(STAGING).await?.total == 2,
        "`apply` reset the size"
    );

    // The job of the previous act has had time to run.
    let scheduled = "SELECT DISTINCT release FROM prunes WHERE release LIKE 'shop-queue%'";
    shop.until_rows(scheduled, "shop-queue shop:3").await?;
    shop.change(QUEUE, |keys| keys["jobs"] = Value::Null)
        .map(drop)
}

/// The old version returns with the current password, and without a migration.
async fn rollback(shop: &Shop<'_>) -> Result<()> {
    let starts = shop.database.sql("SELECT count(*) FROM starts")?;
    shop.oast(&format!(
        "rollout rollback {PRODUCTION} --to shop:1 --reason test --yes"
    ))?;
    shop.farm.all_run(PRODUCTION, "shop:1").await?;
    shop.expect_title("/database", PRODUCTION).await?;
    ensure!(
        shop.database.sql("SELECT count(*) FROM starts")? == starts,
        "a hook ran"
    );
    Ok(())
}
