//! Workers that do not see the farm's folder: sources, layers, images and logs go through any
//! surviving member.

mod folder;
mod regions;

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{GetRunRequest, ListRunsRequest, Run, TailLogsRequest, Task};
use oast_tests::api::call;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::git::Copy;
use oast_tests::need;
use oast_tests::small::{self, Small};
use oast_tests::wait::{seen, until};
use tokio_stream::StreamExt as _;

/// Time for a bake on a busy machine.
const BAKE: Duration = Duration::from_secs(300);

/// A step that prints its first line, and then takes long enough to be watched.
const STEP: &str = "    - run: \"write /dough kneaded\\nwait 3000\"\n";
const TRIGGERS: &str = "triggers: [{ git: { branches: [main] } }]\n";

const REPOSITORY: &str =
    "apiVersion: oast/v1\nkind: Repository\nname: web\nspec:\n  team: demo\n  url: farm:web\n";

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_continues_from_the_layers_that_another_worker_baked() -> Result<()> {
    let Some(oast) = need::oast("a_worker_continues_from_the_layers_that_another_worker_baked")
    else {
        return Ok(());
    };
    // The source worker never bakes, so the commit's files must pass through the members.
    let kinds = ["bake", "test", "publish"];
    let plan = Plan::new(&oast).tls("30d").far_store();
    let plan = plan.worker(&kinds).worker(&kinds).worker(&["source"]);
    let farm = plan.start().await?;
    farm.apply(TEAM).await?;
    farm.apply(REPOSITORY).await?;
    let copy = Copy::new()?;
    Small::make()?.lay_out(copy.folder())?;
    push(&farm, &copy, "one")?;
    let first = run(&farm, "one").await?;

    // People read along while the step runs.
    let read = until("a line of a running step", BAKE, async || {
        let lines = lines(&farm, &first).await?;
        let run = get(&farm, &first).await?;
        ensure!(run.phase != "failed" && run.phase != "errored", "{run:?}");
        let read = lines.iter().any(|line| line == "write /dough kneaded");
        Ok(seen(read.then_some(run.phase), format!("{lines:?}")))
    });
    let phase = farm.explain(read.await)?;
    ensure!(phase == "baking", "the line came when the run was {phase}");
    let baked = bake(&done(&farm, &first).await?)?;
    let baker = baked.attempts.last().context("an attempt")?.worker.clone();

    // The other worker has nothing yet, and the leader dies on the way.
    farm.kill(&baker).await?;
    // Reserved workers must also prove that they have what they report.
    for worker in ["worker-1", "worker-2", "worker-3"] {
        if worker != baker {
            let reserve = [
                "operator",
                "worker",
                "reserve",
                worker,
                "--for-team",
                "demo",
            ];
            farm.cli().good(&reserve)?;
        }
    }
    push(&farm, &copy, "two")?;
    let second = run(&farm, "two").await?;
    let leader = farm.leader().await?;
    farm.kill(&format!("member-{leader}")).await?;
    let baked = bake(&done(&farm, &second).await?)?;
    let by = &baked.attempts.last().context("an attempt")?.worker;
    ensure!(*by != baker, "{by} is dead");
    let known: Vec<bool> = baked.steps.iter().map(|step| step.cached).collect();
    ensure!(known == [true, true, true, false], "{:?}", baked.steps);

    // Members have all of it, and the workers shared nothing.
    let disk = farm.folder().join("web.raw");
    let to = disk.display().to_string();
    let living = farm.address(leader % 3 + 1);
    let cli = farm.cli().env("OAST_ADDR", &living).limit(BAKE);
    cli.good(&["image", "verify", "web"])?;
    cli.good(&["image", "export", "web", "--output", &to])?;
    ensure!(disk.metadata()?.len() > 1 << 20);
    for worker in ["worker-1", "worker-2"] {
        let cache = farm.folder().join(worker).join("store");
        ensure!(cache.join("chunks").is_dir(), "{worker} has no cache");
        ensure!(is_empty(&cache.join("logs"))?, "{worker} keeps logs");
    }
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stage_is_reused_explained_attested_and_revoked_across_workers() -> Result<()> {
    let Some(oast) = need::oast("a_stage_is_reused_explained_attested_and_revoked_across_workers")
    else {
        return Ok(());
    };
    let kinds = ["source", "bake", "test", "publish"];
    let plan = Plan::new(&oast).tls("30d").far_store();
    let farm = plan.worker(&kinds).worker(&kinds).start().await?;
    farm.apply(TEAM).await?;
    farm.apply(REPOSITORY).await?;
    let copy = Copy::new()?;
    Small::make()?.lay_out(copy.folder())?;
    let cli = farm.cli().limit(BAKE);
    // Steps 0 to 2 are `tools`, 3 and 4 `build`, and 5 to 8 the image.
    let bake_with = async |subject: &str, command: &str| -> Result<(String, Task)> {
        let stages = format!(
            "bake:\n  stages:\n    tools:\n      from: {{ disk: {{ path: base/disk.raw.gz }} }}\n      steps: [{{ env: {{ MODE: fast }} }}, {{ run: write /tool compiler }}]\n    build: {{ from: {{ stage: tools }}, steps: [{{ run: \"{command}\" }}] }}\n"
        );
        let step = "    - copy: { stage: build, from: /srv/result, to: /srv/result }\n";
        let pipeline = small::pipeline("demo", "web", step, TRIGGERS).replace("bake:\n", &stages);
        push_files(
            &farm,
            &copy,
            subject,
            &[("oast.yaml", &pipeline), (small::VERSION, "1")],
        )?;
        let id = run(&farm, subject).await?;
        let task = bake(&done(&farm, &id).await?)?;
        Ok((id, task))
    };
    let executed = |task: &Task| -> Vec<usize> {
        let numbers = 0..task.steps.len();
        numbers.filter(|at| !task.steps[*at].cached).collect()
    };
    let (_, first) = bake_with("one", "write /srv/result same").await?;
    ensure!(
        first.steps[4].stage == "build" && first.steps[4].since_ms > 0,
        "{first:?}"
    );

    // The other worker reads the stages' layers through the members.
    farm.kill(&first.attempts.last().context("an attempt")?.worker)
        .await?;
    let (id, second) = bake_with("two", "wait 1\\nwrite /srv/result same").await?;
    ensure!(executed(&second) == [4], "{second:?}");
    let explained = cli.good(&["bake", "explain", &id])?;
    for line in [
        "hit   build: base stage tools",
        "miss  build: run wait 1: its command changed",
    ] {
        ensure!(explained.contains(line), "{explained}");
    }
    let statement = cli.good(&["image", "verify", "web", "-o", "json"])?;
    ensure!(
        statement.contains("step 2: tools: run write /tool"),
        "{statement}"
    );
    // The small image's shell never ends, so only its opening is checked.
    let mut shell = cli.command(&["bake", "shell", &id, "--step", "build: run"]);
    let mut shell = shell.stderr(Stdio::piped()).spawn()?;
    let said = BufReader::new(shell.stderr.take().context("a pipe")?)
        .lines()
        .next();
    shell.kill()?;
    shell.wait()?;
    let said = said.context("a line")??;
    ensure!(said.contains("before step 4 (build: run wait 1)"), "{said}");

    let tool = &second.steps[2].layer;
    let revoked = cli.good(&["bake", "revoke", tool, "--reason", "poisoned", "--yes"])?;
    ensure!(
        revoked.contains("web:1") && revoked.contains("web:2"),
        "{revoked}"
    );
    let (_, third) = bake_with("three", "write /srv/result same").await?;
    ensure!(executed(&third) == [2, 4], "{third:?}");
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_stores_again_what_only_its_cache_still_has() -> Result<()> {
    let Some(oast) = need::oast("a_worker_stores_again_what_only_its_cache_still_has") else {
        return Ok(());
    };
    let kinds = ["source", "bake", "test", "publish"];
    let plan = Plan::new(&oast).members(1).tls("30d").far_store();
    let farm = plan.worker(&kinds).start().await?;
    farm.apply(TEAM).await?;
    farm.apply(REPOSITORY).await?;
    let copy = Copy::new()?;
    Small::make()?.lay_out(copy.folder())?;
    let pipeline = small::pipeline("demo", "web", "", TRIGGERS);
    let files = [("oast.yaml", pipeline.as_str()), (small::VERSION, "1")];
    push_files(&farm, &copy, "one", &files)?;
    done(&farm, &run(&farm, "one").await?).await?;

    // As after a collection that spares the chunks, because other images share them.
    for manifest in std::fs::read_dir(farm.folder().join("store/manifests"))? {
        std::fs::remove_file(manifest?.path())?;
    }
    push_files(&farm, &copy, "two", &files)?;
    done(&farm, &run(&farm, "two").await?).await?;
    let to = farm.folder().join("web.raw").display().to_string();
    let cli = farm.cli().limit(BAKE);
    cli.good(&["image", "verify", "web"])?;
    cli.good(&["image", "export", "web", "--output", &to])?;
    farm.finish().await
}

fn is_empty(folder: &Path) -> Result<bool> {
    Ok(std::fs::read_dir(folder)?.next().is_none())
}

fn push(farm: &Farm, copy: &Copy, page: &str) -> Result<()> {
    let pipeline = small::pipeline("demo", "web", STEP, TRIGGERS);
    push_files(
        farm,
        copy,
        page,
        &[("oast.yaml", &pipeline), (small::VERSION, page)],
    )
}

fn push_files(farm: &Farm, copy: &Copy, subject: &str, files: &[(&str, &str)]) -> Result<()> {
    copy.commit(subject, files)?;
    let url = format!(
        "http://you:{}@{}/git/web.git",
        farm.token("admin"),
        farm.address(1)
    );
    copy.git(&["push", "--quiet", &url, "HEAD:main"]).map(drop)
}

/// The run of a commit, once its source was read.
async fn run(farm: &Farm, subject: &str) -> Result<String> {
    let found = until("the run of a push", START, async || {
        let leader = farm.leader().await?;
        let request = call(ListRunsRequest::default());
        let runs = farm.api(leader)?.runs().list_runs(request).await?;
        let runs = runs.into_inner().runs;
        let run = runs.iter().find(|run| run.subject == subject);
        Ok(seen(run.map(|run| run.id.clone()), format!("{runs:?}")))
    });
    farm.explain(found.await)
}

async fn get(farm: &Farm, id: &str) -> Result<Run> {
    let leader = farm.leader().await?;
    let request = call(GetRunRequest { run: id.to_owned() });
    let run = farm.api(leader)?.runs().get_run(request).await?;
    Ok(run.into_inner())
}

/// The run at its end.
async fn done(farm: &Farm, id: &str) -> Result<Run> {
    let ended = until("the end of a run", BAKE, async || {
        let run = get(farm, id).await?;
        ensure!(run.phase != "failed" && run.phase != "errored", "{run:?}");
        let phase = run.phase.clone();
        Ok(seen((phase == "succeeded").then_some(run), phase))
    });
    farm.explain(ended.await)
}

async fn lines(farm: &Farm, run: &str) -> Result<Vec<String>> {
    let request = TailLogsRequest {
        run: run.to_owned(),
        ..TailLogsRequest::default()
    };
    let leader = farm.leader().await?;
    let mut found = Vec::new();
    let mut tail = farm
        .api(leader)?
        .runs()
        .tail_logs(request)
        .await?
        .into_inner();
    while let Some(read) = tail.next().await {
        let lines = read?.lines.into_iter();
        found.extend(lines.map(|line| String::from_utf8_lossy(&line.text).into_owned()));
    }
    Ok(found)
}

fn bake(run: &Run) -> Result<Task> {
    let mut tasks = run.tasks.iter();
    let bake = tasks.find(|task| task.kind == "bake");
    bake.cloned().context("a run bakes")
}
