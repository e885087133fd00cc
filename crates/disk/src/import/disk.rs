//! A disk image as a base: its raw disk is kept as it is, and the files of its root become the
//! lowest layer.
//!
//! ```text
//! file --media--> raw disk --find--> root --(tar, in memory)--> unpacker --> files for steps
//!                    '---------------------------------------------------> base for later patches
//! ```
//!
//! The root partition is identified by its type; else as the only one with a system; else by its
//! own `/etc/fstab` entry for `/` or a conventional label. Other file systems in `fstab` stay on
//! the disk and are not part of the layer.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};

use camino::Utf8Path;
use oast_disk_format::acl::PosixAcl;
use oast_disk_format::inspect::disk::{
    DiskOpenError, DiskReader, PartitionPurpose, PartitionTable,
};
use oast_disk_format::inspect::ext4::{Ext4ReadError, Ext4Reader, Inode, InodeKind};
use tar::{EntryType, Header};
use tokio_util::sync::CancellationToken;

use super::media::{self, MediaError};
use super::unpack::{
    ACL_RECORDS, CAPABILITY_RECORD, TarLimits, TarUnpackError, TarUnpacker, WhiteoutMode,
};
use crate::image;
use crate::layer::ImportedLayout;

const MIB: u64 = 1 << 20;
/// Maximum directory depth. It also stops loops on a corrupt disk.
const DEPTH_MAX: usize = 128;
/// Conventional root labels, used when several file systems contain an operating system.
const LABELS: [&str; 5] = ["root", "cloudimg-rootfs", "rootfs", "/", "ROOT"];
/// `fstab` mount points that are not subdirectories of the root.
const NOWHERE: [&str; 4] = ["none", "swap", "/", "-"];
/// `fstab` types that are not file systems on a disk.
const VIRTUAL: [&str; 8] = [
    "tmpfs", "proc", "sysfs", "devpts", "nfs", "nfs4", "cifs", "swap",
];
const FSTAB_BYTES_MAX: u64 = 1 << 20;
const CAPABILITY: &str = "security.capability";

/// A disk image that cannot be a base.
#[derive(Debug, thiserror::Error)]
pub enum DiskImportError {
    /// The image format cannot be read.
    #[error(transparent)]
    Media(#[from] MediaError),
    /// The disk's contents are unsuitable.
    #[error("the disk {why}")]
    Refused {
        /// The problem and its fix.
        why: String,
    },
    /// The root file system cannot be read completely.
    #[error("cannot read the disk's root file system")]
    Root(#[source] Ext4ReadError),
    /// The disk has a file that a layer cannot contain.
    #[error(transparent)]
    Unpack(#[from] TarUnpackError),
    /// The root file system cannot be repaired.
    #[error(transparent)]
    Repair(#[from] image::DiskError),
    /// An I/O error on the host.
    #[error("cannot {doing}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        #[source]
        err: io::Error,
    },
}

impl DiskImportError {
    /// Whether the user's image caused the error.
    pub fn is_user_error(&self) -> bool {
        match self {
            Self::Media(err) => err.is_user_error(),
            Self::Refused { .. } | Self::Root(_) => true,
            Self::Unpack(err) => err.is_user_error(),
            Self::Repair(_) | Self::Io { .. } => false,
        }
    }
}

fn refused_error(why: impl Into<String>) -> DiskImportError {
    DiskImportError::Refused { why: why.into() }
}

fn io_at(doing: &'static str) -> impl FnOnce(io::Error) -> DiskImportError {
    move |err| DiskImportError::Io { doing, err }
}

/// Converts `file` to a raw disk at `raw`, which must not exist. The result is a multiple of 1 MiB
/// long and has a clean root file system.
///
/// # Errors
/// See [`DiskImportError`].
pub fn convert_to_raw_disk(
    file: &Utf8Path,
    raw: &Utf8Path,
    limits: TarLimits,
    cancel: &CancellationToken,
) -> Result<ImportedLayout, DiskImportError> {
    let len = media::convert_to_raw(file, raw, limits.bytes, cancel)?;
    let disk = open_raw_disk(raw)?;
    if !len.is_multiple_of(MIB) {
        image::grow_disk(raw, len.next_multiple_of(MIB)).map_err(io_at("write the raw disk"))?;
    }
    let root = find_root_file_system(&disk)?;
    if !root.is_clean() {
        let (start, len) = root.place();
        // Replay the journal.
        if let Some(complaint) = image::repair_file_system(raw, start, len)? {
            return Err(refused_error(format!(
                "has a root file system with errors that e2fsck cannot repair: {complaint}"
            )));
        }
    }
    let root = find_root_file_system(&open_raw_disk(raw)?)?;
    let (root_start, root_len) = root.place();
    Ok(ImportedLayout {
        root_start,
        root_len,
        apart: other_mount_points(&root)?,
    })
}

fn open_raw_disk(raw: &Utf8Path) -> Result<DiskReader, DiskImportError> {
    DiskReader::open(raw).map_err(|err| match err {
        DiskOpenError::Io { err, .. } => DiskImportError::Io {
            doing: "read the raw disk",
            err,
        },
        DiskOpenError::Short { len, .. } => refused_error(format!("is too small ({len} bytes)")),
        DiskOpenError::Form { form, .. } => {
            refused_error(format!("is a {form} inside another image"))
        }
    })
}

/// The root file system.
fn find_root_file_system(disk: &DiskReader) -> Result<Ext4Reader, DiskImportError> {
    if let PartitionTable::None { why } = &disk.table {
        let why = format!(
            "has no partition table ({why}); provide a bare file system as a tar archive in `rootfs`"
        );
        return Err(refused_error(why));
    }
    let mut roots = Vec::new();
    let mut others = Vec::new();
    for partition in disk
        .file_system_regions()
        .map_err(io_at("open the raw disk"))?
    {
        let (start, len) = (partition.start, partition.len);
        match Ext4Reader::open(disk.file().map_err(io_at("open the raw disk"))?, start, len) {
            Ok(system) => {
                if let Ok(Some(_)) = system.find("etc") {
                    roots.push((partition.purpose, system));
                }
            }
            Err(Ext4ReadError::Foreign) => others.extend(disk.unsupported_format(start)),
            Err(err) if partition.purpose == PartitionPurpose::Root => {
                return Err(DiskImportError::Root(err));
            }
            Err(err) => others.push(chain_of(&err)),
        }
    }
    if let Some(place) = unique_position(&roots, |(purpose, _)| *purpose == PartitionPurpose::Root)
        .or_else(|| unique_position(&roots, |_| true))
        .or_else(|| unique_position(&roots, |(_, system)| mounts_itself_as_root(system)))
        .or_else(|| unique_position(&roots, |(_, system)| LABELS.contains(&system.label())))
    {
        return Ok(roots.swap_remove(place).1);
    }
    if roots.len() > 1 {
        return Err(refused_error(
            "has several operating systems, and no partition type, /etc/fstab or label \
             identifies the root; give one partition the root type (sgdisk --typecode N:8304)",
        ));
    }
    Err(refused_error(match others.first() {
        Some(what) if what.contains("NTFS") => {
            "contains Windows (NTFS), but steps can change only Linux file systems".to_owned()
        }
        Some(what) => format!(
            "has no root file system that steps can change: a partition is {what}, but only ext4 \
             in a partition or a contiguous LVM volume is supported; provide the root file system \
             as `rootfs`"
        ),
        None => "has no root file system: no partition has an ext4 file system with /etc in it"
            .to_owned(),
    }))
}

fn chain_of(err: &Ext4ReadError) -> String {
    oast_daemon::telemetry::error_chain(err).to_string()
}

fn unique_position<T>(all: &[T], is: impl Fn(&T) -> bool) -> Option<usize> {
    let mut matches = all.iter().enumerate().filter(|(_, one)| is(one));
    let (place, _) = matches.next()?;
    matches.next().is_none().then_some(place)
}

/// The lines of `/etc/fstab`: device, mount point and type.
fn read_fstab(system: &Ext4Reader) -> Result<Vec<[String; 3]>, Ext4ReadError> {
    let Some(inode) = system.find("etc/fstab")? else {
        return Ok(Vec::new());
    };
    if inode.kind != InodeKind::File {
        return Ok(Vec::new());
    }
    let text = system.read(&inode, FSTAB_BYTES_MAX)?;
    let text = String::from_utf8_lossy(&text).into_owned();
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    let line = |line: &str| {
        let mut fields = line.split_whitespace().map(str::to_owned);
        Some([fields.next()?, fields.next()?, fields.next()?])
    };
    Ok(lines.filter_map(line).collect())
}

/// Whether the file system's `fstab` mounts this same file system as the root.
fn mounts_itself_as_root(system: &Ext4Reader) -> bool {
    let own = [
        format!("uuid={}", system.uuid()),
        format!("label={}", system.label().to_ascii_lowercase()),
    ];
    read_fstab(system).is_ok_and(|lines| {
        lines.iter().any(|[what, place, _]| {
            let what = what.replace('"', "").to_ascii_lowercase();
            place == "/" && own.contains(&what)
        })
    })
}

/// Where other partitions are mounted.
fn other_mount_points(root: &Ext4Reader) -> Result<Vec<String>, DiskImportError> {
    let lines = read_fstab(root).map_err(DiskImportError::Root)?;
    let mut mount_points: Vec<String> = lines
        .into_iter()
        .filter(|[_, place, kind]| {
            !NOWHERE.contains(&place.as_str()) && !VIRTUAL.contains(&kind.as_str())
        })
        .map(|[_, place, _]| place.trim_matches('/').to_owned())
        .collect();
    mount_points.sort();
    mount_points.dedup();
    Ok(mount_points)
}

/// Puts the files of the disk's root into the unpacker.
///
/// # Errors
/// See [`DiskImportError`].
pub fn unpack_root_files(
    raw: &Utf8Path,
    imported_layout: &ImportedLayout,
    unpacker: &mut TarUnpacker<'_>,
) -> Result<(), DiskImportError> {
    let disk = File::open(raw).map_err(io_at("open the raw disk"))?;
    let system = Ext4Reader::open(disk, imported_layout.root_start, imported_layout.root_len)
        .map_err(DiskImportError::Root)?;
    let (reader, writer) = io::pipe().map_err(io_at("create a pipe"))?;
    std::thread::scope(|scope| {
        let writing = scope.spawn(move || {
            let mut stream = TarStream {
                system: &system,
                archive: tar::Builder::new(io::BufWriter::with_capacity(1 << 20, writer)),
                names: BTreeMap::new(),
            };
            stream.folder("", &system.root()?, 0)?;
            stream.archive.into_inner()?.flush()?;
            Ok::<(), Ext4ReadError>(())
        });
        let unpacked = unpacker.layer(
            io::BufReader::with_capacity(1 << 20, &reader),
            WhiteoutMode::Files,
        );
        // Unblock a writer that is still waiting.
        drop(reader);
        let write_result = writing.join().expect("no thread here panics");
        match (unpacked, write_result) {
            // A disk read error truncates the archive, so report the read error as the cause.
            (Err(TarUnpackError::Read(_)) | Ok(()), Err(err)) => Err(DiskImportError::Root(err)),
            (unpacked, _) => Ok(unpacked?),
        }
    })
}

/// A file system as a tar archive.
struct TarStream<'a, W: Write> {
    system: &'a Ext4Reader,
    archive: tar::Builder<W>,
    /// The first path of each hard-linked file.
    names: BTreeMap<u32, String>,
}

impl<W: Write> TarStream<'_, W> {
    fn folder(&mut self, path: &str, folder: &Inode, depth: usize) -> Result<(), Ext4ReadError> {
        if depth > DEPTH_MAX {
            return Err(Ext4ReadError::Damaged(
                "its directories are nested too deeply or form a cycle",
            ));
        }
        self.put(path, folder)?;
        for (name, number) in self.system.entries(folder)? {
            let Ok(name) = String::from_utf8(name) else {
                return Err(Ext4ReadError::Damaged("a name is not UTF-8"));
            };
            let path = match path {
                "" => name,
                path => format!("{path}/{name}"),
            };
            let inode = self.system.inode(number)?;
            match inode.kind {
                InodeKind::Folder => self.folder(&path, &inode, depth + 1)?,
                _ => self.put(&path, &inode)?,
            }
        }
        Ok(())
    }

    fn put(&mut self, path: &str, inode: &Inode) -> Result<(), Ext4ReadError> {
        let mut header = Header::new_gnu();
        header.set_mode(inode.mode);
        header.set_uid(u64::from(inode.uid));
        header.set_gid(u64::from(inode.gid));
        header.set_mtime(u64::try_from(inode.mtime).unwrap_or(0));
        header.set_size(0);
        let path = match path {
            "" => "./",
            path => path,
        };
        if inode.kind == InodeKind::File && inode.links > 1 {
            if let Some(first) = self.names.get(&inode.number) {
                header.set_entry_type(EntryType::Link);
                return Ok(self.archive.append_link(&mut header, path, first)?);
            }
            self.names.insert(inode.number, path.to_owned());
        }
        if matches!(inode.kind, InodeKind::File | InodeKind::Folder) {
            self.attributes(inode)?;
        }
        match inode.kind {
            InodeKind::File => {
                header.set_entry_type(EntryType::Regular);
                header.set_size(inode.size);
                let mut content = FileContent::new(self.system, inode)?;
                self.archive.append_data(&mut header, path, &mut content)?;
            }
            InodeKind::Folder => {
                header.set_entry_type(EntryType::Directory);
                self.archive.append_data(&mut header, path, io::empty())?;
            }
            InodeKind::Link => {
                header.set_entry_type(EntryType::Symlink);
                let target = self.system.target(inode)?;
                self.archive.append_link(&mut header, path, target)?;
            }
            InodeKind::Fifo => {
                header.set_entry_type(EntryType::Fifo);
                self.archive.append_data(&mut header, path, io::empty())?;
            }
            // Skip these; they stay on the disk. A step has its own devices, and a socket is
            // useless without its listener.
            InodeKind::CharDevice | InodeKind::BlockDevice | InodeKind::Socket => {}
        }
        Ok(())
    }

    /// Writes the capability and the ACLs as PAX extended records for the next entry.
    fn attributes(&mut self, inode: &Inode) -> io::Result<()> {
        let mut records = Vec::new();
        if let Some(value) = inode.xattrs.get(CAPABILITY) {
            records.push((CAPABILITY_RECORD, value.clone()));
        }
        // As text, because a record cannot hold the byte of a line break, which some IDs contain.
        for (name, record) in ACL_RECORDS {
            let acl = inode.xattrs.get(name);
            let acl = acl.and_then(|value| PosixAcl::from_attribute(value));
            records.extend(acl.map(|acl| (record, acl.to_text().into_bytes())));
        }
        if records.is_empty() {
            return Ok(());
        }
        let records = records.iter().map(|(key, value)| (*key, value.as_slice()));
        self.archive.append_pax_extensions(records)
    }
}

/// The content of a file, in pieces.
struct FileContent<'a> {
    pieces: oast_disk_format::inspect::ext4::FileChunks<'a>,
    piece: Vec<u8>,
    at: usize,
}

impl<'a> FileContent<'a> {
    fn new(system: &'a Ext4Reader, inode: &Inode) -> Result<FileContent<'a>, Ext4ReadError> {
        Ok(FileContent {
            pieces: system.pieces(inode)?,
            piece: Vec::new(),
            at: 0,
        })
    }
}

impl Read for FileContent<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.at == self.piece.len() {
            self.at = 0;
            self.pieces
                .next(&mut self.piece)
                .map_err(io::Error::other)?;
        }
        let some = into.len().min(self.piece.len() - self.at);
        into[..some].copy_from_slice(&self.piece[self.at..self.at + some]);
        self.at += some;
        Ok(some)
    }
}
