//! Operator calls about the shared folders: their state, freeing space, and accepting new ones.

use std::time::Duration;

use oast_ledger::state::StoreIdentity;
use oast_model::feature::Feature;
use oast_proto::v1;
use tonic::{Code, Status};

use crate::api::auth::ApiCaller;
use crate::api::{OperatorApi, ResponseStream, status};
use crate::ledger_client::WriteError;
use crate::operations::store::{has_farm_store, identify_store, record_command, state_of};
use crate::retention::artifacts::{check_collection, collect_now};
use crate::shared_folder::{FolderFault, FolderState, take_over_account};
use crate::store_place::{StorePlace, current_place};

/// By default a collection keeps this much, so that an upload lasts until its run is submitted.
const KEEP: Duration = Duration::from_secs(10 * 60);
/// How long a promotion waits for the new member to compare its folders with the ledger.
const COMPARED_WITHIN: Duration = Duration::from_secs(5);

impl OperatorApi {
    pub(super) fn store_status(&self) -> v1::StoreStatus {
        let view = self.farm.view();
        let account = self.farm.store().account();
        let git = account.is_none().then(|| self.farm.git_folder());
        let folders = [self.farm.store()].into_iter().chain(git).map(|gate| {
            let (kind, report) = (gate.kind(), gate.report());
            let id = view.farm().store.as_ref().map(|store| kind.id_in(store));
            v1::StoreFolder {
                name: kind.name().to_owned(),
                id: id.unwrap_or_default().to_owned(),
                state: report.state.name().to_owned(),
                problem: report.problem,
                free_bytes: report.free,
                account: account.clone().unwrap_or_default(),
            }
        });
        let members = self.member_ids().into_iter();
        let members = members.map(|member| v1::MemberStoreState {
            member,
            state: state_of(&self.farm, member).name().to_owned(),
        });
        v1::StoreStatus {
            member: self.farm.handle().member(),
            folders: folders.collect(),
            members: members.collect(),
        }
    }

    fn member_ids(&self) -> Vec<u64> {
        let status = self.farm.status().borrow().clone();
        let mut ids = [status.voters, status.learners].concat();
        ids.sort_unstable();
        ids
    }

    /// A stream, because collecting a large store outlasts the deadline of a call.
    pub(crate) fn collect_now(
        &self,
        caller: &ApiCaller,
        request: &v1::CollectStoreRequest,
    ) -> ResponseStream<v1::CollectStoreResponse> {
        let keep = request.older_than_ms.map_or(KEEP, Duration::from_millis);
        let (api, principal) = (self.clone(), caller.principal.clone());
        self.stream_to(caller, "collect-store", move |sender| async move {
            let object = format!("artifacts unused for {} s", keep.as_secs());
            check_collection(&api.farm).await?;
            // One that fails later has deleted something too.
            api.note_action(&principal, "collected", object);
            let purged = collect_now(&api.farm, &api.artifacts, &api.tasks, keep).await?;
            let response = v1::CollectStoreResponse {
                removed_files: purged.removed.files,
                removed_bytes: purged.removed.bytes,
                deferred_bytes: purged.deferred.bytes,
            };
            // The client may have disconnected.
            let _ = sender.send(Ok(response)).await;
            Ok(())
        })
    }

    /// On the leader, records its current folders or account as the farm's. With `take_over`, that must
    /// be a container with the farm's id, and another cluster may own it.
    pub(super) async fn accept_folders(
        &self,
        caller: &ApiCaller,
        request_id: Option<String>,
        take_over: bool,
    ) -> Result<v1::AcceptStoreResponse, Status> {
        let recorded = self.farm.read().await?.farm().store.clone();
        let since = Feature::RecordedStore.cluster_version();
        let supported = self.farm.check_cluster_version(since);
        supported.map_err(WriteError::TooNew)?;
        let own = self.farm.handle().member();
        if !has_farm_store(&self.farm, own) {
            self.require_loss(own)?;
        }
        let current = current_place(&self.configured_store, &self.farm.view());
        // Only a lost store gives way to the account that the configuration names.
        let place = match self.configured_store.account.clone() {
            Some(url) if !has_farm_store(&self.farm, own) => StorePlace::Account(url),
            _ => current.clone(),
        };
        let is_taken = take_over && self.take_over(caller, &place, recorded.as_ref()).await?;
        let (gate, git_gate) = (self.farm.store(), self.farm.git_folder());
        // A folder that vanished since its last check must not be replaced unseen.
        if has_farm_store(&self.farm, own) {
            gate.check().await?;
            git_gate.check().await?;
        }
        let (farm, git_dir, target) = (self.farm.clone(), self.git_dir.clone(), place.clone());
        let stamping = move || identify_store(&farm, &target, &git_dir);
        let identity = match place == current {
            true => {
                let stamping = gate.run_unverified(&self.tasks, "accept-store", stamping);
                git_gate
                    .unless_hanging(stamping)
                    .await??
                    .map_err(store_fault_error)?
            }
            // The gates guard the lost store, which may hang.
            false => {
                let stamped = self.tasks.blocking("accept-store", stamping).await;
                stamped
                    .map_err(|lost| status::internal_error(&lost))?
                    .map_err(store_fault_error)?
            }
        };
        let id = identity.artifacts.clone();
        let is_new = place != current || recorded.as_ref() != Some(&identity);
        if is_new {
            self.write(caller, request_id, record_command(&place, identity))
                .await?;
        }
        let changed = is_new || is_taken;
        Ok(v1::AcceptStoreResponse { id, changed })
    }

    /// Makes this cluster the container's owner. Returns whether it was not before.
    async fn take_over(
        &self,
        caller: &ApiCaller,
        place: &StorePlace,
        recorded: Option<&StoreIdentity>,
    ) -> Result<bool, Status> {
        let (StorePlace::Account(url), Some(recorded)) = (place, recorded) else {
            let message =
                "the farm's store is a folder; only a storage container can be taken over";
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "WRONG_STATE",
                message,
            ));
        };
        let backend = self.farm.accounts().open(url);
        let backend = backend.map_err(|err| status::internal_error(&err))?;
        let (id, cluster) = (
            recorded.artifacts.clone(),
            self.farm.handle().cluster().to_owned(),
        );
        let taking = move || take_over_account(&*backend, &id, &cluster);
        let takeover_result = self.blocking("take-over-store", taking).await?;
        let is_taken = takeover_result.map_err(store_fault_error)?;
        if is_taken {
            self.note_action(
                &caller.principal,
                "took over",
                format!("the store in {url}"),
            );
        }
        Ok(is_taken)
    }

    /// Refuses to replace folders that another member still has.
    fn require_loss(&self, own: u64) -> Result<(), Status> {
        let mut members = self.member_ids().into_iter();
        let Some(member) = members.find(|member| has_farm_store(&self.farm, *member)) else {
            return Ok(());
        };
        let message = format!(
            "the farm's store is not lost, because member {member} can still access it: make it \
             available to member {own}"
        );
        Err(status::with_reason(
            Code::FailedPrecondition,
            "WRONG_STATE",
            message,
        ))
    }

    /// Refuses to promote a member whose folders are not the farm's.
    pub(super) async fn require_fit_store(&self, member: u64) -> Result<(), Status> {
        let clock = self.farm.clock();
        let end = clock.monotonic() + COMPARED_WITHIN;
        let is_recorded = self.farm.view().farm().store.is_some();
        // Raft itself refuses a member that is silent or absent.
        let answers = self.farm.status().borrow().answered.contains(&member);
        loop {
            let state = state_of(&self.farm, member);
            let is_pending = matches!(state, FolderState::Unknown | FolderState::Unrecorded);
            if state.is_wrong() {
                return Err(unfit_store_error(member, state));
            }
            if !(is_recorded && answers && is_pending) {
                return self.require_fit_heir(member);
            }
            if clock.monotonic() >= end {
                let message = format!("member {member} has not checked its store yet: try again");
                return Err(status::with_reason(
                    Code::FailedPrecondition,
                    "NOT_READY",
                    message,
                ));
            }
            clock.sleep(Duration::from_millis(100)).await;
        }
    }

    /// Refuses a member whose folders do not work, unless those of this one do not either.
    pub(super) fn require_fit_heir(&self, member: u64) -> Result<(), Status> {
        let state = state_of(&self.farm, member);
        match state.is_unfit() && has_farm_store(&self.farm, self.farm.handle().member()) {
            true => Err(unfit_store_error(member, state)),
            false => Ok(()),
        }
    }
}

/// No other member would accept a wrong store either, so the client must not retry.
fn store_fault_error(fault: FolderFault) -> Status {
    match fault.state.is_wrong() {
        true => status::with_reason(Code::FailedPrecondition, "WRONG_STATE", fault.message),
        false => fault.into(),
    }
}

fn unfit_store_error(member: u64, state: FolderState) -> Status {
    let message = format!(
        "the store of member {member} is {}: give it access to the farm's store; see its \
         `/readyz` for details",
        state.name()
    );
    status::with_reason(Code::FailedPrecondition, "NOT_READY", message)
}
