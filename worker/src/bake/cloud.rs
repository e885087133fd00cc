//! The worker's interface to cloud back ends that bake in VMs or supply cloud images as bases.

use camino::Utf8Path;
use oast_model::azure::AzureBakeOptions;
use oast_model::bake::BakedImage;
use oast_model::pipeline::AzureImage;
use oast_registry::RegistryCredentials;
use url::Url;

use super::{BakeContext, BakeRequest};
use crate::runner::{AttemptError, TaskAttempt};

/// A cloud that provides VMs to bake in.
#[tonic::async_trait]
pub trait CloudBaker: std::fmt::Debug + Send + Sync + 'static {
    /// Runs [the bake loop](super::driver::run) with a VM as its backend.
    async fn bake(
        &self,
        attempt: &TaskAttempt,
        bake_context: &BakeContext,
        request: &BakeRequest,
    ) -> Result<BakedImage, AttemptError>;

    /// Checks that the cloud will accept the image of a `disk` bake, before its first step.
    async fn check(&self, request: &BakeRequest) -> Result<(), AttemptError>;

    /// Logs in to one of the cloud's container registries with the worker's identity.
    async fn registry_login(&self, origin: &Url) -> Result<RegistryCredentials, AttemptError>;

    /// Downloads the disk of a cloud image to a new file, as raw or fixed VHD. No VM is started.
    /// The progress is logged under `step`.
    async fn disk(
        &self,
        attempt: &TaskAttempt,
        step: u16,
        image: &AzureImage,
        options: &AzureBakeOptions,
        to: &Utf8Path,
    ) -> Result<(), AttemptError>;
}
