//! The farm's artifact store as the local cloud reads it: a folder, or a storage account.
//!
//! The local cloud does not see the ledger. A finished migration leaves the account's URL in the
//! folder, and the local cloud follows that without a restart.

use std::fmt;
use std::fs;
use std::sync::{Arc, Mutex, PoisonError};

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, LocalSpace, StoreBackend, StoreError};
use oast_daemon::telemetry::error_chain;

/// The file in which a migration leaves the container's URL.
const MOVED_TO: &str = "moved-to";

/// Makes the backend for a container's URL, without any request. The binary supplies it, so that
/// this crate does not depend on Azure's client.
pub type OpenAccount = Box<dyn Fn(&str) -> Result<Arc<dyn StoreBackend>, String> + Send + Sync>;

/// The store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum FarmArtifactsError {
    /// The URL or `store_azure` is invalid.
    #[error("{0}")]
    Account(String),
    /// A folder cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A read-only handle to the farm's store. A folder is opened when it is first needed, because it
/// may be mounted late.
pub struct FarmArtifacts {
    store: Mutex<Option<ArtifactStore>>,
    folder: Utf8PathBuf,
    /// The read cache for an account, and the way to open one.
    accounts: Option<(LocalSpace, OpenAccount)>,
}

impl fmt::Debug for FarmArtifacts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

/// A store that never moves.
impl From<ArtifactStore> for FarmArtifacts {
    fn from(store: ArtifactStore) -> FarmArtifacts {
        FarmArtifacts {
            store: Mutex::new(Some(store)),
            folder: Utf8PathBuf::new(),
            accounts: None,
        }
    }
}

impl FarmArtifacts {
    /// Uses the account if there is one, with its read cache in `local`, and else the folder.
    ///
    /// # Errors
    /// The URL is invalid. Neither the account nor the folder is contacted.
    pub fn open(
        url: Option<&str>,
        folder: &Utf8Path,
        local: Utf8PathBuf,
        open_account: OpenAccount,
    ) -> Result<FarmArtifacts, FarmArtifactsError> {
        let local = LocalSpace::new(local);
        let mut store = None;
        if let Some(url) = url {
            let backend = open_account(url).map_err(FarmArtifactsError::Account)?;
            store = Some(ArtifactStore::on_backend(backend, &local)?.read_only());
        }
        Ok(FarmArtifacts {
            store: Mutex::new(store),
            folder: folder.to_owned(),
            accounts: Some((local, open_account)),
        })
    }

    /// The store, where it is now. Blocks.
    ///
    /// # Errors
    /// The folder is missing.
    pub fn store(&self) -> Result<ArtifactStore, FarmArtifactsError> {
        let mut opened = self.store.lock().unwrap_or_else(PoisonError::into_inner);
        let store = match &*opened {
            Some(store) => store,
            None => opened.insert(ArtifactStore::open_read_only(&self.folder)?),
        };
        if let Err(err) = self.follow(store) {
            tracing::warn!(error = %error_chain(&err), "The store has moved; still reading from the \
                old directory.");
        }
        Ok(store.clone())
    }

    /// Switches to the account that the folder has moved to, if it has.
    fn follow(&self, store: &ArtifactStore) -> Result<(), FarmArtifactsError> {
        let backend = store.backend();
        let notice = backend.folder().map(|folder| folder.join(MOVED_TO));
        let url = notice.and_then(|notice| fs::read_to_string(notice).ok());
        let (Some(url), Some((local, open_account))) = (url, &self.accounts) else {
            return Ok(());
        };
        let backend = open_account(url.trim()).map_err(FarmArtifactsError::Account)?;
        let url = backend.location();
        store.replace_backend(backend, local)?;
        tracing::warn!(
            url,
            "The store has moved; set `store` before the old directory is removed."
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use oast_artifacts::MemoryBackend;

    use super::*;

    #[test]
    fn a_folder_that_has_moved_is_followed_to_its_account() {
        let root = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(root.path()).unwrap();
        let folder = root.join("store");
        ArtifactStore::open(&folder).unwrap();
        let account: Arc<dyn StoreBackend> = Arc::new(MemoryBackend::default());
        let member = LocalSpace::new(root.join("member"));
        let member = ArtifactStore::on_backend(Arc::clone(&account), &member).unwrap();
        let blob = member.put_bytes(b"a layer").unwrap().blob;
        let open: OpenAccount = Box::new(move |_| Ok(Arc::clone(&account)));
        let farm = FarmArtifacts::open(None, &folder, root.join("local"), open).unwrap();
        assert!(!farm.store().unwrap().has(blob));
        fs::write(folder.join(MOVED_TO), "http://localhost/oast\n").unwrap();
        let store = farm.store().unwrap();
        assert_eq!(store.read_blob(blob, 100).unwrap(), b"a layer");
    }
}
