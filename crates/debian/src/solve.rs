//! Which packages a system needs: a small, deterministic dependency solver.
//!
//! It selects as apt does for an empty system without recommended packages: first all essential and
//! required packages, then the requested ones. For each dependency it prefers a package that is
//! already selected, then the first installable alternative, and a real package over a provider.
//! When a choice causes a conflict, it is barred and the search restarts, up to a limit. The solver
//! is not complete: the archive of one distribution release is designed to be installable, and an
//! understandable result matters more here than one that only an exhaustive search would find.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::index::{IndexedPackage, PackageDependency, PackageIndex, parse_relations};

/// How many choices may be undone before the search fails.
const RESTARTS_MAX: usize = 64;

/// What the system must have.
#[derive(Clone, Copy, Debug)]
pub struct SolveRequest<'a> {
    /// Package names in addition to the essential and required ones.
    pub packages: &'a [String],
    /// Names treated as installed although no package is selected for them, because the engine
    /// provides their function (see [`super::configure`] on the initial ramdisk).
    pub provided: &'a [&'a str],
    /// Names preferred among a dependency's alternatives.
    pub preferred: &'a [&'a str],
    /// Whether to start from the essential and required packages; extra build tools do not.
    pub system: bool,
}

/// A request that cannot be satisfied.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum SolveError {
    #[error("cannot find package {name}: no configured archive has it for this suite{hint}")]
    Unknown { name: String, hint: String },
    #[error("cannot install {chain}: nothing satisfies `{wanted}`; {reasons}")]
    Unsatisfiable {
        chain: String,
        wanted: String,
        reasons: String,
    },
    #[error("cannot install {chain}: it conflicts with {other} (`{rule}`)")]
    Conflict {
        chain: String,
        other: String,
        rule: String,
    },
    #[error("the archives have no essential packages; is this a complete suite?")]
    NoEssential,
}

/// Chooses the packages; the result is ordered by name.
pub fn solve_dependencies<'p, 'a>(
    packages: &'p PackageIndex<'a>,
    request: &SolveRequest<'_>,
) -> Result<Vec<&'p IndexedPackage<'a>>, SolveError> {
    let mut barred_packages = BTreeSet::new();
    let mut first_error = None;
    for _ in 0..=RESTARTS_MAX {
        let mut search = DependencySearch {
            packages,
            request,
            barred: &barred_packages,
            chosen: BTreeMap::new(),
            queue: VecDeque::new(),
        };
        match search.run() {
            Ok(()) => {
                return Ok(search
                    .chosen
                    .into_values()
                    .map(|choice| choice.package)
                    .collect());
            }
            Err(SearchStop { error, culprits }) => {
                let error = first_error.get_or_insert(error).clone();
                // Bar the newest choice that had an alternative. If there is none, the search
                // fails.
                match culprits
                    .into_iter()
                    .find(|culprit| !barred_packages.contains(culprit))
                {
                    Some(culprit) => {
                        barred_packages.insert(culprit);
                    }
                    None => return Err(error),
                }
            }
        }
    }
    Err(first_error.unwrap_or(SolveError::NoEssential))
}

/// Why a search stopped, and the free choices that may have caused it, newest first.
struct SearchStop {
    error: SolveError,
    culprits: Vec<String>,
}

struct PackageChoice<'p, 'a> {
    package: &'p IndexedPackage<'a>,
    /// The package that required it, for messages; `None` if it was requested directly.
    wanted_by: Option<&'a str>,
    /// Whether another package could have been chosen in its place.
    free: bool,
    /// Order of the choice.
    turn: usize,
}

struct DependencySearch<'s, 'p, 'a> {
    packages: &'p PackageIndex<'a>,
    request: &'s SolveRequest<'s>,
    barred: &'s BTreeSet<String>,
    chosen: BTreeMap<&'a str, PackageChoice<'p, 'a>>,
    queue: VecDeque<&'p IndexedPackage<'a>>,
}

impl<'p, 'a> DependencySearch<'_, 'p, 'a> {
    fn run(&mut self) -> Result<(), SearchStop> {
        if self.request.system {
            let names: BTreeSet<&'a str> = self
                .packages
                .iter()
                .filter(|package| package.essential || package.priority == "required")
                .map(|package| package.name)
                .collect();
            if names.is_empty() {
                return Err(SolveError::NoEssential.into());
            }
            for name in names {
                // The newest version decides: a package may have lost its flag in an update.
                let Some(package) = self.packages.candidate(name) else {
                    continue;
                };
                if package.essential || package.priority == "required" {
                    self.choose(package, None, false)?;
                }
            }
        }
        let request = self.request;
        for name in request.packages {
            let package = self.requested(name)?;
            self.choose(package, None, false)?;
        }
        while let Some(package) = self.queue.pop_front() {
            for field in [package.pre_depends, package.depends] {
                for group in parse_relations(field) {
                    self.satisfy(package, &group)?;
                }
            }
        }
        Ok(())
    }

    fn requested(&self, name: &str) -> Result<&'p IndexedPackage<'a>, SearchStop> {
        if let Some(package) = self.packages.candidate(name) {
            return Ok(package);
        }
        if let [only] = self
            .packages
            .providers(&PackageDependency::any(name))
            .as_slice()
        {
            return Ok(only);
        }
        let similar = self.packages.similar(name);
        let hint = if similar.is_empty() {
            String::new()
        } else {
            format!("; did you mean {}?", similar.join(" or "))
        };
        Err(SolveError::Unknown {
            name: name.to_owned(),
            hint,
        }
        .into())
    }

    /// Makes sure that one alternative of a group is chosen.
    fn satisfy(
        &mut self,
        package: &'p IndexedPackage<'a>,
        group: &[PackageDependency<'a>],
    ) -> Result<(), SearchStop> {
        let provided =
            |dependency: &PackageDependency<'_>| self.request.provided.contains(&dependency.name);
        if group
            .iter()
            .any(|dependency| provided(dependency) || self.is_chosen(dependency))
        {
            return Ok(());
        }
        let mut offers: Vec<&'p IndexedPackage<'a>> = Vec::new();
        let (preferred, others): (Vec<&PackageDependency<'a>>, Vec<&PackageDependency<'a>>) = group
            .iter()
            .partition(|dependency| self.request.preferred.contains(&dependency.name));
        for dependency in preferred.into_iter().chain(others) {
            offers.extend(
                self.packages
                    .candidate(dependency.name)
                    .filter(|real| real.satisfies_by_name(dependency)),
            );
            offers.extend(self.packages.providers(dependency));
        }
        offers.retain(|offer| !self.barred.contains(offer.name));
        let mut seen_names = BTreeSet::new();
        offers.retain(|offer| seen_names.insert(offer.name));
        let free = offers.len() > 1;
        let mut stops = Vec::new();
        for offer in &offers {
            match self.conflict(offer, Some(package.name)) {
                None => return self.choose(offer, Some(package.name), free),
                Some(stop) => stops.push(stop),
            }
        }
        let dependency = group
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" | ");
        let reasons = if stops.is_empty() {
            group
                .iter()
                .map(|dependency| self.explain_unavailable(dependency))
                .collect::<Vec<_>>()
                .join("; ")
        } else {
            stops
                .iter()
                .map(|stop| stop.error.to_string())
                .collect::<Vec<_>>()
                .join("; ")
        };
        let mut culprits: Vec<String> = stops.into_iter().flat_map(|stop| stop.culprits).collect();
        culprits.extend(self.free_ancestors(package.name));
        Err(SearchStop {
            error: SolveError::Unsatisfiable {
                chain: self.chain(package.name),
                wanted: dependency,
                reasons,
            },
            culprits,
        })
    }

    fn explain_unavailable(&self, dependency: &PackageDependency<'_>) -> String {
        match self.packages.candidate(dependency.name) {
            Some(real) if self.barred.contains(real.name) => {
                format!("{} cannot be installed with the other packages", real.name)
            }
            Some(real) => {
                format!(
                    "the only available version of {} is {}",
                    real.name, real.version
                )
            }
            None => format!("the archives have no package named {}", dependency.name),
        }
    }

    fn is_chosen(&self, dependency: &PackageDependency<'_>) -> bool {
        match self.chosen.get(dependency.name) {
            Some(choice) if choice.package.satisfies_by_name(dependency) => true,
            _ => self.chosen.values().any(|choice| {
                !choice.package.provides.is_empty() && choice.package.provides(dependency)
            }),
        }
    }

    fn choose(
        &mut self,
        package: &'p IndexedPackage<'a>,
        wanted_by: Option<&'a str>,
        free: bool,
    ) -> Result<(), SearchStop> {
        if self.chosen.contains_key(package.name) {
            return Ok(());
        }
        if let Some(stop) = self.conflict(package, wanted_by) {
            return Err(stop);
        }
        let turn = self.chosen.len();
        self.chosen.insert(
            package.name,
            PackageChoice {
                package,
                wanted_by,
                free,
                turn,
            },
        );
        self.queue.push_back(package);
        Ok(())
    }

    /// Looks for a chosen package that cannot be installed together with this one.
    fn conflict(
        &self,
        package: &IndexedPackage<'a>,
        wanted_by: Option<&'a str>,
    ) -> Option<SearchStop> {
        for choice in self.chosen.values() {
            if choice.package.name == package.name {
                continue;
            }
            let rule = conflicting_relation(package, choice.package)
                .or_else(|| conflicting_relation(choice.package, package));
            let Some(rule) = rule else { continue };
            let chain = match wanted_by {
                None => package.name.to_owned(),
                Some(parent) => format!("{} <- {}", package.name, self.chain(parent)),
            };
            let mut culprits = self.free_ancestors(choice.package.name);
            culprits.extend(
                wanted_by
                    .map(|by| self.free_ancestors(by))
                    .unwrap_or_default(),
            );
            return Some(SearchStop {
                error: SolveError::Conflict {
                    chain,
                    other: self.chain(choice.package.name),
                    rule,
                },
                culprits,
            });
        }
        None
    }

    /// The package and the packages that pulled it in, limited to those that had alternatives.
    fn free_ancestors(&self, name: &str) -> Vec<String> {
        let mut ancestors = Vec::new();
        let mut name = Some(name);
        while let Some(choice) = name.and_then(|name| self.chosen.get(name)) {
            if choice.free {
                ancestors.push((choice.turn, choice.package.name.to_owned()));
            }
            name = choice.wanted_by;
        }
        ancestors.sort_by(|left, right| right.cmp(left));
        ancestors.into_iter().map(|(_, name)| name).collect()
    }

    /// Formats the dependency chain: `c <- b <- a`.
    fn chain(&self, name: &str) -> String {
        let mut out = name.to_owned();
        let mut parent = self.chosen.get(name).and_then(|choice| choice.wanted_by);
        while let Some(name) = parent {
            out.push_str(" <- ");
            out.push_str(name);
            parent = self.chosen.get(name).and_then(|choice| choice.wanted_by);
        }
        out
    }
}

impl From<SolveError> for SearchStop {
    fn from(error: SolveError) -> Self {
        Self {
            error,
            culprits: Vec::new(),
        }
    }
}

/// The `Conflicts` or `Breaks` entry of `package` that `other` falls under.
fn conflicting_relation(
    package: &IndexedPackage<'_>,
    other: &IndexedPackage<'_>,
) -> Option<String> {
    for (field, key) in [(package.conflicts, "Conflicts"), (package.breaks, "Breaks")] {
        if field.is_empty() {
            continue;
        }
        for wanted in parse_relations(field).flatten() {
            if other.satisfies(&wanted) {
                return Some(format!("{} {key}: {wanted}", package.name));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests;
