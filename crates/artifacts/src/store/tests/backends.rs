//! What a store costs on an account, how it fails there, and how it moves between backends.

use super::site::Site;
use super::*;
use crate::conformance::incompressible_bytes;
use crate::{
    APPENDS_MAX, BlobManifest, CHUNK_BYTES, LogStream, MirrorBackend, SegmentKey, copy_object,
    same_object,
};

fn key() -> SegmentKey {
    SegmentKey {
        run: "run-1".to_owned(),
        task: "bake".to_owned(),
        attempt: 1,
    }
}

/// Uploads a blob as a worker does, and returns the requests that it took. The store does not
/// compare a chunk's length with its place, so short ones stand for those of a disk.
fn upload(site: &Site, member: &ArtifactStore, seeds: std::ops::Range<u32>) -> u64 {
    let before = site.memory.requests();
    let raw: Vec<[u8; 4]> = seeds.map(u32::to_le_bytes).collect();
    let chunks: Vec<Digest> = raw.iter().map(|raw| Digest::of(raw)).collect();
    let missing = member.try_missing(&chunks).unwrap();
    let files = (raw.iter().zip(&chunks))
        .filter(|(_, digest)| missing.contains(digest))
        .map(|(raw, digest)| (StoreObject::Chunk(*digest), chunk::encode_chunk(raw).into()));
    member.receive(&files.collect::<Vec<_>>()).unwrap();
    let len = (chunks.len() * CHUNK_BYTES) as u64;
    let manifest = BlobManifest::new(len, chunks.into_iter().map(Some).collect()).unwrap();
    let file = (
        StoreObject::Manifest(manifest.digest()),
        manifest.encode().into(),
    );
    member.receive(&[file]).unwrap();
    site.memory.requests() - before
}

#[test]
fn a_rebake_costs_few_requests_also_through_another_member() {
    let site = Site::account();
    let member = site.member();
    assert!(upload(&site, &member, 0..1000) <= 1000 + 16 + 4);
    assert_eq!(
        upload(&site, &member, 10..1010),
        10 + 10 + 4,
        "a lookup and a write each"
    );
    assert!(upload(&site, &site.member(), 20..1020) <= 16 + 10 + 10 + 4);

    let before = site.memory.requests();
    let record = member.put_bytes(b"{}").unwrap().blob;
    assert_eq!(member.read_blob(record, 9).unwrap(), b"{}");
    assert_eq!(site.memory.requests() - before, 3);
}

#[test]
fn an_account_that_fails_is_an_error_and_not_an_absence() {
    let site = Site::account();
    let store = site.member();
    let blob = store.put_bytes(b"stored").unwrap().blob;
    site.memory.fail_with(Some(BackendErrorKind::Unreachable));
    let errors = [
        store.try_has(blob).err(),
        store.try_status(blob).err(),
        store.try_missing(&[blob]).err(),
        store.try_is_uploaded_for(blob, "web").err(),
        store.file(StoreObject::Manifest(blob)).err(),
        store.put_bytes(b"new").err(),
        store
            .collect([blob].into_iter(), SystemTime::now(), Duration::ZERO)
            .err(),
    ];
    assert!(errors.into_iter().all(|err| err.unwrap().is_unreachable()));
    assert!(store.is_revoked(blob) && !store.has(blob));
    assert!(store.read_log(&key()).unwrap().read(0, 9).is_err());
    site.memory.fail_with(Some(BackendErrorKind::Full));
    assert!(matches!(
        store.put_bytes(b"new"),
        Err(StoreError::NoSpace { .. })
    ));
    site.memory.fail_with(None);
    store.verify(blob).unwrap();
}

#[test]
fn the_read_cache_is_bounded_and_its_files_are_not_trusted() {
    let site = Site::account();
    let local = LocalSpace {
        cache_bytes: 3 * 4096,
        ..site.local()
    };
    let open = || ArtifactStore::on_backend(site.backend.clone(), &local).unwrap();
    let store = open();
    for number in 1..=9 {
        store.put_bytes(&[number]).unwrap();
    }
    let cache = local.folder.join("cache");
    assert_eq!(fs::read_dir(&cache).unwrap().count(), 3);
    fs::write(cache.join(Digest::of(&[8]).to_string()), b"torn").unwrap();
    let (store, before) = (open(), site.memory.requests());
    for number in [9, 8, 8, 7] {
        assert_eq!(store.chunk(Digest::of(&[number])).unwrap(), [number]);
    }
    assert_eq!(site.memory.requests() - before, 1);
}

#[test]
fn a_log_takes_more_appends_than_an_account_allows() {
    let site = Site::account();
    let store = site.member();
    let mut writer = store.write_log(&key()).unwrap();
    for time in 0..=APPENDS_MAX {
        writer.append(time, 0, LogStream::Stdout, b"").unwrap();
    }
    writer.finish(0).unwrap();
    let read = store.read_log(&key()).unwrap().read(0, 2 << 20).unwrap();
    assert_eq!(
        (read.records.len() as u64, read.ended),
        (APPENDS_MAX + 1, true)
    );
    store.remove_logs("run-1").unwrap();
    assert_eq!(list_all(&*site.memory, "").unwrap(), []);
}

#[test]
fn a_put_stays_on_the_backend_that_it_began_on() {
    let (old, new) = (Site::folder(), Site::account());
    let (store, local) = (old.member(), new.local());
    let replaced = std::sync::OnceLock::new();
    let stored = store.put_filled(9, &|_, buffer| {
        buffer.fill(1);
        let old = store.clone().replace_backend(new.backend.clone(), &local)?;
        assert!(replaced.get_or_init(|| old).is_in_use());
        Ok(())
    });
    let blob = stored.unwrap().blob;
    assert!(!replaced.get().unwrap().is_in_use());
    old.member().verify(blob).unwrap();
    assert!(!store.has(blob));
    assert_eq!(store.root(), local.folder);
}

#[test]
fn a_store_in_use_is_mirrored_copied_and_switched() {
    let (old, new) = (Site::folder(), Site::account());
    let store = old.member();
    let trashed = store.put_bytes(b"trashed").unwrap().blob;
    let later = SystemTime::now() + Duration::from_secs(60);
    store
        .collect([].into_iter(), later, Duration::ZERO)
        .unwrap();
    let before = store.put_bytes(b"before").unwrap().blob;
    let log = incompressible_bytes("log", 4 << 20);
    store.append_log(&key(), 0, &log[..1 << 20]).unwrap();
    let idle = SegmentKey {
        attempt: 2,
        ..key()
    };
    store.append_log(&idle, 0, &log).unwrap();
    store.revoke(before, "poisoned").unwrap();

    let mirror = MirrorBackend::new(old.backend.clone(), new.backend.clone());
    store
        .replace_backend(Arc::new(mirror), &new.local())
        .unwrap();
    new.memory.fail_with(Some(BackendErrorKind::Unreachable));
    assert!(store.put_bytes(b"during").is_err());
    new.memory.fail_with(None);
    let (from, to) = (&*old.backend, &*new.backend);
    store
        .append_log(&key(), 1 << 20, &log[1 << 20..2 << 20])
        .unwrap();
    for info in list_all(from, "").unwrap() {
        assert!(copy_object(from, to, &info.name).unwrap().is_some());
    }
    let during = store.put_bytes(b"during").unwrap().blob;
    store.append_log(&key(), 2 << 20, &log[2 << 20..]).unwrap();
    for info in list_all(from, "").unwrap() {
        assert!(same_object(from, to, &info.name).unwrap(), "{}", info.name);
    }

    store
        .replace_backend(new.backend.clone(), &new.local())
        .unwrap();
    assert!(store.is_revoked(before) && !store.has(trashed));
    for blob in [trashed, before, during] {
        store.verify(blob).unwrap();
    }
    let name = StoreObject::Manifest(before).name();
    from.put(&name, "torn".into(), WriteCondition::Always)
        .unwrap();
    assert!(matches!(
        copy_object(from, to, &name),
        Err(StoreError::Corrupt { .. })
    ));
    assert!(!same_object(from, to, &name).unwrap());
    assert_eq!(copy_object(from, to, "uploads/none").unwrap(), None);
}

#[test]
fn a_chunk_that_was_deleted_by_hand_is_stored_again_after_any_miss_or_collection() {
    let content = incompressible_bytes("deleted", CHUNK_BYTES);
    let chunk = Digest::of(&content);
    let notices: [fn(&ArtifactStore, Digest); 2] = [
        |store, chunk| assert!(store.chunk(chunk).is_err()),
        |store, _| {
            let stats = store.collect([].into_iter(), SystemTime::now(), Duration::from_secs(3600));
            assert_eq!(stats.unwrap(), CollectionStats::default());
        },
    ];
    for notice in notices {
        let site = Site::account();
        let writer = site.member();
        let blob = writer.put_bytes(&content).unwrap().blob;
        let name = StoreObject::Chunk(chunk).name();
        site.backend.delete(&[(name, None)]).unwrap();
        assert!(writer.has_chunk(chunk), "the writer remembers it");
        notice(&site.member(), chunk);
        assert_eq!(writer.put_bytes(&content).unwrap().new_chunks, 1);
        site.member().verify(blob).unwrap();
    }
}

#[test]
fn a_received_chunk_takes_one_request_also_if_the_account_has_it() {
    let site = Site::account();
    let (store, chunk) = (site.member(), StoreObject::Chunk(Digest::of(b"twice")));
    for requests in [1, 2] {
        let file = chunk::encode_chunk(b"twice").into();
        store.receive(&[(chunk, file)]).unwrap();
        assert_eq!(site.memory.requests(), requests);
    }
}

#[test]
fn blobs_that_are_read_together_keep_their_order_and_their_limits() {
    let site = Site::account();
    let (writer, reader) = (site.member(), site.member());
    let contents: Vec<Vec<u8>> = (1..50).map(|len| vec![1; len]).collect();
    let put = |bytes: &Vec<u8>| (writer.put_bytes(bytes).unwrap().blob, bytes.len() as u64);
    let mut blobs: Vec<(Digest, u64)> = contents.iter().map(put).collect();
    assert_eq!(reader.read_blobs(&blobs).unwrap(), contents);
    blobs[9].1 -= 1;
    let read = reader.read_blobs(&blobs);
    assert!(matches!(read, Err(StoreError::TooLarge { .. })));
}
