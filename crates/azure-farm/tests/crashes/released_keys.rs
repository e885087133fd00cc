//! The layer keys that release 4a00c18 computes for the `azure-vm` engine. Snapshots are named after
//! them, so if one changes, every farm loses those cached steps at its upgrade.
//!
//! From the first step that copies files or has a cache, they are those of 0.3.0: earlier layers may
//! hold stale results. So are those of Windows, where a failed step may have counted as finished.

use std::collections::BTreeMap;
use std::sync::Arc;

use oast_artifacts::{Digest, FileSource, SourceFile};
use oast_daemon::clock::SystemClock;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::task::TaskRegistry;
use oast_model::bake::CachedLayer;
use oast_model::ids::{LeaseToken, RunId, Seq};
use oast_model::pipeline::{self, OsFamily};
use oast_model::task::NamedImage;
use oast_worker::bake::cloud::CloudBaker as _;
use oast_worker::bake::lookup::{LayerClaim, LayerLookup};
use oast_worker::bake::{BakeContext, BakeRequest};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::farm::Stage;
use crate::site::TestSite;

const DEBIAN: &str =
    "{ azure: { publisher: Debian, offer: debian-12, sku: 12-gen2, version: 0.20260101.1 } }";
const LATEST_WITH_OPTIONS: &str = "{ azure: { publisher: Debian, offer: debian-12, sku: 12-gen2 } }\n  azure: { securityType: TrustedLaunch }";
const WINDOWS: &str = "{ azure: { publisher: MicrosoftWindowsServer, offer: WindowsServer, sku: 2022-datacenter-g2, version: 0.20260101.1, os: windows } }";
const GOLDEN: &str = "{ image: golden, channel: stable }\n  engine: azure-vm";

/// One step of each kind that a VM can run.
const STEPS: &str = "
    - run: make
    - env: { MODE: release }
    - workdir: /srv
    - user: app
    - run: { script: ci/windows.sh, args: [--strict] }
      secrets: [{ name: registry, env: TOKEN }]
    - copy: { from: ./site/, to: /srv/site }
    - systemd: { install: [units/web.service], enable: [web.service] }
    - packages: [curl]
    - run: upgrade
      always: true
";
/// Its line endings are converted on Linux only.
const SCRIPT_STEP: &str = "\n    - run: { script: ci/windows.sh }\n";

const FILES: [(&str, &str); 3] = [
    ("ci/windows.sh", "echo one\r\necho two\r\n"),
    ("site/index.html", "hello"),
    ("units/web.service", "[Service]\n"),
];

/// Passes on the keys of a lookup and never responds, so no step runs.
#[derive(Debug)]
struct KeyRecorder(mpsc::Sender<Vec<Digest>>);

#[async_trait::async_trait]
impl LayerLookup for KeyRecorder {
    async fn find(
        &self,
        _first_step: usize,
        keys: &[Digest],
        _token: LeaseToken,
    ) -> BTreeMap<Digest, CachedLayer> {
        self.0.send(keys.to_vec()).await.expect("a receiver");
        std::future::pending().await
    }

    async fn claim(&self, _key: Digest, _token: LeaseToken, _step: u16) -> LayerClaim {
        panic!("a layer is claimed before the lookup")
    }
}

fn request(site: &TestSite<'_>, base: &str, steps: &str) -> BakeRequest {
    let text = format!(
        "apiVersion: oast/v1\nname: web\nteam: shop\ntriggers: [{{ git: {{}} }}]\nbake:\n  from: {base}\n  steps:{steps}publish: {{ image: web, channel: candidate }}\n"
    );
    let parsed = pipeline::parse_pipeline("oast.yaml", &text);
    let pipeline = parsed
        .value
        .unwrap_or_else(|| panic!("{:?}", parsed.problems));
    let files = FILES.map(|(path, text)| SourceFile {
        path: path.to_owned(),
        source: FileSource::Bytes {
            bytes: text.as_bytes().to_vec(),
            executable: false,
        },
    });
    let tree = site.farm.stage.store.put_files(files.into());
    BakeRequest {
        bake: pipeline.bake,
        tree: tree.expect("a tree").blob,
        limited: BTreeMap::from([("registry".parse().expect("a name"), "main".to_owned())]),
        ..site.request(OsFamily::Linux, &json!({}))
    }
}

/// The abbreviated keys that a bake looks up, the base first.
async fn keys(site: &TestSite<'_>, token: u64, request: &BakeRequest) -> String {
    let (sender, mut lookups) = mpsc::channel(1);
    let context = BakeContext {
        worker: "w-1".parse().expect("a name"),
        store: site.farm.stage.store.clone(),
        finder: Arc::new(KeyRecorder(sender)),
        in_flight: Arc::default(),
        indexes: Arc::default(),
        guest_daemon: None,
        clock: Arc::new(site.farm.bench.clock.clone()),
        tasks: TaskRegistry::new(SystemClock::shared(), CancellationToken::new()),
        metrics: MetricsRegistry::new(),
    };
    let mut attempt = site.farm.attempt(token);
    attempt.run = Some(RunId(Seq::from_u64(9)));
    let keys = tokio::select! {
        keys = lookups.recv() => keys.expect("a lookup"),
        result = site.worker.bakes.bake(&attempt, &context, request) => panic!("{result:?}"),
    };
    keys.iter().map(Digest::short).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn every_base_and_step_keeps_its_released_key() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let mut actual = vec![
        keys(&site, 1, &request(&site, DEBIAN, STEPS)).await,
        keys(&site, 2, &request(&site, LATEST_WITH_OPTIONS, SCRIPT_STEP)).await,
        keys(&site, 3, &request(&site, WINDOWS, SCRIPT_STEP)).await,
    ];

    let golden = request(&site, DEBIAN, SCRIPT_STEP);
    let golden = site.farm.bake(&site.worker, 4, &golden).await;
    let mut child = request(&site, GOLDEN, SCRIPT_STEP);
    child.images = vec![NamedImage {
        version: "golden:1".parse().expect("a version"),
        channel: "stable".parse().expect("a name"),
        image: golden.expect("baked"),
        revoked: None,
    }];
    actual.push(keys(&site, 5, &child).await);
    let mut snapshots = site.farm.there("/snapshots");
    snapshots.sort();
    actual.extend(snapshots);

    let released = [
        "44956f2806f8 3e6130b813b8 3e6130b813b8 3e6130b813b8 3e6130b813b8 8547b1ed6e0a \
         4731c4994575 4ce37594264f 9db7e3b9b5b0 0750cbdf33ae",
        "c828f75ea8b1 b87b63566b2f",
        "67f9650af2ec 18302d72de12",
        "c158130695d8 a59391495a7c",
        "oast-image-aca39559a33d92599e0d75c1c789e0c4af6e1719",
        "oast-layer-c158130695d817061a92ecf4b8de66786937ee8e",
    ];
    assert_eq!(actual, released);
}
