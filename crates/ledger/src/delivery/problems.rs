//! Describes the destinations that fail, for their resources, pages and metrics.

use oast_model::names::TeamName;
use oast_model::time::Timestamp;

use crate::state::{DeliveryFailure, Ledger, OutboxDestination};

/// A destination whose last delivery failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DestinationProblem<'a> {
    /// The destination.
    pub destination: &'a OutboxDestination,
    /// Its team.
    pub team: &'a TeamName,
    /// When its failures began.
    pub since: Timestamp,
    /// Its undelivered messages.
    pub waiting: usize,
    /// What fails, and why.
    pub text: String,
}

/// The problems of all destinations.
pub fn delivery_problems(ledger: &Ledger) -> Vec<DestinationProblem<'_>> {
    let mut problems = Vec::new();
    for (destination, record) in ledger.destinations().iter() {
        let spec = ledger.destination_spec(destination);
        let (Some(problem), Some(spec)) = (&record.problem, spec) else {
            continue;
        };
        let entries = ledger.outbox().iter();
        let entries = entries.filter(|(key, _)| key.destination == *destination);
        let entries: Vec<_> = entries.map(|(_, entry)| entry).collect();
        // A problem ends with its last message, also if no later delivery succeeds.
        if entries.iter().all(|entry| entry.failures == 0) {
            continue;
        }
        let waiting = entries.iter().filter(|entry| entry.is_waiting).count();
        let what = match destination {
            OutboxDestination::Rule { name, .. } => format!("notifications for rule `{name}`"),
            other => other.kind().to_owned(),
        };
        let (since, cause) = (problem.since, super::one_line(&problem.message));
        let text = match problem.failure {
            DeliveryFailure::Rejected => format!(
                "the most recent of the {what} was rejected: \
                {cause}"
            ),
            _ => format!("{what} have been failing since {since}, with {waiting} waiting: {cause}"),
        };
        problems.push(DestinationProblem {
            destination,
            team: spec.team(),
            since,
            waiting,
            text,
        });
    }
    problems
}
