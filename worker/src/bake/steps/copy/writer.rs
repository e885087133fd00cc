//! Writes the entries of a copy into an upper directory.
//!
//! Paths are resolved in the layers below, and every directory of the upper is created here. So no
//! write follows a symbolic link on this machine, not even one that the same copy has written.

use std::collections::BTreeMap;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use camino::{Utf8Path, Utf8PathBuf};
use oast_disk::layer::{LayerEntry, LayerNode, Xattr, host_value, time};
use oast_disk::sparse_copy::copy_with_holes;
use oast_model::source::tree_path::join_path;
use oast_sandbox::isolate::{highest_id, host_id};
use rustix::fs::{CWD, FileType, Mode, XattrFlags, lsetxattr, mknodat};

use super::{CopyDates, CopyError, CopyRequest, io_error};
use crate::bake::steps::account::id_limit;
use crate::bake::steps::view::LayerView;

/// A user and a group inside the image.
pub(super) type Owner = (u32, u32);

/// One entry to be added to the image.
pub(super) enum CopyItem<'a> {
    /// A directory, with its metadata if it comes from a layer.
    Folder(Option<&'a LayerEntry>),
    Symlink(&'a str),
    File(FileContent<'a>, FileMetadata<'a>),
    /// Another name of the file that was written to this path on this machine.
    HardLink(&'a Utf8Path),
    /// A named pipe with this mode.
    Fifo(u32),
}

/// Where a file's bytes come from.
pub(super) enum FileContent<'a> {
    /// A temporary file, which is moved.
    Moved(&'a Utf8Path),
    /// A file that must not change.
    Copied(&'a Utf8Path),
    Text(&'a str),
}

/// The metadata of a file or directory, apart from its owner.
#[derive(Clone, Copy)]
pub(super) struct FileMetadata<'a> {
    mode: u32,
    pub time: Duration,
    xattrs: &'a [Xattr],
}

impl<'a> FileMetadata<'a> {
    pub fn of(entry: &'a LayerEntry) -> Self {
        let seconds = u64::try_from(entry.mtime).unwrap_or(0);
        FileMetadata {
            mode: entry.mode,
            time: Duration::new(seconds, entry.mtime_nanos.min(999_999_999)),
            xattrs: &entry.xattrs,
        }
    }

    /// For a file without a timestamp, whose digest begins with these bytes.
    pub fn undated(mode: u32, digest: [u8; 3], dates: CopyDates) -> Self {
        let derived = Duration::from_secs(time::source_mtime_from_digest(digest).unsigned_abs());
        FileMetadata {
            mode,
            time: dates.now.unwrap_or(derived),
            xattrs: &[],
        }
    }
}

/// What a directory gets once its entries are written. They would change its time, and inherit its
/// default ACL.
struct FolderMetadata {
    owner: Owner,
    mode: u32,
    time: Duration,
    xattrs: Vec<Xattr>,
}

pub(super) struct CopyWriter<'a> {
    request: CopyRequest<'a>,
    view: LayerView<'a>,
    /// The owner that the step names, or root.
    pub owner: Owner,
    /// The directories of the upper.
    folders: BTreeMap<String, FolderMetadata>,
    /// The mode that the step gives the entries which are being written.
    pub mode: Option<u32>,
    /// Where the result differs from Docker's.
    warnings: Vec<String>,
}

impl<'a> CopyWriter<'a> {
    /// Creates the upper directory.
    pub fn new(request: CopyRequest<'a>, owner: Owner) -> Result<Self, CopyError> {
        let mut writer = CopyWriter {
            request,
            view: LayerView(request.below),
            owner,
            folders: BTreeMap::new(),
            mode: request.copy.mode,
            warnings: Vec::new(),
        };
        writer.ensure_folder("", None)?;
        Ok(writer)
    }

    /// The destination of a single file with this name: inside `to` if that is a directory, or else
    /// `to` itself.
    pub fn destination_of(&self, name: &str) -> Result<String, CopyError> {
        let to = self.request.copy.to.trim_matches('/');
        if self.request.copy.to.ends_with('/') || self.view.is_folder(to)? {
            return Ok(join_path(to, name));
        }
        match self.request.copy.docker {
            Some(_) => self.view.real_path(to),
            None => Ok(to.to_owned()),
        }
    }

    /// Notes that one of a Dockerfile's several sources is a file.
    pub fn warn_unless_folder(&mut self) -> Result<(), CopyError> {
        let to = &self.request.copy.to;
        if !to.ends_with('/') && !self.view.is_folder(to.trim_matches('/'))? {
            self.warnings.push(format!(
                "{to} becomes a directory, but Docker would keep only the last file: end the destination with `/`"
            ));
        }
        Ok(())
    }

    /// The destination of a path below `to`.
    pub fn below_target(&self, path: &str) -> String {
        let to = self.request.copy.to.trim_matches('/');
        match path {
            "" => to.to_owned(),
            _ => join_path(to, path),
        }
    }

    /// Writes one entry, in place of an earlier one of this copy. Returns its path on this machine.
    pub fn write(
        &mut self,
        target: &str,
        item: CopyItem<'_>,
        owner: Owner,
    ) -> Result<Utf8PathBuf, CopyError> {
        if let CopyItem::Folder(like) = item {
            let folder = self.view.resolve(target)?;
            self.ensure_folder(&folder, like)?;
            return Ok(self.request.upper.join(folder));
        }
        let (folder, name) = target.rsplit_once('/').unwrap_or(("", target));
        let folder = self.view.resolve(folder)?;
        self.ensure_folder(&folder, None)?;
        let inner = join_path(&folder, name);
        let below = self.view.at(&inner).map(|(_, entry)| &entry.node);
        if matches!(below, Some(LayerNode::Folder { .. })) || self.folders.contains_key(&inner) {
            return Err(CopyError::Path {
                path: format!("/{inner}"),
                why: "is a directory, but a file would be copied over it".to_owned(),
            });
        }
        let path = self.request.upper.join(&inner);
        match fs::remove_file(&path) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => {
                return Err(io_error("replace", &path)(err));
            }
            _ => {}
        }
        let (mode, now) = (self.mode, self.request.dates.now);
        if let Some((now, folder)) = now.zip(self.folders.get_mut(&folder)) {
            folder.time = now;
        }
        match item {
            CopyItem::Folder(_) => {}
            CopyItem::Symlink(target) => {
                symlink(target, &path).map_err(io_error("link", &path))?;
                self.set_owner(&path, owner)?;
            }
            CopyItem::HardLink(first) => {
                fs::hard_link(first, &path).map_err(io_error("link", &path))?;
            }
            CopyItem::Fifo(own) => {
                mknodat(CWD, path.as_std_path(), FileType::Fifo, Mode::empty(), 0)
                    .map_err(|errno| io_error("create", &path)(errno.into()))?;
                self.set_owner(&path, owner)?;
                set_mode(&path, mode.unwrap_or(own))?;
            }
            CopyItem::File(content, mut metadata) => {
                let write_result = match content {
                    FileContent::Moved(from) => fs::rename(from, &path),
                    FileContent::Copied(from) => copy_with_holes(from, &path),
                    FileContent::Text(text) => fs::write(&path, text),
                };
                write_result.map_err(io_error("write", &path))?;
                if let Some(now) = now
                    && metadata.time < now
                    && self
                        .changes_content(&inner, &path)
                        .map_err(io_error("compare", &path))?
                {
                    metadata.time = now;
                }
                metadata.mode = mode.unwrap_or(metadata.mode);
                self.set_metadata(&path, owner, metadata)?;
            }
        }
        Ok(path)
    }

    /// Whether the layers below have a file at `inner` that differs from `new`.
    fn changes_content(&self, inner: &str, new: &Utf8Path) -> io::Result<bool> {
        let Some((layer, entry)) = self.view.at(inner) else {
            return Ok(false);
        };
        let LayerNode::File { size, .. } = layer.index.inode(entry).node else {
            return Ok(false);
        };
        let digest = |path: &Utf8Path| -> io::Result<blake3::Hash> {
            let mut hasher = blake3::Hasher::new();
            io::copy(&mut fs::File::open(path)?, &mut hasher)?;
            Ok(hasher.finalize())
        };
        Ok(size != new.metadata()?.len() || digest(new)? != digest(&layer.root.join(inner))?)
    }

    /// Writes a file as opening it would: through a link, and with the owner and permissions that it
    /// already has.
    pub fn overwrite(
        &mut self,
        target: &str,
        from: &Utf8Path,
        new: FileMetadata<'_>,
    ) -> Result<(), CopyError> {
        let target = self.view.real_path(target)?;
        let existing_inode = self
            .view
            .at(&target)
            .map(|(layer, entry)| layer.index.inode(entry));
        let (owner, metadata) = match existing_inode {
            Some(entry) => {
                let metadata = FileMetadata {
                    time: new.time,
                    ..FileMetadata::of(entry)
                };
                ((entry.uid, entry.gid), metadata)
            }
            None => (self.owner, new),
        };
        let item = CopyItem::File(FileContent::Copied(from), metadata);
        self.write(&target, item, owner).map(drop)
    }

    /// Writes a directory that takes its source's metadata even if the image has it, as in Docker.
    pub fn replace_folder(
        &mut self,
        target: &str,
        like: Option<&LayerEntry>,
        owner: Owner,
    ) -> Result<(), CopyError> {
        let folder = self.view.resolve(target)?;
        let (above, name) = target.rsplit_once('/').unwrap_or(("", target));
        if folder != join_path(&self.view.resolve(above)?, name) {
            self.warnings.push(format!(
                "files are written through the link /{target}, but Docker would replace it or fail: copy them to /{folder}"
            ));
        }
        self.ensure_folder(&folder, like)?;
        let own = like.map_or(0o755, |like| like.mode);
        let mode = self.mode.unwrap_or(own);
        if let Some(metadata) = self.folders.get_mut(&folder) {
            (metadata.owner, metadata.mode) = (owner, mode);
        }
        Ok(())
    }

    /// Sets the directories' metadata, deepest first. Returns the warnings.
    pub fn finish(mut self) -> Result<Vec<String>, CopyError> {
        for (path, folder) in self.folders.iter().rev() {
            let metadata = FileMetadata {
                mode: folder.mode,
                time: folder.time,
                xattrs: &folder.xattrs,
            };
            self.set_metadata(&self.on_disk(path), folder.owner, metadata)?;
        }
        self.warnings.dedup();
        Ok(self.warnings)
    }

    fn on_disk(&self, path: &str) -> Utf8PathBuf {
        match path {
            "" => self.request.upper.to_owned(),
            _ => self.request.upper.join(path),
        }
    }

    /// Creates a directory (with links resolved) and its parents, with the metadata from the layers
    /// below. A new directory takes the metadata of `like`, if it comes from a layer.
    fn ensure_folder(&mut self, path: &str, like: Option<&LayerEntry>) -> Result<(), CopyError> {
        if self.folders.contains_key(path) {
            return Ok(());
        }
        if !path.is_empty() {
            self.ensure_folder(path.rsplit_once('/').map_or("", |(above, _)| above), None)?;
        }
        let on_disk = self.on_disk(path);
        match fs::create_dir(&on_disk) {
            Err(err) if err.kind() == io::ErrorKind::AlreadyExists && !path.is_empty() => {
                return Err(CopyError::Path {
                    path: format!("/{path}"),
                    why: "is copied both as a file or link and as a directory".to_owned(),
                });
            }
            made => made.map_err(io_error("make", &on_disk))?,
        }
        let existing_entry = self.view.at(path).map(|(_, entry)| entry);
        let fixed_time = Duration::from_secs(oast_artifacts::FIXED_TIME.unsigned_abs());
        let (owner, mode, time) = match existing_entry {
            Some(entry) => (
                (entry.uid, entry.gid),
                entry.mode,
                FileMetadata::of(entry).time,
            ),
            None if path.is_empty() => ((0, 0), 0o755, fixed_time),
            None => (self.owner, self.new_folder_mode(like), fixed_time),
        };
        let xattrs = existing_entry.or(like).map(|entry| entry.xattrs.clone());
        let metadata = FolderMetadata {
            owner,
            mode,
            time,
            xattrs: xattrs.unwrap_or_default(),
        };
        self.folders.insert(path.to_owned(), metadata);
        Ok(())
    }

    fn new_folder_mode(&self, like: Option<&LayerEntry>) -> u32 {
        match self.mode {
            // BuildKit creates them under its own umask.
            mode if self.request.copy.docker.is_some() => mode.unwrap_or(0o755) & 0o755,
            // Add `x` wherever `r` is set.
            Some(mode) => mode & 0o777 | (mode & 0o444) >> 2,
            None => like.map_or(0o755, |like| like.mode),
        }
    }

    fn set_owner(&self, path: &Utf8Path, (uid, gid): Owner) -> Result<(), CopyError> {
        let base = self.request.host_base;
        let (id, highest) = (uid.max(gid), highest_id(base));
        if id > highest {
            return Err(CopyError::Path {
                path: format!("/{}", path.strip_prefix(self.request.upper).unwrap_or(path)),
                why: format!("must be owned by ID {id}, but {}", id_limit(highest)),
            });
        }
        lchown(path, Some(host_id(base, uid)), Some(host_id(base, gid)))
            .map_err(io_error("change the owner of", path))
    }

    fn set_metadata(
        &self,
        path: &Utf8Path,
        owner: Owner,
        metadata: FileMetadata<'_>,
    ) -> Result<(), CopyError> {
        // The owner comes first, because changing it clears set-id bits and capabilities.
        self.set_owner(path, owner)?;
        for xattr in metadata.xattrs {
            let value = host_value(xattr, self.request.host_base);
            let name = xattr.name.as_str();
            lsetxattr(path.as_std_path(), name, &value, XattrFlags::empty())
                .map_err(|errno| io_error("set an extended attribute of", path)(errno.into()))?;
        }
        // An ACL sets the mode too. Afterwards, the step's mode limits its entries.
        set_mode(path, metadata.mode)?;
        let time = SystemTime::UNIX_EPOCH + metadata.time;
        let times = fs::FileTimes::new().set_modified(time).set_accessed(time);
        fs::File::open(path)
            .and_then(|file| file.set_times(times))
            .map_err(io_error("set the time of", path))
    }
}

fn set_mode(path: &Utf8Path, mode: u32) -> Result<(), CopyError> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
        .map_err(io_error("set the mode of", path))
}
