mod transfers;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;

use super::*;
use crate::logs::LogStream;
use crate::remote::{NoteAct, NoteOutcome, RemoteStoreError, SegmentKey};
use crate::{NearbyCaches, StoreObject};

/// The farm's folder, reached without a network.
#[derive(Debug)]
struct Farm {
    store: ArtifactStore,
    silent: AtomicBool,
    /// Calls until it falls silent.
    answers: AtomicUsize,
    calls: Mutex<Vec<String>>,
    nearby: Option<Box<dyn NearbyCaches>>,
}

impl Farm {
    fn new(store: ArtifactStore) -> Farm {
        Farm {
            store,
            silent: AtomicBool::new(false),
            answers: AtomicUsize::new(usize::MAX),
            calls: Mutex::default(),
            nearby: None,
        }
    }

    fn hear(&self, call: String) -> Result<(), RemoteStoreError> {
        self.calls.lock().unwrap().push(call);
        let (relaxed, one_less) = (Ordering::Relaxed, |left: usize| left.checked_sub(1));
        let is_spent = self.answers.try_update(relaxed, relaxed, one_less).is_err();
        match is_spent || self.silent.load(relaxed) {
            true => Err(RemoteStoreError("nobody is there".to_owned())),
            false => Ok(()),
        }
    }

    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }
}

fn refused(err: &dyn std::error::Error) -> RemoteStoreError {
    RemoteStoreError(err.to_string())
}

impl RemoteStore for Farm {
    fn look(&self, blob: Digest) -> Result<RemoteBlobStatus, RemoteStoreError> {
        self.hear("look".to_owned())?;
        Ok(RemoteBlobStatus {
            stored: self.store.has(blob),
            revoked: self.store.is_revoked(blob),
        })
    }

    fn missing(&self, chunks: &[Digest]) -> Result<Vec<Digest>, RemoteStoreError> {
        self.hear(format!("missing {}", chunks.len()))?;
        Ok(self.store.missing(chunks))
    }

    fn fetch(
        &self,
        objects: &[StoreObject],
    ) -> Result<Vec<(StoreObject, Bytes)>, RemoteStoreError> {
        self.hear(format!("fetch {}", objects.len()))?;
        let files = objects.iter().filter_map(|object| {
            let file = self.store.file(*object).unwrap()?;
            Some((*object, file))
        });
        Ok(files.collect())
    }

    fn store(&self, objects: Vec<(StoreObject, Bytes)>) -> Result<(), RemoteStoreError> {
        self.hear(format!("store {}", objects.len()))?;
        self.store.receive(&objects).map_err(|err| refused(&err))
    }

    fn nearby(&self) -> Option<&dyn NearbyCaches> {
        self.nearby.as_deref()
    }

    fn append(&self, log: &SegmentKey, at: u64, bytes: Bytes) -> Result<u64, RemoteStoreError> {
        self.hear(format!("append {at}"))?;
        let appended = self.store.append_log(log, at, &bytes);
        appended.map_err(|err| refused(&err))
    }

    fn note(&self, subject: &str, act: NoteAct) -> Result<NoteOutcome, RemoteStoreError> {
        self.store.note(subject, act).map_err(|err| refused(&err))
    }
}

struct Ground {
    _folder: tempfile::TempDir,
    root: Utf8PathBuf,
    farm: Arc<Farm>,
}

impl Ground {
    fn new() -> Ground {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        let farm = Farm::new(ArtifactStore::open(&root.join("farm")).unwrap());
        Ground {
            _folder: folder,
            root,
            farm: Arc::new(farm),
        }
    }

    fn cache(&self, name: &str) -> ArtifactStore {
        ArtifactStore::open_cache(&self.root.join(name), self.farm.clone()).unwrap()
    }
}

fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    getrandom::fill(&mut noise).unwrap();
    noise
}

#[test]
fn what_one_machine_stores_another_reads() {
    let ground = Ground::new();
    let (one, two) = (ground.cache("one"), ground.cache("two"));
    let content = noise(9 << 20);
    let stored = one.put_bytes(&content).unwrap();
    ground.farm.store.verify(stored.blob).unwrap();
    ground.farm.calls();

    assert!(two.has(stored.blob));
    assert_eq!(two.read_blob(stored.blob, 1 << 30).unwrap(), content);
    let calls = ground.farm.calls();
    assert!(
        calls.len() == 5,
        "one look, the manifest and three groups of chunks: {calls:?}"
    );
    // The second time nobody is asked, whether anybody is there or not.
    ground.farm.silent.store(true, Ordering::Relaxed);
    assert_eq!(two.read_blob(stored.blob, 1 << 30).unwrap(), content);
    assert_eq!(ground.farm.calls(), Vec::<String>::new());
}

#[test]
fn a_cache_notices_that_the_farm_has_collected_its_blob_and_stores_it_again() {
    let ground = Ground::new();
    let (cache, farm, content) = (ground.cache("one"), &ground.farm.store, noise(2 << 20));
    let kept = cache.put_bytes(b"kept").unwrap().blob;
    let blob = cache.put_bytes(&content).unwrap().blob;
    assert!(cache.has_in_farm(&[kept, blob]));
    let later = SystemTime::now() + Duration::from_secs(60);
    farm.collect([kept].into_iter(), later, Duration::ZERO)
        .unwrap();
    assert!(
        !cache.try_status(blob).unwrap().stored,
        "it is in the trash"
    );
    farm.purge([kept].into_iter(), later, None).unwrap();
    assert!(cache.has_in_farm(&[kept]) && !cache.has_in_farm(&[kept, blob]));
    cache.put_bytes(&content).unwrap();
    farm.verify(blob).unwrap();

    // Without an answer, the cache's own manifests count.
    ground.farm.silent.store(true, Ordering::Relaxed);
    assert!(cache.has_in_farm(&[blob]) && !cache.has_in_farm(&[Digest::of(b"other")]));
}

#[test]
fn the_files_of_a_tree_reach_the_farm_with_its_list() {
    let ground = Ground::new();
    let contents = [("small", noise(100)), ("large", noise(3 << 20))];
    let files = contents.iter().map(|(path, bytes)| crate::SourceFile {
        path: (*path).to_owned(),
        source: crate::FileSource::Bytes {
            bytes: bytes.clone(),
            executable: false,
        },
    });
    let stored = ground.cache("one").put_files(files.collect()).unwrap();
    let other = ground.cache("two");
    let tree = other.tree(stored.blob).unwrap();
    for (path, bytes) in contents {
        assert!(other.read_file(&tree, path, 4 << 20).unwrap() == bytes);
    }
}

#[test]
fn only_chunks_that_the_farm_lacks_are_sent() {
    let ground = Ground::new();
    let cache = ground.cache("one");
    let mut content = noise(8 << 20);
    cache.put_bytes(&content).unwrap();
    content[5 << 20] ^= 1;
    ground.farm.calls();
    cache.put_bytes(&content).unwrap();
    assert_eq!(ground.farm.calls(), ["store 2"]);
    // A new process asks first.
    content[6 << 20] ^= 1;
    ground.cache("one").put_bytes(&content).unwrap();
    assert_eq!(ground.farm.calls(), ["missing 8", "store 1", "store 1"]);
    // A small blob takes one call.
    cache.put_bytes(b"a record").unwrap();
    assert_eq!(ground.farm.calls(), ["store 2"]);
}

#[test]
fn nothing_is_stored_while_the_farm_is_silent() {
    let ground = Ground::new();
    let cache = ground.cache("one");
    ground.farm.silent.store(true, Ordering::Relaxed);
    let err = cache.put_bytes(b"a record").unwrap_err();
    assert!(matches!(err, StoreError::Upstream { .. }), "{err}");
    ground.farm.silent.store(false, Ordering::Relaxed);
    let blob = cache.put_bytes(b"a record").unwrap().blob;
    assert_eq!(ground.farm.store.read_blob(blob, 100).unwrap(), b"a record");
}

#[test]
fn a_damaged_copy_is_fetched_again() {
    let ground = Ground::new();
    let cache = ground.cache("one");
    let stored = cache.put_bytes(&[7; 5000]).unwrap();
    let chunk = cache.manifest(stored.blob).unwrap().chunks()[0].unwrap();
    for object in [
        StoreObject::Chunk(chunk),
        StoreObject::Manifest(stored.blob),
    ] {
        fs::write(cache.object_path(object), b"torn").unwrap();
    }
    assert_eq!(cache.read_blob(stored.blob, 5000).unwrap(), [7; 5000]);
    // What is damaged at the farm's as well is named.
    for store in [&cache, &ground.farm.store] {
        fs::write(store.object_path(StoreObject::Chunk(chunk)), b"torn").unwrap();
    }
    let err = cache.read_blob(stored.blob, 5000).unwrap_err();
    assert!(matches!(err, StoreError::Corrupt { .. }), "{err}");
}

#[test]
fn the_farm_refuses_what_is_damaged_or_comes_too_early() {
    let ground = Ground::new();
    let other = ArtifactStore::open(&ground.root.join("other")).unwrap();
    let blob = other.put_bytes(&[3; 900]).unwrap().blob;
    let chunk = other.manifest(blob).unwrap().chunks()[0].unwrap();
    let farm = &ground.farm.store;
    let file = |object| (object, other.file(object).unwrap().unwrap());
    let early = farm
        .receive(&[file(StoreObject::Manifest(blob))])
        .unwrap_err();
    assert!(
        early.to_string().contains("has not been received yet"),
        "{early}"
    );
    let foreign = (
        StoreObject::Chunk(Digest::of(b"x")),
        file(StoreObject::Chunk(chunk)).1,
    );
    assert!(farm.receive(&[foreign]).is_err());
    assert!(!farm.has(blob) && !farm.has_chunk(Digest::of(b"x")));
    farm.receive(&[
        file(StoreObject::Chunk(chunk)),
        file(StoreObject::Manifest(blob)),
    ])
    .unwrap();
    farm.verify(blob).unwrap();
}

#[test]
fn a_revoked_blob_is_known_everywhere() {
    let ground = Ground::new();
    let cache = ground.cache("one");
    let blob = cache.put_bytes(b"a layer").unwrap().blob;
    assert!(!cache.is_revoked(blob));
    ground.farm.store.revoke(blob, "it has a hole").unwrap();
    assert!(cache.is_revoked(blob));
}

#[test]
fn a_log_is_uploaded_as_it_grows_and_removed_locally_when_finished() {
    let ground = Ground::new();
    let cache = ground.cache("one");
    let key = SegmentKey {
        run: "r-1".to_owned(),
        task: "t-2".to_owned(),
        attempt: 3,
    };
    let mut log = cache.write_log(&key).unwrap();
    let mut uploader = cache.log_uploader(&key).unwrap().unwrap();
    let lines = || {
        let reader = ground.farm.store.read_log(&key).unwrap();
        reader.read(0, 1 << 20).unwrap()
    };
    log.append(1, 0, LogStream::Stdout, b"first").unwrap();
    uploader.upload().unwrap();
    assert_eq!(lines().records.len(), 1);
    log.append(2, 0, LogStream::Stdout, b"second").unwrap();
    ground.farm.silent.store(true, Ordering::Relaxed);
    uploader.upload().unwrap_err();
    ground.farm.silent.store(false, Ordering::Relaxed);
    log.finish(3).unwrap();
    uploader.finish().unwrap();
    let read = lines();
    assert!(read.ended && read.records.len() == 2, "{read:?}");
    assert!(!cache.root().join(LOGS).join("r-1").exists());
    assert!(ground.farm.store.log_uploader(&key).unwrap().is_none());
}

#[test]
fn trimming_evicts_the_least_recently_used_chunks() {
    let ground = Ground::new();
    let cache = ground.cache("one");
    let content = noise(3 << 20);
    let blob = cache.put_bytes(&content).unwrap().blob;
    let chunks: Vec<Digest> =
        distinct_digests(cache.manifest(blob).unwrap().chunks().iter().flatten());
    let now = SystemTime::now();
    let hours = |hours: u64| now - Duration::from_secs(hours * 3600);
    for (age, chunk) in [5, 9, 0].into_iter().zip(&chunks) {
        let file = fs::File::open(cache.object_path(StoreObject::Chunk(*chunk))).unwrap();
        let times = fs::FileTimes::new();
        let times = times.set_accessed(hours(age)).set_modified(hours(age));
        file.set_times(times).unwrap();
    }
    assert_eq!(cache.trim(5 << 20, now).unwrap().files, 0);
    assert_eq!(cache.trim(5 << 19, now).unwrap().files, 1);
    assert_eq!(cache.missing(&chunks), [chunks[1]]);
    // The youngest may belong to a put that is not over.
    assert_eq!(cache.trim(0, now).unwrap().files, 1);
    assert_eq!(cache.read_blob(blob, 1 << 30).unwrap(), content);
    // The farm's own folder is none's cache.
    assert_eq!(ground.farm.store.trim(0, now).unwrap().files, 0);
}

#[test]
fn an_unused_manifest_is_evicted_and_fetched_again() {
    let ground = Ground::new();
    let cache = ground.cache("one");
    let blob = cache.put_bytes(b"content").unwrap().blob;
    let later = SystemTime::now() + 2 * SETTLED_AFTER;
    assert_eq!(cache.trim(0, later).unwrap().files, 2);
    assert!(!cache.object_path(StoreObject::Manifest(blob)).exists());
    assert_eq!(cache.read_blob(blob, 100).unwrap(), b"content");
}
