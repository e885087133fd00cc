//! A system's verified package indices, and the installation plan derived from them.
//!
//! Verified data is cached: indices by content digest (compressed with zstd, which reads six times
//! faster than xz), and plans by their inputs. Planning against an unchanged archive costs one
//! conditional request per suite, or none within [`FreshnessPolicy::max_age_seconds`].

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::sync::mpsc;

use camino::{Utf8Path, Utf8PathBuf};
use sha2::{Digest, Sha256};

use super::fetch::{CachingFetcher, FetchError, IndexedFile, percent_encode_path, to_hex};
use super::index::{PackageIndex, PackageIndexError};
use super::origin::{self, ArchiveSelection, ProbedSource};
use super::release::{
    self, FreshnessPolicy, IndexCompression, IndexFile, ReleaseError, ReleaseFile,
};
use super::solve::{self, SolveError};
use super::source::SuiteSource;

/// Maximum uncompressed size of one index. Debian's main has 50 MB.
const INDEX_BYTES_MAX: u64 = 1 << 30;

/// An index is decompressed in chunks of this size, up to `PIECES_AHEAD` chunks ahead of the
/// reader.
const PIECE_BYTES: usize = 1 << 20;
const PIECES_AHEAD: usize = 4;

/// Part of a cached plan's name. Increment it when the solver's results change.
const PLAN_VERSION: u32 = 2;

/// Stored plans and indices beyond this many are removed, the oldest first.
const KEPT_MAX: usize = 64;

/// The indices are unavailable.
#[derive(Debug, thiserror::Error)]
pub enum AptArchiveError {
    #[error("cannot get the packages of {distribution}: {}", reasons.join("; "))]
    NoArchive {
        distribution: &'static str,
        /// Why each source is unusable.
        reasons: Vec<String>,
        /// The errors of the fallbacks, in the order in which they were tried.
        failures: Vec<AptArchiveError>,
        is_public_forbidden: bool,
    },
    #[error(transparent)]
    Release(#[from] ReleaseError),
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Solve(#[from] SolveError),
    #[error("cannot read the package index of {suite}/{component}")]
    Index {
        suite: String,
        component: String,
        #[source]
        source: PackageIndexError,
    },
    #[error("cannot unpack the package index {url}: {problem}")]
    Damaged { url: String, problem: String },
    #[error("cannot store the package index {path}")]
    Store {
        path: Utf8PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// Verified release files with the indices that they authenticate.
#[derive(Debug)]
pub struct VerifiedArchives {
    pub releases: Vec<ReleaseFile>,
    /// Indices with the position of their release.
    pub indices: Vec<(usize, IndexFile)>,
    /// blake3 over every index's suite, component and SHA-256: the same digest means the same
    /// candidates, whatever mirror they came from.
    pub digest: String,
    /// Vendor archives in the host's sources that are not in `releases`.
    pub vendors: Vec<ReleaseFile>,
    /// For the bake's log: the host's sources that are ignored, or used only as a last resort.
    pub notes: Vec<String>,
    folder: Utf8PathBuf,
}

/// One package that the system will have.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PlannedPackage {
    pub name: String,
    pub version: String,
    pub architecture: String,
    pub file: IndexedFile,
}

/// Every package that the system will have, by name.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct InstallPlan {
    pub packages: Vec<PlannedPackage>,
}

impl VerifiedArchives {
    /// Gets and verifies the release files of all sources.
    pub fn open(
        fetcher: &CachingFetcher,
        sources: &[SuiteSource],
        distribution: &str,
        architecture: &str,
        folder: &Utf8Path,
        freshness: FreshnessPolicy<'_>,
    ) -> Result<Self, AptArchiveError> {
        let lists = folder.join("releases");
        let results: Vec<_> = std::thread::scope(|scope| {
            let threads: Vec<_> = sources
                .iter()
                .map(|source| {
                    let lists = &lists;
                    scope.spawn(move || {
                        release::get_verified_release(fetcher, source, lists, freshness)
                    })
                })
                .collect();
            threads
                .into_iter()
                .map(|thread| {
                    thread
                        .join()
                        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                })
                .collect()
        });
        let probed_sources = sources.iter().cloned().zip(results);
        let probed_sources =
            probed_sources.map(|(source, release)| ProbedSource { source, release });
        let selection =
            origin::select_archives(distribution, architecture, probed_sources.collect())?;
        Self::from_selection(selection, architecture, folder)
    }

    /// These archives and the vendor archives, with a warning for each of the latter.
    pub fn with_vendors(&self, architecture: &str) -> Result<Self, AptArchiveError> {
        let selection = ArchiveSelection {
            releases: [&self.releases[..], &self.vendors].concat(),
            ..ArchiveSelection::default()
        };
        let warning = |vendor: &ReleaseFile| {
            let source = &vendor.source;
            format!(
                "warning: using the vendor archive {} ({}, in {}), because the distribution lacks \
                 a required package; add it to [[bake.mirrors]] so that the image does not depend \
                 on this worker's apt sources",
                source.url, source.suite, source.named_by
            )
        };
        Ok(Self {
            notes: self.vendors.iter().map(warning).collect(),
            ..Self::from_selection(selection, architecture, &self.folder)?
        })
    }

    fn from_selection(
        selection: ArchiveSelection,
        architecture: &str,
        folder: &Utf8Path,
    ) -> Result<Self, AptArchiveError> {
        let ArchiveSelection {
            releases,
            vendors,
            unused,
        } = selection;
        let mut indices = Vec::new();
        let mut lines = Vec::new();
        for (position, release) in releases.iter().enumerate() {
            for index in release.indices(architecture)? {
                lines.push(format!(
                    "{} {} {}\n",
                    release.source.suite, index.component, index.plain.sha256
                ));
                indices.push((position, index));
            }
        }
        // Version 0.2.0 gave apt only one archive of each suite, so its layers must not match.
        let suites: BTreeSet<&str> = releases.iter().map(|file| &*file.source.suite).collect();
        if suites.len() < releases.len() {
            lines.push("all archives of a suite\n".to_owned());
        }
        lines.sort();
        let mut hasher = blake3::Hasher::new();
        hasher.update(architecture.as_bytes());
        for line in &lines {
            hasher.update(line.as_bytes());
        }
        let digest = hasher.finalize().to_hex().to_string();
        Ok(Self {
            releases,
            indices,
            digest,
            vendors,
            notes: unused,
            folder: folder.to_owned(),
        })
    }

    /// The release files of one suite.
    pub fn releases_of(&self, suite: &str) -> impl Iterator<Item = &ReleaseFile> {
        self.releases
            .iter()
            .filter(move |file| file.source.suite == suite)
    }

    /// Whether the indices contain a base system, not only add-on packages. The result is cached
    /// for each set of indices.
    pub fn has_system(&self, fetcher: &CachingFetcher) -> Result<bool, AptArchiveError> {
        let cached_answer = self.folder.join("systems").join(&self.digest[..32]);
        if let Ok(cached_answer) = std::fs::read(&cached_answer) {
            return Ok(cached_answer == b"yes");
        }
        let essential = memchr::memmem::Finder::new("\nEssential: yes");
        let texts = self.texts(fetcher)?;
        let has_essential = texts
            .iter()
            .any(|text| essential.find(text.as_bytes()).is_some());
        write_and_prune(&cached_answer, if has_essential { b"yes" } else { b"no" })?;
        Ok(has_essential)
    }

    /// Package names similar to `name`.
    pub fn similar(
        &self,
        fetcher: &CachingFetcher,
        architecture: &str,
        name: &str,
    ) -> Result<Vec<String>, AptArchiveError> {
        let texts = self.texts(fetcher)?;
        let packages = self.packages(&texts, architecture)?;
        let names = packages.similar(name).into_iter();
        Ok(names.map(str::to_owned).collect())
    }

    /// Selects the packages, or loads the cached plan for the same indices and request. `soon` is
    /// the next expected request: if the indices must be read anyway, it is solved too. Its errors
    /// are reported only when it is requested.
    pub fn plan(
        &self,
        fetcher: &CachingFetcher,
        architecture: &str,
        request: &solve::SolveRequest<'_>,
        soon: Option<&solve::SolveRequest<'_>>,
    ) -> Result<InstallPlan, AptArchiveError> {
        if let Some(plan) = std::fs::read(self.plan_path(request))
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        {
            return Ok(plan);
        }
        let texts = self.texts(fetcher)?;
        let packages = self.packages(&texts, architecture)?;
        let plan = self.choose(&packages, request)?;
        if let Some(soon) = soon {
            let _ = self.choose(&packages, soon);
        }
        Ok(plan)
    }

    /// Extracts the entries relevant to installing `names`. Returns one text for each index.
    pub fn extracts(
        &self,
        fetcher: &CachingFetcher,
        architecture: &str,
        names: &[String],
    ) -> Result<Vec<String>, AptArchiveError> {
        let texts = self.texts(fetcher)?;
        let packages = self.packages(&texts, architecture)?;
        let reachable_packages = packages.reachable(names.iter().map(String::as_str));
        let within =
            |text: &str, part: &str| text.as_bytes().as_ptr_range().contains(&part.as_ptr());
        let extract = |text: &String| {
            let inside = reachable_packages
                .iter()
                .filter(|package| within(text, package.text));
            inside.flat_map(|package| [package.text, "\n\n"]).collect()
        };
        Ok(texts.iter().map(extract).collect())
    }

    fn texts(&self, fetcher: &CachingFetcher) -> Result<Vec<String>, AptArchiveError> {
        let indices = self.indices.iter();
        indices
            .map(|(position, index)| self.text(fetcher, &self.releases[*position], index))
            .collect()
    }

    fn packages<'t>(
        &self,
        texts: &'t [String],
        architecture: &str,
    ) -> Result<PackageIndex<'t>, AptArchiveError> {
        let mut packages = PackageIndex::sized_for(texts);
        for ((position, index), text) in self.indices.iter().zip(texts) {
            packages
                .add(text, architecture, *position)
                .map_err(|source| AptArchiveError::Index {
                    suite: self.releases[*position].source.suite.clone(),
                    component: index.component.clone(),
                    source,
                })?;
        }
        Ok(packages)
    }

    /// Selects packages and caches the plan.
    fn choose(
        &self,
        packages: &PackageIndex<'_>,
        request: &solve::SolveRequest<'_>,
    ) -> Result<InstallPlan, AptArchiveError> {
        let chosen = solve::solve_dependencies(packages, request)?;
        let planned = chosen
            .into_iter()
            .map(|package| PlannedPackage {
                name: package.name.to_owned(),
                version: package.version.to_owned(),
                architecture: package.architecture.to_owned(),
                file: IndexedFile {
                    url: format!(
                        "{}/{}",
                        self.releases[package.source].source.url,
                        percent_encode_path(package.filename)
                    ),
                    digits: package.sha256.to_ascii_lowercase(),
                    size: package.size,
                },
            })
            .collect();
        let plan = InstallPlan { packages: planned };
        let bytes = serde_json::to_vec(&plan).expect("a plan of strings and numbers is JSON");
        write_and_prune(&self.plan_path(request), &bytes)?;
        Ok(plan)
    }

    /// A plan contains URLs, so the mirrors are part of its name.
    fn plan_path(&self, request: &solve::SolveRequest<'_>) -> Utf8PathBuf {
        let mut hasher = blake3::Hasher::new();
        let mut add = |text: &str| {
            hasher.update(text.as_bytes());
            hasher.update(b"\n");
        };
        add(&PLAN_VERSION.to_string());
        add(&self.digest);
        add(if request.system { "system" } else { "extra" });
        for release in &self.releases {
            add(&release.source.url);
        }
        for name in request.packages {
            add(name);
        }
        for name in request.provided.iter().chain(request.preferred) {
            add(name);
        }
        let name = hasher.finalize().to_hex();
        self.folder
            .join("plans")
            .join(format!("{}.json", &name[..32]))
    }

    /// The text of an index as zstd, as it is stored.
    pub fn compressed(
        &self,
        fetcher: &CachingFetcher,
        release: &ReleaseFile,
        index: &IndexFile,
    ) -> Result<Vec<u8>, AptArchiveError> {
        let path = self.index_path(index);
        if !path.is_file() {
            self.text(fetcher, release, index)?;
        }
        std::fs::read(&path).map_err(|source| AptArchiveError::Store { path, source })
    }

    fn index_path(&self, index: &IndexFile) -> Utf8PathBuf {
        self.folder
            .join("indices")
            .join(format!("{}.zst", index.plain.sha256))
    }

    fn text(
        &self,
        fetcher: &CachingFetcher,
        release: &ReleaseFile,
        index: &IndexFile,
    ) -> Result<String, AptArchiveError> {
        let path = self.index_path(index);
        if let Ok(file) = std::fs::File::open(&path) {
            let cached_text = zstd::stream::read::Decoder::new(file)
                .ok()
                .and_then(|decoder| read_verified_index(decoder, index, KeepOptions::Nothing).ok());
            match cached_text {
                Some((text, _)) => return Ok(text),
                None => tracing::warn!(%path, "A stored index is damaged; will fetch it again."),
            }
        }
        let (file, url) = fetch_index(fetcher, release, index)?;
        let open = |source| AptArchiveError::Store {
            path: file.clone(),
            source,
        };
        let stored = std::fs::File::open(&file).map_err(open)?;
        let read = match index.compression {
            IndexCompression::Xz => read_verified_index(
                liblzma::read::XzDecoder::new(stored),
                index,
                KeepOptions::Packed,
            ),
            IndexCompression::Gz => read_verified_index(
                flate2::read::GzDecoder::new(stored),
                index,
                KeepOptions::Packed,
            ),
            IndexCompression::None => read_verified_index(stored, index, KeepOptions::Packed),
        };
        let (text, packed) = read.map_err(|problem| AptArchiveError::Damaged { url, problem })?;
        write_and_prune(&path, &packed)?;
        // The text is cached as zstd, so the download is no longer needed.
        let _ = std::fs::remove_file(&file);
        Ok(text)
    }
}

/// Fetches a compressed index from the first of its addresses that has it.
fn fetch_index(
    fetcher: &CachingFetcher,
    release: &ReleaseFile,
    index: &IndexFile,
) -> Result<(Utf8PathBuf, String), AptArchiveError> {
    let mut last = None;
    for url in release.addresses(index) {
        let indexed_file = IndexedFile {
            url: url.clone(),
            digits: index.stored.sha256.clone(),
            size: index.stored.size,
        };
        match fetcher.fetch_one(&indexed_file) {
            Ok(file) => return Ok((file, url)),
            Err(error) if error.is_not_found() => last = Some(error),
            Err(error) => return Err(error.into()),
        }
    }
    Err(last
        .unwrap_or_else(|| FetchError::Status {
            url: index.path.clone(),
            status: 404,
            explanation: None,
        })
        .into())
}

/// What to return in addition to an index's text.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeepOptions {
    Nothing,
    /// The text as zstd.
    Packed,
}

/// Reads an index's text and verifies it against the release file. Decompression takes longest, so
/// the other work runs in parallel with it.
fn read_verified_index(
    from: impl Read + Send,
    index: &IndexFile,
    keep: KeepOptions,
) -> Result<(String, Vec<u8>), String> {
    let limit = index.plain.size;
    if limit > INDEX_BYTES_MAX {
        return Err(format!(
            "it is {limit} bytes, which exceeds the limit of {INDEX_BYTES_MAX}"
        ));
    }
    let (give, pieces) = mpsc::sync_channel(PIECES_AHEAD);
    let mut bytes = Vec::with_capacity(usize::try_from(limit).unwrap_or_default());
    let mut hasher = Sha256::new();
    let mut packed = Vec::new();
    std::thread::scope(|scope| {
        let reading = scope.spawn(move || stream_pieces(from.take(limit + 1), &give));
        let mut packer = match keep {
            KeepOptions::Nothing => None,
            KeepOptions::Packed => Some(zstd::stream::write::Encoder::new(
                &mut packed,
                zstd::DEFAULT_COMPRESSION_LEVEL,
            )?),
        };
        for piece in pieces {
            hasher.update(&piece);
            if let Some(packer) = &mut packer {
                packer.write_all(&piece)?;
            }
            bytes.extend_from_slice(&piece);
        }
        packer.map(|packer| packer.finish()).transpose()?;
        let read = reading.join();
        read.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
    .map_err(|error: std::io::Error| error.to_string())?;
    let digest = to_hex(&hasher.finalize());
    if bytes.len() as u64 != limit || digest != index.plain.sha256 {
        return Err(format!(
            "its SHA-256 digest is {digest}, but the signed release file lists {}",
            index.plain.sha256
        ));
    }
    let text = String::from_utf8(bytes).map_err(|_| "it is not UTF-8 text".to_owned())?;
    Ok((text, packed))
}

/// Streams the text in pieces until the receiver stops.
fn stream_pieces(mut from: impl Read, give: &mpsc::SyncSender<Vec<u8>>) -> std::io::Result<()> {
    loop {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        from.by_ref()
            .take(PIECE_BYTES as u64)
            .read_to_end(&mut piece)?;
        if piece.is_empty() || give.send(piece).is_err() {
            return Ok(());
        }
    }
}

/// Writes a file atomically, then prunes its directory.
fn write_and_prune(path: &Utf8Path, bytes: &[u8]) -> Result<(), AptArchiveError> {
    let fail = |source| AptArchiveError::Store {
        path: path.to_owned(),
        source,
    };
    let folder = path
        .parent()
        .expect("stored files are inside the cache folder");
    std::fs::create_dir_all(folder).map_err(fail)?;
    let mut file = tempfile::NamedTempFile::new_in(folder).map_err(fail)?;
    file.write_all(bytes).map_err(fail)?;
    file.persist(path).map_err(|error| fail(error.error))?;
    let mut entries: Vec<_> = folder
        .read_dir_utf8()
        .map_err(fail)?
        .flatten()
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.into_path())))
        .collect();
    entries.sort();
    let surplus = entries.len().saturating_sub(KEPT_MAX);
    for (_, path) in entries.into_iter().take(surplus) {
        let _ = std::fs::remove_file(path);
    }
    Ok(())
}
