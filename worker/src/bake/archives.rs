//! A worker's package sources, and a quick check that they have a base.

use std::time::Duration;

use oast_daemon::clock::{SystemClock, with_timeout};
use oast_daemon::telemetry::error_chain;
use oast_debian::BaseError;
use oast_debian::advice::SourceAdvice;
use oast_debian::fetch::FetchOptions;
use oast_debian::locate::ArchiveSettings;
pub use oast_debian::redact::redact_archive_urls;
use oast_debian::source::{ArchiveKeyring, ArchiveMirror};

use crate::config::BakeConfig;

/// How long the check waits for a connection, and for data on it.
const CHECK_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the whole check may take.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a worker cannot get the packages of a base.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{cause}; {fix}")]
pub struct UnavailableBase {
    /// What failed, without credentials.
    pub cause: String,
    /// What the operator can do.
    pub fix: String,
    /// Whether it can pass without a change of the configuration.
    pub is_transient: bool,
}

impl UnavailableBase {
    /// Explains an error, if it concerns the worker's package sources.
    pub(super) fn explain(error: &BaseError) -> Option<Self> {
        let mut advice = SourceAdvice::for_error(error)?;
        let has_query = |word: &str| {
            word.split_once('?')
                .is_some_and(|(_, query)| query.contains("/dists/"))
        };
        if error_chain(error).to_string().split(' ').any(has_query) {
            "a mirror's URL cannot have a query: put the token in its login or path"
                .clone_into(&mut advice.fix);
        }
        Some(Self::new(redacted_chain(error), advice))
    }

    fn new(cause: String, SourceAdvice { fix, is_transient }: SourceAdvice) -> Self {
        Self {
            cause,
            fix,
            is_transient,
        }
    }
}

/// An error with its causes, without the credentials in mirrors' URLs.
pub(super) fn redacted_chain(error: &BaseError) -> String {
    redact_archive_urls(&error_chain(error).to_string())
}

/// The package sources of a configuration.
pub(super) fn archive_settings(config: &BakeConfig) -> ArchiveSettings {
    let mirrors = config.mirrors.iter().map(|mirror| ArchiveMirror {
        url: mirror.url.clone(),
        suites: mirror.suites.clone(),
        components: mirror.components.clone(),
        keyring: ArchiveKeyring::Files(mirror.keyrings.clone()),
        check_valid_until: mirror.check_valid_until,
    });
    ArchiveSettings {
        mirrors: mirrors.collect(),
        apt_root: config.apt_root.clone(),
        allows_public: config.public_archives,
        keyrings: config.keyrings.clone(),
    }
}

/// Selects the archives of `base` as a bake does and verifies their release files. Returns the URL
/// of the main archive, without credentials.
///
/// # Errors
/// No archive can be reached and trusted within seconds.
pub async fn check_base(config: &BakeConfig, base: &str) -> Result<String, UnavailableBase> {
    let options = FetchOptions {
        proxy: config.http_proxy.clone(),
        attempts: 2,
        connect_timeout: CHECK_REQUEST_TIMEOUT,
        read_timeout: CHECK_REQUEST_TIMEOUT,
        ..FetchOptions::default()
    };
    let search = oast_debian::find_archive(
        base,
        archive_settings(config),
        options,
        SystemClock::shared(),
    );
    match with_timeout(&SystemClock, CHECK_TIMEOUT, search).await {
        Ok(Ok(url)) => Ok(redact_archive_urls(&url)),
        Ok(Err(error)) => {
            Err(
                UnavailableBase::explain(&error).unwrap_or_else(|| UnavailableBase {
                    cause: redacted_chain(&error),
                    fix: "correct that and try again".to_owned(),
                    is_transient: !matches!(error, BaseError::Distribution { .. }),
                }),
            )
        }
        Err(_) => {
            let cause = format!("no archive of {base} responded within {CHECK_TIMEOUT:?}");
            Err(UnavailableBase::new(cause, SourceAdvice::unreachable()))
        }
    }
}

#[cfg(test)]
mod tests {
    use oast_http::testing::ScriptedServer;

    use super::*;

    #[tokio::test]
    async fn the_check_names_cause_and_fix_but_no_password() {
        for (status, is_transient, path, fix) in [
            (
                "404 Not Found",
                false,
                "hunter2/debian",
                "OAST_WORKER_MIRRORS",
            ),
            ("503 Busy", true, "hunter2/debian", "OAST_WORKER_MIRRORS"),
            (
                "403 Forbidden",
                false,
                "debian?auth=hunter2",
                "cannot have a query",
            ),
        ] {
            // Two requests for each of three suites.
            let server = ScriptedServer::start(&[(status, ""); 6]);
            let env = |name: &str| {
                (name == "OAST_WORKER_MIRRORS")
                    .then(|| format!("http://ada:hunter2@{}/{path}", server.address))
            };
            let config = BakeConfig {
                apt_root: "/nonexistent".into(),
                public_archives: false,
                ..BakeConfig::from_env(&env).unwrap()
            };
            let error = check_base(&config, "debian-13").await.unwrap_err();
            assert_eq!(error.is_transient, is_transient, "{error}");
            assert!(error.cause.contains(&server.address.to_string()), "{error}");
            assert!(error.fix.contains(fix), "{error}");
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
    }
}
