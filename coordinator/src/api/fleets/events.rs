//! Converts a fleet's failures and recoveries.

use oast_ledger::state::{FleetRecord, IncidentEvent};
use oast_proto::v1;

/// Newest first.
pub(super) fn fleet_events(fleet: &FleetRecord) -> Vec<v1::FleetEvent> {
    let convert = |event: &IncidentEvent| {
        let report = event.report.as_ref();
        v1::FleetEvent {
            at_ms: event.at.as_millis(),
            state: report.map_or("recovered", |it| it.fault.state()).to_owned(),
            reason: report.map(|it| it.fault.to_string()).unwrap_or_default(),
            error_line: report.and_then(|it| it.line.clone()).unwrap_or_default(),
        }
    };
    fleet.incidents.events.iter().rev().map(convert).collect()
}
