//! The places where a pipeline names an image.

use super::{
    BaseFile, BaseImage, CopyFiles, CopySource, FilePlace, PackerBuild, Pipeline, StepAction,
    TestSpec,
};
use crate::names::ImageName;

impl Pipeline {
    /// The names of the published image and of all images that the bake and the tests use.
    pub(crate) fn image_names_mut(&mut self) -> impl Iterator<Item = &mut ImageName> {
        let base = match &mut self.bake.from {
            BaseImage::Image { image, .. }
            | BaseImage::File(BaseFile {
                place: FilePlace::Packer(PackerBuild { image, .. }),
                ..
            }) => Some(image),
            BaseImage::Distribution { .. }
            | BaseImage::File(_)
            | BaseImage::Azure(_)
            | BaseImage::Registry(_)
            | BaseImage::Template => None,
        };
        let steps = self.bake.steps.iter_mut();
        let copied = steps.filter_map(|step| match &mut step.action {
            StepAction::Copy(CopyFiles {
                source: CopySource::Image { image, .. },
                ..
            }) => Some(image),
            _ => None,
        });
        let scanners = self.test.iter_mut().filter_map(|test| match test {
            TestSpec::Scan(scan) => Some(&mut scan.image),
            TestSpec::Static(_) | TestSpec::Boot(_) => None,
        });
        let inputs = base.into_iter().chain(copied).chain(scanners);
        inputs.chain([&mut self.publish.image])
    }
}
