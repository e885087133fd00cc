//! The worker's disk cache: each layer chain's disk is built once, then patched.
//!
//! ```text
//! disks/<key>.raw    the disk of a chain: the key is the hash of everything its bytes depend on
//! disks/<key>.json   its metadata: address in the store, digest, packages
//! disks/<key>.tree   its chunk hashes, which speed up computing a child's digest
//! disks/<key>.undo   what its topmost layers have overwritten
//! disks/findings/    the packages in each layer, for SBOMs
//! ```
//!
//! A rebake [derives](derive) its disk from the previous version's: it undoes the layers that differ
//! and patches in its own. No whole disk is copied or hashed again, and an image needs one disk in
//! the cache. Rebuilt and patched disks are byte-identical (see [`oast_disk::image`]), unless a
//! large layer was [exchanged](exchange).
//!
//! The drawback: the image's name is its default hostname, so two images that share layers share no
//! disk. [`LruCache`] limits their total size.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, Digest, StoreError};
use oast_disk::image::{
    self, BootTools, DiskError, DiskOptions, DiskPurpose, Ext4Error, FileSystemMaker,
    IMAGE_INITRD_BYTES, ToolError,
};
use oast_disk::incremental_hash::{self, ChainingValues};
use oast_disk::layer::{BLOCK_BYTES, BaseDisk, BlockRanges, UnpackedLayer};
use oast_disk::lru::{CacheEntryKind, CachePin, LruCache};
use oast_guest_protocol::layout::CONTAINERS_DIR;
use oast_model::bake::{ENGINE_VERSION, SbomDigests};
use oast_model::pipeline::Arch;
use oast_model::time::Timestamp;
use oast_model::units::ByteSize;
use serde::{Deserialize, Serialize};

use super::cache::{CacheError, open_folder};
use super::sbom::{self, FindingCache};
use derive::KnownContent;
use exchange::{LargeLayers, may_exchange};

mod derive;
mod exchange;
mod history;

const MIB: u64 = 1 << 20;
/// Size of the root partition, unless the base is large.
const ROOT_MIN: u64 = 2048 * MIB;
/// The number of images for which an eviction is noticed.
const REMEMBERED_IMAGES_MAX: usize = 10_000;

/// Why a disk could not be built.
#[derive(Debug, thiserror::Error)]
pub enum MakeError {
    /// An error in the image itself.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A store error.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// An error from the file system tools.
    #[error(transparent)]
    Tool(#[from] ToolError),
    /// The bake was stopped.
    #[error("the disk is no longer needed")]
    Stopped,
    /// A local I/O error.
    #[error("cannot {doing} {path}")]
    Io {
        /// The failed operation.
        doing: &'static str,
        /// The affected path.
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
}

impl MakeError {
    /// Whether the user's recipe caused the error.
    pub fn is_user_error(&self) -> bool {
        matches!(
            self,
            MakeError::Disk(
                DiskError::NoKernel
                    | DiskError::RootSize { .. }
                    | DiskError::BootPartition { .. }
                    | DiskError::CommandLine { .. }
                    | DiskError::Apart { .. }
                    | DiskError::KeptFull { .. }
                    | DiskError::Ext4(Ext4Error::Full { .. })
            )
        )
    }
}

/// The metadata of a finished disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuiltDisk {
    /// Address of the raw disk.
    pub disk: Digest,
    /// Its length in bytes.
    pub size: u64,
    /// The blake3 hash of the whole disk.
    pub digest: Digest,
    /// Address of the package list.
    pub packages: Digest,
    /// The number of packages.
    pub package_count: u32,
    /// The SBOMs.
    pub bills: SbomDigests,
    /// The date of the SBOMs; absent in caches of earlier versions.
    #[serde(default)]
    pub created: Option<Timestamp>,
}

/// A disk in the store.
struct StoredDisk {
    blob: Digest,
    size: u64,
    /// The blake3 hash of the whole disk.
    digest: Digest,
}

/// The cache of disks.
#[derive(Debug)]
pub struct DiskCache {
    folder: Utf8PathBuf,
    store: ArtifactStore,
    lru: Arc<LruCache>,
    file_systems: FileSystemMaker,
    findings: FindingCache,
    /// The latest disk of each image, by the key of its base's disk.
    latest: Mutex<BTreeMap<Digest, Digest>>,
    large_layers: LargeLayers,
}

/// The inputs of a disk.
#[derive(Clone, Debug)]
pub struct DiskInputs {
    /// The layers, the base first.
    pub layers: Vec<UnpackedLayer>,
    /// The number of layers that the next bake probably shares. They get a disk of their own if a
    /// later layer is too large to be undone.
    pub anchor: usize,
    /// The size that the pipeline requests.
    pub size: Option<u64>,
    /// The source of its boot chain.
    pub boot: BootOrigin,
    /// How a boot chain that the engine builds starts the kernel.
    pub settings: BootSettings,
    /// The default hostname of instances.
    pub hostname: String,
    /// The name of its base, such as `debian-12`.
    pub base: String,
    /// The target architecture.
    pub arch: Arch,
    /// Indices of the layers that `copy` steps produced, each with the blob of its contents.
    pub copied: Vec<(usize, Digest)>,
    /// The layers' addresses in any order, to read files that this process cannot open.
    pub manifests: Vec<Digest>,
    /// The last layer changes only the dates of files.
    pub ends_with_dates: bool,
    /// The date of its SBOMs.
    pub created: Timestamp,
    /// Whether a pull request builds it. No other disk is derived from such a disk.
    pub is_pull_request: bool,
    /// The bakes with which it may exchange large layers, whose file names it can then retain. Without
    /// any, its bytes depend on these inputs alone.
    pub exchange_scope: Option<String>,
}

/// What the pipeline and the image's configuration say about the boot.
#[derive(Clone, Debug, Default)]
pub struct BootSettings {
    /// The kernel's arguments after the default ones.
    pub arguments: Vec<String>,
    /// See [`DiskOptions::uses_image_initrd`].
    pub uses_image_initrd: bool,
}

/// The source of a disk's boot chain.
#[derive(Clone, Debug)]
pub enum BootOrigin {
    /// The engine builds it from these programs.
    Made(BootTools),
    /// The base is a disk that already has one.
    Kept(BaseDisk),
}

impl DiskInputs {
    fn options(&self) -> DiskOptions {
        let mut arguments = vec![DiskOptions::default().kernel_args];
        arguments.extend_from_slice(&self.settings.arguments);
        DiskOptions {
            root_bytes: self.root_bytes(),
            hostname: self.hostname.clone(),
            kernel_args: arguments.join(" "),
            uses_image_initrd: self.settings.uses_image_initrd,
        }
    }

    /// Depends only on the base, the pipeline and the rough size of its containers and swap files, so
    /// that all disks of a chain have the same size.
    fn root_bytes(&self) -> u64 {
        if let Some(size) = self.size {
            // The requested disk size includes the boot partition and the partition tables.
            let boot = 66 * MIB + u64::from(self.settings.uses_image_initrd) * IMAGE_INITRD_BYTES;
            return size.saturating_sub(boot) / MIB * MIB;
        }
        let bytes = |layer: &UnpackedLayer| -> u64 {
            let sizes = layer.index.entries().iter().map(|entry| match entry.node {
                oast_disk::layer::LayerNode::File { size, .. } => size,
                _ => 0,
            });
            sizes.sum()
        };
        let base = self.layers.first().map_or(0, bytes);
        let is_moved = |layer: &&UnpackedLayer| layer.index.get(&CONTAINERS_DIR[1..]).is_some();
        let containers: u64 = self.layers.iter().filter(is_moved).map(bytes).sum();
        // Whole GiB, because a disk of another size must be built again.
        let room = containers * 3 / 2 / (1024 * MIB) * (1024 * MIB);
        // A later layer that changes such a file has it again.
        let files = self.layers.iter().flat_map(|layer| layer.index.allocated());
        let files: BTreeMap<&String, &BlockRanges> = files.collect();
        let blocks = files.into_values().flatten().map(|run| run.end - run.start);
        let swap = (blocks.sum::<u64>() * BLOCK_BYTES)
            .saturating_sub(256 * MIB)
            .next_multiple_of(1024 * MIB);
        ROOT_MIN.max((base * 2 + 1024 * MIB).next_multiple_of(256 * MIB)) + room + swap
    }
}

pub(super) fn io_error_at<'a>(
    doing: &'static str,
    path: &'a Utf8Path,
) -> impl FnOnce(io::Error) -> MakeError + 'a {
    move |err| MakeError::Io {
        doing,
        path: path.to_owned(),
        err,
    }
}

impl DiskCache {
    /// Opens the cache in `folder`.
    ///
    /// # Errors
    /// The directory cannot be created or emptied.
    pub fn open(
        folder: Utf8PathBuf,
        store: ArtifactStore,
        lru: Arc<LruCache>,
    ) -> Result<DiskCache, CacheError> {
        open_folder(&folder)?;
        let restored = lru.restore(CacheEntryKind::Disk, &folder);
        restored.map_err(|err| CacheError::Io {
            doing: "list",
            path: folder.clone(),
            err,
        })?;
        Ok(DiskCache {
            findings: FindingCache::new(folder.join("findings")),
            folder,
            store,
            lru,
            file_systems: FileSystemMaker::default(),
            latest: Mutex::default(),
            large_layers: LargeLayers::default(),
        })
    }

    /// The key for each prefix of the chain, from the lowest layer alone to all layers.
    fn keys(&self, chain: &DiskInputs) -> Result<Vec<Digest>, MakeError> {
        if chain.layers.is_empty() {
            return Err(DiskError::NoLayers.into());
        }
        let maker = DiskToolchain::of(&chain.boot, &self.file_systems)?;
        let counts = 1..=chain.layers.len();
        let first_large = (1..chain.layers.len()).find(|at| may_exchange(chain, *at));
        let key = |count: usize| {
            disk_key(
                chain,
                count,
                first_large.is_some_and(|at| at < count),
                &maker,
            )
        };
        Ok(counts.map(key).collect())
    }

    fn path(&self, key: Digest) -> Utf8PathBuf {
        self.folder.join(format!("{key}.raw"))
    }

    /// The cached file of the disk with this store address, if any, with a pin that keeps it.
    pub fn find_by_address(&self, disk: Digest) -> Option<(Utf8PathBuf, CachePin)> {
        let entries = fs::read_dir(&self.folder).ok()?;
        entries.flatten().find_map(|entry| {
            let path = Utf8PathBuf::from_path_buf(entry.path()).ok()?;
            (path.extension() == Some("json")).then_some(())?;
            let raw = path.with_extension("raw");
            let built_disk = read_metadata(&raw)?;
            if built_disk.disk != disk {
                return None;
            }
            let pin = self.lru.pin(&raw)?;
            Some((raw, pin))
        })
    }

    /// Builds the chain's disk and stores it durably. `say` receives progress messages. Blocks.
    ///
    /// # Errors
    /// See [`MakeError`].
    pub fn make(&self, chain: &DiskInputs, say: &dyn Fn(String)) -> Result<BuiltDisk, MakeError> {
        let keys = self.keys(chain)?;
        let path = &self.path(keys[keys.len() - 1]);
        let _kept = self.lru.pin(path);
        if let Some(built_disk) = self
            .cached_metadata(path)
            .filter(|_| has_expected_size(chain, path))
        {
            say("the disk for these layers is cached".to_owned());
            if built_disk.created == Some(chain.created) {
                return Ok(built_disk);
            }
            let stored = StoredDisk {
                blob: built_disk.disk,
                size: built_disk.size,
                digest: built_disk.digest,
            };
            let save = |store: &ArtifactStore| self.save_metadata(store, chain, path, stored, say);
            return self.store.put_together(save)?;
        }
        self.report_eviction(&keys, say);
        let (origin, known_content) = self.exchange_next_layer(chain, &keys, say).unzip();
        let origin = origin.or_else(|| self.find_origin(chain, &keys));
        let is_complete = origin.as_ref().is_some_and(|origin| origin.path == *path);
        let is_prepared = is_complete && known_content.is_none();
        let (_kept, known_content) =
            self.derive(chain, &keys, origin, known_content, DiskPurpose::Image, say)?;
        if is_prepared {
            ensure_bootable(chain, path)?;
        }
        // If the upload fails, the saved metadata names absent blobs and is ignored.
        let built_disk = self.store.put_together(|store| {
            let stored = Self::store_disk(store, path, known_content)?;
            self.save_metadata(store, chain, path, stored, say)
        })??;
        // The entry has grown by its metadata.
        let _grown = self.lru.put(CacheEntryKind::Disk, path);
        self.remember_latest(&keys);
        self.remember_large_layers(chain, &keys);
        Ok(built_disk)
    }

    /// Builds the chain's disk as a parent for other disks, unless a cached one leads to it. Blocks.
    ///
    /// # Errors
    /// See [`MakeError`].
    pub fn prepare(&self, chain: &DiskInputs) -> Result<(), MakeError> {
        let keys = self.keys(chain)?;
        let origin = self.find_origin(chain, &keys);
        if let Some(origin) = &origin {
            if origin.layers == keys.len() {
                return Ok(());
            }
            // It may be the previous disk, which is then not missing.
            self.latest().remove(&keys[0]);
        }
        let (_kept, known_content) =
            self.derive(chain, &keys, origin, None, DiskPurpose::Parent, &|_| {})?;
        Self::store_disk(&self.store, &self.path(keys[keys.len() - 1]), known_content).map(drop)
    }

    fn latest(&self) -> MutexGuard<'_, BTreeMap<Digest, Digest>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remember_latest(&self, keys: &[Digest]) {
        let mut latest = self.latest();
        if latest.len() >= REMEMBERED_IMAGES_MAX {
            latest.pop_first();
        }
        latest.insert(keys[0], keys[keys.len() - 1]);
    }

    /// Explains a slow rebake whose cause is the size of the cache.
    fn report_eviction(&self, keys: &[Digest], say: &dyn Fn(String)) {
        let previous = self.latest().remove(&keys[0]);
        if previous.is_some_and(|previous| !self.lru.has(&self.path(previous))) {
            say(format!(
                "warning: the worker's cache ({}) has evicted this image's previous disk, so the \
                 disk cannot be patched; raise `bake.layer_cache` in the worker's configuration, \
                 or free disk space",
                ByteSize::from_bytes(self.lru.limit())
            ));
        }
    }

    fn cached_metadata(&self, raw: &Utf8Path) -> Option<BuiltDisk> {
        let built_disk = read_metadata(raw)?;
        let BuiltDisk {
            disk,
            packages,
            bills: SbomDigests { cyclonedx, spdx },
            ..
        } = built_disk;
        let all = [disk, packages, cyclonedx, spdx];
        self.store.has_in_farm(&all).then_some(built_disk)
    }

    /// Puts a disk into the store and saves its chunk hashes next to it. For a patched disk, only
    /// the ranges written since its parent are read.
    fn store_disk(
        store: &ArtifactStore,
        path: &Utf8Path,
        known_content: KnownContent,
    ) -> Result<StoredDisk, MakeError> {
        let file = File::open(path).map_err(io_error_at("open", path))?;
        let size = file.metadata().map_err(io_error_at("read", path))?.len();
        let KnownContent { before, written } = known_content;
        let known_content = before.as_ref().and_then(|values| values.manifest(size));
        let stored = match known_content.zip(written) {
            Some((known_content, written)) => {
                store.put_changed_file(path, &known_content, &written)?
            }
            None => store.put_sparse_file(path)?,
        };
        let manifest = store.manifest(stored.blob)?;
        let hashed = incremental_hash::hash_file(&file, &manifest, before.as_ref());
        let (digest, values) = hashed.map_err(io_error_at("read", path))?;
        // This file is only an optimization, and a torn one is detected on read.
        let tree = path.with_extension("tree");
        fs::write(&tree, values.encode()).map_err(io_error_at("write", &tree))?;
        Ok(StoredDisk {
            blob: stored.blob,
            size,
            digest,
        })
    }

    /// Saves a finished disk's metadata.
    fn save_metadata(
        &self,
        store: &ArtifactStore,
        chain: &DiskInputs,
        path: &Utf8Path,
        stored: StoredDisk,
        say: &dyn Fn(String),
    ) -> Result<BuiltDisk, MakeError> {
        let sbom = sbom::of_layers(store, &self.findings, chain, stored.digest)?;
        sbom.warnings.into_iter().for_each(say);
        let built_disk = BuiltDisk {
            disk: stored.blob,
            size: stored.size,
            digest: stored.digest,
            packages: sbom.packages,
            package_count: sbom.count,
            bills: sbom.bills,
            created: Some(chain.created),
        };
        // Like the hashes, this file need not be durable.
        let json = path.with_extension("json");
        let text = serde_json::to_vec(&built_disk).expect("a record has text keys only");
        fs::write(&json, text).map_err(io_error_at("write", &json))?;
        Ok(built_disk)
    }
}

/// The length of every disk of a chain whose base is a disk.
fn kept_bytes(chain: &DiskInputs, base: &BaseDisk) -> u64 {
    let longer = chain.size.filter(|size| *size > base.size);
    longer.map_or(base.size, |size| size / MIB * MIB)
}

/// Whether a cached disk has the chain's expected length. Only disks that the engine built have
/// their length checked on use.
fn has_expected_size(chain: &DiskInputs, path: &Utf8Path) -> bool {
    match &chain.boot {
        BootOrigin::Made(_) => true,
        BootOrigin::Kept(base) => {
            fs::metadata(path).is_ok_and(|found| found.len() == kept_bytes(chain, base))
        }
    }
}

/// Ensures that a cached disk is bootable. It may have been built only as a parent for other disks,
/// which are checked separately.
fn ensure_bootable(chain: &DiskInputs, path: &Utf8Path) -> Result<(), MakeError> {
    if let BootOrigin::Made(tools) = &chain.boot
        && image::check_disk(path).is_err()
    {
        let options = chain.options();
        image::build_disk(&chain.layers, tools, &options, DiskPurpose::Image, path)?;
    }
    Ok(())
}

/// The local tools that build disks. Different tools produce different bytes from the same layers.
struct DiskToolchain {
    boot: Vec<Digest>,
    file_system: String,
}

impl DiskToolchain {
    fn of(boot: &BootOrigin, file_systems: &FileSystemMaker) -> Result<DiskToolchain, MakeError> {
        let unread = |(path, err)| io_error_at("read", path)(err);
        Ok(DiskToolchain {
            boot: match boot {
                BootOrigin::Made(tools) => tools.hashes().map_err(unread)?,
                BootOrigin::Kept(base) => vec![base.blob],
            },
            file_system: file_systems.version()?,
        })
    }
}

/// The hash of everything that determines the bytes and metadata of the disk for the chain's
/// `count` lowest layers.
fn disk_key(
    chain: &DiskInputs,
    count: usize,
    may_be_exchanged: bool,
    maker: &DiskToolchain,
) -> Digest {
    // Destructure the inputs, so that a new field cannot be forgotten here.
    let DiskInputs {
        layers,
        anchor: _,   // Where one begins changes nothing of what comes out.
        size: _,     // In the options.
        boot: _,     // In the maker.
        hostname: _, // In the options.
        settings: _, // In the options.
        base,
        arch,
        copied,
        manifests: _,       // Another way to the same layers.
        ends_with_dates: _, // In that layer's key.
        created: _,         // Only in the SBOMs, which are written again if it differs.
        is_pull_request,
        exchange_scope,
    } = chain;
    let DiskOptions {
        root_bytes,
        hostname,
        kernel_args,
        uses_image_initrd,
    } = chain.options();
    let mut hasher = blake3::Hasher::new();
    let mut field = |bytes: &[u8]| {
        hasher.update(&(bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
    };
    field(b"oast disk key 4");
    field(&ENGINE_VERSION.to_le_bytes());
    field(env!("CARGO_PKG_VERSION").as_bytes());
    maker.boot.iter().for_each(|part| field(part.as_bytes()));
    field(maker.file_system.as_bytes());
    field(&root_bytes.to_le_bytes());
    field(hostname.as_bytes());
    field(kernel_args.as_bytes());
    field(&[u8::from(uses_image_initrd)]);
    field(base.as_bytes());
    field(arch.as_str().as_bytes());
    if let Some(scope) = exchange_scope.as_ref().filter(|_| may_be_exchanged) {
        field(scope.as_bytes());
    }
    if *is_pull_request {
        field(b"of a pull request");
    }
    for (place, layer) in layers[..count].iter().enumerate() {
        // The first layer's key is part of every identifier on the disk.
        field(layer.key.as_bytes());
        field(layer.content.as_bytes());
        field(&[u8::from(copied.iter().any(|(copy, _)| *copy == place))]);
    }
    Digest::from_bytes(*hasher.finalize().as_bytes())
}

fn read_metadata(raw: &Utf8Path) -> Option<BuiltDisk> {
    serde_json::from_slice(&fs::read(raw.with_extension("json")).ok()?).ok()
}

fn read_values(raw: &Utf8Path) -> Option<ChainingValues> {
    ChainingValues::decode(&fs::read(raw.with_extension("tree")).ok()?)
}

#[cfg(test)]
mod tests;
