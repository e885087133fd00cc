//! Packs a directory (an overlay's upper directory, or a whole root) into a stored layer.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, CHUNK_BYTES, Digest, StoreError};
use oast_disk_format::acl::{PosixAcl, is_acl};
use oast_sandbox::isolate::image_id;
use rustix::fs::{lgetxattr, llistxattr, major, minor};

use super::allocation::{allocated_zeros, count_zeros, is_significant};
use super::index::{LayerEntry, LayerIndex, LayerNode, Xattr};
use super::sections::{LARGE_LAYER_BYTES, data_files, ends_section};
use super::{LayerRecord, time};

/// The kernel's own limit for one attribute and for the list of names.
pub(super) const MAX_XATTR_BYTES: usize = 64 << 10;
const CAPABILITY: &str = "security.capability";
/// A layer stores a file's holes as zeros, which takes minutes beyond this size.
const HOLE_BYTES_MAX: u64 = 128 << 30;
/// How an overlay stores an attribute that a step has named `user.overlay.*`.
const OVERLAY_ESCAPED: &str = "user.overlay.overlay.";
pub(super) const OVERLAY_OPAQUE: &str = "user.overlay.opaque";
/// The prefixes of overlayfs's internal attributes, in both of its modes.
const OVERLAY_PREFIXES: [&str; 2] = ["user.overlay.", "trusted.overlay."];

/// Options for packing a directory as a layer.
#[derive(Debug, Clone)]
pub struct PackOptions {
    pub key: Digest,
    pub parent: Option<Digest>,
    /// The ID, as this process sees it, that the image's ID 0 maps to.
    pub host_base: u32,
    /// The step's start time, from [`time::file_system_now`]. Files written since then get reproducible
    /// timestamps, both in the directory and in the layer. `None` keeps all timestamps.
    pub since: Option<SystemTime>,
}

/// Why a directory could not be packed.
#[derive(Debug, thiserror::Error)]
pub enum PackError {
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
    #[error("{path:?} is not valid UTF-8; the step must give its files UTF-8 names")]
    NotText { path: std::path::PathBuf },
    #[error(
        "{path:?} has a line break in its name; the step must rename or remove it, because \
         such names cannot be written to a disk"
    )]
    LineBreak { path: String },
    #[error(
        "{path} is owned by {id}, which is outside the image's ID range ({base} and above); files \
         were put there by something other than the step"
    )]
    ForeignOwner {
        path: Utf8PathBuf,
        id: u32,
        base: u32,
    },
    #[error(
        "/{path} is a sparse file of {gib} GiB, but a layer can hold at most {} GiB of holes per \
         file; remove it in the same step (for lastlog and faillog, use `useradd --no-log-init`)",
        HOLE_BYTES_MAX >> 30
    )]
    TooSparse { path: String, gib: u64 },
    #[error("/{path} has the extended attribute {name:?}, which a layer cannot hold; remove it")]
    Attribute { path: String, name: String },
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl PackError {
    /// Whether the step made something that a layer cannot hold.
    pub fn is_user_error(&self) -> bool {
        match self {
            Self::NotText { .. }
            | Self::LineBreak { .. }
            | Self::TooSparse { .. }
            | Self::Attribute { .. } => true,
            Self::Io { .. } | Self::ForeignOwner { .. } | Self::Store(_) => false,
        }
    }
}

/// A file with content, and its place in the layer's data.
struct PackedFile {
    offset: u64,
    len: u64,
    path: String,
    /// The zeros that were seen while it was read.
    zeros: AtomicU64,
}

/// Stores `folder` as a layer, durably. Sockets are left out: they mean nothing without their
/// process.
pub fn pack(
    store: &ArtifactStore,
    folder: &Utf8Path,
    options: &PackOptions,
) -> Result<(LayerRecord, LayerIndex), PackError> {
    let mut index = scan_directory(folder, options)?;

    // Offsets follow the order of paths: neighbours on disk are neighbours in the data.
    let mut files = Vec::new();
    let size: u64 = data_files(&index).map(|file| file.size).sum();
    // Reproducible layers keep the addresses that they have in every release.
    let has_sections =
        size >= LARGE_LAYER_BYTES && options.since.is_none() && options.parent.is_some();
    let (mut end, mut section) = (0, 0);
    let mut entries = index.entries().to_vec();
    for entry in &mut entries {
        if let LayerNode::File { offset, size: len } = &mut entry.node {
            *offset = end;
            if *len > 0 {
                files.push(PackedFile {
                    offset: end,
                    len: *len,
                    path: entry.path.clone(),
                    zeros: AtomicU64::new(0),
                });
            }
            end += *len;
            if has_sections && ends_section(&entry.path, *len, end - section) {
                end = end.next_multiple_of(CHUNK_BYTES as u64);
                section = end;
            }
        }
    }
    index = LayerIndex::new(entries);

    let stop = oast_daemon::task::current_stop_token();
    let data = store.put_filled(end, &|start, buffer| {
        if stop.is_cancelled() {
            let err = io::Error::other("the layer is no longer needed");
            return Err(StoreError::io("pack", folder, err));
        }
        read_layer_range(folder, &files, start, buffer)
    })?;
    let mut allocated = BTreeMap::new();
    for file in files {
        if is_significant(file.zeros.into_inner(), file.len) {
            let path = folder.join(&file.path);
            let runs = allocated_zeros(&path).map_err(|err| PackError::Io {
                action: "find the allocated blocks of",
                path,
                err,
            })?;
            allocated.extend((!runs.is_empty()).then_some((file.path, runs)));
        }
    }
    let index = index.with_allocated(allocated);
    let list = store.put_bytes(&index.encode())?;
    let record = LayerRecord {
        key: options.key,
        parent: options.parent,
        below: None,
        index: list.blob,
        data: data.blob,
        size,
        entries: index.entries().len() as u64,
        inputs: BTreeMap::new(),
        parts: BTreeMap::new(),
        disk: None,
        azure: None,
    };
    Ok((record, index))
}

/// Lists `folder` as [`pack`] does, without storing it. All offsets are 0.
pub fn scan_directory(folder: &Utf8Path, options: &PackOptions) -> Result<LayerIndex, PackError> {
    let mut walk = PackWalk {
        folder,
        options,
        entries: Vec::new(),
        links: HashMap::new(),
        buffer: vec![0; MAX_XATTR_BYTES],
    };
    walk.entry(String::new())?;
    Ok(LayerIndex::new(walk.entries))
}

/// Fills `buffer` with the chunk of the layer's data that begins at `start`.
fn read_layer_range(
    folder: &Utf8Path,
    files: &[PackedFile],
    start: u64,
    buffer: &mut [u8],
) -> Result<(), StoreError> {
    let mut at = files.partition_point(|file| file.offset + file.len <= start);
    let mut bytes_filled = 0;
    while bytes_filled < buffer.len() {
        // The next section begins with the next chunk.
        if files
            .get(at)
            .is_none_or(|file| file.offset > start + bytes_filled as u64)
        {
            buffer[bytes_filled..].fill(0);
            break;
        }
        let PackedFile {
            offset,
            len,
            path,
            zeros,
        } = &files[at];
        let within = start + bytes_filled as u64 - offset;
        let part = usize::try_from((len - within).min((buffer.len() - bytes_filled) as u64))
            .expect("64-bit host");
        let path = folder.join(path);
        File::options()
            .read(true)
            .custom_flags(libc::O_NOFOLLOW)
            .open(&path)
            .and_then(|file| {
                file.read_exact_at(&mut buffer[bytes_filled..bytes_filled + part], within)
            })
            .map_err(|err| StoreError::io("read", path, err))?;
        zeros.fetch_add(
            count_zeros(&buffer[bytes_filled..bytes_filled + part], within),
            Ordering::Relaxed,
        );
        bytes_filled += part;
        at += 1;
    }
    Ok(())
}

struct PackWalk<'a> {
    folder: &'a Utf8Path,
    options: &'a PackOptions,
    entries: Vec<LayerEntry>,
    /// First path seen of each inode that has several names.
    links: HashMap<(u64, u64), String>,
    buffer: Vec<u8>,
}

impl PackWalk<'_> {
    fn entry(&mut self, path: String) -> Result<(), PackError> {
        if path.contains(['\n', '\r']) {
            return Err(PackError::LineBreak { path });
        }
        let on_disk = if path.is_empty() {
            self.folder.to_owned()
        } else {
            self.folder.join(&path)
        };
        let metadata = fs::symlink_metadata(&on_disk).map_err(|err| PackError::Io {
            action: "read the metadata of",
            path: on_disk.clone(),
            err,
        })?;
        let kind = metadata.file_type();
        if kind.is_socket() {
            return Ok(());
        }
        if metadata.len().saturating_sub(metadata.blocks() * 512) > HOLE_BYTES_MAX {
            let gib = metadata.len() >> 30;
            return Err(PackError::TooSparse { path, gib });
        }
        let (mut xattrs, opaque) = if kind.is_symlink() {
            (Vec::new(), false)
        } else {
            self.xattrs(&path, &on_disk)?
        };
        let node = self.node(&path, &on_disk, &metadata, opaque)?;
        if matches!(node, LayerNode::Whiteout | LayerNode::HardLink { .. }) {
            xattrs.clear();
        }
        let folder = kind.is_dir();
        let whiteout = node == LayerNode::Whiteout;
        let (mtime, mtime_nanos) = match self.options.since {
            // A whiteout belongs to the user that mounted the overlay.
            _ if whiteout => (0, 0),
            None => (metadata.mtime(), metadata.mtime_nsec() as u32),
            Some(since) => time::normalize_mtime(&on_disk, since).map_err(|err| PackError::Io {
                action: "set the time of",
                path: on_disk.clone(),
                err,
            })?,
        };
        let id = |id: u32| {
            image_id(self.options.host_base, id).ok_or_else(|| PackError::ForeignOwner {
                path: on_disk.clone(),
                id,
                base: self.options.host_base,
            })
        };
        self.entries.push(LayerEntry {
            node,
            mode: if whiteout {
                0
            } else {
                metadata.mode() & 0o7777
            },
            uid: if whiteout { 0 } else { id(metadata.uid())? },
            gid: if whiteout { 0 } else { id(metadata.gid())? },
            mtime,
            mtime_nanos,
            xattrs,
            path: path.clone(),
        });
        if folder {
            self.children(&path, &on_disk)?;
        }
        Ok(())
    }

    fn children(&mut self, path: &str, on_disk: &Utf8Path) -> Result<(), PackError> {
        let io = |err| PackError::Io {
            action: "list",
            path: on_disk.to_owned(),
            err,
        };
        let mut names = Vec::new();
        for child in fs::read_dir(on_disk).map_err(io)? {
            let child = child.map_err(io)?;
            let name = child
                .file_name()
                .into_string()
                .map_err(|_| PackError::NotText { path: child.path() })?;
            names.push(name);
        }
        // Sorted, so that the first name of a hard-linked file does not depend on the folder's
        // order.
        names.sort_unstable();
        for name in names {
            self.entry(if path.is_empty() {
                name
            } else {
                format!("{path}/{name}")
            })?;
        }
        Ok(())
    }

    fn node(
        &mut self,
        path: &str,
        on_disk: &Utf8Path,
        metadata: &Metadata,
        opaque: bool,
    ) -> Result<LayerNode, PackError> {
        let kind = metadata.file_type();
        if kind.is_dir() {
            return Ok(LayerNode::Folder { opaque });
        }
        let (major, minor) = (major(metadata.rdev()), minor(metadata.rdev()));
        if kind.is_char_device() && (major, minor) == (0, 0) {
            return Ok(LayerNode::Whiteout);
        }
        if metadata.nlink() > 1 {
            let inode = (metadata.dev(), metadata.ino());
            if let Some(target) = self.links.get(&inode) {
                return Ok(LayerNode::HardLink {
                    target: target.clone(),
                });
            }
            self.links.insert(inode, path.to_owned());
        }
        Ok(if kind.is_symlink() {
            let target = fs::read_link(on_disk).map_err(|err| PackError::Io {
                action: "read the link",
                path: on_disk.to_owned(),
                err,
            })?;
            let target = target
                .into_os_string()
                .into_string()
                .map_err(|_| PackError::NotText {
                    path: on_disk.as_std_path().to_owned(),
                })?;
            if target.contains(['\n', '\r']) {
                return Err(PackError::LineBreak {
                    path: format!("{path} -> {target}"),
                });
            }
            LayerNode::Symlink { target }
        } else if kind.is_char_device() {
            LayerNode::CharDevice { major, minor }
        } else if kind.is_block_device() {
            LayerNode::BlockDevice { major, minor }
        } else if kind.is_fifo() {
            LayerNode::Fifo
        } else {
            LayerNode::File {
                offset: 0,
                size: metadata.len(),
            }
        })
    }

    /// The attributes that belong to the image, and whether the folder is opaque.
    fn xattrs(&mut self, inside: &str, path: &Utf8Path) -> Result<(Vec<Xattr>, bool), PackError> {
        let io = |err: rustix::io::Errno| PackError::Io {
            action: "read the attributes of",
            path: path.to_owned(),
            err: err.into(),
        };
        let len = match llistxattr(path.as_std_path(), &mut self.buffer[..]) {
            // Most files have none.
            Ok(0) | Err(rustix::io::Errno::NOTSUP) => return Ok((Vec::new(), false)),
            Ok(len) => len,
            Err(errno) => return Err(io(errno)),
        };
        let list = self.buffer[..len].to_vec();
        let mut xattrs = Vec::new();
        let mut opaque = false;
        for name in list
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty())
        {
            let name = match std::str::from_utf8(name) {
                Ok(name) if !name.starts_with(OVERLAY_ESCAPED) && !name.contains(['\n', '\r']) => {
                    name
                }
                _ => {
                    return Err(PackError::Attribute {
                        path: inside.to_owned(),
                        name: String::from_utf8_lossy(name).replacen(
                            OVERLAY_ESCAPED,
                            "user.overlay.",
                            1,
                        ),
                    });
                }
            };
            if name == OVERLAY_OPAQUE {
                let len = lgetxattr(path.as_std_path(), name, &mut self.buffer[..]).map_err(io)?;
                opaque = self.buffer[..len] == *b"y";
            }
            if !belongs_to_image(name) {
                continue;
            }
            let len = lgetxattr(path.as_std_path(), name, &mut self.buffer[..]).map_err(io)?;
            let mut value = self.buffer[..len].to_vec();
            if name == CAPABILITY {
                value = capability_v2(&value, self.options.host_base).unwrap_or(value);
            }
            if is_acl(name) {
                // A step cannot name an ID outside of the image, so such an ACL is the host's.
                let in_image = |id: u32| image_id(self.options.host_base, id);
                match PosixAcl::from_attribute(&value).and_then(|acl| acl.map_ids(in_image)) {
                    Some(acl) => value = acl.to_attribute(),
                    None => continue,
                }
            }
            xattrs.push(Xattr {
                name: name.to_owned(),
                value,
            });
        }
        xattrs.sort();
        Ok((xattrs, opaque))
    }
}

/// SELinux labels follow the host's policy, and are not the image's.
pub(super) fn belongs_to_image(name: &str) -> bool {
    if OVERLAY_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(prefix))
    {
        return false;
    }
    name == CAPABILITY || is_acl(name) || name.starts_with("user.")
}

/// Strips the user namespace from a file capability (version 3 of the kernel's `vfs_cap_data`) if
/// it is the image's own namespace.
fn capability_v2(value: &[u8], host_base: u32) -> Option<Vec<u8>> {
    const VERSION_MASK: u32 = 0xff00_0000;
    const VERSION_2: u32 = 0x0200_0000;
    const VERSION_3: u32 = 0x0300_0000;
    let word = |at: usize| Some(u32::from_le_bytes(value.get(at..at + 4)?.try_into().ok()?));
    let magic = word(0)?;
    if value.len() != 24 || magic & VERSION_MASK != VERSION_3 || word(20)? != host_base {
        return None;
    }
    let mut plain = value[..20].to_vec();
    plain[..4].copy_from_slice(&(magic & !VERSION_MASK | VERSION_2).to_le_bytes());
    Some(plain)
}
