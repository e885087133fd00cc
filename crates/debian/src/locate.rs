//! Finds the archives that have a release, by asking its sources in order.
//!
//! The order is the worker's mirrors, the host's sources for the release, the host's mirrors of
//! other releases, and the public archive. Each is asked only while no base system has been found.
//! A declared source that is down or untrusted is an error, so that an outage never changes where
//! packages come from.

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::telemetry::error_chain;
use tokio_util::sync::CancellationToken;

use super::apt_auth::AptLogins;
use super::archive::{AptArchiveError, VerifiedArchives};
use super::distribution::{DistributionRelease, native_architecture};
use super::fallback::{self, FallbackSuites};
use super::fetch::{ArchiveAccess, CachingFetcher, FetchOptions};
use super::release::FreshnessPolicy;
use super::source::{
    self, ArchiveKeyring, ArchiveMirror, SourceOrigin, SuiteSource, is_security_suite,
};
use super::{BaseError, apt_conf};

/// Less than the index of any distribution's main component, in bytes.
const WHOLE_INDEX_MIN: u64 = 4 << 20;

/// Where a worker may take packages from.
#[derive(Clone, Debug)]
pub struct ArchiveSettings {
    /// Mirrors of the worker's configuration.
    pub mirrors: Vec<ArchiveMirror>,
    /// Root of the machine's apt configuration, usually `/etc/apt`.
    pub apt_root: Utf8PathBuf,
    /// Whether the distribution's public archive is the last resort.
    pub allows_public: bool,
    /// If not empty, these files replace the built-in keys.
    pub keyrings: Vec<Utf8PathBuf>,
}

/// The possible sources of one release.
pub(super) struct ArchiveLocator {
    pub(super) release: &'static DistributionRelease,
    cache_dir: Utf8PathBuf,
    apt_root: Utf8PathBuf,
    /// The distribution's keys.
    keyring: ArchiveKeyring,
    /// The sources that the pipeline, the worker or the host declare for this release.
    declared: Vec<SuiteSource>,
    host_mirrors: Vec<FallbackSuites>,
    public: Option<FallbackSuites>,
    has_pipeline_mirror: bool,
}

impl ArchiveLocator {
    pub(super) fn new(
        distribution: &str,
        mirror: Option<&ArchiveMirror>,
        settings: &ArchiveSettings,
        cache_dir: &Utf8Path,
    ) -> Result<Self, BaseError> {
        let release =
            DistributionRelease::find(distribution).ok_or_else(|| BaseError::Distribution {
                name: distribution.to_owned(),
                known: DistributionRelease::names().collect::<Vec<_>>().join(", "),
            })?;
        let keyring = match settings.keyrings.is_empty() {
            true => ArchiveKeyring::BuiltIn(release.family),
            false => ArchiveKeyring::Files(settings.keyrings.clone()),
        };
        let declared = source::find_suite_sources(
            &source::SuiteQuery {
                suite: release.suite,
                overlays: release.overlays,
                components: release.components,
                architecture: native_architecture(),
                keyring: &keyring,
            },
            &source::SourceLocations {
                mirror,
                configured: &settings.mirrors,
                apt_root: &settings.apt_root,
            },
        )?;
        let apt = match mirror {
            Some(_) => Vec::new(),
            None => source::machine_sources(&settings.apt_root, native_architecture())?,
        };
        Ok(Self {
            release,
            cache_dir: cache_dir.to_owned(),
            apt_root: settings.apt_root.clone(),
            declared,
            host_mirrors: fallback::on_host_mirrors(release, &keyring, &apt),
            public: settings
                .allows_public
                .then(|| fallback::in_public_archive(release, &keyring)),
            keyring,
            has_pipeline_mirror: mirror.is_some(),
        })
    }

    /// A fetcher with the host's proxies, logins and mirror lists.
    pub(super) fn fetcher(
        &self,
        mut options: FetchOptions,
        cancel: CancellationToken,
    ) -> Result<CachingFetcher, BaseError> {
        let mut access = ArchiveAccess::default();
        if options.proxy.is_none() {
            access.proxies = apt_conf::read_proxies(&self.apt_root);
            options.proxy = access.proxies.general().map(str::to_owned);
        }
        // A pipeline names any URL, and must not get the host's logins for it.
        if !self.has_pipeline_mirror {
            access.logins = AptLogins::read(&self.apt_root);
        }
        for source in self.host_mirrors.iter().flatten().chain(&self.declared) {
            access.add_mirrors(&source.url, &source.fallbacks);
        }
        Ok(CachingFetcher::new(&self.cache_dir, options, cancel)?.with_access(access))
    }

    /// Opens the release's archives. Without `needs_system`, archives of add-on packages are
    /// accepted if no others can be had.
    pub(super) fn open(
        &self,
        fetcher: &CachingFetcher,
        freshness: FreshnessPolicy<'_>,
        needs_system: bool,
    ) -> Result<VerifiedArchives, AptArchiveError> {
        let open = |sources: &[SuiteSource]| {
            let (name, architecture) = (self.release.name, native_architecture());
            VerifiedArchives::open(
                fetcher,
                sources,
                name,
                architecture,
                &self.cache_dir,
                freshness,
            )
        };
        let mut preferred = self.declared.clone();
        preferred.retain(|source| source.standing != SourceOrigin::Beneath);
        let mut archives = open(&preferred)?;
        let mut is_whole = self.has_pipeline_mirror || self.has_system(&archives, fetcher)?;
        if !is_whole && preferred.len() < self.declared.len() {
            archives = open(&self.declared)?;
            is_whole = self.has_system(&archives, fetcher)?;
        }
        if !is_whole {
            match self.open_fallback(fetcher, &archives, &open) {
                Ok(whole) => archives = whole,
                Err(error) if needs_system || archives.releases.is_empty() => return Err(error),
                Err(error) => archives.notes.push(error_chain(&error).to_string()),
            }
        }
        archives.notes.extend(self.security_warning(&archives));
        Ok(archives)
    }

    /// Whether the archives have a base system. The distribution's own archive is recognized
    /// without reading an index; one that the operator signs may be an extract with its origin.
    fn has_system(
        &self,
        archives: &VerifiedArchives,
        fetcher: &CachingFetcher,
    ) -> Result<bool, AptArchiveError> {
        let mut has_suite = false;
        for file in archives.releases_of(self.release.suite) {
            let source = &file.source;
            has_suite = true;
            let is_public = self.public.iter().flatten().any(|it| it.url == source.url);
            let is_copy = source.keyring.is_only_of(self.release.family)
                && file.size(native_architecture()) >= WHOLE_INDEX_MIN;
            if file.origin.eq_ignore_ascii_case(self.release.family.name())
                && (is_public || is_copy)
                && source.has_main_component()
                && (source.standing != SourceOrigin::Named || source.keyring == self.keyring)
            {
                return Ok(true);
            }
        }
        // Updates alone contain some essential packages too.
        Ok(has_suite && archives.has_system(fetcher)?)
    }

    /// Opens the first fallback that works, together with the declared sources.
    fn open_fallback(
        &self,
        fetcher: &CachingFetcher,
        declared: &VerifiedArchives,
        open: &dyn Fn(&[SuiteSource]) -> Result<VerifiedArchives, AptArchiveError>,
    ) -> Result<VerifiedArchives, AptArchiveError> {
        let mut failures: Vec<AptArchiveError> = Vec::new();
        for suites in self.host_mirrors.iter().chain(&self.public) {
            // Alone, so that its failure is not excused as a vendor's.
            let mut archives = match open(suites) {
                // The operator's keyrings may also hold a vendor's key.
                Ok(archives) if !self.has_system(&archives, fetcher)? => continue,
                Ok(archives) if self.declared.is_empty() => archives,
                Ok(_) => open(&[&suites[..], &self.declared].concat())?,
                Err(error) => {
                    failures.push(error);
                    continue;
                }
            };
            let skipped = failures
                .iter()
                .map(|error| format!("skipping a source of the host: {}", error_chain(error)));
            archives.notes.extend(skipped);
            let source = &suites[0];
            archives.notes.push(format!(
                "packages of {} come from {} (in {})",
                self.release.name, source.url, source.named_by
            ));
            return Ok(archives);
        }
        let mut reasons = declared.notes.clone();
        let add_ons = declared.releases_of(self.release.suite);
        reasons.extend(add_ons.map(|file| format!("{} has no base system", file.source.url)));
        reasons.extend(failures.iter().map(|error| error_chain(error).to_string()));
        if reasons.is_empty() {
            reasons.push(format!(
                "neither the worker nor {} names a mirror",
                self.apt_root
            ));
        }
        if self.public.is_none() {
            reasons.push("the public archive is forbidden".to_owned());
        }
        Err(AptArchiveError::NoArchive {
            distribution: self.release.name,
            reasons,
            failures,
            is_public_forbidden: self.public.is_none(),
        })
    }

    /// Debian keeps security updates in a separate archive, which is easy to forget.
    fn security_warning(&self, archives: &VerifiedArchives) -> Option<String> {
        let mut overlays = self.release.overlays.iter();
        let security = overlays.find(|suite| is_security_suite(suite))?;
        let mut main = archives.releases_of(self.release.suite);
        let is_mirrored = main.any(|file| file.source.keyring == self.keyring);
        let is_missing = archives.releases_of(security).next().is_none();
        (is_mirrored && is_missing && !self.has_pipeline_mirror).then(|| {
            format!(
                "warning: no source has {security}, so the image lacks security updates; name the \
                 mirrors of both the main and the security archive in `bake.mirrors`"
            )
        })
    }
}
