//! Gives an instance a new disk from the image that it already runs, as a change of settings needs.
//!
//! Afterwards, Azure shows no difference. So the reimage starts before it is recorded: a crash in
//! between repeats it, while the opposite order would lose it.

use std::time::Duration;

use oast_azure::compute::instances;
use oast_azure::{ArmName, AzureError};
use oast_worker::fleets::provider::{ErrorKind, ImageRef, OperationTarget, ProviderError};

use super::instance_table::{self, InstanceRow};
use super::members::{SetMember, SetMembers};
use super::{UniformSet, retry_later};
use crate::fleet::user_data::{UserData, line_for};
use crate::fleet::{CALL, ProviderResult, describe_action};
use crate::refusal::provider_error;

impl UniformSet<'_> {
    /// An instance's row and VM, if the VM has this image.
    pub(super) fn member_with<'m>(
        &self,
        members: &'m SetMembers,
        slot: u32,
        image: &ImageRef,
    ) -> Option<(&'m InstanceRow, &'m SetMember)> {
        let row = members.table.cells.get(&slot)?;
        let member = members.member(row)?;
        let id = self.inner.copy_of(image, &members.set.region)?;
        member.seen.runs(&id).then_some((row, member))
    }

    /// Starts the reimage, unless the operation is stale or recorded already. Returns false if the
    /// instance has another image, and so needs an upgrade.
    pub(super) async fn start_reimage(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<bool> {
        let Ok(slot) = target.id.parse() else {
            return Ok(false);
        };
        // Upgrades, the usual case, need no further listing.
        let cached = self.members(Duration::ZERO).await?;
        if self.member_with(&cached, slot, image).is_none() {
            return Ok(false);
        }
        let members = self.members(self.inner.clock.monotonic()).await?;
        let Some((row, member)) = self.member_with(&members, slot, image) else {
            return Ok(false);
        };
        let etag = instance_table::instance_etag(slot, row);
        let is_stale = target.if_match.as_ref().is_some_and(|seen| *seen != etag);
        if is_stale || row.mark == instance_table::operation_mark(&target.operation_id) {
            return Ok(true);
        }

        let doing = describe_action(target, "replace");
        let failed = |problem: AzureError| retry_later(provider_error(&*doing, &problem));
        let wait = |reason: &str| ProviderError {
            kind: ErrorKind::Throttled {
                retry_after: self.inner.settings.poll_interval.duration(),
            },
            doing: doing.clone(),
            reason: reason.to_owned(),
        };
        // Until the log agent is installed, the instance view cannot tell two boots apart.
        if !members.is_idle(row) {
            return Err(wait("Azure is updating its VM"));
        }
        let id = ArmName::new(&*member.seen.id).map_err(failed)?;
        let (scope, set) = (&self.inner.scope, &members.set.name);
        // A reimage keeps the instance's own user data, whatever the model has.
        if let (Some(line), Some(network)) = (line_for(target), &member.network) {
            let read = instances::get_with_user_data(scope, set, &id).map_err(failed)?;
            let body = self.inner.azure.read(&read, CALL).await.map_err(failed)?;
            let current = UserData::read(&body["properties"]["userData"]);
            if current.line() != Some(line.as_str()) {
                let data = current.with_line(Some(&line), &doing)?;
                let write = network.with_user_data(scope, set, &id, &data);
                self.start_operation(Ok(write)).await.map_err(failed)?;
                return Err(wait("Azure is updating its user data"));
            }
        }
        let reimage = instances::reimage(scope, set, &id);
        self.start_operation(reimage).await.map_err(failed)?;
        self.inner.probes.forget(&members.name(&member.seen.id));
        Ok(true)
    }
}
