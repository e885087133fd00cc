//! The arguments of `oast operator backup`, which the full binary runs.

pub mod repair;
pub mod restore;

use std::path::PathBuf;

#[derive(Debug, clap::Subcommand)]
pub enum BackupCommand {
    /// Back up a running farm: its state, artifacts, logs and hosted repositories
    ///
    /// Backups in one directory share their files, so only new data is transferred, even after an
    /// interruption. The encryption key, certificates and configuration are never in a backup.
    Create(BackupCreateArgs),
    /// List the backups in a directory (offline)
    List {
        /// Backup directory
        dir: PathBuf,
    },
    /// Read a whole backup, and report what is missing or damaged (offline)
    Verify(BackupVerifyArgs),
    /// Restore missing and damaged objects to a running farm's store
    ///
    /// Runs `oast operator store check` and uploads each affected object found in any backup in the
    /// directory. Nothing else in the farm changes.
    Repair(repair::Args),
    /// Restore a member's state, and the store and repositories if they are missing (offline)
    ///
    /// Run it on each member of the new cluster, one after another, before you start any of them.
    Restore(restore::Args),
}

#[derive(Debug, clap::Args)]
pub struct BackupCreateArgs {
    /// Backup directory; it is created if its parent exists
    pub dir: PathBuf,
    /// Save only the state, and list the artifacts and logs that stay in the farm's storage account
    #[arg(long)]
    pub state_only: bool,
    /// Afterwards, keep only this many backups [default: keep all]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: Option<u32>,
    /// Also verify the files already in the directory, and replace damaged ones
    #[arg(long, conflicts_with = "state_only")]
    pub recheck: bool,
}

#[derive(Debug, clap::Args)]
pub struct BackupVerifyArgs {
    /// Backup directory
    pub dir: PathBuf,
    /// Backup to verify [default: the newest]
    #[arg(long)]
    pub id: Option<String>,
    /// Check that this `secrets_key_file` or `peer_token_file` holds the backup's encryption key
    #[arg(long, value_name = "FILE", conflicts_with = "config")]
    pub key_file: Option<PathBuf>,
    /// Use this member configuration to check the key and the storage account objects that the
    /// backup needs
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}
