//! The layers below a step as one file system, read without mounting it.

use std::fs;
use std::io::{self, Read};

use camino::Utf8Path;
use oast_disk::layer::{LayerEntry, LayerNode, UnpackedLayer, stack};
use oast_model::source::tree_path::join_path;

use super::copy::CopyError;

/// Maximum links followed to resolve one path, as in the kernel.
pub(super) const LINKS_MAX: u32 = 40;
/// Maximum size of the account files and of the file with the system's name.
const TEXT_MAX: u64 = 4 << 20;
/// A file that SELinux systems check for at boot.
const RELABEL: &str = ".autorelabel";

/// The layers below as one file system.
#[derive(Clone, Copy)]
pub(super) struct LayerView<'a>(pub &'a [UnpackedLayer]);

impl<'a> LayerView<'a> {
    /// The entry at exactly this path, without following links.
    pub fn at(self, path: &str) -> Option<(&'a UnpackedLayer, &'a LayerEntry)> {
        stack::visible_entry(self.0, path).map(|(position, entry)| (&self.0[position], entry))
    }

    /// The path without symbolic links in its folders.
    pub fn resolve(self, path: &str) -> Result<String, CopyError> {
        let bad = |why: &str| CopyError::Path {
            path: format!("/{path}"),
            why: why.to_owned(),
        };
        let mut todo: Vec<String> = path.split('/').rev().map(str::to_owned).collect();
        let mut resolved_path = String::new();
        let mut links = 0;
        while let Some(part) = todo.pop() {
            match part.as_str() {
                "" | "." => continue,
                ".." => {
                    resolved_path.truncate(resolved_path.rfind('/').unwrap_or(0));
                    continue;
                }
                _ => {}
            }
            let here = join_path(&resolved_path, &part);
            match self.at(&here).map(|(_, entry)| &entry.node) {
                Some(LayerNode::Symlink { target }) => {
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(bad("goes through too many symbolic links"));
                    }
                    if target.starts_with('/') {
                        resolved_path.clear();
                    }
                    todo.extend(target.split('/').rev().map(str::to_owned));
                }
                Some(LayerNode::Folder { .. }) | None => resolved_path = here,
                Some(_) => {
                    return Err(CopyError::Path {
                        path: format!("/{here}"),
                        why: "is a file, but a directory is required".to_owned(),
                    });
                }
            }
        }
        Ok(resolved_path)
    }

    /// The entry that a path finally resolves to, following a link in its last component too.
    pub fn follow(self, path: &str) -> Option<&'a LayerEntry> {
        let (_, entry) = self.at(&self.real_path(path).ok()?)?;
        Some(entry)
    }

    /// The path without any symbolic link, whether or not it exists.
    pub fn real_path(self, path: &str) -> Result<String, CopyError> {
        let mut path = path.trim_matches('/').to_owned();
        for _ in 0..LINKS_MAX {
            let (folder, name) = path.rsplit_once('/').unwrap_or(("", &path));
            if matches!(name, "" | "." | "..") {
                break;
            }
            let folder = self.resolve(folder)?;
            let here = join_path(&folder, name);
            let Some(LayerNode::Symlink { target }) = self.at(&here).map(|(_, entry)| &entry.node)
            else {
                return Ok(here);
            };
            path = match target.strip_prefix('/') {
                Some(absolute) => absolute.to_owned(),
                None => join_path(&folder, target),
            };
        }
        self.resolve(&path)
    }

    pub fn is_folder(self, path: &str) -> Result<bool, CopyError> {
        if path.is_empty() {
            return Ok(true);
        }
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let path = join_path(&self.resolve(folder)?, name);
        Ok(match self.at(&path).map(|(_, entry)| &entry.node) {
            Some(LayerNode::Folder { .. }) => true,
            // A link to a folder is a folder; one to a file makes `resolve` refuse.
            Some(LayerNode::Symlink { .. }) => self
                .resolve(&path)
                .is_ok_and(|target| self.at(&target).is_some()),
            _ => false,
        })
    }

    pub fn read(self, path: &str) -> Result<String, CopyError> {
        let Some((layer, entry)) = self.at(path) else {
            return Ok(String::new());
        };
        if !matches!(layer.index.inode(entry).node, LayerNode::File { .. }) {
            return Ok(String::new());
        }
        let file = layer.root.join(path);
        let io = |err| CopyError::Io {
            doing: "read",
            path: file.clone(),
            err,
        };
        let mut text = String::new();
        fs::File::open(&file)
            .map_err(io)?
            .take(TEXT_MAX)
            .read_to_string(&mut text)
            .map_err(io)?;
        Ok(text)
    }
}

/// The system's own name, in the engine's format for distributions: `debian-12`.
///
/// # Errors
/// Its file cannot be read.
pub fn read_distribution(below: &[UnpackedLayer]) -> Result<String, CopyError> {
    let view = LayerView(below);
    let mut text = view.read("etc/os-release")?;
    if text.is_empty() {
        // The link at the usual location points here.
        text = view.read("usr/lib/os-release")?;
    }
    let value = |key: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(key));
        let value = line.and_then(|rest| rest.strip_prefix('='));
        value.map(|value| value.trim_matches(['"', '\'']).to_owned())
    };
    let name = value("ID").unwrap_or_else(|| "an unidentified system".to_owned());
    Ok(match value("VERSION_ID") {
        Some(version) => format!("{name}-{version}"),
        None => name,
    })
}

/// Whether the system uses SELinux labels and no layer has requested a relabel yet.
///
/// # Errors
/// Its configuration cannot be read.
pub fn needs_relabel(below: &[UnpackedLayer]) -> Result<bool, CopyError> {
    let view = LayerView(below);
    let settings = view.read("etc/selinux/config")?;
    let is_on = |line: &str| matches!(line.trim(), "SELINUX=enforcing" | "SELINUX=permissive");
    Ok(settings.lines().any(is_on) && view.at(RELABEL).is_none())
}

/// Requests an SELinux relabel at the next boot: a layer's files have no labels, and services may
/// not read them.
///
/// # Errors
/// The upper folder cannot be written.
pub fn request_relabel(upper: &Utf8Path, owner: u32) -> io::Result<()> {
    let file = upper.join(RELABEL);
    // The step may have created the file itself, or a link, which is not followed.
    match fs::File::create_new(&file) {
        Ok(_) => std::os::unix::fs::lchown(&file, Some(owner), Some(owner)),
        Err(err) if err.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(err) => Err(err),
    }
}

/// The package names in the system's own database.
///
/// # Errors
/// It cannot be read.
pub fn installed_packages(below: &[UnpackedLayer]) -> Result<Vec<String>, CopyError> {
    let text = LayerView(below).read("var/lib/dpkg/status")?;
    let names = text
        .lines()
        .filter_map(|line| line.strip_prefix("Package: "));
    Ok(names.map(|name| name.trim().to_owned()).collect())
}
