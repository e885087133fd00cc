//! Where a member's artifact store is, and how it opens a storage account.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use camino::Utf8Path;
use oast_artifacts::{DirectoryBackend, StoreBackend};
use oast_daemon::metrics::MetricsRegistry;
use oast_ledger::state::Ledger;

/// The file that tells a folder's other users, such as a local cloud, where the store has gone.
pub(crate) const MOVED_TO: &str = "moved-to";

/// The place of an artifact store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StorePlace {
    /// A directory that the members share.
    Folder(PathBuf),
    /// The container of a storage account, by its URL.
    Account(String),
}

impl fmt::Display for StorePlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StorePlace::Folder(path) => path.display().fmt(f),
            StorePlace::Account(url) => url.fmt(f),
        }
    }
}

/// What a member's configuration says about the store.
#[derive(Clone, Debug)]
pub struct ConfiguredStore {
    /// `store_dir`.
    pub folder: PathBuf,
    /// `store`.
    pub account: Option<String>,
}

/// The store that a member must use now. Once the ledger knows the farm's store, it decides between
/// folder and account, so that no edit of a configuration can split a farm.
pub fn current_place(configured: &ConfiguredStore, ledger: &Ledger) -> StorePlace {
    let is_new = ledger.farm().store.is_none();
    let configured_account = configured.account.as_deref().filter(|_| is_new);
    match ledger.store_account().or(configured_account) {
        Some(url) => StorePlace::Account(url.to_owned()),
        None => StorePlace::Folder(configured.folder.clone()),
    }
}

/// A backend cannot be opened, because a URL or a setting is invalid.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct AccountOpenError(pub String);

type OpenedBackend = Result<Arc<dyn StoreBackend>, AccountOpenError>;
type ConnectAccount = dyn Fn(&str, &MetricsRegistry) -> OpenedBackend + Send + Sync;

/// Opens storage accounts with this member's credentials. The binary supplies the client, so that
/// this crate does not depend on Azure's. Clones share their backends.
#[derive(Clone)]
pub struct AccountOpener {
    connect: Arc<ConnectAccount>,
    /// Weak, because the registry's gauges hold the ledger's client, which holds this. With such a
    /// cycle, nothing would be closed at shutdown.
    metrics: Weak<MetricsRegistry>,
    opened: Arc<Mutex<BTreeMap<String, Arc<dyn StoreBackend>>>>,
}

impl fmt::Debug for AccountOpener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccountOpener").finish_non_exhaustive()
    }
}

/// Opens no account.
impl Default for AccountOpener {
    fn default() -> AccountOpener {
        let why = "this process has no client for storage accounts";
        AccountOpener::new(|_, _| Err(AccountOpenError(why.to_owned())))
    }
}

impl AccountOpener {
    /// `connect` makes the backend for a container's URL, without any request.
    pub fn new(
        connect: impl Fn(&str, &MetricsRegistry) -> OpenedBackend + Send + Sync + 'static,
    ) -> AccountOpener {
        AccountOpener {
            connect: Arc::new(connect),
            metrics: Weak::new(),
            opened: Arc::default(),
        }
    }

    /// Counts the requests of the backends that are opened while the caller keeps this registry.
    #[must_use]
    pub fn with_metrics(mut self, metrics: &Arc<MetricsRegistry>) -> AccountOpener {
        self.metrics = Arc::downgrade(metrics);
        self
    }

    /// The backend for a container. Sends no request.
    ///
    /// # Errors
    /// The URL or `store_azure` is invalid.
    pub fn open(&self, url: &str) -> OpenedBackend {
        let mut opened = self.opened.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(backend) = opened.get(url) {
            return Ok(Arc::clone(backend));
        }
        let metrics = self.metrics.upgrade().unwrap_or_default();
        let backend = (self.connect)(url, &metrics)?;
        opened.insert(url.to_owned(), Arc::clone(&backend));
        Ok(backend)
    }

    /// The backend for either kind of place. Does not touch it.
    ///
    /// # Errors
    /// The path, the URL or `store_azure` is invalid.
    pub fn open_place(&self, place: &StorePlace) -> OpenedBackend {
        match place {
            StorePlace::Account(url) => self.open(url),
            StorePlace::Folder(path) => match Utf8Path::from_path(path) {
                Some(path) => Ok(Arc::new(DirectoryBackend::new(path))),
                None => Err(AccountOpenError(format!("the path {place} is not UTF-8"))),
            },
        }
    }
}
