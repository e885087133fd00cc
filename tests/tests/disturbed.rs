//! Bakes that are cancelled, whose workers are killed, and whose leases expire, while others share
//! their layers. Every disk that was published all the same is the one that an idle worker with
//! empty caches makes of the same files, byte for byte.
//!
//! `OAST_DISTURBED_SECONDS` says for how long (default 120), `OAST_DISTURBED_SEED` has the same
//! chance again.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use oast_daemon::clock::{Clock, SystemClock};
use oast_proto::v1::{CancelRunRequest, ListImagesRequest, SubmitRunRequest};
use oast_tests::api::call;
use oast_tests::dice::Dice;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan};
use oast_tests::load::ended;
use oast_tests::need;
use oast_tests::small::{self, Small};

/// How long runs are disturbed unless somebody says otherwise.
const SECONDS: u64 = 120;
/// A short or slow run continues until it has this many images to compare.
const IMAGES_MIN: usize = 10;
/// Pipelines, which have their first layers in common.
const PIPELINES: u64 = 10;
/// What each of them is baked from in turn.
const VARIANTS: u64 = 3;
/// Runs at a time.
const TOGETHER: u64 = 4;
/// Files of the shared layer. In a single folder, a concurrent removal loses files silently.
const FILES: usize = 3000;
/// No disk has so much room, so workers keep no layer that nobody uses, and unpack it again for the
/// next bake.
const FORGETFUL: &str = "[bake]\nkeep_free = \"60TiB\"\n";
/// Until a disturbed run has ended, on a busy machine.
const RUN: Duration = Duration::from_secs(120);
const WORKERS: [&str; 2] = ["worker-1", "worker-2"];
/// Longer than a lease lives without its worker.
const SILENT: Duration = Duration::from_secs(4);
const STOP: i32 = 19;
const GO_ON: i32 = 18;

/// Pipeline and variant.
type Key = (u64, u64);

/// A farm with the source trees of all keys.
struct Ground {
    farm: Farm,
    trees: BTreeMap<Key, String>,
}

impl Ground {
    async fn make(farm: Farm) -> Result<Ground> {
        farm.apply(TEAM).await?;
        let (small, api) = (Small::make()?, farm.api(1)?);
        let many: Vec<(String, String)> = (0..FILES)
            .map(|number| (format!("many/{number}"), "x".repeat(number % 100)))
            .collect();
        let many: Vec<(&str, &[u8])> = many
            .iter()
            .map(|(path, text)| (path.as_str(), text.as_bytes()))
            .collect();
        let mut trees = BTreeMap::new();
        for pipeline in 0..PIPELINES {
            for variant in 0..VARIANTS {
                // With this variable the files of `run` steps have times of their content.
                let steps = format!(
                    "    - env: {{ SOURCE_DATE_EPOCH: \"1700000000\" }}\n    - copy: {{ from: many, to: /many }}\n    - run: write /srv/half {}\n    - run: write /srv/own {pipeline}\n",
                    pipeline % 2
                );
                let text = small::pipeline("demo", &format!("p{pipeline}"), &steps, "");
                let shown = variant.to_string();
                let tree = small.upload_with(&api, &text, &shown, &many).await?;
                trees.insert((pipeline, variant), tree);
            }
        }
        Ok(Ground { farm, trees })
    }

    async fn submit(&self, key: Key, no_cache: bool) -> Result<String> {
        let request = SubmitRunRequest {
            request_id: oast_daemon::random::request_id(),
            team: "demo".into(),
            tree: self.trees[&key].clone(),
            no_cache,
            ..SubmitRunRequest::default()
        };
        let run = self.farm.api(1)?.runs().submit_run(call(request)).await?;
        Ok(run.into_inner().id)
    }

    /// Until a worker begins to unpack a layer, or for a second.
    async fn unpacking(&self) -> Result<()> {
        for _ in 0..1_000 {
            for worker in WORKERS {
                let layers = fs::read_dir(self.farm.folder().join(worker).join("layers"))?;
                let mut names = layers.flatten().map(|entry| entry.file_name());
                if names.any(|name| name.as_encoded_bytes().starts_with(b".")) {
                    return Ok(());
                }
            }
            SystemClock.sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    async fn cancel(&self, run: &str) -> Result<()> {
        let request = CancelRunRequest {
            run: run.to_owned(),
            ..CancelRunRequest::default()
        };
        // It may have ended in this moment.
        let _ = self.farm.api(1)?.runs().cancel_run(call(request)).await;
        Ok(())
    }

    /// Something happens to the runs, or to the worker that has them.
    async fn disturb(&self, dice: &mut Dice, runs: &mut Vec<(String, Key)>) -> Result<()> {
        let pause = Duration::from_millis(dice.below(400));
        let worker = dice.one(&WORKERS);
        match dice.below(8) {
            // Stop and restart everything while layers are being unpacked.
            0..4 => {
                self.unpacking().await?;
                SystemClock.sleep(pause / 8).await;
                for (run, _) in runs.iter() {
                    self.cancel(run).await?;
                }
                for (_, key) in runs.clone() {
                    runs.push((self.submit(key, false).await?, key));
                }
            }
            4..6 => {
                SystemClock.sleep(pause).await;
                let which = dice.below(runs.len() as u64) as usize;
                self.cancel(&runs[which].0).await?;
            }
            6 => {
                self.farm.kill(worker).await?;
                self.farm.begin(worker).await?;
            }
            _ => {
                self.farm.signal(worker, STOP)?;
                SystemClock.sleep(SILENT).await;
                self.farm.signal(worker, GO_ON)?;
            }
        }
        Ok(())
    }

    /// Digests of published disks by the run that made them.
    async fn disks(&self) -> Result<BTreeMap<String, String>> {
        let request = ListImagesRequest {
            page_size: 100,
            versions: 1_000,
            ..ListImagesRequest::default()
        };
        let images = self
            .farm
            .api(1)?
            .images()
            .list_images(call(request))
            .await?;
        let versions = images.into_inner().images.into_iter();
        let versions = versions.flat_map(|image| image.versions);
        Ok(versions.map(|one| (one.run, one.digest)).collect())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disturbed_workers_publish_the_same_disks_as_an_idle_one() -> Result<()> {
    let test = "disturbed_workers_publish_the_same_disks_as_an_idle_one";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    if !need::have(need::program("cc"), "a C compiler", test) {
        return Ok(());
    }
    let seconds = std::env::var("OAST_DISTURBED_SECONDS").ok();
    let seconds = seconds.map_or(Ok(SECONDS), |text| text.parse())?;
    let everything = ["source", "bake", "publish"];
    let plan = Plan::new(&oast).members(1);
    let plan = plan.worker(&everything).worker(&everything);
    let plan = plan.worker_extra(FORGETFUL);
    let ground = Ground::make(plan.start().await?).await?;
    let mut dice = Dice::from_env("OAST_DISTURBED_SEED");
    let mut keys = BTreeMap::new();
    let until = SystemClock.monotonic() + Duration::from_secs(seconds);
    let mut successes = 0;
    while SystemClock.monotonic() < until || successes < IMAGES_MIN {
        let mut runs = Vec::new();
        for _ in 0..TOGETHER {
            let key = (dice.below(PIPELINES), dice.below(VARIANTS));
            runs.push((ground.submit(key, dice.below(3) == 0).await?, key));
        }
        for _ in 0..dice.below(3) {
            ground.disturb(&mut dice, &mut runs).await?;
        }
        keys.extend(runs.iter().cloned());
        for (run, _) in &runs {
            let over = ended(&ground.farm, run, 1, RUN).await;
            let over = ground.farm.explain(over)?;
            let good = ["succeeded", "cancelled"].contains(&over.phase.as_str());
            ensure!(good, "{over:?}");
            successes += usize::from(over.phase == "succeeded");
            // A retry can hide a damaged cache, but no disturbance explains a file system error.
            for attempt in over.tasks.iter().flat_map(|task| &task.attempts) {
                let damaged = attempt.ended.contains("/layers/");
                ensure!(
                    !damaged,
                    "{run} hit a damaged layer cache: {}",
                    attempt.ended
                );
            }
        }
    }
    let published = ground.disks().await?;
    println!("{} runs, {} images", keys.len(), published.len());
    ensure!(
        published.len() >= IMAGES_MIN,
        "too few runs came to their end"
    );

    for worker in WORKERS {
        ground.farm.kill(worker).await?;
    }
    let caches = ground.farm.folder().join(WORKERS[0]);
    fs::remove_dir_all(&caches).with_context(|| caches.display().to_string())?;
    ground.farm.begin(WORKERS[0]).await?;
    let mut right: BTreeMap<Key, String> = BTreeMap::new();
    for run in published.keys() {
        let key = keys[run];
        if right.contains_key(&key) {
            continue;
        }
        let again = ground.submit(key, true).await?;
        let over = ended(&ground.farm, &again, 1, RUN).await;
        ground.farm.explain(over)?;
        let disk = ground.disks().await?.remove(&again);
        right.insert(key, disk.context("an undisturbed run publishes")?);
    }
    let mut wrong = Vec::new();
    for (run, disk) in &published {
        let key = keys[run];
        if *disk != right[&key] {
            wrong.push(format!("{run} of {key:?}: {disk}, not {}", right[&key]));
        }
    }
    ensure!(
        wrong.is_empty(),
        "{} of {} disks differ:\n{}",
        wrong.len(),
        published.len(),
        wrong.join("\n")
    );
    ground.farm.finish().await
}
