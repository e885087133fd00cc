//! `cargo xtask bench tree`: one changed line in 20,000 files of 200 MiB, beside BuildKit.
//!
//! Both copy the tree into an image. Oast's time runs from `git push` to the stored disk, and
//! BuildKit's is that of `docker buildx build`. Each round changes another file.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use oast_tests::documents::TEAM;
use oast_tests::examples::{ExampleFarm, finished_run_of};
use oast_tests::git::Copy;

use super::{MIB, timeline, writes};
use crate::median;

const FILES: usize = 20_000;
const FILE_BYTES: usize = (200 << 20) / FILES;
const WRITTEN_MIB_MAX: f64 = 15.0;
const PIPELINE: &str = "apiVersion: oast/v1\nname: tree\nteam: demo\ntriggers: [{ git: {} }]\n\
    bake: { from: debian-12, steps: [{ copy: { from: src, to: /app } }] }\n\
    publish: { image: tree, channel: candidate }\n";
const REPOSITORY: &str =
    "apiVersion: oast/v1\nkind: Repository\nname: tree\nspec: { team: demo, url: 'farm:tree' }\n";

/// Prints the figures beside their targets.
///
/// # Errors
/// A build failed, or a target was missed.
pub async fn large_tree(oast: &Path, rounds: usize) -> Result<()> {
    let copy = Copy::new()?;
    let file = |number: usize| {
        copy.folder()
            .join(format!("src/{}/{number}.js", number / 50))
    };
    for number in 0..FILES {
        fs::create_dir_all(file(number).parent().context("a folder")?)?;
        fs::write(file(number), source_text(number)?)?;
    }
    copy.git(&["config", "gc.auto", "0"])?;
    let farm = ExampleFarm::plan(oast).start().await?;
    farm.apply(TEAM).await?;
    farm.apply(REPOSITORY).await?;
    let recipes = [
        ("oast.yaml", PIPELINE),
        ("Dockerfile", "FROM scratch\nCOPY src /app\n"),
    ];
    let (mut ours, mut theirs, mut written) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..=rounds {
        // BuildKit's cache outlives this run.
        let unique = oast_daemon::random::number();
        let changed = file(round * 7919 % FILES);
        fs::write(
            &changed,
            format!("// {unique}\n{}", fs::read_to_string(&changed)?),
        )?;
        let commit = copy.commit("Change a line", &recipes)?;
        theirs.push(buildkit_seconds(copy.folder())?);
        // Pages that are still dirty would not be counted again.
        Command::new("sync").status()?;
        let (before, began_ms) = (writes::written_bytes(&farm)?, timeline::now_ms()?);
        copy.push(&farm, 1, "demo/tree")?;
        let run = finished_run_of(&farm, &commit).await?;
        ensure!(run.phase == "succeeded", "{run:?}");
        written.push(writes::written_bytes(&farm)?.saturating_sub(before) as f64 / MIB);
        let bake = run.tasks.iter().find(|task| task.kind == "bake");
        ours.push(timeline::seconds(
            began_ms,
            bake.context("the run has a bake")?.ended_at_ms,
        ));
        if round == rounds {
            for (at, text) in timeline::log_lines(&farm, &run.id).await? {
                println!("{:>6.2}  {text}", timeline::seconds(began_ms, at));
            }
        }
    }
    farm.finish().await?;
    let [ours, theirs, written] = [ours, theirs, written].map(|figures| median(&figures[1..]));
    println!(
        "medians of {rounds} rounds: {ours:.2} s (BuildKit: {theirs:.2} s), {written:.1} MiB written (target: {WRITTEN_MIB_MAX})"
    );
    ensure!(
        ours <= theirs && written <= WRITTEN_MIB_MAX,
        "a target was missed"
    );
    Ok(())
}

/// Text that compresses about as well as source code.
fn source_text(number: usize) -> Result<String> {
    let (mut text, mut state) = (String::new(), number as u64);
    while text.len() < FILE_BYTES {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        writeln!(
            text,
            "export const value{} = compute(options, {});",
            state >> 40,
            state >> 16 & 0xff_ffff
        )?;
    }
    Ok(text)
}

fn buildkit_seconds(context: &Path) -> Result<f64> {
    let began = Instant::now();
    let output = Command::new("docker")
        .args(["buildx", "build", "--load", "--tag=oast-bench-tree"])
        .arg(context)
        .output();
    let output = output.context("start docker; the comparison needs an engine with BuildKit")?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(began.elapsed().as_secs_f64())
}
