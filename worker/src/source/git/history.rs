//! Reads the ancestors of a run's commit, without their files.
//!
//! They have a cache of their own. Git assumes that a repository has the files of all its commits, and
//! would not fetch them for a later run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_daemon::staging::remove_if_exists;
use oast_daemon::task::run_holding;
use oast_model::commits::{CommitGraph, HISTORY_DEPTH, LoggedCommit, log_arguments, parse_log};
use oast_model::resource::RemoteAccess;
use oast_model::task::RunOrigin;

use super::order::CommitOrder;
use super::{
    AttemptError, CommitFetch, GitFetcher, LISTING_MAX, LOCAL_TIMEOUT, RepositoryCache, TaskAttempt,
};

/// A server that cannot leave out files sends those of all commits.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);
/// A file in the cache with the commit of the last complete fetch, which the repository's other
/// pipelines need too. A fetch can shorten the history of every other commit.
const LAST_FETCH_FILE: &str = "oast-history";

impl GitFetcher {
    /// The history of a commit that was just fetched. If that cannot be read, the commit stands alone
    /// as in a shallow clone, so that its order is unknown and not taken from its run.
    pub async fn history(
        &self,
        attempt: &TaskAttempt,
        origin: &RunOrigin,
        access: &RemoteAccess,
    ) -> Option<CommitGraph> {
        let order = CommitOrder::of(origin, access).ok()?;
        match self.read_history(attempt, &order).await {
            Ok(commits) => Some(CommitGraph::of(&commits)),
            Err(error) => {
                attempt.log.engine(
                    0,
                    format!(
                        "warning: the commit's order and earlier authors are unknown: {}",
                        error.reason()
                    ),
                );
                Some(CommitGraph::of(&[LoggedCommit {
                    id: order.commit.to_owned(),
                    parents: Vec::new(),
                    authors: Vec::new(),
                }]))
            }
        }
    }

    async fn read_history(
        &self,
        attempt: &TaskAttempt,
        order: &CommitOrder<'_>,
    ) -> Result<Vec<LoggedCommit>, AttemptError> {
        let path = self.cache_path(
            attempt,
            &CommitOrder {
                cache_scope: " history",
                ..order.clone()
            },
        );
        let log = run_holding(self.turns.take(path.clone()).await, async {
            let remote = self.open(path, attempt, order).await?;
            remote
                .fetch(self, attempt, order)
                .list_ancestors(order.commit)
                .await
        });
        let mut commits = parse_log(&String::from_utf8_lossy(&log.await?));
        let path = self.cache_path(attempt, order);
        let mapping = run_holding(self.turns.take(path.clone()).await, async {
            let cache = self.cache(path, order.commit, attempt).await?;
            self.add_mapped_authors(&cache, order.commit, &mut commits)
                .await
        });
        if let Err(error) = mapping.await {
            attempt.log.engine(
                0,
                format!("warning: cannot read .mailmap: {}", error.reason()),
            );
        }
        Ok(commits)
    }

    /// Adds the names that the commit's `.mailmap` gives to authors with several addresses.
    async fn add_mapped_authors(
        &self,
        cache: &RepositoryCache,
        head: &str,
        commits: &mut [LoggedCommit],
    ) -> Result<(), AttemptError> {
        let all = commits.iter().flat_map(|commit| &commit.authors);
        let authors: BTreeSet<String> = all
            .filter(|one| one.contains('<') && one.ends_with('>'))
            .cloned()
            .collect();
        let input: String = authors
            .iter()
            .flat_map(|one| [one.as_str(), "\n"])
            .collect();
        let mut process = self.process(Some(cache));
        process.args([
            "-c",
            &format!("mailmap.blob={head}:.mailmap"),
            "check-mailmap",
            "--stdin",
        ]);
        let output = process
            .output_with_input(input.as_bytes(), LOCAL_TIMEOUT, LISTING_MAX)
            .await;
        let output = output.map_err(|error| AttemptError::error(&error))?;
        let output = String::from_utf8_lossy(&output);
        let mapped: BTreeMap<&String, &str> = authors
            .iter()
            .zip(output.lines())
            .filter(|(old, new)| old != new)
            .collect();
        for commit in commits {
            let more = commit.authors.iter().filter_map(|one| mapped.get(one));
            let more: Vec<String> = more.map(ToString::to_string).collect();
            commit.authors.extend(more);
        }
        Ok(())
    }
}

impl CommitFetch<'_> {
    async fn list_ancestors(&self, commit: &str) -> Result<Vec<u8>, AttemptError> {
        if let Some((name, members)) = self.git.hosted_upstream(self.url) {
            let file = self.partial_file();
            let fetched = members.fetch_history(name, commit, file.clone()).await;
            fetched.map_err(|error| AttemptError::error(&error))?;
            return std::fs::read(file).map_err(|error| AttemptError::error(&error));
        }
        let mut process = if self.url.starts_with(self.git.hosted_folder().as_str()) {
            self.git.process(Some(&RepositoryCache {
                path: self.url.into(),
            }))
        } else {
            let fetched = with_timeout(
                &*self.git.clock,
                FETCH_TIMEOUT,
                self.fetch_ancestors(commit),
            )
            .await;
            fetched.map_err(|late| AttemptError::errored(late.to_string()))??;
            self.local()
        };
        // Git would otherwise ask the remote for an object that it misses.
        process.env("GIT_ALLOW_PROTOCOL", "none");
        process.args(log_arguments(commit));
        self.git.run(process, self.attempt).await
    }

    async fn fetch_ancestors(&self, commit: &str) -> Result<(), AttemptError> {
        let mark = self.cache.path.join(LAST_FETCH_FILE);
        if std::fs::read_to_string(&mark).is_ok_and(|last| last == commit) {
            return Ok(());
        }
        remove_if_exists(&mark).map_err(|error| AttemptError::error(&error))?;
        let depth = format!("--depth={HISTORY_DEPTH}");
        let mut options = vec![depth.as_str()];
        // Git cannot name a remote after a path, as a filter requires.
        options.extend((!self.url.starts_with('/')).then_some("--filter=tree:0"));
        let fetched = match (self.fetch(&options, &[commit]).await, self.full_ref) {
            (Err(error), Some(name)) if error.may_be_refused_commit() => {
                self.fetch(&options, &[name]).await
            }
            (result, _) => result,
        };
        fetched.map_err(|error| self.classify_fetch_error(&error))?;
        self.keep(commit)
            .await
            .map_err(|error| AttemptError::error(&error))?;
        std::fs::write(mark, commit).map_err(|error| AttemptError::error(&error))
    }
}
