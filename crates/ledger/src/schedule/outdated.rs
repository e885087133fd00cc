//! Takes work away from a worker of an earlier version, when its grant could not foresee the need.

use oast_model::feature::{Feature, FeatureSet};
use oast_model::ids::LeaseToken;
use oast_model::task::{AttemptOutcome, Task, TaskKind};

use super::SchedulableWorker;
use crate::state::Ledger;

fn leased_task(ledger: &Ledger, token: LeaseToken) -> Option<&Task> {
    ledger.tasks().get(&ledger.leases().get(&token)?.task)
}

/// The worker's leases that need features which it lacks, each with those features. This happens
/// when a fleet is declared again between a grant and its assignment.
pub fn unsupported_leases(
    ledger: &Ledger,
    worker: &SchedulableWorker,
) -> Vec<(LeaseToken, FeatureSet)> {
    if worker.features.supports(FeatureSet::ALL) {
        return Vec::new();
    }
    let tokens = ledger.index().leases_of(&worker.worker, worker.incarnation);
    let unsupported = tokens.filter_map(|token| {
        let required = ledger.required_features(leased_task(ledger, token)?);
        let missing = worker.features.missing(required);
        (!missing.is_empty()).then_some((token, missing))
    });
    unsupported.collect()
}

/// The outcome to record for an attempt that a worker reported as failed.
///
/// Nobody knows a pipeline's keys before it is read, so any worker may get a source task, and an
/// outdated one rejects the keys that it does not know. A current worker then reads the pipeline
/// again. If none is connected the failure stands, with a line that names the possible cause.
pub fn review_failure(
    ledger: &Ledger,
    token: LeaseToken,
    mut outcome: AttemptOutcome,
    workers: &[SchedulableWorker],
) -> AttemptOutcome {
    let AttemptOutcome::Failed {
        details,
        no_file: false,
        ..
    } = &mut outcome
    else {
        return outcome;
    };
    let task = leased_task(ledger, token).filter(|task| task.kind == TaskKind::Source);
    let lease = ledger.leases().get(&token);
    let reporter = lease.and_then(|lease| workers.iter().find(|one| one.worker == lease.worker));
    let (Some(task), Some(reporter)) = (task, reporter) else {
        return outcome;
    };
    let in_force = FeatureSet::up_to(ledger.farm().version);
    let missing = reporter.features.missing(in_force);
    if missing.is_empty() || !ledger.has(Feature::SourceHandover) {
        return outcome;
    }
    let mut class = ledger.task_class(task);
    class.features = class.features.union(missing);
    let can_take_over = |other: &SchedulableWorker| {
        !other.cordoned && other.can(&class) && ledger.works_for(other.worker.as_str(), &task.team)
    };
    if workers.iter().any(can_take_over) {
        return AttemptOutcome::Outdated { missing };
    }
    details.push(format!(
        "worker `{}` runs an earlier version of Oast than the farm: if the pipeline uses newer keys or names, upgrade the worker",
        reporter.worker
    ));
    outcome
}
