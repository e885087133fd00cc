//! Scans the remote of a delivery: first the branches that it names, so that their runs start
//! quickly, and then everything.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use axum::http::StatusCode;
use oast_daemon::clock::with_timeout;
use oast_daemon::secret::redact_urls;
use oast_daemon::task::TaskPolicy;
use oast_daemon::telemetry::error_chain;
use oast_git_host::WebhookMeaning;
use oast_ledger::state::overlong_branch;
use oast_model::ids::RunId;
use oast_model::names::RepositoryName;
use oast_model::resource::RepositorySpec;
use tokio::sync::oneshot;

use super::{
    DeliveryTiming, WebhookReply, WebhookState, fallback, run_started_reply, started_nothing,
    webhook_reply, write_error_reply,
};
use crate::git::GitError;
use crate::git::poll::{self, PollFailure};
use crate::git::refs::{ListRefsError, RefReader, RefSyncError, scan_and_report};

/// The part of the response time that the remote may use to list one branch.
const LOOK_WITHIN: Duration = Duration::from_secs(4);
/// The named branches that get a scan of their own before a full one.
const NAMED_MAX: usize = 3;

type StartedRuns = Vec<(RepositoryName, RunId)>;
type ScanTurn = tokio::sync::Mutex<LastScan>;

/// Runs one full scan at a time per Repository. Deliveries that wait together share the next one.
#[derive(Debug, Default)]
pub(super) struct FullScans {
    /// Numbers the requests.
    requests: AtomicU64,
    turns: Mutex<BTreeMap<RepositoryName, Weak<ScanTurn>>>,
}

#[derive(Debug, Default)]
struct LastScan {
    /// Requests with a lower number were made before it began.
    covers: u64,
    failure: Option<PollFailure>,
}

impl FullScans {
    /// Runs `scan`, unless another one begins after this call.
    pub(super) async fn run(
        &self,
        name: &RepositoryName,
        scan: impl Future<Output = Result<StartedRuns, PollFailure>>,
    ) -> Result<StartedRuns, PollFailure> {
        let number = self.requests.fetch_add(1, Ordering::SeqCst);
        let turn = self.turn_of(name);
        let mut last = turn.lock().await;
        if number < last.covers {
            return last.failure.clone().map_or_else(|| Ok(Vec::new()), Err);
        }
        let covers = self.requests.load(Ordering::SeqCst);
        let result = scan.await;
        let failure = result.as_ref().err().cloned();
        *last = LastScan { covers, failure };
        result
    }

    fn turn_of(&self, name: &RepositoryName) -> Arc<ScanTurn> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(name).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(name.clone(), Arc::downgrade(&turn));
        turn
    }
}

impl WebhookState {
    fn ref_reader(&self) -> RefReader<'_> {
        RefReader {
            farm: &self.api.farm,
            secrets: &self.api.secrets,
            folder: self.api.repositories.folder(),
        }
    }

    pub(super) async fn scan(
        &self,
        repository: &RepositorySpec,
        meaning: &WebhookMeaning,
        is_github: bool,
        timing: DeliveryTiming,
    ) -> Result<WebhookReply, WebhookReply> {
        let name = &repository.name;
        let (pushed_branches, push) = match meaning {
            WebhookMeaning::Push(push) => (std::slice::from_ref(&push.branch), Some(push)),
            WebhookMeaning::Change { branches } => (&branches[..], None),
            _ => (&[][..], None),
        };
        let view = self.api.farm.view();
        let mut watched: Vec<&String> = pushed_branches
            .iter()
            .filter(|it| view.watches_branch(repository, it))
            .collect();
        if let Some(push) = push.filter(|push| push.commit.is_some() && !watched.is_empty())
            && let Some(why) = overlong_branch(&push.branch)
        {
            return Err(webhook_reply(StatusCode::BAD_REQUEST, why));
        }
        let scans_all = view
            .repositories()
            .get(name)
            .is_some_and(|record| record.may_scan_all());
        drop(view);
        if scans_all {
            watched.truncate(NAMED_MAX);
        }
        let mut runs = Vec::new();
        for branch in &watched {
            let error = match self.scan_branch(repository, branch, timing).await {
                Ok(began) => {
                    runs.extend(began);
                    continue;
                }
                Err(RefSyncError::Write(error)) => return Err(write_error_reply(error)),
                Err(RefSyncError::Look(error)) => error,
            };
            if let Some(push) = push.filter(|_| is_github && fallback::applies_to(repository)) {
                return self
                    .use_delivered_commit(repository, push, timing, &error)
                    .await;
            }
            if scans_all {
                break;
            }
            let why = redact_urls(&error_chain(&error).to_string()).into_owned();
            tracing::warn!(repository = %name, error = why, "Failed to query a webhook's remote.");
            let why = format!("this member cannot reach the remote ({why}): redeliver the event");
            // GitHub does not retry, and follows these events with a push event.
            return match is_github && push.is_none() {
                true => Ok(started_nothing(why)),
                false => Err(webhook_reply(StatusCode::SERVICE_UNAVAILABLE, why)),
            };
        }
        if scans_all {
            match self.scan_all(repository, timing).await {
                Some(Ok(began)) => runs.extend(began),
                _ if !runs.is_empty() => {}
                None => return Ok(started_nothing("the scan is still running")),
                Some(Err(PollFailure::Remote(why))) => {
                    let why = format!("the scan failed and will be retried: {why}");
                    return Ok(started_nothing(why));
                }
                Some(Err(PollFailure::Ledger(why))) => {
                    return Err(webhook_reply(StatusCode::SERVICE_UNAVAILABLE, why));
                }
            }
        }
        if runs.is_empty() && watched.is_empty() && !pushed_branches.is_empty() {
            return Ok(started_nothing("the repository does not watch this branch"));
        }
        Ok(run_started_reply(name, &runs))
    }

    async fn scan_branch(
        &self,
        repository: &RepositorySpec,
        branch: &str,
        timing: DeliveryTiming,
    ) -> Result<StartedRuns, RefSyncError> {
        let (farm, ref_reader) = (&self.api.farm, self.ref_reader());
        let look = || async {
            let looking = ref_reader.heads(repository, Some(branch));
            let left = timing.decided_by.saturating_sub(farm.clock().monotonic());
            let lookup_result = with_timeout(&**farm.clock(), LOOK_WITHIN.min(left), looking).await;
            lookup_result
                .unwrap_or_else(|_| Err(ListRefsError::Git(GitError::Slow("ls-remote".into()))))
        };
        let end = Some(timing.decided_by);
        scan_and_report(farm, &repository.name, timing.trace, end, look).await
    }

    /// `None` if the scan takes longer than the delivery can wait. It then continues.
    async fn scan_all(
        &self,
        repository: &RepositorySpec,
        timing: DeliveryTiming,
    ) -> Option<Result<StartedRuns, PollFailure>> {
        let (hook, repository) = (self.clone(), repository.clone());
        let (sender, result) = oneshot::channel();
        let scanning = async move {
            let scan = poll::poll_repository(hook.ref_reader(), &repository, timing.trace);
            // The delivery may have stopped waiting.
            let _ = sender.send(hook.full_scans.run(&repository.name, scan).await);
        };
        let tasks = &self.api.tasks;
        tasks.spawn("webhook-scan", TaskPolicy::STATEFUL, scanning);
        let clock = self.api.farm.clock();
        let left = timing.decided_by.saturating_sub(clock.monotonic());
        with_timeout(&**clock, left, result).await.ok()?.ok()
    }
}
