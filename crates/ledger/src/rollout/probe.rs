//! Says which gates a fleet's watcher measures, and on which instances.

use oast_model::fleet::GateProbe;
use oast_model::names::InstanceName;

use crate::state::{BatchKind, BatchPhase, FleetRecord, Rollout, RolloutBatch};

/// The latest batch that a worker has finished, with its index, for as long as it is judged.
pub(super) fn probed_batch(rollout: &Rollout) -> Option<(u32, &RolloutBatch)> {
    let batches = &rollout.batches;
    let place = batches
        .iter()
        .rposition(|batch| batch.phase != BatchPhase::Running)?;
    let is_judged = match batches[place].phase {
        BatchPhase::Passed => rollout.is_on_trial(),
        _ => place + 1 == batches.len(),
    };
    is_judged.then_some((u32::try_from(place).ok()?, &batches[place]))
}

/// The probe of a rollout. It stays the same when its batch passes, so that the measurements go on.
pub fn gate_probe(fleet: &FleetRecord, rollout: &Rollout) -> Option<GateProbe> {
    let (place, batch) = probed_batch(rollout)?;
    // A failed batch is no longer evaluated, but its effects must be observed.
    let is_evaluated = !matches!(batch.phase, BatchPhase::Failed { .. })
        && batch.kind != BatchKind::Rollback
        && !rollout.skips_waits();
    let gates = match is_evaluated {
        true => rollout.gates.clone(),
        false => Vec::new(),
    };
    let (updated, earlier) = match gates.is_empty() {
        true => (Vec::new(), Vec::new()),
        false => (
            fleet.updated_instances(rollout),
            earlier_batches(rollout, place),
        ),
    };
    Some(GateProbe {
        rollout: rollout.id,
        batch: place,
        instances: rollout.evaluated_instances(place as usize).to_vec(),
        version: Some(batch.version.clone()),
        revision: match batch.kind {
            BatchKind::Rollback => rollout.settings.from,
            _ => rollout.settings.to,
        },
        updated,
        earlier,
        gates,
        soak: is_evaluated.then(|| batch.soak.unwrap_or(rollout.strategy.soak)),
    })
}

/// The instances that passed their gates before this batch.
fn earlier_batches(rollout: &Rollout, place: u32) -> Vec<Vec<InstanceName>> {
    let mut batches = vec![Vec::new(); place as usize];
    for (name, batch) in rollout.passed_instances() {
        if batch < place && rollout.is_on_trial() && !rollout.is_promoted(batch) {
            batches[batch as usize].push(name.clone());
        }
    }
    batches.retain(|names| !names.is_empty());
    batches
}
