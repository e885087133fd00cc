//! Versions that roll out on Azure before their full replica exists
//! (docs/design/azure.md#fast-copies).
//!
//! ```text
//! publish tasks report fast copies --> Pending --every region's replica task--> Complete
//!                                         '-----the run ends------------------> Lost
//! ```
//!
//! A pending version is in no channel, and no rollout of it to Azure ends. A fleet's good version
//! therefore always has its full replica, and so do repairs, scale-out and rollbacks.

use oast_model::azure::route::{CopyRoute, FastCopies, PublishMode, RouteObstacle, RouteObstacles};
use oast_model::azure::{AzurePublishOptions, is_unset};
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RolloutId, TaskId};
use oast_model::names::RegionName;
use oast_model::pipeline::{Arch, Pipeline, RolloutSpec};
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::resource::{FleetSpec, OrchestrationMode, ProviderKind};
use oast_model::task::{BatchAction, Task};
use serde::{Deserialize, Serialize};

use crate::state::{
    ApplyContext, BatchFault, BatchPhase, BeginBatch, CommandRejection, FleetRecord, ImageVersion,
    Ledger, Rollout, RolloutPhase, Run,
};

/// The full replica of a version that was numbered before it existed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaState {
    /// It is being made. These fast copies exist meanwhile.
    Pending(Vec<FastCopies>),
    /// It exists in every region.
    Complete,
    /// The run ended without it.
    Lost,
}

/// What a rollout can do while its version has no full replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaWait {
    /// The obstacles of the image and its copies in the fleet's regions.
    pub obstacles: RouteObstacles,
    /// Why a batch from a fast copy failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<EndReason>,
    /// The full replica will never exist.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub is_lost: bool,
}

impl ReplicaWait {
    /// The obstacles of a batch with this many instances.
    pub fn for_batch(&self, fleet: &FleetSpec, instances: usize) -> RouteObstacles {
        fleet_obstacles(fleet)
            .and(&self.obstacles)
            .for_batch(instances)
    }

    /// Why the rollout has no fast route, if that holds for a batch of any size.
    pub fn reason(&self) -> Option<String> {
        let is_slow = self.obstacles.fast_route().is_none();
        match &self.failure {
            Some(failure) => Some(format!("{}: {failure}", RouteObstacle::BatchFailed)),
            None => is_slow.then(|| self.obstacles.reason()),
        }
    }
}

impl ImageVersion {
    /// Whether any number of VMs can start from it.
    pub fn has_replica(&self) -> bool {
        matches!(self.replica, None | Some(ReplicaState::Complete))
    }

    /// Why it has no full replica.
    pub fn missing_replica(&self) -> Option<ReasonCode> {
        let (version, run) = (self.version.clone(), self.run);
        match self.replica.as_ref()? {
            ReplicaState::Complete => None,
            ReplicaState::Pending(_) => Some(ReasonCode::ReplicaPending { version, run }),
            ReplicaState::Lost => Some(ReasonCode::ReplicaLost { run, version }),
        }
    }
}

/// The obstacles of a fleet's instances.
fn fleet_obstacles(fleet: &FleetSpec) -> RouteObstacles {
    let Some(azure) = &fleet.azure else {
        return RouteObstacles::default();
    };
    let vm = &azure.options.vm;
    let is_uniform = azure.orchestration == OrchestrationMode::Uniform;
    let is_hidden = azure.adopt && vm.os_disk.placement.is_some();
    RouteObstacles::of_machines(&azure.size, vm)
        .with(RouteObstacle::UniformSet, is_uniform)
        .with(RouteObstacle::AdoptedEphemeralDisk, is_hidden)
}

impl Ledger {
    /// What a run's publish task does in its region.
    pub(crate) fn publish_mode(
        &self,
        run: &Run,
        task: &Task,
        region: Option<&RegionName>,
        options: &AzurePublishOptions,
    ) -> PublishMode {
        let (Some(pipeline), Some(image)) = (&run.pipeline, run.image()) else {
            return PublishMode::Full;
        };
        // The fast route may have caused the error, and the next attempt must not depend on it.
        let has_errored = task.attempts.iter().any(|attempt| attempt.errored);
        let of_image = RouteObstacles::of_image(image.arch == Arch::Arm64, options);
        if !self.has(Feature::FastCopies) || has_errored || of_image.fast_route().is_none() {
            return PublishMode::Full;
        }
        let fleets = self.first_azure_fleets(run, pipeline);
        let is_fast = |fleet: &&FleetSpec| {
            let obstacles = fleet_obstacles(fleet).and(&of_image);
            obstacles.fast_route().is_some()
        };
        if !run.can_add_stages() || !fleets.iter().any(is_fast) {
            return PublishMode::FastTests;
        }
        let is_here = |fleet: &&FleetSpec| {
            let mut sets = fleet.sets.iter();
            region.is_none() || sets.any(|set| set.region.as_ref() == region)
        };
        let here = fleets.into_iter().filter(is_here);
        PublishMode::Early(here.map(fleet_obstacles).collect())
    }

    /// Where a run without `publish.regions` has started its replica, which another worker may
    /// complete.
    pub(crate) fn started_region(&self, run: &Run) -> Option<RegionName> {
        match self.versions.get(run.version()?)?.replica.as_ref()? {
            ReplicaState::Pending(copies) => copies.first()?.region.parse().ok(),
            ReplicaState::Complete | ReplicaState::Lost => None,
        }
    }

    /// The Azure fleets that a run reaches first. Later ones start after the full replica exists.
    fn first_azure_fleets(&self, run: &Run, pipeline: &Pipeline) -> Vec<&FleetSpec> {
        let together = |a: &RolloutSpec, b: &RolloutSpec| a.parallel && b.parallel;
        for group in pipeline.rollout.chunk_by(together) {
            let fleets: Vec<&FleetSpec> = group
                .iter()
                .filter_map(|rollout| self.fleet_named_by(&run.team, &rollout.fleet))
                .map(|fleet| &fleet.spec)
                .filter(|fleet| fleet.provider == ProviderKind::Azure)
                .collect();
            if !fleets.is_empty() {
                return fleets;
            }
        }
        Vec::new()
    }

    /// What limits a rollout of this version to this fleet; `None` if nothing does.
    pub(crate) fn replica_wait(
        &self,
        fleet: &FleetSpec,
        version: &VersionRef,
    ) -> Option<ReplicaWait> {
        let state = self.versions.get(version)?.replica.as_ref();
        let (copies, is_lost) = match state.filter(|_| fleet.provider == ProviderKind::Azure)? {
            ReplicaState::Complete => return None,
            ReplicaState::Pending(copies) => (copies.as_slice(), false),
            ReplicaState::Lost => (&[][..], true),
        };
        let mut obstacles = fleet_obstacles(fleet);
        let none = FastCopies::default();
        for set in &fleet.sets {
            let region = set.region.as_ref().map(RegionName::as_str);
            let regional_copy = copies.iter().find(|one| Some(&*one.region) == region);
            obstacles = obstacles.and(&regional_copy.unwrap_or(&none).obstacles());
        }
        Some(ReplicaWait {
            obstacles,
            failure: None,
            is_lost,
        })
    }

    /// Says which copy each batch of a plan starts from, and why. `batches` are their sizes.
    pub fn route_notes(
        &self,
        fleet: &FleetSpec,
        version: &VersionRef,
        batches: &[usize],
    ) -> Vec<String> {
        if fleet.provider != ProviderKind::Azure || batches.is_empty() {
            return Vec::new();
        }
        let Some(wait) = self.replica_wait(fleet, version) else {
            let mut note = format!("{version} starts from its full replica");
            if self.has(Feature::FastCopies) {
                let first = fleet_obstacles(fleet).for_batch(batches[0]);
                note =
                    format!("{note}. A version that is still replicating would start from {first}");
            }
            return vec![note];
        };
        // A batch that waits for the full replica holds up all later ones.
        let mut notes = Vec::new();
        for (number, size) in (1_usize..).zip(batches) {
            let obstacles = wait.for_batch(fleet, *size);
            if obstacles.fast_route().is_none() {
                notes.push(format!("batch {number} waits for {obstacles}"));
                return notes;
            }
            if number == 1 {
                notes.push(format!("batches start from {obstacles}"));
            }
        }
        notes.push("the rollout ends when the full replica exists".to_owned());
        notes
    }

    /// Whether instances of the fleet may have started from a fast copy, which only workers with
    /// [`Feature::FastCopies`] recognize.
    pub(crate) fn may_run_fast_copy(&self, fleet: &FleetRecord) -> bool {
        let target = fleet.target.as_ref().map(|target| &target.version);
        let active = fleet.active.and_then(|id| self.rollouts.get(&id));
        let versions = fleet.good.iter().chain(target);
        let versions = versions.chain(active.map(|rollout| &rollout.to));
        let mut records = versions.filter_map(|version| self.versions.get(version));
        fleet.spec.provider == ProviderKind::Azure && records.any(|one| one.replica.is_some())
    }
}

impl Rollout {
    /// The fast copy that the batch of this task starts from, while there is no full replica.
    pub(crate) fn fast_route_of(&self, task: TaskId) -> Option<CopyRoute> {
        let batch = self.open_batch().filter(|batch| batch.task == task)?;
        batch.route.filter(|_| self.replica.is_some())
    }

    /// What limits its next batches. A rollback never waits for a replica.
    pub fn missing_replica(&self) -> Option<&ReplicaWait> {
        let is_forward = self.phase != RolloutPhase::RollingBack;
        self.replica.as_ref().filter(|_| is_forward)
    }
}

/// The fast copy that a new batch starts from. Rejects a batch that needs a missing full replica.
pub(crate) fn route_of_batch(
    ledger: &Ledger,
    fleet: &FleetRecord,
    begin: &BeginBatch,
) -> Result<Option<CopyRoute>, CommandRejection> {
    let rollout = begin.rollout.and_then(|id| ledger.rollouts.get(&id));
    let wait = rollout.and_then(Rollout::missing_replica);
    let (Some(wait), BatchAction::Deploy(version)) = (wait, &begin.action) else {
        return Ok(None);
    };
    let obstacles = wait.for_batch(&fleet.spec, begin.instances.len());
    match obstacles.fast_route().filter(|_| !wait.is_lost) {
        Some(route) => Ok(Some(route)),
        None => Err(CommandRejection::WrongState(format!(
            "the batch needs the full replica of {version}"
        ))),
    }
}

/// Ends a batch that may have failed because of its fast copy, so that it is repeated from the full
/// replica. Returns false and changes nothing for any other failure.
pub(crate) fn fall_back(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    task: TaskId,
    reason: &EndReason,
) -> bool {
    let applies = |rollout: &Rollout| {
        let batch = rollout.open_batch().filter(|batch| batch.task == task);
        rollout.fault == Some(BatchFault::Infrastructure)
            && matches!(rollout.phase, RolloutPhase::Canary | RolloutPhase::Rolling)
            && batch.is_some_and(|one| one.route.is_some() && one.phase == BatchPhase::Running)
    };
    if !ledger.rollouts.get(&id).is_some_and(applies) {
        return false;
    }
    let rollout = ledger.rollouts.get_mut(&id).expect("found above");
    let batch = rollout.batches.last_mut().expect("it has an open batch");
    batch.phase = BatchPhase::Failed {
        reason: cx.stored(reason.clone()),
    };
    rollout.fault = None;
    rollout.phase = rollout.phase_between();
    rollout.changed = cx.seq;
    if let Some(wait) = &mut rollout.replica {
        let obstacles = std::mem::take(&mut wait.obstacles);
        wait.obstacles = obstacles.with(RouteObstacle::BatchFailed, true);
        wait.failure = Some(cx.stored(reason.clone()));
    }
    true
}

/// Records that a version's full replica exists, or never will, and tells its rollouts.
pub(crate) fn settle_replica(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    version: &VersionRef,
    state: ReplicaState,
) {
    let exists = state == ReplicaState::Complete;
    if let Some(record) = ledger.versions.get_mut(version) {
        record.replica = Some(state);
    }
    let open = ledger.rollouts.iter();
    let waiting = open.filter(|(_, rollout)| rollout.to == *version && rollout.replica.is_some());
    let waiting: Vec<RolloutId> = waiting.map(|(id, _)| *id).collect();
    for id in waiting {
        let rollout = ledger.rollouts.get_mut(&id).expect("found above");
        rollout.changed = cx.seq;
        match &mut rollout.replica {
            Some(wait) if !exists => wait.is_lost = true,
            wait => *wait = None,
        }
        let name = rollout.fleet.clone();
        if let Some(fleet) = ledger.fleets.get_mut(&name) {
            fleet.changed = cx.seq;
        }
    }
}
