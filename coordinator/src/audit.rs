//! Records audit events that change no state (denied requests and secrets delivered to workers),
//! and signs the audit log.
//!
//! ```text
//! denials, secret deliveries --AuditQueue::add--> queue --every 5 s--> NoteAudit
//! uses of tokens --TokenUses::note--> set --every 5 s--> RecordTokenUse
//! the leader, hourly: newest record --sign with the farm's key--> SealAudit
//! ```
//!
//! A killed member loses the events that it buffered in the last few seconds.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use oast_daemon::random;
use oast_ledger::state::{Command, CommandRequest, Ledger, NOTES_MAX};
use oast_model::audit::{AuditRecord, SealPayload};
use oast_model::feature::Feature;
use oast_model::ids::Seq;
use oast_model::names::TeamName;
use oast_model::principal::Principal;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::ledger_client::LedgerClient;
use crate::provenance::ProvenanceSigner;
use crate::tokens::TokenUses;

/// Interval between commands.
const PAUSE: Duration = Duration::from_secs(5);
/// Interval between signatures. An attacker who controls every member's state could truncate the
/// unsigned tail undetected.
const SEAL_EVERY: Duration = Duration::from_secs(3600);
/// Maximum buffered events. Further ones are only counted.
const WAITING_MAX: usize = 10_000;
/// Maximum distinct denials recorded per caller in a [`ROUND`], so that guessing names cannot fill
/// the history.
const REFUSALS_MAX: u32 = 60;
/// Number of flushes (one minute) after which the denial counts reset.
const ROUND: u32 = 12;
/// Maximum bytes of a record's object or denial, which can quote what a caller sent.
const TEXT_MAX: usize = 1024;

/// The record of an action by a principal.
pub fn action_record(
    principal: &Principal,
    what: &str,
    object: String,
    team: Option<TeamName>,
) -> AuditRecord {
    AuditRecord {
        who: principal.name.clone(),
        token: principal.token.clone().unwrap_or_default(),
        what: what.to_owned(),
        object,
        team,
        ..AuditRecord::default()
    }
}

/// A member's queue of audit events. Clones share the queue.
#[derive(Clone, Debug, Default)]
pub struct AuditQueue {
    waiting: Arc<Mutex<PendingRecords>>,
    /// Tokens that were used. They get a time of last use instead of a record.
    pub token_uses: TokenUses,
}

#[derive(Debug, Default)]
struct PendingRecords {
    /// Each record with its number of repeats.
    records: VecDeque<(AuditRecord, u32)>,
    lost: u32,
    refused: BTreeMap<String, u32>,
    taken: u32,
}

impl PendingRecords {
    /// Whether there is room for one more record.
    fn has_room_for(&mut self, record: &AuditRecord) -> bool {
        if self.records.len() >= WAITING_MAX {
            return false;
        }
        if record.refused.is_empty() {
            return true;
        }
        let refused = self.refused.entry(record.who.clone()).or_default();
        *refused = refused.saturating_add(1);
        *refused <= REFUSALS_MAX
    }
}

impl AuditQueue {
    /// Queues a record. A repeat of a recent record is only counted.
    pub fn add(&self, mut record: AuditRecord) {
        for text in [&mut record.object, &mut record.refused] {
            text.truncate(text.floor_char_boundary(TEXT_MAX));
        }
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        // Search newest first, because a denied caller usually repeats its last request.
        let recent = waiting.records.iter_mut().rev().take(NOTES_MAX);
        if let Some((_, again)) = { recent }.find(|(known, _)| *known == record) {
            *again = again.saturating_add(1);
        } else if waiting.has_room_for(&record) {
            waiting.records.push_back((record, 0));
        } else {
            waiting.lost = waiting.lost.saturating_add(1);
        }
    }

    /// Removes as many records as fit into one command.
    fn take(&self) -> Vec<AuditRecord> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.taken += 1;
        if waiting.taken >= ROUND {
            waiting.taken = 0;
            waiting.refused.clear();
        }
        let count = waiting.records.len().min(NOTES_MAX - 1);
        let batch = waiting.records.drain(..count);
        let batch = batch.map(|(record, again)| AuditRecord { again, ..record });
        let mut batch: Vec<AuditRecord> = batch.collect();
        let lost = std::mem::take(&mut waiting.lost);
        if lost > 0 {
            batch.push(AuditRecord {
                who: "farm".to_owned(),
                what: "could not record".to_owned(),
                object: format!("{lost} more"),
                ..AuditRecord::default()
            });
        }
        batch
    }
}

/// Writes queued records to the ledger, and signs the log while this member is the leader.
pub async fn run_audit_writer(
    farm: LedgerClient,
    notes: AuditQueue,
    provenance_signer: ProvenanceSigner,
    shutdown: CancellationToken,
) {
    let mut sealed = farm.clock().monotonic();
    // The command is retried with the same id until it gets a response, so that nothing is recorded
    // twice.
    let mut waiting: Option<CommandRequest> = None;
    // Every queued record is later than this command.
    let mut drained = farm.view().seq();
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            () = farm.clock().sleep(PAUSE) => {}
        }
        if !farm.view().has(Feature::AuditLog) {
            // Members of older versions do not support these records.
            notes.take();
            continue;
        }
        if waiting.is_none() {
            let view = farm.view();
            let mut records = notes.take();
            withhold_from_successors(&view, drained, &mut records);
            // A full batch leaves older records in the queue.
            if records.len() < NOTES_MAX - 1 {
                drained = view.seq();
            }
            waiting = (!records.is_empty()).then(|| CommandRequest {
                principal: Principal::farm(),
                request_id: Some(random::request_id()),
                command: Command::NoteAudit { records },
            });
        }
        if let Some(request) = &waiting {
            match farm.write(request).await {
                Ok(_) => waiting = None,
                Err(error) => {
                    warn!(%error, "Failed to write the audit log; will retry.");
                }
            }
        }
        record_token_uses(&farm, &notes.token_uses).await;
        let now = farm.clock().monotonic();
        // A key that still awaits its import would be read from a directory that may hang.
        let view = farm.view();
        let has_key = !view.has(Feature::ReplicatedSecrets) || view.keyring().private_key.is_some();
        if now >= sealed + SEAL_EVERY
            && has_key
            && farm.leading().is_some()
            && seal_audit_log(&farm, &provenance_signer).await
        {
            sealed = now;
        }
    }
}

/// A failure is not retried: the next use of each token is noted again.
async fn record_token_uses(farm: &LedgerClient, uses: &TokenUses) {
    let hashes = uses.take(&farm.view(), farm.clock().wall());
    if hashes.is_empty() {
        return;
    }
    let request = CommandRequest {
        principal: Principal::farm(),
        request_id: None,
        command: Command::RecordTokenUse { hashes },
    };
    if let Err(error) = farm.write(&request).await {
        warn!(%error, "Failed to record when tokens were last used.");
    }
}

/// Moves records to the farm's own log if their team was recreated while they waited, because they
/// may be about its predecessor.
fn withhold_from_successors(view: &Ledger, queued_after: Seq, records: &mut [AuditRecord]) {
    for record in records {
        let is_new = |team: &mut TeamName| {
            let start = view.recreation_of(team);
            start.is_some_and(|start| start.seq > queued_after)
        };
        if let Some(team) = record.team.take_if(is_new) {
            record.object = format!("{} of team {team}", record.object);
        }
    }
}

/// Signs the log up to its newest record, unless it is unchanged since the last signature. Returns
/// false if another record was appended first, or if the key cannot be used.
pub(crate) async fn seal_audit_log(
    farm: &LedgerClient,
    provenance_signer: &ProvenanceSigner,
) -> bool {
    let view = farm.view();
    let Some(head) = view.farm().audit.filter(|head| head.sealed < head.number) else {
        return true;
    };
    let sealed = SealPayload {
        farm: view.farm().name.clone(),
        record: head.number,
        digest: head.digest,
    };
    let seal = match provenance_signer.sign(&sealed) {
        Ok(seal) => seal,
        Err(error) => {
            warn!(%error, "Failed to sign the audit log; will retry.");
            return false;
        }
    };
    let command = Command::SealAudit {
        number: head.number,
        seal,
    };
    match farm.write_as_leader(command).await {
        Ok(_) => true,
        Err(error) => {
            warn!(%error, "The audit log could not be signed; will retry.");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_audit_records_are_merged_and_overflow_is_counted() {
        let notes = AuditQueue::default();
        let by = |who: String| AuditRecord {
            who,
            ..AuditRecord::default()
        };
        for _ in 0..5 {
            notes.add(by("eve".into()));
        }
        let taken = notes.take();
        assert_eq!((taken.len(), taken[0].again), (1, 4));
        for number in 0..WAITING_MAX + 7 {
            notes.add(by(number.to_string()));
        }
        let taken = notes.take();
        assert_eq!(taken.len(), NOTES_MAX);
        assert_eq!(taken[NOTES_MAX - 1].object, "7 more");
    }

    #[test]
    fn name_guessing_cannot_flood_the_audit_log() {
        let notes = AuditQueue::default();
        for number in 0..1_000 {
            notes.add(AuditRecord {
                who: "eve".into(),
                refused: format!("there is no team {number} for you"),
                ..AuditRecord::default()
            });
        }
        let taken = notes.take();
        assert_eq!(taken.len(), 61);
        assert_eq!(taken[60].object, "940 more");
    }
}
