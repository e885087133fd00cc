//! Packages of any ecosystem, the list of them that is stored with a version, and searches in it.

use serde::{Deserialize, Serialize};

/// Maximum length of a search.
const QUERY_MAX: usize = 512;

/// A package manager and its namespace of names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Ecosystem {
    /// Debian and Ubuntu.
    Deb,
    /// Alpine and Wolfi.
    Apk,
    /// Red Hat, SUSE, Amazon Linux and Azure Linux.
    Rpm,
    /// JavaScript.
    Npm,
    /// Python.
    Pypi,
    /// Java. Names are `GROUP:ARTIFACT`.
    Maven,
    /// Go modules.
    Golang,
    /// PHP.
    Composer,
    /// Rust.
    Cargo,
}

impl Ecosystem {
    const ALL: [Ecosystem; 9] = [
        Ecosystem::Deb,
        Ecosystem::Apk,
        Ecosystem::Rpm,
        Ecosystem::Npm,
        Ecosystem::Pypi,
        Ecosystem::Maven,
        Ecosystem::Golang,
        Ecosystem::Composer,
        Ecosystem::Cargo,
    ];

    /// The type in a package URL.
    pub const fn as_str(self) -> &'static str {
        match self {
            Ecosystem::Deb => "deb",
            Ecosystem::Apk => "apk",
            Ecosystem::Rpm => "rpm",
            Ecosystem::Npm => "npm",
            Ecosystem::Pypi => "pypi",
            Ecosystem::Maven => "maven",
            Ecosystem::Golang => "golang",
            Ecosystem::Composer => "composer",
            Ecosystem::Cargo => "cargo",
        }
    }
}

/// One entry of the package list that is stored with a version.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ListedPackage {
    /// Its name in its ecosystem.
    pub name: String,
    /// Its version.
    pub version: String,
    /// Empty for an application's package.
    pub arch: String,
    /// [`Ecosystem::as_str`]. `None` in lists that cover only the system's dpkg packages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ecosystem: Option<String>,
    /// The source package, if it has another name. Advisories of distributions refer to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The absolute paths of the files that show it. Empty for the system's own dpkg packages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locations: Vec<String>,
}

/// A search for packages: `[ECOSYSTEM:]NAME[@VERSION]`, where `*` matches any text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackageQuery {
    ecosystem: Option<Ecosystem>,
    /// In lower case.
    name: String,
    version: Option<String>,
}

impl PackageQuery {
    /// # Errors
    /// What is wrong with the text, and how to write it.
    pub fn parse(text: &str) -> Result<PackageQuery, &'static str> {
        if text.len() > QUERY_MAX || text.contains(char::is_whitespace) {
            return Err("specify one package without spaces, such as lodash or npm:lodash@4.17.*");
        }
        if text.starts_with("pkg:") {
            return Err("use a name such as npm:lodash@4.17.21 instead of a package URL");
        }
        let prefixed = text.split_once(':').and_then(|(prefix, rest)| {
            let prefix = prefix.to_ascii_lowercase();
            let prefix = if prefix == "go" { "golang" } else { &prefix };
            let mut all = Ecosystem::ALL.into_iter();
            Some((all.find(|one| one.as_str() == prefix)?, rest))
        });
        let rest = prefixed.map_or(text, |(_, rest)| rest);
        // A leading `@` belongs to an npm scope.
        let (name, version) = match rest.rsplit_once('@') {
            Some((name, version)) if !name.is_empty() => (name, Some(version)),
            _ => (rest, None),
        };
        if name.is_empty() || version == Some("") {
            return Err("use NAME or NAME@VERSION, such as lodash@4.17.21");
        }
        if name.contains(['<', '>', '=']) || version.is_some_and(is_range) {
            return Err("version ranges are not supported: use `*`, as in lodash@4.17.*");
        }
        let ecosystem = prefixed.map(|(ecosystem, _)| ecosystem);
        check_colons(ecosystem, name)?;
        Ok(PackageQuery {
            ecosystem,
            name: name.to_lowercase(),
            version: version.map(str::to_owned),
        })
    }

    /// Whether the search finds a package by its name, its Maven artifact or its source package.
    pub fn matches(&self, package: &ListedPackage) -> bool {
        let ecosystem = package.ecosystem.as_deref().unwrap_or("deb");
        if self.ecosystem.is_some_and(|own| own.as_str() != ecosystem) {
            return false;
        }
        let is_name = |name: &str| match ecosystem {
            "pypi" => matches_pattern(&python_name(&self.name), &python_name(name)),
            _ => matches_pattern(&self.name, &name.to_lowercase()),
        };
        let artifact = package.name.split_once(':').map(|(_, artifact)| artifact);
        let others = artifact.into_iter().chain(package.source.as_deref());
        let mut names = others.chain([package.name.as_str()]);
        let is_version = |version: &str| {
            matches_pattern(
                strip_version_prefix(version),
                strip_version_prefix(&package.version),
            )
        };
        names.any(is_name) && self.version.as_deref().is_none_or(is_version)
    }
}

/// Only Maven's names have a colon. Any other would match nothing, which reads as "not affected".
fn check_colons(ecosystem: Option<Ecosystem>, name: &str) -> Result<(), &'static str> {
    let Some((group, artifact)) = name.split_once(':') else {
        return Ok(());
    };
    let is_version = artifact.starts_with(|c: char| c.is_ascii_digit()) && artifact.contains('.');
    let is_other = ecosystem.is_some_and(|own| own != Ecosystem::Maven);
    if is_version || is_other {
        return Err("use [TYPE:]NAME[@VERSION], such as npm:lodash@4.17.21");
    }
    let is_site = ["crates.io", "pypi.org", "node.js"].contains(&group.to_lowercase().as_str());
    if ecosystem.is_none() && (is_site || !group.contains(['.', '*'])) {
        return Err(
            "unknown package type: use deb, apk, rpm, npm, pypi, maven, golang, composer or cargo; \
             for a Maven group without a dot, use maven:GROUP:ARTIFACT",
        );
    }
    if group.is_empty() || artifact.is_empty() || artifact.contains(':') {
        return Err("specify a Maven package as GROUP:ARTIFACT[@VERSION]");
    }
    Ok(())
}

fn is_range(version: &str) -> bool {
    version.starts_with(['<', '>', '=', '^', '~'])
}

/// A version without the `v` of Go modules and Composer, or the `go` of Go's releases.
fn strip_version_prefix(version: &str) -> &str {
    version.trim_start_matches("go").trim_start_matches('v')
}

/// The normal form of a Python project's name (PEP 503).
pub(crate) fn python_name(name: &str) -> String {
    let parts = name.split(['-', '_', '.']).filter(|part| !part.is_empty());
    parts.collect::<Vec<&str>>().join("-").to_lowercase()
}

fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((head, tail)) = pattern.rsplit_once('*') else {
        return pattern == text;
    };
    let mut parts = head.split('*');
    let rest = text.strip_suffix(tail);
    let rest = rest.and_then(|rest| rest.strip_prefix(parts.next()?));
    rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_finds_packages_by_the_names_that_advisories_use() {
        let package = |ecosystem: &str, name: &str, version: &str| ListedPackage {
            name: name.to_owned(),
            version: version.to_owned(),
            ecosystem: Some(ecosystem.to_owned()).filter(|text| !text.is_empty()),
            source: (name == "libssl3").then(|| "openssl".to_owned()),
            ..ListedPackage::default()
        };
        let all = [
            package("npm", "@acme/log", "1.2.0"),
            package("pypi", "Ruamel.YAML", "0.18"),
            package("maven", "org.acme:log-core", "2.14.1"),
            package("golang", "example.org/log", "v1.2.0"),
            package("deb", "libssl3", "3.0.11-1"),
            package("", "bash", "1:5.2"),
        ];
        for (text, expected) in [
            ("@acme/log", &[0][..]),
            ("npm:@acme/log@1.2.0", &[0]),
            ("@acme/log@1.2", &[]),
            ("ruamel_yaml", &[1]),
            ("log-core@2.14.*", &[2]),
            ("org.acme:log-core", &[2]),
            ("go:*log", &[3]),
            ("*log*@1.2.0", &[0, 3]),
            ("log", &[]),
            ("*o*o*o*", &[2]),
            ("OpenSSL", &[4]),
            ("deb:bash@1:5.2", &[5]),
            ("apk:bash", &[]),
        ] {
            let query = PackageQuery::parse(text).unwrap();
            let found = (0..all.len()).filter(|index| query.matches(&all[*index]));
            assert_eq!(found.collect::<Vec<usize>>(), expected, "{text}");
        }
    }

    #[test]
    fn a_package_query_that_can_never_match_is_refused() {
        for text in ["", "npm:", "a@", "a b", "a<2", "a==2", "a@^1", "pkg:npm/a"] {
            assert!(PackageQuery::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_unknown_type_is_refused_with_the_known_ones() {
        for text in [
            "pip:flask",
            "apt:bash@1:5",
            "jar:a.b:c",
            "crates.io:a",
            ":a",
        ] {
            let why = PackageQuery::parse(text).unwrap_err();
            let mut types = Ecosystem::ALL.into_iter();
            assert!(types.all(|one| why.contains(one.as_str())), "{text}");
        }
        for text in ["a:4.17", "a.b:c:1.0", "deb:libc6:amd64", "a.b:", "maven::a"] {
            assert!(PackageQuery::parse(text).is_err(), "{text}");
        }
        for text in ["maven:junit:junit", "*:log4j", "bash@1:5.2", "Go:a"] {
            assert!(PackageQuery::parse(text).is_ok(), "{text}");
        }
    }
}
