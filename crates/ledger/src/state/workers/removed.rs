//! Removed workers, whose certificates are no longer accepted.
//!
//! ```text
//! RemoveWorker --> its leases end; sessions, certificates and join tokens for its name are refused
//!     without a reason: the worker is readmitted with its existing certificate
//! ```

use oast_model::names::WorkerName;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::reason::ReasonCode;

use super::lease;
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger, OperatorStamp};

/// Maximum number of removed workers on record.
const REMOVED_MAX: usize = 10_000;

/// Removes or readmits a worker.
pub(crate) fn remove_worker(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    worker: WorkerName,
    reason: Option<String>,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Manage, None)?;
    let is_removed = ledger.removed.contains(&worker);
    let Some(reason) = reason else {
        return Ok(match is_removed {
            true => {
                ledger.removed.remove(&worker);
                CommandReply::Done
            }
            false => CommandReply::Unchanged,
        });
    };
    if is_removed {
        return Ok(CommandReply::Unchanged);
    }
    // A misspelt name would leave the intended worker active.
    if !ledger.knows_worker(&worker) {
        return Err(CommandRejection::NotFound {
            kind: "worker".into(),
            name: worker.to_string(),
        });
    }
    if ledger.removed.len() >= REMOVED_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a farm records at most {REMOVED_MAX} removed workers: readmit those that no longer exist"
        )));
    }
    for token in ledger.index.leases_of_all(&worker) {
        lease::expire(ledger, cx, token, ReasonCode::WorkerRemoved.into())?;
    }
    let signed = OperatorStamp {
        by: who.name.clone(),
        reason,
        at: cx.now,
    };
    ledger.removed.insert(worker, signed);
    Ok(CommandReply::Done)
}

/// Why a worker is rejected; None if it is admitted.
pub(super) fn worker_rejection(ledger: &Ledger, worker: &WorkerName) -> Option<CommandRejection> {
    ledger.removed.get(worker).map(|signed| {
        CommandRejection::Forbidden(format!(
            "worker `{worker}` was removed {signed}; `oast operator worker readmit {worker}` allows it to rejoin"
        ))
    })
}

impl Ledger {
    /// Why the worker was removed; None if it was not.
    pub fn why_removed(&self, worker: &str) -> Option<String> {
        let worker = WorkerName::new(worker).ok()?;
        worker_rejection(self, &worker).map(|why| why.to_string())
    }
}
