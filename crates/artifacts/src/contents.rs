//! The objects that make up an artifact, and a proof that a worker has it.
//!
//! Addresses appear in logs and provenance, so knowing one must not give access to its content. The
//! digests of an artifact's chunks appear nowhere else. A hash over them therefore proves that a
//! worker built the artifact or was allowed to read it.

use std::collections::BTreeSet;

use oast_types::artifact::ArtifactRef;
use oast_types::digest::Digest;
use oast_types::ids::LeaseToken;
use serde::Deserialize;

use crate::parallel::map_on_threads;
use crate::store::{ArtifactStore, StoreError, StoreObject};
use crate::tree::TreeError;

/// A layer's record is a few short fields.
const RECORD_BYTES_MAX: u64 = 64 << 10;

/// The objects of one artifact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArtifactContents {
    /// Sorted, without duplicates.
    objects: Vec<StoreObject>,
    /// The layer below, whose objects are listed separately.
    pub below: Option<ArtifactRef>,
}

impl ArtifactContents {
    /// Its manifests and chunks.
    pub fn objects(&self) -> &[StoreObject] {
        &self.objects
    }

    /// Whether the object is part of the artifact.
    pub fn contains(&self, object: StoreObject) -> bool {
        self.objects.binary_search(&object).is_ok()
    }
}

/// Why an artifact's objects cannot be listed.
#[derive(Debug, thiserror::Error)]
pub enum ContentsError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Tree(#[from] TreeError),
    #[error("{address} is not a layer")]
    Layer {
        address: Digest,
        #[source]
        err: serde_json::Error,
    },
}

/// The addresses in a layer's record.
#[derive(Deserialize)]
struct LayerLinks {
    index: Digest,
    data: Digest,
    below: Option<Digest>,
    disk: Option<DiskLink>,
}

#[derive(Deserialize)]
struct DiskLink {
    blob: Digest,
}

impl ArtifactStore {
    /// Lists the objects of an artifact. Reads manifests and records, but no content.
    ///
    /// # Errors
    /// Part of the artifact is missing, or it is not of the given kind.
    pub fn contents(&self, artifact: ArtifactRef) -> Result<ArtifactContents, ContentsError> {
        self.contents_with_lengths(artifact, |_, _| ())
    }

    /// As [`Self::contents`], and passes each chunk that a manifest lists to `visit`, with its length.
    ///
    /// # Errors
    /// See [`ArtifactStore::contents`].
    pub fn contents_with_lengths(
        &self,
        artifact: ArtifactRef,
        mut visit: impl FnMut(Digest, usize),
    ) -> Result<ArtifactContents, ContentsError> {
        let mut blobs = vec![artifact.address()];
        let (mut objects, mut below) = (BTreeSet::new(), None);
        match artifact {
            ArtifactRef::Blob(_) => {}
            ArtifactRef::Tree(tree) => {
                objects.extend(self.tree(tree)?.chunks().map(StoreObject::Chunk));
            }
            ArtifactRef::Layer(address) => {
                let record = self.read_blob(address, RECORD_BYTES_MAX)?;
                let links: LayerLinks = serde_json::from_slice(&record)
                    .map_err(|err| ContentsError::Layer { address, err })?;
                blobs.extend([links.index, links.data]);
                blobs.extend(links.disk.map(|disk| disk.blob));
                below = links.below.map(ArtifactRef::Layer);
            }
        }
        let threads = self.placement().threads();
        let manifests = map_on_threads(threads, &blobs, |blob| self.manifest(*blob))?;
        for (blob, manifest) in blobs.into_iter().zip(manifests) {
            for (chunk, len) in manifest.stored_chunks() {
                visit(chunk, len);
                objects.insert(StoreObject::Chunk(chunk));
            }
            objects.insert(StoreObject::Manifest(blob));
        }
        Ok(ArtifactContents {
            objects: objects.into_iter().collect(),
            below,
        })
    }

    /// A hash of a lease's token and all objects of these artifacts.
    ///
    /// # Errors
    /// See [`ArtifactStore::contents`].
    pub fn possession_proof(
        &self,
        mut artifacts: Vec<ArtifactRef>,
        token: LeaseToken,
    ) -> Result<Digest, ContentsError> {
        let mut proof = blake3::Hasher::new();
        proof.update(b"oast possession 1");
        proof.update(&token.as_u64().to_be_bytes());
        let mut visited = BTreeSet::new();
        while let Some(artifact) = artifacts.pop() {
            if visited.insert(artifact) {
                let contents = self.contents(artifact)?;
                for object in &contents.objects {
                    proof.update(object.digest().as_bytes());
                }
                artifacts.extend(contents.below);
            }
        }
        Ok(Digest::from_bytes(*proof.finalize().as_bytes()))
    }
}
