//! Extracts an untrusted tar archive into a root, entry by entry.
//!
//! - Paths must be UTF-8 of bounded length, without `..`, and relative except in a container's
//!   layer. The kernel resolves parents inside the root, so a symbolic link from an earlier entry
//!   cannot escape it. The last component is never followed.
//! - An entry replaces any existing file at its path, as the archive's own tool does.
//! - Bytes (including holes), entries and ids are limited. An archive bomb fails with an error that
//!   names the limit.
//! - Devices are rejected. Those under `/dev` are skipped, because a system creates them at boot.
//! - Directory times and modes are set last, after all entries are written.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};

use oast_disk_format::acl::{self, PosixAcl};
use oast_sandbox::isolate::{highest_id, host_id};
use oast_sandbox::root_tree::{EntryAttributes, RootTree, split_last_component};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, XattrFlags};
use tar::EntryType;
use tokio_util::sync::CancellationToken;

/// The longest path.
const PATH_BYTES_MAX: usize = 4096;
/// Size of one read from the archive.
const COPY_BYTES: usize = 128 << 10;
/// Maximum number of skipped entries that are reported individually.
const TOLD_MAX: usize = 20;
/// The opaque whiteout, which hides a directory's contents in lower layers.
const OPAQUE: &str = ".wh..wh..opq";
/// The whiteout prefix, which marks a deleted name.
const GONE: &str = ".wh.";
const CAPABILITY: &str = "security.capability";
pub(super) const CAPABILITY_RECORD: &str = "SCHILY.xattr.security.capability";
/// The attributes that hold ACLs, each with the record that holds it as text.
pub(super) const ACL_RECORDS: [(&str, &str); 2] = [
    (acl::ACCESS, "SCHILY.acl.access"),
    (acl::DEFAULT, "SCHILY.acl.default"),
];

/// An entry's ACLs by attribute name; `None` for one that cannot be read.
type EntryAcls = BTreeMap<&'static str, Option<PosixAcl>>;

/// Limits on an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TarLimits {
    /// Total unpacked size.
    pub bytes: u64,
    /// Total entries of all layers.
    pub entries: u64,
}

impl Default for TarLimits {
    fn default() -> Self {
        TarLimits {
            bytes: 32 << 30,
            entries: 4_000_000,
        }
    }
}

/// An archive that cannot be unpacked.
#[derive(Debug, thiserror::Error)]
pub enum TarUnpackError {
    /// The file is corrupt or not an archive.
    #[error(
        "cannot read the archive; it must be a tar archive, either uncompressed or compressed \
         with gzip, bzip2, xz or zstd"
    )]
    Read(#[source] io::Error),
    /// An entry is not allowed in an image.
    #[error("the archive's entry {path:?} {why}")]
    Entry {
        /// Its name.
        path: String,
        /// The reason.
        why: String,
    },
    /// The archive exceeds a limit.
    #[error("the archive exceeds the base image limit of {limit} {what}")]
    Limit {
        /// The limited quantity.
        what: &'static str,
        /// The limit.
        limit: u64,
    },
    /// A write error on the host.
    #[error("cannot unpack {path:?}")]
    Write {
        /// The entry.
        path: String,
        #[source]
        err: io::Error,
    },
    /// The caller cancelled the work.
    #[error("the operation was cancelled")]
    Cancelled,
}

impl TarUnpackError {
    /// Whether the user's archive caused the error.
    pub fn is_user_error(&self) -> bool {
        matches!(
            self,
            Self::Read(_) | Self::Entry { .. } | Self::Limit { .. }
        )
    }
}

/// Whether names with the `.wh.` prefix are whiteouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhiteoutMode {
    /// They are whiteouts, because the archive is a layer.
    Signs,
    /// They are ordinary files.
    Files,
}

impl WhiteoutMode {
    /// The path of an entry below the root. Container runtimes accept absolute paths in a layer,
    /// and some image builders write them.
    fn relative(self, raw: &[u8]) -> Result<String, TarUnpackError> {
        match self {
            Self::Signs => {
                normalize_entry_path(&raw[raw.iter().take_while(|b| **b == b'/').count()..])
            }
            Self::Files => normalize_entry_path(raw),
        }
    }
}

/// Unpacks layers into one root, the lowest first.
pub struct TarUnpacker<'a> {
    tree: &'a RootTree,
    limits: TarLimits,
    cancel: &'a CancellationToken,
    bytes: u64,
    entries: u64,
    /// Directory attributes, which are applied at the end.
    folders: BTreeMap<Vec<u8>, EntryAttributes>,
    /// The ACLs of directories, also applied at the end so that no entry inherits them.
    folder_acls: BTreeMap<Vec<u8>, EntryAcls>,
    left_out: Vec<String>,
    buffer: Vec<u8>,
}

impl<'a> TarUnpacker<'a> {
    pub fn new(tree: &'a RootTree, limits: TarLimits, cancel: &'a CancellationToken) -> Self {
        TarUnpacker {
            tree,
            limits,
            cancel,
            bytes: 0,
            entries: 0,
            folders: BTreeMap::from([(Vec::new(), EntryAttributes::root(0o755, 0))]),
            folder_acls: BTreeMap::new(),
            left_out: Vec::new(),
            buffer: vec![0; COPY_BYTES],
        }
    }

    /// Unpacks one archive over the existing tree.
    pub fn layer(
        &mut self,
        stream: impl Read,
        whiteouts: WhiteoutMode,
    ) -> Result<(), TarUnpackError> {
        let mut archive = tar::Archive::new(stream);
        // A layer's whiteouts do not hide its own entries.
        let mut mine = BTreeSet::new();
        for entry in archive.entries().map_err(TarUnpackError::Read)? {
            if self.cancel.is_cancelled() {
                return Err(TarUnpackError::Cancelled);
            }
            self.entries += 1;
            if self.entries > self.limits.entries {
                return Err(TarUnpackError::Limit {
                    what: "entries",
                    limit: self.limits.entries,
                });
            }
            let mut entry = entry.map_err(TarUnpackError::Read)?;
            let path = whiteouts.relative(&entry.path_bytes())?;
            if whiteouts == WhiteoutMode::Signs && self.apply_whiteout(&path, &mine)? {
                continue;
            }
            self.entry(&mut entry, &path, whiteouts)?;
            mine.insert(path.into_bytes());
        }
        Ok(())
    }

    /// The directories that have had an entry of their own.
    pub fn listed_folders(&self) -> BTreeSet<String> {
        let paths = self.folders.keys();
        paths
            .map(|path| String::from_utf8_lossy(path).into_owned())
            .collect()
    }

    /// Applies directory attributes, deepest first. Returns the skipped entries.
    pub fn finish(mut self) -> Result<Vec<String>, TarUnpackError> {
        for (path, attributes) in self.folders.iter().rev() {
            if self.is_still_folder(path) {
                let applied = self.tree.set_folder_attributes(path, *attributes);
                applied.map_err(|err| write_error(path, err))?;
            }
        }
        for (path, acls) in std::mem::take(&mut self.folder_acls) {
            if acls.is_empty() || !self.is_still_folder(&path) {
                continue;
            }
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let folder = self
                .tree
                .folder(&path)
                .and_then(|folder| Ok(rustix::fs::openat(&folder, ".", flags, Mode::empty())?));
            let folder = folder.map_err(|err| write_error(&path, err))?;
            self.set_acls(folder.as_fd(), &acls, &path)?;
        }
        Ok(self.left_out)
    }

    /// Whether no later entry has replaced a directory. Setting the mode of a link would follow it,
    /// even out of the root.
    fn is_still_folder(&self, path: &[u8]) -> bool {
        let (folder, name) = split_last_component(path);
        let is_folder =
            |stat: rustix::fs::Stat| FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        path.is_empty()
            || self.tree.folder(folder).is_ok_and(|parent| {
                rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(is_folder)
            })
    }

    /// Drops the attributes of a removed directory and of those in it.
    fn forget_folders(&mut self, path: &[u8]) {
        let inside = [path, b"/"].concat()..[path, b"0"].concat();
        let inside = self.folders.range(inside).map(|(inner, _)| inner.clone());
        for gone in inside.chain([path.to_vec()]).collect::<Vec<_>>() {
            self.folders.remove(&gone);
            self.folder_acls.remove(&gone);
        }
    }

    /// Sets an entry's ACLs. One that cannot be read is reported as left out.
    fn set_acls(
        &mut self,
        file: BorrowedFd<'_>,
        acls: &EntryAcls,
        path: &[u8],
    ) -> Result<(), TarUnpackError> {
        let host_base = self.tree.host_base();
        let highest = highest_id(host_base);
        let on_host = |id: u32| (id <= highest).then(|| host_id(host_base, id));
        for (name, acl) in acls {
            match acl.clone().and_then(|acl| acl.map_ids(on_host)) {
                Some(acl) => {
                    rustix::fs::fsetxattr(file, *name, &acl.to_attribute(), XattrFlags::empty())
                        .map_err(|err| write_error(path, err.into()))?;
                }
                None if self.left_out.len() < TOLD_MAX => self.left_out.push(format!(
                    "skipped the ACL of /{}, which refers to an account without a numeric ID of \
                     at most {highest}; set it with setfacl in a step",
                    String::from_utf8_lossy(path)
                )),
                None => {}
            }
        }
        Ok(())
    }

    /// Applies a whiteout. Returns false if the entry is not a whiteout.
    fn apply_whiteout(
        &mut self,
        path: &str,
        mine: &BTreeSet<Vec<u8>>,
    ) -> Result<bool, TarUnpackError> {
        let (folder, name) = split_last_component(path.as_bytes());
        let name = std::str::from_utf8(name).unwrap_or_default();
        if name == OPAQUE {
            self.empty(folder, mine)?;
            return Ok(true);
        }
        let Some(deleted_name) = name.strip_prefix(GONE) else {
            return Ok(false);
        };
        if deleted_name.is_empty() || deleted_name == "." || deleted_name == ".." {
            let why = "is a whiteout without a target".to_owned();
            return Err(refused_entry_error(path, why));
        }
        if let Ok(parent) = self.tree.folder(folder) {
            remove_recursively(parent.as_fd(), deleted_name.as_bytes())
                .map_err(|err| write_error(path.as_bytes(), err))?;
            let parents = &path[..path.len() - name.len()];
            self.forget_folders(format!("{parents}{deleted_name}").as_bytes());
        }
        Ok(true)
    }

    /// Removes the entries that lower layers put in a directory.
    fn empty(&mut self, folder: &[u8], mine: &BTreeSet<Vec<u8>>) -> Result<(), TarUnpackError> {
        let text = String::from_utf8_lossy(folder).into_owned();
        let failed = |err| write_error(folder, err);
        let at = if text.is_empty() { "." } else { &text };
        for (name, kind) in self.tree.list(at).map_err(failed)? {
            let inner = match folder {
                [] => name.clone().into_bytes(),
                folder => [folder, b"/", name.as_bytes()].concat(),
            };
            let below = [inner.as_slice(), b"/"].concat();
            let first = mine.range(inner.clone()..).next();
            let ours = first.is_some_and(|path| *path == inner || path.starts_with(&below));
            if ours && kind == FileType::Directory {
                self.empty(&inner, mine)?;
            } else if !ours {
                let parent = self.tree.folder(folder).map_err(failed)?;
                remove_recursively(parent.as_fd(), name.as_bytes()).map_err(failed)?;
                self.forget_folders(&inner);
            }
        }
        Ok(())
    }

    fn entry<R: Read>(
        &mut self,
        entry: &mut tar::Entry<'_, R>,
        path: &str,
        whiteouts: WhiteoutMode,
    ) -> Result<(), TarUnpackError> {
        let kind = entry.header().entry_type();
        let at = path.as_bytes();
        let failed = |err| write_error(at, err);
        if path.is_empty() {
            if kind.is_dir() {
                let pax = PaxRecords::of(entry)?;
                let attributes =
                    entry_attributes(entry, &pax, path, highest_id(self.tree.host_base()))?;
                self.folders.insert(Vec::new(), attributes);
                self.folder_acls.insert(Vec::new(), pax.acls);
                return Ok(());
            }
            return Err(refused_entry_error(path, "has no name".to_owned()));
        }
        if matches!(kind, EntryType::Char | EntryType::Block) {
            return self.device(path);
        }
        let pax = PaxRecords::of(entry)?;
        let attributes = entry_attributes(entry, &pax, path, highest_id(self.tree.host_base()))?;
        let (folder, name) = split_last_component(at);
        let parent = self.tree.make_folders(folder).map_err(|err| {
            // A parent is a file instead of a directory, or symbolic links form a loop.
            refused_entry_error(
                path,
                format!("has a parent directory that cannot be created: {err}"),
            )
        })?;
        let there = rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW);
        let is_folder =
            there.is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Directory);
        if kind.is_dir() {
            if !is_folder {
                remove_recursively(parent.as_fd(), name).map_err(failed)?;
                self.tree
                    .make_folder_at(parent.as_fd(), name)
                    .map_err(failed)?;
            }
            self.folders.insert(at.to_vec(), attributes);
            self.folder_acls.insert(at.to_vec(), pax.acls);
            return Ok(());
        }
        if there.is_ok() {
            remove_recursively(parent.as_fd(), name).map_err(failed)?;
            self.forget_folders(at);
        }
        match kind {
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let mut file = self.tree.create_at(parent.as_fd(), name).map_err(failed)?;
                self.content(entry, &mut file, path)?;
                self.tree
                    .set_attributes(&file, attributes)
                    .map_err(failed)?;
                self.set_acls(file.as_fd(), &pax.acls, at)?;
                self.capability(&pax, &file, path)
            }
            EntryType::Symlink => {
                let target = link_target(entry, path)?;
                self.tree
                    .symlink_at(parent.as_fd(), name, target.as_bytes(), attributes)
                    .map_err(failed)
            }
            EntryType::Link => {
                let target = whiteouts.relative(link_target(entry, path)?.as_bytes())?;
                self.hard_link(parent.as_fd(), name, &target, path)
            }
            EntryType::Fifo => {
                let mode = Mode::from_raw_mode(attributes.mode & 0o7777);
                rustix::fs::mknodat(&parent, name, FileType::Fifo, mode, 0)
                    .map_err(|err| failed(err.into()))?;
                self.tree
                    .set_folder_attributes(at, attributes)
                    .map_err(failed)
            }
            other => Err(refused_entry_error(
                path,
                format!("has the unsupported type {other:?}"),
            )),
        }
    }

    fn device(&mut self, path: &str) -> Result<(), TarUnpackError> {
        if !path.starts_with("dev/") {
            let why = "is a device outside /dev, which an image cannot contain";
            return Err(refused_entry_error(path, why.to_owned()));
        }
        match self.left_out.len() {
            ..TOLD_MAX => self.left_out.push(format!("skipped the device /{path}")),
            TOLD_MAX => self.left_out.push("skipped additional devices".to_owned()),
            _ => {}
        }
        Ok(())
    }

    fn content<R: Read>(
        &mut self,
        entry: &mut tar::Entry<'_, R>,
        file: &mut std::fs::File,
        path: &str,
    ) -> Result<(), TarUnpackError> {
        // Check the declared size before writing anything, because holes take no space in an
        // archive.
        if self.bytes.saturating_add(entry.size()) > self.limits.bytes {
            return Err(self.too_large());
        }
        loop {
            if self.cancel.is_cancelled() {
                return Err(TarUnpackError::Cancelled);
            }
            let read = entry.read(&mut self.buffer).map_err(TarUnpackError::Read)?;
            if read == 0 {
                return Ok(());
            }
            self.bytes += read as u64;
            if self.bytes > self.limits.bytes {
                return Err(self.too_large());
            }
            file.write_all(&self.buffer[..read])
                .map_err(|err| write_error(path.as_bytes(), err))?;
        }
    }

    fn too_large(&self) -> TarUnpackError {
        TarUnpackError::Limit {
            what: "bytes",
            limit: self.limits.bytes,
        }
    }

    /// Creates a hard link. The target is resolved inside the root without following its last
    /// component.
    fn hard_link(
        &self,
        parent: BorrowedFd<'_>,
        name: &[u8],
        target: &str,
        path: &str,
    ) -> Result<(), TarUnpackError> {
        let (folder, last) = split_last_component(target.as_bytes());
        let linked = self.tree.folder(folder).and_then(|folder| {
            rustix::fs::linkat(&folder, last, parent, name, AtFlags::empty())?;
            Ok(())
        });
        linked.map_err(|err| {
            refused_entry_error(path, format!("is a hard link to {target:?}: {err}"))
        })
    }

    fn capability(
        &self,
        pax: &PaxRecords,
        file: &std::fs::File,
        path: &str,
    ) -> Result<(), TarUnpackError> {
        let Some(value) = &pax.capability else {
            return Ok(());
        };
        let bound = self.tree.capability(value);
        rustix::fs::fsetxattr(file, CAPABILITY, &bound, XattrFlags::empty())
            .map_err(|err| write_error(path.as_bytes(), err.into()))
    }
}

/// An entry's PAX extended records. Of the extended attributes, only capabilities and ACLs are
/// kept; the others are specific to the system that created the archive.
#[derive(Debug, Default)]
struct PaxRecords {
    uid: Option<u64>,
    gid: Option<u64>,
    capability: Option<Vec<u8>>,
    acls: EntryAcls,
}

impl PaxRecords {
    fn of<R: Read>(entry: &mut tar::Entry<'_, R>) -> Result<PaxRecords, TarUnpackError> {
        let mut pax = PaxRecords::default();
        let records = entry.pax_extensions().map_err(TarUnpackError::Read)?;
        for record in records.into_iter().flatten() {
            let record = record.map_err(TarUnpackError::Read)?;
            let number = || {
                let text = std::str::from_utf8(record.value_bytes()).unwrap_or_default();
                // A non-numeric id is treated as out of range.
                text.parse().unwrap_or(u64::MAX)
            };
            match record.key_bytes() {
                b"uid" => pax.uid = Some(number()),
                b"gid" => pax.gid = Some(number()),
                key if key == CAPABILITY_RECORD.as_bytes() => {
                    pax.capability = Some(record.value_bytes().to_vec());
                }
                key => pax.read_acl(key, record.value_bytes()),
            }
        }
        Ok(pax)
    }

    /// Keeps a record that holds an ACL. An archive may have both forms, of which one must be legible.
    fn read_acl(&mut self, key: &[u8], value: &[u8]) {
        for (name, record) in ACL_RECORDS {
            let acl = if key.strip_prefix(b"SCHILY.xattr.") == Some(name.as_bytes()) {
                PosixAcl::from_attribute(value)
            } else if key == record.as_bytes() && !value.is_empty() {
                std::str::from_utf8(value)
                    .ok()
                    .and_then(PosixAcl::from_text)
            } else {
                continue;
            };
            let stored_acl = self.acls.entry(name).or_default();
            *stored_acl = stored_acl.take().or(acl);
        }
    }
}

/// Normalizes a path to a relative one that cannot escape the root.
fn normalize_entry_path(raw: &[u8]) -> Result<String, TarUnpackError> {
    let path_display = String::from_utf8_lossy(raw).into_owned();
    let Ok(text) = std::str::from_utf8(raw) else {
        return Err(refused_entry_error(
            &path_display,
            "has a name that is not UTF-8".to_owned(),
        ));
    };
    if text.len() > PATH_BYTES_MAX {
        let why = format!("has a path longer than {PATH_BYTES_MAX} bytes");
        return Err(refused_entry_error(
            &path_display[..path_display.floor_char_boundary(200)],
            why,
        ));
    }
    if text.starts_with('/') {
        return Err(refused_entry_error(text, "has an absolute path".to_owned()));
    }
    let mut parts = Vec::new();
    for part in text.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                return Err(refused_entry_error(
                    text,
                    "escapes the archive with `..`".to_owned(),
                ));
            }
            part if part.contains(['\0', '\n']) => {
                let why = "has a control character in its name";
                return Err(refused_entry_error(text, why.to_owned()));
            }
            part => parts.push(part),
        }
    }
    Ok(parts.join("/"))
}

fn link_target<R: Read>(entry: &tar::Entry<'_, R>, path: &str) -> Result<String, TarUnpackError> {
    let target = entry.link_name_bytes();
    let target =
        target.ok_or_else(|| refused_entry_error(path, "is a link without a target".to_owned()))?;
    let text = String::from_utf8(target.into_owned());
    let text = text
        .map_err(|_| refused_entry_error(path, "has a link target that is not UTF-8".to_owned()))?;
    if text.is_empty() || text.len() > PATH_BYTES_MAX || text.contains('\0') {
        let why = "has a link target that is empty or too long";
        return Err(refused_entry_error(path, why.to_owned()));
    }
    Ok(text)
}

fn entry_attributes<R: Read>(
    entry: &tar::Entry<'_, R>,
    pax: &PaxRecords,
    path: &str,
    highest: u32,
) -> Result<EntryAttributes, TarUnpackError> {
    let header = entry.header();
    let id = |raw_id: Option<u64>, id: io::Result<u64>, what: &str| {
        let id = match raw_id {
            Some(id) => id,
            None => id.map_err(TarUnpackError::Read)?,
        };
        let valid_id = u32::try_from(id).ok().filter(|id| *id <= highest);
        valid_id.ok_or_else(|| {
            let why = format!("belongs to {what} {id}; this worker supports IDs up to {highest}");
            refused_entry_error(path, why)
        })
    };
    Ok(EntryAttributes {
        uid: id(pax.uid, header.uid(), "user")?,
        gid: id(pax.gid, header.gid(), "group")?,
        mode: header.mode().map_err(TarUnpackError::Read)? & 0o7777,
        modified: i64::try_from(header.mtime().map_err(TarUnpackError::Read)?).unwrap_or(0),
    })
}

/// Removes an entry, recursively if it is a directory. Links are not followed.
fn remove_recursively(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
        Ok(()) | Err(rustix::io::Errno::NOENT) => return Ok(()),
        Err(rustix::io::Errno::ISDIR | rustix::io::Errno::PERM) => {}
        Err(err) => return Err(err.into()),
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let folder = rustix::fs::openat(parent, name, flags, Mode::empty())?;
    for entry in rustix::fs::Dir::read_from(&folder)? {
        let entry = entry?;
        let inner = entry.file_name().to_bytes();
        if inner != b"." && inner != b".." {
            remove_recursively(folder.as_fd(), inner)?;
        }
    }
    Ok(rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}

fn refused_entry_error(path: &str, why: String) -> TarUnpackError {
    TarUnpackError::Entry {
        path: path.to_owned(),
        why,
    }
}

fn write_error(path: &[u8], err: io::Error) -> TarUnpackError {
    TarUnpackError::Write {
        path: String::from_utf8_lossy(path).into_owned(),
        err,
    }
}
