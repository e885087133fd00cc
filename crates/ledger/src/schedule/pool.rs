//! Computes how many workers a worker fleet needs for its running and queued tasks.
//!
//! Each queued task is counted once: the first capable scale set takes tasks up to its maximum
//! size, and the next takes the rest. Tasks blocked by a team's quota add no demand.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::class::TaskClass;
use oast_model::feature::WorkerFeatures;
use oast_model::names::{FleetName, SetName, WorkerName};
use oast_model::pipeline::Arch;
use oast_model::priority::PriorityBand;
use oast_model::resource::{ScaleSet, WorkerPoolSpec};
use oast_model::task::WorkKind;
use oast_model::time::Timestamp;

use super::SchedulableWorker;
use crate::state::{FleetRecord, Ledger};

/// Slots assumed for a worker that has not connected yet: the configuration default.
const USUAL_SLOTS: u32 = 2;
/// The number of hexadecimal digits after the instance number in a VM's name.
const MARK: usize = 12;
const HOUR_MS: u64 = 60 * 60 * 1000;

/// The demand on an autoscaled worker set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolDemand {
    /// The fleet.
    pub fleet: FleetName,
    /// Its set.
    pub set: SetName,
    /// The fleet generation that this is based on.
    pub generation: u64,
    /// The current number of instances.
    pub count: u32,
    /// The required number of instances.
    pub wanted: u32,
    /// The fleet's autoscaling settings.
    pub rules: WorkerPoolSpec,
}

/// The number of the instance that a worker runs on, if it belongs to this set. VMs are named
/// `FLEET--SET-NUMBER-MARK`, and workers are named after their VMs.
pub fn instance_of(worker: &WorkerName, fleet: &FleetName, set: &SetName) -> Option<u32> {
    let rest = worker.as_str().strip_prefix(&*fleet.external())?;
    let rest = rest.strip_prefix("--")?.strip_prefix(set.as_str())?;
    let (number, mark) = rest.strip_prefix('-')?.split_once('-')?;
    let is_mark = mark.len() == MARK && mark.bytes().all(|byte| byte.is_ascii_hexdigit());
    number.parse().ok().filter(|_| is_mark)
}

/// The demand on the sets of all worker fleets.
pub fn pool_demands<'s>(
    ledger: &Ledger,
    sessions: impl Iterator<Item = &'s SchedulableWorker> + Clone,
    now: Timestamp,
) -> Vec<PoolDemand> {
    let fleets = ledger.fleets().iter().map(|(_, fleet)| fleet);
    let pools: Vec<(&FleetRecord, WorkerPoolSpec)> = fleets
        .filter_map(|fleet| Some((fleet, fleet.spec.workers?)))
        .collect();
    if pools.is_empty() {
        return Vec::new();
    }
    let mut waiting = backlog_by_class(ledger);
    let mut needs = Vec::new();
    for (fleet, rules) in pools {
        let spent = fleet.overtime(now).ms;
        let has_time = rules
            .hours
            .is_none_or(|hours| spent < u64::from(hours) * HOUR_MS);
        for set in &fleet.spec.sets {
            let Some(reach) = set.reach else { continue };
            let own = |session: &&SchedulableWorker| {
                instance_of(&session.worker, &fleet.spec.name, &set.name).is_some()
            };
            let usual = representative_worker(fleet, set, sessions.clone());
            let slots = usual
                .as_ref()
                .map_or(USUAL_SLOTS, |usual| usual.slots.max(1));
            let busy: usize = sessions
                .clone()
                .filter(own)
                .map(|one| ledger.index().load_of(&one.worker, one.incarnation))
                .sum();
            let busy = u32::try_from(busy).unwrap_or(u32::MAX);
            let mut room = reach.most.saturating_mul(slots).saturating_sub(busy);
            let mut taken_slots = 0;
            for (class, count) in &mut waiting {
                if usual.as_ref().is_some_and(|usual| usual.can(class)) {
                    let part = room.min(*count);
                    (room, taken_slots, *count) = (room - part, taken_slots + part, *count - part);
                }
            }
            let most = if has_time { reach.most } else { reach.least };
            let quota = ledger.instance_room(&fleet.spec.team);
            let allowed = set.count.saturating_add(quota.unwrap_or(u32::MAX));
            let desired_size = (busy + taken_slots)
                .div_ceil(slots)
                .clamp(reach.least, most);
            needs.push(PoolDemand {
                fleet: fleet.spec.name.clone(),
                set: set.name.clone(),
                generation: fleet.generation,
                count: set.count,
                wanted: desired_size.min(allowed),
                rules,
            });
        }
    }
    needs
}

/// A representative worker of the set: a connected one from the fleet, or else the defaults.
fn representative_worker<'s>(
    fleet: &FleetRecord,
    set: &ScaleSet,
    mut sessions: impl Iterator<Item = &'s SchedulableWorker>,
) -> Option<SchedulableWorker> {
    let name = &fleet.spec.name;
    let of_fleet = |session: &&SchedulableWorker| {
        let mut sets = fleet.spec.sets.iter();
        sets.any(|set| instance_of(&session.worker, name, &set.name).is_some())
    };
    let existing_session = sessions.find(of_fleet).cloned();
    let mut worker = match existing_session {
        Some(existing_session) => existing_session,
        None => SchedulableWorker {
            worker: WorkerName::new(name.external()).ok()?,
            incarnation: 0,
            region: String::new(),
            arch: Arch::Amd64.as_str().to_owned(),
            capabilities: WorkKind::CAPABILITIES.map(str::to_owned).into(),
            features: WorkerFeatures::CURRENT,
            providers: BTreeSet::from([fleet.spec.provider.as_str().to_owned()]),
            slots: USUAL_SLOTS,
            cached: BTreeSet::new(),
            cordoned: false,
        },
    };
    if let Some(region) = &set.region {
        worker.region = region.to_string();
    }
    Some(worker)
}

/// The number of tasks in each class that could be leased now if workers were available.
fn backlog_by_class(ledger: &Ledger) -> BTreeMap<TaskClass, u32> {
    let index = ledger.index();
    let mut left = BTreeMap::new();
    let mut waiting: BTreeMap<TaskClass, u32> = BTreeMap::new();
    for band in PriorityBand::ALL {
        for (lane, turns) in index.lanes(band) {
            let mut count = u32::try_from(turns.len()).unwrap_or(u32::MAX);
            let quota = ledger
                .teams()
                .get(&lane.team)
                .and_then(|team| team.spec.slot_quota());
            if let Some(quota) = quota.filter(|_| band.counts_against_quota()) {
                let held_slots = index.usage(&lane.team).counted();
                let left = left
                    .entry(lane.team.clone())
                    .or_insert_with(|| quota.limit().saturating_sub(held_slots));
                count = count.min(*left);
                *left -= count;
            }
            *waiting.entry(lane.class.clone()).or_default() += count;
        }
    }
    waiting
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_is_known_by_the_name_of_its_machine() {
        let of = |worker: &str, set: &str| {
            let worker = WorkerName::new(worker).expect("a name");
            let fleet = FleetName::new("build").expect("a name");
            instance_of(&worker, &fleet, &SetName::new(set).expect("a name"))
        };
        assert_eq!(of("build--eu-3-0123456789ab", "eu"), Some(3));
        assert_eq!(of("build--eu-12-0123456789ab", "eu"), Some(12));
        // A set of that name, and not the third instance of another.
        assert_eq!(of("build--eu-3-0-0123456789ab", "eu"), None);
        assert_eq!(of("build--eu-3-0-0123456789ab", "eu-3"), Some(0));
        for other in [
            "w1",
            "build--eu-3",
            "build--us-3-0123456789ab",
            "build--eu-x-0123456789ab",
        ] {
            assert_eq!(of(other, "eu"), None, "{other}");
        }
    }
}
