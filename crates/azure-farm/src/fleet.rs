//! Fleets on Azure: the worker's provider over scale sets, with two back ends behind it.
//!
//! ```text
//! scale set    created by `ensure_set`; its tags hold the VM settings (record.rs)
//!   flexible   the farm creates one VM per instance; a new version gets a new VM
//!   uniform    Azure creates the VMs from one model; a new version upgrades them in place
//! inventory    polls the whole resource group, for all observers (inventory.rs)
//! health       HTTP or TCP probes sent directly to the VMs (health.rs)
//! guest daemon its identity is in user data (user_data.rs); Azure attests its VM (proof.rs)
//! Windows      has no daemon, and gets its scripts as Run Commands (run_command.rs)
//! quota        how many more VMs the subscription allows (quota.rs)
//! log agent    Azure Monitor Agent and its rule, for `azure.logs` (log_agent.rs)
//! ```
//!
//! Every change starts with a tag write that is conditional on the observed state. A retried change
//! finds its own id in the tag and continues.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::BoxStream;
use oast_azure::compute::options::merge_tags;
use oast_azure::compute::sets;
use oast_azure::{ArmCall, ArmName, AzureClient, AzureError, GroupScope, OperationStart};
use oast_daemon::clock::SharedClock;
use oast_daemon::task::TaskRegistry;
use oast_model::azure::AzureFleetOptions;
use oast_worker::fleets::fleet::team_tags;
use oast_worker::fleets::provider::{
    ErrorKind, FleetObservation, FleetProvider, ImageRef, InstanceChecks, InstanceObservation,
    ListedSet, OperationTarget, ProviderError, SetObservation, SetSpec,
};

mod admin_state;
pub(crate) mod adoption;
mod data_disks;
mod examine;
mod extensions;
mod flexible;
mod health;
mod host_name;
mod inventory;
mod listing;
mod log_agent;
mod machine;
mod options;
mod os_disk;
mod proof;
mod quota;
mod record;
mod rejections;
mod replacement;
pub(crate) mod router;
mod run_command;
mod uniform;
mod user_data;
mod vm_model;

use crate::gallery::copy_id;
use crate::owner::{self, FarmOwner, OS_DISK};
use crate::preflight::PreflightChecks;
use crate::refusal::{BUSY, provider_error};
use crate::settings::{AzureSettings, SettingsError};
use flexible::FlexibleSet;
use health::HealthProbes;
use inventory::{InventoryCache, InventorySnapshot, ObservedSet, SetSelector};
use quota::QuotaCache;
use record::SetTags;
use uniform::{SetWriters, UniformSet};

/// Timeout for one call, including retries. The caller retries operations that take longer.
const CALL: Duration = Duration::from_secs(30);
/// The polling interval for a fleet whose sets specify no health check interval.
const ROUND: Duration = Duration::from_secs(2);

/// Manages the scale sets of one resource group. Clones share their state.
#[derive(Clone, Debug)]
pub struct AzureProvider {
    inner: Arc<ProviderInner>,
}

#[derive(Debug)]
struct ProviderInner {
    azure: AzureClient,
    scope: GroupScope,
    /// The farm's own group, which has its managed images.
    home: GroupScope,
    owner: FarmOwner,
    gallery_scope: GroupScope,
    gallery: ArmName,
    ssh_key: Option<String>,
    clock: SharedClock,
    looks: InventoryCache,
    probes: HealthProbes,
    rooms: QuotaCache,
    batchers: SetWriters,
    settings: AzureSettings,
    preflight: PreflightChecks,
    options: options::OptionsCache,
    extension_polls: extensions::ExtensionPolls,
    log_agents: log_agent::LogAgentWork,
    pool_writers: admin_state::PoolWriters,
    rejections: rejections::RejectionLog,
}

type ProviderResult<T> = Result<T, ProviderError>;

impl AzureProvider {
    pub(crate) fn new(
        azure: AzureClient,
        settings: &AzureSettings,
        scope: GroupScope,
        clock: SharedClock,
        tasks: TaskRegistry,
        owner: FarmOwner,
    ) -> Result<AzureProvider, SettingsError> {
        let (gallery_scope, gallery) = settings.gallery()?;
        let every = settings.poll_interval.duration();
        Ok(AzureProvider {
            inner: Arc::new(ProviderInner {
                looks: InventoryCache::new(azure.clone(), scope.clone(), clock.clone(), every),
                probes: HealthProbes::new(clock.clone()),
                rooms: QuotaCache::new(
                    azure.clone(),
                    scope.subscription.clone(),
                    clock.clone(),
                    tasks,
                ),
                batchers: SetWriters::default(),
                settings: settings.clone(),
                preflight: PreflightChecks::new(azure.clone(), scope.clone(), clock.clone()),
                options: Default::default(),
                extension_polls: Default::default(),
                log_agents: Default::default(),
                pool_writers: Default::default(),
                rejections: Default::default(),
                home: settings.scope()?,
                owner,
                gallery_scope,
                ssh_key: settings.ssh_key.clone(),
                azure,
                scope,
                gallery,
                clock,
            }),
        })
    }
}

impl ProviderInner {
    /// Returns the selected sets, observed at `since` or later.
    async fn inventory_since(
        &self,
        of: SetSelector<'_>,
        since: Duration,
    ) -> ProviderResult<InventorySnapshot> {
        let snapshot_result = self.looks.snapshot_since(since, of).await;
        snapshot_result.map_err(|problem| provider_error("list the scale sets", &problem))
    }

    /// Returns a fresh observation of one set.
    async fn fresh_inventory(&self, set: &str) -> ProviderResult<InventorySnapshot> {
        self.inventory_since(SetSelector::Set(set), self.clock.monotonic())
            .await
    }

    /// Starts a scale set operation that Azure completes asynchronously.
    async fn start_operation(
        &self,
        set: &str,
        doing: &str,
        call: Result<ArmCall, AzureError>,
    ) -> ProviderResult<OperationStart> {
        let call = call.map_err(|problem| provider_error(doing, &problem))?;
        let begin_result = self.begin(&call).await;
        self.looks.notify_changed(set);
        begin_result.map_err(|problem| provider_error(doing, &problem))
    }

    /// Creates or updates a scale set, on condition that it is as it was observed.
    async fn put(
        &self,
        observed_set: Option<&ObservedSet>,
        call: ArmCall,
        within: Duration,
        doing: &str,
    ) -> ProviderResult<()> {
        let call = match observed_set {
            Some(set) => call.if_match(&*set.etag),
            None => call.if_absent(),
        };
        let failed = |problem: &AzureError| provider_error(doing, problem);
        let begin_result = self.begin(&call).await;
        if let OperationStart::Running(mut operation) =
            begin_result.map_err(|problem| failed(&problem))?
        {
            let result = self.azure.follow(&mut operation, within).await;
            result.map_err(|error| failed(error.problem()))?;
        }
        Ok(())
    }

    /// The id of an image's copy in a region. None for a version that was published before regional
    /// copies existed.
    fn copy_of(&self, image: &ImageRef, region: &str) -> Option<String> {
        let copy = image.copy.as_deref()?;
        let gallery = (&self.gallery_scope, &self.gallery);
        Some(copy_id(&self.home, gallery, &image.name, region, copy))
    }

    /// The same, for callers that require the copy to exist.
    fn copy_id(&self, image: &ImageRef, region: &str, doing: &str) -> ProviderResult<String> {
        self.copy_of(image, region).ok_or_else(|| ProviderError {
            kind: ErrorKind::Permanent,
            doing: doing.to_owned(),
            reason: "the version was published before the farm was configured for Azure: run its pipeline again"
                .to_owned(),
        })
    }

    /// The back end that creates and changes a set's instances. A missing set gets the Flexible
    /// back end, which reports that it has no instances.
    async fn back_end(&self, set: &str) -> ProviderResult<Box<dyn BackEnd + '_>> {
        let observed_set = self.looks.set(set).await;
        let observed_set =
            observed_set.map_err(|problem| provider_error("list the scale sets", &problem))?;
        Ok(match observed_set.filter(|set| set.record.is_uniform()) {
            Some(set) => Box::new(UniformSet { inner: self, set }),
            None => Box::new(FlexibleSet(self)),
        })
    }

    async fn observe_fleet(
        &self,
        name: &str,
        since: Duration,
    ) -> ProviderResult<(FleetObservation, Duration)> {
        let look = self
            .inventory_since(SetSelector::Fleet(name), since)
            .await?;
        let (uniform, flexible): (Vec<ObservedSet>, Vec<ObservedSet>) = look
            .sets
            .into_iter()
            .filter(|set| !self.owner.has_foreign_tag(&set.tags))
            .partition(|set| set.record.is_uniform());
        let uniform: Vec<UniformSet<'_>> = uniform
            .into_iter()
            .map(|set| UniformSet { inner: self, set })
            .collect();
        let members = join_all(uniform.iter().map(|set| set.members(since))).await;
        let mut uniform_sets = Vec::new();
        for (set, members) in uniform.iter().zip(members) {
            match members {
                Ok(members) => uniform_sets.push((set, members)),
                // The set was deleted after the listing.
                Err(error) if error.kind == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        let uniform = uniform_sets;
        for set in &flexible {
            FlexibleSet(self).sweep(set).await;
            FlexibleSet(self).install_log_agents(set).await;
        }
        for (set, members) in &uniform {
            set.sweep(members).await;
            self.associate_set(&members.set).await;
        }
        let mut patients = Vec::new();
        for set in &flexible {
            patients.extend(
                set.newest().map(|machine| {
                    machine.probe_target(self.probes.record_for(set, &machine.slot))
                }),
            );
        }
        for (_, members) in &uniform {
            patients.extend(members.probe_targets(&self.probes));
        }
        self.probes.probe_due(patients).await;
        let records = || {
            let uniform = uniform.iter().map(|(set, _)| &set.set);
            flexible.iter().chain(uniform)
        };
        let every = records().map(|set| set.record.health.interval).min();
        let mut room = Vec::new();
        let mut regions = BTreeSet::new();
        for set in records() {
            if regions.insert(&set.region) {
                let machines = &set.record.machines;
                room.extend(
                    self.rooms
                        .headroom(&set.region, &machines.size, machines.spot),
                );
            }
        }
        let flexible_views = flexible
            .iter()
            .map(|set| FlexibleSet(self).observation(set));
        let uniform_views = uniform
            .iter()
            .map(|(set, members)| set.observation(members));
        let sets = flexible_views.chain(uniform_views).collect();
        Ok((FleetObservation { sets, room }, every.unwrap_or(ROUND)))
    }

    /// Returns a set's state, observed at `since` or later.
    async fn observe_set(
        &self,
        set: &ObservedSet,
        since: Duration,
    ) -> ProviderResult<SetObservation> {
        if !set.record.is_uniform() {
            return Ok(FlexibleSet(self).observation(set));
        }
        let set = UniformSet {
            inner: self,
            set: set.clone(),
        };
        let members = set.members(since).await?;
        Ok(set.observation(&members))
    }
}

/// The desired state of a scale set.
#[derive(Debug)]
struct DesiredSet {
    name: ArmName,
    region: String,
    record: SetTags,
    options: AzureFleetOptions,
    tags: BTreeMap<String, String>,
    /// The image of the set's first VMs.
    first: Option<ImageRef>,
}

impl DesiredSet {
    fn of(spec: &SetSpec) -> ProviderResult<DesiredSet> {
        let doing = format!("create scale set {}", spec.name);
        let name =
            ArmName::new(&*spec.name).map_err(|problem| provider_error(&*doing, &problem))?;
        let record = SetTags::of(spec).map_err(|reason| ProviderError {
            kind: ErrorKind::Permanent,
            doing,
            reason,
        })?;
        Ok(DesiredSet {
            name,
            region: spec.region.clone().unwrap_or_default(),
            record,
            options: spec
                .azure
                .as_ref()
                .map(|azure| azure.options.clone())
                .unwrap_or_default(),
            tags: spec.tags.clone(),
            first: spec.model.clone().or_else(|| spec.first.clone()),
        })
    }

    fn action_description(&self) -> String {
        format!("create scale set {}", self.name)
    }

    fn permanent_error(&self, reason: String) -> ProviderError {
        ProviderError {
            kind: ErrorKind::Permanent,
            doing: self.action_description(),
            reason,
        }
    }

    /// Whether the existing set matches the desired state. Fails if it cannot be changed to match.
    fn is_satisfied_by(&self, observed_set: &ObservedSet) -> ProviderResult<bool> {
        if observed_set.region != self.region {
            let (now, region) = (&observed_set.region, &self.region);
            let reason = format!(
                "it is in {now} and cannot move to {region}: to create a new set, use a \
                 different name"
            );
            return Err(self.permanent_error(reason));
        }
        if observed_set.record.is_uniform() != self.record.is_uniform() {
            let now = observed_set.record.machines.orchestration.as_str();
            let reason = format!(
                "its orchestration is {now}, which cannot be changed: to create a new set, use a \
                 different name"
            );
            return Err(self.permanent_error(reason));
        }
        Ok(observed_set.record.has_same_settings(&self.record))
    }

    /// The desired tags, preserving those set by others.
    fn tags(
        &self,
        observed_set: Option<&ObservedSet>,
        ended_instances: &BTreeSet<String>,
    ) -> BTreeMap<String, String> {
        let mut tags = observed_set.map(|set| set.tags.clone()).unwrap_or_default();
        merge_tags(&mut tags, &self.tags);
        merge_tags(&mut tags, &self.options.vm.tags);
        self.record.write(&mut tags, ended_instances);
        if observed_set.is_none() {
            tags.insert(OS_DISK.to_owned(), os_disk::DEFAULT_GIB.to_string());
        }
        owner::make_room(&mut tags);
        tags
    }
}

/// The operations that differ between kinds of scale set. They behave as described in
/// [`FleetProvider`].
#[async_trait::async_trait]
trait BackEnd: Send + Sync {
    async fn create(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<InstanceObservation>;

    async fn reimage(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<InstanceObservation>;

    async fn restart(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation>;

    async fn delete(&self, target: &OperationTarget) -> ProviderResult<()>;

    async fn drain(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation>;

    async fn resume_drain(&self, target: &OperationTarget) -> ProviderResult<bool>;

    async fn undrain(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation>;
}

/// Adds the likely cause to an error in which Azure does not find an image.
fn explain_missing_image(error: ProviderError, image: &ImageRef, region: &str) -> ProviderError {
    if error.kind != ErrorKind::NotFound {
        return error;
    }
    ProviderError {
        kind: ErrorKind::Permanent,
        reason: format!(
            "{}; is {}:{} published to {region}? Check `publish: regions` in its pipeline",
            error.reason, image.name, image.version
        ),
        ..error
    }
}

fn describe_action(target: &OperationTarget, verb: &str) -> String {
    format!("{verb} instance {} of set {}", target.id, target.set)
}

fn instance_not_found(target: &OperationTarget, verb: &str) -> ProviderError {
    ProviderError {
        kind: ErrorKind::NotFound,
        doing: describe_action(target, verb),
        reason: "it does not exist".to_owned(),
    }
}

#[async_trait::async_trait]
impl FleetProvider for AzureProvider {
    fn identify(&self, farm: &str) {
        self.inner.owner.set(farm);
    }

    fn assign_checks(&self, checks: InstanceChecks) {
        self.inner.probes.assign(checks);
    }

    async fn list_sets(&self) -> ProviderResult<Vec<ListedSet>> {
        let sets = self.inner.looks.sets().await;
        let sets = sets.map_err(|problem| provider_error("list the scale sets", &problem))?;
        let own = sets
            .iter()
            .filter(|set| !self.inner.owner.has_foreign_tag(&set.tags));
        let listed = own.map(|set| {
            let mut tags = set.tags.clone();
            // The tag `team` of an adopted set is its owner's.
            tags.extend(
                set.tags
                    .get(adoption::TEAM)
                    .into_iter()
                    .flat_map(|owner| team_tags(owner)),
            );
            ListedSet {
                fleet: set.record.fleet.clone(),
                tags,
                domains: Vec::new(),
            }
        });
        Ok(listed.collect())
    }

    async fn observe(&self, fleet: &str) -> ProviderResult<FleetObservation> {
        let now = self.inner.clock.monotonic();
        self.inner
            .observe_fleet(fleet, now)
            .await
            .map(|(seen, _)| seen)
    }

    fn watch(&self, fleet: &str) -> BoxStream<'static, ProviderResult<FleetObservation>> {
        let watch = FleetPoller {
            // The first poll starts after this call.
            since: self.inner.clock.monotonic(),
            fleets: self.clone(),
            fleet: fleet.to_owned(),
            last: None,
        };
        let next = |mut watch: FleetPoller| async move {
            let item = watch.next().await;
            Some((item, watch))
        };
        futures_util::stream::unfold(watch, next).boxed()
    }

    async fn ensure_set(
        &self,
        _operation_id: &str,
        spec: &SetSpec,
    ) -> ProviderResult<SetObservation> {
        let inner = &self.inner;
        let desired_set = inner.prepare(spec).await?;
        let mut since = Duration::ZERO;
        let mut reason = "Azure does not list it yet".to_owned();
        // Read again after creating the set, because the response to a write is not an observation.
        for _ in 0..3 {
            let look = inner
                .inventory_since(SetSelector::Set(&spec.name), since)
                .await?;
            let observed_set = look.set(&spec.name);
            if let Some(set) = observed_set
                && desired_set.is_satisfied_by(set)?
            {
                return inner.observe_set(set, since).await;
            }
            let write_result = match observed_set {
                Some(set)
                    if set.adopted_as().is_some()
                        || set.record.same_settings(&desired_set.record) =>
                {
                    adoption::update_record(inner, set, &desired_set).await
                }
                _ if desired_set.record.is_uniform() => {
                    uniform::put_scale_set(inner, observed_set, &desired_set).await
                }
                _ => flexible::put_scale_set(inner, observed_set, &desired_set).await,
            };
            inner.looks.notify_set_changed(&spec.name);
            since = inner.clock.monotonic();
            match write_result {
                Ok(()) => {}
                // The set was written concurrently, perhaps with the same settings.
                Err(error) if matches!(error.kind, ErrorKind::Conflict { .. }) => {
                    reason = format!(
                        "the set keeps changing, or someone else owns a set with that name: {}",
                        error.reason
                    );
                }
                Err(error) => return Err(error),
            }
        }
        Err(ProviderError {
            kind: ErrorKind::Transient,
            doing: desired_set.action_description(),
            reason,
        })
    }

    async fn delete_set(&self, _operation_id: &str, set: &str) -> ProviderResult<()> {
        let inner = &self.inner;
        let look = inner.fresh_inventory(set).await?;
        let observed_set = look.set(set);
        let Some(observed_set) = observed_set.filter(|set| !inner.owner.has_foreign_tag(&set.tags))
        else {
            return Ok(());
        };
        // Azure itself deletes the VMs that it created.
        for machine in observed_set.machines.iter().filter(|one| !one.is_leaving()) {
            FlexibleSet(inner)
                .remove(&observed_set.name, machine)
                .await?;
        }
        let doing = format!("delete scale set {set}");
        let begin_result = inner
            .start_operation(set, &doing, sets::delete(&inner.scope, &observed_set.name))
            .await;
        inner.looks.notify_set_changed(set);
        // Azure does not document whether a set can be deleted while its VMs are still being
        // deleted.
        begin_result.map(drop).map_err(|error| match error.kind {
            ErrorKind::Permanent if !observed_set.machines.is_empty() => ProviderError {
                kind: ErrorKind::Throttled { retry_after: BUSY },
                ..error
            },
            _ => uniform::retry_later(error),
        })
    }

    async fn create(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<InstanceObservation> {
        let back = self.inner.back_end(&target.set).await?;
        back.create(target, image).await
    }

    async fn reimage(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<InstanceObservation> {
        let back = self.inner.back_end(&target.set).await?;
        back.reimage(target, image).await
    }

    async fn restart(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        self.inner
            .back_end(&target.set)
            .await?
            .restart(target)
            .await
    }

    async fn delete(&self, target: &OperationTarget) -> ProviderResult<()> {
        self.inner.back_end(&target.set).await?.delete(target).await
    }

    async fn drain(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        self.inner.back_end(&target.set).await?.drain(target).await
    }

    async fn resume_drain(&self, target: &OperationTarget) -> ProviderResult<bool> {
        let back_end = self.inner.back_end(&target.set).await?;
        back_end.resume_drain(target).await
    }

    async fn undrain(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        self.inner
            .back_end(&target.set)
            .await?
            .undrain(target)
            .await
    }

    /// Does nothing: publishing creates the regional copies. A missing copy is reported when a VM
    /// needs it.
    async fn prefetch(&self, _image: &ImageRef) -> ProviderResult<()> {
        Ok(())
    }
}

/// Polls a fleet for changes.
struct FleetPoller {
    fleets: AzureProvider,
    fleet: String,
    since: Duration,
    last: Option<FleetObservation>,
}

impl FleetPoller {
    async fn next(&mut self) -> ProviderResult<FleetObservation> {
        let inner = self.fleets.inner.clone();
        loop {
            let first = self.last.is_none();
            let sets = self.last.iter().flat_map(|seen| &seen.sets);
            let due = inner.looks.due(sets.map(|set| set.name.as_str()));
            let since = self.since.max(due);
            match inner.observe_fleet(&self.fleet, since).await {
                Ok((seen, _)) if first || self.last.as_ref() != Some(&seen) => {
                    self.last = Some(seen.clone());
                    return Ok(seen);
                }
                Ok((seen, every)) => {
                    let sets = seen.sets.iter().map(|set| set.name.as_str());
                    let sooner = inner.looks.expected_interval(sets);
                    let pause = sooner.map_or(every, |sooner| sooner.min(every));
                    inner.looks.pause(pause).await;
                }
                Err(error) => {
                    // Report the next successful poll even if it equals the previous one.
                    self.last = None;
                    inner.clock.sleep(ROUND).await;
                    return Err(error);
                }
            }
        }
    }
}
