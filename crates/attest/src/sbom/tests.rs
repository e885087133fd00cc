use super::*;
use crate::dpkg;
use crate::hash::FileHasher;

fn bom() -> Sbom {
    let status = "Package: libstdc++6\nStatus: install ok installed\nArchitecture: amd64\nVersion: 1:12.2+b1\n\
        Source: gcc-12 (12.2)\nMaintainer: A <a@b.c>\n\nPackage: adduser\nStatus: install ok installed\n\
        Architecture: all\nVersion: 3.1~x\n";
    let mut packages = dpkg::installed_packages(status);
    packages[0].licence = crate::licence::declared_licence(
        "adduser",
        "Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/\n\nFiles: *\nLicense: GPL-2+ and odd\n",
    );
    Sbom {
        image: "web".to_owned(),
        disk: "00".repeat(32),
        base: "debian-12".to_owned(),
        arch: "amd64".to_owned(),
        created: "2026-11-23T06:00:00Z".to_owned(),
        os: OsRelease::read("PRETTY_NAME=\"Debian 12\"\nID=debian\nVERSION_ID='12'\n"),
        packages,
        others: Vec::new(),
        files: vec![CopiedFile {
            path: "srv/a b".to_owned(),
            size: 0,
            hashes: FileHasher::default().finish(),
        }],
    }
}

#[test]
fn package_urls_name_the_source_and_escape_what_they_must() {
    let bom = bom();
    let urls: Vec<String> = bom.packages.iter().map(|p| purl(&bom.os, p)).collect();
    assert_eq!(
        urls,
        [
            "pkg:deb/debian/adduser@3.1~x?arch=all&distro=debian-12",
            "pkg:deb/debian/libstdc%2B%2B6@1:12.2%2Bb1?arch=amd64&distro=debian-12&upstream=gcc-12%4012.2",
        ]
    );
}

#[test]
fn equal_images_have_equal_documents_and_a_change_changes_their_identity() {
    let mut other = bom();
    for make in [cyclonedx, spdx] {
        assert_eq!(make(&bom()), make(&bom()));
    }
    other.packages[0].version = "4".to_owned();
    let field = |bytes: Vec<u8>, name: &str| {
        let value: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
        value[name].as_str().unwrap().to_owned()
    };
    assert_ne!(
        field(cyclonedx(&bom()), "serialNumber"),
        field(cyclonedx(&other), "serialNumber")
    );
    assert_ne!(
        field(spdx(&bom()), "documentNamespace"),
        field(spdx(&other), "documentNamespace")
    );
}

#[test]
fn a_system_without_a_name_is_linux() {
    assert_eq!(OsRelease::read("").distro(), "linux");
    assert_eq!(OsRelease::read("ID=debian\n").distro(), "debian");
}

#[test]
fn documents_have_their_date_and_packages_their_supplier() {
    let read = |bytes: Vec<u8>| serde_json::from_slice::<serde_json::Value>(&bytes).unwrap();
    let mut bom = bom();
    assert_eq!(read(cyclonedx(&bom))["metadata"]["timestamp"], bom.created);
    assert_eq!(read(spdx(&bom))["creationInfo"]["created"], bom.created);
    for (maintainer, supplier) in [
        (
            "GCC Team <gcc@example.org>",
            "Organization: GCC Team (gcc@example.org)",
        ),
        (
            "A (B) C <a@example.org>, D <d@example.org>",
            "Organization: A B C (a@example.org)",
        ),
        ("<a@example.org>", "Organization: a@example.org"),
        ("Vendor", "Organization: Vendor"),
        ("", "NOASSERTION"),
    ] {
        bom.packages[0].maintainer = maintainer.to_owned();
        assert_eq!(read(spdx(&bom))["packages"][1]["supplier"], supplier);
    }
}
