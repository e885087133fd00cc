//! Where a run's files come from, and what its commit is to the repository.

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::feature::{Feature, FeatureSet, UsesFeatures};
use crate::pipeline::SecretRef;
use crate::pipeline::rules::{TAG_PREFIX, glob_matches};

/// Where a run's files come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunOrigin {
    /// A commit of a remote.
    Git {
        /// The remote's URL.
        url: String,
        /// Branch on which it was seen. For any other `reference`, its [label](RunRef::label).
        branch: String,
        /// Full commit id.
        commit: String,
        /// For path filters: the branch's previous commit, or the head of a pull request's target.
        before: Option<String>,
        /// Credentials for the fetch.
        credentials: Option<SecretRef>,
        /// What the commit is. Always a branch below cluster version 4.
        #[serde(default, skip_serializing_if = "RunRef::is_branch")]
        reference: RunRef,
    },
    /// A tree that was uploaded.
    Upload {
        /// Address of the tree in the artifact store.
        tree: Digest,
        /// The commit it is based on, when there is one.
        commit: Option<String>,
        /// Whether it has uncommitted changes.
        dirty: bool,
    },
}

/// What a run's commit is to its repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunRef {
    /// The head of a watched branch.
    #[default]
    Branch,
    /// A tagged commit.
    Tag {
        /// The tag's name.
        name: String,
        /// Whether the Repository's `tags` include it.
        is_watched: bool,
    },
    /// A commit that a user named. Hosts also serve the commits of forks by their ids, so it may be
    /// anybody's.
    Commit,
    /// The head of a pull request.
    PullRequest(Box<PullRequestHead>),
}

/// A pull request, as its host described it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullRequestHead {
    /// Its number in the repository.
    pub number: u64,
    /// Its title.
    pub title: String,
    /// Its author's name on the host.
    pub author: String,
    /// The branch that has its commits.
    pub source_branch: String,
    /// The branch that it would be merged into.
    pub target_branch: String,
    /// Whether its commits come from another repository.
    pub is_fork: bool,
    /// A ref from which its head is reachable, such as `refs/pull/7/head`.
    pub fetch_ref: String,
    /// The remote that has that ref, if it is not the repository's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fetch_url: Option<String>,
    /// Its web page.
    #[serde(default)]
    pub link: String,
}

/// The start of the names of the branches in GitHub's merge queue.
pub const MERGE_QUEUE_PREFIX: &str = "gh-readonly-queue/";

impl PullRequestHead {
    /// Whether it is a merge queue's commit, and not the head that the author has pushed.
    pub fn is_queued(&self) -> bool {
        !self.is_fork && self.source_branch.starts_with(MERGE_QUEUE_PREFIX)
    }
}

impl RunRef {
    /// Whether it is a branch.
    pub const fn is_branch(&self) -> bool {
        matches!(self, RunRef::Branch)
    }

    /// What stands in for the branch's name, such as `tag:v1.2`; `None` for a branch. Git allows no
    /// colon in a branch, so a label never equals one.
    pub fn label(&self, commit: &str) -> Option<String> {
        match self {
            RunRef::Branch => None,
            RunRef::Tag { name, .. } => Some(tag_label(name)),
            RunRef::Commit => Some(format!("commit:{commit:.12}")),
            RunRef::PullRequest(pull) => Some(pull_request_label(pull.number)),
        }
    }
}

/// The label of a tag.
pub fn tag_label(name: &str) -> String {
    format!("{TAG_PREFIX}{name}")
}

/// The label of a pull request.
pub fn pull_request_label(number: u64) -> String {
    format!("pull:{number}")
}

/// Whether a glob of a secret or a fleet's policy includes a branch, or a tag by its label. Tags are
/// often less protected than branches, so only a glob that begins with `tag:` includes one.
pub fn includes_ref(glob: &str, branch_or_label: &str) -> bool {
    match branch_or_label.strip_prefix(TAG_PREFIX) {
        Some(tag) => glob
            .strip_prefix(TAG_PREFIX)
            .is_some_and(|glob| glob_matches(glob, tag)),
        None => glob_matches(glob, branch_or_label),
    }
}

impl RunOrigin {
    /// For a pull request, the head of its target branch, if that is known.
    pub fn target_head(&self) -> Option<RunOrigin> {
        let RunOrigin::Git {
            url,
            before,
            credentials,
            ..
        } = self
        else {
            return None;
        };
        Some(RunOrigin::Git {
            url: url.clone(),
            branch: self.pull_request()?.target_branch.clone(),
            commit: before.clone()?,
            before: None,
            credentials: credentials.clone(),
            reference: RunRef::Branch,
        })
    }

    /// The commit, when there is one.
    pub fn commit(&self) -> Option<&str> {
        match self {
            RunOrigin::Git { commit, .. } => Some(commit),
            RunOrigin::Upload { commit, .. } => commit.as_deref(),
        }
    }

    /// What the commit is to its repository; `None` for an upload.
    pub const fn reference(&self) -> Option<&RunRef> {
        match self {
            RunOrigin::Git { reference, .. } => Some(reference),
            RunOrigin::Upload { .. } => None,
        }
    }

    /// The branch, if the run builds one.
    pub fn branch(&self) -> Option<&str> {
        let is_branch = self.reference().is_some_and(RunRef::is_branch);
        self.watched_ref().filter(|_| is_branch)
    }

    /// The tag, if the run builds one.
    pub fn tag(&self) -> Option<&str> {
        match self.reference()? {
            RunRef::Tag { name, .. } => Some(name),
            RunRef::Branch | RunRef::Commit | RunRef::PullRequest(_) => None,
        }
    }

    /// The pull request, if the run builds one.
    pub fn pull_request(&self) -> Option<&PullRequestHead> {
        match self.reference()? {
            RunRef::PullRequest(pull) => Some(pull),
            RunRef::Branch | RunRef::Tag { .. } | RunRef::Commit => None,
        }
    }

    /// Whether the run builds a pull request from a fork.
    pub fn is_fork(&self) -> bool {
        self.pull_request().is_some_and(|pull| pull.is_fork)
    }

    /// The branch, or the label of a tag, if the Repository watches it. Other files have the trust
    /// of an upload at most.
    pub fn watched_ref(&self) -> Option<&str> {
        let RunOrigin::Git {
            branch, reference, ..
        } = self
        else {
            return None;
        };
        let is_watched = match reference {
            RunRef::Branch => true,
            RunRef::Tag { is_watched, .. } => *is_watched,
            RunRef::Commit | RunRef::PullRequest(_) => false,
        };
        is_watched.then_some(branch.as_str())
    }

    /// The ref of the remote from which the commit is reachable, if one is known.
    pub fn full_ref(&self) -> Option<String> {
        match self.reference()? {
            RunRef::Branch => self.branch().map(|branch| format!("refs/heads/{branch}")),
            RunRef::Tag { name, .. } => Some(format!("refs/tags/{name}")),
            RunRef::Commit => None,
            RunRef::PullRequest(pull) => Some(pull.fetch_ref.clone()),
        }
    }
}

impl UsesFeatures for RunOrigin {
    fn add_features(&self, features: &mut FeatureSet) {
        match self.reference() {
            None | Some(RunRef::Branch) => {}
            Some(RunRef::Tag { .. } | RunRef::Commit) => features.insert(Feature::Tags),
            Some(RunRef::PullRequest(_)) => features.insert(Feature::PullRequests),
        }
    }
}
