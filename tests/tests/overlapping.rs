//! Runs for one channel whose bakes overlap.

use std::time::Duration;

use anyhow::{Result, ensure};
use oast_tests::documents::TEAM;
use oast_tests::farm::Plan;
use oast_tests::git::Copy;
use oast_tests::load::ended;
use oast_tests::need;

const PIPELINE: &str = "\
apiVersion: oast/v1
name: web
team: demo
bake:
  from: debian-12
  steps:
    - copy: { from: ., to: /src }
    - run: sleep $(cat /src/before); cat /src/before > /page
    - run: sleep $(cat /src/after)
publish: { image: web, channel: candidate }
";

#[tokio::test(flavor = "multi_thread")]
async fn a_file_gets_a_later_date_than_in_a_version_published_during_its_bake() -> Result<()> {
    let test = "a_file_gets_a_later_date_than_in_a_version_published_during_its_bake";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let plan = Plan::new(&oast).members(1).shared_base();
    let farm = plan.worker(&["source", "bake", "publish"]).start().await?;
    farm.newest_version().await?;
    farm.apply(TEAM).await?;
    // The later run writes its page first, and finishes last.
    let (copy, mut runs) = (Copy::new()?, Vec::new());
    for (before, after) in [("10", "0"), ("0", "25")] {
        let files = [
            ("oast.yaml", PIPELINE),
            ("before", before),
            ("after", after),
        ];
        copy.commit("change", &files)?;
        let cli = farm.cli().at(copy.folder());
        let run = cli.good(&["run", "--detach", "-o", "name"])?;
        runs.push(run.trim().to_owned());
    }
    for run in &runs {
        farm.explain(ended(&farm, run, 1, Duration::from_secs(600)).await)?;
    }
    let log = farm.cli().good(&["logs", &runs[1]])?;
    ensure!(log.contains("changed files that get a later date"), "{log}");
    farm.finish().await
}
