//! How the host's apt reaches its archives: mirror lists, logins and proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use oast_http::{BlockingHttpClient, HttpOptions, ProxyServer, ProxySettings};
use tokio_util::sync::CancellationToken;

use super::FetchError;
use crate::apt_auth::{AptLogins, UrlParts};
use crate::apt_conf::{AptProxies, DIRECT};
use crate::redact::redact_archive_urls;

/// The settings that depend on a request's URL. The default has none.
#[derive(Default)]
pub struct ArchiveAccess {
    /// Logins by URL.
    pub logins: AptLogins,
    /// Proxies by scheme and host.
    pub proxies: AptProxies,
    /// The base URLs of each mirror list, by its first.
    mirrors: BTreeMap<String, Vec<String>>,
    /// Mirrors that did not respond, and are therefore tried last.
    down: Mutex<BTreeSet<String>>,
    /// A client for each proxy setting in use; none if the setting is invalid.
    clients: Mutex<BTreeMap<String, Option<BlockingHttpClient>>>,
}

impl std::fmt::Debug for ArchiveAccess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ArchiveAccess").finish_non_exhaustive()
    }
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ArchiveAccess {
    /// Makes each file below `url` come from one of `fallbacks` if that fails.
    pub fn add_mirrors(&mut self, url: &str, fallbacks: &[String]) {
        if !fallbacks.is_empty() {
            let all = [&[url.to_owned()], fallbacks].concat();
            self.mirrors.insert(url.to_owned(), all);
        }
    }

    /// Fetches a file from the first mirror that delivers it. Signatures and checksums are verified
    /// alike for all of them.
    pub(super) fn on_any_mirror<T>(
        &self,
        url: &str,
        mut fetch: impl FnMut(&str) -> Result<T, FetchError>,
    ) -> Result<T, FetchError> {
        // The longest base URL comes last.
        let list = self.mirrors.iter().rev().find_map(|(first, mirrors)| {
            let path = url.strip_prefix(first.as_str())?;
            path.starts_with('/').then(|| (path, mirrors.clone()))
        });
        let Some((path, mut mirrors)) = list else {
            return fetch(url);
        };
        let down = lock_ignoring_poison(&self.down).clone();
        mirrors.sort_by_key(|mirror| down.contains(mirror));
        let mut failure: Option<FetchError> = None;
        for mirror in mirrors {
            // Callers probe for files that need not exist, and must not wait for a dead mirror.
            if down.contains(&mirror) && failure.as_ref().is_some_and(FetchError::is_not_found) {
                break;
            }
            let error = match fetch(&format!("{mirror}{path}")) {
                Ok(fetched) => return Ok(fetched),
                Err(error @ (FetchError::Store { .. } | FetchError::Cancelled { .. })) => {
                    return Err(error);
                }
                Err(error) => error,
            };
            if error.is_transient() && lock_ignoring_poison(&self.down).insert(mirror.clone()) {
                tracing::warn!(mirror = %redact_archive_urls(&mirror), %error, "A mirror is down; trying the others first.");
            }
            // The caller can react to a missing or replaced file, so report that if any mirror does.
            if !failure.as_ref().is_some_and(FetchError::is_replaced) {
                failure = Some(error);
            }
        }
        Err(failure.expect("a mirror list is not empty"))
    }

    /// The client for a URL for which apt has a proxy setting of its own.
    pub(super) fn client_for(
        &self,
        url: &str,
        options: &HttpOptions,
        cancel: &CancellationToken,
    ) -> Option<BlockingHttpClient> {
        let url = UrlParts::of(url);
        let setting = self
            .proxies
            .specific(url.scheme == Some("https"), url.host)?;
        let create = || {
            let proxies = match ProxyServer::parse(setting) {
                _ if setting.eq_ignore_ascii_case(DIRECT) => ProxySettings::default(),
                Ok(proxy) => ProxySettings::always(proxy),
                Err(error) => {
                    tracing::warn!(host = url.host, %error, "Ignoring apt's proxy for this host.");
                    return None;
                }
            };
            let options = HttpOptions {
                proxies,
                ..options.clone()
            };
            Some(BlockingHttpClient::new(options, cancel.clone()))
        };
        let mut clients = lock_ignoring_poison(&self.clients);
        clients
            .entry(setting.to_owned())
            .or_insert_with(create)
            .clone()
    }
}

#[cfg(test)]
mod tests {
    use camino::Utf8Path;
    use oast_http::testing::ScriptedServer;
    use sha2::{Digest as _, Sha256};

    use super::*;
    use crate::fetch::{CachingFetcher, FetchOptions, IndexedFile};

    fn fetcher(folder: &tempfile::TempDir, access: ArchiveAccess) -> CachingFetcher {
        let options = FetchOptions {
            attempts: 1,
            ..FetchOptions::default()
        };
        let path = Utf8Path::from_path(folder.path()).unwrap();
        let fetcher = CachingFetcher::new(path, options, CancellationToken::new());
        fetcher.unwrap().with_access(access)
    }

    #[test]
    fn the_next_mirror_serves_with_its_own_login_and_a_dead_one_is_asked_once() {
        let dead = ScriptedServer::start(&[("500 Broken", ""), ("500 Broken", "")]);
        let alive = ScriptedServer::start(&[("200 OK", "r"), ("404 No", ""), ("200 OK", "deb")]);
        let [first, second] = [&dead, &alive].map(|server| format!("http://{}/d", server.address));
        let mut access = ArchiveAccess::default();
        access.add_mirrors(&first, std::slice::from_ref(&second));
        access
            .logins
            .add(&format!("machine {second} login a password b"));
        let folder = tempfile::tempdir().unwrap();
        let fetcher = fetcher(&folder, access);
        let small = |name: &str| fetcher.fetch_small(&format!("{first}/{name}"), 9, None);
        small("InRelease").unwrap();
        assert!(small("absent").unwrap_err().is_not_found());
        let digits = Sha256::digest(b"deb").into_iter();
        let package = IndexedFile {
            url: format!("{first}/a.deb"),
            digits: digits.map(|byte| format!("{byte:02x}")).collect(),
            size: 3,
        };
        fetcher.fetch_one(&package).unwrap();
        assert_eq!(dead.requests().len(), 1);
        assert!(!dead.requests()[0].contains("ytpi"));
        assert!(
            alive
                .requests()
                .iter()
                .all(|one| one.contains("basic ytpi"))
        );
    }

    #[test]
    fn a_host_is_reached_through_its_own_proxy() {
        let (proxy, archive) = (
            ScriptedServer::start(&[("200 OK", "r")]),
            ScriptedServer::start(&[]),
        );
        let folder = tempfile::tempdir().unwrap();
        let setting = format!(
            "Acquire::http::Proxy::127.0.0.1 \"http://{}\";",
            proxy.address
        );
        std::fs::write(folder.path().join("apt.conf"), setting).unwrap();
        let access = ArchiveAccess {
            proxies: crate::apt_conf::read_proxies(Utf8Path::from_path(folder.path()).unwrap()),
            ..ArchiveAccess::default()
        };
        let url = archive.url("/InRelease");
        fetcher(&folder, access).fetch_small(&url, 9, None).unwrap();
        assert_eq!(proxy.requests().len(), 1);
    }
}
