//! The archives to try when neither the worker's mirrors nor the host's apt have a release.
//!
//! The host's mirrors of other releases come first, then the public archive. A host's source only
//! looks like a mirror; the distribution's signature on the release file proves that it is one.

use super::distribution::DistributionRelease;
use super::source::{ArchiveKeyring, SourceOrigin, SuiteSource, is_security_suite};

/// The suites of one release from one provider, the main suite first.
pub(super) type FallbackSuites = Vec<SuiteSource>;

/// The release's suites on each mirror that the host uses for the same distribution.
pub(super) fn on_host_mirrors(
    release: &DistributionRelease,
    keyring: &ArchiveKeyring,
    apt: &[SuiteSource],
) -> Vec<FallbackSuites> {
    let is_candidate = |source: &&SuiteSource| resembles_mirror(release, source);
    let mut candidates: Vec<&SuiteSource> = apt.iter().filter(is_candidate).collect();
    candidates.sort_by_key(|source| !names_archive_keyring(release, source));
    let (security, mirrors): (Vec<_>, Vec<_>) = candidates
        .into_iter()
        .partition(|source| is_security_suite(&source.suite));
    let mut fallbacks: Vec<FallbackSuites> = Vec::new();
    for mirror in mirrors {
        if fallbacks.iter().any(|known| known[0].url == mirror.url) {
            continue;
        }
        let suites = std::iter::once(&release.suite).chain(release.overlays);
        let sources = suites.map(|suite| {
            let separate = security.first().filter(|_| is_security_suite(suite));
            let host = separate.unwrap_or(&mirror);
            SuiteSource {
                fallbacks: host.fallbacks.clone(),
                check_valid_until: host.check_valid_until,
                named_by: host.named_by.clone(),
                ..suite_at(&host.url, suite, release, keyring)
            }
        });
        fallbacks.push(sources.collect());
    }
    fallbacks
}

/// The release's suites in its public archive.
pub(super) fn in_public_archive(
    release: &DistributionRelease,
    keyring: &ArchiveKeyring,
) -> FallbackSuites {
    let sources = release.image_sources.iter().flat_map(|archive| {
        let suites = archive.suites.iter();
        suites.map(|suite| suite_at(archive.uri, suite, release, keyring))
    });
    sources.collect()
}

fn suite_at(
    url: &str,
    suite: &str,
    release: &DistributionRelease,
    keyring: &ArchiveKeyring,
) -> SuiteSource {
    SuiteSource {
        url: url.to_owned(),
        fallbacks: Vec::new(),
        suite: suite.to_owned(),
        components: release.components.iter().map(|&name| name.into()).collect(),
        keyring: keyring.clone(),
        check_valid_until: true,
        optional: suite != release.suite,
        is_assumed: false,
        standing: SourceOrigin::Fallback,
        named_by: "the default sources".to_owned(),
    }
}

/// Spares unrelated archives a request.
fn resembles_mirror(release: &DistributionRelease, source: &SuiteSource) -> bool {
    let codename = source.suite.split('-').next();
    let mut known = DistributionRelease::names().filter_map(DistributionRelease::find);
    source.has_main_component()
        && (source.url.contains(release.family.name())
            || names_archive_keyring(release, source)
            || known.any(|other| other.family == release.family && Some(other.suite) == codename))
}

fn names_archive_keyring(release: &DistributionRelease, source: &SuiteSource) -> bool {
    let stem = format!("{}-archive-keyring", release.family.name());
    matches!(
        &source.keyring,
        ArchiveKeyring::Files(files) if files.iter().any(|file| file.file_stem() == Some(&stem))
    )
}
