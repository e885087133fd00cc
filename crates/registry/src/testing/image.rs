//! Describes an image, and writes it as an OCI layout.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tar::{EntryType, Header};

use crate::digest;

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
/// The time of every file: 1 January 2024.
const MODIFIED: u64 = 1_704_067_200;

/// A container image for tests. Equal descriptions give equal digests.
#[derive(Clone, Debug)]
pub struct TestImage {
    /// A tar archive that is the lowest layer.
    archive: Option<PathBuf>,
    layers: Vec<Vec<TestEntry>>,
    config: Value,
    architecture: String,
}

#[derive(Clone, Debug)]
struct TestEntry {
    /// Relative to the root.
    path: String,
    kind: EntryType,
    mode: u32,
    /// A file's content or a link's target.
    content: Vec<u8>,
}

impl TestImage {
    /// An image without files and settings, for this machine's architecture.
    pub fn empty() -> TestImage {
        let architecture = match std::env::consts::ARCH {
            "aarch64" => "arm64",
            _ => "amd64",
        };
        TestImage {
            archive: None,
            layers: vec![Vec::new()],
            config: json!({}),
            architecture: architecture.to_owned(),
        }
    }

    /// An image whose lowest layer is a plain tar archive, given by its absolute path.
    pub fn of_archive(archive: PathBuf) -> TestImage {
        TestImage {
            archive: Some(archive),
            ..TestImage::empty()
        }
    }

    /// Adds a file of root. Missing parents are created with mode 0755.
    #[must_use]
    pub fn file(self, path: &str, mode: u32, content: impl AsRef<[u8]>) -> TestImage {
        self.entry(path, EntryType::Regular, mode, content.as_ref())
    }

    /// Adds a directory of root.
    #[must_use]
    pub fn directory(self, path: &str, mode: u32) -> TestImage {
        self.entry(path, EntryType::Directory, mode, &[])
    }

    /// Adds a symbolic link.
    #[must_use]
    pub fn symlink(self, path: &str, target: &str) -> TestImage {
        self.entry(path, EntryType::Symlink, 0o777, target.as_bytes())
    }

    /// Deletes a path with a whiteout in a new layer.
    #[must_use]
    pub fn remove(self, path: &str) -> TestImage {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        let whiteout = format!("{parent}/.wh.{name}");
        self.new_layer().file(&whiteout, 0o644, "")
    }

    /// Starts another layer.
    #[must_use]
    pub fn new_layer(mut self) -> TestImage {
        self.layers.push(Vec::new());
        self
    }

    /// Sets keys of the OCI `config`, such as `Env` and `Cmd`.
    #[must_use]
    pub fn config(mut self, keys: Value) -> TestImage {
        if let (Value::Object(config), Value::Object(keys)) = (&mut self.config, keys) {
            config.extend(keys);
        }
        self
    }

    /// Declares the architecture, such as `arm64`.
    #[must_use]
    pub fn architecture(mut self, architecture: &str) -> TestImage {
        architecture.clone_into(&mut self.architecture);
        self
    }

    fn entry(mut self, path: &str, kind: EntryType, mode: u32, content: &[u8]) -> TestImage {
        let path = path.trim_matches('/');
        let is_known = |parent: &str| self.layers.iter().flatten().any(|e| e.path == parent);
        // In an archive, a parent may be a link, which a directory entry would replace.
        if let Some((parent, _)) = path.rsplit_once('/')
            && self.archive.is_none()
            && !is_known(parent)
        {
            self = self.directory(parent, 0o755);
        }
        let layer = self.layers.last_mut().expect("an image has a layer");
        layer.push(TestEntry {
            path: path.to_owned(),
            kind,
            mode,
            content: content.to_vec(),
        });
        self
    }

    /// Writes images as an OCI layout with one entry, which is an index if there are several.
    pub fn write_layout(images: &[&TestImage], folder: &Path) {
        let blobs = folder.join("blobs/sha256");
        fs::create_dir_all(&blobs).expect("a writable folder");
        let mut manifests: Vec<Value> = images.iter().map(|image| image.write(&blobs)).collect();
        let index = |manifests: &[Value]| {
            json!({ "schemaVersion": 2, "mediaType": INDEX, "manifests": manifests }).to_string()
        };
        if manifests.len() > 1 {
            manifests = vec![write_blob(&blobs, INDEX, index(&manifests).as_bytes())];
        }
        let version = json!({ "imageLayoutVersion": "1.0.0" }).to_string();
        for (name, text) in [("index.json", index(&manifests)), ("oci-layout", version)] {
            fs::write(folder.join(name), text).expect("a writable folder");
        }
    }

    /// Writes the image's blobs, and returns the descriptor of its manifest.
    fn write(&self, blobs: &Path) -> Value {
        let archive = self.archive.iter().map(|path| link_blob(blobs, path));
        let own = self.layers.iter().filter(|entries| !entries.is_empty());
        let own = own.map(|entries| write_blob(blobs, LAYER, &pack(entries)));
        let layers: Vec<Value> = archive.chain(own).collect();
        let contents: Vec<&Value> = layers.iter().map(|layer| &layer["digest"]).collect();
        let history = vec![json!({ "created": "2024-01-01T00:00:00Z" }); layers.len()];
        let config = json!({
            "created": "2024-01-01T00:00:00Z",
            "os": "linux",
            "architecture": self.architecture,
            "config": self.config,
            "rootfs": { "type": "layers", "diff_ids": contents },
            "history": history,
        });
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": write_blob(blobs, CONFIG, config.to_string().as_bytes()),
            "layers": layers,
        });
        let mut descriptor = write_blob(blobs, MANIFEST, manifest.to_string().as_bytes());
        descriptor["platform"] = json!({ "os": "linux", "architecture": self.architecture });
        descriptor
    }
}

fn pack(entries: &[TestEntry]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for entry in entries {
        let mut header = Header::new_gnu();
        header.set_entry_type(entry.kind);
        header.set_mode(entry.mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(MODIFIED);
        let added = if entry.kind.is_symlink() {
            header.set_size(0);
            let target = String::from_utf8_lossy(&entry.content);
            archive.append_link(&mut header, &entry.path, &*target)
        } else {
            header.set_size(entry.content.len() as u64);
            archive.append_data(&mut header, &entry.path, entry.content.as_slice())
        };
        added.expect("a valid path");
    }
    archive.into_inner().expect("memory can be written")
}

fn blob_path(blobs: &Path, digest: &str) -> PathBuf {
    blobs.join(digest::hex_digits(digest).expect("a digest of ours"))
}

fn write_blob(blobs: &Path, kind: &str, bytes: &[u8]) -> Value {
    let digest = digest::sha256_of(bytes);
    fs::write(blob_path(blobs, &digest), bytes).expect("a writable folder");
    json!({ "mediaType": kind, "digest": digest, "size": bytes.len() })
}

/// Adds a large layer without copying it.
fn link_blob(blobs: &Path, archive: &Path) -> Value {
    let file = File::open(archive).expect("the archive exists");
    let size = file.metadata().expect("the archive is a file").len();
    let digest = digest::of_stream(file).expect("the archive is readable");
    let path = blob_path(blobs, &digest);
    if !path.exists() {
        std::os::unix::fs::symlink(archive, path).expect("a writable folder");
    }
    json!({ "mediaType": LAYER, "digest": digest, "size": size })
}
