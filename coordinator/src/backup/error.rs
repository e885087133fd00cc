//! What can go wrong with a backup directory.

use std::path::PathBuf;

use oast_artifacts::BackendError;
use oast_daemon::lock::LockError;
use oast_replication::store::disk::FileIoError;
use tonic::Status;

use super::index::BackupGap;
use crate::operations::inspect::InspectError;
use crate::operations::restore::RestoreError;

/// A backup could not be created, read or restored.
#[derive(Debug, thiserror::Error)]
pub enum FarmBackupError {
    /// The farm refused, or did not answer.
    #[error("{}", .0.message())]
    Farm(Status),
    /// A local file cannot be read or written.
    #[error(transparent)]
    Disk(#[from] FileIoError),
    /// The store to restore into cannot be read or written.
    #[error(transparent)]
    Store(#[from] BackendError),
    /// The backup's snapshot is invalid.
    #[error(transparent)]
    Snapshot(#[from] InspectError),
    /// The member's data directory cannot be made.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The directory cannot be locked.
    #[error(transparent)]
    Lock(LockError),
    /// Another process writes to the directory.
    #[error("{holder} is writing a backup to {}; wait for it to finish", path.display())]
    Busy {
        /// The directory.
        path: PathBuf,
        /// What that process wrote about itself.
        holder: String,
    },
    /// A file that describes a backup is not as it was written.
    #[error("{} is damaged: {problem}; use another backup", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// How it differs.
        problem: String,
    },
    /// A restore needs files that the backup or its account lacks.
    #[error("the backup is missing {} files", .0.len())]
    Incomplete(Vec<BackupGap>),
    /// The request does not fit the backup or its target. The text names cause and fix.
    #[error("{0}")]
    Refused(String),
}
