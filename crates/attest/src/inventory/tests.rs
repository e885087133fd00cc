use std::collections::BTreeMap;
use std::io::{self, Write};

use super::*;
use crate::licence::spdx_expression;

/// Files by path. A content of `-> TARGET` is a symbolic link.
type Files<'f> = &'f [(&'f str, &'f [u8])];

fn read(path: &str, bytes: &[u8]) -> Option<FileFinding> {
    let size = bytes.len() as u64;
    let mut read = |at: u64, into: &mut [u8]| -> io::Result<()> {
        into.copy_from_slice(&bytes[at as usize..][..into.len()]);
        Ok(())
    };
    let kind = EvidenceKind::of(path, 0o755, size)?;
    kind.read(path, size, &mut read).unwrap()
}

fn inventory(files: Files<'_>) -> PackageInventory {
    let (mut findings, mut links) = (Vec::new(), BTreeMap::new());
    for (path, bytes) in files {
        match bytes.strip_prefix(b"-> ") {
            Some(target) => links.extend([(*path, std::str::from_utf8(target).unwrap())]),
            None => findings.extend(read(path, bytes).map(|finding| (*path, finding))),
        }
    }
    let findings = findings.iter().map(|(path, one)| (*path, one)).collect();
    PackageInventory::assemble(&findings, &|path| links.get(path).copied())
}

fn listed(files: Files<'_>) -> Vec<String> {
    let inventory = inventory(files);
    assert_eq!(inventory.unreadable, []);
    let line = |one: &LocatedPackage| {
        let os = one.os.as_ref().map(|os| format!(" of {}", os.distro()));
        let (name, version) = (&one.package.name, &one.package.version);
        format!("{name} {version}{}", os.unwrap_or_default())
    };
    inventory.others.iter().map(line).collect()
}

fn zip(entries: Files<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut archive = rawzip::ZipArchiveWriter::new(&mut bytes);
    for (name, content) in entries {
        let file = archive.new_file(*name);
        let file = file.compression_method(rawzip::CompressionMethod::DEFLATE);
        let (mut entry, config) = file.start().unwrap();
        let level = flate2::Compression::default();
        let mut writer = config.wrap(flate2::write::DeflateEncoder::new(&mut entry, level));
        writer.write_all(content).unwrap();
        let (encoder, descriptor) = writer.finish().unwrap();
        encoder.finish().unwrap();
        entry.finish(descriptor).unwrap();
    }
    archive.finish().unwrap();
    bytes
}

/// A 64-bit ELF file in which each section's address is its offset. The first is at 64.
fn elf(sections: Files<'_>) -> Vec<u8> {
    let mut names = b"\0".to_vec();
    let (mut file, mut table) = (vec![0_u8; 64], vec![0_u8; 64]);
    let mut add = |file: &mut Vec<u8>, name: usize, kind: u64, content: &[u8]| {
        let (at, len) = (file.len() as u64, content.len() as u64);
        for word in [name as u64 | (kind << 32), 0, at, at, len, 0, 1, 0] {
            table.extend(word.to_le_bytes());
        }
        file.extend(content);
    };
    for (name, content) in sections {
        add(&mut file, names.len(), 1, content);
        names.extend(name.bytes().chain([0]));
    }
    add(&mut file, 0, 3, &names);
    file.resize(128 << 10, 0);
    file.extend(table);
    file[..7].copy_from_slice(b"\x7fELF\x02\x01\x01");
    file[40..48].copy_from_slice(&(128_u64 << 10).to_le_bytes());
    let count = sections.len() as u8;
    file[58..63].copy_from_slice(&[64, 0, count + 2, 0, count + 1]);
    file
}

#[test]
fn installed_npm_packages_are_listed_once_without_fixtures_or_private_applications() {
    let left: &[u8] = br#"{"name":"left","version":"1.0.0","license":{"type":"MIT"}}"#;
    let lock = br#"{"packages":{"":{"version":"1"},"node_modules/locked":{"version":"2.0.0"},
        "node_modules/tool":{"version":"3.0.0","dev":true}}}"#;
    let files: Files<'_> = &[
        (
            "app/package.json",
            br#"{"name":"shop","version":"1","private":true}"#,
        ),
        ("app/package-lock.json", lock),
        ("app/node_modules/alias/package.json", left),
        (
            "app/node_modules/.pnpm/left@1.0.0/node_modules/left/package.json",
            left,
        ),
        (
            "app/node_modules/alias/test/package.json",
            br#"{"name":"fixture","version":"1"}"#,
        ),
        (
            "app/node_modules/@a/b/package.json",
            b"\xef\xbb\xbf{\"name\":\"@a/b\",\"version\":\"2\"}",
        ),
    ];
    assert_eq!(listed(files), ["@a/b 2", "left 1.0.0"]);
    let found = &inventory(files).others[1];
    assert_eq!(found.locations.len(), 2);
    assert_eq!(found.package.licence.as_deref(), Some("MIT"));
    // A bundle has no installed packages.
    assert_eq!(listed(&files[..2]), ["locked 2.0.0"]);
    let cached = zip(&[("node_modules/left/package.json", left)]);
    assert_eq!(
        listed(&[("app/.yarn/cache/left.zip", &cached)]),
        ["left 1.0.0"]
    );
}

#[test]
fn python_composer_and_cargo_packages_are_listed() {
    let lock = b"[[package]]\nname = \"own\"\nversion = \"0.1.0\"\n\n\
        [[package]]\nname = \"itoa\"\nversion = \"1.0.1\"\nsource = \"registry+x\"\n";
    let files: Files<'_> = &[
        (
            "v/Django-5.0.dist-info/METADATA",
            b"Name: Django\r\nVersion: 5.0\r\n\r\nName: no\n",
        ),
        ("v/six-1.16.egg-info", b"Name: six\nVersion: 1.16\n"),
        (
            "a/vendor/composer/installed.json",
            br#"{"packages":[{"name":"psr/log","version":"3.0.0"}]}"#,
        ),
        (
            "b/vendor/composer/installed.json",
            br#"[{"name":"psr/log","version":"v1.1.4"}]"#,
        ),
        ("c/Cargo.lock", lock),
        ("root/.cargo/registry/src/x/y-1.0.0/Cargo.lock", b"not read"),
    ];
    let expected = [
        "Django 5.0",
        "six 1.16",
        "psr/log 3.0.0",
        "psr/log v1.1.4",
        "itoa 1.0.1",
    ];
    assert_eq!(listed(files), expected);
}

#[test]
fn java_archives_are_searched_inside_and_named_without_maven() {
    let pom = b"#generated\ngroupId=org.acme\nartifactId=log-core\nversion=2.14.1\n";
    let log = zip(&[("META-INF/maven/org.acme/log-core/pom.properties", pom)]);
    let manifest =
        b"Bundle-SymbolicName: org.exam\r\n ple.tool;singleton:=true\r\nBundle-Version: 4\r\n";
    let plain = zip(&[("META-INF/MANIFEST.MF", manifest)]);
    let application = zip(&[
        ("BOOT-INF/lib/renamed.jar", &log),
        ("BOOT-INF/lib/spring-web-6.1.2.jar", &plain),
        ("BOOT-INF/lib/tool.jar", &plain),
        ("BOOT-INF/lib/tool-1.2-api-3.0-rc-1.jar", &plain),
        ("broken.jar", b"text"),
    ]);
    let files: Files<'_> = &[
        ("srv/app.jar", &application),
        ("root/.m2/repository/net/x/y/1.0/y-1.0.jar", &plain),
    ];
    let expected = [
        "net.x:y 1.0",
        "org.acme:log-core 2.14.1",
        "org.example.tool:tool-1.2-api 3.0-rc-1",
        "org.example:tool 4",
        "org.springframework:spring-web 6.1.2",
    ];
    assert_eq!(listed(files), expected);
    let locations = &inventory(files).others[1].locations;
    assert_eq!(locations, &["/srv/app.jar!/BOOT-INF/lib/renamed.jar"]);
}

#[test]
fn go_programs_of_both_formats_list_their_modules() {
    let modules = "0123456789abcdefmod\tacme/app\t(devel)\t\ndep\tx/a\tv1.0.0\n=>\tx/fork\tv1.1.0\th\n\
        dep\tx/b\tv2.0.0\n=>\t../b\t(devel)\t\n0123456789abcdef";
    let (release, len) = ("go1.22.1 X:boring", modules.len());
    let mut inline = b"\xff Go buildinf:\x08\x02".to_vec();
    inline.resize(32, 0);
    for text in [release, modules] {
        inline.push(text.len() as u8);
        inline.extend(text.bytes());
    }
    let mut pointers = b"\xff Go buildinf:\x08\x00".to_vec();
    for word in [96, 112, 128, release.len(), 128 + release.len(), len] {
        pointers.extend((word as u64).to_le_bytes());
    }
    pointers.extend(release.bytes().chain(modules.bytes()));
    for info in [inline, pointers] {
        let program = elf(&[(".go.buildinfo", &info)]);
        let expected = ["stdlib go1.22.1", "x/b v2.0.0", "x/fork v1.1.0"];
        assert_eq!(listed(&[("app", &program)]), expected);
    }
}

#[test]
fn rust_programs_list_their_audited_or_mentioned_crates() {
    let mut packed = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::default());
    let list = br#"{"packages":[{"name":"itoa","version":"1.0.1"},{"name":"cc","version":"1","kind":"build"}]}"#;
    packed.write_all(list).unwrap();
    let packed = packed.finish().unwrap();
    let sections: Files<'_> = &[
        (".comment", b"rustc version 1.80.0"),
        (
            ".rodata",
            b"/c/registry/src/index-1/sha-1-0.10.0-rc.1/src/lib.rs/c/registry/src/cut",
        ),
        (".dep-v0", &packed),
    ];
    assert_eq!(listed(&[("app", &elf(sections))]), ["itoa 1.0.1"]);
    assert_eq!(
        listed(&[("app", &elf(&sections[..2]))]),
        ["sha-1 0.10.0-rc.1"]
    );
}

#[test]
fn each_root_has_its_own_distribution_and_its_patched_libraries_are_not_listed_twice() {
    let status = b"Package: a\nStatus: install ok installed\nVersion: 1\nArchitecture: all\n";
    let files: Files<'_> = &[
        ("usr/lib/os-release", b"ID=debian\nVERSION_ID=12\n"),
        ("var/lib/dpkg/status", status),
        (
            "var/lib/dpkg/info/a.list",
            b"/usr/lib/python3/dist-packages/a.egg-info\n/opt/b.egg-info\n",
        ),
        (
            "usr/lib/python3/dist-packages/a.egg-info",
            b"Name: patched\nVersion: 1\n",
        ),
        ("opt/b.egg-info", b"Name: bundled\nVersion: 1\n"),
        ("c/alpine/etc/os-release", b"-> /share/os-release"),
        (
            "c/alpine/share/os-release",
            b"ID=alpine\nVERSION_ID=3.20.1\n",
        ),
        (
            "c/alpine/lib/apk/db/installed",
            b"P:musl\nV:1.2.5-r0\nF:usr/lib/python3.12\nR:c.egg-info\n\n",
        ),
        (
            "c/alpine/usr/lib/python3.12/c.egg-info",
            b"Name: patched\nVersion: 2\n",
        ),
        ("c/static/usr/lib/os-release", b"-> os-release"),
        ("c/static/etc/os-release", b"ID=debian\nVERSION_ID=13\n"),
        (
            "c/static/var/lib/dpkg/status.d/tzdata",
            b"Package: tzdata\nVersion: 2025b\nArchitecture: all\n",
        ),
        (
            "c/static/var/lib/dpkg/status.d/tzdata.md5sums",
            b"0 usr/share\n",
        ),
    ];
    let expected = [
        "tzdata 2025b of debian-13",
        "musl 1.2.5-r0 of alpine-3.20.1",
        "bundled 1",
    ];
    assert_eq!(listed(files), expected);
    let found = inventory(files);
    assert_eq!(
        (found.os.distro().as_str(), found.packages.len()),
        ("debian-12", 1)
    );
}

#[test]
fn damaged_files_are_reported_and_failed_reads_are_errors() {
    let program = elf(&[(".go.buildinfo", b"\xff Go buildinf:\x08\x02")]);
    let files: Files<'_> = &[
        ("a.jar", b"text"),
        ("app", &program),
        ("node_modules/a/package.json", b"{"),
        ("var/lib/rpm/rpmdb.sqlite", b"SQLite format 3\0"),
        ("var/lib/rpm/rpmdb.sqlite-wal", b"changes"),
    ];
    let found = inventory(files);
    assert_eq!(
        (found.unreadable.len(), found.others.len()),
        (files.len(), 0)
    );
    let mut failing = |_: u64, _: &mut [u8]| -> io::Result<()> { Err(io::Error::other("gone")) };
    let failed = EvidenceKind::Program.read("app", 1 << 20, &mut failing);
    assert_eq!(failed.unwrap_err().to_string(), "gone");
}

#[test]
fn only_known_licences_become_spdx_expressions() {
    for (text, expected) in [
        (
            "(mit or Apache-2.0) AND GPL-2.0-only",
            Some("(MIT OR Apache-2.0) AND GPL-2.0-only"),
        ),
        ("LGPL-2.1-or-later", Some("LGPL-2.1-or-later")),
        ("BSD", None),
        ("MIT ISC", None),
        ("(MIT", None),
        ("MIT OR", None),
    ] {
        assert_eq!(spdx_expression(text).as_deref(), expected, "{text}");
    }
}

fn rpm_databases() -> [(&'static str, Vec<u8>); 3] {
    let unpack = |packed: &[u8]| {
        let mut bytes = Vec::new();
        io::copy(&mut flate2::read::GzDecoder::new(packed), &mut bytes).unwrap();
        bytes
    };
    [
        (
            "var/lib/rpm/rpmdb.sqlite",
            unpack(include_bytes!("../../testdata/rpm/rpmdb.sqlite.gz")),
        ),
        (
            "var/lib/rpm/Packages",
            unpack(include_bytes!("../../testdata/rpm/Packages.gz")),
        ),
        (
            "usr/lib/sysimage/rpm/Packages.db",
            unpack(include_bytes!("../../testdata/rpm/Packages.db.gz")),
        ),
    ]
}

#[test]
fn rpm_databases_of_every_format_are_read() {
    for (path, bytes) in rpm_databases() {
        let found = listed(&[
            ("etc/os-release", b"ID=rhel\nVERSION_ID=9.4\n"),
            (
                "usr/lib/python3.9/acme.egg-info",
                b"Name: patched\nVersion: 1\n",
            ),
            (path, &bytes),
        ]);
        assert_eq!(found.len(), 30, "{path}");
        assert_eq!(found[0], "acme 2:1.4-3.el9 of rhel-9.4", "{path}");
    }
}

/// A panic would fail the bake of an image that is otherwise sound.
#[test]
fn no_changed_byte_makes_a_reader_panic() {
    let jar = zip(&[("a-1.jar", &zip(&[("META-INF/MANIFEST.MF", b"A: b\n")]))]);
    let mut go = b"\xff Go buildinf:\x08\x00".to_vec();
    go.extend([64_u64, 72].into_iter().flat_map(u64::to_le_bytes));
    let others = [("a.jar", jar), ("app", elf(&[(".go.buildinfo", &go)]))];
    let mut state = 1_u64;
    for (path, mut bytes) in rpm_databases().into_iter().chain(others) {
        // Headers and pointers are at the start of pages.
        let places: Vec<usize> = (0..bytes.len()).filter(|at| at % 4096 < 256).collect();
        for _ in 0..400 {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let at = places[(state >> 33) as usize % places.len()];
            let before = std::mem::replace(&mut bytes[at], (state >> 24) as u8);
            read(path, &bytes);
            bytes[at] = before;
        }
        assert_eq!(
            read(path, &bytes[..bytes.len() / 2]).is_some(),
            path != "app",
            "{path}"
        );
    }
}
