//! Applies the results of deliveries.

use std::time::Duration;

use oast_model::ids::Seq;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{DestinationRecord, OutboxEntry, OutboxKey, OutboxMessage};
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger};

/// Results in one command.
pub const DELIVERIES_MAX: usize = 256;
/// Notifications of one topic that a rule gets in quick succession.
pub const NOTICE_BURST: usize = 4;
/// The wait before a status is posted once more. It outlasts any request that might overwrite it.
pub const REPEAT_AFTER: Duration = Duration::from_secs(30);
/// The longest wait after a failure, unless the destination asks for more.
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The longest wait that a destination can ask for.
const REQUESTED_WAIT_MAX: Duration = Duration::from_secs(60 * 60);
/// How long requests count against a rate limit.
const REQUESTS_KEPT: Duration = Duration::from_secs(60 * 60);
const MINUTE_MS: u64 = 60_000;

/// Why a message was not delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeliveryFailure {
    /// The destination is down or did not answer. It may have received the message.
    Unavailable,
    /// The destination asks for a wait of this many milliseconds.
    Throttled(u64),
    /// A secret, address, permission or setting is wrong. The message waits for the correction.
    Misconfigured,
    /// The destination rejects this message, so it is given up.
    Rejected,
}

/// How an attempt ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeliveryOutcome {
    /// The destination accepted the message.
    Delivered {
        /// The requests that count against its rate limit.
        requests: u32,
        /// An older request may still arrive after it, so it is posted again.
        repeat: bool,
    },
    /// The attempt failed.
    Failed {
        /// The kind of failure.
        failure: DeliveryFailure,
        /// Its cause and fix, without secrets.
        message: String,
    },
    /// No attempt was made: the entry is too old or too outdated to keep.
    Expired,
}

/// What became of one revision of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryResult {
    /// The entry.
    pub key: OutboxKey,
    /// The revision that the leader saw.
    pub revision: Seq,
    /// Whether that revision showed work in progress.
    pub was_in_progress: bool,
    /// The outcome.
    pub outcome: DeliveryOutcome,
}

/// The failures of a destination since its last delivery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryProblem {
    /// The kind of the latest failure.
    pub failure: DeliveryFailure,
    /// Its cause and fix.
    pub message: String,
    /// When the first one happened.
    pub since: Timestamp,
    /// How many there were.
    pub count: u32,
}

/// Applies [`crate::state::Command::RecordDeliveries`]. Results of removed entries are ignored.
pub(crate) fn record_deliveries(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    results: Vec<DeliveryResult>,
) -> Result<CommandReply, CommandRejection> {
    if results.len() > DELIVERIES_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "one command can record at most {DELIVERIES_MAX} deliveries"
        )));
    }
    for result in results {
        let Some(entry) = ledger.outbox.get_mut(&result.key) else {
            continue;
        };
        if result.outcome == DeliveryOutcome::Expired {
            if entry.revision == result.revision {
                ledger.outbox.remove(&result.key);
            }
            continue;
        }
        update_entry(entry, &result, cx.now);
        if let Some(record) = ledger.destinations.get_mut(&result.key.destination) {
            update_destination(record, result.outcome, cx.now);
        }
    }
    Ok(CommandReply::Done)
}

fn update_entry(entry: &mut OutboxEntry, result: &DeliveryResult, now: Timestamp) {
    let is_current = entry.revision == result.revision;
    match &result.outcome {
        DeliveryOutcome::Delivered { repeat, .. } => {
            entry.failures = 0;
            entry.shows_progress = result.was_in_progress;
            if matches!(entry.message, OutboxMessage::Notice(_)) {
                // A newer notice counted this one as replaced, and with it those that it stood for.
                entry.replaced = 0;
                entry.recent.push(now);
                if entry.recent.len() > NOTICE_BURST {
                    entry.recent.remove(0);
                }
            }
            match (is_current, *repeat) {
                (true, true) => entry.not_before = now + REPEAT_AFTER,
                (true, false) => entry.is_waiting = false,
                (false, _) => {}
            }
        }
        DeliveryOutcome::Failed { failure, .. } => {
            entry.failures = entry.failures.saturating_add(1);
            entry.shows_progress |=
                result.was_in_progress && *failure == DeliveryFailure::Unavailable;
            if is_current && *failure == DeliveryFailure::Rejected {
                entry.is_waiting = false;
            }
        }
        DeliveryOutcome::Expired => {}
    }
}

fn update_destination(record: &mut DestinationRecord, outcome: DeliveryOutcome, now: Timestamp) {
    record
        .requests
        .retain(|end, _| now.since(*end) < REQUESTS_KEPT);
    match outcome {
        DeliveryOutcome::Delivered { requests, .. } => {
            let end = (now.as_millis() / MINUTE_MS + 1) * MINUTE_MS;
            let count = record.requests.entry(Timestamp::from_millis(end));
            let count = count.or_default();
            *count = count.saturating_add(requests);
            // A request that began before the destination asked for a wait does not end that wait.
            if !record.is_throttled(now) {
                record.problem = None;
                record.not_before = Timestamp::EPOCH;
            }
        }
        DeliveryOutcome::Failed { failure, message } => {
            let previous_problem = record.problem.as_ref();
            let count = previous_problem
                .map_or(0, |previous_problem| previous_problem.count)
                .saturating_add(1);
            let backoff = Duration::from_secs(1 << (count - 1).min(6)).min(BACKOFF_MAX);
            let wait = match failure {
                DeliveryFailure::Throttled(ms) => {
                    Duration::from_millis(ms).clamp(backoff, REQUESTED_WAIT_MAX)
                }
                DeliveryFailure::Unavailable | DeliveryFailure::Misconfigured => backoff,
                DeliveryFailure::Rejected => Duration::ZERO,
            };
            record.problem = Some(DeliveryProblem {
                failure,
                message: super::message::truncate_to_line(&message),
                since: previous_problem.map_or(now, |previous_problem| previous_problem.since),
                count,
            });
            record.not_before = record.not_before.max(now + wait);
        }
        DeliveryOutcome::Expired => {}
    }
}

impl DestinationRecord {
    /// Whether the destination has asked for a wait that has not ended.
    pub fn is_throttled(&self, now: Timestamp) -> bool {
        let failure = self.problem.as_ref().map(|problem| problem.failure);
        matches!(failure, Some(DeliveryFailure::Throttled(_))) && now < self.not_before
    }
}
