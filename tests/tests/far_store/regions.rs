//! Workers beyond a link that breaks, which share their caches.

use std::fs;

use anyhow::{Context, Result, ensure};
use oast_proto::v1::ListRunsRequest;
use oast_tests::api::call;
use oast_tests::delay::{Flow, Link};
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan};
use oast_tests::git::Copy;
use oast_tests::small::{self, Small};
use oast_tests::{http, need};

use super::{BAKE, get};

const BASE_BYTES: u64 = 12 << 20;
const WORKERS: [&str; 4] = ["worker-1", "worker-2", "worker-3", "worker-4"];

#[tokio::test(flavor = "multi_thread")]
async fn a_base_crosses_a_breaking_link_once_and_a_bad_cache_only_costs_time() -> Result<()> {
    let name = "a_base_crosses_a_breaking_link_once_and_a_bad_cache_only_costs_time";
    let Some(oast) = need::oast(name) else {
        return Ok(());
    };
    let link = Link::new(std::time::Duration::ZERO);
    let plan = Plan::new(&oast).members(1).tls("30d").far_store();
    let mut plan = plan.link(&link);
    for _ in WORKERS {
        plan = plan.worker(&["source", "bake", "test", "publish"]);
    }
    let sharing = "region = \"far\"\nshare_cache = \"127.0.0.1:0\"\n";
    let farm = plan.worker_extra(sharing).start().await?;
    farm.apply(TEAM).await?;
    let copy = Copy::new()?;
    Small::with_ballast(BASE_BYTES)?.lay_out(copy.folder())?;
    let cli = farm.cli().limit(BAKE).at(copy.folder());
    for worker in WORKERS {
        cli.good(&["operator", "worker", "drain", worker])?;
    }
    // Returns the bytes that came over the link.
    let bake_on = |worker: &str| -> Result<u64> {
        let pipeline = small::pipeline("demo", "web", "", "");
        let files = [("oast.yaml", pipeline.as_str()), (small::VERSION, worker)];
        copy.commit(worker, &files)?;
        let before = link.carried(Flow::Down);
        cli.good(&["operator", "worker", "undrain", worker])?;
        farm.explain(cli.good(&["run"]))?;
        cli.good(&["operator", "worker", "drain", worker])?;
        Ok(link.carried(Flow::Down) - before)
    };

    // Both transfers of the base break, and continue within the same attempt. The upload then often ends before
    // the session is back, on which the worker offers its chunks.
    link.cut_after(Flow::Down, BASE_BYTES / 2);
    link.cut_after(Flow::Up, BASE_BYTES - (64 << 10));
    ensure!(bake_on("worker-1")? > BASE_BYTES);
    let retries = metric(&farm, "worker-1", "oast_worker_store_retries_total")?;
    ensure!(retries >= 2.0, "{retries} retries");
    let mut runs = farm.api(1)?.runs();
    let runs = runs.list_runs(call(ListRunsRequest::default())).await?;
    let first = get(&farm, &runs.get_ref().runs[0].id).await?;
    let is_first_try = first.tasks.iter().all(|task| task.attempts.len() == 1);
    ensure!(is_first_try, "{first:?}");

    let crossed = bake_on("worker-2")?;
    ensure!(crossed < BASE_BYTES / 4, "{crossed} bytes crossed again");
    ensure!(nearby_reads(&farm, "worker-2", "hit")? >= 12.0);
    let served = "oast_worker_store_bytes_total{route=\"to_nearby\"}";
    ensure!(metric(&farm, "worker-1", served)? > BASE_BYTES as f64);

    for worker in &WORKERS[..2] {
        for shard in fs::read_dir(farm.folder().join(worker).join("store/chunks"))? {
            for chunk in fs::read_dir(shard?.path())? {
                fs::write(chunk?.path(), "damaged")?;
            }
        }
    }
    ensure!(bake_on("worker-3")? > BASE_BYTES);
    ensure!(nearby_reads(&farm, "worker-3", "damaged")? >= 12.0);

    for worker in &WORKERS[..3] {
        farm.kill(worker).await?;
    }
    ensure!(bake_on("worker-4")? > BASE_BYTES);
    cli.good(&["image", "verify", "web"])?;
    farm.finish().await
}

fn nearby_reads(farm: &Farm, worker: &str, result: &str) -> Result<f64> {
    let series = format!("oast_worker_nearby_reads_total{{result=\"{result}\"}}");
    metric(farm, worker, &series)
}

fn metric(farm: &Farm, worker: &str, series: &str) -> Result<f64> {
    let address = fs::read_to_string(farm.folder().join(worker).join("address"))?;
    let metrics = http::get(address.trim(), "/metrics")?.body;
    let value = metrics.lines().find_map(|line| line.strip_prefix(series));
    let value = value.with_context(|| format!("{worker} has no {series}"));
    Ok(farm.explain(value)?.trim().parse()?)
}
