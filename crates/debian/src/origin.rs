//! Selects the host's apt sources that belong to a distribution.
//!
//! Hosts often list third-party archives under the distribution's suite names:
//! `deb https://vendor.example/debian bookworm stable`. Using them would make images depend on the
//! host. If several archives carry a suite, only the distribution's own are used. If none is
//! official, the one that is by far the largest is taken as a private mirror. Archives in the
//! worker's configuration are always used.
//!
//! The others are vendor archives. They are a last resort, for bases that would otherwise fail.

use std::collections::BTreeMap;

use super::release::{ReleaseError, ReleaseFile};
use super::source::{SourceOrigin, SuiteSource};

/// A source and the result of fetching its release file.
#[derive(Debug)]
pub struct ProbedSource {
    pub source: SuiteSource,
    pub release: Result<Option<ReleaseFile>, ReleaseError>,
}

/// The release files of all sources, sorted by origin.
#[derive(Debug, Default)]
pub struct ArchiveSelection {
    /// The distribution's archives and the configured ones, in order.
    pub releases: Vec<ReleaseFile>,
    /// The vendor archives that responded.
    pub vendors: Vec<ReleaseFile>,
    /// A one-sentence reason for each source that is not in `releases`.
    pub unused: Vec<String>,
}

/// Separates the distribution's archives from those of vendors.
///
/// # Errors
/// The release file of an accepted source is unavailable.
pub fn select_archives(
    distribution: &str,
    architecture: &str,
    probed_sources: Vec<ProbedSource>,
) -> Result<ArchiveSelection, ReleaseError> {
    let family = distribution.split('-').next().unwrap_or(distribution);
    let accepted = accepted_archives(family, architecture, &probed_sources);
    let mut selection = ArchiveSelection::default();
    for ProbedSource { source, release } in probed_sources {
        let own = accepted.get(&source.suite);
        let own = own.filter(|_| source.standing != SourceOrigin::Named);
        let place = format!(
            "packages from {} ({}, in {}) are not used",
            source.url, source.suite, source.named_by
        );
        match (own, release) {
            (_, Err(ReleaseError::Fetch { source: error, .. }))
                if source.is_assumed && error.is_not_found() =>
            {
                let mut note = format!("the mirror {} does not have {}", source.url, source.suite);
                if source.url.contains('?') {
                    note.push_str(", because its URL cannot have a query: remove that");
                }
                selection.unused.push(note);
            }
            (Some(own), Ok(Some(release))) if declared_origin(&release) != own.maker => {
                selection.unused.push(format!(
                    "{place}: they are from {}, not {}; list the archive under [[bake.mirrors]] to use them",
                    declared_origin(&release),
                    own.maker
                ));
                selection.vendors.push(release);
            }
            // The origin is unknown. An archive with keys other than the distribution's is
            // third-party.
            (Some(own), Err(error)) if !own.keyrings.contains(&source.keyring) => {
                let why = oast_daemon::telemetry::error_chain(&error);
                selection.unused.push(format!("{place}: {why}"));
            }
            (_, release) => selection.releases.extend(release?),
        }
    }
    Ok(selection)
}

/// The origin whose archives are accepted for a suite.
struct OwnArchives {
    maker: String,
    keyrings: Vec<super::source::ArchiveKeyring>,
}

fn accepted_archives(
    family: &str,
    architecture: &str,
    probed_sources: &[ProbedSource],
) -> BTreeMap<String, OwnArchives> {
    let mut suites: BTreeMap<String, Vec<&ReleaseFile>> = BTreeMap::new();
    for ProbedSource { source, release } in probed_sources {
        if let (true, Ok(Some(release))) = (source.standing != SourceOrigin::Named, release) {
            let suite = suites.entry(source.suite.clone()).or_default();
            suite.push(release);
        }
    }
    let own = suites.into_iter().filter_map(|(suite, releases)| {
        let official = releases
            .iter()
            .find(|release| release.origin.eq_ignore_ascii_case(family));
        let largest = releases
            .iter()
            .max_by_key(|release| release.size(architecture));
        let maker = declared_origin(official.or(largest)?).to_owned();
        let makes = releases
            .iter()
            .filter(|release| declared_origin(release) == maker);
        let keyrings = makes
            .map(|release| release.source.keyring.clone())
            .collect();
        Some((suite, OwnArchives { maker, keyrings }))
    });
    own.collect()
}

/// An archive's self-declared origin.
fn declared_origin(release: &ReleaseFile) -> &str {
    match release.origin.as_str() {
        "" => &release.source.url,
        origin => origin,
    }
}
