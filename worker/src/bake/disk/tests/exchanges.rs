//! A rebake of a large layer writes what changed, and gives the files of a disk built from nothing.

use std::cell::RefCell;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use oast_daemon::task::{run_holding, with_held_resources};
use oast_disk::layer::{LayerRecord, manifest};

use super::*;

const SECRET: &str = "a password that a later commit removes";

/// A tree of 20 MiB between the base and a small layer.
struct LargeTree {
    bench: Bench,
    disks: DiskCache,
    base: UnpackedLayer,
    top: UnpackedLayer,
    round: u64,
}

impl LargeTree {
    fn new() -> LargeTree {
        let bench = Bench::new();
        for number in 0..200 {
            let text = format!("file {number:04}\n").repeat(10_500);
            bench.write(
                &format!("tree/srv/{}/{number}", number % 5),
                text.as_bytes(),
            );
        }
        let top = bench.layer("top", "top", &[("srv/1/1", "replaced\n")]);
        LargeTree {
            disks: bench.disks("disks", u64::MAX),
            base: bench.base(),
            top,
            bench,
            round: 0,
        }
    }

    fn path(&self, name: &str) -> Utf8PathBuf {
        self.bench.root.join("tree/srv").join(name)
    }

    fn write(&self, name: &str, text: &str) {
        self.bench
            .write(&format!("tree/srv/{name}"), text.as_bytes());
    }

    /// Stores the tree as it is now. One unchanged file has a new date.
    fn commit(&mut self) -> (DiskInputs, LayerRecord) {
        self.round += 1;
        let date = UNIX_EPOCH + Duration::from_secs(1_700_000_000 + self.round);
        File::open(self.path("2/2"))
            .unwrap()
            .set_modified(date)
            .unwrap();
        let options = PackOptions {
            key: Digest::of(&self.round.to_le_bytes()),
            parent: Some(self.base.key),
            host_base: rustix::process::geteuid().as_raw(),
            since: None,
        };
        let (store, root) = (&self.bench.store, self.bench.root.join("tree"));
        let (record, index) = pack(store, &root, &options).unwrap();
        let layer = UnpackedLayer {
            key: record.key,
            content: record.content(),
            index: index.into(),
            root,
            held: None,
        };
        let mut chain = self.bench.chain(vec![self.base.clone(), layer]);
        chain
            .layers
            .extend((!self.round.is_multiple_of(3)).then(|| self.top.clone()));
        chain.manifests = vec![manifest::store_record(store, &record).unwrap()];
        chain.exchange_scope = Some("a team".to_owned());
        chain.copied = vec![(1, record.data)];
        (chain, record)
    }

    /// Compares the chain's disk with a cold one. Returns whether a layer was exchanged.
    fn make(&self, chain: &DiskInputs) -> bool {
        let (log, store) = (RefCell::new(String::new()), &self.bench.store);
        let warm = self
            .disks
            .make(chain, &|line| log.borrow_mut().push_str(&line))
            .unwrap();
        let log = log.into_inner();
        assert!(!log.contains("writing all files"), "{log}");
        let empty = self.bench.disks(&format!("cold-{}", self.round), u64::MAX);
        let cold = empty.make(chain, &silent).unwrap();
        let (file, _pin) = self.disks.find_by_address(warm.disk).unwrap();
        assert_eq!(store.put_sparse_file(&file).unwrap().blob, warm.disk);
        assert_eq!(Digest::of(&fs::read(&file).unwrap()), warm.digest);
        assert_eq!(
            listing(&file),
            listing(&empty.find_by_address(cold.disk).unwrap().0)
        );
        let [warm_files, cold_files] = [&warm, &cold].map(|disk| {
            let bill = store.read_blob(disk.bills.spdx, u64::MAX).unwrap();
            serde_json::from_slice::<serde_json::Value>(&bill).unwrap()["files"].take()
        });
        assert!(
            warm_files.is_array() && warm_files == cold_files,
            "the SBOMs differ"
        );
        let search = Command::new("grep")
            .args(["-qF", SECRET, file.as_str()])
            .status();
        assert_eq!(search.unwrap().success(), self.path("keys").exists());
        let is_exchanged = log.contains("unchanged files");
        assert!(
            is_exchanged || warm.disk == cold.disk,
            "undoing an exchanged layer left something"
        );
        is_exchanged
    }
}

/// Each path below /srv with its metadata and checksum, as debugfs reads them.
fn listing(disk: &Utf8Path) -> String {
    let script = "/usr/sbin/debugfs -R 'rdump /srv .' \"$0\"; \
        find srv -type l -printf '%p %l\\n' -o -printf '%p %y %m %Ts\\n' -type f -exec cksum {} + | sort";
    let device = format!(
        "{disk}?offset={}",
        image::check_disk(disk).unwrap().root_start
    );
    let folder = tempfile::tempdir().unwrap();
    let output = Command::new("sh")
        .args(["-c", script, &device])
        .current_dir(&folder)
        .output();
    let text = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(text.contains("srv/2/2 f"), "{text}");
    text
}

#[test]
fn an_exchanged_layer_gives_the_files_of_a_cold_disk_and_no_old_content() {
    if !have_program("debugfs") {
        return;
    }
    let mut tree = LargeTree::new();
    let mut change = |is_exchanged: bool, edit: &dyn Fn(&LargeTree)| {
        edit(&tree);
        let (chain, _) = tree.commit();
        assert_eq!(tree.make(&chain), is_exchanged, "round {}", tree.round);
    };
    change(false, &|tree| {
        tree.write("keys/deep/<12> \"a\"", &SECRET.repeat(900));
        tree.write(
            "0/0",
            &format!("{}{}", "\0".repeat(9000), SECRET.repeat(900)),
        );
        symlink("0/0", tree.path("link")).unwrap();
    });
    change(true, &|tree| {
        fs::remove_dir_all(tree.path("keys")).unwrap();
        tree.write("0/0", "short");
    });
    change(true, &|tree| {
        tree.write("0/0", "SHORT");
        tree.write("page", "hides the base's");
        fs::rename(tree.path("3"), tree.path("three")).unwrap();
        fs::set_permissions(tree.path("4/4"), fs::Permissions::from_mode(0o700)).unwrap();
    });
    change(true, &|tree| {
        fs::remove_file(tree.path("link")).unwrap();
        tree.write("link", "a file");
        fs::remove_file(tree.path("0/5")).unwrap();
        symlink("0", tree.path("0/5")).unwrap();
    });
    change(false, &|tree| fs::remove_file(tree.path("page")).unwrap());
    change(false, &|tree| {
        fs::remove_file(tree.path("link")).unwrap();
        tree.write("link/inside", "a directory");
    });
    assert_eq!(tree.disks.lru.entries(CacheEntryKind::Disk).len(), 1);
    for (text, scope) in [("one", Some("another team")), ("two", None), ("six", None)] {
        tree.write("0/0", text);
        let chain = DiskInputs {
            exchange_scope: scope.map(str::to_owned),
            ..tree.commit().0
        };
        assert!(!tree.make(&chain));
    }
}

#[tokio::test]
async fn a_stopped_bake_exchanges_nothing_and_leaves_the_previous_disk() {
    if !have_program("debugfs") {
        return;
    }
    let mut tree = LargeTree::new();
    let (first, _) = tree.commit();
    let previous = tree.disks.make(&first, &silent).unwrap();
    tree.write("0/0", "changed");
    let (second, _) = tree.commit();
    let make = || tree.disks.make(&second, &silent);
    // Work that outlives its holder is stopped.
    let stopped = run_holding((), async { with_held_resources(make) }).await;
    assert!(matches!(stopped(), Err(MakeError::Stopped)));
    assert!(tree.disks.find_by_address(previous.disk).is_some());
}

#[test]
fn a_file_that_grows_changes_few_chunks_of_a_large_layer() {
    let mut tree = LargeTree::new();
    let (_, first) = tree.commit();
    tree.write("0/0", &"longer\n".repeat(15_001));
    let (_, second) = tree.commit();
    let store = &tree.bench.store;
    let [old, new] = [&first, &second].map(|record| store.manifest(record.data).unwrap());
    let changed = new
        .chunks()
        .iter()
        .filter(|chunk| !old.chunks().contains(chunk))
        .count();
    assert!(changed * 3 < new.chunks().len(), "{changed} chunks");
    // A revoked copy is recognized by this address, so the sections must never move.
    assert_eq!(first.data.short(), "3e885481e9da");

    let (unpacked, own) = (
        tree.bench.root.join("unpacked"),
        rustix::process::geteuid().as_raw(),
    );
    oast_disk::layer::unpack(store, &second, &unpacked, own)
        .unwrap()
        .place()
        .unwrap();
    let diff = Command::new("diff")
        .arg("-rq")
        .args([unpacked, tree.bench.root.join("tree")])
        .status();
    assert!(diff.unwrap().success());
}
