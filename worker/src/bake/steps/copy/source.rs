//! The files that a copy can select from, as one sorted map, whether a commit or layers hold them.

use std::collections::BTreeMap;
use std::ops::Bound;

use oast_artifacts::{EntryKind, SourceTree, TreeEntry};
use oast_disk::layer::{LayerEntry, LayerIndex, LayerNode};
use oast_dockerfile::PathPatterns;
use oast_model::source::tree_path::join_path;

use crate::bake::steps::view::LINKS_MAX;

/// Where one path's content and metadata are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SourceNode<'a> {
    /// A directory, with its metadata if a layer has it.
    Folder(Option<&'a LayerEntry>),
    /// A file, link or empty directory of the commit.
    Commit(&'a TreeEntry),
    /// Anything else in the layer at this position. All names of a file have the same entry.
    Layer(usize, &'a LayerEntry),
    /// A file with this text.
    Inline(&'a str),
}

impl<'a> SourceNode<'a> {
    pub fn is_folder(self) -> bool {
        match self {
            Self::Folder(_) => true,
            Self::Commit(entry) => matches!(entry.kind, EntryKind::EmptyFolder),
            Self::Layer(..) | Self::Inline(_) => false,
        }
    }

    /// The target of a symbolic link.
    pub fn link_target(self) -> Option<&'a str> {
        match self {
            Self::Commit(TreeEntry {
                kind: EntryKind::Symlink { target },
                ..
            })
            | Self::Layer(
                _,
                LayerEntry {
                    node: LayerNode::Symlink { target },
                    ..
                },
            ) => Some(target),
            _ => None,
        }
    }
}

/// Every visible path, without a leading slash. The root is the empty path.
#[derive(Debug)]
pub(super) struct SourceFiles<'a> {
    nodes: BTreeMap<&'a str, SourceNode<'a>>,
}

impl<'a> SourceFiles<'a> {
    fn empty() -> Self {
        SourceFiles {
            nodes: BTreeMap::from([("", SourceNode::Folder(None))]),
        }
    }

    /// The commit's files in `folder`, except those that `ignore` matches.
    pub fn of_commit(tree: &'a SourceTree, folder: &str, ignore: &PathPatterns) -> Self {
        let mut files = SourceFiles::empty();
        for entry in tree.under(folder) {
            let path = entry.path[folder.len()..].trim_start_matches('/');
            if path.is_empty() {
                continue;
            }
            let mut is_visible = !ignore.matches(path);
            if is_visible {
                files.nodes.insert(path, SourceNode::Commit(entry));
            }
            // A directory stays even if all its files are ignored.
            for (end, _) in path.rmatch_indices('/') {
                let above = &path[..end];
                if files.nodes.contains_key(above) {
                    break;
                }
                is_visible = is_visible || !ignore.matches(above);
                if is_visible {
                    files.nodes.insert(above, SourceNode::Folder(None));
                }
            }
        }
        files
    }

    /// The result of stacking layers, the lowest first.
    pub fn of_layers(indexes: impl IntoIterator<Item = &'a LayerIndex>) -> Self {
        let mut files = SourceFiles::empty();
        for (position, index) in indexes.into_iter().enumerate() {
            for entry in index.entries() {
                let path = entry.path.as_str();
                let node = match &entry.node {
                    LayerNode::Whiteout => None,
                    LayerNode::Folder { .. } => Some(SourceNode::Folder(Some(entry))),
                    LayerNode::HardLink { target } => {
                        let first = index.get(target);
                        first.map(|first| SourceNode::Layer(position, first))
                    }
                    _ => Some(SourceNode::Layer(position, entry)),
                };
                let replaced = match node {
                    Some(node) => files.nodes.insert(path, node),
                    None => files.nodes.remove(path),
                };
                if replaced.is_some_and(SourceNode::is_folder)
                    && entry.node != (LayerNode::Folder { opaque: false })
                {
                    files.remove_below(path);
                }
            }
        }
        files
    }

    fn remove_below(&mut self, folder: &str) {
        let hidden: Vec<&str> = self.range(folder).map(|(path, _)| path).collect();
        for path in hidden {
            self.nodes.remove(path);
        }
    }

    /// The descendants of a directory, sorted, with their whole paths.
    fn range<'s>(
        &'s self,
        folder: &str,
    ) -> impl Iterator<Item = (&'a str, SourceNode<'a>)> + use<'a, 's> {
        // '0' follows '/' in the order of bytes.
        let (first, end) = (format!("{folder}/"), format!("{folder}0"));
        let bounds = match folder {
            "" => (Bound::Excluded(""), Bound::Unbounded),
            _ => (
                Bound::Included(first.as_str()),
                Bound::Excluded(end.as_str()),
            ),
        };
        let range = self.nodes.range::<str, _>(bounds);
        range.map(|(path, node)| (*path, *node))
    }

    /// The descendants of a directory, sorted, with their paths below it.
    pub fn below<'s>(
        &'s self,
        folder: &str,
    ) -> impl Iterator<Item = (&'a str, SourceNode<'a>)> + use<'a, 's> {
        let start = folder.len() + usize::from(!folder.is_empty());
        self.range(folder)
            .map(move |(path, node)| (&path[start..], node))
    }

    /// The names in a directory.
    pub fn names_in(&self, folder: &str) -> Vec<&'a str> {
        let paths = self.below(folder).map(|(path, _)| path);
        paths.filter(|path| !path.contains('/')).collect()
    }

    /// The node at exactly this path.
    pub fn get(&self, path: &str) -> Option<SourceNode<'a>> {
        self.nodes.get(path).copied()
    }

    /// Follows all symbolic links in a path, which cannot lead out of these files.
    pub fn follow(&self, path: &str) -> Option<(String, SourceNode<'a>)> {
        let mut todo: Vec<&str> = path.split('/').rev().collect();
        let (mut resolved_path, mut links) = (String::new(), 0);
        while let Some(part) = todo.pop() {
            match part {
                "" | "." => {}
                ".." => resolved_path.truncate(resolved_path.rfind('/').unwrap_or(0)),
                name => {
                    let here = join_path(&resolved_path, name);
                    let Some(target) = self.get(&here)?.link_target() else {
                        resolved_path = here;
                        continue;
                    };
                    links += 1;
                    if links > LINKS_MAX {
                        return None;
                    }
                    if target.starts_with('/') {
                        resolved_path.clear();
                    }
                    todo.extend(target.split('/').rev());
                }
            }
        }
        let node = self.get(&resolved_path)?;
        Some((resolved_path, node))
    }

    /// Follows the symbolic links in a path, except in its last component.
    pub fn follow_parents(&self, path: &str) -> Option<(String, SourceNode<'a>)> {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let path = join_path(&self.follow(folder)?.0, name);
        let node = self.get(&path)?;
        Some((path, node))
    }
}
