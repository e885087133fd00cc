//! A member's `[backup]`: where and how often it makes complete backups.

use std::path::{Path, PathBuf};

use oast_daemon::config::{ConfigProblems, TimeSpan};
use serde::Deserialize;

/// The schedule of complete backups.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupConfig {
    /// Backup directory, on other storage than the farm's. Members that share it take turns;
    /// otherwise each keeps its own backups.
    pub dir: PathBuf,
    /// The age of the directory's newest backup at which the next is made. Default 1d; at least 1s.
    #[serde(default = "default_backup_interval")]
    pub every: TimeSpan,
    /// Backups to keep. Default 7; at least 1.
    #[serde(default = "a_week")]
    pub keep: u32,
    /// Save only the state, and rely on the storage account for the rest. Default false.
    #[serde(default)]
    pub state_only: bool,
}

fn default_backup_interval() -> TimeSpan {
    TimeSpan::from_secs(24 * 60 * 60)
}

fn a_week() -> u32 {
    7
}

impl BackupConfig {
    /// `protected` are the folders whose loss the backups must outlast.
    pub(super) fn validate(&self, protected: &[&Path], problems: &mut ConfigProblems) {
        problems.require(
            self.dir.is_absolute(),
            "backup.dir",
            "must be an absolute path",
        );
        problems.require(
            !protected.iter().any(|folder| self.dir.starts_with(folder)),
            "backup.dir",
            "must be outside `data_dir`, `store_dir` and `git_dir`",
        );
        problems.require(
            self.every >= TimeSpan::from_secs(1),
            "backup.every",
            "must be at least 1s",
        );
        problems.require(self.keep >= 1, "backup.keep", "must be at least 1");
    }
}
