//! The files of a container in a form that can be compared: type, mode, owner and content.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};

use anyhow::{Context, Result};
use oast_artifacts::{ArtifactStore, Digest};
use oast_disk::layer::{LayerNode, manifest, read_index};

use crate::bench::Done;

/// The description of each path.
pub type FileTree = BTreeMap<String, String>;

pub fn describe(mode: u32, uid: u64, gid: u64, what: &str) -> String {
    format!("{:04o} {uid}:{gid} {what}", mode & 0o7777)
}

/// Short content as text, and other content as its digest.
pub fn content(bytes: &[u8]) -> String {
    match bytes.len() {
        ..200 => format!("{:?}", String::from_utf8_lossy(bytes)),
        _ => Digest::of(bytes).to_string(),
    }
}

/// The files of a tar archive. A hard link is described like its target.
pub fn of_archive(archive: impl Read) -> Result<FileTree> {
    let mut tree = FileTree::new();
    let mut archive = tar::Archive::new(archive);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.display().to_string();
        let target = entry.link_name()?.unwrap_or_default().display().to_string();
        let header = entry.header().clone();
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes)?;
        let (mode, uid, gid) = (header.mode()?, header.uid()?, header.gid()?);
        let description = match header.entry_type() {
            tar::EntryType::Link => tree.get(&target).context("a link's target")?.clone(),
            tar::EntryType::Directory => describe(mode, uid, gid, "directory"),
            tar::EntryType::Symlink => describe(0o777, uid, gid, &format!("-> {target}")),
            tar::EntryType::Regular => describe(mode, uid, gid, &content(&bytes)),
            other => describe(mode, uid, gid, &format!("{other:?}")),
        };
        tree.insert(path.trim_end_matches('/').to_owned(), description);
    }
    Ok(tree)
}

/// The files of the stage `web`, from the stored layers that a bake reported.
pub fn of_stage(store: &ArtifactStore, done: &Done) -> Result<FileTree> {
    done.image()?;
    let bake = done.bake.as_ref().context("a pipeline")?;
    let mut chains = vec![bake.chain_of("web").context("the stage")?];
    while let Some(parent) = chains[0].from.stage() {
        chains.insert(0, bake.chain_of(parent).context("the parent")?);
    }
    let numbers = chains.iter().flat_map(|chain| chain.numbers());
    let reported = |number: usize| {
        done.steps
            .iter()
            .find(|(at, ..)| usize::from(*at) == number)
    };
    let layers = numbers
        .filter_map(reported)
        .map(|(.., layer)| layer.manifest);
    let mut layers: Vec<Digest> = layers.collect();
    // A setting, and a base that is a stage, report the layer before them.
    layers.dedup();
    let mut tree = FileTree::new();
    for layer in layers {
        apply(store, layer, &mut tree)?;
    }
    tree.remove("");
    Ok(tree)
}

fn apply(store: &ArtifactStore, layer: Digest, tree: &mut FileTree) -> Result<()> {
    let record = manifest::read_record(store, layer)?;
    for entry in read_index(store, record.index)?.entries() {
        let path = &entry.path;
        if entry.node != (LayerNode::Folder { opaque: false }) {
            let inside = format!("{path}/");
            tree.retain(|other, _| other != path && !other.starts_with(&inside));
        }
        let with_mode =
            |mode: u32, what: &str| describe(mode, entry.uid.into(), entry.gid.into(), what);
        let description = match &entry.node {
            LayerNode::Whiteout => continue,
            LayerNode::HardLink { target } => tree.get(target).context("a link's target")?.clone(),
            LayerNode::Folder { .. } => with_mode(entry.mode, "directory"),
            LayerNode::Symlink { target } => with_mode(0o777, &format!("-> {target}")),
            LayerNode::File { offset, size } => {
                let (mut data, mut bytes) = (store.open_blob(record.data)?, Vec::new());
                data.seek(SeekFrom::Start(*offset))?;
                data.take(*size).read_to_end(&mut bytes)?;
                with_mode(entry.mode, &content(&bytes))
            }
            other => with_mode(entry.mode, &format!("{other:?}")),
        };
        tree.insert(path.clone(), description);
    }
    Ok(())
}
