//! The databases of apk and dpkg, and the libraries of languages that they own.

use std::collections::BTreeMap;

use super::finding::{FileFinding, FoundPackage};
use crate::dpkg::DpkgPackage;
use crate::package::Ecosystem;

/// Where distributions install the libraries of languages.
const LIBRARY_PREFIXES: [&str; 7] = [
    "usr/lib/python",
    "usr/lib64/python",
    "usr/lib/nodejs/",
    "usr/share/nodejs/",
    "usr/share/java/",
    "usr/lib/java/",
    "usr/share/maven-repo/",
];
/// How the files that describe those libraries end.
const METADATA_SUFFIXES: [&str; 5] = ["METADATA", "PKG-INFO", ".egg-info", "package.json", ".jar"];

/// Whether a file that a distribution owns describes a library which the distribution patches. Its
/// upstream version would make scanners report vulnerabilities that are fixed. Vendors' packages
/// bundle their libraries elsewhere, and those are listed.
pub(super) fn is_patched_library(path: &str) -> bool {
    LIBRARY_PREFIXES.iter().any(|one| path.starts_with(one))
        && METADATA_SUFFIXES.iter().any(|one| path.ends_with(one))
}

pub(super) fn dpkg_files(list: &str) -> Option<FileFinding> {
    let paths = list.lines().map(|line| line.trim_start_matches('/'));
    let owned = paths.filter(|path| is_patched_library(path));
    FileFinding::listing(Vec::new(), owned.map(str::to_owned).collect())
}

/// A dpkg package of a container.
pub(super) fn from_dpkg(package: &DpkgPackage) -> Option<FoundPackage> {
    let source = Some(package.source.clone()).filter(|source| *source != package.name);
    let upstream = match package.source_version == package.version {
        true => source.clone(),
        false => Some(format!("{}@{}", package.source, package.source_version)),
    };
    Some(FoundPackage {
        arch: package.arch.clone(),
        source,
        upstream,
        licence: package.licence.as_ref().map(|one| one.expression.clone()),
        ..FoundPackage::new(Ecosystem::Deb, &package.name, &package.version)?
    })
}

/// Each paragraph is a package, with one letter for each field.
pub(super) fn parse_apk_database(database: &str) -> Option<FileFinding> {
    let (mut packages, mut owned) = (Vec::new(), Vec::new());
    for paragraph in database.split("\n\n") {
        let mut fields: BTreeMap<&str, &str> = BTreeMap::new();
        for (key, value) in paragraph.lines().filter_map(|line| line.split_once(':')) {
            // `R` is a file in the latest directory `F`.
            if key == "R" {
                let path = format!("{}/{value}", fields.get("F").unwrap_or(&""));
                owned.extend(is_patched_library(&path).then_some(path));
            }
            fields.insert(key, value);
        }
        let field = |key: &str| fields.get(key).copied().unwrap_or_default();
        if let Some(package) = FoundPackage::new(Ecosystem::Apk, field("P"), field("V")) {
            let origin = Some(field("o")).filter(|one| !one.is_empty() && *one != field("P"));
            packages.push(FoundPackage {
                arch: field("A").to_owned(),
                source: origin.map(str::to_owned),
                upstream: origin.map(str::to_owned),
                ..package.licensed(Some(field("L")))
            });
        }
    }
    FileFinding::listing(packages, owned)
}
