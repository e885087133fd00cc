//! Adds a commit's submodules to its tree, each at the commit that its parent pins.
//!
//! A submodule that cannot be fetched stays a [`TreeGap`], so it fails only a pipeline that reads it.

use std::collections::{BTreeMap, VecDeque};

use oast_artifacts::SourceTree;
use oast_daemon::secret::redact_urls;
use oast_model::resource::RemoteAccess;
use oast_model::task::RunOrigin;

use super::address::{self, ResolvedRemote};
use super::{CommitFetch, CommitOrder, GitFetcher, LISTING_MAX, LOCAL_TIMEOUT, StoredCommit};
use crate::runner::{AttemptError, TaskAttempt};
use crate::source::gap::TreeGap;

/// Submodules per run, including nested ones. It also ends a repository that contains itself.
const SUBMODULES_MAX: usize = 100;

/// A submodule of a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PinnedSubmodule {
    /// Its directory in the commit.
    pub path: String,
    pub(super) commit: String,
    /// Its settings in `.gitmodules`, such as `url`.
    pub(super) settings: BTreeMap<String, String>,
}

impl CommitFetch<'_> {
    /// Gives the submodules of a commit their settings.
    pub(super) async fn describe_submodules(&self, commit: &str, pinned: &mut [PinnedSubmodule]) {
        if pinned.is_empty() {
            return;
        }
        let mut process = self.local();
        let blob = format!("--blob={commit}:.gitmodules");
        process.args(["config", "--no-includes", &blob, "--null", "--list"]);
        // The command fails if the file is missing or damaged, and then no submodule has a URL.
        let listing = process.output(LOCAL_TIMEOUT, LISTING_MAX).await;
        let listing = listing.unwrap_or_default();
        let listing = String::from_utf8_lossy(&listing);
        let mut sections: BTreeMap<&str, BTreeMap<String, String>> = BTreeMap::new();
        for (name, value) in listing.split('\0').filter_map(|it| it.split_once('\n')) {
            let name = name.strip_prefix("submodule.");
            if let Some((section, key)) = name.and_then(|name| name.rsplit_once('.')) {
                let settings = sections.entry(section).or_default();
                settings.insert(key.to_owned(), value.to_owned());
            }
        }
        let by_path: BTreeMap<&str, &BTreeMap<String, String>> = sections
            .values()
            .filter_map(|settings| Some((settings.get("path")?.trim_end_matches('/'), settings)))
            .collect();
        for module in pinned {
            if let Some(settings) = by_path.get(module.path.as_str()) {
                module.settings.clone_from(*settings);
            }
        }
    }
}

impl GitFetcher {
    /// Returns the commit with the files of its submodules, and of theirs.
    pub async fn with_submodules(
        &self,
        attempt: &TaskAttempt,
        origin: &RunOrigin,
        access: &RemoteAccess,
        mut commit: StoredCommit,
    ) -> Result<StoredCommit, AttemptError> {
        let mut top = CommitOrder::of(origin, access)?;
        let no_access = RemoteAccess::default();
        if origin.is_fork() {
            // The credentials may open other repositories than the one that was forked.
            (top.credentials, top.access) = (None, &no_access);
        }
        let own = std::mem::take(&mut commit.submodules).into_iter();
        let mut waiting: VecDeque<(ResolvedRemote, PinnedSubmodule)> =
            own.map(|module| (top.remote.clone(), module)).collect();
        let is_waiting = |gap: &TreeGap| waiting.iter().any(|(_, it)| it.path == gap.path);
        commit.gaps.retain(|gap| !is_waiting(gap));
        let mut parts = vec![(String::new(), self.read_tree(commit.tree).await?)];
        let mut bytes = parts[0].1.total_bytes();
        let mut count = 0;
        while let Some((parent, module)) = waiting.pop_front() {
            count += 1;
            let fetched = if count > SUBMODULES_MAX {
                let why = format!("a run can fetch at most {SUBMODULES_MAX} submodules");
                Err(AttemptError::failed(why))
            } else if bytes > self.config.tree_max.bytes() {
                Err(AttemptError::failed(
                    "the tree has reached the source.tree_max limit",
                ))
            } else {
                self.submodule(attempt, &top, &parent, &module).await
            };
            let (remote, stored) = match fetched {
                Ok(fetched) => fetched,
                Err(error) => {
                    commit.gaps.push(unavailable_gap(module.path, &error));
                    continue;
                }
            };
            let inside = |path: &str| format!("{}/{path}", module.path);
            for mut gap in stored.gaps {
                if stored.submodules.iter().all(|it| it.path != gap.path) {
                    gap.path = inside(&gap.path);
                    commit.gaps.push(gap);
                }
            }
            for mut nested in stored.submodules {
                nested.path = inside(&nested.path);
                waiting.push_back((remote.clone(), nested));
            }
            let tree: SourceTree = self.read_tree(stored.tree).await?;
            bytes = bytes.saturating_add(tree.total_bytes());
            parts.push((module.path, tree));
        }
        let store = self.store.clone();
        let joining = self
            .tasks
            .blocking("join-trees", move || store.join_trees(&parts));
        commit.tree = joining
            .await?
            .map_err(|err| AttemptError::error(&err))?
            .blob;
        Ok(commit)
    }

    async fn submodule(
        &self,
        attempt: &TaskAttempt,
        top: &CommitOrder<'_>,
        parent: &ResolvedRemote,
        module: &PinnedSubmodule,
    ) -> Result<(ResolvedRemote, StoredCommit), AttemptError> {
        if module.settings.get("update").is_some_and(|it| it == "none") {
            return Err(AttemptError::failed(".gitmodules sets `update = none`"));
        }
        let url = module.settings.get("url");
        let url = url.ok_or_else(|| AttemptError::failed(".gitmodules has no URL for it"))?;
        let remote =
            address::resolve_remote(parent, url, &top.access.hosted, top.credentials.is_some());
        let remote = remote
            .map_err(|why| AttemptError::failed(format!("its URL {} {why}", redact_urls(url))))?;
        let order = CommitOrder {
            credentials: top.credentials.filter(|_| !remote.is_foreign),
            remote: remote.clone(),
            commit: &module.commit,
            label: &module.path,
            full_ref: None,
            before: None,
            target: None,
            is_submodule: true,
            ..top.clone()
        };
        let stored = self.fetch_order(attempt, &order).await?;
        Ok((remote, stored))
    }
}

fn unavailable_gap(path: String, error: &AttemptError) -> TreeGap {
    let reason = error.reason();
    TreeGap {
        path,
        why: format!("is a submodule that cannot be fetched: {reason}"),
        is_ours: matches!(
            error,
            AttemptError::Errored { .. } | AttemptError::Unavailable { .. }
        ),
    }
}
