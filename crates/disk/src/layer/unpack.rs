//! Unpacks a stored layer into an overlay lower directory.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt, symlink};
use std::sync::Mutex;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, StoreError};
use oast_daemon::staging::{StagedPath, VerifiedPath};
use oast_disk_format::acl::{PosixAcl, is_acl};
use oast_sandbox::isolate::host_id;
use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, Timespec, Timestamps, Uid, XattrFlags, chownat, lsetxattr,
    makedev, mknodat, utimensat,
};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::allocation::BLOCK_BYTES;
use super::index::{LayerEntry, LayerIndex, LayerIndexError, LayerNode, Xattr, read_index};
use super::{LayerDamage, LayerRecord, UnpackedLayer, verify};
use crate::acl;

const CAPABILITY: &str = "security.capability";
/// Additional threads would only wait for the disk.
const MAX_THREADS: usize = 4;

/// A part of a layer that this host did not permit us to create. The layer's index still has it, so
/// images are complete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SkippedEntry {
    pub path: String,
    pub what: &'static str,
}

/// Why a layer was not unpacked.
#[derive(Debug, thiserror::Error)]
pub enum LayerUnpackError {
    #[error(transparent)]
    Index(#[from] LayerIndexError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the unpacked layer is incomplete")]
    Damaged(#[from] LayerDamage),
    #[error("the layer is no longer needed")]
    Stopped,
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
}

/// Unpacks a layer into a staging directory for `target`. Owners become their [`host_id`]. Stops
/// early if the caller cancels.
///
/// The result is a cache: nothing is synced.
pub fn unpack(
    store: &ArtifactStore,
    record: &LayerRecord,
    target: &Utf8Path,
    host_base: u32,
) -> Result<StagedLayer, LayerUnpackError> {
    let index = read_index(store, record.index)?;
    let draft = StagedPath::of(target);
    let job = UnpackJob {
        store,
        record,
        index: &index,
        root: draft.path(),
        host_base,
        stop: oast_daemon::task::current_stop_token(),
        skipped: Mutex::default(),
    };
    job.run(index.entries())?;
    let mut skipped = job.skipped.into_inner().expect("no code panics with it");
    skipped.sort_by(|a, b| a.path.cmp(&b.path));
    let folder = draft.verify(|folder| verify(folder, &index, host_base))?;
    let layer = UnpackedLayer {
        key: record.key,
        content: record.content(),
        index: index.into(),
        root: target.to_owned(),
        held: None,
    };
    Ok(StagedLayer {
        layer,
        folder,
        skipped,
    })
}

/// An unpacked layer that has not been moved to its final path yet.
#[derive(Debug)]
pub struct StagedLayer {
    /// The layer as it will be once `folder` is in place.
    pub layer: UnpackedLayer,
    pub folder: VerifiedPath,
    pub skipped: Vec<SkippedEntry>,
}

impl StagedLayer {
    /// Moves the directory to its final path.
    pub fn place(mut self) -> Result<(UnpackedLayer, Vec<SkippedEntry>), LayerUnpackError> {
        let placed = self.folder.place();
        placed.map_err(|err| io_error("rename to", &self.layer.root, err))?;
        Ok((self.layer, self.skipped))
    }
}

pub(super) fn io_error(
    action: &'static str,
    path: &Utf8Path,
    err: impl Into<io::Error>,
) -> LayerUnpackError {
    LayerUnpackError::Io {
        action,
        path: path.to_owned(),
        err: err.into(),
    }
}

struct UnpackJob<'a> {
    store: &'a ArtifactStore,
    record: &'a LayerRecord,
    index: &'a LayerIndex,
    root: &'a Utf8Path,
    host_base: u32,
    stop: CancellationToken,
    skipped: Mutex<Vec<SkippedEntry>>,
}

impl UnpackJob<'_> {
    /// Creates directories, then files on several threads, then links. Directory metadata is
    /// applied last, because writing into a directory changes its time and its final mode may
    /// forbid writing.
    fn run(&self, entries: &[LayerEntry]) -> Result<(), LayerUnpackError> {
        fs::create_dir(self.root)
            .map_err(|err| io_error("create the directory", self.root, err))?;
        acl::remove_inherited(self.root.as_std_path())
            .map_err(|err| io_error("remove the ACL of", self.root, err))?;
        for entry in entries {
            if matches!(entry.node, LayerNode::Folder { .. }) && !entry.path.is_empty() {
                let path = self.root.join(&entry.path);
                fs::create_dir(&path)
                    .map_err(|err| io_error("create the directory", &path, err))?;
            }
        }
        self.files(entries)?;
        for entry in entries {
            let path = self.root.join(&entry.path);
            match &entry.node {
                LayerNode::Folder { .. } | LayerNode::File { .. } => continue,
                LayerNode::HardLink { target } => {
                    let target = self.root.join(target);
                    // Its target may be a device that was skipped.
                    if target.symlink_metadata().is_ok() {
                        fs::hard_link(&target, &path)
                            .map_err(|err| io_error("link", &path, err))?;
                    } else {
                        self.skip(entry, "hard link to a skipped device");
                    }
                    continue;
                }
                LayerNode::Symlink { target } => {
                    symlink(target, &path)
                        .map_err(|err| io_error("create the link", &path, err))?;
                }
                LayerNode::CharDevice { major, minor } => {
                    if !self.special(
                        entry,
                        &path,
                        FileType::CharacterDevice,
                        makedev(*major, *minor),
                    )? {
                        continue;
                    }
                }
                LayerNode::BlockDevice { major, minor } => {
                    if !self.special(
                        entry,
                        &path,
                        FileType::BlockDevice,
                        makedev(*major, *minor),
                    )? {
                        continue;
                    }
                }
                LayerNode::Fifo => {
                    if !self.special(entry, &path, FileType::Fifo, 0)? {
                        continue;
                    }
                }
                LayerNode::Whiteout => {
                    mknodat(
                        CWD,
                        path.as_std_path(),
                        FileType::CharacterDevice,
                        Mode::empty(),
                        0,
                    )
                    .map_err(|err| io_error("create the whiteout", &path, err))?;
                    continue;
                }
            }
            self.metadata(entry, &path)?;
        }
        for entry in entries.iter().rev() {
            if let LayerNode::Folder { opaque } = entry.node {
                let path = if entry.path.is_empty() {
                    self.root.to_owned()
                } else {
                    self.root.join(&entry.path)
                };
                if opaque {
                    lsetxattr(
                        path.as_std_path(),
                        "user.overlay.opaque",
                        b"y",
                        XattrFlags::empty(),
                    )
                    .map_err(|err| io_error("mark as opaque", &path, err))?;
                }
                self.metadata(entry, &path)?;
            }
        }
        Ok(())
    }

    fn files(&self, entries: &[LayerEntry]) -> Result<(), LayerUnpackError> {
        let files: Vec<(&LayerEntry, u64, u64)> = entries
            .iter()
            .filter_map(|entry| match entry.node {
                LayerNode::File { offset, size } => Some((entry, offset, size)),
                _ => None,
            })
            .collect();
        self.store.prefetch(self.record.data)?;
        let threads = std::thread::available_parallelism()
            .map_or(1, usize::from)
            .min(MAX_THREADS);
        // Split by data size instead of file count. Contiguous runs keep each thread within its own
        // chunks.
        let total = self.record.size.max(1);
        let share = |offset: u64| {
            usize::try_from(offset.min(total - 1) * threads as u64 / total).unwrap_or(0)
        };
        std::thread::scope(|scope| {
            let running: Vec<_> = files
                .chunk_by(|(_, a, _), (_, b, _)| share(*a) == share(*b))
                .map(|part| scope.spawn(move || self.write_files(part)))
                .collect();
            running
                .into_iter()
                .try_for_each(|thread| thread.join().expect("unpacking does not panic"))
        })
    }

    fn write_files(&self, files: &[(&LayerEntry, u64, u64)]) -> Result<(), LayerUnpackError> {
        let mut data = self.store.open_blob(self.record.data)?;
        let mut buffer = vec![0; 1 << 20];
        for (entry, offset, size) in files {
            if self.stop.is_cancelled() {
                return Err(LayerUnpackError::Stopped);
            }
            let path = self.root.join(&entry.path);
            let write = |err| io_error("write", &path, err);
            let file = File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&path)
                .map_err(write)?;
            data.seek(SeekFrom::Start(*offset)).map_err(write)?;
            let allocated = self.index.allocated().get(&entry.path);
            let allocated = allocated.map_or(&[][..], Vec::as_slice);
            let mut has_holes = false;
            for start in (0..*size).step_by(buffer.len()) {
                let length = (size - start).min(buffer.len() as u64) as usize;
                let part = &mut buffer[..length];
                data.read_exact(part).map_err(write)?;
                has_holes |= write_around_holes(&file, part, start, allocated).map_err(write)?;
            }
            if has_holes {
                file.set_len(*size).map_err(write)?;
            }
            drop(file);
            self.metadata(entry, &path)?;
        }
        Ok(())
    }

    /// Creates a device or FIFO. Returns `false` if this host does not allow it.
    fn special(
        &self,
        entry: &LayerEntry,
        path: &Utf8Path,
        kind: FileType,
        device: u64,
    ) -> Result<bool, LayerUnpackError> {
        match mknodat(
            CWD,
            path.as_std_path(),
            kind,
            Mode::from_raw_mode(0o600),
            device,
        ) {
            Ok(()) => Ok(true),
            // Devices cannot be created inside a user namespace.
            Err(Errno::PERM | Errno::ACCESS) => {
                self.skip(entry, "device");
                Ok(false)
            }
            Err(err) => Err(io_error("create the device", path, err)),
        }
    }

    fn metadata(&self, entry: &LayerEntry, path: &Utf8Path) -> Result<(), LayerUnpackError> {
        if !apply_metadata(entry, path, self.host_base)? {
            self.skip(entry, "extended attribute");
        }
        Ok(())
    }

    fn skip(&self, entry: &LayerEntry, what: &'static str) {
        self.skipped
            .lock()
            .expect("no code panics with it")
            .push(SkippedEntry {
                path: entry.path.clone(),
                what,
            });
    }
}

/// Writes a part of a file, except for blocks of zeros that are not `allocated`. Returns whether it
/// left any out.
fn write_around_holes(
    file: &File,
    part: &[u8],
    start: u64,
    allocated: &[Range<u64>],
) -> io::Result<bool> {
    const BLOCK: usize = BLOCK_BYTES as usize;
    let mut pending = 0;
    for (position, block) in part.chunks(BLOCK).enumerate() {
        let number = start / BLOCK_BYTES + position as u64;
        let run = allocated.get(allocated.partition_point(|run| run.end <= number));
        if oast_artifacts::is_zero(block) && !run.is_some_and(|run| run.contains(&number)) {
            file.write_all_at(&part[pending..position * BLOCK], start + pending as u64)?;
            pending = position * BLOCK + block.len();
        }
    }
    file.write_all_at(&part[pending..], start + pending as u64)?;
    Ok(pending > 0)
}

/// Applies an entry's metadata. The owner comes first, because changing it clears setuid bits
/// and capabilities. Returns `false` if this host refused an extended attribute.
pub(super) fn apply_metadata(
    entry: &LayerEntry,
    path: &Utf8Path,
    host_base: u32,
) -> Result<bool, LayerUnpackError> {
    let mut is_complete = true;
    let id = |id: u32| host_id(host_base, id);
    chownat(
        CWD,
        path.as_std_path(),
        Some(Uid::from_raw(id(entry.uid))),
        Some(Gid::from_raw(id(entry.gid))),
        AtFlags::SYMLINK_NOFOLLOW,
    )
    .map_err(|err| io_error("change the owner of", path, err))?;
    if !matches!(entry.node, LayerNode::Symlink { .. }) {
        fs::set_permissions(
            path,
            std::os::unix::fs::PermissionsExt::from_mode(entry.mode),
        )
        .map_err(|err| io_error("change the mode of", path, err))?;
        for xattr in &entry.xattrs {
            let value = host_value(xattr, host_base);
            match lsetxattr(
                path.as_std_path(),
                xattr.name.as_str(),
                &value,
                XattrFlags::empty(),
            ) {
                Ok(()) => {}
                // Without its ACL, the file's group would have the permissions of the mask.
                Err(err) if is_acl(&xattr.name) => {
                    return Err(io_error("set the POSIX ACL of", path, err));
                }
                Err(Errno::PERM | Errno::ACCESS | Errno::NOTSUP) => {
                    is_complete = false;
                }
                Err(err) => return Err(io_error("set an attribute of", path, err)),
            }
        }
    }
    let time = Timespec {
        tv_sec: entry.mtime,
        tv_nsec: i64::from(entry.mtime_nanos),
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    utimensat(CWD, path.as_std_path(), &times, AtFlags::SYMLINK_NOFOLLOW)
        .map_err(|err| io_error("set the time of", path, err))?;
    Ok(is_complete)
}

/// Converts an attribute value for files on this host: a capability is bound to the ID of the
/// image's root, and an ACL names host IDs.
pub fn host_value(xattr: &Xattr, host_base: u32) -> Vec<u8> {
    if is_acl(&xattr.name)
        && let Some(acl) = PosixAcl::from_attribute(&xattr.value)
        && let Some(acl) = acl.map_ids(|id| Some(host_id(host_base, id)))
    {
        return acl.to_attribute();
    }
    let mut value = xattr.value.clone();
    if xattr.name == CAPABILITY && host_base != 0 && value.len() == 20 {
        value[3] = 3;
        value.extend_from_slice(&host_base.to_le_bytes());
    }
    value
}
