//! Planted bugs in the leader's decisions: proposals and orders that the real one does not make.

use oast_ledger::rollout::instance_names;
use oast_ledger::state::{
    Command, FaultReport, FleetFault, FleetRecord, IncidentChange, Ledger, RunningVersions,
};
use oast_model::fleet::{ObservedFleet, VersionRef};
use oast_model::names::FleetName;
use oast_model::task::{BatchAction, WorkOrder};

use crate::bugs::{Bug, planted};

/// The decision that a buggy leader adds when it receives an observation.
pub(super) fn extra_decision(
    ledger: &Ledger,
    fleet: &FleetName,
    seen: &ObservedFleet,
) -> Option<Command> {
    let fleet = ledger.fleets().get(fleet)?;
    if planted(Bug::IgnoredInstances) {
        let unused = ledger.expired_versions(&RunningVersions::default());
        let mut running = seen.instances.iter().flat_map(|one| &one.version);
        return running
            .find(|version| unused.contains(version))
            .map(expiry_of);
    }
    let serving = seen.instances.iter().filter(|one| one.available()).count();
    let has_failed = fleet.incidents.severity().is_some();
    if planted(Bug::HastyAlarm) && fleet.good.is_some() && !has_failed {
        let total = fleet.total();
        let fault = FleetFault::OutOfService { serving: 0, total };
        return (serving < total as usize).then(|| incident_of(fleet, Some(fault)));
    }
    if planted(Bug::HastyRecovery) && has_failed && serving > 0 {
        return Some(incident_of(fleet, None));
    }
    if planted(Bug::ExpiredNewest) {
        let image = ledger.images().get(&fleet.spec.channel.image)?;
        let newest = &ledger
            .versions_of(image)
            .find(|one| one.has_replica())?
            .version;
        let has_channel = image
            .channels
            .values()
            .any(|number| *number == newest.number);
        return (image.keep.is_some() && !has_channel).then(|| expiry_of(newest));
    }
    None
}

/// Alters one of the reconciler's decisions as a buggy leader would.
pub(super) fn alter_decision(ledger: &Ledger, command: &mut Command) {
    if planted(Bug::SilentOutage)
        && let Command::RecordIncidents { changes } = command
    {
        changes.retain(|change| change.report.is_none());
    }
    if planted(Bug::UnprovenScaleOut)
        && let Command::BeginBatch(begin) = command
        && matches!(
            (begin.rollout, &begin.action),
            (None, BatchAction::Deploy(_))
        )
        && let Some(id) = ledger
            .fleets()
            .get(&begin.fleet)
            .and_then(|fleet| fleet.active)
        && let Some(rollout) = ledger.rollouts().get(&id)
        && let Some(version) = rollout.wanted()
    {
        begin.rollout = Some(id);
        begin.action = BatchAction::Deploy(version.clone());
    }
}

/// Alters the order that a worker receives.
pub(super) fn alter_order(ledger: &Ledger, work: &mut WorkOrder) {
    if planted(Bug::DeclaredRollback)
        && let WorkOrder::Batch { fleet, .. } = work
        && let Some(record) = ledger.fleets().get(&fleet.name)
    {
        **fleet = record.spec.clone();
    }
    if planted(Bug::ExcessRemoval)
        && let WorkOrder::Batch { order, fleet, .. } = work
        && order.action == BatchAction::Remove
        && !order.instances.is_empty()
    {
        order.instances.extend(instance_names(fleet));
    }
}

fn incident_of(fleet: &FleetRecord, fault: Option<FleetFault>) -> Command {
    let change = IncidentChange {
        fleet: fleet.spec.name.clone(),
        report: fault.map(FaultReport::from),
        lasted_ms: 0,
    };
    Command::RecordIncidents {
        changes: vec![change],
    }
}

fn expiry_of(version: &VersionRef) -> Command {
    Command::ExpireVersions {
        image: version.image.clone(),
        numbers: [version.number].into(),
    }
}
