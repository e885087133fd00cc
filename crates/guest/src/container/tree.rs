//! A container's files as seen from the machine, where its absolute links would lead elsewhere.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use crate::system::sys::error_context;

/// Linux's limit for the links in one path.
const MAX_LINKS: usize = 40;

pub(super) struct ContainerTree {
    root: PathBuf,
}

impl ContainerTree {
    pub(super) fn at(root: PathBuf) -> Self {
        Self { root }
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// The machine's path of what a process in the container would reach. It need not exist.
    fn resolve(&self, path: &str) -> io::Result<PathBuf> {
        let reversed =
            |path: &Path| -> Vec<OsString> { path.iter().rev().map(Into::into).collect() };
        let mut rest = reversed(Path::new(path));
        let (mut reached, mut links) = (PathBuf::new(), 0);
        while let Some(name) = rest.pop() {
            if name == "/" {
                reached.clear();
            } else if name == ".." {
                reached.pop();
            } else if let Ok(target) = fs::read_link(self.root.join(&reached).join(&name)) {
                links += 1;
                if links > MAX_LINKS {
                    return Err(io::Error::from_raw_os_error(libc::ELOOP));
                }
                rest.extend(reversed(&target));
            } else if name != "." {
                reached.push(name);
            }
        }
        Ok(self.root.join(reached))
    }

    pub(super) fn has(&self, path: &str) -> bool {
        self.resolve(path).is_ok_and(|found| found.exists())
    }

    /// A file's text, which is empty if it cannot be read.
    pub(super) fn read(&self, path: &str) -> String {
        let bytes = self.resolve(path).and_then(fs::read).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Creates a directory unless it exists, and returns the machine's path of it.
    pub(super) fn ensure_directory(&self, path: &str) -> io::Result<PathBuf> {
        let created = self.resolve(path).and_then(|found| {
            fs::create_dir_all(&found)?;
            Ok(found)
        });
        created.map_err(error_context(format_args!("create the directory {path}")))
    }

    /// Creates an empty file unless one exists, and returns the machine's path of it.
    pub(super) fn ensure_file(&self, path: &str) -> io::Result<PathBuf> {
        let created = self.resolve(path).and_then(|found| {
            if !found.is_file() {
                fs::create_dir_all(found.parent().unwrap_or(&self.root))?;
                OpenOptions::new().append(true).create(true).open(&found)?;
            }
            Ok(found)
        });
        created.map_err(error_context(format_args!("create the file {path}")))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_lead_where_they_would_in_the_container() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().join("tree");
        fs::create_dir_all(root.join("etc")).unwrap();
        for (link, target) in [
            ("run", "/var/run"),
            ("etc/resolv.conf", "../../../run/./resolver"),
            ("etc/passwd", "/etc/users"),
            ("circle", "circle"),
        ] {
            symlink(target, root.join(link)).unwrap();
        }
        fs::write(root.join("etc/users"), "its own").unwrap();
        let tree = ContainerTree::at(root.clone());
        assert_eq!(tree.read("/etc/passwd"), "its own");
        assert!(!tree.has("/etc/resolv.conf") && !tree.has("/bin/sh"));
        let created = tree.ensure_file("/etc/resolv.conf").unwrap();
        assert_eq!(created, root.join("var/run/resolver"));
        assert!(tree.has("/etc/resolv.conf"));
        let created = tree.ensure_directory("/run/oast/files").unwrap();
        assert_eq!(created, root.join("var/run/oast/files"));
        assert!(tree.ensure_directory("/circle/a").is_err());
    }
}
