//! The farm's artifact store as the local cloud reads it: a folder, or a storage account.
//!
//! The local cloud does not see the ledger. A finished migration leaves the account's URL in the
//! folder, and the local cloud follows that without a restart.

use std::fmt;
use std::fs;
use std::sync::Arc;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, LocalSpace, StoreBackend, StoreError};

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

/// A read-only handle to the farm's store.
pub struct FarmArtifacts {
    store: ArtifactStore,
    local: LocalSpace,
    open_account: OpenAccount,
}

impl fmt::Debug for FarmArtifacts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

impl FarmArtifacts {
    /// Opens the account if there is one, with its read cache in `local`, and else the folder.
    ///
    /// # Errors
    /// The URL is invalid, or the folder is missing. An account is not contacted.
    pub fn open(
        url: Option<&str>,
        folder: &Utf8Path,
        local: Utf8PathBuf,
        open_account: OpenAccount,
    ) -> Result<FarmArtifacts, FarmArtifactsError> {
        let local = LocalSpace::new(local);
        let store = match url {
            Some(url) => {
                let backend = open_account(url).map_err(FarmArtifactsError::Account)?;
                ArtifactStore::on_backend(backend, &local)?.read_only()
            }
            None => ArtifactStore::open_read_only(folder)?,
        };
        Ok(FarmArtifacts {
            store,
            local,
            open_account,
        })
    }

    /// The handle. Its clones follow a migration too.
    #[must_use]
    pub fn store(&self) -> &ArtifactStore {
        &self.store
    }

    /// Switches to the account that the folder has moved to, if it has. Blocks.
    ///
    /// # Errors
    /// That account cannot be opened.
    pub fn follow(&self) -> Result<(), FarmArtifactsError> {
        let backend = self.store.backend();
        let notice = backend.folder().map(|folder| folder.join(MOVED_TO));
        let Some(url) = notice.and_then(|notice| fs::read_to_string(notice).ok()) else {
            return Ok(());
        };
        let backend = (self.open_account)(url.trim()).map_err(FarmArtifactsError::Account)?;
        let url = backend.location();
        self.store.replace_backend(backend, &self.local)?;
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
        let store = farm.store().clone();
        farm.follow().unwrap();
        assert!(!store.has(blob));
        fs::write(folder.join(MOVED_TO), "http://localhost/oast\n").unwrap();
        farm.follow().unwrap();
        assert_eq!(store.read_blob(blob, 100).unwrap(), b"a layer");
    }
}
