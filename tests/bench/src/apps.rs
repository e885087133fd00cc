//! `cargo xtask bench apps`: one changed line of each example, from the push to a fleet of three.
//!
//! Each round pushes a change and then lets `buildah` rebuild the same change with its layer cache.
//! A last round pushes while another bake unpacks a new base on the same worker. The first change
//! after the cold bake counts like any other.

mod buildah;
pub mod large_tree;
mod timeline;
mod writes;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{CancelRunRequest, Run, SubmitRunRequest};
use oast_tests::api::call;
use oast_tests::examples::{DeployedExample, Example, ExampleFarm, ExampleFleets};
use oast_tests::farm::Farm;
use oast_tests::load::ended;
use oast_tests::wait::{seen, until};

use crate::median;
use buildah::ContainerBuilder;
use timeline::{RunTimeline, log_lines};

const MIB: f64 = 1024.0 * 1024.0;
/// How long a cold base may take to begin unpacking, or to stop.
const COLD_LIMIT: Duration = Duration::from_secs(300);

/// The figures of one push.
struct PushFigures {
    /// Seconds from the start of `git push` to the end of the run.
    total: f64,
    /// Seconds from the start of `git push` to the stored disk.
    rebuild: f64,
    timeline: RunTimeline,
    written: u64,
    changed: u64,
}

/// Runs the examples whose names are in `only`, or all, and prints their figures beside the targets.
///
/// # Errors
/// A run or a build of `buildah` failed, or a target was missed.
pub async fn apps(oast: &Path, only: &[String], rounds: usize) -> Result<()> {
    for name in only {
        let is_known = Example::ALL.iter().any(|example| example.name() == name);
        ensure!(is_known, "there is no example {name}");
    }
    let builder = ContainerBuilder::start()?;
    let examples = ExampleFarm::start(ExampleFarm::plan(oast), "").await?;
    examples.publish_base().await?;
    let mut missed = 0;
    for example in Example::ALL {
        if only.is_empty() || only.iter().any(|name| name == example.name()) {
            let measured = measure(&examples, &builder, example, rounds).await;
            missed += examples.farm.explain(measured)?;
        }
    }
    examples.finish().await?;
    ensure!(missed == 0, "missed targets: {missed}");
    Ok(())
}

/// Prints the figures of an example, and returns the number of missed targets.
async fn measure(
    examples: &ExampleFarm,
    builder: &ContainerBuilder,
    example: Example,
    rounds: usize,
) -> Result<usize> {
    let farm = &examples.farm;
    let deployed = examples
        .deploy(example, ExampleFleets::ProductionOnly)
        .await?;
    builder.build(example, deployed.copy.folder())?;
    let (mut pushes, mut theirs) = (Vec::new(), Vec::new());
    for round in 1..=rounds {
        pushes.push(push(farm, &deployed, &format!("Round {round}")).await?);
        theirs.push(builder.build(example, deployed.copy.folder())?);
    }
    let cold = begin_cold_bake(farm, example).await?;
    let disturbed = push(farm, &deployed, "Beside a cold base").await?;
    cancel(farm, &cold).await?;

    let of = |figure: &dyn Fn(&PushFigures) -> f64| {
        median(&pushes.iter().map(figure).collect::<Vec<_>>())
    };
    let limit = if example == Example::Java { 25.0 } else { 15.0 };
    let (rebuild, changed) = (of(&|push| push.rebuild), of(&|push| push.changed as f64));
    let most_written = pushes.iter().map(|push| push.written).max().unwrap_or(0);
    println!("\n{}: medians of {rounds} rounds", example.name());
    let mut missed = 0;
    let mut row = |title: &str, value: f64, target: Option<f64>| {
        let verdict = target.map_or_else(String::new, |target| {
            let is_met = value <= target;
            missed += usize::from(!is_met);
            let word = if is_met { "met" } else { "MISSED" };
            format!("   target {target:>6.2}   {word}")
        });
        println!("{title:<36}{value:>8.2}{verdict}");
    };
    row("push to fleet, s", of(&|push| push.total), Some(limit));
    row("  build steps", of(&|push| push.timeline.building), None);
    row("  boot test", of(&|push| push.timeline.testing), None);
    row(
        "  boots and starts",
        of(&|push| push.timeline.starting),
        None,
    );
    row("  soak", of(&|push| push.timeline.soaking), None);
    let own = of(&|push| push.total - push.timeline.accounted());
    row("  Oast's own work", own, Some(2.0));
    row(
        "push to disk, s (target: buildah)",
        rebuild,
        Some(median(&theirs)),
    );
    row(
        "  beside a cold base",
        disturbed.rebuild,
        Some(2.0 * rebuild),
    );
    row("changed files, MiB", changed / MIB, None);
    let allowed = 2.0 * changed / MIB + 20.0;
    row(
        "written at most, MiB",
        most_written as f64 / MIB,
        Some(allowed),
    );
    Ok(missed)
}

async fn push(farm: &Farm, deployed: &DeployedExample<'_>, heading: &str) -> Result<PushFigures> {
    let commit = deployed.commit_heading(heading)?;
    let written_before = writes::written_bytes(farm)?;
    let (began, began_ms) = (Instant::now(), timeline::now_ms()?);
    deployed.push()?;
    let run = deployed.finished_run(&commit).await?;
    let waited = began.elapsed();
    ensure!(run.phase == "succeeded", "{run:?}");
    let written = writes::written_bytes(farm)?.saturating_sub(written_before);
    deployed
        .expect_heading(&deployed.production, heading)
        .await?;
    let bake = run.tasks.iter().find(|task| task.kind == "bake");
    let baked_ms = bake.context("the run has a bake")?.ended_at_ms;
    let total = timeline::seconds(began_ms, run.ended_at_ms);
    ensure!(
        total <= waited.as_secs_f64() + 0.01,
        "the clock has changed"
    );
    Ok(PushFigures {
        total,
        rebuild: timeline::seconds(began_ms, baked_ms),
        timeline: RunTimeline::of(farm, &run).await?,
        written,
        changed: changed_bytes(farm, &run)?,
    })
}

/// The size of the files in which a run's image differs from the version before it.
fn changed_bytes(farm: &Farm, run: &Run) -> Result<u64> {
    let (image, number) = run.version.rsplit_once(':').context("a version")?;
    let previous = format!("{image}:{}", number.parse::<u64>()? - 1);
    let cli = farm.cli().env("OAST_TEAM", &run.team);
    let diff = cli.good(&["image", "diff", &previous, &run.version, "-o", "json"])?;
    let diff: serde_json::Value = serde_json::from_str(&diff)?;
    let files = diff["files"].as_array().context("a list of files")?;
    Ok(files.iter().filter_map(|file| file["to"].as_u64()).sum())
}

/// Starts a bake of a base that the worker does not have, and returns once its packages are resolved.
/// They are downloaded already, so it unpacks them next.
async fn begin_cold_bake(farm: &Farm, example: Example) -> Result<Run> {
    let pipeline = "apiVersion: oast/v1\nname: cold\nteam: demo\n\
        bake: { from: debian-12, packages: [ca-certificates] }\n\
        publish: { image: cold, channel: candidate }\n";
    let request = SubmitRunRequest {
        request_id: format!("cold-{}", example.name()),
        team: "demo".to_owned(),
        tree: farm.api(1)?.upload(&[("oast.yaml", pipeline)]).await?,
        no_cache: true,
        ..SubmitRunRequest::default()
    };
    let run = farm
        .api(1)?
        .runs()
        .submit_run(call(request))
        .await?
        .into_inner();
    until("the cold base is being built", COLD_LIMIT, async || {
        let lines = log_lines(farm, &run.id).await?;
        let has_begun = lines.iter().any(|(_, text)| text == "base debian-12");
        Ok(seen(has_begun.then_some(()), format!("{lines:?}")))
    })
    .await?;
    Ok(run)
}

async fn cancel(farm: &Farm, run: &Run) -> Result<()> {
    let request = CancelRunRequest {
        request_id: format!("cancel-{}", run.id),
        run: run.id.clone(),
        reason: "the measurement is over".to_owned(),
    };
    // It fails if the run has ended by itself.
    let _ = farm.api(1)?.runs().cancel_run(call(request)).await;
    ended(farm, &run.id, 1, COLD_LIMIT).await.map(drop)
}
