//! The stored artifacts that assignments and reports refer to.

pub use oast_types::artifact::ArtifactRef;

use crate::bake::BakedImage;
use crate::fleet::DeployImage;
use crate::task::{AttemptOutcome, TaskReport};

impl BakedImage {
    /// Its layers, disk and documents.
    pub fn artifacts(&self) -> impl Iterator<Item = ArtifactRef> {
        let bills = self.bills.iter();
        let blobs = [self.disk, self.packages].into_iter();
        let blobs = blobs
            .chain(bills.flat_map(|bills| [bills.cyclonedx, bills.spdx]))
            .chain(self.provenance)
            .chain(self.scans.iter().map(|scan| scan.report));
        let layers = self.all_layers().copied().map(ArtifactRef::Layer);
        layers.chain(blobs.map(ArtifactRef::Blob))
    }
}

impl DeployImage {
    /// Its layers and disk.
    pub fn artifacts(&self) -> impl Iterator<Item = ArtifactRef> {
        let layers = self.layers.iter().copied().map(ArtifactRef::Layer);
        layers.chain([ArtifactRef::Blob(self.disk)])
    }
}

impl TaskReport {
    /// The artifacts that the report adds to its run.
    pub fn artifacts(&self) -> Vec<ArtifactRef> {
        match self {
            TaskReport::StepFinished { layer, .. } => vec![ArtifactRef::Layer(layer.manifest)],
            TaskReport::Finished(AttemptOutcome::Succeeded(output)) => output.artifacts(),
            TaskReport::StepStarted { .. }
            | TaskReport::StepAbandoned { .. }
            | TaskReport::ImagesResolved(_)
            | TaskReport::Finished(_) => Vec::new(),
        }
    }
}
