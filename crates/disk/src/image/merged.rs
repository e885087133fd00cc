//! The merged view of a chain of layers, and what a further layer changes in it.

use std::collections::{BTreeMap, BTreeSet};

use crate::layer::{LayerEntry, LayerIndex, LayerNode};

/// The bytes of extended attributes that certainly fit in an inode of 256 bytes.
const INODE_ATTRIBUTE_BYTES: usize = 80;

/// One change to a root file system. Changes must be applied in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TreeChange<'l> {
    /// Removes an entry that is not a directory.
    Remove(String),
    /// Removes a directory that earlier changes have emptied.
    RemoveFolder(String),
    /// The path that was just removed may have had a block of extended attributes, which debugfs
    /// does not free.
    FreeAttributes(String),
    /// Fills a block that earlier changes have freed with zeros.
    ClearBlock(u64),
    /// Gives an existing path the entry's date.
    Redate(&'l LayerEntry),
    /// Creates a path that does not exist.
    Create(&'l LayerEntry),
    /// Applies the entry's metadata to an existing directory. `old_xattrs` lists the attributes to
    /// remove.
    Update {
        entry: &'l LayerEntry,
        old_xattrs: Vec<String>,
    },
}

/// Which layer provides each path of a root file system.
#[derive(Debug, Default)]
pub struct MergedTree<'l> {
    paths: BTreeMap<&'l str, (usize, &'l LayerEntry)>,
    /// The paths whose attributes may have needed a block. An inode keeps it when they shrink.
    with_attribute_block: BTreeSet<&'l str>,
}

/// Whether an entry's extended attributes may not fit in its inode.
fn may_need_attribute_block(entry: &LayerEntry) -> bool {
    let sizes = entry.xattrs.iter().map(|xattr| {
        16 + xattr.name.len().next_multiple_of(4) + xattr.value.len().next_multiple_of(4)
    });
    sizes.sum::<usize>() > INODE_ATTRIBUTE_BYTES
}

impl<'l> MergedTree<'l> {
    /// The entry visible at `path` and the layer that has it.
    pub fn get(&self, path: &str) -> Option<(usize, &'l LayerEntry)> {
        self.paths.get(path).copied()
    }

    /// All descendants of the directory `path`, sorted.
    pub fn inside<'a>(
        &'a self,
        path: &str,
    ) -> impl DoubleEndedIterator<Item = (&'l str, usize, &'l LayerEntry)> + use<'a, 'l> {
        // '0' follows '/' in the order of bytes.
        let (first, end) = (format!("{path}/"), format!("{path}0"));
        self.paths
            .range::<str, _>((
                std::ops::Bound::Included(first.as_str()),
                std::ops::Bound::Excluded(end.as_str()),
            ))
            .map(|(path, (layer, entry))| (*path, *layer, *entry))
    }

    /// All paths, sorted.
    #[cfg(test)]
    pub fn iter(&self) -> impl Iterator<Item = (&'l str, usize, &'l LayerEntry)> {
        self.paths
            .iter()
            .map(|(path, (layer, entry))| (*path, *layer, *entry))
    }

    /// Stacks layer number `layer` on top and returns the resulting changes.
    pub fn apply(&mut self, layer: usize, index: &'l LayerIndex) -> Vec<TreeChange<'l>> {
        let mut changes = Vec::new();
        for entry in index.entries() {
            let path = entry.path.as_str();
            let existing = self.get(path).map(|(_, entry)| entry);
            let was_folder = existing.is_some_and(|e| matches!(e.node, LayerNode::Folder { .. }));
            match (&entry.node, existing) {
                (LayerNode::Whiteout, None) => continue,
                (LayerNode::Whiteout, Some(_)) => {
                    self.remove(path, was_folder, &mut changes);
                    continue;
                }
                (LayerNode::Folder { opaque }, Some(existing)) if was_folder => {
                    if *opaque {
                        self.empty(path, &mut changes);
                    }
                    let is_removed =
                        |name: &&str| !entry.xattrs.iter().any(|kept| kept.name == **name);
                    let old = existing.xattrs.iter().map(|old| old.name.as_str());
                    let old_xattrs = old.filter(is_removed).map(str::to_owned).collect();
                    changes.push(TreeChange::Update { entry, old_xattrs });
                }
                (_, existing) => {
                    if existing.is_some() {
                        self.remove(path, was_folder, &mut changes);
                    }
                    changes.push(TreeChange::Create(entry));
                }
            }
            self.paths.insert(path, (layer, entry));
            if may_need_attribute_block(index.inode(entry)) {
                self.with_attribute_block.insert(path);
            }
        }
        changes
    }

    fn remove(&mut self, path: &str, folder: bool, changes: &mut Vec<TreeChange<'l>>) {
        if folder {
            self.empty(path, changes);
            changes.push(TreeChange::RemoveFolder(path.to_owned()));
        } else {
            changes.push(TreeChange::Remove(path.to_owned()));
        }
        self.forget(path, changes);
    }

    fn forget(&mut self, path: &str, changes: &mut Vec<TreeChange<'l>>) {
        self.paths.remove(path);
        if self.with_attribute_block.remove(path) {
            changes.push(TreeChange::FreeAttributes(path.to_owned()));
        }
    }

    fn empty(&mut self, path: &str, changes: &mut Vec<TreeChange<'l>>) {
        let inside: Vec<_> = self
            .inside(path)
            .rev()
            .map(|(path, _, entry)| (path, entry))
            .collect();
        for (path, entry) in inside {
            changes.push(match entry.node {
                LayerNode::Folder { .. } => TreeChange::RemoveFolder(path.to_owned()),
                _ => TreeChange::Remove(path.to_owned()),
            });
            self.forget(path, changes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(path: &str, node: LayerNode) -> LayerEntry {
        let mode = 0o755;
        LayerEntry {
            path: path.into(),
            node,
            mode,
            uid: 0,
            gid: 0,
            mtime: 0,
            mtime_nanos: 0,
            xattrs: vec![],
        }
    }

    fn folder(path: &str) -> LayerEntry {
        entry(path, LayerNode::Folder { opaque: false })
    }

    fn file(path: &str) -> LayerEntry {
        entry(path, LayerNode::File { offset: 0, size: 1 })
    }

    fn names(changes: &[TreeChange<'_>]) -> Vec<String> {
        let name = |change: &TreeChange<'_>| match change {
            TreeChange::Remove(path) => format!("rm {path}"),
            TreeChange::RemoveFolder(path) => format!("rmdir {path}"),
            TreeChange::FreeAttributes(path) => format!("free {path}"),
            TreeChange::ClearBlock(_) | TreeChange::Redate(_) => unreachable!("{change:?}"),
            TreeChange::Create(entry) => format!("make {}", entry.path),
            TreeChange::Update { entry, .. } => format!("update {}", entry.path),
        };
        changes.iter().map(name).collect()
    }

    #[test]
    fn each_kind_of_change_is_emitted_in_a_safe_order() {
        let base = LayerIndex::new(vec![
            folder(""),
            folder("a"),
            folder("a/deep"),
            file("a/deep/x"),
            file("a-b"),
            folder("b"),
            file("b/old"),
            file("c"),
            folder("d"),
            file("d/x"),
            file("e"),
        ]);
        let next = LayerIndex::new(vec![
            entry("a", LayerNode::Whiteout),
            entry("b", LayerNode::Folder { opaque: true }),
            file("b/new"),
            folder("c"),
            file("d"),
            file("e"),
            entry("never", LayerNode::Whiteout),
        ]);
        let mut merged = MergedTree::default();
        assert_eq!(merged.apply(0, &base).len(), 11);
        assert_eq!(
            names(&merged.apply(1, &next)),
            [
                "rm a/deep/x",
                "rmdir a/deep",
                "rmdir a",
                "rm b/old",
                "update b",
                "make b/new",
                "rm c",
                "make c",
                "rm d/x",
                "rmdir d",
                "make d",
                "rm e",
                "make e",
            ]
        );
        let left: Vec<_> = merged
            .iter()
            .map(|(path, layer, _)| (path, layer))
            .collect();
        assert_eq!(
            left,
            [
                ("", 0),
                ("a-b", 0),
                ("b", 1),
                ("b/new", 1),
                ("c", 1),
                ("d", 1),
                ("e", 1)
            ]
        );
    }
}
