//! The layer keys that release 4a00c18 computes for the `disk` engine. If one of them changes, every
//! farm loses those cached layers at its upgrade.
//!
//! From the first step that copies files or has a cache, they are those of 0.3.0: earlier layers may
//! hold stale results.

use oast_daemon::clock::ManualClock;
use oast_disk::layer::LayerRecord;
use oast_model::fleet::VersionRef;
use oast_model::ids::RunId;
use oast_model::pipeline::BakeSpec;
use oast_model::task::NamedImage;
use oast_model::time::Timestamp;

use super::*;
use crate::lease::HeldLease;
use crate::runner::log::TaskLog;

/// One step of each kind, and each input that the engine adds to a key.
const STEPS: &str = "
    - run: make
    - env: { MODE: release }
    - workdir: /srv
    - user: app
    - run: { script: ci/windows.sh, args: [--strict], caches: [/root/.cache] }
      secrets: [{ name: registry, env: TOKEN }]
    - copy: { from: ./site/, to: /srv/site }
    - copy: { from: /usr/bin/tool, to: /usr/bin/tool, image: golden, channel: stable }
    - systemd: { install: [units/web.service], enable: [web.service] }
    - packages: [curl]
    - ansible: { playbook: ansible/site.yml }
    - run: upgrade
      always: true
";
const ONE_STEP: &str = "\n    - run: make\n";

const FILES: [(&str, &str); 7] = [
    ("base.tar", "not read"),
    ("ci/windows.sh", "echo one\r\necho two\r\n"),
    ("site/index.html", "hello"),
    ("units/web.service", "[Service]\n"),
    ("ansible/site.yml", "- hosts: all\n"),
    ("ansible/ansible.cfg", "[defaults]\nroles_path = ../roles\n"),
    ("roles/web/tasks/main.yml", "- ping:\n"),
];

/// Passes on the keys of a lookup and never responds, so no step runs.
#[derive(Debug)]
struct KeyRecorder(tokio::sync::mpsc::Sender<Vec<Digest>>);

#[tonic::async_trait]
impl LayerLookup for KeyRecorder {
    async fn find(
        &self,
        _first_step: usize,
        keys: &[Digest],
        _token: LeaseToken,
    ) -> BTreeMap<Digest, CachedLayer> {
        self.0.send(keys.to_vec()).await.unwrap();
        std::future::pending().await
    }

    async fn claim(&self, _key: Digest, _token: LeaseToken, _step: u16) -> LayerClaim {
        panic!("a layer is claimed before the lookup")
    }
}

/// An image of one layer.
fn golden_image(store: &ArtifactStore) -> NamedImage {
    let blob = store.put_bytes(b"golden").unwrap().blob;
    let record = LayerRecord {
        key: Digest::of(b"golden"),
        parent: None,
        below: None,
        index: blob,
        data: blob,
        size: 0,
        entries: 0,
        inputs: BTreeMap::new(),
        parts: BTreeMap::new(),
        disk: None,
        azure: None,
    };
    let version: VersionRef = "golden:1".parse().unwrap();
    NamedImage {
        version,
        channel: "stable".parse().unwrap(),
        image: BakedImage {
            base: "debian-12".to_owned(),
            containers: Default::default(),
            arch: pipeline::Arch::Amd64,
            layers: vec![manifest::store_record(store, &record).unwrap()],
            disk: blob,
            disk_size: 0,
            disk_digest: blob,
            packages: blob,
            package_count: 0,
            bills: None,
            provenance: None,
            scans: Vec::new(),
            ancestry: None,
            kernel_args: Vec::new(),
            azure: None,
        },
        revoked: None,
    }
}

fn bake_spec(base: &str, steps: &str) -> BakeSpec {
    let text = format!(
        "apiVersion: oast/v1\nname: web\nteam: shop\ntriggers: [{{ git: {{}} }}]\nbake:\n  from: {base}\n  steps:{steps}publish: {{ image: web, channel: candidate }}\n"
    );
    let parsed = pipeline::parse_pipeline("oast.yaml", &text);
    parsed
        .value
        .unwrap_or_else(|| panic!("{:?}", parsed.problems))
        .bake
}

/// The abbreviated keys that a bake looks up, the base first.
async fn keys(base: &str, steps: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    let root = Utf8Path::from_path(folder.path()).unwrap();
    let store = ArtifactStore::open(&root.join("store")).unwrap();
    let files = FILES.map(|(path, text)| SourceFile {
        path: path.to_owned(),
        source: FileSource::Bytes {
            bytes: text.as_bytes().to_vec(),
            executable: false,
        },
    });
    let request = BakeRequest {
        bake: bake_spec(base, steps),
        tree: store.put_files(files.into()).unwrap().blob,
        trust: TrustScope::Protected,
        done: Vec::new(),
        image: "web".to_owned(),
        images: vec![golden_image(&store)],
        no_cache: false,
        registry: Default::default(),
        limited: BTreeMap::from([("registry".parse().unwrap(), "main".to_owned())]),
        stages: Default::default(),
        publish: Default::default(),
    };
    let clock: SharedClock = Arc::new(ManualClock::at(Timestamp::from_millis(1_790_000_000_000)));
    let segment = SegmentKey {
        run: "r-9".to_owned(),
        task: task().to_string(),
        attempt: 1,
    };
    let log = TaskLog::begin(&store, &segment, clock.clone(), std::iter::empty()).unwrap();
    let contact = Arc::new(LeaderContact::new(clock.clone(), Duration::from_secs(1)));
    let lease = HeldLease::new(LeaseToken::from_u64(1), CancellationToken::new(), contact);
    let mut attempt = TaskAttempt::standalone(task(), lease, log);
    attempt.run = Some(RunId(Seq::from_u64(9)));
    let tasks = TaskRegistry::new(SystemClock::shared(), CancellationToken::new());
    let (sender, mut lookups) = tokio::sync::mpsc::channel(1);
    let engine = disk_engine(root, store, &clock, &tasks);
    let context = bake_context(&engine, Arc::new(KeyRecorder(sender)));
    let keys = tokio::select! {
        keys = lookups.recv() => keys.unwrap(),
        result = engine.bake(&attempt, &context, request) => panic!("{result:?}"),
    };
    keys.iter().map(Digest::short).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn every_base_and_step_keeps_its_released_key() {
    let azure = "{ azure: { publisher: Debian, offer: debian-12, sku: 12-gen2, version: 0.1.2 } }\n  engine: disk";
    let actual = [
        keys("{ rootfs: { path: base.tar } }", STEPS).await,
        keys("{ image: golden, channel: stable }", ONE_STEP).await,
        keys(azure, ONE_STEP).await,
    ];
    let released = [
        "e7cad6477c2e 077a3a7c904c 077a3a7c904c 077a3a7c904c 077a3a7c904c 6ce10653d815 \
         5d3a0cacc83c a2c815a1be46 135eb686c97a d6f6ad468e34 f48430693b75 aea608b5d69a",
        "68ca9baf17c6 530c05afa53c",
        "afadc207c900 e397d91e5f70",
    ];
    assert_eq!(actual, released);
}

/// The engine takes the digest of the indices from the archive, so this calls the key directly.
#[test]
fn a_distribution_keeps_its_released_keys() {
    let scope = key::KeyScope {
        arch: pipeline::Arch::Amd64,
        trust: &TrustScope::Protected,
        team: "shop",
        limited: &BTreeMap::new(),
        notes: None,
    };
    let bake = bake_spec("debian-12\n  packages: [curl]", ONE_STEP);
    let base = key::for_base(scope, &bake, None, "indices");
    let actual = [key::for_unpacked_base(base).short(), base.short()];
    assert_eq!(actual, ["d4df15cd0b71", "39fc17082070"]);
}
