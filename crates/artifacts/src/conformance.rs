//! What every [`StoreBackend`] must do, by itself and below an [`ArtifactStore`].
//!
//! This is for tests: a check that fails panics.
//!
//! [`ArtifactStore`]: crate::ArtifactStore

mod objects;
mod store;

use std::sync::Arc;

use camino::Utf8Path;

use crate::backend::StoreBackend;

const REQUIRED: &str = "this succeeds on a conforming backend";

/// Runs all checks on an empty backend, and leaves objects in it. `scratch` is a local directory.
///
/// # Panics
/// The backend fails a check.
pub fn check_backend(backend: Arc<dyn StoreBackend>, scratch: &Utf8Path) {
    objects::check_object_operations(&*backend);
    store::check_store_operations(&backend, scratch);
}

/// Incompressible bytes that differ for each seed.
pub(crate) fn incompressible_bytes(seed: &str, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    let mut stream = blake3::Hasher::new().update(seed.as_bytes()).finalize_xof();
    stream.fill(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DirectoryBackend, MemoryBackend, MirrorBackend, SplitLogs, same_object};

    fn account() -> Arc<dyn StoreBackend> {
        Arc::new(SplitLogs::new(Arc::new(MemoryBackend::default())))
    }

    #[test]
    fn a_directory_conforms() {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap();
        check_backend(Arc::new(DirectoryBackend::new(&root.join("store"))), root);
    }

    #[test]
    fn a_backend_with_the_limits_of_an_account_conforms() {
        let folder = tempfile::tempdir().unwrap();
        check_backend(account(), Utf8Path::from_path(folder.path()).unwrap());
    }

    #[test]
    fn a_mirror_conforms_and_its_backends_end_equal() {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap();
        let (old, new) = (
            Arc::new(DirectoryBackend::new(&root.join("store"))),
            account(),
        );
        check_backend(Arc::new(MirrorBackend::new(old.clone(), new.clone())), root);
        let all = [&*old as &dyn StoreBackend, &*new].map(|one| crate::backend::list_all(one, ""));
        for info in all.into_iter().flat_map(Result::unwrap) {
            assert!(
                same_object(&*old, &*new, &info.name).unwrap(),
                "{}",
                info.name
            );
        }
    }
}
