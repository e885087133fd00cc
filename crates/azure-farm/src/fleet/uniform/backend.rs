//! The operations of the provider on a Uniform scale set.

use oast_azure::compute::{PowerState, instances};
use oast_azure::{ArmName, AzureError};
use oast_worker::fleets::provider::{
    ErrorKind, ImageRef, InstanceObservation, OperationTarget, ProviderError,
};

use super::instance_table::RowOperation;
use super::members::SetMembers;
use super::{UniformSet, instance_table, retry_later};
use crate::fleet::admin_state::DownOutcome;
use crate::fleet::{BackEnd, ProviderResult, describe_action};
use crate::refusal::provider_error;

impl UniformSet<'_> {
    async fn leave_pools(&self, target: &OperationTarget) -> ProviderResult<()> {
        let members = self.members(self.inner.clock.monotonic()).await?;
        let slot = target.id.parse().unwrap_or_default();
        let row = members.table.cells.get(&slot);
        let Some(member) = row.and_then(|row| members.member(row)) else {
            return Ok(());
        };
        if member.is_busy() {
            return Err(retry_later(ProviderError {
                kind: ErrorKind::Transient,
                doing: describe_action(target, "drain"),
                reason: "Azure is updating its VM".to_owned(),
            }));
        }
        let left = self.set_pools(&members, member, &[]).await;
        left.map_err(|problem| {
            retry_later(provider_error(describe_action(target, "drain"), &problem))
        })
    }

    /// Keeps new connections from a VM that is recorded as draining.
    async fn stop_connections(
        &self,
        target: &OperationTarget,
        members: &SetMembers,
    ) -> ProviderResult<DownOutcome> {
        let id = self.machine_id(members, target);
        let outcome = self.inner.set_down(&members.set, id).await?;
        if let DownOutcome::Refused(_) = outcome {
            self.leave_pools(target).await?;
        }
        Ok(outcome)
    }
}

#[async_trait::async_trait]
impl BackEnd for UniformSet<'_> {
    async fn create(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<InstanceObservation> {
        let row_operation = RowOperation::Make {
            image: image.clone(),
            held: target.held,
        };
        self.submit_and_observe(target, "create", row_operation)
            .await
    }

    async fn reimage(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<InstanceObservation> {
        let image = image.clone();
        let operation = match self.start_reimage(target, &image).await? {
            true => RowOperation::Reimaged { image },
            false => RowOperation::Replace { image },
        };
        self.submit_and_observe(target, "replace", operation).await
    }

    async fn restart(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        let members = self.members(self.inner.clock.monotonic()).await?;
        let before = self.find_instance(&members, target, "restart")?;
        let slot = target.id.parse().unwrap_or_default();
        let cell = members.table.cells.get(&slot).copied();
        let is_done = cell
            .is_some_and(|cell| cell.mark == instance_table::operation_mark(&target.operation_id));
        let fits = target
            .if_match
            .as_ref()
            .is_none_or(|etag| *etag == before.etag);
        if let Some(member) = cell.as_ref().and_then(|cell| members.member(cell))
            && !is_done
            && fits
        {
            // Restart first: a restart that was recorded but not executed would never be retried.
            let failed = |problem: &AzureError| {
                retry_later(provider_error(describe_action(target, "restart"), problem))
            };
            let id = ArmName::new(&*member.seen.id).map_err(|problem| failed(&problem))?;
            let (scope, set) = (&self.inner.scope, &members.set.name);
            let call = match member.seen.power {
                PowerState::Stopped | PowerState::Deallocated => instances::start(scope, set, &id),
                _ => instances::restart(scope, set, &id),
            };
            self.start_operation(call)
                .await
                .map_err(|problem| failed(&problem))?;
            self.inner.probes.forget(&members.name(&member.seen.id));
        }
        self.submit_and_observe(target, "restart", RowOperation::Restarted)
            .await
    }

    async fn delete(&self, target: &OperationTarget) -> ProviderResult<()> {
        self.submit(target, "delete", RowOperation::Delete)
            .await
            .map(drop)
    }

    async fn drain(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        let members = self.submit(target, "drain", RowOperation::Leave).await?;
        let outcome = self.stop_connections(target, &members).await?;
        Ok(InstanceObservation {
            rejection: outcome.into_rejection(),
            ..self.find_instance(&members, target, "drain")?
        })
    }

    async fn resume_drain(&self, target: &OperationTarget) -> ProviderResult<bool> {
        if !self.set.record.drains_by_admin_state() {
            return Ok(false);
        }
        let members = self.members(self.inner.clock.monotonic()).await?;
        let row = (target.id.parse().ok()).and_then(|slot| members.table.cells.get(&slot));
        if !row.is_some_and(|row| row.out) {
            return Ok(false);
        }
        Ok(self.stop_connections(target, &members).await? != DownOutcome::Unchanged)
    }

    async fn undrain(&self, target: &OperationTarget) -> ProviderResult<InstanceObservation> {
        if self.set.record.drains_by_admin_state() {
            let members = self.members(self.inner.clock.monotonic()).await?;
            let now = self.find_instance(&members, target, "undrain")?.etag;
            if target.if_match.as_ref().is_none_or(|etag| *etag == now) {
                self.inner
                    .set_admin_state(&members.set, self.machine_id(&members, target), false)
                    .await?;
            }
        }
        let members = self.submit(target, "undrain", RowOperation::Join).await?;
        self.inner
            .confirm_admission(&members.set, self.machine_id(&members, target))
            .await?;
        self.find_instance(&members, target, "undrain")
    }
}
