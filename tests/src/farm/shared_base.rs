//! The Debian base that scenarios share. It is baked once for each build of the binary.
//!
//! A farm with [`Plan::shared_base`] is restored from the backup of the farm that baked the base.
//! It also gets that farm's store and worker caches, so its bakes find the base in the layer cache.
//! That farm holds cluster version 4, at which a restore neither waits for a decision nor skips numbers.
//! If the archive has changed in the meantime, the cache key differs and they bake the base again.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{CancelRunRequest, GetRunRequest, SubmitRunRequest};

use super::{Farm, Plan};
use crate::api::call;
use crate::cli::Cli;
use crate::debian::base_keys;
use crate::need;
use crate::wait::{Seen, seen, until};

/// A bake from nothing on a busy machine.
const BAKE: Duration = Duration::from_secs(400);
/// The team of the one run that a restored farm already has.
const TEAM: &str = "base";
const BACKUP: &str = "farm.oast";
/// Identifies the binary and the pipeline that baked the base. It is written last.
const STAMP: &str = "stamp";
/// The directories of a worker that hold package indices, unpacked layers and disks.
const WORKER_CACHES: [&str; 3] = ["base", "layers", "disks"];
/// Directories whose files never change, so that farms can share them through hard links.
const IMMUTABLE: [&str; 2] = ["chunks", "layers"];

/// The baked base. Other tests wait while this value lives.
#[derive(Debug)]
pub(super) struct SharedBase {
    folder: PathBuf,
    _lock: File,
}

impl SharedBase {
    /// Bakes the base with the binary `oast`, unless it is cached.
    pub(super) async fn provide(oast: &Path) -> Result<SharedBase> {
        let folder = need::cache().join("debian-base");
        fs::create_dir_all(need::cache())?;
        let lock = File::create(folder.with_extension("lock"))?;
        lock.lock()?;
        // The run reserves its image name, so it must be one that no scenario uses.
        let pipeline = format!(
            "apiVersion: oast/v1\nname: web\nteam: {TEAM}\nbake:\n{}\npublish: {{ image: shared-base, channel: stable }}\n",
            base_keys()
        );
        let modified = fs::metadata(oast)?.modified()?;
        let stamp = format!("{} {modified:?}\n{pipeline}", oast.display());
        if !fs::read_to_string(folder.join(STAMP)).is_ok_and(|saved| saved == stamp) {
            if folder.exists() {
                fs::remove_dir_all(&folder)?;
            }
            let plan = Plan::new(oast).members(1).worker(&["source", "bake"]);
            let plan = plan.member_extra("cluster_version_cap = 4\n");
            let farm = Box::pin(plan.package_cache(need::cache()).start()).await?;
            farm.explain(bake(&farm, &pipeline).await)?;
            save(&farm, &folder).await?;
            farm.finish().await?;
            fs::write(folder.join(STAMP), stamp)?;
        }
        Ok(SharedBase {
            folder,
            _lock: lock,
        })
    }

    /// Fills the directory of a farm that has not started yet.
    pub(super) fn restore(
        &self,
        oast: &Path,
        farm: &Path,
        members: u16,
        workers: usize,
    ) -> Result<()> {
        for name in ["store", "tokens"] {
            copy_entries(&self.folder.join(name), &farm.join(name))?;
        }
        for number in 1..=workers {
            let worker = farm.join(format!("worker-{number}"));
            copy_entries(&self.folder.join("worker"), &worker)?;
        }
        let cli = Cli::new(oast, &farm.join("home"));
        let backup = self.folder.join(BACKUP).display().to_string();
        let ids: Vec<String> = (1..=members).map(|id| id.to_string()).collect();
        let all_ids = ids.join(",");
        let mut cluster: Option<String> = None;
        for id in &ids {
            let data = farm.join(format!("member-{id}")).display().to_string();
            let mut words = vec!["operator", "snapshot", "restore", &backup, "-o", "json"];
            words.extend(["--data-dir", &data, "--member", id, "--members", &all_ids]);
            if let Some(cluster) = &cluster {
                words.extend(["--cluster-id", cluster]);
            }
            let output: serde_json::Value = serde_json::from_str(&cli.good(&words)?)?;
            cluster = output["cluster"].as_str().map(str::to_owned);
        }
        Ok(())
    }
}

/// Bakes the pipeline, and cancels its run before it publishes an image.
async fn bake(farm: &Farm, pipeline: &str) -> Result<()> {
    let team = format!("apiVersion: oast/v1\nkind: Team\nname: {TEAM}\nspec: {{}}\n");
    farm.apply(&team).await?;
    let api = farm.api(1)?;
    let submission = SubmitRunRequest {
        request_id: oast_daemon::random::request_id(),
        team: TEAM.to_owned(),
        tree: api.upload(&[("oast.yaml", pipeline)]).await?,
        ..SubmitRunRequest::default()
    };
    let id = api
        .runs()
        .submit_run(call(submission))
        .await?
        .into_inner()
        .id;
    until("the shared base is baked", BAKE, async || {
        let request = GetRunRequest { run: id.clone() };
        let run = api.runs().get_run(call(request)).await?.into_inner();
        if run.ended {
            return Ok(Seen::Never(format!("{run:?}")));
        }
        let mut tasks = run.tasks.iter();
        let is_baked = tasks.any(|task| task.kind == "bake" && task.phase == "succeeded");
        Ok(seen(is_baked.then_some(()), run.phase))
    })
    .await?;
    let request = CancelRunRequest {
        run: id,
        ..CancelRunRequest::default()
    };
    api.runs().cancel_run(call(request)).await?;
    Ok(())
}

/// Stops the farm's processes and keeps what a restored farm needs.
async fn save(farm: &Farm, folder: &Path) -> Result<()> {
    fs::create_dir_all(folder.join("worker"))?;
    let backup = folder.join(BACKUP).display().to_string();
    farm.cli().good(&["operator", "version", "hold"])?;
    farm.cli()
        .good(&["operator", "snapshot", "save", &backup])?;
    for name in farm.names() {
        farm.kill(&name).await?;
    }
    for name in ["store", "tokens"] {
        copy_entries(&farm.folder().join(name), &folder.join(name))?;
    }
    // Only root can copy the files of mapped users. Other users' workers unpack the stored layers.
    if need::root() {
        let worker = farm.folder().join("worker-1");
        // Each farm makes its own link to the package cache.
        fs::remove_file(worker.join("base/files"))?;
        for name in WORKER_CACHES {
            copy(&worker.join(name), &folder.join("worker"))?;
        }
    }
    Ok(())
}

fn copy_entries(source: &Path, target: &Path) -> Result<()> {
    fs::create_dir_all(target)?;
    fs::read_dir(source)?.try_for_each(|entry| copy(&entry?.path(), target))
}

/// Copies a file or directory into `parent`, with its owners, modes and times.
fn copy(source: &Path, parent: &Path) -> Result<()> {
    let cp = |flags: &str| {
        let mut command = Command::new("cp");
        let output = command.arg(flags).args([source, parent]).output();
        output.context("start cp")
    };
    // Links fail between file systems.
    if IMMUTABLE.iter().any(|name| source.ends_with(name)) && cp("-al")?.status.success() {
        return Ok(());
    }
    let output = cp("-a")?;
    ensure!(output.status.success(), "{}: {output:?}", source.display());
    Ok(())
}
