//! The places where a pipeline names an image.

use super::{
    BakeStep, BaseFile, BaseImage, CopyFiles, CopySource, FilePlace, PackerBuild, Pipeline,
    StepAction, TestSpec,
};
use crate::names::ImageName;

impl Pipeline {
    /// The names of all images that the bake and the tests use.
    pub fn input_names_mut(&mut self) -> impl Iterator<Item = &mut ImageName> {
        let mut bases = vec![&mut self.bake.from];
        let mut steps: Vec<&mut BakeStep> = Vec::new();
        for stage in &mut self.bake.stages {
            bases.push(&mut stage.from);
            steps.extend(&mut stage.steps);
        }
        steps.extend(&mut self.bake.steps);
        let bases = bases.into_iter().filter_map(|from| match from {
            BaseImage::Image { image, .. }
            | BaseImage::File(BaseFile {
                place: FilePlace::Packer(PackerBuild { image, .. }),
                ..
            }) => Some(image),
            _ => None,
        });
        let steps = steps.into_iter();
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
        bases.chain(copied).chain(scanners)
    }
}
