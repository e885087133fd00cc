//! `oast operator snapshot inspect`: reads a whole backup and verifies its integrity.
//!
//! The checksum must match, the live records must produce the recorded ledger digest, and the
//! history, including pruned records, must end at the recorded hash.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use oast_ledger::state::{VERSION, table_name};
use oast_replication::consensus::format_error_chain;
use oast_replication::consensus::machine::{StateMachine as _, StateView as _};
use oast_replication::store::backup::{BackupError, BackupHeader, BackupReader};
use oast_replication::store::state::{HistoryTail, is_tombstone};

use crate::state_machine::{ArchivedRecord, LedgerMachine};

/// Bytes read at once.
const BUFFER: usize = 256 << 10;

/// The contents of a valid backup.
#[derive(Clone, Debug)]
pub struct BackupContents {
    /// The backup's header.
    pub header: BackupHeader,
    /// The number of live records, by table name.
    pub tables: BTreeMap<&'static str, u64>,
    /// End of the history.
    pub history: HistoryTail,
    /// Length in bytes.
    pub length: u64,
    /// The trailing checksum.
    pub checksum: [u8; 32],
}

/// An invalid backup file.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The file cannot be read.
    #[error("cannot open the snapshot {}", path.display())]
    Open {
        /// Path.
        path: PathBuf,
        /// Cause.
        #[source]
        source: std::io::Error,
    },
    /// The stream is damaged.
    #[error("cannot use the snapshot {}", path.display())]
    Backup {
        /// Path.
        path: PathBuf,
        /// Cause.
        #[source]
        source: BackupError,
    },
    /// The file is complete, but its content does not match its header.
    #[error("cannot use the snapshot {}: {problem}; take another one", path.display())]
    Content {
        /// Path.
        path: PathBuf,
        /// The mismatch.
        problem: String,
    },
    /// The backup is from a farm with a newer cluster version.
    #[error(
        "cannot use the snapshot {}: its cluster version is {version}, but this binary only \
         supports up to {VERSION}; use a newer `oast`",
        path.display()
    )]
    NewerVersion {
        /// Path.
        path: PathBuf,
        /// The backup's cluster version.
        version: u32,
    },
}

pub(super) fn open_backup(path: &Path) -> Result<BackupReader<BufReader<File>>, InspectError> {
    let file = File::open(path).map_err(|source| InspectError::Open {
        path: path.to_owned(),
        source,
    })?;
    BackupReader::new(BufReader::with_capacity(BUFFER, file)).map_err(backup_error_at(path))
}

pub(super) fn backup_error_at(path: &Path) -> impl Fn(BackupError) -> InspectError + use<> {
    let path = path.to_owned();
    move |source| InspectError::Backup {
        path: path.clone(),
        source,
    }
}

/// Reads and verifies the whole file.
///
/// # Errors
/// [`InspectError`], which describes the problem.
pub fn inspect_backup(path: &Path) -> Result<BackupContents, InspectError> {
    read_backup(path).map(|(contents, _)| contents)
}

/// Like [`inspect_backup`], but also returns the backup's ledger.
pub(crate) fn read_backup(path: &Path) -> Result<(BackupContents, LedgerMachine), InspectError> {
    let wrong = |problem: String| InspectError::Content {
        path: path.to_owned(),
        problem,
    };
    // Verify the checksum of the whole file before using any of it.
    let (checksum, length) = open_backup(path)?.finish().map_err(backup_error_at(path))?;
    let mut reader = open_backup(path)?;
    let header = reader.header().clone();
    if header.cluster_version > VERSION {
        return Err(InspectError::NewerVersion {
            path: path.to_owned(),
            version: header.cluster_version,
        });
    }
    let mut tables = BTreeMap::new();
    let mut failed = None;
    let mut records = std::iter::from_fn(|| match reader.record() {
        Ok(record) => {
            let record = record?;
            let tag = record.0.first().copied();
            *tables
                .entry(tag.and_then(table_name).unwrap_or("unknown"))
                .or_insert(0) += 1;
            Some(Ok(record))
        }
        Err(error) => {
            let problem = error.to_string();
            failed = Some(error);
            Some(Err(problem))
        }
    });
    let loaded = LedgerMachine::load(&mut records);
    if let Some(error) = failed {
        return Err(backup_error_at(path)(error));
    }
    let machine = loaded.map_err(|error| wrong(format_error_chain(&error)))?;
    let ledger = machine.view();
    let farm = ledger.farm();
    if ledger.digest() != header.digest {
        return Err(wrong("its records do not match its digest".to_owned()));
    }
    if farm.name != header.farm || farm.seq.as_u64() != header.seq {
        return Err(wrong(
            "its description does not match its records".to_owned(),
        ));
    }
    let mut history = HistoryTail::default();
    while let Some(record) = reader.history().map_err(backup_error_at(path))? {
        if !is_tombstone(&record) {
            let _ = ArchivedRecord::unpack(&record).map_err(|error| {
                wrong(format!(
                    "record {}: {}",
                    history.last + 1,
                    format_error_chain(&error)
                ))
            })?;
        }
        history = history.then(&record);
    }
    if history != header.history {
        return Err(wrong(
            "its history does not match its description".to_owned(),
        ));
    }
    let contents = BackupContents {
        header,
        tables,
        history,
        length,
        checksum,
    };
    Ok((contents, machine))
}
