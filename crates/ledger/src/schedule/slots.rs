//! Free slots of the connected workers, grouped by capability.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use oast_model::class::TaskClass;
use oast_model::digest::Digest;
use oast_model::feature::{FeatureSet, WorkerFeatures};
use oast_model::fleet::VersionRef;
use oast_model::names::{RegionName, TeamName, WorkerName};
use oast_model::priority::PriorityBand;
use oast_model::site::entries_for;
use oast_model::task::{KINDS, Task, TaskLocality, TaskOwner, WorkKind};
use oast_model::time::Timestamp;

use super::{
    DUE_MAX, FreeSlot, PendingGrants, RESERVE_PART, SchedulableWorker, SchedulingRules, VACANT_MAX,
};
use crate::state::{Ledger, Run, baking_worker};

/// Maximum workers compared per capability group and task, emptiest first. Workers with locality
/// for the task are compared in addition.
const COMPARED_MAX: usize = 32;

struct WorkerSlots<'a> {
    session: &'a SchedulableWorker,
    free: u32,
    ability: usize,
}

/// A group of workers with the same capabilities, which the same placements list.
struct CapabilityGroup<'a> {
    sample: &'a SchedulableWorker,
    /// The teams that they are reserved for; None for all.
    teams: Option<&'a BTreeSet<TeamName>>,
    kinds: [bool; KINDS],
    workers: usize,
    /// Workers with a free slot, the emptiest first.
    free: BTreeSet<(Reverse<u32>, &'a WorkerName, usize)>,
}

impl CapabilityGroup<'_> {
    fn meets(&self, class: &TaskClass, team: Option<&TeamName>) -> bool {
        let works = |teams: &BTreeSet<TeamName>| team.is_some_and(|team| teams.contains(team));
        self.kinds[class.kind.index()] && self.sample.suits(class) && self.teams.is_none_or(works)
    }

    fn carries_batches(&self) -> bool {
        self.kinds[WorkKind::Batch.index()]
    }
}

/// The workers that take new tasks.
pub(super) struct SlotPool<'a> {
    seats: Vec<WorkerSlots<'a>>,
    abilities: Vec<CapabilityGroup<'a>>,
    by_worker: BTreeMap<&'a WorkerName, usize>,
    /// The number of slots, in total and by kind.
    slots: u32,
    slots_by_kind: [u32; KINDS],
    /// The slots by kind of workers that can also run batches.
    batch_by_kind: [u32; KINDS],
    /// Slots excluded from teams' shares.
    reserve: u32,
    free: u32,
    /// The free slots that can run batches, and how many of them are reserved.
    batch_free: u32,
    batch_kept: u32,
}

impl<'a> SlotPool<'a> {
    pub(super) fn of(
        ledger: &'a Ledger,
        overlay: &'a PendingGrants,
        sessions: impl IntoIterator<Item = &'a SchedulableWorker>,
        rules: &SchedulingRules,
    ) -> SlotPool<'a> {
        let mut floor = SlotPool {
            seats: Vec::new(),
            abilities: Vec::new(),
            by_worker: BTreeMap::new(),
            slots: 0,
            slots_by_kind: [0; KINDS],
            batch_by_kind: [0; KINDS],
            reserve: 0,
            free: 0,
            batch_free: 0,
            batch_kept: 0,
        };
        let index = ledger.index();
        let mut assumed: BTreeMap<(&WorkerName, u64), u32> = BTreeMap::new();
        let mut repairs: u32 = index.usages().map(|(_, usage)| usage.repair).sum();
        for grant in overlay.grants() {
            // Skip grants that the ledger already counts.
            if index.place(grant.task).is_some() {
                *assumed
                    .entry((&grant.worker, grant.incarnation))
                    .or_default() += 1;
                repairs += u32::from(grant.band == PriorityBand::Repair);
            }
        }
        for promised in overlay.promised() {
            let of = (&promised.worker, promised.incarnation);
            *assumed.entry(of).or_default() += 1;
        }
        let listed_names = listed_workers(ledger);
        let mut ability_indexes = BTreeMap::new();
        for session in sessions.into_iter().filter(|session| !session.cordoned) {
            let held_slots = index.load_of(&session.worker, session.incarnation);
            let held_slots = u32::try_from(held_slots).unwrap_or(u32::MAX);
            let more = assumed.get(&(&session.worker, session.incarnation));
            let busy = held_slots.saturating_add(more.copied().unwrap_or(0));
            let free = session.slots.saturating_sub(busy);
            let teams = ledger.reservation(session.worker.as_str());
            floor.add_worker(session, teams, &listed_names, free, &mut ability_indexes);
        }
        floor.reserve = rules
            .reserve
            .min(floor.slots_by_kind[WorkKind::Batch.index()] / RESERVE_PART);
        floor.batch_kept = floor.reserve.saturating_sub(repairs);
        floor
    }

    /// The capacity of each fair-share resource: slots per task kind, and total slots. The repair
    /// reserve is excluded. On a four-slot farm it is a quarter of the total, and counting it would
    /// leave two teams of different weight permanently below their shares.
    pub(super) fn sizes(&self) -> impl Iterator<Item = u32> {
        let batches = self.slots_by_kind[WorkKind::Batch.index()];
        let kinds = self.slots_by_kind.into_iter().zip(self.batch_by_kind);
        let kinds = kinds.map(move |(slots, also)| {
            // Where possible, place the reserve on slots that this kind of task could not use
            // anyway.
            slots - self.reserve.saturating_sub(batches - also)
        });
        kinds.chain([self.slots - self.reserve])
    }

    fn add_worker(
        &mut self,
        session: &'a SchedulableWorker,
        teams: Option<&'a BTreeSet<TeamName>>,
        listed_names: &BTreeSet<&str>,
        free: u32,
        ability_indexes: &mut BTreeMap<AbilityKey<'a>, usize>,
    ) {
        let entries = entries_for(session.worker.as_str());
        let key = (
            &session.capabilities,
            session.arch.as_str(),
            session.region.as_str(),
            &session.providers,
            session.features,
            teams,
            entries.map(|entry| entry.filter(|entry| listed_names.contains(*entry))),
        );
        let abilities = &mut self.abilities;
        let ability = *ability_indexes.entry(key).or_insert_with(|| {
            abilities.push(CapabilityGroup {
                sample: session,
                teams,
                kinds: WorkKind::ALL.map(|kind| session.capabilities.contains(kind.as_str())),
                workers: 0,
                free: BTreeSet::new(),
            });
            abilities.len() - 1
        });
        let seat = self.seats.len();
        let place = &mut self.abilities[ability];
        place.workers += 1;
        self.slots += session.slots;
        let carries_batches = place.carries_batches();
        let kinds = self.slots_by_kind.iter_mut().zip(&mut self.batch_by_kind);
        for ((slots, also), can) in kinds.zip(place.kinds) {
            *slots += if can { session.slots } else { 0 };
            *also += if can && carries_batches {
                session.slots
            } else {
                0
            };
        }
        if free > 0 {
            place.free.insert((Reverse(free), &session.worker, seat));
            self.free += free;
            if place.carries_batches() {
                self.batch_free += free;
            }
        }
        self.by_worker.insert(&session.worker, seat);
        self.seats.push(WorkerSlots {
            session,
            free,
            ability,
        });
    }

    /// Whether no slot is free.
    pub(super) fn is_full(&self) -> bool {
        self.free == 0
    }

    /// Whether no connected worker accepts new tasks.
    pub(super) fn is_empty(&self) -> bool {
        self.seats.is_empty()
    }

    /// The number of workers that can run a class for a team, and the number of their free slots.
    pub(super) fn capable_workers(&self, class: &TaskClass, team: &TeamName) -> (usize, u32) {
        let able = self.eligible_groups(class, Some(team));
        able.fold((0, 0), |(workers, free), ability| {
            let own: u32 = ability.free.iter().map(|(Reverse(free), ..)| *free).sum();
            (workers + ability.workers, free + own)
        })
    }

    /// Whether a class must wait for a worker that boots images, because the team has one.
    fn requires_boot(&self, class: &TaskClass, team: Option<&TeamName>) -> bool {
        let boots =
            |group: &CapabilityGroup<'_>| group.sample.can_boot() && group.meets(class, team);
        class.boots && self.abilities.iter().any(boots)
    }

    /// The capability groups that may run a class for a team.
    fn eligible_groups(
        &self,
        class: &TaskClass,
        team: Option<&TeamName>,
    ) -> impl Iterator<Item = &CapabilityGroup<'a>> {
        let requires_boot = self.requires_boot(class, team);
        self.abilities.iter().filter(move |group| {
            group.meets(class, team) && (group.sample.can_boot() || !requires_boot)
        })
    }

    /// Whether a worker is passed over for a class only because it cannot boot images.
    pub(super) fn skips_worker_without_boot(&self, class: &TaskClass, team: &TeamName) -> bool {
        let mut groups = self.abilities.iter();
        self.requires_boot(class, Some(team))
            && groups.any(|group| group.meets(class, Some(team)) && !group.sample.can_boot())
    }

    /// Whether any worker can run this class, even if it is reserved for other teams.
    pub(super) fn has_capable_worker(&self, class: &TaskClass) -> bool {
        let mut abilities = self.abilities.iter();
        abilities.any(|ability| {
            let one = ability.teams.and_then(BTreeSet::first);
            ability.meets(class, one)
        })
    }

    /// The fewest features that a worker lacks, among those that could otherwise run this class.
    pub(super) fn missing_features(
        &self,
        class: &TaskClass,
        team: &TeamName,
    ) -> Option<FeatureSet> {
        let without_features = TaskClass {
            features: FeatureSet::EMPTY,
            ..class.clone()
        };
        let groups = self.abilities.iter();
        let groups = groups.filter(|group| group.meets(&without_features, Some(team)));
        let missing = groups.map(|group| group.sample.features.missing(class.features));
        missing.min_by_key(|features| features.iter().count())
    }

    /// Whether a worker with a free slot can do a class for a team in a band.
    pub(super) fn has_room(&self, class: &TaskClass, team: &TeamName, band: PriorityBand) -> bool {
        self.usable_groups(class, Some(team), band)
            .any(|ability| !ability.free.is_empty())
    }

    /// The capability groups that may be used for a class in a band.
    fn usable_groups(
        &self,
        class: &TaskClass,
        team: Option<&TeamName>,
        band: PriorityBand,
    ) -> impl Iterator<Item = &CapabilityGroup<'a>> {
        self.eligible_groups(class, team)
            .filter(move |ability| !self.is_reserved_for_repairs(ability, band))
    }

    /// Whether this group's remaining slots are reserved for repairs.
    fn is_reserved_for_repairs(&self, ability: &CapabilityGroup<'_>, band: PriorityBand) -> bool {
        band != PriorityBand::Repair
            && ability.carries_batches()
            && self.batch_free <= self.batch_kept
    }

    /// The best worker for a task of a team.
    pub(super) fn pick(
        &self,
        class: &TaskClass,
        team: Option<&TeamName>,
        past: &TaskAffinity<'_>,
        band: PriorityBand,
    ) -> Option<usize> {
        let requires_boot = self.requires_boot(class, team);
        let past_workers = past.workers.iter().filter_map(|worker| {
            let place = *self.by_worker.get(worker)?;
            let seat = &self.seats[place];
            let ability = &self.abilities[seat.ability];
            let able = seat.free > 0
                && ability.meets(class, team)
                && (seat.session.can_boot() || !requires_boot)
                && !self.is_reserved_for_repairs(ability, band);
            able.then_some(place)
        });
        let free = self
            .usable_groups(class, team, band)
            .flat_map(|ability| ability.free.iter().take(COMPARED_MAX))
            .map(|(_, _, place)| *place);
        // The features of a pipeline are unknown until a worker has read it.
        let preferred = match class.kind == WorkKind::Source {
            true => FeatureSet::ALL,
            false => class.features,
        };
        let is_allowed =
            |place: &usize| !past.excluded.contains(&self.seats[*place].session.worker);
        let candidates = past_workers.chain(free).filter(is_allowed);
        candidates.max_by_key(|place| {
            let seat = &self.seats[*place];
            (
                seat.session.features.certainly_supports(preferred),
                past.points(seat.session),
                seat.free,
                Reverse(&seat.session.worker),
            )
        })
    }

    /// Takes the slots that remain for the first task of any incoming run. They must suit every run,
    /// so outdated workers get their tasks in a regular round.
    pub(super) fn vacant(&mut self) -> Vec<FreeSlot> {
        let first = TaskClass {
            features: FeatureSet::ALL,
            ..TaskClass::plain(WorkKind::Source)
        };
        let next = || {
            let seat = self.pick(&first, None, &TaskAffinity::default(), PriorityBand::Normal)?;
            let session = self.take(seat, PriorityBand::Normal);
            Some(FreeSlot {
                worker: session.worker.clone(),
                incarnation: session.incarnation,
            })
        };
        std::iter::from_fn(next).take(VACANT_MAX).collect()
    }

    /// Uses a slot.
    pub(super) fn take(&mut self, place: usize, band: PriorityBand) -> &'a SchedulableWorker {
        let seat = &mut self.seats[place];
        let session = seat.session;
        let worker = &session.worker;
        let ability = &mut self.abilities[seat.ability];
        ability.free.remove(&(Reverse(seat.free), worker, place));
        seat.free -= 1;
        if seat.free > 0 {
            ability.free.insert((Reverse(seat.free), worker, place));
        }
        self.free -= 1;
        if ability.carries_batches() {
            self.batch_free -= 1;
            if band == PriorityBand::Repair {
                self.batch_kept = self.batch_kept.saturating_sub(1);
            }
        }
        session
    }
}

type AbilityKey<'a> = (
    &'a BTreeSet<String>,
    &'a str,
    &'a str,
    &'a BTreeSet<String>,
    WorkerFeatures,
    Option<&'a BTreeSet<TeamName>>,
    [Option<&'a str>; 2],
);

/// The workers and worker fleets that the placements of queued tasks list. One worker answers for
/// its whole group, so these cannot share a group with others.
fn listed_workers(ledger: &Ledger) -> BTreeSet<&str> {
    let index = ledger.index();
    let mut listed_names = BTreeSet::new();
    for band in PriorityBand::ALL {
        for (lane, _) in index.lanes(band) {
            listed_names.extend(lane.class.placement.listed_workers());
        }
    }
    for place in index.due(Timestamp::FAR_FUTURE, DUE_MAX) {
        listed_names.extend(place.lane.class.placement.listed_workers());
    }
    listed_names
}

/// A task's locality: the workers that hold related data.
#[derive(Default)]
pub(super) struct TaskAffinity<'a> {
    layers: Vec<Digest>,
    baker: Option<&'a WorkerName>,
    siblings: Vec<(&'a WorkerName, u64)>,
    regions: Vec<&'a RegionName>,
    /// All workers named above, plus those that built one of the layers.
    workers: BTreeSet<&'a WorkerName>,
    /// The workers that must not get the task.
    pub(super) excluded: BTreeSet<WorkerName>,
}

impl<'a> TaskAffinity<'a> {
    pub(super) fn of(ledger: &'a Ledger, task: &'a Task) -> TaskAffinity<'a> {
        let run = match task.owner {
            TaskOwner::Run(id) => ledger.runs().get(&id),
            _ => None,
        };
        let siblings: Vec<_> = run
            .into_iter()
            .flat_map(|run| &run.tasks)
            .filter_map(|id| ledger.tasks().get(id)?.attempts.last())
            .map(|attempt| (&attempt.worker, attempt.incarnation))
            .collect();
        let (mut baker, mut regions) = (None, Vec::new());
        match task.kind.policy().locality {
            TaskLocality::Anywhere => {}
            TaskLocality::PreviousVersion => baker = run.and_then(|run| newest_baker(ledger, run)),
            TaskLocality::BakedImage => baker = run.and_then(|run| baking_worker(ledger, run)),
            TaskLocality::FleetRegion => {
                let order = task.kind.batch();
                let fleet = order.and_then(|order| ledger.fleets().get(&order.fleet));
                let fleet = fleet.or_else(|| ledger.fleet_of_command(task));
                let sets = fleet.into_iter().flat_map(|fleet| &fleet.spec.sets);
                regions.extend(sets.filter_map(|set| set.region.as_ref()));
            }
        }
        let makers = task.finished_layers().map(|layer| &layer.worker);
        let workers = siblings
            .iter()
            .map(|(worker, _)| *worker)
            .chain(baker)
            .chain(makers)
            .collect();
        TaskAffinity {
            layers: task.finished_layers().map(|layer| layer.key).collect(),
            baker,
            siblings,
            regions,
            workers,
            excluded: BTreeSet::new(),
        }
    }

    /// Scores a worker's locality, in decreasing weight: the task's own layers, its image or the
    /// previous version, proximity to the instances, and the run's other tasks.
    fn points(&self, session: &SchedulableWorker) -> usize {
        const LAYER: usize = 256;
        const VERSION: usize = 64;
        const REGION: usize = 32;
        let layers = self
            .layers
            .iter()
            .filter(|key| session.cached.contains(*key))
            .count();
        let before = self.baker == Some(&session.worker);
        let near = self
            .regions
            .iter()
            .any(|region| session.region == region.as_str());
        let siblings = self
            .siblings
            .iter()
            .filter(|(worker, incarnation)| {
                **worker == session.worker && *incarnation == session.incarnation
            })
            .count();
        layers * LAYER
            + usize::from(before) * VERSION
            + usize::from(near) * REGION
            + siblings.min(REGION - 1)
    }
}

/// The worker that baked the newest version of the run's image.
fn newest_baker<'a>(ledger: &'a Ledger, run: &Run) -> Option<&'a WorkerName> {
    let image = &run.pipeline.as_ref()?.publish.image;
    let number = ledger.images().get(image)?.newest;
    let version = VersionRef {
        image: image.clone(),
        number,
    };
    ledger.versions().get(&version)?.baked_by.as_ref()
}
