//! The operator API: caller identity, tokens, workers, members and bootstrap.

use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_ledger::state::{AccessToken, Command, GROUPS_MAX, Ledger, UserIdentity};
use oast_model::audit::AuditRecord;
use oast_model::feature::Feature;
use oast_model::principal::{AccessVerb, Principal, PrincipalKind, TeamRole};
use oast_proto::v1;
use oast_proto::v1::operator_client::OperatorClient;
use oast_proto::v1::operator_server::Operator;
use oast_replication::consensus::change::MembershipChange;
use tonic::{Code, Response, Status};

use super::group;
use crate::api::auth::{self, ApiCaller, request_caller};
use crate::api::fleets::service::find_fleet;
use crate::api::page::{self, PageRequest};
use crate::api::runs::service::{parse_required_field, request_id, validate_reason};
use crate::api::{OperatorApi, ResponseStream, status};
use crate::leader::live_state::WorkerSight;
use crate::ledger_client::ReadConsistency;
use crate::operations::shared::StoreMarkers;

/// Default number of workers per page.
const WORKERS_PAGE: usize = 500;
/// Maximum workers per page.
const WORKERS_PAGE_MAX: usize = 1000;
/// How long members may take to write their first marker to the store.
const MARKED: std::time::Duration = std::time::Duration::from_secs(12);
/// Longest name of a token in bytes.
const NAME_MAX: usize = 128;

impl Operator for OperatorApi {
    async fn who_am_i(
        &self,
        request: tonic::Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::Identity>, Status> {
        let caller = request_caller(&request)?;
        Ok(Response::new(v1::Identity {
            upkeep: self.upkeep_warnings(&caller),
            ..self.identity(&caller.principal)
        }))
    }

    async fn renew_issuer(
        &self,
        request: tonic::Request<v1::RenewIssuerRequest>,
    ) -> Result<Response<v1::RenewIssuerResponse>, Status> {
        let (api, offered) = (self.clone(), request.into_inner().certificate);
        let extending = move || api.extend_issuer(&offered);
        self.blocking("renew-issuer", extending)
            .await?
            .map(Response::new)
    }

    async fn get_keys(
        &self,
        request: tonic::Request<v1::GetKeysRequest>,
    ) -> Result<Response<v1::FarmKeys>, Status> {
        Ok(Response::new(
            self.farm_keys(&request_caller(&request)?).await?,
        ))
    }

    async fn rotate_signing_key(
        &self,
        request: tonic::Request<v1::RotateSigningKeyRequest>,
    ) -> Result<Response<v1::FarmKeys>, Status> {
        let caller = request_caller(&request)?;
        let keys = self.rotate_key(&caller, request.into_inner()).await?;
        Ok(Response::new(keys))
    }

    async fn reencrypt_secrets(
        &self,
        request: tonic::Request<v1::ReencryptSecretsRequest>,
    ) -> Result<Response<v1::FarmKeys>, Status> {
        let caller = request_caller(&request)?;
        let keys = self.reencrypt(&caller, request.into_inner()).await?;
        Ok(Response::new(keys))
    }

    async fn create_token(
        &self,
        request: tonic::Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenResponse>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let role = match params.role.as_str() {
            "viewer" => TeamRole::Viewer,
            "operator" => TeamRole::Operator,
            "admin" => TeamRole::Admin,
            _ => {
                return Err(status::invalid_field(
                    "role",
                    "the role must be viewer, operator or admin",
                ));
            }
        };
        let name = params.name;
        if name.is_empty() || name.len() > NAME_MAX || name.chars().any(char::is_control) {
            let message = format!("a token name can have at most {NAME_MAX} characters");
            return Err(status::invalid_field("name", message));
        }
        let team = match self.optional_team(&caller, &params.team)? {
            None => self.farm.read().await?.team_in_token_name(&name),
            team => team,
        };
        // The denial must not show whether the team in a name exists.
        let scope = team
            .as_ref()
            .filter(|team| caller.can_view(team) || !params.team.is_empty());
        caller.may(AccessVerb::Manage, scope)?;
        let token = random::access_token();
        let hash = auth::hash_token(token.expose());
        let command = Command::CreateToken {
            hash: hash.clone(),
            name,
            role,
            team,
            ttl_ms: Some(params.ttl_ms).filter(|ttl| *ttl > 0),
            person: token_user(params.user, params.groups)?,
        };
        // Use a fresh id: a cached response for the caller's id would belong to a different token.
        let id = Some(random::request_id());
        let write_result = self.write(&caller, id, command).await?;
        let view = self.farm.wait_for_applied(write_result.seq).await?;
        let name = view
            .token(&hash)
            .map(|stored| stored.principal.name.clone());
        Ok(Response::new(v1::CreateTokenResponse {
            name: name.unwrap_or_default(),
            token: token.expose().clone(),
        }))
    }

    async fn revoke_token(
        &self,
        request: tonic::Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::RevokeTokenResponse>, Status> {
        let caller = request_caller(&request)?;
        let v1::RevokeTokenRequest { name, force } = request.into_inner();
        let name = caller.qualify_token(&*self.farm.read().await?, &name);
        // Earlier cluster versions do not protect the last token.
        let force = force && self.farm.view().has(Feature::LastTokenGuard);
        let id = Some(random::request_id());
        self.write(&caller, id, Command::RevokeToken { name, force })
            .await?;
        Ok(Response::new(v1::RevokeTokenResponse {}))
    }

    async fn list_tokens(
        &self,
        request: tonic::Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may_somewhere(AccessVerb::Manage)?;
        let view = self.read_ledger(&caller).await?;
        let tokens = view.tokens().iter().map(|(_, token)| token);
        let tokens = tokens.filter(|token| {
            let who = &token.principal;
            who.kind == PrincipalKind::User
                && caller.may(AccessVerb::Manage, who.team.as_ref()).is_ok()
        });
        let mut tokens: Vec<v1::AccessToken> = tokens
            .map(|token| token_to_proto(&view.view, token))
            .collect();
        tokens.sort_by(|a, b| {
            let newest = b.created_at_ms.cmp(&a.created_at_ms);
            newest.then_with(|| a.name.cmp(&b.name))
        });
        Ok(Response::new(v1::ListTokensResponse { tokens }))
    }

    async fn list_users(
        &self,
        request: tonic::Request<v1::ListUsersRequest>,
    ) -> Result<Response<v1::ListUsersResponse>, Status> {
        let users = self.bound_users(&request_caller(&request)?).await?;
        Ok(Response::new(v1::ListUsersResponse { users }))
    }

    async fn release_user(
        &self,
        request: tonic::Request<v1::ReleaseUserRequest>,
    ) -> Result<Response<v1::ReleaseUserResponse>, Status> {
        let caller = request_caller(&request)?;
        self.release_binding(&caller, request.into_inner()).await?;
        Ok(Response::new(v1::ReleaseUserResponse {}))
    }

    async fn list_audit(
        &self,
        request: tonic::Request<v1::ListAuditRequest>,
    ) -> Result<Response<v1::ListAuditResponse>, Status> {
        let caller = request_caller(&request)?;
        let response = self.audit(caller, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    async fn remove_worker(
        &self,
        request: tonic::Request<v1::RemoveWorkerRequest>,
    ) -> Result<Response<v1::RemoveWorkerResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::Manage, None)?;
        let params = request.into_inner();
        let id = request_id(&params.request_id)?;
        let command = Command::RemoveWorker {
            worker: parse_required_field("name", &params.name)?,
            reason: match params.readmit {
                true => None,
                false => Some(validate_reason(params.reason)?),
            },
        };
        self.write(&caller, id, command).await?;
        Ok(Response::new(v1::RemoveWorkerResponse {}))
    }

    async fn drain_worker(
        &self,
        request: tonic::Request<v1::DrainWorkerRequest>,
    ) -> Result<Response<v1::DrainWorkerResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::Manage, None)?;
        let params = request.into_inner();
        let id = request_id(&params.request_id)?;
        let why = validate_reason(params.reason)?;
        let worker = parse_required_field("name", &params.name)?;
        let view = self.farm.read().await?;
        if !view.workers().contains(&worker) && !view.drained().contains(&worker) {
            let worker_names = view.workers().iter().map(|(name, _)| name.as_str());
            return Err(status::not_found_near("worker", &params.name, worker_names));
        }
        let command = Command::DrainWorker {
            worker,
            reason: (!params.undrain).then_some(why),
        };
        self.write(&caller, id, command).await?;
        Ok(Response::new(v1::DrainWorkerResponse {}))
    }

    async fn reserve_worker(
        &self,
        request: tonic::Request<v1::ReserveWorkerRequest>,
    ) -> Result<Response<v1::ReserveWorkerResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::Manage, None)?;
        let params = request.into_inner();
        let id = request_id(&params.request_id)?;
        let teams = params
            .teams
            .iter()
            .map(|team| parse_required_field("teams", team));
        let mut name = params.name.clone();
        if name.contains('/') {
            // A worker fleet's machines are called after its external name.
            let view = self.farm.read().await?;
            let fleet = find_fleet(&view, &parse_required_field("name", &name)?, &caller)?;
            name = fleet.spec.name.external().into_owned();
        }
        let command = Command::ReserveWorker {
            worker: parse_required_field("name", &name)?,
            teams: teams.collect::<Result<_, Status>>()?,
        };
        self.write(&caller, id, command).await?;
        Ok(Response::new(v1::ReserveWorkerResponse {}))
    }

    async fn list_workers(
        &self,
        request: tonic::Request<v1::ListWorkersRequest>,
    ) -> Result<Response<v1::ListWorkersResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::View, None)?;
        let params = request.into_inner();
        if caller.patience == ReadConsistency::Linearizable
            && let Some(leader) = self.leader_channel(&caller)?
        {
            let mut leader = OperatorClient::new(leader);
            return leader
                .list_workers(self.forwarded_request(params, &caller)?)
                .await;
        }
        let size = page::effective_page_size(params.page_size, WORKERS_PAGE, WORKERS_PAGE_MAX);
        let of = ("workers", &params.region, &params.capability);
        let page: PageRequest<(u64, String)> = PageRequest::read(&of, &params.page_token, size)?;
        let view = self.read_ledger(&caller).await?;
        let mut sightings = self.live_state.workers();
        sightings.retain(|sightings| {
            let session = &sightings.session;
            (params.region.is_empty() || session.region == params.region)
                && (params.capability.is_empty()
                    || session.capabilities.contains(&params.capability))
        });
        // Newest connection first, with ties within a millisecond broken by name.
        let place = |sightings: &WorkerSight| {
            let name = sightings.session.worker.to_string();
            (sightings.connected_at.as_millis(), name)
        };
        sightings.sort_by_key(|sightings| std::cmp::Reverse(place(sightings)));
        if let Some(last) = &page.last {
            sightings.retain(|sightings| place(sightings) < *last);
        }
        let more = sightings.len() > size;
        sightings.truncate(size);
        let next_page_token = page.next(sightings.last().filter(|_| more).map(place));
        let workers = sightings.into_iter().map(|sightings| {
            let session = sightings.session;
            let leases = view.leases().iter().filter(|(_, lease)| {
                lease.worker == session.worker && lease.incarnation == session.incarnation
            });
            let teams = view.reservation(session.worker.as_str());
            let teams = teams.into_iter().flatten();
            // Hide the names of teams that the caller may not see.
            let teams = teams.filter(|team| caller.can_view(team));
            v1::Worker {
                teams: teams.map(ToString::to_string).collect(),
                name: session.worker.to_string(),
                region: session.region,
                arch: session.arch,
                version: sightings.build.version,
                commit: sightings.build.commit,
                slots: session.slots,
                tasks: leases.map(|(_, lease)| lease.task.to_string()).collect(),
                capabilities: session.capabilities.into_iter().collect(),
                connected_at_ms: sightings.connected_at.as_millis(),
                silent_ms: u64::try_from(sightings.silent.as_millis()).unwrap_or(u64::MAX),
                draining: session.cordoned,
            }
        });
        let workers = workers.collect();
        Ok(Response::new(v1::ListWorkersResponse {
            workers,
            next_page_token,
        }))
    }

    async fn list_peers(
        &self,
        request: tonic::Request<v1::ListPeersRequest>,
    ) -> Result<Response<v1::ListPeersResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::View, None)?;
        let params = request.into_inner();
        if params.from_leader
            && let Ok(Some(leader)) = self.leader_channel(&caller)
        {
            let mut leader = OperatorClient::new(leader);
            return leader
                .list_peers(self.forwarded_request(params, &caller)?)
                .await;
        }
        let status = self.farm.status().borrow().clone();
        Ok(Response::new(v1::ListPeersResponse {
            peers: group::peers_to_proto(&status, &self.farm),
            term: status.term,
            leader: status.leader.unwrap_or(0),
        }))
    }

    async fn get_raft_status(
        &self,
        request: tonic::Request<v1::GetRaftStatusRequest>,
    ) -> Result<Response<v1::RaftStatus>, Status> {
        request_caller(&request)?.may(AccessVerb::View, None)?;
        let status = self.farm.status().borrow().clone();
        Ok(Response::new(group::raft_status_to_proto(
            &status, &self.farm,
        )))
    }

    async fn add_learners(
        &self,
        request: tonic::Request<v1::AddLearnersRequest>,
    ) -> Result<Response<v1::AddLearnersResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::Manage, None)?;
        let params = request.into_inner();
        group::check_addresses(&params.addresses)?;
        self.check_internal_ports(&params.addresses)?;
        if let Some(leader) = self.leader_channel(&caller)? {
            let mut leader = OperatorClient::new(leader);
            return leader
                .add_learners(self.forwarded_request(params, &caller)?)
                .await;
        }
        let change = MembershipChange::AddLearners(params.addresses);
        let members = self
            .change_group(&caller, &params.request_id, change)
            .await?;
        Ok(Response::new(v1::AddLearnersResponse { members }))
    }

    async fn promote_member(
        &self,
        request: tonic::Request<v1::PromoteMemberRequest>,
    ) -> Result<Response<v1::PromoteMemberResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::Manage, None)?;
        let params = request.into_inner();
        if let Some(leader) = self.leader_channel(&caller)? {
            let mut leader = OperatorClient::new(leader);
            return leader
                .promote_member(self.forwarded_request(params, &caller)?)
                .await;
        }
        self.require_fit_store(params.member).await?;
        let change = MembershipChange::Promote {
            member: params.member,
            replaces: Some(params.replaces).filter(|member| *member != 0),
            disk_lost: params.disk_lost,
        };
        self.change_group(&caller, &params.request_id, change)
            .await?;
        Ok(Response::new(v1::PromoteMemberResponse {}))
    }

    async fn remove_member(
        &self,
        request: tonic::Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::RemoveMemberResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::Manage, None)?;
        let params = request.into_inner();
        if let Some(leader) = self.leader_channel(&caller)? {
            let mut leader = OperatorClient::new(leader);
            return leader
                .remove_member(self.forwarded_request(params, &caller)?)
                .await;
        }
        let change = MembershipChange::Remove {
            member: params.member,
            disk_lost: params.disk_lost,
        };
        self.change_group(&caller, &params.request_id, change)
            .await?;
        Ok(Response::new(v1::RemoveMemberResponse {}))
    }

    async fn transfer_leadership(
        &self,
        request: tonic::Request<v1::TransferLeadershipRequest>,
    ) -> Result<Response<v1::TransferLeadershipResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::Manage, None)?;
        let params = request.into_inner();
        if let Some(leader) = self.leader_channel(&caller)? {
            let mut leader = OperatorClient::new(leader);
            return leader
                .transfer_leadership(self.forwarded_request(params, &caller)?)
                .await;
        }
        let to = Some(params.member).filter(|member| *member != 0);
        if let Some(to) = to {
            self.require_fit_heir(to)?;
        }
        let leader = self
            .transfer_leader(&caller, &params.request_id, to)
            .await?;
        Ok(Response::new(v1::TransferLeadershipResponse { leader }))
    }

    async fn init_farm(
        &self,
        request: tonic::Request<v1::InitFarmRequest>,
    ) -> Result<Response<v1::Identity>, Status> {
        let params = request.into_inner();
        self.check_bootstrap_secret(&params.bootstrap)?;
        check_hash("admin_hash", &params.admin_hash)?;
        check_hash("worker_hash", &params.worker_hash)?;
        self.check_shared_store().await?;
        let command = Command::InitFarm {
            name: params.name,
            admin: params.admin_hash,
            worker: params.worker_hash,
        };
        let id = Some(random::request_id());
        let farm = ApiCaller::of(Principal::farm(), Secret::new(String::new()));
        self.write(&farm, id, command).await?;
        self.farm.read().await?;
        let admin = Principal::user("admin", TeamRole::Admin, None);
        Ok(Response::new(self.identity(&admin)))
    }

    async fn recover_admin(
        &self,
        request: tonic::Request<v1::RecoverAdminRequest>,
    ) -> Result<Response<v1::Identity>, Status> {
        let asked = request.into_inner();
        self.check_bootstrap_secret(&asked.bootstrap)?;
        check_hash("hash", &asked.hash)?;
        tracing::warn!(token = %asked.name, "Creating an admin token for a caller with the peer secret.");
        let command = Command::CreateToken {
            hash: asked.hash,
            name: asked.name.clone(),
            role: TeamRole::Admin,
            team: None,
            ttl_ms: None,
            person: None,
        };
        let farm = ApiCaller::of(Principal::farm(), Secret::new(String::new()));
        self.write(&farm, Some(random::request_id()), command)
            .await?;
        self.notes.add(AuditRecord {
            who: "the members' secret".to_owned(),
            what: "made".to_owned(),
            object: format!("token of {} (admin)", asked.name),
            ..AuditRecord::default()
        });
        self.farm.read().await?;
        let admin = Principal::user(&asked.name, TeamRole::Admin, None);
        Ok(Response::new(self.identity(&admin)))
    }

    type SaveSnapshotStream = ResponseStream<v1::SnapshotPart>;

    async fn save_snapshot(
        &self,
        request: tonic::Request<v1::SaveSnapshotRequest>,
    ) -> Result<Response<ResponseStream<v1::SnapshotPart>>, Status> {
        let caller = request_caller(&request)?;
        self.snapshot(&caller, request.into_inner().stale).await
    }

    type PlanBackupStream = ResponseStream<v1::BackupPlanPart>;

    async fn plan_backup(
        &self,
        request: tonic::Request<v1::PlanBackupRequest>,
    ) -> Result<Response<ResponseStream<v1::BackupPlanPart>>, Status> {
        let caller = request_caller(&request)?;
        self.stream_backup_plan(&caller).await.map(Response::new)
    }

    type ReadBackupFileStream = ResponseStream<v1::BackupFilePart>;

    async fn read_backup_file(
        &self,
        request: tonic::Request<v1::ReadBackupFileRequest>,
    ) -> Result<Response<ResponseStream<v1::BackupFilePart>>, Status> {
        let caller = request_caller(&request)?;
        let parts = self.stream_backup_file(&caller, request.into_inner());
        parts.map(Response::new)
    }

    type RepairStoreObjectStream = ResponseStream<v1::RepairStoreObjectResponse>;

    async fn repair_store_object(
        &self,
        request: tonic::Request<v1::RepairStoreObjectRequest>,
    ) -> Result<Response<ResponseStream<v1::RepairStoreObjectResponse>>, Status> {
        let caller = request_caller(&request)?;
        let stream = self.repair_object(&caller, request.into_inner());
        stream.await.map(Response::new)
    }

    async fn record_backup(
        &self,
        request: tonic::Request<v1::RecordBackupRequest>,
    ) -> Result<Response<v1::RecordBackupResponse>, Status> {
        let caller = request_caller(&request)?;
        let recorded = self.record_complete_backup(&caller, request.into_inner());
        recorded.await.map(Response::new)
    }

    async fn get_backup_status(
        &self,
        request: tonic::Request<v1::GetBackupStatusRequest>,
    ) -> Result<Response<v1::BackupStatus>, Status> {
        let caller = request_caller(&request)?;
        self.backup_status(&caller).await.map(Response::new)
    }

    async fn get_version(
        &self,
        request: tonic::Request<v1::GetVersionRequest>,
    ) -> Result<Response<v1::FarmVersion>, Status> {
        self.version(&request_caller(&request)?).await
    }

    async fn hold_version(
        &self,
        request: tonic::Request<v1::HoldVersionRequest>,
    ) -> Result<Response<v1::FarmVersion>, Status> {
        let caller = request_caller(&request)?;
        self.hold(&caller, request.into_inner()).await
    }

    async fn get_store_status(
        &self,
        request: tonic::Request<v1::GetStoreStatusRequest>,
    ) -> Result<Response<v1::StoreStatus>, Status> {
        request_caller(&request)?.may(AccessVerb::View, None)?;
        Ok(Response::new(self.store_status()))
    }

    async fn list_exports(
        &self,
        request: tonic::Request<v1::ListExportsRequest>,
    ) -> Result<Response<v1::ListExportsResponse>, Status> {
        let exports = self.exports(&request_caller(&request)?).await?;
        Ok(Response::new(v1::ListExportsResponse { exports }))
    }

    async fn forget_export(
        &self,
        request: tonic::Request<v1::ForgetExportRequest>,
    ) -> Result<Response<v1::ForgetExportResponse>, Status> {
        let caller = request_caller(&request)?;
        self.drop_export(&caller, request.into_inner()).await?;
        Ok(Response::new(v1::ForgetExportResponse {}))
    }

    type CollectStoreStream = ResponseStream<v1::CollectStoreResponse>;

    async fn collect_store(
        &self,
        request: tonic::Request<v1::CollectStoreRequest>,
    ) -> Result<Response<ResponseStream<v1::CollectStoreResponse>>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::Manage, None)?;
        // Fail before the stream opens, so that the client tries another member.
        self.farm.store().check().await?;
        Ok(Response::new(self.collect_now(&caller, request.get_ref())))
    }

    async fn migrate_store(
        &self,
        request: tonic::Request<v1::MigrateStoreRequest>,
    ) -> Result<Response<v1::StoreMigrationStatus>, Status> {
        let caller = request_caller(&request)?;
        self.begin_migration(&caller, request.into_inner()).await
    }

    async fn cancel_store_migration(
        &self,
        request: tonic::Request<v1::CancelStoreMigrationRequest>,
    ) -> Result<Response<v1::StoreMigrationStatus>, Status> {
        let caller = request_caller(&request)?;
        self.cancel_migration(&caller, request.into_inner()).await
    }

    async fn get_store_migration(
        &self,
        request: tonic::Request<v1::GetStoreMigrationRequest>,
    ) -> Result<Response<v1::StoreMigrationStatus>, Status> {
        let caller = request_caller(&request)?;
        self.migration_status(&caller).await
    }

    type CheckStoreStream = ResponseStream<v1::CheckStoreResponse>;

    async fn check_store(
        &self,
        request: tonic::Request<v1::CheckStoreRequest>,
    ) -> Result<Response<ResponseStream<v1::CheckStoreResponse>>, Status> {
        let caller = request_caller(&request)?;
        let stream = self.start_store_check(&caller, request.into_inner());
        stream.await.map(Response::new)
    }

    async fn accept_store(
        &self,
        request: tonic::Request<v1::AcceptStoreRequest>,
    ) -> Result<Response<v1::AcceptStoreResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may(AccessVerb::Manage, None)?;
        let params = request.into_inner();
        if let Some(leader) = self.leader_channel(&caller)? {
            let params = self.forwarded_request(params, &caller)?;
            return OperatorClient::new(leader).accept_store(params).await;
        }
        let id = request_id(&params.request_id)?;
        let accepted = self.accept_folders(&caller, id, params.take_over);
        accepted.await.map(Response::new)
    }
}

/// Converts a token's metadata, without the token itself.
pub(crate) fn token_to_proto(view: &Ledger, token: &AccessToken) -> v1::AccessToken {
    let who = &token.principal;
    let team = who.team.as_ref();
    let current_role = view.highest_role(token).map_or("none", TeamRole::as_str);
    // Nobody chose the role of a sign-in: it is stored as admin, so that it narrows nothing.
    let is_sign_in = token.created_by == Some(Principal::farm().name);
    let role = match is_sign_in {
        true => current_role,
        false => who.role.as_str(),
    };
    v1::AccessToken {
        name: who.name.clone(),
        role: role.to_owned(),
        current_role: current_role.to_owned(),
        team: team.map(ToString::to_string).unwrap_or_default(),
        created_by: token.created_by.clone().unwrap_or_default(),
        created_at_ms: token.created_at.as_millis(),
        expires_at_ms: token.expires_at.map_or(0, |end| end.as_millis()),
        last_used_at_ms: token.last_used.unwrap_or_default().as_millis(),
        user: token
            .person
            .as_ref()
            .map(|person| person.name.clone())
            .unwrap_or_default(),
    }
}

/// The user that a token is created for, if any.
fn token_user(user: String, groups: Vec<String>) -> Result<Option<UserIdentity>, Status> {
    if user.is_empty() && groups.is_empty() {
        return Ok(None);
    }
    let fits =
        |name: &String| (1..=NAME_MAX).contains(&name.len()) && !name.chars().any(char::is_control);
    if !fits(&user) || groups.len() > GROUPS_MAX || !groups.iter().all(fits) {
        let message = format!(
            "a user name can have at most {NAME_MAX} characters, and a user can belong to at \
             most {GROUPS_MAX} groups"
        );
        return Err(status::invalid_field("user", message));
    }
    Ok(Some(UserIdentity {
        groups,
        ..UserIdentity::new(user)
    }))
}

fn check_hash(field: &str, hash: &str) -> Result<(), Status> {
    let hex = hash.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    match hash.len() == 64 && hex {
        true => Ok(()),
        false => Err(status::invalid_field(
            field,
            "the value must be 64 hex digits",
        )),
    }
}

impl OperatorApi {
    fn check_bootstrap_secret(&self, presented_secret: &str) -> Result<(), Status> {
        if self.peer_token.matches(presented_secret.as_bytes()) {
            return Ok(());
        }
        let message = "the bootstrap secret does not match this member's configuration";
        let status = status::with_reason(Code::PermissionDenied, "BOOTSTRAP", message);
        self.note_denied_entry(None, "requested an administrator token for", &status);
        Err(status)
    }

    /// Rejects a farm whose members do not share one store.
    async fn check_shared_store(&self) -> Result<(), Status> {
        // Before a quorum has formed, there is no other member to compare with.
        self.farm.read().await?;
        // The ledger records the leader's account, and all members follow it.
        if self.farm.store().account().is_some() {
            return Ok(());
        }
        let store = &self.configured_store.folder;
        let marks = StoreMarkers::new(store, self.farm.handle().member());
        let clock = self.farm.clock();
        let end = clock.monotonic() + MARKED;
        loop {
            let Some(problem) = marks.problem(&self.farm, &self.tasks).await else {
                return Ok(());
            };
            if clock.monotonic() >= end {
                let code = Code::FailedPrecondition;
                return Err(status::with_reason(code, "STORE_NOT_SHARED", problem));
            }
            clock.sleep(std::time::Duration::from_millis(500)).await;
        }
    }

    fn identity(&self, principal: &Principal) -> v1::Identity {
        let role = match principal.kind {
            PrincipalKind::User => principal.role.as_str(),
            PrincipalKind::Worker => "worker",
            PrincipalKind::Farm => "farm",
        };
        v1::Identity {
            upkeep: Vec::new(),
            name: principal.name.clone(),
            role: role.to_owned(),
            team: principal
                .team
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            farm: self.farm.view().farm().name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            grants: principal
                .grants()
                .map(|(role, team)| v1::Grant {
                    role: role.as_str().to_owned(),
                    team: team.map(ToString::to_string).unwrap_or_default(),
                })
                .collect(),
        }
    }
}
