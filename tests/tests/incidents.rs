//! Three fleets of a real service fail in five ways. A real mail server gets one message about each
//! failure, and Chromium finds its cause on the page that the message links to.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use oast_tests::browser::{CHROMIUM, LoginBrowser};
use oast_tests::database::{self, DatabaseServer};
use oast_tests::farm::Plan;
use oast_tests::mailpit::{Mailpit, ReceivedMail};
use oast_tests::ports::Ports;
use oast_tests::traffic::Traffic;
use oast_tests::wait::{seen, until};
use oast_tests::{http, need};
use serde_json::{Value, json};

use crate::services::shop::{FLEETS, PRODUCTION, QUEUE, STAGING, Shop, ShopSite, expect};
use crate::services::story::SECRET_MARK;

/// A recovery is announced two minutes after the last failed request.
const LIMIT: Duration = Duration::from_secs(400);
const TEAM: &str = "apiVersion: oast/v1
kind: Team
name: demo
spec:
  notifications: [{ name: on-call, email: { secret: on-call }, events: [failure, recovery] }]
";

#[tokio::test(flavor = "multi_thread")]
async fn each_failure_and_recovery_reaches_a_person_once() -> Result<()> {
    let test = "each_failure_and_recovery_reaches_a_person_once";
    let oast = need::oast(test).filter(|_| database::have_postgres(test));
    let tools = (oast, Mailpit::start(test)?, LoginBrowser::find(test));
    let (Some(oast), Some(mail), Some(browser)) = tools else {
        return Ok(());
    };
    let ports = Ports::block()?;
    let database = DatabaseServer::postgres(ports.at(0))?;
    let farm = Plan::new(&oast)
        .members(1)
        .member_extra(&mail.config_toml())
        .shared_base()
        .worker(&["source", "bake", "test", "publish", "batch"])
        .cloud()
        .cloud_extra(&format!("permit.connect = [\"{}\"]\n", ports.at(0)))
        .start()
        .await?;
    farm.newest_version().await?;
    farm.apply(TEAM).await?;
    let site = ShopSite {
        provider: "provider: local".to_owned(),
        local: json!({"connect": {"5432": ports.at(0)}}),
        listen: Some([ports.at(1), ports.at(2)]),
        ..ShopSite::default()
    };
    let shop = Shop::new(&farm, &database, site)?;
    farm.explain(play(&shop, &mail, &browser).await)?;
    farm.finish().await
}

async fn message(mail: &Mailpit, title: &str) -> Result<ReceivedMail> {
    until(title, LIMIT, async || {
        let all = mail.messages()?;
        let found = all.iter().find(|one| one.subject.contains(title));
        Ok(seen(found.cloned(), format!("{all:?}")))
    })
    .await
}

/// Opens a message's link, and expects a text in each of these parts of the page.
fn follow_link(
    (shop, browser): (&Shop<'_>, &LoginBrowser),
    message: &ReceivedMail,
    name: &str,
    parts: &[(&str, &str)],
) -> Result<()> {
    let mut words = message.text.split_whitespace();
    let link = words.find(|word| word.starts_with("http") && word.contains("/fleets/"));
    let shots = need::cache()
        .with_file_name("test-output")
        .join("incidents");
    std::fs::create_dir_all(&shots)?;
    let mut node = Command::new("node");
    node.arg(need::workspace().join("tests/tests/tools/incident.mjs"))
        .arg(link.with_context(|| format!("no link in {message:?}"))?)
        .arg(shots)
        .arg(name)
        .args(parts.iter().flat_map(|(part, text)| [part, text]))
        .env("OAST_MODULES", &browser.modules)
        .env("CHROMIUM", CHROMIUM)
        .env("TOKEN", shop.farm.token("admin"))
        .stdin(Stdio::null());
    let done = tokio::task::block_in_place(|| node.output())?;
    let errors = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{name}: {errors}");
    Ok(())
}

fn allow_login(shop: &Shop<'_>, fleet: &str, is_allowed: bool) -> Result<()> {
    let right = if is_allowed { "LOGIN" } else { "NOLOGIN" };
    let statement = format!("ALTER ROLE \"{fleet}\" {right}");
    shop.database.sql(&statement).map(drop)
}

async fn deploy(shop: &Shop<'_>) -> Result<()> {
    let address = shop.cli.clone().typed("on-call@example.com");
    address.good(&["secret", "set", "on-call", "--team", "demo"])?;
    for fleet in FLEETS {
        shop.database
            .sql(&format!("CREATE ROLE \"{fleet}\" SUPERUSER LOGIN"))?;
        let declared = shop.change(fleet, |keys| {
            // The balancer counts staging's requests.
            if fleet == STAGING {
                keys["local"]["memory"] = json!("256MiB");
            }
            if fleet == PRODUCTION {
                keys["metrics"] = json!({"port": 3000});
                keys["settings"]["env"]["QUERY"] = json!("SELECT 1");
            }
        })?;
        ensure!(declared.code == 0, "{}", declared.said());
        shop.set_password(fleet, &format!("{SECRET_MARK}{fleet}"))?;
    }
    shop.oast("run").map(drop)
}

async fn play(shop: &Shop<'_>, mail: &Mailpit, browser: &LoginBrowser) -> Result<()> {
    let user = (shop, browser);
    deploy(shop).await?;
    let [staging, production] = shop.site.listen.context("two addresses")?;
    let visit = |address: std::net::SocketAddr| Traffic::begin(&address.to_string(), "/", 16);

    // The health checks keep passing throughout.
    let _visitors = visit(production);
    // The next release is compared with these requests.
    let early_testers = visit(staging);
    let began = Instant::now();
    allow_login(shop, PRODUCTION, false)?;
    let refused = message(mail, &format!("Failing: fleet {PRODUCTION}")).await?;
    println!("from the outage to its message: {:.1?}", began.elapsed());
    let cause = "is not permitted to log in";
    expect(&refused.text, &[cause, &format!("/fleets/{PRODUCTION}")])?;
    expect(&shop.oast("status")?, &["failing", cause])?;
    allow_login(shop, PRODUCTION, true)?;
    follow_link(
        user,
        &refused,
        "database",
        &[("#events", cause), ("#about", "Live")],
    )?;

    drop(early_testers);
    allow_login(shop, QUEUE, false)?;
    shop.change(QUEUE, |keys| {
        keys["jobs"] = json!([{"command": "prune", "cron": "* * * * *"}]);
    })?;
    let (phase, shown) = shop
        .roll_out(STAGING, |keys| {
            keys["settings"]["env"]["FAULT"] = json!("tenth")
        })
        .await?;
    ensure!(phase == "succeeded", "{shown}");
    let _testers = visit(staging);
    let faulty = message(mail, &format!("Failing: fleet {STAGING}")).await?;
    let (line, rollback) = (
        "ERROR no price in ***",
        format!("rollout rollback {STAGING}"),
    );
    expect(&faulty.text, &[line, "Settings: adds env.FAULT", &rollback])?;
    shop.oast(&format!("{rollback} --yes"))?;
    let parts = [
        ("#events", line),
        ("#releases", line),
        ("#releases", "was 0 %"),
    ];
    follow_link(user, &faulty, "tenth", &parts)?;
    let parts = [
        "Latency, p95",
        "New error lines in shop:1+",
        line,
        "adds env.FAULT",
    ];
    expect(&shop.oast(&format!("status {STAGING}"))?, &parts)?;
    let logged = shop.oast(&format!("fleet logs {STAGING} --search price -o jsonl"))?;
    let is_stored = |it: &str| it.contains(line) && it.contains(r#""stored":true"#);
    let stored = logged.lines().filter(|it| is_stored(it)).count();
    ensure!(stored >= 5 && !logged.contains(SECRET_MARK), "{logged}");

    let job = format!("prune on fleet {QUEUE}");
    let failed = message(mail, &format!("Job failed: {job}")).await?;
    expect(&failed.text, &[cause])?;
    allow_login(shop, QUEUE, true)?;
    shop.oast(&format!("fleet run {QUEUE} prune"))?;
    message(mail, &format!("Recovered: job {job}")).await?;
    follow_link(user, &failed, "job", &[("#events", cause)])?;

    for (fleet, cause) in [(PRODUCTION, cause), (STAGING, line)] {
        let shown = until("the recovery", LIMIT, async || {
            let shown = shop.oast(&format!("fleet show {fleet}"))?;
            Ok(seen(
                shown.contains("recovered").then(|| shown.clone()),
                shown,
            ))
        });
        expect(&shown.await?, &["healthy", cause])?;
    }
    // Fleets that recover at about the same time share a message.
    let all = until("both recoveries", LIMIT, async || {
        let all = mail.messages()?;
        let is_told = |fleet: &&str| {
            let mut recoveries = all
                .iter()
                .filter(|it| it.subject.contains("Recovered: fleet"));
            recoveries.any(|it| it.text.contains(fleet) || it.subject.contains(fleet))
        };
        let is_complete = [PRODUCTION, STAGING].iter().all(is_told);
        Ok(seen(is_complete.then(|| all.clone()), format!("{all:?}")))
    })
    .await?;
    let failures = all.iter().filter(|it| !it.subject.contains("Recovered"));
    let text = format!("{all:#?}");
    ensure!(failures.count() == 3 && all.len() <= 6, "{text}");
    ensure!(!text.contains(SECRET_MARK), "{text}");
    wrong_setting_and_leak(user, mail).await?;

    // A rename restarts the fleet's watch, and its stored lines carry the former name.
    shop.oast("team rename demo store --yes")?;
    shop.oast(&format!("fleet exec {STAGING} -n -- true"))?;
    expect(
        &shop.oast(&format!("status {STAGING}"))?,
        &["New error lines", line],
    )?;
    expect(
        &shop.oast(&format!("fleet logs {STAGING} --search price"))?,
        &[line],
    )
}

async fn figures_outlast_their_leader(shop: &Shop<'_>) -> Result<()> {
    let overview = || {
        let shown = shop.oast(&format!("status {STAGING} -o json"))?;
        anyhow::Ok(serde_json::from_str::<Value>(&shown)?["overview"].take())
    };
    let before = overview()?;
    let killed_ms = UNIX_EPOCH.elapsed()?.as_millis() as u64;
    shop.farm.kill("member-1").await?;
    shop.farm.begin("member-1").await?;
    shop.farm.leader().await?;
    let after = until("the next leader's figures", LIMIT, async || {
        let after = overview()?;
        let is_resumed = after["watchedSinceMs"].as_u64() > Some(killed_ms);
        Ok(seen(is_resumed.then(|| after.clone()), after.to_string()))
    })
    .await?;
    // A point is one minute, so no lost one began more than two minutes ago.
    let older = |overview: &Value| {
        let points = overview["points"].as_array().into_iter().flatten();
        let older = points.filter(|it| it["untilMs"].as_u64() < Some(killed_ms - 60_000));
        Vec::from_iter(older.cloned())
    };
    let is_kept = !older(&before).is_empty() && older(&before) == older(&after);
    ensure!(is_kept, "{before}\n{after}");
    expect(&after["notices"].to_string(), &["no figures for"])
}

async fn wrong_setting_and_leak(user: (&Shop<'_>, &LoginBrowser), mail: &Mailpit) -> Result<()> {
    let shop = user.0;
    let only_message = async |part: &str| {
        let found = until(part, LIMIT, async || {
            let all = mail.messages()?;
            let found = Vec::from_iter(all.iter().filter(|it| it.text.contains(part)).cloned());
            Ok(seen(
                (!found.is_empty()).then_some(found),
                format!("{all:?}"),
            ))
        });
        let mut found = found.await?;
        ensure!(found.len() == 1, "{found:?}");
        anyhow::Ok(found.remove(0))
    };
    let cause = "relation \"odrers\" does not exist";
    shop.roll_out(PRODUCTION, |keys| {
        keys["settings"]["env"]["QUERY"] = json!("SELECT 1 FROM odrers");
    })
    .await?;
    let wrong = only_message(cause).await?;
    expect(&wrong.text, &["changes env.QUERY"])?;
    shop.oast(&format!("rollout rollback {PRODUCTION} --yes"))?;
    let parts = [
        ("#events", cause),
        ("#releases", cause),
        ("#journal", cause),
    ];
    follow_link(user, &wrong, "setting", &parts)?;

    // Only a child is killed, and the service keeps answering.
    http::get(&shop.serving(STAGING, 1).await?[0], "/leak")?;
    let killed = only_message("memory").await?;
    let parts = [("#events", "memory"), ("#releases", "1 OOM")];
    follow_link(user, &killed, "leak", &parts)?;
    figures_outlast_their_leader(shop).await?;
    let shown = shop.oast(&format!("fleet show {STAGING}"))?;
    let reason = shown.lines().find(|line| line.starts_with("Reason"));
    expect(reason.unwrap_or_default(), &["ran out of memory"])?;
    shop.oast(&format!("fleet restart {STAGING} --yes"))?;
    follow_link(user, &killed, "leak-later", &parts[..1])
}
