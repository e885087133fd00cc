//! A world, and workers that die at a call.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use camino::Utf8Path;
use oast_artifacts::{ArtifactStore, Digest, LogRecord, SegmentKey};
use oast_azure::compute::{disks, galleries, parse_model};
use oast_azure::{
    ArmName, AzureClient, AzureCredential, ClientOptions, CloudSettings, HttpReply, HttpRequest,
    HttpTransport, OpenGate, PollingPolicy, TransportError,
};
use oast_azure_farm::{AzureComponents, AzureSettings};
use oast_azure_sim::sample_disk::SampleDisk;
use oast_azure_sim::serve::NETWORK;
use oast_azure_sim::world;
use oast_daemon::clock::{Clock as _, SystemClock};
use oast_daemon::health::HealthRegistry;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::process::ProcessContext;
use oast_daemon::retry::SeededJitter;
use oast_daemon::task::TaskRegistry;
use oast_model::bake::BakedImage;
use oast_model::ids::{RunId, Seq};
use oast_model::pipeline::Arch;
use oast_worker::lease::{HeldLease, LeaderContact};
use oast_worker::publish::{ImageCopy, ImageGallery as _};
use oast_worker::runner::log::TaskLog;
use oast_worker::runner::{AttemptError, TaskAttempt};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::bench::{Bench, InProcess, LONG, REGION};

/// Whether the call at which a worker dies reaches Azure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Death {
    Before,
    After,
    /// The worker lives on, and nobody waits for what it does there any more.
    Cancel,
}

/// A worker's way to Azure, which ends with the worker after so many calls.
#[derive(Debug)]
pub struct Mortal {
    pub inner: Arc<InProcess>,
    pub left: AtomicI64,
    pub death: Death,
    pub dead: Notify,
    tasks: TaskRegistry,
    threads: Arc<ThreadPause>,
}

/// Holds up blocking work before it starts.
#[derive(Debug, Default)]
struct ThreadPause {
    paused: Mutex<bool>,
    changed: Condvar,
}

impl ThreadPause {
    fn set_paused(&self, paused: bool) {
        *self.paused.lock().expect("a flag") = paused;
        self.changed.notify_all();
    }

    fn wait(&self) {
        let paused = self.paused.lock().expect("a flag");
        drop(self.changed.wait_while(paused, |paused| *paused));
    }
}

impl Mortal {
    pub fn is_dead(&self) -> bool {
        self.left.load(Ordering::Relaxed) < 0
    }

    /// Resumes the worker's threads and waits until they and its background tasks have ended.
    pub async fn idle(&self) {
        self.left.store(i64::MAX, Ordering::Relaxed);
        self.threads.set_paused(false);
        while !self.tasks.live().is_empty() {
            SystemClock.sleep(Duration::from_millis(1)).await;
        }
    }
}

#[async_trait]
impl HttpTransport for Mortal {
    async fn ask(&self, request: &HttpRequest) -> Result<HttpReply, TransportError> {
        let left = self.left.fetch_sub(1, Ordering::Relaxed);
        if left == 0 && self.death == Death::Cancel {
            // The waiter drops the work at its next blocking call. No other await is ever pending
            // on this clock, and that one only if its thread is slower than its caller.
            self.threads.set_paused(true);
            self.dead.notify_one();
        }
        if left > 0 || self.death == Death::Cancel {
            return self.inner.ask(request).await;
        }
        if left == 0 && self.death == Death::After {
            let _ = self.inner.ask(request).await;
        }
        self.dead.notify_one();
        std::future::pending().await
    }
}

/// One image and one folder for all worlds.
pub struct Stage {
    pub folder: tempfile::TempDir,
    pub store: ArtifactStore,
    pub image: BakedImage,
}

impl Stage {
    pub fn new() -> Stage {
        // In memory: thousands of small files are synced, which takes most of the time on a busy
        // disk.
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let folder = folder.expect("a folder");
        let root = Utf8Path::from_path(folder.path()).expect("a path");
        let store = ArtifactStore::open(root).expect("a store");
        let disk = SampleDisk::provisioning().bytes(20 << 20);
        let stored = store.put_bytes(&disk).expect("stored");
        let image = BakedImage {
            base: "debian-12".to_owned(),
            containers: Default::default(),
            arch: Arch::Amd64,
            layers: Vec::new(),
            disk: stored.blob,
            disk_size: stored.len,
            disk_digest: Digest::of(&disk),
            packages: stored.blob,
            package_count: 0,
            bills: None,
            provenance: None,
            scans: Vec::new(),
            ancestry: None,
            kernel_args: Vec::new(),
            azure: None,
        };
        Stage {
            folder,
            store,
            image,
        }
    }
}

/// A world, and workers that come and go.
pub struct Farm<'s> {
    pub stage: &'s Stage,
    pub bench: Bench,
    pub cleanup_log: tempfile::TempDir,
}

impl<'s> Farm<'s> {
    pub async fn new(stage: &'s Stage) -> Farm<'s> {
        let bench = Bench::new(world::Settings {
            network: NETWORK,
            ..world::Settings::default()
        })
        .await;
        let gallery = parse_model(json!({"location": REGION, "properties": {}})).expect("a model");
        let gallery = galleries::put(
            &bench.scope,
            &ArmName::new("oast").expect("a name"),
            gallery,
        );
        bench
            .azure
            .run(&gallery.expect("a call"), LONG)
            .await
            .expect("a gallery");
        Farm {
            stage,
            bench,
            cleanup_log: tempfile::tempdir_in(stage.folder.path()).expect("a folder"),
        }
    }

    /// A worker that dies after so many calls.
    pub fn worker(&self, calls: i64, death: Death) -> (AzureComponents, Arc<Mortal>) {
        self.worker_with(calls, death, Value::Null)
    }

    /// The same, with more in its table `[azure]`.
    pub fn worker_with(
        &self,
        calls: i64,
        death: Death,
        more: Value,
    ) -> (AzureComponents, Arc<Mortal>) {
        let threads = Arc::new(ThreadPause::default());
        let pause = threads.clone();
        let hook = Arc::new(move |_| pause.wait());
        let wire = Arc::new(Mortal {
            inner: self.bench.wire.clone(),
            left: AtomicI64::new(calls),
            death,
            dead: Notify::new(),
            tasks: TaskRegistry::gated(SystemClock::shared(), CancellationToken::new(), hook),
            threads,
        });
        let clock = Arc::new(self.bench.clock.clone());
        let azure = AzureClient::new(ClientOptions {
            cloud: CloudSettings::default().resolve().expect("a cloud"),
            credential: AzureCredential::ManagedIdentity { identity: None },
            wire: wire.clone(),
            clock: clock.clone(),
            jitter: Arc::new(SeededJitter::new(7)),
            polling: PollingPolicy::default(),
            gate: Arc::new(OpenGate),
            meter: self.bench.counts.clone(),
        });
        let mut settings = json!({
            "subscription": self.bench.scope.subscription.as_str(), "group": "farm", "gallery": "oast", "region": REGION,
        });
        for (name, value) in more.as_object().into_iter().flatten() {
            settings[name] = value.clone();
        }
        let settings = AzureSettings::read(&settings).expect("settings");
        let process = ProcessContext {
            clock,
            tasks: wire.tasks.clone(),
            metrics: MetricsRegistry::new(),
            health: HealthRegistry::default(),
        };
        let parts = AzureComponents::from_client(
            azure,
            wire.clone(),
            &settings,
            &self.cleanup_log(),
            &process,
        );
        (parts.expect("a worker"), wire)
    }

    /// Where workers note what they have begun.
    pub fn cleanup_log(&self) -> ArtifactStore {
        let cleanup_log = Utf8Path::from_path(self.cleanup_log.path()).expect("a path");
        ArtifactStore::open(cleanup_log).expect("a store")
    }

    /// What there is, by type; what is on its way out does not count.
    pub fn there(&self, kind: &str) -> Vec<String> {
        let all = self.bench.look("resources");
        let all = all["value"].as_array().cloned().unwrap_or_default();
        let ours = all.into_iter().filter(|one| {
            one["type"]
                .as_str()
                .is_some_and(|found| found.ends_with(kind))
                && one["provisioningState"] != "Deleting"
        });
        ours.filter_map(|one| one["id"].as_str()?.rsplit('/').next().map(str::to_owned))
            .collect()
    }

    /// An attempt under a lease that never ends.
    fn log_key(&self, token: u64) -> SegmentKey {
        SegmentKey {
            run: "r-9".to_owned(),
            task: format!("{:?}", self.cleanup_log.path().file_name())
                .replace(['"', '(', ')', '.'], "-"),
            attempt: token,
        }
    }

    /// The log records of a finished attempt.
    pub fn records_of(&self, token: u64) -> Vec<LogRecord> {
        let log = self.stage.store.read_log(&self.log_key(token));
        let read = log.expect("a log").read(0, 1 << 20).expect("its lines");
        read.records
    }

    /// The lines of a finished attempt.
    pub fn log_of(&self, token: u64) -> String {
        let records = self.records_of(token).into_iter();
        let lines: Vec<_> = records.map(|line| line.payload).collect();
        String::from_utf8_lossy(&lines.join(&b'\n')).into_owned()
    }

    pub fn attempt(&self, token: u64) -> TaskAttempt {
        let (clock, key) = (SystemClock::shared(), self.log_key(token));
        let log = TaskLog::begin(&self.stage.store, &key, clock.clone(), std::iter::empty());
        let contact = Arc::new(LeaderContact::new(clock, Duration::from_secs(1)));
        let lease = HeldLease::new(Seq::from_u64(token), CancellationToken::new(), contact);
        TaskAttempt::standalone("t-9-0".parse().expect("a task"), lease, log.expect("a log"))
    }

    pub async fn publish(&self, worker: &AzureComponents, token: u64) -> Result<(), AttemptError> {
        let attempt = self.attempt(token);
        let copy = ImageCopy {
            azure: Default::default(),
            name: "web".parse().expect("a name"),
            run: RunId(Seq::from_u64(9)),
            region: None,
            image: self.stage.image.clone(),
            tests: Vec::new(),
        };
        worker
            .copies
            .publish(&attempt, &self.stage.store, &copy)
            .await
    }

    /// A disk that looks as if it was the farm's, and is not in any record.
    pub async fn foreign(&self) {
        let disk = parse_model(
            json!({"location": REGION, "tags": {"oast-run": "r-9", "oast-image": "web"},
            "properties": {"creationData": {"createOption": "Empty"}, "diskSizeGB": 4}}),
        );
        let name = ArmName::new("oast-0.0.9-westeurope-copy").expect("a name");
        let call = disks::put(&self.bench.scope, &name, disk.expect("a model"));
        self.bench
            .azure
            .run(&call.expect("a call"), LONG)
            .await
            .expect("a disk");
    }
}
