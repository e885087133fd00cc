//! Turns a scan of a remote's branches into the next command that reports it.
//!
//! The first full scan of a Repository records the branches that already exist without running
//! them, except for the default branch. So does the first one after its `url` or `branches` changed.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::feature::Feature;
use oast_model::ids::Seq;
use oast_model::names::RepositoryName;
use oast_model::resource::RepositorySpec;
use serde::{Deserialize, Serialize};

use crate::state::{Ledger, RefLookup, RepositoryRecord};

/// Longest branch name in bytes. Git cannot store a longer one as a file.
pub const BRANCH_BYTES_MAX: usize = 4_096;
/// Branches that a Repository watches.
const WATCHED_MAX: usize = 20_000;
/// The same before cluster version 4, where each of them starts a run.
const RELEASED_WATCHED_MAX: usize = 1_000;
/// Branches in each list of one command.
const REPORTED_MAX: usize = 100;

/// Whether the ledger has all of a repository's branches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BranchListing {
    /// The scans were those of cluster versions 1 to 3, which reported the first 1,000 by name.
    #[default]
    Truncated,
    /// No scan has listed them for this declaration, so an unknown branch may be old.
    Pending,
    /// An unknown branch is new.
    Complete,
}

impl BranchListing {
    /// The state after a Repository is applied.
    pub(crate) fn after_apply(
        before: Option<&RepositoryRecord>,
        spec: &RepositorySpec,
    ) -> BranchListing {
        // Webhooks alone report only the branches that were pushed, and an apply scans them all.
        let knows_all = |before: &RepositoryRecord| {
            let is_listed = spec.hosted().is_some() || before.listing != BranchListing::Truncated;
            before.spec.poll.is_some() || (spec.poll.is_none() && is_listed)
        };
        let sees_the_same = |before: &&RepositoryRecord| {
            before.spec.url == spec.url
                && before.spec.branches == spec.branches
                && knows_all(before)
        };
        let before = before.filter(sees_the_same);
        before.map_or(BranchListing::Pending, |before| before.listing)
    }
}

impl RepositoryRecord {
    /// Whether a scan of all of a Repository's refs is possible and starts only runs for new commits.
    ///
    /// Before cluster version 4, a Repository without `poll` knows only the branches that webhooks have
    /// reported. A full scan would run all the others, until it is applied with a change.
    pub fn may_scan_all(&self) -> bool {
        let spec = &self.spec;
        // Members never read local files.
        let is_local = spec.url.starts_with('/') || spec.url.starts_with("file://");
        let is_listed = self.listing != BranchListing::Truncated;
        spec.hosted().is_some() || spec.poll.is_some() || (is_listed && !is_local)
    }
}

/// What a scan found on a remote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BranchScan {
    /// Branch to full commit id.
    pub refs: BTreeMap<String, String>,
    /// The single branch that was scanned; none if all were.
    pub only: Option<String>,
    /// The branch that the remote's `HEAD` names.
    pub default: Option<String>,
    /// The branches of the push that caused the scan.
    pub pushed: BTreeSet<String>,
}

/// The part of a scan that the ledger lacks, as far as one command holds it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanReport {
    /// The branches whose commits start runs.
    pub refs: BTreeMap<String, String>,
    /// Everything else.
    pub looked: RefLookup,
}

/// Explains why a branch starts no runs if its name is too long.
pub fn overlong_branch(branch: &str) -> Option<String> {
    (branch.len() > BRANCH_BYTES_MAX).then(|| {
        let start = &branch[..branch.floor_char_boundary(40)];
        format!(
            "branch `{start}...` starts no runs, because its name is longer than {BRANCH_BYTES_MAX} bytes: rename it"
        )
    })
}

/// A branch of the remote that the Repository watches.
struct WatchedBranch<'a> {
    name: &'a String,
    commit: &'a String,
    /// Its position among them, by name.
    position: usize,
    /// The commit that the ledger has for it.
    known: Option<&'a String>,
    is_default: bool,
}

impl Ledger {
    /// The next report of a scan that began after the command `since`; `None` if the ledger has all
    /// of it.
    pub fn next_scan_report(
        &self,
        name: &RepositoryName,
        scan: &BranchScan,
        since: Seq,
    ) -> Option<ScanReport> {
        let record = self.repositories.get(name)?;
        let mut watched = self.watched_branches(record, scan);
        watched.truncate(self.watched_max());
        // An empty result more likely means a missing directory than a repository without branches.
        let is_full = scan.only.is_none() && !scan.refs.is_empty();
        let lists = is_full
            && self.has(Feature::DefaultBranches)
            && record.listing != BranchListing::Complete;
        // `git push --all` brings old branches along with the default one.
        let is_import = watched.iter().any(|it| it.is_default && it.known.is_none());
        let is_stale = |branch: &WatchedBranch<'_>| {
            let was_pushed = scan.pushed.contains(branch.name) && !is_import;
            let may_be_old =
                record.listing == BranchListing::Pending || branch.position >= RELEASED_WATCHED_MAX;
            lists && may_be_old && branch.known.is_none() && !branch.is_default && !was_pushed
        };
        let moved = watched.iter().filter(|it| it.known != Some(it.commit));
        let (stale, moved): (Vec<&WatchedBranch<'_>>, Vec<&WatchedBranch<'_>>) =
            moved.partition(|branch| is_stale(branch));
        let some = |all: &[&WatchedBranch<'_>]| -> BTreeMap<String, String> {
            let some = all.iter().take(REPORTED_MAX);
            some.map(|it| (it.name.clone(), it.commit.clone()))
                .collect()
        };
        let mut report = ScanReport::default();
        // The default branch stays unknown until the last stale one is recorded: see `is_import`.
        if stale.len() <= REPORTED_MAX {
            report.refs = some(&moved);
            report.looked.listed = lists.then_some(record.revision);
        }
        report.looked.stale = some(&stale);
        if self.has(Feature::RefLookups) && (is_full || scan.only.is_some()) {
            report.looked.gone = self.deleted_branches(name, scan);
        }
        if self.has(Feature::DefaultBranches) && scan.default != record.remote_default {
            let default = scan.default.clone();
            report.looked.default_branch = default.filter(|it| it.len() <= BRANCH_BYTES_MAX);
        }
        if report == ScanReport::default() {
            return None;
        }
        report.looked.since = self.has(Feature::RefLookups).then_some(since);
        Some(report)
    }

    /// Explains which watched branches of a scan start no runs.
    pub fn scan_problem(&self, name: &RepositoryName, scan: &BranchScan) -> Option<String> {
        let record = self.repositories.get(name)?;
        let (watched, limit) = (self.watched_branches(record, scan), self.watched_max());
        if let Some(first) = watched.get(limit) {
            return Some(format!(
                "a Repository watches at most {limit} branches, so {} start no runs, such as `{}`: delete branches, or narrow `branches`",
                watched.len() - limit,
                first.name
            ));
        }
        let mut all = scan.refs.keys().filter(|it| record.spec.watches(it));
        all.find_map(|branch| overlong_branch(branch))
    }

    fn watched_max(&self) -> usize {
        match self.has(Feature::DefaultBranches) {
            true => WATCHED_MAX,
            false => RELEASED_WATCHED_MAX,
        }
    }

    /// The default branch, then those that the ledger knows, then the others.
    fn watched_branches<'a>(
        &'a self,
        record: &RepositoryRecord,
        scan: &'a BranchScan,
    ) -> Vec<WatchedBranch<'a>> {
        let spec = &record.spec;
        let remote = scan.default.as_deref().or(record.remote_default.as_deref());
        let default = spec.default_among(remote, |branch| scan.refs.contains_key(branch));
        let all = scan.refs.iter();
        let mut watched: Vec<WatchedBranch<'a>> = all
            .filter(|(name, _)| name.len() <= BRANCH_BYTES_MAX && self.watches_branch(spec, name))
            .enumerate()
            .map(|(position, (name, commit))| {
                let ref_state = self.refs.get(&(spec.name.clone(), name.clone()));
                WatchedBranch {
                    name,
                    commit,
                    position,
                    known: ref_state.map(|ref_state| &ref_state.commit),
                    is_default: default == Some(name.as_str()),
                }
            })
            .collect();
        watched.sort_by_key(|branch| (!branch.is_default, branch.known.is_none()));
        watched
    }

    /// Branches that the ledger knows and the remote does not have.
    fn deleted_branches(&self, name: &RepositoryName, scan: &BranchScan) -> BTreeSet<String> {
        let known_refs = self.refs.keys().filter(|(of, _)| of == name);
        known_refs
            .map(|(_, branch)| branch)
            .filter(|branch| scan.only.as_ref().is_none_or(|only| only == *branch))
            .filter(|branch| !scan.refs.contains_key(*branch))
            .take(REPORTED_MAX)
            .cloned()
            .collect()
    }
}
