//! Adopting and releasing scale sets that another tool created.
//!
//! Both operations write tags and nothing else. The tags name the fleet and its team, so a fleet
//! definition alone cannot take over a set: that needs write access to the set on Azure.
//!
//! Workers see a set only through its own tags. Adoption writes them last and release removes them
//! first, so an interrupted operation leaves an unmanaged set and can be repeated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use oast_azure::compute::{disks, instances, interfaces, machines, sets, tags};
use oast_azure::{
    ArmCall, ArmName, AzureClient, AzureError, ErrorClass, GroupScope, NoMeter, OpenGate,
};
use oast_daemon::clock::SharedClock;
use oast_worker::fleets::fleet::OWNER_TAG;
use oast_worker::fleets::provider::SetSpec;
use serde::Serialize;
use serde_json::Value;

use super::inventory::ObservedSet;
use super::{CALL, DesiredSet, ProviderInner, ProviderResult, machine, uniform};
use crate::refusal::provider_error;
use crate::settings::{AzureSettings, SettingsError};

mod checks;

/// The tag with the name under which the fleet knows the set.
pub(super) const ADOPTED_AS: &str = "oast-adopted-as";
/// The tag with the team that may roll out to the set.
pub(super) const TEAM: &str = "oast-team";
/// All of the farm's tags start with this.
const PREFIX: &str = "oast-";
/// The limit for one request and the operation that it starts.
const TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Tag updates that run at the same time.
const CONCURRENCY: usize = 16;

/// Why a set cannot be adopted or released.
#[derive(Debug, thiserror::Error)]
pub enum AdoptionError {
    /// The worker's configuration is invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The scale set or its instances cannot be read.
    #[error("cannot read the scale set")]
    Read(#[from] AzureError),
    /// The request cannot be carried out as it is.
    #[error("{0}")]
    Refused(String),
    /// A tag update failed.
    #[error("cannot update the tags of {resource} (run the command again to continue)")]
    Write {
        /// The resource's name.
        resource: String,
        /// The error from Azure.
        #[source]
        problem: AzureError,
    },
}

/// What adopting or releasing a set would do.
#[derive(Debug, Default, Serialize)]
pub struct AdoptionPlan {
    /// The set's resource ID.
    pub scale_set: String,
    /// The tag updates, in order.
    pub changes: Vec<TagChange>,
    /// Consequences that the operator should know.
    pub warnings: Vec<String>,
    /// What must be changed first. A plan with blockers cannot be applied.
    pub blockers: Vec<String>,
}

/// The tag update of one resource.
#[derive(Debug, Serialize)]
pub struct TagChange {
    /// The resource's name.
    pub resource: String,
    /// Tags that are added or changed.
    pub set: BTreeMap<String, String>,
    /// Tags that are removed.
    pub remove: Vec<String>,
    #[serde(skip)]
    call: ArmCall,
    #[serde(skip)]
    is_scale_set: bool,
}

/// Builds the request that reads one type of resource.
type ReadCall = fn(&GroupScope, &ArmName) -> Result<ArmCall, AzureError>;

/// A scale set as Azure reports it.
#[derive(Debug)]
struct ExistingSet {
    scope: GroupScope,
    body: Value,
    instances: Vec<Value>,
    /// The network interfaces of a Flexible set's VMs.
    interfaces: Vec<Value>,
}

fn str_at<'v>(value: &'v Value, path: &str) -> &'v str {
    value
        .pointer(path)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

impl ExistingSet {
    fn is_uniform(&self) -> bool {
        str_at(&self.body, "/properties/orchestrationMode") != "Flexible"
    }

    fn has_instance(&self, id: &str) -> bool {
        self.instances
            .iter()
            .any(|vm| str_at(vm, "/id").eq_ignore_ascii_case(id))
    }

    /// The update that replaces the farm's tags on a resource; `None` if it has them already.
    fn retag(
        &self,
        read: ReadCall,
        body: &Value,
        set: BTreeMap<String, String>,
    ) -> Result<Option<TagChange>, AzureError> {
        let before = tags::from_resource(body);
        let mut after = before.clone();
        // Operators set the protection themselves, possibly before the adoption.
        after.retain(|name, _| !name.starts_with(PREFIX) || name == machine::PROTECTED);
        after.extend(set.clone());
        if after == before {
            return Ok(None);
        }
        let name = ArmName::new(str_at(body, "/name"))?;
        let call = tags::replace(&read(&self.scope, &name)?, &after);
        Ok(Some(TagChange {
            resource: name.to_string(),
            set,
            remove: before
                .into_keys()
                .filter(|name| !after.contains_key(name))
                .collect(),
            call: match str_at(body, "/etag") {
                "" => call,
                etag => call.if_match(etag),
            },
            is_scale_set: body["id"] == self.body["id"],
        }))
    }
}

/// Adopts and releases scale sets with a worker's identity.
#[derive(Debug)]
pub struct SetAdopter {
    azure: AzureClient,
    scopes: Vec<GroupScope>,
}

impl SetAdopter {
    /// Uses the table `[azure]` of a worker's configuration.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn new(table: &Value, clock: &SharedClock) -> Result<SetAdopter, AdoptionError> {
        let settings = AzureSettings::read(table)?;
        let (azure, _) =
            crate::create_client(&settings, clock, Arc::new(OpenGate), Arc::new(NoMeter))?;
        Ok(SetAdopter {
            azure,
            scopes: settings.fleet_scopes()?,
        })
    }

    async fn read(&self, set: &str) -> Result<ExistingSet, AdoptionError> {
        let Some((group, name)) = set.split_once('/').filter(|(_, name)| !name.contains('/'))
        else {
            return Err(AdoptionError::Refused(format!(
                "`{set}` is not a valid scale set name: use RESOURCE_GROUP/NAME"
            )));
        };
        let is_group = |scope: &&GroupScope| scope.group.as_str().eq_ignore_ascii_case(group);
        let Some(scope) = self.scopes.iter().find(is_group) else {
            return Err(AdoptionError::Refused(format!(
                "workers do not watch resource group {group}: add it to `azure.adopt_groups` in their configuration"
            )));
        };
        let (azure, name) = (&self.azure, ArmName::new(name)?);
        let mut set = ExistingSet {
            scope: scope.clone(),
            body: azure.read(&sets::get(scope, &name)?, TIMEOUT).await?,
            instances: Vec::new(),
            interfaces: Vec::new(),
        };
        if set.is_uniform() {
            set.instances = azure.list(&instances::list(scope, &name)?, TIMEOUT).await?;
        } else {
            set.instances = azure
                .list(&machines::in_set(scope, &name)?, TIMEOUT)
                .await?;
            set.instances
                .sort_by(|a, b| str_at(a, "/name").cmp(str_at(b, "/name")));
            let mut all = azure.list(&interfaces::list(scope), TIMEOUT).await?;
            all.retain(|one| set.has_instance(str_at(one, "/properties/virtualMachine/id")));
            set.interfaces = all;
        }
        Ok(set)
    }

    /// Plans the adoption of `GROUP/NAME` as the set `spec` with `count` instances. Only reads.
    ///
    /// # Errors
    /// The set cannot be read, or `spec` is not a set on Azure.
    pub async fn plan_adoption(
        &self,
        set: &str,
        spec: &SetSpec,
        count: u32,
    ) -> Result<AdoptionPlan, AdoptionError> {
        let desired_set =
            DesiredSet::of(spec).map_err(|error| AdoptionError::Refused(error.reason))?;
        let set = self.read(set).await?;
        let mut plan = AdoptionPlan {
            scale_set: str_at(&set.body, "/id").to_owned(),
            ..Default::default()
        };
        let team = spec.tags.get("team").cloned().unwrap_or_default();
        if let Some(observed_set) = ObservedSet::of(&set.body) {
            if observed_set.adopted_as() != Some(&spec.name)
                || observed_set.tags.get(TEAM) != Some(&team)
            {
                plan.blockers.push(format!(
                    "fleet {} manages the set: release it first",
                    observed_set.record.fleet
                ));
            }
            return Ok(plan);
        }
        for scope in &self.scopes {
            let all = match self.azure.list(&sets::list(scope)?, TIMEOUT).await {
                Err(problem) if problem.class == ErrorClass::NotFound => continue,
                listed => listed?,
            };
            for other in all
                .iter()
                .filter_map(ObservedSet::of)
                .filter(|other| other.record.fleet == spec.fleet)
            {
                if other.adopted_as().is_none_or(|name| *name == spec.name) {
                    plan.blockers.push(format!(
                        "fleet {} already uses scale set {}/{}: choose another name for the fleet",
                        spec.fleet, scope.group, other.name
                    ));
                }
            }
        }
        let mut record = BTreeMap::from([
            (ADOPTED_AS.to_owned(), spec.name.clone()),
            (TEAM.to_owned(), team),
        ]);
        desired_set.record.write(&mut record, &Default::default());
        if set.is_uniform() {
            let numbers = set.instances.iter().map(|one| str_at(one, "/instanceId"));
            plan.blockers
                .extend(uniform::assign_adopted_slots(numbers, &mut record).err());
        } else {
            for (slot, vm) in set.instances.iter().enumerate() {
                let tags = machine::adopted_tags(slot, str_at(vm, "/id"));
                plan.changes.extend(set.retag(machines::get, vm, tags)?);
            }
        }
        checks::check_adoption(&set, spec, count, record.len(), &mut plan);
        plan.changes
            .extend(set.retag(sets::get, &set.body, record)?);
        Ok(plan)
    }

    /// Plans to remove the farm's tags from `GROUP/NAME` and its instances. Only reads.
    ///
    /// # Errors
    /// The set cannot be read.
    pub async fn plan_release(&self, set: &str) -> Result<AdoptionPlan, AdoptionError> {
        let set = self.read(set).await?;
        let mut plan = AdoptionPlan {
            scale_set: str_at(&set.body, "/id").to_owned(),
            ..Default::default()
        };
        checks::check_release(&set, &mut plan);
        plan.changes
            .extend(set.retag(sets::get, &set.body, BTreeMap::new())?);
        if set.is_uniform() {
            return Ok(plan);
        }
        let mut attached = self.azure.list(&disks::list(&set.scope)?, TIMEOUT).await?;
        attached.retain(|disk| set.has_instance(str_at(disk, "/managedBy")));
        let parts: [(ReadCall, &[Value]); 3] = [
            (
                |scope, name| Ok(interfaces::get(scope, name)),
                &set.interfaces,
            ),
            (disks::get, &attached),
            (machines::get, &set.instances),
        ];
        for (read, bodies) in parts {
            for body in bodies {
                plan.changes.extend(set.retag(read, body, BTreeMap::new())?);
            }
        }
        Ok(plan)
    }

    /// Applies a plan. Azure rejects the update of a set or VM that has changed since the plan.
    ///
    /// # Errors
    /// The plan has blockers, or an update fails.
    pub async fn apply(&self, plan: &AdoptionPlan) -> Result<(), AdoptionError> {
        if !plan.blockers.is_empty() {
            return Err(AdoptionError::Refused(plan.blockers.join("; ")));
        }
        for group in plan
            .changes
            .chunk_by(|a, b| a.is_scale_set == b.is_scale_set)
        {
            // No update is left in flight after a failure, so the next plan sees the result.
            for batch in group.chunks(CONCURRENCY) {
                let results = join_all(batch.iter().map(|change| self.update(change))).await;
                results.into_iter().collect::<Result<(), _>>()?;
            }
        }
        Ok(())
    }

    async fn update(&self, change: &TagChange) -> Result<(), AdoptionError> {
        let result = self.azure.run(&change.call, TIMEOUT).await;
        result.map(drop).map_err(|error| AdoptionError::Write {
            resource: change.resource.clone(),
            problem: error.problem().clone(),
        })
    }
}

impl ObservedSet {
    /// The name under which its fleet knows an adopted set.
    pub(super) fn adopted_as(&self) -> Option<&String> {
        self.tags.get(ADOPTED_AS)
    }

    /// The team for which the farm has created it.
    pub(super) fn owner(&self) -> Option<String> {
        self.tags.get(OWNER_TAG).cloned()
    }
}

/// Updates only the farm's record on a set. A PUT would overwrite the settings of an adopted one.
pub(super) async fn update_record(
    inner: &ProviderInner,
    set: &ObservedSet,
    desired_set: &DesiredSet,
) -> ProviderResult<()> {
    let failed =
        |problem: &AzureError| provider_error(format!("update scale set {}", set.name), problem);
    let mut all = set.tags.clone();
    desired_set.record.write(&mut all, &set.record.ended);
    let read = sets::get(&inner.scope, &set.name).map_err(|problem| failed(&problem))?;
    let call = tags::replace(&read, &all).if_match(&*set.etag);
    let write_result = inner.azure.run(&call, CALL).await;
    write_result
        .map(drop)
        .map_err(|error| failed(error.problem()))
}
