//! Makes an image usable in a region.
//!
//! Every region reads the same artifact store, so publishing first verifies that the store holds
//! the whole image, down to the last chunk: each layer's manifest, index and contents, the disk,
//! the package list, the SBOMs and the provenance. For a cloud that boots its own copies, the
//! worker then creates one there ([`ImageGallery`]).

pub mod lint;
mod stored_disk;

use oast_artifacts::{ArtifactStore, Digest, StoreError, for_each_parallel};
use oast_disk::layer::manifest::{self, LayerManifestError};
use oast_model::azure::route::FastCopies;
use oast_model::bake::BakedImage;
pub use oast_model::cleanup::{copy_name, route_copy_name};
use oast_model::ids::RunId;
use oast_model::names::{ImageName, RegionName};
use oast_model::pipeline::BootTest;
use oast_model::task::CopyRemoval;
pub use stored_disk::ChunkedDisk;

use crate::runner::{AttemptError, TaskAttempt};

/// An image to be copied to a cloud.
#[derive(Clone, Debug)]
pub struct ImageCopy {
    /// Its lineage.
    pub name: ImageName,
    /// The run that built it, after which the copy is named.
    pub run: RunId,
    /// The target region; `None` for the worker's configured location.
    pub region: Option<RegionName>,
    /// The image to copy.
    pub image: BakedImage,
    /// Tests that it must pass on a new VM before the copy is accepted.
    pub tests: Vec<BootTest>,
    /// The pipeline's Azure options.
    pub azure: Box<oast_model::azure::AzurePublishOptions>,
}

/// A cloud that boots its own copies of images.
#[tonic::async_trait]
pub trait ImageGallery: std::fmt::Debug + Send + Sync + 'static {
    /// Creates the copy and returns once instances can boot from it. This takes minutes. Dropping
    /// the future stops it, and a retry resumes where it stopped.
    async fn publish(
        &self,
        attempt: &TaskAttempt,
        store: &ArtifactStore,
        copy: &ImageCopy,
    ) -> Result<(), AttemptError>;

    /// Starts the copy, and returns once a few instances can boot from a temporary one or none can
    /// be made. A later [`ImageGallery::publish`] completes it.
    async fn publish_early(
        &self,
        attempt: &TaskAttempt,
        store: &ArtifactStore,
        copy: &ImageCopy,
    ) -> Result<FastCopies, AttemptError>;

    /// Deletes the copies of a deleted version in all regions, but no other farm's. With
    /// `is_image_gone`, what held them is deleted too, once it is empty. Safe to repeat.
    async fn unpublish(
        &self,
        attempt: &TaskAttempt,
        removal: &CopyRemoval,
        is_image_gone: bool,
    ) -> Result<(), AttemptError>;
}

/// Part of the image is missing or damaged.
#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    /// A layer cannot be read.
    #[error("cannot publish layer {place} of the image")]
    Layer {
        /// The layer's position, starting at 1 for the base.
        place: usize,
        #[source]
        err: Box<LayerManifestError>,
    },
    /// A blob is incomplete.
    #[error("cannot publish the {what} of the image")]
    Blob {
        /// A description of the blob.
        what: String,
        #[source]
        err: Box<StoreError>,
    },
}

/// Checks that the whole image is in the store. Blocks.
///
/// Presence is checked, not content: chunks are verified whenever they are read.
pub fn check_image_stored(store: &ArtifactStore, image: &BakedImage) -> Result<(), PublishError> {
    if store.is_cache() && is_in_farm(store, image) {
        return Ok(());
    }
    for (manifest, place) in image.all_layers().zip(1..) {
        let record =
            manifest::read_record(store, *manifest).map_err(|err| PublishError::Layer {
                place,
                err: Box::new(err),
            })?;
        check_blob_stored(store, record.index, || format!("index of layer {place}"))?;
        check_blob_stored(store, record.data, || format!("content of layer {place}"))?;
    }
    check_blob_stored(store, image.disk, || "disk".to_owned())?;
    check_blob_stored(store, image.packages, || "package list".to_owned())?;
    let bills = image.bills.iter();
    let bills = bills.flat_map(|bills| [bills.cyclonedx, bills.spdx]);
    for (blob, what) in bills
        .map(|blob| (blob, "SBOM"))
        .chain(image.provenance.map(|blob| (blob, "provenance")))
    {
        check_blob_stored(store, blob, || what.to_owned())?;
    }
    Ok(())
}

/// The same check in few round trips to the members, without saying what is missing.
fn is_in_farm(store: &ArtifactStore, image: &BakedImage) -> bool {
    let are_parts_whole = || {
        let layers: Vec<Digest> = image.all_layers().copied().collect();
        let mut blobs = vec![image.disk, image.packages];
        let bills = image.bills.iter();
        blobs.extend(bills.flat_map(|bills| [bills.cyclonedx, bills.spdx]));
        // Fetches the records side by side.
        for_each_parallel(&layers, |layer| {
            manifest::read_record(store, *layer).map(drop)
        })
        .ok()?;
        for layer in layers {
            let record = manifest::read_record(store, layer).ok()?;
            blobs.extend([record.index, record.data]);
        }
        store.are_whole_in_farm(&blobs).ok()
    };
    std::thread::scope(|scope| {
        // The leader has just written it, and its chunks before its manifest.
        let provenance = scope.spawn(|| image.provenance.is_none_or(|blob| store.has(blob)));
        are_parts_whole() == Some(true) && provenance.join().unwrap_or(false)
    })
}

fn check_blob_stored(
    store: &ArtifactStore,
    blob: Digest,
    what: impl Fn() -> String,
) -> Result<(), PublishError> {
    let error = |err| PublishError::Blob {
        what: what(),
        err: Box::new(err),
    };
    let manifest = store.manifest(blob).map_err(error)?;
    match store.missing_in_farm(&manifest).map_err(error)?.first() {
        None => Ok(()),
        // Reading the chunk produces an error that names the file and suggests a fix.
        Some(chunk) => store.chunk(*chunk).map(drop).map_err(error),
    }
}

#[cfg(test)]
mod tests {
    use oast_model::ids::Seq;

    use super::*;

    #[test]
    fn copy_names_are_valid_gallery_version_numbers() {
        let name = |seq: u64| copy_name(RunId(Seq::from_u64(seq)));
        assert_eq!(name(1843), "0.0.1843");
        assert_eq!(name(u64::from(u32::MAX)), "0.1.2147483647");
        assert_eq!(name((7 << 32) + 5), "7.0.5");
    }

    #[test]
    fn the_name_of_a_copy_encodes_its_route() {
        use oast_model::azure::route::CopyRoute::{FullReplica, ManagedImage, ShallowVersion};
        let run = RunId(Seq::from_u64(u64::from(u32::MAX)));
        for (route, name) in [
            (ManagedImage, "0.1.2147483647-fast"),
            (ShallowVersion, "0.101.2147483647"),
            (FullReplica, "0.1.2147483647"),
        ] {
            assert_eq!(route_copy_name(run, route), name);
            assert_eq!(oast_model::cleanup::route_of_copy(name), route);
        }
    }
}
