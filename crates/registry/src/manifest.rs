//! Indexes, manifests and configurations, in the formats of OCI and of Docker.

use oast_http::printable_line;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::digest;
use crate::error::RegistryError;
use crate::settings::{OciSettings, null_as_default};

/// The value of `Accept` for a manifest or an index.
pub(crate) const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json";
/// The media types of a container image's configuration.
const CONFIG_TYPES: [&str; 3] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    "application/octet-stream",
];
/// The maximum number of layers. The usual tools stop at 127.
const LAYERS_MAX: usize = 512;
/// The maximum size of all layers of an image, as they are transferred.
const IMAGE_BYTES_MAX: u64 = 32 << 30;

/// One layer of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteLayer {
    /// The digest of the blob.
    pub digest: String,
    /// The length of the blob.
    pub size: u64,
    /// The digest of its uncompressed content.
    pub content: String,
    /// Whether the manifest names other places for it, so that the registry need not have it.
    pub is_foreign: bool,
}

/// An index if it has no `config`, otherwise the manifest of one image.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ManifestDocument {
    schema_version: u32,
    #[serde(deserialize_with = "null_as_default")]
    manifests: Vec<BlobDescriptor>,
    config: Option<BlobDescriptor>,
    #[serde(deserialize_with = "null_as_default")]
    layers: Vec<BlobDescriptor>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct BlobDescriptor {
    media_type: String,
    digest: String,
    size: u64,
    platform: Option<ImagePlatform>,
    #[serde(deserialize_with = "null_as_default")]
    urls: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ImagePlatform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

/// An image's configuration.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConfigDocument {
    #[serde(flatten)]
    platform: ImagePlatform,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) config: OciSettings,
    rootfs: LayerContents,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct LayerContents {
    #[serde(deserialize_with = "null_as_default")]
    diff_ids: Vec<String>,
}

/// The document to which a manifest or an index leads.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NextDocument<'a> {
    Manifest(&'a str),
    Config(&'a str),
}

pub(crate) fn parse_json<T: DeserializeOwned>(
    what: &str,
    bytes: &[u8],
) -> Result<T, RegistryError> {
    serde_json::from_slice(bytes)
        .map_err(|err| RegistryError::invalid(format!("its {what} is invalid: {err}")))
}

impl ImagePlatform {
    fn fits(&self, architecture: &str) -> bool {
        let own = match self.architecture.as_str() {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        self.os == "linux" && own == architecture
    }

    /// Whether every processor of the architecture can run it.
    fn is_baseline(&self) -> bool {
        matches!(self.variant.as_deref(), None | Some("" | "v1" | "v8"))
    }

    fn name(&self) -> String {
        let variant = self.variant.iter().filter(|variant| !variant.is_empty());
        let parts = [&self.os, &self.architecture].into_iter().chain(variant);
        parts.map(String::as_str).collect::<Vec<_>>().join("/")
    }
}

impl ManifestDocument {
    /// An image's configuration, or an index's entry for Linux on `architecture`.
    pub(crate) fn next(&self, architecture: &str) -> Result<NextDocument<'_>, RegistryError> {
        if self.schema_version == 1 {
            return Err(RegistryError::invalid(
                "it uses Docker's obsolete manifest format 1; push it again with a current tool",
            ));
        }
        if let Some(config) = &self.config {
            let kind = config.media_type.as_str();
            if !kind.is_empty() && !CONFIG_TYPES.contains(&kind) {
                let reason = format!("it is an artifact of type {kind}, not a container image");
                return Err(RegistryError::invalid(reason));
            }
            return Ok(NextDocument::Config(&config.digest));
        }
        // An entry without a platform declares it in its configuration.
        let ranked = self
            .manifests
            .iter()
            .filter_map(|entry| match &entry.platform {
                Some(platform) if !platform.fits(architecture) => None,
                Some(platform) => Some((u8::from(!platform.is_baseline()), entry)),
                None => Some((2, entry)),
            });
        if let Some((_, entry)) = ranked.min_by_key(|(rank, _)| *rank) {
            return Ok(NextDocument::Manifest(&entry.digest));
        }
        let platforms = self
            .manifests
            .iter()
            .filter_map(|entry| entry.platform.as_ref());
        // Attestations are listed as the platform `unknown`.
        let platforms = platforms.filter(|platform| platform.os != "unknown");
        let names: Vec<String> = platforms.map(ImagePlatform::name).collect();
        Err(match names.is_empty() {
            true => RegistryError::invalid("its manifest lists no images"),
            false => RegistryError::Platform {
                found: printable_line(&names.join(", ")),
                wanted: architecture.to_owned(),
            },
        })
    }

    /// The image's layers, the lowest first.
    pub(crate) fn layers(
        &self,
        config: &ConfigDocument,
        architecture: &str,
    ) -> Result<Vec<RemoteLayer>, RegistryError> {
        if !config.platform.fits(architecture) {
            return Err(RegistryError::Platform {
                found: printable_line(&config.platform.name()),
                wanted: architecture.to_owned(),
            });
        }
        let (blobs, contents) = (&self.layers, &config.rootfs.diff_ids);
        if blobs.len() != contents.len() {
            return Err(RegistryError::invalid(format!(
                "its manifest has {} layers, but its configuration has {}",
                blobs.len(),
                contents.len()
            )));
        }
        let bytes = blobs
            .iter()
            .map(|blob| blob.size)
            .fold(0, u64::saturating_add);
        if blobs.len() > LAYERS_MAX || bytes > IMAGE_BYTES_MAX {
            return Err(RegistryError::invalid(format!(
                "it has {} layers totaling {bytes} bytes; the limits are {LAYERS_MAX} layers and \
                 {} GiB",
                blobs.len(),
                IMAGE_BYTES_MAX >> 30
            )));
        }
        let mut layers = Vec::new();
        for (blob, content) in blobs.iter().zip(contents) {
            if blob.media_type.ends_with("+encrypted") {
                return Err(RegistryError::invalid("its layers are encrypted"));
            }
            digest::hex_digits(&blob.digest)?;
            digest::hex_digits(content)?;
            layers.push(RemoteLayer {
                digest: blob.digest.clone(),
                size: blob.size,
                content: content.clone(),
                is_foreign: !blob.urls.is_empty(),
            });
        }
        Ok(layers)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn document<T: DeserializeOwned>(value: &Value) -> T {
        parse_json("document", value.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn an_index_gives_the_baseline_variant_and_never_an_attestation() {
        let entry = |digest: &str, os: &str, architecture: &str, variant: Option<&str>| {
            let platform = json!({ "os": os, "architecture": architecture, "variant": variant });
            json!({ "digest": digest, "platform": platform })
        };
        let index: ManifestDocument = document(&json!({ "manifests": [
            entry("proof", "unknown", "unknown", None),
            entry("windows", "windows", "amd64", None),
            entry("fast", "linux", "amd64", Some("v3")),
            entry("plain", "linux", "amd64", None),
            entry("arm", "linux", "arm64", Some("v8")),
        ] }));
        assert_eq!(
            index.next("amd64").unwrap(),
            NextDocument::Manifest("plain")
        );
        assert_eq!(index.next("arm64").unwrap(), NextDocument::Manifest("arm"));
        assert_eq!(
            index.next("s390x").unwrap_err().to_string(),
            "it is available for windows/amd64, linux/amd64/v3, linux/amd64, linux/arm64/v8, but \
             not for linux/s390x"
        );
    }

    #[test]
    fn what_is_not_a_container_image_is_named() {
        let chart =
            json!({ "config": { "mediaType": "application/vnd.cncf.helm.config.v1+json" } });
        for (value, expected) in [
            (chart, "not a container image"),
            (json!({ "schemaVersion": 1 }), "obsolete"),
            (json!({}), "lists no image"),
        ] {
            let manifest: ManifestDocument = document(&value);
            let error = manifest.next("amd64").unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn layers_need_valid_digests_and_a_content_each() {
        let good = digest::sha256_of(b"layer");
        let config: ConfigDocument = document(&json!({
            "os": "linux", "architecture": "amd64", "config": null, "rootfs": { "diff_ids": [good] }
        }));
        for (layers, expected) in [
            (json!([{ "digest": "sha256:../../x" }]), "not a SHA-256"),
            (json!([{ "digest": good, "size": u64::MAX }]), "the limits"),
            (json!(null), "has 0 layers"),
        ] {
            let manifest: ManifestDocument = document(&json!({ "layers": layers }));
            let error = manifest.layers(&config, "amd64").unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
