//! Replaces the VM of a Flexible instance without losing the old one to a failure.
//!
//! ```text
//! claim the old VM -> create the new one -+- provisioned -> the sweep deletes the old one
//!                                         +- rejected ----> the old one stays
//!                                         +- failed ------> the next change returns to the old one
//!                                         '- no quota ----> delete the old one, if that makes room
//! ```
//!
//! The last case is the one that `oast rollout plan` announces, from the same quota figures.

use std::time::Duration;

use oast_worker::fleets::provider::{
    ErrorKind, ImageRef, InstanceObservation, OperationTarget, ProviderError,
};

use super::ProviderResult;
use super::flexible::FlexibleSet;
use super::inventory::ObservedSet;
use super::machine::{FleetMachine, MachineRequest, operation_mark};

/// The retry delay while a deletion frees quota.
const DELETION: Duration = Duration::from_secs(15);

impl FlexibleSet<'_> {
    /// Starts replacing an instance's VM.
    pub(super) async fn replace(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> ProviderResult<InstanceObservation> {
        let (mut set, mut old) = self.find(target, "replace").await?;
        if find_predecessor(&set, &old).is_some() {
            // Azure may have provisioned the VM since the last listing.
            (set, old) = self.find_now(target, "replace").await?;
        }
        if old.operation == operation_mark(&target.operation_id) {
            return Ok(self.instance(&set, &old));
        }
        let replaced = old.replaced + 1;
        if let Some(kept_machine) = find_predecessor(&set, &old).cloned() {
            old = self.discard(&set, target, &old, kept_machine).await?;
            if old.is_running() && self.instance(&set, &old).image.is_same_version(image) {
                return Ok(self.instance(&set, &old));
            }
        }
        self.claim(target, "replace", &mut old, |_| ()).await?;
        let order = MachineRequest {
            target,
            image,
            replaced,
            held: old.is_out(),
            before: old.lineage(),
        };
        match self.create_machine(&set, &order).await {
            Ok(made) => Ok(self.instance(&set, &made)),
            Err(error) if error.kind == ErrorKind::Quota => {
                Err(self.make_room(&set, &old, error).await)
            }
            Err(error) => Err(error),
        }
    }

    /// Deletes a replacement that is not provisioned, and returns the VM that is left.
    async fn discard(
        &self,
        set: &ObservedSet,
        target: &OperationTarget,
        unfinished: &FleetMachine,
        mut kept_machine: FleetMachine,
    ) -> ProviderResult<FleetMachine> {
        // The caller has seen the replacement. A stale etag makes the claim fail.
        let is_current = target.if_match.as_ref() == Some(&unfinished.etag());
        let target = OperationTarget {
            if_match: target.if_match.clone().filter(|_| !is_current),
            ..target.clone()
        };
        // With another claim, no sweep deletes it even if the replacement is provisioned now.
        self.claim(&target, "replace", &mut kept_machine, |_| ())
            .await?;
        self.remove(&set.name, unfinished).await?;
        Ok(kept_machine)
    }

    /// Deletes the old VM if only its vCPUs are missing for the new one. Returns the error for the
    /// caller, which is temporary if quota is being freed.
    async fn make_room(
        &self,
        set: &ObservedSet,
        old: &FleetMachine,
        error: ProviderError,
    ) -> ProviderError {
        let has_two_machines = |one: &FleetMachine| {
            let mut older = set.machines_of(&one.slot).skip(1);
            older.any(FleetMachine::is_leaving)
        };
        let is_draining = old.is_draining(&set.record, self.0.clock.wall());
        if is_draining || old.is_leaving() || set.newest().any(has_two_machines) {
            return wait_for_deletion(error);
        }
        let Some(used) = old.quota_use() else {
            return error;
        };
        let (rooms, machines) = (&self.0.rooms, &set.record.machines);
        let desired_size = (machines.size.as_str(), machines.spot);
        match rooms.needs_room_of(&set.region, used, desired_size).await {
            Ok(true) => match self.remove(&set.name, old).await {
                Ok(()) => wait_for_deletion(ProviderError {
                    reason: format!("deleting {} first: {}", old.name, error.reason),
                    ..error
                }),
                Err(refused) => refused,
            },
            Ok(false) => error,
            Err(problem) => ProviderError {
                reason: format!(
                    "{}; raise the quota, or give the worker the Reader role on the subscription, \
                     so that it can delete old VMs first ({problem})",
                    error.reason
                ),
                ..error
            },
        }
    }
}

/// The VM that `new` was to replace, if Azure has not provisioned `new`.
fn find_predecessor<'s>(set: &'s ObservedSet, new: &'s FleetMachine) -> Option<&'s FleetMachine> {
    let mut older = set.machines_of(&new.slot).skip(1);
    older
        .find(|old| !old.is_leaving())
        .filter(|_| !new.is_provisioned())
}

/// Whether one of the set's VMs is being deleted, or will be once its replacement is provisioned.
pub(super) fn is_freeing_quota(set: &ObservedSet) -> bool {
    set.machines.len() > set.newest().count() || set.machines.iter().any(FleetMachine::is_leaving)
}

/// Makes the caller retry after a quota error.
pub(super) fn wait_for_deletion(error: ProviderError) -> ProviderError {
    ProviderError {
        kind: ErrorKind::Throttled {
            retry_after: DELETION,
        },
        ..error
    }
}
