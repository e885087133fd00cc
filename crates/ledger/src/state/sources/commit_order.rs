//! Orders runs and versions by their commits, and names the authors between two versions.
//!
//! Only commits of one Repository are compared. Uploads, and commits whose history no worker has read,
//! keep the order of their runs.

use std::collections::BTreeSet;

use oast_model::commits::{AddedCommits, CommitGraph, CommitRelation};
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::RunId;
use oast_model::names::RepositoryName;
use oast_model::reason::ReasonCode;
use oast_model::task::RunOrigin;

use crate::state::{FleetRecord, ImageVersion, Ledger, Run, VersionSource};

/// Whether a run's commit may take the place of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitStanding {
    /// It may, even if its run began first.
    Ahead,
    /// The later run wins.
    Level,
    /// Only a user may put it there.
    Behind,
    /// The same, because it may be behind.
    Unordered,
}

/// Adds what a run's source task has read to its Repository's graph.
pub(crate) fn record_history(ledger: &mut Ledger, id: RunId, history: &CommitGraph) {
    let run = ledger
        .runs
        .get(&id)
        .filter(|_| ledger.has(Feature::CommitHistory));
    let name = run.and_then(|run| {
        let name = run.repository.as_ref()?;
        (ledger.repositories.get(name)?.spec.team == run.team).then(|| name.clone())
    });
    if let Some(name) = name {
        let empty = CommitGraph::default();
        let graph = history.merged_with(ledger.commit_graphs.get(&name).unwrap_or(&empty));
        ledger.commit_graphs.insert(name, graph);
    }
}

impl ImageVersion {
    /// Its commit and watched ref, if it comes from this Repository.
    pub(crate) fn place_in(&self, repository: &RepositoryName) -> Option<(&str, Option<&str>)> {
        let source = match &self.published.as_ref()?.source {
            VersionSource::Branch(source) => Some(source),
            VersionSource::Upload => None,
        };
        let is_own = match &self.repository {
            Some(own) => own == repository,
            None => source?.repository == Some(repository.bare()),
        };
        is_own.then_some((
            self.commit.as_deref()?,
            source.map(|source| source.branch.as_str()),
        ))
    }
}

impl Ledger {
    /// The recent commits of a Repository.
    pub fn commit_graph(&self, name: &RepositoryName) -> Option<&CommitGraph> {
        self.commit_graphs.get(name)
    }

    /// The graph and the commits of two versions of one Repository.
    fn commits_of(
        &self,
        one: &VersionRef,
        other: &VersionRef,
    ) -> Option<(&CommitGraph, &str, &str)> {
        let (one, other) = (self.versions.get(one)?, self.versions.get(other)?);
        let name = one.repository.as_ref().or(other.repository.as_ref())?;
        Some((
            self.commit_graphs.get(name)?,
            one.place_in(name)?.0,
            other.place_in(name)?.0,
        ))
    }

    /// How a version's commit relates to another's. `None` unless both are from one Repository with a graph.
    pub fn commit_relation(
        &self,
        version: &VersionRef,
        other: &VersionRef,
    ) -> Option<CommitRelation> {
        let (graph, commit, other) = self.commits_of(version, other)?;
        Some(graph.relation(commit, other))
    }

    /// The known commits that a version has and `base` lacks.
    pub fn commits_added(
        &self,
        version: &VersionRef,
        base: &VersionRef,
    ) -> Option<AddedCommits<'_>> {
        let (graph, commit, base) = self.commits_of(version, base)?;
        Some(graph.added(commit, Some(base)))
    }

    /// Whether a version is older than another: by their commits, or else by when they were published.
    pub fn is_older(&self, version: &VersionRef, other: &VersionRef) -> bool {
        let records = self.versions.get(version).zip(self.versions.get(other));
        match self.commit_relation(version, other) {
            Some(CommitRelation::Older) => true,
            Some(CommitRelation::Newer) => false,
            _ if version.image == other.image => version.number < other.number,
            _ => records.is_some_and(|(version, other)| version.run < other.run),
        }
    }

    /// The standing of a run against another commit of its Repository, which was seen on `other_ref`.
    pub(crate) fn standing_against(
        &self,
        run: &Run,
        other: &str,
        other_ref: Option<&str>,
    ) -> Option<CommitStanding> {
        use CommitRelation::{Diverged, Newer, Older, Same, Unknown};
        let RunOrigin::Git {
            branch,
            commit,
            before,
            reference,
            ..
        } = &run.origin
        else {
            return None;
        };
        let name = run.repository.as_ref()?;
        let graph = self
            .commit_graphs
            .get(name)
            .filter(|graph| graph.contains(commit))?;
        let head = self
            .refs
            .get(&(name.clone(), branch.clone()))
            .filter(|_| reference.is_branch());
        let to_head = head.map(|head| graph.relation(commit, &head.commit));
        let (is_head, is_dropped) = (
            to_head == Some(Same),
            matches!(to_head, Some(Newer | Diverged)),
        );
        let is_forced = || {
            let was_reset = before
                .as_ref()
                .is_some_and(|before| matches!(graph.relation(before, commit), Newer | Diverged));
            is_head && (other_ref == Some(branch.as_str()) || (was_reset && run.is_push()))
        };
        Some(match graph.relation(commit, other) {
            Newer if !is_dropped => CommitStanding::Ahead,
            Older if !is_forced() => CommitStanding::Behind,
            Diverged if is_dropped => CommitStanding::Behind,
            Unknown if !is_head && (head.is_none() || !run.is_push()) => CommitStanding::Unordered,
            _ => CommitStanding::Level,
        })
    }

    /// The standing of an open run against a version.
    pub(crate) fn standing_of(&self, run: RunId, current: &VersionRef) -> CommitStanding {
        let standing = self.runs.get(&run).and_then(|run| {
            let (commit, branch) = self
                .versions
                .get(current)?
                .place_in(run.repository.as_ref()?)?;
            self.standing_against(run, commit, branch)
        });
        standing.unwrap_or(CommitStanding::Level)
    }

    /// Why a run leaves a fleet alone although it has published this version.
    pub(crate) fn reason_to_skip(
        &self,
        run: RunId,
        version: &VersionRef,
        fleet: &FleetRecord,
    ) -> Option<ReasonCode> {
        let target = fleet.target.as_ref().map(|target| &target.version);
        // A revoked version still serves after a failed rollout, but is no target.
        let target = target.or(fleet.good.as_ref());
        let queued = fleet.requested.as_ref().map(|queued| &queued.version);
        let cause = target.into_iter().chain(queued).find_map(|current| {
            let (version, current) = (version.clone(), current.clone());
            match self.standing_of(run, &current) {
                CommitStanding::Behind => Some(ReasonCode::OlderCommit { version, current }),
                CommitStanding::Unordered => Some(ReasonCode::UnorderedCommit { version, current }),
                CommitStanding::Ahead | CommitStanding::Level => None,
            }
        });
        let cause = cause.or_else(|| self.kept_from_run(run, fleet))?;
        Some(ReasonCode::OnlyPublished {
            version: version.clone(),
            fleet: fleet.spec.name.clone(),
            cause: Box::new(cause.into()),
        })
    }

    /// Who wrote or pushed the commits that `to` adds to a fleet's stable version, or else its own
    /// commit. A kept fleet without such a version may lack any commit.
    pub(crate) fn added_authors(&self, fleet: &FleetRecord, to: &VersionRef) -> BTreeSet<String> {
        let added = fleet
            .good
            .as_ref()
            .and_then(|from| self.commits_added(to, from));
        let own = || {
            let (graph, commit, _) = self.commits_of(to, to)?;
            Some(match fleet.restore {
                Some(_) => graph.history_of(commit),
                None => graph.added(commit, None),
            })
        };
        let (Some(added), Some(image)) = (added.or_else(own), self.images.get(&to.image)) else {
            return BTreeSet::new();
        };
        let is_added = |one: &&ImageVersion| {
            one.repository.is_some()
                && one
                    .commit
                    .as_ref()
                    .is_some_and(|commit| added.contains(commit))
        };
        let makers = self
            .versions_of(image)
            .filter(is_added)
            .flat_map(|one| one.made_by.clone());
        makers.chain(added.authors()).collect()
    }

    /// Whether a forced push has taken a version's commit off its branch.
    pub(crate) fn is_dropped(&self, version: &VersionRef) -> bool {
        let to_head = self.versions.get(version).and_then(|record| {
            let name = record.repository.as_ref()?;
            let (commit, branch) = record.place_in(name)?;
            let head = self.refs.get(&(name.clone(), branch?.to_owned()))?;
            Some(self.commit_graphs.get(name)?.relation(commit, &head.commit))
        });
        matches!(
            to_head,
            Some(CommitRelation::Newer | CommitRelation::Diverged)
        )
    }
}
