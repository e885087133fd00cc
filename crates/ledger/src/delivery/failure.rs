//! The words of notifications about fleets and jobs that fail or recover.

use std::time::Duration;

use oast_model::names::FleetName;
use oast_model::task::CommandEnd;
use oast_model::units::TimeSpan;

use crate::state::{FaultReport, FleetFault, IncidentNotice, ReleaseChange, TeamNotice};

pub(super) fn failure_title(notice: &TeamNotice, fleet: &str) -> String {
    if let Some((job, end)) = &notice.job {
        return match end {
            CommandEnd::Succeeded => format!("Recovered: job {job} on fleet {fleet}"),
            _ => format!("Job failed: {job} on fleet {fleet}"),
        };
    }
    let incident = notice.incident.as_deref();
    let report = incident.and_then(|incident| incident.report.as_ref());
    let word = match report.map(|report| &report.fault) {
        None => "Recovered",
        Some(FleetFault::OutOfService { serving: 0, .. }) => "Down",
        Some(FleetFault::OutOfService { .. } | FleetFault::Unreachable(_)) => "Degraded",
        Some(FleetFault::Unobserved(_)) => "State unknown",
        Some(_) => "Failing",
    };
    match incident.map_or(0, |incident| incident.others.len()) {
        0 => format!("{word}: fleet {fleet}"),
        more => format!("{word}: fleet {fleet} and {more} more"),
    }
}

/// The lines of a failure around the line of its commit. Any other notice gets only that one.
pub(super) fn failure_lines(notice: &TeamNotice, commit: Option<String>) -> Vec<String> {
    match (&notice.job, &notice.incident, &notice.fleet) {
        (Some((job, end)), _, _) => [format!("Result: {job} {end}")]
            .into_iter()
            .chain(commit)
            .collect(),
        (None, Some(incident), Some(fleet)) => incident_lines(incident, fleet, commit),
        _ => Vec::from_iter(commit),
    }
}

fn incident_lines(
    incident: &IncidentNotice,
    fleet: &FleetName,
    commit: Option<String>,
) -> Vec<String> {
    let mut lines = Vec::new();
    match &incident.report {
        Some(FaultReport { fault, line }) => {
            lines.push(format!("Problem: {fault}"));
            lines.extend(line.as_ref().map(|line| format!("Error: {line}")));
            lines.push(format!("Since: {}", incident.at));
        }
        None => {
            let lasted = rounded(incident.at.since(incident.began_at));
            let began_at = incident.began_at;
            lines.push(format!(
                "Lasted: {lasted}, from {began_at} until the status cleared"
            ));
        }
    }
    let change = incident.change.as_ref();
    lines.extend(change.map(|change| change_line(change, incident)));
    lines.extend(commit);
    // Without an earlier release, every setting would look new.
    let compared = change.filter(|change| change.from.is_some());
    let settings = compared.iter().flat_map(|change| &change.settings);
    let settings: Vec<String> = settings.map(ToString::to_string).collect();
    lines.extend((!settings.is_empty()).then(|| format!("Settings: {}", settings.join(", "))));
    if let Some(release) = &incident.way_back {
        lines.push(format!(
            "To roll back to {release}: oast rollout rollback {fleet}"
        ));
    }
    let others: Vec<&str> = incident.others.iter().map(FleetName::as_str).collect();
    lines.extend((!others.is_empty()).then(|| format!("Other fleets: {}", others.join(", "))));
    let reports = incident.others.iter().zip(&incident.other_reports);
    lines.extend(reports.map(|(other, report)| format!("Problem of {other}: {report}")));
    lines
}

fn change_line(change: &ReleaseChange, incident: &IncidentNotice) -> String {
    let from = change.from.as_ref().map(|from| format!("{from} to "));
    let when = match change.at <= incident.at {
        true => format!("{} before", rounded(incident.at.since(change.at))),
        false => "after the failure began".to_owned(),
    };
    let commits = match incident.commits {
        0 | 1 => String::new(),
        count => format!(", {count} commits"),
    };
    let (from, to, rollout) = (from.unwrap_or_default(), &change.to, change.rollout);
    format!("Last change: {from}{to} in {rollout}, {when}{commits}")
}

/// In whole seconds, and from an hour on in whole minutes.
fn rounded(time: Duration) -> TimeSpan {
    match time.as_secs() {
        seconds @ ..3_600 => TimeSpan::from_secs(seconds),
        seconds => TimeSpan::from_secs(seconds - seconds % 60),
    }
}
