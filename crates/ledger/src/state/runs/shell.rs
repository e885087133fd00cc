//! Debug shells. A shell has no lease, so this record tells every member which worker may read
//! layers and write a log for it.

use std::time::Duration;

use oast_model::ids::RunId;
use oast_model::names::{TeamName, WorkerName};
use oast_model::site::{PlacementRule, WorkerPlacement};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::workers::reserved;
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger};

/// How long a grant lasts: longer than the eight hours after which a worker ends a shell.
const GRANT_TTL: Duration = Duration::from_secs(9 * 60 * 60);
/// Maximum grants on record. The oldest one makes room for the next.
const GRANTS_MAX: usize = 10_000;

/// What decides which workers may serve a run's shell. The ledger no longer has a finished run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShellScope {
    /// The run's team.
    pub team: TeamName,
    /// The placement of the run's pipeline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<WorkerPlacement>,
}

/// Rejects a worker that is reserved for other teams or outside the placement. Either can change
/// after the leader has chosen the worker.
pub(crate) fn check_worker(
    ledger: &Ledger,
    worker: &WorkerName,
    scope: &ShellScope,
) -> Result<(), CommandRejection> {
    reserved::check_reservation(ledger, worker, ledger.current_team(&scope.team))?;
    let rule = ledger.placement_of_shell(scope);
    let site = ledger.site_of(worker.as_str());
    match rule.is_anywhere() || site.is_some_and(|site| rule.admits(worker.as_str(), site)) {
        true => Ok(()),
        false => Err(CommandRejection::Forbidden(format!(
            "worker `{worker}` does not meet the placement rule of the shell, which requires {rule}"
        ))),
    }
}

/// Records a grant, and deletes those that have expired.
pub(crate) fn record_grant(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    worker: WorkerName,
    run: RunId,
) -> CommandReply {
    let is_full = ledger.shells.len() >= GRANTS_MAX;
    let oldest = ledger.shells.iter().min_by_key(|(_, until)| **until);
    let expired = ledger.shells.iter().filter(|(_, until)| **until <= cx.now);
    let stale = expired.chain(oldest.filter(|_| is_full));
    let stale: Vec<_> = stale.map(|(key, _)| key.clone()).collect();
    for key in &stale {
        ledger.shells.remove(key);
    }
    ledger.shells.insert((worker, run), cx.now + GRANT_TTL);
    CommandReply::Done
}

impl Ledger {
    /// What a shell's team and pipeline require of its worker.
    pub fn placement_of_shell(&self, scope: &ShellScope) -> PlacementRule {
        let of_team = self.team_placement(self.current_team(&scope.team));
        of_team.narrowed(scope.placement.as_ref())
    }

    /// The runs for which a worker may serve a debug shell.
    pub fn shells_of(&self, worker: &str, now: Timestamp) -> impl Iterator<Item = RunId> {
        let grants = self.shells.iter();
        grants.filter_map(move |((holder, run), until)| {
            (holder.as_str() == worker && now < *until).then_some(*run)
        })
    }
}
