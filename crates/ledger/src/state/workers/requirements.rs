//! What each task requires of its worker.

#![deny(
    clippy::wildcard_enum_match_arm,
    clippy::match_wildcard_for_single_variants
)]

use oast_model::class::{GuestKind, TaskClass};
use oast_model::feature::{Feature, FeatureSet, UsesFeatures};
use oast_model::names::RepositoryName;
use oast_model::pipeline::{BakeEngine, BakeSpec, BaseImage, OsFamily, Pipeline, StepAction};
use oast_model::resource::{ProviderKind, hosted_repository_name};
use oast_model::task::{BatchAction, RunOrigin, Task, TaskKind, TaskOwner};

use crate::state::{FleetRecord, Ledger};

impl Ledger {
    /// The class of a task, based on its owner's current declaration.
    pub fn task_class(&self, task: &Task) -> TaskClass {
        let mut class = TaskClass::plain(task.kind.work());
        class.features = self.required_features(task);
        class.placement = self.placement_of(task);
        class.is_suspect = super::suspects::is_suspect(task);
        let pipeline = self.pipeline_of(task);
        let bake = pipeline.map(|pipeline| &pipeline.bake);
        // The worker only monitors a VM on Azure, so its architecture does not matter there.
        let local_bake = bake.filter(|bake| bake.engine == BakeEngine::Disk);
        let uses_azure_vm = bake.is_some_and(|bake| bake.engine == BakeEngine::AzureVm);
        match &task.kind {
            TaskKind::Source => {}
            TaskKind::Bake => {
                let has_azure_base =
                    bake.is_some_and(|bake| matches!(bake.from, BaseImage::Azure(_)));
                class.provider = (uses_azure_vm || has_azure_base).then_some(ProviderKind::Azure);
                // Stages always run on the worker.
                let with_stages = bake.filter(|bake| !bake.stages.is_empty());
                class.arch = local_bake.or(with_stages).map(|bake| bake.arch);
                class.boots = bake.is_some_and(BakeSpec::needs_boot);
                class.guest = pipeline.and_then(GuestKind::of);
            }
            TaskKind::Test => {
                let arch = local_bake.map(|bake| bake.arch);
                class.arch = arch.or_else(|| self.arch_of_rescan(task));
                class.guest = pipeline.and_then(GuestKind::of);
            }
            TaskKind::Publish(region) => {
                class.provider = uses_azure_vm.then_some(ProviderKind::Azure);
                class.region.clone_from(region);
            }
            TaskKind::Unpublish(_) => class.provider = Some(ProviderKind::Azure),
            TaskKind::Replicate(region) => {
                class.provider = Some(ProviderKind::Azure);
                class.region.clone_from(region);
            }
            TaskKind::Command(_) => {
                let fleet = self.fleet_of_command(task);
                class.provider = fleet.map(|fleet| fleet.spec.provider);
            }
            TaskKind::Batch(order) => {
                class.provider = self
                    .fleets
                    .get(&order.fleet)
                    .map(|fleet| fleet.spec.provider);
            }
        }
        class
    }

    /// The features that a worker needs to understand all of a task's assignment.
    pub fn required_features(&self, task: &Task) -> FeatureSet {
        let mut features = task
            .needs
            .union(task.kind.policy().feature.into_iter().collect());
        // Earlier workers file Git caches, step caches and Azure disks under the team's name.
        let fleet = task
            .kind
            .batch()
            .and_then(|order| self.fleets.get(&order.fleet));
        let uses_name = matches!(task.kind, TaskKind::Source | TaskKind::Bake)
            || fleet.is_some_and(|fleet| fleet.spec.provider == ProviderKind::Azure);
        if uses_name && self.recreation_of(&task.team).is_some() {
            features = features.union(FeatureSet::from_iter([Feature::RecreatedTeams]));
        }
        let was_moved = || self.owner_in_task(task) != self.cache_owner(&task.team);
        if uses_name && (!self.former_names_of(&task.team).is_empty() || was_moved()) {
            features.insert(Feature::Reorganizing);
        }
        if self.must_search_for_secrets(task) {
            features = features.union(FeatureSet::from_iter([Feature::StrictImages]));
        }
        if self.has(Feature::WindowsServices) && self.may_bake_windows_exec(task) {
            features.insert(Feature::WindowsServices);
        }
        if matches!(task.kind, TaskKind::Replicate(_)) {
            features.insert(Feature::FastCopies);
        }
        let mut add = |part: &dyn UsesFeatures| part.add_features(&mut features);
        match (&task.kind, self.pipeline_of(task)) {
            (TaskKind::Source, _) => add(&self.hosted_source_of(task)),
            (TaskKind::Bake, Some(pipeline)) => {
                add(&pipeline.bake);
                add(&pipeline.publish);
            }
            (TaskKind::Test, Some(pipeline)) => add(&pipeline.test),
            (TaskKind::Publish(_) | TaskKind::Replicate(_), Some(pipeline)) => {
                add(&pipeline.bake.azure);
                add(&pipeline.test);
                add(&pipeline.publish);
            }
            (
                TaskKind::Bake | TaskKind::Test | TaskKind::Publish(_) | TaskKind::Replicate(_),
                None,
            ) => {}
            (TaskKind::Unpublish(_), _) => {}
            (TaskKind::Command(_), _) => {
                let fleet = self.fleet_of_command(task);
                let of_fleet = fleet.map(|fleet| self.fleet_features(fleet));
                features = features.union(of_fleet.unwrap_or_default());
            }
            (TaskKind::Batch(order), _) => {
                if let BatchAction::Deploy(version) = &order.action {
                    add(&version.image);
                    if let Some(app) = self.app_of(version) {
                        add(app);
                    }
                }
                let fleet = self.fleets.get(&order.fleet);
                let of_fleet = fleet.map(|fleet| self.fleet_features(fleet));
                features = features.union(of_fleet.unwrap_or_default());
            }
        }
        features
    }

    /// Whether a bake may have an `exec` step on Windows, which earlier workers pass without running it.
    fn may_bake_windows_exec(&self, task: &Task) -> bool {
        let bake = self.pipeline_of(task).map(|pipeline| &pipeline.bake);
        let bake = bake.filter(|bake| bake.declared_os() != Some(OsFamily::Linux));
        let mut steps = bake.into_iter().flat_map(|bake| &bake.steps);
        matches!(task.kind, TaskKind::Bake)
            && steps
                .any(|step| matches!(&step.action, StepAction::Run(run) if !run.exec.is_empty()))
    }

    /// Whether a secret in a layer must fail this task. Earlier workers do not search for one.
    fn must_search_for_secrets(&self, task: &Task) -> bool {
        let (TaskKind::Bake, TaskOwner::Run(run)) = (&task.kind, &task.owner) else {
            return false;
        };
        let mut steps = self
            .pipeline_of(task)
            .into_iter()
            .flat_map(|pipeline| pipeline.bake.all_steps());
        steps.any(|step| !step.action.secrets().is_empty()) && self.is_strict(*run)
    }

    /// The features that a worker needs to observe or change a fleet.
    pub fn fleet_features(&self, fleet: &FleetRecord) -> FeatureSet {
        let mut features = match fleet.policy() {
            None => fleet.spec.features(),
            // Only members enforce the policy. Its gates reach workers as those of a rollout.
            Some(_) => {
                let mut spec = fleet.spec.clone();
                spec.rollout = None;
                spec.features()
            }
        };
        let in_use = self.releases_in_use(fleet);
        if in_use.iter().any(|release| !release.revision.is_none()) {
            features.insert(Feature::Releases);
        }
        if self.may_run_fast_copy(fleet) {
            features.insert(Feature::FastCopies);
        }
        if !self.daemon_versions(fleet, None).is_empty() {
            features.insert(Feature::InstanceAccess);
        }
        let target = fleet.target.as_ref().map(|target| &target.version);
        for version in fleet.good.iter().chain(target) {
            version.image.add_features(&mut features);
            if let Some(app) = self.app_of(version) {
                app.add_features(&mut features);
            }
        }
        if let Some(rollout) = fleet.active.and_then(|id| self.rollouts.get(&id)) {
            rollout.to.image.add_features(&mut features);
            rollout.gates.add_features(&mut features);
        }
        features
    }

    /// The key of the hosted repository that a task's run reads.
    fn hosted_source_of(&self, task: &Task) -> Option<RepositoryName> {
        let TaskOwner::Run(run) = &task.owner else {
            return None;
        };
        match &self.runs.get(run)?.origin {
            RunOrigin::Git { url, .. } => hosted_repository_name(url)?.parse().ok(),
            RunOrigin::Upload { .. } => None,
        }
    }

    pub(crate) fn pipeline_of(&self, task: &Task) -> Option<&Pipeline> {
        match &task.owner {
            TaskOwner::Run(run) => self.runs.get(run)?.pipeline.as_deref(),
            TaskOwner::Rollout(_)
            | TaskOwner::Fleet(_)
            | TaskOwner::Rescan(_)
            | TaskOwner::DeletedVersion(_)
            | TaskOwner::Command(_) => None,
        }
    }
}
