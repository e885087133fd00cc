//! Joining, listing and draining workers.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{GetRunRequest, SubmitRunRequest, Task};
use oast_tests::api::call;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::load::ended;
use oast_tests::need;
use oast_tests::small::{self, Small};
use oast_tests::wait::{seen, until};

use super::json;

#[tokio::test(flavor = "multi_thread")]
async fn join_succeeds_only_with_a_configuration_and_a_certificate_of_this_farm() -> Result<()> {
    let test = "join_succeeds_only_with_a_configuration_and_a_certificate_of_this_farm";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let farm = Plan::new(&oast).members(1).tls("30d").start().await?;
    let create = ["operator", "worker-token", "create", "-o", "json"];
    let created = json(&farm.cli().good(&create)?)?;
    let pin = created["caHash"].as_str().context("a pin")?;
    let cli = farm.cli().at(farm.folder());
    let cli = cli.typed(created["token"].as_str().context("a token")?);
    let (config, data) = (farm.folder().join("w1.toml"), farm.folder().join("w1"));
    let data_dir = data.display().to_string();
    let command = [
        "worker",
        "join",
        "--config",
        "w1.toml",
        "--data-dir",
        &data_dir,
    ];
    let join = |name: &str, members: &str, pin: &str| {
        let flags = ["--name", name, "--coordinator", members, "--ca-hash", pin];
        cli.run(&[command, flags].concat())
    };
    // A label of over 63 characters fails without a query to any name server.
    let gone = format!("{}.invalid:7444", "m".repeat(64));
    join("w1", &gone, pin)?.failed(1, &["cannot resolve", "DNS"])?;
    let members = format!("{gone},{}", farm.farm_ports()[0]);
    let joins = |expected: &str| -> Result<()> {
        let done = join("w1", &members, pin)?;
        ensure!(done.code == 0 && done.err.contains(expected), "{done:?}");
        Ok(())
    };
    farm.explain(joins("warning: this host cannot resolve"))?;
    let generated = fs::read_to_string(&config)?;

    // Edits stay, and so do caches, even with a dangling link.
    let edited = format!("slots = 7\n{generated}");
    fs::write(&config, &edited)?;
    symlink("missing", data.join("cached"))?;
    joins("has already joined")?;
    ensure!(fs::read_to_string(&config)? == edited);
    join("w2", &members, pin)?.failed(64, &["w1.toml", "`name`"])?;

    fs::remove_file(&config)?;
    let other_pin = format!("sha256:{}", "0".repeat(64));
    join("w1", &members, &other_pin)?.failed(1, &["w1/tls", "another farm", "remove"])?;
    join("w2", &members, pin)?.failed(1, &["w1/tls", "worker `w1`"])?;
    ensure!(!config.exists(), "a refused join wrote a configuration");
    joins("has already joined")?;
    ensure!(fs::read_to_string(&config)? == generated);
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_and_workers_are_listed_with_the_version_and_commit_of_their_binary() -> Result<()>
{
    let test = "members_and_workers_are_listed_with_the_version_and_commit_of_their_binary";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let farm = Plan::new(&oast).worker(&["source"]).start().await?;
    let cli = farm.cli();
    let binary = json(&cli.good(&["version", "-o", "json"])?)?;
    let version = env!("CARGO_PKG_VERSION");
    let commit = binary["commit"].as_str().context("a commit")?;
    ensure!(binary["version"] == version, "{binary}");
    ensure!(cli.good(&["version", "-o", "name"])?.trim() == version);
    ensure!(cli.good(&["version"])?.contains(commit));
    if need::workspace().join(".git").exists() {
        let mut git = Command::new("git");
        git.args(["cat-file", "-t", commit]);
        let kind = git.current_dir(need::workspace()).output()?;
        ensure!(kind.stdout == b"commit\n", "{commit:?}: {kind:?}");
    }

    let workers = json(&cli.good(&["worker", "list", "-o", "json"])?)?;
    let peers = json(&cli.good(&["operator", "raft", "list-peers", "-o", "json"])?)?;
    let peers = &peers["peers"];
    for process in [&workers[0], &peers[0], &peers[1], &peers[2]] {
        let is_same = process["version"] == version && process["commit"] == commit;
        ensure!(is_same, "{process}");
    }
    for (command, rows) in [("worker list", 1), ("operator raft list-peers", 3)] {
        let table = cli.good(&command.split(' ').collect::<Vec<_>>())?;
        let has_build = |line: &&str| line.contains(version) && line.contains(commit);
        ensure!(table.lines().filter(has_build).count() == rows, "{table}");
    }
    farm.finish().await
}

/// Waits until the run has a task of this kind that is as wanted.
async fn task(farm: &Farm, run: &str, kind: &str, wanted: fn(&Task) -> bool) -> Result<Task> {
    let found = until(kind, START, async || {
        let request = call(GetRunRequest { run: run.into() });
        let run = farm.api(1)?.runs().get_run(request).await?.into_inner();
        let mut tasks = run.tasks.iter();
        let task = tasks.find(|task| task.kind == kind && wanted(task));
        Ok(seen(task.cloned(), format!("{run:?}")))
    });
    farm.explain(found.await)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_worker_finishes_its_task_and_gets_no_other() -> Result<()> {
    let test = "a_drained_worker_finishes_its_task_and_gets_no_other";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    if !need::have(need::program("cc"), "a C compiler", test) {
        return Ok(());
    }
    let plan = Plan::new(&oast).members(1);
    let farm = plan.worker(&["source", "bake", "publish"]).start().await?;
    farm.apply(TEAM).await?;
    let (api, cli) = (farm.api(1)?, farm.cli());
    let pipeline = small::pipeline("demo", "slow", "    - run: wait 3000\n", "");
    let request = SubmitRunRequest {
        request_id: "slow".into(),
        team: "demo".into(),
        tree: Small::make()?.upload(&api, &pipeline, "1").await?,
        ..SubmitRunRequest::default()
    };
    let run = api.runs().submit_run(call(request)).await?.into_inner().id;
    task(&farm, &run, "bake", |task| task.phase == "running").await?;
    cli.good(&["operator", "worker", "drain", "worker-1"])?;
    let bake = task(&farm, &run, "bake", |task| task.phase == "succeeded").await?;
    ensure!(bake.attempts.len() == 1, "{bake:?}");

    // The worker is still drained after its maintenance.
    farm.kill("worker-1").await?;
    farm.begin("worker-1").await?;
    let connected = until("the worker connects again", START, async || {
        let workers = json(&cli.good(&["worker", "list", "-o", "json"])?)?;
        let is_new = workers[0]["connectedAtMs"].as_u64() > Some(bake.ended_at_ms);
        let is_back = is_new && workers[0]["draining"] == true;
        Ok(seen(is_back.then_some(()), workers))
    });
    farm.explain(connected.await)?;
    for verb in ["drain", "undrain"] {
        cli.run(&["operator", "worker", verb, "wroker-1"])?
            .failed(5, &["did you mean `worker-1`"])?;
    }
    let publish = task(&farm, &run, "publish", |_| true).await?;
    ensure!(publish.attempts.is_empty(), "{publish:?}");

    cli.good(&["operator", "worker", "undrain", "worker-1"])?;
    let run = farm.explain(ended(&farm, &run, 1, START).await)?;
    ensure!(run.phase == "succeeded", "{run:?}");
    farm.finish().await
}
