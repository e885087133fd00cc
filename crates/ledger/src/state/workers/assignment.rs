//! Builds the assignment sent with a lease: the task and all its inputs.

use std::collections::BTreeMap;

use oast_model::artifact::ArtifactRef;
use oast_model::azure::guest::GuestNeeds;
use oast_model::azure::route::PublishMode;
use oast_model::bake::TrustScope;
use oast_model::feature::Feature;
use oast_model::fleet::{AssignedChecks, DeployImage, VersionRef};
use oast_model::ids::{LeaseToken, RunId};
use oast_model::names::{ChannelName, ImageName, SecretName, TeamName, scoped};
use oast_model::pipeline::{
    BootIn, BootTest, ImageCheck, Pipeline, TestSpec, azure_profile, cloud_base,
};
use oast_model::resource::{RemoteAccess, hosted_repository_name};
use oast_model::task::{
    BatchAction, NamedImage, RunOrigin, Task, TaskAssignment, TaskKind, TaskOwner, WorkOrder,
};

use crate::state::images::sharing::other_owner;
use crate::state::runs::input_version::InputVersion;
use crate::state::{Ledger, RolloutPhase, Run};

impl Ledger {
    /// The work under a live lease, or none if the lease has ended or its owner is gone.
    pub fn assignment(&self, token: LeaseToken) -> Option<TaskAssignment> {
        let lease = self.leases.get(&token)?;
        let task = self.tasks.get(&lease.task)?;
        let (run, work) = match (&task.owner, &task.kind) {
            (TaskOwner::Run(id), _) => (Some(*id), self.work_of_run(self.runs.get(id)?, task)?),
            (TaskOwner::Rollout(id), _) => (self.rollouts.get(id)?.run, self.work_of_batch(task)?),
            (TaskOwner::Fleet(_), _) => (None, self.work_of_batch(task)?),
            (TaskOwner::DeletedVersion(_), _) => (None, self.work_of_removal(task)?),
            (TaskOwner::Command(_), _) => self.work_of_command(task)?,
            (TaskOwner::Rescan(version), _) => (None, self.work_of_rescan(version)?),
        };
        let trace = run.and_then(|id| self.runs.get(&id)).map(Run::span);
        Some(TaskAssignment {
            trace: trace.map(|run| run.child(&task.id.to_string())),
            task: task.id,
            token,
            attempt: u32::try_from(task.attempts.len()).unwrap_or(u32::MAX),
            run,
            team: task.team.clone(),
            is_strict: run.is_some_and(|run| self.is_strict(run)),
            defers_delays: self.waits_out_outages(task),
            secret_versions: self.secret_versions(&task.team, &work),
            cache_owner: Some(self.owner_in_task(task)).filter(|owner| owner != task.team.as_str()),
            former_teams: self.former_names_of(&task.team),
            store_id: self.farm().store.clone().map(|store| store.artifacts),
            lineage: self.lineage_under(lease).map(Box::new),
            work,
            secrets: BTreeMap::new(),
            farm: self.farm().id.clone(),
            is_pull_request: run
                .and_then(|id| self.runs.get(&id))
                .is_some_and(|run| run.origin.pull_request().is_some()),
            needs_proof: self.reservation(lease.worker.as_str()).is_some(),
        })
    }

    /// Whether a run's image is held to the checks of [`Feature::StrictImages`].
    pub(crate) fn is_strict(&self, run: RunId) -> bool {
        let pipeline = self.runs.get(&run).and_then(|run| run.pipeline.as_ref());
        let image = pipeline.and_then(|pipeline| self.images.get(&pipeline.publish.image));
        self.has(Feature::StrictImages) && image.is_none_or(|image| image.is_strict)
    }

    /// The version of each secret that a bake names. It includes the time, so that a secret which
    /// was deleted and set again never repeats a version.
    fn secret_versions(&self, team: &TeamName, work: &WorkOrder) -> BTreeMap<SecretName, String> {
        let versions = work.named_secrets().into_iter().filter_map(|name| {
            let record = self.secrets.get(&(team.clone(), name.clone()))?;
            let version = format!("{} of {}", record.version, record.set_at);
            Some((name, version))
        });
        versions.collect()
    }

    /// The artifacts that the holder of a lease may read, the most likely ones first.
    pub fn readable_artifacts(&self, token: LeaseToken) -> Vec<ArtifactRef> {
        let Some(TaskAssignment {
            work,
            team,
            lineage,
            ..
        }) = self.assignment(token)
        else {
            return Vec::new();
        };
        let mut all = work.artifacts();
        if work.work().policy().reads_layer_cache {
            let cache = self.cache_view(self.leases.get(&token));
            all.extend(
                cache
                    .layers()
                    .map(|layer| ArtifactRef::Layer(layer.manifest)),
            );
        }
        for previous in lineage.into_iter().flat_map(|lineage| lineage.previous) {
            all.extend(previous.image.all_layers().copied().map(ArtifactRef::Layer));
        }
        // The channel may have moved since the worker received the assignment.
        for named in work.named_images() {
            let image = self.input_image(&team, &named.version.image);
            let image = image.filter(|image| image.is_usable_by(&team));
            for version in image.into_iter().flat_map(|image| self.versions_of(image)) {
                all.extend(version.content_for(&team).artifacts());
            }
        }
        // An attempt keeps the shared versions to which it was bound, even if their grant ends.
        let lease = self.leases.get(&token);
        let task = lease.and_then(|lease| self.tasks.get(&lease.task));
        let steps = task.into_iter().flat_map(|task| &task.steps);
        let bound = steps.filter_map(|step| self.versions.get(step.reads.as_ref()?));
        for version in bound.filter(|version| version.team != team) {
            all.extend(version.content_for(&team).artifacts());
        }
        all
    }

    fn work_of_run(&self, run: &Run, task: &Task) -> Option<WorkOrder> {
        Some(match &task.kind {
            TaskKind::Source => {
                let (origin, compare_with) = self.comparisons_for(run);
                WorkOrder::Source {
                    origin,
                    compare_with,
                    path: run.path.clone(),
                    team: run.team.clone(),
                    check_triggers: run.is_push() || run.origin.pull_request().is_some(),
                    inputs: run.inputs.clone(),
                    access: RemoteAccess {
                        hosted: self.hosted_siblings(run),
                        ..self.remote_access(run)
                    },
                    template_logins: self.has(Feature::TemplateLogins),
                }
            }
            TaskKind::Bake => {
                let pipeline = run.pipeline.as_ref()?;
                WorkOrder::Bake {
                    bake: Box::new(pipeline.bake.clone()),
                    tree: run.tree()?,
                    trust: trust_of(self, run),
                    done: task.finished_in(None).cloned().collect(),
                    done_in_stages: crate::state::runs::step_order::finished_stages(task),
                    image: pipeline.publish.image.to_string(),
                    images: self.images_of_bake(run, &pipeline.bake, task),
                    no_cache: run.no_cache,
                    pins: task.pins.clone(),
                    limited: self.limited_secrets(run, &pipeline.bake),
                    publish: oast_model::azure::PublishTargets {
                        regions: pipeline.publish.regions.clone(),
                        boot_test: !azure_boot_tests(&pipeline.test).is_empty(),
                        agent: pipeline.publish.azure.agent.clone(),
                    },
                }
            }
            TaskKind::Test => {
                let pipeline = run.pipeline.as_ref()?;
                let tests = pipeline.test.clone();
                WorkOrder::Test {
                    images: self.named_images(run, tests.iter().filter_map(TestSpec::image)),
                    tests,
                    image: Box::new(run.image()?.clone()),
                    is_rescan: false,
                    is_for_azure: cloud_base::publishes_to_azure(pipeline, false)
                        || azure_profile::has_step(&pipeline.bake),
                }
            }
            TaskKind::Publish(region) | TaskKind::Replicate(region) => {
                let pipeline = run.pipeline.as_ref()?;
                let mut azure = Box::new(oast_model::azure::AzurePublishOptions {
                    bake: (*pipeline.bake.azure).clone(),
                    gallery: pipeline.publish.azure.clone(),
                    needs: self.guest_needs(pipeline),
                    mode: PublishMode::Replica,
                });
                let (mut tests, mut region) = (Vec::new(), region.clone());
                if matches!(task.kind, TaskKind::Publish(_)) {
                    azure.mode = self.publish_mode(run, task, region.as_ref(), &azure);
                    tests = azure_boot_tests(&pipeline.test);
                } else if region.is_none() {
                    region = self.started_region(run);
                }
                WorkOrder::Publish {
                    region,
                    image: Box::new(run.image()?.clone()),
                    name: Some(pipeline.publish.image.clone()),
                    tests,
                    azure,
                }
            }
            TaskKind::Batch(_) | TaskKind::Unpublish(_) | TaskKind::Command(_) => return None,
        })
    }

    /// What a pipeline's boot tests on Azure and its team's fleets need in its image.
    pub(crate) fn guest_needs(&self, pipeline: &Pipeline) -> GuestNeeds {
        let mut needs = GuestNeeds::default();
        let tests = azure_boot_tests(&pipeline.test);
        let runs_command = |check: &ImageCheck| {
            matches!(
                check,
                ImageCheck::Command(_) | ImageCheck::SystemdUnit(_) | ImageCheck::File { .. }
            )
        };
        if tests.iter().flat_map(|test| &test.checks).any(runs_command) {
            let checks = "the command, unit and file checks of `boot: {in: azure}`";
            needs.vm_agent.push(checks.to_owned());
        }
        if tests.iter().any(|test| test.setup.app.is_some()) {
            let start = "starting the services of `app` in `boot: {in: azure}`";
            needs.vm_agent.push(start.to_owned());
        }
        for rollout in &pipeline.rollout {
            if let Some(fleet) = self.fleets.get(&rollout.fleet)
                && fleet.spec.team == pipeline.team
                && let Some(azure) = &fleet.spec.azure
            {
                needs.add_fleet(rollout.fleet.as_str(), &azure.options);
            }
        }
        needs
    }

    /// The LFS logins and host keys of the Repository whose remote a run reads.
    pub(crate) fn remote_access(&self, run: &Run) -> RemoteAccess {
        let (Some(name), RunOrigin::Git { url, .. }) = (&run.repository, &run.origin) else {
            return RemoteAccess::default();
        };
        let spec = self.repositories.get(name).map(|record| &record.spec);
        let spec = spec.filter(|spec| spec.team == run.team && spec.url == *url);
        spec.map(|spec| spec.access()).unwrap_or_default()
    }

    /// The hosted repositories that the submodules of a hosted repository's run may name.
    fn hosted_siblings(&self, run: &Run) -> BTreeMap<String, String> {
        if !matches!(&run.origin, RunOrigin::Git { url, .. } if hosted_repository_name(url).is_some())
        {
            return BTreeMap::new();
        }
        let all = self.repositories.iter().map(|(_, record)| &record.spec);
        all.filter(|spec| spec.team == run.team && !self.is_foreign(&run.team, &spec.url))
            .filter_map(|spec| {
                Some((
                    scoped::strip_team(spec.hosted()?).to_owned(),
                    spec.url.clone(),
                ))
            })
            .collect()
    }

    /// Resolves the images that a recipe refers to. Other teams' images are invisible unless they are
    /// shared.
    pub(crate) fn named_images<'a>(
        &self,
        run: &Run,
        names: impl IntoIterator<Item = (&'a ImageName, &'a ChannelName)>,
    ) -> Vec<NamedImage> {
        let images = names.into_iter().filter_map(|(image, channel)| {
            let number = match self.input_version(run, image, channel) {
                InputVersion::Number(number) => number,
                InputVersion::Missing(..) if run.image().is_none() => return None,
                // The images of tests do not become part of the result.
                InputVersion::Channel | InputVersion::Missing(..) => {
                    self.input_channel(&run.team, image, channel)?
                }
            };
            let version = VersionRef {
                image: self.input_image(&run.team, image)?.name.clone(),
                number,
            };
            let record = self.versions.get(&version)?;
            // A bare name never means another team's image.
            let is_named = record.team == run.team || other_owner(&run.team, image).is_some();
            is_named.then(|| record.as_input_of(&run.team, image, channel))
        });
        images.collect()
    }

    fn work_of_batch(&self, task: &Task) -> Option<WorkOrder> {
        let TaskKind::Batch(order) = &task.kind else {
            return None;
        };
        let fleet = self.fleets.get(&order.fleet)?;
        let image: Option<DeployImage> = match &order.action {
            BatchAction::Deploy(version) => Some(DeployImage {
                route: fleet
                    .active
                    .and_then(|id| self.rollouts.get(&id)?.fast_route_of(task.id)),
                ..self.versions.get(version)?.deploy()
            }),
            BatchAction::Restart | BatchAction::Hold | BatchAction::Remove => None,
        };
        // Rollbacks skip gates, because the previous version was good.
        let gates = fleet
            .active
            .and_then(|id| self.rollouts.get(&id))
            .filter(|rollout| !rollout.back && rollout.phase != RolloutPhase::RollingBack)
            .filter(|rollout| order.release() == Some(rollout.new_release()))
            .map(|rollout| rollout.gates.clone())
            .unwrap_or_default();
        Some(WorkOrder::Batch {
            order: order.clone(),
            fleet: Box::new(self.fleet_of_batch(fleet, order.release().as_ref())),
            checks: fleet.spec.azure.as_ref().map(|_| {
                Box::new(AssignedChecks {
                    as_of: self.seq().as_u64(),
                    ..fleet.checks.clone()
                })
            }),
            image,
            gates,
            healthy_deadline: fleet.strategy.healthy_deadline,
            daemons: self.daemons_of_batch(fleet),
            failed: self.failed_instances(fleet, order).map(Box::new),
            settings: order
                .release()
                .and_then(|release| self.release_settings(&order.fleet, &release))
                .map(Box::new),
            good: fleet
                .good
                .as_ref()
                .filter(|_| fleet.restore.is_none())
                .and_then(|good| Some(self.versions.get(good)?.deploy())),
        })
    }
}

/// The tests that need a copy of the image on Azure.
fn azure_boot_tests(tests: &[TestSpec]) -> Vec<BootTest> {
    let boots = tests.iter().filter_map(|test| match test {
        TestSpec::Boot(boot) if boot.place == BootIn::Azure => Some(boot.clone()),
        _ => None,
    });
    boots.collect()
}

/// Watched branches and tags may share layers. Other files feed only their own team, and a pull
/// request only itself.
pub(crate) fn trust_of(ledger: &Ledger, run: &Run) -> TrustScope {
    if run.origin.watched_ref().is_some() {
        return TrustScope::Protected;
    }
    let owner = ledger.cache_owner(&run.team);
    match (&run.origin, run.origin.pull_request()) {
        (RunOrigin::Git { url, .. }, Some(pull)) => {
            // A queue's run gets secrets, so it must not use what a fork's runs have cached.
            let queue = if pull.is_queued() {
                "the queue of "
            } else {
                ""
            };
            TrustScope::PullRequest(format!("{queue}{} of {url} for {owner}", pull.number))
        }
        _ => TrustScope::Upload(owner),
    }
}
