use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use oast_artifacts::Digest;
use oast_disk::layer::{PackOptions, pack, unpack};
use oast_disk_format::acl::{ACCESS, DEFAULT, PosixAcl};
use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};

use super::*;

mod selections;
mod spares;
mod uploads;

const CAPABILITY: &str = "security.capability";
/// `cap_net_bind_service=ep`, as `setcap` writes it.
const BIND_SERVICE: [u8; 20] = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

struct Bench {
    folder: tempfile::TempDir,
    store: ArtifactStore,
    /// Tests run as any user: the user's own id is the image's root.
    host_base: u32,
}

impl Bench {
    fn new() -> Bench {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap();
        Bench {
            store: ArtifactStore::open(&root.join("artifacts")).unwrap(),
            host_base: rustix::process::geteuid().as_raw(),
            folder,
        }
    }

    fn path(&self, name: &str) -> Utf8PathBuf {
        Utf8Path::from_path(self.folder.path()).unwrap().join(name)
    }

    /// A layer of what `write` puts into a folder.
    fn layer(&self, name: &str, write: impl Fn(&Utf8Path)) -> UnpackedLayer {
        let upper = self.path(&format!("{name}-upper"));
        fs::create_dir(&upper).unwrap();
        write(&upper);
        let options = PackOptions {
            key: Digest::of(name.as_bytes()),
            parent: None,
            host_base: self.host_base,
            since: None,
        };
        let (record, _) = pack(&self.store, &upper, &options).unwrap();
        let made = unpack(&self.store, &record, &self.path(name), self.host_base);
        let (layer, skipped) = made.unwrap().place().unwrap();
        assert!(skipped.is_empty(), "{skipped:?}");
        layer
    }

    fn copy(&self, from: &str, to: &str, mode: Option<u32>, other: UnpackedLayer) -> Utf8PathBuf {
        self.copy_onto(&[], from, to, mode, other)
    }

    fn copy_onto(
        &self,
        below: &[UnpackedLayer],
        from: &str,
        to: &str,
        mode: Option<u32>,
        other: UnpackedLayer,
    ) -> Utf8PathBuf {
        let copy = CopyFiles {
            mode,
            ..CopyFiles::new(from, to)
        };
        let tree = self.store.put_files(Vec::new()).unwrap();
        let tree = self.store.tree(tree.blob).unwrap();
        let upper = self.path(&format!("copied-{}", to.replace('/', "-")));
        let order = CopyRequest {
            dates: CopyDates::default(),
            spare: None,
            copy: &copy,
            tree: &tree,
            store: &self.store,
            source: &CopyOrigin::Image(vec![other]),
            below,
            upper: &upper,
            host_base: self.host_base,
        };
        build_upper_directory(order).unwrap();
        upper
    }
}

fn attribute(path: &Utf8Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 64];
    let len = lgetxattr(path.as_std_path(), name, &mut value[..]).ok()?;
    Some(value[..len].to_vec())
}

fn mode(path: &Utf8Path) -> u32 {
    path.symlink_metadata().unwrap().mode() & 0o7777
}

fn chmod(path: &Utf8Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn what_is_copied_from_an_image_keeps_modes_attributes_and_hard_links() {
    let bench = Bench::new();
    // Only root may give capabilities.
    let is_root = bench.host_base == 0;
    let other = bench.layer("other", |upper| {
        let tools = upper.join("opt/tools");
        fs::create_dir_all(tools.join("shared")).unwrap();
        for name in ["become", "listen", "noted"] {
            fs::write(tools.join(name), name).unwrap();
        }
        fs::hard_link(tools.join("become"), tools.join("shared/also")).unwrap();
        symlink("become", tools.join("short")).unwrap();
        chmod(&tools.join("become"), 0o6755);
        chmod(&tools.join("shared"), 0o3775);
        let set = |name: &str, key: &str, value: &[u8]| {
            let path = tools.join(name);
            lsetxattr(path.as_std_path(), key, value, XattrFlags::empty()).unwrap();
        };
        set("noted", "user.origin", b"upstream");
        set("shared", "user.origin", b"folder");
        if is_root {
            set("listen", CAPABILITY, &BIND_SERVICE);
        }
    });
    let top = bench.copy("/opt/tools", "/usr/tools", None, other.clone());
    let to = top.join("usr/tools");
    assert_eq!(mode(&to.join("become")), 0o6755);
    assert_eq!(mode(&to.join("shared")), 0o3775);
    let inode = |name: &str| to.join(name).symlink_metadata().unwrap().ino();
    assert_eq!(inode("become"), inode("shared/also"));
    assert_ne!(inode("become"), inode("listen"));
    assert_eq!(
        fs::read_link(to.join("short")).unwrap().to_str(),
        Some("become")
    );
    let origin = |name: &str| attribute(&to.join(name), "user.origin");
    assert_eq!(origin("noted").as_deref(), Some(&b"upstream"[..]));
    assert_eq!(origin("shared").as_deref(), Some(&b"folder"[..]));
    assert_eq!(origin("listen"), None);
    if is_root {
        let capability = attribute(&to.join("listen"), CAPABILITY);
        assert_eq!(capability.as_deref(), Some(&BIND_SERVICE[..]));
    }

    // What the step says of modes counts, and one name of a file is a file.
    let top = bench.copy(
        "/opt/tools/shared/also",
        "/usr/bin/also",
        Some(0o750),
        other,
    );
    let also = top.join("usr/bin/also");
    assert_eq!((mode(&also), also.metadata().unwrap().nlink()), (0o750, 1));
    assert_eq!(fs::read_to_string(also).unwrap(), "become");
}

#[test]
fn acls_are_copied_from_an_image_and_kept_on_the_directories_that_receive_files() {
    let bench = Bench::new();
    let user = bench.host_base + 33;
    let text = format!("user::rwx,user:{user}:rwx,group::---,mask::rwx,other::---");
    let value = PosixAcl::from_text(&text).unwrap().to_attribute();
    let other = bench.layer("other", |upper| {
        fs::create_dir_all(upper.join("data/plain")).unwrap();
        fs::write(upper.join("data/key"), "key").unwrap();
        for (path, name) in [("data/key", ACCESS), ("data", ACCESS), ("data", DEFAULT)] {
            let path = upper.join(path);
            lsetxattr(path.as_std_path(), name, &value, XattrFlags::empty()).unwrap();
        }
    });
    let acl = |path: Utf8PathBuf, name: &str| {
        attribute(&path, name).map(|value| PosixAcl::from_attribute(&value).unwrap().to_text())
    };
    let top = bench.copy("/data", "/srv", None, other.clone());
    for (path, name) in [("srv/key", ACCESS), ("srv", ACCESS), ("srv", DEFAULT)] {
        assert_eq!(acl(top.join(path), name).as_ref(), Some(&text), "{path}");
    }
    assert_eq!(acl(top.join("srv/plain"), ACCESS), None);

    let top = bench.copy("/data/key", "/key", Some(0o740), other.clone());
    let limited = text.replace("mask::rwx", "mask::r--");
    assert_eq!(acl(top.join("key"), ACCESS), Some(limited));

    let below = [other.clone()];
    let top = bench.copy_onto(&below, "/data/key", "/data/second", None, other);
    assert_eq!(acl(top.join("data"), DEFAULT), Some(text));
}

#[test]
fn a_second_name_of_a_link_is_copied_as_a_link() {
    let bench = Bench::new();
    let other = bench.layer("other", |upper| {
        symlink("/etc/hostname", upper.join("a")).unwrap();
        fs::hard_link(upper.join("a"), upper.join("b")).unwrap();
    });
    let top = bench.copy("/", "/srv", None, other);
    for name in ["srv/a", "srv/b"] {
        let link = fs::read_link(top.join(name)).unwrap();
        assert_eq!(link.to_str(), Some("/etc/hostname"), "{name}");
    }
}
