//! Converts the state of a fleet's autoscaling.

use oast_ledger::autoscale::ScalingOutlook;
use oast_ledger::state::{FleetRecord, SizeChange};
use oast_proto::v1;

/// `None` for a fleet without `scale`. Only the leader has an outlook.
pub(crate) fn of_fleet(
    fleet: &FleetRecord,
    outlook: Option<ScalingOutlook>,
) -> Option<v1::FleetScaling> {
    fleet.spec.scale.as_ref()?;
    let (min_count, max_count) = fleet.spec.size_bounds();
    let change = |change: &SizeChange| v1::FleetSizeChange {
        at_ms: change.at.as_millis(),
        from: change.from,
        to: change.to,
        reason: change.cause.to_string(),
    };
    let outlook = outlook.unwrap_or_default();
    Some(v1::FleetScaling {
        min_count,
        max_count,
        demand: outlook.demand,
        reason: outlook.reason,
        changes: fleet.scaling.changes.iter().rev().map(change).collect(),
    })
}
