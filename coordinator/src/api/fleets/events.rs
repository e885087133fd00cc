//! Converts a fleet's failures, recoveries and failed jobs.

use oast_ledger::state::{CommandExecution, ExecutionCause, FleetRecord, IncidentEvent};
use oast_model::task::CommandEnd;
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
    let incidents = fleet.incidents.events.iter().rev().map(convert);
    let mut events: Vec<v1::FleetEvent> = incidents.collect();
    let mut jobs: Vec<Option<&str>> = Vec::new();
    // A job that runs every minute would otherwise fill the list.
    for execution in fleet.commands.executions.iter().rev() {
        if !jobs.contains(&execution.command.name())
            && let Some(event) = job_failure(execution)
        {
            jobs.push(execution.command.name());
            events.push(event);
        }
    }
    events.sort_by_key(|event| std::cmp::Reverse(event.at_ms));
    events
}

fn job_failure(execution: &CommandExecution) -> Option<v1::FleetEvent> {
    let (at, end) = execution.ended.as_ref()?;
    let has_failed = !matches!(end, CommandEnd::Succeeded | CommandEnd::Cancelled { .. });
    let mut end = (has_failed && execution.cause == ExecutionCause::Job).then(|| end.clone())?;
    let error_line = match &mut end {
        CommandEnd::Failed { line, .. } => std::mem::take(line),
        _ => String::new(),
    };
    Some(v1::FleetEvent {
        at_ms: at.as_millis(),
        state: "job_failed".to_owned(),
        reason: format!("{} {end}", execution.command.name()?),
        error_line,
    })
}
