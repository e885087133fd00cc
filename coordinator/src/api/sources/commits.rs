//! The commit of a version, and the commits between two versions.
//!
//! Git lists the commits of a hosted repository. Members have no copy of other repositories, so
//! those ranges list the commits that started runs. The ledger's graph says on which side each is.
//!
//! Pages ask many times a second, so results are cached. A range loads in a task of its own, and a
//! page that cannot wait for it shows it at its next refresh.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_daemon::task::TaskPolicy;
use oast_ledger::state::{ImageVersion, Run};
use oast_model::commits::{CommitGraph, CommitRelation};
use oast_model::fleet::VersionRef;
use oast_model::ids::RunId;
use oast_model::names::{FleetName, PipelineName, RepositoryName, TeamName};
use oast_model::resource::hosted_repository_name;
use oast_model::task::RunOrigin;
use oast_model::time::Timestamp;
use oast_proto::v1;
use tokio::sync::{Semaphore, watch};

use crate::api::CommitsApi;
use crate::api::auth::ApiCaller;
use crate::archive::{ArchiveError, ArchiveQuery, HistoryArchive, IndexSelector, RunSummary};
use crate::git::history::{COMMITS_MAX, LoggedCommit};
use crate::ledger_client::FarmView;

/// How long a call that is about one range waits for it.
pub(crate) const PATIENCE: Duration = Duration::from_secs(2);
/// Maximum commits listed on each side of a range.
const LISTED_MAX: usize = 100;
/// Maximum entries of each cache.
const CACHED_MAX: usize = 8192;
/// Maximum ranges that load at the same time.
const LOADS_MAX: usize = 2;
/// How long Git may take for one range.
const GIT_TIMEOUT: Duration = Duration::from_secs(30);
/// An incomplete range is loaded again after this time, because Git may have failed only briefly.
const RELOAD_AFTER: Duration = Duration::from_secs(300);

/// The facts about a run that do not change once it has published a version.
#[derive(Debug)]
pub(crate) struct BuildFacts {
    id: RunId,
    team: TeamName,
    commit: v1::Commit,
    repository: Option<RepositoryName>,
    /// The remote's URL and the branch; `None` for an upload.
    remote: Option<(String, String)>,
    pub(crate) pipeline: Option<PipelineName>,
    /// The fleets of its pipeline, each with its place in the order.
    pub(crate) turns: Vec<(FleetName, u32)>,
}

impl BuildFacts {
    fn of(run: &Run) -> BuildFacts {
        let fleets = run.fleets().into_iter();
        let mut turns: Vec<(FleetName, u32)> =
            fleets.map(|one| (one.fleet.clone(), one.turn)).collect();
        // Below cluster version 4, only the pipeline has the order.
        if turns.is_empty() {
            let rollout_targets = run.pipeline.iter().flat_map(|pipeline| &pipeline.rollout);
            turns.extend(rollout_targets.map(|one| one.fleet.clone()).zip(1..));
        }
        BuildFacts {
            id: run.id,
            team: run.team.clone(),
            commit: v1::Commit {
                id: run.origin.commit().unwrap_or_default().to_owned(),
                subject: run.subject.clone().unwrap_or_default(),
                author: run.author.clone().unwrap_or_default(),
                at_ms: run.started_at.as_millis(),
                run: run.id.to_string(),
                dirty: matches!(run.origin, RunOrigin::Upload { dirty: true, .. }),
                branch: String::new(),
            },
            repository: run.repository.clone(),
            remote: match &run.origin {
                RunOrigin::Git { url, branch, .. } => Some((url.clone(), branch.clone())),
                RunOrigin::Upload { .. } => None,
            },
            pipeline: run.pipeline.as_ref().map(|pipeline| pipeline.name.clone()),
            turns,
        }
    }

    /// Its branch or tag, unless that is the repository's default branch.
    fn notable_branch(&self, view: &FarmView) -> Option<&str> {
        let branch = self.remote.as_ref()?.1.as_str();
        let repository = self.repository.as_ref();
        let default = repository.and_then(|name| view.default_branch(name));
        is_notable_branch(branch, default).then_some(branch)
    }

    pub(crate) fn hosted_repository(&self) -> Option<&str> {
        hosted_repository_name(&self.remote.as_ref()?.0)
    }
}

/// The label of a run that was started for a commit would only repeat the commit.
fn is_notable_branch(branch: &str, default: Option<&str>) -> bool {
    default != Some(branch) && !branch.starts_with("commit:")
}

/// The two runs of a range, and the hosted repository that the caller may read for it.
type RangeKey = (RunId, RunId, Option<String>);

#[derive(Debug)]
struct CachedRange {
    began: Duration,
    /// `None` while it loads.
    result: watch::Receiver<Option<v1::CommitRange>>,
}

/// The runs and ranges that were asked for lately.
#[derive(Debug)]
pub(crate) struct CommitCache {
    builds: Mutex<BTreeMap<RunId, Arc<BuildFacts>>>,
    ranges: Mutex<BTreeMap<RangeKey, CachedRange>>,
    loads: Semaphore,
}

impl Default for CommitCache {
    fn default() -> CommitCache {
        CommitCache {
            builds: Mutex::default(),
            ranges: Mutex::default(),
            loads: Semaphore::new(LOADS_MAX),
        }
    }
}

/// Locks a cache and makes room for one entry. Keys begin with a run, so the oldest goes first.
fn lock_with_room<K: Ord, V>(cache: &Mutex<BTreeMap<K, V>>) -> MutexGuard<'_, BTreeMap<K, V>> {
    let mut entries = cache.lock().unwrap_or_else(PoisonError::into_inner);
    if entries.len() >= CACHED_MAX {
        entries.pop_first();
    }
    entries
}

/// A version, unless it was deleted or the caller may not see it.
pub(crate) fn visible_version<'v>(
    view: &'v FarmView,
    caller: &ApiCaller,
    version: &VersionRef,
) -> Option<&'v ImageVersion> {
    let record = view.versions().get(version);
    record.filter(|record| caller.can_view(&record.team))
}

impl CommitsApi {
    /// The run that built a version, unless it was pruned or the caller may not see it.
    pub(crate) async fn build_facts(
        &self,
        view: &FarmView,
        caller: &ApiCaller,
        version: &ImageVersion,
    ) -> Option<Arc<BuildFacts>> {
        let (id, builds) = (version.run, &self.cache.builds);
        let cached = lock_with_room(builds).get(&id).cloned();
        let facts = match cached {
            Some(facts) => facts,
            None => {
                let record = self.archive.find_run(view, id).await.ok()??;
                let facts = Arc::new(BuildFacts::of(&record.run));
                lock_with_room(builds).insert(id, Arc::clone(&facts));
                facts
            }
        };
        let is_visible = caller.can_view_record(view, &facts.team, id.0);
        is_visible.then_some(facts)
    }

    /// The commit of a version that the caller may see.
    pub(crate) async fn commit_of(
        &self,
        view: &FarmView,
        caller: &ApiCaller,
        version: &ImageVersion,
    ) -> v1::Commit {
        match self.build_facts(view, caller, version).await {
            Some(facts) => v1::Commit {
                branch: facts.notable_branch(view).unwrap_or_default().to_owned(),
                ..facts.commit.clone()
            },
            None => v1::Commit {
                id: version.commit.clone().unwrap_or_default(),
                ..v1::Commit::default()
            },
        }
    }

    /// The commits between two versions that the caller may see. `None` if one of their runs is
    /// unavailable, if their order is unknown, or if the range is still loading after `patience`.
    pub(crate) async fn commits_between(
        &self,
        view: &FarmView,
        caller: &ApiCaller,
        from: &ImageVersion,
        to: &ImageVersion,
        patience: Duration,
    ) -> Option<v1::CommitRange> {
        let from = self.build_facts(view, caller, from).await?;
        let to = self.build_facts(view, caller, to).await?;
        let (old, new) = (&from.commit, &to.commit);
        if from.id == to.id || (old.id == new.id && from.remote.is_some() && to.remote.is_some()) {
            return Some(range_of(Vec::new(), Vec::new(), true));
        }
        // A deleted repository's name may belong to another team by now.
        let repository = to.hosted_repository().filter(|name| {
            let owner = view.owner_of_hosted(name);
            from.hosted_repository() == Some(*name)
                && owner.is_some_and(|owner| caller.can_view(owner))
        });
        let repository = repository.map(str::to_owned);
        let mut result = self.range_result(from, to, repository);
        let loaded = async move {
            let range = result.wait_for(Option::is_some).await.ok()?;
            Option::clone(&range).filter(|range| *range != v1::CommitRange::default())
        };
        with_timeout(&**self.farm.clock(), patience, loaded)
            .await
            .ok()?
    }

    /// The cached range, which starts loading if it is missing.
    fn range_result(
        &self,
        from: Arc<BuildFacts>,
        to: Arc<BuildFacts>,
        repository: Option<String>,
    ) -> watch::Receiver<Option<v1::CommitRange>> {
        let key = (from.id, to.id, repository.clone());
        let began = self.farm.clock().monotonic();
        let mut ranges = lock_with_room(&self.cache.ranges);
        if let Some(cached) = ranges.get(&key) {
            let is_incomplete = match &*cached.result.borrow() {
                Some(range) => !range.complete,
                // Its task has ended without a result.
                None => cached.result.has_changed().is_err(),
            };
            if !is_incomplete || began < cached.began + RELOAD_AFTER {
                return cached.result.clone();
            }
        }
        let (sender, result) = watch::channel(None);
        let cached = CachedRange {
            began,
            result: result.clone(),
        };
        ranges.insert(key, cached);
        drop(ranges);
        let api = self.clone();
        let loading = async move {
            let _permit = api.cache.loads.acquire().await;
            let range = api.load_range(from, to, repository).await;
            sender.send_replace(Some(range));
        };
        // The handle is not needed: the result arrives through the channel.
        let _handle = self
            .tasks
            .spawn("list-commits", TaskPolicy::CONNECTION, loading);
        result
    }

    async fn load_range(
        &self,
        from: Arc<BuildFacts>,
        to: Arc<BuildFacts>,
        repository: Option<String>,
    ) -> v1::CommitRange {
        if let Some(repository) = repository {
            let (old, new) = (&from.commit.id, &to.commit.id);
            let reading = self.repositories.log_between(&repository, old, new);
            match with_timeout(&**self.farm.clock(), GIT_TIMEOUT, reading).await {
                Ok(Ok(log)) => return range_of_log(log),
                Ok(Err(error)) => tracing::warn!(%repository, %error, "Failed to list commits."),
                Err(_) => tracing::warn!(%repository, "Timed out listing commits."),
            }
        }
        let is_forward = from.id < to.id;
        let ends = [from.commit.clone(), to.commit.clone()];
        let source = to.repository.clone().filter(|name| {
            from.repository.as_ref() == Some(name) && from.remote.is_some() && to.remote.is_some()
        });
        let view = self.farm.view();
        let graph = source.and_then(|name| view.commit_graph(&name));
        let graph = graph.filter(|graph| ends.iter().any(|end| graph.contains(&end.id)));
        let of_any_ref = graph.is_some();
        let (older, newer) = if is_forward { (from, to) } else { (to, from) };
        let (api, last) = (self.clone(), newer.commit.clone());
        let listing = self.archive.read("list-pushes", move |archive| {
            api.pushes_between(archive, &older, &newer, of_any_ref)
        });
        // The archive reports its own failures, and the range is a lower bound anyway.
        let commits = listing.await.unwrap_or_else(|_| vec![last]);
        if let Some(graph) = graph {
            return range_in_graph(graph, &ends, commits);
        }
        match is_forward {
            true => range_of(commits, Vec::new(), false),
            false => range_of(Vec::new(), commits, false),
        }
    }

    /// The commits of the runs after `older` and up to `newer`, newest first. Without `of_any_ref`,
    /// only those on their branch. Blocks.
    fn pushes_between(
        &self,
        archive: &HistoryArchive,
        older: &BuildFacts,
        newer: &BuildFacts,
        of_any_ref: bool,
    ) -> Result<Vec<v1::Commit>, ArchiveError> {
        let mut commits = vec![newer.commit.clone()];
        let (Some(repository), Some((_, branch))) = (&newer.repository, &newer.remote) else {
            return Ok(commits);
        };
        if older.remote != newer.remote && !of_any_ref {
            return Ok(commits);
        }
        let query = ArchiveQuery {
            by: IndexSelector::Repository(repository.to_string()),
            before: Some(newer.id.0),
            since: Some(Timestamp::from_millis(older.commit.at_ms)),
            until: None,
            limit: LISTED_MAX,
        };
        let view = self.farm.view();
        let team = view.current_team(&newer.team);
        let finished = archive.list(&query, |run: &RunSummary| {
            run.team == *team
                && run.repository == repository.as_str()
                && (of_any_ref || run.branch == *branch)
        })?;
        let mut ids: BTreeSet<RunId> = finished.ids.into_iter().map(RunId).collect();
        let open = view.runs().iter_from(older.id).map(|(id, _)| *id);
        ids.extend(open.take_while(|id| *id < newer.id));
        for id in ids.into_iter().rev().take_while(|id| *id > older.id) {
            let facts = match view.runs().get(&id) {
                Some(open) => Some(BuildFacts::of(open)),
                None => archive
                    .find_run(&view, id)?
                    .map(|one| BuildFacts::of(&one.run)),
            };
            let is_related = |facts: &BuildFacts| {
                facts.remote == newer.remote
                    || (of_any_ref
                        && facts.remote.is_some()
                        && facts.repository == newer.repository)
            };
            let facts = facts.filter(|facts| facts.team == *team && is_related(facts));
            // A commit can have several runs.
            let commit = facts.map(|facts| facts.commit).filter(|commit| {
                commit.id != older.commit.id && commits.iter().all(|other| other.id != commit.id)
            });
            commits.extend(commit);
        }
        Ok(commits)
    }
}

/// Sorts the commits of runs into the sides of a range. Empty and incomplete if the order is unknown.
fn range_in_graph(
    graph: &CommitGraph,
    [old, new]: &[v1::Commit; 2],
    mut commits: Vec<v1::Commit>,
) -> v1::CommitRange {
    if graph.relation(&new.id, &old.id) == CommitRelation::Unknown {
        return v1::CommitRange::default();
    }
    commits.retain(|commit| commit.id != old.id && commit.id != new.id);
    let [(added, added_count), (removed, removed_count)] =
        [(new, old), (old, new)].map(|(head, base)| {
            let side = graph.added(&head.id, Some(&base.id));
            let listed = std::iter::once(head)
                .chain(&commits)
                .filter(|commit| side.contains(&commit.id));
            (Vec::from_iter(listed.cloned()), side.count())
        });
    let complete = (added.len(), removed.len()) == (added_count, removed_count);
    let [added_count, removed_count] =
        [added_count, removed_count].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
    v1::CommitRange {
        added_count,
        removed_count,
        ..range_of(added, removed, complete)
    }
}

fn range_of_log(log: Vec<LoggedCommit>) -> v1::CommitRange {
    let complete = log.len() < COMMITS_MAX;
    let (mut added, mut removed) = (Vec::new(), Vec::new());
    for commit in log {
        let side = match commit.is_added {
            true => &mut added,
            false => &mut removed,
        };
        side.push(v1::Commit {
            id: commit.id,
            subject: commit.subject,
            author: commit.author,
            at_ms: commit.at.as_millis(),
            ..v1::Commit::default()
        });
    }
    range_of(added, removed, complete)
}

fn range_of(
    mut added: Vec<v1::Commit>,
    mut removed: Vec<v1::Commit>,
    complete: bool,
) -> v1::CommitRange {
    let [added_count, removed_count] =
        [added.len(), removed.len()].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
    added.truncate(LISTED_MAX);
    removed.truncate(LISTED_MAX);
    v1::CommitRange {
        added,
        removed,
        added_count,
        removed_count,
        complete,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_branch_but_the_default_one_is_named() {
        for (branch, default, is_named) in [
            ("main", Some("main"), false),
            ("main", Some("prod"), true),
            ("feature/cart", None, true),
            ("tag:v1", Some("main"), true),
            ("commit:0123456789ab", Some("main"), false),
        ] {
            assert_eq!(is_notable_branch(branch, default), is_named, "{branch}");
        }
    }

    #[test]
    fn a_forced_push_removes_commits_whatever_the_order_of_the_runs() {
        let log = "c3 c2\0\nc2 c1\0\nfix c1\0\nc1 \0\nfar \0";
        let graph = CommitGraph::of(&oast_model::commits::parse_log(log));
        let commit = |id: &str| v1::Commit {
            id: id.into(),
            ..Default::default()
        };
        let ids = |side: &[v1::Commit]| String::from_iter(side.iter().map(|one| one.id.as_str()));
        for (new, expected) in [
            ("c2", "+0  -1 c3"),
            ("fix", "+1 fix -2 c3"),
            ("far", "+0  -0 "),
        ] {
            let range = range_in_graph(
                &graph,
                &["c3", new].map(commit),
                vec![commit(new), commit("c1")],
            );
            let shown = format!(
                "+{} {} -{} {}",
                range.added_count,
                ids(&range.added),
                range.removed_count,
                ids(&range.removed)
            );
            assert_eq!((shown.as_str(), range.complete), (expected, new == "c2"));
        }
    }
}
