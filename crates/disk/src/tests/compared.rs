//! Differences between two images.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};

use oast_daemon::testing::have_program;
use oast_disk_format::inspect::diff::{ChangeKind, diff_images};
use oast_disk_format::inspect::disk::DiskReader;

use crate::image::tests::{Fixture, options};
use crate::image::{DiskPurpose, build_disk};

#[test]
fn two_images_differ_in_what_was_changed_and_in_nothing_else() {
    if !have_program("debugfs") {
        return;
    }
    let f = Fixture::new();
    let status = |list: &[(&str, &str)]| {
        let stanza = |(name, version): &(&str, &str)| {
            format!(
                "Package: {name}\nStatus: install ok installed\nVersion: {version}\nArchitecture: amd64\n\n"
            )
        };
        list.iter().map(stanza).collect::<String>()
    };
    f.base();
    f.write(
        "base/var/lib/dpkg/status",
        status(&[
            ("nginx", "1.22.1-9"),
            ("gone", "1"),
            ("back", "2.0"),
            ("same", "1"),
        ]),
    );
    f.write("base/srv/mode", "m");
    f.write("base/srv/gone", "gone");
    f.write("base/srv/touched", "t");
    let base = f.layer("base");
    let (one, two) = (f.root.join("one.raw"), f.root.join("two.raw"));
    build_disk(
        std::slice::from_ref(&base),
        &f.tools(),
        &options(),
        DiskPurpose::Image,
        &one,
    )
    .unwrap();
    let same = diff_images(
        &DiskReader::open(&one).unwrap(),
        &DiskReader::open(&one).unwrap(),
    )
    .unwrap();
    assert!(!same.has_changes(), "{same:?}");

    f.write(
        "base/var/lib/dpkg/status",
        status(&[
            ("nginx", "1.22.1-10"),
            ("back", "1.9"),
            ("new", "1"),
            ("same", "1"),
        ]),
    );
    f.write("base/srv/www/index.html", "two\n");
    f.write("base/srv/new", "new file");
    fs::remove_file(f.root.join("base/srv/gone")).unwrap();
    fs::remove_file(f.root.join("base/srv/link")).unwrap();
    symlink("/usr/lib/y", f.root.join("base/srv/link")).unwrap();
    fs::set_permissions(
        f.root.join("base/srv/mode"),
        fs::Permissions::from_mode(0o600),
    )
    .unwrap();
    // Another time alone is no change.
    File::options()
        .write(true)
        .open(f.root.join("base/srv/touched"))
        .unwrap()
        .set_modified(std::time::SystemTime::UNIX_EPOCH)
        .unwrap();
    build_disk(
        &[f.layer("base")],
        &f.tools(),
        &options(),
        DiskPurpose::Image,
        &two,
    )
    .unwrap();
    let found = diff_images(
        &DiskReader::open(&one).unwrap(),
        &DiskReader::open(&two).unwrap(),
    )
    .unwrap();
    let packages: Vec<_> = found
        .packages
        .iter()
        .map(|p| (p.name.as_str(), p.change))
        .collect();
    assert_eq!(
        packages,
        [
            ("back", ChangeKind::Downgraded),
            ("gone", ChangeKind::Removed),
            ("new", ChangeKind::Added),
            ("nginx", ChangeKind::Upgraded)
        ]
    );
    let files: Vec<_> = found
        .files
        .iter()
        .map(|file| (file.path.as_str(), file.change, file.what.join(", ")))
        .collect();
    let changed = |path, what: &str| (path, ChangeKind::Changed, what.to_owned());
    assert_eq!(
        files,
        [
            ("/srv/gone", ChangeKind::Removed, String::new()),
            changed("/srv/link", "target /usr/lib/x -> /usr/lib/y"),
            changed("/srv/mode", "mode 0644 -> 0600"),
            ("/srv/new", ChangeKind::Added, String::new()),
            changed("/srv/www/index.html", "content"),
            changed("/var/lib/dpkg/status", "content"),
        ]
    );
    assert_eq!(found.boot, [], "the boot partition is the same");
    assert!(found.has_changes() && found.from.disk == found.to.disk);
    assert_eq!(found.from.paths, found.to.paths);

    // A boot partition that cannot be read is no empty one.
    let disk = DiskReader::open(&two).unwrap();
    let partitions = disk.table.partitions().iter();
    let mut boot = partitions
        .filter(|found| found.purpose == oast_disk_format::inspect::disk::PartitionPurpose::Esp);
    let start = boot.next().unwrap().start;
    let file = File::options().write(true).open(&two).unwrap();
    file.write_all_at(&[0; 4096], start).unwrap();
    let damaged = DiskReader::open(&two).unwrap();
    for (from, to) in [(&disk, &damaged), (&damaged, &disk)] {
        let error = diff_images(from, to).unwrap_err().to_string();
        let said = "two.raw: its EFI system partition cannot be read";
        assert!(error.contains(said), "{error}");
    }
}
