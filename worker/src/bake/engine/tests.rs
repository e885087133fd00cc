//! A bake is stopped at each point at which it blocks, and the next attempt begins at once.
//!
//! ```text
//! first attempt:  ...paused at point n...(lease ends)...........continues in its detached thread
//! next attempt:                          starts --> reaches point n, waits for a lock, or finishes
//! ```
//!
//! A point is the beginning of blocking work, or a question to the farm's store from the middle of
//! it. The first thread goes on when the next attempt is in the middle of the same work, which is
//! when one would spoil what the other has made. Whatever happened: the next attempt makes the
//! image that an idle worker makes, and each layer in the cache is as its index says.

use std::collections::BTreeMap;
use std::fs::File;
use std::panic::AssertUnwindSafe;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, MutexGuard, mpsc};

use bytes::Bytes;
use camino::Utf8Path;
use oast_artifacts::{
    FileSource, NoteAct, NoteOutcome, RemoteBlobStatus, RemoteStore, RemoteStoreError, SegmentKey,
    SourceFile, StoreObject,
};
use oast_daemon::clock::SystemClock;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::testing::have_program;
use oast_disk::layer::{manifest, read_index, verify};
use oast_disk::lru::LruCache;
use oast_disk_format::gpt::{self, GptPartition, Guid};
use oast_model::bake::TrustScope;
use oast_model::ids::{LeaseToken, Seq, TaskId};
use oast_model::pipeline;
use oast_model::task::{TaskAssignment, WorkOrder, WorkOutput};
use oast_sandbox::proxy::EgressProxy;
use oast_sandbox::proxy::policy::EgressPolicy;
use oast_sandbox::{IdMap, SandboxLauncher};

use super::*;
use crate::bake::lookup::{LayerClaim, LayerLookup};
use crate::bake::reuse::is_stackable;
use crate::bake::steps::cache::StepCaches;
use crate::lease::LeaderContact;
use crate::runner::{self, TaskRunner};

mod released_keys;

const MIB: u64 = 1 << 20;
/// For one bake on a busy machine.
const PATIENCE: Duration = Duration::from_secs(30);
/// For all of them. Threads that wait for each other are a fault to be told, not to be waited for.
const LIMIT: Duration = Duration::from_secs(100);
const PIPELINE: &str = "apiVersion: oast/v1
name: web
team: shop
triggers: [{ git: {} }]
bake:
  from: { disk: { path: base.raw } }
  env: { SOURCE_DATE_EPOCH: '1700000000' }
  steps:
    - copy: { from: site, to: /srv/site }
    - copy: { from: conf, to: /etc/site }
publish: { image: web, channel: candidate }
";

/// Where one thread is held until it may go on.
#[derive(Debug, Default)]
struct Gate {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    passed: usize,
    /// The point that is held.
    stop_at: Option<usize>,
    /// What is done there, once it is reached.
    held: Option<String>,
    /// The next attempt has come to the same.
    met: bool,
    /// Who may go on: the first thread, then the second.
    released: [bool; 2],
}

impl Gate {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn pass(&self, what: &str) {
        let mut state = self.state();
        state.passed += 1;
        let who = if Some(state.passed) == state.stop_at {
            state.held = Some(what.to_owned());
            0
        } else if !state.met && !state.released[0] && state.held.as_deref() == Some(what) {
            state.met = true;
            1
        } else {
            return;
        };
        while !state.released[who] {
            state = self.changed.wait(state).unwrap();
        }
    }

    fn release(&self, who: usize) {
        self.state().released[who] = true;
        self.changed.notify_all();
    }
}

/// The farm's store, a question to which is a point.
#[derive(Debug)]
struct Asked {
    farm: ArtifactStore,
    gate: Arc<Gate>,
}

fn refused(err: &dyn std::error::Error) -> RemoteStoreError {
    RemoteStoreError(err.to_string())
}

impl RemoteStore for Asked {
    fn look(&self, blob: Digest) -> Result<RemoteBlobStatus, RemoteStoreError> {
        Ok(RemoteBlobStatus {
            stored: self.farm.has(blob),
            revoked: self.farm.is_revoked(blob),
        })
    }

    fn missing(&self, chunks: &[Digest]) -> Result<Vec<Digest>, RemoteStoreError> {
        Ok(self.farm.missing(chunks))
    }

    fn fetch(
        &self,
        objects: &[StoreObject],
    ) -> Result<Vec<(StoreObject, Bytes)>, RemoteStoreError> {
        self.gate.pass(&format!("fetch {objects:?}"));
        let file = |object: &StoreObject| Some((*object, self.farm.file(*object).ok()??));
        Ok(objects.iter().filter_map(file).collect())
    }

    fn store(&self, objects: Vec<(StoreObject, Bytes)>) -> Result<(), RemoteStoreError> {
        self.farm.receive(&objects).map_err(|err| refused(&err))
    }

    fn append(&self, log: &SegmentKey, at: u64, bytes: Bytes) -> Result<u64, RemoteStoreError> {
        let appended = self.farm.append_log(log, at, &bytes);
        appended.map_err(|err| refused(&err))
    }

    fn note(&self, subject: &str, act: NoteAct) -> Result<NoteOutcome, RemoteStoreError> {
        self.farm.note(subject, act).map_err(|err| refused(&err))
    }
}

/// What the farm knows of finished steps.
#[derive(Debug, Default)]
struct Known(BTreeMap<Digest, CachedLayer>);

#[tonic::async_trait]
impl LayerLookup for Known {
    async fn find(
        &self,
        _first_step: usize,
        keys: &[Digest],
        _token: LeaseToken,
    ) -> BTreeMap<Digest, CachedLayer> {
        let known = keys.iter().filter_map(|key| self.0.get_key_value(key));
        known.map(|(key, layer)| (*key, layer.clone())).collect()
    }

    async fn claim(&self, _key: Digest, _token: LeaseToken, _step: u16) -> LayerClaim {
        LayerClaim::Free
    }
}

/// Bakes one thing, and keeps what came of it by the lease.
#[derive(Debug)]
struct Baker {
    engine: DiskEngine,
    context: BakeContext,
    request: BakeRequest,
    done: Mutex<BTreeMap<LeaseToken, Result<BakedImage, AttemptError>>>,
}

#[tonic::async_trait]
impl runner::TaskExecutor for Baker {
    async fn work(
        &self,
        attempt: &TaskAttempt,
        _work: WorkOrder,
    ) -> Result<WorkOutput, AttemptError> {
        let done = self
            .engine
            .bake(attempt, &self.context, self.request.clone())
            .await;
        let token = attempt.lease.token;
        self.done.lock().unwrap().insert(token, done.clone());
        done.map(WorkOutput::Baked)
    }
}

/// The farm's store, with a commit.
struct Ground {
    _folder: tempfile::TempDir,
    root: Utf8PathBuf,
    farm: ArtifactStore,
    request: BakeRequest,
    /// The next lease: each has a log of its own.
    leases: Arc<AtomicU64>,
}

impl Ground {
    fn new() -> Ground {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        let farm = ArtifactStore::open(&root.join("farm")).unwrap();
        let text = |path: &str, text: &str| SourceFile {
            path: path.to_owned(),
            source: FileSource::Bytes {
                bytes: text.as_bytes().to_vec(),
                executable: false,
            },
        };
        let disk = SourceFile {
            path: "base.raw".to_owned(),
            source: FileSource::OnDisk {
                path: disk(&root),
                executable: false,
            },
        };
        let files = vec![
            disk,
            text("site/index.html", "hello"),
            text("conf/site.conf", "on"),
        ];
        let parsed = pipeline::parse_pipeline("oast.yaml", PIPELINE);
        assert!(parsed.problems.is_empty(), "{:?}", parsed.problems);
        Ground {
            request: BakeRequest {
                bake: parsed.value.unwrap().bake,
                tree: farm.put_files(files).unwrap().blob,
                trust: TrustScope::Protected,
                done: Vec::new(),
                image: "web".to_owned(),
                images: Vec::new(),
                no_cache: false,
                registry: Default::default(),
                limited: BTreeMap::new(),
                stages: Default::default(),
                publish: Default::default(),
            },
            _folder: folder,
            root,
            farm,
            leases: Arc::new(AtomicU64::new(1)),
        }
    }

    /// A worker with empty caches.
    fn worker(&self, name: &str, known: Known, gate: &Arc<Gate>) -> Place {
        let root = self.root.join(name);
        std::fs::create_dir_all(root.join("store")).unwrap();
        let asked = Asked {
            farm: self.farm.clone(),
            gate: gate.clone(),
        };
        let store = ArtifactStore::open_cache(&root.join("store"), Arc::new(asked)).unwrap();
        let (clock, metrics) = (SystemClock::shared(), MetricsRegistry::new());
        let passing = gate.clone();
        let tasks = TaskRegistry::gated(
            clock.clone(),
            CancellationToken::new(),
            Arc::new(move |name| passing.pass(name)),
        );
        let engine = disk_engine(&root, store, &clock, &tasks);
        let baker = Arc::new(Baker {
            context: bake_context(&engine, Arc::new(known)),
            engine,
            request: self.request.clone(),
            done: Mutex::default(),
        });
        let runner = TaskRunner::new(
            runner::RunnerOptions {
                slots: 2,
                clock: clock.clone(),
                tasks,
                metrics,
                store: self.farm.clone(),
                contact: Arc::new(LeaderContact::new(clock, Duration::from_secs(1))),
                outbox: Arc::default(),
            },
            baker.clone(),
        );
        Place {
            root,
            farm: self.farm.clone(),
            leases: self.leases.clone(),
            baker,
            runner,
        }
    }
}

/// An engine with its caches under `root`.
fn disk_engine(
    root: &Utf8Path,
    store: ArtifactStore,
    clock: &SharedClock,
    tasks: &TaskRegistry,
) -> DiskEngine {
    let folder = |name: &str| {
        let folder = root.join(name);
        std::fs::create_dir_all(&folder).unwrap();
        folder
    };
    let metrics = MetricsRegistry::new();
    let idmap = IdMap::starting_at(rustix::process::geteuid().as_raw());
    let launcher = SandboxLauncher::new("/proc/self/exe", idmap);
    let lru = LruCache::new(u64::MAX, 0, &metrics);
    let (layers, disks) = (root.join("layers"), root.join("disks"));
    let layers = LayerCache::open(
        layers,
        store.clone(),
        tasks.clone(),
        idmap.host_base(),
        lru.clone(),
    );
    let layers = Arc::new(layers.unwrap());
    let disks = DiskCache::open(disks, store.clone(), lru).unwrap();
    let caches = StepCaches::open(root.join("kept"), MIB, idmap.host_base()).unwrap();
    DiskEngine {
        config: BakeConfig {
            public_archives: false,
            ..BakeConfig::default()
        },
        base_folder: folder("base"),
        download_folder: folder("downloads"),
        blob_folder: folder("blobs"),
        work_folder: folder("work"),
        store,
        layers: layers.clone(),
        disks: Arc::new(disks),
        cloud: None,
        step_context: StepContext {
            authorities: Arc::default(),
            launcher: launcher.clone(),
            proxy: EgressProxy::new(EgressPolicy::default(), tasks.clone(), clock.clone()),
            caches: Arc::new(caches),
            clock: clock.clone(),
            failure_lines: 20,
        },
        hypervisor: Hypervisor::new(launcher, folder("machines"), clock.clone()),
        trusted: VerificationCache::default(),
        clock: clock.clone(),
        tasks: tasks.clone(),
        locks: Arc::default(),
    }
}

fn bake_context(engine: &DiskEngine, finder: Arc<dyn LayerLookup>) -> BakeContext {
    BakeContext {
        worker: "w-1".parse().unwrap(),
        store: engine.store.clone(),
        finder,
        in_flight: Arc::default(),
        indexes: Arc::default(),
        guest_daemon: None,
        clock: engine.clock.clone(),
        tasks: engine.tasks.clone(),
        metrics: MetricsRegistry::new(),
    }
}

/// A disk whose root has a few files, as clouds have them.
fn disk(root: &Utf8Path) -> Utf8PathBuf {
    const ROOT: (u64, u64) = (MIB, 14 * MIB);
    let path = root.join("base.raw");
    let disk = File::create_new(&path).unwrap();
    disk.set_len(16 * MIB).unwrap();
    let id = |name| Guid::derived(Digest::of(b"disk"), name);
    let partition = GptPartition {
        kind: gpt::TYPE_ROOT_X86_64,
        id: id("root"),
        name: "root",
        start: ROOT.0,
        len: ROOT.1,
    };
    gpt::write_tables(&disk, 16 * MIB, id("disk"), &[partition]).unwrap();
    let tree = root.join("tree");
    for (name, text) in [
        ("etc/os-release", "ID=debian\nVERSION_ID=\"12\"\n"),
        ("etc/hostname", "base\n"),
        ("usr/bin/tool", "#!/bin/sh\n"),
        ("var/lib/dpkg/lock", ""),
    ] {
        let path = tree.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let made = Command::new("/usr/sbin/mke2fs")
        .args(["-q", "-F", "-t", "ext4", "-d", tree.as_str(), "-E"])
        .args([&format!("offset={}", ROOT.0), path.as_str()])
        .arg(format!("{}k", ROOT.1 / 1024))
        .status();
    assert!(made.unwrap().success());
    path
}

/// One worker.
struct Place {
    root: Utf8PathBuf,
    farm: ArtifactStore,
    leases: Arc<AtomicU64>,
    baker: Arc<Baker>,
    runner: TaskRunner,
}

impl Place {
    fn begin(&self) -> LeaseToken {
        let token = LeaseToken::from_u64(self.leases.fetch_add(1, Ordering::Relaxed));
        self.runner.begin(TaskAssignment {
            farm: None,
            task: task(),
            token,
            attempt: 1,
            run: None,
            needs_proof: false,
            is_pull_request: false,
            store_id: None,
            is_strict: true,
            secret_versions: BTreeMap::new(),
            cache_owner: None,
            defers_delays: false,
            lineage: None,
            former_teams: Vec::new(),
            team: "shop".parse().unwrap(),
            work: WorkOrder::Bake {
                done_in_stages: Default::default(),
                bake: Box::new(self.baker.request.bake.clone()),
                tree: self.baker.request.tree,
                trust: self.baker.request.trust.clone(),
                done: Vec::new(),
                image: self.baker.request.image.clone(),
                images: Vec::new(),
                no_cache: false,
                pins: Default::default(),
                limited: BTreeMap::new(),
                publish: Default::default(),
            },
            secrets: BTreeMap::new(),
            trace: None,
        });
        token
    }

    fn done(&self, token: LeaseToken) -> Option<Result<BakedImage, AttemptError>> {
        self.baker.done.lock().unwrap().get(&token).cloned()
    }

    /// Whether an attempt waits for another one's thread.
    fn waits(&self) -> bool {
        let Baker {
            engine, context, ..
        } = &*self.baker;
        context.in_flight.locks.are_awaited()
            || engine.locks.are_awaited()
            || engine.layers.is_awaited()
            || engine.store.is_fetch_awaited()
    }

    /// Each layer in the cache is as its index says, and nothing half-made lies about.
    fn check(&self, at: &str) {
        let base = rustix::process::geteuid().as_raw();
        let mut layers = 0;
        for entry in self.root.join("layers").read_dir_utf8().unwrap() {
            let entry = entry.unwrap();
            if !entry.file_type().unwrap().is_dir() {
                continue;
            }
            let address = entry.file_name().parse();
            let address = address.unwrap_or_else(|_| panic!("{at}: {} is left", entry.path()));
            let record = manifest::read_record(&self.farm, address).unwrap();
            let index = read_index(&self.farm, record.index).unwrap();
            let whole = verify(entry.path(), &index, base);
            whole.unwrap_or_else(|damage| panic!("{at}: {damage}"));
            layers += 1;
        }
        assert_eq!(layers, 3, "{at}: the base and two steps");
    }

    /// Nothing of this worker's attempts runs or lies about any more, and who reads their logs is
    /// told that they have ended.
    async fn idle(&self) {
        let work = &self.baker.engine.work_folder;
        let left = || work.read_dir_utf8().unwrap().count();
        until(|| (self.runner.held().is_empty() && left() == 0).then_some(())).await;
        let logs = self.farm.log_attempts("repair-shop", &task().to_string());
        let has_ended = |log: &SegmentKey| {
            let log = self.farm.read_log(log).unwrap().read(0, 1 << 20);
            log.unwrap().ended
        };
        let logs = logs.unwrap();
        until(|| logs.iter().all(has_ended).then_some(())).await;
    }
}

fn task() -> TaskId {
    TaskId {
        seq: Seq::from_u64(7),
        ordinal: 0,
    }
}

/// Looks until there is what is wanted.
async fn until<T>(wanted: impl Fn() -> Option<T>) -> T {
    let began = std::time::Instant::now();
    while began.elapsed() < PATIENCE {
        if let Some(found) = wanted() {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    panic!("it does not go on");
}

#[test]
fn the_attempt_after_a_stopped_one_finds_each_layer_complete_or_absent() {
    if !have_program("debugfs") || !have_program("mke2fs") {
        return;
    }
    let (tell, ended) = mpsc::channel();
    let working = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let all = AssertUnwindSafe(|| runtime.block_on(stop_at_each_point()));
        let _ = tell.send(std::panic::catch_unwind(all));
        // After a failure a thread may be held for good.
        runtime.shutdown_background();
    };
    let thread = std::thread::Builder::new().name("bakes".to_owned());
    thread.spawn(working).unwrap();
    match ended.recv_timeout(LIMIT) {
        Ok(Ok(())) => {}
        Ok(Err(panicked)) => std::panic::resume_unwind(panicked),
        Err(_) => panic!("something hangs: no end within {LIMIT:?}"),
    }
}

async fn stop_at_each_point() {
    let ground = Ground::new();
    let gate = Arc::new(Gate::default());
    let idle = ground.worker("idle", Known::default(), &gate);
    let token = idle.begin();
    let wanted = until(|| idle.done(token)).await.unwrap();
    idle.check("idle");
    let made = idle.baker.context.in_flight.layers().clone();
    for layer in made.values() {
        let reusable =
            |layer: &CachedLayer| is_stackable(&ground.farm, layer, layer.below, &[].into());
        let relabelled = CachedLayer {
            key: Digest::of(b"another step"),
            ..layer.clone()
        };
        assert!(reusable(layer) && !reusable(&relabelled), "{layer:?}");
    }
    // What the farm knows is unpacked, what it does not know is made.
    let mut points = 0;
    for is_known in [true, false] {
        for point in 1.. {
            let gate = Arc::new(Gate::default());
            gate.state().stop_at = Some(point);
            let known = Known(if is_known {
                made.clone()
            } else {
                BTreeMap::new()
            });
            let place = ground.worker(&format!("{is_known}-{point}"), known, &gate);
            let first = place.begin();
            let held = until(|| match place.done(first) {
                Some(_) => Some(None),
                None => gate.state().held.clone().map(Some),
            });
            let Some(what) = held.await else {
                // The point may come behind the end of the work.
                gate.release(0);
                place.idle().await;
                break;
            };
            points += 1;
            place.runner.end(first);
            let next = place.begin();
            until(|| {
                let goes_on = gate.state().met || place.waits() || place.done(next).is_some();
                goes_on.then_some(())
            })
            .await;
            let at = format!("known: {is_known}, point {point}: {what}");
            assert!(
                place.runner.held().contains(&first),
                "{at}: its thread works"
            );
            gate.release(0);
            until(|| (!place.runner.held().contains(&first)).then_some(())).await;
            gate.release(1);
            let baked = until(|| place.done(next)).await;
            let baked = baked.unwrap_or_else(|halt| panic!("{at}: {halt:?}"));
            assert_eq!(baked.disk_digest, wanted.disk_digest, "{at}");
            assert_eq!(baked.layers, wanted.layers, "{at}");
            place.check(&at);
            place.idle().await;
            std::fs::remove_dir_all(&place.root).unwrap();
        }
    }
    println!("stopped at {points} points");
    assert!(points > 20, "{points}");
}

/// A start must not take longer with a full cache, so a layer is verified at its first use.
#[tokio::test]
async fn a_restarted_worker_verifies_a_cached_layer_only_at_its_first_use() {
    if !have_program("debugfs") || !have_program("mke2fs") {
        return;
    }
    let ground = Ground::new();
    let first = ground.worker("w", Known::default(), &Arc::default());
    let token = first.begin();
    let image = until(|| first.done(token)).await.unwrap();
    first.idle().await;
    let file = |layer: usize, path: &str| {
        let folder = format!("w/layers/{}", image.layers[layer]);
        ground.root.join(folder).join(path)
    };
    let files = [
        file(1, "srv/site/index.html"),
        file(2, "etc/site/site.conf"),
    ];
    drop(first);
    for file in &files {
        std::fs::write(file, "").unwrap();
    }
    let contents = || {
        files
            .each_ref()
            .map(|file| std::fs::read_to_string(file).unwrap())
    };

    // Verification would have discarded or replaced the damaged layers.
    let gate = Arc::new(Gate::default());
    let restarted = ground.worker("w", Known::default(), &gate);
    assert_eq!(contents(), ["", ""]);
    assert_eq!(gate.state().passed, 0, "no blocking work and no download");

    let layers = &restarted.baker.engine.layers;
    layers.get(image.layers[1]).await.unwrap();
    assert_eq!(contents(), ["hello", ""]);
}
