//! What the rollout engine costs: the wall time of a rollout of twenty instances, five at a time,
//! beside what draining, replacing, health and soak take when the local cloud is asked for exactly
//! that, without a farm.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures_util::future::try_join_all;
use oast_proto::localcloud::v1::{
    DrainRequest, GetInstanceRequest, Health, Instance, ListSetsRequest, Phase, ReimageRequest,
    UndrainRequest,
};
use oast_proto::v1::GetRolloutRequest;
use oast_tests::api::call;
use oast_tests::stage::Stage;

use crate::median;

const FLEET: &str = "web-prod";
/// Instances in each of the two sets.
const HALF: u32 = 10;
const BATCH: usize = 5;
const SOAK: Duration = Duration::from_secs(1);
/// Polling interval for an instance.
const LOOK: Duration = Duration::from_millis(5);
/// The longest that one may take.
const LONG: Duration = Duration::from_secs(60);

/// Runs it and prints what it finds.
///
/// # Errors
/// A rollout or a replacement failed.
pub async fn rollout(oast: &Path, rounds: usize) -> Result<()> {
    let stage = Stage::set(oast).await?;
    let address = stage.farm.fleet_address();
    stage.declare(FLEET, &address, HALF).await?;
    let strategy = format!(
        "{{ canary: {BATCH}, batch: {BATCH}, maxUnavailable: {BATCH}, soak: {}ms }}",
        SOAK.as_millis()
    );
    stage.aim(FLEET, &strategy, &[])?;
    stage.change("0", "Oast")?;
    stage.cli.good(&["run"])?;
    let (mut walls, mut aparts, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    for round in 1..=rounds {
        let least = apart(&stage, round).await?;
        stage.change(&round.to_string(), "Oast")?;
        stage.cli.good(&["run"])?;
        let wall = last(&stage).await?;
        walls.push(wall);
        aparts.push(least);
        ratios.push(wall / least);
    }
    println!(
        "{} instances, {BATCH} at a time, {rounds} rounds: a rollout takes {:.2} s; draining, replacing, health and soak alone {:.2} s; ratio {:.2}",
        2 * HALF,
        median(&walls),
        median(&aparts),
        median(&ratios),
    );
    stage.farm.finish().await
}

/// Seconds of the newest rollout, from its begin to its end.
async fn last(stage: &Stage) -> Result<f64> {
    let id = stage.fleet(FLEET).await?.last_rollout;
    let leader = stage.farm.leader().await?;
    let asked = GetRolloutRequest { rollout: id };
    let mut fleets = stage.farm.api(leader)?.fleets();
    let rollout = fleets.get_rollout(call(asked)).await?.into_inner();
    Ok((rollout.ended_at_ms - rollout.began_at_ms) as f64 / 1e3)
}

/// Seconds that the same instances take, as many at a time, when nobody decides anything.
async fn apart(stage: &Stage, round: usize) -> Result<f64> {
    let mut cloud = stage.farm.cloud()?;
    let asked = ListSetsRequest {
        fleet: FLEET.to_owned(),
    };
    let sets = cloud.list_sets(call(asked)).await?.into_inner().sets;
    let all: Vec<Instance> = sets.into_iter().flat_map(|set| set.instances).collect();
    let began = Instant::now();
    for batch in all.chunks(BATCH) {
        try_join_all(batch.iter().map(|one| replace(stage, one, round))).await?;
        tokio::time::sleep(SOAK).await;
    }
    Ok(began.elapsed().as_secs_f64())
}

async fn replace(stage: &Stage, one: &Instance, round: usize) -> Result<()> {
    let mut cloud = stage.farm.cloud()?;
    let operation = |verb: &str| format!("bench-{round}-{}-{}-{verb}", one.set, one.id);
    let (set, id) = (one.set.clone(), one.id.clone());
    let drain = DrainRequest {
        operation_id: operation("drain"),
        set: set.clone(),
        id: id.clone(),
        if_match: String::new(),
    };
    cloud.drain(call(drain)).await?;
    seen(stage, one, |now| now.drained).await?;
    let reimage = ReimageRequest {
        operation_id: operation("reimage"),
        caller_token: String::new(),
        set: set.clone(),
        id: id.clone(),
        image: one.image.clone(),
        if_match: String::new(),
        identity: String::new(),
        release_spec: None,
    };
    let begun = cloud.reimage(call(reimage)).await?.into_inner();
    seen(stage, one, |now| {
        let up = now.phase() == Phase::Running && now.health() == Health::Healthy;
        up && now.replaced_count >= begun.replaced_count
    })
    .await?;
    let undrain = UndrainRequest {
        operation_id: operation("undrain"),
        set,
        id,
        if_match: String::new(),
    };
    cloud.undrain(call(undrain)).await?;
    seen(stage, one, |now| !now.draining).await
}

async fn seen(stage: &Stage, one: &Instance, wanted: impl Fn(&Instance) -> bool) -> Result<()> {
    let mut cloud = stage.farm.cloud()?;
    let began = Instant::now();
    while began.elapsed() < LONG {
        let asked = GetInstanceRequest {
            set: one.set.clone(),
            id: one.id.clone(),
        };
        let now = cloud.get_instance(call(asked)).await;
        if wanted(&now.context("look at an instance")?.into_inner()) {
            return Ok(());
        }
        tokio::time::sleep(LOOK).await;
    }
    bail!("{}-{} does not become as wanted", one.set, one.id)
}
