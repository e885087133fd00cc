//! Sends each provider call to the resource group that holds the scale set.
//!
//! The farm calls a set `FLEET--SET`. An adopted set keeps its own name and group, so calls and
//! observations are translated here and the back ends see Azure's names only.

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use oast_azure::attestation::AttestationVerifier;
use oast_azure::blob::BlobAccess;
use oast_azure::{AzureClient, ErrorClass};
use oast_daemon::clock::SharedClock;
use oast_daemon::task::TaskRegistry;
use oast_guest_protocol::{InstanceProof, SessionBinding};
use oast_model::resource::FleetSpec;
use oast_worker::fleets::provider::{
    ErrorKind, FleetExamination, FleetObservation, FleetProvider, ImageRef, InstanceChecks,
    InstanceObservation, InstanceScript, ListedSet, OperationTarget, ProviderError, ScriptExit,
    SetObservation, SetSpec,
};

use super::adoption::TEAM;
use super::inventory::ObservedSet;
use super::proof::ProofChecks;
use super::{AzureProvider, ProviderResult};
use crate::owner::FarmOwner;
use crate::refusal::provider_error;
use crate::serial_log::read_serial_log;
use crate::settings::{AzureSettings, SettingsError};

/// How the names of the sets for hooks and jobs begin.
const COMMAND_SET: &str = "cmd-";

/// Runs fleets in the farm's resource group and in the groups of adopted sets.
#[derive(Clone, Debug)]
pub struct FleetRouter {
    /// The farm's own group comes first.
    groups: Vec<AzureProvider>,
    proofs: Arc<ProofChecks>,
    storage: BlobAccess,
}

/// The part of a fleet that is in one resource group.
#[derive(Clone, Debug, Default)]
struct GroupView {
    fleet: FleetObservation,
    /// The farm created these sets, so the fleet has none in other groups.
    complete: bool,
}

impl FleetRouter {
    pub(crate) fn new(
        azure: &AzureClient,
        storage: BlobAccess,
        settings: &AzureSettings,
        clock: &SharedClock,
        tasks: &TaskRegistry,
        owner: &FarmOwner,
    ) -> Result<FleetRouter, SettingsError> {
        let open = |scope| {
            AzureProvider::new(
                azure.clone(),
                settings,
                scope,
                clock.clone(),
                tasks.clone(),
                owner.clone(),
            )
        };
        let groups = settings
            .fleet_scopes()?
            .into_iter()
            .map(open)
            .collect::<Result<_, _>>()?;
        let wire = storage.wire.clone();
        let verifier =
            AttestationVerifier::new(&settings.attestation, &settings.cloud, wire, clock.clone());
        let proofs = Arc::new(ProofChecks {
            verifier: verifier.map_err(SettingsError::Attestation)?,
            subscription: settings.subscription.clone(),
        });
        Ok(FleetRouter {
            groups,
            proofs,
            storage,
        })
    }

    pub(super) fn home(&self) -> &AzureProvider {
        &self.groups[0]
    }

    /// The instances of a set that the farm created, without checking their health.
    pub(crate) async fn instances(&self, set: &str) -> ProviderResult<Vec<InstanceObservation>> {
        let inner = &self.home().inner;
        let now = inner.clock.monotonic();
        match inner.fresh_inventory(set).await?.set(set) {
            Some(set) => Ok(inner.observe_set(set, now).await?.instances),
            None => Ok(Vec::new()),
        }
    }

    /// Finds the set that was adopted under a name.
    pub(super) async fn adopted(
        &self,
        name: &str,
    ) -> ProviderResult<Option<(&AzureProvider, ObservedSet)>> {
        for group in &self.groups {
            let sets = match group.inner.looks.sets().await {
                Ok(sets) => sets,
                Err(problem) if problem.class == ErrorClass::NotFound => continue,
                Err(problem) => return Err(provider_error("list the scale sets", &problem)),
            };
            for set in sets.iter() {
                match set.adopted_as() {
                    Some(alias) if alias == name => return Ok(Some((group, set.clone()))),
                    None if set.name.as_str() == name => return Ok(None),
                    _ => {}
                }
            }
        }
        Ok(None)
    }

    async fn route(
        &self,
        target: &OperationTarget,
    ) -> ProviderResult<(&AzureProvider, OperationTarget)> {
        Ok(match self.adopted(&target.set).await? {
            Some((group, set)) => (
                group,
                OperationTarget {
                    set: set.name.to_string(),
                    ..target.clone()
                },
            ),
            None => (self.home(), target.clone()),
        })
    }
}

fn rename_set(set: &mut SetObservation, name: &str) {
    name.clone_into(&mut set.name);
    for instance in &mut set.instances {
        name.clone_into(&mut instance.set);
    }
}

fn with_target_set_name(
    instance: InstanceObservation,
    target: &OperationTarget,
) -> InstanceObservation {
    InstanceObservation {
        set: target.set.clone(),
        ..instance
    }
}

/// Gives adopted sets the farm's names. Outside the farm's own group, only adopted sets count.
async fn translate_set_names(
    group: &AzureProvider,
    is_home: bool,
    observation: ProviderResult<FleetObservation>,
) -> ProviderResult<GroupView> {
    let mut fleet = match observation {
        // A group that was deleted has no sets.
        Err(error) if !is_home && error.kind == ErrorKind::NotFound => {
            return Ok(GroupView::default());
        }
        observation => observation?,
    };
    let observed_sets = group.inner.looks.sets().await;
    let observed_sets =
        observed_sets.map_err(|problem| provider_error("list the scale sets", &problem))?;
    let mut complete = false;
    fleet.sets.retain_mut(|set| {
        let observed_set = observed_sets
            .iter()
            .find(|observed_sets| observed_sets.name.as_str() == set.name);
        let alias = observed_set.and_then(ObservedSet::adopted_as);
        match alias {
            Some(alias) => rename_set(set, alias),
            // The temporary sets of commands are in the farm's group even if the fleet is not.
            None => {
                complete |= is_home && observed_set.is_some() && !set.name.starts_with(COMMAND_SET)
            }
        }
        is_home || alias.is_some()
    });
    Ok(GroupView { fleet, complete })
}

/// Merges the views of all groups; `None` until each relevant group has responded.
fn merge_group_views(
    views: &[Option<ProviderResult<GroupView>>],
) -> Option<ProviderResult<FleetObservation>> {
    let mut all = FleetObservation::default();
    for view in views {
        let view = match view.clone()? {
            Ok(view) => view,
            Err(error) => return Some(Err(error)),
        };
        all.sets.extend(view.fleet.sets);
        all.room.extend(view.fleet.room);
        if view.complete {
            break;
        }
    }
    Some(Ok(all))
}

fn permanent_error(set: &str, reason: &str) -> ProviderError {
    ProviderError {
        kind: ErrorKind::Permanent,
        doing: format!("change scale set {set}"),
        reason: reason.to_owned(),
    }
}

#[async_trait::async_trait]
impl FleetProvider for FleetRouter {
    fn identify(&self, farm: &str) {
        self.home().identify(farm);
    }

    fn assign_checks(&self, checks: InstanceChecks) {
        for group in &self.groups {
            group.assign_checks(checks.clone());
        }
    }

    async fn list_sets(&self) -> ProviderResult<Vec<ListedSet>> {
        let mut sets = self.home().list_sets().await?;
        for group in &self.groups[1..] {
            match group.list_sets().await {
                Err(error) if error.kind == ErrorKind::NotFound => {}
                listed => sets.extend(
                    listed?
                        .into_iter()
                        .filter(|set| set.tags.contains_key(TEAM)),
                ),
            }
        }
        Ok(sets)
    }

    async fn observe(&self, fleet: &str) -> ProviderResult<FleetObservation> {
        self.watch(fleet).next().await.expect("a watch never ends")
    }

    fn watch(&self, fleet: &str) -> BoxStream<'static, ProviderResult<FleetObservation>> {
        let watches = self
            .groups
            .iter()
            .cloned()
            .enumerate()
            .map(|(index, group)| {
                let watch = group.watch(fleet).then(move |seen| {
                    let group = group.clone();
                    async move { (index, translate_set_names(&group, index == 0, seen).await) }
                });
                watch.boxed()
            });
        let mut views = vec![None; self.groups.len()];
        let merged = stream::select_all(watches).filter_map(move |(index, view)| {
            views[index] = Some(view);
            std::future::ready(merge_group_views(&views))
        });
        merged.boxed()
    }

    async fn examine(&self, fleet: &FleetSpec) -> Option<FleetExamination> {
        Some(self.examine_fleet(fleet, fleet.azure.as_deref()?).await)
    }

    async fn ensure_set(
        &self,
        operation_id: &str,
        spec: &SetSpec,
    ) -> ProviderResult<SetObservation> {
        if !spec.azure.as_ref().is_some_and(|azure| azure.adopt) {
            let same_name = self.home().inner.looks.set(&spec.name).await;
            let same_name =
                same_name.map_err(|problem| provider_error("list the scale sets", &problem))?;
            if same_name.is_some_and(|set| set.adopted_as().is_some())
                || self.adopted(&spec.name).await?.is_some()
            {
                return Err(permanent_error(
                    &spec.name,
                    "the set is adopted: set `azure.adopt: true` in the fleet, or run `oast fleet \
                     disown`",
                ));
            }
            return self.home().ensure_set(operation_id, spec).await;
        }
        // Every batch starts here. A cached list could still show a set that has been released.
        for group in &self.groups {
            group.inner.looks.notify_set_changed(&spec.name);
        }
        let Some((group, set)) = self.adopted(&spec.name).await? else {
            return Err(permanent_error(
                &spec.name,
                "no scale set has been adopted for this fleet: run `oast fleet adopt`, and check \
                 the \
                 worker's `azure.adopt_groups`",
            ));
        };
        if set.tags.get(TEAM) != spec.tags.get("team") {
            let owner = spec.tags.get("team");
            let flag = owner.map_or_else(String::new, |owner| format!(" with `--owner {owner}`"));
            return Err(permanent_error(
                &spec.name,
                &format!("it was adopted for another team: release it and adopt it again{flag}"),
            ));
        }
        let actual = SetSpec {
            name: set.name.to_string(),
            ..spec.clone()
        };
        let mut observation = group.ensure_set(operation_id, &actual).await?;
        rename_set(&mut observation, &spec.name);
        Ok(observation)
    }

    async fn delete_set(&self, operation_id: &str, set: &str) -> ProviderResult<()> {
        match self.adopted(set).await? {
            Some(_) => Err(permanent_error(
                set,
                "the farm does not delete adopted sets: to release the set, run `oast fleet \
                 disown`",
            )),
            None => self.home().delete_set(operation_id, set).await,
        }
    }

    async fn create(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<InstanceObservation> {
        let (group, actual) = self.route(target).await?;
        Ok(with_target_set_name(
            group.create(&actual, image).await?,
            target,
        ))
    }

    async fn reimage(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<InstanceObservation> {
        let (group, actual) = self.route(target).await?;
        Ok(with_target_set_name(
            group.reimage(&actual, image).await?,
            target,
        ))
    }

    async fn restart(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        let (group, actual) = self.route(target).await?;
        Ok(with_target_set_name(group.restart(&actual).await?, target))
    }

    async fn drain(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        let (group, actual) = self.route(target).await?;
        Ok(with_target_set_name(group.drain(&actual).await?, target))
    }

    async fn resume_drain(&self, target: &OperationTarget) -> ProviderResult<bool> {
        let (group, actual) = self.route(target).await?;
        group.resume_drain(&actual).await
    }

    async fn undrain(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        let (group, actual) = self.route(target).await?;
        Ok(with_target_set_name(group.undrain(&actual).await?, target))
    }

    async fn delete(&self, target: &OperationTarget) -> ProviderResult<()> {
        let (group, actual) = self.route(target).await?;
        group.delete(&actual).await
    }

    async fn prefetch(&self, image: &ImageRef) -> ProviderResult<()> {
        self.home().prefetch(image).await
    }

    async fn serial_log(&self, instance: &InstanceObservation) -> ProviderResult<Option<String>> {
        let Some(machine_id) = &instance.logs.resource else {
            return Ok(None);
        };
        let read = read_serial_log(&self.home().inner.azure, &self.storage, machine_id).await;
        read.map(Some)
            .map_err(|problem| provider_error("read the boot diagnostics", &problem))
    }

    async fn run_script(
        &self,
        instance: &InstanceObservation,
        script: &InstanceScript,
    ) -> ProviderResult<ScriptExit> {
        let (group, set) = match self.adopted(&instance.set).await? {
            Some(adopted) => adopted,
            None => {
                let set = self.home().inner.looks.set(&instance.set).await;
                let set = set.map_err(|problem| provider_error("list the scale sets", &problem))?;
                let gone = || permanent_error(&instance.set, "it does not exist");
                (self.home(), set.ok_or_else(gone)?)
            }
        };
        group.inner.run_script(&set, instance, script).await
    }

    async fn check_proof(
        &self,
        instance: &InstanceObservation,
        binding: &SessionBinding,
        proof: &InstanceProof,
    ) -> ProviderResult<()> {
        self.proofs.check(instance, binding, proof).await
    }
}
