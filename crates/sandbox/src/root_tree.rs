//! A root file system under construction, written from outside.
//!
//! The kernel resolves every path inside the root (`openat2` with `RESOLVE_IN_ROOT`), so a symbolic
//! link from a package or a maintainer script can never redirect a write outside it. Owners are
//! shifted by [`host_id`].

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use camino::Utf8Path;
use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, openat2,
};

use crate::isolate::host_id;

/// An open root folder.
#[derive(Debug)]
pub struct RootTree {
    root: OwnedFd,
    host_base: u32,
}

/// The owner, mode and time to set on an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryAttributes {
    pub uid: u32,
    pub gid: u32,
    /// Permission bits only.
    pub mode: u32,
    /// Seconds since the epoch.
    pub modified: i64,
}

impl EntryAttributes {
    /// Owned by the image's root.
    pub fn root(mode: u32, modified: i64) -> Self {
        Self {
            uid: 0,
            gid: 0,
            mode,
            modified,
        }
    }

    fn times(self) -> Timestamps {
        let time = Timespec {
            tv_sec: self.modified,
            tv_nsec: 0,
        };
        Timestamps {
            last_access: time,
            last_modification: time,
        }
    }
}

impl RootTree {
    /// Opens an existing folder as a root.
    pub fn open(root: &Utf8Path, host_base: u32) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = rustix::fs::open(root.as_std_path(), flags, Mode::empty())?;
        Ok(Self { root, host_base })
    }

    /// Opens a directory for use with the `*at` calls. Symbolic links in the path are resolved
    /// inside the root.
    pub fn folder(&self, path: &[u8]) -> io::Result<OwnedFd> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let path = if path.is_empty() { b"." } else { path };
        Ok(openat2(
            &self.root,
            path,
            flags,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        )?)
    }

    /// Like [`RootTree::folder`], but creates missing directories, owned by the image's root.
    pub fn make_folders(&self, path: &[u8]) -> io::Result<OwnedFd> {
        match self.folder(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_empty() => {}
            other => return other,
        }
        let (parent, name) = split_last_component(path);
        let parent = self.make_folders(parent)?;
        match rustix::fs::mkdirat(&parent, name, Mode::from_raw_mode(0o755)) {
            Ok(()) => {
                let attributes = EntryAttributes::root(0o755, 0);
                self.chown_at(parent.as_fd(), name, attributes)?;
                let mode = Mode::from_raw_mode(0o755);
                rustix::fs::chmodat(&parent, name, mode, AtFlags::empty())?;
            }
            Err(rustix::io::Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        self.folder(path)
    }

    /// Creates a directory in an open parent. An existing directory, or a link to one, is kept.
    pub fn make_folder_at(&self, parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
        match rustix::fs::mkdirat(parent, name, Mode::from_raw_mode(0o755)) {
            Err(error) if error != rustix::io::Errno::EXIST => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Creates a file, which must not exist yet.
    pub fn create_at(&self, parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<std::fs::File> {
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = rustix::fs::openat(parent, name, flags, Mode::from_raw_mode(0o600))?;
        Ok(std::fs::File::from(file))
    }

    /// Sets the owner, mode and time of an open file, in an order that preserves set-id bits.
    pub fn set_attributes(
        &self,
        file: &std::fs::File,
        attributes: EntryAttributes,
    ) -> io::Result<()> {
        if self.needs_chown(attributes) {
            rustix::fs::fchown(
                file,
                Some(self.uid(attributes.uid)),
                Some(self.gid(attributes.gid)),
            )?;
        }
        rustix::fs::fchmod(file, Mode::from_raw_mode(attributes.mode & 0o7777))?;
        rustix::fs::futimens(file, &attributes.times())?;
        Ok(())
    }

    /// Sets the owner, mode and time of a directory.
    pub fn set_folder_attributes(
        &self,
        path: &[u8],
        attributes: EntryAttributes,
    ) -> io::Result<()> {
        let (parent, name) = split_last_component(path);
        let name = if name.is_empty() { b"." } else { name };
        let parent = self.folder(parent)?;
        self.chown_at(parent.as_fd(), name, attributes)?;
        let mode = Mode::from_raw_mode(attributes.mode & 0o7777);
        rustix::fs::chmodat(&parent, name, mode, AtFlags::empty())?;
        rustix::fs::utimensat(&parent, name, &attributes.times(), AtFlags::empty())?;
        Ok(())
    }

    /// The host ID that corresponds to the image's ID 0.
    pub fn host_base(&self) -> u32 {
        self.host_base
    }

    /// Converts a file capability for the image's user namespace by binding it to that namespace's
    /// root ID.
    pub fn capability(&self, value: &[u8]) -> Vec<u8> {
        // Version 2 of the kernel's `vfs_cap_data` has 20 bytes. Version 3 appends the root ID.
        let mut value = value.to_vec();
        if self.host_base != 0 && value.len() == 20 {
            value[3] = 3;
            value.extend_from_slice(&self.host_base.to_le_bytes());
        }
        value
    }

    /// Creates a symbolic link.
    pub fn symlink_at(
        &self,
        parent: BorrowedFd<'_>,
        name: &[u8],
        target: &[u8],
        attributes: EntryAttributes,
    ) -> io::Result<()> {
        rustix::fs::symlinkat(target, parent, name)?;
        self.chown_at(parent, name, attributes)?;
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        rustix::fs::utimensat(parent, name, &attributes.times(), flags)?;
        Ok(())
    }

    fn chown_at(
        &self,
        parent: BorrowedFd<'_>,
        name: &[u8],
        attributes: EntryAttributes,
    ) -> io::Result<()> {
        if self.needs_chown(attributes) {
            let (uid, gid) = (self.uid(attributes.uid), self.gid(attributes.gid));
            let flags = AtFlags::SYMLINK_NOFOLLOW;
            rustix::fs::chownat(parent, name, Some(uid), Some(gid), flags)?;
        }
        Ok(())
    }

    /// Whether a new entry needs a chown. Entries that this process creates already belong to its
    /// own root.
    fn needs_chown(&self, attributes: EntryAttributes) -> bool {
        self.host_base != 0 || attributes.uid != 0 || attributes.gid != 0
    }

    fn uid(&self, uid: u32) -> Uid {
        Uid::from_raw(host_id(self.host_base, uid))
    }

    fn gid(&self, gid: u32) -> Gid {
        Gid::from_raw(host_id(self.host_base, gid))
    }

    /// Writes a file, replacing any existing one. A link is replaced, not followed.
    pub fn write(&self, path: &str, bytes: &[u8], attributes: EntryAttributes) -> io::Result<()> {
        let (parent, name) = split_last_component(path.as_bytes());
        let parent = self.make_folders(parent)?;
        self.remove_at(parent.as_fd(), name)?;
        let mut file = self.create_at(parent.as_fd(), name)?;
        io::Write::write_all(&mut file, bytes)?;
        self.set_attributes(&file, attributes)
    }

    /// Replaces the content of an existing file and keeps its owner and mode.
    pub fn overwrite(&self, path: &str, bytes: &[u8]) -> io::Result<()> {
        let flags = OFlags::WRONLY | OFlags::TRUNC | OFlags::CLOEXEC;
        let file = openat2(
            &self.root,
            path,
            flags,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        )?;
        io::Write::write_all(&mut std::fs::File::from(file), bytes)
    }

    /// Creates a link, replacing any existing entry.
    pub fn link(&self, path: &str, target: &str, modified: i64) -> io::Result<()> {
        let (parent, name) = split_last_component(path.as_bytes());
        let parent = self.make_folders(parent)?;
        self.remove_at(parent.as_fd(), name)?;
        let attributes = EntryAttributes::root(0o777, modified);
        self.symlink_at(parent.as_fd(), name, target.as_bytes(), attributes)
    }

    /// Reads a whole file. Returns `None` if it does not exist.
    pub fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
        match openat2(
            &self.root,
            path,
            flags,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        ) {
            Ok(file) => {
                let mut bytes = Vec::new();
                io::Read::read_to_end(&mut std::fs::File::from(file), &mut bytes)?;
                Ok(Some(bytes))
            }
            Err(rustix::io::Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes a file or link if it exists.
    pub fn remove(&self, path: &str) -> io::Result<()> {
        let (parent, name) = split_last_component(path.as_bytes());
        match self.folder(parent) {
            Ok(parent) => self.remove_at(parent.as_fd(), name),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn remove_at(&self, parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
        match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
            Ok(()) | Err(rustix::io::Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes the files (not subdirectories) of a directory whose names match `which`.
    pub fn remove_files(&self, folder: &str, which: impl Fn(&str) -> bool) -> io::Result<()> {
        for (name, kind) in self.list(folder)? {
            if kind != FileType::Directory && which(&name) {
                self.remove(&format!("{folder}/{name}"))?;
            }
        }
        Ok(())
    }

    /// The entries of a directory; empty if it does not exist. Non-UTF-8 names are skipped.
    pub fn list(&self, folder: &str) -> io::Result<Vec<(String, FileType)>> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let folder = match openat2(
            &self.root,
            folder,
            flags,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        ) {
            Err(rustix::io::Errno::NOENT) => return Ok(Vec::new()),
            other => other?,
        };
        let mut entries = Vec::new();
        for entry in rustix::fs::Dir::read_from(&folder)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().to_str() else {
                continue;
            };
            if name != "." && name != ".." {
                entries.push((name.to_owned(), entry.file_type()));
            }
        }
        entries.sort_by(|left, right| left.0.cmp(&right.0));
        Ok(entries)
    }

    /// The target of a symbolic link; `None` for anything else.
    pub fn link_target_at(&self, parent: BorrowedFd<'_>, name: &[u8]) -> Option<Vec<u8>> {
        let target = rustix::fs::readlinkat(parent, name, Vec::new()).ok()?;
        Some(target.into_bytes())
    }

    /// Whether the path is a folder once links are followed inside the root.
    pub fn is_folder(&self, path: &[u8]) -> bool {
        self.folder(path).is_ok()
    }
}

/// Splits a relative path into its folder and its last part.
pub fn split_last_component(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(at) => (&path[..at], &path[at + 1..]),
        None => (b"", path),
    }
}

/// Caches open directories for consecutive writes, because packages list their files directory by
/// directory.
#[derive(Debug, Default)]
pub struct OpenFolders {
    open: HashMap<Vec<u8>, OwnedFd>,
}

/// Open folders per thread, far below the usual limit of 1024 open files.
const FOLDERS_OPEN_MAX: usize = 96;

impl OpenFolders {
    /// The directory at `path`, created if it is missing.
    pub fn get(&mut self, tree: &RootTree, path: &[u8]) -> io::Result<BorrowedFd<'_>> {
        if !self.open.contains_key(path) {
            if self.open.len() >= FOLDERS_OPEN_MAX {
                self.open.clear();
            }
            let folder = tree.make_folders(path)?;
            self.open.insert(path.to_vec(), folder);
        }
        Ok(self.open[path].as_fd())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_cannot_lead_a_write_out_of_the_root() {
        let folder = tempfile::tempdir().unwrap();
        let path = Utf8Path::from_path(folder.path()).unwrap();
        let root = path.join("root");
        std::fs::create_dir(&root).unwrap();
        std::fs::create_dir(path.join("outside")).unwrap();
        std::os::unix::fs::symlink(path.join("outside"), root.join("absolute")).unwrap();
        std::os::unix::fs::symlink("../outside", root.join("relative")).unwrap();
        std::fs::write(path.join("outside/kept"), "kept").unwrap();
        std::os::unix::fs::symlink(path.join("outside/kept"), root.join("file")).unwrap();

        let tree = RootTree::open(&root, rustix::process::getuid().as_raw()).unwrap();
        let attributes = EntryAttributes::root(0o644, 7);
        // Inside the root the links lead nowhere, so nothing can be written through them.
        assert!(tree.write("absolute/x", b"x", attributes).is_err());
        assert!(tree.write("relative/x", b"x", attributes).is_err());
        assert!(tree.write("../outside/x", b"x", attributes).is_ok());
        tree.write("file", b"new", attributes).unwrap();
        assert_eq!(std::fs::read(path.join("outside/kept")).unwrap(), b"kept");
        assert_eq!(std::fs::read_dir(path.join("outside")).unwrap().count(), 1);
        assert_eq!(tree.read("file").unwrap().unwrap(), b"new");
    }
}
