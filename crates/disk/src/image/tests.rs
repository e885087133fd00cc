use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::process::Command;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, Digest};
use oast_daemon::testing::have_program;
use rustix::fs::{CWD, FileType, Mode, XattrFlags, lsetxattr, mknodat};

use super::testing::fake_stub;
use super::*;
use crate::layer::{PackOptions, UnpackedLayer, pack};
use crate::sparse_copy::copy_with_holes;

pub(crate) struct Fixture {
    _folder: tempfile::TempDir,
    pub root: Utf8PathBuf,
    store: ArtifactStore,
}

impl Fixture {
    pub fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        let store = ArtifactStore::open(&root.join("artifacts")).unwrap();
        Self {
            _folder: folder,
            root,
            store,
        }
    }

    pub fn layer(&self, name: &str) -> UnpackedLayer {
        let folder = self.root.join(name);
        let options = PackOptions {
            key: Digest::of(name.as_bytes()),
            parent: None,
            host_base: rustix::process::geteuid().as_raw(),
            since: Some(std::time::UNIX_EPOCH),
        };
        let (record, index) = pack(&self.store, &folder, &options).unwrap();
        UnpackedLayer {
            key: record.key,
            content: record.content(),
            index: index.into(),
            root: folder,
            held: None,
        }
    }

    pub fn write(&self, path: &str, content: impl AsRef<[u8]>) -> Utf8PathBuf {
        let path = self.root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        path
    }

    /// A root tree with a kernel in name only.
    pub fn base(&self) -> UnpackedLayer {
        self.write("base/boot/vmlinuz-6.1.0-9", b"old kernel");
        self.write("base/boot/vmlinuz-6.1.0-10", vec![7; 5000]);
        let modules = "base/usr/lib/modules/6.1.0-10";
        self.write(
            &format!("{modules}/modules.builtin"),
            "kernel/fs/ext4/ext4.ko\n",
        );
        self.write(&format!("{modules}/modules.dep"), "kernel/virtio_blk.ko:\n");
        self.write(&format!("{modules}/kernel/virtio_blk.ko"), "module");
        self.write("base/etc/hostname", "base\n");
        self.write("base/etc/fstab", "# UNCONFIGURED\n");
        self.write("base/etc/machine-id", "0123456789abcdef0123456789abcdef\n");
        self.write("base/srv/www/index.html", "one\n");
        self.write("base/srv/www/old/deep/page", "old\n");
        self.write("base/srv/kept", vec![b'k'; 70_000]);
        self.write("base/srv/name with \"quotes\" and blanks", "q\n");
        self.write("base/srv/<12>", "not an inode\n");
        self.write(
            "base/var/lib/dpkg/status",
            "Package: nginx\nStatus: install ok installed\nVersion: 1\nArchitecture: amd64\n",
        );
        let first = self.write("base/srv/first", "linked\n");
        fs::hard_link(&first, self.root.join("base/srv/second")).unwrap();
        symlink("/usr/lib/x", self.root.join("base/srv/link")).unwrap();
        fs::set_permissions(&first, fs::Permissions::from_mode(0o4711)).unwrap();
        lsetxattr(
            self.root.join("base/srv/kept").as_std_path(),
            "user.note",
            b"a\0b",
            XattrFlags::empty(),
        )
        .unwrap();
        mknodat(
            CWD,
            self.root.join("base/srv/fifo").as_std_path(),
            FileType::Fifo,
            Mode::from_raw_mode(0o600),
            0,
        )
        .unwrap();
        self.layer("base")
    }

    pub fn tools(&self) -> BootTools {
        BootTools {
            loader: BootLoader::Unified(self.write("stub", fake_stub())),
            busybox: self.write("busybox", testing::FAKE_BUSYBOX),
        }
    }
}

pub(crate) fn options() -> DiskOptions {
    DiskOptions {
        root_bytes: 96 << 20,
        ..DiskOptions::default()
    }
}

/// What debugfs says about a disk's root file system.
fn ask(disk: &Utf8Path, request: &str) -> String {
    let checked = check_disk(disk).unwrap();
    let device = format!("{disk}?offset={}", checked.root_start);
    let output = Command::new("/usr/sbin/debugfs")
        .args(["-R", request, &device])
        .output()
        .unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_disk_has_every_file_of_its_layer_and_the_engine_defaults() {
    if !have_program("debugfs") {
        return;
    }
    let f = Fixture::new();
    let disk = f.root.join("disk.raw");
    let info = build_disk(
        &[f.base()],
        &f.tools(),
        &options(),
        DiskPurpose::Image,
        &disk,
    )
    .unwrap();
    assert_eq!((info.kernel.as_str(), info.packages.len()), ("6.1.0-10", 1));
    let checked = check_disk(&disk).unwrap();
    assert_eq!((checked.disk_bytes, checked.vhd), (info.disk_bytes, false));

    assert_eq!(ask(&disk, "cat /srv/www/index.html"), "one\n");
    assert_eq!(
        ask(&disk, "cat \"/srv/name with \"\"quotes\"\" and blanks\""),
        "q\n"
    );
    assert_eq!(ask(&disk, "cat \"/srv/./<12>\""), "not an inode\n");
    assert_eq!(ask(&disk, "cat /srv/kept").len(), 70_000);
    assert_eq!(ask(&disk, "cat /etc/hostname"), "base\n");
    assert_eq!(
        ask(&disk, "cat /etc/machine-id"),
        "",
        "an instance makes its own at first boot"
    );
    assert!(ask(&disk, "cat /etc/fstab").contains(&info.root_uuid));
    let stat = ask(&disk, "stat /srv/second");
    assert!(
        stat.contains("Mode:  04711") && stat.contains("Links: 2"),
        "{stat}"
    );
    assert!(stat.contains("User:     0"), "{stat}");
    assert!(ask(&disk, "stat /srv/link").contains("/usr/lib/x"));
    assert!(ask(&disk, "stat /srv/fifo").contains("FIFO"));
    assert!(ask(&disk, "ea_list /srv/kept").contains("user.note"));
    assert!(ask(&disk, "stat /tmp").contains("01777"));
    assert!(ask(&disk, "stat /srv/www").contains(&format!("{FIXED_TIME:#x}")));
}

fn copied(path: &Utf8Path, layers: usize) -> ParentDisk<'_> {
    ParentDisk {
        path,
        layers,
        copy: &copy_with_holes,
    }
}

#[test]
fn a_patched_disk_has_the_content_of_its_layer_chain() {
    if !have_program("debugfs") {
        return;
    }
    let f = Fixture::new();
    let (base, tools) = (f.base(), f.tools());
    f.write("app/srv/www/index.html", "two\n");
    f.write("app/srv/www/new/page", "new\n");
    f.write("app/srv/link", "a file now\n");
    f.write("app/etc/fstab", "mine\n");
    for gone in ["app/srv/first", "app/srv/www/old"] {
        let path = f.root.join(gone);
        mknodat(
            CWD,
            path.as_std_path(),
            FileType::CharacterDevice,
            Mode::empty(),
            0,
        )
        .unwrap();
    }
    let app = f.layer("app");
    let parent = f.root.join("parent.raw");
    build_disk(
        std::slice::from_ref(&base),
        &tools,
        &options(),
        DiskPurpose::Image,
        &parent,
    )
    .unwrap();
    let before = fs::read(&parent).unwrap();
    let chain = [base, app];
    let patched = f.root.join("patched.raw");
    let info = patch_disk(copied(&parent, 1), &chain, &tools, &options(), &patched).unwrap();
    let PatchedDisk { info, changes } = info;
    let written = changes.written.expect("debugfs says what it writes");
    let after = fs::read(&patched).unwrap();
    for (block, (old, new)) in before.chunks(4096).zip(after.chunks(4096)).enumerate() {
        let said = || {
            written
                .iter()
                .any(|part| part.contains(&(block as u64 * 4096)))
        };
        assert!(
            old == new || said(),
            "block {block} was written and not told"
        );
    }
    assert_eq!(
        fs::read(&parent).unwrap(),
        before,
        "the parent stays as it is"
    );

    let undone = f.root.join("undone.raw");
    copy_with_holes(&patched, &undone).unwrap();
    let file = File::options().write(true).open(&undone).unwrap();
    changes.undo[0].apply(&file).unwrap();
    assert!(fs::read(&undone).unwrap() == before, "the patch is undone");

    assert_eq!(ask(&patched, "cat /srv/www/index.html"), "two\n");
    assert_eq!(ask(&patched, "cat /srv/www/new/page"), "new\n");
    assert_eq!(ask(&patched, "cat /srv/link"), "a file now\n");
    assert_eq!(ask(&patched, "cat /etc/fstab"), "mine\n");
    assert_eq!(ask(&patched, "cat /srv/second"), "linked\n");
    assert!(ask(&patched, "stat /srv/second").contains("Links: 1"));
    assert!(!ask(&patched, "ls /srv/www").contains("old"));
    assert!(!ask(&patched, "ls /srv").contains("first"));

    let whole = f.root.join("whole.raw");
    assert_eq!(
        build_disk(&chain, &tools, &options(), DiskPurpose::Image, &whole).unwrap(),
        info
    );
    assert!(
        fs::read(&whole).unwrap() == fs::read(&patched).unwrap(),
        "one chain, one disk"
    );
    // And it can be patched again.
    f.write("more/boot/vmlinuz-6.1.0-11", "a kernel without modules");
    let chain = [chain[0].clone(), chain[1].clone(), f.layer("more")];
    let err = patch_disk(
        copied(&patched, 2),
        &chain,
        &tools,
        &options(),
        &f.root.join("next.raw"),
    )
    .unwrap_err();
    assert!(matches!(err, DiskError::Initrd(_)), "{err}");
    assert!(!f.root.join("next.raw").exists());
}

#[test]
fn qemu_img_accepts_the_generated_vhd() {
    if !have_program("debugfs") || !have_program("qemu-img") {
        return;
    }
    let f = Fixture::new();
    let disk = f.root.join("disk.vhd");
    let info = build_disk(
        &[f.base()],
        &f.tools(),
        &options(),
        DiskPurpose::Image,
        &disk,
    )
    .unwrap();
    make_fixed_vhd(&disk, Digest::of(b"image")).unwrap();
    assert!(check_disk(&disk).unwrap().vhd);
    let output = Command::new("qemu-img")
        .args(["info", "-f", "vpc", "--output=json", disk.as_str()])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains(&format!("\"virtual-size\": {}", info.disk_bytes)),
        "{text}"
    );
    let compare = Command::new("qemu-img")
        .args([
            "compare",
            "-f",
            "vpc",
            "-F",
            "raw",
            disk.as_str(),
            disk.as_str(),
        ])
        .output()
        .unwrap();
    // The raw reading sees the footer as one sector more.
    let text = String::from_utf8_lossy(&compare.stdout);
    assert!(text.contains("size") || compare.status.success(), "{text}");
}

#[test]
fn damage_is_found_by_the_check() {
    if !have_program("debugfs") {
        return;
    }
    let f = Fixture::new();
    let disk = f.root.join("disk.raw");
    build_disk(
        &[f.base()],
        &f.tools(),
        &options(),
        DiskPurpose::Image,
        &disk,
    )
    .unwrap();
    let root = check_disk(&disk).unwrap().root_start;
    let len = fs::metadata(&disk).unwrap().len();
    // Primary table, its backup, the boot loader's file system, the root's superblock.
    for (at, word) in [
        (512, "GPT"),
        (len - 512, "GPT"),
        (1 << 20, "EFI system"),
        (root + 1024, "root file system"),
    ] {
        let copy = f.root.join("damaged.raw");
        fs::copy(&disk, &copy).unwrap();
        File::options()
            .write(true)
            .open(&copy)
            .unwrap()
            .write_all_at(&[0xff; 64], at)
            .unwrap();
        let err = check_disk(&copy).unwrap_err();
        assert!(err.to_string().contains(word), "{at}: {err}");
    }
}

#[test]
fn a_disk_that_is_too_small_says_so_and_leaves_nothing() {
    if !have_program("debugfs") {
        return;
    }
    let f = Fixture::new();
    let mut noise = vec![0; 60 << 20];
    getrandom_like(&mut noise);
    f.write("base/srv/large", &noise);
    let folder = f.root.join("out");
    fs::create_dir(&folder).unwrap();
    let options = DiskOptions {
        root_bytes: disk::MIN_ROOT_BYTES,
        ..options()
    };
    let odd = DiskOptions {
        root_bytes: (1 << 30) + 1,
        ..options.clone()
    };
    let base = [f.base()];
    let err = build_disk(
        &base,
        &f.tools(),
        &odd,
        DiskPurpose::Image,
        &folder.join("disk"),
    )
    .unwrap_err();
    assert!(matches!(err, DiskError::RootSize { .. }), "{err}");
    let err = build_disk(
        &base,
        &f.tools(),
        &options,
        DiskPurpose::Image,
        &folder.join("disk"),
    )
    .unwrap_err();
    assert!(
        err.to_string().contains("increase the image's disk size"),
        "{err}"
    );
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
}

/// Bytes without runs of zeros; need not be random.
fn getrandom_like(bytes: &mut [u8]) {
    for (at, piece) in bytes.chunks_mut(32).enumerate() {
        piece.copy_from_slice(&Digest::of(&at.to_le_bytes()).as_bytes()[..piece.len()]);
    }
}

#[test]
fn an_image_without_a_kernel_is_no_disk() {
    let f = Fixture::new();
    f.write("base/etc/hostname", "x\n");
    let err = build_disk(
        &[f.layer("base")],
        &f.tools(),
        &options(),
        DiskPurpose::Image,
        &f.root.join("disk"),
    )
    .unwrap_err();
    assert!(
        matches!(err, DiskError::NoKernel | DiskError::Ext4(_)),
        "{err}"
    );
}

#[test]
fn a_disk_has_the_acls_of_its_layers_and_stays_clean_when_their_files_are_replaced() {
    use oast_disk_format::acl::{ACCESS, PosixAcl};
    if !have_program("debugfs") {
        return;
    }
    let f = Fixture::new();
    let root = rustix::process::geteuid().as_raw();
    // Too many entries for the inode.
    let users: Vec<String> = (33..48)
        .map(|id| format!("user:{}:rw-", root + id))
        .collect();
    let text = format!(
        "user::rw-,{},group::---,mask::rw-,other::---",
        users.join(",")
    );
    let value = PosixAcl::from_text(&text).unwrap().to_attribute();
    for path in ["acl/srv/key", "acl/srv/replaced"] {
        let path = f.write(path, "key");
        lsetxattr(path.as_std_path(), ACCESS, &value, XattrFlags::empty()).unwrap();
    }
    f.write("top/srv/replaced", "plain");
    let (chain, tools) = ([f.base(), f.layer("acl"), f.layer("top")], f.tools());
    let [parent, patched, whole] = ["parent", "patched", "whole"].map(|name| f.root.join(name));
    build_disk(&chain[..2], &tools, &options(), DiskPurpose::Image, &parent).unwrap();
    patch_disk(copied(&parent, 2), &chain, &tools, &options(), &patched).unwrap();
    build_disk(&chain, &tools, &options(), DiskPurpose::Image, &whole).unwrap();
    assert!(fs::read(&whole).unwrap() == fs::read(&patched).unwrap());
    let stored = ask(&whole, &format!("ea_get -r -x /srv/key {ACCESS}"));
    assert!(
        stored.contains("01 00 06 00 02 00 06 00 21 00 00 00"),
        "{stored}"
    );
    assert!(!ask(&whole, "ea_list /srv/replaced").contains(ACCESS));
}

#[test]
fn allocated_blocks_read_as_zeros_where_a_deleted_file_was() {
    if !have_program("debugfs") {
        return;
    }
    let f = Fixture::new();
    let base = f.base();
    f.write("secret/srv/gone", vec![b'x'; 6 << 20]);
    f.write("emptied/srv/gone", "");
    let content = [
        &[b's'; 4096][..],
        &vec![0; 2 << 20],
        b"middle",
        &vec![0; (2 << 20) + 5],
    ]
    .concat();
    f.write("swap/srv/swap", &content);
    let layers = [base, f.layer("secret"), f.layer("emptied"), f.layer("swap")];
    let disk = f.root.join("disk.raw");
    build_disk(&layers, &f.tools(), &options(), DiskPurpose::Image, &disk).unwrap();
    assert!(ask(&disk, "cat /srv/swap").as_bytes() == content);
    let blocks = ask(&disk, "blocks /srv/swap").split_whitespace().count();
    assert!(blocks >= content.len().div_ceil(4096), "{blocks}");
}

#[test]
fn hard_links_in_any_order_and_number_reach_the_disk() {
    if !have_program("debugfs") {
        return;
    }
    let f = Fixture::new();
    // The walk visits `a/file` first, and `a-link` sorts before it.
    let file = f.write("links/a/file", "shared");
    let names = (0..300).map(|number| format!("a/one-of-many-long-names-{number}"));
    for name in names.chain(["a-link".to_owned()]) {
        fs::hard_link(&file, f.root.join("links").join(name)).unwrap();
    }
    let disk = f.root.join("disk.raw");
    let layers = [f.base(), f.layer("links")];
    build_disk(&layers, &f.tools(), &options(), DiskPurpose::Image, &disk).unwrap();
    assert!(ask(&disk, "stat /a-link").contains("Links: 302"));
    assert_eq!(ask(&disk, "cat /a/one-of-many-long-names-299"), "shared");
}
