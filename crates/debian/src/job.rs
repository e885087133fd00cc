//! One bootstrap request on its blocking thread: resolve, fetch, unpack, configure.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::staging::StagedPath;
use oast_sandbox::root_tree::RootTree;

use super::archive::{AptArchiveError, InstallPlan, VerifiedArchives};
use super::distribution::DistributionRelease;
use super::fetch::CachingFetcher;
use super::locate::ArchiveLocator;
use super::release::FreshnessPolicy;
use super::unpack::DebUnpacker;
use super::{
    BaseContext, BaseError, BaseRequest, BootstrapEvent, BootstrapStage, UnpackedBase, configure,
    database, describe_plan, distribution, lists, solve, unpack,
};
use crate::redact::redact_archive_urls;

/// One request in progress on a blocking thread.
pub(super) struct BootstrapJob<'a> {
    request: &'a BaseRequest,
    pub(super) context: &'a BaseContext,
    pub(super) distribution: &'static DistributionRelease,
    pub(super) fetcher: CachingFetcher,
    locator: ArchiveLocator,
}

impl<'a> BootstrapJob<'a> {
    pub(super) fn new(
        request: &'a BaseRequest,
        context: &'a BaseContext,
    ) -> Result<Self, BaseError> {
        let native = distribution::native_architecture();
        if request.architecture != native {
            return Err(BaseError::Architecture {
                wanted: request.architecture.clone(),
                native,
            });
        }
        let locator = ArchiveLocator::new(
            &request.distribution,
            request.mirror.as_ref(),
            &context.archives,
            &context.cache_dir,
        )?;
        Ok(Self {
            request,
            context,
            distribution: locator.release,
            fetcher: locator.fetcher(context.fetch.clone(), context.cancel.clone())?,
            locator,
        })
    }

    /// Opens the archives, without those of vendors, and logs the ignored sources.
    pub(super) fn open(&self, max_age: Duration) -> Result<VerifiedArchives, AptArchiveError> {
        let archives = self.open_without_notes(max_age, false)?;
        self.log_notes(&archives);
        Ok(archives)
    }

    /// Repeats `solve` with the vendor archives added, if there are any. Its error is only logged, so
    /// that a broken vendor archive cannot hide the original one.
    fn solve_with_vendors(
        &self,
        archives: &VerifiedArchives,
        solve: impl Fn(&VerifiedArchives) -> Result<InstallPlan, AptArchiveError>,
    ) -> Option<(VerifiedArchives, InstallPlan)> {
        if archives.vendors.is_empty() {
            return None;
        }
        let extended = archives.with_vendors(&self.request.architecture);
        match extended.and_then(|extended| Ok((solve(&extended)?, extended))) {
            Ok((plan, extended)) => Some((extended, plan)),
            Err(error) => {
                let error = oast_daemon::telemetry::error_chain(&error);
                let note = format!(
                    "the vendor archives in the apt sources cannot satisfy the dependencies \
                     either: {error}"
                );
                self.context.progress.note(&note);
                None
            }
        }
    }

    fn log_notes(&self, archives: &VerifiedArchives) {
        for note in &archives.notes {
            self.context.progress.note(&redact_archive_urls(note));
        }
    }

    fn open_without_notes(
        &self,
        max_age: Duration,
        needs_system: bool,
    ) -> Result<VerifiedArchives, AptArchiveError> {
        let freshness = FreshnessPolicy {
            now: i64::try_from(self.context.clock.wall().0 / 1000).unwrap_or(i64::MAX),
            max_age_seconds: i64::try_from(max_age.as_secs()).unwrap_or(i64::MAX),
            trusted: &self.context.trusted,
        };
        self.locator.open(&self.fetcher, freshness, needs_system)
    }

    /// Opens the archives and selects packages. Retries once if an archive is updated between
    /// fetching its release file and its index.
    pub(super) fn plan(
        &self,
        packages: &[String],
        system: bool,
        max_age: Duration,
    ) -> Result<(VerifiedArchives, InstallPlan), AptArchiveError> {
        let request = |packages, system| solve::SolveRequest {
            packages,
            provided: configure::PROVIDED,
            preferred: self.distribution.preferred,
            system,
        };
        let tools = &self.request.tools;
        let soon = (system && !tools.is_empty()).then(|| request(tools, false));
        let request = request(packages, system);
        let solve = |archives: &VerifiedArchives| {
            let architecture = &self.request.architecture;
            archives.plan(&self.fetcher, architecture, &request, soon.as_ref())
        };
        let attempt = |max_age| {
            let archives = self.open_without_notes(max_age, system)?;
            let plan = solve(&archives);
            // The engine's own tools never come from a vendor.
            if system
                && matches!(plan, Err(AptArchiveError::Solve(_)))
                && let Some((extended, plan)) = self.solve_with_vendors(&archives, solve)
            {
                self.log_notes(&extended);
                return Ok((extended, plan));
            }
            self.log_notes(&archives);
            Ok((archives, plan?))
        };
        match attempt(max_age) {
            Err(AptArchiveError::Fetch(error)) if error.is_replaced() => {
                tracing::info!(%error, "The archive appears to be updating; will retry.");
                attempt(Duration::ZERO)
            }
            other => other,
        }
    }

    /// Runs `work` with package indices up to a maximum age. Mirrors delete replaced packages
    /// immediately, so if one is missing, the indices are refreshed and `work` runs again.
    pub(super) fn retry_if_stale<T>(
        &self,
        work: impl Fn(Duration) -> Result<T, BaseError>,
    ) -> Result<T, BaseError> {
        match work(self.context.index_max_age) {
            Err(BaseError::Fetch(error)) if error.is_replaced() => {
                tracing::info!(%error, "The archive has replaced a package; will fetch its index again.");
                work(Duration::ZERO)
            }
            other => other,
        }
    }

    pub(super) fn resolve(
        &self,
        max_age: Duration,
    ) -> Result<(VerifiedArchives, InstallPlan, String), BaseError> {
        let system: &[&str] = match self.request.kernel {
            true => self.distribution.packages,
            false => &["apt"],
        };
        let mut packages: Vec<String> = system.iter().map(|name| (*name).to_owned()).collect();
        // Ubuntu's kernel for Azure takes the place of its general one.
        let is_azures = |name: &String| name == "linux-image-azure";
        if self.request.kernel && !self.request.packages.iter().any(is_azures) {
            let kernel = self
                .distribution
                .kernel(&self.request.architecture)
                .ok_or_else(|| BaseError::Kernel {
                    distribution: self.distribution.name,
                    architecture: self.request.architecture.clone(),
                })?;
            packages.push(kernel.to_owned());
        }
        packages.extend(self.request.packages.iter().cloned());
        let (archives, plan) = self.plan(&packages, true, max_age)?;
        let digest = archives.digest.clone();
        Ok((archives, plan, digest))
    }

    pub(super) fn lay_out(&self, root: &Utf8Path) -> Result<UnpackedBase, BaseError> {
        let (archives, plan, digest, files) = self.retry_if_stale(|max_age| {
            let (archives, plan, digest) =
                self.stage(BootstrapStage::Resolve, || self.resolve(max_age))?;
            let files = self.stage(BootstrapStage::Fetch, || self.fetch(&plan))?;
            Ok((archives, plan, digest, files))
        })?;
        let modified = archives
            .releases
            .iter()
            .map(|release| release.date)
            .max()
            .unwrap_or(0);
        let root_error = |source| BaseError::Root {
            path: root.to_owned(),
            source,
        };
        let tree = unpack::make_root(
            root,
            self.context.host_base,
            self.distribution.merged,
            modified,
        )
        .map_err(root_error)?;
        let packages = self.stage(BootstrapStage::Unpack, || {
            let packages = self.unpack(&tree, &plan, &files)?;
            let stand_ins: &[_] = if self.request.kernel {
                &[configure::RAMDISK]
            } else {
                &[]
            };
            database::write_dpkg_database(&tree, &packages, stand_ins, modified)?;
            configure::prepare_tree(&tree, &packages, modified)?;
            let sources = &self.request.sources;
            lists::write_sources_and_lists(
                &tree,
                self.distribution,
                (!sources.is_empty()).then_some(sources.as_slice()),
                &archives,
                &self.fetcher,
                &self.request.architecture,
                None,
            )?;
            Ok(packages)
        })?;
        Ok(UnpackedBase {
            root: root.to_owned(),
            resolved: describe_plan(&plan, digest),
            packages: packages.into(),
        })
    }

    pub(super) fn tools(&self, names: &[String]) -> Result<Utf8PathBuf, BaseError> {
        self.retry_if_stale(|max_age| {
            let (_, plan) = self.plan(names, false, max_age)?;
            let tool_packages = plan.packages.into_iter();
            let tool_packages = tool_packages.filter(|planned| names.contains(&planned.name));
            self.unpacked(&InstallPlan {
                packages: tool_packages.collect(),
            })
        })
    }

    /// Unpacks the packages into a cache directory and returns it.
    pub(super) fn unpacked(&self, plan: &InstallPlan) -> Result<Utf8PathBuf, BaseError> {
        let resolved = describe_plan(plan, String::new());
        let folder = self
            .context
            .cache_dir
            .join("tools")
            .join(&resolved.closure_digest[..32]);
        if folder.is_dir() {
            return Ok(folder);
        }
        let files = self.fetch(plan)?;
        let parent = self.context.cache_dir.join("tools");
        let root_error = |source| BaseError::Root {
            path: folder.clone(),
            source,
        };
        std::fs::create_dir_all(&parent).map_err(root_error)?;
        let draft = StagedPath::of(&folder);
        let tree =
            unpack::make_root(draft.path(), 0, self.distribution.merged, 0).map_err(root_error)?;
        self.unpack(&tree, plan, &files)?;
        // The digest of each package was checked before it was unpacked.
        let mut whole = draft.verify(|_| Ok::<_, BaseError>(()))?;
        match whole.place() {
            // Another task created the directory concurrently, with the same content.
            Err(_) if folder.is_dir() => Ok(folder),
            Err(source) => Err(root_error(source)),
            Ok(()) => Ok(folder),
        }
    }

    fn fetch(&self, plan: &InstallPlan) -> Result<Vec<Utf8PathBuf>, BaseError> {
        let indexed_files: Vec<_> = plan
            .packages
            .iter()
            .map(|planned| planned.file.clone())
            .collect();
        let files = self.fetcher.fetch_all(&indexed_files, &|done, total| {
            self.emit_event(BootstrapEvent::Advanced {
                stage: BootstrapStage::Fetch,
                done,
                total,
            });
        })?;
        Ok(files)
    }

    fn unpack(
        &self,
        tree: &RootTree,
        plan: &InstallPlan,
        files: &[Utf8PathBuf],
    ) -> Result<Vec<unpack::UnpackedPackage>, BaseError> {
        let sources: Vec<_> = plan
            .packages
            .iter()
            .zip(files)
            .map(|(planned, file)| unpack::DebSource {
                name: planned.name.clone(),
                version: planned.version.clone(),
                file: file.clone(),
                size: planned.file.size,
            })
            .collect();
        let unpacked_count = AtomicU64::new(0);
        let total = sources.len() as u64;
        let unpacker = DebUnpacker {
            tree,
            merged: self.distribution.merged,
            threads: self.context.threads,
            cancel: &self.context.cancel,
        };
        let unpacked = unpacker.unpack(&sources, &|_| {
            let unpacked_count = unpacked_count.fetch_add(1, Ordering::Relaxed) + 1;
            self.emit_event(BootstrapEvent::Advanced {
                stage: BootstrapStage::Unpack,
                done: unpacked_count,
                total,
            });
        })?;
        Ok(unpacked)
    }

    pub(super) fn stage<T>(
        &self,
        which: BootstrapStage,
        work: impl FnOnce() -> Result<T, BaseError>,
    ) -> Result<T, BaseError> {
        run_stage(self.context, which, work)
    }

    fn emit_event(&self, event: BootstrapEvent) {
        self.context.progress.event(event);
    }
}

/// Runs `work` and reports the start and end of its stage.
pub(super) fn run_stage<T>(
    context: &BaseContext,
    stage: BootstrapStage,
    work: impl FnOnce() -> Result<T, BaseError>,
) -> Result<T, BaseError> {
    let began = context.clock.monotonic();
    context.progress.event(BootstrapEvent::Began(stage));
    let result = work()?;
    let took = context.clock.monotonic().saturating_sub(began);
    tracing::info!(?stage, ?took, "Finished a stage of the base build.");
    context
        .progress
        .event(BootstrapEvent::Ended { stage, took });
    Ok(result)
}
