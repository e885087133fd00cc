//! Where the layer of `app` goes in the order in which a disk is patched.
//!
//! It is an image's last layer, but its content is the same in every rebake. If it is written to
//! the disk before the final `copy` layers, that disk stays cached, and a rebake writes only them.

use oast_disk::layer::{LayerEntry, LayerIndex, LayerNode};

use crate::bake::disk::DiskInputs;

/// Moves the last layer, that of `app`, to the index `place`, unless that would change any file.
pub(in crate::bake) fn lower_app_layer(chain: &mut DiskInputs, place: usize) {
    let Some((app, passed)) = chain.layers.get(place..).and_then(<[_]>::split_last) else {
        return;
    };
    if !passed
        .iter()
        .all(|layer| layers_commute(&app.index, &layer.index))
    {
        return;
    }
    chain.layers[place..].rotate_right(1);
    // Its own key depends on the layers that it has passed.
    chain.layers[place].key = chain.layers[place].content;
    for (index, _) in &mut chain.copied {
        *index += usize::from(*index >= place);
    }
}

/// Whether two layers have only identical directories in common, apart from their times.
fn layers_commute(one: &LayerIndex, other: &LayerIndex) -> bool {
    let is_folder = |entry: &LayerEntry| entry.node == LayerNode::Folder { opaque: false };
    one.entries().iter().all(|own| {
        other.get(&own.path).is_none_or(|theirs| {
            is_folder(own)
                && is_folder(theirs)
                && (own.mode, own.uid, own.gid) == (theirs.mode, theirs.uid, theirs.gid)
                && own.xattrs == theirs.xattrs
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(entries: &[(&str, LayerNode, u32)]) -> LayerIndex {
        let entries = entries.iter().map(|(path, node, uid)| LayerEntry {
            path: (*path).to_owned(),
            node: node.clone(),
            mode: 0o755,
            uid: *uid,
            gid: 0,
            mtime: 0,
            mtime_nanos: 0,
            xattrs: Vec::new(),
        });
        LayerIndex::new(entries.collect())
    }

    #[test]
    fn layers_change_places_only_if_neither_hides_a_part_of_the_other() {
        let folder = |opaque| LayerNode::Folder { opaque };
        let file = || LayerNode::File { offset: 0, size: 1 };
        let app = index(&[("usr", folder(false), 0), ("usr/guest", file(), 0)]);
        for (entries, expected) in [
            ([("usr", folder(false), 0), ("usr/till", file(), 7)], true),
            ([("usr", folder(false), 0), ("usr/guest", file(), 0)], false),
            ([("usr", folder(false), 7), ("usr/till", file(), 0)], false),
            ([("usr", folder(true), 0), ("usr/till", file(), 0)], false),
        ] {
            assert_eq!(
                layers_commute(&app, &index(&entries)),
                expected,
                "{entries:?}"
            );
        }
    }
}
