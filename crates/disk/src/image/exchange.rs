//! Exchanges a disk's topmost layer for a similar one, and writes only the files that differ.
//!
//! The disk then has the files of one that was built with the new layer, but in other blocks. The
//! old layer's other files are overwritten with zeros: they may be secrets that a commit has removed.

use std::collections::HashSet;
use std::fs::File;

use camino::Utf8Path;

use super::disk::{
    DiskError, DiskOptions, LayerChain, ParentDisk, index_touches_boot, io_at, write_then_rename,
};
use super::ext4::{self, PartitionLocation};
use super::merged::{MergedTree, TreeChange};
use super::undo::LayerUndo;
use crate::layer::{LayerEntry, LayerIndex, LayerNode, UnpackedLayer};

/// The layer that a disk has in place of a chain's last.
#[derive(Clone, Copy, Debug)]
pub struct ExchangedLayer<'a> {
    pub index: &'a LayerIndex,
    /// The files whose content is the same in both.
    pub equal: &'a HashSet<&'a str>,
}

/// What became of an exchange.
#[derive(Debug)]
pub enum ExchangeOutcome {
    /// Nothing was touched, because the old layer has destroyed something that the new one shows.
    Impossible,
    /// The disk is there. Holds what was overwritten, if that could be recorded.
    Done(Option<LayerUndo>),
}

/// Whether each of a layer's entries can be changed without regard to the others.
pub fn is_exchangeable(index: &LayerIndex) -> bool {
    let is_plain = |entry: &LayerEntry| {
        entry.xattrs.is_empty() && !matches!(entry.node, LayerNode::HardLink { .. })
    };
    index.entries().iter().all(is_plain)
        && index.allocated().is_empty()
        && !index_touches_boot(index)
}

/// Builds and checks the disk of `layers` from `parent`, whose last layer is `old`. Both of these
/// last layers must be [exchangeable](is_exchangeable).
pub fn exchange_layer(
    parent: ParentDisk<'_>,
    old: ExchangedLayer<'_>,
    layers: &[UnpackedLayer],
    options: &DiskOptions,
    out: &Utf8Path,
) -> Result<ExchangeOutcome, DiskError> {
    let (new, below) = layers.split_last().ok_or(DiskError::NoLayers)?;
    let below = LayerChain::new(below, options)?;
    let mut merged = MergedTree::default();
    for (at, layer) in below.layers.iter().enumerate() {
        merged.apply(at, &layer.index);
    }
    let Some(difference) = LayerDifference::between(&merged, old, &new.index) else {
        return Ok(ExchangeOutcome::Impossible);
    };
    let whiteouts = difference.erased.iter().map(|entry| LayerEntry {
        node: LayerNode::Whiteout,
        ..(*entry).clone()
    });
    let (whiteouts, written) = (
        LayerIndex::new(whiteouts.collect()),
        LayerIndex::new(difference.written),
    );
    let top = below.layers.len();
    merged.apply(top, old.index);
    let removals = merged.apply(top, &whiteouts);
    let mut changes = merged.apply(top, &written);
    changes.extend(difference.redated.into_iter().map(TreeChange::Redate));

    write_then_rename(out, |partial| {
        (parent.copy)(parent.path, partial).map_err(io_at("copy the disk to", partial))?;
        let disk = File::open(partial).map_err(io_at("open", partial))?;
        let len = disk.metadata().map_err(io_at("open", partial))?.len();
        let [_, root] = parent.partitions(&disk, len)?;
        let place = PartitionLocation {
            disk: partial,
            offset: root.start,
            len: root.len,
        };
        let mut removals = removals;
        removals.extend(
            ext4::blocks_of(place, &difference.erased)?
                .into_iter()
                .map(TreeChange::ClearBlock),
        );
        removals.append(&mut changes);
        Ok(ExchangeOutcome::Done(ext4::change_recorded(
            place, &removals, &written, &new.root,
        )?))
    })
}

/// What turns one layer's files into another's.
#[derive(Default)]
struct LayerDifference<'a> {
    /// The old layer's entries that are gone or have changed.
    erased: Vec<&'a LayerEntry>,
    written: Vec<LayerEntry>,
    /// The new layer's entries that differ only in their date.
    redated: Vec<&'a LayerEntry>,
}

impl<'a> LayerDifference<'a> {
    /// `None` if a path of `below` would have to come back, or a directory changes its kind.
    fn between(
        below: &MergedTree<'_>,
        old: ExchangedLayer<'a>,
        new: &'a LayerIndex,
    ) -> Option<Self> {
        let mut difference = Self::default();
        for gone in old
            .index
            .entries()
            .iter()
            .filter(|entry| new.get(&entry.path).is_none())
        {
            if below.get(&gone.path).is_some() {
                return None;
            }
            difference.erased.push(gone);
        }
        let is_folder = |entry: &LayerEntry| matches!(entry.node, LayerNode::Folder { .. });
        let access = |entry: &LayerEntry| (entry.mode, entry.uid, entry.gid);
        for entry in new.entries() {
            let Some(before) = old.index.get(&entry.path) else {
                difference.written.push(entry.clone());
                continue;
            };
            let has_same_content = match entry.node {
                LayerNode::File { .. } => old.equal.contains(entry.path.as_str()),
                _ => entry.node == before.node,
            };
            if is_folder(entry) || is_folder(before) {
                // An opaque directory has been emptied already.
                let node = has_same_content.then_some(LayerNode::Folder { opaque: false })?;
                difference.written.push(LayerEntry {
                    node,
                    ..entry.clone()
                });
            } else if !has_same_content || access(entry) != access(before) {
                difference.erased.push(before);
                difference.written.push(entry.clone());
            } else if entry.mtime != before.mtime {
                difference.redated.push(entry);
            }
        }
        Some(difference)
    }
}
