//! Keeps the names of a hard-linked file together while a later step changes it.
//!
//! An overlay in a user namespace copies only the name that is written to. So such files are put
//! into the upper directory, with all their names, before the step starts, and those that it leaves
//! unchanged are removed again.
//!
//! That costs time in every step, so it has a budget. Files beyond it are joined after the step,
//! if it is certain that the step changed them in place and did not replace them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;

use camino::{Utf8Path, Utf8PathBuf};
use rustix::fs::{lgetxattr, llistxattr};

use super::pack::{MAX_XATTR_BYTES, OVERLAY_OPAQUE, belongs_to_image};
use super::stack::{ancestor_directories, visible_entry};
use super::unpack::{apply_metadata, io_error};
use super::{LayerEntry, LayerNode, LayerUnpackError, UnpackedLayer};
use crate::sparse_copy::copy_with_holes;

/// What is copied before a step. It takes about 30 ms.
const BUDGET_BYTES: u64 = 32 << 20;
/// Creating and removing a name takes about as long as copying this much.
const NAME_BYTES: u64 = 32 << 10;

/// The hard-linked files of the layers below one step.
#[derive(Debug)]
pub struct LinkedFiles {
    below: Vec<UnpackedLayer>,
    upper: Utf8PathBuf,
    host_base: u32,
    /// The files in the upper directory, as they were before the step.
    copied: Vec<(LinkGroup, InodeStamp)>,
    /// The directories that were created for them, likewise.
    folders: BTreeMap<String, FolderState>,
    /// The files beyond the budget.
    deferred: Vec<LinkGroup>,
}

/// A file with at least two visible names.
#[derive(Debug)]
struct LinkGroup {
    layer: usize,
    file: LayerEntry,
    names: Vec<String>,
    cost: u64,
}

/// Changes whenever an inode does. The change time alone may be too coarse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct InodeStamp {
    inode: u64,
    links: u64,
    changed: (i64, i64),
    state: InodeState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct InodeState {
    size: u64,
    modified: (i64, i64),
    mode: u32,
    owner: (u32, u32),
}

impl InodeState {
    fn is_file(self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFREG
    }
}

/// What a layer holds of a directory. Its change time tells nothing, because an overlay adds its
/// own attributes when it first looks the directory up.
#[derive(Debug, PartialEq, Eq)]
struct FolderState {
    inode: InodeState,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl FolderState {
    fn read(path: &Utf8Path) -> Result<FolderState, LayerUnpackError> {
        let failed = |err| io_error("read the attributes of", path, err);
        let (mut names, mut value) = (vec![0; MAX_XATTR_BYTES], vec![0; MAX_XATTR_BYTES]);
        let length = llistxattr(path.as_std_path(), &mut names[..]).map_err(failed)?;
        let mut xattrs = BTreeMap::new();
        for name in names[..length].split(|byte| *byte == 0) {
            if belongs_to_image(&String::from_utf8_lossy(name)) {
                let length = lgetxattr(path.as_std_path(), name, &mut value[..]).map_err(failed)?;
                xattrs.insert(name.to_vec(), value[..length].to_vec());
            }
        }
        Ok(FolderState {
            inode: read_inode_stamp(path)?.state,
            xattrs,
        })
    }
}

impl InodeStamp {
    fn of(metadata: &Metadata) -> InodeStamp {
        InodeStamp {
            inode: metadata.ino(),
            links: metadata.nlink(),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
            state: InodeState {
                size: metadata.len(),
                modified: (metadata.mtime(), metadata.mtime_nsec()),
                mode: metadata.mode(),
                owner: (metadata.uid(), metadata.gid()),
            },
        }
    }
}

fn modification_time(entry: &LayerEntry) -> (i64, i64) {
    (entry.mtime, entry.mtime_nanos.into())
}

fn parent_directory(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// All groups. Those of layers with little to copy come first, so that one large tree of links
/// does not use up the budget.
fn link_groups(below: &[UnpackedLayer]) -> Vec<LinkGroup> {
    let mut groups = Vec::new();
    let mut layer_costs = vec![0; below.len()];
    for (position, layer) in below.iter().enumerate() {
        let mut names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for entry in layer.index.entries() {
            if let LayerNode::HardLink { target } = &entry.node {
                let link_names = names.entry(target).or_insert_with(|| vec![target.as_str()]);
                link_names.push(&entry.path);
            }
        }
        for (target, mut names) in names {
            names.retain(|name| {
                visible_entry(&below[position..], name).is_some_and(|(at, _)| at == 0)
            });
            if let Some(file) = layer.index.get(target)
                && let LayerNode::File { size, .. } = file.node
                && names.len() > 1
            {
                let cost = size + NAME_BYTES * names.len() as u64;
                layer_costs[position] += cost;
                groups.push(LinkGroup {
                    layer: position,
                    file: file.clone(),
                    names: names.into_iter().map(str::to_owned).collect(),
                    cost,
                });
            }
        }
    }
    groups.sort_by_key(|group| (layer_costs[group.layer], group.cost));
    groups
}

impl LinkedFiles {
    /// Copies hard-linked files into the empty directory `upper`. Blocks.
    pub fn prepare(
        below: &[UnpackedLayer],
        upper: &Utf8Path,
        host_base: u32,
    ) -> Result<LinkedFiles, LayerUnpackError> {
        LinkedFiles::prepare_within(below, upper, host_base, BUDGET_BYTES)
    }

    pub(super) fn prepare_within(
        below: &[UnpackedLayer],
        upper: &Utf8Path,
        host_base: u32,
        mut budget: u64,
    ) -> Result<LinkedFiles, LayerUnpackError> {
        let mut files = LinkedFiles {
            below: below.to_vec(),
            upper: upper.to_owned(),
            host_base,
            copied: Vec::new(),
            folders: BTreeMap::new(),
            deferred: Vec::new(),
        };
        let mut created = BTreeSet::new();
        for group in link_groups(below) {
            let Some(rest) = budget.checked_sub(group.cost) else {
                files.deferred.push(group);
                continue;
            };
            budget = rest;
            for name in &group.names {
                files.create_parents(name, &mut created)?;
            }
            let source = below[group.layer].root.join(&group.file.path);
            let first = upper.join(&group.names[0]);
            copy_with_holes(&source, &first).map_err(|err| io_error("copy to", &first, err))?;
            for name in &group.names[1..] {
                let path = upper.join(name);
                fs::hard_link(&first, &path).map_err(|err| io_error("link", &path, err))?;
            }
            apply_metadata(&group.file, &first, host_base)?;
            files.copied.push((group, read_inode_stamp(&first)?));
        }
        files.restore_folders(&created)?;
        for folder in created {
            let state = FolderState::read(&upper.join(&folder))?;
            files.folders.insert(folder, state);
        }
        Ok(files)
    }

    /// Completes the upper directory once the step's processes are gone. Returns the names that may
    /// have been separated from the other names of their file. Blocks.
    pub fn finish(self) -> Result<Vec<String>, LayerUnpackError> {
        let mut upper = UpperView {
            root: &self.upper,
            folders: HashMap::new(),
        };
        // Read all stamps first, because the changes below alter them.
        let mut folders = Vec::new();
        for (path, before) in &self.folders {
            if matches!(upper.folder(path), UpperPath::Present(_))
                && FolderState::read(&self.upper.join(path))? == *before
            {
                folders.push(path);
            }
        }
        let mut unchanged = Vec::new();
        for (group, before) in &self.copied {
            let is_untouched = |name: &String| match upper.at(name) {
                UpperPath::Present(now) => now == *before,
                UpperPath::Lower | UpperPath::Hidden => false,
            };
            if group.names.iter().all(is_untouched) {
                unchanged.extend(&group.names);
            }
        }
        let (mut joins, mut uncertain) = (Vec::new(), Vec::new());
        for group in &self.deferred {
            self.plan_join(group, &mut upper, &mut joins, &mut uncertain);
        }
        uncertain.extend(self.moved_apart(&mut upper)?);

        let mut created = BTreeSet::new();
        for (first, name) in joins {
            self.create_parents(name, &mut created)?;
            self.keeping_time(name, |path| {
                let _ = fs::remove_file(path);
                fs::hard_link(self.upper.join(first), path)
            })?;
        }
        self.restore_folders(&created)?;
        for name in unchanged {
            self.keeping_time(name, |path| fs::remove_file(path))?;
        }
        for folder in folders.into_iter().rev() {
            self.keeping_time(folder, |path| match fs::remove_dir(path) {
                Err(err) if err.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
                removed => removed,
            })?;
        }
        Ok(uncertain)
    }

    /// Decides what happens to a file beyond the budget. A join is a changed name and one that must
    /// link to it.
    fn plan_join<'a>(
        &self,
        group: &'a LinkGroup,
        upper: &mut UpperView<'_>,
        joins: &mut Vec<(&'a str, &'a str)>,
        uncertain: &mut Vec<String>,
    ) {
        let (mut changed, mut unknown, mut lower) = (Vec::new(), Vec::new(), Vec::new());
        for name in &group.names {
            match upper.at(name) {
                UpperPath::Lower => lower.push(name.as_str()),
                UpperPath::Present(now) if now.state.is_file() => {
                    // Replacing a file changes the time of its directory, and copying it up does not.
                    let before = visible_entry(&self.below, parent_directory(name))
                        .map(|(_, it)| modification_time(it));
                    match upper.at(parent_directory(name)) {
                        UpperPath::Present(folder) if Some(folder.state.modified) == before => {
                            changed.push((name.as_str(), now.state));
                        }
                        _ => unknown.push(name.clone()),
                    }
                }
                UpperPath::Present(_) | UpperPath::Hidden => {}
            }
        }
        let Some(((first, state), others)) = changed.split_first() else {
            uncertain.extend(unknown.into_iter().filter(|_| !lower.is_empty()));
            return;
        };
        let is_equal = |(_, other): &(&str, InodeState)| {
            other == state && state.modified == modification_time(&group.file)
        };
        if others.iter().all(is_equal) {
            let names = others.iter().map(|(name, _)| *name).chain(lower);
            joins.extend(names.map(|name| (*first, name)));
        } else {
            uncertain.push((*first).to_owned());
        }
    }

    /// The new paths of files beyond the budget that the step moved away from their other names.
    /// Such a file is recognized by its size and time, because it has a new inode.
    fn moved_apart(&self, upper: &mut UpperView<'_>) -> Result<Vec<String>, LayerUnpackError> {
        let mut split = BTreeSet::new();
        for group in &self.deferred {
            let (mut has_stayed, mut has_left) = (false, false);
            for name in &group.names {
                match upper.at(name) {
                    UpperPath::Lower => has_stayed = true,
                    UpperPath::Present(now) if now.state.is_file() => {}
                    UpperPath::Present(_) | UpperPath::Hidden => has_left = true,
                }
            }
            if let LayerNode::File { size, .. } = group.file.node
                && has_stayed
                && has_left
            {
                split.insert((size, modification_time(&group.file)));
            }
        }
        let mut moved = Vec::new();
        let mut folders = Vec::from_iter((!split.is_empty()).then(|| self.upper.clone()));
        while let Some(folder) = folders.pop() {
            let entries = folder.read_dir_utf8();
            // Packing reports the names that are not text.
            for entry in entries
                .map_err(|err| io_error("list", &folder, err))?
                .flatten()
            {
                let (path, state) = (entry.path(), read_inode_stamp(entry.path())?.state);
                if state.mode & libc::S_IFMT == libc::S_IFDIR {
                    folders.push(path.to_owned());
                } else if state.is_file() && split.contains(&(state.size, state.modified)) {
                    moved.push(path.strip_prefix(&self.upper).unwrap_or(path).to_string());
                }
            }
        }
        Ok(moved)
    }

    fn create_parents(
        &self,
        name: &str,
        created: &mut BTreeSet<String>,
    ) -> Result<(), LayerUnpackError> {
        for folder in ancestor_directories(name) {
            if !created.contains(folder) && !self.upper.join(folder).exists() {
                self.keeping_time(folder, |path| fs::create_dir(path))?;
                created.insert(folder.to_owned());
            }
        }
        Ok(())
    }

    /// Gives new directories the metadata that they have below.
    fn restore_folders(&self, created: &BTreeSet<String>) -> Result<(), LayerUnpackError> {
        for folder in created.iter().rev() {
            if let Some((_, entry)) = visible_entry(&self.below, folder) {
                let path = self.upper.join(folder);
                crate::acl::remove_inherited(path.as_std_path())
                    .map_err(|err| io_error("remove the ACL of", &path, err))?;
                apply_metadata(entry, &path, self.host_base)?;
            }
        }
        Ok(())
    }

    /// Creates or removes a name without changing the time of its directory.
    fn keeping_time(
        &self,
        name: &str,
        change: impl FnOnce(&Utf8Path) -> io::Result<()>,
    ) -> Result<(), LayerUnpackError> {
        let path = self.upper.join(name);
        let changed = File::open(self.upper.join(parent_directory(name))).and_then(|folder| {
            let time = folder.metadata()?.modified()?;
            change(&path)?;
            folder.set_modified(time)
        });
        changed.map_err(|err| io_error("keep the hard links of", &path, err))
    }
}

fn read_inode_stamp(path: &Utf8Path) -> Result<InodeStamp, LayerUnpackError> {
    let metadata = path.symlink_metadata();
    let metadata = metadata.map_err(|err| io_error("read the metadata of", path, err))?;
    Ok(InodeStamp::of(&metadata))
}

/// What an upper directory has at a path.
#[derive(Clone, Copy)]
enum UpperPath {
    /// Nothing, so the lower layers show.
    Lower,
    Present(InodeStamp),
    /// The step has removed or replaced a directory above it, perhaps by a link to anywhere.
    Hidden,
}

/// Reads an upper directory without following its links.
struct UpperView<'a> {
    root: &'a Utf8Path,
    /// The directories that were looked up. One that hides the lower layers is `Hidden` itself.
    folders: HashMap<String, UpperPath>,
}

impl UpperView<'_> {
    fn at(&mut self, path: &str) -> UpperPath {
        if !path.is_empty() {
            match self.folder(parent_directory(path)) {
                UpperPath::Present(_) => {}
                other => return other,
            }
        }
        match self.root.join(path).symlink_metadata() {
            Ok(metadata) => UpperPath::Present(InodeStamp::of(&metadata)),
            Err(_) => UpperPath::Lower,
        }
    }

    fn folder(&mut self, path: &str) -> UpperPath {
        if let Some(cached_state) = self.folders.get(path) {
            return *cached_state;
        }
        let mut state = self.at(path);
        if let UpperPath::Present(stamp) = state {
            let mut mark = [0; 1];
            let on_disk = self.root.join(path);
            let read = lgetxattr(on_disk.as_std_path(), OVERLAY_OPAQUE, &mut mark[..]);
            let is_opaque = read.is_ok() && mark == *b"y" && !path.is_empty();
            if is_opaque || stamp.state.mode & libc::S_IFMT != libc::S_IFDIR {
                state = UpperPath::Hidden;
            }
        }
        self.folders.insert(path.to_owned(), state);
        state
    }
}
