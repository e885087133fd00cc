//! Where tasks may run: the `placement` key of teams and pipelines, and the site of a worker.
//!
//! See docs/design/scheduling.md#placement.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::format::*;
use crate::names::{RegionName, WorkerName};

/// The maximum number of labels of a worker or a placement.
const LABELS_MAX: usize = 32;
/// The maximum number of regions of a placement.
const REGIONS_MAX: usize = 64;
/// The maximum number of workers and worker fleets that a placement lists.
const WORKERS_MAX: usize = 256;
/// Follows the fleet's name in the names of its machines.
pub const FLEET_SEPARATOR: &str = "--";
/// Starts the capability by which a worker announces a label. Earlier members ignore it.
const LABEL_PREFIX: &str = "label:";

/// The capability by which a worker announces a label.
pub fn label_capability(label: &str) -> String {
    format!("{LABEL_PREFIX}{label}")
}

/// The label that a capability announces, if it announces one.
pub fn label_in(capability: &str) -> Option<&str> {
    capability.strip_prefix(LABEL_PREFIX)
}

/// Checks a worker's labels.
///
/// # Errors
/// There are too many, or one is not a name.
pub fn check_labels<'l>(labels: impl Iterator<Item = &'l str>) -> Result<(), String> {
    for (index, label) in labels.enumerate() {
        if index == LABELS_MAX {
            return Err(format!("a worker can have at most {LABELS_MAX} labels"));
        }
        let checked = crate::names::check(label);
        checked.map_err(|why| {
            format!(
                "`{}` is not a valid label: {why}",
                shorten_for_message(label)
            )
        })?;
    }
    Ok(())
}

/// The entries of `placement.workers` that would name a worker: its own name and its fleet's.
pub fn entries_for(worker: &str) -> [Option<&str>; 2] {
    let fleet = worker.rsplit_once(FLEET_SEPARATOR).map(|(fleet, _)| fleet);
    [Some(worker), fleet]
}

/// Whether an entry of `placement.workers` names this worker, or the fleet that it is a machine of.
pub fn is_named_by(worker: &str, entry: &str) -> bool {
    entries_for(worker).contains(&Some(entry))
}

fn is_listed(worker: &str, list: &[WorkerName]) -> bool {
    list.iter().any(|entry| is_named_by(worker, entry.as_str()))
}

/// The workers that may run tasks and receive their secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`placement`",
    schema = "Placement",
    check = check_placement,
    hint("region", "use `regions: [westeurope]`"),
    hint("label tags", "use `labels: [pci]`"),
    hint("worker fleet fleets", "use `workers: [vault-1]`")
)]
pub struct WorkerPlacement {
    /// The worker must be in one of these regions. Default: any region.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(NameFormat("a worker's region")).at_most(REGIONS_MAX, "a placement can have at most $MAX regions"))]
    #[since(Feature::Placement)]
    pub regions: Vec<RegionName>,
    /// The worker must have all of these labels.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(LABEL).at_most(LABELS_MAX, "a placement can have at most $MAX labels"))]
    #[since(Feature::Placement)]
    pub labels: Vec<String>,
    /// The worker must be one of these, or a machine of one of these worker fleets. A worker chooses
    /// its region and labels, but its certificate fixes its name. Default: any worker.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(NameFormat("a worker or worker fleet")).at_most(WORKERS_MAX, "a placement can have at most $MAX workers"))]
    #[since(Feature::Placement)]
    pub workers: Vec<WorkerName>,
}

impl WorkerPlacement {
    /// Whether a worker at this site meets it.
    pub fn admits(&self, worker: &str, site: &WorkerSite) -> bool {
        let mut regions = self.regions.iter();
        (self.regions.is_empty() || regions.any(|region| region.as_str() == site.region))
            && self.labels.iter().all(|label| site.labels.contains(label))
            && (self.workers.is_empty() || is_listed(worker, &self.workers))
    }
}

const LABEL: CustomFormat<String> = CustomFormat {
    read: |reader, node| reader.name(node, "a worker's label").map(str::to_owned),
    print: |label| json!(label),
    schema: name_schema,
};

fn check_placement(reader: &mut DocumentReader, node: &YamlNode, placement: &WorkerPlacement) {
    // An empty list, perhaps from a template, must not silently allow every worker.
    let (no_regions, no_workers) = (placement.regions.is_empty(), placement.workers.is_empty());
    let message = if no_regions && node.get("regions").is_some() {
        "this placement lists no regions"
    } else if no_workers && node.get("workers").is_some() {
        "this placement lists no workers"
    } else if no_regions && no_workers && placement.labels.is_empty() {
        "this placement has no requirements"
    } else {
        return;
    };
    let hint = "use `placement: { regions: [westeurope], labels: [pci] }`, or remove it";
    reader.error_hint(DiagnosticCode::OutOfRange, node.place, message, hint);
}

/// The region and labels that a worker announces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerSite {
    /// Its region.
    pub region: String,
    /// Its labels.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub labels: BTreeSet<String>,
}

/// What several placements require together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PlacementRule {
    /// `None` allows every region. An empty set allows none.
    regions: Option<BTreeSet<RegionName>>,
    labels: BTreeSet<String>,
    /// A worker must be in each list. One may name a fleet and another its machine.
    workers: Vec<Vec<WorkerName>>,
}

impl PlacementRule {
    /// Admits every worker.
    pub const ANYWHERE: PlacementRule = PlacementRule {
        regions: None,
        labels: BTreeSet::new(),
        workers: Vec::new(),
    };

    /// Adds a placement's requirements. The result admits no worker that this rule excludes.
    #[must_use]
    pub fn narrowed(mut self, placement: Option<&WorkerPlacement>) -> PlacementRule {
        let Some(placement) = placement else {
            return self;
        };
        if !placement.regions.is_empty() {
            let regions = placement.regions.iter();
            let common = regions.filter(|region| self.allows_region(region.as_str()));
            self.regions = Some(common.cloned().collect());
        }
        self.labels.extend(placement.labels.iter().cloned());
        if !placement.workers.is_empty() {
            self.workers.push(placement.workers.clone());
        }
        self
    }

    /// Whether it admits every worker.
    pub fn is_anywhere(&self) -> bool {
        self.regions.is_none() && self.labels.is_empty() && self.workers.is_empty()
    }

    /// Whether its placements have no region in common.
    pub fn is_contradictory(&self) -> bool {
        self.regions.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// Whether a worker in this region can meet it.
    pub fn allows_region(&self, region: &str) -> bool {
        let regions = self.regions.as_ref();
        regions.is_none_or(|regions| regions.iter().any(|one| one.as_str() == region))
    }

    /// Whether a worker of this name can meet it.
    pub fn allows_worker(&self, worker: &str) -> bool {
        self.workers.iter().all(|list| is_listed(worker, list))
    }

    /// The workers and worker fleets that its placements list.
    pub fn listed_workers(&self) -> impl Iterator<Item = &str> {
        self.workers.iter().flatten().map(WorkerName::as_str)
    }

    /// The labels that a worker needs.
    pub fn labels(&self) -> impl Iterator<Item = &str> {
        self.labels.iter().map(String::as_str)
    }

    /// Whether a worker at this site meets it.
    pub fn admits(&self, worker: &str, site: &WorkerSite) -> bool {
        self.allows_region(&site.region)
            && self.allows_worker(worker)
            && self.labels.is_subset(&site.labels)
    }
}

/// Completes a sentence after "its placement requires".
impl fmt::Display for PlacementRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if self.is_contradictory() {
            parts.push("a region that both its team and its pipeline list".to_owned());
        } else if let Some(regions) = &self.regions {
            let names: Vec<String> = regions.iter().map(|one| format!("`{one}`")).collect();
            parts.push(format!("region {}", names.join(" or ")));
        }
        parts.extend(self.labels.iter().map(|label| format!("label `{label}`")));
        for list in &self.workers {
            let names: Vec<String> = list.iter().map(|one| format!("`{one}`")).collect();
            parts.push(format!("worker {}", names.join(" or ")));
        }
        match parts.is_empty() {
            true => f.write_str("nothing"),
            false => f.write_str(&parts.join(" and ")),
        }
    }
}
