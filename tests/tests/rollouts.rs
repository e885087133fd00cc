//! Rollouts to real instances that people ask all the time. No request may fail, and the cloud's
//! own record says which instance was ever given what.
//!
//! [`many`]: twenty instances; good and bad versions, killed workers and leaders. [`races`]: what
//! people and clouds do while a batch is under way. [`judged`]: a real Prometheus decides.
//! [`promoted`]: the order of fleets, and their policies. [`edited`]: changes of a fleet's file.
//! [`restored`]: a ledger that is older than its fleet.

mod edited;
mod judged;
mod many;
mod promoted;
mod races;
mod restored;

use anyhow::{Result, ensure};
use oast_tests::farm::Plan;
use oast_tests::need;
use oast_tests::prometheus::Programs;
use oast_tests::stage::Stage;

#[tokio::test(flavor = "multi_thread")]
async fn fleets_change_versions_without_downtime() -> Result<()> {
    let test = "fleets_change_versions_without_downtime";
    let (Some(oast), Some(programs)) = (need::oast(test), Programs::find(test)) else {
        return Ok(());
    };
    let stage = Stage::with_plan(Plan::new(&oast).shared_base()).await?;
    // A failed group does not hide the later ones. It is reported at once, in case those time out.
    let has_passed = |group: &str, result: Result<()>| {
        let result = stage.farm.explain(result);
        result
            .inspect_err(|error| eprintln!("{group} failed: {error:?}"))
            .is_ok()
    };
    let results = [
        has_passed("many", many::play(&stage).await),
        has_passed("races", races::play(&stage).await),
        has_passed("judged", judged::play(&stage, &programs).await),
        has_passed("promoted", promoted::play(&stage).await),
    ];
    ensure!(results == [true; 4], "a group failed; see the output");
    stage.farm.finish().await
}
