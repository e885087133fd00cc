//! Reads a disk image file: its format, partitions, boot partition and file systems.

mod volumes;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::sync::Arc;

use camino::{Utf8Path, Utf8PathBuf};
use oast_types::vhd as footer;

use super::ext4::{Ext4ReadError, Ext4Reader, Inode, InodeKind};
use crate::bytes::DiskBytes;
use crate::gpt::{self, Guid};

const MIB: u64 = 1 << 20;
const SECTOR: u64 = 512;
/// A larger boot partition is not read.
const ESP_MAX: u64 = 1 << 30;
/// Maximum number of files and directories in a boot partition.
const ESP_FILES_MAX: usize = 10_000;
const ESP_DEPTH_MAX: usize = 16;
/// Maximum size of a text file read from an image.
const TEXT_MAX: u64 = 32 << 20;

/// A Linux file system without a special purpose.
const TYPE_LINUX: Guid = Guid::new(0x0fc6_3daf_8483_4772_8e79_3d69_d847_7de4);
/// A separate partition for kernels and boot loaders.
const TYPE_BOOT: Guid = Guid::new(0xbc13_c2ff_59e6_4262_a352_b275_fd6f_7172);
/// Swap.
const TYPE_SWAP: Guid = Guid::new(0x0657_fd6d_a4ab_43c4_84e5_0933_c84b_4f4f);
/// The partition that holds GRUB's core for BIOS boot.
const TYPE_BIOS: Guid = Guid::new(0x2168_6148_6449_6e6f_744e_6565_6445_4649);

/// Why a file cannot be inspected as a disk image.
#[derive(Debug, thiserror::Error)]
pub enum DiskOpenError {
    /// An I/O error on the host.
    #[error("read {path}")]
    Io {
        /// The file.
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
    /// The image format is unsupported.
    #[error(
        "{path} is a {form}, which cannot be inspected; to convert it to a raw disk, run \
         `qemu-img convert -O raw {path} disk.raw`"
    )]
    Form {
        /// The file.
        path: Utf8PathBuf,
        /// The detected format.
        form: &'static str,
    },
    /// The file is too short to be a disk.
    #[error("{path} is too small to be a disk ({len} bytes)")]
    Short {
        /// The file.
        path: Utf8PathBuf,
        /// The file's length.
        len: u64,
    },
}

/// The footer in the last 512 bytes of a VHD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VhdFooter {
    /// The disk type; 2 is a fixed disk.
    pub kind: u32,
    /// The disk's length.
    pub size: u64,
    /// Whether its checksum is valid.
    pub sound: bool,
}

/// The partition table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartitionTable {
    /// A GPT.
    Gpt {
        /// Its partitions.
        partitions: Vec<DiskPartition>,
        /// The problem with the backup table, if any.
        backup: Option<String>,
    },
    /// A legacy MBR table.
    Mbr {
        /// Its primary partitions.
        partitions: Vec<DiskPartition>,
    },
    /// No readable table.
    None {
        /// The reason.
        why: String,
    },
}

/// The purpose of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionPurpose {
    /// The EFI system partition.
    Esp,
    /// GRUB for BIOS.
    Bios,
    /// Kernels.
    Boot,
    /// The root, by its type.
    Root,
    /// Some Linux file system.
    Linux,
    /// Swap.
    Swap,
    /// Anything else.
    Other,
}

/// One partition, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskPartition {
    /// Its purpose.
    pub purpose: PartitionPurpose,
    /// Its start offset.
    pub start: u64,
    /// Its length.
    pub len: u64,
}

impl PartitionTable {
    /// All of its partitions.
    pub fn partitions(&self) -> &[DiskPartition] {
        match self {
            PartitionTable::Gpt { partitions, .. } | PartitionTable::Mbr { partitions } => {
                partitions
            }
            PartitionTable::None { .. } => &[],
        }
    }
}

/// A disk image.
#[derive(Debug)]
pub struct DiskReader {
    /// The file.
    pub path: Utf8PathBuf,
    /// The file's length.
    pub file_len: u64,
    /// The disk's length, excluding any footer.
    pub len: u64,
    /// The footer, if the image is a VHD.
    pub footer: Option<VhdFooter>,
    /// Its partitions.
    pub table: PartitionTable,
    /// The root file system, or why it cannot be read.
    pub root: Result<Ext4Reader, String>,
    boot: Option<Ext4Reader>,
    esp: Result<EspReader, String>,
}

impl DiskReader {
    /// Opens an image.
    ///
    /// # Errors
    /// [`DiskOpenError`]. Problems with the disk's contents are not errors here.
    pub fn open(path: &Utf8Path) -> Result<DiskReader, DiskOpenError> {
        let failed = |err| DiskOpenError::Io {
            path: path.to_owned(),
            err,
        };
        let file = File::open(path).map_err(failed)?;
        let file_len = file.metadata().map_err(failed)?.len();
        let file: DiskSource = Arc::new(file);
        if file_len < 4 * SECTOR {
            return Err(DiskOpenError::Short {
                path: path.to_owned(),
                len: file_len,
            });
        }
        let mut head = [0; 8];
        file.fill(&mut head, 0).map_err(failed)?;
        let footer = read_footer(&file, file_len).map_err(failed)?;
        let form = match &head {
            [b'Q', b'F', b'I', 0xfb, ..] => Some("qcow2 image"),
            b"vhdxfile" => Some("VHDX image"),
            [b'K', b'D', b'M', b'V', ..] => Some("VMDK image"),
            b"conectix" => Some("dynamic VHD"),
            _ => None,
        };
        if let Some(form) = form {
            return Err(DiskOpenError::Form {
                path: path.to_owned(),
                form,
            });
        }
        let len = file_len - if footer.is_some() { SECTOR } else { 0 };
        Ok(DiskReader {
            file_len,
            footer,
            ..DiskReader::of_source(path, &file, len)
        })
    }

    /// Opens a raw disk that need not be a local file. Findings call it `name`.
    pub fn of_source(name: &Utf8Path, source: &DiskSource, len: u64) -> DiskReader {
        let mut reader = DiskReader::without_esp(name, source, len);
        reader.esp = EspReader::read(source, &reader.table);
        reader
    }

    /// Like [`DiskReader::of_source`], but skips the boot partition, which is read as a whole.
    pub fn without_esp(name: &Utf8Path, source: &DiskSource, len: u64) -> DiskReader {
        let table = read_table(source, len);
        let (root, boot) = file_systems(source, &table);
        DiskReader {
            path: name.to_owned(),
            file_len: len,
            len,
            footer: None,
            table,
            root,
            boot,
            esp: Err("the EFI system partition was not read".to_owned()),
        }
    }

    /// Another handle to the file, for reading a part of it.
    ///
    /// # Errors
    /// The file no longer exists.
    pub fn file(&self) -> io::Result<File> {
        File::open(&self.path)
    }

    /// The regions that may hold a file system: partitions, and LVM volumes that can be treated as
    /// partitions.
    ///
    /// # Errors
    /// The file no longer exists.
    pub fn file_system_regions(&self) -> io::Result<Vec<DiskPartition>> {
        let file: DiskSource = Arc::new(self.file()?);
        Ok(volumes::file_system_regions(&file, &self.table))
    }

    /// The format at the start of a partition, if it is recognized but not supported as a root.
    pub fn unsupported_format(&self, start: u64) -> Option<String> {
        let file: DiskSource = Arc::new(self.file().ok()?);
        detect_format(&file, start).map(str::to_owned)
    }

    /// Whether the partition table lists a boot partition, readable or not.
    pub fn has_esp(&self) -> bool {
        let partitions = self.table.partitions().iter();
        let mut purposes = partitions.map(|partition| partition.purpose);
        purposes.any(|purpose| purpose == PartitionPurpose::Esp)
    }

    /// The boot partition, or why there is none.
    pub fn esp(&self) -> Result<&EspReader, &str> {
        self.esp.as_ref().map_err(String::as_str)
    }

    /// Looks up a path as the running system would see it, following links.
    ///
    /// # Errors
    /// The file system is corrupt. An unsupported file system is treated as empty.
    pub fn find(&self, path: &str) -> Result<Option<FoundEntry<'_>>, Ext4ReadError> {
        let kernels = path.strip_prefix("boot/").zip(self.boot.as_ref());
        for (path, system) in kernels
            .into_iter()
            .chain(self.root.as_ref().ok().map(|root| (path, root)))
        {
            if let Some(inode) = system.find(path)? {
                return Ok(Some(FoundEntry { system, inode }));
            }
        }
        Ok(None)
    }

    /// Whether a path exists. A dangling link counts as existing.
    ///
    /// # Errors
    /// The file system is damaged.
    pub fn has(&self, path: &str) -> Result<bool, Ext4ReadError> {
        if self.find(path)?.is_some() {
            return Ok(true);
        }
        match &self.root {
            Ok(root) => Ok(root.find_link(path)?.is_some()),
            Err(_) => Ok(false),
        }
    }

    /// Reads a text file. Returns `None` if there is no file at the path.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn text(&self, path: &str) -> Result<Option<String>, Ext4ReadError> {
        match self.find(path)? {
            Some(found) if found.inode.kind == InodeKind::File => {
                let bytes = found.system.read(&found.inode, TEXT_MAX)?;
                Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
            }
            _ => Ok(None),
        }
    }

    /// The sorted names in a directory; empty if there is no directory at the path.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn names(&self, path: &str) -> Result<Vec<String>, Ext4ReadError> {
        match self.find(path)? {
            Some(found) if found.inode.kind == InodeKind::Folder => {
                let entries = found.system.entries(&found.inode)?;
                let names = entries
                    .keys()
                    .map(|name| String::from_utf8_lossy(name).into_owned());
                Ok(names.collect())
            }
            _ => Ok(Vec::new()),
        }
    }

    /// The entries of several directories, each prefixed with its directory. Missing directories
    /// are skipped.
    ///
    /// # Errors
    /// A directory cannot be read.
    pub fn paths(&self, folders: &[&str]) -> Result<Vec<String>, Ext4ReadError> {
        let mut paths = Vec::new();
        for folder in folders {
            let names = self.names(folder)?;
            paths.extend(names.into_iter().map(|name| format!("{folder}/{name}")));
        }
        Ok(paths)
    }
}

/// A local or remote source of a disk's bytes.
pub type DiskSource = Arc<dyn DiskBytes>;

/// Opens the root file system of a disk that is not a local file. Data is read on demand.
///
/// # Errors
/// The reason why no root file system can be read.
pub fn root_of(disk: &DiskSource, len: u64) -> Result<Ext4Reader, String> {
    file_systems(disk, &read_table(disk, len)).0
}

/// An entry in a file system.
#[derive(Debug)]
pub struct FoundEntry<'d> {
    /// The file system that contains it.
    pub system: &'d Ext4Reader,
    /// Its inode.
    pub inode: Inode,
}

fn read_footer(file: &DiskSource, len: u64) -> io::Result<Option<VhdFooter>> {
    let mut bytes = [0; footer::FOOTER_BYTES];
    file.fill(&mut bytes, len - SECTOR)?;
    if &bytes[..8] != b"conectix" {
        return Ok(None);
    }
    let number = |at: usize| u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
    Ok(Some(VhdFooter {
        kind: number(60),
        size: u64::from(number(48)) << 32 | u64::from(number(52)),
        sound: footer::footer_checksum(&bytes) == number(64),
    }))
}

fn read_table(file: &DiskSource, len: u64) -> PartitionTable {
    let why = match gpt::read_table(file, len, false) {
        Ok(found) => {
            let partitions = found.iter().map(|found| DiskPartition {
                purpose: partition_purpose(found),
                start: found.start,
                len: found.len,
            });
            let backup = match gpt::read_table(file, len, true) {
                Ok(other) if other == found => None,
                Ok(_) => Some("it lists different partitions than the primary GPT".to_owned()),
                Err(why) => Some(why),
            };
            return PartitionTable::Gpt {
                partitions: partitions.collect(),
                backup,
            };
        }
        Err(why) => why,
    };
    let mut sector = [0; 512];
    if file.fill(&mut sector, 0).is_err() || sector[510..] != [0x55, 0xaa] {
        return PartitionTable::None { why };
    }
    let rows = sector[446..510].as_chunks::<16>().0.iter();
    let mut partitions = Vec::new();
    for row in rows.filter(|row| row[4] != 0) {
        let number = |at: usize| {
            u64::from(u32::from_le_bytes(
                row[at..at + 4].try_into().expect("four bytes"),
            ))
        };
        let (start, length) = (number(8) * SECTOR, number(12) * SECTOR);
        // A protective MBR entry whose GPT is missing.
        if row[4] == 0xee || start + length > len {
            return PartitionTable::None { why };
        }
        let purpose = match row[4] {
            0x82 => PartitionPurpose::Swap,
            0x83 => PartitionPurpose::Linux,
            0xef => PartitionPurpose::Esp,
            _ => PartitionPurpose::Other,
        };
        partitions.push(DiskPartition {
            purpose,
            start,
            len: length,
        });
    }
    if partitions.is_empty() {
        return PartitionTable::None { why };
    }
    PartitionTable::Mbr { partitions }
}

fn partition_purpose(entry: &gpt::GptEntry) -> PartitionPurpose {
    let known_types = [
        (gpt::TYPE_ESP, PartitionPurpose::Esp),
        (gpt::TYPE_ROOT_X86_64, PartitionPurpose::Root),
        (TYPE_LINUX, PartitionPurpose::Linux),
        (TYPE_BOOT, PartitionPurpose::Boot),
        (TYPE_SWAP, PartitionPurpose::Swap),
        (TYPE_BIOS, PartitionPurpose::Bios),
    ];
    let known_types = known_types.iter().find(|(kind, _)| entry.is(*kind));
    known_types.map_or(PartitionPurpose::Other, |(_, purpose)| *purpose)
}

/// Finds the root file system: the partition of the root type, or else the first Linux partition
/// with an `/etc`. Also returns the separate kernel partition, if any.
fn file_systems(
    file: &DiskSource,
    table: &PartitionTable,
) -> (Result<Ext4Reader, String>, Option<Ext4Reader>) {
    let open =
        |partition: &DiskPartition| Ext4Reader::open(file.clone(), partition.start, partition.len);
    let mut boot = None;
    let mut candidates = Vec::new();
    let places = volumes::file_system_regions(file, table);
    for partition in &places {
        match partition.purpose {
            PartitionPurpose::Boot => boot = open(partition).ok(),
            PartitionPurpose::Root => candidates.insert(0, partition),
            PartitionPurpose::Linux => candidates.push(partition),
            _ => {}
        }
    }
    let mut why = "it has no Linux root partition".to_owned();
    for partition in candidates {
        match open(partition) {
            Ok(system) => match system.find("etc") {
                Ok(Some(_)) => return (Ok(system), boot),
                Ok(None) => "its Linux partition has no /etc directory".clone_into(&mut why),
                Err(err) => why = err.to_string(),
            },
            Err(err) => {
                why = match detect_format(file, partition.start) {
                    Some(name) => {
                        format!("its root file system is {name}, but only ext4 is supported")
                    }
                    None => err.to_string(),
                }
            }
        }
    }
    (Err(why), boot)
}

fn detect_format(file: &DiskSource, start: u64) -> Option<&'static str> {
    let is = |at: u64, magic: &[u8]| {
        let mut bytes = vec![0; magic.len()];
        file.fill(&mut bytes, start + at).is_ok() && bytes == magic
    };
    [
        (0, &b"XFSB"[..], "xfs"),
        (0x1_0040, b"_BHRfS_M", "btrfs"),
        (0, b"LUKS\xba\xbe", "encrypted (LUKS)"),
        (512, b"LABELONE", "an LVM physical volume"),
        (1024, b"\xe2\xe1\xf5\xe0", "erofs"),
        (0, b"hsqs", "squashfs"),
        (3, b"NTFS    ", "NTFS"),
    ]
    .into_iter()
    .find(|(at, magic, _)| is(*at, magic))
    .map(|(_, _, name)| name)
}

/// The EFI system partition.
#[derive(Debug)]
pub struct EspReader {
    image: Vec<u8>,
}

impl EspReader {
    fn read(file: &DiskSource, table: &PartitionTable) -> Result<EspReader, String> {
        let partition = table
            .partitions()
            .iter()
            .find(|partition| partition.purpose == PartitionPurpose::Esp);
        let partition = partition.ok_or("there is no EFI system partition")?;
        if partition.len > ESP_MAX {
            return Err(format!(
                "the EFI system partition is larger than the limit of {} MiB",
                ESP_MAX / MIB
            ));
        }
        let mut image = vec![0; usize::try_from(partition.len).unwrap_or(0)];
        file.fill(&mut image, partition.start)
            .map_err(|err| err.to_string())?;
        let esp = EspReader { image };
        esp.with_root(|_| Ok(())).map_err(|err| {
            format!("the EFI system partition has no readable FAT file system ({err})")
        })?;
        Ok(esp)
    }

    fn with_root<T>(
        &self,
        look: impl FnOnce(fatfs::Dir<'_, &mut ReadOnly<'_>>) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut source = ReadOnly(Cursor::new(&self.image));
        let system = fatfs::FileSystem::new(&mut source, fatfs::FsOptions::new())?;
        look(system.root_dir())
    }

    /// Reads a file. Returns `None` if it does not exist.
    pub fn file(&self, path: &str) -> Option<Vec<u8>> {
        self.with_root(|root| {
            let mut content = Vec::new();
            let limit = self.image.len() as u64;
            root.open_file(path)?
                .take(limit)
                .read_to_end(&mut content)?;
            Ok(content)
        })
        .ok()
    }

    /// Length and hash of every file, by absolute path.
    ///
    /// # Errors
    /// Part of the partition cannot be read.
    pub fn walk(&self) -> io::Result<BTreeMap<String, (u64, blake3::Hash)>> {
        self.with_root(|root| {
            let mut files = BTreeMap::new();
            let mut names = 0;
            let mut folders = vec![(String::new(), root)];
            while let Some((folder, entries)) = folders.pop() {
                for entry in entries.iter() {
                    let entry = entry?;
                    let name = String::from_utf8_lossy(entry.short_file_name_as_bytes());
                    if name.starts_with('.') {
                        continue;
                    }
                    let path = format!("{folder}/{name}");
                    names += 1;
                    // No boot loader needs this many files or this depth, so assume a directory
                    // loop.
                    if names > ESP_FILES_MAX || path.matches('/').count() > ESP_DEPTH_MAX {
                        let why = format!("{path} exceeds the limit on file count or depth");
                        return Err(io::Error::other(why));
                    }
                    if entry.is_dir() {
                        folders.push((path, entry.to_dir()));
                        continue;
                    }
                    let mut content = Vec::new();
                    entry
                        .to_file()
                        .take(self.image.len() as u64)
                        .read_to_end(&mut content)?;
                    let len = content.len() as u64;
                    if len != entry.len() {
                        let why =
                            format!("{path} is truncated after {len} of {} bytes", entry.len());
                        return Err(io::Error::other(why));
                    }
                    files.insert(path, (len, blake3::hash(&content)));
                }
            }
            Ok(files)
        })
    }

    /// Names in a folder, in their short form: `GRUBX64.EFI`, `SYSTEM~1.EFI`.
    pub fn names(&self, path: &str) -> Vec<String> {
        self.with_root(|root| {
            let entries = match path {
                "" => root,
                path => root.open_dir(path)?,
            };
            let names = entries.iter().flatten().map(|entry| {
                String::from_utf8_lossy(entry.short_file_name_as_bytes()).into_owned()
            });
            Ok(names.filter(|name| !name.starts_with('.')).collect())
        })
        .unwrap_or_default()
    }
}

/// The FAT library requires `Write`; this wrapper allows no writes.
struct ReadOnly<'a>(Cursor<&'a Vec<u8>>);

impl Read for ReadOnly<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into)
    }
}

impl io::Seek for ReadOnly<'_> {
    fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
        self.0.seek(to)
    }
}

impl io::Write for ReadOnly<'_> {
    fn write(&mut self, from: &[u8]) -> io::Result<usize> {
        // Discard the write. The library marks the volume as in use while it is open.
        self.0.set_position(self.0.position() + from.len() as u64);
        Ok(from.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
