//! The files that a pull request changes, for path filters.

use oast_daemon::task::run_holding;
use oast_model::resource::RemoteAccess;
use oast_model::task::RunOrigin;

use super::{CommitFetch, CommitOrder, GitFetcher, LISTING_MAX, LOCAL_TIMEOUT, is_object_id};
use crate::runner::TaskAttempt;

/// The commits of each side that are fetched in search of the one where they part.
const DEPTHS: [&str; 2] = ["--depth=32", "--depth=512"];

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
        let turn = self.turns.take(path.clone()).await;
        let compare = async {
            let remote = self.open(path, attempt, &order).await.ok()?;
            let head = remote.fetch(self, attempt, &order);
            let base = CommitFetch {
                url,
                ..remote.fetch(self, attempt, &order)
            };
            for depth in DEPTHS {
                head.fetch(&[depth], order.commit).await.ok()?;
                base.fetch(&[depth], target).await.ok()?;
                if let Some(start) = head.merge_base(target, order.commit).await {
                    return head.changed(&start, order.commit).await;
                }
            }
            None
        };
        run_holding(turn, compare).await
    }
}

impl CommitFetch<'_> {
    async fn merge_base(&self, one: &str, other: &str) -> Option<String> {
        let mut process = self.local();
        process.args(["merge-base", one, other]);
        let stdout = process.output(LOCAL_TIMEOUT, LISTING_MAX).await.ok()?;
        Some(String::from_utf8_lossy(&stdout).trim().to_owned())
    }
}
