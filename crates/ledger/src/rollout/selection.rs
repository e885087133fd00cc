//! Batch selection: chooses the instances to update next. The rules, in order of precedence:
//!
//! 1. At least `total - maxUnavailable` instances serve at all times, counting surge instances.
//! 2. Instances that are not serving are replaced first, because that costs no capacity. If the
//!    budget allows nothing else, they are replaced out of order.
//! 3. Waves run in order, and a batch never spans two waves.
//! 4. Each wave goes through the canary steps, then continues in steps of `batch`.
//! 5. Surge instances are created when the budget is smaller than the batch.
//!
//! As long as `maxUnavailable + maxSurge` is at least one, there is always a next batch: either an
//! instance is out of service and can be replaced, or the budget has room for a serving one.
//!
//! A rollback needs no canary, so each batch is as large as the budget allows.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use oast_model::fleet::instances::{instance_names, spare_names};
use oast_model::fleet::{InstanceState, InstanceView, ObservedFleet, ReleaseRef, VersionRef};
use oast_model::names::InstanceName;
use oast_model::pipeline::{CanaryStep, RolloutStrategy, RolloutWave};
use oast_model::resource::{FleetSpec, ScaleSet};
use oast_model::units::TimeSpan;

use crate::state::{BatchKind, BatchPhase, FleetReleases, Rollout, RolloutPhase};

/// One instance as the planner counts it.
#[derive(Clone, Debug)]
struct PlannedInstance {
    name: InstanceName,
    wave: usize,
    /// The instance receives traffic.
    serves: bool,
    /// Why the instance is protected, if it is.
    protected: Option<String>,
}

/// An existing or potential surge instance.
#[derive(Clone, Debug)]
struct SpareInstance {
    name: InstanceName,
    serves: bool,
    /// It is healthy on the target version, whether in rotation or not.
    ready: bool,
}

/// The action applied to the instances of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlannedAction {
    /// They get the version and serve.
    Deploy,
    /// They get the version and stay out of rotation.
    Prepare,
    /// They have the version and are put into rotation.
    Admit,
    /// They leave rotation and stand by.
    Hold,
}

/// The next batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BatchChoice {
    pub(super) act: PlannedAction,
    /// Whether it is a canary step.
    pub(super) canary: bool,
    pub(super) wave: usize,
    pub(super) soak: TimeSpan,
    /// Indices into the members.
    members: Vec<usize>,
    /// Indices into the surge instances.
    spares: Vec<usize>,
}

/// The result of batch selection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NextBatch {
    Batch(BatchChoice),
    /// No batch is possible now, for the given reason.
    Blocked(String),
    /// Nothing is left to do.
    Nothing,
}

/// How large the next batch may be.
struct BatchStage {
    size: usize,
    canary: bool,
    soak: TimeSpan,
}

/// See the module's documentation.
#[derive(Clone, Debug)]
pub(super) struct BatchSelector<'a> {
    strategy: &'a RolloutStrategy,
    total: NonZeroU32,
    members: Vec<PlannedInstance>,
    spares: Vec<SpareInstance>,
    /// Indices of outdated members, in replacement order.
    queue: Vec<usize>,
    /// Members that do not serve.
    out: usize,
    /// For each wave: its number of instances, and how many of them passed in this rollout.
    waves: Vec<(u32, u32)>,
    /// The number of members under repair, which the rollout must wait for.
    busy: usize,
    haste: bool,
    switches: bool,
}

/// The inputs of batch selection.
#[derive(Clone, Copy, Debug)]
pub(super) struct SelectionInput<'a> {
    pub(super) fleet: &'a FleetSpec,
    pub(super) strategy: &'a RolloutStrategy,
    pub(super) seen: &'a ObservedFleet,
    /// Tells which release each instance has.
    pub(super) releases: &'a FleetReleases,
    /// The target release.
    pub(super) wanted: &'a ReleaseRef,
    /// The rollout so far.
    pub(super) rollout: Option<&'a Rollout>,
    pub(super) in_repair: &'a [InstanceName],
    /// The version needs no validation.
    pub(super) haste: bool,
    /// The fleet is already serving, so there is something to switch from.
    pub(super) serves: bool,
}

impl<'a> BatchSelector<'a> {
    /// None for a fleet without instances.
    pub(super) fn of(input: &SelectionInput<'a>) -> Option<BatchSelector<'a>> {
        let SelectionInput {
            fleet,
            strategy,
            seen,
            wanted,
            ..
        } = *input;
        let views: BTreeMap<&InstanceName, &InstanceView> = seen
            .instances
            .iter()
            .map(|instance| (&instance.name, instance))
            .collect();
        let in_repair: BTreeSet<&InstanceName> = input.in_repair.iter().collect();
        let names: Vec<InstanceName> = instance_names(fleet).collect();
        let total = u32::try_from(names.len()).ok().and_then(NonZeroU32::new)?;
        let mut places = names.into_iter();
        let mut members = Vec::with_capacity(places.len());
        for set in &fleet.sets {
            for name in places.by_ref().take(set.count as usize) {
                let view = views.get(&name).copied();
                members.push(PlannedInstance {
                    wave: wave_of(&strategy.waves, set, view),
                    serves: view.is_some_and(InstanceView::available) && !in_repair.contains(&name),
                    protected: view.and_then(|view| view.protected.clone()),
                    name,
                });
            }
        }
        let runs = |name: &InstanceName| {
            let view = views.get(name);
            view.is_some_and(|view| input.releases.runs(view, wanted))
        };
        let restarts = input.rollout.map(Rollout::pending_restarts);
        let restarts = restarts.unwrap_or_default();
        let unproven = input.rollout.map(unproven_instances).unwrap_or_default();
        let behind = |member: &PlannedInstance| {
            let is_pending = restarts.contains(&member.name) || unproven.contains(&member.name);
            let is_done = member.serves && runs(&member.name) && !is_pending;
            !is_done && input.rollout.is_none_or(|open| open.covers(&member.name))
        };
        let mut busy = 0;
        let mut queue = Vec::new();
        for (place, member) in members.iter().enumerate() {
            if in_repair.contains(&member.name) {
                busy += 1;
            } else if behind(member) && member.protected.is_none() {
                queue.push(place);
            }
        }
        queue.sort_by_key(|place| (members[*place].wave, members[*place].serves));
        let spares = spare_names(fleet, strategy).into_iter().map(|name| {
            let view = views.get(&name).copied();
            let well = |view: &InstanceView| view.state == InstanceState::Running && view.healthy;
            // An instance that is being removed still serves but must not be counted on.
            let stays = !in_repair.contains(&name);
            SpareInstance {
                serves: stays && view.is_some_and(InstanceView::available),
                ready: stays && runs(&name) && view.is_some_and(well),
                name,
            }
        });
        let mut selector = BatchSelector {
            strategy,
            total,
            spares: spares.collect(),
            queue,
            out: members.iter().filter(|member| !member.serves).count(),
            waves: vec![(0, 0); strategy.waves.len() + 1],
            busy,
            haste: input.haste,
            switches: strategy.blue_green && !input.haste && input.serves,
            members,
        };
        selector.count_waves(input.rollout, &wanted.version);
        Some(selector)
    }

    /// Computes each wave's progress from the batches that passed.
    fn count_waves(&mut self, rollout: Option<&Rollout>, target_version: &VersionRef) {
        for member in &self.members {
            self.waves[member.wave].0 += 1;
        }
        let batches = rollout.iter().flat_map(|rollout| &rollout.batches);
        let good = batches.filter(|batch| {
            let brought = batch.kind != BatchKind::Switch && batch.version == *target_version;
            brought && batch.phase == BatchPhase::Passed
        });
        let good: BTreeSet<&InstanceName> = good.flat_map(|batch| &batch.instances).collect();
        if good.is_empty() {
            return;
        }
        for member in &self.members {
            if good.contains(&member.name) {
                self.waves[member.wave].1 += 1;
            }
        }
        // A surge instance that passed counts as a canary for the first wave.
        let spares = self
            .spares
            .iter()
            .filter(|spare| good.contains(&spare.name));
        let extra = u32::try_from(spares.count()).unwrap_or(u32::MAX);
        if let Some(first) = self.waves.iter_mut().find(|(size, _)| *size > 0) {
            first.1 += extra;
        }
    }

    /// The next batch.
    pub(super) fn next(&self) -> NextBatch {
        let Some(first) = self.queue.first() else {
            return match self.busy {
                0 => NextBatch::Nothing,
                _ => NextBatch::Blocked("an instance is being repaired".into()),
            };
        };
        if self.switches && !self.needs_outdated_spares() {
            return NextBatch::Batch(self.switch());
        }
        let wave = self.members[*first].wave;
        let stage = self.stage(wave);
        // Non-serving instances come first, so that a batch is a prefix of the queue.
        let here = || {
            let queue = self.queue.iter().map(|place| &self.members[*place]);
            queue
                .take_while(|member| member.wave == wave)
                .take(stage.size)
        };
        let idle = here().take_while(|member| !member.serves).count();
        let serving = here().count() - idle;
        let free = self.free_budget();
        // Without validation, surge only if nothing else is possible.
        if idle == 0 && (free == 0 || !self.haste) {
            let more = self.more_spares(serving.saturating_sub(free));
            if !more.is_empty() {
                return NextBatch::Batch(BatchChoice {
                    act: PlannedAction::Deploy,
                    canary: stage.canary,
                    wave,
                    soak: stage.soak,
                    members: Vec::new(),
                    spares: more,
                });
            }
        }
        let count = idle + serving.min(free);
        let mut members = self.queue[..count].to_vec();
        if members.is_empty() {
            // Instances of later waves use up the budget, and only replacing them frees it.
            let queue = self.queue.iter().copied();
            let idle = queue.filter(|place| !self.members[*place].serves);
            members = idle.take(stage.size).collect();
        }
        if members.is_empty() {
            return NextBatch::Blocked(format!(
                "{} of {} instances are out of service, which is the maximum allowed",
                self.out, self.total
            ));
        }
        let soak = self.soak(wave, &stage, count);
        NextBatch::Batch(BatchChoice {
            act: PlannedAction::Deploy,
            canary: stage.canary,
            wave,
            soak,
            members,
            spares: Vec::new(),
        })
    }

    /// Whether an interrupted switch has left the traffic to surge instances with another release. The
    /// idle members then go first, because preparing those instances would take the fleet down.
    fn needs_outdated_spares(&self) -> bool {
        self.out
            > self
                .strategy
                .max_unavailable
                .of(self.total)
                .min(self.total.get() - 1) as usize
            && self.spares.iter().any(|spare| spare.serves && !spare.ready)
            && self.queue.iter().any(|place| !self.members[*place].serves)
    }

    /// How many serving instances may be taken out of service now.
    fn free_budget(&self) -> usize {
        let limit = self.strategy.max_unavailable.of(self.total) as usize;
        let spares = self.spares.iter().filter(|spare| spare.serves).count();
        (limit + spares).saturating_sub(self.out)
    }

    /// Surge instances that could be put into service, up to the given number.
    fn more_spares(&self, short: usize) -> Vec<usize> {
        let spares = self.spares.iter().enumerate();
        let idle = spares.filter(|(_, spare)| !spare.serves);
        idle.map(|(place, _)| place).take(short).collect()
    }

    fn stage(&self, wave: usize) -> BatchStage {
        if self.haste {
            return BatchStage {
                size: self.members.len(),
                canary: false,
                soak: TimeSpan::default(),
            };
        }
        let (size, climbed) = self.waves[wave];
        let size = NonZeroU32::new(size).unwrap_or(self.total);
        let canary = [CanaryStep {
            instances: self.strategy.canary,
            soak: None,
        }];
        let steps = match self.strategy.steps.as_slice() {
            [] => canary.as_slice(),
            steps => steps,
        };
        let step = steps
            .iter()
            .map(|step| (step.instances.of(size).max(1), step.soak))
            .find(|(reach, _)| *reach > climbed);
        match step {
            Some((reach, soak)) => BatchStage {
                size: (reach - climbed) as usize,
                canary: true,
                soak: soak.unwrap_or(self.strategy.soak),
            },
            None => BatchStage {
                size: self.strategy.batch.of(self.total).max(1) as usize,
                canary: false,
                soak: self.strategy.soak,
            },
        }
    }

    /// A canary step uses its own soak time once reached, and a wave's last batch uses the wave's.
    fn soak(&self, wave: usize, stage: &BatchStage, chosen: usize) -> TimeSpan {
        let after = self.queue.get(chosen);
        let ends = after.is_none_or(|place| self.members[*place].wave != wave);
        let soak = match ends || chosen >= stage.size {
            true => stage.soak,
            false => stage.soak.min(self.strategy.soak),
        };
        let another = ends && after.is_some() && !self.haste;
        let wave = self.strategy.waves.get(wave).filter(|_| another);
        wave.and_then(|wave| wave.soak).unwrap_or(soak).max(soak)
    }

    /// The next step of a blue-green switch.
    fn switch(&self) -> BatchChoice {
        let spares = |is_selected: &dyn Fn(&SpareInstance) -> bool| -> Vec<usize> {
            let spares = self.spares.iter().enumerate();
            let selected_spares = spares.filter(|(_, spare)| is_selected(spare));
            selected_spares.map(|(place, _)| place).collect()
        };
        let choice = |act, soak, members, spares| BatchChoice {
            act,
            canary: act == PlannedAction::Prepare,
            wave: 0,
            soak,
            members,
            spares,
        };
        let soak = self.strategy.soak;
        let raw = spares(&|spare| !spare.ready);
        if !raw.is_empty() {
            return choice(PlannedAction::Prepare, soak, Vec::new(), raw);
        }
        let closed = spares(&|spare| !spare.serves);
        if !closed.is_empty() {
            return choice(
                PlannedAction::Admit,
                TimeSpan::default(),
                Vec::new(),
                closed,
            );
        }
        let old = self.queue.iter().copied();
        let old: Vec<usize> = old.filter(|place| self.members[*place].serves).collect();
        if !old.is_empty() {
            return choice(PlannedAction::Hold, soak, old, Vec::new());
        }
        choice(
            PlannedAction::Deploy,
            TimeSpan::default(),
            self.queue.clone(),
            Vec::new(),
        )
    }

    /// The number of instances that still have to be replaced.
    pub(super) fn outdated(&self) -> usize {
        self.queue.len()
    }

    /// Continues as if the open batch, which has these instances, had passed.
    pub(super) fn assume_finished(&mut self, instances: &[InstanceName], is_running: bool) {
        let names: BTreeSet<&InstanceName> = instances.iter().collect();
        let choice = if self.switches && !self.needs_outdated_spares() {
            // The steps of a switch follow from the instances' states, which show a finished one.
            if !is_running || self.queue.is_empty() {
                return;
            }
            let step = self.switch();
            if !self.names(&step).iter().all(|name| names.contains(name)) {
                return;
            }
            step
        } else {
            let members = 0..self.members.len();
            let members = members.filter(|place| names.contains(&self.members[*place].name));
            let spares = 0..self.spares.len();
            let spares = spares.filter(|place| names.contains(&self.spares[*place].name));
            BatchChoice {
                act: PlannedAction::Deploy,
                canary: false,
                wave: 0,
                soak: TimeSpan::default(),
                members: members.collect(),
                spares: spares.collect(),
            }
        };
        self.assume_passed(&choice);
    }

    /// The instances of a batch.
    pub(super) fn names(&self, choice: &BatchChoice) -> Vec<InstanceName> {
        let members = choice
            .members
            .iter()
            .map(|place| &self.members[*place].name);
        let spares = choice.spares.iter().map(|place| &self.spares[*place].name);
        members.chain(spares).cloned().collect()
    }

    /// How many instances of a batch exist and serve, and so have to be drained.
    pub(super) fn serving(&self, choice: &BatchChoice) -> usize {
        let members = choice.members.iter();
        members.filter(|place| self.members[**place].serves).count()
    }

    /// The number of instances in service, with surge instances.
    pub(super) fn all_serving(&self) -> usize {
        self.members.len() - self.out + self.spares_serving() as usize
    }

    /// The number of surge instances in service.
    pub(super) fn spares_serving(&self) -> u32 {
        let spares = self.spares.iter().filter(|spare| spare.serves);
        u32::try_from(spares.count()).unwrap_or(u32::MAX)
    }

    /// The surge instances that exist after the planned batches.
    pub(super) fn spares_ready(&self) -> Vec<InstanceName> {
        let spares = self.spares.iter().filter(|spare| spare.ready);
        spares.map(|spare| spare.name.clone()).collect()
    }

    /// Instances that are left as they are, and why.
    pub(super) fn protected(&self) -> Vec<(InstanceName, String)> {
        let members = self.members.iter();
        members
            .filter_map(|member| Some((member.name.clone(), member.protected.clone()?)))
            .collect()
    }

    /// Updates the state as if the batch had passed.
    pub(super) fn assume_passed(&mut self, choice: &BatchChoice) {
        let serves = matches!(choice.act, PlannedAction::Deploy | PlannedAction::Admit);
        for place in &choice.spares {
            self.spares[*place].ready = true;
            self.spares[*place].serves |= serves;
            let first = self.waves.iter_mut().find(|(size, _)| *size > 0);
            if let Some(first) = first {
                first.1 += 1;
            }
        }
        for place in &choice.members {
            let member = &mut self.members[*place];
            match (member.serves, serves) {
                (true, false) => self.out += 1,
                (false, true) => self.out -= 1,
                _ => {}
            }
            member.serves = serves;
            if serves {
                self.waves[member.wave].1 += 1;
            }
        }
        if !serves {
            return;
        }
        if self.queue.starts_with(&choice.members) {
            self.queue.drain(..choice.members.len());
        } else {
            self.queue.retain(|place| !choice.members.contains(place));
        }
    }
}

/// The instances whose latest batch failed. They may run the version and serve, but a resumed rollout
/// must evaluate them again, or resuming would skip the gate that failed.
pub(super) fn unproven_instances(rollout: &Rollout) -> BTreeSet<&InstanceName> {
    let mut unproven = BTreeSet::new();
    if rollout.phase == RolloutPhase::RollingBack {
        return unproven;
    }
    let batches = rollout.batches.iter();
    for batch in batches.filter(|batch| batch.kind != BatchKind::Switch) {
        match batch.phase {
            BatchPhase::Failed { .. } => unproven.extend(&batch.instances),
            _ => unproven.retain(|name| !batch.instances.contains(*name)),
        }
    }
    unproven
}

/// The index of an instance's wave. Instances in no wave come last.
fn wave_of(waves: &[RolloutWave], set: &ScaleSet, view: Option<&InstanceView>) -> usize {
    let zone = view.and_then(|view| view.zone.as_ref());
    let within = |wave: &RolloutWave| {
        let region = set.region.as_ref();
        (wave.regions.is_empty() || region.is_some_and(|region| wave.regions.contains(region)))
            && (wave.zones.is_empty() || zone.is_some_and(|zone| wave.zones.contains(zone)))
            && (wave.sets.is_empty() || wave.sets.contains(&set.name))
    };
    let wave_index = waves.iter().position(within);
    wave_index.unwrap_or(waves.len())
}
