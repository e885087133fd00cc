//! Supplies an image's apt with verified sources, package lists and the package files that it
//! requests.
//!
//! ```text
//! lists     release files and index extracts under apt's file names, outside the image
//!   apt-get --print-uris (in a sandbox, without a network): lists the required files
//! packages  those files, fetched by digest from the engine's mirrors and store
//!   apt-get install --no-download (in a sandbox, without a network)
//! ```
//!
//! Only apt decides what to install, and only the engine contacts the archive. The image's own
//! lists and sources are neither read nor changed.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use camino::Utf8Path;
use oast_sandbox::root_tree::{EntryAttributes, RootTree};

use super::archive::AptArchiveError;
use super::fetch::IndexedFile;
use super::lists;
use super::{BaseContext, BaseError, BaseRequest, BootstrapJob, run_blocking};

/// The subdirectory for package files, used as apt's `Dir::Cache::archives`.
pub const ARCHIVES: &str = "cache/archives";

/// A package file that apt requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AptFile {
    /// The path in the archive, starting at `pool/`.
    pub path: String,
    /// The file name in apt's package directory.
    pub name: String,
    pub size: u64,
    pub sha256: String,
}

/// Unusable output from `apt-get --print-uris`.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("cannot parse apt's download list: `{line}` {why}")]
pub struct AptAnswer {
    line: String,
    why: &'static str,
}

/// Parses the output of `apt-get --print-uris`.
///
/// # Errors
/// A line names a file in an untrusted or unknown form.
pub fn parse_print_uris(text: &str) -> Result<Vec<AptFile>, AptAnswer> {
    let lines = text.lines().filter(|line| line.starts_with('\''));
    let file = |line: &str| {
        let wrong = |why| AptAnswer {
            line: line.to_owned(),
            why,
        };
        let rest = line.get(1..).unwrap_or_default();
        let (address, rest) = rest.split_once('\'').ok_or_else(|| wrong("has no URL"))?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        let [name, size, digest] = fields[..] else {
            return Err(wrong("does not have three fields after the URL"));
        };
        let sha256 = digest
            .strip_prefix("SHA256:")
            .filter(|digits| digits.len() == 64 && digits.bytes().all(|b| b.is_ascii_hexdigit()))
            .ok_or_else(|| wrong("has no SHA-256 digest"))?;
        if name.contains('/') || name.starts_with('.') {
            return Err(wrong("has a path instead of a file name"));
        }
        let at = address
            .find("/pool/")
            .ok_or_else(|| wrong("is not in a pool"))?;
        Ok(AptFile {
            path: address[at + 1..].to_owned(),
            name: name.to_owned(),
            size: size.parse().map_err(|_| wrong("has no size"))?,
            sha256: sha256.to_ascii_lowercase(),
        })
    };
    lines.map(file).collect()
}

/// Creates `folder` (its parent must exist) with the sources and lists of the request's
/// distribution. Returns the digest of the verified indices.
///
/// The lists contain only packages relevant to `names` (those to install and those in the image),
/// because apt takes seconds to read a full archive index.
pub async fn prepare_lists(
    request: &BaseRequest,
    context: &BaseContext,
    folder: &Utf8Path,
    names: Vec<String>,
) -> Result<String, BaseError> {
    let (request, context, folder) = (request.clone(), context.clone(), folder.to_owned());
    run_blocking(context, move |context| {
        let work = BootstrapJob::new(&request, context)?;
        let root_error = |source| BaseError::Root {
            path: folder.clone(),
            source,
        };
        let attempt = |max_age| {
            let _ = std::fs::remove_dir_all(&folder);
            std::fs::create_dir(&folder).map_err(root_error)?;
            let tree = RootTree::open(&folder, context.host_base).map_err(root_error)?;
            let root = EntryAttributes::root(0o755, 0);
            tree.set_folder_attributes(b"", root).map_err(root_error)?;
            for made_before in ["partial", "log"] {
                let path = format!("{ARCHIVES}/{made_before}");
                tree.make_folders(path.as_bytes()).map_err(root_error)?;
            }
            let archives = work.open(max_age)?;
            let sources = &request.sources;
            let extracts = archives.extracts(&work.fetcher, &request.architecture, &names)?;
            lists::write_sources_and_lists(
                &tree,
                work.distribution,
                (!sources.is_empty()).then_some(sources.as_slice()),
                &archives,
                &work.fetcher,
                &request.architecture,
                Some(&extracts),
            )?;
            Ok(archives.digest.clone())
        };
        match attempt(context.index_max_age) {
            // Retry if the archive was updated between fetching its release file and its index.
            Err(BaseError::Archive(AptArchiveError::Fetch(error))) if error.is_replaced() => {
                attempt(std::time::Duration::ZERO)
            }
            other => other,
        }
    })
    .await
}

/// Puts the package files into the directory that [`prepare_lists`] created.
pub async fn fetch_packages(
    request: &BaseRequest,
    context: &BaseContext,
    files: Vec<AptFile>,
    folder: &Utf8Path,
) -> Result<(), BaseError> {
    let (request, context, folder) = (request.clone(), context.clone(), folder.to_owned());
    run_blocking(context, move |context| {
        let work = BootstrapJob::new(&request, context)?;
        let archives = work.open(context.index_max_age)?;
        let mut mirrors: Vec<&str> = Vec::new();
        // Vendors come last, because some answer 403 for a file that they lack.
        let family = work.distribution.family.name();
        let mut releases: Vec<_> = archives.releases.iter().collect();
        releases.sort_by_key(|release| !release.origin.eq_ignore_ascii_case(family));
        for release in releases {
            let url = release.source.url.as_str();
            if !mirrors.contains(&url) {
                mirrors.push(url);
            }
        }
        let next = AtomicUsize::new(0);
        let failure: Mutex<Option<BaseError>> = Mutex::new(None);
        let threads = context.fetch.connections.clamp(1, files.len().max(1));
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| {
                    while let Some(file) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
                        if let Err(error) = fetch_from_mirrors(&work, &mirrors, file, &folder) {
                            let mut failure = failure.lock().unwrap_or_else(|e| e.into_inner());
                            failure.get_or_insert(error);
                            next.store(files.len(), Ordering::Relaxed);
                        }
                    }
                });
            }
        });
        match failure.into_inner().unwrap_or_else(|e| e.into_inner()) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    })
    .await
}

/// Fetches one file from the first mirror that has it. The file is copied instead of linked,
/// because the sandbox could write to it.
fn fetch_from_mirrors(
    work: &BootstrapJob<'_>,
    mirrors: &[&str],
    file: &AptFile,
    folder: &Utf8Path,
) -> Result<(), BaseError> {
    let mut missing = None;
    for mirror in mirrors {
        let indexed_file = IndexedFile {
            url: format!("{mirror}/{}", file.path),
            digits: file.sha256.clone(),
            size: file.size,
        };
        let fetched = match work.fetcher.fetch_one(&indexed_file) {
            Ok(fetched) => fetched,
            Err(error) if error.is_not_found() => {
                missing = Some(error);
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let target = folder.join(ARCHIVES).join(&file.name);
        let root_error = |source| BaseError::Root {
            path: target.clone(),
            source,
        };
        std::fs::copy(&fetched, &target).map_err(root_error)?;
        let tree = RootTree::open(folder, work.context.host_base).map_err(root_error)?;
        let path = format!("{ARCHIVES}/{}", file.name);
        let attributes = EntryAttributes::root(0o644, 0);
        tree.set_folder_attributes(path.as_bytes(), attributes)
            .map_err(root_error)?;
        return Ok(());
    }
    Err(missing.map_or(BaseError::Cancelled, BaseError::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "3b5b4d0b7ae07cd4a8f3f7e5b0a2d8b1c9e0f1a2b3c4d5e6f708192a3b4c5d6e";

    #[test]
    fn the_output_of_print_uris_is_parsed() {
        let text = format!(
            "Reading package lists...\n'http://deb.debian.org/debian/pool/main/j/jq/jq_1.6-2.1_amd64.deb' jq_1.6-2.1_amd64.deb 64900 SHA256:{DIGEST}\n"
        );
        let file = AptFile {
            path: "pool/main/j/jq/jq_1.6-2.1_amd64.deb".to_owned(),
            name: "jq_1.6-2.1_amd64.deb".to_owned(),
            size: 64_900,
            sha256: DIGEST.to_owned(),
        };
        assert_eq!(parse_print_uris(&text), Ok(vec![file]));
        assert_eq!(parse_print_uris("0 upgraded\n"), Ok(Vec::new()));
    }

    #[test]
    fn malformed_or_unsafe_print_uris_lines_are_refused() {
        for line in [
            "'http://h/pool/a.deb' a.deb 5 MD5Sum:0123".to_owned(),
            format!("'http://h/pool/a.deb' ../a.deb 5 SHA256:{DIGEST}"),
            format!("'http://h/a.deb' a.deb 5 SHA256:{DIGEST}"),
            format!("'http://h/pool/a.deb' a.deb many SHA256:{DIGEST}"),
            "'http://h/pool/a.deb".to_owned(),
            "'http://h/pool/a.deb' a.deb".to_owned(),
        ] {
            assert!(parse_print_uris(&line).is_err(), "{line}");
        }
    }
}
