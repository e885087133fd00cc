//! The files that a pull request changes, for path filters.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use camino::Utf8Path;
use oast_daemon::task::run_holding;
use oast_model::resource::RemoteAccess;
use oast_model::task::RunOrigin;

use super::process::ProcessError;
use super::{CommitFetch, CommitOrder, GitFetcher, LISTING_MAX, LOCAL_TIMEOUT, is_object_id};
use crate::runner::{AttemptError, TaskAttempt};

/// The commits of each side that are fetched in search of the one where they part.
const DEPTHS: [&str; 2] = ["--depth=32", "--depth=512"];
/// The searches that are remembered.
const SEARCHES_MAX: usize = 256;

/// Where a pull request leaves its target.
#[derive(Clone, Debug)]
enum MergeBase {
    Commit(String),
    /// Not within [`DEPTHS`].
    TooFar,
}

/// The latest searches, which the other pipelines of a repository would repeat. The cache cannot
/// answer by itself: where its history is cut off, git may find an older common commit.
#[derive(Debug, Default)]
pub(super) struct MergeBases(Mutex<VecDeque<(String, MergeBase)>>);

impl MergeBases {
    fn get(&self, key: &str) -> Option<MergeBase> {
        let searches = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let search = searches.iter().find(|(known, _)| known == key);
        search.map(|(_, base)| base.clone())
    }

    fn insert(&self, key: String, base: MergeBase) {
        let mut searches = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        searches.push_front((key, base));
        searches.truncate(SEARCHES_MAX);
    }
}

fn search_key(cache: &Utf8Path, target: &str, head: &str) -> String {
    format!("{cache} {target} {head}")
}

impl GitFetcher {
    /// The files in which a pushed commit differs from any of these earlier ones; `None` if unknown.
    pub async fn changed_since(
        &self,
        attempt: &TaskAttempt,
        origin: &RunOrigin,
        access: &RemoteAccess,
        earlier: &[String],
    ) -> Option<Vec<String>> {
        if earlier.is_empty() {
            return Some(Vec::new());
        }
        let order = CommitOrder::of(origin, access).ok()?;
        let path = self.cache_path(attempt, &order);
        let turn = self.turns.take(path.clone()).await;
        let compare = async {
            let remote = self.open(path, attempt, &order).await.ok()?;
            let head = remote.fetch(self, attempt, &order);
            let mut files = Vec::new();
            for commit in earlier {
                let commit = Some(commit).filter(|commit| is_object_id(commit))?;
                files.extend(head.changed(commit, order.commit).await?);
            }
            Some(files)
        };
        run_holding(turn, compare).await
    }

    /// The files that a pull request has changed since it left its target branch; `None` if unknown.
    pub async fn changed_by_pull_request(
        &self,
        attempt: &TaskAttempt,
        origin: &RunOrigin,
        access: &RemoteAccess,
    ) -> Option<Vec<String>> {
        let RunOrigin::Git { url, before, .. } = origin else {
            return None;
        };
        let target = before.as_deref().filter(|it| is_object_id(it))?;
        let order = CommitOrder::of(origin, access)
            .ok()?
            .at_head_remote(origin)
            .ok()?;
        let path = self.cache_path(attempt, &order);
        let key = search_key(&path, target, order.commit);
        let turn = self.turns.take(path.clone()).await;
        let compare = async {
            let remote = self.open(path, attempt, &order).await.ok()?;
            let head = remote.fetch(self, attempt, &order);
            let base = match self.merge_bases.get(&key) {
                Some(base) => base,
                None => {
                    let base = head.find_merge_base(order.commit, url, target).await.ok()?;
                    self.merge_bases.insert(key, base.clone());
                    base
                }
            };
            match base {
                MergeBase::Commit(start) => head.changed(&start, order.commit).await,
                MergeBase::TooFar => None,
            }
        };
        run_holding(turn, compare).await
    }
}

impl CommitFetch<'_> {
    /// Fetches a pull request together with what path filters need, so that they cost no second fetch.
    /// If the server refuses that, the caller fetches the head alone.
    pub(super) async fn fetch_with_target(
        &self,
        cache: &Utf8Path,
        head: &str,
        target: &str,
    ) -> Result<(), AttemptError> {
        if self.has(head).await {
            return Ok(());
        }
        let (url, branch) = (self.shown_url(), self.branch);
        let text = format!("fetching {branch} and its target branch from {url}");
        self.attempt.log.engine(0, text);
        match self.fetch_or_defer(&[DEPTHS[0]], &[head, target]).await {
            Ok(_) => {
                if let Some(start) = self.merge_base(target, head).await {
                    let key = search_key(cache, target, head);
                    self.git.merge_bases.insert(key, MergeBase::Commit(start));
                }
                Ok(())
            }
            Err(error) if error.is_rate_limit() => Err(self.classify_fetch_error(&error)),
            Err(_) => Ok(()),
        }
    }

    /// `url` is the remote of `target`, which a fork's may differ from.
    async fn find_merge_base(
        &self,
        head: &str,
        url: &str,
        target: &str,
    ) -> Result<MergeBase, ProcessError> {
        for depth in DEPTHS {
            if url == self.url {
                self.fetch(&[depth], &[head, target]).await?;
            } else {
                self.fetch(&[depth], &[head]).await?;
                CommitFetch { url, ..*self }
                    .fetch(&[depth], &[target])
                    .await?;
            }
            if let Some(start) = self.merge_base(target, head).await {
                return Ok(MergeBase::Commit(start));
            }
        }
        Ok(MergeBase::TooFar)
    }

    async fn merge_base(&self, one: &str, other: &str) -> Option<String> {
        let mut process = self.local();
        process.args(["merge-base", one, other]);
        let stdout = process.output(LOCAL_TIMEOUT, LISTING_MAX).await.ok()?;
        Some(String::from_utf8_lossy(&stdout).trim().to_owned())
    }
}
