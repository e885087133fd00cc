//! A panic in each kind of work fails only that, while another team's bake goes on.

use std::fs;

use anyhow::{Result, ensure};
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::git::Copy;
use oast_tests::small::{self, Small};
use oast_tests::wait::{seen, until};
use oast_tests::{http, need};
use serde_json::Value;

const PLANTED: &str = "attempt=team broken,gate=fleet gated,watch=fleet unwatched,plan=fleet unplanned,\
                       remote=repository polled,request=ListImages,request=watch-run,page=/images";
const BUG: &str = "a bug in Oast";

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_one_teams_work_leaves_another_teams_bake_undisturbed() -> Result<()> {
    let Some(oast) = need::oast("a_panic_in_one_teams_work_leaves_another_teams_bake_undisturbed")
    else {
        return Ok(());
    };
    let plan = Plan::new(&oast).members(1).cloud().default_leases();
    let plan = plan.worker(&["source", "bake", "test", "publish", "batch"]);
    let farm = plan.env("OAST_TEST_PANIC", PLANTED).start().await?;
    farm.newest_version().await?;
    farm.explain(panic_everywhere(&farm).await)
}

async fn panic_everywhere(farm: &Farm) -> Result<()> {
    let apply = |text: &str| farm.cli().typed(text).good(&["apply", "-f", "-", "--yes"]);
    for team in ["calm", "red", "broken"] {
        apply(&format!(
            "apiVersion: oast/v1\nkind: Team\nname: {team}\nspec: {{}}\n"
        ))?;
    }
    let bystander = submit(farm, "calm", "    - run: wait 600000\n", "")?;
    shows(farm, &["logs", &bystander], "wait 600000").await?;

    let broken = submit(farm, "broken", "", "")?;
    for (fleet, port) in ["gated", "unwatched", "unplanned"].into_iter().zip(10..) {
        let listen = farm.ports().at(port).to_string();
        apply(&small::fleet("red", fleet, "red", &listen, 1))?;
    }
    let url = format!("http://{}/none.git", farm.address(1));
    apply(&format!(
        "apiVersion: oast/v1\nkind: Repository\nname: polled\nspec: {{ team: red, url: '{url}', poll: 1m }}\n"
    ))?;
    let rollout = "rollout: [{ fleet: gated, strategy: { soak: 1s, progressDeadline: 15s, healthyDeadline: 10s }, \
                   gates: [{ http: { path: / } }] }]\n";
    submit(farm, "red", "", rollout)?;

    farm.cli().run(&["image", "list"])?.failed(1, &[BUG])?;
    farm.cli().run(&["watch", &bystander])?.failed(1, &[BUG])?;
    let page = http::get(&farm.address(1), "/images")?;
    ensure!(page.status == 500 && page.body.contains(BUG), "{page:?}");
    shows(farm, &["resource", "list", "-o", "json"], BUG).await?;
    shows(farm, &["fleet", "show", "unwatched"], BUG).await?;
    let unplanned = shows(farm, &["fleet", "show", "unplanned"], BUG).await?;
    ensure!(unplanned.contains("degraded"), "{unplanned}");
    shows(
        farm,
        &["run", "show", &broken, "-o", "json"],
        "too_many_attempts",
    )
    .await?;
    let paused = shows(farm, &["rollout", "list", "-o", "json"], "no_progress").await?;
    ensure!(
        paused.contains("\"paused\"") && paused.contains(BUG),
        "{paused}"
    );

    let run = farm
        .cli()
        .good(&["run", "show", &bystander, "-o", "json"])?;
    let run: Value = serde_json::from_str(&run)?;
    let attempts = run["tasks"][1]["attempts"].as_array().map(Vec::len);
    ensure!(
        run["tasks"][1]["phase"] == "running" && attempts == Some(1),
        "{run}"
    );
    let worker = fs::read_to_string(farm.folder().join("worker-1/address"))?;
    let (member, worker) = (("member-1", &*farm.address(1)), ("worker-1", worker.trim()));
    for ((process, address), scope, subject) in [
        (worker, "attempt", broken.as_str()),
        (worker, "gate", "fleet gated"),
        (worker, "watch", "fleet unwatched"),
        (member, "plan", "fleet unplanned"),
        (member, "remote", "repository polled"),
        (member, "request", "ListImages"),
        (member, "request", &format!("watch-run of run {bystander}")),
        (member, "page", "/images"),
    ] {
        let is_named = |line: &str| line.contains("A bug ended") && line.contains(subject);
        ensure!(farm.log(process).lines().any(is_named), "{subject}");
        let series = format!("oast_process_panics_total{{scope=\"{scope}\"}} ");
        let metrics = http::get(address, "/metrics")?.body;
        let count = metrics.lines().find_map(|line| line.strip_prefix(&series));
        ensure!(count.is_some_and(|count| count != "0"), "{series}{count:?}");
    }
    Ok(())
}

/// Starts a run of a pipeline that has its team's name.
fn submit(farm: &Farm, team: &str, steps: &str, rest: &str) -> Result<String> {
    let (copy, pipeline) = (Copy::new()?, small::pipeline(team, team, steps, rest));
    Small::make()?.lay_out(copy.folder())?;
    copy.commit("one", &[("oast.yaml", &pipeline), (small::VERSION, "1")])?;
    let cli = farm.cli().at(copy.folder());
    Ok(cli
        .good(&["run", "--detach", "-o", "name"])?
        .trim()
        .to_owned())
}

/// Repeats a command until its output has the text.
async fn shows(farm: &Farm, words: &[&str], text: &str) -> Result<String> {
    until(text, 2 * START, async || {
        let output = farm.cli().run(words)?.said();
        Ok(seen(output.contains(text).then(|| output.clone()), output))
    })
    .await
}
