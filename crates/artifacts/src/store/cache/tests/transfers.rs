//! Round trips, resumed transfers, nearby caches, and leaving the members' folder.

use std::sync::{Barrier, OnceLock};

use super::*;
use crate::{CacheSecret, ChunkGrant, FileSource, SourceFile};

const LONG: Duration = Duration::from_secs(600);

fn count(calls: &[String], verb: &str) -> usize {
    let numbers = calls.iter().filter_map(|call| call.strip_prefix(verb));
    numbers.map(|n| n.trim().parse::<usize>().unwrap()).sum()
}

fn tree_of(bytes: &[u8]) -> Vec<SourceFile> {
    vec![SourceFile {
        path: "file".to_owned(),
        source: FileSource::Bytes {
            bytes: bytes.to_vec(),
            executable: false,
        },
    }]
}

#[test]
fn grouped_puts_are_uploaded_in_one_call_or_not_at_all() {
    let ground = Ground::new();
    let cache = ground.cache("one");
    let put_both = |store: &ArtifactStore| {
        let blobs = [store.put_bytes(b"data")?, store.put_bytes(b"index")?];
        assert_eq!(store.manifest(blobs[0].blob)?.len(), 4);
        Ok::<_, StoreError>(blobs.map(|stored| stored.blob))
    };
    let failed = cache.put_together(|store| Err::<(), _>(put_both(store).unwrap()));
    let blobs = failed.unwrap().unwrap_err();
    assert!(ground.farm.calls().is_empty() && !cache.has(blobs[0]));
    ground.farm.calls();
    cache.put_together(put_both).unwrap().unwrap();
    assert!(cache.are_whole_in_farm(&blobs).unwrap());
    assert_eq!(ground.farm.calls(), ["store 4", "missing 2"]);
}

#[test]
fn chunks_that_the_farm_has_deleted_since_are_sent_again() {
    let ground = Ground::new();
    let (cache, farm) = (ground.cache("one"), &ground.farm.store);
    let lose_chunks = || {
        fs::remove_dir_all(farm.root().join(CHUNKS)).unwrap();
        farm.create_layout().unwrap();
    };
    let content = noise(2 << 20);
    let blob = cache.put_bytes(&content).unwrap().blob;
    lose_chunks();
    assert!(!cache.are_whole_in_farm(&[blob]).unwrap());
    cache.put_bytes(&content).unwrap();
    farm.verify(blob).unwrap();

    // The farm does not check a tree's files.
    let tree = cache.put_files(tree_of(&content)).unwrap().blob;
    for chunk in cache.manifest(blob).unwrap().chunks().iter().flatten() {
        fs::remove_file(farm.object_path(StoreObject::Chunk(*chunk))).unwrap();
    }
    cache.put_files(tree_of(&content)).unwrap();
    let read = farm.read_file(&farm.tree(tree).unwrap(), "file", 2 << 20);
    assert!(read.unwrap() == content);
}

#[test]
fn a_broken_transfer_resumes_in_the_next_process() {
    let ground = Ground::new();
    let content = noise(10 << 20);
    // The question and one call pass.
    ground.farm.answers.store(2, Ordering::Relaxed);
    ground.cache("one").put_bytes(&content).unwrap_err();
    ground.farm.answers.store(usize::MAX, Ordering::Relaxed);
    ground.farm.calls();
    let blob = ground.cache("one").put_bytes(&content).unwrap().blob;
    assert!(count(&ground.farm.calls(), "store") <= 9 + 1);

    // The manifest and one call pass.
    ground.farm.answers.store(2, Ordering::Relaxed);
    ground.cache("two").prefetch(blob).unwrap_err();
    ground.farm.answers.store(usize::MAX, Ordering::Relaxed);
    ground.farm.calls();
    assert!(ground.cache("two").read_blob(blob, 10 << 20).unwrap() == content);
    assert!(count(&ground.farm.calls(), "fetch") <= 9);
}

#[test]
fn a_sequential_reader_fetches_ahead() {
    let ground = Ground::new();
    let blob = ground.farm.store.put_bytes(&noise(11 << 20)).unwrap().blob;
    let mut reader = ground.cache("one").open_blob(blob).unwrap();
    std::io::copy(&mut reader, &mut std::io::sink()).unwrap();
    let calls = ground.farm.calls();
    assert_eq!((calls.len(), count(&calls, "fetch")), (6, 12), "{calls:?}");
}

/// A neighbor that is said to hold every chunk, and is reached without a network.
#[derive(Debug, Default)]
struct Neighbor {
    holder: OnceLock<ArtifactStore>,
    /// Makes this cache the first to want every chunk, and holds it before it fetches them.
    first: Option<Arc<Barrier>>,
    /// Met by the first read.
    reading: Mutex<Option<Arc<Barrier>>>,
}

impl NearbyCaches for Neighbor {
    fn locate(&self, chunks: &[Digest]) -> Vec<ChunkGrant> {
        if let Some(meeting) = &self.first {
            meeting.wait();
            meeting.wait();
            return Vec::new();
        }
        let secret = CacheSecret::generate();
        let grant = |chunk: &Digest| ChunkGrant {
            chunk: *chunk,
            holder: ([127, 0, 0, 1], 1).into(),
            ticket: secret.ticket(*chunk),
            key: secret.key(*chunk),
        };
        chunks.iter().map(grant).collect()
    }

    fn read(&self, grant: &ChunkGrant, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes> {
        if let Some(meeting) = self.reading.lock().unwrap().take() {
            meeting.wait();
        }
        let file = self.holder.get()?.cached_chunk(grant.chunk, LONG);
        file.filter(|file| is_valid(file))
    }

    fn announce(&self, _: Vec<Digest>) {}
}

impl Ground {
    /// A cache with a neighbor, and its own view of the farm.
    fn cache_near(&self, name: &str, neighbor: Neighbor) -> (ArtifactStore, Arc<Farm>) {
        let farm = Arc::new(Farm {
            nearby: Some(Box::new(neighbor)),
            ..Farm::new(self.farm.store.clone())
        });
        let cache = ArtifactStore::open_cache(&self.root.join(name), farm.clone());
        (cache.unwrap(), farm)
    }
}

#[test]
fn only_what_a_neighbor_lacks_or_has_damaged_comes_from_the_farm() {
    let ground = Ground::new();
    let (holder, content) = (ground.cache("holder"), noise(6 << 20));
    let blob = holder.put_bytes(&content).unwrap().blob;
    let chunks = holder.cached_chunks().unwrap();
    let path = |place: usize| holder.object_path(StoreObject::Chunk(chunks[place]));
    fs::copy(path(2), path(0)).unwrap();
    fs::remove_file(path(1)).unwrap();
    ground.farm.calls();
    let neighbor = Neighbor {
        holder: holder.clone().into(),
        ..Neighbor::default()
    };
    let (cache, farm) = ground.cache_near("one", neighbor);
    assert!(cache.read_blob(blob, 6 << 20).unwrap() == content);
    assert_eq!(farm.calls(), ["fetch 1", "fetch 2"]);
    assert!(
        ground.farm.calls().is_empty(),
        "a holder fetches for nobody"
    );
    // The members' folder holds every team's chunks.
    assert_eq!(ground.farm.store.cached_chunk(chunks[2], LONG), None);
    assert!(ground.farm.store.cached_chunks().unwrap().is_empty());

    let (cache, _) = ground.cache_near("two", Neighbor::default());
    assert!(cache.read_blob(blob, 6 << 20).unwrap() == content);
}

#[test]
fn a_neighbor_waits_for_what_another_is_fetching() {
    let ground = Ground::new();
    let blob = ground.farm.store.put_bytes(&noise(6 << 20)).unwrap().blob;
    let meeting = Arc::new(Barrier::new(2));
    let alone = Neighbor {
        first: Some(meeting.clone()),
        ..Neighbor::default()
    };
    let (first, _) = ground.cache_near("first", alone);
    let neighbor = Neighbor {
        holder: first.clone().into(),
        reading: Some(meeting.clone()).into(),
        first: None,
    };
    let (second, farm) = ground.cache_near("second", neighbor);
    std::thread::scope(|scope| {
        scope.spawn(|| first.prefetch(blob).unwrap());
        meeting.wait();
        second.prefetch(blob).unwrap();
    });
    assert_eq!(farm.calls(), ["fetch 1"], "only the manifest");
    assert_eq!(second.cached_chunks().unwrap().len(), 6);
}

#[test]
fn a_store_leaves_the_folder_during_a_put_and_a_log() {
    let ground = Ground::new();
    let store = ArtifactStore::attach(ground.farm.store.root()).unwrap();
    let key = SegmentKey {
        run: "r-1".to_owned(),
        task: "t-2".to_owned(),
        attempt: 3,
    };
    let mut log = store.write_log(&key).unwrap();
    log.append(1, 0, LogStream::Stdout, b"before").unwrap();
    let left = OnceLock::new();
    let leave = || store.become_cache(&ground.root.join("cache"), ground.farm.clone());
    let begun = store.put_filled(5, &|_, buffer| {
        left.get_or_init(|| leave().unwrap());
        buffer.fill(7);
        Ok(())
    });
    let (begun, left) = (begun.unwrap().blob, left.get().unwrap());
    assert!(ground.farm.calls().is_empty() && left.is_in_use());

    log.move_to(&store).unwrap();
    assert!(!left.is_in_use());
    log.append(2, 0, LogStream::Stdout, b"after").unwrap();
    log.finish(3).unwrap();
    let read = || ground.farm.store.read_log(&key).unwrap().read(0, 1 << 20);
    assert_eq!(read().unwrap().records.len(), 1);
    store.log_uploader(&key).unwrap().unwrap().finish().unwrap();
    assert!(read().is_ok_and(|log| log.ended && log.records.len() == 2));
    store.put_bytes(b"later").unwrap();
    assert_eq!(ground.farm.calls(), ["append 0", "store 2"]);
    // Members refuse a blob that no report has named.
    ground.farm.silent.store(true, Ordering::Relaxed);
    assert_eq!(store.read_blob(begun, 5).unwrap(), [7; 5]);
}
