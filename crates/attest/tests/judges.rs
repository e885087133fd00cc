//! What we write, judged by others: syft and dpkg on the same root, the published CycloneDX schema,
//! SPDX's own validator, and in-toto's and securesystemslib's readers.
//!
//! The judges are Python packages in an environment of their own
//! (`crates/attest/tests/judges/requirements.txt`); `cargo xtask test judges` makes it and says where it
//! is in `OAST_JUDGES`. Without it the tests are skipped.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "a test may read a clock, sleep and print"
)]
#![expect(
    clippy::unwrap_used,
    reason = "a test's own helpers panic as the test does"
)]

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use oast_attest::dpkg;
use oast_attest::dsse;
use oast_attest::hash::{FileHasher, sha256_hex};
use oast_attest::inventory::{EvidenceKind, FileFinding, PackageInventory};
use oast_attest::key::SigningKey;
use oast_attest::licence;
use oast_attest::os::OsRelease;
use oast_attest::provenance::{
    self, BuildMetadata, BuilderIdentity, ProvenanceStatement, ResourceDescriptor, RunDetails,
};
use oast_attest::sbom::{CopiedFile, Sbom, cyclonedx, spdx};

/// The environment's `bin` folder.
fn judges() -> Option<PathBuf> {
    let bin = std::env::var_os("OAST_JUDGES").map(PathBuf::from);
    if bin.is_none() {
        skip("the validators that `cargo xtask test judges` installs");
    }
    bin
}

/// Records that the running test is skipped, as `oast_daemon::testing::have` does.
fn skip(prerequisite: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let line = format!("{test} needs {prerequisite}\n");
    print!("SKIPPED: {line}");
    if let Some(log) = std::env::var_os("OAST_SKIP_LOG") {
        let log = fs::OpenOptions::new().create(true).append(true).open(log);
        log.unwrap().write_all(line.as_bytes()).unwrap();
    }
}

/// Runs one of the Python judges on a folder of documents.
fn ask(bin: &Path, judge: &str, folder: &Path) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/judges/judge.py");
    let output = Command::new(bin.join("python"))
        .arg(script)
        .arg(judge)
        .arg(folder)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{judge}: {}{said}",
        String::from_utf8_lossy(&output.stdout)
    );
}

/// A root with the packages of this machine, or none where this is no Debian. Syft reads nothing
/// else of it.
fn root(folder: &Path) -> Option<Sbom> {
    let status = fs::read_to_string("/var/lib/dpkg/status").ok()?;
    let mut packages = dpkg::installed_packages(&status);
    let put = |path: &str, text: &[u8]| {
        let file = folder.join(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    };
    put(dpkg::STATUS, status.as_bytes());
    let release = fs::read_to_string("/etc/os-release").unwrap();
    put("etc/os-release", release.as_bytes());
    for package in &mut packages {
        let path = package.copyright_path();
        if let Ok(text) = fs::read_to_string(Path::new("/").join(&path)) {
            package.licence = licence::declared_licence(&package.name, &text);
            put(&path, text.as_bytes());
        }
    }
    let mut hasher = FileHasher::default();
    hasher.update(b"<h1>hello</h1>\n");
    Some(Sbom {
        image: "web".to_owned(),
        disk: "5a".repeat(32),
        base: "debian-12".to_owned(),
        arch: "amd64".to_owned(),
        created: "2026-11-23T06:00:00Z".to_owned(),
        os: OsRelease::read(&release),
        packages,
        others: Vec::new(),
        files: vec![CopiedFile {
            path: "srv/www/a page.html".to_owned(),
            size: 15,
            hashes: hasher.finish(),
        }],
    })
}

fn write(folder: &Path, name: &str, bytes: &[u8]) {
    fs::write(folder.join(name), bytes).unwrap();
}

/// Every package that syft and dpkg-query find, with the same name, version, architecture and
/// package URL, and no other.
#[test]
fn an_sbom_has_the_packages_that_syft_and_dpkg_find_and_fits_the_published_schemas() {
    let Some(bin) = judges() else { return };
    let folder = tempfile::tempdir().unwrap();
    let Some(bom) = root(&folder.path().join("root")) else {
        skip("dpkg");
        return;
    };
    assert!(bom.packages.len() > 50);
    let listed = Command::new("dpkg-query")
        .args(["-W", "-f=${db:Status-Abbrev}\t${Package}\t${Version}\t${Architecture}\t${source:Package}\t${source:Version}\n"])
        .output()
        .unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();
    let mut theirs: Vec<&str> = listed
        .lines()
        .filter(|line| line.as_bytes()[1] == b'i')
        .map(|line| line.split_once('\t').unwrap().1)
        .collect();
    theirs.sort_unstable();
    let mut ours: Vec<String> = bom
        .packages
        .iter()
        .map(|p| {
            [
                p.name.as_str(),
                &p.version,
                &p.arch,
                &p.source,
                &p.source_version,
            ]
            .join("\t")
        })
        .collect();
    ours.sort_unstable();
    assert_eq!(ours, theirs);

    write(folder.path(), "ours.cdx.json", &cyclonedx(&bom));
    write(folder.path(), "ours.spdx.json", &spdx(&bom));
    let scan = format!("dir:{}", folder.path().join("root").display());
    let theirs = format!(
        "cyclonedx-json={}",
        folder.path().join("syft.cdx.json").display()
    );
    let syft = Command::new(bin.join("syft"))
        .args([
            "scan",
            &scan,
            "-q",
            "--select-catalogers",
            "dpkg",
            "-o",
            &theirs,
        ])
        .env("SYFT_CHECK_FOR_APP_UPDATE", "false")
        .output()
        .unwrap();
    assert!(
        syft.status.success(),
        "{}",
        String::from_utf8_lossy(&syft.stderr)
    );
    ask(&bin, "bills", folder.path());
}

/// Reads the files below `folder`, which has no symbolic links.
fn find(root: &Path, folder: &Path, findings: &mut Vec<(String, FileFinding)>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let metadata = path.metadata().unwrap();
        let name = path.strip_prefix(root).unwrap().to_str().unwrap();
        if metadata.is_dir() {
            find(root, &path, findings);
        } else if let Some(kind) = EvidenceKind::of(name, metadata.mode(), metadata.len()) {
            let file = fs::File::open(&path).unwrap();
            let mut read = |from: u64, into: &mut [u8]| file.read_exact_at(into, from);
            let finding = kind.read(name, metadata.len(), &mut read).unwrap();
            findings.extend(finding.map(|finding| (name.to_owned(), finding)));
        }
    }
}

/// The roots that `applications.py` lays out include a real Go program and real Python packages.
#[test]
fn applications_and_containers_have_the_packages_that_syft_finds() {
    let Some(bin) = judges() else { return };
    let folder = tempfile::tempdir().unwrap();
    ask(&bin, "lay_out", folder.path());
    let (root, mut findings) = (folder.path().join("root"), Vec::new());
    find(&root, &root, &mut findings);
    let findings = findings.iter().map(|(path, one)| (path.as_str(), one));
    let inventory = PackageInventory::assemble(&findings.collect(), &|_| None);
    assert_eq!(inventory.unreadable, []);
    let bom = Sbom {
        image: "web".to_owned(),
        disk: "5a".repeat(32),
        base: "debian-12".to_owned(),
        arch: "amd64".to_owned(),
        created: "2026-11-23T06:00:00Z".to_owned(),
        os: inventory.os,
        packages: inventory.packages,
        others: inventory.others,
        files: Vec::new(),
    };
    write(folder.path(), "ours.cdx.json", &cyclonedx(&bom));
    write(folder.path(), "ours.spdx.json", &spdx(&bom));
    ask(&bin, "compare", folder.path());
}

/// This test program is a Rust program without a list of its crates.
#[test]
fn a_plain_rust_program_shows_crates_that_it_links() {
    let program = fs::read(std::env::current_exe().unwrap()).unwrap();
    let mut read = |from: u64, into: &mut [u8]| {
        into.copy_from_slice(&program[from as usize..][..into.len()]);
        Ok(())
    };
    let finding = EvidenceKind::Program.read("judges", program.len() as u64, &mut read);
    let Some(FileFinding::Packages { packages, .. }) = finding.unwrap() else {
        panic!("no crates were found");
    };
    let lock = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../Cargo.lock");
    let lock = fs::read_to_string(lock).unwrap();
    let json = packages.iter().find(|one| one.name == "serde_json");
    let entry = format!(
        "name = \"serde_json\"\nversion = \"{}\"",
        json.unwrap().version
    );
    assert!(lock.contains(&entry), "{packages:?}");
}

/// The readers of the specifications' own authors accept what we sign, and refuse it when a byte is
/// changed.
#[test]
fn provenance_is_read_and_its_signature_accepted_by_in_totos_own_tools() {
    let Some(bin) = judges() else { return };
    let folder = tempfile::tempdir().unwrap();
    let key = SigningKey::read(&SigningKey::generate().unwrap()).unwrap();
    let mut source = ResourceDescriptor::new(
        "source",
        "gitCommit",
        "0123456789abcdef0123456789abcdef01234567",
    );
    source.uri = "git+https://example.org/web@refs/heads/main".to_owned();
    let mut layer = ResourceDescriptor::new("layer 1: base debian-12", "oastBlob", "ab".repeat(32));
    layer.annotations.insert("worker".to_owned(), "w1".into());
    let statement = ProvenanceStatement::new(
        vec![
            ResourceDescriptor::new(provenance::DISK, "blake3", "5a".repeat(32)),
            ResourceDescriptor::new(provenance::CYCLONEDX, "sha256", sha256_hex(b"bill")),
        ],
        [("commit".to_owned(), "0123".into())].into(),
        [("worker".to_owned(), "w1".into())].into(),
        vec![source, layer],
        RunDetails {
            builder: BuilderIdentity {
                id: "oast://acme".to_owned(),
                version: BTreeMap::from([("oast".to_owned(), "0.1.0".to_owned())]),
            },
            metadata: BuildMetadata {
                invocation_id: "oast://acme/r-1/t-2-0/3".to_owned(),
                started_on: Some("2026-11-23T20:00:00.000Z".to_owned()),
            },
        },
    );
    let envelope = dsse::sign_statement(&key, &statement.to_json());
    write(folder.path(), "envelope.json", &envelope.to_json());
    write(folder.path(), "key.pem", key.public().to_pem().as_bytes());
    ask(&bin, "provenance", folder.path());
}

/// A key that `openssl genpkey` or another tool made signs for us, and ours is read by them.
#[test]
fn keys_are_exchanged_with_other_tools_in_both_directions() {
    let Some(bin) = judges() else { return };
    let folder = tempfile::tempdir().unwrap();
    write(
        folder.path(),
        "ours.pem",
        SigningKey::generate().unwrap().as_bytes(),
    );
    ask(&bin, "keys", folder.path());
    let text = fs::read_to_string(folder.path().join("theirs.pem")).unwrap();
    let key = SigningKey::read(&text).unwrap();
    let theirs = fs::read_to_string(folder.path().join("theirs.pub.pem")).unwrap();
    assert_eq!(key.public().to_pem().trim(), theirs.trim());
    let ours = fs::read_to_string(folder.path().join("ours.pem")).unwrap();
    let ours = SigningKey::read(&ours).unwrap().public().to_pem();
    let read = fs::read_to_string(folder.path().join("ours.pub.pem")).unwrap();
    assert_eq!(ours.trim(), read.trim());
}
