//! A farm on a storage account, whose processes share no directory.

mod budget;
mod faults;

use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{GetRunRequest, ListRunsRequest, LogLine, LogLines, Run, TailLogsRequest};
use oast_tests::account::TestAccount;
use oast_tests::api::call;
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::git::Copy;
use oast_tests::small::{self, Small};
use oast_tests::traffic::Traffic;
use oast_tests::wait::{seen, until};
use oast_tests::{http, load, need};
use tonic::Streaming;

const FLEET: &str = "web";
const KINDS: [&str; 5] = ["source", "bake", "test", "publish", "batch"];
const REPOSITORY: &str =
    "apiVersion: oast/v1\nkind: Repository\nname: web\nspec: { team: demo, url: 'farm:web' }\n";
const TRIGGER: &str = "triggers: [{ git: { branches: [main] } }]\n";
const ROLLOUT: &str = "rollout: [{ fleet: web, strategy: { soak: 100ms } }]\n";
/// Time for a run on a busy machine.
const RUN: Duration = Duration::from_secs(180);

#[tokio::test(flavor = "multi_thread")]
async fn a_farm_on_azurite_loses_nothing_with_every_members_disk() -> Result<()> {
    const TEST: &str = "a_farm_on_azurite_loses_nothing_with_every_members_disk";
    let (Some(oast), Some(account)) = (need::oast(TEST), TestAccount::azurite(TEST)?) else {
        return Ok(());
    };
    let plan = Plan::new(&oast).account(&account).spares(3);
    let farm = plan.worker(&KINDS).cloud().start().await?;
    farm.explain(story(&farm, &account).await)?;
    farm.finish().await
}

async fn story(farm: &Farm, account: &TestAccount) -> Result<()> {
    let all: Vec<String> = (1..=6).map(|id| farm.address(id)).collect();
    let cli = farm.cli().env("OAST_ADDR", &all.join(",")).limit(RUN);
    let status = cli.good(&["operator", "store", "status"])?;
    ensure!(status.contains(&account.url()), "{status}");
    let config = farm.folder().join("config/member-1.toml");
    let doctor = cli.run(&["doctor", "--config", &config.display().to_string()])?;
    let doctor = doctor.said();
    ensure!(doctor.contains("is readable and writable"), "{doctor}");
    let copy = set_up(farm, 3).await?;

    // The worker appends through one member, and the lines reach followers on all of them.
    push(farm, &copy, 1, "one", 3000)?;
    let first = run_of(farm, "one").await?;
    let (one, two, three) = tokio::try_join!(
        watch_step(farm, 1, &first, "one"),
        watch_step(farm, 2, &first, "one"),
        watch_step(farm, 3, &first, "one"),
    )?;
    println!("a line reached its followers after {:?}", [one, two, three]);
    succeeds(farm, &first).await?;
    serves(farm, "one").await?;
    let image = export(farm, &cli, "web:1")?;
    let log = cli.good(&["logs", &first])?;
    let traffic = Traffic::begin(&farm.fleet_address(), "/", 20);

    // Right after it has acknowledged a push.
    push(farm, &copy, 1, "two", 0)?;
    replace(farm, &cli, 1).await?;
    succeeds(farm, &run_of(farm, "two").await?).await?;

    // During a bake.
    push(farm, &copy, 2, "three", 3000)?;
    let third = run_of(farm, "three").await?;
    watch_step(farm, 4, &third, "three").await?;
    replace(farm, &cli, 2).await?;
    succeeds(farm, &third).await?;

    // During a rollout.
    push(farm, &copy, 3, "four", 0)?;
    farm.replacing(FLEET, 1).await?;
    replace(farm, &cli, 3).await?;
    succeeds(farm, &run_of(farm, "four").await?).await?;
    serves(farm, "four").await?;

    // No disk of the first members is left.
    ensure!(export(farm, &cli, "web:1")? == image, "the image differs");
    ensure!(cli.good(&["logs", &first])? == log, "the log differs");
    let log = cli.good(&["logs", &third])?;
    ensure!(log.contains("write /dough three"), "{log}");
    for version in ["web:1", "web:2", "web:3", "web:4"] {
        cli.good(&["image", "verify", version])?;
    }
    let clone = Copy::new()?;
    clone.pull(farm, 6, "web")?;
    let history = ["log", "--format=%H"];
    ensure!(clone.git(&history)? == copy.git(&history)?);
    cli.good(&["rollout", "rollback", FLEET, "--to", "web:1", "--yes"])?;
    serves(farm, "one").await?;
    traffic.nobody_failed("the loss of three disks")?;

    let unused = fs::read_dir(farm.folder().join("unused")).ok();
    let used: Vec<_> = unused.into_iter().flatten().collect();
    ensure!(used.is_empty(), "`store_dir` was used: {used:?}");
    for name in farm.names() {
        ensure!(!farm.log(&name).contains("sig="), "{name} logs a signature");
    }
    Ok(())
}

/// A team, its hosted repository and a fleet. Returns a working copy.
async fn set_up(farm: &Farm, instances: u32) -> Result<Copy> {
    farm.apply(TEAM).await?;
    farm.apply(REPOSITORY).await?;
    let fleet = small::fleet("demo", FLEET, "web", &farm.fleet_address(), instances);
    farm.apply(&fleet).await?;
    let copy = Copy::new()?;
    Small::make()?.lay_out(copy.folder())?;
    Ok(copy)
}

/// Pushes a version that shows `page`, whose step prints a line and is then silent for a while.
fn push(farm: &Farm, copy: &Copy, member: usize, page: &str, silence_ms: u32) -> Result<()> {
    let step = format!("    - run: \"write /dough {page}\\nwait {silence_ms}\"\n");
    let pipeline = small::pipeline("demo", "web", &step, &format!("{TRIGGER}{ROLLOUT}"));
    copy.commit(page, &[("oast.yaml", &pipeline), (small::VERSION, page)])?;
    copy.push(farm, member, "web")
}

/// The run of a commit, once its source was read.
async fn run_of(farm: &Farm, subject: &str) -> Result<String> {
    until("the run of a push", START, async || {
        let mut runs = farm.api(farm.leader().await?)?.runs();
        let runs = runs.list_runs(call(ListRunsRequest::default())).await?;
        let runs = runs.into_inner().runs;
        let run = runs.iter().find(|run| run.subject == subject);
        Ok(seen(run.map(|run| run.id.clone()), format!("{runs:?}")))
    })
    .await
}

async fn succeeds(farm: &Farm, id: &str) -> Result<()> {
    let run = load::ended(farm, id, farm.leader().await?, RUN).await?;
    ensure!(run.phase == "succeeded", "{run:?}");
    Ok(())
}

async fn serves(farm: &Farm, page: &str) -> Result<()> {
    until(&format!("the fleet serves {page}"), RUN, async || {
        let is_settled = farm.fleet(FLEET).await?.active_rollout.is_empty();
        let served = http::get(&farm.fleet_address(), "/")?.body;
        let is_served = is_settled && served.trim() == page;
        Ok(seen(is_served.then_some(()), served))
    })
    .await
}

async fn get_run(farm: &Farm, member: usize, id: &str) -> Result<Run> {
    let request = call(GetRunRequest { run: id.to_owned() });
    let mut runs = farm.api(member)?.runs();
    Ok(runs.get_run(request).await?.into_inner())
}

/// Follows a run's log on one member, up to the line of the step that [`push`] wrote.
async fn follow(
    farm: &Farm,
    member: usize,
    run: &str,
    page: &str,
) -> Result<(LogLine, Streaming<LogLines>)> {
    let request = TailLogsRequest {
        run: run.to_owned(),
        follow: true,
        ..TailLogsRequest::default()
    };
    // A follower that is behind does not know the run yet.
    get_run(farm, member, run).await?;
    let mut runs = farm.api(member)?.runs();
    let mut tail = runs.tail_logs(request).await?.into_inner();
    let wanted = format!("write /dough {page}");
    loop {
        let read = tokio::time::timeout(RUN, tail.message()).await??;
        let mut lines = read.context("the log ended early")?.lines.into_iter();
        if let Some(line) = lines.find(|line| line.text == wanted.as_bytes()) {
            return Ok((line, tail));
        }
    }
}

/// Requires that the step's line arrives while the step runs, and returns its delay.
async fn watch_step(farm: &Farm, member: usize, run: &str, page: &str) -> Result<Duration> {
    let (line, _) = follow(farm, member, run, page).await?;
    let written = UNIX_EPOCH + Duration::from_millis(line.at_ms);
    let delay = SystemTime::now()
        .duration_since(written)
        .unwrap_or_default();
    let phase = get_run(farm, member, run).await?.phase;
    ensure!(phase == "baking", "the line came when the run was {phase}");
    Ok(delay)
}

fn export(farm: &Farm, cli: &Cli, version: &str) -> Result<Vec<u8>> {
    let path = farm.folder().join("export.raw");
    let to = path.display().to_string();
    cli.good(&["image", "export", version, "--output", &to])?;
    let bytes = fs::read(&path)?;
    fs::remove_file(path)?;
    Ok(bytes)
}

/// Destroys a member's disk, and replaces it with the member whose id is higher by three.
async fn replace(farm: &Farm, cli: &Cli, lost: usize) -> Result<()> {
    farm.destroy_disk(&format!("member-{lost}")).await?;
    let new = lost + 3;
    let config = farm.folder().join(format!("config/member-{new}.toml"));
    let (gone, living) = (farm.address(lost), farm.address(lost + 1));
    fs::write(
        &config,
        fs::read_to_string(&config)?.replace(&gone, &living),
    )?;
    farm.leader().await?;
    cli.good(&["operator", "raft", "add-learner", &farm.address(new)])?;
    farm.begin(&format!("member-{new}")).await?;
    let (new, lost) = (new.to_string(), lost.to_string());
    for words in [&["promote", &new][..], &["remove-peer", &lost, "--yes"]] {
        let words = [&["operator", "raft"], words].concat();
        until(&words.join(" "), START, async || {
            Ok(seen(Some(cli.good(&words)?), ""))
        })
        .await?;
    }
    Ok(())
}
