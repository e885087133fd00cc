//! Authorizes a certificate-authenticated worker's store access, based on its leases.

use oast_artifacts::SegmentKey;
use oast_ledger::state::Ledger;
use oast_model::artifact::ArtifactRef;
use oast_model::feature::Feature;
use oast_model::ids::{ExecutionId, LeaseToken, RunId, TaskId};
use oast_model::task::{Task, command_log_folder};
use oast_model::time::Timestamp;
use oast_proto::worker::v1::AppendLogRequest;
use oast_tls::CertificateName;

use crate::archive::{ArchiveError, ArchiveHandle};

/// Whether a worker holds any lease.
pub(super) fn holds_lease(view: &Ledger, worker: &CertificateName) -> bool {
    let mut holders = view.index().holders();
    holders.any(|(holder, _, leases)| holder.as_str() == worker.name() && !leases.is_empty())
}

/// Whether a worker has work that reads the store. Before cluster version 3, debug shells leave no
/// record, so an idle worker cannot be recognized.
pub(super) fn may_read(view: &Ledger, worker: &CertificateName, now: Timestamp) -> bool {
    !view.has(Feature::ShellGrants)
        || holds_lease(view, worker)
        || view.shells_of(worker.name(), now).next().is_some()
}

/// The artifacts of a worker's leases and debug shells.
pub(super) async fn readable_artifacts(
    view: &Ledger,
    archive: &ArchiveHandle,
    worker: &CertificateName,
    now: Timestamp,
) -> Result<Vec<ArtifactRef>, ArchiveError> {
    let leases = view.leases().iter();
    let worker_leases = leases.filter(|(_, lease)| lease.worker.as_str() == worker.name());
    let mut all: Vec<ArtifactRef> = worker_leases
        .flat_map(|(token, _)| view.readable_artifacts(*token))
        .collect();
    let shells: Vec<RunId> = view.shells_of(worker.name(), now).collect();
    for run in shells {
        if let Some(record) = archive.find_run(view, run).await? {
            let layers = record.tasks.iter().flat_map(Task::finished_layers);
            all.extend(layers.map(|layer| ArtifactRef::Layer(layer.manifest)));
            all.extend(record.run.tree().map(ArtifactRef::Tree));
        }
    }
    Ok(all)
}

/// Whether a worker holds a lease of the team that owns a hosted repository.
pub(super) fn works_for_owner(view: &Ledger, worker: &CertificateName, repository: &str) -> bool {
    let Some(owner) = view.owner_of_hosted(repository) else {
        // The data of a deleted repository may still be there.
        return false;
    };
    let worker_leases = view.leases().iter().map(|(_, lease)| lease);
    let mut worker_leases = worker_leases.filter(|lease| lease.worker.as_str() == worker.name());
    worker_leases.any(|lease| {
        let task = view.tasks().get(&lease.task);
        task.is_some_and(|task| task.team == *owner)
    })
}

/// Whether a worker holds this lease, for a batch of the fleet with this external name.
fn changes_fleet(view: &Ledger, worker: &CertificateName, fleet: &str, token: LeaseToken) -> bool {
    let lease = view.leases().get(&token);
    let lease = lease.filter(|lease| lease.worker.as_str() == worker.name());
    let order = lease.and_then(|lease| view.tasks().get(&lease.task)?.kind.batch());
    order.is_some_and(|order| order.fleet.external() == fleet)
}

/// Whether a log belongs to an attempt of this worker. The attempt may have ended, because its last
/// lines can arrive after its report.
pub(super) async fn owns_log(
    view: &Ledger,
    archive: &ArchiveHandle,
    worker: &CertificateName,
    log: &AppendLogRequest,
    now: Timestamp,
) -> Result<bool, ArchiveError> {
    let key = SegmentKey {
        run: log.run.clone(),
        task: log.task.clone(),
        attempt: log.attempt,
    };
    if let Some((fleet, token)) = key.evidence_owner().or_else(|| key.tails_owner()) {
        return Ok(changes_fleet(
            view,
            worker,
            fleet,
            LeaseToken::from_u64(token),
        ));
    }
    let is_own = |task: &Task| {
        task.id.to_string() == log.task
            && task.attempts.iter().any(|attempt| {
                attempt.token.as_u64() == log.attempt && attempt.worker.as_str() == worker.name()
            })
    };
    let task_id = log.task.parse::<TaskId>().ok();
    let open = task_id.and_then(|id| view.tasks().get(&id));
    let Ok(id) = log.run.parse() else {
        // Batches and commands without a run. A finished task leaves no record to check.
        let is_of_command = |id: TaskId| log.run == command_log_folder(ExecutionId(id.seq));
        let is_known = log.run.starts_with("repair-") || task_id.is_some_and(is_of_command);
        return Ok(is_known && open.is_none_or(is_own));
    };
    // A hook can outlive its rollout.
    let hook = open.filter(|task| is_own(task));
    if let Some((_, execution)) = hook.and_then(|task| view.execution_of(task)) {
        return Ok(execution.run() == Some(id));
    }
    let Some(record) = archive.find_run(view, id).await? else {
        return Ok(false);
    };
    if log.task == "shell" {
        let mut shells = view.shells_of(worker.name(), now);
        return Ok(!view.has(Feature::ShellGrants) || shells.any(|run| run == id));
    }
    if record.tasks.iter().any(is_own) {
        return Ok(true);
    }
    for id in record.run.rollouts {
        let rollout = archive.find_rollout(view, id).await?;
        if rollout.is_some_and(|rollout| rollout.tasks.iter().any(is_own)) {
            return Ok(true);
        }
    }
    Ok(false)
}
