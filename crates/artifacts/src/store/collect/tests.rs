mod races;

use std::collections::BTreeMap;

use super::*;
use crate::{FileSource, SourceFile, find_addresses};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const MONTH: Duration = Duration::from_secs(30 * 24 * 60 * 60);

struct Bench {
    _folder: tempfile::TempDir,
    store: ArtifactStore,
    /// Files have the machine's time, so later is what calls are told.
    now: SystemTime,
}

impl Bench {
    fn new() -> Bench {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap().join("store");
        let store = ArtifactStore::open(&root).unwrap();
        Bench {
            _folder: folder,
            store,
            now: SystemTime::now(),
        }
    }

    fn collect(&self, named: &[Digest]) -> CollectionStats {
        let named = named.iter().copied();
        self.store.collect(named, self.now, MONTH).unwrap()
    }

    fn text(&self, text: &str) -> Digest {
        self.store.put_bytes(text.as_bytes()).unwrap().blob
    }

    fn has(&self, blob: Digest) -> bool {
        self.store.read_blob(blob, 1 << 30).is_ok()
    }
}

#[test]
fn addresses_are_found_in_json_and_messagepack() {
    let (one, two) = (Digest::of(b"1"), Digest::of(b"2"));
    let json = format!("{{\"disk\":\"{one}\",\"sha256\":\"ab12\",\"all\":[\"{two}\",\"{one}\"]}}");
    assert_eq!(
        find_addresses(json.as_bytes()).collect::<Vec<_>>(),
        [one, two, one]
    );
    // In a MessagePack array the number 48 behind it is the digit 0.
    let mut packed = vec![0x92, 0xd9, 64];
    packed.extend(one.to_string().into_bytes());
    packed.push(48);
    assert_eq!(find_addresses(&packed).collect::<Vec<_>>(), [one]);
    assert_eq!(find_addresses(&packed[..60]).count(), 0);
}

#[test]
fn referenced_blobs_are_kept_with_everything_that_they_reference() {
    let mut bench = Bench::new();
    let file = |path: &str, size: usize| SourceFile {
        path: path.to_owned(),
        source: FileSource::Bytes {
            bytes: path.bytes().cycle().take(size).collect(),
            executable: false,
        },
    };
    let files = vec![file("small", 10), file("large", 3 << 20)];
    let tree = bench.store.put_files(files).unwrap().blob;
    let data = bench.text("the layer's data");
    let below = bench.text(&format!("{{\"data\":\"{data}\"}}"));
    let layer = bench.text(&format!("{{\"below\":\"{below}\"}}"));
    let unneeded = bench.text("nobody's");
    assert_eq!(
        bench.collect(&[]),
        CollectionStats::default(),
        "all is young"
    );

    bench.now += MONTH + DAY;
    let collected = bench.collect(&[tree, layer]);
    assert_eq!(collected.moved.files, 2, "a manifest and a chunk");
    assert!(!bench.store.has(unneeded));
    bench.now += 4 * DAY;
    assert_eq!(bench.collect(&[tree, layer]).removed.files, 2);
    assert!(!bench.has(unneeded));
    for blob in [layer, below, data] {
        assert!(bench.has(blob));
    }
    let list = bench.store.tree(tree).unwrap();
    for path in ["small", "large"] {
        assert!(bench.store.read_file(&list, path, 1 << 30).is_ok());
    }
}

#[test]
fn a_blob_that_is_needed_again_is_restored_from_the_trash() {
    let mut bench = Bench::new();
    let [read, named, stored] = ["read", "named", "stored"].map(|text| bench.text(text));
    bench.now += MONTH + DAY;
    assert_eq!(bench.collect(&[]).moved.files, 6);
    assert!(bench.has(read) && bench.store.has(read));
    assert_eq!(bench.text("stored"), stored);
    // A record of a bake that began before names it only now.
    bench.collect(&[named, read]);
    assert!(bench.store.has(named));
    bench.now += 4 * DAY;
    bench.collect(&[named, read, stored]);
    for blob in [read, named, stored] {
        assert!(bench.has(blob));
    }
}

/// Whatever is stored, named, forgotten and stored again in any order: what is named can always be
/// read.
#[test]
fn no_referenced_blob_is_lost_under_random_operations() {
    let mut bench = Bench::new();
    let mut state = 7_u64;
    let mut roll = |sides: u64| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (state >> 33) % sides
    };
    let mut named: BTreeMap<u64, Digest> = BTreeMap::new();
    for _ in 0..600 {
        let number = roll(40);
        match roll(10) {
            0..4 => {
                // Many share chunks, and half of them lead to others.
                let other = named.values().next().copied();
                let other = other.filter(|_| number % 2 == 0);
                let text = format!("{{\"{}\":\"{other:?}\"}}", number % 13);
                let text = other.map_or(text, |other| format!("{{\"{number}\":\"{other}\"}}"));
                named.insert(number, bench.text(&text));
            }
            4..7 => drop(named.remove(&number)),
            _ => {
                let roots: Vec<Digest> = named.values().copied().collect();
                bench.collect(&roots);
                bench.now += DAY * u32::try_from(roll(40)).unwrap();
            }
        }
        for blob in named.values() {
            let text = bench.store.read_blob(*blob, 1 << 20).expect("it is named");
            for inner in find_addresses(&text) {
                assert!(bench.has(inner), "a named text names it");
            }
        }
    }
}

#[test]
fn a_purge_deletes_the_trash_except_what_is_needed_again_or_may_be_in_use() {
    let folder = tempfile::tempdir().unwrap();
    let store = ArtifactStore::open(Utf8Path::from_path(folder.path()).unwrap()).unwrap();
    let put = |text: &str| store.put_bytes(text.as_bytes()).unwrap().blob;
    let (reported, garbage) = (put("reported meanwhile"), put("garbage"));
    let began = SystemTime::now();
    let later = began + Duration::from_secs(60);
    let collected = store.collect([].into_iter(), later, Duration::ZERO);
    assert_eq!(collected.unwrap().moved.files, 4);

    let purge = |busy_since| store.purge([reported].into_iter(), later, busy_since);
    let busy = purge(Some(began - Duration::from_secs(60))).unwrap();
    assert_eq!((busy.removed.files, busy.deferred.files), (0, 2));
    let after = purge(Some(later)).unwrap();
    assert_eq!((after.removed.files, after.deferred.files), (2, 0));
    assert!(store.read_blob(reported, 99).is_ok());
    assert!(store.read_blob(garbage, 99).is_err());
}
