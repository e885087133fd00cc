use std::sync::Arc;

use camino::Utf8Path;
use oast_artifacts::{
    BackendErrorKind, Digest, DirectoryBackend, LocalSpace, MemoryBackend, StoreBackend,
    WriteCondition,
};

use super::*;

/// Two versions on one base layer, and a repository.
struct CheckedStore {
    store: ArtifactStore,
    needs: StoreNeeds,
    _folder: tempfile::TempDir,
}

fn version(name: &str) -> StoreUser {
    StoreUser::Version(name.parse().unwrap())
}

fn chunk_of(content: &str) -> StoreObject {
    StoreObject::Chunk(Digest::of(content.as_bytes()))
}

impl CheckedStore {
    fn on(backend: Option<Arc<dyn StoreBackend>>) -> CheckedStore {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap();
        ArtifactStore::open(&root.join("store")).unwrap();
        let backend =
            backend.unwrap_or_else(|| Arc::new(DirectoryBackend::new(&root.join("store"))));
        let local = LocalSpace::new(root.join("local"));
        let store = ArtifactStore::on_backend(backend, &local).unwrap();
        let put = |content: &str| store.put_bytes(content.as_bytes()).unwrap().blob;
        let layer = |content: &str, below: Option<Digest>| {
            let (index, data) = (put("index"), put(content));
            let record = serde_json::json!({ "index": index, "data": data, "below": below });
            put(&record.to_string())
        };
        let base = layer("base", None);
        let image = |own: &str, disk: &str| {
            let top = ArtifactRef::Layer(layer(own, Some(base)));
            vec![top, ArtifactRef::Blob(put(disk))]
        };
        let snapshot = ArtifactRef::Layer(put(r#"{"snapshot":"on Azure"}"#));
        let pack = ArtifactRef::Blob(put("pack"));
        let needs = StoreNeeds::from([
            (version("web:1"), image("one", "disk one")),
            (version("web:2"), image("two", "disk two")),
            (version("vm:1"), vec![snapshot]),
            (StoreUser::Repository("web".to_owned()), vec![pack]),
        ]);
        CheckedStore {
            store,
            needs,
            _folder: folder,
        }
    }

    fn on_both() -> [CheckedStore; 2] {
        let account: Arc<dyn StoreBackend> = Arc::new(MemoryBackend::default());
        [None, Some(account)].map(CheckedStore::on)
    }

    fn check(&self, depth: CheckDepth) -> Vec<(String, StoreObject, ObjectFault)> {
        let found = find_faults(&self.store, &self.needs, depth, &CheckProgress::default());
        let mut rows = Vec::new();
        for (user, faults) in found.unwrap() {
            rows.extend(
                faults
                    .into_iter()
                    .map(|(object, fault)| (user.to_string(), object, fault)),
            );
        }
        rows
    }

    fn remove(&self, object: StoreObject) {
        let removed = self.store.backend().delete(&[(object.name(), None)]);
        assert_eq!(removed.unwrap(), [true]);
    }
}

#[test]
fn a_missing_object_is_reported_for_everything_that_needs_it() {
    for checked in CheckedStore::on_both() {
        // This also fills the cache of an account, which must hide nothing.
        assert_eq!(checked.check(CheckDepth::Bytes), []);
        let manifest = checked.needs[&StoreUser::Repository("web".to_owned())][0].address();
        let (base, manifest) = (chunk_of("base"), StoreObject::Manifest(manifest));
        checked.remove(base);
        checked.remove(manifest);
        let expected = [
            ("version web:1", base),
            ("version web:2", base),
            ("repository web", manifest),
        ];
        let expected =
            expected.map(|(user, object)| (user.to_owned(), object, ObjectFault::Missing));
        for depth in [CheckDepth::Presence, CheckDepth::Bytes] {
            assert_eq!(checked.check(depth), expected);
        }
    }
}

#[test]
fn altered_bytes_are_found_by_reading_and_the_next_put_repairs_them() {
    for checked in CheckedStore::on_both() {
        let (disk, backend) = (chunk_of("disk two"), checked.store.backend());
        let same_size = "x".repeat(16 + "disk two".len());
        let altered = backend.put(&disk.name(), same_size.into(), WriteCondition::Always);
        altered.unwrap();
        assert_eq!(checked.check(CheckDepth::Presence), []);
        let damaged = ("version web:2".to_owned(), disk, ObjectFault::Damaged);
        assert_eq!(checked.check(CheckDepth::Bytes), [damaged]);
        checked.store.put_bytes(b"disk two").unwrap();
        assert_eq!(checked.check(CheckDepth::Bytes), []);
    }
}

#[test]
fn an_object_in_the_trash_is_not_missing() {
    for checked in CheckedStore::on_both() {
        let (name, backend) = (chunk_of("base").name(), checked.store.backend());
        let found = backend.stat(&name).unwrap().unwrap();
        let trashed = backend.trash(&name, &found.version, found.modified);
        trashed.unwrap();
        for depth in [CheckDepth::Presence, CheckDepth::Bytes] {
            assert_eq!(checked.check(depth), []);
        }
    }
}

#[test]
fn an_unreachable_account_is_an_error_and_no_finding() {
    let account = Arc::new(MemoryBackend::default());
    let CheckedStore { store, needs, .. } = &CheckedStore::on(Some(account.clone()));
    account.fail_with(Some(BackendErrorKind::Unreachable));
    let progress = CheckProgress::default();
    assert!(find_faults(store, needs, CheckDepth::Presence, &progress).is_err());
}

#[test]
fn a_check_lets_writers_replace_faulty_chunks_that_a_member_remembers() {
    let [_, checked] = CheckedStore::on_both();
    let (store, lost, torn) = (&checked.store, chunk_of("disk one"), chunk_of("disk two"));
    let missing = |chunk: StoreObject| store.try_missing(&[chunk.digest()]).unwrap().len();
    assert_eq!((missing(lost), missing(torn)), (0, 0));
    checked.remove(lost);
    assert_eq!(checked.check(CheckDepth::Presence).len(), 1);
    assert_eq!((missing(lost), missing(torn)), (1, 0));
    let (backend, always) = (store.backend(), WriteCondition::Always);
    backend.put(&torn.name(), "torn".into(), always).unwrap();
    assert_eq!(checked.check(CheckDepth::Bytes).len(), 2);
    assert_eq!(missing(torn), 1);
}

#[test]
fn a_chunk_of_an_impossible_size_is_found_without_reading_the_others() {
    for cut in [1, 19] {
        for checked in CheckedStore::on_both() {
            let (disk, backend) = (chunk_of("disk two"), checked.store.backend());
            let (_, file) = backend.get(&disk.name()).unwrap().unwrap();
            let torn = file.slice(..file.len() - cut);
            let written = backend.put(&disk.name(), torn, WriteCondition::Always);
            written.unwrap();
            let damaged = ("version web:2".to_owned(), disk, ObjectFault::Damaged);
            assert_eq!(checked.check(CheckDepth::Presence), [damaged]);
        }
    }
}
