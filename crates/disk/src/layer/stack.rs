//! Looks up paths in a stack of layers, the base first, as an overlay does. No link is followed.

use std::collections::BTreeSet;

use super::{LayerEntry, LayerIndex, LayerNode, UnpackedLayer};

/// The entry that is visible at a path, with the position of its layer.
pub fn visible_entry<'a>(
    layers: &'a [impl AsRef<LayerIndex>],
    path: &str,
) -> Option<(usize, &'a LayerEntry)> {
    let position = layers.iter().rposition(|layer| covers_path(layer, path))?;
    let entry = layers[position].as_ref().get(path)?;
    (entry.node != LayerNode::Whiteout).then_some((position, entry))
}

/// Whether a layer has a path, or hides what lower layers have there.
pub fn covers_path(layer: &impl AsRef<LayerIndex>, path: &str) -> bool {
    let index = layer.as_ref();
    let hides = |end: usize| {
        let above = index.get(&path[..end]);
        above.is_some_and(|above| above.node != LayerNode::Folder { opaque: false })
    };
    index.get(path).is_some() || path.match_indices('/').any(|(end, _)| hides(end))
}

/// The visible paths below a directory that are not directories themselves.
pub fn files_inside<'a>(layers: &'a [UnpackedLayer], folder: &str) -> BTreeSet<&'a str> {
    let entries = layers.iter().flat_map(|layer| layer.index.inside(folder));
    let is_file = |path: &&str| {
        visible_entry(layers, path)
            .is_some_and(|(_, entry)| !matches!(entry.node, LayerNode::Folder { .. }))
    };
    entries
        .map(|entry| entry.path.as_str())
        .filter(is_file)
        .collect()
}

/// The directories above a path, the outermost first and without the root.
pub fn ancestor_directories(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(move |(end, _)| &path[..end])
}
