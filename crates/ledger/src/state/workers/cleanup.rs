//! Who may change a cleanup record. Workers with wider Azure permissions delete what a record lists,
//! so a worker may list only the resources of its own leases.
//!
//! ```text
//! bake-TASK-TOKEN   written under that lease; marked as over by any worker once the lease has ended
//! VERSION-REGION    written under a lease of the version's run
//! oast-SNAPSHOT     written and renewed under any lease, because bakes share snapshots
//! ```
//!
//! Any worker may finish the cleanup of a record that is due.

use std::time::Duration;

use oast_model::cleanup::{CleanupRecord, DONE, attempt_record_name, copy_name};
use oast_model::ids::{LeaseToken, RunId, TaskId};
use oast_model::task::TaskOwner;
use oast_model::time::Timestamp;

use crate::state::Ledger;

/// How far a worker's clock may differ from the member's.
const CLOCK_SKEW: Duration = Duration::from_secs(10 * 60);

/// A write or removal of a cleanup record.
#[derive(Clone, Copy, Debug)]
pub struct CleanupChange<'c> {
    /// The record's name.
    pub name: &'c str,
    /// The stored record, if there is one.
    pub before: Option<&'c CleanupRecord>,
    /// The new record; None removes it.
    pub after: Option<&'c CleanupRecord>,
}

/// A lease of a run's task.
struct RunLease {
    run: RunId,
    task: TaskId,
    token: LeaseToken,
}

impl RunLease {
    /// Whether only this lease, or its run, uses the name.
    fn owns(&self, name: &str) -> bool {
        name == attempt_record_name(self.task, self.token)
            || name.starts_with(&format!("{}-", copy_name(self.run)))
    }

    /// Whether deleting the record's resources affects only this lease's run. Tagged resources are
    /// deleted only if their tag names the record's run; untagged ones must be named after the lease.
    fn may_list(&self, record: &CleanupRecord) -> bool {
        let prefix = format!("oast-{}-", self.token);
        let is_own = |part: &String| {
            let path = part.split(['?', '#']).next().unwrap_or_default();
            let name = path.rsplit('/').next().unwrap_or_default();
            let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
            name.starts_with(&prefix) && name.chars().all(is_plain)
        };
        record.run == self.run.to_string() && record.parts.iter().all(is_own)
    }

    fn allows(&self, change: CleanupChange<'_>, now: Timestamp) -> bool {
        let CleanupChange { name, before, .. } = change;
        let Some(after) = change.after else {
            return self.owns(name);
        };
        if let Some(completed) = name.strip_suffix(DONE) {
            return self.owns(completed) && after.resources.is_empty() && after.parts.is_empty();
        }
        // A bake that recreates a shared snapshot takes over its record.
        let is_snapshot = name.starts_with("oast-")
            && !after.over
            && is_current(after, now)
            && before.is_none_or(|before| before.resources == after.resources);
        (self.owns(name) || is_snapshot) && self.may_list(after)
    }
}

/// Whether a record claims to have been renewed just now.
fn is_current(record: &CleanupRecord, now: Timestamp) -> bool {
    let renewed_at = Timestamp::from_millis(record.renewed_at);
    now.since(renewed_at).max(renewed_at.since(now)) <= CLOCK_SKEW
}

impl Ledger {
    /// Whether a worker may make this change.
    pub fn may_change_cleanup(
        &self,
        worker: &str,
        change: CleanupChange<'_>,
        now: Timestamp,
    ) -> bool {
        let worker_leases = self.leases.iter();
        let worker_leases = worker_leases.filter(|(_, lease)| lease.worker.as_str() == worker);
        let worker_leases: Vec<RunLease> = worker_leases
            .filter_map(|(token, lease)| match self.tasks.get(&lease.task)?.owner {
                TaskOwner::Run(run) => Some(RunLease {
                    run,
                    task: lease.task,
                    token: *token,
                }),
                _ => None,
            })
            .collect();
        if worker_leases.iter().any(|lease| lease.allows(change, now)) {
            return true;
        }
        let Some(before) = change.before else {
            return change.after.is_none();
        };
        let is_due = before.is_due(now + CLOCK_SKEW);
        let Some(after) = change.after else {
            return is_due;
        };
        let mut allowed = before.clone();
        if after.over && self.is_ended_attempt(change.name) {
            allowed.over = true;
        }
        if is_current(after, now) && before.keep_ms.is_some() && !worker_leases.is_empty() {
            allowed.renewed_at = after.renewed_at;
        }
        if is_due {
            allowed.absent_since = after.absent_since;
        }
        allowed == *after
    }

    fn is_ended_attempt(&self, name: &str) -> bool {
        let mut live = self.leases.iter();
        name.starts_with("bake-")
            && !live.any(|(token, lease)| attempt_record_name(lease.task, *token) == name)
    }
}
