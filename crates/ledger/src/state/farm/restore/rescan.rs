//! A restored farm takes every head that it has lost for a new push. Only a commit that appears after
//! its first complete scan of the Repository is one, however long the Git host stays unavailable.

use oast_model::ids::Seq;
use oast_model::names::FleetName;
use oast_model::reason::ReasonCode;
use oast_model::task::{RunOrigin, RunRef};
use serde::{Deserialize, Serialize};

use crate::state::{Ledger, RepositoryRecord, Run};

/// A Repository's first complete scan after a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreScan {
    /// It has not succeeded yet.
    Due,
    /// This command recorded its end.
    Done(Seq),
}

impl RepositoryRecord {
    /// Whether the leader has yet to make that scan. It makes none of a Repository that only users run.
    pub fn awaits_restore_scan(&self) -> bool {
        let spec = &self.spec;
        let is_watched =
            spec.hosted().is_some() || spec.poll.is_some() || spec.webhook_secret.is_some();
        self.restore_scan == Some(RestoreScan::Due) && is_watched && self.may_scan_all()
    }
}

impl Ledger {
    /// Whether a scan started this run for a ref that the lost farm may have seen.
    pub(super) fn is_rediscovered(&self, run: &Run) -> bool {
        let is_tag = matches!(
            run.origin,
            RunOrigin::Git {
                reference: RunRef::Tag { .. },
                ..
            }
        );
        let name = run.repository.as_ref().filter(|_| run.is_push() || is_tag);
        let record = name.and_then(|name| self.repositories.get(name));
        record.is_some_and(|record| match record.restore_scan {
            Some(RestoreScan::Done(end)) => run.id.0 < end,
            _ => record.awaits_restore_scan(),
        })
    }

    /// Why a run only publishes instead of failing, if it names a fleet that the lost farm may have had.
    /// A failure would turn a commit red that this fleet still serves.
    pub(crate) fn kept_from_lost_fleet(&self, run: &Run, fleet: &FleetName) -> Option<ReasonCode> {
        let may_be_lost = self.fleet_named_by(&run.team, fleet).is_none()
            && (self.awaits_decision() || self.is_rediscovered(run));
        may_be_lost.then(|| {
            ReasonCode::rejected(format!(
                "fleet `{fleet}` is not in the restored state, so declare it after `oast operator reconcile`"
            ))
        })
    }
}
