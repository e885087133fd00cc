//! Disks that other tools built, as bases.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, Digest};
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::testing::have_program;
use oast_disk::import::{BaseImport, ImportError, ImportedBase, TarLimits};
use oast_disk::layer::{BaseDisk, PackOptions, UnpackedLayer, pack};
use oast_disk::lru::LruCache;
use oast_disk_format::gpt::{self, GptPartition, Guid};
use oast_disk_format::inspect::disk::{DiskReader, PartitionTable};
use oast_disk_format::inspect::ext4::Ext4Reader;
use oast_model::pipeline::{Arch, FileFormat};
use tokio_util::sync::CancellationToken;

use crate::bake::disk::{BootOrigin, BuiltDisk, DiskCache, DiskInputs};

const LINUX: Guid = Guid::new(0x0fc6_3daf_8483_4772_8e79_3d69_d847_7de4);
const BIOS: Guid = Guid::new(0x2168_6148_6449_6e6f_744e_6565_6445_4649);
const MIB: u64 = 1 << 20;
const DISK: u64 = 80 * MIB;
/// Of the root, which lies behind the others though it is the first in the table.
const ROOT: (u64, u64) = (12 * MIB, 60 * MIB);
const NOISE: [(u64, u8); 3] = [(MIB, 0xb1), (4 * MIB, 0xe5), (5 * MIB + 77, 0x17)];

struct Place {
    _folder: tempfile::TempDir,
    root: Utf8PathBuf,
    store: ArtifactStore,
}

impl Place {
    fn new() -> Place {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        let store = ArtifactStore::open(&root.join("store")).unwrap();
        Place {
            _folder: folder,
            root,
            store,
        }
    }

    fn write(&self, path: &str, content: &str) {
        let path = self.root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// A file system of the folder `tree` in a part of the disk.
    fn format(&self, tree: &str, (start, len): (u64, u64), more: &[&str]) {
        let status = Command::new("/usr/sbin/mke2fs")
            .args([
                "-q",
                "-F",
                "-t",
                "ext4",
                "-d",
                self.root.join(tree).as_str(),
            ])
            .args(["-E", &format!("offset={start}")])
            .args(more)
            .arg(self.root.join("disk.raw"))
            .arg(format!("{}k", len / 1024))
            .status();
        assert!(status.unwrap().success());
    }

    fn blank(&self) -> File {
        let disk = File::options()
            .create(true)
            .truncate(true)
            .read(true)
            .write(true)
            .open(self.root.join("disk.raw"))
            .unwrap();
        disk.set_len(DISK).unwrap();
        disk
    }

    /// A disk as clouds have them: the first entry is the root and lies last, GRUB's core and the
    /// boot partition before it.
    fn cloud(&self) -> Utf8PathBuf {
        let disk = self.blank();
        let part = |kind, name, (start, len)| GptPartition {
            kind,
            id: Guid::derived(Digest::of(b"disk"), name),
            name,
            start,
            len,
        };
        let id = Guid::derived(Digest::of(b"disk"), "disk");
        let partitions = [
            part(LINUX, "root", ROOT),
            part(BIOS, "bios", (MIB, MIB)),
            part(gpt::TYPE_ESP, "esp", (2 * MIB, 8 * MIB)),
        ];
        gpt::write_tables(&disk, DISK, id, &partitions).unwrap();
        for (at, byte) in NOISE {
            disk.write_all_at(&[byte; 3000], at).unwrap();
        }
        self.write(
            "tree/etc/fstab",
            "UUID=x / ext4 defaults 0 1\nUUID=y /boot/efi vfat defaults 0 1\n",
        );
        self.write("tree/etc/os-release", "ID=debian\nVERSION_ID=\"12\"\n");
        self.write("tree/usr/bin/tool", "#!/bin/sh\n");
        self.write("tree/srv/page", "one\n");
        self.write("tree/boot/grub/grub.cfg", "linux /vmlinuz\n");
        fs::create_dir_all(self.root.join("tree/boot/efi")).unwrap();
        let _ = fs::hard_link(
            self.root.join("tree/srv/page"),
            self.root.join("tree/srv/same"),
        );
        self.write("tree/srv/large", &"0123456789".repeat(400_000));
        self.format("tree", ROOT, &["-L", "cloud"]);
        self.root.join("disk.raw")
    }

    fn import(&self, file: &Utf8Path) -> Result<ImportedBase, ImportError> {
        let _ = fs::remove_dir_all(self.root.join("scratch"));
        let _ = fs::remove_dir_all(self.root.join("root"));
        let import = BaseImport {
            format: FileFormat::Disk,
            file,
            architecture: "amd64",
            scratch: &self.root.join("scratch"),
            host_base: rustix::process::geteuid().as_raw(),
            limits: TarLimits::default(),
            cancel: &CancellationToken::new(),
        };
        import.run(&self.root.join("root"))
    }

    fn refused(&self, wanted: &str) {
        let err = self.import(&self.root.join("disk.raw")).unwrap_err();
        let text = oast_daemon::telemetry::error_chain(&err).to_string();
        assert!(err.is_user_error(), "{text}");
        assert!(text.contains(wanted), "{wanted:?} is not in {text:?}");
    }

    fn layer(&self, name: &str) -> UnpackedLayer {
        let root = self.root.join(name);
        let options = PackOptions {
            key: Digest::of(name.as_bytes()),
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

    /// The base's chain: its disk is in the store, its root is the lowest layer.
    fn chain(&self, file: &Utf8Path, above: &[&str]) -> DiskInputs {
        let imported = self.import(file).unwrap();
        let (raw, kept) = imported.disk.unwrap();
        let stored = self.store.put_sparse_file(&raw).unwrap();
        let mut layers = vec![self.layer("root")];
        layers.extend(above.iter().map(|name| self.layer(name)));
        DiskInputs {
            layers,
            anchor: 1,
            size: None,
            boot: BootOrigin::Kept(BaseDisk {
                blob: stored.blob,
                size: stored.len,
                kept,
            }),
            settings: Default::default(),
            hostname: "web".to_owned(),
            base: "disk".to_owned(),
            arch: Arch::Amd64,
            copied: Vec::new(),
            manifests: Vec::new(),
            ends_with_dates: false,
            created: oast_model::time::Timestamp::default(),
            is_pull_request: false,
            exchange_scope: None,
        }
    }

    fn make(&self, chain: &DiskInputs, name: &str) -> Result<(BuiltDisk, Utf8PathBuf), String> {
        let lru = LruCache::new(u64::MAX, 0, &MetricsRegistry::new());
        let disks = DiskCache::open(self.root.join(name), self.store.clone(), lru).unwrap();
        let made = disks.make(chain, &|_| ());
        let made = made.map_err(|err| oast_daemon::telemetry::error_chain(&err).to_string())?;
        let out = self.root.join(format!("{name}.raw"));
        let _ = fs::remove_file(&out);
        self.store.materialize(made.disk, &out).unwrap();
        Ok((made, out))
    }
}

fn text(disk: &Utf8Path, start: u64, len: u64, path: &str) -> Option<String> {
    let system = Ext4Reader::open(File::open(disk).unwrap(), start, len).unwrap();
    let inode = system.find(path).unwrap()?;
    let bytes = system.read(&inode, 1 << 20).unwrap();
    Some(String::from_utf8(bytes).unwrap())
}

#[test]
fn layers_change_the_root_of_a_disk_and_nothing_else_of_it() {
    if !have_program("mke2fs") || !have_program("debugfs") {
        return;
    }
    let place = Place::new();
    let raw = place.cloud();
    place.write("first/srv/page", "two\n");
    place.write("second/etc/motd", "hello\n");
    let mut chain = place.chain(&raw, &["first", "second"]);
    let root = &chain.layers[0].root;
    assert_eq!(fs::read_to_string(root.join("srv/same")).unwrap(), "one\n");
    assert_eq!(
        fs::metadata(root.join("srv/large")).unwrap().len(),
        4_000_000
    );
    assert!(
        chain.layers[0]
            .index
            .entries()
            .iter()
            .any(|entry| matches!(entry.node, oast_disk::layer::LayerNode::HardLink { .. })),
        "two names of one file stay so"
    );

    let (made, out) = place.make(&chain, "one-by-one").unwrap();
    assert_eq!(text(&out, ROOT.0, ROOT.1, "srv/page").unwrap(), "two\n");
    assert_eq!(text(&out, ROOT.0, ROOT.1, "srv/same").unwrap(), "one\n");
    assert_eq!(text(&out, ROOT.0, ROOT.1, "etc/motd").unwrap(), "hello\n");
    let (before, after) = (fs::read(&raw).unwrap(), fs::read(&out).unwrap());
    let (from, to) = (ROOT.0 as usize, (ROOT.0 + ROOT.1) as usize);
    assert!(before[..from] == after[..from] && before[to..] == after[to..]);

    chain.anchor = 3;
    let (at_once, _) = place.make(&chain, "at-once").unwrap();
    assert_eq!(at_once.digest, made.digest);

    chain.size = Some(DISK + 16 * MIB);
    let (longer, out) = place.make(&chain, "longer").unwrap();
    assert_eq!(longer.size, DISK + 16 * MIB);
    let disk = DiskReader::open(&out).unwrap();
    assert!(
        matches!(&disk.table, PartitionTable::Gpt { partitions, backup: None } if partitions.len() == 3),
        "{:?}",
        disk.table
    );

    // What a worker leaves that dies before the disk has its length is not taken for one that has
    // it.
    for entry in place.root.join("longer").read_dir_utf8().unwrap() {
        let path = entry.unwrap().into_path();
        match path.extension() {
            Some("raw") => File::options()
                .write(true)
                .open(&path)
                .unwrap()
                .set_len(DISK)
                .unwrap(),
            Some("json" | "tree") => fs::remove_file(&path).unwrap(),
            _ => {}
        }
    }
    assert_eq!(place.make(&chain, "longer").unwrap().0, longer);
}

#[test]
fn what_other_partitions_hold_is_not_changed_by_steps() {
    if !have_program("mke2fs") || !have_program("debugfs") {
        return;
    }
    let place = Place::new();
    let raw = place.cloud();
    place.write("loader/boot/efi/EFI/debian/grub.cfg", "x\n");
    place.write("kernel/boot/vmlinuz-7", "x\n");
    let chain = place.chain(&raw, &["loader"]);
    let err = place.make(&chain, "apart").unwrap_err();
    assert!(
        err.contains("/boot/efi/EFI is on a separate partition, mounted on /boot/efi"),
        "{err}"
    );
    place
        .make(&place.chain(&raw, &["kernel"]), "allowed")
        .unwrap();
    place.write("huge/srv/huge", &"noise and more of it".repeat(4 << 20));
    let err = place
        .make(&place.chain(&raw, &["huge"]), "full")
        .unwrap_err();
    assert!(err.contains("of the base disk (60 MiB) is full"), "{err}");
}

#[test]
fn the_root_partition_is_found_by_type_fstab_or_label_or_else_refused() {
    if !have_program("mke2fs") {
        return;
    }
    let place = Place::new();
    let (one, two) = ((MIB, 30 * MIB), (32 * MIB, 30 * MIB));
    place.write("tree/etc/os-release", "ID=one\n");
    place.write("other/etc/os-release", "ID=two\n");
    let id = |name| Guid::derived(Digest::of(b"x"), name);
    let table = |disk: &File, kinds: [Guid; 2]| {
        let part = |kind, name, (start, len)| GptPartition {
            kind,
            id: id(name),
            name,
            start,
            len,
        };
        let partitions = [part(kinds[0], "a", one), part(kinds[1], "b", two)];
        gpt::write_tables(disk, DISK, id("disk"), &partitions).unwrap();
    };
    let found = |place: &Place| {
        place.import(&place.root.join("disk.raw")).unwrap();
        fs::read_to_string(place.root.join("root/etc/os-release")).unwrap()
    };
    table(&place.blank(), [LINUX, gpt::TYPE_ROOT_X86_64]);
    place.format("tree", one, &[]);
    place.format("other", two, &[]);
    assert_eq!(found(&place), "ID=two\n");

    table(&place.blank(), [LINUX, LINUX]);
    place.format("tree", one, &[]);
    place.format("other", two, &[]);
    place.refused("several operating systems");

    place.format("other", two, &["-L", "cloudimg-rootfs"]);
    assert_eq!(found(&place), "ID=two\n");

    let uuid = "6d1f7a9e-0c55-4d0e-9d56-2f0d3b1c9a11";
    place.write(
        "tree/etc/fstab",
        &format!("UUID={uuid} / ext4 defaults 0 1\n"),
    );
    place.format("tree", one, &["-U", uuid]);
    assert_eq!(found(&place), "ID=one\n");

    // An old table, as BIOS machines have it.
    let disk = place.blank();
    let mut sector = [0; 512];
    sector[446 + 4] = 0x83;
    sector[446 + 8..446 + 12].copy_from_slice(&2048_u32.to_le_bytes());
    sector[446 + 12..446 + 16].copy_from_slice(&(60 * 2048_u32).to_le_bytes());
    sector[510..].copy_from_slice(&[0x55, 0xaa]);
    disk.write_all_at(&sector, 0).unwrap();
    place.format("tree", (MIB, 60 * MIB), &[]);
    assert_eq!(found(&place), "ID=one\n");
    let recovery = ["-w", "-R", "feature needs_recovery"];
    let device = format!("{}?offset={MIB}", place.root.join("disk.raw"));
    let said = Command::new("/usr/sbin/debugfs")
        .args(recovery)
        .arg(&device)
        .output();
    assert!(said.unwrap().status.success());
    assert_eq!(found(&place), "ID=one\n", "its journal is replayed first");
}

#[test]
fn a_disk_without_a_supported_root_is_refused_with_what_it_contains() {
    let place = Place::new();
    let cases: [(u64, &[u8], &str); 6] = [
        (0, b"LUKS\xba\xbe", "encrypted (LUKS)"),
        (512, b"LABELONE", "an LVM physical volume"),
        (0, b"XFSB", "a partition is xfs, but only ext4"),
        (0x1_0040, b"_BHRfS_M", "btrfs"),
        (3, b"NTFS    ", "contains Windows (NTFS)"),
        (
            0,
            b"nothing",
            "no partition has an ext4 file system with /etc",
        ),
    ];
    for (at, magic, wanted) in cases {
        let disk = place.blank();
        let id = |name| Guid::derived(Digest::of(b"x"), name);
        let only = GptPartition {
            kind: LINUX,
            id: id("a"),
            name: "a",
            start: MIB,
            len: 60 * MIB,
        };
        gpt::write_tables(&disk, DISK, id("disk"), &[only]).unwrap();
        disk.write_all_at(magic, MIB + at).unwrap();
        place.refused(wanted);
    }
    place.blank();
    place.refused("has no partition table");
}
