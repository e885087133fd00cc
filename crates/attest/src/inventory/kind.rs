//! Which files describe packages, by their path, mode and size alone.

use std::io;

use super::content::{FileContent, ReadRange, text_of};
use super::finding::{FileFinding, Parsed};
use super::{archive, manifests, program, rpm, system};
use crate::os::OsRelease;
use crate::{dpkg, licence};

/// Smaller executables are not opened. Go and Rust programs contain their standard library.
const PROGRAM_BYTES_MIN: u64 = 128 << 10;
/// The part of Python's metadata that is read. Its headers precede the description.
const HEADER_BYTES: u64 = 64 << 10;

/// The directories of package databases, relative to a root. A longer one precedes its suffix.
const DATABASE_FOLDERS: [&str; 7] = [
    "var/lib/dpkg",
    "var/lib/dpkg/status.d",
    "var/lib/dpkg/info",
    "usr/lib/apk/db",
    "lib/apk/db",
    "var/lib/rpm",
    "usr/lib/sysimage/rpm",
];
/// A lock file in one of these directories belongs to a library's sources, not to an application.
const LIBRARY_FOLDERS: [&str; 7] = [
    "node_modules",
    "vendor",
    "site-packages",
    "dist-packages",
    "registry",
    "rustlib",
    "mod",
];

/// A kind of file that describes packages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvidenceKind {
    /// `os-release`.
    Release,
    /// dpkg's `status`.
    DpkgStatus,
    /// A file in a distroless image's `status.d`.
    DpkgFragment,
    /// The list of a Debian package's files.
    DpkgFiles,
    /// A Debian package's `copyright`.
    Copyright,
    /// apk's `installed`.
    ApkDatabase,
    /// rpm's database, in any of its formats.
    RpmDatabase,
    /// Changes that are not yet in rpm's database.
    RpmJournal,
    /// `package.json`.
    NpmManifest,
    /// `package-lock.json`.
    NpmLock,
    /// The metadata of an installed wheel or egg.
    PythonMetadata,
    /// Composer's `installed.json`.
    ComposerList,
    /// `Cargo.lock`.
    CargoLock,
    /// A Java archive, or a package in Yarn's cache.
    Archive,
    /// An executable, which may be a Go or Rust program.
    Program,
}

impl EvidenceKind {
    /// The kind of a regular file, whose path is relative to the root of the image.
    pub fn of(path: &str, mode: u32, size: u64) -> Option<EvidenceKind> {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let is_in = |suffix: &str| root_above(folder, suffix).is_some();
        let is_application = || !folder.split('/').any(|one| LIBRARY_FOLDERS.contains(&one));
        let is_rpm = || is_in("var/lib/rpm") || is_in("usr/lib/sysimage/rpm");
        let is_in_docs = || {
            let parent = folder.rsplit_once('/').map_or("", |(parent, _)| parent);
            root_above(parent, "usr/share/doc").is_some()
        };
        let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
        Some(match (name, extension) {
            _ if size == 0 => return None,
            ("package.json", _) if manifests::is_npm_package(folder) => EvidenceKind::NpmManifest,
            ("package-lock.json", _) if is_application() => EvidenceKind::NpmLock,
            ("Cargo.lock", _) if is_application() => EvidenceKind::CargoLock,
            ("installed.json", _) if is_in("composer") => EvidenceKind::ComposerList,
            ("METADATA", _) if folder.ends_with(".dist-info") => EvidenceKind::PythonMetadata,
            ("PKG-INFO", _) if folder.ends_with(".egg-info") || is_in("EGG-INFO") => {
                EvidenceKind::PythonMetadata
            }
            ("status", _) if is_in("var/lib/dpkg") => EvidenceKind::DpkgStatus,
            ("installed", _) if is_in("lib/apk/db") => EvidenceKind::ApkDatabase,
            ("rpmdb.sqlite" | "Packages" | "Packages.db", _) if is_rpm() => {
                EvidenceKind::RpmDatabase
            }
            ("rpmdb.sqlite-wal", _) if is_rpm() => EvidenceKind::RpmJournal,
            (_, "md5sums") => return None,
            _ if is_in("var/lib/dpkg/status.d") => EvidenceKind::DpkgFragment,
            (_, "list") if is_in("var/lib/dpkg/info") => EvidenceKind::DpkgFiles,
            (_, "egg-info") => EvidenceKind::PythonMetadata,
            (_, "zip") if folder.contains("yarn/") && is_in("cache") => EvidenceKind::Archive,
            _ if archive::is_java(name) => EvidenceKind::Archive,
            _ if name.starts_with("os-release") => EvidenceKind::Release,
            _ if name.starts_with("copyright") && is_in_docs() => EvidenceKind::Copyright,
            _ if mode & 0o111 != 0 && size >= PROGRAM_BYTES_MIN => EvidenceKind::Program,
            _ => return None,
        })
    }

    /// Reads a file of this kind. `None` if it says nothing about packages.
    ///
    /// # Errors
    /// Only those of `read`.
    pub fn read(
        self,
        path: &str,
        size: u64,
        read: ReadRange<'_>,
    ) -> io::Result<Option<FileFinding>> {
        let mut file = FileContent::new(size, read);
        let parsed = self.parse(path, &mut file);
        file.finish()?;
        Ok(parsed.unwrap_or_else(|why| Some(FileFinding::Unreadable(why))))
    }

    fn parse(self, path: &str, file: &mut FileContent<'_>) -> Parsed<Option<FileFinding>> {
        let packages = match self {
            EvidenceKind::Release => {
                return Ok(Some(FileFinding::Release(OsRelease::read(&file.text()?))));
            }
            EvidenceKind::DpkgStatus => {
                let packages = dpkg::installed_packages(&file.text()?);
                return Ok(Some(FileFinding::Dpkg(packages)));
            }
            EvidenceKind::DpkgFragment => {
                let packages = dpkg::unpacked_packages(&file.text()?);
                return Ok(Some(FileFinding::Dpkg(packages)));
            }
            EvidenceKind::Copyright => {
                return Ok(licence::licence_lines(&file.text()?).map(FileFinding::Copyright));
            }
            EvidenceKind::DpkgFiles => return Ok(system::dpkg_files(&file.text()?)),
            EvidenceKind::ApkDatabase => return Ok(system::parse_apk_database(&file.text()?)),
            EvidenceKind::RpmDatabase => return rpm::parse_rpm_database(&file.whole()?),
            EvidenceKind::RpmJournal => {
                return Err("rpm has not merged these changes into its database".to_owned());
            }
            EvidenceKind::NpmManifest => {
                Vec::from_iter(manifests::parse_npm_manifest(path, &file.text()?)?)
            }
            EvidenceKind::NpmLock => manifests::npm_lock(&file.text()?)?,
            EvidenceKind::PythonMetadata => {
                vec![manifests::parse_python_metadata(&text_of(
                    &file.part(0, HEADER_BYTES)?,
                ))?]
            }
            EvidenceKind::ComposerList => manifests::parse_composer_packages(&file.text()?)?,
            EvidenceKind::CargoLock => manifests::cargo_lock(&file.text()?)?,
            EvidenceKind::Archive => archive::find_archive_packages(path, &file.whole()?)?,
            EvidenceKind::Program => program::find_embedded_packages(file)?,
        };
        Ok(FileFinding::listing(packages, Vec::new()))
    }
}

/// What precedes the trailing components `suffix`: nothing, or a path that ends with a slash.
fn root_above<'p>(path: &'p str, suffix: &str) -> Option<&'p str> {
    let root = path.strip_suffix(suffix)?;
    (root.is_empty() || root.ends_with('/')).then_some(root)
}

/// The root that a file of a package database describes: empty, or a path that ends with a slash.
pub(super) fn root_of_database(path: &str) -> Option<&str> {
    let (folder, _) = path.rsplit_once('/')?;
    let mut suffixes = DATABASE_FOLDERS.into_iter();
    suffixes.find_map(|suffix| root_above(folder, suffix))
}
