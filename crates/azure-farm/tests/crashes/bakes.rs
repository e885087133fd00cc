//! VM bakes under crashes at any point: each step runs once, and only recorded snapshots remain.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use oast_artifacts::{Digest, FileSource, SourceFile};
use oast_azure_farm::AzureComponents;
use oast_daemon::clock::{Clock as _, SystemClock};
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::task::TaskRegistry;
use oast_model::bake::{BakedImage, CachedLayer, TrustScope};
use oast_model::ids::LeaseToken;
use oast_model::pipeline::{
    Arch, AzureImage, AzureImageId, BakeEngine, BakeMachine, BakeSpec, BakeStep, BaseImage,
    CopyFiles, DiskSpec, OsFamily, RunStep, StepAction,
};
use oast_model::task::NamedImage;
use oast_worker::bake::cloud::CloudBaker as _;
use oast_worker::bake::lookup::{LayerClaim, LayerLookup};
use oast_worker::bake::{BakeContext, BakeRequest};
use oast_worker::runner::AttemptError;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::farm::{Death, Farm, Stage};
use crate::network;

/// A farm that remembers nothing.
#[derive(Debug)]
pub struct Nobody;

#[async_trait::async_trait]
impl LayerLookup for Nobody {
    async fn find(
        &self,
        _first_step: usize,
        _keys: &[Digest],
        _token: LeaseToken,
    ) -> BTreeMap<Digest, CachedLayer> {
        BTreeMap::new()
    }

    async fn claim(&self, _key: Digest, _token: LeaseToken, _step: u16) -> LayerClaim {
        LayerClaim::Free
    }
}

pub fn request(stage: &Stage, os: OsFamily, last: &str) -> BakeRequest {
    let source = FileSource::Bytes {
        bytes: b"hello".to_vec(),
        executable: false,
    };
    let file = SourceFile {
        path: "site/index.html".to_owned(),
        source,
    };
    let tree = stage.store.put_files(vec![file]).expect("a tree");
    let copy = CopyFiles::new("site", "/srv/www");
    let steps = vec![
        BakeStep::new(StepAction::Run(RunStep::new("echo first"))),
        BakeStep::new(StepAction::Env(BTreeMap::from([(
            "A".to_owned(),
            "1".to_owned(),
        )]))),
        BakeStep::new(StepAction::Copy(copy)),
        BakeStep::new(StepAction::Run(RunStep::new(last))),
    ];
    let [publisher, offer, sku] = match os {
        OsFamily::Linux => ["Debian", "debian-12", "12-gen2"],
        OsFamily::Windows => [
            "MicrosoftWindowsServer",
            "WindowsServer",
            "2022-datacenter-g2",
        ],
    }
    .map(str::to_owned);
    BakeRequest {
        bake: BakeSpec {
            from: BaseImage::Azure(AzureImage {
                os,
                image: AzureImageId::Market {
                    publisher,
                    offer,
                    sku,
                    version: "0.20260101.1".to_owned(),
                },
            }),
            engine: BakeEngine::AzureVm,
            arch: Arch::Amd64,
            mirror: None,
            sources: Vec::new(),
            packages: Vec::new(),
            disk: DiskSpec::default(),
            env: BTreeMap::new(),
            steps,
            packer: None,
            azure: Default::default(),
            registries: Default::default(),
            stages: Vec::new(),
            ignore_kernel_operations: None,
            scope: None,
            machine: Some(BakeMachine {
                sizes: Vec::new(),
                spot: false,
            }),
        },
        tree: tree.blob,
        trust: TrustScope::Protected,
        done: Vec::new(),
        image: if os == OsFamily::Linux { "web" } else { "iis" }.to_owned(),
        images: Vec::new(),
        no_cache: false,
        registry: Default::default(),
        limited: BTreeMap::new(),
        stages: Default::default(),
        publish: Default::default(),
    }
}

impl Farm<'_> {
    pub async fn bake(
        &self,
        worker: &AzureComponents,
        token: u64,
        request: &BakeRequest,
    ) -> Result<BakedImage, AttemptError> {
        let clock = Arc::new(self.bench.clock.clone());
        let ground = BakeContext {
            worker: "w-1".parse().expect("a name"),
            store: self.stage.store.clone(),
            finder: Arc::new(Nobody),
            in_flight: Arc::default(),
            indexes: Arc::default(),
            guest_daemon: None,
            clock,
            tasks: TaskRegistry::new(SystemClock::shared(), CancellationToken::new()),
            metrics: MetricsRegistry::new(),
        };
        worker
            .bakes
            .bake(&self.attempt(token), &ground, request)
            .await
    }

    /// How often a script with this text was begun in a machine.
    pub fn runs(&self, text: &str) -> usize {
        let runs = self.bench.look("runs");
        let runs = runs["value"].as_array().cloned().unwrap_or_default();
        runs.iter()
            .filter(|run| {
                run["script"]
                    .as_str()
                    .is_some_and(|script| script.contains(text))
            })
            .count()
    }

    /// What goes in the background has gone.
    async fn settled(&self, worker: &AzureComponents) {
        for _ in 0..20 {
            self.bench.clock.sleep(Duration::from_secs(3600)).await;
            worker.cleanup_log.reap().await.expect("reaped");
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn a_bake_that_dies_before_any_call_resumes_after_its_last_finished_step() {
    dies_at_every_call(Death::Before).await;
}

#[tokio::test]
async fn a_bake_that_dies_after_any_call_resumes_after_its_last_finished_step() {
    dies_at_every_call(Death::After).await;
}

async fn dies_at_every_call(death: Death) {
    let stage = Stage::new();
    let asked = request(&stage, OsFamily::Linux, "echo last");
    let mut points = 0;
    for calls in 0.. {
        let farm = Farm::new(&stage).await;
        let subnet = network(&farm).await;
        let disks = farm.there("/disks").len();
        let more = json!({"subnet": subnet});
        let (worker, wire) = farm.worker_with(calls, death, more.clone());
        let done = tokio::select! {
            done = farm.bake(&worker, 1, &asked) => Some(done),
            () = wire.dead.notified() => None,
        };
        let died = wire.is_dead();
        if let Some(done) = done.filter(|_| !died) {
            done.expect("baked");
        }
        drop(worker);
        let at = format!("{death:?} call {calls}");
        let finished = farm.there("/snapshots");
        let before = [
            farm.runs("echo first"),
            farm.runs("/srv/www"),
            farm.runs("echo last"),
        ];
        let (next, _) = farm.worker_with(i64::MAX, death, more);
        let image = farm
            .bake(&next, 2, &asked)
            .await
            .expect("baked by the next one");
        let after = [
            farm.runs("echo first"),
            farm.runs("/srv/www"),
            farm.runs("echo last"),
        ];
        for (place, (before, after)) in before.into_iter().zip(after).enumerate() {
            // A copy that is there is a step that is done.
            let again = usize::from(finished.len() <= place);
            assert_eq!(after, before + again, "{at}, step {place}");
        }
        let azure = image.azure.expect("it lies on Azure");
        assert_eq!((azure.os, &*azure.region), (OsFamily::Linux, "westeurope"));
        assert_eq!(
            farm.there("/snapshots").len(),
            4,
            "{at}: three steps and the image"
        );
        farm.settled(&next).await;
        assert_eq!(farm.there("/virtualMachines"), Vec::<String>::new(), "{at}");
        assert_eq!(
            farm.there("/networkInterfaces"),
            Vec::<String>::new(),
            "{at}"
        );
        assert_eq!(farm.there("/disks").len(), disks, "{at}");
        points += u32::from(died);
        if !died {
            break;
        }
    }
    println!("{points} deaths during a bake of three steps");
    assert!(points > 50, "{points}");
}

#[tokio::test]
async fn the_snapshots_of_a_pull_request_serve_only_that_pull_request() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let pull = |name: &str| TrustScope::PullRequest(name.to_owned());
    for (token, trust, runs) in [
        (1, pull("7"), 1),
        (2, pull("7"), 1),
        (3, pull("8"), 2),
        (4, TrustScope::Protected, 3),
    ] {
        let mut asked = request(&stage, OsFamily::Linux, "echo last");
        asked.trust = trust;
        farm.bake(&worker, token, &asked).await.expect("baked");
        assert_eq!(farm.runs("echo last"), runs, "bake {token}");
    }
}

/// A cancelled run has no next attempt that would look for what is left.
#[tokio::test]
async fn a_cancelled_bake_leaves_no_machine_behind() {
    let stage = Stage::new();
    let asked = request(&stage, OsFamily::Linux, "echo last");
    let mut machines = 0;
    for calls in (0..).step_by(5) {
        let farm = Farm::new(&stage).await;
        let more = json!({"subnet": network(&farm).await});
        let disks = farm.there("/disks").len();
        let (worker, wire) = farm.worker_with(calls, Death::Cancel, more);
        let done = tokio::select! {
            biased;
            () = wire.dead.notified() => None,
            done = farm.bake(&worker, 1, &asked) => Some(done),
        };
        machines += farm.there("/virtualMachines").len();
        wire.idle().await;
        if let Some(done) = done {
            done.expect("baked");
            break;
        }
        // Two hours: long before the records count as abandoned.
        for _ in 0..12 {
            farm.bench.clock.sleep(Duration::from_secs(600)).await;
            worker.cleanup_log.reap().await.expect("reaped");
        }
        let at = format!("cancelled at call {calls}");
        assert_eq!(farm.there("/virtualMachines"), Vec::<String>::new(), "{at}");
        assert_eq!(farm.there("/disks").len(), disks, "{at}");
    }
    assert!(machines > 5, "{machines}");
}

#[tokio::test]
async fn the_worker_selects_the_files_of_a_glob_for_the_machine() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let copying = |glob: &str| {
        let mut asked = request(&stage, OsFamily::Linux, "echo last");
        asked.bake.steps[2] = BakeStep::new(StepAction::Copy(CopyFiles::new(glob, "/srv/www")));
        asked
    };

    let failure = farm.bake(&worker, 1, &copying("site/*.css")).await;
    let failure = format!("{:?}", failure.expect_err("no match"));
    assert!(failure.contains("site contains index.html"), "{failure}");

    let baked = farm.bake(&worker, 2, &copying("site/*.html")).await;
    baked.expect("baked");
    assert_eq!(farm.runs("from='/run/oast/files/.oast-copy-2'"), 1);
}

#[tokio::test]
async fn only_the_last_step_runs_again_when_only_it_has_changed() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let six = |last: &str| {
        let mut asked = request(&stage, OsFamily::Linux, last);
        let more = ["echo third", "echo fourth", "echo fifth"];
        let more = more.map(|command| BakeStep::new(StepAction::Run(RunStep::new(command))));
        asked.bake.steps.splice(3..3, more);
        asked
    };
    let began = farm.bench.clock.monotonic();
    let asked = six("echo last");
    farm.bake(&worker, 1, &asked).await.expect("baked");
    let cold = farm.bench.clock.monotonic() - began;
    // Time also passes for what removes the first machine.
    farm.settled(&worker).await;
    let began = farm.bench.clock.monotonic();
    let asked = six("echo other");
    farm.bake(&worker, 2, &asked).await.expect("baked");
    let again = farm.bench.clock.monotonic() - began;
    assert_eq!(
        [
            farm.runs("echo first"),
            farm.runs("/srv/www"),
            farm.runs("echo fifth"),
            farm.runs("echo other")
        ],
        [1, 1, 1, 1]
    );
    println!(
        "six steps: {cold:?}, the last one again: {again:?}, {:.0} %",
        100.0 * again.as_secs_f64() / cold.as_secs_f64()
    );
    assert!(again * 2 < cold, "{again:?} of {cold:?}");
}

#[tokio::test]
async fn no_snapshot_of_a_revoked_layer_or_above_it_is_used_again() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let asked = request(&stage, OsFamily::Linux, "echo last");
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let first = farm.bake(&worker, 1, &asked).await.expect("baked");
    // The layers above it are not marked yet, and must not be used either.
    let revoked = stage.store.revoke(first.layers[1], "poisoned");
    revoked.expect("marked");
    let second = farm.bake(&worker, 2, &asked).await.expect("baked");
    assert_eq!([farm.runs("echo first"), farm.runs("echo last")], [2, 2]);
    let is_new = |layer: &Digest| !first.layers.contains(layer);
    assert!(second.layers[1..].iter().all(is_new));
    assert_ne!(second.azure, first.azure);

    let third = farm.bake(&worker, 3, &asked).await.expect("baked");
    assert_eq!((third.layers, third.azure), (second.layers, second.azure));
    assert_eq!([farm.runs("echo first"), farm.runs("echo last")], [2, 2]);
}

/// The system on a copied disk remembers what it was told, and Azure keeps only so many scripts for
/// a machine.
#[tokio::test]
async fn an_image_of_an_image_runs_all_of_its_steps_however_many_there_are() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let mut asked = request(&stage, OsFamily::Linux, "echo last");
    let image = farm.bake(&worker, 1, &asked).await.expect("baked");
    let top = image.layers.last().copied();

    asked.images = vec![NamedImage {
        version: "web:1".parse().expect("a version"),
        channel: "stable".parse().expect("a name"),
        image,
        revoked: None,
    }];
    asked.bake.from = BaseImage::Image {
        image: "web".parse().expect("a name"),
        channel: "stable".parse().expect("a name"),
    };
    let step = |number| {
        BakeStep::new(StepAction::Run(RunStep::new(format!(
            "echo more {number}."
        ))))
    };
    asked.bake.steps = (0..30).map(step).collect();
    let child = farm.bake(&worker, 2, &asked).await.expect("baked");
    assert_eq!(
        child.layers.first().copied(),
        top,
        "revocation follows this"
    );
    for number in 0..30 {
        assert_eq!(farm.runs(&format!("echo more {number}.")), 1);
    }
}

#[tokio::test]
async fn a_failed_step_says_what_it_printed_and_leaves_no_machine() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let rule =
        json!({"contains": "Install-WindowsFeature", "exitCode": 3, "stderr": "no such feature\n"});
    farm.bench.tell("guests", &rule);
    let asked = request(&stage, OsFamily::Windows, "Install-WindowsFeature Web");
    let Err(AttemptError::Failed { reason, details }) = farm.bake(&worker, 1, &asked).await else {
        panic!("it is not the recipe's fault")
    };
    assert!(
        reason.contains("step 4") && reason.ends_with("exit code 3"),
        "{reason}"
    );
    assert_eq!(details, ["no such feature"]);
    farm.settled(&worker).await;
    assert_eq!(farm.there("/virtualMachines"), Vec::<String>::new());
    assert_eq!(farm.runs("Sysprep"), 0);
}

#[tokio::test]
async fn unavailable_vm_sizes_are_skipped() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    farm.bench.tell(
        "quota",
        &json!({"region": "westeurope", "short": "Standard_D4s_v5"}),
    );
    let mut asked = request(&stage, OsFamily::Linux, "echo last");
    let sizes = ["Standard_D4s_v5", "Standard_D2s_v5"].map(str::to_owned);
    asked.bake.machine = Some(BakeMachine {
        sizes: sizes.into(),
        spot: true,
    });
    farm.bake(&worker, 1, &asked)
        .await
        .expect("baked in a smaller machine");
    let calls = farm.bench.look("calls");
    let refused = calls["log"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|call: &&Value| {
            let machine = call["path"]
                .as_str()
                .is_some_and(|path| path.contains("/virtualMachines/"));
            machine && call["method"] == "PUT" && call["status"] == 409
        });
    assert_eq!(
        refused.count(),
        2,
        "the larger size, as a spot and as a regular VM"
    );
}
