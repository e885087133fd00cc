//! The status of pipelines, branch by branch.
//!
//! Finished runs are not in the ledger, so the caller collects them in [`LatestResults`]. Only a
//! success, a failure or an error is a result: a skipped or cancelled run says nothing about its
//! branch.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use oast_model::ids::RunId;
use oast_model::names::{RepositoryName, TeamName};
use oast_model::task::{EndStatus, RunOrigin};

use super::progress::of_ending;
use super::{StatusLevel, StatusSummary};
use crate::state::{Ledger, Run};

/// The number of newest open runs that are examined.
const OPEN_RUNS_MAX: usize = 1000;
/// The number of commits per branch whose result is kept.
const COMMITS_MAX: usize = 8;
/// The name under which uploads with an unreadable pipeline file are listed.
const UNNAMED: &str = "uploads";

/// What the status of a pipeline needs of a finished run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinishedRun {
    /// Its id.
    pub id: RunId,
    /// The owning team.
    pub team: TeamName,
    /// Empty if its pipeline file was never read.
    pub pipeline: String,
    /// Empty for an upload.
    pub repository: String,
    /// Empty for an upload.
    pub branch: String,
    /// Empty if it has none.
    pub commit: String,
    /// How it ended.
    pub ending: EndStatus,
}

/// A sequence of runs, of which the newest result counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RunLine {
    /// A repository has one pipeline file, so the name in that file is not part of the key.
    Branch {
        repository: String,
        branch: String,
    },
    Uploads {
        pipeline: String,
    },
}

impl RunLine {
    fn new(repository: &str, branch: &str, pipeline: &str) -> RunLine {
        match repository.is_empty() || branch.is_empty() {
            true => RunLine::Uploads {
                pipeline: pipeline.to_owned(),
            },
            false => RunLine::Branch {
                repository: repository.to_owned(),
                branch: branch.to_owned(),
            },
        }
    }
}

#[derive(Clone, Debug, Default)]
struct LineResults {
    /// The newest result of each recent commit, newest first.
    runs: Vec<FinishedRun>,
    /// The pipeline's name in the newest run that read it.
    name: Option<(RunId, String)>,
}

impl LineResults {
    /// The head's result, so that retries of older commits change nothing. Otherwise the newest.
    fn current(&self, head: Option<&str>, is_own: impl Fn(RunId) -> bool) -> Option<&FinishedRun> {
        let own = || self.runs.iter().filter(|run| is_own(run.id));
        let of_head = own().find(|run| head == Some(run.commit.as_str()));
        of_head.or_else(|| own().next())
    }
}

/// The newest results of each branch, and of each pipeline's uploads.
#[derive(Clone, Debug, Default)]
pub struct LatestResults(BTreeMap<(TeamName, RunLine), LineResults>);

impl LatestResults {
    /// Adds a run. Neither the order nor a repetition matters.
    pub fn add(&mut self, run: FinishedRun) {
        let line = RunLine::new(&run.repository, &run.branch, &run.pipeline);
        let results = self.0.entry((run.team.clone(), line)).or_default();
        if !run.pipeline.is_empty() && results.name.as_ref().is_none_or(|(id, _)| *id < run.id) {
            results.name = Some((run.id, run.pipeline.clone()));
        }
        let runs = &mut results.runs;
        let is_outdated = runs
            .iter()
            .any(|known| known.commit == run.commit && known.id >= run.id);
        if is_outdated || matches!(run.ending, EndStatus::Cancelled | EndStatus::Skipped) {
            return;
        }
        runs.retain(|known| known.commit != run.commit);
        runs.push(run);
        runs.sort_by_key(|known| Reverse(known.id));
        runs.truncate(COMMITS_MAX);
    }

    /// Files the results of renamed teams under their present names.
    pub fn follow_renames(&mut self, ledger: &Ledger) {
        let keys = self.0.keys();
        let renamed = keys.filter(|(team, _)| ledger.current_team(team) != team);
        for key in renamed.cloned().collect::<Vec<_>>() {
            let results = self.0.remove(&key).unwrap_or_default();
            let (team, line) = (ledger.current_team(&key.0), key.1.clone());
            let current = self.0.entry((team.clone(), line)).or_default();
            current.name = current.name.take().max(results.name);
            for run in results.runs {
                let team = team.clone();
                self.add(FinishedRun { team, ..run });
            }
        }
    }

    /// Drops the results of branches that no longer exist. A run that is newer than the ledger may
    /// belong to a branch that the ledger does not know yet.
    pub fn forget_deleted_branches(&mut self, ledger: &Ledger) {
        self.0.retain(|(_, line), results| {
            let RunLine::Branch { repository, branch } = line else {
                return true;
            };
            let mut runs = results.runs.iter();
            let exists = |name: RepositoryName| {
                default_branch(ledger, &name) == *branch
                    || ledger.refs().contains(&(name, branch.clone()))
            };
            runs.any(|run| run.id.0 > ledger.seq()) || repository.parse().is_ok_and(exists)
        });
    }
}

/// The status of one branch of a pipeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BranchStatus {
    /// Empty for uploads.
    pub branch: String,
    /// Whether it is the repository's default branch.
    pub is_default: bool,
    /// The run that determines the status.
    pub run: RunId,
    /// A failure lasts until a later run succeeds. Otherwise this is the status of the newest run.
    pub summary: StatusSummary,
}

/// The status of a pipeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PipelineStatus {
    /// The owning team.
    pub team: TeamName,
    /// Its name, or its repository's name until its file has been read.
    pub name: String,
    /// Empty if it has only uploads.
    pub repository: String,
    /// The status of its first branch.
    pub summary: StatusSummary,
    /// The default branch, then the others from newest to oldest. Never empty.
    pub branches: Vec<BranchStatus>,
}

/// The branch whose status is that of its pipeline.
fn default_branch(ledger: &Ledger, repository: &RepositoryName) -> String {
    ledger
        .default_branch(repository)
        .unwrap_or("main")
        .to_owned()
}

/// The status of every pipeline of the wanted teams, by team and name. `of_open` gives the status of
/// an open run.
pub fn of_pipelines(
    ledger: &Ledger,
    results: &LatestResults,
    is_wanted: impl Fn(&TeamName) -> bool,
    of_open: impl Fn(&Run) -> StatusSummary,
) -> Vec<PipelineStatus> {
    let lines = current_lines(ledger, results, is_wanted, of_open);
    // A branch can rename its pipeline, or break the file that names it.
    let mut names: BTreeMap<&str, ((bool, RunId), &str)> = BTreeMap::new();
    for line in lines.iter().filter(|line| !line.name.is_empty()) {
        let rank = (line.status.is_default, line.status.run);
        let best = names.entry(&line.repository).or_insert((rank, &line.name));
        *best = (*best).max((rank, line.name.as_str()));
    }
    let mut pipelines: BTreeMap<(&TeamName, &str, &str), Vec<BranchStatus>> = BTreeMap::new();
    let (uploads, pushed): (Vec<_>, Vec<_>) =
        lines.iter().partition(|line| line.repository.is_empty());
    for line in pushed {
        let repository = line.repository.as_str();
        let name = names.get(repository).map_or(repository, |(_, name)| *name);
        let branches = pipelines.entry((&line.team, name, repository)).or_default();
        branches.push(line.status.clone());
    }
    for line in &uploads {
        let run = line.status.run;
        // An upload counts only until a newer run of its pipeline. An unnamed one may belong to any.
        let is_newer = |other: &CurrentLine| other.team == line.team && other.status.run > run;
        if line.name.is_empty() && lines.iter().any(is_newer) {
            continue;
        }
        let name = if line.name.is_empty() {
            UNNAMED
        } else {
            line.name.as_str()
        };
        let pipeline_entry = pipelines.range((&line.team, name, "")..).next();
        let pipeline_entry =
            pipeline_entry.filter(|((team, other, _), _)| **team == line.team && *other == name);
        let repository = pipeline_entry.map_or("", |((_, _, repository), _)| *repository);
        let branches = pipelines.entry((&line.team, name, repository)).or_default();
        if branches.iter().all(|branch| branch.run < run) {
            branches.push(line.status.clone());
        }
    }
    let status =
        |((team, name, repository), mut branches): ((&TeamName, &str, &str), Vec<BranchStatus>)| {
            branches.sort_by_key(|branch| Reverse((branch.is_default, branch.run)));
            Some(PipelineStatus {
                team: team.clone(),
                name: name.to_owned(),
                repository: repository.to_owned(),
                summary: branches.first()?.summary.clone(),
                branches,
            })
        };
    pipelines.into_iter().filter_map(status).collect()
}

/// A line that still exists, with its status.
struct CurrentLine {
    team: TeamName,
    /// Empty for uploads.
    repository: String,
    /// The pipeline's name; empty if no run has read it.
    name: String,
    status: BranchStatus,
}

fn current_lines(
    ledger: &Ledger,
    results: &LatestResults,
    is_wanted: impl Fn(&TeamName) -> bool,
    of_open: impl Fn(&Run) -> StatusSummary,
) -> Vec<CurrentLine> {
    let mut open: BTreeMap<(TeamName, RunLine), &Run> = BTreeMap::new();
    // A pull request says nothing about the pipeline's state.
    let newest = ledger.runs().iter().rev();
    let newest =
        newest.filter(|(_, run)| is_wanted(&run.team) && run.origin.pull_request().is_none());
    for (_, run) in newest.take(OPEN_RUNS_MAX) {
        let repository = run.repository.as_ref().map_or("", |name| name.as_str());
        let branch = match &run.origin {
            RunOrigin::Git { branch, .. } => branch.as_str(),
            RunOrigin::Upload { .. } => "",
        };
        let line = RunLine::new(repository, branch, pipeline_name(run).unwrap_or_default());
        open.entry((run.team.clone(), line)).or_insert(run);
    }
    let only_open = open.keys().filter(|key| !results.0.contains_key(*key));
    let current = |key: &(TeamName, RunLine)| {
        let (team, line) = key;
        if !is_wanted(team) || !ledger.teams().contains(team) {
            return None;
        }
        let (repository, branch, head, is_default) = match line {
            RunLine::Uploads { .. } => ("", "", None, false),
            RunLine::Branch { repository, branch } => {
                let name: RepositoryName = repository.parse().ok()?;
                let record = ledger.repositories().get(&name);
                record.filter(|record| record.spec.team == *team)?;
                let is_default = default_branch(ledger, &name) == *branch;
                let head = ledger.refs().get(&(name, branch.clone()));
                // A deleted branch has no status.
                if head.is_none() && !is_default && !open.contains_key(key) {
                    return None;
                }
                let head = head.map(|head| head.commit.as_str());
                (repository.as_str(), branch.as_str(), head, is_default)
            }
        };
        // Earlier runs belong to a deleted team or Repository of the same name.
        let record = ledger.repositories().get(repository);
        let start = ledger.team_start(team).map(|start| start.seq);
        let start = start.max(record.and_then(|record| record.created));
        let is_own = |id: RunId| start.is_none_or(|start| id.0 >= start);
        let finished = results.0.get(key);
        let open = open.get(key).copied().filter(|run| is_own(run.id));
        let result = finished.and_then(|finished| finished.current(head, is_own));
        let result = result.map(|run| (run.id, of_ending(run.ending, String::new())));
        let (run, summary) = match (result, open) {
            (Some(failed), _) if failed.1.level == StatusLevel::Critical => failed,
            (Some(result), Some(open)) if open.id < result.0 => result,
            (_, Some(open)) => (open.id, of_open(open)),
            (result, None) => result?,
        };
        let finished_name = finished.and_then(|finished| finished.name.as_ref());
        let finished_name = finished_name.filter(|(id, _)| is_own(*id));
        let name = open.and_then(pipeline_name);
        let name = name.or_else(|| finished_name.map(|(_, name)| name.as_str()));
        Some(CurrentLine {
            team: team.clone(),
            repository: repository.to_owned(),
            name: name.unwrap_or_default().to_owned(),
            status: BranchStatus {
                branch: branch.to_owned(),
                is_default,
                run,
                summary,
            },
        })
    };
    results
        .0
        .keys()
        .chain(only_open)
        .filter_map(current)
        .collect()
}

fn pipeline_name(run: &Run) -> Option<&str> {
    run.pipeline.as_ref().map(|pipeline| pipeline.name.as_str())
}
