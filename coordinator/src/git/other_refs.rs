//! Scans a repository's tags and open pull requests, and reports them to the ledger.
//!
//! They are listed apart from the branches, so a host whose API is down or refuses the token delays
//! no push.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use oast_daemon::clock::with_timeout;
use oast_daemon::secret::redact_urls;
use oast_daemon::telemetry::error_chain;
use oast_git_host::OpenPullRequest;
use oast_ledger::state::{
    Command, CommandReply, CommandRequest, Ledger, OtherRefsScan, RefChange, ScanStep,
};
use oast_model::ids::{RunId, Seq};
use oast_model::names::RepositoryName;
use oast_model::principal::Principal;
use oast_model::reason::ReasonCode;
use oast_model::resource::RepositorySpec;
use oast_model::task::PullRequestHead;
use oast_model::trace::TraceSpan;
use tracing::info;

use super::folder;
use super::process::parse_tags;
use super::refs::{AGAIN_MAX, ListRefsError, RefReader, look_in_folder, same_remote};
use crate::ledger_client::{LedgerClient, WriteError};

/// Timeout for one listing.
const LIST_DEADLINE: Duration = Duration::from_secs(60);
/// Characters that are stored of a pull request's title, author and source branch.
const TEXT_MAX: usize = 200;

/// What a scan lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefKind {
    Tags,
    PullRequests,
}

impl RefKind {
    fn is_watched_by(self, repository: &RepositorySpec) -> bool {
        match self {
            RefKind::Tags => !repository.tags.is_empty(),
            RefKind::PullRequests => repository.pull_requests,
        }
    }

    /// The Repositories of a remote that get this listing. Pull requests come from the API that a
    /// Repository names, which must not decide what another one builds.
    fn receivers(self, view: &Ledger, scanned: &RepositorySpec) -> Vec<RepositoryName> {
        let same = same_remote(view, &scanned.name).into_iter();
        same.filter(|(_, spec)| spec.url == scanned.url && self.is_watched_by(spec))
            .filter(|(_, spec)| self == RefKind::Tags || spec.has_same_remote(scanned))
            .map(|(name, _)| name)
            .collect()
    }
}

/// What a scan of one kind has done.
#[derive(Debug, Default)]
pub(super) struct ScanOutcome {
    pub runs: Vec<(RepositoryName, RunId)>,
    /// Why some or all of the scanned Repository's refs start no runs.
    pub problem: Option<ReasonCode>,
}

/// A scan of one kind of ref.
pub(super) struct OtherRefsScanner<'a> {
    pub farm: &'a LedgerClient,
    pub repository: &'a RepositorySpec,
    pub kind: RefKind,
    pub trace: Option<TraceSpan>,
}

impl OtherRefsScanner<'_> {
    /// Lists with `list` and reports the result, unless no Repository of the remote watches this
    /// kind. The report waits for `branches`, because a pull request is compared with its target.
    pub(super) async fn run<L>(
        &self,
        list: impl Fn() -> L,
        branches: impl Future<Output = ()> + Clone,
    ) -> Result<ScanOutcome, WriteError>
    where
        L: Future<Output = Result<OtherRefsScan, String>>,
    {
        let mut outcome = ScanOutcome::default();
        for _ in 0..AGAIN_MAX {
            let since = self.farm.view().seq();
            let receivers = self.kind.receivers(&self.farm.view(), self.repository);
            if receivers.is_empty() {
                break;
            }
            let listing_result = with_timeout(&**self.farm.clock(), LIST_DEADLINE, list()).await;
            let scan =
                match listing_result.unwrap_or_else(|_| Err("no response in time".to_owned())) {
                    Ok(scan) => scan,
                    Err(why) => {
                        let what = match self.kind {
                            RefKind::Tags => "tags",
                            RefKind::PullRequests => "pull requests",
                        };
                        let is_own = self.kind.is_watched_by(self.repository);
                        let why = why.trim_start_matches(&format!("cannot list {what}: "));
                        outcome.problem = is_own.then(|| ReasonCode::RefsUnreadable {
                            message: format!("cannot list the {what}: {}", redact_urls(why)),
                        });
                        break;
                    }
                };
            outcome.problem = scan
                .problem(self.repository)
                .map(|message| ReasonCode::RefsIgnored { message });
            branches.clone().await;
            let reports = receivers.iter().map(|name| self.report(name, &scan, since));
            let mut is_outdated = false;
            for (name, reported) in receivers.iter().zip(join_all(reports).await) {
                let (runs, last) = reported?;
                let runs = runs.into_iter().map(|run| (name.clone(), run));
                outcome.runs.extend(runs);
                is_outdated |= last == ScanStep::Repeat;
            }
            if !is_outdated {
                break;
            }
        }
        Ok(outcome)
    }

    /// Proposes what the ledger lacks of a scan. Returns the runs that started, and the last step.
    async fn report(
        &self,
        name: &RepositoryName,
        scan: &OtherRefsScan,
        since: Seq,
    ) -> Result<(Vec<RunId>, ScanStep), WriteError> {
        let mut runs = Vec::new();
        loop {
            let step = self.farm.view().next_scan_step(name, scan, since);
            let ScanStep::Report(mut report) = step else {
                return Ok((runs, step));
            };
            report.trace = self.trace;
            if let RefChange::OldTags { tags, .. } = &report.change {
                info!(repository = %name, count = tags.len(), "Recording tags that do not start runs.");
            }
            let request = CommandRequest {
                principal: Principal::farm(),
                // A repeated report changes nothing.
                request_id: None,
                command: Command::ObserveOtherRefs(report),
            };
            let write_result = self.farm.write(&request).await?;
            // Wait for the write to become visible, so that it is not reported again.
            let is_visible = self.farm.wait_for_applied(write_result.seq).await.is_ok();
            if let CommandReply::Run(run) = write_result.answer {
                runs.push(run);
            }
            if !is_visible || write_result.answer == CommandReply::Unchanged {
                return Ok((runs, ScanStep::Repeat));
            }
        }
    }
}

/// The tags of a repository that the farm hosts in the ledger or in `folder`, each with its commit.
pub(super) async fn hosted_tags(
    farm: &LedgerClient,
    folder: &Path,
    repository: &RepositorySpec,
) -> Result<BTreeMap<String, String>, String> {
    const TAGS: &str = "refs/tags/";
    let (view, key) = (farm.view(), repository.hosted().unwrap_or_default());
    if view.hosts_repositories() {
        let tags = view.hosted_refs(key, TAGS).map(|(name, target)| {
            let commit = target.peeled.as_ref().unwrap_or(&target.object);
            (name[TAGS.len()..].to_owned(), commit.clone())
        });
        return Ok(tags.collect());
    }
    let list = async {
        let listing_result = folder::list_tags(folder, key).await;
        listing_result.map_err(ListRefsError::Git)
    };
    let listing_result = look_in_folder(farm, &repository.name, list).await;
    listing_result.map_err(|error| error_chain(&error).to_string())
}

impl RefReader<'_> {
    /// A repository's tags, each with its commit.
    ///
    /// # Errors
    /// Why the remote cannot be listed.
    pub async fn tags(
        &self,
        repository: &RepositorySpec,
    ) -> Result<BTreeMap<String, String>, String> {
        if repository.hosted().is_some() {
            return hosted_tags(self.farm, self.folder, repository).await;
        }
        let list = self.list_remote(repository, &["refs/tags/*"]);
        match look_in_folder(self.farm, &repository.name, list).await {
            Ok(lines) => Ok(parse_tags(&lines)),
            Err(error) => Err(redact_urls(&error_chain(&error).to_string()).into_owned()),
        }
    }

    /// Scans one kind of a repository's refs. See [`OtherRefsScanner::run`].
    pub(super) async fn scan_other_refs(
        &self,
        repository: &RepositorySpec,
        kind: RefKind,
        trace: Option<TraceSpan>,
        branches: impl Future<Output = ()> + Clone,
    ) -> Result<ScanOutcome, WriteError> {
        let list = || async {
            match kind {
                RefKind::Tags => self.tags(repository).await.map(OtherRefsScan::Tags),
                RefKind::PullRequests => self.pull_requests(repository).await,
            }
        };
        let scanner = OtherRefsScanner {
            farm: self.farm,
            repository,
            kind,
            trace,
        };
        scanner.run(list, branches).await
    }

    async fn pull_requests(&self, repository: &RepositorySpec) -> Result<OtherRefsScan, String> {
        // The token of a Repository that does not watch them may lack the permission.
        let view = self.farm.view();
        let receivers = RefKind::PullRequests.receivers(&view, repository);
        let watcher = receivers.first().filter(|_| !repository.pull_requests);
        let watcher = watcher.and_then(|name| view.repositories().get(name));
        let client = self
            .secrets
            .host_client(watcher.map_or(repository, |it| &it.spec));
        drop(view);
        let client = client.map_err(|error| error.to_string())?;
        let open = client.pull_requests().await;
        let open = open.map_err(|error| error.to_string())?;
        Ok(OtherRefsScan::PullRequests(
            open.into_iter().map(to_pull_request_head).collect(),
        ))
    }
}

fn to_pull_request_head(pull: OpenPullRequest) -> (PullRequestHead, String) {
    let short = |text: &str| text.chars().take(TEXT_MAX).collect::<String>();
    let head = PullRequestHead {
        number: pull.number,
        title: short(&pull.title),
        author: short(&pull.author),
        source_branch: short(&pull.source_branch),
        target_branch: pull.target_branch,
        is_fork: pull.fork,
        fetch_ref: pull.fetch_ref,
        fetch_url: pull.fetch_url,
        link: pull.link,
    };
    (head, pull.head)
}
