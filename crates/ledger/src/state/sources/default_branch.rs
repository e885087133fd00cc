//! A repository's default branch, which owns its schedules and base triggers.
//!
//! A schedule of an earlier cluster version may belong to another branch. It keeps running until the
//! default branch declares the same pipeline's triggers. One on `main` or `master`, which was never
//! an accident, moves only when the Repository names another branch.

use std::collections::BTreeMap;

use oast_model::feature::Feature;
use oast_model::names::RepositoryName;
use oast_model::resource::USUAL_BRANCHES;
use oast_model::task::{RunOrigin, RunRef};

use super::reference::{self, CronState};
use crate::state::runs::run;
use crate::state::{ApplyContext, Ledger, Run, SubmitRun};

impl Ledger {
    /// The default branch of a repository; `None` if the farm cannot tell.
    pub fn default_branch(&self, name: &RepositoryName) -> Option<&str> {
        let record = self.repositories.get(name)?;
        let exists = |branch: &str| self.refs.contains(&(name.clone(), branch.to_owned()));
        let remote = record.remote_default.as_deref();
        record.spec.default_among(remote, exists)
    }

    /// Explains the schedules and base triggers of a repository that run on another branch than the
    /// default one, or do not run.
    pub fn trigger_warnings(&self, name: &RepositoryName) -> Vec<String> {
        let record = self.repositories.get(name);
        let Some(record) = record.filter(|_| self.has(Feature::DefaultBranches)) else {
            return Vec::new();
        };
        let default = self.default_branch(name);
        let state = match default {
            Some(default) => format!("the default branch is `{default}`"),
            None => "the default branch is unknown".to_owned(),
        };
        let fix = "set the intended branch in the Repository's `defaultBranch`";
        let mut warnings = Vec::new();
        let mut has_schedule = false;
        for ((_, pipeline), schedule) in self.crons.iter().filter(|(_, cron)| cron.is_of(name)) {
            has_schedule = true;
            if let Some(branch) = schedule.branch().filter(|own| Some(*own) != default) {
                warnings.push(format!(
                    "the schedule or base trigger of pipeline `{pipeline}` runs branch `{branch}`, but {state}: {fix}"
                ));
            }
        }
        let ignored = record.ignored_triggers.as_deref();
        if let Some(branch) = ignored.filter(|branch| !has_schedule && Some(*branch) != default) {
            warnings.push(format!(
                "the schedule or base trigger on branch `{branch}` does not run, because {state}: merge it, or {fix}"
            ));
        }
        warnings
    }

    /// Whether a schedule of the default branch has lost that role.
    pub(super) fn is_of_former_default(&self, name: &RepositoryName, state: &CronState) -> bool {
        let default = self.default_branch(name).filter(|_| state.of_default);
        default.is_some_and(|default| state.branch() != Some(default))
    }

    /// Whether the Repository or its remote names the default branch, so that it is not a guess.
    pub(super) fn is_default_certain(&self, name: &RepositoryName) -> bool {
        self.repositories.get(name).is_some_and(|record| {
            let remote = record.remote_default.as_deref();
            record.spec.default_among(remote, |_| false).is_some()
        })
    }

    /// Whether the default branch leaves this schedule to the branch that has it.
    pub(super) fn keeps_its_branch(&self, name: &RepositoryName, state: &CronState) -> bool {
        let record = self.repositories.get(name);
        let is_named = record.is_some_and(|record| record.spec.default_branch.is_some());
        let is_usual = |branch: &str| USUAL_BRANCHES.contains(&branch);
        !is_named && state.is_of(name) && !state.of_default && state.branch().is_some_and(is_usual)
    }
}

/// What decides a repository's triggers, before a command changes it.
pub(crate) struct TriggerOwnership {
    default: Option<String>,
    named: Option<String>,
    remote: Option<String>,
    schedules: usize,
}

impl TriggerOwnership {
    pub(crate) fn of(ledger: &Ledger, name: &RepositoryName) -> TriggerOwnership {
        let record = ledger.repositories.get(name);
        let schedules = ledger.crons.iter().filter(|(_, state)| state.is_of(name));
        TriggerOwnership {
            default: ledger.default_branch(name).map(str::to_owned),
            named: record.and_then(|record| record.spec.default_branch.clone()),
            remote: record.and_then(|record| record.remote_default.clone()),
            schedules: schedules.count(),
        }
    }

    /// Starts a run that reads the default branch's triggers, if the command has made that
    /// necessary. `heads` are reported commits, whose own runs read them anyway. Returns whether a
    /// run started; a command starts at most one.
    pub(crate) fn settle(
        self,
        ledger: &mut Ledger,
        cx: &ApplyContext,
        name: &RepositoryName,
        heads: &BTreeMap<String, String>,
    ) -> bool {
        if !ledger.has(Feature::DefaultBranches) {
            return false;
        }
        reference::remove_stale_schedules(ledger, name);
        let now = TriggerOwnership::of(ledger, name);
        let (Some(branch), Some(record)) = (&now.default, ledger.repositories.get(name)) else {
            return false;
        };
        let Some(head) = ledger.refs.get(&(name.clone(), branch.clone())) else {
            return false;
        };
        let is_elsewhere =
            |state: &CronState| state.is_of(name) && state.branch() != Some(branch.as_str());
        let is_renamed = (&now.named, &now.remote) != (&self.named, &self.remote);
        let is_needed = now.default != self.default
            || now.schedules < self.schedules
            || (is_renamed && ledger.crons.iter().any(|(_, state)| is_elsewhere(state)));
        let moves = heads.get(branch).is_some_and(|seen| *seen != head.commit);
        if !is_needed || moves || ledger.is_foreign(&record.spec.team, &record.spec.url) {
            return false;
        }
        let submit = SubmitRun {
            team: record.spec.team.clone(),
            repository: Some(name.clone()),
            origin: RunOrigin::Git {
                url: record.spec.url.clone(),
                branch: branch.clone(),
                commit: head.commit.clone(),
                before: None,
                credentials: record.spec.fetch_secret(),
                reference: RunRef::Branch,
            },
            path: record.spec.path.clone(),
            cause: trigger_read_cause(branch),
            inputs: BTreeMap::new(),
            priority: None,
            no_cache: false,
            trace: None,
        };
        run::start(ledger, cx, "farm", submit);
        true
    }
}

fn trigger_read_cause(branch: &str) -> String {
    // Stored text: replicas of all versions must produce the same bytes.
    format!("read the triggers of {branch}")
}

impl Run {
    /// Whether the run only reads its branch's triggers, and bakes nothing.
    pub fn is_trigger_read(&self) -> bool {
        matches!(&self.origin, RunOrigin::Git { branch, .. } if self.cause == trigger_read_cause(branch))
    }
}
