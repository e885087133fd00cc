use super::*;
use crate::layer::LayerRecord;

struct TestStore {
    store: ArtifactStore,
    _folder: tempfile::TempDir,
}

impl TestStore {
    fn new() -> TestStore {
        let folder = tempfile::tempdir().unwrap();
        let root = camino::Utf8Path::from_path(folder.path()).unwrap();
        TestStore {
            store: ArtifactStore::open(root).unwrap(),
            _folder: folder,
        }
    }

    /// Stores a layer. A path's value is its content, or one of the words below.
    fn layer(&self, paths: &[(&str, &str)]) -> Digest {
        let mut data = Vec::new();
        let mut entries = Vec::new();
        for (path, value) in paths {
            let node = match value.split_once(' ').unwrap_or((*value, "")) {
                ("DIR", _) => LayerNode::Folder { opaque: false },
                ("OPAQUE", _) => LayerNode::Folder { opaque: true },
                ("GONE", _) => LayerNode::Whiteout,
                ("LINK", target) => LayerNode::Symlink {
                    target: target.into(),
                },
                ("HARD", target) => LayerNode::HardLink {
                    target: target.into(),
                },
                _ => {
                    let (offset, size) = (data.len() as u64, value.len() as u64);
                    data.extend_from_slice(value.as_bytes());
                    LayerNode::File { offset, size }
                }
            };
            entries.push(LayerEntry {
                path: (*path).into(),
                node,
                mode: 0o644,
                uid: 0,
                gid: 0,
                mtime: paths.len() as i64,
                mtime_nanos: 0,
                xattrs: Vec::new(),
            });
        }
        let index = LayerIndex::new(entries).encode();
        let record = LayerRecord {
            key: Digest::of(&index),
            parent: None,
            below: None,
            index: self.store.put_bytes(&index).unwrap().blob,
            data: self.store.put_bytes(&data).unwrap().blob,
            size: data.len() as u64,
            entries: paths.len() as u64,
            inputs: BTreeMap::new(),
            parts: BTreeMap::new(),
            disk: None,
            azure: None,
        };
        manifest::store_record(&self.store, &record).unwrap()
    }

    fn compare(&self, from: &[Digest], to: &[Digest], chunks: usize) -> (Vec<String>, usize) {
        let diff = compare_layers(&self.store, from, to, chunks).unwrap();
        let lines = diff.files.iter().map(|file| {
            let (change, what) = (file.change.label(), file.what.join(", "));
            format!("{change} {} {what}", file.path).trim().to_owned()
        });
        (lines.collect(), diff.unread)
    }
}

#[test]
fn a_rebuilt_layer_differs_only_in_the_files_that_changed() {
    let store = TestStore::new();
    let base = store.layer(&[("etc", "DIR"), ("etc/os", "debian")]);
    let old = store.layer(&[
        ("a", "same"),
        ("b", "v1"),
        ("c", "short"),
        ("d", "HARD b"),
        ("e", "LINK a"),
        ("old", "x"),
    ]);
    let new = store.layer(&[
        ("0", "first"),
        ("a", "same"),
        ("b", "v2"),
        ("c", "much-longer"),
        ("d", "HARD b"),
        ("e", "LINK b"),
        ("f", "DIR"),
    ]);
    let (lines, unread) = store.compare(&[base, old], &[base, new], 2);
    assert_eq!(
        lines,
        [
            "added /0",
            "changed /b content",
            "changed /c content",
            "changed /d content",
            "changed /e target a -> b",
            "added /f",
            "removed /old",
        ]
    );
    assert_eq!(unread, 0);
}

#[test]
fn whiteouts_opaque_directories_and_files_hide_what_is_below_them() {
    let store = TestStore::new();
    let base = store.layer(&[
        ("a", "DIR"),
        ("a.txt", "kept"),
        ("a/x", "1"),
        ("b", "DIR"),
        ("b/x", "2"),
        ("b/y", "3"),
        ("c", "DIR"),
        ("c/x", "4"),
    ]);
    let top = store.layer(&[("a", "GONE"), ("b", "OPAQUE"), ("b/y", "3"), ("c", "file")]);
    assert_eq!(
        store.compare(&[base], &[base, top], 2).0,
        [
            "removed /a",
            "removed /a/x",
            "removed /b/x",
            "changed /c type directory -> file",
            "removed /c/x",
        ]
    );
}

#[test]
fn the_top_layers_are_read_first_and_the_rest_is_counted() {
    let store = TestStore::new();
    let from = [store.layer(&[("a", "1")]), store.layer(&[("z", "3")])];
    let to = [store.layer(&[("a", "2")]), store.layer(&[("z", "4")])];
    let (lines, unread) = store.compare(&from, &to, 2);
    assert_eq!((lines, unread), (vec!["changed /z content".to_owned()], 1));
}

#[test]
fn a_missing_layer_is_an_error_instead_of_an_empty_list() {
    let store = TestStore::new();
    let compared = compare_layers(&store.store, &[], &[Digest::of(b"lost")], 2);
    assert!(matches!(compared, Err(LayerDiffError::Manifest(_))));
}
