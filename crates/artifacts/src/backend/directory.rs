//! The backend of a directory that several processes share, also with older versions.
//!
//! An object is the file of its name. A chunk or manifest in the trash is `trash/<kind>-<digest>`,
//! whose modification time is the time given for the move, and whose change time is the real one.
//!
//! A file system has no conditional calls, so a version is compared just before the change. That
//! suffices for collection, which deletes only in `trash/`, and so never a file that was restored.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use camino::{Utf8Path, Utf8PathBuf};

use super::files::{
    folder_of, make_folder, none_if_not_found, replace_file, sync_file, sync_folder, unique_name,
    write_temporary,
};
use super::{
    BackendError, BackendErrorKind, ObjectInfo, ObjectVersion, PageVisitor, StoreBackend,
    WriteCondition, wall_clock,
};
use crate::object::{CHUNKS, MANIFESTS, MAX_OBJECT_BYTES, StoreObject, TEMPORARY, TRASH};

/// Objects per page of a listing.
const PAGE_OBJECTS: usize = 2000;

/// A store's objects as the files of a directory.
#[derive(Debug)]
pub struct DirectoryBackend {
    root: Utf8PathBuf,
}

/// A file that may hold an object.
#[derive(Clone)]
struct ObjectFile {
    path: Utf8PathBuf,
    is_trash: bool,
}

impl DirectoryBackend {
    /// Does not touch the directory. Writes create the folders that they need.
    pub fn new(root: &Utf8Path) -> Self {
        Self {
            root: root.to_owned(),
        }
    }

    fn path(&self, name: &str) -> Result<Utf8PathBuf, BackendError> {
        if name.split('/').any(|part| matches!(part, "" | "." | "..")) {
            let cause = "an object's name must be a relative path without `.` or `..`";
            return Err(BackendError::new(
                BackendErrorKind::Other,
                "name",
                name,
                cause,
            ));
        }
        Ok(self.root.join(name))
    }

    fn trash_path(&self, name: &str) -> Option<Utf8PathBuf> {
        StoreObject::from_name(name).map(|object| self.root.join(TRASH).join(object.to_string()))
    }

    /// The object's own file, and then the one in the trash.
    fn files(&self, name: &str) -> Result<Vec<ObjectFile>, BackendError> {
        let paths = [
            (Some(self.path(name)?), false),
            (self.trash_path(name), true),
        ];
        let files = paths.into_iter().filter_map(|(path, is_trash)| {
            Some(ObjectFile {
                path: path?,
                is_trash,
            })
        });
        Ok(files.collect())
    }

    /// Calls `open` on the object's files until one exists.
    fn find<T>(
        &self,
        name: &str,
        open: impl Fn(&Utf8Path) -> io::Result<T>,
    ) -> Result<Option<(T, ObjectFile)>, BackendError> {
        let mut files = self.files(name)?;
        if files.len() > 1 {
            // Another process may restore it between the first two attempts.
            files.push(files[0].clone());
        }
        for file in files {
            let opened = none_if_not_found(open(&file.path));
            if let Some(value) = opened.map_err(|err| BackendError::io("open", &file.path, err))? {
                return Ok(Some((value, file)));
            }
        }
        Ok(None)
    }

    /// Creates the folder of a path, durably.
    fn make_parents(&self, path: &Utf8Path) -> Result<(), BackendError> {
        let folder = folder_of(path);
        if folder.is_dir() {
            return Ok(());
        }
        make_folder(folder)?;
        self.sync_parents(folder)
    }

    fn sync_parents(&self, path: &Utf8Path) -> Result<(), BackendError> {
        let parents = path.ancestors().skip(1);
        parents
            .take_while(|folder| folder.starts_with(&self.root))
            .try_for_each(sync_folder)
    }

    fn create(&self, temporary: &Utf8Path, name: &str, bytes: &[u8]) -> Result<(), BackendError> {
        let path = self.path(name)?;
        write_temporary(temporary, bytes)?;
        let linked = sync_file(temporary).and_then(|()| match fs::hard_link(temporary, &path) {
            Ok(()) => Ok(()),
            Err(_) if path.exists() => Err(BackendError::changed("write", path.as_str())),
            // Some file systems have no links.
            Err(_) => fs::rename(temporary, &path)
                .map_err(|err| BackendError::io("rename to", &path, err)),
        });
        let _ = fs::remove_file(temporary);
        linked?;
        sync_folder(folder_of(&path))
    }

    fn delete_one(&self, name: &str, only: Option<&ObjectVersion>) -> Result<bool, BackendError> {
        let mut deleted = false;
        for file in self.files(name)? {
            let failed = |err| BackendError::io("remove", &file.path, err);
            if let Some(version) = only {
                let metadata = none_if_not_found(fs::metadata(&file.path)).map_err(failed)?;
                if metadata.is_none_or(|metadata| version_of(&metadata, file.is_trash) != *version)
                {
                    continue;
                }
            }
            let removed = none_if_not_found(fs::remove_file(&file.path));
            deleted |= removed.map_err(failed)?.is_some();
        }
        Ok(deleted)
    }

    /// Adds the files below `folder` to `page`, and passes each full page to `visit`.
    fn walk(
        &self,
        folder: &str,
        prefix: &str,
        page: &mut Vec<ObjectInfo>,
        visit: &mut PageVisitor<'_>,
    ) -> Result<ControlFlow<()>, BackendError> {
        let path = self.root.join(folder);
        let failed = |err| BackendError::io("list", &path, err);
        let is_trash = folder.strip_suffix('/') == Some(TRASH);
        let entries = none_if_not_found(fs::read_dir(&path)).map_err(failed)?;
        for entry in entries.into_iter().flatten() {
            let entry = entry.map_err(failed)?;
            let Ok(file) = entry.file_name().into_string() else {
                continue;
            };
            let name = match is_trash {
                true => StoreObject::parse(&file).map(StoreObject::name),
                false => Some(format!("{folder}{file}")),
            };
            let is_shown = |name: &String| name.starts_with(prefix) && !is_hidden(name);
            let Some(name) = name.filter(is_shown) else {
                continue;
            };
            // An entry that disappears concurrently was moved or removed.
            let Some(metadata) = none_if_not_found(entry.metadata()).map_err(failed)? else {
                continue;
            };
            // A shard may be a link to another disk.
            let is_shard = folder.strip_suffix('/') == Some(CHUNKS) && metadata.is_symlink();
            let flow = if metadata.is_dir() || is_shard {
                self.walk(&format!("{name}/"), prefix, page, visit)?
            } else {
                page.push(object_info(name, &metadata, is_trash));
                match page.len() >= PAGE_OBJECTS {
                    true => visit(std::mem::take(page)),
                    false => ControlFlow::Continue(()),
                }
            };
            if flow.is_break() {
                return Ok(flow);
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// Whether a top-level entry holds no objects of its own. Only root can read `lost+found`.
fn is_hidden(name: &str) -> bool {
    [TEMPORARY, TRASH, "lost+found"].contains(&name)
}

fn version_of(metadata: &Metadata, is_trash: bool) -> ObjectVersion {
    let place = if is_trash { 't' } else { 'f' };
    let (inode, size) = (metadata.ino(), metadata.size());
    let (seconds, nanos) = (metadata.mtime(), metadata.mtime_nsec());
    // Two moves to the trash may be given the same time.
    let moved = if is_trash { metadata.ctime_nsec() } else { 0 };
    ObjectVersion(format!(
        "{place}{inode:x}.{size:x}.{seconds:x}.{nanos:x}.{moved:x}"
    ))
}

fn object_info(name: String, metadata: &Metadata, is_trash: bool) -> ObjectInfo {
    let modified_at = metadata.modified().unwrap_or_else(|_| wall_clock());
    // Rounded up, so that a move never seems earlier than it was.
    let changed = Duration::from_secs(u64::try_from(metadata.ctime()).unwrap_or(0) + 1);
    ObjectInfo {
        name,
        size: metadata.len(),
        modified: match is_trash {
            true => SystemTime::UNIX_EPOCH + changed,
            false => modified_at,
        },
        version: version_of(metadata, is_trash),
        trashed: is_trash.then_some(modified_at),
    }
}

impl StoreBackend for DirectoryBackend {
    fn location(&self) -> String {
        self.root.to_string()
    }

    fn folder(&self) -> Option<&Utf8Path> {
        Some(&self.root)
    }

    fn stat(&self, name: &str) -> Result<Option<ObjectInfo>, BackendError> {
        let entry = self.find(name, |path| fs::metadata(path))?;
        let entry = entry.filter(|(metadata, _)| !metadata.is_dir());
        Ok(entry.map(|(metadata, file)| object_info(name.to_owned(), &metadata, file.is_trash)))
    }

    fn get(&self, name: &str) -> Result<Option<(ObjectInfo, Bytes)>, BackendError> {
        let Some((opened, file)) = self.find(name, |path| File::open(path))? else {
            return Ok(None);
        };
        let failed = |err| BackendError::io("read", &file.path, err);
        let metadata = opened.metadata().map_err(failed)?;
        let limit = StoreObject::from_name(name).map_or(u64::MAX, |_| MAX_OBJECT_BYTES);
        let mut bytes = Vec::with_capacity(metadata.len().min(MAX_OBJECT_BYTES) as usize);
        opened.take(limit).read_to_end(&mut bytes).map_err(failed)?;
        let info = object_info(name.to_owned(), &metadata, file.is_trash);
        Ok(Some((info, bytes.into())))
    }

    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, BackendError> {
        let Some((opened, file)) = self.find(name, |path| File::open(path))? else {
            return Ok(None);
        };
        let failed = |err| BackendError::io("read", &file.path, err);
        let end = range.end.min(opened.metadata().map_err(failed)?.len());
        let mut bytes = vec![0; end.saturating_sub(range.start) as usize];
        opened
            .read_exact_at(&mut bytes, range.start)
            .map_err(failed)?;
        Ok(Some(bytes.into()))
    }

    fn put(&self, name: &str, bytes: Bytes, condition: WriteCondition) -> Result<(), BackendError> {
        let path = self.path(name)?;
        let holds = match &condition {
            WriteCondition::Always => true,
            WriteCondition::Absent => self.stat(name)?.is_none(),
            WriteCondition::Unchanged(version) => self
                .stat(name)?
                .is_some_and(|info| info.version == *version),
        };
        if !holds {
            return Err(BackendError::changed("write", path.as_str()));
        }
        let temporary = self.root.join(TEMPORARY).join(unique_name());
        self.make_parents(&temporary)?;
        self.make_parents(&path)?;
        match condition {
            WriteCondition::Absent => self.create(&temporary, name, &bytes),
            _ => replace_file(&temporary, &path, &bytes, true),
        }
    }

    fn append(&self, name: &str, at: u64, bytes: Bytes) -> Result<u64, BackendError> {
        let path = self.path(name)?;
        if at == 0 {
            make_folder(folder_of(&path))?;
        }
        let failed = |err| BackendError::io("write", &path, err);
        let mut options = File::options();
        let file = options
            .write(true)
            .create(at == 0)
            .truncate(false)
            .open(&path);
        let file = match file {
            Err(err) if err.kind() == io::ErrorKind::NotFound && at > 0 => return Ok(0),
            file => file.map_err(failed)?,
        };
        let length = file.metadata().map_err(failed)?.len();
        if at > length {
            return Ok(length);
        }
        // A repeated call writes the same bytes at the same offset.
        file.write_all_at(&bytes, at).map_err(failed)?;
        file.sync_data().map_err(failed)?;
        if length == 0 {
            self.sync_parents(&path)?;
        }
        Ok(length.max(at + bytes.len() as u64))
    }

    fn touch(&self, name: &str) -> Result<(), BackendError> {
        let path = self.path(name)?;
        let mut is_restored = false;
        if let Some(trashed) = self.trash_path(name) {
            let restored = none_if_not_found(fs::rename(&trashed, &path));
            let restored = restored.map_err(|err| BackendError::io("restore", &trashed, err))?;
            is_restored = restored.is_some();
        }
        match File::open(&path).and_then(|file| file.set_modified(wall_clock())) {
            Ok(()) => Ok(()),
            Err(err) if err.kind() == io::ErrorKind::NotFound => {
                Err(BackendError::missing("touch", path.as_str()))
            }
            // Only its owner may set a file's time, and the rename already gave it a new version.
            Err(_) if is_restored => Ok(()),
            Err(err) => Err(BackendError::io("touch", &path, err)),
        }
    }

    fn trash(
        &self,
        name: &str,
        version: &ObjectVersion,
        at: SystemTime,
    ) -> Result<(), BackendError> {
        let path = self.path(name)?;
        let missing = || BackendError::missing("quarantine", path.as_str());
        let trashed = self.trash_path(name).ok_or_else(missing)?;
        self.make_parents(&trashed)?;
        let moved = File::open(&path).and_then(|file| {
            if version_of(&file.metadata()?, false) != *version {
                return Ok(false);
            }
            file.set_modified(at)?;
            fs::rename(&path, &trashed).map(|()| true)
        });
        match none_if_not_found(moved).map_err(|err| BackendError::io("quarantine", &path, err))? {
            Some(true) => Ok(()),
            Some(false) => Err(BackendError::changed("quarantine", path.as_str())),
            None => Err(missing()),
        }
    }

    fn delete(
        &self,
        objects: &[(String, Option<ObjectVersion>)],
    ) -> Result<Vec<bool>, BackendError> {
        let objects = objects.iter();
        objects
            .map(|(name, version)| self.delete_one(name, version.as_ref()))
            .collect()
    }

    fn list(&self, prefix: &str, visit: &mut PageVisitor<'_>) -> Result<(), BackendError> {
        if let Some(folder) = prefix.strip_suffix('/') {
            self.path(folder)?;
        }
        let mut page = Vec::new();
        // The trash comes first, so that an object that is restored meanwhile is not missed.
        let top = prefix.split('/').next().unwrap_or_default();
        if ["", CHUNKS, MANIFESTS].contains(&top)
            && self
                .walk(&format!("{TRASH}/"), prefix, &mut page, visit)?
                .is_break()
        {
            return Ok(());
        }
        if self.walk(prefix, prefix, &mut page, visit)?.is_continue() && !page.is_empty() {
            let _ = visit(page);
        }
        Ok(())
    }

    fn folders(&self, prefix: &str) -> Result<Vec<String>, BackendError> {
        let path = self.path(prefix.trim_end_matches('/'))?;
        let failed = |err| BackendError::io("list", &path, err);
        let entries = none_if_not_found(fs::read_dir(&path)).map_err(failed)?;
        let mut names = Vec::new();
        for entry in entries.into_iter().flatten() {
            let entry = entry.map_err(failed)?;
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                names.extend(entry.file_name().into_string());
            }
        }
        Ok(names)
    }
}
