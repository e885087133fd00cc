//! The branches of GitHub's merge queue. Their commits are not merged yet, so they run like pull
//! requests and never publish.

use oast_model::feature::Feature;
use oast_model::resource::RepositorySpec;
use oast_model::task::{MERGE_QUEUE_PREFIX, PullRequestHead, RunOrigin, RunRef};

use super::other_refs::RefHead;
use crate::state::Ledger;

/// The pull request that a branch named `gh-readonly-queue/TARGET/pr-NUMBER-COMMIT` would merge.
fn queued_pull_request(branch: &str) -> Option<PullRequestHead> {
    let (target, entry) = branch.strip_prefix(MERGE_QUEUE_PREFIX)?.rsplit_once('/')?;
    let (number, _) = entry.strip_prefix("pr-")?.split_once('-')?;
    Some(PullRequestHead {
        number: number.parse().ok()?,
        title: "In the merge queue".to_owned(),
        source_branch: branch.to_owned(),
        target_branch: target.to_owned(),
        fetch_ref: format!("refs/heads/{branch}"),
        ..PullRequestHead::default()
    })
}

impl Ledger {
    /// Whether a push to this branch starts a run.
    pub fn watches_branch(&self, spec: &RepositorySpec, branch: &str) -> bool {
        if !branch.starts_with(MERGE_QUEUE_PREFIX) {
            return spec.watches(branch);
        }
        let is_checked = spec.pull_requests && self.has(Feature::MergeQueues);
        is_checked
            && queued_pull_request(branch).is_some_and(|pull| spec.watches(&pull.target_branch))
    }

    /// The origin and the cause of the run of a queue's branch; `None` for any other branch.
    pub(super) fn queued_origin(
        &self,
        spec: &RepositorySpec,
        branch: &str,
        commit: &str,
    ) -> Option<(RunOrigin, String)> {
        let pull = queued_pull_request(branch).filter(|_| self.has(Feature::MergeQueues))?;
        let target = self
            .refs
            .get(&(spec.name.clone(), pull.target_branch.clone()));
        let cause = format!("merge queue, pull request {}", pull.number);
        let head = RefHead {
            commit: commit.to_owned(),
            reference: RunRef::PullRequest(Box::new(pull)),
        };
        Some((
            head.origin(spec, target.map(|target| target.commit.clone())),
            cause,
        ))
    }
}
