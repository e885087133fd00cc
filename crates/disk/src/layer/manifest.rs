//! One address for a whole layer: the layer's record as a blob of its own.
//!
//! The ledger, image versions and the local cloud name a layer by one digest, its *manifest*. It
//! addresses the [`LayerRecord`] as JSON, which names the layer's index and contents. The record is
//! stored last, so a manifest that can be read belongs to a layer that is durable.

use oast_artifacts::{ArtifactStore, Digest, StoreError};

use super::LayerRecord;

/// A record is six short fields.
const RECORD_BYTES_MAX: u64 = 64 << 10;

/// Why a layer's record is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum LayerManifestError {
    /// The store returned an error.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The blob is not a layer record.
    #[error("{manifest} is not a layer manifest: {reason}; bake the image again")]
    Foreign {
        /// The blob.
        manifest: Digest,
        /// The decoder's error message.
        reason: String,
    },
}

/// Stores the record durably and returns the layer's address.
pub fn store_record(
    store: &ArtifactStore,
    record: &LayerRecord,
) -> Result<Digest, LayerManifestError> {
    let bytes = serde_json::to_vec(record).expect("a record has text keys only");
    Ok(store.put_bytes(&bytes)?.blob)
}

/// Reads the record at a layer's address.
pub fn read_record(
    store: &ArtifactStore,
    manifest: Digest,
) -> Result<LayerRecord, LayerManifestError> {
    let bytes = store.read_blob(manifest, RECORD_BYTES_MAX)?;
    serde_json::from_slice(&bytes).map_err(|err| LayerManifestError::Foreign {
        manifest,
        reason: err.to_string(),
    })
}

/// Marks a layer as revoked, and with it what a `copy` step would build again with other dates.
pub fn mark_revoked(store: &ArtifactStore, manifest: Digest, why: &str) -> Result<(), StoreError> {
    store.revoke(manifest, why)?;
    // The record of a revoked layer is collected like any other.
    match read_record(store, manifest) {
        Ok(record) => store.revoke(record.undated_identity(), why),
        Err(
            LayerManifestError::Store(
                StoreError::Missing { .. }
                | StoreError::Corrupt { .. }
                | StoreError::TooLarge { .. },
            )
            | LayerManifestError::Foreign { .. },
        ) => Ok(()),
        Err(LayerManifestError::Store(err)) => Err(err),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_is_found_by_one_address_and_other_blobs_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let root = camino::Utf8Path::from_path(folder.path()).unwrap();
        let store = ArtifactStore::open(root).unwrap();
        let record = LayerRecord {
            key: Digest::of(b"key"),
            parent: None,
            below: None,
            index: Digest::of(b"index"),
            data: Digest::of(b"data"),
            size: 7,
            entries: 2,
            inputs: std::collections::BTreeMap::new(),
            parts: std::collections::BTreeMap::new(),
            disk: None,
            azure: None,
        };
        let address = store_record(&store, &record).unwrap();
        assert_eq!(read_record(&store, address).unwrap(), record);
        let other = store.put_bytes(b"something else").unwrap().blob;
        assert!(matches!(
            read_record(&store, other),
            Err(LayerManifestError::Foreign { .. })
        ));
    }
}
