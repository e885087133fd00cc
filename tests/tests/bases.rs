//! Bases on a worker whose host has no apt sources.

use std::time::Duration;

use anyhow::{Result, ensure};
use oast_tests::cli::Done;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan};
use oast_tests::git::Copy;
use oast_tests::need;
use oast_tests::public_archive::PublicArchive;

const PIPELINE: &str = "\
apiVersion: oast/v1
name: other
team: demo
bake:
  from: debian-13
  steps:
    - packages: [hello]
    - run: hello && apt-get install --yes ed && ed --version
publish: { image: other, channel: candidate }
";

async fn run_without_apt(plan: Plan) -> Result<(Farm, Done)> {
    let farm = plan
        .members(1)
        .worker(&["source", "bake", "publish"])
        .worker_extra("[bake]\napt_root = \"/nonexistent\"\nproxy_remote_dns = true\n")
        .start()
        .await?;
    farm.apply(TEAM).await?;
    let copy = Copy::new()?;
    copy.commit("first", &[("oast.yaml", PIPELINE)])?;
    let cli = farm.cli().limit(Duration::from_secs(600));
    let done = cli.at(copy.folder()).run(&["run"])?;
    Ok((farm, done))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_base_and_its_steps_use_the_public_archive_and_the_built_in_keys() -> Result<()> {
    let test = "a_base_and_its_steps_use_the_public_archive_and_the_built_in_keys";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let archive = PublicArchive::start()?;
    let mut plan = Plan::new(&oast);
    for (name, value) in archive.variables() {
        plan = plan.env(&name, &value);
    }
    let (farm, done) = run_without_apt(plan).await?;
    ensure!(done.code == 0, "{}", done.said());
    let requests = archive.requests();
    for part in [
        "/trixie/InRelease",
        "/trixie-security/InRelease",
        "/hello_",
        "/ed_",
    ] {
        ensure!(
            requests.iter().any(|url| url.contains(part)),
            "no {part} in {requests:?}"
        );
    }
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_without_a_source_errors_after_one_attempt() -> Result<()> {
    let Some(oast) = need::oast("a_run_without_a_source_errors_after_one_attempt") else {
        return Ok(());
    };
    // The harness forbids the public archive. The proxy would see a violation.
    let archive = PublicArchive::start()?;
    let plan = Plan::new(&oast)
        .env("http_proxy", archive.url())
        .env("no_proxy", "127.0.0.1");
    let (farm, done) = run_without_apt(plan).await?;
    done.failed(
        1,
        &[
            "errored",
            "the public archive is forbidden",
            "OAST_WORKER_MIRRORS=URL",
        ],
    )?;
    ensure!(!done.said().contains("attempts"), "{}", done.said());
    ensure!(archive.requests().is_empty(), "{:?}", archive.requests());
    farm.finish().await
}
