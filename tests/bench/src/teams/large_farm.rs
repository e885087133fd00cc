//! The second half of `cargo xtask bench pages`: every page of a farm with 10,000 finished runs and 200
//! fleets, as its administrator sees it.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use oast_proto::v1;
use oast_tests::api::call;
use oast_tests::farm::{Farm, Plan};
use tokio::sync::mpsc;

use super::documents::{self, PIPELINES, SKIPPED_FILE, team_name};
use super::{apply, drain, start_workers, submit};
use crate::pages::PageClient;

const TEAMS: usize = 20;
const RUNS: usize = 10_000;
/// The runs of each pipeline that are deployed. The others end after their first task.
const DEPLOYMENTS: usize = 10;
/// The requests for each page.
const ROUNDS: usize = 7;
/// The longest that a member may take for one of them, as in `bench teams`.
const RESPONSE_TARGET: Duration = Duration::from_millis(200);
/// The share of a core that the open pages may use.
const OPEN_PAGES_TARGET: f64 = 0.15;

/// Measures the member's time for each page, and the cost of open pages.
///
/// # Errors
/// The farm failed, or missed a target.
pub async fn pages_of_large_farm(oast: &Path) -> Result<()> {
    println!("{RUNS} finished runs, {} fleets", TEAMS * PIPELINES);
    let farm = Plan::new(oast).start().await?;
    farm.newest_version().await?;
    let leader = farm.leader().await?;
    // No task of this benchmark is held.
    let (held, _receiver) = mpsc::channel(1);
    let mut workers = start_workers(&farm, leader, TEAMS, held, &Default::default()).await?;
    let result = tokio::select! {
        result = fill_and_measure(&farm, leader) => result,
        Some(ended) = workers.join_next() => Err(anyhow!("a worker ended: {ended:?}")),
    };
    drop(workers);
    farm.explain(result)?;
    farm.finish().await
}

async fn fill_and_measure(farm: &Farm, leader: usize) -> Result<()> {
    let api = farm.api(leader)?;
    let teams: Vec<String> = (0..TEAMS).map(team_name).collect();
    let files: Vec<String> = documents::pipeline_files().collect();
    apply(&api, (0..TEAMS).map(documents::team)).await?;
    let skipped = RUNS / TEAMS - DEPLOYMENTS * PIPELINES;
    submit(&api, &teams, &[SKIPPED_FILE].repeat(skipped)).await?;
    drain(&api).await?;
    for team in &teams {
        apply(&api, files.iter().map(|file| documents::fleet(team, file))).await?;
    }
    let files: Vec<&str> = files.iter().map(String::as_str).collect();
    for _ in 0..DEPLOYMENTS {
        submit(&api, &teams, &files).await?;
        drain(&api).await?;
    }

    let request = call(v1::ListRolloutsRequest::default());
    let rollouts = api.fleets().list_rollouts(request).await?.into_inner();
    let rollout = rollouts.rollouts.first().context("a rollout")?;
    // Each pipeline has an image and a fleet of its name.
    let (team, name) = (&rollout.team, &rollout.fleet);
    let lists = [
        "/",
        "/pipelines",
        "/runs",
        "/rollouts",
        "/fleets",
        "/images",
        "/delivery",
        "/teams",
        "/workers",
        "/usage",
        "/cluster",
        "/activity",
    ];
    let mut paths: Vec<String> = lists.map(str::to_owned).into();
    paths.extend([
        format!("/pipelines/{team}/{name}"),
        format!("/runs/{}", rollout.run),
        format!("/rollouts/{}", rollout.id),
        format!("/fleets/{name}"),
        format!("/images/{name}"),
        format!("/compare?from={name}:1&to={name}"),
        format!("/search?q={name}"),
        "/search?q=openssl".to_owned(),
    ]);

    let client = PageClient::sign_in(farm, leader).await?;
    let mut slowest = Duration::ZERO;
    for path in &paths {
        let mut times = Vec::new();
        for _ in 0..ROUNDS {
            times.push(client.response_time(path).await?);
        }
        times.sort();
        let (median, longest) = (times[ROUNDS / 2], times[ROUNDS - 1]);
        println!("  {path:<44} median {median:.1?}, longest {longest:.1?}");
        slowest = slowest.max(longest);
    }
    let (idle, open) = client.cost_of_open_pages(&paths).await?;
    println!(
        "200 open pages, {} different ones: {:.0} % of a core, {:.0} % without them",
        paths.len(),
        open * 100.0,
        idle * 100.0
    );
    ensure!(
        slowest <= RESPONSE_TARGET,
        "a page took {slowest:.0?}, more than {RESPONSE_TARGET:?}"
    );
    ensure!(
        open - idle <= OPEN_PAGES_TARGET,
        "open pages use more than {:.0} % of a core",
        OPEN_PAGES_TARGET * 100.0
    );
    Ok(())
}
