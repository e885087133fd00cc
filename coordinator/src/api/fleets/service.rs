//! The API for reading, watching and controlling fleets and rollouts.
//!
//! Instance state exists only in the leader's memory, so calls that return it are forwarded to the
//! leader. A watch follows leader changes.

use std::collections::BTreeSet;
use std::time::Duration;

use oast_ledger::state::{Command, CommandReply, FleetRecord, RolloutRecord, ScopedKind};
use oast_model::fleet::VersionRef;
use oast_model::ids::RolloutId;
use oast_model::names::{FleetName, TeamName};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::fleets_client::FleetsClient;
use oast_proto::v1::fleets_server::Fleets;
use tonic::{Code, Response, Status};

use super::fleet_streams::FleetPermission;
use crate::api::auth::{ApiCaller, request_caller};
use crate::api::filter::RolloutFilter;
use crate::api::forward::forwarded_request;
use crate::api::page::PageRequest;
use crate::api::rollouts::rollout_control;
use crate::api::runs::service::{
    parse_required_field, request_id, request_id_reused, validate_reason,
};
use crate::api::{ApiCore, FleetsApi, ResponseSender, ResponseStream, convert, page, status};
use crate::archive::{ArchiveError, ArchivePage, ArchiveQuery, HistoryArchive, RolloutSummary};
use crate::ledger_client::{FarmView, ReadConsistency};

/// How often a watched fleet's observation is checked, because it changes independently of the
/// ledger.
const OBSERVATION_LOOK: Duration = Duration::from_millis(200);
/// How often a watched rollout's wait reason is checked, because it can change with time alone.
const WAITING_LOOK: Duration = Duration::from_secs(1);
/// How long a watch continues without a leader.
const LEADER_PATIENCE: Duration = Duration::from_secs(15);
/// Delay before a watch looks up the leader again.
const LEADER_PAUSE: Duration = Duration::from_millis(200);

impl Fleets for FleetsApi {
    async fn list_fleets(
        &self,
        request: tonic::Request<v1::ListFleetsRequest>,
    ) -> Result<Response<v1::ListFleetsResponse>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let team = self.optional_team(&caller, &params.team)?;
        if let Some(team) = &team {
            caller.may(AccessVerb::View, Some(team))?;
        }
        // Only the leader knows instance state, so stale reads omit it.
        if caller.patience == ReadConsistency::Linearizable
            && let Some(leader) = self.leader_channel(&caller)?
        {
            let mut leader = FleetsClient::new(leader);
            return leader
                .list_fleets(self.forwarded_request(params, &caller)?)
                .await;
        }
        let view = self.read_ledger(&caller).await?;
        let is_match =
            |of: &TeamName| team.as_ref().is_none_or(|team| team == of) && caller.can_view(of);
        let fleets = view.fleets().iter();
        let fleets = fleets.filter(|(_, fleet)| is_match(&fleet.spec.team));
        let fleets = fleets.map(|(_, fleet)| self.fleet(fleet)).collect();
        let unknown = view.unknown_fleets().filter(|(_, team, _)| is_match(team));
        Ok(Response::new(v1::ListFleetsResponse {
            fleets,
            awaits_decision: view.awaits_decision(),
            undeclared: unknown.map(|(name, ..)| name.to_string()).collect(),
        }))
    }

    async fn get_fleet(
        &self,
        request: tonic::Request<v1::GetFleetRequest>,
    ) -> Result<Response<v1::Fleet>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        if caller.patience == ReadConsistency::Linearizable
            && let Some(leader) = self.leader_channel(&caller)?
        {
            let mut leader = FleetsClient::new(leader);
            return leader
                .get_fleet(self.forwarded_request(params, &caller)?)
                .await;
        }
        let name: FleetName = parse_required_field("fleet", &params.fleet)?;
        let view = self.read_ledger(&caller).await?;
        let fleet = find_fleet(&view, &name, &caller)?;
        Ok(Response::new(v1::Fleet {
            examining: self.awaits_examination(&view, fleet),
            events: super::events::fleet_events(fleet),
            ..self.fleet(fleet)
        }))
    }

    type WatchFleetStream = ResponseStream<v1::Fleet>;

    async fn watch_fleet(
        &self,
        request: tonic::Request<v1::GetFleetRequest>,
    ) -> Result<Response<ResponseStream<v1::Fleet>>, Status> {
        let caller = request_caller(&request)?;
        let name: FleetName = parse_required_field("fleet", &request.get_ref().fleet)?;
        let view = self.farm.read().await?;
        let name = find_fleet(&view, &name, &caller)?.spec.name.clone();
        let api = self.clone();
        let whose = caller.clone();
        let needed = FleetPermission {
            fleet: name.clone(),
            verb: AccessVerb::View,
        };
        Ok(Response::new(self.fleet_stream_to(
            &whose,
            needed,
            "watch-fleet",
            move |sender| async move { api.watch(name, caller, sender).await },
        )))
    }

    async fn get_rollout(
        &self,
        request: tonic::Request<v1::GetRolloutRequest>,
    ) -> Result<Response<v1::Rollout>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let id = parse_required_field("rollout", &params.rollout)?;
        let look = self.read_ledger(&caller).await?;
        let record = self.visible_rollout(&look.view, id, &caller).await?;
        let mut rollout_message = self.rollout(&look.view, &record);
        // Only the leader observes gates and providers. Without a leader, return the rollout anyway.
        if !rollout_message.ended
            && caller.patience == ReadConsistency::Linearizable
            && let Ok(Some(leader)) = self.leader_channel(&caller)
        {
            let passed = self.forwarded_request(params, &caller)?;
            if let Ok(answer) = FleetsClient::new(leader).get_rollout(passed).await {
                return Ok(answer);
            }
        }
        self.explain_refusal(
            &look.view,
            &caller,
            &record.rollout,
            rollout_message.waiting.as_mut(),
        );
        Ok(Response::new(rollout_message))
    }

    async fn get_rollout_overview(
        &self,
        request: tonic::Request<v1::GetRolloutOverviewRequest>,
    ) -> Result<Response<v1::RolloutOverview>, Status> {
        let caller = request_caller(&request)?;
        let overview = self.rollout_overview(&caller, request.into_inner()).await?;
        Ok(Response::new(overview))
    }

    async fn get_board(
        &self,
        request: tonic::Request<v1::GetBoardRequest>,
    ) -> Result<Response<v1::Board>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let board = self
            .board(&caller, &params, crate::api::sources::commits::PATIENCE)
            .await?;
        Ok(Response::new(board))
    }

    async fn list_rollouts(
        &self,
        request: tonic::Request<v1::ListRolloutsRequest>,
    ) -> Result<Response<v1::ListRolloutsResponse>, Status> {
        let caller = request_caller(&request)?;
        let mut params = request.into_inner();
        // Only the leader knows whether an open rollout is stalled. Without a leader, list them anyway.
        if !self.farm.view().rollouts().is_empty()
            && caller.patience == ReadConsistency::Linearizable
            && let Ok(Some(leader)) = self.leader_channel(&caller)
        {
            let passed = self.forwarded_request(params.clone(), &caller)?;
            if let Ok(answer) = FleetsClient::new(leader).list_rollouts(passed).await {
                return Ok(answer);
            }
        }
        self.follow_rename(&caller, &mut params.team);
        caller.resolve_filter(
            &self.farm.view(),
            ScopedKind::Fleet,
            &params.team,
            &mut params.fleet,
        )?;
        let filter = RolloutFilter::read(&params)?;
        if let Some(team) = &filter.team {
            caller.may(AccessVerb::View, Some(team))?;
        }
        let size = page::effective_page_size(params.page_size, page::PAGE, page::PAGE_MAX);
        let page = PageRequest::read(&("rollouts", &filter), &params.page_token, size)?;
        let look = self.read_ledger(&caller).await?;
        let api = self.clone();
        let listing = self.archive.read("list-rollouts", move |archive| {
            api.rollouts_of(archive, &look.view, &filter, &caller, &page)
                .map(|(rollouts, next)| v1::ListRolloutsResponse {
                    rollouts,
                    next_page_token: page.next(next),
                    seq: look.view.seq().as_u64(),
                })
        });
        Ok(Response::new(listing.await?))
    }

    type WatchRolloutStream = ResponseStream<v1::Rollout>;

    async fn watch_rollout(
        &self,
        request: tonic::Request<v1::WatchRolloutRequest>,
    ) -> Result<Response<ResponseStream<v1::Rollout>>, Status> {
        let caller = request_caller(&request)?;
        let v1::WatchRolloutRequest { rollout, after_seq } = request.into_inner();
        let id = parse_required_field("rollout", &rollout)?;
        self.rollout_record(id, &caller).await?;
        let api = self.clone();
        let whose = caller.clone();
        Ok(Response::new(self.stream_to(
            &whose,
            "watch-rollout",
            move |sender| async move {
                let mut changes = api.farm.changes();
                let mut sent = after_seq;
                // A resumed watch does not resend what the client has already seen.
                let mut waiting = None;
                loop {
                    changes.mark_unchanged();
                    let view = api.farm.view();
                    let record = api.archive.find_rollout(&view, id).await?;
                    let record = record.ok_or_else(|| status::not_found("rollout", id))?;
                    let mut rollout_message = api.rollout(&view, &record);
                    api.explain_refusal(
                        &view,
                        &caller,
                        &record.rollout,
                        rollout_message.waiting.as_mut(),
                    );
                    drop(view);
                    let is_ended = rollout_message.ended;
                    let before = waiting.replace(rollout_message.waiting.clone());
                    let other = before.is_some_and(|before| before != rollout_message.waiting);
                    if rollout_message.seq > sent || (rollout_message.seq == sent && other) {
                        sent = rollout_message.seq;
                        if sender.send(Ok(rollout_message)).await.is_err() {
                            return Ok(());
                        }
                    }
                    if is_ended {
                        return Ok(());
                    }
                    tokio::select! {
                        changed = changes.changed() => if changed.is_err() { return Ok(()) },
                        () = api.farm.clock().sleep(WAITING_LOOK) => {}
                    }
                }
            },
        )))
    }

    async fn begin_rollout(
        &self,
        request: tonic::Request<v1::BeginRolloutRequest>,
    ) -> Result<Response<v1::Fleet>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let id = request_id(&params.request_id)?;
        let name: FleetName = parse_required_field("fleet", &params.fleet)?;
        let view = self.farm.read().await?;
        let fleet = find_fleet(&view, &name, &caller)?;
        let (name, team) = (fleet.spec.name.clone(), Some(&fleet.spec.team));
        let version: Option<VersionRef> = match params.version.as_str() {
            "" => None,
            text => Some(
                crate::api::images::service::find_in(&view, team, text, &caller)?
                    .version
                    .clone(),
            ),
        };
        let command = rollout_control::begin_command(&view, fleet, version.clone(), &params)?;
        let write_result = self.write(&caller, id, command).await;
        let write_result = write_result.map_err(|refusal| match &version {
            Some(version) => rollout_control::prefer_revocation(&view, fleet, version, refusal),
            None => refusal,
        })?;
        if !matches!(
            write_result.answer,
            CommandReply::Rollout(_) | CommandReply::Done | CommandReply::Unchanged
        ) {
            return Err(request_id_reused());
        }
        let view = self.farm.read().await?;
        let fleet = find_fleet(&view, &name, &caller)?;
        Ok(Response::new(self.fleet(fleet)))
    }

    async fn abort_rollout(
        &self,
        request: tonic::Request<v1::AbortRolloutRequest>,
    ) -> Result<Response<v1::Rollout>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let id = request_id(&params.request_id)?;
        let rollout = parse_required_field("rollout", &params.rollout)?;
        let reason = validate_reason(params.reason)?.into();
        self.rollout_record(rollout, &caller).await?;
        let command = Command::AbortRollout {
            rollout,
            reason,
            errored: false,
        };
        self.write(&caller, id, command).await?;
        let record = self.rollout_record(rollout, &caller).await?;
        Ok(Response::new(self.rollout(&self.farm.view(), &record)))
    }

    async fn steer_rollout(
        &self,
        request: tonic::Request<v1::SteerRolloutRequest>,
    ) -> Result<Response<v1::Rollout>, Status> {
        let caller = request_caller(&request)?;
        let steered = self.control_rollout(&caller, request.into_inner()).await?;
        Ok(Response::new(steered))
    }

    async fn plan_rollout(
        &self,
        request: tonic::Request<v1::PlanRolloutRequest>,
    ) -> Result<Response<v1::RolloutPlan>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        if params.intends_start && !params.override_policy && !params.version.is_empty() {
            self.check_policy(&caller, &params).await?;
        }
        if let Some(leader) = self.leader_channel(&caller)? {
            let mut leader = FleetsClient::new(leader);
            return leader
                .plan_rollout(self.forwarded_request(params, &caller)?)
                .await;
        }
        Ok(Response::new(self.plan_on_leader(&caller, &params).await?))
    }

    async fn freeze(
        &self,
        request: tonic::Request<v1::FreezeRequest>,
    ) -> Result<Response<v1::FreezeResponse>, Status> {
        let caller = request_caller(&request)?;
        let frozen = self.freeze_fleets(&caller, request.into_inner()).await?;
        Ok(Response::new(frozen))
    }

    async fn reconcile(
        &self,
        request: tonic::Request<v1::ReconcileRequest>,
    ) -> Result<Response<v1::ReconcileResponse>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        if let Some(leader) = self.leader_channel(&caller)? {
            let request = self.forwarded_request(params, &caller)?;
            return FleetsClient::new(leader).reconcile(request).await;
        }
        Ok(Response::new(
            self.reconcile_on_leader(&caller, params).await?,
        ))
    }

    async fn restart_fleet(
        &self,
        request: tonic::Request<v1::RestartFleetRequest>,
    ) -> Result<Response<v1::Rollout>, Status> {
        let caller = request_caller(&request)?;
        let restart = self.begin_restart(&caller, request.into_inner()).await?;
        Ok(Response::new(restart))
    }

    async fn run_command(
        &self,
        request: tonic::Request<v1::RunCommandRequest>,
    ) -> Result<Response<v1::CommandExecution>, Status> {
        let caller = request_caller(&request)?;
        let started = self.start_command(&caller, request.into_inner()).await?;
        Ok(Response::new(started))
    }

    async fn list_commands(
        &self,
        request: tonic::Request<v1::ListCommandsRequest>,
    ) -> Result<Response<v1::ListCommandsResponse>, Status> {
        let caller = request_caller(&request)?;
        let response = self.commands_of(&caller, &request.into_inner()).await?;
        Ok(Response::new(response))
    }

    async fn cancel_command(
        &self,
        request: tonic::Request<v1::CancelCommandRequest>,
    ) -> Result<Response<v1::CommandExecution>, Status> {
        let caller = request_caller(&request)?;
        let stopped = self.stop_command(&caller, request.into_inner()).await?;
        Ok(Response::new(stopped))
    }

    type TailCommandLogStream = ResponseStream<v1::LogLines>;

    async fn tail_command_log(
        &self,
        request: tonic::Request<v1::TailCommandLogRequest>,
    ) -> Result<Response<ResponseStream<v1::LogLines>>, Status> {
        let caller = request_caller(&request)?;
        let lines = self.tail_command(&caller, request.into_inner()).await?;
        Ok(Response::new(lines))
    }
}

impl FleetsApi {
    /// Converts a fleet from this member's state. Instances are included only on the leader.
    pub(crate) fn fleet(&self, fleet: &FleetRecord) -> v1::Fleet {
        let name = &fleet.spec.name;
        let observation = self.live_state.observation(name);
        let view = self.farm.view();
        let status = self.status_reader(&view).fleet(fleet, observation.as_ref());
        let note = self.live_state.note(name);
        let mut message = convert::fleet_to_proto(&view, fleet, observation.as_ref(), note, status);
        message.scaling = super::scaling::of_fleet(fleet, self.live_state.scaling(name));
        if let Some(observation) = &observation {
            message.warnings = crate::api::examination::fleet_warnings(&view, fleet, observation);
        }
        message.rollback_warnings = crate::api::rollouts::releases::rollback_warnings(&view, fleet);
        // A farm-wide freeze also applies to the fleet.
        if message.frozen.is_none() {
            message.frozen = view.frozen(name).map(convert::stamp_to_proto);
        }
        if let Some(active) = &fleet.active {
            let view = self.farm.view();
            let rollout = view.rollouts().get(active);
            message.waiting = rollout.and_then(|rollout| self.waiting(&view, rollout));
        }
        message
    }

    pub(crate) async fn rollout_record(
        &self,
        id: RolloutId,
        caller: &ApiCaller,
    ) -> Result<RolloutRecord, Status> {
        let view = self.farm.read().await?;
        self.visible_rollout(&view, id, caller).await
    }

    /// One page of rollouts, and the position of the next one. Blocks.
    fn rollouts_of(
        &self,
        archive: &HistoryArchive,
        view: &FarmView,
        filter: &RolloutFilter,
        caller: &ApiCaller,
        page: &PageRequest<RolloutId>,
    ) -> Result<(Vec<v1::Rollout>, Option<RolloutId>), ArchiveError> {
        let open = view.rollouts().iter().rev();
        let open = open.filter(|(id, _)| page.last.is_none_or(|last| **id < last));
        let open =
            open.filter(|(_, open)| caller.can_view(&open.team) && filter.wants_rollout(open));
        let mut ids: BTreeSet<RolloutId> = open.map(|(id, _)| *id).take(page.size + 1).collect();
        let query = ArchiveQuery {
            by: filter.index_selector(),
            before: page.last.map(|id| id.0),
            since: filter.since,
            until: filter.until,
            limit: page.size + 1,
        };
        let keep = |id, summary: &RolloutSummary| {
            caller.can_view_record(view, &summary.team, id) && filter.wants_summary(summary)
        };
        let teams = caller.listed_teams(filter.team.as_ref());
        let archive_page = match filter.may_have_ended() {
            true => archive.list_by_id(&query, teams, keep)?,
            false => ArchivePage::default(),
        };
        ids.extend(archive_page.ids.into_iter().map(RolloutId));
        let stopped = archive_page.stopped.map(RolloutId);
        // The scan has not covered ids below that position.
        ids.retain(|id| stopped.is_none_or(|stopped| *id >= stopped));
        let mut rollouts = Vec::new();
        let mut last = None;
        for id in ids.iter().rev().take(page.size) {
            if let Some(record) = archive.find_rollout(view, *id)? {
                rollouts.push(self.rollout(view, &record));
            }
            last = Some(*id);
        }
        let next = if ids.len() > page.size { last } else { stopped };
        Ok((rollouts, next))
    }

    /// Watches locally while this member is the leader, and otherwise through the leader.
    async fn watch(
        &self,
        name: FleetName,
        caller: ApiCaller,
        sender: ResponseSender<v1::Fleet>,
    ) -> Result<(), Status> {
        let clock = self.farm.clock().clone();
        let mut lost_at = None;
        let mut sent = None;
        loop {
            let led = match self.leader_channel(&caller) {
                Ok(None) => self.watch_locally(&name, &sender, &mut sent).await,
                Ok(Some(leader)) => {
                    self.watch_via_leader(leader, &name, &caller, &sender, &mut sent)
                        .await
                }
                Err(status) => Err(status),
            };
            match led {
                Ok(WatchEnd::Over) => return Ok(()),
                // The leader changed after responding, so the timeout restarts.
                Ok(WatchEnd::Led) => lost_at = None,
                Err(status) if status.code() == Code::Unavailable && caller.hops == 0 => {
                    let now = clock.monotonic();
                    let since = *lost_at.get_or_insert(now);
                    if now.saturating_sub(since) >= LEADER_PATIENCE {
                        return Err(status);
                    }
                }
                Err(status) => return Err(status),
            }
            clock.sleep(LEADER_PAUSE).await;
        }
    }

    async fn watch_locally(
        &self,
        name: &FleetName,
        sender: &ResponseSender<v1::Fleet>,
        sent: &mut Option<v1::Fleet>,
    ) -> Result<WatchEnd, Status> {
        let mut changes = self.farm.changes();
        while self.farm.leading().is_some() {
            changes.mark_unchanged();
            let view = self.farm.view();
            let record = view.fleets().get(name);
            let record = record.ok_or_else(|| status::not_found("fleet", name))?;
            let fleet = self.fleet(record);
            if sent.as_ref() != Some(&fleet) {
                *sent = Some(fleet.clone());
                if sender.send(Ok(fleet)).await.is_err() {
                    return Ok(WatchEnd::Over);
                }
            }
            drop(view);
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return Ok(WatchEnd::Over) },
                () = self.farm.clock().sleep(OBSERVATION_LOOK) => {}
            }
        }
        Ok(WatchEnd::Led)
    }

    async fn watch_via_leader(
        &self,
        leader: tonic::transport::Channel,
        name: &FleetName,
        caller: &ApiCaller,
        sender: &ResponseSender<v1::Fleet>,
        sent: &mut Option<v1::Fleet>,
    ) -> Result<WatchEnd, Status> {
        let request = v1::GetFleetRequest {
            fleet: name.to_string(),
        };
        let answer = FleetsClient::new(leader)
            .watch_fleet(forwarded_request(request, caller)?)
            .await;
        let mut fleets = answer?.into_inner();
        let mut any = false;
        loop {
            match fleets.message().await {
                Ok(Some(fleet)) => {
                    any = true;
                    if sent.as_ref() == Some(&fleet) {
                        continue;
                    }
                    *sent = Some(fleet.clone());
                    if sender.send(Ok(fleet)).await.is_err() {
                        return Ok(WatchEnd::Over);
                    }
                }
                // The leader stepped down or stopped.
                Ok(None) => return Ok(WatchEnd::Led),
                Err(_) if any => return Ok(WatchEnd::Led),
                Err(status) => return Err(status),
            }
        }
    }
}

impl ApiCore {
    /// Finds a rollout that the caller may see.
    pub(crate) async fn visible_rollout(
        &self,
        view: &FarmView,
        id: RolloutId,
        caller: &ApiCaller,
    ) -> Result<RolloutRecord, Status> {
        let record = self.archive.find_rollout(view, id).await?;
        let record = record.filter(|record| {
            let team = &record.rollout.team;
            // The last rollout explains a fleet's state, also to a team that has received the fleet.
            let fleet = view.fleets().get(&record.rollout.fleet);
            let is_last = fleet.is_some_and(|fleet| {
                fleet.last.is_some_and(|(last, _)| last == id) && caller.can_view(&fleet.spec.team)
            });
            (caller.finds("rollout", id, team) && caller.can_view_record(view, team, id.0))
                || is_last
        });
        record.ok_or_else(|| status::not_found("rollout", id))
    }
}

/// How one segment of a watch ended.
enum WatchEnd {
    /// The client disconnected or the member is stopping.
    Over,
    /// The leader changed.
    Led,
}

pub(crate) fn find_fleet<'v>(
    view: &'v FarmView,
    name: &FleetName,
    caller: &ApiCaller,
) -> Result<&'v FleetRecord, Status> {
    let name = &caller.key_of(view, ScopedKind::Fleet, None, name)?;
    let fleet = view.fleets().get(name);
    let fleet = fleet.filter(|fleet| caller.finds("fleet", name, &fleet.spec.team));
    fleet.ok_or_else(|| {
        let visible_fleets = view.fleets().iter();
        let visible_fleets = visible_fleets.filter(|(_, fleet)| caller.can_view(&fleet.spec.team));
        let names = visible_fleets.map(|(name, _)| name.to_string());
        status::not_found_near("fleet", name.as_ref(), names)
    })
}
