//! `cargo xtask bench teams`: many teams in three regions, on three members with simulated workers.
//!
//! ```text
//! each team: 300 finished runs, 10 pipelines rolled out to fleets of 40 instances, 4 workers
//!   -> every slot is taken and more tasks wait; each second, one task per team ends
//!   -> meanwhile one team reads its pages and lists from a follower
//!   -> then the workers report figures, and a page shows seven days of them
//! ```
//!
//! The time to a start runs from the end of a task on its worker to the arrival of the next on any
//! worker, because the leader may keep the freed slot in reserve and use another.

mod documents;
mod figures;
mod large_farm;
mod reader;
mod worker;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use oast_daemon::random;
use oast_proto::v1;
use oast_tests::api::{Api, call};
use oast_tests::farm::{Farm, Plan};
use oast_tests::http;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

use crate::load::Figure;
use documents::{HELD_FILE, INSTANCES_PER_FLEET, PIPELINES, REGIONS, SKIPPED_FILE, team_name};
pub use large_farm::pages_of_large_farm;
use reader::TeamReader;
use worker::{HeldTask, SimulatedCloud, SimulatedWorker};

const TEAMS: usize = 50;
const WORKERS_PER_TEAM: usize = 4;
/// Finished runs of each team: as many as the overview reads.
const HISTORY: usize = 300;
const MEASURED_SECONDS: usize = 20;
/// Waiting runs of each team. A region's workers must not run out, even if it has fewer teams.
const BACKLOG: usize = 3 * MEASURED_SECONDS + WORKERS_PER_TEAM;
/// Concurrent calls while the farm is set up.
const CALLS: usize = 16;
/// How long the runs of one phase of the set-up may take.
const PHASE_MAX: Duration = Duration::from_secs(90);
/// No task starts for this long once every slot is taken.
const SETTLED: Duration = Duration::from_secs(2);

const START_TARGET_MS: f64 = 100.0;
const READ_TARGET_MS: f64 = 200.0;
const MEMORY_TARGET_MIB: f64 = 2048.0;

/// The figures of one size.
#[derive(Clone, Copy, Debug)]
struct TeamFigures {
    /// From a free slot to a task's start, at the 99th percentile.
    start_ms: f64,
    /// The slowest response to the team.
    read_ms: f64,
    /// Of the largest member.
    memory_mib: f64,
    /// The share of a core that the leader uses.
    leader_cpu: f64,
}

/// Measures a tenth and the full size, or only a farm with `only` teams.
///
/// # Errors
/// The farm failed, or missed a target.
pub async fn teams(oast: &Path, only: Option<usize>) -> Result<()> {
    let sizes = only.map_or_else(|| vec![TEAMS / 10, TEAMS], |teams| vec![teams]);
    ensure!(
        sizes[0] >= REGIONS.len(),
        "each of the three regions needs a team"
    );
    let (mut all, mut missed) = (Vec::new(), Vec::new());
    for teams in sizes {
        let (figures, of_history) = of_size(oast, teams).await?;
        missed.extend(of_history);
        for (what, value, target) in [
            ("ms to a task's start", figures.start_ms, START_TARGET_MS),
            ("ms for a page or list", figures.read_ms, READ_TARGET_MS),
            ("MiB", figures.memory_mib, MEMORY_TARGET_MIB),
        ] {
            if value > target {
                missed.push(format!("{teams} teams: {value:.0} {what}, over {target}"));
            }
        }
        all.push(figures);
    }
    if let [tenth, full] = all[..] {
        println!("ten times the size costs");
        for (what, growth) in [
            ("time to a task's start", full.start_ms / tenth.start_ms),
            ("time for a page or list", full.read_ms / tenth.read_ms),
            ("memory", full.memory_mib / tenth.memory_mib),
            ("CPU of the leader", full.leader_cpu / tenth.leader_cpu),
        ] {
            println!("  {growth:.1} times the {what}");
            if growth > 10.0 {
                missed.push(format!("the {what} grows faster than the farm"));
            }
        }
    }
    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

/// Also returns the targets that the history of figures has missed.
async fn of_size(oast: &Path, teams: usize) -> Result<(TeamFigures, Vec<String>)> {
    let (pipelines, count) = (teams * PIPELINES, teams * WORKERS_PER_TEAM);
    let instances = pipelines * INSTANCES_PER_FLEET;
    println!("{teams} teams, {pipelines} pipelines, {count} workers, {instances} instances");
    let farm = Plan::new(oast).default_leases().start().await?;
    farm.newest_version().await?;
    let leader = farm.leader().await?;
    let (sender, mut held) = mpsc::channel(count);
    let has_figures = Arc::default();
    let mut workers = start_workers(&farm, leader, teams, sender, &has_figures).await?;
    let measured = async {
        set_up(&farm, leader, teams).await?;
        let busy = measure(&farm, leader, teams, &mut held).await?;
        let missed = figures::measure_figures(&farm, leader, &has_figures, busy.leader_cpu).await?;
        Ok((busy, missed))
    };
    let figures = tokio::select! {
        figures = measured => figures,
        Some(ended) = workers.join_next() => Err(anyhow!("a worker ended: {ended:?}")),
    };
    drop(workers);
    let figures = farm.explain(figures)?;
    farm.finish().await?;
    Ok(figures)
}

async fn start_workers(
    farm: &Farm,
    leader: usize,
    teams: usize,
    held: mpsc::Sender<HeldTask>,
    has_figures: &Arc<AtomicBool>,
) -> Result<JoinSet<Result<()>>> {
    let endpoint = Endpoint::from_shared(format!("http://{}", farm.address(leader)))?;
    let (cloud, mut workers) = (SimulatedCloud::default(), JoinSet::new());
    for number in 0..teams * WORKERS_PER_TEAM {
        let (channel, token) = (endpoint.connect().await?, farm.token("worker"));
        let mut worker = SimulatedWorker::connect(channel, token, number, cloud.clone()).await?;
        worker.has_figures = Arc::clone(has_figures);
        workers.spawn(worker.run(held.clone()));
    }
    Ok(workers)
}

async fn set_up(farm: &Farm, leader: usize, teams: usize) -> Result<()> {
    let (began, api) = (Instant::now(), farm.api(leader)?);
    let names: Vec<String> = (0..teams).map(team_name).collect();
    let files: Vec<String> = documents::pipeline_files().collect();
    apply(&api, (0..teams).map(documents::team)).await?;
    submit(&api, &names, &[SKIPPED_FILE].repeat(HISTORY)).await?;
    drain(&api).await?;
    let history = began.elapsed();
    for team in &names {
        apply(&api, files.iter().map(|file| documents::fleet(team, file))).await?;
    }
    let files: Vec<&str> = files.iter().map(String::as_str).collect();
    submit(&api, &names, &files).await?;
    drain(&api).await?;
    let fleets = api.fleets().list_fleets(call(Default::default())).await?;
    for fleet in &fleets.get_ref().fleets {
        let is_serving = usize::try_from(fleet.serving)? == INSTANCES_PER_FLEET;
        ensure!(is_serving, "not rolled out: {fleet:?}");
    }
    submit(&api, &names, &[HELD_FILE].repeat(BACKLOG)).await?;
    println!(
        "  set up in {:.0?}, of which {history:.0?} for the history",
        began.elapsed()
    );
    Ok(())
}

async fn apply(api: &Api, documents: impl Iterator<Item = String>) -> Result<()> {
    let calls = documents.map(|document| async move {
        let request = v1::ApplyResourceRequest {
            document,
            expected_revision: -1,
            ..v1::ApplyResourceRequest::default()
        };
        api.resources()
            .apply_resource(call(request))
            .await
            .map(drop)
    });
    Ok(stream::iter(calls)
        .buffer_unordered(CALLS)
        .try_collect()
        .await?)
}

/// Starts a run of each file for each team. Workers go by a file's name and never read it.
async fn submit(api: &Api, teams: &[String], files: &[&str]) -> Result<()> {
    let mut tree: Vec<(&str, &str)> = files.iter().map(|file| (*file, "")).collect();
    tree.dedup();
    let tree = api.upload(&tree).await?;
    for file in files {
        let submission = |team: &String| v1::SubmitRunRequest {
            request_id: random::request_id(),
            team: team.clone(),
            tree: tree.clone(),
            path: (*file).to_owned(),
            ..v1::SubmitRunRequest::default()
        };
        let submissions = teams.iter().map(submission).collect();
        let request = call(v1::SubmitRunsRequest { submissions });
        let submitted = api.runs().batch_submit_runs(request).await?;
        for result in &submitted.get_ref().results {
            ensure!(result.error.is_none(), "{:?}", result.error);
        }
    }
    Ok(())
}

/// Waits until no run is open.
async fn drain(api: &Api) -> Result<()> {
    let began = Instant::now();
    loop {
        let request = v1::ListRunsRequest {
            open: true,
            page_size: 1,
            ..v1::ListRunsRequest::default()
        };
        let open = api.runs().list_runs(call(request)).await?;
        let Some(run) = open.into_inner().runs.pop() else {
            return Ok(());
        };
        if began.elapsed() > PHASE_MAX {
            let request = call(v1::GetRunRequest { run: run.id });
            bail!("still open: {:?}", api.runs().get_run(request).await?);
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

async fn measure(
    farm: &Farm,
    leader: usize,
    teams: usize,
    held: &mut mpsc::Receiver<HeldTask>,
) -> Result<TeamFigures> {
    let reader = TeamReader::sign_in(farm, leader % 3 + 1, team_name(0)).await?;
    let mut running = Vec::new();
    while let Ok(Some(task)) = tokio::time::timeout(SETTLED, held.recv()).await {
        running.push(task);
    }
    let time = Duration::from_secs(MEASURED_SECONDS as u64);
    let cpu = || metric(farm, leader, "process_cpu_seconds_total ");
    let (began, cpu_before) = (Instant::now(), cpu()?);
    let (starts, reads) = tokio::try_join!(starts(running, held, teams), reader.read(time))?;
    let leader_cpu = (cpu()? - cpu_before) / began.elapsed().as_secs_f64();
    println!(
        "  from a free slot to a task's start, {} times: p50 {:.1} ms, p99 {:.1} ms",
        starts.done,
        starts.permille(500),
        starts.permille(990)
    );
    let mut read_ms: f64 = 0.0;
    for (what, times) in reads {
        let times = Figure::of(times, time.as_secs_f64());
        let (median, longest) = (times.permille(500), times.permille(1000));
        println!("  {what:<20} median {median:5.1} ms, longest {longest:5.1} ms");
        read_ms = read_ms.max(longest);
    }
    let mut memory_mib: f64 = 0.0;
    for member in 1..=3 {
        let bytes = metric(farm, member, "process_resident_memory_bytes ")?;
        memory_mib = memory_mib.max(bytes / f64::from(1 << 20));
    }
    println!(
        "  the largest member has {memory_mib:.0} MiB; the leader uses {:.0}% of a core",
        leader_cpu * 100.0
    );
    Ok(TeamFigures {
        start_ms: starts.permille(990),
        read_ms,
        memory_mib,
        leader_cpu,
    })
}

/// Frees slots at a steady rate, and pairs each with the next task that starts.
async fn starts(
    mut running: Vec<HeldTask>,
    held: &mut mpsc::Receiver<HeldTask>,
    per_second: usize,
) -> Result<Figure> {
    let total = per_second * MEASURED_SECONDS;
    let mut tick = tokio::time::interval(Duration::from_secs(1) / u32::try_from(per_second)?);
    let (mut freed, mut waits) = (Vec::new(), Vec::new());
    let all = async {
        while waits.len() < total {
            tokio::select! {
                _ = tick.tick(), if freed.len() < total && !running.is_empty() => {
                    freed.push(Instant::now());
                    running.remove(0).finish().await?;
                }
                task = held.recv() => {
                    let task = task.context("the workers have ended")?;
                    let since = freed.get(waits.len()).context("a task started without a free slot")?;
                    waits.push(task.started.saturating_duration_since(*since));
                    running.push(task);
                }
            }
        }
        anyhow::Ok(())
    };
    let ended = tokio::time::timeout(PHASE_MAX, all).await;
    ended.context("a free slot got no task")??;
    Ok(Figure::of(waits, MEASURED_SECONDS as f64))
}

/// `name` ends with a space.
fn metric(farm: &Farm, member: usize, name: &str) -> Result<f64> {
    let page = http::get(&farm.address(member), "/metrics")?.body;
    let value = page.lines().find_map(|line| line.strip_prefix(name));
    Ok(value
        .with_context(|| format!("no metric {name}"))?
        .trim()
        .parse()?)
}
