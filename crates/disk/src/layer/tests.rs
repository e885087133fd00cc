use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use camino::Utf8Path;
use oast_artifacts::ArtifactStore;
use rustix::fs::{CWD, FileType, Mode, XattrFlags, lsetxattr, mknodat};

use super::*;

struct Fixture {
    _folder: tempfile::TempDir,
    root: Utf8PathBuf,
    store: ArtifactStore,
}

fn fixture() -> Fixture {
    let folder = tempfile::tempdir().unwrap();
    let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
    let store = ArtifactStore::open(&root.join("artifacts")).unwrap();
    Fixture {
        _folder: folder,
        root,
        store,
    }
}

fn options() -> PackOptions {
    // Tests run as any user: the user's own id is the image's root, unless it is root already.
    PackOptions {
        key: Digest::of(b"step"),
        parent: None,
        host_base: rustix::process::geteuid().as_raw(),
        since: None,
    }
}

fn sample(root: &Utf8Path) -> Utf8PathBuf {
    let upper = root.join("upper");
    fs::create_dir_all(upper.join("etc/app")).unwrap();
    fs::create_dir(upper.join("closed")).unwrap();
    fs::write(upper.join("etc/app/config"), "port = 80\n").unwrap();
    fs::write(upper.join("etc/large"), vec![b'x'; (2 << 20) + 3]).unwrap();
    fs::write(upper.join("etc/empty"), "").unwrap();
    fs::hard_link(upper.join("etc/large"), upper.join("etc/second name")).unwrap();
    symlink("../nowhere", upper.join("etc/link")).unwrap();
    fs::write(upper.join("closed/inside"), "x").unwrap();
    fs::set_permissions(upper.join("closed"), fs::Permissions::from_mode(0o500)).unwrap();
    fs::set_permissions(
        upper.join("etc/app/config"),
        fs::Permissions::from_mode(0o4750),
    )
    .unwrap();
    lsetxattr(
        upper.join("etc").as_std_path(),
        "user.overlay.opaque",
        b"y",
        XattrFlags::empty(),
    )
    .unwrap();
    lsetxattr(
        upper.join("etc/empty").as_std_path(),
        "user.note",
        b"kept\0",
        XattrFlags::empty(),
    )
    .unwrap();
    mknodat(
        CWD,
        upper.join("gone").as_std_path(),
        FileType::CharacterDevice,
        Mode::empty(),
        0,
    )
    .unwrap();
    mknodat(
        CWD,
        upper.join("fifo").as_std_path(),
        FileType::Fifo,
        Mode::from_raw_mode(0o640),
        0,
    )
    .unwrap();
    upper
}

fn open_up(folder: &Utf8Path) {
    // So that an ordinary user's temporary folder can be removed.
    let _ = fs::set_permissions(folder.join("closed"), fs::Permissions::from_mode(0o700));
}

#[test]
fn pack_and_unpack_preserve_content_and_metadata() {
    let f = fixture();
    let upper = sample(&f.root);
    let (record, index) = pack(&f.store, &upper, &options()).unwrap();
    assert_eq!(record.entries, index.entries().len() as u64);

    let out = f.root.join("lower");
    let (unpacked, skipped) = unpack(&f.store, &record, &out, options().host_base)
        .unwrap()
        .place()
        .unwrap();
    assert_eq!(skipped, vec![]);
    assert_eq!(*unpacked.index, index);
    let (again, _) = pack(&f.store, &out, &options()).unwrap();
    assert_eq!(again, record, "what was unpacked is the same layer");

    assert_eq!(
        index.get("etc").unwrap().node,
        LayerNode::Folder { opaque: true }
    );
    assert_eq!(index.get("gone").unwrap().node, LayerNode::Whiteout);
    assert_eq!(
        index.get("etc/second name").unwrap().node,
        LayerNode::HardLink {
            target: "etc/large".to_owned()
        }
    );
    let (a, b) = (
        fs::metadata(out.join("etc/large")).unwrap(),
        fs::metadata(out.join("etc/second name")).unwrap(),
    );
    assert_eq!((a.ino(), a.len()), (b.ino(), (2 << 20) + 3));
    assert_eq!(
        fs::metadata(out.join("etc/app/config")).unwrap().mode() & 0o7777,
        0o4750
    );
    open_up(&upper);
    open_up(&out);
}

#[test]
fn owners_are_stored_as_image_ids_whatever_the_host_id_range() {
    let is_root = rustix::process::geteuid().is_root();
    if !oast_daemon::testing::have(is_root, "root, to change owners", "the owners of a layer") {
        return;
    }
    let f = fixture();
    let upper = f.root.join("upper");
    fs::create_dir(&upper).unwrap();
    fs::write(upper.join("page"), "x").unwrap();
    let base = 1_000_000;
    std::os::unix::fs::chown(&upper, Some(base), Some(base)).unwrap();
    std::os::unix::fs::chown(upper.join("page"), Some(base + 33), Some(base + 34)).unwrap();
    // cap_net_bind_service+ep, bound to the namespace whose root is `base`.
    let mut capability = vec![1, 0, 0, 3, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    capability.extend_from_slice(&base.to_le_bytes());
    lsetxattr(
        upper.join("page").as_std_path(),
        "security.capability",
        &capability,
        XattrFlags::empty(),
    )
    .unwrap();

    let (record, index) = pack(
        &f.store,
        &upper,
        &PackOptions {
            host_base: base,
            ..options()
        },
    )
    .unwrap();
    let page = index.get("page").unwrap();
    assert_eq!((page.uid, page.gid), (33, 34));
    assert_eq!(
        (page.xattrs[0].value.len(), page.xattrs[0].value[3]),
        (20, 2),
        "{:?}",
        page.xattrs
    );

    let out = f.root.join("elsewhere");
    let (_, skipped) = unpack(&f.store, &record, &out, 2_000_000)
        .unwrap()
        .place()
        .unwrap();
    assert_eq!(skipped, vec![]);
    assert_eq!(fs::metadata(out.join("page")).unwrap().uid(), 2_000_033);
    let (again, _) = pack(
        &f.store,
        &out,
        &PackOptions {
            host_base: 2_000_000,
            ..options()
        },
    )
    .unwrap();
    assert_eq!(again.index, record.index);

    let err = pack(
        &f.store,
        &upper,
        &PackOptions {
            host_base: base + 1,
            ..options()
        },
    )
    .unwrap_err();
    assert!(matches!(err, PackError::ForeignOwner { .. }), "{err}");
}

/// What a step wrote gets a time of its content, here and in the layer; what it brought along keeps
/// its own.
#[test]
fn a_step_makes_the_same_layer_whenever_it_runs() {
    use std::time::{Duration, UNIX_EPOCH};
    let f = fixture();
    let made = |name: &str, page: &str, later: Duration| {
        let upper = f.root.join(name);
        fs::create_dir(&upper).unwrap();
        fs::write(upper.join("page"), page).unwrap();
        fs::write(upper.join("old"), "from an archive").unwrap();
        let since = time::file_system_now(&f.root).unwrap() + later;
        let long_ago = UNIX_EPOCH + Duration::from_secs(1_600_000_000);
        for (path, time) in [("page", since), ("old", long_ago), ("", since)] {
            let file = fs::File::open(upper.join(path)).unwrap();
            file.set_modified(time).unwrap();
        }
        let options = PackOptions {
            since: Some(since),
            ..options()
        };
        let (record, index) = pack(&f.store, &upper, &options).unwrap();
        let (again, _) = pack(&f.store, &upper, &self::options()).unwrap();
        assert_eq!(again, record, "the folder is what the layer says");
        (record, index)
    };
    let (today, index) = made("today", "hello", Duration::ZERO);
    let (next_year, _) = made("next-year", "hello", Duration::from_secs(365 * 86_400));
    let (other, changed) = made("other", "hallo", Duration::ZERO);
    assert_eq!(today, next_year);
    assert_ne!(today, other);
    let time = |index: &LayerIndex, path| index.get(path).unwrap().mtime;
    assert_eq!(time(&index, "old"), 1_600_000_000);
    assert_eq!(time(&index, ""), oast_artifacts::FIXED_TIME);
    assert_ne!(time(&index, "page"), time(&changed, "page"));
}

#[test]
fn names_that_a_disk_cannot_take_are_refused_early() {
    let f = fixture();
    let upper = f.root.join("upper");
    fs::create_dir(&upper).unwrap();
    fs::write(upper.join("two\nlines"), "x").unwrap();
    let err = pack(&f.store, &upper, &options()).unwrap_err();
    assert!(
        matches!(&err, PackError::LineBreak { path } if path.starts_with("two")),
        "{err}"
    );
}

#[test]
fn a_forged_index_cannot_leave_its_folder() {
    let f = fixture();
    let entry = |path: &str, node| LayerEntry {
        path: path.to_owned(),
        node,
        mode: 0o755,
        uid: 0,
        gid: 0,
        mtime: 0,
        mtime_nanos: 0,
        xattrs: vec![],
    };
    let out = || LayerNode::Symlink {
        target: "/tmp".to_owned(),
    };
    for entries in [
        vec![entry("../x", out())],
        vec![entry("a", out()), entry("a/b", out())],
        vec![entry(
            "a",
            LayerNode::HardLink {
                target: "etc/passwd".to_owned(),
            },
        )],
    ] {
        let blob = f
            .store
            .put_bytes(&LayerIndex::new(entries).encode())
            .unwrap()
            .blob;
        let record = LayerRecord {
            key: blob,
            parent: None,
            below: None,
            index: blob,
            data: blob,
            size: 0,
            entries: 1,
            inputs: BTreeMap::new(),
            parts: BTreeMap::new(),
            disk: None,
            azure: None,
        };
        assert!(matches!(
            unpack(&f.store, &record, &f.root.join("out"), 0),
            Err(LayerUnpackError::Index(_))
        ));
        assert!(!f.root.join("out").exists());
    }
}

#[test]
fn a_key_changes_with_every_input() {
    let (env, args) = ([("A".to_owned(), "1".to_owned())].into(), BTreeMap::new());
    let inputs = [("web".to_owned(), Digest::of(b"site"))];
    let key = LayerKey {
        parent: Some(Digest::of(b"base")),
        engine: 1,
        arch: "amd64",
        step: b"copy web /srv",
        env: &env,
        args: &args,
        inputs: &inputs,
        packages: "2026-11-23",
        trust_scope: "team/main",
    };
    let all = [
        key.digest(),
        LayerKey {
            parent: None,
            ..key.clone()
        }
        .digest(),
        LayerKey {
            engine: 2,
            ..key.clone()
        }
        .digest(),
        LayerKey {
            arch: "arm64",
            ..key.clone()
        }
        .digest(),
        LayerKey {
            step: b"copy web /srv2",
            ..key.clone()
        }
        .digest(),
        LayerKey {
            env: &args,
            args: &env,
            ..key.clone()
        }
        .digest(),
        LayerKey {
            inputs: &[],
            ..key.clone()
        }
        .digest(),
        LayerKey {
            packages: "2026-11-24",
            ..key.clone()
        }
        .digest(),
        LayerKey {
            trust_scope: "team/fork",
            ..key.clone()
        }
        .digest(),
    ];
    let unique: std::collections::BTreeSet<_> = all.iter().collect();
    assert_eq!(unique.len(), all.len());
    assert_eq!(key.digest(), key.clone().digest());
}

/// Every way in which a folder can lack something of its layer is told by the path.
#[test]
fn verification_detects_a_directory_that_differs_from_its_layer() {
    type Harm = fn(&Utf8Path);
    let harms: [(&str, Harm); 8] = [
        ("missing", |out| {
            fs::remove_file(out.join("etc/empty")).unwrap()
        }),
        ("missing", |out| fs::remove_file(out.join("gone")).unwrap()),
        ("2097155", |out| {
            fs::write(out.join("etc/large"), "short").unwrap()
        }),
        ("not a symbolic link", |out| {
            fs::remove_file(out.join("etc/link")).unwrap();
            fs::write(out.join("etc/link"), "").unwrap();
        }),
        ("not a directory", |out| {
            fs::remove_dir_all(out.join("etc/app")).unwrap();
            fs::write(out.join("etc/app"), "").unwrap();
        }),
        ("not a link to", |out| {
            fs::remove_file(out.join("etc/second name")).unwrap();
            fs::copy(out.join("etc/large"), out.join("etc/second name")).unwrap();
        }),
        ("entries", |out| {
            fs::write(out.join("etc/more"), "").unwrap()
        }),
        ("missing", |out| {
            fs::remove_dir_all(out.join("etc")).unwrap()
        }),
    ];
    let f = fixture();
    let upper = sample(&f.root);
    let base = options().host_base;
    let (record, index) = pack(&f.store, &upper, &options()).unwrap();
    verify(&upper, &index, base).unwrap();
    assert!(verify(&upper, &index, base + 1).is_err(), "another owner");
    for (number, (told, harm)) in harms.into_iter().enumerate() {
        let out = f.root.join(format!("harmed-{number}"));
        let (layer, _) = unpack(&f.store, &record, &out, base)
            .unwrap()
            .place()
            .unwrap();
        harm(&out);
        let why = verify(&out, &layer.index, base).unwrap_err().to_string();
        assert!(why.contains(told), "{told}: {why}");
        open_up(&out);
    }
    open_up(&upper);
}

#[test]
fn an_acl_names_the_same_image_user_on_every_worker() {
    use oast_disk_format::acl::{ACCESS, DEFAULT, PosixAcl};
    let is_root = rustix::process::geteuid().is_root();
    if !oast_daemon::testing::have(is_root, "root, to change owners", "the ACLs of a layer") {
        return;
    }
    let acl = |user: u32| {
        let text = format!("user::rw-,user:{user}:rw-,group::---,mask::rw-,other::---");
        PosixAcl::from_text(&text).unwrap().to_attribute()
    };
    let set = |path: &Utf8Path, name: &str, user: u32| {
        lsetxattr(path.as_std_path(), name, &acl(user), XattrFlags::empty()).unwrap();
    };
    let get = |path: &Utf8Path, name: &str| {
        let mut value = [0; 64];
        let len = rustix::fs::lgetxattr(path.as_std_path(), name, &mut value[..]).ok()?;
        Some(value[..len].to_vec())
    };
    let (f, host_base) = (fixture(), 1_000_000);
    let upper = f.root.join("upper");
    fs::create_dir_all(upper.join("shared")).unwrap();
    fs::write(upper.join("key"), "x").unwrap();
    fs::write(upper.join("shared/plain"), "x").unwrap();
    for path in ["", "key", "shared", "shared/plain"] {
        std::os::unix::fs::chown(upper.join(path), Some(host_base), Some(host_base)).unwrap();
    }
    set(&upper.join("key"), ACCESS, host_base + 33);
    set(&upper.join("shared"), DEFAULT, host_base + 34);
    let options = PackOptions {
        host_base,
        ..options()
    };
    let (record, index) = pack(&f.store, &upper, &options).unwrap();
    assert_eq!(index.get("key").unwrap().xattrs[0].value, acl(33));

    // The other worker's cache has a default ACL of its own.
    let cache = f.root.join("cache");
    fs::create_dir(&cache).unwrap();
    set(&cache, DEFAULT, 1000);
    let out = cache.join("layer");
    let staged = unpack(&f.store, &record, &out, 2_000_000).unwrap();
    staged.place().unwrap();
    assert_eq!(get(&out.join("key"), ACCESS), Some(acl(2_000_033)));
    assert_eq!(get(&out.join("shared"), DEFAULT), Some(acl(2_000_034)));
    assert_eq!(get(&out.join("shared/plain"), ACCESS), None);
}

/// Packs a directory and returns it as a layer.
fn layer_of(f: &Fixture, root: &Utf8Path) -> (LayerRecord, UnpackedLayer) {
    let (record, index) = pack(&f.store, root, &options()).unwrap();
    let layer = UnpackedLayer {
        key: record.key,
        content: record.content(),
        index: index.into(),
        root: root.to_owned(),
        held: None,
    };
    (record, layer)
}

#[test]
fn allocated_zeros_and_holes_stay_apart_on_every_worker() {
    use rustix::fs::{FallocateFlags, fallocate};
    const MIB: u64 = 1 << 20;
    let f = fixture();
    let upper = f.root.join("upper");
    fs::create_dir(&upper).unwrap();
    fs::write(
        upper.join("program"),
        [&[1; 200_000][..], &[0; 9000], &[1]].concat(),
    )
    .unwrap();
    fs::write(
        upper.join("written"),
        [&[1; 5000][..], &[0; 100_000]].concat(),
    )
    .unwrap();
    for (name, reserved) in [
        ("partly", MIB..3 * MIB),
        ("reserved", 0..4 * MIB),
        ("sparse", 0..0),
    ] {
        let file = fs::File::create(upper.join(name)).unwrap();
        file.set_len(4 * MIB).unwrap();
        if !reserved.is_empty() {
            fallocate(
                &file,
                FallocateFlags::empty(),
                reserved.start,
                reserved.end - reserved.start,
            )
            .unwrap();
        }
    }
    let (record, layer) = layer_of(&f, &upper);
    let listed = layer.index.allocated().iter();
    let listed: Vec<String> = listed
        .map(|(path, runs)| format!("{path} {runs:?}"))
        .collect();
    assert_eq!(
        listed,
        ["partly [256..768]", "reserved [0..1024]", "written [2..26]"]
    );

    let out = f.root.join("elsewhere");
    let (unpacked, _) = unpack(&f.store, &record, &out, options().host_base)
        .unwrap()
        .place()
        .unwrap();
    assert_eq!(unpacked.index, layer.index);
    assert_eq!(layer_of(&f, &out).0, record);

    let stored = f.store.read_blob(record.index, 1 << 20).unwrap();
    let (version, entries): (u32, Vec<LayerEntry>) = rmp_serde::from_slice(&stored).unwrap();
    assert_eq!(
        (version, &entries[..]),
        (1, layer.index.entries()),
        "as released versions read it"
    );
}

#[test]
fn what_a_layer_cannot_hold_is_named() {
    let f = fixture();
    let upper = f.root.join("upper");
    fs::create_dir(&upper).unwrap();
    let file = fs::File::create(upper.join("odd")).unwrap();
    let refusal = || {
        let err = pack(&f.store, &upper, &options()).unwrap_err();
        assert!(err.is_user_error());
        err.to_string()
    };
    file.set_len(200 << 30).unwrap();
    assert!(refusal().starts_with("/odd is a sparse file of 200 GiB"));
    file.set_len(0).unwrap();
    rustix::fs::fsetxattr(&file, "user.overlay.overlay.mark", b"", XattrFlags::empty()).unwrap();
    assert!(refusal().starts_with("/odd has the extended attribute \"user.overlay.mark\""));
}

#[test]
fn hard_links_beyond_the_budget_are_joined_only_after_a_change_in_place() {
    let f = fixture();
    let (lower, upper, outside) = (
        f.root.join("lower"),
        f.root.join("upper"),
        f.root.join("outside"),
    );
    for name in ["changed", "replaced", "redirected", "unused"] {
        let [first, second] = ["a", "b"].map(|side| lower.join(format!("{name}-{side}/file")));
        for path in [&first, &second] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
        }
        fs::write(&first, "old").unwrap();
        fs::hard_link(&first, &second).unwrap();
    }
    let below = [layer_of(&f, &lower).1];
    fs::create_dir(&upper).unwrap();
    fs::create_dir(&outside).unwrap();
    let linked = LinkedFiles::prepare_within(&below, &upper, options().host_base, 0).unwrap();
    for folder in ["changed-a", "replaced-a", "redirected-a"] {
        fs::create_dir(upper.join(folder)).unwrap();
        fs::write(upper.join(folder).join("file"), "new").unwrap();
        // An overlay keeps the directory's time when it copies a file up.
        let time = match folder {
            "replaced-a" => std::time::UNIX_EPOCH,
            _ => lower.join(folder).metadata().unwrap().modified().unwrap(),
        };
        fs::File::open(upper.join(folder))
            .unwrap()
            .set_modified(time)
            .unwrap();
    }
    symlink(&outside, upper.join("redirected-b")).unwrap();

    assert_eq!(linked.finish().unwrap(), ["replaced-a/file"]);

    assert_eq!(
        fs::read_to_string(upper.join("changed-b/file")).unwrap(),
        "new"
    );
    assert_eq!(upper.join("changed-a/file").metadata().unwrap().nlink(), 2);
    assert!(!upper.join("replaced-b").exists() && !upper.join("unused-a").exists());
    assert_eq!(outside.read_dir().unwrap().count(), 0);
}

#[test]
fn a_file_beyond_the_budget_that_is_moved_away_from_its_other_name_is_reported() {
    let f = fixture();
    let (lower, upper) = (f.root.join("lower"), f.root.join("upper"));
    for (name, content) in [("moved", "long content"), ("deleted", "short")] {
        let first = lower.join(name).join("file");
        fs::create_dir_all(lower.join(name)).unwrap();
        fs::write(&first, content).unwrap();
        fs::hard_link(&first, lower.join(format!("{name}-link"))).unwrap();
    }
    let below = [layer_of(&f, &lower).1];
    fs::create_dir(&upper).unwrap();
    let linked = LinkedFiles::prepare_within(&below, &upper, options().host_base, 0).unwrap();
    // A file hides a lower directory as a whiteout does, and needs no privileges.
    for name in ["moved", "deleted"] {
        fs::write(upper.join(name), "").unwrap();
    }
    fs::create_dir(upper.join("new")).unwrap();
    let (old, new) = (lower.join("moved/file"), upper.join("new/file"));
    fs::copy(&old, &new).unwrap();
    let time = old.metadata().unwrap().modified().unwrap();
    fs::File::open(&new).unwrap().set_modified(time).unwrap();

    assert_eq!(linked.finish().unwrap(), ["new/file"]);
}
