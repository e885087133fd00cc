//! The packages of a Debian or Ubuntu root, from dpkg's own list.

use serde::{Deserialize, Serialize};

use crate::control::parse_stanzas;
use crate::licence::DeclaredLicence;

/// Path of dpkg's list of installed packages.
pub const STATUS: &str = "var/lib/dpkg/status";

/// One installed package.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DpkgPackage {
    /// The package name.
    pub name: String,
    /// The version, in dpkg's format.
    pub version: String,
    /// `all`, or a machine architecture.
    pub arch: String,
    /// The source package that it was built from.
    pub source: String,
    /// The source package's version, which is often but not always the same as `version`.
    pub source_version: String,
    /// The package's maintainer in the distribution.
    pub maintainer: String,
    /// The licence from its copyright file, if that file is machine-readable.
    #[serde(skip)]
    pub licence: Option<DeclaredLicence>,
}

impl DpkgPackage {
    /// Path of the package's copyright file, relative to the root.
    pub fn copyright_path(&self) -> String {
        format!("usr/share/doc/{}/copyright", self.name)
    }
}

/// The installed packages in a `status` file, sorted by name, architecture and version. Removed
/// packages with leftover configuration are omitted.
pub fn installed_packages(status: &str) -> Vec<DpkgPackage> {
    parse_status_file(status, false)
}

/// The packages in a file of a distroless image's `status.d`, which need not state their status.
pub(crate) fn unpacked_packages(status: &str) -> Vec<DpkgPackage> {
    parse_status_file(status, true)
}

fn parse_status_file(status: &str, is_status_optional: bool) -> Vec<DpkgPackage> {
    let mut packages: Vec<DpkgPackage> = parse_stanzas(status)
        .into_iter()
        .filter_map(|stanza| {
            let status = stanza.get("status");
            status
                .map_or(is_status_optional, |status| status.ends_with(" installed"))
                .then_some(())?;
            let take = |name: &str| stanza.get(name).cloned();
            let name = take("package")?;
            let version = take("version")?;
            let (source, source_version) = match stanza.get("source") {
                None => (name.clone(), version.clone()),
                Some(text) => match text.split_once(" (") {
                    None => (text.clone(), version.clone()),
                    Some((source, rest)) => {
                        (source.to_owned(), rest.trim_end_matches(')').to_owned())
                    }
                },
            };
            Some(DpkgPackage {
                arch: take("architecture")?,
                source,
                source_version,
                maintainer: take("maintainer").unwrap_or_default(),
                licence: None,
                name,
                version,
            })
        })
        .collect();
    let key = |package: &DpkgPackage| {
        let DpkgPackage {
            name,
            arch,
            version,
            ..
        } = package;
        (name.clone(), arch.clone(), version.clone())
    };
    packages.sort_by_cached_key(key);
    packages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_installed_packages_are_listed_with_their_sources() {
        let status = "Package: zlib1g\nStatus: install ok installed\nArchitecture: amd64\nVersion: 1:1.2\n\
            Source: zlib (1:1.1)\nDescription: x\n Package: not a field\n\nPackage: gone\n\
            Status: deinstall ok config-files\nArchitecture: all\nVersion: 1\n\n\nPackage: libc-bin\n\
            Status: hold ok installed\nArchitecture: amd64\nVersion: 2.36\nSource: glibc\n\nPackage: adduser\n\
            Status: install ok installed\nArchitecture: all\nVersion: 3.1";
        let found = installed_packages(status);
        let text: Vec<_> = found
            .iter()
            .map(|p| {
                let DpkgPackage {
                    name,
                    version,
                    arch,
                    source,
                    source_version,
                    ..
                } = p;
                format!("{name} {version} {arch} from {source} {source_version}")
            })
            .collect();
        assert_eq!(
            text,
            [
                "adduser 3.1 all from adduser 3.1",
                "libc-bin 2.36 amd64 from glibc 2.36",
                "zlib1g 1:1.2 amd64 from zlib 1:1.1",
            ]
        );
    }

    #[test]
    fn a_truncated_status_file_yields_its_complete_entries() {
        let status = "Package: a\nStatus: install ok installed\nVersion: 1\nArchitecture: all\n\nPackage: b\nStat";
        assert_eq!(installed_packages(status).len(), 1);
        assert_eq!(installed_packages("\n\n:\n::\n"), []);
    }
}
