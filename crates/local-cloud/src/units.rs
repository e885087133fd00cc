//! An image's application units, read and run without its init.
//!
//! Application units are the enabled services that do not belong to the base system: those enabled
//! by a package that the pipeline requested, or explicitly by a step. Each is either honoured or
//! rejected with a message that names the unit and the directive. Only limits and hardening are
//! ignored silently. Timers and other non-service units are skipped too, except sockets, without
//! which their services would not work.
//!
//! This module only reads: `plan` needs only directories, and `StartupPlan::script` returns text.
//! It does not reimplement systemd: there is one start order, and no jobs or targets.

use std::collections::BTreeSet;
use std::fmt;

pub mod tree;

mod file;
mod origin;
mod script;
mod service;

pub use tree::ImageTree;

use file::UnitFile;
use service::ServiceUnit;

/// The link directories of enabled units, for the targets that a server reaches.
const WANTS: [&str; 6] = [
    "/etc/systemd/system/multi-user.target.wants",
    "/etc/systemd/system/multi-user.target.requires",
    "/etc/systemd/system/default.target.wants",
    "/etc/systemd/system/graphical.target.wants",
    "/etc/systemd/system/network-online.target.wants",
    "/etc/systemd/system/sockets.target.wants",
];
/// The unit file directories. The first match wins.
const FOLDERS: [&str; 4] = [
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
/// Maximum units per image.
const UNITS_MAX: usize = 64;

/// A unit that cannot be honoured.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct UnsupportedUnit {
    /// The unit.
    pub unit: String,
    /// The unsupported directive.
    pub directive: String,
    /// The reason.
    pub why: String,
}

impl fmt::Display for UnsupportedUnit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unit {}: {} {}", self.unit, self.directive, self.why)
    }
}

/// Services in the order in which they start.
#[derive(Clone, Debug, Default)]
pub struct StartupPlan {
    services: Vec<ServiceUnit>,
    /// Enabled units that are not run, with the reason.
    pub left_out: Vec<String>,
}

impl StartupPlan {
    /// The names of the services, in the order in which they start.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.services.iter().map(|s| s.name.as_str())
    }
}

/// Reads the application units of an image.
///
/// # Errors
/// One of them cannot be honoured, or there is none.
pub fn plan_startup(tree: &ImageTree) -> Result<StartupPlan, UnsupportedUnit> {
    let of_base = enabled_units(&tree.base());
    let all = enabled_units(tree);
    let mut ours: Vec<String> = all.difference(&of_base).cloned().collect();
    ours.extend(origin::application_units(
        tree,
        all.intersection(&of_base).cloned(),
    ));
    ours.sort();
    let mut plan = StartupPlan::default();
    for name in &ours {
        let refuse = |directive: &str, why: &str| UnsupportedUnit {
            unit: name.clone(),
            directive: directive.to_owned(),
            why: why.to_owned(),
        };
        if crate::agents::is_agent(name) {
            plan.left_out.push(format!("{name}: it requires Azure"));
            continue;
        }
        match name.rsplit_once('.').map(|(_, kind)| kind) {
            Some("service") => {}
            Some("socket") => {
                return Err(refuse(
                    "its unit type",
                    "is not supported without the image's own init",
                ));
            }
            _ => {
                plan.left_out.push(format!(
                    "{name}: only services can run without the image's init"
                ));
                continue;
            }
        }
        let Some(file) = load_unit(tree, name).map_err(|why| refuse("its file", &why))? else {
            plan.left_out.push(format!("{name}: masked"));
            continue;
        };
        match ServiceUnit::read(name, &file, tree)? {
            Some(service) => plan.services.push(service),
            None => plan
                .left_out
                .push(format!("{name}: a condition is not met")),
        }
    }
    if plan.services.is_empty() || plan.services.len() > UNITS_MAX {
        return Err(UnsupportedUnit {
            unit: "the image".to_owned(),
            directive: format!("{} application units;", plan.services.len()),
            why: format!(
                "1 to {UNITS_MAX} are needed: enable one in a bake step (`systemctl enable NAME`)"
            ),
        });
    }
    sort_by_start_order(&mut plan.services);
    Ok(plan)
}

/// Names of the units that are enabled in a tree.
fn enabled_units(tree: &ImageTree) -> BTreeSet<String> {
    WANTS.iter().flat_map(|folder| tree.list(folder)).collect()
}

/// The unit's assignments with its drop-ins; none when it is masked.
fn load_unit(tree: &ImageTree, name: &str) -> Result<Option<UnitFile>, String> {
    let template = name.split_once('@').and_then(|(prefix, rest)| {
        rest.rsplit_once('.')
            .map(|(_, kind)| format!("{prefix}@.{kind}"))
    });
    let names: Vec<&str> = [Some(name), template.as_deref()]
        .into_iter()
        .flatten()
        .collect();
    for name in &names {
        for folder in FOLDERS {
            let path = format!("{folder}/{name}");
            if tree.is_masked(&path) {
                return Ok(None);
            }
            let Some(text) = tree.read(&path) else {
                continue;
            };
            let mut file = UnitFile::default();
            file.add(&text);
            for dropin in read_dropins(tree, &names) {
                file.add(&dropin);
            }
            return Ok(Some(file));
        }
    }
    Err(format!("was not found in {}", FOLDERS.join(", ")))
}

/// Texts of the drop-ins in the order of their file names, each name once.
fn read_dropins(tree: &ImageTree, names: &[&str]) -> Vec<String> {
    let mut dropins = std::collections::BTreeMap::new();
    for folder in FOLDERS.iter().rev() {
        for name in names.iter().rev() {
            let folder = format!("{folder}/{name}.d");
            for file in tree.list(&folder) {
                if file.ends_with(".conf") {
                    let text = tree.read(&format!("{folder}/{file}")).unwrap_or_default();
                    dropins.insert(file, text);
                }
            }
        }
    }
    dropins.into_values().collect()
}

/// Sorts the services by their `After=` relations, and otherwise by name. A cycle is broken at its
/// first name.
fn sort_by_start_order(services: &mut Vec<ServiceUnit>) {
    let mut rest = std::mem::take(services);
    while !rest.is_empty() {
        let waits = |s: &ServiceUnit| {
            s.after
                .iter()
                .any(|name| *name != s.name && rest.iter().any(|r| r.name == *name))
        };
        let next = rest.iter().position(|s| !waits(s)).unwrap_or(0);
        services.push(rest.remove(next));
    }
}

#[cfg(test)]
mod tests;
