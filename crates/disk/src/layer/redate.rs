//! Writes files of a stack of layers again, with other dates.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use camino::{Utf8Path, Utf8PathBuf};

use super::stack::{ancestor_directories, visible_entry};
use super::unpack::{apply_metadata, io_error};
use super::{LayerEntry, LayerNode, LayerUnpackError, UnpackedLayer};
use crate::sparse_copy::copy_with_holes;

/// Creates the upper directory `root` with the regular files of `dates`, which has seconds by path.
/// Nothing else about them or their directories changes. The result can lie above `below`.
pub fn write_redated(
    below: &[UnpackedLayer],
    dates: &BTreeMap<String, i64>,
    root: &Utf8Path,
    host_base: u32,
) -> Result<UnpackedLayer, LayerUnpackError> {
    let above = dates.keys().flat_map(|path| ancestor_directories(path));
    let folders: BTreeSet<&str> = above.chain([""]).collect();
    for folder in &folders {
        let path = root.join(folder);
        fs::create_dir(&path).map_err(|err| io_error("create", &path, err))?;
    }
    let mut first_names: BTreeMap<Utf8PathBuf, Utf8PathBuf> = BTreeMap::new();
    let mut entries = Vec::new();
    for (name, date) in dates {
        let Some((position, entry)) = visible_entry(below, name) else {
            continue;
        };
        let (layer, path) = (&below[position], root.join(name));
        let file = LayerEntry {
            mtime: *date,
            mtime_nanos: 0,
            ..layer.index.inode(entry).clone()
        };
        let source = layer.root.join(&file.path);
        let written = match first_names.get(&source) {
            Some(first) => fs::hard_link(first, &path),
            None => copy_with_holes(&source, &path),
        };
        written.map_err(|err| io_error("write", &path, err))?;
        apply_metadata(&file, &path, host_base)?;
        first_names.entry(source).or_insert(path);
        entries.push(LayerEntry {
            path: name.clone(),
            ..file
        });
    }
    for folder in folders.into_iter().rev() {
        if let Some((_, entry)) = visible_entry(below, folder) {
            apply_metadata(entry, &root.join(folder), host_base)?;
            entries.push(LayerEntry {
                node: LayerNode::Folder { opaque: false },
                ..entry.clone()
            });
        }
    }
    Ok(UnpackedLayer::unstored(entries, root))
}
