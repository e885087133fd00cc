//! Compares two images: packages, files, sizes and boot chain.
//!
//! Both disks are read, so the result reflects their actual contents regardless of origin. Files
//! are compared by hash; block placement and timestamps are ignored.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use oast_attest::dpkg;
use oast_types::debian_version;
use serde::Serialize;

use super::disk::DiskReader;
use super::ext4::{Ext4ReadError, Ext4Reader, Inode, InodeKind};
use crate::packages::installed_packages;

/// How a package changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeKind {
    /// Only the second image has it.
    Added,
    /// Only the first image has it.
    Removed,
    /// The second image has a newer version.
    Upgraded,
    /// The second image has an older version.
    Downgraded,
    /// Both images have it, but it differs.
    Changed,
}

impl ChangeKind {
    /// The label used in output.
    pub fn label(self) -> &'static str {
        match self {
            ChangeKind::Added => "added",
            ChangeKind::Removed => "removed",
            ChangeKind::Upgraded => "upgraded",
            ChangeKind::Downgraded => "downgraded",
            ChangeKind::Changed => "changed",
        }
    }
}

/// A package that differs between the images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PackageChange {
    /// Its name.
    pub name: String,
    /// Its architecture.
    pub arch: String,
    /// The kind of change.
    pub change: ChangeKind,
    /// The version in the first image; empty if absent.
    pub from: String,
    /// The version in the second image; empty if absent.
    pub to: String,
}

/// A path that differs between the images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FileChange {
    /// The absolute path.
    pub path: String,
    /// The kind of change.
    pub change: ChangeKind,
    /// The properties that differ: content, type, mode, owner, target, attributes. Empty for an
    /// added or removed path.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub what: Vec<String>,
    /// The size in the first image, in bytes.
    pub from: u64,
    /// The size in the second image, in bytes.
    pub to: u64,
}

/// Sizes of one image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageSizes {
    /// The disk size.
    pub disk: u64,
    /// The total size of all files in bytes.
    pub files: u64,
    /// The number of paths.
    pub paths: u64,
}

/// How two images differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ImageDiff {
    /// Changed packages, sorted by name.
    pub packages: Vec<PackageChange>,
    /// Changed files, sorted by path.
    pub files: Vec<FileChange>,
    /// Files of the EFI system partition, by path.
    pub boot: Vec<FileChange>,
    /// The sizes of the first image.
    pub from: ImageSizes,
    /// The sizes of the second image.
    pub to: ImageSizes,
}

impl ImageDiff {
    /// Whether anything differs.
    pub fn has_changes(&self) -> bool {
        !self.packages.is_empty()
            || !self.files.is_empty()
            || !self.boot.is_empty()
            || self.from.disk != self.to.disk
    }
}

/// Why two images cannot be compared.
#[derive(Debug, thiserror::Error)]
pub enum DiffError {
    /// An image has no supported root file system.
    #[error("{path}: {why}")]
    Root {
        /// The image.
        path: String,
        /// The reason.
        why: String,
    },
    /// An image is corrupt.
    #[error("{path}: its root file system cannot be read")]
    Read {
        /// The image.
        path: String,
        #[source]
        err: Ext4ReadError,
    },
    /// An image's boot partition cannot be read. Without this error it would appear empty.
    #[error("{path}: its EFI system partition cannot be read: {why}")]
    Boot {
        /// The image.
        path: String,
        /// The reason.
        why: String,
    },
}

/// Compares two images.
///
/// # Errors
/// [`DiffError`].
pub fn diff_images(from: &DiskReader, to: &DiskReader) -> Result<ImageDiff, DiffError> {
    let (old, new) = (DiffSide::of(from)?, DiffSide::of(to)?);
    let (before, after) = (old.text(dpkg::STATUS)?, new.text(dpkg::STATUS)?);
    let mut files = Vec::new();
    let mut paths: Vec<&String> = old.paths.keys().chain(new.paths.keys()).collect();
    paths.sort();
    paths.dedup();
    for path in paths {
        let change = match (old.paths.get(path), new.paths.get(path)) {
            (Some(was), None) => Some((ChangeKind::Removed, Vec::new(), was.size, 0)),
            (None, Some(is)) => Some((ChangeKind::Added, Vec::new(), 0, is.size)),
            (Some(was), Some(is)) => {
                let what = differing_properties((&old, was), (&new, is))?;
                (!what.is_empty()).then_some((ChangeKind::Changed, what, was.size, is.size))
            }
            (None, None) => None,
        };
        files.extend(change.map(|(change, what, from, to)| FileChange {
            path: format!("/{path}"),
            change,
            what,
            from,
            to,
        }));
    }
    Ok(ImageDiff {
        packages: diff_packages(&before, &after),
        files,
        boot: diff_efi_partitions(from, to)?,
        from: old.sizes(from),
        to: new.sizes(to),
    })
}

/// Compares two package lists in the format of `/var/lib/dpkg/status`.
fn diff_packages(before: &str, after: &str) -> Vec<PackageChange> {
    let list = |status: &str| -> Vec<(String, String, String)> {
        let packages = installed_packages(status).into_iter();
        packages
            .map(|package| (package.name, package.arch, package.version))
            .collect()
    };
    compare_packages(&list(before), &list(after))
}

/// Compares two package lists of name, architecture and version.
pub fn compare_packages(
    before: &[(String, String, String)],
    after: &[(String, String, String)],
) -> Vec<PackageChange> {
    type Versions<'a> = BTreeMap<(&'a str, &'a str), Vec<&'a str>>;
    fn sorted(list: &[(String, String, String)]) -> Versions<'_> {
        let mut all = Versions::new();
        for (name, arch, version) in list {
            all.entry((name, arch)).or_default().push(version);
        }
        all
    }
    let (before, after) = (sorted(before), sorted(after));
    let mut names: Vec<_> = before.keys().chain(after.keys()).collect();
    names.sort();
    names.dedup();
    let mut changes = Vec::new();
    for key in names {
        let text =
            |versions: Option<&Vec<&str>>| versions.map(|all| all.join(" ")).unwrap_or_default();
        let (from, to) = (text(before.get(key)), text(after.get(key)));
        let change = match (from.is_empty(), to.is_empty()) {
            (true, _) => ChangeKind::Added,
            (_, true) => ChangeKind::Removed,
            _ => match debian_version::compare(&from, &to) {
                Ordering::Less => ChangeKind::Upgraded,
                Ordering::Greater => ChangeKind::Downgraded,
                Ordering::Equal => continue,
            },
        };
        changes.push(PackageChange {
            name: key.0.to_owned(),
            arch: key.1.to_owned(),
            change,
            from,
            to,
        });
    }
    changes
}

struct DiffSide<'d> {
    path: String,
    root: &'d Ext4Reader,
    paths: BTreeMap<String, Inode>,
}

impl<'d> DiffSide<'d> {
    fn of(disk: &'d DiskReader) -> Result<DiffSide<'d>, DiffError> {
        let path = disk.path.to_string();
        let root = disk.root.as_ref().map_err(|why| DiffError::Root {
            path: path.clone(),
            why: why.clone(),
        })?;
        let paths = root.walk().map_err(|err| DiffError::Read {
            path: path.clone(),
            err,
        })?;
        Ok(DiffSide { path, root, paths })
    }

    fn or_damaged<T>(&self, read: Result<T, Ext4ReadError>) -> Result<T, DiffError> {
        read.map_err(|err| DiffError::Read {
            path: self.path.clone(),
            err,
        })
    }

    fn text(&self, path: &str) -> Result<String, DiffError> {
        const LIST_MAX: u64 = 64 << 20;
        let entry = self.or_damaged(self.root.find(path))?;
        match entry {
            Some(inode) if inode.kind == InodeKind::File => {
                let bytes = self.or_damaged(self.root.read(&inode, LIST_MAX))?;
                Ok(String::from_utf8_lossy(&bytes).into_owned())
            }
            _ => Ok(String::new()),
        }
    }

    fn sizes(&self, disk: &DiskReader) -> ImageSizes {
        let files = self
            .paths
            .values()
            .filter(|inode| inode.kind == InodeKind::File);
        // Count a hard-linked file once.
        let once: BTreeMap<u32, u64> = files.map(|inode| (inode.number, inode.size)).collect();
        ImageSizes {
            disk: disk.len,
            files: once.values().sum(),
            paths: self.paths.len() as u64,
        }
    }
}

/// The properties that differ at a path that both images have.
fn differing_properties(
    (old, was): (&DiffSide<'_>, &Inode),
    (new, is): (&DiffSide<'_>, &Inode),
) -> Result<Vec<String>, DiffError> {
    let mut what = Vec::new();
    if was.kind != is.kind {
        return Ok(vec![format!(
            "type {} -> {}",
            kind_label(was.kind),
            kind_label(is.kind)
        )]);
    }
    match was.kind {
        InodeKind::File => {
            let same = was.size == is.size
                && old.or_damaged(old.root.hash(was))? == new.or_damaged(new.root.hash(is))?;
            if !same {
                what.push("content".to_owned());
            }
        }
        InodeKind::Link => {
            let (from, to) = (
                old.or_damaged(old.root.target(was))?,
                new.or_damaged(new.root.target(is))?,
            );
            if from != to {
                what.push(format!("target {from} -> {to}"));
            }
        }
        InodeKind::CharDevice | InodeKind::BlockDevice if was.device() != is.device() => {
            what.push("device".to_owned())
        }
        _ => {}
    }
    if was.mode != is.mode {
        what.push(format!("mode {:04o} -> {:04o}", was.mode, is.mode));
    }
    if (was.uid, was.gid) != (is.uid, is.gid) {
        what.push(format!(
            "owner {}:{} -> {}:{}",
            was.uid, was.gid, is.uid, is.gid
        ));
    }
    if was.xattrs != is.xattrs {
        let mut names: Vec<_> = was.xattrs.keys().chain(is.xattrs.keys()).collect();
        names.retain(|name| was.xattrs.get(*name) != is.xattrs.get(*name));
        names.sort();
        names.dedup();
        let names: Vec<_> = names.into_iter().map(String::as_str).collect();
        what.push(format!("attributes {}", names.join(", ")));
    }
    Ok(what)
}

fn kind_label(kind: InodeKind) -> &'static str {
    match kind {
        InodeKind::File => "file",
        InodeKind::Folder => "folder",
        InodeKind::Link => "link",
        InodeKind::CharDevice | InodeKind::BlockDevice => "device",
        InodeKind::Fifo => "pipe",
        InodeKind::Socket => "socket",
    }
}

/// The files of a disk's EFI system partition; empty if it has no such partition.
fn esp_files(disk: &DiskReader) -> Result<BTreeMap<String, (u64, blake3::Hash)>, DiffError> {
    if !disk.has_esp() {
        return Ok(BTreeMap::new());
    }
    let files = disk.esp().map_err(str::to_owned);
    let files = files.and_then(|esp| esp.walk().map_err(|err| err.to_string()));
    files.map_err(|why| DiffError::Boot {
        path: disk.path.to_string(),
        why,
    })
}

/// How the EFI system partitions differ.
fn diff_efi_partitions(from: &DiskReader, to: &DiskReader) -> Result<Vec<FileChange>, DiffError> {
    let (before, after) = (esp_files(from)?, esp_files(to)?);
    let mut paths: Vec<_> = before.keys().chain(after.keys()).collect();
    paths.sort();
    paths.dedup();
    let mut changes = Vec::new();
    for path in paths {
        let (was, is) = (before.get(path), after.get(path));
        let change = match (was, is) {
            (None, _) => ChangeKind::Added,
            (_, None) => ChangeKind::Removed,
            (was, is) if was == is => continue,
            _ => ChangeKind::Changed,
        };
        let what = match change {
            ChangeKind::Changed => vec!["content".to_owned()],
            _ => Vec::new(),
        };
        let size = |file: Option<&(u64, blake3::Hash)>| file.map_or(0, |(size, _)| *size);
        changes.push(FileChange {
            path: path.clone(),
            change,
            what,
            from: size(was),
            to: size(is),
        });
    }
    Ok(changes)
}
