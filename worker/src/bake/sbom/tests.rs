use std::fs;
use std::sync::Arc;

use camino::Utf8PathBuf;
use oast_disk::image::{BootLoader, BootTools};
use oast_disk::layer::{
    LayerEntry, LayerIndex, LayerNode, PackOptions, UnpackedLayer, manifest, pack,
};
use serde_json::Value;

use super::*;
use crate::bake::disk::BootOrigin;

/// An image that grows layer by layer.
struct Image {
    _folder: tempfile::TempDir,
    root: Utf8PathBuf,
    store: ArtifactStore,
    chain: DiskInputs,
}

impl Image {
    fn new() -> Image {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        Image {
            _folder: folder,
            store: ArtifactStore::open(&root.join("store")).unwrap(),
            root,
            chain: DiskInputs {
                layers: Vec::new(),
                anchor: 1,
                size: None,
                boot: BootOrigin::Made(BootTools {
                    loader: BootLoader::Unified("stub".into()),
                    busybox: "busybox".into(),
                }),
                settings: Default::default(),
                hostname: "web".to_owned(),
                base: "debian-12".to_owned(),
                arch: Arch::Amd64,
                copied: Vec::new(),
                manifests: Vec::new(),
                ends_with_dates: false,
                created: Timestamp::from_millis(1_700_000_000_999),
                is_pull_request: false,
                exchange_scope: None,
            },
        }
    }

    /// Adds a layer and returns the blob of its content. `-> TARGET` is a symbolic link, and
    /// `=> PATH` a hard link.
    fn add(&mut self, files: &[(&str, &str)]) -> Digest {
        let root = self.root.join(self.chain.layers.len().to_string());
        for (path, text) in files {
            let file = root.join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            match text.split_once(' ') {
                Some(("->", target)) => std::os::unix::fs::symlink(target, file).unwrap(),
                Some(("=>", target)) => fs::hard_link(root.join(target), file).unwrap(),
                _ => fs::write(file, text).unwrap(),
            }
        }
        let options = PackOptions {
            key: Digest::of(root.as_str().as_bytes()),
            parent: None,
            host_base: rustix::process::geteuid().as_raw(),
            since: None,
        };
        let (record, index) = pack(&self.store, &root, &options).unwrap();
        let address = manifest::store_record(&self.store, &record).unwrap();
        self.chain.manifests.push(address);
        self.chain.layers.push(UnpackedLayer {
            key: record.key,
            content: record.content(),
            index: index.into(),
            root,
            held: None,
        });
        record.data
    }

    /// Changes an entry of the top layer into one that only a privileged process can create.
    fn mark(&mut self, path: &str, node: &LayerNode) {
        let layer = self.chain.layers.last_mut().unwrap();
        let mut entries: Vec<LayerEntry> = layer.index.entries().to_vec();
        entries
            .iter_mut()
            .find(|one| one.path == path)
            .unwrap()
            .node = node.clone();
        layer.index = Arc::new(LayerIndex::new(entries));
    }

    fn sbom(&self, cache: &str) -> Result<StoredSbom, MakeError> {
        let cache = FindingCache::new(self.root.join(cache));
        of_layers(&self.store, &cache, &self.chain, Digest::of(b"disk"))
    }

    fn document(&self) -> Value {
        let blob = self.sbom("cache").unwrap().bills.cyclonedx;
        serde_json::from_slice(&self.store.read_blob(blob, 1 << 20).unwrap()).unwrap()
    }
}

/// One field of each component of a type.
fn components<'d>(document: &'d Value, kind: &str, field: &str) -> Vec<&'d str> {
    let all = document["components"].as_array().unwrap().iter();
    let fields = all
        .filter(|one| one["type"] == kind)
        .map(|one| one.pointer(field));
    fields
        .map(|value| value.and_then(Value::as_str).unwrap_or(""))
        .collect()
}

fn npm(name: &str, version: u32) -> String {
    format!(r#"{{"name":"{name}","version":"{version}"}}"#)
}

#[test]
fn licences_are_found_through_links_and_replaced_files_are_not_listed() {
    let stanza = |name: &str| {
        format!("Package: {name}\nStatus: install ok installed\nVersion: 1\nArchitecture: all\n\n")
    };
    let copyright = "Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/\n\nFiles: *\nLicense: Expat\n";
    let mut image = Image::new();
    image.add(&[
        ("etc/os-release", "-> ../usr/lib/os-release"),
        ("usr/lib/os-release", "ID=debian\nVERSION_ID=\"12\"\n"),
        ("usr/share/doc/a/copyright", copyright),
        ("usr/share/doc/b", "-> a"),
        (
            "usr/share/doc/c/copyright",
            "-> ../../../../../../etc/shadow",
        ),
        ("var/lib/dpkg/status", &stanza("a")),
    ]);
    let data = image.add(&[("srv/kept", "abc"), ("srv/replaced", "x")]);
    image.chain.copied.push((1, data));
    let status = stanza("a") + &stanza("b") + &stanza("c");
    image.add(&[("srv/replaced", "y"), ("var/lib/dpkg/status", &status)]);
    let document = image.document();
    assert_eq!(document["metadata"]["timestamp"], "2023-11-14T22:13:20Z");
    let licences = components(&document, "library", "/licenses/0/license/id");
    assert_eq!(licences, ["MIT", "MIT", ""]);
    assert_eq!(
        components(&document, "operating-system", "/version"),
        ["12"]
    );
    assert_eq!(components(&document, "file", "/name"), ["/srv/kept"]);
    let hashes = components(&document, "file", "/hashes/0/content");
    assert!(hashes[0].starts_with("ba7816bf8f01cfea"));
}

#[test]
fn packages_that_a_later_layer_replaces_or_removes_are_not_listed() {
    let mut image = Image::new();
    image.add(&[
        ("a/content", &npm("linked", 1)),
        ("a/node_modules/linked/package.json", "=> a/content"),
        ("a/node_modules/removed/package.json", &npm("removed", 1)),
        ("a/node_modules/updated/package.json", &npm("updated", 1)),
        ("b/node_modules/emptied/package.json", &npm("emptied", 1)),
    ]);
    image.add(&[
        ("a/node_modules/broken/package.json", "{"),
        ("a/node_modules/removed", ""),
        ("a/node_modules/updated/package.json", &npm("updated", 2)),
        ("b/new", ""),
    ]);
    image.mark("a/node_modules/removed", &LayerNode::Whiteout);
    image.mark("b", &LayerNode::Folder { opaque: true });
    let document = image.document();
    let urls = components(&document, "library", "/purl");
    assert_eq!(urls, ["pkg:npm/linked@1", "pkg:npm/updated@2"]);
    let stored = image.sbom("cache").unwrap();
    assert_eq!((stored.count, stored.warnings.len()), (2, 1));
    assert!(stored.warnings[0].contains("/a/node_modules/broken/package.json"));
}

#[test]
fn a_rebake_reads_no_unchanged_layer() {
    let mut image = Image::new();
    let data = image.add(&[("node_modules/a/package.json", &npm("a", 1))]);
    image.chain.copied.push((0, data));
    let first = image.sbom("cache").unwrap().bills;
    // A file that cannot be opened is read from the store.
    fs::remove_dir_all(&image.chain.layers[0].root).unwrap();
    assert_eq!(image.sbom("empty").unwrap().bills, first);

    image.chain.manifests.clear();
    image.chain.copied = vec![(0, Digest::of(b"no such blob"))];
    image.add(&[("node_modules/b/package.json", &npm("b", 1))]);
    assert!(image.sbom("another").is_err());
    let document = image.document();
    assert_eq!(components(&document, "library", "/name"), ["a", "b"]);
    assert_eq!(components(&document, "file", "/name").len(), 1);
}

#[test]
fn sboms_are_dated_by_the_newest_layer_unless_the_pipeline_fixes_the_date() {
    let text = "apiVersion: oast/v1\nname: web\nteam: shop\nbake: { from: debian-12 }\npublish: { image: web, channel: stable }\n";
    let mut bake = oast_model::pipeline::parse_pipeline("oast.yaml", text)
        .value
        .unwrap()
        .bake;
    let layers = [9_000, 4_000].map(|at| CachedLayer {
        key: Digest::of(b"key"),
        parent: None,
        below: None,
        manifest: Digest::of(b"layer"),
        size: 1,
        title: String::new(),
        worker: "w1".parse().unwrap(),
        made_at: Timestamp::from_millis(at),
    });
    assert_eq!(creation_time(&bake, &layers).as_millis(), 9_000);
    bake.env.insert("SOURCE_DATE_EPOCH".into(), "2".into());
    assert_eq!(creation_time(&bake, &layers).as_millis(), 2_000);
}
