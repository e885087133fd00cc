//! Workers that are drained for maintenance.
//!
//! The leader grants them no new leases; their running tasks finish normally.

use oast_model::names::WorkerName;
use oast_model::principal::{AccessVerb, Principal};

use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger, OperatorStamp};

/// Maximum number of drained workers.
const DRAINED_MAX: usize = 100_000;

/// Drains a worker, or undrains it if no reason is given. It need not be connected.
pub(crate) fn drain_worker(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    worker: WorkerName,
    reason: Option<String>,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Manage, None)?;
    let is_drained = ledger.drained.contains(&worker);
    if is_drained == reason.is_some() {
        return Ok(CommandReply::Unchanged);
    }
    let Some(reason) = reason else {
        ledger.drained.remove(&worker);
        return Ok(CommandReply::Done);
    };
    if ledger.drained.len() >= DRAINED_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a farm can have at most {DRAINED_MAX} drained workers: undrain those that no longer exist"
        )));
    }
    let signed = OperatorStamp {
        by: who.name.clone(),
        reason,
        at: cx.now,
    };
    ledger.drained.insert(worker, signed);
    Ok(CommandReply::Done)
}
