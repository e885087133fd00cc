//! Complete backups: the ledger with the artifacts, logs and hosted repositories that belong to it
//! (docs/design/storage.md#backups).
//!
//! ```text
//! member (service.rs):  snapshot + index of the files that it needs
//! create.rs:            fetch what the directory lacks -> commit by one rename
//! verify.rs:            read everything, without a farm
//! repair.rs:            objects that a running farm has lost -> its store
//! restore.rs:           files -> store and repositories, then snapshot -> data directory
//! ```
//!
//! The CLI and a member's schedule run the same [`create`], on different [`BackupSource`]s. Apart
//! from the service and the schedule, every call blocks.

mod create;
mod directory;
mod error;
mod index;
mod inventory;
mod lost_logs;
mod pool;
mod progress;
mod repair;
mod repositories;
mod restore;
mod schedule;
mod service;
#[cfg(test)]
mod tests;
mod verify;

pub use create::{BackupOptions, BackupSource, CreatedBackup, create};
pub use directory::{BackupDirectory, BackupSummary, FileCount, WritableBackups};
pub use error::FarmBackupError;
pub use index::{BackupArea, BackupEntry, BackupGap, BackupIndex};
pub use progress::BackupProgress;
pub use repair::{RepairOutcome, RepairTarget, repair};
pub use restore::{BackupRestore, RestoreChoices};
pub(crate) use schedule::spawn_backup_tasks;
pub(crate) use service::BackupRecord;
pub use service::{BACKUP_OLD_MS, BackupService};
pub use verify::{OpenedBackup, require_key};
