//! Records who pushed each commit to a hosted repository.
//!
//! A commit's author is any text that the pusher chose, so approvals cannot rely on it alone. Git
//! writes the authenticated user into the branch's reflog before it moves the branch. Every scan
//! therefore finds the pusher, also one that runs ahead of the push's own report. A ref in the
//! ledger carries its pusher itself.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tokio::process::Command;

/// Where the pushers of a scan's branches are found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BranchPushers {
    /// In the reflogs of the repository in this directory.
    Reflogs(PathBuf),
    /// Here, by branch.
    Listed(BTreeMap<String, String>),
}

impl BranchPushers {
    /// The user who moved a branch to the commit that the scan has found.
    pub(super) async fn of(&self, branch: &str, commit: &str) -> Option<String> {
        match self {
            BranchPushers::Reflogs(repository) => find_pusher(repository, branch, commit).await,
            BranchPushers::Listed(users) => users.get(branch).cloned(),
        }
    }
}

/// Makes `git receive-pack` record this user. Must precede the subcommand's name.
pub(super) fn record_pusher(git: &mut Command, user: &str) {
    git.args(["-c", "core.logAllRefUpdates=true"])
        .env("GIT_COMMITTER_NAME", "oast")
        // Git removes some characters from identities.
        .env("GIT_COMMITTER_EMAIL", URL_SAFE_NO_PAD.encode(user));
}

/// The user who moved a branch to this commit; None if no push through a member did.
pub(super) async fn find_pusher(repository: &Path, branch: &str, commit: &str) -> Option<String> {
    let reflog = repository.join("logs/refs/heads").join(branch);
    let reflog = tokio::fs::read_to_string(reflog).await.ok()?;
    reflog.lines().rev().find_map(|line| {
        // OLD NEW oast <USER> TIME ZONE
        let rest = line.split_once(' ')?.1.strip_prefix(commit)?;
        let (user, _) = rest.strip_prefix(" oast <")?.split_once('>')?;
        String::from_utf8(URL_SAFE_NO_PAD.decode(user).ok()?).ok()
    })
}

/// The references that a push report lists as updated.
pub(super) fn updated_refs(report: &[u8]) -> Vec<String> {
    let report = String::from_utf8_lossy(report);
    let lines = report
        .lines()
        .filter_map(|line| line.split_once("ok refs/"));
    lines.map(|(_, name)| format!("refs/{name}")).collect()
}

/// The branches among those references.
pub(super) fn updated_branches(report: &[u8]) -> BTreeSet<String> {
    let refs = updated_refs(report);
    let branches = refs.iter().filter_map(|it| it.strip_prefix("refs/heads/"));
    branches.map(str::to_owned).collect()
}
