//! An OCI image in one file: an image layout as a tar archive, or what `docker save` writes.
//!
//! Blobs are extracted first, because they may appear in any order. Every blob that is used is
//! verified: index, manifest and configuration by the digest that refers to them, and layers by the
//! content digests in the configuration.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};

use camino::{Utf8Path, Utf8PathBuf};
use oast_attest::hash::to_hex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

use super::unpack::{TarUnpacker, WhiteoutMode};
use super::{BaseImport, ImportError, decompressing_reader};

/// The largest index, manifest or configuration.
const DOCUMENT_BYTES_MAX: u64 = 16 << 20;
/// Maximum nesting depth of indices.
const DEPTH_MAX: u32 = 4;
/// Layers of one image; the usual tools stop at 127.
const LAYERS_MAX: usize = 512;
/// The longest name of a part.
const NAME_BYTES_MAX: usize = 256;

/// An image that cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    /// The file is corrupt or not an archive.
    #[error(
        "cannot read the image; it must be a tar archive that contains an OCI layout or was \
         created by `docker save`"
    )]
    Read(#[source] io::Error),
    /// A part is missing.
    #[error("the image has no {name}")]
    Missing {
        /// The part's name.
        name: String,
    },
    /// A part is invalid.
    #[error("the image's {name} {why}")]
    Part {
        /// The part's name.
        name: String,
        /// The reason.
        why: String,
    },
    /// The image is for another platform.
    #[error("the image is for {found}, not linux/{wanted}")]
    Platform {
        /// The image's platform.
        found: String,
        /// The required platform.
        wanted: String,
    },
    /// The image exceeds a limit.
    #[error("the image exceeds the base image limit of {limit} bytes")]
    TooLarge {
        /// The limit.
        limit: u64,
    },
    /// An I/O error on the host.
    #[error("cannot store part of the image at {path}")]
    Store {
        /// The affected path.
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
}

impl LayoutError {
    /// Whether the user's image caused the error.
    pub fn is_user_error(&self) -> bool {
        !matches!(self, Self::Store { .. })
    }
}

/// One layer, as a file.
#[derive(Debug)]
pub(super) struct OciLayer {
    file: Utf8PathBuf,
    /// SHA-256 of its content, uncompressed.
    content: String,
}

#[derive(Deserialize)]
struct OciDescriptor {
    digest: String,
    #[serde(default)]
    platform: Option<OciPlatform>,
}

#[derive(Clone, Deserialize)]
struct OciPlatform {
    architecture: String,
    #[serde(default)]
    os: String,
}

#[derive(Deserialize)]
struct OciIndex {
    #[serde(default)]
    manifests: Vec<OciDescriptor>,
    #[serde(default)]
    config: Option<OciDescriptor>,
    #[serde(default)]
    layers: Vec<OciDescriptor>,
}

#[derive(Deserialize)]
struct DockerManifest {
    #[serde(rename = "Config")]
    config: String,
    #[serde(rename = "Layers")]
    layers: Vec<String>,
}

#[derive(Deserialize)]
struct OciConfig {
    architecture: String,
    #[serde(default)]
    os: String,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

/// The parts of an image in a folder, by the names that they have in the file.
struct OciParts {
    files: BTreeMap<String, Utf8PathBuf>,
}

/// Finds the image's layers for the requested architecture, lowest first.
pub(super) fn find_layers(import: &BaseImport<'_>) -> Result<Vec<OciLayer>, ImportError> {
    let parts = OciParts::extract(import)?;
    let architecture = import.architecture;
    let layers = if parts.files.contains_key("index.json") {
        let index: OciIndex = parts.json("index.json")?;
        parts.of_index(index, architecture, 0)
    } else if parts.files.contains_key("manifest.json") {
        parts.of_docker_save(architecture)
    } else {
        Err(LayoutError::Missing {
            name: "index.json or manifest.json".to_owned(),
        })
    };
    Ok(layers?)
}

/// Unpacks a layer over the existing tree and verifies its content digest.
pub(super) fn unpack_layer(
    layer: &OciLayer,
    unpacker: &mut TarUnpacker<'_>,
) -> Result<(), ImportError> {
    let store = |err| LayoutError::Store {
        path: layer.file.clone(),
        err,
    };
    let file = File::open(&layer.file).map_err(store)?;
    unpack_blob(file, &layer.content, unpacker)
}

/// Like [`unpack_layer`], for an open blob whose content has these SHA-256 digits.
pub(super) fn unpack_blob(
    blob: File,
    content: &str,
    unpacker: &mut TarUnpacker<'_>,
) -> Result<(), ImportError> {
    let stream = decompressing_reader(blob).map_err(LayoutError::Read)?;
    let mut hashed = HashingReader {
        stream,
        hasher: Sha256::new(),
    };
    unpacker.layer(&mut hashed, WhiteoutMode::Signs)?;
    // Data after the archive's end marker is also hashed.
    io::copy(&mut hashed, &mut io::sink()).map_err(LayoutError::Read)?;
    let actual_digest = to_hex(&hashed.hasher.finalize());
    if actual_digest != content {
        let why = format!("has the content digest sha256:{actual_digest}");
        let name = format!("layer sha256:{content}");
        return Err(LayoutError::Part { name, why }.into());
    }
    Ok(())
}

struct HashingReader<R> {
    stream: R,
    hasher: Sha256,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        Ok(read)
    }
}

impl OciParts {
    /// Extracts the parts from the file. They are stored under numbers, so their names never become
    /// paths.
    fn extract(import: &BaseImport<'_>) -> Result<OciParts, LayoutError> {
        let store = |path: &Utf8Path| {
            let path = path.to_owned();
            move |err| LayoutError::Store { path, err }
        };
        fs::create_dir_all(import.scratch).map_err(store(import.scratch))?;
        let file = File::open(import.file).map_err(store(import.file))?;
        let stream = decompressing_reader(file).map_err(LayoutError::Read)?;
        let mut archive = tar::Archive::new(stream);
        let mut files = BTreeMap::new();
        let mut links = BTreeMap::new();
        let limit = import.limits.bytes;
        let mut left = limit;
        for (number, entry) in archive.entries().map_err(LayoutError::Read)?.enumerate() {
            let mut entry = entry.map_err(LayoutError::Read)?;
            if number as u64 >= import.limits.entries || import.cancel.is_cancelled() {
                return Err(LayoutError::TooLarge { limit });
            }
            let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            let name = name.strip_prefix("./").unwrap_or(&name).to_owned();
            if name.len() > NAME_BYTES_MAX {
                continue;
            }
            let kind = entry.header().entry_type();
            if kind.is_symlink() || kind.is_hard_link() {
                // `docker save` uses a link for a layer that two images share.
                let target = entry.link_name_bytes().unwrap_or_default();
                links.insert(name, String::from_utf8_lossy(&target).into_owned());
                continue;
            }
            if !kind.is_file() {
                continue;
            }
            if entry.size() > left {
                return Err(LayoutError::TooLarge { limit });
            }
            let path = import.scratch.join(number.to_string());
            let mut part = File::create_new(&path).map_err(store(&path))?;
            let copied = io::copy(&mut entry, &mut part).map_err(LayoutError::Read)?;
            left = left.saturating_sub(copied);
            files.insert(name, path);
        }
        for (name, target) in links {
            let target = target.trim_start_matches("../");
            if let Some(path) = files.get(target).cloned() {
                files.entry(name).or_insert(path);
            }
        }
        Ok(OciParts { files })
    }

    fn part(&self, name: &str) -> Result<&Utf8Path, LayoutError> {
        let path = self.files.get(name).map(|path| path.as_path());
        path.ok_or_else(|| LayoutError::Missing {
            name: name.to_owned(),
        })
    }

    fn bytes(&self, name: &str) -> Result<Vec<u8>, LayoutError> {
        let path = self.part(name)?;
        let mut bytes = Vec::new();
        let read = File::open(path)
            .and_then(|file| file.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes));
        read.map_err(|err| LayoutError::Store {
            path: path.to_owned(),
            err,
        })?;
        if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            let why = format!("is larger than {DOCUMENT_BYTES_MAX} bytes");
            return Err(invalid_part(name, why));
        }
        Ok(bytes)
    }

    fn json<T: DeserializeOwned>(&self, name: &str) -> Result<T, LayoutError> {
        let read = serde_json::from_slice(&self.bytes(name)?);
        read.map_err(|err| invalid_part(name, format!("cannot be read: {err}")))
    }

    /// A document that is named by its digest.
    fn json_by_digest<T: DeserializeOwned>(&self, digest: &str) -> Result<T, LayoutError> {
        let name = blob_path(digest)?;
        let bytes = self.bytes(&name)?;
        let actual_digest = to_hex(&Sha256::digest(&bytes));
        if !digest.ends_with(&actual_digest) {
            return Err(invalid_part(
                &name,
                format!("has the content digest sha256:{actual_digest}"),
            ));
        }
        let read = serde_json::from_slice(&bytes);
        read.map_err(|err| invalid_part(&name, format!("cannot be read: {err}")))
    }

    fn of_index(
        &self,
        index: OciIndex,
        architecture: &str,
        depth: u32,
    ) -> Result<Vec<OciLayer>, LayoutError> {
        if let Some(config) = &index.config {
            let config: OciConfig = self.json_by_digest(&config.digest)?;
            let files = index.layers.iter().map(|layer| blob_path(&layer.digest));
            return self.of_image(config, files, architecture);
        }
        if depth >= DEPTH_MAX {
            return Err(invalid_part("index.json", "has nested indexes".to_owned()));
        }
        // A manifest without a platform declares it in its configuration.
        let fits = |descriptor: &&OciDescriptor| {
            descriptor.platform.as_ref().is_none_or(|platform| {
                platform.architecture == architecture && platform.os == "linux"
            })
        };
        let Some(chosen) = index.manifests.iter().find(fits) else {
            let platforms = index.manifests.iter().filter_map(|d| d.platform.as_ref());
            let platform_names: Vec<String> = platforms
                .map(|platform| format!("{}/{}", platform.os, platform.architecture))
                .collect();
            return Err(LayoutError::Platform {
                found: platform_names.join(", "),
                wanted: architecture.to_owned(),
            });
        };
        let inner: OciIndex = self.json_by_digest(&chosen.digest)?;
        self.of_index(inner, architecture, depth + 1)
    }

    fn of_docker_save(&self, architecture: &str) -> Result<Vec<OciLayer>, LayoutError> {
        let saved: Vec<DockerManifest> = self.json("manifest.json")?;
        let [image] = saved.as_slice() else {
            let why = format!("has {} images; save only one", saved.len());
            return Err(invalid_part("manifest.json", why));
        };
        let config: OciConfig = self.json(&image.config)?;
        let files = image.layers.iter().map(|name| Ok(name.clone()));
        self.of_image(config, files, architecture)
    }

    fn of_image(
        &self,
        config: OciConfig,
        files: impl ExactSizeIterator<Item = Result<String, LayoutError>>,
        architecture: &str,
    ) -> Result<Vec<OciLayer>, LayoutError> {
        if config.architecture != architecture || config.os != "linux" {
            return Err(LayoutError::Platform {
                found: format!("{}/{}", config.os, config.architecture),
                wanted: architecture.to_owned(),
            });
        }
        let contents = &config.rootfs.diff_ids;
        if contents.len() != files.len() || files.len() > LAYERS_MAX || contents.is_empty() {
            let why = format!(
                "lists {} content digests for {} layers; expected 1 to {LAYERS_MAX} layers with one digest each",
                contents.len(),
                files.len()
            );
            return Err(invalid_part("configuration", why));
        }
        let layer = |(name, content): (Result<String, LayoutError>, &String)| {
            Ok(OciLayer {
                file: self.part(&name?)?.to_owned(),
                content: digest_hex(content)?.to_owned(),
            })
        };
        files.zip(contents).map(layer).collect()
    }
}

fn invalid_part(name: &str, why: String) -> LayoutError {
    LayoutError::Part {
        name: name.to_owned(),
        why,
    }
}

/// The digits of `sha256:...`.
fn digest_hex(digest: &str) -> Result<&str, LayoutError> {
    let digits = digest.strip_prefix("sha256:").filter(|digits| {
        digits.len() == 64
            && digits
                .bytes()
                .all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
    });
    digits.ok_or_else(|| {
        invalid_part(
            "manifest",
            format!("refers to {digest:?}, which is not a SHA-256 digest"),
        )
    })
}

fn blob_path(digest: &str) -> Result<String, LayoutError> {
    Ok(format!("blobs/sha256/{}", digest_hex(digest)?))
}
