//! Routes each kind of task to the component that executes it.

use std::sync::Arc;

use oast_artifacts::ArtifactStore;
use oast_daemon::clock::SharedClock;
use oast_daemon::task::TaskRegistry;
use oast_model::azure::route::PublishMode;
use oast_model::pipeline;
use oast_model::resource::ProviderKind;
use oast_model::task::{WorkOrder, WorkOutput};

use crate::bake::cloud::CloudBaker;
use crate::bake::engine::DiskEngine;
use crate::bake::registry::RegistryBases;
use crate::bake::{BakeContext, BakeRequest, BakeStages};
use crate::fleets::batch::{AssignedBatch, BatchExecutor};
use crate::fleets::command::CommandExecutor;
use crate::fleets::guest::GuestClient;
use crate::fleets::provider::sets::instance_checks;
use crate::fleets::provider::{ProviderSet, missing_provider_message};
use crate::publish::{self, ImageCopy, ImageGallery};
use crate::runner::{self, AttemptError, TaskAttempt};
use crate::source::{self, SourceExecutor};
use crate::test::ImageTester;

/// Dispatches each kind of task to its implementation.
#[derive(Debug)]
pub(crate) struct TaskDispatcher {
    pub(crate) sources: SourceExecutor,
    pub(crate) engine: DiskEngine,
    pub(crate) machines: Option<Arc<dyn CloudBaker>>,
    pub(crate) bake_context: BakeContext,
    pub(crate) tester: ImageTester,
    pub(crate) providers: ProviderSet,
    pub(crate) guests: GuestClient,
    pub(crate) gallery: Option<Arc<dyn ImageGallery>>,
    pub(crate) clock: SharedClock,
    pub(crate) store: ArtifactStore,
    pub(crate) tasks: TaskRegistry,
}

#[tonic::async_trait]
impl runner::TaskExecutor for TaskDispatcher {
    async fn work(
        &self,
        attempt: &TaskAttempt,
        work: WorkOrder,
    ) -> Result<WorkOutput, AttemptError> {
        if let (Some(azure), Some(farm)) = (&self.providers.azure, &attempt.farm) {
            azure.identify(farm);
        }
        match work {
            WorkOrder::Source {
                origin,
                path,
                team,
                check_triggers,
                compare_with,
                inputs,
                access,
                template_logins,
            } => {
                let request = source::SourceRequest {
                    origin,
                    path,
                    team,
                    check_triggers,
                    compare_with,
                    inputs,
                    access,
                    template_logins,
                };
                Ok(WorkOutput::Source(Box::new(
                    self.sources.run(attempt, request).await?,
                )))
            }
            WorkOrder::Bake {
                bake,
                tree,
                trust,
                done,
                done_in_stages,
                image,
                images,
                no_cache,
                pins,
                limited,
                publish,
            } => {
                let request = BakeRequest {
                    stages: BakeStages::resumed(done_in_stages),
                    bake: *bake,
                    tree,
                    trust,
                    done,
                    image,
                    images,
                    no_cache,
                    registry: RegistryBases::pinned(pins),
                    limited,
                    publish,
                };
                let baked = match (request.bake.engine, &self.machines) {
                    (pipeline::BakeEngine::Disk, machines) => {
                        if let Some(machines) = machines {
                            machines.check(&request).await?;
                        }
                        self.engine.bake(attempt, &self.bake_context, request).await
                    }
                    (pipeline::BakeEngine::AzureVm, Some(machines)) => {
                        let context = &self.bake_context;
                        self.engine
                            .bake_in_cloud(&**machines, attempt, context, request)
                            .await
                    }
                    (pipeline::BakeEngine::AzureVm, None) => Err(AttemptError::errored(
                        missing_provider_message(ProviderKind::Azure),
                    )),
                };
                Ok(WorkOutput::Baked(baked?))
            }
            WorkOrder::Test {
                tests,
                image,
                images,
                is_rescan,
                is_for_azure,
            } => match is_rescan {
                true => self.tester.rescan(attempt, &tests, &image, &images).await,
                false => {
                    let tester = ImageTester {
                        is_for_azure,
                        ..self.tester.clone()
                    };
                    tester.run(attempt, &tests, &image, &images).await
                }
            },
            WorkOrder::Publish {
                image,
                region,
                name,
                tests,
                azure,
            } => {
                let (store, whole) = (self.store.clone(), image.clone());
                let checking = move || publish::check_image_stored(&store, &whole);
                let checked = self.tasks.blocking("publish", checking).await?;
                checked.map_err(|err| AttemptError::error(&err))?;
                if let (Some(gallery), Some(name), Some(run)) = (&self.gallery, name, attempt.run) {
                    let mut copy = ImageCopy {
                        name,
                        run,
                        region,
                        image: *image,
                        tests,
                        azure,
                    };
                    publish::lint::check_copy(attempt, &self.store, &self.tasks, &mut copy).await?;
                    if matches!(copy.azure.mode, PublishMode::Early(_)) {
                        let copies = gallery.publish_early(attempt, &self.store, &copy).await?;
                        return Ok(WorkOutput::Replicating(copies));
                    }
                    gallery.publish(attempt, &self.store, &copy).await?;
                }
                Ok(WorkOutput::Published)
            }
            WorkOrder::Unpublish {
                removal,
                is_image_gone,
            } => {
                let Some(gallery) = &self.gallery else {
                    let missing = missing_provider_message(ProviderKind::Azure);
                    return Err(AttemptError::errored(missing));
                };
                gallery.unpublish(attempt, &removal, is_image_gone).await?;
                Ok(WorkOutput::Published)
            }
            WorkOrder::Command(order) => {
                let kind = order.fleet.provider;
                let Some(provider) = self.providers.by_kind(kind) else {
                    return Err(AttemptError::errored(missing_provider_message(kind)));
                };
                let executor = CommandExecutor {
                    provider: provider.clone(),
                    guests: self.guests.clone(),
                    clock: self.clock.clone(),
                };
                Ok(WorkOutput::Command(executor.run(attempt, &order).await?))
            }
            WorkOrder::Batch {
                order,
                fleet,
                image,
                gates,
                healthy_deadline,
                good,
                daemons,
                failed,
                settings,
                checks,
            } => {
                let Some(provider) = self.providers.by_kind(fleet.provider) else {
                    return Err(AttemptError::errored(missing_provider_message(
                        fleet.provider,
                    )));
                };
                if let Some(checks) = checks {
                    provider.assign_checks(instance_checks(&fleet, &checks));
                }
                let executor = BatchExecutor {
                    provider: provider.clone(),
                    guests: self.guests.clone(),
                    clock: self.clock.clone(),
                };
                let batch = AssignedBatch {
                    order,
                    fleet: *fleet,
                    image,
                    gates,
                    healthy_deadline: healthy_deadline.duration(),
                    good,
                    daemons,
                    failed,
                    settings,
                };
                Ok(WorkOutput::Batch(executor.run(attempt, &batch).await?))
            }
        }
    }
}
