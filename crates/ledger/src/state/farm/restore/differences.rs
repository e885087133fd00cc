//! Compares a restored fleet with its instances, for the operator who decides.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::fleet::instances::{instance_names, set_of};
use oast_model::fleet::{InstanceView, ObservedFleet};
use oast_model::names::InstanceName;
use oast_model::resource::{FleetSpec, ScaleSet};

use super::SetSizes;
use crate::state::{FleetRecord, Ledger};

/// Instances that a line names before it counts the rest.
const NAMES_MAX: usize = 5;

impl FleetRecord {
    /// The sizes of its sets if the instances match the ledger, and otherwise each difference.
    ///
    /// # Errors
    /// One line for each difference.
    pub fn compare_instances(&self, seen: Option<&ObservedFleet>) -> Result<SetSizes, Vec<String>> {
        let seen = match seen {
            Some(seen) if seen.error.is_none() => seen,
            Some(_) => return Err(vec!["its provider is not responding".to_owned()]),
            None => return Err(vec!["no worker has observed its instances".to_owned()]),
        };
        let spec = sized_as_seen(&self.spec, seen);
        let declared: BTreeSet<InstanceName> = instance_names(&spec).collect();
        let stable = self.good_release().map(|release| release.to_string());
        let mut groups: BTreeMap<String, Vec<&InstanceName>> = BTreeMap::new();
        let serving = seen.undeclared.iter().filter(|view| view.in_rotation);
        for view in seen.instances.iter().chain(serving) {
            if !declared.contains(&view.name) {
                let what = "not declared in the restored state".to_owned();
                groups.entry(what).or_default().push(&view.name);
            } else if self.has_drifted(view) {
                let stable = stable.as_deref().unwrap_or("no version");
                let what = format!(
                    "on {}, but the restored state has {stable}",
                    self.name_of(view)
                );
                groups.entry(what).or_default().push(&view.name);
            }
        }
        let is_missing = |name: &&InstanceName| stable.is_some() && seen.instance(name).is_none();
        for name in declared.iter().filter(is_missing) {
            groups.entry("missing".to_owned()).or_default().push(name);
        }
        if groups.is_empty() {
            return Ok(spec
                .sets
                .into_iter()
                .map(|set| (set.name, set.count))
                .collect());
        }
        let lines = groups
            .iter()
            .map(|(what, names)| format!("{}: {what}", list_names(names)));
        Err(lines.collect())
    }

    fn name_of(&self, view: &InstanceView) -> String {
        match (self.release_on(view), &view.version) {
            (Some(release), _) => release.to_string(),
            (None, Some(version)) => format!("{version} with unknown settings"),
            (None, None) => "an unknown version".to_owned(),
        }
    }
}

impl Ledger {
    /// What a fleet was doing in the restored state. Keeping ends it, and enforcing resumes it.
    pub fn interrupted_work(&self, fleet: &FleetRecord) -> Vec<String> {
        if !fleet.awaits_decision() {
            return Vec::new();
        }
        let rollout = fleet.active.and_then(|id| self.rollouts.get(&id));
        let rollout = rollout.map(|open| format!("rollout {} of {}", open.id, open.new_release()));
        let queued = fleet.requested.iter();
        let queued = queued.map(|queued| format!("a queued rollout of {}", queued.version));
        let settings = fleet.releases.pending.iter();
        let settings = settings.map(|_| "a queued rollout of its settings".to_owned());
        let commands = fleet.commands.open().filter(|one| one.ended.is_none());
        let commands = commands.map(|one| format!("command {}", one.id));
        let repairs = (!fleet.repairs.is_empty()).then(|| "a repair".to_owned());
        let all = rollout.into_iter().chain(queued).chain(settings);
        all.chain(commands).chain(repairs).collect()
    }
}

/// The declaration with the sizes to which autoscaling may have brought its sets since.
fn sized_as_seen(spec: &FleetSpec, seen: &ObservedFleet) -> FleetSpec {
    let size_of = |set: &ScaleSet| {
        let own = seen
            .instances
            .iter()
            .filter(|view| set_of(&view.name) == set.name.as_str());
        let numbers = own.filter_map(|view| view.name.as_str().rsplit_once('-')?.1.parse().ok());
        let bounds = set.bounds();
        let numbers = numbers.filter(|number: &u32| *number < bounds.most);
        numbers
            .map(|number| number + 1)
            .fold(bounds.least, u32::max)
    };
    let mut spec = spec.clone();
    for set in &mut spec.sets {
        set.count = size_of(set);
    }
    spec
}

fn list_names(names: &[&InstanceName]) -> String {
    let shown: Vec<&str> = names
        .iter()
        .take(NAMES_MAX)
        .map(|name| name.as_str())
        .collect();
    match names.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}
