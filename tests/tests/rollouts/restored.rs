//! A snapshot from before the last rollout is restored while the fleet serves.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{FindInstancesRequest, GetBoardRequest, GetImageUsageRequest};
use oast_tests::api::call;
use oast_tests::farm::Plan;
use oast_tests::stage::{LONG, Stage};
use oast_tests::traffic::Traffic;
use oast_tests::wait::{seen, until};
use oast_tests::{http, need};

const FLEET: &str = "web-restored";
/// It is created after the snapshot.
const LATER: &str = "web-later";

async fn restore(stage: &Stage, file: &str) -> Result<()> {
    let data = stage.farm.folder().join("member-1");
    stage.farm.kill("member-1").await?;
    fs::remove_dir_all(&data)?;
    let data = data.display().to_string();
    let said = stage
        .cli
        .run(&["operator", "snapshot", "restore", file, "--data-dir", &data])?;
    ensure!(
        said.code == 0 && said.said().contains("oast operator reconcile"),
        "{said:?}"
    );
    stage.farm.begin("member-1").await?;
    stage.farm.everybody_answers().await
}

fn fleet_file(name: &str, address: SocketAddr) -> String {
    format!(
        "apiVersion: oast/v1
kind: Fleet
name: {name}
spec:
  team: demo
  provider: local
  sets: [{{ name: a, count: 2 }}]
  listen: {address}
  serve: {{ port: 80 }}
  health: {{ http: {{ port: 80, path: /healthz }}, interval: 200ms, timeout: 10s }}
  drain: {{ timeout: 2s }}
  channel: {{ image: web, channel: candidate }}
"
    )
}

async fn a_taken_name_is_reported_and_freed(stage: &Stage) -> Result<()> {
    let team = "apiVersion: oast/v1\nkind: Team\nname: other\nspec: {}\n";
    stage.farm.apply(team).await?;
    let file = fleet_file(LATER, stage.farm.ports().at(13));
    let file = file.replace("image: web", "image: other-web");
    stage.farm.apply(&file.replace("demo", "other")).await?;
    let findings = stage.cli.run(&["doctor"])?.said();
    ensure!(findings.contains("team other has declared"), "{findings}");
    until("the fleet shows the conflict", LONG, async || {
        let shown = stage.cli.run(&["fleet", "show", LATER])?.said();
        let is_shown = shown.contains("another team has scale sets") && !shown.contains("web:2");
        Ok(seen(is_shown.then_some(()), shown))
    })
    .await?;
    let free = [
        "resource", "delete", "fleet", LATER, "--team", "other", "--yes",
    ];
    stage.cli.good(&free).map(drop)
}

/// The channel of a restored farm may be behind what a later fleet runs.
fn suggests_no_older_version(stage: &Stage, file: &str) -> Result<()> {
    let cli = stage.cli.clone().typed(file);
    let checked = cli.run(&["apply", "-f", "-", "--dry-run"])?;
    ensure!(
        checked.code == 0 && !checked.said().contains("has no version yet"),
        "{checked:?}"
    );
    Ok(())
}

/// The restored state has web:1, which the kept fleet has left.
async fn names_no_restored_version(stage: &Stage) -> Result<()> {
    let cli = &stage.cli;
    cli.run(&["compare", FLEET, "web:1"])?
        .failed(1, &["does not know what fleet"])?;
    let found = cli.good(&["search", FLEET])?;
    ensure!(
        found.contains(FLEET) && !found.contains("runs web:1"),
        "{found}"
    );
    let plan = cli.good(&["rollout", "plan", FLEET, "web:1", "-o", "json"])?;
    let plan: serde_json::Value = serde_json::from_str(&plan)?;
    ensure!(plan["from"] == "", "{plan}");
    for command in [&["fleet", "show", FLEET][..], &["fleet", "list"]] {
        let shown = cli.good(command)?;
        ensure!(shown.contains("web:1 (in the backup)"), "{shown}");
        ensure!(shown.contains("succeeded in the backup"), "{shown}");
    }
    let (address, token) = (stage.farm.address(1), stage.farm.token("admin"));
    let page = http::get_signed_in(&address, token, &format!("/fleets/{FLEET}"))?.body;
    let last = page.split_once("Last rollout").context("no rollout")?.1;
    let last = last.split("</dd>").next().unwrap_or_default();
    ensure!(last.ends_with("in the backup"), "{last}");
    let api = stage.farm.api(stage.farm.leader().await?)?;
    // The farm knows neither the packages nor the base of web:2.
    for (version, package) in [("web:1", ""), ("web:1", "libc6"), ("", "libc6")] {
        let request = FindInstancesRequest {
            version: version.to_owned(),
            package: package.to_owned(),
        };
        let found = api.images().find_instances(call(request)).await?;
        let found = found.into_inner();
        ensure!(
            found.fleets.is_empty() && found.unseen == [FLEET],
            "{version} {package}: {found:?}"
        );
    }
    let image = "web".to_owned();
    let usage = api
        .images()
        .get_image_usage(call(GetImageUsageRequest { image }))
        .await?;
    let usage = usage.into_inner();
    ensure!(usage.unseen == [FLEET], "{usage:?}");
    let mut users = usage.fleets;
    users.retain(|user| user.fleet == FLEET && user.version == "web:1");
    ensure!(users.is_empty(), "{users:?}");
    let board = api
        .fleets()
        .get_board(call(GetBoardRequest::default()))
        .await?;
    let services = board.into_inner().services;
    let mut cells = services.iter().flat_map(|service| &service.cells);
    let cell = cells.find(|cell| cell.fleet == FLEET).context("no cell")?;
    ensure!(cell.version.is_empty() && cell.commit.is_none(), "{cell:?}");
    Ok(())
}

async fn play(stage: &Stage) -> Result<()> {
    let (cli, address) = (&stage.cli, stage.farm.ports().at(11));
    stage.farm.apply(&fleet_file(FLEET, address)).await?;
    stage.aim(FLEET, "{ soak: 200ms }", &[])?;
    stage.change("monday", "Oast")?;
    cli.good(&["run"])?;
    let file = stage
        .farm
        .folder()
        .join("monday.oast")
        .display()
        .to_string();
    cli.good(&["operator", "snapshot", "save", &file])?;
    stage.change("tuesday", "Oast")?;
    cli.good(&["run"])?;
    let export = format!("{file}.audit");
    let later_address = stage.farm.ports().at(12);
    let later = fleet_file(LATER, later_address);
    stage.farm.apply(&later).await?;
    cli.good(&["rollout", "start", LATER, "web:2", "--yes"])?;
    cli.good(&["audit", "export", &export])?;
    let given = stage.farm.given(FLEET).await?;
    let people = Traffic::begin(&address.to_string(), "/version", 50);

    restore(stage, &file).await?;
    until("the difference is listed", LONG, async || {
        let ran = cli.run(&["operator", "reconcile", "--dry-run"])?;
        ensure!(ran.code == 0, "{ran:?}");
        let listed = ran.said();
        let is_listed = listed.contains("a-0, a-1: on web:2, but the restored state has web:1")
            && listed.contains("Fleet web-later (team demo) is not in the restored state")
            && listed.contains("2 instances at the provider local, on web:2")
            && !listed.contains("may be missing");
        Ok(seen(is_listed.then_some(()), listed))
    })
    .await?;
    let compare = ["audit", "verify", "--export", &export];
    cli.run(&compare)?.failed(1, &["reports a restore there"])?;
    let refused = ["rollout", "start", FLEET, "web:1", "--yes"];
    cli.run(&refused)?.failed(1, &["oast operator reconcile"])?;
    let back = ["rollout", "rollback", FLEET, "--to", "web:1", "--yes"];
    cli.run(&back)?.failed(1, &["oast operator reconcile"])?;
    let waiting = cli.good(&["status"])?;
    ensure!(waiting.contains("oast operator reconcile"), "{waiting}");
    let collect = ["operator", "store", "collect", "--yes"];
    cli.run(&collect)?.failed(1, &["nothing is collected"])?;
    cli.good(&["operator", "reconcile", "--yes"])?;
    let status = stage.fleet(FLEET).await?.status.context("a status")?;
    ensure!(status.state == "kept", "{status:?}");
    cli.run(&["rollout", "retry", FLEET])?
        .failed(1, &["may not know the last rollout"])?;
    names_no_restored_version(stage).await?;
    ensure!(
        stage.farm.given(FLEET).await? == given,
        "an instance was changed"
    );
    people.nobody_failed("the restore and the decision")?;
    let verified = cli.run(&["audit", "verify"])?;
    ensure!(
        verified.code == 0 && verified.said().contains("A restore"),
        "{verified:?}"
    );
    cli.run(&compare)?.failed(1, &["reports a restore there"])?;

    stage.change("wednesday", "Oast")?;
    let ran = cli.run(&["run"])?;
    ensure!(
        ran.code == 0 && ran.said().contains(": what ran -> web:"),
        "{ran:?}"
    );
    cli.run(&["rollout", "diff", FLEET])?
        .failed(1, &["a restored farm does not know"])?;
    let version = stage.fleet(FLEET).await?.good;
    ensure!(
        !["web:1", "web:2"].contains(&version.as_str()),
        "{version} again"
    );
    stage.all_run(FLEET, &version).await?;
    people.nobody_failed("the first rollout after the restore")?;

    let people = Traffic::begin(&later_address.to_string(), "/version", 50);
    cli.good(&["operator", "reconcile", "--enforce", "--yes"])?;
    cli.run(&collect)?
        .failed(1, &["nothing is collected", LATER])?;
    suggests_no_older_version(stage, &later)?;
    cli.good(&["resource", "release", "fleet", LATER, "--yes"])?;
    let findings = cli.run(&["doctor"])?.said();
    ensure!(
        findings.contains("it may lose its name and images"),
        "{findings}"
    );
    let asked = cli.run(&["operator", "store", "collect"])?.said();
    ensure!(asked.contains("this may delete its images"), "{asked}");
    a_taken_name_is_reported_and_freed(stage).await?;
    stage.farm.apply(&later).await?;
    cli.good(&["operator", "reconcile", LATER, "--yes"])?;
    ensure!(stage.fleet(LATER).await?.restore == "kept");
    suggests_no_older_version(stage, &later)?;
    cli.good(&["rollout", "start", LATER, &version, "--yes"])?;
    stage.all_run(LATER, &version).await?;
    people.nobody_failed("the return of the later fleet")?;
    let audited = cli.good(&["audit"])?;
    ensure!(!audited.contains("collected artifacts"), "{audited}");
    cli.good(&collect).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_changes_no_instance_and_uses_no_version_number_again() -> Result<()> {
    let Some(oast) = need::oast("a_restore_changes_no_instance") else {
        return Ok(());
    };
    let stage = Stage::with_plan(Plan::new(&oast).members(1).shared_base()).await?;
    stage.farm.explain(play(&stage).await)?;
    stage.farm.finish().await
}

/// The restored state has no fleet that could show it.
fn shows_what_is_left(stage: &Stage, expected: &str) -> Result<()> {
    let status = stage.cli.good(&["status"])?;
    let (fleets, waiting) = status.split_once("Waiting for you:").unzip();
    ensure!(
        fleets.is_some_and(|text| text.contains("The restored state has no fleet"))
            && waiting.is_some_and(|text| text.contains(expected)),
        "{status}"
    );
    let list = stage.cli.run(&["fleet", "list"])?.said();
    ensure!(list.contains("The restored state has no fleets"), "{list}");
    let board = http::get_signed_in(&stage.farm.address(1), stage.farm.token("admin"), "/")?.body;
    let attention = board.split_once("Needs attention");
    ensure!(
        attention.is_some_and(|(_, items)| items.contains(expected)),
        "{board}"
    );
    let (address, token) = (stage.farm.address(1), stage.farm.token("admin"));
    for path in ["/", "/fleets", "/delivery"] {
        let page = http::get_signed_in(&address, token, path)?.body;
        ensure!(page.contains("The restored state has no fleets"), "{page}");
    }
    Ok(())
}

async fn restore_without_workers(stage: &Stage) -> Result<()> {
    let (cli, farm) = (&stage.cli, &stage.farm);
    let file = farm.folder().join("empty.oast").display().to_string();
    farm.newest_version().await?;
    cli.good(&["operator", "snapshot", "save", &file])?;
    let later = fleet_file(LATER, farm.ports().at(12));
    farm.apply(&later).await?;
    stage.aim(LATER, "{ soak: 200ms }", &[])?;
    stage.change("monday", "Oast")?;
    cli.good(&["run"])?;
    for worker in ["worker-1", "worker-2"] {
        farm.kill(worker).await?;
    }
    restore(stage, &file).await?;
    shows_what_is_left(stage, "oast operator reconcile")?;
    cli.good(&["operator", "reconcile", "--allow-missing", "--yes"])?;
    let refusal = farm.apply(&later).await.err().context("it was created")?;
    ensure!(
        format!("{refusal:#}").contains("has not been listed"),
        "{refusal:#}"
    );
    for worker in ["worker-1", "worker-2"] {
        farm.begin(worker).await?;
    }
    until("the fleet is kept without a decision", LONG, async || {
        let said = cli.run(&["operator", "reconcile", "--dry-run"])?.said();
        Ok(seen(said.contains("and was kept").then_some(()), said))
    })
    .await?;
    shows_what_is_left(stage, LATER)?;
    cli.run(&["operator", "store", "collect", "--yes"])?
        .failed(1, &["nothing is collected", LATER])?;
    farm.apply(&later).await?;
    ensure!(stage.fleet(LATER).await?.restore == "kept");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_at_a_provider_that_was_left_out_is_kept_once_a_worker_returns() -> Result<()> {
    let Some(oast) = need::oast("a_fleet_at_a_provider_that_was_left_out") else {
        return Ok(());
    };
    let stage = Stage::with_plan(Plan::new(&oast).members(1).shared_base()).await?;
    stage.farm.explain(restore_without_workers(&stage).await)?;
    stage.farm.finish().await
}
