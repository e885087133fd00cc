//! The sandbox backend passes the conformance suite for bakes.
//!
//! The engine runs in this process. Its base is a small disk with this machine's shell, so it needs
//! no package archive.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, Digest, FileSource, SourceFile};
use oast_daemon::clock::SystemClock;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::task::TaskRegistry;
use oast_debian::trusted::VerificationCache;
use oast_disk::lru::LruCache;
use oast_disk_format::gpt::{self, GptPartition, Guid};
use oast_model::bake::TrustScope;
use oast_model::pipeline;
use oast_sandbox::proxy::EgressProxy;
use oast_sandbox::proxy::policy::EgressPolicy;
use oast_sandbox::{IdMap, SandboxLauncher};
use oast_worker::bake::cache::LayerCache;
use oast_worker::bake::conformance::{self, BakeHarness};
use oast_worker::bake::disk::DiskCache;
use oast_worker::bake::engine::DiskEngine;
use oast_worker::bake::steps::cache::StepCaches;
use oast_worker::bake::steps::run::StepContext;
use oast_worker::bake::{BakeContext, BakeRequest};
use oast_worker::config::BakeConfig;
use oast_worker::runner::TaskAttempt;
use oast_worker::vm::Hypervisor;
use tokio_util::sync::CancellationToken;

use crate::bench::Bench;

const MIB: u64 = 1 << 20;
const PIPELINE: &str = "apiVersion: oast/v1
name: web
team: shop
triggers: [{ git: {} }]
bake: { from: { disk: { path: base.raw } } }
publish: { image: web, channel: candidate }
";

pub async fn the_sandbox_backend_passes_the_bake_conformance_suite(bench: &Bench) -> Result<()> {
    let root = bench.farm.root.join("conformance");
    let engine = disk_engine(&root)?;
    let base = SourceFile {
        path: "base.raw".to_owned(),
        source: FileSource::OnDisk {
            path: base_disk(&root)?,
            executable: false,
        },
    };
    let page = SourceFile {
        path: "site/index.html".to_owned(),
        source: FileSource::Bytes {
            bytes: b"hello".to_vec(),
            executable: false,
        },
    };
    let pipeline = pipeline::parse_pipeline("oast.yaml", PIPELINE).value;
    let template = BakeRequest {
        bake: pipeline.context("a valid pipeline")?.bake,
        tree: engine.store.put_files(vec![base, page])?.blob,
        trust: TrustScope::Protected,
        done: Vec::new(),
        image: "web".to_owned(),
        images: Vec::new(),
        no_cache: false,
        registry: Default::default(),
        limited: BTreeMap::new(),
        stages: Default::default(),
        publish: Default::default(),
    };
    let harness = BakeHarness::new(
        engine.store.clone(),
        engine.clock.clone(),
        engine.tasks.clone(),
        async |attempt: &TaskAttempt, context: &BakeContext, request: &BakeRequest| {
            engine.bake(attempt, context, request.clone()).await
        },
    );
    let broken = conformance::run(&harness, &template).await;
    ensure!(broken.is_empty(), "{broken:#?}");
    Ok(())
}

pub fn disk_engine(root: &Utf8Path) -> Result<DiskEngine> {
    let folder = |name: &str| -> Result<Utf8PathBuf> {
        let folder = root.join(name);
        fs::create_dir_all(&folder)?;
        // The mapped root of a sandbox passes through these.
        for path in [root, &folder] {
            fs::set_permissions(path, fs::Permissions::from_mode(0o711))?;
        }
        Ok(folder)
    };
    let store = ArtifactStore::open(&folder("store")?)?;
    let clock = SystemClock::shared();
    let tasks = TaskRegistry::new(clock.clone(), CancellationToken::new());
    let idmap = IdMap::detect()?;
    let launcher = SandboxLauncher::new("/proc/self/exe", idmap);
    let lru = LruCache::new(u64::MAX, 0, &MetricsRegistry::new());
    let layers = LayerCache::open(
        root.join("layers"),
        store.clone(),
        tasks.clone(),
        idmap.host_base(),
        lru.clone(),
    )?;
    let caches = StepCaches::open(root.join("step-caches"), MIB, idmap.host_base())?;
    Ok(DiskEngine {
        config: BakeConfig {
            public_archives: false,
            ..BakeConfig::default()
        },
        base_folder: folder("base")?,
        download_folder: folder("downloads")?,
        blob_folder: folder("blobs")?,
        work_folder: folder("work")?,
        layers: Arc::new(layers),
        disks: Arc::new(DiskCache::open(root.join("disks"), store.clone(), lru)?),
        store,
        cloud: None,
        step_context: StepContext {
            authorities: Arc::default(),
            launcher: launcher.clone(),
            proxy: EgressProxy::new(EgressPolicy::default(), tasks.clone(), clock.clone()),
            caches: Arc::new(caches),
            clock: clock.clone(),
            failure_lines: 20,
        },
        hypervisor: Hypervisor::new(launcher, folder("machines")?, clock.clone()),
        trusted: VerificationCache::default(),
        clock,
        tasks,
        locks: Arc::default(),
    })
}

/// A disk whose root file system has this machine's `/bin/sh` and its libraries.
fn base_disk(root: &Utf8Path) -> Result<Utf8PathBuf> {
    let tree = root.join("tree");
    let libraries = String::from_utf8(Command::new("ldd").arg("/bin/sh").output()?.stdout)?;
    let libraries = libraries.split_whitespace();
    for path in libraries
        .filter_map(|word| word.strip_prefix('/'))
        .chain(["bin/sh"])
    {
        let target = tree.join(path);
        fs::create_dir_all(target.parent().context("a directory")?)?;
        fs::copy(Utf8Path::new("/").join(path), target)?;
    }
    for folder in ["etc", "usr", "var"] {
        fs::create_dir_all(tree.join(folder))?;
    }
    fs::write(
        tree.join("etc/os-release"),
        "ID=debian\nVERSION_ID=\"12\"\n",
    )?;

    let path = root.join("base.raw");
    let disk = File::create_new(&path)?;
    disk.set_len(16 * MIB)?;
    let id = |name| Guid::derived(Digest::of(b"disk"), name);
    let partition = GptPartition {
        kind: gpt::TYPE_ROOT_X86_64,
        id: id("root"),
        name: "root",
        start: MIB,
        len: 14 * MIB,
    };
    gpt::write_tables(&disk, 16 * MIB, id("disk"), &[partition])?;
    let status = Command::new("/usr/sbin/mke2fs")
        .args(["-q", "-F", "-t", "ext4", "-d", tree.as_str(), "-E"])
        .args([&format!("offset={MIB}"), path.as_str(), "14m"])
        .status()?;
    ensure!(status.success(), "mke2fs: {status}");
    Ok(path)
}
