//! Scale sets with Uniform orchestration: Azure creates VMs from one model, and the farm decides
//! when each is upgraded to it.
//!
//! ```text
//! set's tags   each instance's Azure id and last operation (instance_table.rs)
//! members      the observed VMs, mapped to instances (members.rs)
//! writes       concurrent changes share one tag write and one VM call (write_batcher.rs)
//! model        has the most recently requested image with its user data, and no load balancer pool
//! ```
//!
//! VMs that Azure creates therefore get no traffic until the farm admits them. Instances are
//! upgraded in place: they keep their number and address, and need no spare capacity. There is one
//! image at a time: another one waits until pending VMs have finished
//! (docs/design/azure.md#scale-sets).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::{join_all, join3};
use oast_azure::compute::{extensions, instances, options, sets};
use oast_azure::{ArmCall, ArmName, AzureError};
use oast_worker::fleets::provider::{
    ErrorKind, ImageRef, InstanceObservation, OperationTarget, ProviderError, ProvisioningPhase,
    SetObservation,
};
use serde_json::json;

use super::inventory::ObservedSet;
use super::machine::{USER, admin_login, as_rejection};
use super::rejections::{into_final, is_image_fault};
use super::user_data::{UserData, line_for};
use super::vm_model::STANDARD;
use super::{
    DesiredSet, ProviderInner, ProviderResult, describe_action, explain_missing_image, host_name,
    instance_not_found, proof,
};
use crate::owner::{OS_DISK, takes_no_updates};
use crate::refusal::{BUSY, provider_error};
use crate::{definition, owner};
pub(super) use adopt::assign_adopted_slots;
use instance_table::{
    InstanceRow, InstanceTable, InstanceTransition, RowOperation, RowRejection, RowRequest,
    TableDraft,
};
pub(super) use members::SetMembers;
use members::{SetMember, has_pools, provisioning_phase};
use write_batcher::WriteBatcher;

mod adopt;
mod backend;
mod instance_table;
mod members;
mod reimage;
pub(super) mod write_batcher;

/// How long a writer waits to batch further writes.
pub(super) const GATHER: Duration = Duration::from_millis(200);
/// Maximum attempts for a write that conflicts with concurrent updates.
const WRITES_MAX: u32 = 5;
/// How long to wait for a scale set to be created before the caller must retry.
const MAKING: Duration = Duration::from_secs(10);

/// An operation for the instance table, with a description for error messages.
#[derive(Debug)]
struct TableOperation {
    order: RowRequest,
    /// The line of user data for a new disk.
    line: Option<String>,
    doing: String,
}

type OperationReply = ProviderResult<Arc<SetMembers>>;
type QueuedOperation = write_batcher::Asked<TableOperation, OperationReply>;

/// The write batcher of each set, and the times when instances left rotation.
#[derive(Debug, Default)]
pub(super) struct SetWriters {
    batchers: Mutex<BTreeMap<String, Arc<WriteBatcher<TableOperation, OperationReply>>>>,
    /// As observed by this process: the wait restarts for a drain that started earlier.
    out: Mutex<BTreeMap<String, Duration>>,
}

impl SetWriters {
    fn batcher_for(&self, set: &ArmName) -> Arc<WriteBatcher<TableOperation, OperationReply>> {
        let mut batchers = self.batchers.lock().unwrap_or_else(PoisonError::into_inner);
        batchers.entry(set.to_string()).or_default().clone()
    }

    /// How long a VM has been out of rotation. The name is empty for a VM that does not exist yet.
    fn out_for(&self, machine: String, is_out: bool, now: Duration) -> Option<Duration> {
        let mut out = self.out.lock().unwrap_or_else(PoisonError::into_inner);
        if !is_out || machine.is_empty() {
            out.remove(&machine);
            return None;
        }
        let since = *out.entry(machine).or_insert(now);
        Some(now.saturating_sub(since))
    }
}

/// Creates a set, or updates it to the desired state.
pub(super) async fn put_scale_set(
    inner: &ProviderInner,
    observed_set: Option<&ObservedSet>,
    desired_set: &DesiredSet,
) -> ProviderResult<()> {
    let doing = desired_set.action_description();
    let observed_set = match observed_set {
        Some(set) => {
            let members = inner.looks.members(&set.name, inner.clock.monotonic());
            Some(
                members
                    .await
                    .map_err(|problem| provider_error(&*doing, &problem))?,
            )
        }
        None => None,
    };
    let (tags, image, capacity) = match &observed_set {
        Some(members) => {
            let tags = desired_set.tags(Some(&members.set), &members.table.ended);
            (tags, members.model.clone(), members.capacity)
        }
        None => {
            let first = desired_set.first.clone().ok_or_else(|| {
                desired_set.permanent_error(
                    "a uniform scale set requires an image, and none exists yet".to_owned(),
                )
            })?;
            let image = inner.copy_id(&first, &desired_set.region, &doing)?;
            let mut tags = desired_set.tags(None, &Default::default());
            let table = InstanceTable {
                images: vec![first],
                ..InstanceTable::default()
            };
            table.write(&mut tags);
            (tags, image, 0)
        }
    };
    let traits = inner.traits_of(&image, &doing).await?;
    let os = traits.os.unwrap_or_default();
    let machines = &desired_set.record.machines;
    // Azure does not let the prefix of an existing set change.
    let prefix = observed_set.as_ref().map(|members| &members.set.model);
    let prefix = prefix.and_then(|model| model.host_name_prefix.clone());
    let model = sets::UniformModel {
        location: desired_set.region.clone(),
        zones: machines.zones.clone(),
        size: machines.size.clone(),
        spot: machines.spot,
        image,
        subnet_id: machines.subnet.clone(),
        prefix: prefix.unwrap_or_else(|| host_name::prefix_of_set(desired_set.name.as_str(), os)),
        user: USER.to_owned(),
        login: admin_login(os, inner.ssh_key.as_deref()),
        identity: machines.identity.clone(),
    };
    let call = model.put(&inner.scope, &desired_set.name, capacity, &json!(tags));
    let mut fleet = desired_set.options.clone();
    // An existing set keeps its security type.
    let is_standard = |members: &Arc<SetMembers>| members.set.model.security_type == STANDARD;
    fleet.vm = match observed_set.as_ref().is_some_and(is_standard) {
        true => traits.complete(&fleet.vm),
        false => definition::instance_options(&traits, &fleet.vm),
    };
    if let (Some(_), Some(identity)) = (&fleet.logs, &machines.identity) {
        fleet.extensions.push(extensions::log_agent(os, identity));
    }
    let has_log_agent = fleet.logs.is_some() && machines.identity.is_some();
    inner
        .size_os_disk(
            &model.image,
            tags.get(OS_DISK),
            has_log_agent,
            &mut fleet.vm,
        )
        .await?;
    // The model keeps its image, and so the line that belongs to it.
    if let Some(line) = observed_set
        .as_ref()
        .and_then(|members| members.user_data.line())
    {
        let all = UserData::of_text(fleet.vm.user_data.as_deref()).with_line(Some(line), &doing)?;
        fleet.vm.user_data = Some(String::from_utf8_lossy(&all).into_owned());
    }
    let mut call = options::uniform_set(call, &fleet, traits.plan.as_ref());
    if takes_no_updates(os, &tags) {
        call = options::without_automatic_updates(call);
    }
    let observed_set = observed_set.as_ref().map(|members| &members.set);
    let result = inner.put(observed_set, call, MAKING, &doing).await;
    result.map_err(|error| match &desired_set.first {
        _ if error.kind == ErrorKind::Transient => retry_later(error),
        Some(first) => explain_missing_image(error, first, &desired_set.region),
        None => error,
    })
}

/// Maps transient errors and conflicts to a delayed retry, because Azure takes seconds to clear
/// them.
pub(super) fn retry_later(error: ProviderError) -> ProviderError {
    let kind = match error.kind {
        ErrorKind::Transient | ErrorKind::Conflict { .. } => {
            ErrorKind::Throttled { retry_after: BUSY }
        }
        kind => kind,
    };
    ProviderError { kind, ..error }
}

/// The back end for one Uniform set.
#[derive(Debug)]
pub(super) struct UniformSet<'a> {
    pub(super) inner: &'a ProviderInner,
    pub(super) set: ObservedSet,
}

impl UniformSet<'_> {
    /// The set and its VMs, observed at `since` or later.
    pub(super) async fn members(&self, since: Duration) -> OperationReply {
        let members = self.inner.looks.members(&self.set.name, since).await;
        members.map_err(|problem| {
            provider_error(format!("read scale set {}", self.set.name), &problem)
        })
    }

    pub(super) fn observation(&self, members: &SetMembers) -> SetObservation {
        let record = &members.set.record;
        let cells = members.table.cells.iter();
        SetObservation {
            name: members.set.name.to_string(),
            etag: members.set.etag.clone(),
            address: record.listen,
            model: members.table.images.first().cloned(),
            problem: None,
            owner: members.set.owner(),
            instances: cells
                .filter_map(|(slot, cell)| self.instance(members, *slot, cell))
                .collect(),
        }
    }

    /// Builds an instance's observation. None if its VM no longer exists.
    fn instance(
        &self,
        members: &SetMembers,
        slot: u32,
        cell: &InstanceRow,
    ) -> Option<InstanceObservation> {
        let member = members.member(cell);
        if cell.number.is_some() && member.is_none() {
            return None;
        }
        let record = self
            .inner
            .probes
            .record_for(&members.set, &slot.to_string());
        let phase = match member {
            None => ProvisioningPhase::Creating,
            Some(_) if cell.way != InstanceTransition::There => ProvisioningPhase::Creating,
            Some(member) => provisioning_phase(member),
        };
        let name = member.map(|member| members.name(&member.seen.id));
        let name = name.unwrap_or_default();
        let (health, health_detail) = self
            .inner
            .probes
            .health_of(&name, phase == ProvisioningPhase::Running);
        let in_pools = |pools: &[String]| {
            member.is_some_and(|member| {
                has_pools(member, &record.with_unmanaged(pools, member.pools()))
            })
        };
        let draining = cell.out || !in_pools(&record.pools());
        let now = self.inner.clock.monotonic();
        let out_for = self.inner.batchers.out_for(name, draining, now);
        // The drain is recorded before the interface is changed.
        let is_drained =
            |time| time >= record.drain && (record.drains_by_admin_state() || in_pools(&[]));
        let etag = instance_table::instance_etag(slot, cell);
        let rejection = self.inner.rejection(&members.set.name, &etag);
        let running = member.filter(|_| phase == ProvisioningPhase::Running);
        Some(InstanceObservation {
            daemon: running
                .and_then(|one| proof::daemon_endpoint(one.address, one.seen.vm_id.as_deref())),
            set: members.set.name.to_string(),
            id: slot.to_string(),
            etag,
            rejection: rejection.or_else(|| as_rejection(&member?.trouble)),
            image: self.image(members, cell, member),
            phase,
            health,
            note: match phase {
                ProvisioningPhase::Running => health_detail,
                _ => member.map(|one| one.trouble.clone()).unwrap_or_default(),
            },
            draining,
            drained: out_for.is_some_and(is_drained),
            // Azure does not report connection counts.
            connections: 0,
            requests: None,
            memory_kills: None,
            direct: member
                .and_then(|member| member.address)
                .map(|at| SocketAddr::new(at, record.port)),
            replaced: u32::from(cell.replaced),
            logs: member.map_or_else(Default::default, |member| {
                let is_settled = phase == ProvisioningPhase::Running;
                self.inner
                    .member_logs(&members.set, &member.seen.id, &member.agent, is_settled)
            }),
            zone: member.and_then(|member| member.seen.zone.clone()),
            protected: member
                .filter(|member| member.seen.protection.from_set_actions)
                .map(|_| {
                    "the instance's protection policy prevents the scale set from changing \
                     it"
                    .to_owned()
                }),
        })
    }

    /// The image that a VM runs or is being upgraded to.
    fn image(
        &self,
        members: &SetMembers,
        cell: &InstanceRow,
        member: Option<&SetMember>,
    ) -> ImageRef {
        let images = &members.table.images;
        let has = |image: &&ImageRef| {
            let id = self.inner.copy_of(image, &members.set.region);
            let runs = |member: &SetMember| id.is_some_and(|id| member.seen.runs(&id));
            member.is_some_and(runs)
        };
        let current_image = match cell.way {
            InstanceTransition::Upgrading => images.first(),
            _ if member.is_none() => images.first(),
            _ => images.iter().find(has),
        };
        current_image.cloned().unwrap_or_else(|| ImageRef {
            name: String::new(),
            version: String::new(),
            layers: Vec::new(),
            base_layers: 0,
            copy: None,
        })
    }

    /// Completes recorded operations whose worker may have died.
    pub(super) async fn sweep(&self, members: &SetMembers) {
        // An adopted set stays untouched until its first rollout.
        let untouched =
            |cell: &InstanceRow| members.table.images.is_empty() && cell.mark == cell.made;
        let set = &members.set.name;
        self.check_last_write(members).await;
        let mut settled = Vec::new();
        let mut upgrading = Vec::new();
        for (slot, cell) in &members.table.cells {
            let etag = instance_table::instance_etag(*slot, cell);
            if untouched(cell) || self.inner.rejection(set, &etag).is_some() {
                continue;
            }
            match cell.way {
                InstanceTransition::There => settled.push(self.settle(members, cell, etag)),
                InstanceTransition::Upgrading if members.is_idle(cell) => upgrading.push(etag),
                InstanceTransition::Upgrading | InstanceTransition::Starting => {}
            }
        }
        let upgrade = async {
            if upgrading.is_empty() {
                return;
            }
            let outcome = self.outcome("upgrade instances", self.upgrade(members).await);
            for etag in &upgrading {
                self.inner.record_outcome(set, etag, &outcome);
            }
        };
        // Failed deletions are in the log, and their instances are no longer observed.
        let _ = join3(upgrade, join_all(settled), self.delete_leaving(members)).await;
    }

    fn outcome(&self, doing: &str, result: Result<(), AzureError>) -> ProviderResult<()> {
        let doing = || format!("{doing} of set {}", self.set.name);
        result.map_err(|problem| provider_error(doing(), &problem))
    }

    /// Gives an instance the pools that its row asks for.
    async fn settle(&self, members: &SetMembers, cell: &InstanceRow, etag: String) {
        let result = self.join_or_leave(members, cell).await;
        let outcome = self.outcome("change the pools of an instance", result);
        self.inner.record_outcome(&self.set.name, &etag, &outcome);
    }

    /// Reports a failed write of the set on the instances that are waiting for it.
    async fn check_last_write(&self, members: &SetMembers) {
        if !members.has_failed {
            return;
        }
        let (inner, set) = (self.inner, &members.set.name);
        let write = sets::UniformPatch::default().patch(&inner.scope, set);
        let Some(problem) = inner.failure_of(&write).await else {
            return;
        };
        let mut details = problem.details.iter();
        if is_image_fault(&problem.code) || details.any(|one| is_image_fault(&one.code)) {
            return;
        }
        let outcome = self.outcome("change the model or capacity", Err(into_final(problem)));
        for (slot, cell) in &members.table.cells {
            let member = members.member(cell);
            if member.is_none_or(|member| provisioning_phase(member) != ProvisioningPhase::Running)
            {
                inner.record_outcome(set, &instance_table::instance_etag(*slot, cell), &outcome);
            }
        }
    }

    /// Deletes the VMs marked for removal, and returns the first error. Later polls retry.
    async fn delete_leaving(&self, members: &SetMembers) -> ProviderResult<()> {
        let leaving = members.table.leaving.iter();
        let deleted: Vec<_> = leaving
            .map(|number| self.delete_unless_rejected(members, *number))
            .collect();
        join_all(deleted).await.into_iter().collect()
    }

    async fn delete_unless_rejected(
        &self,
        members: &SetMembers,
        number: u32,
    ) -> ProviderResult<()> {
        let (set, name) = (&members.set.name, members.name(&number.to_string()));
        if self.inner.rejection(set, &name).is_some() {
            return Ok(());
        }
        let result = self.delete_machine(members, number).await;
        let outcome = self.outcome(&format!("delete VM {number}"), result);
        self.inner.record_outcome(set, &name, &outcome);
        outcome
    }

    /// Upgrades to the model the VMs that are marked for it and have no operation in progress.
    async fn upgrade(&self, members: &SetMembers) -> Result<(), AzureError> {
        let upgrading = members.table.cells.values();
        let upgrading = upgrading
            .filter(|cell| cell.way == InstanceTransition::Upgrading && members.is_idle(cell));
        let ids = upgrading.filter_map(|cell| ArmName::new(cell.number?.to_string()).ok());
        let ids: Vec<ArmName> = ids.collect();
        if ids.is_empty() {
            return Ok(());
        }
        self.start_operation(instances::upgrade(
            &self.inner.scope,
            &members.set.name,
            &ids,
        ))
        .await
    }

    async fn delete_machine(&self, members: &SetMembers, number: u32) -> Result<(), AzureError> {
        let there = members.machines.get(&number);
        if there.is_none_or(SetMember::is_leaving) {
            return Ok(());
        }
        let id = ArmName::new(number.to_string())?;
        self.start_operation(instances::delete(&self.inner.scope, &members.set.name, &id))
            .await
    }

    /// Adds a VM to its pool or removes it, if its membership is wrong and it has no operation in
    /// progress.
    async fn join_or_leave(
        &self,
        members: &SetMembers,
        cell: &InstanceRow,
    ) -> Result<(), AzureError> {
        let record = &members.set.record;
        let Some(member) = members.member(cell) else {
            return Ok(());
        };
        let pools = if cell.out {
            let (name, now) = (members.name(&member.seen.id), self.inner.clock.monotonic());
            let elapsed = self
                .inner
                .batchers
                .out_for(name, true, now)
                .unwrap_or_default();
            record.pools_while_draining(member.pools(), elapsed)
        } else {
            record.pools()
        };
        self.set_pools(members, member, &pools).await
    }

    /// Gives a VM these of the fleet's pools, unless Azure is at work on it.
    async fn set_pools(
        &self,
        members: &SetMembers,
        member: &SetMember,
        pools: &[String],
    ) -> Result<(), AzureError> {
        let pools = members.set.record.with_unmanaged(pools, member.pools());
        if has_pools(member, &pools) || member.is_busy() {
            return Ok(());
        }
        let Some(network) = &member.network else {
            return Ok(());
        };
        let id = ArmName::new(&*member.seen.id)?;
        let (scope, set) = (&self.inner.scope, &members.set.name);
        self.start_operation(Ok(network.join(scope, set, &id, &pools)))
            .await
    }

    async fn start_operation(&self, call: Result<ArmCall, AzureError>) -> Result<(), AzureError> {
        let begin_result = self.inner.begin(&call?).await;
        self.inner.looks.notify_changed(self.set.name.as_str());
        begin_result.map(drop)
    }

    /// Records and executes an operation, batched with concurrent ones. Returns the updated scale
    /// set.
    async fn submit(
        &self,
        target: &OperationTarget,
        verb: &str,
        row_operation: RowOperation,
    ) -> OperationReply {
        let slot = target
            .id
            .parse()
            .map_err(|_| instance_not_found(target, verb))?;
        let pending = TableOperation {
            order: RowRequest {
                slot,
                mark: instance_table::operation_mark(&target.operation_id),
                if_match: target.if_match.clone(),
                row_operation,
            },
            line: line_for(target),
            doing: describe_action(target, verb),
        };
        let batcher = self.inner.batchers.batcher_for(&self.set.name);
        let gathered = self.inner.clock.sleep(GATHER);
        let write_result = batcher.write(pending, gathered, |together| self.write(together));
        write_result.await.unwrap_or_else(|| {
            Err(ProviderError {
                kind: ErrorKind::Transient,
                doing: describe_action(target, verb),
                reason: "an update of its scale set was interrupted".to_owned(),
            })
        })
    }

    async fn write(&self, mut errands: Vec<QueuedOperation>) {
        let mut conflict = String::new();
        for _ in 0..WRITES_MAX {
            let members = match self.members(self.inner.clock.monotonic()).await {
                Ok(members) => members,
                Err(error) => return reply_to_all(errands, |_| Err(error.clone())),
            };
            let mut draft =
                TableDraft::new(members.table.clone(), &members.standings, members.busy);
            let mut accepted_orders = Vec::new();
            let mut line = members.user_data.line().map(str::to_owned);
            for (pending, tell) in errands {
                let order = &pending.order;
                let before = draft.table.cells.get(&order.slot).copied();
                let recorded = match self.needs_reimage(&members, order) {
                    true => Err(RowRejection::Busy),
                    false => draft.record_operation(order),
                };
                // A repeated operation may be older than the model's user data.
                let is_new = draft.table.cells.get(&order.slot) != before.as_ref();
                if recorded.is_ok() && is_new && draft.boots_model(&order.row_operation) {
                    line.clone_from(&pending.line);
                }
                match recorded {
                    Ok(()) => accepted_orders.push((pending, tell)),
                    Err(refusal) => {
                        let error = rejection_error(&pending, refusal);
                        reply_to_all(vec![(pending, tell)], |_| Err(error.clone()));
                    }
                }
            }
            if accepted_orders.is_empty() {
                return;
            }
            match self.commit_draft(&members, &draft, line.as_deref()).await {
                Ok(()) => {
                    let next = SetMembers {
                        table: draft.table,
                        ..SetMembers::clone(&members)
                    };
                    return self
                        .execute_operations(Arc::new(next), accepted_orders)
                        .await;
                }
                Err(error) if matches!(error.kind, ErrorKind::Conflict { .. }) => {
                    conflict = error.reason;
                    errands = accepted_orders;
                }
                Err(error) => {
                    return reply_to_all(accepted_orders, |pending| {
                        let doing = pending.doing.clone();
                        Err(ProviderError {
                            doing,
                            ..error.clone()
                        })
                    });
                }
            }
        }
        reply_to_all(errands, |pending| {
            Err(ProviderError {
                kind: ErrorKind::Transient,
                doing: pending.doing.clone(),
                reason: format!("its scale set keeps changing: {conflict}"),
            })
        });
    }

    /// Whether an upgrade was requested for an instance that has got the image since. The caller's
    /// next attempt reimages it.
    fn needs_reimage(&self, members: &SetMembers, order: &RowRequest) -> bool {
        let RowOperation::Replace { image } = &order.row_operation else {
            return false;
        };
        let member = self.member_with(members, order.slot, image);
        member.is_some_and(|(row, _)| row.mark != order.mark)
    }

    /// Writes a draft if it has changes, on condition that the set is unchanged since it was read.
    /// `line` is the farm's part of the model's user data.
    async fn commit_draft(
        &self,
        members: &SetMembers,
        draft: &TableDraft<'_>,
        line: Option<&str>,
    ) -> ProviderResult<()> {
        let (inner, set) = (self.inner, &members.set);
        let doing = format!("update scale set {}", set.name);
        let mut tags = set.tags.clone();
        set.record.write(&mut tags, &draft.table.ended);
        draft.table.write(&mut tags);
        owner::make_room(&mut tags);
        if tags == set.tags {
            return Ok(());
        }
        if members.upgrades_itself && set.adopted_as().is_some() {
            let reason =
                "Azure would upgrade all instances at once: set the upgrade mode back to Manual";
            return Err(ProviderError {
                kind: ErrorKind::Permanent,
                doing,
                reason: reason.to_owned(),
            });
        }
        let model = draft.table.images.first();
        let image = match model {
            Some(image) => Some(inner.copy_id(image, &set.region, &doing)?),
            None => None,
        };
        let growth = draft.growth();
        let current = &members.user_data;
        let user_data = (current.line() != line).then(|| current.with_line(line, &doing));
        let change = sets::UniformPatch {
            user_data: user_data.transpose()?,
            tags: Some(json!(tags)),
            capacity: (growth > 0).then(|| (members.size.clone(), members.capacity + growth)),
            image: image.filter(|id| !id.eq_ignore_ascii_case(&members.model)),
        };
        let call = change.patch(&inner.scope, &set.name).if_match(&*set.etag);
        let write_result = inner
            .start_operation(set.name.as_str(), &doing, Ok(call))
            .await;
        write_result.map(drop).map_err(|error| match model {
            Some(image) => explain_missing_image(error, image, &set.region),
            None => error,
        })
    }

    /// Executes the recorded operations: one call for all upgrades, and one for each other
    /// operation.
    async fn execute_operations(&self, members: Arc<SetMembers>, errands: Vec<QueuedOperation>) {
        let upgraded = self.upgrade(&members).await;
        let deleted = self.delete_leaving(&members).await;
        let all = errands.into_iter().map(|(pending, tell)| async {
            let cell = members.table.cells.get(&pending.order.slot);
            let result = match (&pending.order.row_operation, cell) {
                (RowOperation::Replace { .. }, Some(cell))
                    if cell.way == InstanceTransition::Upgrading =>
                {
                    upgraded.clone()
                }
                (RowOperation::Leave | RowOperation::Join, Some(cell)) => {
                    self.join_or_leave(&members, cell).await
                }
                _ => Ok(()),
            };
            let result = match &pending.order.row_operation {
                RowOperation::Delete => deleted.clone(),
                _ => result.map_err(|problem| provider_error(&*pending.doing, &problem)),
            };
            let result = result.map_err(retry_later);
            reply_to_all(vec![(pending, tell)], |_| {
                result.clone().map(|()| members.clone())
            });
        });
        join_all(all).await;
    }

    /// Submits an operation and returns the instance's resulting state.
    async fn submit_and_observe(
        &self,
        target: &OperationTarget,
        verb: &str,
        row_operation: RowOperation,
    ) -> ProviderResult<InstanceObservation> {
        let members = self.submit(target, verb, row_operation).await?;
        self.find_instance(&members, target, verb)
    }

    fn machine_id(&self, members: &SetMembers, target: &OperationTarget) -> Option<String> {
        let number = members.table.cells.get(&target.id.parse().ok()?)?.number?;
        let set = self
            .inner
            .scope
            .compute("virtualMachineScaleSets", &self.set.name);
        Some(format!("{set}/virtualMachines/{number}"))
    }

    fn find_instance(
        &self,
        members: &SetMembers,
        target: &OperationTarget,
        verb: &str,
    ) -> ProviderResult<InstanceObservation> {
        let slot = target.id.parse().ok();
        let instance = slot.and_then(|slot| {
            let cell = members.table.cells.get(&slot)?;
            self.instance(members, slot, cell)
        });
        instance.ok_or_else(|| instance_not_found(target, verb))
    }
}

fn reply_to_all(errands: Vec<QueuedOperation>, say: impl Fn(&TableOperation) -> OperationReply) {
    for (pending, tell) in errands {
        // The caller may be gone; the recorded operation is executed anyway.
        let _ = tell.send(say(&pending));
    }
}

fn rejection_error(pending: &TableOperation, refusal: RowRejection) -> ProviderError {
    let (kind, reason) = match refusal {
        RowRejection::Absent => (ErrorKind::NotFound, "it does not exist"),
        RowRejection::Changed(now) => (
            ErrorKind::Conflict { current: Some(now) },
            "it already exists, or changed after it was read",
        ),
        RowRejection::Ended => (
            ErrorKind::Conflict { current: None },
            "this operation created it, but it has since been deleted",
        ),
        RowRejection::Busy => (
            ErrorKind::Throttled { retry_after: BUSY },
            "its scale set is being created, or has VMs that are moving to another image",
        ),
        RowRejection::Full => (
            ErrorKind::Permanent,
            "a uniform scale set cannot have this many instances",
        ),
    };
    ProviderError {
        kind,
        doing: pending.doing.clone(),
        reason: reason.to_owned(),
    }
}
