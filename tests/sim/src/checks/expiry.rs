//! No version expires while it is in use, or among the newest that its image keeps.
//!
//! An instance that got its version from a call that arrived after its lease had ended does not
//! count for an expiry that was decided before a leader observed it with that version.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::state::{Command, ImageVersion, Ledger};
use oast_model::fleet::{ObservedFleet, VersionRef};
use oast_model::names::{FleetName, ImageName, InstanceName};

use super::Wrong;
use crate::cloud::{Call, Cloud, Verb};
use crate::queue::Micros;

/// The instances whose version comes from a late call.
#[derive(Debug, Default)]
pub struct LateInstances {
    instances: BTreeMap<(FleetName, InstanceName), LateInstance>,
    /// Versions whose expiry a leader has proposed.
    expiring: BTreeSet<VersionRef>,
}

#[derive(Debug)]
struct LateInstance {
    version: VersionRef,
    is_observed: bool,
    /// The latest proposal to expire its version preceded the observation, and may still be applied.
    has_earlier_expiry: bool,
}

impl LateInstances {
    /// Observes a call that changed something.
    pub fn accepted(&mut self, ledger: &Ledger, call: &Call) {
        if let Verb::Create(version, ..) | Verb::Reimage(version, ..) = &call.verb {
            let key = (call.fleet.clone(), call.instance.clone());
            let late = LateInstance {
                version: version.clone(),
                is_observed: false,
                has_earlier_expiry: self.expiring.contains(version),
            };
            match ledger.leases().contains(&call.token) {
                true => self.instances.remove(&key),
                false => self.instances.insert(key, late),
            };
        }
    }

    /// Notes the observation that a leader holds.
    pub fn observed(&mut self, fleet: &FleetName, seen: &ObservedFleet) {
        for ((of, name), late) in &mut self.instances {
            let mut instances = seen.instances.iter();
            late.is_observed |= of == fleet
                && instances
                    .any(|one| one.name == *name && one.version.as_ref() == Some(&late.version));
        }
    }

    /// Notes a leader's decision, at the time when it is made.
    pub fn decided(&mut self, command: &Command) {
        let Command::ExpireVersions { image, numbers } = command else {
            return;
        };
        for &number in numbers {
            let version = VersionRef {
                image: image.clone(),
                number,
            };
            for late in self
                .instances
                .values_mut()
                .filter(|late| late.version == version)
            {
                late.has_earlier_expiry = !late.is_observed;
            }
            self.expiring.insert(version);
        }
    }

    fn is_exempt(&self, fleet: &FleetName, instance: &InstanceName) -> bool {
        let late = self.instances.get(&(fleet.clone(), instance.clone()));
        late.is_some_and(|late| !late.is_observed || late.has_earlier_expiry)
    }
}

/// The versions that must outlive an expiry, each with its use.
#[derive(Debug)]
pub struct Protected(Vec<(VersionRef, String)>);

impl Protected {
    /// Reads the state before the command, and what really runs in the cloud.
    pub fn of(
        image: &ImageName,
        ledger: &Ledger,
        cloud: &Cloud,
        late: &LateInstances,
        now: Micros,
    ) -> Protected {
        let mut used: Vec<(VersionRef, String)> = Vec::new();
        if let Some(record) = ledger.images().get(image) {
            // A version without its full replica does not count among the newest.
            let counted = ledger.versions().keys().rev().filter(|version| {
                let record = ledger.versions().get(*version);
                version.image == *image && record.is_some_and(ImageVersion::has_replica)
            });
            let count = record.keep.as_ref().map(|rule| rule.count as usize);
            let newest = counted.take(count.unwrap_or(usize::MAX));
            used.extend(newest.map(|version| (version.clone(), "the image's rule".to_owned())));
            for (channel, &number) in record.channels.iter().chain(&record.before) {
                let image = image.clone();
                used.push((VersionRef { image, number }, format!("channel {channel}")));
            }
        }
        for (name, fleet) in ledger.fleets().iter() {
            let mut versions: Vec<VersionRef> = fleet.good.iter().cloned().collect();
            versions.extend(fleet.target.iter().map(|target| target.version.clone()));
            versions.extend(fleet.requested.iter().map(|queued| queued.version.clone()));
            versions.extend(ledger.rollback_target(fleet));
            let by_fleet = |version| (version, format!("fleet {name}"));
            used.extend(versions.into_iter().map(by_fleet));
            for seen in cloud.observe(name, now) {
                if late.is_exempt(name, &seen.name) {
                    continue;
                }
                used.push((seen.version, format!("instance {} of {name}", seen.name)));
            }
        }
        for (id, rollout) in ledger.rollouts().iter() {
            let versions = rollout.from.iter().chain([&rollout.to]);
            used.extend(versions.map(|version| (version.clone(), id.to_string())));
        }
        for (id, run) in ledger.runs().iter() {
            used.extend(run.version().map(|own| (own.clone(), id.to_string())));
        }
        for (name, child) in ledger.versions().iter() {
            let ancestry = child.image.ancestry.iter();
            let bases =
                ancestry.filter_map(|ancestry| ledger.versions().get(ancestry.base.as_ref()?));
            let shared = bases.filter(|base| base.team != child.team);
            used.extend(shared.map(|base| (base.version.clone(), name.to_string())));
        }
        used.retain(|(version, _)| ledger.versions().contains(version));
        Protected(used)
    }

    /// Checks the state after the command.
    pub fn check(&self, ledger: &Ledger) -> Wrong {
        let mut used = self.0.iter();
        let (version, user) = used.find(|(version, _)| !ledger.versions().contains(version))?;
        Some(format!("{version} expired, although {user} needs it"))
    }
}

#[cfg(test)]
mod tests {
    use oast_model::fleet::{InstanceState, InstanceView};
    use oast_model::ids::TaskId;

    use super::*;
    use crate::cloud::Quality;
    use crate::recipe::name;

    fn version(number: u32) -> VersionRef {
        VersionRef {
            image: name("web"),
            number,
        }
    }

    fn observation_of(number: u32) -> ObservedFleet {
        let instance = InstanceView {
            name: name("a-0"),
            version: Some(version(number)),
            state: InstanceState::Running,
            healthy: true,
            in_rotation: true,
            direct: None,
            replaced: 0,
            note: String::new(),
            zone: None,
            protected: None,
            logs: Default::default(),
            guest: None,
            may_join: false,
        };
        ObservedFleet {
            instances: vec![instance],
            ..ObservedFleet::default()
        }
    }

    #[test]
    fn a_late_instance_is_exempt_only_from_expiries_decided_before_its_observation() {
        let ledger = Ledger::new();
        let call = Call {
            operation: String::new(),
            token: ledger.seq(),
            task: TaskId {
                seq: ledger.seq(),
                ordinal: 0,
            },
            fleet: name("web"),
            instance: name("a-0"),
            if_match: None,
            verb: Verb::Reimage(version(2), Quality::Good),
        };
        let is_exempt = |late: &LateInstances| late.is_exempt(&call.fleet, &call.instance);
        let mut late = LateInstances::default();
        late.accepted(&ledger, &call);
        late.observed(&call.fleet, &observation_of(1));
        late.observed(&name("other"), &observation_of(2));
        assert!(is_exempt(&late));
        late.observed(&call.fleet, &observation_of(2));
        assert!(!is_exempt(&late));

        let expiry = Command::ExpireVersions {
            image: name("web"),
            numbers: [2].into(),
        };
        late.accepted(&ledger, &call);
        late.decided(&expiry);
        late.observed(&call.fleet, &observation_of(2));
        assert!(is_exempt(&late));
        late.decided(&expiry);
        assert!(!is_exempt(&late));
    }
}
