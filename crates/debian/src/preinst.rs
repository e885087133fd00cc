//! The `preinst` scripts of a base, and the packages that must be configured before one.
//!
//! Nearly all scripts work on the unpacked tree, so they first run together. dpkg's own order
//! applies only to those that fail there: the essential packages and the script's `Pre-Depends` are
//! configured, and it runs again. Policy requires scripts to be idempotent. Configuring in that order
//! for all would cost a dpkg run per script, and change the ids that users and groups get.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::database::{self, DatabaseError};
use super::index::{ControlStanzas, parse_relations};
use super::unpack::UnpackedPackage;

/// Scripts that must run first: users and groups, then the files that name them.
const FIRST: &[&str] = &["base-passwd", "base-files"];
/// Starts the last line of the first pass, which lists the packages whose script failed.
const FAILED: &str = "oast: preinst failed:";

/// The packages of a base by name.
#[derive(Debug, Default)]
pub(super) struct PreinstPlan<'a> {
    packages: BTreeMap<&'a str, PlannedPackage<'a>>,
    /// The first package that provides each virtual name.
    providers: BTreeMap<&'a str, &'a str>,
}

#[derive(Debug)]
struct PlannedPackage<'a> {
    /// Its name in dpkg's database.
    stem: String,
    has_script: bool,
    is_essential: bool,
    architecture: &'a str,
    pre_depends: &'a str,
    depends: &'a str,
}

impl<'a> PreinstPlan<'a> {
    pub(super) fn of(packages: &'a [UnpackedPackage]) -> Result<PreinstPlan<'a>, DatabaseError> {
        let mut plan = PreinstPlan::default();
        for package in packages {
            let control = database::control_text(package)?;
            let has_script = package.control.contains_key("preinst");
            plan.add(
                &package.name,
                database::info_file_stem(package, control),
                control,
                has_script,
            );
        }
        Ok(plan)
    }

    fn add(&mut self, name: &'a str, stem: String, control: &'a str, has_script: bool) {
        let stanza = ControlStanzas::new(control).next();
        let field = |key: &str| stanza.as_ref().and_then(|stanza| stanza.get(key));
        for provided in parse_relations(field("Provides").unwrap_or_default()).flatten() {
            self.providers.entry(provided.name).or_insert(name);
        }
        let package = PlannedPackage {
            stem,
            has_script,
            is_essential: field("Essential") == Some("yes"),
            architecture: field("Architecture").unwrap_or("all"),
            pre_depends: field("Pre-Depends").unwrap_or_default(),
            depends: field("Depends").unwrap_or_default(),
        };
        self.packages.insert(name, package);
    }

    /// The shell command that runs a package's script as dpkg would.
    pub(super) fn command(&self, name: &str) -> String {
        let PlannedPackage {
            stem, architecture, ..
        } = &self.packages[name];
        format!(
            "DPKG_MAINTSCRIPT_NAME=preinst DPKG_MAINTSCRIPT_PACKAGE={name} \
             DPKG_MAINTSCRIPT_ARCH={architecture} DPKG_MAINTSCRIPT_PACKAGE_REFCOUNT=1 \
             /var/lib/dpkg/info/{stem}.preinst install"
        )
    }

    /// One shell program that runs every script; none if there are no scripts.
    pub(super) fn first_pass(&self) -> Option<String> {
        let with_script = self.packages.iter().filter(|(_, one)| one.has_script);
        let mut names: Vec<&str> = with_script.map(|(name, _)| *name).collect();
        names.sort_by_key(|name| {
            FIRST
                .iter()
                .position(|first| first == name)
                .unwrap_or(FIRST.len())
        });
        let mut script = String::new();
        for name in &names {
            let _ = writeln!(
                script,
                "{} || failed=\"$failed {name}\"",
                self.command(name)
            );
        }
        (!names.is_empty()).then(|| format!("{script}echo; echo \"{FAILED}$failed\"\n"))
    }

    /// The packages whose script failed in the first pass, each with the packages to configure
    /// before it runs again.
    pub(super) fn second_pass(&self, output: &str) -> Vec<(&'a str, Vec<&str>)> {
        let line = output
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix(FAILED));
        let names = line.unwrap_or_default().split_whitespace();
        let package_names = names.filter_map(|name| Some(*self.packages.get_key_value(name)?.0));
        let mut failed: Vec<&'a str> = package_names.collect();
        let mut configured: BTreeSet<&'a str> = BTreeSet::new();
        let mut steps = Vec::new();
        while !failed.is_empty() {
            let is_free = |name: &&'a str| {
                let needed = self.needed_by(name);
                failed
                    .iter()
                    .all(|other| other == name || !needed.contains(other))
            };
            // In a cycle, any script can be first.
            let place = failed.iter().position(is_free).unwrap_or(0);
            let mut needed = self.needed_by(failed[place]);
            needed.retain(|name| !failed.contains(name) && configured.insert(*name));
            let stems = needed.iter().map(|name| self.packages[name].stem.as_str());
            steps.push((failed.remove(place), stems.collect()));
        }
        steps
    }

    /// The essential packages and a package's `Pre-Depends`, with everything that they depend on.
    fn needed_by(&self, name: &str) -> BTreeSet<&'a str> {
        let essential = self.packages.iter().filter(|(_, one)| one.is_essential);
        let mut next: Vec<&'a str> = essential.map(|(name, _)| *name).collect();
        next.extend(self.resolve(self.packages[name].pre_depends));
        let mut needed = BTreeSet::new();
        while let Some(name) = next.pop() {
            if needed.insert(name) {
                let package = &self.packages[name];
                next.extend(self.resolve(package.pre_depends));
                next.extend(self.resolve(package.depends));
            }
        }
        needed
    }

    /// For each group of alternatives, the first that the base has.
    fn resolve(&self, field: &'a str) -> Vec<&'a str> {
        let find = |name: &'a str| match self.packages.contains_key(name) {
            true => Some(name),
            false => self.providers.get(name).copied(),
        };
        let groups = parse_relations(field);
        let chosen = groups.filter_map(|group| group.iter().find_map(|one| find(one.name)));
        chosen.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_script_reruns_after_its_dependencies_and_each_package_is_configured_once() {
        let mut plan = PreinstPlan::default();
        for (name, control) in [
            ("app", "Pre-Depends: server, absent | users\n"),
            ("server", "Pre-Depends: adduser (>= 3)\nDepends: late\n"),
            ("adduser", "Depends: passwd\nProvides: users\n"),
            ("passwd", "Version: 1\n"),
            ("late", "Version: 1\n"),
            ("shell", "Essential: yes\n"),
            ("unrelated", "Version: 1\n"),
        ] {
            plan.add(name, name.to_owned(), control, true);
        }
        assert_eq!(plan.second_pass(&format!("noise\n{FAILED}\n")), []);
        let steps = plan.second_pass(&format!("noise\n{FAILED} app server\n"));
        let server = ("server", vec!["adduser", "passwd", "shell"]);
        assert_eq!(steps, [server, ("app", vec!["late", "server"])]);
    }
}
