//! Checks of a store on a backend, through two handles that stand for two members.

use std::fs;
use std::io::Read;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use camino::Utf8Path;
use oast_types::digest::Digest;

use super::{REQUIRED, incompressible_bytes};
use crate::backend::{StoreBackend, WriteCondition, list_all, wall_clock};
use crate::{
    ArtifactStore, CHUNK_BYTES, FileSource, LocalSpace, LogSegmentError, LogStream, NoteAct,
    SegmentKey, SourceFile, StoreError, StoreObject,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) fn check_store_operations(backend: &Arc<dyn StoreBackend>, scratch: &Utf8Path) {
    let [one, other] = ["one", "other"].map(|name| {
        let local = LocalSpace::new(scratch.join(name));
        let store = ArtifactStore::on_backend(Arc::clone(backend), &local).expect(REQUIRED);
        store.create_layout().expect(REQUIRED);
        store
    });
    if backend.is_mirror() {
        let collected = one.collect(std::iter::empty(), wall_clock(), Duration::ZERO);
        assert!(matches!(collected, Err(StoreError::Migrating)));
    } else {
        garbage_waits_in_the_trash_and_returns_when_needed(&one, &other);
    }
    blobs_are_stored_once_and_read_in_every_way(&one, &other, scratch);
    a_manifest_needs_its_chunks(&one, &other);
    a_corrupt_chunk_is_quarantined_and_stored_afresh(&one, &other);
    markers_and_notes_are_shared(&one, &other);
    logs_and_evidence_are_shared_and_removed(&one, &other);
}

fn put_tree(store: &ArtifactStore, text: &str) -> Digest {
    let source = FileSource::Bytes {
        bytes: text.into(),
        executable: false,
    };
    let path = "file".to_owned();
    store
        .put_files(vec![SourceFile { path, source }])
        .expect(REQUIRED)
        .blob
}

fn garbage_waits_in_the_trash_and_returns_when_needed(one: &ArtifactStore, other: &ArtifactStore) {
    let [kept_tree, garbage_tree] = ["kept", "gone"].map(|text| put_tree(one, text));
    let put = |text: &str| one.put_bytes(text.as_bytes()).expect(REQUIRED).blob;
    let [read, named_root, stored] = ["read", "named", "stored"].map(put);
    for tree in [kept_tree, garbage_tree] {
        one.record_upload(tree, Some("web")).expect(REQUIRED);
    }
    let start = wall_clock();
    let collect = |named_root: &[Digest], days: u32| {
        let stats = other.collect(named_root.iter().copied(), start + DAY * days, DAY);
        let stats = stats.expect(REQUIRED);
        (stats.moved.files, stats.restored, stats.removed.files)
    };
    assert_eq!(
        other
            .reachable([kept_tree].into_iter())
            .expect(REQUIRED)
            .len(),
        3
    );
    assert_eq!(collect(&[], 0), (0, 0, 0), "all is young");
    assert_eq!(collect(&[kept_tree], 2), (9, 0, 0));
    assert!(
        !one.try_has(read).expect(REQUIRED)
            && one
                .try_is_uploaded_for(garbage_tree, "web")
                .expect(REQUIRED)
    );

    assert_eq!(other.read_blob(read, 9).expect(REQUIRED), b"read");
    assert!(one.try_has(read).expect(REQUIRED), "a read restores");
    assert!(
        one.try_has(put("stored")).expect(REQUIRED),
        "a write restores"
    );
    let roots = [kept_tree, read, named_root, stored];
    assert_eq!(collect(&roots, 4).2, 0, "the quarantine lasts three days");
    assert!(
        one.try_has(named_root).expect(REQUIRED),
        "a reference restores"
    );
    assert_eq!(collect(&roots, 6), (0, 0, 3));
    assert!(matches!(
        one.manifest(garbage_tree),
        Err(StoreError::Missing { .. })
    ));
    assert!(
        !one.try_is_uploaded_for(garbage_tree, "web")
            .expect(REQUIRED)
    );
    assert!(one.try_is_uploaded_for(kept_tree, "web").expect(REQUIRED));
    roots
        .iter()
        .for_each(|blob| one.verify(*blob).expect(REQUIRED));
    let list = other.tree(kept_tree).expect(REQUIRED);
    assert!(other.read_file(&list, "file", 9).is_ok());

    assert_eq!(collect(&[], 6), (9, 0, 0));
    let purge = |busy_since| {
        let purged = other.purge(std::iter::empty(), start + DAY, Some(busy_since));
        let purged = purged.expect(REQUIRED);
        (purged.removed.files, purged.deferred.files)
    };
    assert_eq!(purge(start - DAY), (0, 9));
    assert_eq!(purge(start + DAY), (9, 0));
    assert_eq!(list_all(&*one.backend(), "chunks/").expect(REQUIRED), []);
}

fn blobs_are_stored_once_and_read_in_every_way(
    one: &ArtifactStore,
    other: &ArtifactStore,
    scratch: &Utf8Path,
) {
    let mut content = incompressible_bytes("blob", 4 * CHUNK_BYTES + 17);
    content[CHUNK_BYTES..2 * CHUNK_BYTES].fill(0);
    let stored = one.put_bytes(&content).expect(REQUIRED);
    assert_eq!((stored.chunks, stored.new_chunks), (4, 4));
    let (mut reader, mut read) = (other.open_blob(stored.blob).expect(REQUIRED), Vec::new());
    reader.read_to_end(&mut read).expect(REQUIRED);
    assert!(read == content && one.read_blob(stored.blob, u64::MAX).expect(REQUIRED) == content);
    let path = scratch.join("blob");
    other.materialize(stored.blob, &path).expect(REQUIRED);
    assert!(fs::read(&path).expect(REQUIRED) == content);
    let again = other.put_sparse_file(&path).expect(REQUIRED);
    assert_eq!((again.blob, again.new_chunks), (stored.blob, 0));
    let empty = one.put_bytes(b"").expect(REQUIRED).blob;
    assert_eq!(other.read_blob(empty, 0).expect(REQUIRED), b"");
}

fn a_manifest_needs_its_chunks(one: &ArtifactStore, other: &ArtifactStore) {
    let blob = one.put_bytes(b"received").expect(REQUIRED).blob;
    let chunk = Digest::of(b"received");
    let files = [StoreObject::Chunk(chunk), StoreObject::Manifest(blob)]
        .map(|object| (object, one.file(object).expect(REQUIRED).expect(REQUIRED)));
    let names = files.clone().map(|(object, _)| (object.name(), None));
    one.backend().delete(&names).expect(REQUIRED);
    assert_eq!(other.try_missing(&[chunk]).expect(REQUIRED), [chunk]);
    assert!(matches!(
        other.receive(&files[1..]),
        Err(StoreError::Corrupt { .. })
    ));
    assert!(!other.try_has(blob).expect(REQUIRED));
    other.receive(&files[..1]).expect(REQUIRED);
    other.receive(&files[1..]).expect(REQUIRED);
    one.verify(blob).expect(REQUIRED);
}

fn a_corrupt_chunk_is_quarantined_and_stored_afresh(one: &ArtifactStore, other: &ArtifactStore) {
    let content = incompressible_bytes("corrupt", CHUNK_BYTES);
    let blob = one.put_bytes(&content).expect(REQUIRED).blob;
    let (backend, name) = (
        one.backend(),
        StoreObject::Chunk(Digest::of(&content)).name(),
    );
    backend
        .put(&name, "torn".into(), WriteCondition::Always)
        .expect(REQUIRED);
    let read = |store: &ArtifactStore| store.read_blob(blob, u64::MAX);
    let reader = other.clone().read_only();
    assert!(matches!(read(&reader), Err(StoreError::Corrupt { .. })));
    assert!(
        backend.stat(&name).expect(REQUIRED).is_some(),
        "a reader changes nothing"
    );
    assert!(matches!(read(other), Err(StoreError::Corrupt { .. })));
    assert_eq!(one.put_bytes(&content).expect(REQUIRED).new_chunks, 1);
    assert!(read(other).expect(REQUIRED) == content);
    let swept = |now: SystemTime| one.sweep(now, DAY).expect(REQUIRED).files;
    assert_eq!((swept(wall_clock()), swept(wall_clock() + 2 * DAY)), (0, 1));
}

fn markers_and_notes_are_shared(one: &ArtifactStore, other: &ArtifactStore) {
    let tree = put_tree(one, "marked");
    let status = || {
        other
            .try_status(tree)
            .map(|is| (is.stored, is.revoked))
            .expect(REQUIRED)
    };
    assert_eq!(status(), (true, false));
    one.revoke(tree, "poisoned").expect(REQUIRED);
    other.revoke(tree, "again").expect(REQUIRED);
    assert_eq!(status(), (true, true));
    for team in [Some("web"), Some("web"), None] {
        assert!(!other.try_is_uploaded_for(tree, "api").expect(REQUIRED));
        one.record_upload(tree, team).expect(REQUIRED);
        assert!(other.try_is_uploaded_for(tree, "web").expect(REQUIRED));
    }
    assert!(other.try_is_uploaded_for(tree, "api").expect(REQUIRED));

    let note = |store: &ArtifactStore, act| store.note("azure/debts", act).expect(REQUIRED);
    for (name, text) in [("b", "1"), ("a", "2"), ("a", "3")] {
        note(one, NoteAct::Write(name.to_owned(), text.into()));
    }
    assert_eq!(note(other, NoteAct::List).names, ["a", "b"]);
    assert_eq!(
        note(other, NoteAct::Read("a".to_owned())).text,
        Some("3".into())
    );
    for store in [one, other] {
        note(store, NoteAct::Remove("a".to_owned()));
    }
    assert_eq!(note(one, NoteAct::List).names, ["b"]);
}

fn logs_and_evidence_are_shared_and_removed(one: &ArtifactStore, other: &ArtifactStore) {
    let key = |attempt| SegmentKey {
        run: "run-1".to_owned(),
        task: "bake".to_owned(),
        attempt,
    };
    let mut reader = other.read_log(&key(1)).expect(REQUIRED);
    assert_eq!(reader.read(0, 99).expect(REQUIRED).next_offset, 0);
    let mut writer = one.write_log(&key(1)).expect(REQUIRED);
    assert!(matches!(
        other.write_log(&key(1)),
        Err(LogSegmentError::Exists { .. })
    ));
    let first = writer
        .append(1, 0, LogStream::Stdout, b"one")
        .expect(REQUIRED);
    reader.wait(0, DAY).expect(REQUIRED);
    assert_eq!(
        reader.read(0, 99).expect(REQUIRED).records[0].payload,
        b"one"
    );
    writer
        .append(2, 0, LogStream::Stderr, b"two")
        .expect(REQUIRED);
    let end = writer.finish(3).expect(REQUIRED);
    let rest = reader.read(first, 99).expect(REQUIRED);
    assert_eq!(
        (rest.records.len(), rest.next_offset, rest.ended),
        (1, end, true)
    );

    // A worker's upload, with a gap, a lost answer and a change of member.
    let logs = list_all(&*one.backend(), "logs/run-1/").expect(REQUIRED);
    let (_, bytes) = one
        .backend()
        .get(&logs[0].name)
        .expect(REQUIRED)
        .expect(REQUIRED);
    assert_eq!(one.append_log(&key(2), 9, &bytes[9..]).expect(REQUIRED), 0);
    assert_eq!(one.append_log(&key(2), 0, &bytes[..9]).expect(REQUIRED), 9);
    assert_eq!(other.append_log(&key(2), 0, &bytes).expect(REQUIRED), end);
    let copy = one
        .read_log(&key(2))
        .expect(REQUIRED)
        .read(0, 999)
        .expect(REQUIRED);
    assert_eq!((copy.records.len(), copy.ended), (2, true));
    assert_eq!(
        one.log_attempts("run-1", "bake").expect(REQUIRED),
        [key(1), key(2)]
    );
    assert!(
        one.log_folders()
            .expect(REQUIRED)
            .contains(&"run-1".to_owned())
    );
    other.remove_logs("run-1").expect(REQUIRED);
    assert_eq!(one.log_attempts("run-1", "bake").expect(REQUIRED), []);

    let mut document = one
        .write_log(&SegmentKey::of_evidence("web", 7, 0))
        .expect(REQUIRED);
    document
        .append(5, 0, LogStream::Stdout, b"proof")
        .expect(REQUIRED);
    document.finish(5).expect(REQUIRED);
    other.prune_evidence(1).expect(REQUIRED);
    assert_eq!(other.evidence_tokens("web").expect(REQUIRED), [7]);
    assert_eq!(other.read_evidence("web", 7).expect(REQUIRED), [b"proof"]);
    other.prune_evidence(u64::MAX).expect(REQUIRED);
    assert!(other.read_evidence("web", 7).expect(REQUIRED).is_empty());
}
