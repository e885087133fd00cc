//! Builds and patches disks. Start at [`build_disk`] and [`patch_disk`].

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::Digest;
use oast_daemon::staging::StagedPath;
use oast_disk_format::command_line;
use oast_disk_format::gpt::{self, GptPartition, Guid};
use oast_disk_format::packages::{ImagePackage, installed_packages};
use oast_disk_format::uki::UkiError;

use super::boot::{self, BootParts, BootTools};
use super::check::{CheckError, check_disk};
use super::defaults::{self, FSTAB};
use super::esp;
use super::ext4::{self, Ext4Error, PartitionLocation};
use super::initrd::settings::{self, ModuleSettings};
use super::initrd::{self, InitrdError, KernelModules};
use super::merged::MergedTree;
use super::undo::DiskChanges;
use crate::layer::{LayerIndex, LayerNode, UnpackedLayer};

const MIB: u64 = 1 << 20;
/// The minimum root size, which leaves room for the journal and the tables.
pub const MIN_ROOT_BYTES: u64 = 64 << 20;
const LABEL: &str = "root";
const ESP_START: u64 = MIB;
/// What the boot partition grows by for an initrd of the image, which has drivers for all hardware.
pub const IMAGE_INITRD_BYTES: u64 = 192 << 20;
/// The locations of kernels and their modules, with and without a merged /usr.
const BOOT: &str = "boot";
const MODULES: [&str; 2] = ["usr/lib/modules", "lib/modules"];
/// The second is often a link to the first.
const OS_RELEASE: [&str; 2] = ["usr/lib/os-release", "etc/os-release"];
/// Boot files are read into memory. A larger file is not a kernel.
const MAX_BOOT_FILE_BYTES: u64 = 256 << 20;

/// Disk settings that do not come from the layers.
#[derive(Debug, Clone)]
pub struct DiskOptions {
    /// Size of the root partition, a multiple of 1 MiB. It grows to fill its disk at first boot.
    pub root_bytes: u64,
    /// The default hostname of an instance.
    pub hostname: String,
    /// Kernel arguments after `root=UUID=…`. The kernel writes to the first console, and the last
    /// is `/dev/console`.
    pub kernel_args: String,
    /// Boots with the initrd that initramfs-tools generated in the image, if its kernel has one.
    pub uses_image_initrd: bool,
}

impl Default for DiskOptions {
    fn default() -> Self {
        Self {
            root_bytes: 2 << 30,
            hostname: "instance".to_owned(),
            kernel_args: "rw console=tty0 console=ttyS0,115200n8 net.ifnames=0 panic=30".to_owned(),
            uses_image_initrd: false,
        }
    }
}

/// Describes a built disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskInfo {
    pub disk_bytes: u64,
    pub root_uuid: String,
    /// Release of the kernel that boots.
    pub kernel: String,
    pub packages: Vec<ImagePackage>,
}

/// The purpose of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskPurpose {
    /// The disk will be booted.
    Image,
    /// The disk will be patched first. It is not checked and need not have its boot files.
    Parent,
}

/// The disk that another disk is derived from.
#[derive(Clone, Copy)]
pub struct ParentDisk<'a> {
    pub path: &'a Utf8Path,
    /// How many layers of the chain it has.
    pub layers: usize,
    /// Gives the second path, which must not exist, the bytes of the first with that many layers.
    pub copy: &'a dyn Fn(&Utf8Path, &Utf8Path) -> io::Result<()>,
}

impl std::fmt::Debug for ParentDisk<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ParentDisk").field(&self.path).finish()
    }
}

/// The result of patching a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PatchedDisk {
    pub info: DiskInfo,
    pub changes: DiskChanges,
}

/// Why a disk could not be built. No file is left at the output path.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("a disk must have at least one layer")]
    NoLayers,
    #[error(
        "the image has no kernel (/boot/vmlinuz-*); add one to `bake.packages`, such as linux-image-cloud-amd64, and do not remove it in a step"
    )]
    NoKernel,
    #[error(
        "cannot create a root partition of {bytes} bytes; the size must be a multiple of \
         1 MiB and at least {}",
        MIN_ROOT_BYTES / MIB
    )]
    RootSize { bytes: u64 },
    #[error(
        "the kernel, its modules and the loader need {need} bytes, but the boot partition of this \
         image has only {have}; change the base so that the disk is rebuilt"
    )]
    BootPartition { need: u64, have: u64 },
    #[error(
        "/{path} is on a separate partition, mounted on /{folder}: a step can change only the root partition of a base disk"
    )]
    Apart { path: String, folder: String },
    #[error(
        "the root file system of the base disk ({mib} MiB) is full; enlarge it in the base disk"
    )]
    KeptFull { mib: u64 },
    #[error(
        "the kernel command line is {bytes} bytes, but the limit is {}; shorten \
         `bake.disk.kernelArgs` or the image's GRUB settings",
        command_line::BYTES_MAX
    )]
    CommandLine { bytes: usize },
    #[error("cannot build the initrd")]
    Initrd(#[from] InitrdError),
    #[error("cannot build a boot loader from {stub}")]
    Uki {
        stub: Utf8PathBuf,
        #[source]
        err: UkiError,
    },
    #[error(transparent)]
    Ext4(#[from] Ext4Error),
    #[error(transparent)]
    Check(#[from] CheckError),
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
}

impl DiskError {
    /// Whether a later layer can supply the missing boot file: a kernel, or its module list, which
    /// is generated when the kernel is configured.
    fn may_come_later(&self) -> bool {
        matches!(
            self,
            DiskError::NoKernel | DiskError::Initrd(InitrdError::NoIndex(..))
        )
    }
}

pub(super) fn io_at<'a>(
    action: &'static str,
    path: &'a Utf8Path,
) -> impl Fn(io::Error) -> DiskError + Copy + 'a {
    move |err| DiskError::Io {
        action,
        path: path.to_owned(),
        err,
    }
}

/// Builds the disk of a chain of layers at `out`, replacing any existing file.
pub fn build_disk(
    layers: &[UnpackedLayer],
    tools: &BootTools,
    options: &DiskOptions,
    purpose: DiskPurpose,
    out: &Utf8Path,
) -> Result<DiskInfo, DiskError> {
    let chain = LayerChain::new(layers, options)?;
    if options.root_bytes < MIN_ROOT_BYTES || !options.root_bytes.is_multiple_of(MIB) {
        return Err(DiskError::RootSize {
            bytes: options.root_bytes,
        });
    }
    let checking = |partial: &Utf8Path| match purpose {
        DiskPurpose::Image => check_disk(partial).map(drop),
        DiskPurpose::Parent => Ok(()),
    };
    let making = |partial: &Utf8Path| {
        // Layer by layer, never merged first: patching an older disk must give the same bytes.
        let mut merged = MergedTree::default();
        let mut layout = None;
        let mut boot = None;
        for (at, layer) in chain.layers.iter().enumerate() {
            let changes = merged.apply(at, &layer.index);
            // The defaults and the first layer together create the file system.
            let place = match layout {
                Some(DiskLayout { root, len, .. }) => PartitionLocation {
                    disk: partial,
                    offset: root,
                    len,
                },
                None => {
                    let (new_layout, files) = chain.new_disk(tools, options, partial)?;
                    boot = files;
                    let place = PartitionLocation {
                        disk: partial,
                        offset: new_layout.root,
                        len: new_layout.len,
                    };
                    ext4::format(place, &chain.root_uuid, LABEL)?;
                    layout = Some(new_layout);
                    place
                }
            };
            // mke2fs has already created `/` and `lost+found`.
            let changes: Vec<_> = changes
                .into_iter()
                .filter(|change| !made_by_mke2fs(at, change))
                .collect();
            ext4::apply_changes(place, &changes, &layer.index, &layer.root)?;
        }
        let Some(layout) = layout else {
            return Err(DiskError::NoLayers);
        };
        // Reuse the first layer's boot files, unless a later layer changes the kernel.
        let boot = match boot.filter(|_| !chain.layers.iter().skip(2).any(touches_boot)) {
            Some(files) => Ok(files),
            None => chain.boot_files(tools, options, &merged),
        };
        match boot {
            Err(err) if purpose == DiskPurpose::Parent && err.may_come_later() => {}
            boot => chain.write_boot(boot?, partial, layout.esp)?,
        }
        Ok(chain.info(&merged, layout.disk))
    };
    finish_with(out, making, checking)
}

impl ParentDisk<'_> {
    /// The boot and root partitions in a copy of this disk.
    pub(super) fn partitions(
        &self,
        copy: &File,
        len: u64,
    ) -> Result<[gpt::GptEntry; 2], CheckError> {
        let bad = |what| CheckError::Bad {
            path: self.path.to_owned(),
            what,
        };
        let partitions = gpt::read_table(copy, len, false).map_err(bad)?;
        let pair = partitions.try_into();
        pair.map_err(|_| bad("it does not have the two expected partitions".to_owned()))
    }
}

/// Builds and checks the disk of a chain by patching the disk of its lower layers. `out` must not
/// exist.
///
/// `options` and `tools` must be those of the parent.
pub fn patch_disk(
    parent: ParentDisk<'_>,
    layers: &[UnpackedLayer],
    tools: &BootTools,
    options: &DiskOptions,
    out: &Utf8Path,
) -> Result<PatchedDisk, DiskError> {
    let chain = LayerChain::new(layers, options)?;
    write_then_rename(out, |partial| {
        (parent.copy)(parent.path, partial).map_err(io_at("copy the disk to", partial))?;
        let disk = File::options()
            .read(true)
            .write(true)
            .open(partial)
            .map_err(io_at("open", partial))?;
        let len = disk.metadata().map_err(io_at("open", partial))?.len() / MIB * MIB;
        // Drop a VHD parent's footer. The new disk gets its own.
        disk.set_len(len).map_err(io_at("truncate", partial))?;
        let [boot, root] = parent.partitions(&disk, len)?;
        let mut start = [0; 512];
        disk.read_exact_at(&mut start, boot.start)
            .map_err(io_at("read", partial))?;
        let is_blank = start == [0; 512];
        drop(disk);

        let place = PartitionLocation {
            disk: partial,
            offset: root.start,
            len: root.len,
        };
        let mut merged = MergedTree::default();
        let mut disk_changes = DiskChanges::NONE;
        // The defaults are the lowest layer of every disk.
        let (below, above) = chain.layers.split_at(parent.layers + 1);
        for (at, layer) in below.iter().enumerate() {
            merged.apply(at, &layer.index);
        }
        for (at, layer) in above.iter().enumerate() {
            let changes = merged.apply(below.len() + at, &layer.index);
            disk_changes.push(ext4::change_recorded(
                place,
                &changes,
                &layer.index,
                &layer.root,
            )?);
            // The boot partition is not recorded.
            if touches_boot(layer) {
                disk_changes.undo.clear();
            }
        }
        if above.iter().any(touches_boot) || is_blank {
            let files = chain.boot_files(tools, options, &merged)?;
            chain.write_boot(files, partial, (boot.start, boot.len))?;
            if let Some(written_ranges) = &mut disk_changes.written {
                written_ranges.push(boot.start..boot.start + boot.len);
            }
        }
        Ok(PatchedDisk {
            info: chain.info(&merged, len),
            changes: disk_changes,
        })
    })
}

/// Whether a layer may change the inputs of the boot partition.
pub fn touches_boot(layer: &UnpackedLayer) -> bool {
    index_touches_boot(&layer.index)
}

pub(super) fn index_touches_boot(index: &LayerIndex) -> bool {
    let boot = |path: &str| {
        path.starts_with("boot/vmlinuz-")
            || path == BOOT
            || MODULES.iter().any(|folder| path.starts_with(folder))
            || path == "etc/os-release"
            || path == "usr/lib/os-release"
            || path.starts_with(settings::GENERATED)
            || settings::SOURCES
                .iter()
                .any(|(source, _)| is_within(path, source) || is_within(source, path))
    };
    index.entries().iter().any(|entry| {
        boot(&entry.path) && !(matches!(entry.node, LayerNode::Folder { opaque: false }))
    })
}

fn is_within(path: &str, folder: &str) -> bool {
    let rest = path.strip_prefix(folder);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn made_by_mke2fs(layer: usize, change: &super::merged::TreeChange<'_>) -> bool {
    matches!(change, super::merged::TreeChange::Create(entry) if layer == 0 && matches!(entry.path.as_str(), "" | "lost+found"))
}

/// Runs `work` on a partial file, and renames the file once it is complete and checked.
pub(super) fn write_then_rename<T>(
    out: &Utf8Path,
    work: impl FnOnce(&Utf8Path) -> Result<T, DiskError>,
) -> Result<T, DiskError> {
    finish_with(out, work, |partial| check_disk(partial).map(drop))
}

/// Like [`write_then_rename`], with a custom check.
pub(super) fn finish_with<T>(
    out: &Utf8Path,
    work: impl FnOnce(&Utf8Path) -> Result<T, DiskError>,
    check: impl FnOnce(&Utf8Path) -> Result<(), CheckError>,
) -> Result<T, DiskError> {
    let draft = StagedPath::of(out);
    let info = work(draft.path())?;
    let mut whole = draft.verify(check)?;
    whole.place().map_err(io_at("rename to", out))?;
    Ok(info)
}

/// The layout of a new disk.
#[derive(Debug, Clone, Copy)]
struct DiskLayout {
    esp: (u64, u64),
    root: u64,
    len: u64,
    disk: u64,
}

fn total_file_bytes(files: &boot::BootFiles) -> u64 {
    files.iter().map(|(_, file)| file.len() as u64).sum()
}

pub(super) struct LayerChain {
    /// The defaults, then the image's layers.
    pub layers: Vec<UnpackedLayer>,
    key: Digest,
    root_uuid: String,
    _defaults: tempfile::TempDir,
}

impl LayerChain {
    pub fn new(layers: &[UnpackedLayer], options: &DiskOptions) -> Result<Self, DiskError> {
        let key = layers.first().ok_or(DiskError::NoLayers)?.key;
        let root_uuid = defaults::root_uuid(key);
        let place = Utf8Path::new("the temporary directory");
        let folder = tempfile::tempdir().map_err(io_at("create", place))?;
        let root = Utf8Path::from_path(folder.path())
            .ok_or_else(|| io_at("use", place)(io::Error::other("its name is not UTF-8")))?;
        let defaults = defaults::write_defaults_layer(root, &root_uuid, &options.hostname)
            .map_err(io_at("write", root))?;
        let mut layers: Vec<_> = std::iter::once(defaults)
            .chain(layers.iter().cloned())
            .collect();
        drop_empty_fstab(&mut layers[1]).map_err(io_at("read", Utf8Path::new(FSTAB)))?;
        Ok(Self {
            layers,
            key,
            root_uuid,
            _defaults: folder,
        })
    }

    /// Creates the disk file with its partition table, and returns the boot files of the first two
    /// layers. Sizes depend only on those layers and the options.
    fn new_disk(
        &self,
        tools: &BootTools,
        options: &DiskOptions,
        path: &Utf8Path,
    ) -> Result<(DiskLayout, Option<boot::BootFiles>), DiskError> {
        let mut first = MergedTree::default();
        for (at, layer) in self.layers.iter().take(2).enumerate() {
            first.apply(at, &layer.index);
        }
        let boot = match self.boot_files(tools, options, &first) {
            Ok(files) => Some(files),
            Err(err) if err.may_come_later() => None,
            Err(err) => return Err(err),
        };
        // An initrd is about half as large as its kernel. Without a kernel, the minimum partition
        // size applies.
        let files = match &boot {
            Some(files) => total_file_bytes(files),
            None => kernel_bytes(&first) * 3 / 2,
        };
        // Room for a larger kernel in a later layer.
        let least = esp::MIN_BYTES + u64::from(options.uses_image_initrd) * IMAGE_INITRD_BYTES;
        let esp_len = least.max((files * 3).next_multiple_of(MIB));
        let root = ESP_START + esp_len;
        let len = options.root_bytes;
        let disk = (root + len + gpt::TAIL_BYTES).next_multiple_of(MIB);
        let file = File::create_new(path).map_err(io_at("create", path))?;
        file.set_len(disk).map_err(io_at("create", path))?;
        let id = |purpose| Guid::derived(self.key, purpose);
        let partitions = [
            GptPartition {
                kind: gpt::TYPE_ESP,
                id: id("boot partition"),
                name: "esp",
                start: ESP_START,
                len: esp_len,
            },
            GptPartition {
                kind: gpt::TYPE_ROOT_X86_64,
                id: id("root partition"),
                name: "root",
                start: root,
                len,
            },
        ];
        gpt::write_tables(&file, disk, id("disk"), &partitions).map_err(io_at("write", path))?;
        let layout = DiskLayout {
            esp: (ESP_START, esp_len),
            root,
            len,
            disk,
        };
        Ok((layout, boot))
    }

    fn write_boot(
        &self,
        files: boot::BootFiles,
        disk: &Utf8Path,
        (start, len): (u64, u64),
    ) -> Result<(), DiskError> {
        // FAT tables and the clusters' rounding take a few percent.
        let need = total_file_bytes(&files) + total_file_bytes(&files) / 16 + (4 << 20);
        if need > len {
            return Err(DiskError::BootPartition { need, have: len });
        }
        let file = File::options()
            .read(true)
            .write(true)
            .open(disk)
            .map_err(io_at("open", disk))?;
        let volume: [u8; 4] = self.key.as_bytes()[..4]
            .try_into()
            .expect("a digest has 32 bytes");
        esp::write_file_system(&file, start, len, u32::from_le_bytes(volume), files)
            .map_err(io_at("write", disk))
    }

    /// The files of the boot partition.
    fn boot_files(
        &self,
        tools: &BootTools,
        options: &DiskOptions,
        merged: &MergedTree<'_>,
    ) -> Result<boot::BootFiles, DiskError> {
        let release = kernel_release(merged).ok_or(DiskError::NoKernel)?;
        let kernel = self
            .read(merged, &format!("{BOOT}/vmlinuz-{release}"))
            .and_then(|kernel| kernel.ok_or_else(|| io::ErrorKind::NotFound.into()))
            .map_err(io_at("read the kernel", Utf8Path::new(BOOT)))?;
        let read = |name: &str| {
            for folder in MODULES {
                if let Some(file) = self.read(merged, &format!("{folder}/{release}/{name}"))? {
                    return Ok(Some(file));
                }
            }
            Ok(None)
        };
        let generated = format!("{}{release}", settings::GENERATED);
        let own = options
            .uses_image_initrd
            .then(|| self.read(merged, &generated));
        let own = own
            .transpose()
            .map_err(io_at("read", Utf8Path::new(&generated)))?;
        let ram_disk = match own.flatten() {
            Some(own) => own,
            None => {
                let busybox = fs::read(&tools.busybox).map_err(io_at("read", &tools.busybox))?;
                let modules = KernelModules {
                    release: &release,
                    read: &read,
                };
                initrd::build(&busybox, &modules, &self.module_settings(merged)?)?
            }
        };
        let arguments = format!("root=UUID={} {}", self.root_uuid, options.kernel_args);
        if arguments.len() > command_line::BYTES_MAX {
            return Err(DiskError::CommandLine {
                bytes: arguments.len(),
            });
        }
        let mut os_release = None;
        for path in OS_RELEASE {
            let content = self.read(merged, path);
            os_release = os_release.or(content.map_err(io_at("read", Utf8Path::new(path)))?);
        }
        let parts = BootParts {
            release: &release,
            kernel,
            ram_disk,
            command_line: &arguments,
            os_release: os_release.as_deref().unwrap_or(b"ID=linux\n"),
        };
        boot::boot_files(&tools.loader, parts)
    }

    fn module_settings(&self, merged: &MergedTree<'_>) -> Result<ModuleSettings, DiskError> {
        let mut settings = ModuleSettings::default();
        for (source, format) in settings::SOURCES {
            let inside = merged.inside(source).map(|(path, ..)| path);
            for path in inside.chain([source]) {
                let text = self
                    .read(merged, path)
                    .map_err(io_at("read", Utf8Path::new(path)))?;
                settings.read(
                    path,
                    format,
                    &String::from_utf8_lossy(&text.unwrap_or_default()),
                );
            }
        }
        Ok(settings)
    }

    /// Reads a regular file of the merged view. Links are not followed, because only package files
    /// are read here.
    fn read(&self, merged: &MergedTree<'_>, path: &str) -> io::Result<Option<Vec<u8>>> {
        match merged.get(path) {
            Some((layer, entry)) => match self.layers[layer].index.inode(entry).node {
                LayerNode::File { size, .. } if size <= MAX_BOOT_FILE_BYTES => {
                    fs::read(self.layers[layer].root.join(path)).map(Some)
                }
                _ => Ok(None),
            },
            None => Ok(None),
        }
    }

    fn info(&self, merged: &MergedTree<'_>, disk_bytes: u64) -> DiskInfo {
        let status = self
            .read(merged, "var/lib/dpkg/status")
            .ok()
            .flatten()
            .unwrap_or_default();
        DiskInfo {
            disk_bytes,
            root_uuid: self.root_uuid.clone(),
            kernel: kernel_release(merged).unwrap_or_default(),
            packages: installed_packages(&String::from_utf8_lossy(&status)),
        }
    }
}

/// Lets the default fstab show through an empty one.
fn drop_empty_fstab(base: &mut UnpackedLayer) -> io::Result<()> {
    if defaults::has_empty_fstab(base)? {
        base.index = base.index.filtered(|path| path != FSTAB).into();
    }
    Ok(())
}

/// The newest kernel's release, comparing numbers as numbers.
fn kernel_release(merged: &MergedTree<'_>) -> Option<String> {
    merged
        .inside(BOOT)
        .filter_map(|(path, _, entry)| {
            let release = path.strip_prefix("boot/vmlinuz-")?;
            matches!(entry.node, LayerNode::File { .. }).then_some(release)
        })
        .max_by_key(|release| version_key(release))
        .map(str::to_owned)
}

/// The size of the kernel that would boot, or 0 if there is none.
fn kernel_bytes(merged: &MergedTree<'_>) -> u64 {
    let kernel =
        kernel_release(merged).and_then(|release| merged.get(&format!("{BOOT}/vmlinuz-{release}")));
    match kernel {
        Some((_, entry)) => match entry.node {
            LayerNode::File { size, .. } => size,
            _ => 0,
        },
        None => 0,
    }
}

/// Orders kernel releases, comparing numbers as numbers.
pub fn version_key(release: &str) -> Vec<(u64, String)> {
    release
        .split(|c: char| !c.is_ascii_alphanumeric())
        .map(|part| {
            let digits = part.len() - part.trim_start_matches(|c: char| c.is_ascii_digit()).len();
            (
                part[..digits].parse().unwrap_or(0),
                part[digits..].to_owned(),
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_releases_compare_as_numbers() {
        assert!(version_key("6.1.0-56-cloud-amd64") > version_key("6.1.0-9-cloud-amd64"));
        assert!(version_key("6.12.1") > version_key("6.1.100"));
    }
}
