//! Each test stops one member before each of its requests in turn, and lets another one act.

use std::sync::Arc;

use super::*;
use crate::backend::list_all;
use crate::store::UNASKED_BYTES;
use crate::store::tests::site::Site;
use crate::{CHUNK_BYTES, FileSource, LocalSpace, SourceFile, SyntheticBackend};

fn days(count: u32) -> SystemTime {
    SystemTime::now() + DAY * count
}

/// Large enough that a writer asks whether the store has it.
fn content() -> Vec<u8> {
    vec![7; UNASKED_BYTES + 1]
}

fn collect(store: &ArtifactStore, named: &[Digest], day: u32) {
    store
        .collect(named.iter().copied(), days(day), DAY)
        .unwrap();
}

/// Runs a race with each number of requests before the pause, until the pause is never reached.
fn at_every_request(race: impl Fn(Site, usize) -> bool) {
    for site in [Site::account, Site::folder] {
        let races = (0..).take_while(|requests| race(site(), *requests)).count();
        assert!(races > 0);
    }
}

#[test]
fn a_blob_that_is_stored_again_during_its_deletion_is_whole() {
    at_every_request(|site, requests| {
        let (writer, (collector, backend)) = (site.member(), site.pausable_member());
        let blob = writer.put_bytes(&content()).unwrap().blob;
        collect(&collector, &[], 2);
        backend.pause_after(requests, move || {
            writer.put_bytes(&content()).unwrap();
        });
        // Nothing is old enough for the trash, so that only the deletion races.
        let collected = collector.collect([].into_iter(), days(6), 9 * DAY);
        collected.unwrap();
        let has_paused = backend.has_paused();
        assert_eq!(site.member().verify(blob).is_ok(), has_paused, "{requests}");
        has_paused
    });
}

#[test]
fn a_chunk_that_a_writer_found_survives_a_collection_and_the_next() {
    at_every_request(|site, requests| {
        let (collector, (writer, backend)) = (site.member(), site.pausable_member());
        writer.put_bytes(&content()).unwrap();
        backend.pause_after(requests, move || collect(&collector, &[], 2));
        let blob = writer.put_bytes(&content()).unwrap().blob;
        let has_paused = backend.has_paused();
        collect(&site.member(), &[blob], 6);
        assert!(site.member().has(blob));
        site.member().verify(blob).unwrap();
        has_paused
    });
}

#[test]
fn a_purge_during_a_put_never_leaves_a_manifest_without_its_chunks() {
    at_every_request(|site, requests| {
        let (collector, (writer, backend)) = (site.member(), site.pausable_member());
        // The writer remembers the chunk, which no manifest names.
        let blob = writer.put_bytes(&content()).unwrap().blob;
        let manifest = [(StoreObject::Manifest(blob).name(), None)];
        site.backend.delete(&manifest).unwrap();
        backend.pause_after(requests, move || {
            // This collection has listed the manifests before the writer's appears.
            let (backend, chunk) = (collector.backend(), Digest::of(&content()));
            let found = backend
                .stat(&StoreObject::Chunk(chunk).name())
                .unwrap()
                .unwrap();
            backend.trash(&found.name, &found.version, days(0)).unwrap();
            collector.purge([].into_iter(), days(1), None).unwrap();
        });
        let stored = writer.put_bytes(&content());
        let (has_paused, reader) = (backend.has_paused(), site.member());
        assert_eq!(reader.has(blob), stored.is_ok(), "{requests}");
        assert_eq!(reader.verify(blob).is_ok(), stored.is_ok(), "{requests}");
        writer.put_bytes(&content()).unwrap();
        reader.verify(blob).unwrap();
        has_paused
    });
}

#[test]
fn a_writer_that_lost_a_chunk_does_not_withdraw_another_writers_manifest() {
    at_every_request(|site, requests| {
        let (other, (writer, backend)) = (site.member(), site.pausable_member());
        let (blob, chunk) = (site.member().put_bytes(&content()), Digest::of(&content()));
        let (blob, name) = (blob.unwrap().blob, StoreObject::Chunk(chunk).name());
        site.backend.delete(&[(name, None)]).unwrap();
        backend.pause_after(requests, move || {
            other.put_bytes(&content()).unwrap();
        });
        let confirmed = writer.confirm(blob, [chunk].into_iter());
        let (has_paused, reader) = (backend.has_paused(), site.member());
        assert!(has_paused || confirmed.is_err());
        assert_eq!(reader.has(blob), has_paused, "{requests}");
        assert_eq!(reader.verify(blob).is_ok(), has_paused, "{requests}");
        has_paused
    });
}

#[test]
fn a_deposed_leader_deletes_nothing_that_its_successor_has_restored() {
    at_every_request(|site, requests| {
        let (successor, (deposed, backend)) = (site.member(), site.pausable_member());
        let blob = successor.put_bytes(&content()).unwrap().blob;
        collect(&successor, &[], 2);
        let is_named = Arc::new(std::sync::OnceLock::new());
        let naming = Arc::clone(&is_named);
        // A task finds the blob if it still exists, and the new leader's ledger names it.
        backend.pause_after(requests, move || {
            if successor.manifest(blob).is_ok() {
                naming.set(()).unwrap();
                collect(&successor, &[blob], 6);
            }
        });
        collect(&deposed, &[], 6);
        let (has_paused, reader) = (backend.has_paused(), site.member());
        collect(&reader, &[blob], 10);
        assert_eq!(
            reader.verify(blob).is_ok(),
            is_named.get().is_some(),
            "{requests}"
        );
        has_paused
    });
}

#[test]
fn a_manifest_that_is_read_during_its_deletion_keeps_its_chunks() {
    at_every_request(|site, requests| {
        let (reader, (collector, backend)) = (site.member(), site.pausable_member());
        let blob = reader.put_bytes(&content()).unwrap().blob;
        collect(&collector, &[], 2);
        backend.pause_after(requests, move || drop(reader.manifest(blob)));
        collector.purge([].into_iter(), days(1), None).unwrap();
        let (has_paused, reader) = (backend.has_paused(), site.member());
        assert_eq!(reader.has(blob), reader.verify(blob).is_ok(), "{requests}");
        has_paused
    });
}

#[test]
fn a_tree_that_is_uploaded_again_keeps_its_record() {
    let upload = |store: &ArtifactStore| {
        let (path, source) = ("empty".to_owned(), FileSource::EmptyFolder);
        let tree = store
            .put_files(vec![SourceFile { path, source }])
            .unwrap()
            .blob;
        store.record_upload(tree, None).unwrap();
        tree
    };
    at_every_request(|site, requests| {
        let (uploader, (collector, backend)) = (site.member(), site.pausable_member());
        let tree = upload(&uploader);
        collect(&collector, &[], 2);
        backend.pause_after(requests, move || assert_eq!(upload(&uploader), tree));
        collector.purge([].into_iter(), days(1), None).unwrap();
        let has_paused = backend.has_paused();
        assert_eq!(
            collector.try_is_uploaded_for(tree, "web").unwrap(),
            has_paused
        );
        has_paused
    });
}

#[test]
fn an_address_across_two_chunks_of_a_list_counts() {
    let site = Site::account();
    let store = site.member();
    let inner = store.put_bytes(b"inner").unwrap().blob;
    let list = format!("{{{}{inner}}}", " ".repeat(CHUNK_BYTES - 30));
    let list = store.put_bytes(list.as_bytes()).unwrap().blob;
    collect(&store, &[list], 2);
    let chunks = list_all(&*site.backend, "chunks/").unwrap();
    assert!(store.has(inner) && chunks.iter().all(|info| info.trashed.is_none()));
}

#[test]
fn collection_removes_exactly_the_garbage_of_a_synthetic_store() {
    let (site, backend) = (Site::account(), Arc::new(SyntheticBackend::new(24_000)));
    let store = ArtifactStore::on_backend(backend.clone(), &LocalSpace::new(site.path("local")));
    let stats = store
        .unwrap()
        .collect(backend.roots(), days(0), Duration::ZERO);
    let stats = stats.unwrap();
    assert_eq!((stats.moved.files, stats.removed.files), (6000, 6000));
}
