//! Which commit to fetch, from where and with which credentials.

use camino::Utf8PathBuf;
use oast_daemon::credentials::GitCredentials;
use oast_model::pipeline::SecretRef;
use oast_model::resource::RemoteAccess;
use oast_model::task::RunOrigin;
use oast_sandbox::proxy::EgressHandle;

use super::address::{self, ResolvedRemote};
use super::{CommitFetch, GitFetcher, RepositoryCache, is_object_id};
use crate::runner::{AttemptError, TaskAttempt};

/// A commit of a run, or of one of its submodules.
#[derive(Clone, Debug)]
pub(super) struct CommitOrder<'a> {
    pub remote: ResolvedRemote,
    pub commit: &'a str,
    /// The branch, or what stands in for it in messages and in the cache.
    pub label: &'a str,
    /// A ref that reaches the commit, for servers that do not serve commits by their ids.
    pub full_ref: Option<String>,
    /// The commit to compare it with.
    pub before: Option<&'a str>,
    /// The head of a pull request's target branch, if the same remote has it.
    pub target: Option<&'a str>,
    pub credentials: Option<&'a SecretRef>,
    pub access: &'a RemoteAccess,
    pub is_submodule: bool,
    /// Keeps the caches of pull requests apart from those of branches.
    pub cache_scope: &'static str,
}

impl<'a> CommitOrder<'a> {
    /// The commit of a run, at the Repository's own remote.
    pub(super) fn of(
        origin: &'a RunOrigin,
        access: &'a RemoteAccess,
    ) -> Result<CommitOrder<'a>, AttemptError> {
        let RunOrigin::Git {
            url,
            branch,
            commit,
            before,
            credentials,
            ..
        } = origin
        else {
            return Err(AttemptError::errored(
                "an upload has no remote to fetch from",
            ));
        };
        let before = before.as_deref().filter(|before| is_object_id(before));
        Ok(CommitOrder {
            remote: ResolvedRemote {
                url: url.clone(),
                is_foreign: false,
            },
            commit,
            label: branch,
            full_ref: origin.full_ref(),
            before: before.filter(|_| origin.pull_request().is_none()),
            target: before.filter(|_| origin.pull_request().is_some()),
            credentials: credentials.as_ref(),
            access,
            is_submodule: false,
            cache_scope: match origin.pull_request() {
                None => "",
                Some(pull) if pull.is_fork => " forks",
                Some(_) => " pull requests",
            },
        })
    }

    /// Moves to the remote that has a pull request's head, if its host keeps no ref for it.
    pub(super) fn at_head_remote(mut self, origin: &RunOrigin) -> Result<Self, AttemptError> {
        let pull = origin.pull_request();
        if let Some(url) = pull.and_then(|pull| pull.fetch_url.as_deref()) {
            let has_credentials = self.credentials.is_some();
            let remote =
                address::resolve_remote(&self.remote, url, &self.access.hosted, has_credentials);
            self.remote =
                remote.map_err(|why| AttemptError::failed(format!("the fork's URL {why}")))?;
            self.target = None;
            self.credentials = self.credentials.filter(|_| !self.remote.is_foreign);
        }
        Ok(self)
    }
}

/// What git needs to reach the remote of an order.
pub(super) struct OpenRemote {
    cache: RepositoryCache,
    place: String,
    secret: Option<GitCredentials>,
    /// The address of the steps' egress filter, for another host than the Repository's.
    egress: Option<(String, EgressHandle)>,
}

impl OpenRemote {
    pub(super) fn fetch<'a>(
        &'a self,
        git: &'a GitFetcher,
        attempt: &'a TaskAttempt,
        order: &'a CommitOrder<'a>,
    ) -> CommitFetch<'a> {
        CommitFetch {
            git,
            cache: &self.cache,
            url: &self.place,
            branch: order.label,
            full_ref: order.full_ref.as_deref(),
            secret: self.secret.as_ref(),
            egress: self.egress.as_ref().map(|(address, _)| address.as_str()),
            is_submodule: order.is_submodule,
            access: order.access,
            attempt,
        }
    }
}

impl GitFetcher {
    /// The cache of an order's remote. It is the team's, because only the team that fetched a remote
    /// is known to have access. A submodule's is also that of the credentials that opened it.
    pub(super) fn cache_path(&self, attempt: &TaskAttempt, order: &CommitOrder<'_>) -> Utf8PathBuf {
        let (owner, url) = (&attempt.cache_owner, &order.remote.url);
        let mut name = format!("{owner} {url}{}", order.cache_scope);
        if order.is_submodule {
            name.push_str(" submodule ");
            name.push_str(order.credentials.map_or("", |used| used.secret.as_str()));
        }
        self.caches
            .join(&blake3::hash(name.as_bytes()).to_hex()[..24])
    }

    /// Prepares the cache at `path`, whose lock the caller holds, and the way to the remote.
    pub(super) async fn open(
        &self,
        path: Utf8PathBuf,
        attempt: &TaskAttempt,
        order: &CommitOrder<'_>,
    ) -> Result<OpenRemote, AttemptError> {
        let (url, commit) = (order.remote.url.as_str(), order.commit);
        if !is_object_id(commit) {
            return Err(AttemptError::failed(format!(
                "{commit:?} is not a full commit ID"
            )));
        }
        let secret = order.credentials.map(|reference| {
            let value = attempt.secrets.0.get(reference.secret.as_str());
            let value = value.ok_or_else(|| AttemptError::failed(format!(
                "the repository needs the secret {}, which team {} does not have; set it with `oast secret set`",
                reference.secret, attempt.team
            )))?;
            GitCredentials::new(value, url, &order.access.host_keys).map_err(|err| {
                AttemptError::errored(format!("cannot keep the repository's credential in memory: \
                    {err}"))
            })
        });
        let secret = secret.transpose()?;
        let egress = order.remote.is_foreign.then(|| self.start_egress_filter());
        let egress = egress.transpose().map_err(|err| {
            AttemptError::errored(format!("cannot start the egress filter: {err}"))
        })?;
        Ok(OpenRemote {
            cache: self.cache(path, commit, attempt).await?,
            place: self.remote_location(url),
            secret,
            egress,
        })
    }
}
