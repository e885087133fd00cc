//! Bootstraps a Debian or Ubuntu root file system from packages, as `debootstrap` does.
//!
//! ```text
//! locate     chooses the archives: declared ones (source), or else a fallback
//! release    fetches InRelease and verifies its signature and date
//! archive    reads the indices and resolves dependencies (index, solve)
//! fetch      downloads packages by digest, in parallel and resumably
//! unpack     extracts them on all cores; writes dpkg's database and apt's lists
//! configure  runs `dpkg --configure` in a sandbox, then cleans up
//! ```
//!
//! Start with [`resolve_base`], which lists the packages without installing them; [`unpack`] and
//! [`configure`] then fill two stacked folders. The work runs on a blocking task that watches
//! `cancel` and removes unfinished output. Layers and disks belong to the `disk` crate.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

use std::sync::Arc;
use std::time::Duration;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::clock::SharedClock;
use oast_daemon::task::with_held_resources;
use tokio_util::sync::{CancellationToken, DropGuard};

pub mod advice;
pub mod apt;
pub mod apt_auth;
pub mod apt_conf;
pub mod archive;
pub mod configure;
pub mod confine;
pub mod database;
pub mod deb;
pub mod distribution;
mod fallback;
pub mod fetch;
pub mod index;
mod job;
pub mod lists;
pub mod locate;
pub mod noise;
pub mod origin;
mod preinst;
pub mod redact;
pub mod release;
pub mod signature;
pub mod solve;
pub mod source;
pub mod trusted;
pub mod unpack;

use archive::{AptArchiveError, InstallPlan};
use configure::{ConfigureError, ConfigureJob, ConfinedRunner};
use fetch::{FetchError, FetchOptions};
use job::{BootstrapJob, run_stage};
use locate::{ArchiveLocator, ArchiveSettings};
use release::FreshnessPolicy;
use source::{ArchiveMirror, SourceError};
use trusted::VerificationCache;
use unpack::DebUnpackError;

/// The specification of a base.
#[derive(Clone, Debug)]
pub struct BaseRequest {
    /// `debian-12`, `ubuntu-24.04`, …
    pub distribution: String,
    /// Debian's name of the architecture. It must match the host, because scripts run natively.
    pub architecture: String,
    /// Packages in addition to the base system.
    pub packages: Vec<String>,
    /// Whether the system is bootable, and so has a kernel and systemd.
    pub kernel: bool,
    /// Lines of the image's own `sources.list`; empty means the distribution's public archive.
    pub sources: Vec<String>,
    /// The pipeline's mirror.
    pub mirror: Option<ArchiveMirror>,
    /// Packages that will soon be requested from [`unpack_tools`]. They are resolved in the same pass.
    pub tools: Vec<String>,
}

/// The directories and services used to build a base. Cheap to clone.
#[derive(Clone)]
pub struct BaseContext {
    /// Holds fetched packages, indices and plans. Private to one worker.
    pub cache_dir: Utf8PathBuf,
    pub archives: ArchiveSettings,
    pub fetch: FetchOptions,
    /// An archive is not queried again within this time.
    pub index_max_age: Duration,
    /// The cache of verified signatures.
    pub trusted: VerificationCache,
    pub confined: Arc<dyn ConfinedRunner>,
    pub clock: SharedClock,
    pub progress: Arc<dyn BootstrapProgress>,
    /// The host ID that the image's ID 0 maps to.
    pub host_base: u32,
    /// Threads that unpack.
    pub threads: usize,
    pub cancel: CancellationToken,
}

impl std::fmt::Debug for BaseContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BaseContext")
            .field("cache_dir", &self.cache_dir)
            .finish_non_exhaustive()
    }
}

/// The stages of a bootstrap, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapStage {
    Resolve,
    Fetch,
    Unpack,
    Configure,
}

/// A progress event of a bootstrap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapEvent {
    Began(BootstrapStage),
    /// Bytes while fetching, packages while unpacking.
    Advanced {
        stage: BootstrapStage,
        done: u64,
        total: u64,
    },
    Ended {
        stage: BootstrapStage,
        took: Duration,
    },
}

/// Receives bootstrap progress. Called from several threads.
pub trait BootstrapProgress: Send + Sync {
    fn event(&self, event: BootstrapEvent);

    /// Reports a one-sentence notice about the base. It may be repeated.
    fn note(&self, _text: &str) {}
}

/// Discards all events.
impl BootstrapProgress for () {
    fn event(&self, _event: BootstrapEvent) {}
}

/// A package of the base.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct InstalledPackage {
    pub name: String,
    pub version: String,
    pub architecture: String,
    /// SHA-256 of the package file.
    pub sha256: String,
}

/// The packages that a base would contain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedBase {
    pub packages: Vec<InstalledPackage>,
    /// blake3 over the verified indices, for the layer's key. It changes with any change of the
    /// archive.
    pub index_digest: String,
    /// blake3 over the chosen packages. It changes only when one of *them* changes.
    pub closure_digest: String,
}

/// A base whose packages are unpacked.
#[derive(Clone, Debug)]
pub struct UnpackedBase {
    pub root: Utf8PathBuf,
    pub resolved: ResolvedBase,
    packages: Arc<[unpack::UnpackedPackage]>,
}

/// A base cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum BaseError {
    #[error("cannot build a base from `{name}`: Oast supports only {known}")]
    Distribution { name: String, known: String },
    #[error("cannot build a base for {wanted}: this worker can only run {native} programs")]
    Architecture {
        wanted: String,
        native: &'static str,
    },
    #[error("cannot build a base from {distribution}: it has no kernel package for {architecture}")]
    Kernel {
        distribution: &'static str,
        architecture: String,
    },
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Archive(#[from] AptArchiveError),
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Unpack(#[from] DebUnpackError),
    #[error(transparent)]
    Database(#[from] database::DatabaseError),
    #[error(transparent)]
    Configure(#[from] ConfigureError),
    #[error(transparent)]
    Lists(#[from] lists::ListsError),
    #[error("cannot create the root directory {path}")]
    Root {
        path: Utf8PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot create a temporary directory; check TMPDIR")]
    Temporary(#[source] std::io::Error),
    #[error("cannot build the base: the operation was cancelled")]
    Cancelled,
}

/// Selects a distribution's archives as a bake does, and returns the URL of the largest. It verifies
/// their release files and keeps nothing.
pub async fn find_archive(
    distribution: &str,
    settings: ArchiveSettings,
    options: FetchOptions,
    clock: SharedClock,
) -> Result<String, BaseError> {
    let distribution = distribution.to_owned();
    run_cancellable(CancellationToken::new(), move |cancel| {
        let folder = tempfile::tempdir().map_err(BaseError::Temporary)?;
        let path = <&Utf8Path>::try_from(folder.path())
            .map_err(|error| BaseError::Temporary(error.into_io_error()))?;
        let locator = ArchiveLocator::new(&distribution, None, &settings, path)?;
        let freshness = FreshnessPolicy {
            now: i64::try_from(clock.wall().0 / 1000).unwrap_or(i64::MAX),
            // The folder starts empty, so this only avoids asking twice.
            max_age_seconds: i64::MAX,
            trusted: &VerificationCache::default(),
        };
        let archives = locator.open(&locator.fetcher(options, cancel)?, freshness, true)?;
        let files = archives.releases_of(locator.release.suite);
        let largest = files.max_by_key(|file| file.size(distribution::native_architecture()));
        let largest = largest.expect("a base system comes from the main suite");
        Ok(largest.source.url.clone())
    })
    .await
}

/// Resolves the packages of a base without building it.
pub async fn resolve_base(
    request: &BaseRequest,
    context: &BaseContext,
) -> Result<ResolvedBase, BaseError> {
    let (request, context) = (request.clone(), context.clone());
    run_blocking(context, move |context| {
        let work = BootstrapJob::new(&request, context)?;
        let max_age = context.index_max_age;
        work.stage(BootstrapStage::Resolve, || work.resolve(max_age))
            .map(|(_, plan, digest)| describe_plan(&plan, digest))
    })
    .await
}

/// Unpacks the packages of a base in the folder `root`, which must not exist yet; its parent must.
pub async fn unpack(
    request: &BaseRequest,
    context: &BaseContext,
    root: &Utf8Path,
) -> Result<UnpackedBase, BaseError> {
    let (request, context, root) = (request.clone(), context.clone(), root.to_owned());
    run_blocking(context, move |context| {
        let work = BootstrapJob::new(&request, context)?;
        let result = work.lay_out(&root);
        if result.is_err() && !matches!(result, Err(BaseError::Root { .. })) {
            remove_unfinished(&root);
        }
        result
    })
    .await
}

/// Runs the configuration scripts of a base's packages. The changes go into a subdirectory of
/// `folder`, whose path is returned. It is the upper directory of an overlay over the base's root,
/// which stays unchanged. `folder` must not exist yet; its parent must.
pub async fn configure(
    base: &UnpackedBase,
    context: &BaseContext,
    folder: &Utf8Path,
) -> Result<Utf8PathBuf, BaseError> {
    let (base, context, folder) = (base.clone(), context.clone(), folder.to_owned());
    run_blocking(context, move |context| {
        let configure = ConfigureJob {
            root: &base.root,
            folder: &folder,
            host_base: context.host_base,
            confined: context.confined.as_ref(),
            cancel: &context.cancel,
        };
        let result = run_stage(context, BootstrapStage::Configure, || {
            if context.cancel.is_cancelled() {
                return Err(BaseError::Cancelled);
            }
            Ok(configure.run(&base.packages)?)
        });
        if result.is_err() {
            remove_unfinished(&folder);
        }
        result
    })
    .await
}

/// Removes a partial root, which is useless and would block a retry.
fn remove_unfinished(folder: &Utf8Path) {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%folder, %error, "Failed to remove an incomplete directory.");
        }
        _ => {}
    }
}

/// Unpacks packages (without their dependencies) into a folder outside any image, for tools and
/// data that the engine itself needs. The folder is reused when it holds the same packages.
pub async fn unpack_tools(
    request: &BaseRequest,
    context: &BaseContext,
    names: &[impl AsRef<str>],
) -> Result<Utf8PathBuf, BaseError> {
    let (request, context) = (request.clone(), context.clone());
    let names: Vec<String> = names.iter().map(|name| name.as_ref().to_owned()).collect();
    run_blocking(context, move |context| {
        BootstrapJob::new(&request, context)?.tools(&names)
    })
    .await
}

/// Like [`unpack_tools`], but includes all dependencies, so that programs can run from the directory.
pub async fn unpack_toolbox(
    request: &BaseRequest,
    context: &BaseContext,
    names: &[&str],
) -> Result<Utf8PathBuf, BaseError> {
    let (request, context) = (request.clone(), context.clone());
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    run_blocking(context, move |context| {
        let work = BootstrapJob::new(&request, context)?;
        work.retry_if_stale(|max_age| {
            let (_, plan) = work.plan(&names, false, max_age)?;
            work.unpacked(&plan)
        })
    })
    .await
}

/// Package names in the archives that are similar to `name`.
pub async fn similar_package_names(
    request: &BaseRequest,
    context: &BaseContext,
    name: &str,
) -> Result<Vec<String>, BaseError> {
    let (request, context, name) = (request.clone(), context.clone(), name.to_owned());
    run_blocking(context, move |context| {
        let work = BootstrapJob::new(&request, context)?;
        let archives = work.open(context.index_max_age)?;
        Ok(archives.similar(&work.fetcher, &request.architecture, &name)?)
    })
    .await
}

/// Runs `work` on a blocking task that is cancelled when the caller's future is dropped.
async fn run_blocking<T: Send + 'static>(
    context: BaseContext,
    work: impl FnOnce(&BaseContext) -> Result<T, BaseError> + Send + 'static,
) -> Result<T, BaseError> {
    run_cancellable(context.cancel.child_token(), move |cancel| {
        work(&BaseContext { cancel, ..context })
    })
    .await
}

async fn run_cancellable<T: Send + 'static>(
    cancel: CancellationToken,
    work: impl FnOnce(CancellationToken) -> Result<T, BaseError> + Send + 'static,
) -> Result<T, BaseError> {
    let guard: DropGuard = cancel.clone().drop_guard();
    #[expect(
        clippy::disallowed_methods,
        reason = "the caller's own task waits for it and carries its name"
    )]
    let result = tokio::task::spawn_blocking(with_held_resources(move || work(cancel))).await;
    drop(guard);
    match result {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(BaseError::Cancelled),
    }
}

fn describe_plan(plan: &InstallPlan, index_digest: String) -> ResolvedBase {
    let mut hasher = blake3::Hasher::new();
    let packages = plan
        .packages
        .iter()
        .map(|planned| {
            hasher.update(planned.name.as_bytes());
            hasher.update(b" ");
            hasher.update(planned.file.digits.as_bytes());
            hasher.update(b"\n");
            InstalledPackage {
                name: planned.name.clone(),
                version: planned.version.clone(),
                architecture: planned.architecture.clone(),
                sha256: planned.file.digits.clone(),
            }
        })
        .collect();
    let closure_digest = hasher.finalize().to_hex().to_string();
    ResolvedBase {
        packages,
        index_digest,
        closure_digest,
    }
}
