//! Polls watched remotes on the leader, each at its own interval.
//!
//! A remote without an interval is scanned when its Repository is applied, and until that succeeds.
//!
//! Hosted repositories are polled too, in case a member died between receiving a push and reporting
//! it. Polls run concurrently, so a remote that hangs does not delay the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::join3;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use oast_daemon::clock::with_timeout;
use oast_daemon::panic::{PanicScope, contain_future};
use oast_daemon::secret::redact_urls;
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{
    BranchListing, Command, CommandRequest, Ledger, RefLookup, RepositoryRecord,
};
use oast_model::feature::Feature;
use oast_model::ids::RunId;
use oast_model::names::RepositoryName;
use oast_model::principal::Principal;
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::resource::RepositorySpec;
use oast_model::trace::TraceSpan;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::hosted::HostedRepositories;
use super::other_refs::RefKind;
use super::process::GitError;
use super::refs::{ListRefsError, RefReader, RefSyncError, scan_and_report};
use crate::git::resource_warnings::log_new_warnings;
use crate::ledger_client::LedgerClient;
use crate::secrets::SecretStore;

/// Timeout for one poll.
const LOOK_DEADLINE: Duration = Duration::from_secs(60);
/// Polling interval for hosted repositories.
const HOSTED_INTERVAL: Duration = Duration::from_secs(5);
/// Interval for a remote whose last scan failed, unless its own is shorter.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum time between polls.
const TURN: Duration = Duration::from_millis(500);
/// Maximum concurrent polls. Each one is a Git process.
const POLLS_MAX: usize = 32;
/// Interval between checks for new warnings about resources.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Characters of a poll error that are stored.
const ERROR_MAX: usize = 500;

/// When each repository's last poll began, and for which declaration.
type PollStarts = BTreeMap<RepositoryName, (Duration, RepositorySpec)>;

/// Polls until shutdown, but only while this member is the leader.
pub async fn run(
    farm: LedgerClient,
    secrets: SecretStore,
    repositories: HostedRepositories,
    shutdown: CancellationToken,
) {
    let farm = &farm;
    let clock = farm.clock();
    let mut started: PollStarts = BTreeMap::new();
    let (mut warned, mut next_warning) = (BTreeSet::new(), Duration::ZERO);
    let mut polls = FuturesUnordered::new();
    // URLs with a running poll. One poll updates all repositories of its remote.
    let mut busy: BTreeSet<String> = BTreeSet::new();
    loop {
        if farm.leading().is_none() {
            started.clear();
        } else {
            let (view, now) = (farm.view(), clock.monotonic());
            if now >= next_warning {
                warned = log_new_warnings(&view, clock.wall(), &warned);
                next_warning = now + WARNING_INTERVAL;
            }
            let due = due_repositories(&view, &started, now);
            for &repository in &due {
                if polls.len() < POLLS_MAX && busy.insert(repository.url.clone()) {
                    note_start(&view, &mut started, repository, &due, now);
                    let repository = repository.clone();
                    let ref_reader = RefReader {
                        farm,
                        secrets: &secrets,
                        folder: repositories.folder(),
                    };
                    polls.push(async move {
                        // A failure is logged and recorded.
                        let _ = poll_repository(ref_reader, &repository, None).await;
                        repository.url
                    });
                }
            }
        }
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            Some(url) = polls.next() => drop(busy.remove(&url)),
            () = clock.sleep(TURN) => {}
        }
    }
}

/// Whether a Repository needs a poll of its own soon.
fn is_behind(record: &RepositoryRecord) -> bool {
    record.listing == BranchListing::Pending
        || record.poll_error.is_some()
        || record.awaits_restore_scan()
}

/// `last` is the start of its last poll in this term, with the declaration at that time.
fn is_due(
    record: &RepositoryRecord,
    last: Option<&(Duration, RepositorySpec)>,
    now: Duration,
) -> bool {
    let spec = &record.spec;
    let own = match spec.hosted() {
        Some(_) => Some(HOSTED_INTERVAL),
        None => spec.poll.map(|poll| poll.duration()),
    };
    let retry = is_behind(record).then_some(RETRY_INTERVAL);
    let interval = own.into_iter().chain(retry).min();
    record.may_scan_all()
        && match last {
            // Deliveries may have failed while the farm had no leader.
            None => interval.is_some() || spec.webhook_secret.is_some(),
            Some((_, polled)) if polled != spec => true,
            Some((at, _)) => interval.is_some_and(|interval| now.saturating_sub(*at) >= interval),
        }
}

/// The repositories that were changed or whose interval has passed, least recently polled first.
fn due_repositories<'a>(
    view: &'a Ledger,
    started: &PollStarts,
    now: Duration,
) -> Vec<&'a RepositorySpec> {
    let all = view.repositories().iter();
    let mut due: Vec<&RepositorySpec> = all
        .filter(|(name, record)| is_due(record, started.get(*name), now))
        .map(|(_, record)| &record.spec)
        .filter(|spec| !view.is_foreign(&spec.team, &spec.url))
        .collect();
    due.sort_by_key(|repository| started.get(&repository.name).map(|(at, _)| *at));
    due
}

/// Notes a poll for its Repository, and for the other due ones that it spares a poll. Those keep
/// their order, so that each has its own poll in turn, which alone records its problems.
fn note_start(
    view: &Ledger,
    started: &mut PollStarts,
    polled: &RepositorySpec,
    due: &[&RepositorySpec],
    now: Duration,
) {
    let is_settled = |record: &RepositoryRecord| !is_behind(record);
    let is_fine =
        |spec: &RepositorySpec| view.repositories().get(&spec.name).is_some_and(is_settled);
    let mut at = now;
    for other in due
        .iter()
        .rev()
        .filter(|other| other.has_same_remote(polled))
    {
        let last = started.get_mut(&other.name);
        if let Some((last, _)) = last.filter(|(_, spec)| spec == *other)
            && is_fine(polled)
            && is_fine(other)
        {
            at = at.saturating_sub(Duration::from_nanos(1));
            *last = at;
        }
    }
    started.insert(polled.name.clone(), (now, polled.clone()));
}

/// Why a full scan failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PollFailure {
    /// The remote could not be read. The Repository shows this, and the leader retries.
    Remote(String),
    /// The result may not have been recorded.
    Ledger(String),
}

/// Scans all of a repository's refs and records any problem. Returns the runs that started.
pub(crate) async fn poll_repository(
    ref_reader: RefReader<'_>,
    repository: &RepositorySpec,
    trace: Option<TraceSpan>,
) -> Result<Vec<(RepositoryName, RunId)>, PollFailure> {
    let (farm, subject) = (ref_reader.farm, format!("repository {}", repository.name));
    let scanning = Box::pin(scan_all_refs(ref_reader, repository, trace));
    let panic = match contain_future(PanicScope::Remote, &subject, scanning).await {
        Ok(result) => return result,
        Err(panic) => panic,
    };
    let message = panic.to_string();
    record_poll_problem(
        farm,
        repository,
        Some(ReasonCode::RefsUnreadable { message }),
    )
    .await;
    Err(PollFailure::Remote(panic.to_string()))
}

async fn scan_all_refs(
    ref_reader: RefReader<'_>,
    repository: &RepositorySpec,
    trace: Option<TraceSpan>,
) -> Result<Vec<(RepositoryName, RunId)>, PollFailure> {
    let farm = ref_reader.farm;
    let name = &repository.name;
    let ignored = OnceLock::new();
    let look = || async {
        let looking = ref_reader.heads(repository, None);
        let lookup_result = with_timeout(&**farm.clock(), LOOK_DEADLINE, looking).await;
        let heads =
            lookup_result.map_err(|_| ListRefsError::Git(GitError::Slow("ls-remote".into())))??;
        ignored.get_or_init(|| farm.view().scan_problem(name, &heads.scan));
        Ok(heads)
    };

    let (has_branches, after_branches) = oneshot::channel::<()>();
    let after_branches = after_branches.map(drop).shared();
    let branches = async {
        let scanned = scan_and_report(farm, name, trace, None, look).await;
        drop(has_branches);
        scanned
    };
    let others =
        |kind: RefKind| ref_reader.scan_other_refs(repository, kind, trace, after_branches.clone());
    // Together they take about 100 KiB, which each caller would copy on its stack several times.
    let (branches, tags, pulls) = join3(
        Box::pin(branches),
        Box::pin(others(RefKind::Tags)),
        Box::pin(others(RefKind::PullRequests)),
    )
    .await;
    let has_tags = tags
        .as_ref()
        .is_ok_and(|tags| !matches!(tags.problem, Some(ReasonCode::RefsUnreadable { .. })));
    if branches.is_ok() && has_tags {
        record_restore_scan(farm, repository).await;
    }
    let scanned = branches.and_then(|mut runs| {
        let ignored = ignored.get().cloned().flatten();
        let mut problem = ignored.map(|message| ReasonCode::RefsIgnored { message });
        for other in [tags, pulls] {
            let other = other.map_err(RefSyncError::Write)?;
            runs.extend(other.runs);
            problem = problem.or(other.problem);
        }
        Ok((runs, problem))
    });
    match scanned {
        Ok((runs, problem)) => {
            for (repository, run) in &runs {
                info!(%repository, run_id = %run, "A scan started a run.");
            }
            record_poll_problem(farm, repository, problem).await;
            Ok(runs)
        }
        Err(RefSyncError::Look(error)) => {
            let error = shorten_problem(&redact_urls(&error_chain(&error).to_string()));
            warn!(repository = %name, %error, "Failed to poll a repository.");
            let message = error.clone();
            let problem = ReasonCode::RefsUnreadable { message };
            record_poll_problem(farm, repository, Some(problem)).await;
            Err(PollFailure::Remote(error))
        }
        Err(RefSyncError::Write(error)) => {
            warn!(repository = %name, %error, "Failed to record a repository's branches.");
            Err(PollFailure::Ledger(error.to_string()))
        }
    }
}

fn shorten_problem(text: &str) -> String {
    text.chars().take(ERROR_MAX).collect()
}

/// Stores a poll's problem, or its absence, if it has changed.
async fn record_poll_problem(
    farm: &LedgerClient,
    repository: &RepositorySpec,
    mut problem: Option<ReasonCode>,
) {
    if let Some(ReasonCode::RefsIgnored { message } | ReasonCode::RefsUnreadable { message }) =
        &mut problem
    {
        *message = shorten_problem(message);
    }
    let view = farm.view();
    let current = view.repositories().get(&repository.name);
    let Some(current) = current.filter(|current| current.spec == *repository) else {
        return;
    };
    // Git's messages contain durations, which must not cause a write at every poll.
    let words = |reason: &EndReason| reason.to_string().replace(|c: char| c.is_ascii_digit(), "");
    let stored = current.poll_error.clone().unwrap_or_default();
    let problem = problem.map(|code| view.proposable_reason(code));
    let problem = problem.unwrap_or_default();
    if !view.has(Feature::RefLookups) || words(&stored) == words(&problem) {
        return;
    }
    let looked = RefLookup {
        poll_error: Some(problem),
        ..RefLookup::default()
    };
    record_lookup(farm, repository, looked).await;
}

/// Stores that all branches and tags are known, if a restore has put that in doubt.
async fn record_restore_scan(farm: &LedgerClient, repository: &RepositorySpec) {
    let view = farm.view();
    let current = view.repositories().get(&repository.name);
    if current.is_some_and(|current| current.spec == *repository && current.awaits_restore_scan()) {
        let looked = RefLookup {
            ends_restore_scan: true,
            ..RefLookup::default()
        };
        record_lookup(farm, repository, looked).await;
    }
}

async fn record_lookup(farm: &LedgerClient, repository: &RepositorySpec, looked: RefLookup) {
    let request = CommandRequest {
        principal: Principal::farm(),
        request_id: None,
        command: Command::ObserveRefs {
            repository: repository.name.clone(),
            refs: BTreeMap::new(),
            looked,
            trace: None,
        },
    };
    if let Err(error) = farm.write(&request).await {
        warn!(repository = %repository.name, %error, "Failed to record the result of a poll.");
    }
}

#[cfg(test)]
mod tests {
    use oast_model::resource::{self, Resource};

    use super::*;

    fn record_of(keys: &str, listing: &str, poll_error: Option<&str>) -> RepositoryRecord {
        let document = format!(
            "apiVersion: oast/v1\nkind: Repository\nname: web\nspec: {{ team: shop, {keys} }}"
        );
        let parsed = resource::parse_resources("test", &document)
            .into_result()
            .unwrap();
        let Some(Resource::Repository(spec)) = parsed.first() else {
            panic!("no repository");
        };
        let record = serde_json::json!({
            "spec": spec, "revision": 1, "listing": listing, "poll_error": poll_error,
        });
        serde_json::from_value(record).unwrap()
    }

    #[test]
    fn a_repository_without_an_interval_is_scanned_after_an_apply_an_election_or_a_failure() {
        let manual = "url: 'https://git.example/web'";
        let hooked = format!("{manual}, webhookSecret: {{ secret: hook }}");
        let (daily, local) = (format!("{manual}, poll: 24h"), "url: /srv/web");
        // Due in a new term, 59 s and 60 s after a poll, and after a change.
        for (keys, listing, error, expected) in [
            (manual, "pending", None, "y-yy"),
            (manual, "complete", None, "---y"),
            (&hooked, "complete", None, "y--y"),
            (&hooked, "complete", Some("down"), "y-yy"),
            (&daily, "truncated", Some("down"), "y-yy"),
            (&daily, "truncated", None, "y--y"),
            (&hooked, "truncated", None, "----"),
            (local, "pending", None, "----"),
        ] {
            let record = record_of(keys, listing, error);
            let same = (Duration::ZERO, record.spec.clone());
            let mut earlier = same.clone();
            earlier.1.path = "other.yaml".to_owned();
            let cases = [
                (None, 0),
                (Some(&same), 59),
                (Some(&same), 60),
                (Some(&earlier), 0),
            ];
            let due = cases.map(|(last, at)| is_due(&record, last, Duration::from_secs(at)));
            let due: String = due.iter().map(|due| if *due { 'y' } else { '-' }).collect();
            assert_eq!(due, expected, "{keys} {listing}");
        }
    }
}
