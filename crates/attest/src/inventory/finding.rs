//! What one file says about packages.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::dpkg::DpkgPackage;
use crate::os::OsRelease;
use crate::package::Ecosystem;

/// Maximum length of a name or version.
const NAME_MAX: usize = 512;
/// Maximum length of a licence. Some packages put its whole text into that field.
const LICENCE_MAX: usize = 200;

/// A finding, or why the file cannot be parsed.
pub(super) type Parsed<T> = Result<T, String>;

/// What one file says about packages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileFinding {
    /// The distribution of the root that it is in.
    Release(OsRelease),
    /// A dpkg database.
    Dpkg(Vec<DpkgPackage>),
    /// The licence lines of a Debian copyright file.
    Copyright(BTreeSet<String>),
    /// Any other list of packages.
    Packages {
        /// The packages.
        packages: Vec<FoundPackage>,
        /// The libraries of languages that a distribution has installed, relative to its root.
        owned: Vec<String>,
    },
    /// Why it cannot be parsed.
    Unreadable(String),
}

impl FileFinding {
    /// `None` if there is nothing to record.
    pub(super) fn listing(packages: Vec<FoundPackage>, owned: Vec<String>) -> Option<FileFinding> {
        let is_empty = packages.is_empty() && owned.is_empty();
        (!is_empty).then_some(FileFinding::Packages { packages, owned })
    }
}

/// A package, apart from where it was found.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FoundPackage {
    /// Its package manager.
    pub ecosystem: Ecosystem,
    /// Its name.
    pub name: String,
    /// Its version, as its package manager writes it.
    pub version: String,
    /// Empty for an application's package.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub arch: String,
    /// The name of its source package, if that differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// Its source package, as package URLs of its ecosystem name it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upstream: Option<String>,
    /// The licence that it declares, in any notation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub licence: Option<String>,
    /// Where it is inside an archive, such as `!/BOOT-INF/lib/a.jar`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub inside: String,
}

impl FoundPackage {
    /// `None` unless the name and version can be part of a package URL.
    pub(super) fn new(ecosystem: Ecosystem, name: &str, version: &str) -> Option<FoundPackage> {
        let is_word = |text: &str| {
            (1..=NAME_MAX).contains(&text.len())
                && !text.contains(|c: char| c.is_whitespace() || c.is_control())
        };
        let (name, version) = (name.trim(), version.trim());
        let is_valid = is_word(name) && is_word(version) && name.split(['/', ':']).all(is_word);
        is_valid.then(|| FoundPackage {
            ecosystem,
            name: name.to_owned(),
            version: version.to_owned(),
            arch: String::new(),
            source: None,
            upstream: None,
            licence: None,
            inside: String::new(),
        })
    }

    pub(super) fn licensed(self, licence: Option<&str>) -> FoundPackage {
        let is_name = |text: &&str| {
            (1..=LICENCE_MAX).contains(&text.len()) && !text.contains(char::is_control)
        };
        let licence = licence.map(str::trim).filter(is_name).map(str::to_owned);
        FoundPackage { licence, ..self }
    }
}
