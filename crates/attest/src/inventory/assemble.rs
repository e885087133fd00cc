//! Combines the findings of a file system's files into its packages.

use std::collections::{BTreeMap, BTreeSet};

use super::finding::{FileFinding, FoundPackage};
use super::kind::root_of_database;
use super::system;
use crate::dpkg::{self, DpkgPackage};
use crate::licence;
use crate::os::OsRelease;

/// Maximum number of symbolic links in one path.
const LINKS_MAX: usize = 16;
/// Maximum number of locations that are recorded for one package.
const LOCATIONS_MAX: usize = 20;
const OS_RELEASE: [&str; 2] = ["usr/lib/os-release", "etc/os-release"];

/// The target of the symbolic link at a path, if there is one.
pub type SymlinkLookup<'t> = &'t dyn Fn(&str) -> Option<&'t str>;

/// A package with the files that show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocatedPackage {
    /// The package.
    pub package: FoundPackage,
    /// The distribution that it is part of; `None` for an application's package.
    pub os: Option<OsRelease>,
    /// Absolute paths, sorted.
    pub locations: Vec<String>,
}

/// The packages of a file system.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PackageInventory {
    /// The distribution at its root.
    pub os: OsRelease,
    /// The packages in that root's dpkg database.
    pub packages: Vec<DpkgPackage>,
    /// All other packages, sorted.
    pub others: Vec<LocatedPackage>,
    /// The absolute paths of the files whose packages are missing, each with the reason.
    pub unreadable: Vec<(String, String)>,
}

impl PackageInventory {
    /// `findings` has the files that are visible, by their path without a leading slash.
    pub fn assemble(
        findings: &BTreeMap<&str, &FileFinding>,
        symlink: SymlinkLookup<'_>,
    ) -> PackageInventory {
        let files = Findings { findings, symlink };
        let mut inventory = PackageInventory {
            os: files.release(""),
            ..PackageInventory::default()
        };
        let owned = files.owned();
        let mut others: BTreeMap<(FoundPackage, Option<OsRelease>), BTreeSet<String>> =
            BTreeMap::new();
        for (&path, &finding) in findings {
            if owned.contains(path) || files.is_superseded_lock(path) {
                continue;
            }
            let root = root_of_database(path);
            let packages: Vec<FoundPackage> = match finding {
                FileFinding::Dpkg(packages) if path == dpkg::STATUS => {
                    inventory.packages = files.licensed("", packages);
                    continue;
                }
                FileFinding::Dpkg(packages) => {
                    let packages = files.licensed(root.unwrap_or_default(), packages);
                    packages.iter().filter_map(system::from_dpkg).collect()
                }
                FileFinding::Packages { packages, .. } => packages.clone(),
                FileFinding::Unreadable(why) => {
                    inventory.unreadable.push((format!("/{path}"), why.clone()));
                    continue;
                }
                FileFinding::Release(_) | FileFinding::Copyright(_) => continue,
            };
            let root = root.filter(|_| !packages.is_empty());
            let os = root.map(|root| files.release(root));
            for mut package in packages {
                let location = format!("/{path}{}", std::mem::take(&mut package.inside));
                others
                    .entry((package, os.clone()))
                    .or_default()
                    .insert(location);
            }
        }
        let located = others
            .into_iter()
            .map(|((package, os), locations)| LocatedPackage {
                package,
                os,
                locations: locations.into_iter().take(LOCATIONS_MAX).collect(),
            });
        inventory.others = located.collect();
        inventory
    }
}

struct Findings<'f, 't> {
    findings: &'f BTreeMap<&'f str, &'f FileFinding>,
    symlink: SymlinkLookup<'t>,
}

impl Findings<'_, '_> {
    /// The finding at a path of a root. Links stay inside that root.
    fn get(&self, root: &str, path: &str) -> Option<&FileFinding> {
        let mut open: Vec<&str> = path.rsplit('/').collect();
        let (mut resolved, mut links): (Vec<&str>, usize) = (Vec::new(), 0);
        while let Some(part) = open.pop() {
            match part {
                "" | "." => continue,
                ".." => {
                    resolved.pop();
                    continue;
                }
                _ => resolved.push(part),
            }
            if let Some(target) = (self.symlink)(&format!("{root}{}", resolved.join("/"))) {
                links += 1;
                if links > LINKS_MAX {
                    return None;
                }
                resolved.pop();
                if target.starts_with('/') {
                    resolved.clear();
                }
                open.extend(target.rsplit('/'));
            }
        }
        let path = format!("{root}{}", resolved.join("/"));
        self.findings.get(path.as_str()).copied()
    }

    fn release(&self, root: &str) -> OsRelease {
        let os_release = OS_RELEASE
            .iter()
            .find_map(|path| match self.get(root, path)? {
                FileFinding::Release(release) => Some(release.clone()),
                _ => None,
            });
        os_release.unwrap_or_else(|| OsRelease::read(""))
    }

    fn licensed(&self, root: &str, packages: &[DpkgPackage]) -> Vec<DpkgPackage> {
        let mut packages = packages.to_vec();
        for package in &mut packages {
            if let Some(FileFinding::Copyright(lines)) = self.get(root, &package.copyright_path()) {
                package.licence = licence::combine_licences(&package.name, lines);
            }
        }
        packages
    }

    /// The files whose libraries are listed as packages of their distribution.
    fn owned(&self) -> BTreeSet<String> {
        let mut all = BTreeSet::new();
        for (path, finding) in self.findings {
            if let FileFinding::Packages { owned, .. } = finding {
                let root = root_of_database(path).unwrap_or_default();
                all.extend(owned.iter().map(|path| format!("{root}{path}")));
            }
        }
        all
    }

    /// Whether this is npm's lock file beside installed packages, which say what is really there.
    fn is_superseded_lock(&self, path: &str) -> bool {
        path.strip_suffix("package-lock.json")
            .is_some_and(|folder| {
                let installed = format!("{folder}node_modules/");
                let mut paths = self.findings.keys();
                paths.any(|path| path.starts_with(&installed))
            })
    }
}
