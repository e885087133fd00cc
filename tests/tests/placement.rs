//! A team keeps its tasks and secrets in one region, and reads what it has used.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{GetRunRequest, Run};
use oast_tests::api::call;
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::git::Copy;
use oast_tests::small::{self, Small};
use oast_tests::wait::{seen, until};
use oast_tests::{http, need};
use serde_json::Value;

/// Time for a bake on a busy machine.
const BAKE: Duration = Duration::from_secs(300);
const KINDS: [&str; 4] = ["source", "bake", "test", "publish"];

fn team(keys: &str) -> String {
    format!(
        "apiVersion: oast/v1\nkind: Team\nname: demo\nspec: {{ placement: {{ regions: [eu] }}{keys} }}\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_stays_in_its_region_and_its_usage_outlasts_the_leader() -> Result<()> {
    let Some(oast) = need::oast("a_team_stays_in_its_region_and_its_usage_outlasts_the_leader")
    else {
        return Ok(());
    };
    let plan = Plan::new(&oast).worker(&KINDS);
    let plan = plan.worker_extra("region = \"us\"\nlabels = [\"pci\"]\n");
    let mut farm = plan.start().await?;
    farm.newest_version().await?;
    let notes = |farm: &Farm, text: &str| -> Result<String> {
        let done = farm.cli().typed(text).run(&["apply", "-f", "-", "--yes"])?;
        ensure!(done.code == 0, "{done:?}");
        Ok(format!("{}{}", done.out, done.err))
    };
    let warning = "none of the team's workers matches";
    let said = notes(&farm, &team(""))?;
    ensure!(said.contains(warning), "{said}");
    let set = ["secret", "set", "key", "--team", "demo"];
    farm.cli().typed("for europe").good(&set)?;
    let step = format!(
        "    - run: \"know KEY {}\"\n      secrets: [{{ name: key, env: KEY }}]\n",
        small::hash("for europe")
    );
    let pipeline = small::pipeline("demo", "web", &step, "placement: { labels: [pci] }\n");
    let copy = Copy::new()?;
    Small::make()?.lay_out(copy.folder())?;
    copy.commit("one", &[("oast.yaml", &pipeline), (small::VERSION, "1")])?;
    let submit = |farm: &Farm| -> Result<String> {
        let cli = farm.cli().at(copy.folder());
        Ok(cli
            .good(&["run", "--detach", "-o", "name"])?
            .trim()
            .to_owned())
    };
    let first = submit(&farm)?;
    listed_everywhere(&farm, "its placement requires region `eu`,").await?;
    let leader = farm.leader().await?;
    let metrics = http::get(&farm.address(leader), "/metrics")?.body;
    ensure!(metrics.contains("oast_tasks_unplaceable{team=\"demo\"} 1"));

    // This worker may read the pipeline, which then asks for more.
    farm.configure_workers("region = \"eu\"\n");
    farm.hire("plain", &KINDS, None).await?;
    listed_everywhere(&farm, "requires region `eu` and label `pci`").await?;
    farm.configure_workers("region = \"eu\"\nlabels = [\"pci\"]\n");
    farm.hire("vault", &KINDS, None).await?;
    let run = ended(&farm, &first).await?;
    ensure!(run.phase == "succeeded", "{run:?}");
    for task in &run.tasks {
        let wanted = if task.kind == "source" {
            "plain"
        } else {
            "vault"
        };
        ensure!(
            task.attempts.iter().all(|it| it.worker == wanted),
            "{task:?}"
        );
    }

    let said = notes(&farm, &team(", quota: { storage: 1MiB }"))?;
    ensure!(!said.contains(warning), "{said}");
    let refused = ended(&farm, &submit(&farm)?).await?;
    ensure!(refused.reason.contains("quota.storage"), "{refused:?}");

    let usage = |member: usize, format: &[&str]| {
        let words = [&["team", "usage", "--months", "2"][..], format].concat();
        farm.cli()
            .env("OAST_ADDR", &farm.address(member))
            .good(&words)
    };
    let leader = farm.leader().await?;
    let before: Value = serde_json::from_str(&usage(leader, &["-o", "json"])?)?;
    let stored = before[0]["storedBytes"].as_u64().context("a size")?;
    ensure!(
        stored > 1 << 20 && before[0]["slotMs"].as_u64() > Some(0),
        "{before}"
    );
    farm.kill(&format!("member-{leader}")).await?;
    let leader = farm.leader_but(leader).await?;
    let after: Value = serde_json::from_str(&usage(leader, &["-o", "json"])?)?;
    ensure!(after[0] == before[0], "{after} after {before}");
    let csv = usage(leader, &["--csv"])?;
    ensure!(
        csv.contains("\n\"demo\",") && csv.contains(&format!(",{stored},")),
        "{csv}"
    );
    ensure!(usage(leader, &[])?.contains("SLOT HOURS"));
    let metrics = http::get(&farm.address(leader), "/metrics")?.body;
    let mut lines = metrics.lines();
    let line = lines.find(|line| line.starts_with("oast_team_stored_bytes{"));
    ensure!(
        line.is_some_and(|line| line.ends_with(&format!(" {stored}"))),
        "{line:?}"
    );
    farm.finish().await
}

/// Waits until `oast run list` shows a reason on the leader and on each follower.
async fn listed_everywhere(farm: &Farm, reason: &str) -> Result<()> {
    for member in 1..=3 {
        let cli = farm.cli().env("OAST_ADDR", &farm.address(member));
        let shown = until("the wait reason in the list", START, async || {
            let list = cli.good(&["run", "list"])?;
            Ok(seen(list.contains(reason).then_some(()), &list))
        });
        farm.explain(shown.await)?;
    }
    Ok(())
}

async fn ended(farm: &Farm, id: &str) -> Result<Run> {
    let ended = until("the end of a run", BAKE, async || {
        let request = call(GetRunRequest { run: id.to_owned() });
        let run = farm.api(1)?.runs().get_run(request).await?.into_inner();
        let phase = run.phase.clone();
        Ok(seen(run.ended.then_some(run), phase))
    });
    farm.explain(ended.await)
}
