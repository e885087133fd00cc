//! The API for starting, reading, watching and cancelling runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_artifacts::Digest;
use oast_ledger::schedule::stored_wait;
use oast_ledger::state::{Command, CommandRequest, RunPhase, RunRecord, ScopedKind};
use oast_model::ids::{RunId, Seq};
use oast_model::principal::AccessVerb;
use oast_model::task::{EndStatus, StepPhase, TaskKind, TaskPhase};
use oast_proto::v1;
use oast_proto::v1::runs_client::RunsClient;
use oast_proto::v1::runs_server::Runs;
use tonic::{Code, Response, Status, Streaming};

use super::logs::LogSource;
use crate::api::auth::{ApiCaller, CallTarget, request_caller};
use crate::api::convert::SchedulerContext;
use crate::api::filter::RunFilter;
use crate::api::page::PageRequest;
use crate::api::{ApiCore, ResponseStream, RunsApi, convert, page, status};
use crate::archive::{ArchiveError, ArchiveQuery, HistoryArchive, RunSummary};
use crate::ledger_client::{AppliedWrite, FarmView, ReadConsistency};
use crate::provenance;

/// How often the wait reason is checked, because it changes independently of the run.
const WAITING_LOOK: Duration = Duration::from_secs(1);
/// Maximum length of a cancellation reason in bytes.
const REASON_MAX: usize = 1024;
/// Longest request id in bytes.
const REQUEST_ID_MAX: usize = 128;

impl Runs for RunsApi {
    async fn submit_run(
        &self,
        request: tonic::Request<v1::SubmitRunRequest>,
    ) -> Result<Response<v1::Run>, Status> {
        let caller = request_caller(&request)?;
        let run = self.submit_one(&caller, request.into_inner()).await?;
        Ok(Response::new(run))
    }

    type SubmitRunsStream = ResponseStream<v1::SubmitRunsResponse>;

    async fn submit_runs(
        &self,
        request: tonic::Request<Streaming<v1::SubmitRunsRequest>>,
    ) -> Result<Response<ResponseStream<v1::SubmitRunsResponse>>, Status> {
        let caller = request_caller(&request)?;
        let answers = self.submit_stream(caller, request.into_inner());
        Ok(Response::new(answers))
    }

    async fn batch_submit_runs(
        &self,
        request: tonic::Request<v1::SubmitRunsRequest>,
    ) -> Result<Response<v1::SubmitRunsResponse>, Status> {
        let caller = request_caller(&request)?;
        let submissions = request.into_inner().submissions;
        let results = self.submit_batch(&caller, submissions).await?;
        Ok(Response::new(v1::SubmitRunsResponse { results }))
    }

    async fn get_run(
        &self,
        request: tonic::Request<v1::GetRunRequest>,
    ) -> Result<Response<v1::Run>, Status> {
        let caller = request_caller(&request)?;
        let id = parse_required_field("run", &request.get_ref().run)?;
        let look = self.read_ledger(&caller).await?;
        let record = self.visible_run(&look.view, id, &caller).await?;
        let mut run = if caller.patience != ReadConsistency::Linearizable {
            // Omit the tasks' wait reasons, which would need a request to the leader.
            self.run_to_proto(&look.view, &record)
        } else if record.run.phase() == RunPhase::RollingOut {
            // Only the leader knows that a rollout has stalled.
            self.run_from_leader(&look.view, &record, &caller).await?
        } else {
            self.with_leader_wait_reasons(&look.view, &record, &caller)
                .await?
        };
        run.warnings = match caller.patience == ReadConsistency::Linearizable {
            true => self.run_warnings(&look.view, &record.run, &caller).await,
            false => self.local_run_warnings(&look.view, &record.run),
        };
        run.inputs = record.run.inputs.clone().into_iter().collect();
        Ok(Response::new(run))
    }

    async fn read_bake_keys(
        &self,
        request: tonic::Request<v1::ReadBakeKeysRequest>,
    ) -> Result<Response<v1::BakeKeys>, Status> {
        let caller = request_caller(&request)?;
        let id = parse_required_field("run", &request.get_ref().run)?;
        let look = self.read_ledger(&caller).await?;
        let record = self.visible_run(&look.view, id, &caller).await?;
        let store = self.artifacts.clone();
        let keys = self.on_store("read-bake-keys", move || {
            bake_keys(&record, |layer| provenance::layer_key_parts(&store, layer))
        });
        Ok(Response::new(keys.await?))
    }

    async fn list_runs(
        &self,
        request: tonic::Request<v1::ListRunsRequest>,
    ) -> Result<Response<v1::ListRunsResponse>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let (view, response) = self.list_runs_locally(&caller, params.clone()).await?;
        let response = self.with_placement_waits(&view, response, params, &caller);
        Ok(Response::new(response.await))
    }

    async fn list_pipelines(
        &self,
        request: tonic::Request<v1::ListPipelinesRequest>,
    ) -> Result<Response<v1::ListPipelinesResponse>, Status> {
        let response = self
            .pipelines(request_caller(&request)?, request.get_ref())
            .await?;
        Ok(Response::new(response))
    }

    async fn permit_run(
        &self,
        request: tonic::Request<v1::PermitRunRequest>,
    ) -> Result<Response<v1::Run>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let id = request_id(&params.request_id)?;
        let run: RunId = parse_required_field("run", &params.run)?;
        let view = self.farm.read().await?;
        let run_record = self.visible_run(&view, run, &caller).await?.run;
        caller.may_on_record(&view, AccessVerb::Run, &run_record.team, run.0)?;
        if run_record.ended() {
            let reason = run_record
                .reason
                .map(|it| it.to_string())
                .unwrap_or_default();
            let message = format!("run {run} has already ended: {reason}");
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "WRONG_STATE",
                message,
            ));
        }
        if run_record.awaits_permission() {
            self.write(&caller, id, Command::PermitRun { run }).await?;
        }
        Ok(Response::new(self.run_now(run, &caller).await?))
    }

    async fn cancel_run(
        &self,
        request: tonic::Request<v1::CancelRunRequest>,
    ) -> Result<Response<v1::Run>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let id = request_id(&params.request_id)?;
        let run = parse_required_field("run", &params.run)?;
        let reason = validate_reason(params.reason)?;
        // Reveal its existence only to callers who may see it.
        self.run_record(run, &caller).await?;
        let command = Command::CancelRun { run, reason };
        match self.write(&caller, id, command).await {
            // The run has already ended. That is a success if it was cancelled.
            Err(status) if status.code() == Code::NotFound => {
                let (_, record) = self.run_record(run, &caller).await?;
                let phase = record.run.phase();
                if phase != RunPhase::Ended(EndStatus::Cancelled) {
                    let phase = convert::run_phase(phase);
                    let message = format!("run {run} has already ended: {phase}");
                    let code = Code::FailedPrecondition;
                    return Err(status::with_reason(code, "WRONG_STATE", message));
                }
            }
            Err(status) => return Err(status),
            Ok(_) => {}
        }
        let run = self.run_now(run, &caller).await?;
        if !run.ended {
            // The response cached under this request id belongs to the cancellation of another run.
            return Err(request_id_reused());
        }
        Ok(Response::new(run))
    }

    async fn retry_run(
        &self,
        request: tonic::Request<v1::RetryRunRequest>,
    ) -> Result<Response<v1::Run>, Status> {
        let caller = request_caller(&request)?;
        let run = self.retry(&caller, request.into_inner()).await?;
        Ok(Response::new(run))
    }

    type WatchRunStream = ResponseStream<v1::Run>;

    async fn watch_run(
        &self,
        request: tonic::Request<v1::WatchRunRequest>,
    ) -> Result<Response<ResponseStream<v1::Run>>, Status> {
        let caller = request_caller(&request)?;
        let v1::WatchRunRequest { run, after_seq } = request.into_inner();
        let id: RunId = parse_required_field("run", &run)?;
        // An error in the first read fails the call itself.
        self.run_record(id, &caller).await?;
        let caller = caller.without_deadline();
        let api = self.clone();
        let whose = caller.clone();
        Ok(Response::new(self.stream_to(
            &whose,
            "watch-run",
            move |sender| async move {
                if after_seq > 0 {
                    let view = api.farm.read().await?;
                    view.check_position(Seq::from_u64(after_seq))
                        .map_err(|foreign| status::foreign_position(&foreign))?;
                }
                let mut changes = api.farm.changes();
                let mut sent = after_seq;
                // A resumed watch does not resend what the client has already seen.
                let mut waiting = None;
                let mut warnings: Option<Vec<String>> = None;
                loop {
                    changes.mark_unchanged();
                    let (mut run_message, queued) = api.run_in_local_view(id, &caller).await?;
                    // Only once, because this loop turns with every command of the farm.
                    if warnings.is_none() && !run_message.pipeline.is_empty() {
                        let view = api.farm.view();
                        if let Some(run) = view.runs().get(&id) {
                            warnings = Some(api.run_warnings(&view, run, &caller).await);
                        }
                    }
                    if !run_message.ended {
                        run_message.warnings = warnings.clone().unwrap_or_default();
                    }
                    let why = match queued {
                        true => wait_reasons(&run_message),
                        false => String::new(),
                    };
                    let is_ended = run_message.ended;
                    let other = waiting
                        .replace(why.clone())
                        .is_some_and(|before| before != why);
                    if run_message.seq > sent || (run_message.seq == sent && other) {
                        sent = run_message.seq;
                        if sender.send(Ok(run_message)).await.is_err() {
                            return Ok(());
                        }
                    }
                    if is_ended {
                        return Ok(());
                    }
                    tokio::select! {
                        changed = changes.changed() => if changed.is_err() { return Ok(()) },
                        () = api.farm.clock().sleep(WAITING_LOOK), if queued => {}
                    }
                }
            },
        )))
    }

    type TailLogsStream = ResponseStream<v1::LogLines>;

    async fn tail_logs(
        &self,
        request: tonic::Request<v1::TailLogsRequest>,
    ) -> Result<Response<ResponseStream<v1::LogLines>>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let id: RunId = parse_required_field("run", &params.run)?;
        self.run_record(id, &caller).await?;
        let source = LogSource::Run(id, optional_name("task", &params.task)?);
        let tail = self
            .logs
            .tail(&caller, source, &params.after, params.follow)?;
        Ok(Response::new(tail))
    }

    async fn upload_tree(
        &self,
        request: tonic::Request<Streaming<v1::UploadTreeRequest>>,
    ) -> Result<Response<v1::UploadTreeResponse>, Status> {
        let caller = request_caller(&request)?;
        caller.may_somewhere(AccessVerb::Run)?;
        tokio::select! {
            stored = self.store_upload(&caller, request.into_inner()) => stored.map(Response::new),
            status = self.until_refused(&caller) => Err(status),
        }
    }

    type OpenShellStream = ResponseStream<v1::ShellOutput>;

    async fn open_shell(
        &self,
        request: tonic::Request<Streaming<v1::ShellInput>>,
    ) -> Result<Response<ResponseStream<v1::ShellOutput>>, Status> {
        let caller = request_caller(&request)?.without_deadline();
        let shell = self.shell(caller, request.into_inner());
        shell.await.map(Response::new)
    }
}

impl ApiCore {
    /// Proposes a command for a caller, within the call's deadline. Errors include the request id.
    pub(crate) async fn write(
        &self,
        caller: &ApiCaller,
        request_id: Option<String>,
        command: Command,
    ) -> Result<AppliedWrite, Status> {
        let request = CommandRequest {
            principal: caller.principal.clone(),
            request_id,
            command,
        };
        let write_result = self.farm.write_by(&request, caller.deadline).await;
        if write_result.is_err()
            && let Some((object, team)) = self.farm.view().object_of(&request.command)
        {
            *caller.target() = Some(CallTarget { object, team });
        }
        write_result.map_err(|err| match request.request_id {
            Some(id) => status::with_request_info(err.into(), &id, self.farm.handle().member()),
            None => err.into(),
        })
    }

    /// Finds a run that the caller may see.
    pub(crate) async fn visible_run(
        &self,
        view: &FarmView,
        id: RunId,
        caller: &ApiCaller,
    ) -> Result<RunRecord, Status> {
        let record = self.archive.find_run(view, id).await?;
        let record = record.filter(|record| {
            let team = &record.run.team;
            caller.finds("run", id, team) && caller.can_view_record(view, team, id.0)
        });
        record.ok_or_else(|| status::not_found("run", id))
    }

    /// Converts the run, with its rollouts' wait reasons.
    pub(crate) fn with_waits(
        &self,
        view: &FarmView,
        record: &RunRecord,
        scheduler: Option<&SchedulerContext<'_>>,
    ) -> v1::Run {
        let mut run_message = convert::run_to_proto(record, scheduler);
        if record.run.phase() == RunPhase::RollingOut {
            run_message.waiting = self.rollouts_wait(view, &record.run);
            run_message.status = Some(convert::status_to_proto(
                self.status_reader(view).run(&record.run),
            ));
        }
        run_message
    }
}

impl RunsApi {
    /// A list of runs without the wait reasons that only the leader knows, and the view that it shows.
    pub(crate) async fn list_runs_locally(
        &self,
        caller: &ApiCaller,
        mut request: v1::ListRunsRequest,
    ) -> Result<(FarmView, v1::ListRunsResponse), Status> {
        self.follow_rename(caller, &mut request.team);
        let (kind, name) = (ScopedKind::Repository, &mut request.repository);
        caller.resolve_filter(&self.farm.view(), kind, &request.team, name)?;
        let filter = RunFilter::read(&request)?;
        if let Some(team) = &filter.team {
            caller.may(AccessVerb::View, Some(team))?;
        }
        let size = page::effective_page_size(request.page_size, page::PAGE, page::PAGE_MAX);
        let page = PageRequest::read(&("runs", &filter), &request.page_token, size)?;
        let look = self.read_ledger(caller).await?;
        let mut warnings = Vec::new();
        // A deleted team's runs stay in the history.
        if let Some(team) = &filter.team
            && !look.view.teams().contains(team)
            && !look.view.finished().contains(team)
        {
            warnings.push(format!("there is no team `{team}`; check the team filter"));
        }
        let (api, view, reader) = (self.clone(), look.view.clone(), caller.clone());
        let listing = self.archive.read("list-runs", move |archive| {
            api.runs_of(archive, &look.view, &filter, &reader, &page)
                .map(|(runs, next)| v1::ListRunsResponse {
                    runs,
                    next_page_token: page.next(next),
                    seq: look.view.seq().as_u64(),
                    warnings,
                })
        });
        Ok((view, listing.await?))
    }

    /// One page of runs, and the position of the next one. Blocks.
    fn runs_of(
        &self,
        archive: &HistoryArchive,
        view: &FarmView,
        filter: &RunFilter,
        caller: &ApiCaller,
        page: &PageRequest<RunId>,
    ) -> Result<(Vec<v1::Run>, Option<RunId>), ArchiveError> {
        let open = view.runs().iter().rev();
        let open = open.filter(|(id, _)| page.last.is_none_or(|last| **id < last));
        // Start times never decrease as ids increase.
        let open = open.take_while(|(_, run)| filter.since.is_none_or(|t| run.started_at >= t));
        let open = open.filter(|(_, run)| caller.can_view(&run.team) && filter.wants_run(run));
        // Fetch one extra item to find out whether there is a next page.
        let mut ids: BTreeSet<RunId> = open.map(|(id, _)| *id).take(page.size + 1).collect();
        let mut stopped = None;
        if filter.may_have_ended() {
            let query = ArchiveQuery {
                by: filter.index_selector(),
                before: page.last.map(|id| id.0),
                since: filter.since,
                until: filter.until,
                limit: page.size + 1,
            };
            let archive_page = archive.list_by_id(
                &query,
                caller.listed_teams(filter.team.as_ref()),
                |id: Seq, run: &RunSummary| {
                    caller.can_view_record(view, &run.team, id) && filter.wants_summary(run)
                },
            )?;
            ids.extend(archive_page.ids.into_iter().map(RunId));
            stopped = archive_page.stopped.map(RunId);
            // The scan has not covered ids below that position.
            ids.retain(|id| stopped.is_none_or(|stopped| *id >= stopped));
        }
        let mut runs = Vec::new();
        let mut last = None;
        for id in ids.iter().rev().take(page.size) {
            if let Some(mut record) = archive.find_run(view, *id)? {
                let tasks = std::mem::take(&mut record.tasks);
                let mut run = self.with_waits(view, &record, None);
                if run.waiting.is_empty() {
                    let now = self.farm.clock().wall();
                    let wait = tasks.iter().find_map(|task| stored_wait(view, task, now));
                    run.waiting = wait.map(|wait| wait.to_string()).unwrap_or_default();
                }
                runs.push(run);
            }
            last = Some(*id);
        }
        let next = if ids.len() > page.size { last } else { stopped };
        Ok((runs, next))
    }

    /// The latest state of a run that the caller may see.
    async fn run_record(
        &self,
        id: RunId,
        caller: &ApiCaller,
    ) -> Result<(FarmView, RunRecord), Status> {
        let view = self.farm.read().await?;
        let record = self.visible_run(&view, id, caller).await?;
        Ok((view, record))
    }

    /// The run as a response, with its tasks' wait reasons.
    async fn run_now(&self, id: RunId, caller: &ApiCaller) -> Result<v1::Run, Status> {
        let (view, record) = self.run_record(id, caller).await?;
        self.with_leader_wait_reasons(&view, &record, caller).await
    }

    /// The run in this member's newest view, and whether any of its tasks or rollouts may be
    /// waiting.
    async fn run_in_local_view(
        &self,
        id: RunId,
        caller: &ApiCaller,
    ) -> Result<(v1::Run, bool), Status> {
        let view = self.farm.view();
        let record = self.archive.find_run(&view, id).await?;
        let record = record.ok_or_else(|| status::not_found("run", id))?;
        let queued = has_waiting_task(&record) || record.run.phase() == RunPhase::RollingOut;
        Ok((
            self.with_leader_wait_reasons(&view, &record, caller)
                .await?,
            queued,
        ))
    }

    /// Converts the run, with its tasks' wait reasons if this member is the leader.
    fn run_to_proto(&self, view: &FarmView, record: &RunRecord) -> v1::Run {
        if !has_waiting_task(record) || self.farm.leading().is_none() {
            return self.with_waits(view, record, None);
        }
        let sessions = self.live_state.sessions();
        let scheduler = SchedulerContext {
            ledger: view,
            sessions: &sessions,
            rules: self.live_state.rules(),
            now: self.farm.clock().wall(),
        };
        self.with_waits(view, record, Some(&scheduler))
    }

    /// Only the leader knows why a task waits.
    async fn with_leader_wait_reasons(
        &self,
        view: &FarmView,
        record: &RunRecord,
        caller: &ApiCaller,
    ) -> Result<v1::Run, Status> {
        if !has_waiting_task(record) {
            return Ok(self.with_waits(view, record, None));
        }
        self.run_from_leader(view, record, caller).await
    }

    /// The run as the leader sees it, or as this member does if there is no leader.
    async fn run_from_leader(
        &self,
        view: &FarmView,
        record: &RunRecord,
        caller: &ApiCaller,
    ) -> Result<v1::Run, Status> {
        match self.leader_channel(caller) {
            Ok(None) => Ok(self.run_to_proto(view, record)),
            Ok(Some(leader)) => {
                let request = v1::GetRunRequest {
                    run: record.run.id.to_string(),
                };
                let mut leader = RunsClient::new(leader);
                match leader
                    .get_run(self.forwarded_request(request, caller)?)
                    .await
                {
                    Ok(answer) => Ok(answer.into_inner()),
                    Err(_) => Ok(self.with_waits(view, record, None)),
                }
            }
            Err(_) => Ok(self.with_waits(view, record, None)),
        }
    }
}

fn has_waiting_task(record: &RunRecord) -> bool {
    let ready = |phase: &TaskPhase| matches!(phase, TaskPhase::Ready { .. });
    record.tasks.iter().any(|task| ready(&task.phase))
}

/// The run's wait reasons. Includes only text that is stable while nothing changes.
fn wait_reasons(run: &v1::Run) -> String {
    let waiting = run.tasks.iter().map(|task| task.waiting.as_str());
    let waiting = waiting.chain([run.waiting.as_str()]);
    waiting.collect::<Vec<_>>().join("\n")
}

/// The error for a ledger reply that does not match the command, which means that the request id
/// was reused.
pub(crate) fn request_id_reused() -> Status {
    let message = "this request ID was already used for a different request: use a new ID";
    status::with_reason(Code::FailedPrecondition, "REQUEST_ID_REUSED", message)
}

/// Parses a required field.
pub(crate) fn parse_required_field<T>(field: &str, text: &str) -> Result<T, Status>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
{
    let value = text
        .parse()
        .map_err(|why: T::Err| status::invalid_field(field, why.to_string()))?;
    if matches!(field, "run" | "rollout" | "fleet") {
        oast_daemon::panic::name_object(field, text);
    }
    Ok(value)
}

/// Parses an optional field.
pub(crate) fn optional_name<T>(field: &str, text: &str) -> Result<Option<T>, Status>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
{
    match text {
        "" => Ok(None),
        text => parse_required_field(field, text).map(Some),
    }
}

/// The request id, if the caller sent one.
pub(crate) fn request_id(text: &str) -> Result<Option<String>, Status> {
    if text.len() > REQUEST_ID_MAX || text.chars().any(char::is_control) {
        let message = format!(
            "a request ID can be at most {REQUEST_ID_MAX} bytes long and must not contain control \
             characters"
        );
        return Err(status::invalid_field("request_id", message));
    }
    Ok(Some(text.to_owned()).filter(|text| !text.is_empty()))
}

/// Validates a user-supplied reason. Its length is limited because it is stored in the replicated
/// state.
pub(crate) fn validate_reason(text: String) -> Result<String, Status> {
    if text.len() > REASON_MAX {
        let message = format!("a reason can be at most {REASON_MAX} bytes long");
        return Err(status::invalid_field("reason", message));
    }
    Ok(text)
}

/// The key parts of a run's finished steps, which `parts_of` gives for the address of a layer.
pub(crate) fn bake_keys(
    record: &RunRecord,
    parts_of: impl Fn(Digest) -> BTreeMap<String, String>,
) -> v1::BakeKeys {
    let bake = record.tasks.iter().find(|task| task.kind == TaskKind::Bake);
    let steps = bake.map(|task| task.steps.as_slice()).unwrap_or_default();
    // The record of a shared base's layer describes its owner's last step.
    let shared = steps.iter().filter(|step| record.run.is_shared_base(step));
    let shared: Vec<_> = shared
        .filter_map(|step| match &step.phase {
            StepPhase::Done { layer, .. } => Some(layer.manifest),
            _ => None,
        })
        .collect();
    let keyed = steps.iter().map(|step| {
        let mut keyed = v1::KeyedStep {
            title: step.title.clone(),
            stage: step.stage.clone().unwrap_or_default(),
            ..v1::KeyedStep::default()
        };
        if let Some(task) = bake {
            convert::step_phase(&step.phase, task).clone_into(&mut keyed.phase);
        }
        if let StepPhase::Done { layer, cached, .. } = &step.phase {
            keyed.cached = *cached;
            keyed.key = layer.key.to_string();
            keyed.worker = layer.worker.to_string();
            keyed.made_at_ms = layer.made_at.as_millis();
            // If the record is missing, the step is still listed, without key parts.
            if !shared.contains(&layer.manifest) {
                keyed.parts = parts_of(layer.manifest).into_iter().collect();
            }
        }
        keyed
    });
    v1::BakeKeys {
        run: record.run.id.to_string(),
        no_cache: record.run.no_cache,
        steps: keyed.collect(),
    }
}
