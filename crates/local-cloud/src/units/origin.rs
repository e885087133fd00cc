//! Finds the applications among the base's enabled units. A package that the pipeline requested may
//! enable its service in the base itself.
//!
//! A unit belongs to the system if its package is on every system (by Debian's priority), if the
//! engine adds its package to every base or to those for Azure, or if no package owns it.

use std::collections::BTreeMap;

use oast_debian::distribution::SYSTEM_PACKAGES;

use super::{FOLDERS, ImageTree};

/// The directory of dpkg's file lists.
const INFO: &str = "/var/lib/dpkg/info";
pub(super) const STATUS: &str = "/var/lib/dpkg/status";
/// The priorities of packages that every system has.
const PRIORITIES: [&str; 3] = ["required", "important", "standard"];
/// The packages of Azure's VM agent.
const VM_AGENTS: [&str; 2] = ["waagent", "walinuxagent"];
/// The services that a base gets together with that agent.
const WITH_VM_AGENT: [&str; 5] = [
    "azure-vm-utils",
    "chrony",
    "hyperv-daemons",
    "openssh-server",
    "rsyslog",
];

/// Those of `units` that belong to packages beyond the base system.
pub fn application_units(tree: &ImageTree, units: impl IntoIterator<Item = String>) -> Vec<String> {
    let base = tree.base();
    let owners = packages_by_unit(&base);
    let priorities = package_priorities(&base);
    let is_for_azure = VM_AGENTS.iter().any(|name| priorities.contains_key(*name));
    units
        .into_iter()
        .filter(|unit| {
            owners.get(unit).is_some_and(|package| {
                let common = priorities
                    .get(package)
                    .is_some_and(|priority| PRIORITIES.contains(&priority.as_str()));
                let is_added = SYSTEM_PACKAGES.contains(&package.as_str())
                    || (is_for_azure && WITH_VM_AGENT.contains(&package.as_str()));
                !common && !is_added
            })
        })
        .collect()
}

/// Unit file name to package.
fn packages_by_unit(tree: &ImageTree) -> BTreeMap<String, String> {
    let mut owners = BTreeMap::new();
    for file in tree.list(INFO) {
        let Some(package) = file.strip_suffix(".list") else {
            continue;
        };
        // `name:arch` where several architectures may be installed.
        let package = package.split(':').next().unwrap_or(package);
        for line in tree
            .read(&format!("{INFO}/{file}"))
            .unwrap_or_default()
            .lines()
        {
            if let Some((folder, name)) = line.rsplit_once('/')
                && FOLDERS.contains(&folder)
            {
                owners.insert(name.to_owned(), package.to_owned());
            }
        }
    }
    owners
}

/// Package to priority.
fn package_priorities(tree: &ImageTree) -> BTreeMap<String, String> {
    let mut priorities = BTreeMap::new();
    let mut package = "";
    let status = tree.read(STATUS).unwrap_or_default();
    for line in status.lines() {
        if let Some(name) = line.strip_prefix("Package: ") {
            package = name.trim();
        } else if let Some(priority) = line.strip_prefix("Priority: ") {
            priorities.insert(package.to_owned(), priority.trim().to_owned());
        }
    }
    priorities
}
