//! Finds the logs of runs that the ledger keeps and the store has lost.

use std::collections::BTreeSet;

use oast_ledger::state::{Ledger, RunRecord};
use oast_model::codec::DecodeError;
use oast_replication::store::state::{HistoryReader, StateError};

use super::index::{BackupEntry, LOGS};
use crate::archive::{FinishedRecord, decode_finished};
use crate::store::expected_logs::logged_attempt;

/// Bytes of history that are read at once.
const HISTORY_BYTES: usize = 1 << 20;

/// The finished runs cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum LogSearchError {
    #[error("cannot read the history")]
    Read(#[from] StateError),
    #[error("cannot decode the history")]
    Decode(#[from] DecodeError),
}

/// The names of the logs that `entries` lacks, for the open runs of `ledger` and the history up to
/// record `last`. Retention removes a run before its logs, so the history must be at least as new as
/// the listing. Blocks.
pub(super) fn find_lost_logs(
    ledger: &Ledger,
    history: &dyn HistoryReader,
    last: u64,
    entries: &[BackupEntry],
) -> Result<Vec<String>, LogSearchError> {
    let logs = entries.iter().filter(|entry| entry.is_log());
    let stored: BTreeSet<&str> = logs.map(|entry| entry.name.as_str()).collect();
    let mut lost = Vec::new();
    let mut examine = |record: &RunRecord| {
        lost.extend(log_names(record).filter(|name| !stored.contains(name.as_str())));
    };
    for (id, _) in ledger.runs().iter() {
        ledger.run_record(*id).iter().for_each(&mut examine);
    }
    let mut numbers = 1..=last;
    while !numbers.is_empty() {
        let records = history.read(*numbers.start(), HISTORY_BYTES)?;
        if records.is_empty() {
            break;
        }
        for (record, _) in records.iter().zip(&mut numbers) {
            if let Some(FinishedRecord::Run(run)) = decode_finished(record)? {
                examine(&run);
            }
        }
    }
    lost.sort();
    Ok(lost)
}

fn log_names(record: &RunRecord) -> impl Iterator<Item = String> + '_ {
    record.tasks.iter().filter_map(|task| {
        let token = logged_attempt(task)?.token.as_u64();
        let (run, task) = (record.run.id, task.id);
        Some(format!("{LOGS}{run}/{task}/{token:020}.log"))
    })
}
