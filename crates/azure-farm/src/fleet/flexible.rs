//! Scale sets with Flexible orchestration: the farm creates each VM from its target version.
//!
//! The set has no profile, so Azure never creates VMs itself and cannot spread an unproven image
//! (docs/design/azure.md#scale-sets). A replaced instance is a new machine: the old one is deleted
//! once Azure has provisioned it, so a set needs spare capacity for one batch (replacement.rs).
//!
//! ```text
//! VM            one per instance, named after the operation that created it
//!   interface   its tags and backend pool determine whether it is in rotation (machine.rs)
//! ```

use futures_util::future::join_all;
use oast_azure::compute::interfaces::NetworkInterface;
use oast_azure::compute::{machines, options, sets};
use oast_azure::{ArmCall, ArmName};
use oast_daemon::secret::Secret;
use oast_model::azure::route::CopyRoute;
use oast_model::cleanup::route_of_copy;
use oast_worker::fleets::provider::{
    ErrorKind, ImageRef, InstanceObservation, OperationTarget, ProviderError, ProvisioningPhase,
    SetObservation,
};
use serde_json::json;

use super::admin_state::DownOutcome;
use super::data_disks::InstanceDisks;
use super::extensions::REQUIRED_TAG;
use super::inventory::ObservedSet;
use super::machine::{self, FleetMachine};
use super::options::options_digest;
use super::replacement::{is_freeing_quota, wait_for_deletion};
use super::user_data::{UserData, line_for};
use super::{
    BackEnd, CALL, DesiredSet, ProviderInner, ProviderResult, describe_action,
    explain_missing_image, instance_not_found,
};
use crate::definition;
use crate::owner::{OS_DISK, takes_no_updates};
use crate::refusal::provider_error;

/// The back end for a Flexible set, or for a set that does not exist.
#[derive(Debug)]
pub(super) struct FlexibleSet<'a>(pub(super) &'a ProviderInner);

impl FlexibleSet<'_> {
    /// Deletes replaced VMs and continues other changes. The old VM's claim names the operation that
    /// created the new one, so any worker can do this.
    pub(super) async fn sweep(&self, set: &ObservedSet) {
        let replaced = set.newest().flat_map(|new| set.superseded_by(new));
        let deletions: Vec<_> = replaced.map(|old| self.remove_replaced(set, old)).collect();
        join_all(deletions).await;
        join_all(
            set.newest()
                .map(|machine| self.advance_machine(set, machine)),
        )
        .await;
    }

    async fn remove_replaced(&self, set: &ObservedSet, old: &FleetMachine) {
        let is_draining = old.is_draining(&set.record, self.0.clock.wall());
        if !is_draining && self.0.rejection(&set.name, &old.etag()).is_none() {
            let removed = self.remove(&set.name, old).await;
            self.0.record_outcome(&set.name, &old.etag(), &removed);
        }
    }

    /// Continues a drain or the installation of extensions.
    async fn advance_machine(&self, set: &ObservedSet, machine: &FleetMachine) {
        if self.0.rejection(&set.name, &machine.etag()).is_some() {
            return;
        }
        let result = if !machine.is_leaving()
            && machine.is_due_for_pool_removal(&set.record, self.0.clock.wall())
        {
            self.leave_pools(set, machine).await
        } else {
            self.install_extensions(set, machine).await
        };
        self.0.record_outcome(&set.name, &machine.etag(), &result);
    }

    async fn leave_pools(&self, set: &ObservedSet, machine: &FleetMachine) -> ProviderResult<()> {
        self.update_interface(set, machine, |interface| {
            interface.set_pools(&set.record.with_unmanaged(&[], interface.pools()))
        })
        .await
    }

    /// Updates an interface if it is unchanged since it was observed. The instance keeps its etag.
    pub(super) async fn update_interface(
        &self,
        set: &ObservedSet,
        machine: &FleetMachine,
        change: impl FnOnce(&mut NetworkInterface),
    ) -> ProviderResult<()> {
        let Some(mut interface) = machine.interface.clone() else {
            return Ok(());
        };
        change(&mut interface);
        let doing = format!("update the network interface of {}", machine.name);
        self.write_interface(set.name.as_str(), machine, &interface.put(), doing)
            .await
    }

    /// Builds the observation of a set and its VMs.
    pub(super) fn observation(&self, set: &ObservedSet) -> SetObservation {
        SetObservation {
            name: set.name.to_string(),
            etag: set.etag.clone(),
            address: set.record.listen,
            // Azure never creates VMs on its own.
            model: None,
            problem: None,
            owner: set.owner(),
            instances: set.newest().map(|one| self.instance(set, one)).collect(),
        }
    }

    pub(super) fn instance(
        &self,
        set: &ObservedSet,
        machine: &FleetMachine,
    ) -> InstanceObservation {
        let desired_image = self
            .0
            .copy_of(&machine.image, &set.region)
            .unwrap_or_default();
        let health = self
            .0
            .probes
            .health_of(machine.name.as_str(), machine.is_running());
        let now = self.0.clock.wall();
        let record = self.0.probes.record_for(set, &machine.slot);
        let mut observation = machine.observation(&set.name, &record, &desired_image, health, now);
        observation.logs = self.logs(set, machine);
        // A replaced VM that cannot be deleted is reported, but does not hold up the new one.
        let is_up = observation.phase == ProvisioningPhase::Running;
        let leftovers = set.superseded_by(machine).filter(|_| is_up);
        let mut concerned = std::iter::once(machine).chain(leftovers);
        let rejection = concerned.find_map(|one| self.0.rejection(&set.name, &one.etag()));
        observation.rejection = observation.rejection.or(rejection);
        observation
    }

    /// Finds the set and the instance's VM. A caller that acted on the latest observation needs no
    /// fresh read: the write is conditional and is rejected if the state has changed.
    pub(super) async fn find(
        &self,
        target: &OperationTarget,
        verb: &str,
    ) -> ProviderResult<(ObservedSet, FleetMachine)> {
        if let Some(expected_etag) = &target.if_match
            && let Some(set) = self.0.looks.cached_set(&target.set).await
            && let Some(machine) = set.machine(&target.id).cloned()
            && machine.etag() == *expected_etag
            && !machine.lacks_interface()
        {
            return Ok((set, machine));
        }
        self.find_now(target, verb).await
    }

    /// The same, from a fresh listing.
    pub(super) async fn find_now(
        &self,
        target: &OperationTarget,
        verb: &str,
    ) -> ProviderResult<(ObservedSet, FleetMachine)> {
        let look = self.0.fresh_inventory(&target.set).await?;
        let set_machine = look.set(&target.set).and_then(|set| {
            let machine = set.machine(&target.id)?;
            Some((set.clone(), machine.clone()))
        });
        set_machine.ok_or_else(|| instance_not_found(target, verb))
    }

    /// Claims the instance for this operation by writing to its interface, together with the
    /// operation's changes to it. Writes nothing if the claim already exists.
    pub(super) async fn claim(
        &self,
        target: &OperationTarget,
        verb: &str,
        machine: &mut FleetMachine,
        change: impl FnOnce(&mut FleetMachine),
    ) -> ProviderResult<()> {
        if machine.is_claimed_by(&target.operation_id) {
            return Ok(());
        }
        let now = machine.etag();
        if target
            .if_match
            .as_ref()
            .is_some_and(|wanted| *wanted != now)
        {
            return Err(ProviderError {
                kind: ErrorKind::Conflict { current: Some(now) },
                doing: describe_action(target, verb),
                reason: "it changed after it was read".to_owned(),
            });
        }
        let call = machine.claim(&target.operation_id, change);
        let call = call.ok_or_else(|| ProviderError {
            kind: ErrorKind::Transient,
            doing: describe_action(target, verb),
            reason: "its network interface does not exist yet".to_owned(),
        })?;
        self.write_interface(&target.set, machine, &call, describe_action(target, verb))
            .await
    }

    /// Keeps new connections from a VM that is recorded as draining.
    async fn stop_connections(
        &self,
        target: &OperationTarget,
        set: &ObservedSet,
        machine: &FleetMachine,
    ) -> ProviderResult<DownOutcome> {
        let outcome = self.0.set_down(set, machine.interface_id()).await?;
        if let DownOutcome::Refused(_) = outcome {
            let (set, machine) = self.find_now(target, "drain").await?;
            self.leave_pools(&set, &machine).await?;
        }
        Ok(outcome)
    }

    async fn write_interface(
        &self,
        set: &str,
        machine: &FleetMachine,
        call: &ArmCall,
        doing: String,
    ) -> ProviderResult<()> {
        let write_result = self.0.azure.run_short(call, CALL).await;
        match &write_result {
            Ok(body) => {
                let interface = body.clone().and_then(NetworkInterface::of);
                let looks = &self.0.looks;
                looks
                    .record_interface_write(set, &machine.name, interface)
                    .await;
            }
            Err(_) => self.0.looks.invalidate_interfaces(),
        }
        self.0.looks.notify_changed(set);
        write_result.map_err(|error| provider_error(doing, error.problem()))?;
        Ok(())
    }

    /// Starts creating an instance's VM. A VM that this operation already created is kept.
    pub(super) async fn create_machine(
        &self,
        set: &ObservedSet,
        plan: &machine::MachineRequest<'_>,
    ) -> ProviderResult<FleetMachine> {
        let doing = format!("create instance {} of set {}", plan.target.id, set.name);
        let scope = &self.0.scope;
        let image = self.0.copy_id(plan.image, &set.region, &doing)?;
        let name = plan
            .name(&set.name)
            .map_err(|problem| provider_error(&*doing, &problem))?;
        let traits = self.0.traits_of(&image, &doing).await?;
        let os = traits.os.unwrap_or_default();
        let set_options = self.0.options_of(set)?;
        let disks = InstanceDisks {
            inner: self.0,
            set,
            slot: &plan.target.id,
            options: &set_options,
        };
        let disks = disks.for_new_machine(&name).await?;
        let pools = if plan.held {
            Vec::new()
        } else {
            set.record.pools()
        };
        let ssh_key = self.0.ssh_key.as_deref();
        let mut machine_spec = plan.machine(scope, set, &name, image.clone(), (os, ssh_key));
        if !set_options.fleet.extensions.is_empty() {
            machine_spec
                .tags
                .insert(REQUIRED_TAG.to_owned(), options_digest(&set_options.fleet));
        }
        let mut vm = definition::instance_options(&traits, &set_options.fleet.vm);
        let (recorded, has_log_agent) = (set.tags.get(OS_DISK), set_options.fleet.logs.is_some());
        self.0
            .size_os_disk(&image, recorded, has_log_agent, &mut vm)
            .await?;
        if let Some(line) = line_for(plan.target) {
            let own = vm.user_data.take();
            let token = plan
                .target
                .given
                .as_ref()
                .map(|token| token.expose().as_str());
            let all = UserData::of_text(token.or(own.as_deref())).with_line(Some(&line), &doing)?;
            machine_spec.user_data = Some(Secret::new(String::from_utf8_lossy(&all).into_owned()));
        }
        let call = machine_spec.put(scope, &name).map(|call| {
            let call = options::with_vm_options(call, &vm, traits.plan.as_ref());
            let call = match takes_no_updates(os, &set.tags) {
                true => options::without_automatic_updates(call),
                false => call,
            };
            let group = set.security_group(set_options.fleet.network_security_group.as_deref());
            let call = options::with_security_group(call, group);
            options::with_pools_and_disks(call, &pools, &disks).if_absent()
        });
        match self
            .0
            .start_operation(set.name.as_str(), &doing, call)
            .await
        {
            Ok(_) => {}
            // If-None-Match failed: an earlier attempt created the VM, but its response was lost.
            Err(error) if matches!(error.kind, ErrorKind::Conflict { .. }) => {}
            Err(error) => return Err(explain_missing_image(error, plan.image, &set.region)),
        }
        if is_fast_copy(plan.image) {
            self.0.looks.expect_machine(set.name.as_str());
        }
        Ok(plan.pending_machine(&name, image))
    }

    pub(super) async fn remove(&self, set: &ArmName, machine: &FleetMachine) -> ProviderResult<()> {
        let doing = format!("delete VM {}", machine.name);
        let call = machines::delete(&self.0.scope, &machine.name);
        match self.0.start_operation(set.as_str(), &doing, call).await {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(()),
            other => other.map(drop),
        }
    }
}

fn is_fast_copy(image: &ImageRef) -> bool {
    let route = image.copy.as_deref().map(route_of_copy);
    route.is_some_and(|route| route != CopyRoute::FullReplica)
}

/// Creates a set, or updates it to the desired state.
pub(super) async fn put_scale_set(
    inner: &ProviderInner,
    observed_set: Option<&ObservedSet>,
    desired_set: &DesiredSet,
) -> ProviderResult<()> {
    let ended_instances = observed_set.map(|set| set.record.ended.clone());
    let tags = desired_set.tags(observed_set, &ended_instances.unwrap_or_default());
    let call = sets::put_flexible(
        &inner.scope,
        &desired_set.name,
        &desired_set.region,
        &desired_set.record.machines.zones,
        &json!(tags),
    );
    inner
        .put(observed_set, call, CALL, &desired_set.action_description())
        .await
}

#[async_trait::async_trait]
impl BackEnd for FlexibleSet<'_> {
    async fn create(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<InstanceObservation> {
        let inner = self.0;
        let look = inner.fresh_inventory(&target.set).await?;
        let set = look
            .set(&target.set)
            .ok_or_else(|| instance_not_found(target, "create"))?;
        let order = machine::MachineRequest {
            target,
            image,
            replaced: 0,
            held: target.held,
            before: Vec::new(),
        };
        if let Some(there) = set.machine(&target.id).filter(|one| !one.is_leaving()) {
            if there.operation == order.mark() {
                return Ok(self.instance(set, there));
            }
            let current = Some(there.etag());
            return Err(ProviderError {
                kind: ErrorKind::Conflict { current },
                doing: describe_action(target, "create"),
                reason: "it already exists".to_owned(),
            });
        }
        if set.record.ended.contains(&order.mark()) {
            return Err(ProviderError {
                kind: ErrorKind::Conflict { current: None },
                doing: describe_action(target, "create"),
                reason: "this operation created it, but it has since been deleted".to_owned(),
            });
        }
        let new_machine = match self.create_machine(set, &order).await {
            Err(error) if error.kind == ErrorKind::Quota && is_freeing_quota(set) => {
                return Err(wait_for_deletion(error));
            }
            new_machine => new_machine?,
        };
        Ok(self.instance(set, &new_machine))
    }

    async fn reimage(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<InstanceObservation> {
        self.replace(target, image).await
    }

    async fn restart(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        let inner = self.0;
        // A restart is executed before it is recorded, so only a fresh read can reject it.
        inner.looks.invalidate_interfaces();
        let (set, mut machine) = self.find_now(target, "restart").await?;
        if !machine.is_claimed_by(&target.operation_id) {
            // Restart first: a restart that was recorded but not executed would never be retried.
            let (scope, name) = (&inner.scope, &machine.name);
            let call = match machine.is_off() {
                true => machines::start(scope, name),
                false => machines::restart(scope, name),
            };
            let now = machine.etag();
            if target.if_match.as_ref().is_none_or(|wanted| *wanted == now) {
                if machine.is_off() {
                    let options = inner.options_of(&set)?;
                    let disks = InstanceDisks {
                        inner,
                        set: &set,
                        slot: &target.id,
                        options: &options,
                    };
                    disks.restore(&machine).await?;
                }
                inner
                    .start_operation(&target.set, &describe_action(target, "restart"), call)
                    .await?;
                inner.probes.forget(machine.name.as_str());
            }
            self.claim(target, "restart", &mut machine, |_| ()).await?;
        }
        Ok(self.instance(&set, &machine))
    }

    async fn delete(&self, target: &OperationTarget) -> ProviderResult<()> {
        let inner = self.0;
        let look = inner.fresh_inventory(&target.set).await?;
        let Some(set) = look.set(&target.set) else {
            return Ok(());
        };
        let all: Vec<&FleetMachine> = set.machines_of(&target.id).collect();
        if all.is_empty() {
            return Ok(());
        }
        // A delayed retry of the operations that created these VMs must not recreate them.
        let mut ended_instances = set.record.ended.clone();
        for machine in &all {
            ended_instances.extend(machine.before.iter().cloned());
            ended_instances.insert(machine.operation.clone());
        }
        if ended_instances != set.record.ended {
            let mut tags = set.tags.clone();
            set.record.write(&mut tags, &ended_instances);
            // A PUT would overwrite the profile of an adopted set.
            let change = sets::UniformPatch {
                tags: Some(json!(tags)),
                ..Default::default()
            };
            let call = change.patch(&inner.scope, &set.name);
            let result = inner.azure.run(&call, CALL).await;
            result.map_err(|error| {
                provider_error(describe_action(target, "delete"), error.problem())
            })?;
            inner.looks.notify_set_changed(&target.set);
        }
        for machine in all.into_iter().filter(|machine| !machine.is_leaving()) {
            self.remove(&set.name, machine).await?;
        }
        Ok(())
    }

    async fn drain(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        let inner = self.0;
        let (set, mut machine) = self.find(target, "drain").await?;
        let now = inner.clock.wall();
        let out = |machine: &mut FleetMachine| machine.leave_rotation(&set.record, now);
        self.claim(target, "drain", &mut machine, out).await?;
        let outcome = self.stop_connections(target, &set, &machine).await?;
        Ok(InstanceObservation {
            rejection: outcome.into_rejection(),
            ..self.instance(&set, &machine)
        })
    }

    async fn resume_drain(&self, target: &OperationTarget) -> ProviderResult<bool> {
        let (set, machine) = self.find(target, "drain").await?;
        if !machine.drains_in_pool(&set.record) {
            return Ok(false);
        }
        // Nothing is claimed, so only a fresh read tells that nobody has admitted it since.
        self.0.looks.invalidate_interfaces();
        let (set, machine) = self.find_now(target, "drain").await?;
        if !machine.drains_in_pool(&set.record) {
            return Ok(false);
        }
        Ok(self.stop_connections(target, &set, &machine).await? != DownOutcome::Unchanged)
    }

    async fn undrain(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        let (set, mut machine) = self.find(target, "undrain").await?;
        if target
            .if_match
            .as_ref()
            .is_none_or(|etag| *etag == machine.etag())
        {
            self.0
                .set_admin_state(&set, machine.interface_id(), false)
                .await?;
        }
        let back = |machine: &mut FleetMachine| machine.join_rotation(&set.record);
        self.claim(target, "undrain", &mut machine, back).await?;
        self.0
            .confirm_admission(&set, machine.interface_id())
            .await?;
        Ok(self.instance(&set, &machine))
    }
}
