//! Finds the packages and copied files in a chain of layers.
//!
//! Each layer is read once, without regard to the others. Their indexes then decide which findings are
//! visible, so the cost of a rebake follows the number of packages and not that of files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

use camino::Utf8Path;
use oast_artifacts::{ArtifactStore, BlobReader, Digest};
use oast_attest::hash::{FileHasher, FileHashes};
use oast_attest::inventory::{EvidenceKind, FileFinding, PackageInventory};
use oast_attest::sbom::CopiedFile;
use oast_disk::layer::{
    DataFile, LayerEntry, LayerIndex, LayerNode, UnpackedLayer, data_files, manifest,
};

use super::FindingCache;
use crate::bake::disk::{DiskInputs, MakeError, io_error_at};

/// The findings of one layer, by path.
type LayerFindings = Vec<(String, FileFinding)>;

/// Reads the layers of one image.
pub(super) struct LayerScanner<'s> {
    pub(super) store: &'s ArtifactStore,
    pub(super) cache: &'s FindingCache,
    pub(super) chain: &'s DiskInputs,
}

impl LayerScanner<'_> {
    pub(super) fn inventory(&self) -> Result<PackageInventory, MakeError> {
        let mut layers: Vec<LayerFindings> = Vec::new();
        for layer in &self.chain.layers {
            let scan = || self.scan(layer);
            layers.push(self.cache.get_or_compute("packages", layer.content, scan)?);
        }
        let mut visible: BTreeMap<&str, &FileFinding> = BTreeMap::new();
        for (place, findings) in layers.iter().enumerate() {
            let visible_findings = findings
                .iter()
                .filter(|(path, _)| self.is_visible(place, path));
            visible.extend(visible_findings.map(|(path, finding)| (path.as_str(), finding)));
        }
        Ok(PackageInventory::assemble(&visible, &|path| {
            self.symlink(path)
        }))
    }

    /// The files of the `copy` steps that no later step has replaced, sorted by path.
    pub(super) fn copied(&self) -> Result<Vec<CopiedFile>, MakeError> {
        let mut files = Vec::new();
        for (place, data) in &self.chain.copied {
            let layer = &self.chain.layers[*place];
            let all = self.hash_files(layer, *data)?;
            files.extend(
                all.into_iter()
                    .filter(|file| self.is_visible(*place, &file.path)),
            );
        }
        files.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(files)
    }

    /// Whether the image shows this layer's file or link at a path.
    fn is_visible(&self, place: usize, path: &str) -> bool {
        let end = self.chain.layers.len() - usize::from(self.chain.ends_with_dates);
        let mut above = self.chain.layers[..end].iter().skip(place + 1);
        !above.any(|layer| hides_path(&layer.index, path))
    }

    fn symlink(&self, path: &str) -> Option<&str> {
        let mut layers = self.chain.layers.iter().rev();
        let layer = layers.find(|layer| hides_path(&layer.index, path))?;
        match &resolve_hard_link(&layer.index, layer.index.get(path)?).node {
            LayerNode::Symlink { target } => Some(target),
            _ => None,
        }
    }

    fn scan(&self, layer: &UnpackedLayer) -> Result<LayerFindings, MakeError> {
        let (mut findings, mut stored) = (LayerFindings::new(), None::<BlobReader>);
        for entry in layer.index.entries() {
            let content = resolve_hard_link(&layer.index, entry);
            let LayerNode::File { offset, size } = content.node else {
                continue;
            };
            let Some(kind) = EvidenceKind::of(&entry.path, content.mode, size) else {
                continue;
            };
            if oast_daemon::task::current_stop_token().is_cancelled() {
                return Err(MakeError::Stopped);
            }
            let path = layer.root.join(&content.path);
            let finding = match File::open(&path) {
                Ok(file) => {
                    let mut read = |from: u64, into: &mut [u8]| file.read_exact_at(into, from);
                    kind.read(&entry.path, size, &mut read)
                }
                // Files belong to mapped users, so this process cannot open all of them.
                Err(err) => {
                    if stored.is_none() {
                        stored = self
                            .stored_content(layer)
                            .map_err(io_error_at("read", &path))?;
                    }
                    let blob = stored
                        .as_mut()
                        .ok_or(err)
                        .map_err(io_error_at("read", &path))?;
                    let mut read = |from: u64, into: &mut [u8]| {
                        blob.seek(SeekFrom::Start(offset + from))?;
                        blob.read_exact(into)
                    };
                    kind.read(&entry.path, size, &mut read)
                }
            };
            let finding = finding.map_err(io_error_at("read", &path))?;
            findings.extend(finding.map(|finding| (entry.path.clone(), finding)));
        }
        Ok(findings)
    }

    /// The blob of a layer's files.
    fn stored_content(&self, layer: &UnpackedLayer) -> io::Result<Option<BlobReader>> {
        for address in &self.chain.manifests {
            let record = manifest::read_record(self.store, *address).map_err(io::Error::other)?;
            if record.content() == layer.content {
                let blob = self.store.open_blob(record.data);
                return blob.map(Some).map_err(io::Error::other);
            }
        }
        Ok(None)
    }

    fn hash_files(
        &self,
        layer: &UnpackedLayer,
        data: Digest,
    ) -> Result<Vec<CopiedFile>, MakeError> {
        let all: Vec<DataFile<'_>> = data_files(&layer.index).collect();
        // Most sections of a large layer are those of its last build.
        let sections = || all.chunk_by(|_, next| !next.begins_section());
        let keys: Vec<Digest> = self.cache.get_or_compute("sections", layer.content, || {
            let chunks = self.store.manifest(data)?;
            let key = |section: &[DataFile<'_>]| {
                let places: Vec<_> = section.iter().map(|file| file.stored_in(&chunks)).collect();
                Digest::of(&serde_json::to_vec(&places).expect("digests and numbers"))
            };
            Ok::<_, MakeError>(sections().map(key).collect())
        })?;
        let (mut files, mut buffer) = (Vec::new(), vec![0; 64 << 10]);
        for (section, key) in sections().zip(keys) {
            let hashes: Vec<FileHashes> = self.cache.get_or_compute("section", key, || {
                let mut blob = self.store.open_blob(data)?;
                let hash = |file: &DataFile<'_>| {
                    let hashed = hash_blob_range(&mut blob, file.offset, file.size, &mut buffer);
                    hashed.map_err(io_error_at("read", Utf8Path::new(file.path)))
                };
                section.iter().map(hash).collect()
            })?;
            files.extend(section.iter().zip(hashes).map(|(file, hashes)| CopiedFile {
                path: file.path.to_owned(),
                size: file.size,
                hashes,
            }));
        }
        Ok(files)
    }
}

/// The entry that has a hard link's content, or else the entry itself.
fn resolve_hard_link<'i>(index: &'i LayerIndex, entry: &'i LayerEntry) -> &'i LayerEntry {
    match &entry.node {
        LayerNode::HardLink { target } => index.get(target).unwrap_or(entry),
        _ => entry,
    }
}

/// Whether a layer replaces or removes what lower layers have at a path.
fn hides_path(index: &LayerIndex, path: &str) -> bool {
    for (end, _) in path.match_indices('/') {
        match index.get(&path[..end]).map(|entry| &entry.node) {
            Some(LayerNode::Folder { opaque: false }) => {}
            Some(_) => return true,
            // An index has every parent of its entries.
            None => return false,
        }
    }
    index.get(path).is_some()
}

fn hash_blob_range(
    blob: &mut BlobReader,
    offset: u64,
    size: u64,
    buffer: &mut [u8],
) -> io::Result<FileHashes> {
    blob.seek(SeekFrom::Start(offset))?;
    let mut hasher = FileHasher::default();
    let mut left = size;
    while left > 0 {
        let part = usize::try_from(left.min(buffer.len() as u64)).expect("at most the buffer");
        blob.read_exact(&mut buffer[..part])?;
        hasher.update(&buffer[..part]);
        left -= part as u64;
    }
    Ok(hasher.finish())
}
