//! A farm on the simulated Azure: what is baked becomes a gallery version, and that the machines of
//! a scale set, or comes to those of another one, which answer for themselves. A version that does
//! not work is taken back. Then instances are replaced, and everything is removed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use oast_azure_sim::wire::http::Method;
use oast_tests::azure::cloud::Cloud;
use oast_tests::documents::TEAM;
use oast_tests::farm::Plan;
use oast_tests::git::Copy;
use oast_tests::ports::Ports;
use oast_tests::prometheus::{Programs, Prometheus};
use oast_tests::{debian, need};
use serde_json::{Value, json};

mod adoption;
mod checks;
mod example;
mod log_errors;
pub mod logs;
mod provisioning;
mod rejections;
mod reorganize;
mod traces;
mod upkeep;
mod workers;

use traces::{PARENT, Traces};

/// A bake from nothing and a rollout, on a busy machine.
const RUN: Duration = Duration::from_secs(400);

/// A pipeline on the shared base. `rest` starts with its steps.
fn pipeline(name: &str, rest: &str) -> String {
    let base = debian::base_keys();
    format!("apiVersion: oast/v1\nname: {name}\nteam: demo\nbake:\n{base}\n{rest}")
}

const WEB: &str = r#"  steps:
    - copy: { from: version, to: /etc/version }
publish: { image: web, channel: candidate, regions: [westeurope], keep: 1 }
rollout:
  - fleet: web-even
    parallel: true
    strategy: { canary: 1, batch: 100%, maxUnavailable: 2, soak: 100ms, healthyDeadline: 20s }
    gates: [ { http: { path: /, status: 200 } } ]
    onFailure: rollback
  - fleet: web-prod
    parallel: true
    strategy: { canary: 1, batch: 100%, maxUnavailable: 2, soak: 100ms, healthyDeadline: 20s }
    gates: [ { http: { path: /, status: 200 } } ]
    onFailure: rollback
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_push_becomes_a_scale_set_on_azure_and_a_bad_one_is_rolled_back() -> Result<()> {
    let test = "a_push_becomes_a_scale_set_on_azure_and_a_bad_one_is_rolled_back";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let Some(programs) = Programs::find(test) else {
        return Ok(());
    };
    let cloud = Cloud::new().await?;
    let ports = Ports::block()?;
    let shown = ports.at(0);
    let farm = Plan::new(&oast)
        .members(1)
        .shared_base()
        .worker(&["source", "bake", "test", "publish", "batch"])
        .worker_extra(&cloud.worker(shown))
        .start()
        .await?;
    farm.apply(TEAM).await?;
    let log_keys = logs::declare_rules(&cloud)?;
    let prod = cloud.fleet("web-prod", "20.0.0.1:80", &log_keys);
    farm.apply(&prod).await?;
    let uniform = format!(", orchestration: uniform{log_keys}");
    let even = cloud.fleet("web-even", "20.0.0.2:80", &uniform);
    farm.apply(&even).await?;
    let copy = Copy::new()?;
    let cli = farm.cli().limit(RUN).at(copy.folder());
    let config = format!(
        "global: {{ scrape_interval: 1s }}\nscrape_configs:\n  - job_name: oast\n    static_configs: [ {{ targets: [ \"{shown}\" ] }} ]\n"
    );
    let mut watcher = Prometheus::start(&programs.prometheus, &ports.at(1).to_string(), &config)?;
    let traces = Traces::begin(&oast, &farm, &logs::ship_keys(&cloud))?;

    copy.commit(
        "the first version",
        &[("oast.yaml", &pipeline("web", WEB)), ("version", "1\n")],
    )?;
    farm.explain(cli.clone().env("TRACEPARENT", PARENT).good(&["run"]))?;
    cloud.until_runs(&["1", "1", "1"]).await?;
    let versions = cloud.there("Microsoft.Compute/galleries/images/versions")?;
    let first = versions
        .first()
        .and_then(|one| one["id"].as_str())
        .context("a version")?;
    cloud.until_upgraded("web-even--web", first).await?;
    logs::until_all_are_attributed(&cloud, 6, "web:1").await?;

    // Machines of the next gallery version do not answer well.
    copy.commit("the second version", &[("version", "2\n")])?;
    cloud.tell(
        Method::Post,
        "/__sim/health",
        &json!({"contains": "/images/", "state": "unhealthy"}),
    )?;
    // The Flexible fleet has had a fast copy, which is deleted much later.
    let fast = cloud.there("Microsoft.Compute/images")?;
    ensure!(fast.len() == 1, "{fast:?}");
    cloud.tell(
        Method::Post,
        "/__sim/health",
        &json!({"contains": fast[0]["id"], "state": "healthy"}),
    )?;
    cloud.tell(
        Method::Post,
        "/__sim/health",
        &json!({"contains": first, "state": "healthy"}),
    )?;
    let bad = cli.run(&["run"])?;
    ensure!(
        bad.code != 0,
        "a version that does not work was rolled out: {}",
        bad.out
    );
    let versions = cloud.there("Microsoft.Compute/galleries/images/versions")?;
    ensure!(versions.len() == 2, "{versions:?}");
    cloud.until_runs(&["1", "1", "1"]).await?;
    cloud.until_upgraded("web-even--web", first).await?;
    watcher.shows(&need::workspace().join("deploy/grafana/dashboards/oast-azure.json"))?;
    watcher.end()?;
    traces.are_those_of_the_first_run().await?;
    provisioning::only_images_with_an_agent_are_uploaded(&cli, &cloud)?;
    let fleets = [("web-prod", prod.as_str()), ("web-even", even.as_str())];
    upkeep::instances_are_replaced(&farm, &cli, &cloud, &fleets).await?;
    upkeep::everything_is_removed(&farm, &cli, &cloud, &fleets).await?;
    let wrong = cloud.tell(Method::Get, "/__sim/violations", &Value::Null)?;
    ensure!(wrong["value"] == json!([]), "{wrong}");
    farm.finish().await
}
