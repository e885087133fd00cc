//! Whether an error of the worker's package sources is worth a retry, and how to fix it.

use std::io::ErrorKind;

use super::BaseError;
use super::archive::AptArchiveError;
use super::fetch::FetchError;
use super::lists::ListsError;
use super::release::ReleaseError;
use super::signature::SignatureError;
use super::solve::SolveError;
use super::source::SourceError;

/// The variable comes first, because quickstart writes its workers' files itself.
const NAME_MIRROR: &str = "name a mirror that has the release with OAST_WORKER_MIRRORS=URL or the \
                           worker's `bake.mirrors`";
const UPDATE_KEYS: &str = "put the archive's current keys into its keyring file; to replace \
                           built-in keys, upgrade Oast, or set OAST_WORKER_KEYRINGS=FILE or the \
                           worker's `bake.keyrings`";

/// What an operator can do about an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceAdvice {
    pub fix: String,
    /// Whether the error can pass without a change of the configuration.
    pub is_transient: bool,
}

impl SourceAdvice {
    /// The advice for a file that cannot be downloaded.
    pub fn unreachable() -> Self {
        Self::transient(format!(
            "check the network and `http_proxy`, or {NAME_MIRROR}"
        ))
    }

    /// The advice for an error, if it concerns the choice, verification or availability of sources.
    pub fn for_error(error: &BaseError) -> Option<Self> {
        match error {
            BaseError::Source(SourceError::NoKeyring { .. }) => {
                Some(Self::permanent("give that apt source a `Signed-By` option"))
            }
            BaseError::Source(SourceError::Read { .. }) => Some(Self::permanent(
                "make that file readable for the worker's user, or remove it",
            )),
            BaseError::Fetch(FetchError::Proxy(_)) => Some(Self::permanent("correct that setting")),
            BaseError::Fetch(error) => Self::for_listed_file(error),
            BaseError::Archive(error) | BaseError::Lists(ListsError::Archive(error)) => {
                Self::for_archive(error)
            }
            _ => None,
        }
    }

    /// The advice for an index or a package, whose release file may have come from the cache.
    fn for_listed_file(error: &FetchError) -> Option<Self> {
        match error {
            // A mirror may be in the middle of an update, or answer with a maintenance page.
            FetchError::Mismatch { .. } | FetchError::TooLong { .. } => {
                Some(Self::transient(NAME_MIRROR))
            }
            _ => error.is_transient().then(Self::unreachable),
        }
    }

    fn for_archive(error: &AptArchiveError) -> Option<Self> {
        match error {
            AptArchiveError::Release(error) => Self::for_release(error),
            AptArchiveError::Fetch(error) => Self::for_listed_file(error),
            AptArchiveError::Solve(SolveError::NoEssential) => Some(Self::permanent(NAME_MIRROR)),
            AptArchiveError::NoArchive {
                failures,
                is_public_forbidden,
                ..
            } => {
                let each = failures.iter().map(Self::for_archive);
                let mut each: Vec<Self> = each.collect::<Option<_>>()?;
                let is_transient = each.iter().any(|advice| advice.is_transient);
                let mut fix = each
                    .pop()
                    .map_or_else(|| NAME_MIRROR.to_owned(), |last| last.fix);
                if *is_public_forbidden {
                    fix.push_str(
                        ", or allow the public archive with OAST_WORKER_PUBLIC_ARCHIVES=true",
                    );
                }
                Some(Self { fix, is_transient })
            }
            _ => None,
        }
    }

    fn for_release(error: &ReleaseError) -> Option<Self> {
        Some(match error {
            ReleaseError::Fetch { source, .. } if source.is_transient() => Self::unreachable(),
            ReleaseError::Fetch { source, .. } => match source {
                FetchError::Status {
                    status: 401 | 403 | 407,
                    ..
                } => Self::permanent(format!(
                    "check the logins for the archive and the proxy, or {NAME_MIRROR}"
                )),
                FetchError::Status { .. } => Self::permanent(NAME_MIRROR),
                _ => return None,
            },
            ReleaseError::Signature { source } => return Self::for_signature(source),
            ReleaseError::Expired { .. }
            | ReleaseError::OtherSuite { .. }
            | ReleaseError::NoIndex { .. } => Self::permanent(NAME_MIRROR),
            // A mirror may be in the middle of an update.
            ReleaseError::Malformed { .. } => Self::transient(NAME_MIRROR),
            ReleaseError::Future { .. } | ReleaseError::Store { .. } => return None,
        })
    }

    fn for_signature(error: &SignatureError) -> Option<Self> {
        Some(match error {
            SignatureError::NoGpgv { .. } => Self::permanent(
                "install the package gpgv (Debian, Ubuntu), gnupg2 (Fedora) or gnupg (Arch)",
            ),
            SignatureError::Keyring { .. }
            | SignatureError::Untrusted { .. }
            | SignatureError::ExpiredKey { .. } => Self::permanent(UPDATE_KEYS),
            // Also a login page that a proxy serves in place of the file.
            SignatureError::Bad { .. } => Self::unreachable(),
            SignatureError::Io { source, .. } => match source.kind() {
                ErrorKind::NotFound | ErrorKind::PermissionDenied => {
                    Self::permanent("correct that path or its permissions")
                }
                _ => return None,
            },
        })
    }

    fn permanent(fix: impl Into<String>) -> Self {
        Self {
            fix: fix.into(),
            is_transient: false,
        }
    }

    fn transient(fix: impl Into<String>) -> Self {
        Self {
            fix: fix.into(),
            is_transient: true,
        }
    }
}
