//! Submitting runs: one, a batch, or a stream of them.
//!
//! ```text
//! stream -> read available requests -> validate -> one flush -> the log
//!   ^ only while there is capacity                                 |
//!   '------------ responses in order of completion <---------------'
//! ```
//!
//! The caller's token is checked for each message. The team is checked for each submission, here
//! and again in the ledger. An invalid submission gets its own error and does not affect others.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use oast_ledger::state::{
    BRANCH_BYTES_MAX, Command, CommandReply, CommandRequest, Ledger, RetryProblem, RetryRun,
    ScopedKind, SubmitRun,
};
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::ids::RunId;
use oast_model::names::RepositoryName;
use oast_model::pipeline::rules::TextRule;
use oast_model::principal::AccessVerb;
use oast_model::priority::Priority;
use oast_model::reason::{ReasonCode, released};
use oast_model::task::RunOrigin;
use oast_model::trace::TraceSpan;
use oast_proto::{fault, v1};
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt as _;

use super::run_origin;
use super::service::{optional_name, parse_required_field, request_id, request_id_reused};
use crate::api::auth::ApiCaller;
use crate::api::{ResponseSender, ResponseStream, RunsApi, convert, status};
use crate::leader::reservations::SlotReservation;
use crate::ledger_client::pipelined::PipelinedWrites;
use crate::ledger_client::{AppliedWrite, WriteError};

/// The default pipeline file.
const PIPELINE_PATH: &str = "oast.yaml";
/// Maximum submissions per message.
const SUBMISSIONS_MAX: usize = 1000;
/// Maximum number of pending submissions per stream.
const WINDOW: usize = 4096;
/// Maximum total size of a stream's pending submissions.
const WINDOW_BYTES: usize = 8 << 20;
/// After reading this many submissions, propose them before reading more.
const READ_MAX: usize = 512;
/// Upper bound on a stream's pending submissions: the window plus one round of reading.
const UNDECIDED_MAX: usize = WINDOW + READ_MAX + SUBMISSIONS_MAX;
/// Maximum results per message.
const RESULTS_MAX: usize = 512;
/// Maximum number of trees cached as present in the store.
const TREES_MAX: usize = 1024;
/// The lifetime of that cache. No stored object is deleted sooner.
const TREES_AGE: Duration = Duration::from_secs(60);
/// Maximum inputs per run.
const INPUTS_MAX: usize = 256;
/// Maximum size of a run's input names and values, which are kept in the replicated state.
const INPUTS_BYTES: usize = 64 << 10;
/// Longest commit id: SHA-256 in hex.
const COMMIT_MAX: usize = 64;

/// Trees recently found in the store, cached to avoid a disk access for each submission.
#[derive(Debug, Default)]
pub(crate) struct RecentTrees(Mutex<KnownTrees>);

#[derive(Debug, Default)]
struct KnownTrees {
    /// Each tree with the cache owner of the team that it was checked for.
    trees: BTreeSet<(Digest, Option<String>)>,
    /// When the first of them was looked up.
    since: Duration,
}

impl RecentTrees {
    /// Whether the store has a tree and, if a team is given, it was uploaded for that team.
    async fn has(&self, api: &RunsApi, tree: Digest, team: Option<&str>) -> Result<bool, Status> {
        let entry = (tree, team.map(str::to_owned));
        let now = api.farm.clock().monotonic();
        {
            let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if now.saturating_sub(cache.since) > TREES_AGE || cache.trees.len() >= TREES_MAX {
                cache.trees.clear();
                cache.since = now;
            }
            if cache.trees.contains(&entry) {
                return Ok(true);
            }
        }
        let (store, team) = (api.artifacts.clone(), entry.1.clone());
        let find = move || match (store.try_has(tree)?, team) {
            (true, Some(team)) => store.try_is_uploaded_for(tree, &team),
            (has, _) => Ok(has),
        };
        // Boxed because few submissions take this path.
        let has = Box::pin(api.on_store("find-tree", find)).await?;
        let has = has.map_err(|err| status::internal_error(&err))?;
        if has {
            let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            cache.trees.insert(entry);
        }
        Ok(has)
    }
}

/// Identifies a submission by its index in the request and its request id.
type SubmissionTag = (usize, String);

impl RunsApi {
    /// Handles a single submission.
    pub(super) async fn submit_one(
        &self,
        caller: &ApiCaller,
        request: v1::SubmitRunRequest,
    ) -> Result<v1::Run, Status> {
        let id = request_id(&request.request_id)?;
        let submit = self.validate_submission(caller, request, false).await?;
        let offer = self.live_state.offer();
        let command = match &offer {
            Some(offer) => offer.command(submit),
            None => Command::SubmitRun(submit),
        };
        self.start_run(caller, id, command, offer).await
    }

    /// Starts a new run from a finished one. History is local to this member, so the command
    /// carries the reused data.
    pub(crate) async fn retry(
        &self,
        caller: &ApiCaller,
        request: v1::RetryRunRequest,
    ) -> Result<v1::Run, Status> {
        let id = request_id(&request.request_id)?;
        let run: RunId = parse_required_field("run", &request.run)?;
        let view = self.farm.read().await?;
        let record = self.visible_run(&view, run, caller).await?;
        caller.may_on_record(&view, AccessVerb::Run, &record.run.team, run.0)?;
        let published = record.run.version();
        let published = published.and_then(|version| view.versions().get(version));
        let is_revoked = published.is_some_and(|version| version.revoked.is_some());
        let from = Some(request.from_step.as_str()).filter(|from| !from.is_empty());
        let retry = RetryRun::of(&record, from).map_err(|problem| match problem {
            RetryProblem::NoSteps { .. } | RetryProblem::NoSuchStep { .. } => {
                status::invalid_field("from_step", problem.to_string())
            }
            RetryProblem::Published { .. } if is_revoked => {
                let message = format!(
                    "the version that run {run} published is revoked and cannot be rolled out: start a new run"
                );
                status::with_reason(Code::FailedPrecondition, "WRONG_STATE", message)
            }
            RetryProblem::Published { run } => {
                status::coded_refusal("WRONG_STATE", &ReasonCode::AlreadyPublished { run }.into())
            }
            RetryProblem::Open { .. } => {
                status::with_reason(Code::FailedPrecondition, "WRONG_STATE", problem.to_string())
            }
        })?;
        let command = Command::RetryRun(Box::new(retry));
        self.start_run(caller, id, command, None).await
    }

    /// Writes a command that starts a run, on a reserved slot if there is one, and returns the run.
    async fn start_run(
        &self,
        caller: &ApiCaller,
        id: Option<String>,
        command: Command,
        offer: Option<SlotReservation>,
    ) -> Result<v1::Run, Status> {
        let write_result = self.write(caller, id, command).await?;
        let CommandReply::Run(run) = write_result.answer else {
            return Err(request_id_reused());
        };
        let view = self.farm.wait_for_applied(write_result.seq).await?;
        // Skip the tasks' wait reasons: computing them scans every worker, and the run has only
        // just started.
        if let Some(open) = view.runs().get(&run) {
            let tasks = open.tasks.iter().filter_map(|task| view.tasks().get(task));
            // Use the reservation only for a new run, not for one that the same request created
            // earlier.
            let new = offer.filter(|_| run.0 == write_result.seq);
            if let (Some(offer), Some(first)) = (new, tasks.clone().next()) {
                offer.count_if_used(first);
            }
            return Ok(convert::run_with(open, tasks, None));
        }
        // The stored reply to this request id may name a run of a deleted team.
        let record = self.visible_run(&view, run, caller).await?;
        Ok(convert::run_to_proto(&record, None))
    }

    /// Handles a batch of submissions. The results are in the same order.
    pub(super) async fn submit_batch(
        &self,
        caller: &ApiCaller,
        submissions: Vec<v1::SubmitRunRequest>,
    ) -> Result<Vec<v1::Submitted>, Status> {
        check_batch_size(submissions.len())?;
        let mut results = vec![v1::Submitted::default(); submissions.len()];
        let mut submissions_queue = SubmissionQueue::new(self, caller, submissions.len().max(1));
        for (place, result) in submissions_queue.enqueue(submissions).await {
            results[place] = result;
        }
        submissions_queue.writes.flush();
        while !submissions_queue.writes.is_empty() {
            for ((place, id), outcome) in submissions_queue.writes.next().await {
                results[place] = submission_to_proto(id, outcome);
            }
        }
        Ok(results)
    }

    /// Handles a stream of submissions.
    pub(super) fn submit_stream(
        &self,
        caller: ApiCaller,
        messages: Streaming<v1::SubmitRunsRequest>,
    ) -> ResponseStream<v1::SubmitRunsResponse> {
        let api = self.clone();
        self.stream_to(&caller.clone(), "submit-runs", move |sender| async move {
            api.submissions(&caller, messages, &sender).await
        })
    }

    async fn submissions(
        &self,
        caller: &ApiCaller,
        mut messages: Streaming<v1::SubmitRunsRequest>,
        sender: &ResponseSender<v1::SubmitRunsResponse>,
    ) -> Result<(), Status> {
        let mut submissions_queue = SubmissionQueue::new(self, caller, UNDECIDED_MAX);
        let mut open = true;
        while open || !submissions_queue.writes.is_empty() {
            let mut results = Vec::new();
            let room = submissions_queue.writes.len() < WINDOW
                && submissions_queue.writes.bytes() < WINDOW_BYTES
                && !submissions_queue.writes.is_backing_off();
            tokio::select! {
                // Handle results first: they free up the window, and their number is finite.
                biased;
                done = submissions_queue.writes.next(), if !submissions_queue.writes.is_empty() => {
                    results.extend(done.into_iter().map(|((_, id), outcome)| submission_to_proto(id, outcome)));
                }
                message = messages.message(), if open && room => {
                    let Some(message) = message? else {
                        open = false;
                        continue;
                    };
                    check_batch_size(message.submissions.len())?;
                    let mut batch = message.submissions;
                    // Messages that have already arrived share one log entry.
                    while open && batch.len() < READ_MAX {
                        match messages.message().now_or_never() {
                            Some(message) => match message? {
                                Some(message) => {
                                    check_batch_size(message.submissions.len())?;
                                    batch.extend(message.submissions);
                                }
                                None => open = false,
                            },
                            None => break,
                        }
                    }
                    self.recheck(caller)?;
                    results.extend(submissions_queue.enqueue(batch).await.into_iter().map(|(_, result)| result));
                    submissions_queue.writes.flush();
                }
            }
            while !results.is_empty() {
                let rest = results.split_off(results.len().min(RESULTS_MAX));
                let message = v1::SubmitRunsResponse { results };
                if sender.send(Ok(message)).await.is_err() {
                    return Ok(());
                }
                results = rest;
            }
        }
        Ok(())
    }

    /// Validates a submission and builds the ledger command.
    async fn validate_submission(
        &self,
        caller: &ApiCaller,
        request: v1::SubmitRunRequest,
        fresh: bool,
    ) -> Result<SubmitRun, Status> {
        let mut submit = self.resolve_submission(caller, request, fresh).await?;
        if submit.origin.tag().is_some() {
            // Boxed because few submissions take this path.
            Box::pin(self.resolve_tag(&mut submit)).await?;
        }
        if let RunOrigin::Upload { tree, .. } = submit.origin {
            // Members below cluster version 3 do not record the team of an upload.
            let is_limited = self.farm.view().has(Feature::TeamBoundaries)
                && !caller.principal.grants().any(|(_, team)| team.is_none());
            let owner = is_limited.then(|| self.farm.view().cache_owner(&submit.team));
            if !self.trees.has(self, tree, owner.as_deref()).await? {
                return Err(status::not_found("uploaded tree", tree));
            }
        }
        Ok(submit)
    }

    /// Checks a submission against the ledger. The local state is used unless it rejects the
    /// submission or may be stale in a relevant way.
    async fn resolve_submission(
        &self,
        caller: &ApiCaller,
        request: v1::SubmitRunRequest,
        fresh: bool,
    ) -> Result<SubmitRun, Status> {
        let moves = request.tree.is_empty() && !request.repository.is_empty();
        if fresh || !moves {
            let result = self.submission(&self.farm.view(), caller, &request);
            match result {
                Err(status) if !fresh && status.code() == Code::NotFound => {}
                result => return result,
            }
        }
        // Boxed because few submissions take this path.
        let view = Box::pin(self.farm.read()).await?;
        self.submission(&view, caller, &request)
    }

    fn submission(
        &self,
        view: &Ledger,
        caller: &ApiCaller,
        request: &v1::SubmitRunRequest,
    ) -> Result<SubmitRun, Status> {
        let path = match request.path.as_str() {
            "" => None,
            path => {
                TextRule::Source
                    .validate(path)
                    .map_err(|why| status::invalid_field("path", why))?;
                Some(path.to_owned())
            }
        };
        let repository = optional_name::<RepositoryName>("repository", &request.repository)?;
        let team = self.optional_team(caller, &request.team)?;
        let key_of = |name| caller.key_of(view, ScopedKind::Repository, team.as_ref(), &name);
        let repository = repository.map(key_of).transpose()?;
        let record = match &repository {
            None => None,
            Some(name) => {
                let record = view.repositories().get(name);
                let record =
                    record.filter(|record| caller.finds("repository", name, &record.spec.team));
                Some(record.ok_or_else(|| status::not_found("repository", name))?)
            }
        };
        let own = caller.principal.own_team().cloned();
        let team = team
            .or_else(|| record.map(|record| record.spec.team.clone()))
            .or(own)
            .ok_or_else(|| status::invalid_field("team", "specify the team for this run"))?;
        caller.may(AccessVerb::Run, Some(&team))?;
        if !view.teams().contains(&team) {
            return Err(status::not_found("team", team));
        }
        if let Some(record) = record.filter(|record| record.spec.team != team) {
            let message = format!(
                "repository `{}` belongs to team `{}`",
                record.spec.name, record.spec.team
            );
            return Err(status::invalid_field("team", message));
        }
        if let Some(record) = record
            && view.is_foreign(&team, &record.spec.url)
        {
            let message = format!("`{}` belongs to another team", record.spec.url);
            return Err(status::with_reason(
                Code::PermissionDenied,
                "DENIED",
                message,
            ));
        }
        check_submission_size(request)?;
        let origin = match (request.tree.as_str(), record) {
            ("", Some(record)) => {
                run_origin::parse_run_origin(view, &record.spec, &request.branch)?
            }
            ("", None) => {
                let message = "specify what to run: a repository and branch, or an uploaded tree";
                return Err(status::invalid_field("repository", message));
            }
            (tree, _) => {
                let tree: Digest = parse_required_field("tree", tree)?;
                RunOrigin::Upload {
                    tree,
                    commit: Some(request.commit.clone()).filter(|commit| !commit.is_empty()),
                    dirty: request.dirty,
                }
            }
        };
        let own = record.filter(|_| request.tree.is_empty());
        let own = own.map_or(PIPELINE_PATH, |record| record.spec.path.as_str());
        let priority = optional_name::<Priority>("priority", &request.priority)?;
        let inputs = request.inputs.iter();
        Ok(SubmitRun {
            team,
            repository,
            origin,
            path: path.unwrap_or_else(|| own.to_owned()),
            cause: released::manual_run_cause(&caller.principal.name),
            inputs: inputs.map(|(k, v)| (k.clone(), v.clone())).collect(),
            priority,
            no_cache: request.no_cache,
            trace: optional_name::<TraceSpan>("trace_parent", &request.trace_parent)?,
        })
    }
}

/// Validates one caller's submissions and tracks those in flight.
struct SubmissionQueue<'a> {
    api: &'a RunsApi,
    caller: &'a ApiCaller,
    writes: PipelinedWrites<SubmissionTag>,
}

impl<'a> SubmissionQueue<'a> {
    fn new(api: &'a RunsApi, caller: &'a ApiCaller, most: usize) -> SubmissionQueue<'a> {
        SubmissionQueue {
            api,
            caller,
            writes: PipelinedWrites::new(api.farm.clone(), most),
        }
    }

    /// Queues the valid submissions. Returns the errors for the invalid ones immediately, by index.
    async fn enqueue(&mut self, batch: Vec<v1::SubmitRunRequest>) -> Vec<(usize, v1::Submitted)> {
        let moves = |params: &v1::SubmitRunRequest| params.tree.is_empty();
        // One linearizable read covers all branches in the batch.
        let fresh = match batch.iter().any(moves) {
            true => self.api.farm.read().await.map(drop),
            false => Ok(()),
        };
        let mut wrong = Vec::new();
        for (place, params) in batch.into_iter().enumerate() {
            let id = params.request_id.clone();
            let checked = match fresh {
                Err(err) if moves(&params) => Err(err.into()),
                _ => self.prepare_one(params).await,
            };
            match checked {
                Ok(request) => self.writes.push((place, id), &request),
                Err(status) => {
                    self.api
                        .audit_denial(self.caller, "submitted a run", &status);
                    wrong.push((place, rejected_submission(id, &status)));
                }
            }
        }
        wrong
    }

    /// Prepares one submission, reading the state again if the local one is not fresh enough for
    /// it.
    async fn prepare_one(
        &mut self,
        request: v1::SubmitRunRequest,
    ) -> Result<CommandRequest, Status> {
        // Each submission has its own object.
        self.caller.target().take();
        let fresh = request.tree.is_empty();
        let id = request_id(&request.request_id)?;
        if id.is_none() {
            let message = "each submission in a batch must have a unique ID";
            return Err(status::invalid_field("request_id", message));
        }
        let submit = self
            .api
            .validate_submission(self.caller, request, fresh)
            .await?;
        Ok(CommandRequest {
            principal: self.caller.principal.clone(),
            request_id: id,
            command: Command::SubmitRun(submit),
        })
    }
}

fn submission_to_proto(
    request_id: String,
    outcome: Result<AppliedWrite, WriteError>,
) -> v1::Submitted {
    match outcome {
        Ok(AppliedWrite {
            seq,
            answer: CommandReply::Run(run),
        }) => v1::Submitted {
            request_id,
            run: run.to_string(),
            seq: seq.as_u64(),
            error: None,
        },
        Ok(_) => rejected_submission(request_id, &request_id_reused()),
        Err(err) => rejected_submission(request_id, &err.into()),
    }
}

fn rejected_submission(request_id: String, status: &Status) -> v1::Submitted {
    let field = status.get_details_bad_request().and_then(|bad| {
        let first = bad.field_violations.into_iter().next()?;
        Some(first.field)
    });
    let after = fault::retry_after(status).unwrap_or_default();
    v1::Submitted {
        request_id,
        error: Some(v1::SubmitError {
            code: status.code().into(),
            reason: fault::stable_reason(status).unwrap_or_default(),
            message: status.message().to_owned(),
            field: field.unwrap_or_default(),
            retry_after_ms: u32::try_from(after.as_millis()).unwrap_or(u32::MAX),
        }),
        ..v1::Submitted::default()
    }
}

fn check_batch_size(count: usize) -> Result<(), Status> {
    if count > SUBMISSIONS_MAX {
        let message =
            format!("at most {SUBMISSIONS_MAX} submissions are allowed at once, found {count}");
        return Err(status::invalid_field("submissions", message));
    }
    Ok(())
}

fn check_submission_size(request: &v1::SubmitRunRequest) -> Result<(), Status> {
    if request.branch.len() > BRANCH_BYTES_MAX || request.branch.chars().any(char::is_control) {
        let message = format!(
            "a branch name can be at most {BRANCH_BYTES_MAX} bytes long and must be printable"
        );
        return Err(status::invalid_field("branch", message));
    }
    let hex = request.commit.bytes().all(|b| b.is_ascii_hexdigit());
    if request.commit.len() > COMMIT_MAX || !hex {
        let message = format!("a commit ID can have at most {COMMIT_MAX} hex digits");
        return Err(status::invalid_field("commit", message));
    }
    let bytes: usize = request.inputs.iter().map(|(k, v)| k.len() + v.len()).sum();
    if request.inputs.len() > INPUTS_MAX || bytes > INPUTS_BYTES {
        let message = format!(
            "at most {INPUTS_MAX} inputs totaling {INPUTS_BYTES} bytes are allowed, found {} \
             totaling {bytes} bytes",
            request.inputs.len()
        );
        return Err(status::invalid_field("inputs", message));
    }
    Ok(())
}
