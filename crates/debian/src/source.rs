//! Lists the sources that are declared for a suite.
//!
//! They come from the pipeline's own `mirror:`, or else from the worker's configuration and the
//! host's apt configuration. All archives configured for a suite are used, so that one can add
//! packages to another. [`super::locate`] looks further if none of them has a base system.

use std::collections::BTreeSet;

use camino::{Utf8Path, Utf8PathBuf};

use super::apt_conf;
use super::distribution::DistributionFamily;
use super::index::{ControlStanza, ControlStanzas};

/// An archive that the pipeline or the operator names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveMirror {
    /// Base address, without `dists/`.
    pub url: String,
    /// Suites that it carries; empty means any suite that it turns out to have.
    pub suites: Vec<String>,
    /// Components to use; empty means the distribution's defaults.
    pub components: Vec<String>,
    /// The keyring that must sign its release files. An empty file list means the distribution's
    /// keys; a pipeline's mirror prefers those of the worker's or the host's source for the suite.
    pub keyring: ArchiveKeyring,
    /// Whether an expired `Valid-Until` is an error. Only archive snapshots need `false`. A
    /// pipeline's mirror is treated as a snapshot if its URL ends with a timestamp.
    pub check_valid_until: bool,
}

/// What a release file must be signed with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArchiveKeyring {
    /// The distribution's keys in this program.
    BuiltIn(DistributionFamily),
    /// Keyring files, binary (`.gpg`) or armoured (`.asc`). Any of their keys is accepted.
    Files(Vec<Utf8PathBuf>),
    /// An armoured key written into the configuration itself.
    Inline(String),
    /// Any key of these files, but only with one of these fingerprints.
    Fingerprints {
        files: Vec<Utf8PathBuf>,
        fingerprints: Vec<String>,
    },
}

/// One suite of one archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SuiteSource {
    /// Base URL without a trailing slash.
    pub url: String,
    /// The other URLs of its mirror list, in the order in which they are tried if `url` fails.
    pub fallbacks: Vec<String>,
    pub suite: String,
    pub components: Vec<String>,
    pub keyring: ArchiveKeyring,
    pub check_valid_until: bool,
    /// If set, an archive without this suite is skipped: `-updates` and `-security` need not exist
    /// on every mirror.
    pub optional: bool,
    /// The mirror lists no suites, so another source may supply this one if it is missing.
    pub is_assumed: bool,
    /// Determines whether the source is used unconditionally.
    pub standing: SourceOrigin,
    /// Where this source was configured, for messages.
    pub named_by: String,
}

/// Where a source comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceOrigin {
    /// The pipeline or the operator names it.
    Named,
    /// The host's apt lists it, possibly for another purpose ([`super::origin`]).
    Machine,
    /// Like `Machine`, but the operator has configured other archives. It is used only if those
    /// lack a base system.
    Beneath,
    /// The host's mirror of another release, or the public archive.
    Fallback,
}

/// The places to search for sources.
#[derive(Clone, Debug)]
pub struct SourceLocations<'a> {
    /// The pipeline's `mirror:`.
    pub mirror: Option<&'a ArchiveMirror>,
    /// The worker's configured mirrors, in order.
    pub configured: &'a [ArchiveMirror],
    /// The root of the machine's apt configuration (usually `/etc/apt`).
    pub apt_root: &'a Utf8Path,
}

/// The suites to find sources for.
#[derive(Clone, Copy, Debug)]
pub struct SuiteQuery<'a> {
    pub suite: &'a str,
    pub overlays: &'a [&'a str],
    pub components: &'a [&'a str],
    pub architecture: &'a str,
    /// The distribution's keys, for mirrors that name none.
    pub keyring: &'a ArchiveKeyring,
}

/// A suite is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("cannot verify suite {suite}: its source in {named_by} has no keyring")]
    NoKeyring { suite: String, named_by: String },
    #[error("cannot read the package sources in {path}")]
    Read {
        path: Utf8PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// Finds the declared sources of the suite and its overlays. There may be none.
pub fn find_suite_sources(
    query: &SuiteQuery<'_>,
    places: &SourceLocations<'_>,
) -> Result<Vec<SuiteSource>, SourceError> {
    let apt = machine_sources(places.apt_root, query.architecture)?;
    let mut suite_sources = Vec::new();
    for (position, suite) in std::iter::once(&query.suite)
        .chain(query.overlays.iter())
        .enumerate()
    {
        let optional = position > 0;
        suite_sources.extend(find_suite(suite, optional, query, places, &apt));
    }
    // Unsigned sources count as third-party if a signed one exists.
    let signed: BTreeSet<String> = suite_sources
        .iter()
        .filter(|source| !source.keyring.is_empty())
        .map(|source| source.suite.clone())
        .collect();
    suite_sources.retain(|source| {
        source.standing == SourceOrigin::Named
            || !source.keyring.is_empty()
            || !signed.contains(&source.suite)
    });
    match suite_sources
        .iter()
        .find(|source| source.keyring.is_empty())
    {
        None => Ok(suite_sources),
        Some(source) => Err(SourceError::NoKeyring {
            suite: source.suite.clone(),
            named_by: source.named_by.clone(),
        }),
    }
}

fn find_suite(
    suite: &str,
    optional: bool,
    query: &SuiteQuery<'_>,
    places: &SourceLocations<'_>,
    apt: &[SuiteSource],
) -> Vec<SuiteSource> {
    let from_mirror = |mirror: &ArchiveMirror, named_by: &str| SuiteSource {
        url: trim_url(&mirror.url),
        fallbacks: Vec::new(),
        suite: suite.to_owned(),
        components: if mirror.components.is_empty() {
            query
                .components
                .iter()
                .map(|component| (*component).to_owned())
                .collect()
        } else {
            mirror.components.clone()
        },
        keyring: match (mirror.keyring.is_empty(), places.mirror) {
            (false, _) => mirror.keyring.clone(),
            (true, Some(_)) => known_keyring(query, suite, places, apt),
            (true, None) => query.keyring.clone(),
        },
        check_valid_until: mirror.check_valid_until,
        optional,
        is_assumed: false,
        standing: SourceOrigin::Named,
        named_by: named_by.to_owned(),
    };
    // A pipeline that names a mirror gets that mirror only: mixing in the machine's security
    // suite would make the result depend on the machine.
    if let Some(mirror) = places.mirror {
        let source = || adjust_for_snapshot(from_mirror(mirror, "the pipeline's mirror"));
        return mirror.carries(suite).then(source).into_iter().collect();
    }
    let configured_mirrors = places
        .configured
        .iter()
        .filter(|mirror| mirror.suites.iter().any(|known| known == suite));
    let any = places
        .configured
        .iter()
        .filter(|mirror| mirror.suites.is_empty());
    let mut sources: Vec<SuiteSource> = Vec::new();
    for mirror in configured_mirrors.chain(any) {
        let source = from_mirror(mirror, "the worker's configuration");
        sources.push(SuiteSource {
            // A mirror without a suite list may lack this suite if another mirror has it.
            optional: optional || (mirror.suites.is_empty() && !sources.is_empty()),
            is_assumed: mirror.suites.is_empty(),
            ..source
        });
    }
    let standing = match sources.is_empty() {
        true => SourceOrigin::Machine,
        false => SourceOrigin::Beneath,
    };
    let machine = apt.iter().filter(|source| source.suite == suite);
    sources.extend(machine.map(|source| SuiteSource {
        standing,
        ..source.clone()
    }));
    sources
}

/// Handles a URL that ends with a timestamp, as in `/archive/debian/20261101T000000Z`. It is a
/// snapshot of the archive, whose files are never refreshed. Debian's security updates are in a
/// separate archive next to it.
fn adjust_for_snapshot(source: SuiteSource) -> SuiteSource {
    let Some((archive, moment)) = source.url.rsplit_once('/') else {
        return source;
    };
    let has_form = |(place, byte): (usize, u8)| match place {
        8 => byte == b'T',
        15 => byte == b'Z',
        _ => byte.is_ascii_digit(),
    };
    if moment.len() != 16 || !moment.bytes().enumerate().all(has_form) {
        return source;
    }
    let is_apart = is_security_suite(&source.suite) && archive.ends_with("/debian");
    let url = match is_apart {
        true => format!("{archive}-security/{moment}"),
        false => source.url,
    };
    SuiteSource {
        url,
        check_valid_until: false,
        ..source
    }
}

/// The keyring that the worker or the machine would check this suite with. An overlay that they
/// do not carry is checked with the keyring of its base, and any other suite with the distribution's.
fn known_keyring(
    query: &SuiteQuery<'_>,
    suite: &str,
    places: &SourceLocations<'_>,
    apt: &[SuiteSource],
) -> ArchiveKeyring {
    for suite in [suite, query.suite] {
        let configured = places
            .configured
            .iter()
            .filter(|mirror| mirror.suites.iter().any(|known| known == suite))
            .map(|mirror| &mirror.keyring);
        let machine = apt
            .iter()
            .filter(|source| source.suite == suite)
            .map(|s| &s.keyring);
        if let Some(keyring) = configured
            .chain(machine)
            .find(|keyring| !keyring.is_empty())
        {
            return keyring.clone();
        }
    }
    query.keyring.clone()
}

pub(super) fn is_security_suite(suite: &str) -> bool {
    suite.ends_with("-security")
}

impl SuiteSource {
    /// Whether it has the component with the distribution's base system.
    pub(super) fn has_main_component(&self) -> bool {
        self.components.iter().any(|name| name == "main")
    }
}

impl ArchiveMirror {
    fn carries(&self, suite: &str) -> bool {
        self.suites.is_empty() || self.suites.iter().any(|known| known == suite)
    }
}

impl ArchiveKeyring {
    /// Whether these are the distribution's own keys, judged by the names that it installs them with.
    pub(crate) fn is_only_of(&self, family: DistributionFamily) -> bool {
        let prefixes =
            ["archive", "keyring"].map(|word| format!("{}-{word}-", family.name().to_lowercase()));
        let is_own = |name: &str| prefixes.iter().any(|prefix| name.starts_with(prefix));
        match self {
            Self::BuiltIn(own) => *own == family,
            Self::Files(files) => files
                .iter()
                .all(|file| file.file_name().is_some_and(is_own)),
            Self::Inline(_) | Self::Fingerprints { .. } => false,
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::BuiltIn(_) => false,
            Self::Files(files) => files.is_empty(),
            Self::Inline(text) => text.trim().is_empty(),
            Self::Fingerprints {
                files,
                fingerprints,
            } => files.is_empty() || fingerprints.is_empty(),
        }
    }
}

fn trim_url(url: &str) -> String {
    url.trim_end_matches('/').to_owned()
}

/// Reads every suite that the machine's apt fetches over HTTP and whose signature it checks.
pub fn machine_sources(
    apt_root: &Utf8Path,
    architecture: &str,
) -> Result<Vec<SuiteSource>, SourceError> {
    let reader = SourcesReader {
        apt_root,
        architecture,
        trusted: trusted_keyrings(apt_root),
    };
    let mut sources = Vec::new();
    let main = apt_root.join("sources.list");
    if let Some(text) = read_optional(&main)? {
        reader.one_line(&text, &main, &mut sources);
    }
    for path in apt_conf::config_part_files(&apt_root.join("sources.list.d")) {
        let Some(text) = read_optional(&path)? else {
            continue;
        };
        match path.extension() {
            Some("list") => reader.one_line(&text, &path, &mut sources),
            Some("sources") => {
                for stanza in ControlStanzas::new(&without_comments(&text)) {
                    reader.deb822(&stanza, &path, &mut sources);
                }
            }
            _ => {}
        }
    }
    // The same suite of the same archive may be written twice (one line per component).
    let mut merged: Vec<SuiteSource> = Vec::new();
    for source in sources {
        match merged
            .iter_mut()
            .find(|known| known.url == source.url && known.suite == source.suite)
        {
            None => merged.push(source),
            Some(known) => {
                let more = source
                    .components
                    .into_iter()
                    .filter(|c| !known.components.contains(c));
                let more: Vec<_> = more.collect();
                known.components.extend(more);
            }
        }
    }
    Ok(merged)
}

fn read_optional(path: &Utf8Path) -> Result<Option<String>, SourceError> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(SourceError::Read {
            path: path.to_owned(),
            source,
        }),
    }
}

/// Lines that start with `#` are comments anywhere in a deb822 file, also inside a field.
fn without_comments(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        // apt also treats a whitespace-only line as the end of a stanza.
        out.push_str(if line.trim().is_empty() { "" } else { line });
        out.push('\n');
    }
    out
}

/// The keys that apt trusts for sources without `Signed-By`.
fn trusted_keyrings(apt_root: &Utf8Path) -> Vec<Utf8PathBuf> {
    let mut files: Vec<_> = apt_conf::config_part_files(&apt_root.join("trusted.gpg.d"))
        .into_iter()
        .filter(|path| matches!(path.extension(), Some("gpg" | "asc")))
        .collect();
    let old = apt_root.join("trusted.gpg");
    if old.metadata().is_ok_and(|metadata| metadata.len() > 0) {
        files.push(old);
    }
    files
}

struct SourcesReader<'a> {
    apt_root: &'a Utf8Path,
    architecture: &'a str,
    trusted: Vec<Utf8PathBuf>,
}

impl SourcesReader<'_> {
    fn deb822(&self, stanza: &ControlStanza<'_>, path: &Utf8Path, sources: &mut Vec<SuiteSource>) {
        let words = |key: &str| -> Vec<&str> {
            stanza
                .get(key)
                .unwrap_or_default()
                .split_whitespace()
                .collect()
        };
        let off = |key: &str| stanza.get(key).is_some_and(is_no);
        if off("Enabled") || !words("Types").contains(&"deb") {
            return;
        }
        let architectures = words("Architectures");
        if !architectures.is_empty() && !architectures.contains(&self.architecture) {
            return;
        }
        let keyring = self.keyring(stanza.get("Signed-By"));
        for url in words("URIs") {
            for suite in words("Suites") {
                self.push(
                    FoundSource {
                        url,
                        suite,
                        components: &words("Components"),
                        keyring: &keyring,
                        check_valid_until: !off("Check-Valid-Until"),
                        path,
                    },
                    sources,
                );
            }
        }
    }

    fn one_line(&self, text: &str, path: &Utf8Path, sources: &mut Vec<SuiteSource>) {
        for line in text.lines() {
            let line = line.split('#').next().unwrap_or_default().trim();
            let Some(rest) = line
                .strip_prefix("deb")
                .filter(|rest| rest.starts_with([' ', '\t', '[']))
            else {
                continue;
            };
            let rest = rest.trim_start();
            let (options, rest) = match rest.strip_prefix('[').and_then(|o| o.split_once(']')) {
                Some((options, rest)) => (options, rest),
                None => ("", rest),
            };
            let option = |key: &str| {
                options
                    .split_whitespace()
                    .filter_map(|pair| pair.split_once('='))
                    .find(|(known, _)| known.eq_ignore_ascii_case(key))
                    .map(|(_, value)| value)
            };
            if option("arch").is_some_and(|list| !list.split(',').any(|a| a == self.architecture)) {
                continue;
            }
            let mut words = rest.split_whitespace();
            let (Some(url), Some(suite)) = (words.next(), words.next()) else {
                continue;
            };
            let components: Vec<_> = words.collect();
            let signed_by = option("signed-by").map(|value| value.replace(',', "\n "));
            self.push(
                FoundSource {
                    url,
                    suite,
                    components: &components,
                    keyring: &self.keyring(signed_by.as_deref()),
                    check_valid_until: !option("check-valid-until").is_some_and(is_no),
                    path,
                },
                sources,
            );
        }
    }

    fn keyring(&self, signed_by: Option<&str>) -> ArchiveKeyring {
        let Some(signed_by) = signed_by else {
            return ArchiveKeyring::Files(self.trusted.clone());
        };
        if signed_by.contains("-----BEGIN PGP PUBLIC KEY BLOCK-----") {
            return ArchiveKeyring::Inline(unfold_field(signed_by));
        }
        let words = || signed_by.split_whitespace();
        if words().all(|word| word.starts_with('/')) {
            return ArchiveKeyring::Files(words().map(Utf8PathBuf::from).collect());
        }
        ArchiveKeyring::Fingerprints {
            files: self.trusted.clone(),
            fingerprints: words()
                .map(|word| word.trim_end_matches('!').to_ascii_uppercase())
                .collect(),
        }
    }

    /// Resolves a mirror list to its URLs. Cloud images use
    /// `mirror+file:/etc/apt/mirrors/debian.list`.
    fn resolve_mirror_list(&self, url: &str) -> Option<Vec<String>> {
        let path = url.strip_prefix("mirror+file:")?;
        let path = format!("/{}", path.trim_start_matches('/'));
        // The configuration may be another machine's, mounted elsewhere.
        let own = path
            .strip_prefix("/etc/apt/")
            .map(|rest| self.apt_root.join(rest));
        let places = own.into_iter().chain([path.into()]);
        let text = places
            .into_iter()
            .find_map(|path| std::fs::read_to_string(path).ok())?;
        Some(by_priority(&text, self.architecture))
    }

    fn push(&self, source: FoundSource<'_>, sources: &mut Vec<SuiteSource>) {
        let mirrors = self.resolve_mirror_list(source.url).unwrap_or_default();
        let url = mirrors.first().map_or(source.url, String::as_str);
        let expand = |url: &str| trim_url(&url.replace("$(ARCH)", self.architecture));
        // A flat repository (`deb URL ./`) has no suite; other transports are not fetched here.
        if !is_http(url) || source.suite.ends_with('/') || source.components.is_empty() {
            return;
        }
        let components: BTreeSet<&str> = source.components.iter().copied().collect();
        sources.push(SuiteSource {
            url: expand(url),
            fallbacks: mirrors.iter().skip(1).map(|url| expand(url)).collect(),
            suite: source.suite.replace("$(ARCH)", self.architecture),
            components: components.into_iter().map(ToOwned::to_owned).collect(),
            keyring: source.keyring.clone(),
            check_valid_until: source.check_valid_until,
            // The host's apt requires every source that its configuration lists.
            optional: false,
            is_assumed: false,
            standing: SourceOrigin::Machine,
            named_by: source.path.to_string(),
        });
    }
}

fn is_http(url: &str) -> bool {
    url.starts_with("http://") || url.starts_with("https://")
}

/// The URLs of a mirror list, by priority. Each line has a URL followed by options. A URL
/// without a priority comes last.
fn by_priority(list: &str, architecture: &str) -> Vec<String> {
    let lines = list
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default());
    let mirrors = lines.filter_map(|line| {
        let mut words = line.split_whitespace();
        let url = words.next().filter(|url| is_http(url))?;
        let mut priority = u32::MAX;
        let mut architectures = Vec::new();
        for (key, value) in words.filter_map(|option| option.split_once(':')) {
            match key {
                "priority" => priority = value.parse().unwrap_or(u32::MAX),
                "arch" => architectures.push(value),
                _ => {}
            }
        }
        let fits = architectures.is_empty() || architectures.contains(&architecture);
        fits.then(|| (priority, url.to_owned()))
    });
    let mut mirrors: Vec<(u32, String)> = mirrors.collect();
    mirrors.sort_by_key(|(priority, _)| *priority);
    mirrors.into_iter().map(|(_, url)| url).collect()
}

struct FoundSource<'a> {
    url: &'a str,
    suite: &'a str,
    components: &'a [&'a str],
    keyring: &'a ArchiveKeyring,
    check_valid_until: bool,
    path: &'a Utf8Path,
}

fn is_no(value: &str) -> bool {
    matches!(
        value.trim().to_ascii_lowercase().as_str(),
        "no" | "false" | "0" | "off" | "without"
    )
}

/// Takes one space off continuation lines; a line of a single dot stands for an empty one.
fn unfold_field(field: &str) -> String {
    let mut out = String::with_capacity(field.len());
    for line in field.lines() {
        let line = line.strip_prefix(' ').unwrap_or(line);
        out.push_str(if line.trim() == "." { "" } else { line });
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests;
