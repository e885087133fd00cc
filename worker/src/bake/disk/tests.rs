mod exchanges;
mod imported;
mod rebakes;

use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::testing::have_program;
use oast_disk::image::BootLoader;
use oast_disk::image::testing::{FAKE_BUSYBOX, fake_stub};
use oast_disk::layer::{PackOptions, pack};
use oast_disk_format::inspect::disk::DiskSource;

use super::*;

struct Bench {
    _folder: tempfile::TempDir,
    root: Utf8PathBuf,
    store: ArtifactStore,
}

impl Bench {
    fn new() -> Bench {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        let store = ArtifactStore::open(&root.join("store")).unwrap();
        Bench {
            _folder: folder,
            root,
            store,
        }
    }

    fn write(&self, path: &str, content: &[u8]) -> Utf8PathBuf {
        let path = self.root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        path
    }

    /// A layer of one key with this content.
    fn layer(&self, key: &str, name: &str, files: &[(&str, &str)]) -> UnpackedLayer {
        for (path, text) in files {
            self.write(&format!("{name}/{path}"), text.as_bytes());
        }
        let root = self.root.join(name);
        let options = PackOptions {
            key: Digest::of(key.as_bytes()),
            parent: None,
            host_base: rustix::process::geteuid().as_raw(),
            since: Some(std::time::UNIX_EPOCH),
        };
        let (record, index) = pack(&self.store, &root, &options).unwrap();
        UnpackedLayer {
            key: record.key,
            content: record.content(),
            index: index.into(),
            root,
            held: None,
        }
    }

    fn base(&self) -> UnpackedLayer {
        let modules = "usr/lib/modules/6.1.0-9";
        let builtin = format!("{modules}/modules.builtin");
        let dep = format!("{modules}/modules.dep");
        self.layer(
            "base",
            "base",
            &[
                ("boot/vmlinuz-6.1.0-9", "kernel"),
                (&builtin, "kernel/fs/ext4/ext4.ko\n"),
                (&dep, ""),
                ("srv/page", "one\n"),
            ],
        )
    }

    fn chain(&self, layers: Vec<UnpackedLayer>) -> DiskInputs {
        DiskInputs {
            anchor: 1,
            layers,
            size: Some(136 << 20),
            boot: BootOrigin::Made(BootTools {
                loader: BootLoader::Unified(self.write("stub", &fake_stub())),
                busybox: self.write("busybox", FAKE_BUSYBOX.as_bytes()),
            }),
            settings: Default::default(),
            hostname: "web".to_owned(),
            base: "debian-12".to_owned(),
            arch: Arch::Amd64,
            copied: Vec::new(),
            manifests: Vec::new(),
            ends_with_dates: false,
            created: Timestamp::default(),
            is_pull_request: false,
            exchange_scope: None,
        }
    }

    fn disks(&self, name: &str, limit: u64) -> DiskCache {
        let lru = LruCache::new(limit, 0, &MetricsRegistry::new());
        DiskCache::open(self.root.join(name), self.store.clone(), lru).unwrap()
    }
}

fn silent(_: String) {}

/// Each chain's disk from a cache full of other disks is that from an empty one, and no two chains
/// share one.
#[test]
fn a_disk_depends_only_on_its_layers_and_not_on_the_cache() {
    if !have_program("debugfs") {
        return;
    }
    let bench = Bench::new();
    let base = bench.base();
    let app = bench.layer("app", "app", &[("srv/page", "two\n")]);
    // The same step, run again, may leave something else.
    let again = bench.layer("app", "again", &[("srv/page", "2026-11-23\n")]);
    let plain = bench.chain(vec![base.clone(), app.clone()]);
    let mut busybox = plain.clone();
    busybox.boot = BootOrigin::Made(BootTools {
        loader: BootLoader::Unified(bench.write("stub", &fake_stub())),
        busybox: bench.write("other-busybox", format!("{FAKE_BUSYBOX}true").as_bytes()),
    });
    let chains = [
        ("as it is", plain.clone()),
        (
            "another name",
            DiskInputs {
                hostname: "api".to_owned(),
                ..plain.clone()
            },
        ),
        (
            "a larger disk",
            DiskInputs {
                size: Some(140 << 20),
                ..plain.clone()
            },
        ),
        ("another program in the boot partition", busybox),
        (
            "other content under the same key",
            DiskInputs {
                layers: vec![base.clone(), again],
                ..plain.clone()
            },
        ),
        ("without the application", bench.chain(vec![base])),
    ];
    let shared = bench.disks("shared", u64::MAX);
    let mut seen = BTreeMap::new();
    for (what, chain) in &chains {
        let made = shared.make(chain, &silent).unwrap();
        let alone = bench.disks(&format!("alone {what}"), u64::MAX);
        let afresh = alone.make(chain, &silent).unwrap();
        assert_eq!(made, afresh, "{what}: another cache made another disk");
        let before = seen.insert(made.digest, what);
        assert_eq!(before, None, "{what}: the same disk");
        assert_eq!(shared.make(chain, &silent).unwrap(), made, "{what}: known");
    }
    // Where the making from nothing begins does not show either.
    let anchored = DiskInputs { anchor: 2, ..plain };
    let alone = bench.disks("anchored", u64::MAX);
    let made = alone.make(&anchored, &silent).unwrap();
    assert_eq!(seen.get(&made.digest), Some(&&"as it is"));
}

/// Of an image that was baked elsewhere there is only a disk.
#[test]
fn the_sbom_of_a_disk_matches_the_sbom_of_its_layers() {
    if !have_program("debugfs") {
        return;
    }
    let bench = Bench::new();
    let status = "Package: base-files\nStatus: install ok installed\nArchitecture: amd64\nVersion: 12.4\n\n\
        Package: libssl3\nStatus: install ok installed\nArchitecture: amd64\nSource: openssl\nVersion: 3.0.11\n";
    let files = [
        ("etc/issue", "Debian\n"),
        ("usr/lib/os-release", "ID=debian\nVERSION_ID=\"12\"\n"),
        ("var/lib/dpkg/status", status),
        ("srv/six-1.16.egg-info", "Name: six\nVersion: 1.16\n"),
    ];
    let chain = bench.chain(vec![bench.base(), bench.layer("system", "system", &files)]);
    let made = bench.disks("disks", u64::MAX).make(&chain, &silent);
    let made = made.unwrap();
    let path = bench.root.join("disk.raw");
    let mut disk = File::create_new(&path).unwrap();
    io::copy(&mut bench.store.open_blob(made.disk).unwrap(), &mut disk).unwrap();
    let about = |disk: &str| sbom::SbomSubject {
        image: "web".to_owned(),
        disk: disk.to_owned(),
        base: chain.base.clone(),
        arch: chain.arch,
        created: chain.created,
    };
    let far: DiskSource = Arc::new(File::open(&path).unwrap());
    let found = sbom::of_disk(
        &bench.store,
        &far,
        made.size,
        about(&made.digest.to_string()),
    );
    let found = found.unwrap();
    assert_eq!((found.count, found.packages), (3, made.packages));
    assert_eq!(
        found.bills, made.bills,
        "the same documents, to the last byte"
    );
    let later = DiskInputs {
        created: Timestamp::from_millis(86_400_000),
        ..chain.clone()
    };
    let again = bench
        .disks("disks", u64::MAX)
        .make(&later, &silent)
        .unwrap();
    assert_eq!(again.disk, made.disk);
    assert_ne!(
        again.bills, made.bills,
        "a cached disk gets the date of its layers"
    );
    let empty = File::create_new(bench.root.join("empty")).unwrap();
    empty.set_len(1 << 20).unwrap();
    let far: DiskSource = Arc::new(empty);
    let why = sbom::of_disk(&bench.store, &far, 1 << 20, about("")).unwrap_err();
    assert!(why.contains("no Linux root partition"), "{why}");
}

#[test]
fn many_images_stay_within_the_bound_and_a_disk_in_use_stays() {
    if !have_program("debugfs") {
        return;
    }
    let bench = Bench::new();
    let chain = bench.chain(vec![bench.base()]);
    let one = bench.disks("one", u64::MAX);
    one.make(&chain, &silent).unwrap();
    let size = one.lru.bytes();
    let limit = size * 5 / 2;
    let disks = bench.disks("disks", limit);
    let first = disks.make(&chain, &silent).unwrap();
    let (path, kept) = disks.find_by_address(first.disk).unwrap();
    for number in 0..6 {
        let other = DiskInputs {
            hostname: format!("web-{number}"),
            ..chain.clone()
        };
        let made = disks.make(&other, &silent).unwrap();
        assert!(disks.lru.bytes() <= limit, "{} bytes", disks.lru.bytes());
        assert!(
            disks.find_by_address(made.disk).is_some(),
            "the newest is here"
        );
        assert!(path.exists(), "somebody reads the first");
    }
    drop(kept);
    // A worker that restarts with a lower limit evicts immediately.
    drop(disks);
    let disks = bench.disks("disks", size * 3 / 2);
    let raw = |entry: &fs::DirEntry| {
        entry
            .path()
            .extension()
            .is_some_and(|ending| ending == "raw")
    };
    let entries = fs::read_dir(&disks.folder).unwrap().flatten();
    assert_eq!(entries.filter(raw).count(), 1);
    assert!(disks.find_by_address(first.disk).is_none());
    // What was removed is made again, the same.
    assert_eq!(disks.make(&chain, &silent).unwrap(), first);
}

/// A disk that others are made of is not checked, and may lack what it starts from. An image of the
/// very same layers is not that disk.
#[test]
fn an_intermediate_disk_is_not_reused_as_a_finished_image() {
    if !have_program("debugfs") {
        return;
    }
    let bench = Bench::new();
    let plain = bench.layer("plain", "plain", &[("srv/page", "one\n")]);
    let chain = bench.chain(vec![plain]);
    let disks = bench.disks("disks", u64::MAX);
    disks.prepare(&chain).unwrap();
    let made = disks.make(&chain, &silent);
    assert!(
        matches!(made, Err(MakeError::Disk(DiskError::NoKernel))),
        "{made:?}"
    );

    let chain = bench.chain(vec![bench.base()]);
    disks.prepare(&chain).unwrap();
    let path = disks.path(disks.keys(&chain).unwrap()[0]);
    let file = File::options().write(true).open(&path).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &[0xff; 512], 1 << 20).unwrap();
    let made = disks.make(&chain, &silent).unwrap();
    let alone = bench.disks("alone", u64::MAX);
    assert_eq!(alone.make(&chain, &silent).unwrap(), made);
}
