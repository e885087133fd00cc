//! Signs the SHA-256 of an exported disk.
//!
//! The member hashes the stored disk itself and names the version in the signed text. The caller
//! chooses only the file name, so it cannot get the farm's signature on other content.

use oast_artifacts::ArtifactStore;
use oast_attest::checksum::{ChecksumHasher, ChecksumName};
use oast_model::bake::BakedImage;
use oast_model::vhd;
use oast_proto::v1;
use tonic::{Code, Status};

use super::sharing::find_readable;
use crate::api::auth::ApiCaller;
use crate::api::{ImagesApi, ResponseStream, status};
use crate::provenance::SigningKeySource;

impl ImagesApi {
    pub(super) async fn signed_checksum(
        &self,
        caller: &ApiCaller,
        request: v1::SignChecksumRequest,
    ) -> Result<ResponseStream<v1::SignedChecksum>, Status> {
        let view = self.farm.read().await?;
        let image_version = find_readable(&view, &request.version, caller)?;
        let name = ChecksumName::new(&request.file_name);
        let name = name.map_err(|why| status::invalid_field("file_name", why.to_string()))?;
        let is_vhd = match request.format.as_str() {
            "raw" => false,
            "vhd" => true,
            _ => {
                return Err(status::invalid_field(
                    "format",
                    "the format must be raw or vhd",
                ));
            }
        };
        let version = caller.name_of_version(image_version);
        if image_version.image.azure.is_some() {
            let message = format!("{version} was baked on Azure, so its disk is stored there");
            return Err(status::invalid_field("version", message));
        }
        let note = image_version.revoked.as_ref().map_or("", |_| " (revoked)");
        let farm = &view.farm().name;
        let subject = format!("{version} of oast://{farm} as {}{note}", request.format);
        let (api, image) = (self.clone(), image_version.image.clone());
        let work = move |sender: crate::api::ResponseSender<v1::SignedChecksum>| async move {
            let (secrets, store) = (api.secrets.clone(), api.artifacts.clone());
            let waiting = sender.clone();
            let signing = move || -> Result<v1::SignedChecksum, Status> {
                let key = secrets.signing_key();
                let key =
                    key.map_err(|why| status::with_reason(Code::FailedPrecondition, "KEYS", why))?;
                let hasher = hash_disk(&store, &image, is_vhd, || waiting.is_closed())?;
                let file = hasher.sign(&name, &subject, &key);
                Ok(v1::SignedChecksum {
                    text: file.text,
                    signature: file.signature.into(),
                    key: key.public().id(),
                })
            };
            let signed = api.on_store("sign-checksum", signing).await??;
            // Ignore errors: the client may have disconnected.
            let _ = sender.send(Ok(signed)).await;
            Ok(())
        };
        Ok(self.stream_to(caller, "sign-checksum", work))
    }
}

/// Hashes the bytes that an export sends. Blocks.
fn hash_disk(
    store: &ArtifactStore,
    image: &BakedImage,
    is_vhd: bool,
    is_abandoned: impl Fn() -> bool,
) -> Result<ChecksumHasher, Status> {
    let manifest = store.manifest(image.disk);
    let manifest = manifest.map_err(|err| status::internal_error(&err))?;
    let length = manifest.len();
    if is_vhd && (length == 0 || length % vhd::ALIGNMENT != 0) {
        let message = format!(
            "the size of a VHD must be a whole number of MiB, but the disk has {length} bytes"
        );
        return Err(status::with_reason(
            Code::FailedPrecondition,
            "NOT_ALIGNED",
            message,
        ));
    }
    let mut hasher = ChecksumHasher::default();
    let mut recorded = blake3::Hasher::new();
    for (place, chunk) in manifest.chunks().iter().enumerate() {
        if is_abandoned() {
            return Err(Status::cancelled("the client has disconnected"));
        }
        let bytes = match *chunk {
            Some(digest) => store
                .chunk_in_sequence(digest, &manifest.chunks()[place + 1..])
                .map_err(|err| status::internal_error(&err))?,
            None => vec![0; manifest.chunk_len(place)],
        };
        hasher.update(&bytes);
        recorded.update(&bytes);
    }
    // The provenance names this digest, and the two signatures must not disagree.
    if recorded.finalize().as_bytes() != image.disk_digest.as_bytes() {
        let message = "the stored disk does not match the digest that its bake reported";
        return Err(status::with_reason(Code::Internal, "INTERNAL", message));
    }
    if is_vhd {
        hasher.update(&vhd::fixed_disk_footer(length, image.disk_digest));
    }
    Ok(hasher)
}
