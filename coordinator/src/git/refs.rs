//! Scans a repository's branches and reports them to the ledger.
//!
//! Pushes, webhooks and the poller only trigger a scan; the remote is the source of truth. Scans
//! can overlap, so each carries the state that the farm knew when it started. A superseded scan
//! changes nothing and is repeated.
//!
//! Several Repository resources may share a remote, each with its own pipeline file. They are
//! updated together, so that a run that depends on another run's image finds that run already
//! started.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use oast_daemon::credentials::GitCredentials;
use oast_daemon::random;
use oast_git_host::GitHostError;
use oast_ledger::state::{
    BranchScan, Command, CommandReply, CommandRequest, Ledger, RepositoryRecord, ScanReport,
};
use oast_model::feature::Feature;
use oast_model::ids::{RunId, Seq};
use oast_model::names::RepositoryName;
use oast_model::principal::Principal;
use oast_model::resource::RepositorySpec;
use oast_model::trace::TraceSpan;

use super::process::{GitError, git_command, parse_default_branch, parse_heads, run_for_output};
use super::pusher::BranchPushers;
use super::{folder, head};
use crate::ledger_client::{LedgerClient, WriteError};
use crate::secrets::{SecretError, SecretStore};
use crate::shared_folder::FolderFault;

/// Immediate retries of a superseded scan. After that, the next push or poll scans again.
pub(super) const AGAIN_MAX: usize = 4;

/// The commits that branches point to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BranchHeads {
    /// What the remote showed.
    pub scan: BranchScan,
    /// The pushers of a hosted repository.
    pub hosted: Option<BranchPushers>,
}

/// A repository could not be scanned.
#[derive(Debug, thiserror::Error)]
pub enum ListRefsError {
    /// This member cannot read its credential.
    #[error(transparent)]
    Secret(SecretError),
    /// Its credential has no value.
    #[error(
        "secret `{secret}` of team `{team}` has no value: run `oast secret set {secret} --team \
         {team}`"
    )]
    NoValue {
        /// The secret.
        secret: String,
        /// The secret's team.
        team: String,
    },
    /// Its GitHub App got no token.
    #[error(transparent)]
    App(GitHostError),
    /// The credential could not be passed to git.
    #[error("cannot pass the repository's credential to git")]
    Give(#[source] std::io::Error),
    /// Git could not reach the remote, or was denied access.
    #[error(transparent)]
    Git(GitError),
    /// This member cannot use the folder of hosted repositories.
    #[error(transparent)]
    Folder(FolderFault),
}

/// What a branch scan needs besides the repository.
#[derive(Clone, Copy, Debug)]
pub struct RefReader<'a> {
    /// The ledger, which has the other Repositories of a remote.
    pub farm: &'a LedgerClient,
    /// The store that holds the credentials.
    pub secrets: &'a SecretStore,
    /// The home directory of the git processes, with the repositories that are not in the ledger.
    pub folder: &'a Path,
}

impl RefReader<'_> {
    /// The current heads of all of a repository's branches, or of one.
    ///
    /// # Errors
    /// [`ListRefsError`].
    pub async fn heads(
        &self,
        repository: &RepositorySpec,
        only: Option<&str>,
    ) -> Result<BranchHeads, ListRefsError> {
        if repository.hosted().is_some() {
            return hosted_heads(self.farm, self.folder, repository).await;
        }
        let pattern = format!("refs/heads/{}", only.unwrap_or("*"));
        let lines = self.list_remote(repository, &["HEAD", &pattern]).await?;
        let mut refs = parse_heads(&lines);
        // Git matches the pattern as a suffix of the name.
        refs.retain(|branch, _| only.is_none_or(|only| only == branch));
        let scan = BranchScan {
            refs,
            only: only.map(str::to_owned),
            default: parse_default_branch(&lines),
            ..BranchScan::default()
        };
        Ok(BranchHeads { scan, hosted: None })
    }

    /// The output of `git ls-remote` for these patterns.
    pub(super) async fn list_remote(
        &self,
        repository: &RepositorySpec,
        patterns: &[&str],
    ) -> Result<Vec<u8>, ListRefsError> {
        let credentials = self.credentials(repository).await?;
        let mut command = git_command(self.folder);
        command.env("GIT_ALLOW_PROTOCOL", "http:https:ssh");
        if let Some(credentials) = &credentials {
            let home = self.folder.join("home");
            command.envs(
                oast_daemon::task::in_place(|| credentials.environment(&home))
                    .map_err(ListRefsError::Give)?,
            );
        }
        let url = repository.url.as_str();
        let words = [&["ls-remote", "--symref", "--", url][..], patterns].concat();
        let lines = run_for_output(command, words).await;
        if lines.is_err()
            && let Ok(client) = self.secrets.host_client(repository)
        {
            client.discard_fetch_token();
        }
        lines.map_err(ListRefsError::Git)
    }

    /// The login for Git, which is a fresh token if the Repository fetches as a GitHub App.
    pub(super) async fn credentials(
        &self,
        repository: &RepositorySpec,
    ) -> Result<Option<GitCredentials>, ListRefsError> {
        if repository.fetches_as_app() {
            let client = self.secrets.host_client(repository);
            let token = client.map_err(ListRefsError::App)?.fetch_token().await;
            let token = token.map_err(ListRefsError::App)?;
            let credentials = GitCredentials::new(token.expose(), &repository.url, &[]);
            return credentials.map(Some).map_err(ListRefsError::Give);
        }
        let Some(reference) = &repository.credentials else {
            return Ok(None);
        };
        let value = self.secrets.get(&repository.team, &reference.secret);
        let value = value.map_err(ListRefsError::Secret)?;
        let value = value.ok_or_else(|| ListRefsError::NoValue {
            secret: reference.secret.to_string(),
            team: repository.team.to_string(),
        })?;
        let text = String::from_utf8_lossy(value.expose());
        let credentials = GitCredentials::new(&text, &repository.url, &repository.host_keys);
        credentials.map(Some).map_err(ListRefsError::Give)
    }
}

/// The branches of a repository in the ledger.
async fn heads_in_ledger(farm: &LedgerClient, repository: &RepositorySpec) -> BranchHeads {
    const BRANCHES: &str = "refs/heads/";
    let (view, key) = (farm.view(), repository.hosted().unwrap_or_default());
    let (mut scan, mut pushers) = (BranchScan::default(), BTreeMap::new());
    for (name, target) in view.hosted_refs(key, BRANCHES) {
        let branch = &name[BRANCHES.len()..];
        scan.refs.insert(branch.to_owned(), target.object.clone());
        pushers.extend(target.pusher.clone().map(|user| (branch.to_owned(), user)));
    }
    if let Some(record) = view.hosted_records().get(key) {
        scan.default = head::settle_in_ledger(farm, repository, &record.head, &scan.refs).await;
    }
    let hosted = Some(BranchPushers::Listed(pushers));
    BranchHeads { scan, hosted }
}

/// The branches of a repository that the farm hosts in the ledger, or else in `folder`.
pub(super) async fn hosted_heads(
    farm: &LedgerClient,
    folder: &Path,
    repository: &RepositorySpec,
) -> Result<BranchHeads, ListRefsError> {
    if farm.view().hosts_repositories() {
        return Ok(heads_in_ledger(farm, repository).await);
    }
    let hosted = repository.hosted().unwrap_or_default();
    let refs = folder::list_branch_heads(folder, hosted).await;
    let refs = refs.map_err(ListRefsError::Git)?;
    let place = folder::place(folder, hosted);
    let named_branch = repository.named_branch();
    let declared = head::declared_default_branch(&farm.view(), &repository.url);
    let scan = BranchScan {
        default: head::update_default_branch(
            folder,
            &place,
            &refs,
            named_branch,
            declared.as_deref(),
        )
        .await,
        refs,
        ..BranchScan::default()
    };
    let hosted = Some(BranchPushers::Reflogs(place));
    Ok(BranchHeads { scan, hosted })
}

/// Why a branch scan failed.
#[derive(Debug, thiserror::Error)]
pub enum RefSyncError {
    /// Listing the branches failed.
    #[error(transparent)]
    Look(ListRefsError),
    /// The result may not have been recorded; the next scan finds it again.
    #[error(transparent)]
    Write(WriteError),
}

/// Scans a repository's remote and reports it to the ledger. Returns the runs that started,
/// including those of other resources with the same remote.
///
/// # Errors
/// [`RefSyncError`].
pub async fn scan_and_report<L>(
    farm: &LedgerClient,
    name: &RepositoryName,
    trace: Option<TraceSpan>,
    end: Option<Duration>,
    look: impl Fn() -> L,
) -> Result<Vec<(RepositoryName, RunId)>, RefSyncError>
where
    L: Future<Output = Result<BranchHeads, ListRefsError>>,
{
    let mut began = Vec::new();
    for _ in 0..AGAIN_MAX {
        let since = farm.view().seq();
        let heads = look_in_folder(farm, name, look()).await;
        let heads = heads.map_err(RefSyncError::Look)?;
        let same = same_remote(&farm.view(), name);
        let observed_refs = ObservedRefs {
            heads: &heads,
            since,
            trace,
            end,
        };
        let reported = record_branch_heads(farm, &same, observed_refs).await;
        let (runs, overtaken) = reported.map_err(RefSyncError::Write)?;
        began.extend(runs);
        if !overtaken {
            break;
        }
    }
    Ok(began)
}

/// Scans a hosted repository only in the farm's own folder. In another one its branches would look
/// deleted, and would all start runs when the folder returns.
pub(super) async fn look_in_folder<T>(
    farm: &LedgerClient,
    name: &RepositoryName,
    look: impl Future<Output = Result<T, ListRefsError>>,
) -> Result<T, ListRefsError> {
    // Credential helpers and known host keys are in that folder too.
    let uses_folder = |record: &RepositoryRecord| {
        record.spec.hosted().is_some() || record.spec.fetch_secret().is_some()
    };
    let view = farm.view();
    if view.store_account().is_some() || !view.repositories().get(name).is_some_and(uses_folder) {
        return look.await;
    }
    let gate = farm.git_folder();
    gate.check().await.map_err(ListRefsError::Folder)?;
    let heads = gate.unless_hanging(look).await;
    let heads = heads.map_err(ListRefsError::Folder)?;
    gate.check().await.map_err(ListRefsError::Folder)?;
    heads
}

/// Records branch heads for several repositories at once. Returns the runs that began, and whether
/// another scan has moved a branch in the meantime.
pub(crate) async fn record_branch_heads(
    farm: &LedgerClient,
    repositories: &[(RepositoryName, RepositorySpec)],
    observed_refs: ObservedRefs<'_>,
) -> Result<(Vec<(RepositoryName, RunId)>, bool), WriteError> {
    let writes = repositories.iter();
    let writes = writes.map(|(name, _)| report_refs(farm, name, observed_refs));
    let (mut began, mut overtaken) = (Vec::new(), false);
    for ((name, _), reported) in repositories.iter().zip(join_all(writes).await) {
        let reported = reported?;
        began.extend(reported.runs.into_iter().map(|run| (name.clone(), run)));
        overtaken |= reported.overtaken;
    }
    Ok((began, overtaken))
}

/// The repository, and the other resources that track the same remote.
pub(crate) fn same_remote(
    view: &Ledger,
    name: &RepositoryName,
) -> Vec<(RepositoryName, RepositorySpec)> {
    let Some(own) = view.repositories().get(name).map(|record| &record.spec) else {
        return Vec::new();
    };
    let is_watched = |other: &RepositorySpec| {
        other.hosted().is_some() || other.poll.is_some() || other.webhook_secret.is_some()
    };
    let all = view.repositories().iter();
    all.map(|(other, record)| (other, &record.spec))
        .filter(|(other, spec)| *other == name || (spec.url == own.url && is_watched(spec)))
        .filter(|(_, spec)| !view.is_foreign(&spec.team, &spec.url))
        .map(|(other, spec)| (other.clone(), spec.clone()))
        .collect()
}

/// The result of a scan.
#[derive(Clone, Copy)]
pub(crate) struct ObservedRefs<'a> {
    pub(crate) heads: &'a BranchHeads,
    /// The last command that was known when the scan began.
    pub(crate) since: Seq,
    pub(crate) trace: Option<TraceSpan>,
    /// The monotonic deadline.
    pub(crate) end: Option<Duration>,
}

struct ReportedRefs {
    runs: Vec<RunId>,
    /// Another scan has moved a branch in the meantime.
    overtaken: bool,
}

async fn report_refs(
    farm: &LedgerClient,
    name: &RepositoryName,
    observed_refs: ObservedRefs<'_>,
) -> Result<ReportedRefs, WriteError> {
    let mut reported_refs = ReportedRefs {
        runs: Vec::new(),
        overtaken: false,
    };
    let next =
        |view: &Ledger| view.next_scan_report(name, &observed_refs.heads.scan, observed_refs.since);
    loop {
        let view = farm.view();
        let Some(ScanReport { refs, mut looked }) = next(&view) else {
            return Ok(reported_refs);
        };
        if let Some(pushers) = &observed_refs.heads.hosted
            && view.has(Feature::RefLookups)
        {
            for (branch, commit) in &refs {
                if let Some(user) = pushers.of(branch, commit).await {
                    looked.pushers.insert(branch.clone(), user);
                }
            }
        }
        let again = looked.since.is_some();
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: Some(random::request_id()),
            command: Command::ObserveRefs {
                repository: name.clone(),
                refs,
                looked,
                trace: observed_refs.trace,
            },
        };
        let write_result = farm.write_by(&request, observed_refs.end).await?;
        // Wait for the write to become visible, so that it is not reported again.
        let view = farm.wait_for_applied(write_result.seq).await;
        match write_result.answer {
            CommandReply::Run(run) => reported_refs.runs.push(run),
            CommandReply::Done => {}
            _ => {
                // Unless this member's view was lagging, a newer scan came first.
                let view = view.unwrap_or_else(|_| farm.view());
                reported_refs.overtaken =
                    again && next(&view).is_some_and(|left| !left.refs.is_empty());
                return Ok(reported_refs);
            }
        }
    }
}
